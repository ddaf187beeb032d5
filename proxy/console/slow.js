// Shows slow requests, and where their time went.

import { titleOf } from "./actions.js";
import { address, changed, choice, filter, minuteAround, paged, period, periodChoice } from "./address.js";
import { swatch } from "./chart.js";
import { HIDDEN, clientLink, gaps, regionLink, storeLink } from "./insight.js";
import { query, values } from "./live.js";
import { el, keyLabel, styled, table, tag } from "./page.js";
import { clock, count, duration, percent, rangeText, size, visible } from "./text.js";

// The most that placement returns.
export const REQUESTS_MAX = 1000;

/** @type {Record<keyof Phases, string>} */
const PHASES = {
  read_us: "read",
  log_sync_us: "raft log sync",
  replicas_us: "replication",
  lock_us: "locks and earlier writes",
  network_us: "network",
  number_us: "revision allocation",
  throttle_us: "throttling",
  retry_us: "leader lookup",
  store_us: "other time in the store",
  proxy_us: "other time in the proxy",
};

export function show() {
  const { store, method, order } = address().query;
  const [answer, { stores = [] }] = values(
    query("SlowRequests", { period: period(), limit: REQUESTS_MAX, store_id: store, method, slowest_first: order === "slowest" }), query("StoreList"));
  const { requests = [], omitted } = answer;
  const methods = [...new Set(requests.map((request) => request.method))].sort();
  return [
    el("div", { class: "heading" }, el("h1", {}, "Slow requests"), store && filter(titleOf(store, stores), "store"),
      method && filter(method, "method"), choice("order", [["", "Newest"], ["slowest", "Slowest"]]), periodChoice()),
    gaps(answer),
    requests.length > 0 && summary(requests),
    methods.length > 1 && el("div", { class: "row soft" }, "Filter by method:", methods.map((name) => el("a", { href: changed({ method: name, page: null }) }, name))),
    paged(requests, (page) => slowTable(page, stores)),
    el("p", { class: "note" }, "Only the slowest requests of each 10-second interval are retained.",
      omitted > 0 && ` Select a shorter period to see the other ${count(omitted)}.`),
  ];
}

/** @param {SlowRequest[]} requests @param {StoreState[]} stores */
export const slowTable = (requests, stores) => table([
  ["Time", (request) => clock(request.unix_ms)],
  ["Method", ({ method, code }) => [method, code !== "OK" && el("div", {}, tag(code, "error"))]],
  ["Duration", (request) => el("b", {}, duration(request.took_us)), "number"],
  ["Breakdown", spentOn, "phases"],
  ["Keys", (request) => [keyLabel(request.hidden ? HIDDEN : rangeText(request.key, request.range_end)), request.is_key_cut && " (truncated)",
    Number(request.response_keys) > 1 && detail(`${count(request.response_keys)} keys, ${size(request.response_bytes)}`)], "wide"],
  ["Client", (request) => [clientLink(request, minuteAround(Number(request.unix_ms))),
    detail(`via ${visible(request.reporter)}`)]],
  ["Waited for", (request) => [storeLink(request.store_id, stores),
    detail(regionLink(request.region_id), request.region_requests > 1 && ` (slowest of ${count(request.region_requests)})`)]],
], requests, "No slow requests are recorded for this period.", "cards");

/** @param {...unknown} content */
const detail = (...content) => el("div", { class: "detail" }, content);

/** The phases in which these requests spent time, the longest first. @param {SlowRequest[]} requests */
function phasesOf(requests) {
  // Where a process lacks CPU, the time between processes may not be the network's.
  const starved = [...new Set(requests.map((request) => request.short_of_cpu && `network or CPU of ${visible(request.short_of_cpu)}`))];
  const network = starved.length > 1 ? "network or CPU" : starved[0] || PHASES.network_us;
  return Object.entries({ ...PHASES, network_us: network })
    .map(([field, name], at) => ({ name, colour: `var(--series-${at})`, micros: requests.reduce((sum, { phases }) => sum + Number(phases?.[field] || 0), 0) }))
    .filter(({ micros }) => micros > 0).sort((a, b) => b.micros - a.micros);
}

/** @param {ReturnType<typeof phasesOf>} phases */
const stack = (phases) => el("div", { class: "stack", title: phases.map(({ name, micros }) => `${name}: ${duration(micros)}`).join("\n") },
  phases.map(({ colour, micros }) => styled(el("i"), { background: colour, flexGrow: String(micros) })));

/** Names the longest phase, and others that come near it. @param {SlowRequest} request */
function spentOn(request) {
  const phases = phasesOf([request]);
  return [stack(phases), ...phases.filter(({ micros }) => micros >= phases[0].micros / 3).map(({ name, micros }) => detail(`${name} ${duration(micros)}`))];
}

/** @param {SlowRequest[]} requests */
function summary(requests) {
  const phases = phasesOf(requests);
  const all = phases.reduce((sum, { micros }) => sum + micros, 0);
  return el("div", { class: "summary" }, el("b", {}, "Latency breakdown"), stack(phases), el("div", { class: "legend" },
    phases.filter(({ micros }) => micros >= all / 100).map(({ name, colour, micros }) => swatch(colour, `${name} ${percent((100 * micros) / all)}`))));
}
