// Shows where regions are and what is moving, as a map and as tables.

import { address, changed, filter, link, paged, sortLink } from "./address.js";
import { admin } from "./api.js";
import * as actions from "./actions.js";
import { recentEvents } from "./events.js";
import { regionLink } from "./insight.js";
import { query, reading, values } from "./live.js";
import { lacksQuorum, markOf, regionMap, symbol, total } from "./map.js";
import { el, keyLabel, searchForm, section, table, tag } from "./page.js";
import { ago, bound, count, counted, holds, keyBytes, keyText, size, visible } from "./text.js";

/** @typedef {import("./map.js").Row & {next?: Region}} Row */

// Stores count the keys of regions up to this size, and estimate those of larger ones.
const COUNTED_BYTES_MAX = 16 << 20;
// Regions per request. The placement leader holds a lock while it lists them.
const BATCH = 2000;
const TAGS = { leader: "good", lagging: "warning", down: "error" };

/** The columns to sort by. @type {[string, keyof RegionReport, (row: Row) => string][]} */
const FIGURES = [
  ["Data", "approximate_bytes", (row) => `~${size(row.approximate_bytes)}`],
  ["Keys", "approximate_keys", (row) => keyCount([row])],
  ["Operations/s", "ops_per_second", (row) => count(row.ops_per_second)],
  ["Written/s", "written_per_second", (row) => size(row.written_per_second)],
];

export function show() {
  const { id, store, start, end, key, sort } = address().query;
  const [{ stores = [], gathering }, regions, { operators = [] }, { schedulers = [] }] = values(query("StoreList"),
    reading(["regions", id], (signal) => (id ? readOne(id, signal) : readAll(signal)), "costly"), query("OperatorList", { region_id: id }), query("SchedulerList"));
  const rows = matching(regions, operators);
  const holder = key && rows.find(({ region }) => holds(region, keyBytes(key)));
  const find = (/** @type {string} */ text) => changed({ key: keyText(keyBytes(text)), start: null, end: null, id: null, store: null, page: null });
  const isFiltered = Boolean(id || store || start || end || key);
  const unavailable = rows.filter(lacksQuorum).length;
  const field = FIGURES.find(([name]) => name === sort)?.[1];
  const sorted = field ? [...rows].sort((a, b) => Number(b[field] || 0) - Number(a[field] || 0)) : rows;
  return [
    el("div", { class: "heading" }, el("h1", {}, "Regions"), id && filter(`r${id}`, "id"), store && filter(actions.titleOf(store, stores), "store"),
      (start || end) && filter(`${bound(start, "(first)")} to ${bound(end, "(last)")}`, "start", "end"), key && filter(`around ${key}`, "key"),
      unavailable > 0 && tag(`${counted(unavailable, "region")} without quorum`, "error"),
      // Regions report low rates as 0, so only the stores know the total load.
      el("span", { class: "soft" }, `${counted(rows.length, "region")}, ~${size(total(rows, "approximate_bytes"))}, ${keyCount(rows)} keys`,
        !isFiltered && `, ${count(total(stores, "ops_per_second"))} operations/s`)),
    rows.length > 0 && regionMap(rows, stores, isFiltered),
    id && !regions.length && el("p", { class: "problem" }, `Placement knows no region r${id}. A region ends when it is merged into a neighbour, which `,
      el("a", { href: link("events", { lane: "Regions" }) }, "Events"), " lists."),
    gathering && el("p", { class: "note sentence" }, visible(`${gathering}.`)),
    operators.length > 0 && section(`Running operators: ${count(operators.length)}`, paged(operators, operatorTable, { name: "operators", length: 5 })),
    recentEvents("Operators that failed in the last 15 minutes", "OPERATOR_FAILED", 900),
    searchForm({ name: "key", value: key || "", hint: "Find the region of a key" }, find, el("button", { type: "button", onclick: actions.scatter }, "Scatter")),
    holder && el("p", {}, keyLabel(key), " is in ", regionLink(holder.region.id), "."),
    paged(sorted, (shown) => regionTable(shown, stores.filter((one) => one.state !== "removed"), holder)),
    section("Schedulers", table([
      ["Scheduler", (scheduler) => scheduler.name],
      ["Status", (scheduler) => scheduler.said, "wide"],
      ["", (scheduler) => el("button", { onclick: () => actions.schedule(scheduler) }, scheduler.paused ? "Resume" : "Pause")],
    ], schedulers, "None", "cards")),
  ];
}

/** A region and the next one, into which it can be merged. @param {string} region_id @param {AbortSignal} signal */
async function readOne(region_id, signal) {
  const { regions = [] } = await admin("RegionList", { region_id }, signal);
  const start = regions[0]?.report.region.end;
  if (start) regions.push(...(await admin("RegionList", { start, limit: 1 }, signal)).regions || []);
  return regions;
}

