// Shows one store: its last hour, its threads, its round trips to the others, and the requests that waited for it.

import * as actions from "./actions.js";
import { link, period, periodChoice } from "./address.js";
import { Refusal } from "./api.js";
import { axisOf, stepsOf, timeline } from "./chart.js";
import { eventTable, lanes, lostEvents, readEvents } from "./events.js";
import { storeLink, suspectList } from "./insight.js";
import { part, query, values } from "./live.js";
import { bar, el, facts, section, table, tag } from "./page.js";
import { slowTable } from "./slow.js";
import { ago, count, counted, duration, percent, size, visible } from "./text.js";

// Slow requests and events that are shown here.
const ROWS = 5;

// Gate::Since0_8: a placement leader of 0.7.0 lists an eviction of leaders only as this label.
const EVICTION = "evict-leaders=true";

/** @param {string} id */
export function showStore(id) {
  const { stores = [], gathering } = query("StoreList").get();
  const store = stores.find((one) => one.store.id === id);
  if (!store) throw new Refusal(`store s${id} does not exist.`, 5);
  return [
    el("div", { class: "heading" }, el("h1", {}, actions.title(store), " ", stateOf(store)), store.state !== "removed" && buttons(store), periodChoice()),
    store.drain && drainProgress(store.drain),
    isEvicting(store) && el("p", {}, "Its leaders are evicted until ", el("code", {}, `braid admin store evict-leaders s${id} --stop`), "."),
    gathering && el("p", { class: "sentence" }, visible(`${gathering}.`)),
    el("div", { class: "row soft" }, el("span", {}, visible(store.store.peer_addr)), el("span", {}, `version ${visible(store.store.version) || "unknown"}`),
      labelsOf(store).map((label) => tag(label)),
      el("a", { href: link("regions", { store: id }) }, `${counted(store.replicas, "replica")}, ${counted(leadersOf(store), "leader")}`),
      el("span", {}, `${size(store.stats?.used_bytes)} of data, ${size(store.stats?.available_bytes)} free`)),
    part(() => lastHour(id, stores, store.state === "up")),
  ];
}

/** @param {StoreState} store */
export const labelsOf = ({ store }) => (store.labels || []).map(({ key, value = "" }) => visible(`${key}=${value}`)).sort();

/** @param {StoreState} store */
const isEvicting = (store) => store.evicts_leaders ?? labelsOf(store).includes(EVICTION);

/** Until its regions have elected other leaders, placement counts them for a store that is down. @param {StoreState} store */
export const leadersOf = (store) => (store.state === "up" && store.leaders) || 0;

/** @param {DrainProgress} drain */
function drainProgress({ replicas_left, waits_for, seconds_left }) {
  if (!replicas_left) return el("p", {}, "The drain has finished. The store can be stopped and removed.");
  if (waits_for) return el("p", { class: "problem" }, visible(`The drain is waiting: ${waits_for}.`));
  return el("p", {}, `${counted(replicas_left, "replica")} still to be moved`, seconds_left && `, which takes about ${ago(seconds_left)}`, ".");
}

/** @param {StoreState} store */
export function stateOf(store) {
  if (store.state === "removed") return [tag("removed")];
  return [
    store.state === "up" ? tag("up", "good") : tag(store.state === "unreachable" ? store.state : `${store.state} for ${ago(store.seconds_since_heartbeat)}`, "error"),
    store.stats?.full && [" ", tag("full", "error")],
    store.drain && [" ", store.drain.replicas_left
      ? tag(`${store.drain.waits_for ? "drain waiting" : "draining"}, ${count(store.drain.replicas_left)} left`, "warning") : tag("drained")],
    isEvicting(store) && [" ", tag("leaders evicted", "warning")],
  ].flat().filter(Boolean);
}

/** @param {StoreState} store */
const buttons = (store) => [
  store.state === "up" && el("button", { "data-key": "stop", onclick: () => actions.canStop(store) }, "Can it be stopped?"),
  store.drain ? el("button", { onclick: () => actions.keep(store) }, "Stop draining") : el("button", { onclick: () => actions.drain(store) }, "Drain"),
  (store.state !== "up" || !store.replicas) && el("button", { class: "danger", onclick: () => actions.remove(store) }, "Remove"),
];

