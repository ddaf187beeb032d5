// Lists the stores with their newest figures. `store` shows a single one.

import { title } from "./actions.js";
import { address, changed, paged, sortLink } from "./address.js";
import { gaps, storeLink } from "./insight.js";
import { query, values } from "./live.js";
import { bar, el, searchForm, section, table } from "./page.js";
import { labelsOf, leadersOf, showStore, stateOf } from "./store.js";
import { ago, byName, count, duration, percent, size, visible } from "./text.js";

/** @typedef {StoreState & {figures?: StoreFigures}} Row */

/** The columns to sort by. @type {[string, (row: Row) => string | number | undefined, (value: number) => string][]} */
const FIGURES = [
  ["Leaders", leadersOf, count],
  ["Replicas", (row) => row.replicas || 0, count],
  ["Operations/s", (row) => row.ops_per_second || 0, count],
  ["CPU", ({ figures }) => figures && (figures.cpu_percent || 0), percent],
  ["Memory", ({ figures }) => figures?.memory_bytes, size],
  ["Sync", ({ figures }) => figures?.sync_micros, duration],
  ["Round trip", ({ figures }) => figures?.round_trip_micros, duration],
  ["Data", ({ stats }) => stats?.used_bytes, size],
];

export function show() {
  const { id, sort, search = "" } = address().query;
  if (id) return showStore(id);
  const [{ stores = [], tolerance, gathering, room }, vitals] = values(query("StoreList"), query("Vitals"));
  const figures = new Map(vitals.stores?.map((one) => [one.store_id, one.figures]));
  const order = FIGURES.find(([name]) => name === sort)?.[1] || ((/** @type {Row} */ row) => row.state !== "up" || Boolean(row.drain || row.stats?.full));
  const rows = stores.filter((store) => store.state !== "removed" && matches(store, search))
    // The last report of a store outlasts it.
    .map((store) => ({ ...store, figures: store.state === "up" ? figures.get(store.store.id) : undefined }))
    .sort((a, b) => Number(order(b) || 0) - Number(order(a) || 0) || byName(a, b));
  return [
    el("h1", {}, "Stores"),
    tolerance && el("p", {}, visible(`The cluster ${tolerance.summary}.`)),
    room && el("p", {}, visible(describeRoom(room))),
    gathering && el("p", { class: "sentence" }, visible(`${gathering}.`)),
    searchForm({ name: "search", value: search, hint: "Name, address, label, version or state" }, (text) => changed({ search: text.trim(), page: null })),
    paged(rows, (shown) => table([
      ["Store", (row) => storeLink(row.store.id, shown)],
      ["State", stateOf, "state"],
      ...FIGURES.map(sortable),
      ["Space", ({ stats = {} }) => [bar(Number(stats.used_bytes || 0), Number(stats.capacity_bytes), stats.full && "error"),
        `${size(stats.available_bytes)} free`]],
    ], shown, "No store matches.", "cards")),
    gaps(vitals), others(vitals),
  ];
}

/** @param {Room} room */
function describeRoom({ unknown, used_bytes, available_bytes, limited_by, growth_bytes_per_hour, full_in_seconds }) {
  if (unknown) return `The room for new data is unknown, because ${unknown}.`;
  const [used, available] = [Number(used_bytes || 0), Number(available_bytes || 0)];
  const share = available ? 100 * used / (used + available) : 100;
  const forecast = Number(growth_bytes_per_hour || 0)
    ? ` The data grows by ${size(growth_bytes_per_hour)} an hour, and at this rate fills the room in ${ago(full_in_seconds)}.` : "";
  return `Room for new data: ${size(available)} (${share.toFixed(1)} % full), limited by ${limited_by}.${forecast}`;
}

/** Separate proxies and placement members. @param {VitalsResponse} vitals */
const others = ({ processes = [] }) => processes.length > 0 && section("Processes without a store", paged(processes, (page) => table([
  ["Process", (one) => visible(one.name)],
  ["Role", (one) => one.role],
  ["CPU", ({ vitals }) => [percent(vitals?.figures?.cpu_percent), vitals?.cpu_percent_limit && ` of ${percent(vitals.cpu_percent_limit)}`], "number"],
  ["Scheduling delay", ({ vitals }) => duration(vitals?.figures?.wake_micros), "number"],
  ["Throttled periods", ({ vitals }) => percent(vitals?.figures?.throttled_percent), "number"],
  ["Memory", ({ vitals }) => [size(vitals?.figures?.memory_bytes), vitals?.memory_bytes_limit && ` of ${size(vitals.memory_bytes_limit)}`], "number"],
], page, "", "cards"), { name: "processes", length: 10 }));

/** @param {typeof FIGURES[0]} figure @returns {import("./page.js").Column<Row>} */
const sortable = ([name, value, format]) => [sortLink(name), (row) => (value(row) === undefined ? "–" : format(Number(value(row)))), "number"];

/** @param {StoreState} store @param {string} search */
const matches = (store, search) => [title(store), store.state, store.store.peer_addr, store.store.version, ...labelsOf(store)]
  .join(" ").toLowerCase().includes(search.toLowerCase());