/** All regions in key order. @param {AbortSignal} signal */
async function readAll(signal) {
  const startOf = (/** @type {RegionState} */ state) => atob(state.report.region.start || "");
  /** @type {RegionState[]} */
  const regions = [];
  let start = "";
  do {
    const { regions: batch = [] } = await admin("RegionList", { start, limit: BATCH }, signal);
    // After a merge between two requests, the first region replaces the last ones.
    while (batch.length && regions.length && startOf(regions.at(-1)) >= startOf(batch[0])) regions.pop();
    regions.push(...batch);
    start = batch.at(-1)?.report.region.end;
  } while (start);
  return regions;
}

/** Applies the filters of the address. @param {RegionState[]} regions @param {OperatorState[]} operators @returns {Row[]} */
function matching(regions, operators) {
  const { id, store, start, end, key } = address().query;
  const isBefore = (/** @type {string} */ first, /** @type {string} */ limit) => !first || !limit || atob(first) < atob(limit);
  // A search for a key also shows the two neighbours, with which its region can be merged.
  const wanted = key && keyBytes(key);
  const found = key && regions.findIndex((state) => holds(state.report.region, wanted));
  // A long list of regions is read less often than the operators.
  const running = new Map(operators.map((operator) => [operator.region_id, operator]));
  return regions.map((state, at) => ({ ...state, ...state.report, operator: running.get(state.report.region.id), next: regions[at + 1]?.report.region }))
    .filter((_, at) => !key || (found >= 0 && Math.abs(at - found) <= 1))
    .filter(({ region }) => (!id || region.id === id) && (!store || region.peers?.some((peer) => peer.store_id === store))
      && isBefore(start, region.end) && isBefore(region.start, end));
}

/** @param {Row[]} rows */
const keyCount = (rows) => (rows.some((row) => Number(row.approximate_bytes) > COUNTED_BYTES_MAX) ? "~" : "") + count(total(rows, "approximate_keys"));

/** @param {OperatorState[]} operators */
const operatorTable = (operators) => table([
  ["Region", (operator) => regionLink(operator.region_id)],
  ["Scheduler", (operator) => operator.by],
  ["Reason", (operator) => operator.why, "wide"],
  ["Step", ({ at = 0, steps = [], said }) => `${Math.min(at + 1, steps.length)} of ${steps.length}: ${said || steps[at] || ""}`, "wide"],
  ["Running for", (operator) => ago(operator.seconds), "number"],
], operators, "", "cards");

/** @param {Row[]} rows @param {StoreState[]} stores @param {Row} [holder] The region of the key that was searched for. */
function regionTable(rows, stores, holder) {
  const replicas = (/** @type {Row} */ row) => (row.region.peers || []).flatMap((peer) => {
    const mark = markOf(row, peer);
    return [tag([actions.titleOf(peer.store_id, stores), mark && " ", mark && symbol(mark)], TAGS[mark]), " "];
  });
  /** @type {import("./page.js").Column<Row>[]} */
  const figures = FIGURES.map(([name, , format]) => [sortLink(name), format, "number"]);
  return table([
    ["Region", (row) => [regionLink(row.region.id), row === holder && [" ", el("mark", {}, "has the key")]]],
    ["Start key", (row) => keyLabel(bound(row.region.start, "(first)")), "bound"],
    ["End key", (row) => keyLabel(bound(row.region.end, "(last)")), "bound"],
    ["Replicas", replicas, "state"],
    ...figures,
    ["", (row) => (row.operator ? tag(row.operator.by, "warning") : actionMenu(row, stores))],
  ], rows, "No region matches.", "cards");
}

/** @param {Row} row @param {StoreState[]} stores */
function actionMenu({ region, next, leader_store }, stores) {
  const dialogs = {
    Split: () => actions.split(region),
    "Transfer leader": () => actions.lead(region, leader_store, stores),
    Move: () => actions.move(region, stores),
    ...(next && next.start === region.end && { Merge: () => actions.merge(region, next) }),
  };
  // On a closed list, these keys would choose an action at once.
  const onkeydown = (/** @type {any} */ event) => {
    if (event.altKey || event.ctrlKey || event.metaKey || !/^(Arrow|Page|End)/.test(event.key) || !event.currentTarget.showPicker) return;
    event.preventDefault();
    event.currentTarget.showPicker();
  };
  const onchange = (/** @type {any} */ { currentTarget: menu }) => {
    const open = dialogs[menu.value];
    menu.selectedIndex = 0;
    open?.();
  };
  return el("select", { "aria-label": `Actions for r${region.id}`, onkeydown, onchange }, ["Actions", ...Object.keys(dialogs)].map((name) => el("option", {}, name)));
}
