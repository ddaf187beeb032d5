// The address of a screen: `#/screen?query/path`. It holds all choices, so they survive a refresh and can be sent to a colleague.

import { el } from "./page.js";
import { clock, count, isKeyText, isLeaseText } from "./text.js";

/** @typedef {Record<string, string | number | null | undefined>} Choices Empty ones are left out. */

const isNumber = (/** @type {string} */ text) => /^[1-9]\d{0,14}$/.test(text);
export const isRevision = (/** @type {string} */ text) => /^[1-9]\d{0,18}$/.test(text);
const isBase64 = (/** @type {string} */ text) => /^([\w+/]{4})*([\w+/]{2}==|[\w+/]{3}=)?$/.test(text) && !text.includes("_");
/** @type {Record<string, (text: string) => boolean>} */
const CHECKS = {
  id: isNumber, store: isNumber, until: isNumber, seconds: (text) => isNumber(text) && text.length < 10,
  start: isBase64, end: isBase64, key: isKeyText, prefix: isKeyText, from: isKeyText, to: isKeyText, lease: isLeaseText,
  revision: isRevision,
};

/** The present address. Choices that no link would contain are `invalid`, and left out of `query`. */
export function address() {
  const [head, ...rest] = location.hash.replace(/^#\/?/, "").split("/");
  const [screen, choices] = head.split("?");
  const entries = [...new URLSearchParams(choices)];
  const isValid = (/** @type {string[]} */ [name, value]) => !Object.hasOwn(CHECKS, name) || CHECKS[name](value);
  const invalid = entries.filter((entry) => !isValid(entry)).map((entry) => entry.join("="));
  return { screen, query: Object.fromEntries(entries.filter(isValid)), path: decoded(rest.join("/")), invalid };
}

// An address typed by hand may contain a literal %.
function decoded(/** @type {string} */ text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** @param {string} screen @param {Choices} choices */
export function link(screen, choices = {}, path = "") {
  const query = new URLSearchParams(Object.entries(choices).filter(([, value]) => value).map(([name, value]) => [name, String(value)])).toString();
  return `#/${screen}${query && `?${query}`}${path && `/${encodeURIComponent(path)}`}`;
}

/** The list of the keys with a prefix. @param {string} prefix As text. @param {Choices} [choices] */
export const folderLink = (prefix, choices) => link("keys", choices, prefix.replace(/^=/, "\\x3d"));

/** The page of one key. @param {string} key As text. */
export const valueLink = (key) => link("keys", {}, `=${key}`);

/** The current address with other choices. @param {Choices} choices */
export function changed(choices) {
  const { screen, query, path } = address();
  return link(screen, { ...query, ...choices }, path);
}

/** Links of which one is chosen. @param {string} name @param {string[][]} options Values with their texts; the default's value is empty. */
export function choice(name, options) {
  const chosen = address().query[name] || "";
  return el("span", { class: "choice" },
    options.map(([value, text]) => el("a", { href: changed({ [name]: value, page: null }), "aria-current": value === chosen && "true" }, text)));
}

/** A choice that narrows the screen; a click drops it. @param {string} text @param {string[]} names */
export const filter = (text, ...names) => el("a",
  { class: "filter", title: "Remove this filter", href: changed(Object.fromEntries(names.map((name) => [name, null]))) }, text, " ×");

/** A column heading that toggles sorting by that column. @param {string} name */
export function sortLink(name) {
  const isSorted = address().query.sort === name;
  return el("a", { href: changed({ sort: isSorted ? null : name, page: null }), title: "Sort in descending order" }, name, isSorted && " ↓");
}

/** The chosen time. @returns {Period} */
export function period() {
  const { seconds, until } = address().query;
  return { seconds: Number(seconds || 0), until_ms: until };
}

/** Lets the user choose the time. At a moment in the past, leads to the other screens for that moment. */
export function periodChoice(options = [["300", "5 min"], ["900", "15 min"], ["", "1 h"]]) {
  const { seconds, until } = address().query;
  if (!until) return [choice("seconds", options)];
  const others = [["slow", "Slow requests at that time"], ["load", "Load at that time"], ["events", "Events at that time"]].filter(([screen]) => screen !== address().screen);
  return [filter(`${seconds ? `${clock(Number(until) - 1000 * Number(seconds))} to` : "until"} ${clock(until)}`, "seconds", "until"),
    ...others.map(([screen, text]) => el("a", { href: link(screen, { seconds, until }) }, text))];
}

/** The choices for the minute around a time. @param {number} ms */
export const minuteAround = (ms) => ({ seconds: 60, until: Math.round(ms / 10000) * 10000 + 30000 });

/**
 * Draws one page of a long list, with links to its neighbours.
 * @template Row @param {Row[]} rows @param {(rows: Row[]) => Element} draw
 */
export function paged(rows, draw, { name = "page", length = 50 } = {}) {
  const last = Math.max(0, Math.ceil(rows.length / length) - 1);
  const page = Math.min(last, Math.max(0, parseInt(address().query[name], 10) || 0));
  const shown = rows.slice(page * length, (page + 1) * length);
  return el("div", { class: "pages" }, draw(shown), last > 0 && el("div", { class: "row soft" },
    `${count(page * length + 1)} to ${count(page * length + shown.length)} of ${count(rows.length)}`,
    page > 0 && pageLink("Previous", { [name]: page - 1 }), page < last && pageLink("Next", { [name]: page + 1 })));
}

/** A link to another page of the list in the enclosing `.pages`, which is then shown from its top. @param {string} text @param {Choices} choices */
export function pageLink(text, choices) {
  const onclick = (/** @type {any} */ event) => {
    const list = event.currentTarget.closest(".pages");
    if (list.getBoundingClientRect().top < document.querySelector("header").offsetHeight) list.scrollIntoView();
  };
  return el("a", { href: changed(choices), "data-key": text, onclick }, text);
}