/** @param {string} store_id @param {StoreState[]} stores @param {boolean} isUp */
function lastHour(store_id, stores, isUp) {
  const [{ stores: [reported] = [], history = [], coverage }, calls, { requests = [] }, events] = values(
    query("Vitals", { store_id, period: period() }), query("Calls", { period: { seconds: 10 } }),
    query("SlowRequests", { store_id, period: period(), limit: ROWS }), readEvents(store_id));
  const vitals = isUp ? reported : undefined;
  const step = Number(calls.step_ms);
  const axis = axisOf(coverage, step, Number(history[0]?.unix_ms || 0));
  const all = (/** @type {string} */ screen) => el("p", {}, el("a", { href: link(screen, { store: store_id }) }, "Show all"));
  return el("div", {},
    suspectList((calls.suspects || []).filter((suspect) => suspect.store_id === store_id), stores),
    vitals ? newest(vitals) : el("p", {}, "No metrics from this store: it has just started, or is down or unreachable."),
    el("div", { class: "beside" }, history.length > 0 && timeline(axis, charts(axis, history), lanes(axis, events)),
      vitals && el("div", {}, roundTrips(vitals, stores), threads(vitals))),
    section("Slow requests on this store", slowTable(requests, stores), requests.length > 0 && all("slow")),
    section("Events", lostEvents(events), eventTable((events.events || []).slice(0, ROWS), stores), events.events && all("events")));
}

/** @param {StoreFigures} figures */
const hitPercent = ({ cache_lookups, cache_hits = 0 }) => (cache_lookups ? (100 * cache_hits) / cache_lookups : null);

/** @param {StoreVitals} vitals */
const newest = ({ figures = {}, cpu_percent_limit, memory_bytes_limit }) => facts([
  ["raft log sync", duration(figures.sync_micros)],
  ["round trip", duration(figures.round_trip_micros)],
  [cpu_percent_limit ? `CPU, of ${percent(cpu_percent_limit)}` : "CPU", percent(figures.cpu_percent)],
  figures.throttled_percent && ["CPU periods throttled", percent(figures.throttled_percent)],
  [memory_bytes_limit ? `memory, of ${size(memory_bytes_limit)}` : "memory", size(figures.memory_bytes)],
  ["written per second", size(figures.disk_written_bytes_per_second)],
  ["cache hits", figures.cache_lookups ? percent(hitPercent(figures)) : "–"],
].filter(Boolean));

/** @param {import("./chart.js").Axis} axis @param {StoreFigures[]} history @returns {import("./chart.js").Chart[]} */
function charts(axis, history) {
  const byStep = new Map(history.map((figures) => [Math.round((Number(figures.unix_ms) - axis.from) / axis.step), figures]));
  const line = (/** @type {string} */ name, /** @type {(figures: StoreFigures) => number | null} */ value) => (
    { name, values: Array.from({ length: stepsOf(axis) }, (_, at) => (byStep.has(at) ? value(byStep.get(at)) ?? null : null)) });
  return [
    { title: "Raft log sync", format: duration, logarithmic: true,
      lines: [line("typical", (step) => step.sync_micros), line("max", (step) => step.sync_micros_max)] },
    { title: "Round trip", format: duration, low: true, lines: [line("median", (step) => step.round_trip_micros)] },
    { title: "CPU", format: percent, low: true, lines: [line("used", (step) => step.cpu_percent || 0)] },
    { title: "Scheduling delay", format: duration, low: true, lines: [line("typical", (step) => step.wake_micros || step.late_micros)] },
    { title: "Memory", format: size, low: true, lines: [line("resident", (step) => Number(step.memory_bytes || 0))] },
    { title: "Disk I/O per second", format: size, low: true, lines: [
      line("read", (step) => Number(step.disk_read_bytes_per_second || 0)), line("written", (step) => Number(step.disk_written_bytes_per_second || 0))] },
    { title: "Cache", format: percent, low: true, lines: [line("hits", hitPercent)] },
  ];
}

/** @param {StoreVitals} vitals @param {StoreState[]} stores */
const roundTrips = ({ round_trips = [], answering_stores }, stores) => section("Round trips",
  table([["To", (trip) => storeLink(trip.store_id, stores)], ["Time", (trip) => duration(trip.micros), "number"]], round_trips, "No other store is reachable."),
  answering_stores > round_trips.length && el("p", { class: "note" }, `The slowest of ${count(answering_stores)}.`));

/** @param {StoreVitals} vitals */
const threads = (vitals) => section("CPU by thread", table([
  ["Threads", (group) => [group.name, group.threads > 1 && el("span", { class: "soft" }, ` × ${group.threads}`)]],
  ["Total", (group) => percent(group.cpu_percent), "number"],
  ["Busiest", (group) => bar(group.busiest_percent || 0, 100)],
], vitals.threads || [], "No metrics."));
