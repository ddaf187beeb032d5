// The Prefixes screen: keys and bytes by prefix, as `braid admin usage` prints them.
//
// Nothing is estimated. Stores count keys cheaply, but sizes need every value to be read, and a sample can be wrong by any factor. So the
// screen shows the exact sizes of all its rows, or none.

import { address, changed, filter, folderLink, link, pageLink, paged, sortLink } from "./address.js";
import { part, reading, screenState, setScreenState } from "./live.js";
import { el, keyLabel, searchForm, table } from "./page.js";
import { quotaSection } from "./quotas.js";
import { ownRanges, readsEverything } from "./rights.js";
import { Cursor, after, countKeys, folderOf } from "./scan.js";
import { behind, clock, comparable, count, counted, fromBase64, keyBytes, keyText, rate, size } from "./text.js";
import { breadcrumbs } from "./value.js";

// A listing ends after this many rows, or listed keys. A link continues it.
const ROWS_MAX = 10000;
const LISTED_KEYS_MAX = 200000;
// Pages of keys grow while there is little to skip, as in a flat directory.
const PAGE_KEYS_MIN = 16;
const PAGE_KEYS_MAX = 4096;
// More than this is read only on request.
const MEASURED_KEYS_MAX = 5000;
const MEASURED_BYTES_MAX = 16 << 20;
// Pages of values aim at this size. etcd's API limits only their number of keys, and the next values may be much larger than the last ones.
// So pages stay very short unless the user has asked for the sizes.
const PAGE_BYTES = 2 << 20;
const PAGE_VALUES_MAX = 128;
const PAGE_VALUES_MAX_UNASKED = 16;

/** @typedef {{name: Uint8Array, keys: number}} Row A folder, or the prefix itself for the keys directly below it. */
/** @typedef {{keys: number, bytes: number, writes: number}} Sizes */

/** What the columns are sorted by. @type {Record<string, (row: Row & {sizes?: Sizes}) => number>} */
const ORDERS = {
  Keys: (row) => row.keys,
  Size: ({ sizes }) => sizes?.bytes || 0,
  "Writes per key": ({ sizes }) => (sizes ? sizes.writes / sizes.keys : 0),
};

/** @param {string} path The prefix. */
export const show = (path) => [
  el("div", { class: "heading" }, el("h1", {}, "Prefixes"), address().query.from && filter(`from ${address().query.from}`, "from", "page")),
  quotaSection(keyBytes(path)),
  part(() => (path || readsEverything() ? usage(keyBytes(path)) : ownRanges("growth")), () => ownRanges("growth")),
];

/** @param {Uint8Array} prefix */
function usage(prefix) {
  const { from, sort, search = "" } = address().query;
  const start = from && comparable(keyBytes(from)) > comparable(prefix) ? keyBytes(from) : prefix;
  const { rows, next } = reading(["prefixes", keyText(prefix), from],
    (signal, report) => countByFolder(new Cursor(start, behind(prefix), signal), prefix, report), "costly").get();
  const keys = rows.reduce((sum, row) => sum + row.keys, 0);
  const { requestedAt } = screenState();
  const measuring = keys > 0 && (requestedAt || keys <= MEASURED_KEYS_MAX) && reading(["sizes", keyText(prefix), from, next && keyText(next), requestedAt],
    (signal, report) => measure(new Cursor(start, next || behind(prefix), signal), prefix, Boolean(requestedAt), report)
      // Nobody has asked for the sizes, so a failure is not worth reading the values again.
      .catch((error) => (requestedAt ? Promise.reject(error) : null)), "once");
  const measured = measuring ? measuring.peek() : null;
  const sizesOf = (/** @type {Row} */ row) => measured?.sizes.get(comparable(row.name));
  const order = Object.hasOwn(ORDERS, sort) ? ORDERS[sort] : ORDERS.Size;
  const sorted = rows.filter((row) => !search || keyText(row.name).includes(search)).map((row) => ({ ...row, sizes: sizesOf(row) }))
    .sort((a, b) => order(b) - order(a) || b.keys - a.keys);
  const label = (/** @type {Row} */ { name }) => (name.length > prefix.length ? keyLabel(keyText(name), link("growth", {}, keyText(name)))
    : el("a", { href: folderLink(keyText(name)) }, "Keys directly here"));
  const request = () => setScreenState({ requestedAt: Date.now() });
  const sizeNote = () => (measuring && measuring.get() ? `Sizes are those of live keys and values at ${clock(measured.at)}, uncompressed. `
    : "Sizes are not shown, because all values would have to be read, as by braid admin usage --bytes. ");
  return el("div", { class: "pages" },
    el("div", { class: "row soft" }, prefix.length > 0 && breadcrumbs(prefix, "growth"), el("span", {}, counted(keys, "key")),
      prefix.length > 0 && el("a", { href: folderLink(keyText(prefix)) }, "Show keys")),
    keys > 0 && part(() => el("p", { class: "note" }, sizeNote(), el("button", { onclick: request }, measured ? "Measure again" : "Measure sizes"))),
    keys > 0 && searchForm({ name: "search", value: search, hint: "Part of a prefix" }, (text) => changed({ search: text, page: null })),
    paged(sorted, (page) => table([
      ["Prefix", label, "wide"],
      [sortLink("Keys"), (row) => count(row.keys), "number"],
      [sortLink("Size"), ({ sizes }) => (sizes ? size(sizes.bytes) : "–"), "number"],
      [sortLink("Writes per key"), ({ sizes }) => (sizes ? rate(sizes.writes / sizes.keys) : "–"), "number"],
    ], page, search ? "No prefix matches." : "No keys found.", "cards")),
    next && el("p", {}, "These figures cover only the keys before ", keyLabel(keyText(next)), ". ", pageLink("Continue there", { from: keyText(next), page: null })));
}

