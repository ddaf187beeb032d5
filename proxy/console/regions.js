// Shows where regions are and what is moving, as a map and as tables.

import { address, changed, filter, paged, sortLink } from "./address.js";
import { admin } from "./api.js";
import * as actions from "./actions.js";
import { regionLink } from "./insight.js";
import { lacksQuorum, markOf, regionMap, symbol, total } from "./map.js";
import { el, say, section, table, tag } from "./page.js";
import { ago, bound, clock, count, counted, internal, keyBytes, size } from "./text.js";

/** @typedef {import("./map.js").Row & {next?: Region}} Row */

export const live = true;

// Stores count the keys of regions up to this size, and estimate those of larger ones.
const COUNTED_BYTES_MAX = 16 << 20;
// Regions per request. The placement leader holds a lock while it lists them.
const BATCH = 2000;
// The list is cached for this long per region, so an open console costs a large cluster no more than a small one.
const CACHE_MS_PER_REGION = 2;
const TAGS = { leader: "good", lagging: "warning", down: "error" };

/** The columns to sort by. @type {[string, keyof RegionReport, (row: Row) => string][]} */
const FIGURES = [
  ["Data", "approximate_bytes", (row) => `~${size(row.approximate_bytes)}`],
  ["Keys", "approximate_keys", (row) => keyCount([row])],
  ["Operations/s", "ops_per_second", (row) => count(row.ops_per_second)],
  ["Written/s", "written_per_second", (row) => size(row.written_per_second)],
];

/** @type {{regions: RegionState[], readAt: number} | null} */
let cache = null;

/** @param {string} _ @param {import("./main.js").Page} page */
export async function show(_, page) {
  const { id, store, start, end, sort } = address().query;
  const redraw = () => {
    cache = null;
    page.redraw();
  };
  const [{ stores = [] }, { regions, readAt }, { operators = [] }, { schedulers = [] }] = await Promise.all([
    admin("StoreList"), id ? readOne(id) : readAll(page.isShown), admin("OperatorList", { region_id: id }), admin("SchedulerList")]);
  const rows = matching(regions, operators);
  const unavailable = rows.filter(lacksQuorum).length;
  const field = FIGURES.find(([name]) => name === sort)?.[1];
  const sorted = field ? [...rows].sort((a, b) => Number(b[field] || 0) - Number(a[field] || 0)) : rows;
  return [
    el("div", { class: "heading" }, el("h1", {}, "Regions"), id && filter(`r${id}`, "id"), store && filter(actions.titleOf(store, stores), "store"),
      (start || end) && filter(`${bound(start, "(first)")} to ${bound(end, "(last)")}`, "start", "end"),
      unavailable > 0 && tag(`${counted(unavailable, "region")} without quorum`, "error"),
      // Regions report low rates as 0, so only the stores know the total load.
      el("span", { class: "soft" }, `${counted(rows.length, "region")}, ~${size(total(rows, "approximate_bytes"))}, ${keyCount(rows)} keys`,
        !(id || store || start || end) && `, ${count(total(stores, "ops_per_second"))} operations/s`, ` at ${clock(readAt)}`)),
    rows.length > 0 && regionMap(rows, stores),
    operators.length > 0 && section(`Running operators: ${count(operators.length)}`, paged(operators, operatorTable, { name: "operators", length: 5 })),
    searchForm(redraw),
    paged(sorted, (shown) => regionTable(shown, stores.filter((one) => one.state !== "removed"), redraw)),
    section("Schedulers", table([
      ["Scheduler", (scheduler) => scheduler.name],
      ["Status", (scheduler) => scheduler.said, "wide"],
      ["", (scheduler) => el("button", { onclick: () => actions.schedule(scheduler, page.redraw) }, scheduler.paused ? "Resume" : "Pause")],
    ], schedulers)),
  ];
}

/** A region and the next one, into which it can be merged. @param {string} region_id */
async function readOne(region_id) {
  const { regions = [] } = await admin("RegionList", { region_id });
  const start = regions[0]?.report.region.end;
  if (start) regions.push(...(await admin("RegionList", { start, limit: 1 })).regions || []);
  return { regions, readAt: Date.now() };
}

/** All regions in key order. @param {() => boolean} isShown */
async function readAll(isShown) {
  if (cache && Date.now() - cache.readAt < cache.regions.length * CACHE_MS_PER_REGION) return cache;
  const startOf = (/** @type {RegionState} */ state) => atob(state.report.region.start || "");
  /** @type {RegionState[]} */
  const regions = [];
  let start = "";
  do {
    const { regions: batch = [] } = await admin("RegionList", { start, limit: BATCH });
    // After a merge between two requests, the first region replaces the last ones.
    while (batch.length && regions.length && startOf(regions.at(-1)) >= startOf(batch[0])) regions.pop();
    regions.push(...batch);
    start = batch.at(-1)?.report.region.end;
  } while (start && isShown());
  const list = { regions, readAt: Date.now() };
  if (isShown()) cache = list;
  return list;
}

