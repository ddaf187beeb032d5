// Building blocks of pages. Data is always inserted as text, never as markup.

/**
 * Creates an element: `el("a", { href: "#/" }, "text", other)`. Attributes that start with "on" are event listeners.
 * @template {keyof HTMLElementTagNameMap} Name @param {Name} name
 */
export function el(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else if (value === true) element.setAttribute(key, "");
    else if (value !== false && value != null) element.setAttribute(key, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/**
 * Sets styles. The page's security policy forbids the attribute `style`.
 * @template {ElementCSSInlineStyle} Styled @param {Styled} element @param {Partial<CSSStyleDeclaration>} styles
 */
export function styled(element, styles) {
  Object.assign(element.style, styles);
  return element;
}

/** @template Row @typedef {[title: string | Element, content: (row: Row) => unknown, kind?: string]} Column */

/**
 * Without any title there is no header. With the layout "cards", each row becomes a card on a narrow screen.
 * @template Row @param {Column<NoInfer<Row>>[]} columns @param {Row[]} rows
 */
export function table(columns, rows, nothing = "None", layout = "") {
  if (!rows.length) return el("p", { class: "soft" }, nothing);
  const cells = (row) => columns.map(([title, content, kind]) => el("td", { class: kind, "data-title": (layout && title) || null }, content(row)));
  return el("div", { class: `table ${layout}`, tabindex: "0" }, el("table", {},
    columns.some(([title]) => title) && el("thead", {}, el("tr", {}, columns.map(([title, , kind]) => el("th", { class: kind }, title)))),
    el("tbody", {}, rows.map((row) => el("tr", {}, cells(row))))));
}

export const section = (title, ...content) => el("section", {}, el("h2", {}, title), content);

/** A part of the page that is filled with the result of `reading`, or with its error, as soon as that is available. */
export function later(reading) {
  const place = el("div", {}, el("p", { class: "soft" }, "Loading ..."));
  const done = reading.then((found) => place.replaceChildren(found),
    (error) => place.replaceChildren(el("p", { class: "soft" }, `Not available: ${error.message}`)));
  return { place, done };
}

export const tag = (text, kind = "") => el("span", { class: `tag ${kind}` }, text);

export const facts = (list) => el("div", { class: "facts" },
  list.map(([name, value]) => el("div", {}, el("b", {}, value), el("span", { class: "soft" }, name))));

export function bar(part, whole, kind = "") {
  const share = Math.min(100, whole ? (100 * part) / whole : 0);
  const filled = el("i");
  filled.style.width = `${share}%`;
  return el("span", { class: `bar ${kind}`, title: `${share.toFixed(1)} %` }, filled);
}

let silence;
export function say(text) {
  document.getElementById("said").textContent = text;
  clearTimeout(silence);
  silence = setTimeout(() => say(""), text ? 8000 : 0x7fffffff);
}

// Opens a dialog. `fields` are elements with a name; `act` gets their values. If it throws, the dialog stays open and shows the error.
export function ask(title, text, fields, verb, act, danger = false) {
  return new Promise((done) => {
    const wrong = el("p", { class: "tag error", role: "alert", hidden: true });
    const go = el("button", { class: danger ? "danger" : "main" }, verb);
    const form = el("form", { method: "dialog" }, el("h1", {}, title), text && el("p", {}, text),
      fields.map(([name, field]) => el("label", {}, name, field)), wrong,
      el("div", { class: "end" }, el("button", { type: "button", onclick: () => dialog.close() }, "Cancel"), go));
    const dialog = el("dialog", { onclose: () => { dialog.remove(); done(); } }, form);
    form.addEventListener("submit", async (event) => {
      event.preventDefault();
      go.disabled = true;
      try {
        await act(Object.fromEntries(new FormData(form)));
        dialog.close();
      } catch (error) {
        wrong.textContent = error.message;
        wrong.hidden = false;
      }
      go.disabled = false;
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