/**
 * A skip scan: reads a page of keys, has the stores count the rest of the last key's folder, and continues behind that folder.
 * @param {Cursor} cursor @param {Uint8Array} prefix @param {(progress: string) => void} report
 */
async function countByFolder(cursor, prefix, report) {
  /** @type {Map<string, Row>} */
  const rows = new Map();
  let [limit, listed, total] = [PAGE_KEYS_MIN, 0, 0];
  const add = (/** @type {Uint8Array} */ name, /** @type {number} */ keys) => {
    const id = comparable(name);
    rows.set(id, { name, keys: (rows.get(id)?.keys || 0) + keys });
    total += keys;
  };
  while (cursor.position && rows.size < ROWS_MAX && listed < LISTED_KEYS_MAX) {
    const keys = (await cursor.page(limit, true)).map((kv) => fromBase64(kv.key));
    const folders = keys.map((key) => folderOf(key, prefix));
    for (const folder of folders) add(folder || prefix, 1);
    listed += folders.length;
    limit = Math.min(PAGE_KEYS_MAX, 4 * limit);
    const last = folders.at(-1);
    if (last && cursor.position) {
      const skipped = await countKeys(after(keys.at(-1)), behind(last), cursor.signal);
      add(last, skipped);
      cursor.skip(last);
      if (skipped > PAGE_KEYS_MAX / 4) limit = PAGE_KEYS_MIN;
    }
    report(`${counted(total, "key")} counted`);
  }
  return { rows: [...rows.values()], next: cursor.position };
}

/**
 * Reads all values. `null` if they are too large to be read unasked.
 * @param {Cursor} cursor @param {Uint8Array} prefix @param {boolean} isRequested @param {(progress: string) => void} report
 */
async function measure(cursor, prefix, isRequested, report) {
  /** @type {Map<string, Sizes>} */
  const sizes = new Map();
  const at = Date.now();
  const limitMax = isRequested ? PAGE_VALUES_MAX : PAGE_VALUES_MAX_UNASKED;
  for (let [limit, total] = [4, 0]; cursor.position;) {
    if (!isRequested && total > MEASURED_BYTES_MAX) return null;
    const before = total;
    for (const kv of await cursor.page(limit, false)) {
      const key = fromBase64(kv.key);
      const name = comparable(folderOf(key, prefix) || prefix);
      const { keys = 0, bytes = 0, writes = 0 } = sizes.get(name) || {};
      const length = key.length + atob(kv.value || "").length;
      sizes.set(name, { keys: keys + 1, bytes: bytes + length, writes: writes + Number(kv.version) });
      total += length;
    }
    limit = Math.max(1, Math.min(limitMax, 2 * limit, Math.floor((limit * PAGE_BYTES) / (total - before + 1))));
    report(`${size(total)} read`);
  }
  return { sizes, at };
}
