// The region map: one row per store, with the key space from left to right.
//
// A column is one region or, if they do not all fit, a run of adjacent regions. So the size of the page does not depend on their number.

import { address, link } from "./address.js";
import { storeLink } from "./insight.js";
import { el, styled } from "./page.js";
import { stateOf } from "./store.js";
import { bound, byName, count, counted, size } from "./text.js";

/** @typedef {RegionState & RegionReport} Row */
/** @typedef {keyof typeof MARKS} Mark */
/** @typedef {Partial<Record<Mark | "replica", number>>} Cell Counts the regions of one column on one store. */
/** @typedef {{rows: Row[], cells: Map<string, Cell>, ops: number}} Column `cells` is by store id. */

const COLUMNS_MAX = 64;
const KEY_LABELS_MAX = 8;
// Characters that a label repeats from the previous one.
const KEY_CONTEXT_MAX = 10;
// Pixels of the window that each needs.
const COLUMN_WIDTH = 22;
const KEY_LABEL_WIDTH = 145;

// Symbol and meaning. A cell shows the first that applies; `unavailable` marks a whole column.
const MARKS = {
  unavailable: ["×", "no quorum"],
  down: ["!", "unreachable"],
  incoming: ["+", "moving in"],
  outgoing: ["−", "moving out"],
  lagging: ["~", "catching up"],
  leader: ["★", "leader"],
  transferee: ["☆", "becoming leader"],
};

/** The admin API has an operator's steps only as text. @type {[Mark, RegExp][]} */
const STEPS = [["incoming", /^add learner .*on s(\d+)$/], ["outgoing", /^remove peer on s(\d+)$/], ["transferee", /^transfer leader to s(\d+)$/]];

/** @param {Row[]} rows In key order; not empty. @param {StoreState[]} stores @param {boolean} isFiltered Whether there are other regions. */
export function regionMap(rows, stores, isFiltered) {
  const length = Math.min(rows.length, COLUMNS_MAX, Math.ceil(innerWidth / COLUMN_WIDTH));
  const edge = (/** @type {number} */ at) => Math.floor((at * rows.length) / length);
  const columns = Array.from({ length }, (_, at) => summarise(rows.slice(edge(at), edge(at + 1))));
  const isGrouped = length < rows.length;
  // A removed store has a row until its replicas are replaced.
  const shown = stores.filter(({ state, store }) => state !== "removed" || columns.some(({ cells }) => cells.has(store.id)))
    .sort(byName);
  // Per region, because one column may have twice as many as the next.
  const opsMax = Math.max(...columns.map((column) => column.ops / column.rows.length)) || 1;
  // Bars are relative to the fullest cell: among many stores, each has only a small share of a column.
  const shareMax = Math.max(...columns.flatMap((column) => [...column.cells.values()].map(({ replica = 0 }) => replica / column.rows.length)));
  const draw = (/** @type {Column} */ column) => el("a", { class: "column", href: zoomLink(column.rows), "aria-label": describe(column) },
    el("span", { class: "load", title: describe(column) }, fill("ops", column.ops / column.rows.length / opsMax),
      column.rows.some(lacksQuorum) && el("b", { class: "unavailable" }, MARKS.unavailable[0])),
    shown.map(({ store }) => drawCell(column, column.cells.get(store.id) || {}, isGrouped ? shareMax * column.rows.length : 0)));
  return el("figure", { class: isGrouped ? "map grouped" : "map" },
    el("div", {}, el("div", { class: "load detail" }, "Operations/s"), shown.map((store) => storeLabel(store, columns, isFiltered))),
    el("div", { class: "columns" }, columns.map(draw)),
    keyLabels(columns),
    legend(rows.length / length));
}

/** The state of a replica, unless it is a healthy follower. @param {Row} row @param {Peer} peer @returns {Mark | undefined} */
export function markOf(row, peer) {
  if (row.down_peers?.includes(peer.id)) return "down";
  if (row.catching_up?.includes(peer.id)) return "lagging";
  return peer.store_id === row.leader_store ? "leader" : undefined;
}

/** @param {Row} row */
export function lacksQuorum({ region, down_peers = [] }) {
  const voters = (region.peers || []).filter((peer) => !peer.learner);
  return 2 * voters.filter((peer) => !down_peers.includes(peer.id)).length <= voters.length;
}

/** @param {Mark} mark */
export const symbol = (mark) => el("b", { title: MARKS[mark][1] }, MARKS[mark][0]);

/** @template Item @param {Item[]} rows @param {keyof Item} field */
export const total = (rows, field) => rows.reduce((sum, row) => sum + Number(row[field] || 0), 0);

/** @param {Row[]} rows @returns {Column} */
function summarise(rows) {
  /** @type {Column["cells"]} */
  const cells = new Map();
  const add = (/** @type {string | undefined} */ store, /** @type {keyof Cell | undefined} */ what) => {
    if (!store || !what) return;
    const cell = cells.get(store) || {};
    cell[what] = (cell[what] || 0) + 1;
    cells.set(store, cell);
  };
  for (const row of rows) {
    for (const peer of row.region.peers || []) {
      add(peer.store_id, "replica");
      add(peer.store_id, markOf(row, peer));
    }
    for (const step of row.operator?.steps || []) {
      for (const [mark, pattern] of STEPS) add(pattern.exec(step)?.[1], mark);
    }
  }
  return { rows, cells, ops: total(rows, "ops_per_second") };
}

