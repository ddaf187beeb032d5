// Lists keys by prefix like the files of a directory, page by page. `value.js` shows a single key.

import { address, choice, filter, folderLink, pageLink, valueLink } from "./address.js";
import { create } from "./edit.js";
import { leaseLink } from "./leases.js";
import { part, reading, redraw, screenState } from "./live.js";
import { el, keyLabel, searchForm, table } from "./page.js";
import { ownRanges, readsEverything, rights } from "./rights.js";
import { Cursor, countKeys, folderOf } from "./scan.js";
import { behind, clock, comparable, count, counted, fromBase64, keyBytes, keyText } from "./text.js";
import { breadcrumbs, showValue } from "./value.js";

const PAGE = 100;

/** @typedef {{name: Uint8Array, kv?: any}} Row A key, or without `kv` a folder. */

/** @param {string} path A prefix or, after a "=", a single key. */
export function show(path) {
  if (path.startsWith("=")) return showValue(keyBytes(path.slice(1)));
  const { from, to, view } = address().query;
  const find = (/** @type {string} */ text) => folderLink(keyText(keyBytes(text)), { view });
  const canWrite = rights().peek()?.some((right) => right.writes);
  return [
    el("div", { class: "heading" }, el("h1", {}, "Keys"), to && filter(`before ${to}`, "from", "to"), choice("view", [["", "Folders"], ["flat", "All keys"]])),
    searchForm({ name: "prefix", value: path, hint: "Key prefix" }, find,
      canWrite && el("button", { type: "button", onclick: () => create(path) }, "New key")),
    part(() => (path || from || readsEverything() ? listing(keyBytes(path)) : ownRanges("keys")), () => ownRanges("keys")),
  ];
}

/** @param {Uint8Array} prefix */
function listing(prefix) {
  const { from, to, view } = address().query;
  const start = from && comparable(keyBytes(from)) > comparable(prefix) ? keyBytes(from) : prefix;
  const end = to && !prefix.length ? keyBytes(to) : behind(prefix);
  const { rows, keys, isCounted } = reading(["keys", keyText(prefix), from, to, view],
    (signal) => readPage(new Cursor(start, end, signal), view === "flat" ? null : prefix), "costly").get();
  const total = (/** @type {number} */ number) => `${counted(number, "key")}${from && !to ? " from this page onward" : ""}`;
  const state = screenState();
  const countAll = () => {
    const countedAt = Date.now();
    state.count = () => `${total(reading(["count", countedAt], (signal) => countKeys(start, end, signal), "once").get())} at ${clock(countedAt)}`;
    redraw();
  };
  // Names are relative to the folder.
  const cut = view === "flat" ? 0 : prefix.lastIndexOf(0x2f) + 1;
  const label = (/** @type {Row} */ { name, kv }) => keyLabel(keyText(name.length > cut ? name.subarray(cut) : name),
    kv ? valueLink(keyText(name)) : folderLink(keyText(name)));
  return el("div", { class: "pages" },
    el("div", { class: "row soft" }, prefix.length > 0 && breadcrumbs(prefix),
      isCounted ? el("span", {}, total(keys)) : [state.count ? part(state.count) : el("span", {}, `At least ${total(keys)}`), el("button", { onclick: countAll }, "Count")]),
    table([
      ["Name", (row) => [el("i", { class: row.kv ? "file" : "folder", role: "img", "aria-label": row.kv ? "Key" : "Folder" }), label(row)], "wide"],
      ["Version", ({ kv }) => kv && count(kv.version), "number"],
      ["Mod revision", ({ kv }) => kv && count(kv.mod_revision), "number minor"],
      ["Lease", ({ kv }) => kv?.lease && leaseLink(kv.lease), "minor"],
    ], rows.slice(0, PAGE), "No keys have this prefix."),
    rows.length > PAGE && el("div", { class: "row" }, pageLink("Next keys", { from: keyText(rows[PAGE].name) })));
}

/** One row more than a page has. @param {Cursor} cursor @param {Uint8Array | null} prefix Keys further below it are grouped in folders. */
async function readPage(cursor, prefix) {
  /** @type {Row[]} */
  const rows = [];
  do {
    let previous = null;
    for (const kv of await cursor.page(PAGE + 1, true)) {
      const key = fromBase64(kv.key);
      const folder = prefix && folderOf(key, prefix);
      if (!folder) rows.push({ name: key, kv });
      else if (!previous || comparable(previous) !== comparable(folder)) rows.push({ name: folder });
      previous = folder;
    }
    if (previous && cursor.position) cursor.skip(previous);
  } while (cursor.position && rows.length <= PAGE);
  return { rows, keys: cursor.count, isCounted: cursor.isCounted };
}