/** Applies the filters of the address. @param {RegionState[]} regions @param {OperatorState[]} operators @returns {Row[]} */
function matching(regions, operators) {
  const { id, store, start, end } = address().query;
  const isBefore = (/** @type {string} */ key, /** @type {string} */ limit) => !key || !limit || atob(key) < atob(limit);
  // Those in a cached list are out of date.
  const running = new Map(operators.map((operator) => [operator.region_id, operator]));
  return regions.map((state, at) => ({ ...state, ...state.report, operator: running.get(state.report.region.id), next: regions[at + 1]?.report.region }))
    .filter(({ region }) => (!id || region.id === id) && (!store || region.peers?.some((peer) => peer.store_id === store))
      && isBefore(start, region.end) && isBefore(region.start, end));
}

/** @param {Row[]} rows */
const keyCount = (rows) => (rows.some((row) => Number(row.approximate_bytes) > COUNTED_BYTES_MAX) ? "~" : "") + count(total(rows, "approximate_keys"));

/** @param {() => void} redraw */
function searchForm(redraw) {
  const input = el("input", { name: "key", "aria-label": "Start key", placeholder: "Start key" });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    try {
      location.hash = changed({ start: input.value && internal(keyBytes(input.value)), end: null, id: null, page: null });
    } catch (error) {
      say(error.message);
    }
  };
  return el("form", { class: "row", onsubmit }, input, el("button", {}, "Show"),
    el("button", { type: "button", onclick: () => actions.scatter(redraw) }, "Scatter"));
}

/** @param {OperatorState[]} operators */
const operatorTable = (operators) => table([
  ["Region", (operator) => regionLink(operator.region_id)],
  ["Scheduler", (operator) => operator.by],
  ["Reason", (operator) => operator.why, "wide"],
  ["Step", ({ at = 0, steps = [], said }) => `${Math.min(at + 1, steps.length)} of ${steps.length}: ${said || steps[at] || ""}`, "wide"],
  ["Running for", (operator) => ago(operator.seconds), "number"],
], operators);

/** @param {Row[]} rows @param {StoreState[]} stores @param {() => void} redraw */
function regionTable(rows, stores, redraw) {
  const replicas = (/** @type {Row} */ row) => (row.region.peers || []).flatMap((peer) => {
    const mark = markOf(row, peer);
    return [tag([actions.titleOf(peer.store_id, stores), mark && " ", mark && symbol(mark)], TAGS[mark]), " "];
  });
  /** @type {import("./page.js").Column<Row>[]} */
  const figures = FIGURES.map(([name, , format]) => [sortLink(name), format, "number"]);
  return table([
    ["Region", (row) => regionLink(row.region.id)],
    ["Start key", (row) => el("span", { class: "key" }, bound(row.region.start, "(first)")), "wide"],
    ["Replicas", replicas],
    ...figures,
    ["", (row) => (row.operator ? tag(row.operator.by, "warning") : actionMenu(row, stores, redraw))],
  ], rows, "No matching region has been reported.");
}

/** @param {Row} row @param {StoreState[]} stores @param {() => void} redraw */
function actionMenu({ region, next, leader_store, approximate_bytes }, stores, redraw) {
  const dialogs = {
    Split: () => actions.split(region, redraw),
    "Transfer leader": () => actions.lead(region, leader_store, stores, redraw),
    Move: () => actions.move(region, approximate_bytes, stores, redraw),
    ...(next && next.start === region.end && { Merge: () => actions.merge(region, next, redraw) }),
  };
  const menu = el("select", { "aria-label": `Actions for r${region.id}` }, ["Actions", ...Object.keys(dialogs)].map((name) => el("option", {}, name)));
  // On a closed list, these keys would choose an action at once.
  menu.addEventListener("keydown", (event) => {
    if (event.altKey || event.ctrlKey || event.metaKey || !/^(Arrow|Page|End)/.test(event.key) || !menu.showPicker) return;
    event.preventDefault();
    menu.showPicker();
  });
  menu.addEventListener("change", () => {
    const open = dialogs[menu.value];
    menu.selectedIndex = 0;
    // A focused field would suspend refreshes.
    menu.blur();
    open?.();
  });
  return menu;
}