/** @param {Column} column @param {Cell} cell @param {number} scale The number of replicas that fills the cell; 0: no bars. */
function drawCell(column, cell, scale) {
  const marks = Object.keys(MARKS).filter((mark) => cell[mark]);
  const counts = marks.map((mark) => (mark === "leader" ? counted(cell.leader, "leader") : `${count(cell[mark])} ${MARKS[mark][1]}`));
  const title = `${describe(column)}\nOn this store: ${[counted(cell.replica, "replica"), ...counts].join(", ")}`;
  const mark = marks.find((one) => one !== "leader");
  if (scale) {
    return el("span", { class: "cell", title }, cell.replica && fill("replica", cell.replica / scale),
      cell.leader && fill("leader", cell.leader / scale), mark && el("b", { class: mark }, MARKS[mark][0]));
  }
  const [first] = marks;
  // A leader keeps its star while it moves.
  return el("span", { class: `cell ${first || (cell.replica ? "replica" : "")}`, title },
    first && MARKS[first][0], first !== "leader" && cell.leader && MARKS.leader[0]);
}

/** @param {string} kind @param {number} share */
const fill = (kind, share) => styled(el("i", { class: kind }), { height: `${100 * share}%` });

/** @param {Column} column */
function describe({ rows, ops }) {
  const unavailable = rows.filter(lacksQuorum).length;
  const [first, last] = [rows[0].region, rows.at(-1).region];
  return `${first === last ? `r${first.id}` : counted(rows.length, "region")}: ${bound(first.start, "(first)")} to ${bound(last.end, "(last)")}\n`
    + `~${size(total(rows, "approximate_bytes"))}, ${count(ops)} operations/s`
    + (unavailable ? `\n${counted(unavailable, "region")} without quorum` : "");
}

/** @param {Row[]} rows */
function zoomLink(rows) {
  const [first, last] = [rows[0].region, rows.at(-1).region];
  return link("regions", first === last ? { id: first.id } : { ...address().query, page: null, start: first.start, end: last.end });
}

/** @param {StoreState} store @param {Column[]} columns @param {boolean} isFiltered */
function storeLabel(store, columns, isFiltered) {
  const sum = (/** @type {keyof Cell} */ what, whole = 0) => {
    const shown = columns.reduce((all, { cells }) => all + (cells.get(store.store.id)?.[what] || 0), 0);
    return isFiltered ? `${count(shown)} of ${counted(Math.max(shown, whole), what)}` : counted(shown, what);
  };
  return el("div", { class: "store" }, el("div", { class: "name" }, storeLink(store.store.id, [store]), el("span", {}, stateOf(store))),
    el("div", { class: "detail" }, `${sum("replica", store.replicas)}, ${sum("leader", store.leaders)}`));
}

/** The start keys of some columns. @param {Column[]} columns */
function keyLabels(columns) {
  const apart = Math.ceil(columns.length / Math.min(KEY_LABELS_MAX, Math.floor(innerWidth / KEY_LABEL_WIDTH) || 1));
  return el("div", { class: "keys" }, columns.map(({ rows }, at) => {
    const width = Math.min(apart, columns.length - at);
    if (at % apart || width < apart / 2) return null;
    const text = bound(rows[0].region.start, "(first)");
    const label = at ? withoutCommonPrefix(text, bound(columns[at - apart].rows[0].region.start, "")) : text;
    return styled(el("span", { class: "key", title: text }, el("bdi", { dir: "ltr" }, label)), { width: `${(100 * width) / columns.length}%` });
  }));
}

/** Keeps a key from the path segment in which it differs from `previous`. @param {string} key @param {string} previous */
function withoutCommonPrefix(key, previous) {
  const [letters, others] = [[...key], [...previous]];
  const common = Math.max(0, letters.findIndex((letter, at) => letter !== others[at]));
  const cut = Math.max(letters.slice(0, common).lastIndexOf("/"), common - KEY_CONTEXT_MAX);
  return cut > 1 ? `…${letters.slice(cut).join("")}` : key;
}

/** @param {number} regions Per column, on average. */
function legend(regions) {
  const { leader, ...others } = MARKS;
  const entries = regions > 1 ? { leader: ["", "share of leaders"], replica: ["", "share of followers"] } : { leader, replica: ["", "follower"] };
  const length = [...new Set([Math.floor(regions), Math.ceil(regions)])].map(count).join(" or ");
  return el("figcaption", { class: "legend" },
    Object.entries({ ...entries, ...others }).map(([kind, [sign, text]]) => el("span", {}, el("b", { class: kind }, sign), text)),
    el("span", {}, regions > 1 ? `${length} regions per column. Click to zoom in.` : "One region per column."));
}
