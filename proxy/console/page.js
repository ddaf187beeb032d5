// Building blocks of pages. Data is always inserted as text, never as markup.

import { escaped, visible } from "./text.js";

/**
 * Creates an element: `el("a", { href: "#/" }, "text", other)`. Attributes that start with "on" are event handlers (see `patch.js`).
 * @template {keyof HTMLElementTagNameMap} Name @param {Name} name
 */
export function el(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) element[key] = value;
    else if (value === true) element.setAttribute(key, "");
    else if (value !== false && value != null) element.setAttribute(key, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false && child !== ""));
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
 * Without any title there is no header. With the layout "cards", each row becomes a card on a narrow screen. The text of its
 * first cell identifies a row across refreshes.
 * @template Row @param {Column<NoInfer<Row>>[]} columns @param {Row[]} rows
 */
export function table(columns, rows, nothing = "None", layout = "") {
  if (!rows.length) return el("p", { class: "soft" }, nothing);
  const cells = (row) => columns.map(([title, content, kind]) => el("td", { class: kind, "data-title": (layout && (title instanceof Element ? title.textContent : title)) || null }, content(row)));
  const line = (row) => {
    const drawn = cells(row);
    return el("tr", { "data-key": drawn[0].textContent }, drawn);
  };
  return el("div", { class: `table ${layout}`, tabindex: "0" }, el("table", {},
    columns.some(([title]) => title) && el("thead", {}, el("tr", {}, columns.map(([title, , kind]) => el("th", { class: kind }, title)))),
    el("tbody", {}, rows.map(line))));
}

/** @param {string} title @param {...unknown} content */
export const section = (title, ...content) => el("section", { "data-key": title }, el("h2", {}, title), content);

// A word in a script that runs from right to left.
const RIGHT_TO_LEFT = /([\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]+)/u;

/**
 * A key's text, or a link to `href`. Its words stay in the order of their bytes, whatever their direction. Its tooltip has the bytes, for
 * characters that the browser's fonts lack.
 * @param {string} text @param {string} [href]
 */
export const keyLabel = (text, href) => el(href ? "a" : "span",
  { class: "key", href, title: /[^ -~]/.test(text) && text.replace(/[^ -~]+/g, escaped) },
  text.split(RIGHT_TO_LEFT).map((piece, at) => (at % 2 ? el("bdi", {}, piece) : piece)));

/**
 * A search field with a button. If `find` throws, the field keeps its text.
 * @param {{name: string, value: string, hint: string}} field @param {(text: string) => string} find Returns the new address.
 * @param {...unknown} controls
 */
export function searchForm({ name, value, hint }, find, ...controls) {
  const onsubmit = (/** @type {any} */ event) => {
    event.preventDefault();
    try {
      location.hash = find(event.currentTarget.elements[name].value);
    } catch (error) {
      say(error.message);
    }
  };
  return el("form", { class: "row", onsubmit },
    el("input", { name, value, "data-key": value, "aria-label": hint, placeholder: hint, autocapitalize: "off", spellcheck: "false" }),
    el("button", {}, "Show"), controls);
}

/** A button that a refresh does not turn into another one. @param {string} text @param {() => void} onclick */
export const button = (text, onclick) => el("button", { "data-key": text, onclick }, text);

export const tag = (text, kind = "") => el("span", { class: `tag ${kind}` }, text);

/** A finding of the health check, or a risk of an order. @param {{severity?: string, text?: string}} finding */
export const findingLine = ({ severity, text }) => el("p", { class: "finding" }, tag(severity, severity), " ", visible(text));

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
