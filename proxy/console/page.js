// Building blocks of pages. Data is always inserted as text, never as markup.

// Creates an element: `el("a", { href: "#/" }, "text", other)`. Attributes that start with "on" are event listeners.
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

// Columns are [title, function from row to content, class]. Without any title there is no header.
export function table(columns, rows, nothing = "Nothing") {
  if (!rows.length) return el("p", { class: "soft" }, nothing);
  const kind = (column) => ({ class: column[2] });
  return el("div", { class: "table", tabindex: "0" }, el("table", {},
    columns.some(([title]) => title) && el("thead", {}, el("tr", {}, columns.map((column) => el("th", kind(column), column[0])))),
    el("tbody", {}, rows.map((row) => el("tr", {}, columns.map((column) => el("td", kind(column), column[1](row) ?? "")))))));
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
