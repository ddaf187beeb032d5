// Shows where regions are, and what is moving.

import { admin } from "./api.js";
import * as actions from "./actions.js";
import { bar, el, table, tag } from "./page.js";
import { ago, bound, count, internal, keyBytes, size } from "./text.js";

// Stores count the keys of regions up to this size, and estimate those of larger ones.
const COUNTED_BYTES_MAX = 16 << 20;

export const live = true;

// Regions per page, because a cluster may have ten thousand.
const PAGE = 50;

// The path is the first key. After a newline, it is the start of a region, which may not be a user's key.
export async function show(path, { redraw }) {
  const [from, given] = path.split("\n");
  const start = given || (from && internal(keyBytes(from)));
  const [{ stores = [] }, { regions = [] }, { operators = [] }, { schedulers = [], settings = [] }] = await Promise.all([
    admin("StoreList"), admin("RegionList", { start, limit: PAGE + 1 }), admin("OperatorList"), admin("SchedulerList")]);
  const there = stores.filter((store) => store.state !== "removed");
  const replicas = Number(settings.find((setting) => setting.name === "replicas").value);
  return [
    el("h1", {}, "Stores"),
    table([
      ["Store", actions.title],
      ["", state],
      ["Leaders", (store) => count(store.leaders), "number"],
      ["Replicas", (store) => count(store.replicas), "number"],
      ["Operations/s", (store) => count(store.ops_per_second), "number"],
      ["Data", ({ stats = {} }) => [bar(Number(stats.used_bytes), Number(stats.capacity_bytes), stats.full && "error"), size(stats.used_bytes)]],
      ["Free", (store) => size(store.stats?.available_bytes), "number"],
      ["", (store) => storeButtons(store, there, replicas, redraw)],
    ], there),
    el("h2", {}, "Moving"),
    table([
      ["Region", (operator) => `r${operator.region_id}`],
      ["By", (operator) => operator.by],
      ["Why", (operator) => operator.why, "wide"],
      ["Step", (operator) => `${operator.at || 0} of ${(operator.steps || []).length}: ${operator.said || (operator.steps || [])[operator.at || 0] || ""}`, "wide"],
      ["Running for", (operator) => ago(operator.seconds)],
    ], operators, "Nothing is moving."),
    el("h2", {}, "Regions"),
    el("form", { class: "row", onsubmit: find }, el("input", { name: "key", value: from, "aria-label": "Key", placeholder: "From this key on" }),
      el("button", {}, "Show"), el("button", { type: "button", onclick: () => actions.scatter(redraw) }, "Scatter")),
    regionTable(regions, there, redraw),
    next(regions),
    el("h2", {}, "Schedulers"),
    table([
      ["Scheduler", (scheduler) => scheduler.name],
      ["What it does", (scheduler) => scheduler.said, "wide"],
      ["", (scheduler) => el("button", { onclick: () => actions.schedule(scheduler, redraw) }, scheduler.paused ? "Resume" : "Pause")],
    ], schedulers),
  ];
}

function find(event) {
  event.preventDefault();
  location.hash = `#/regions/${encodeURIComponent(new FormData(event.target).get("key"))}`;
}

function state(store) {
  return [
    store.state === "up" ? tag("up", "good") : tag(`${store.state} for ${ago(store.seconds_since_heartbeat)}`, "error"),
    store.stats?.full && [" ", tag("full", "error")],
    store.drain && [" ", tag(`draining, ${count(store.drain.replicas_left)} left`, "warning")],
  ].flat().filter(Boolean);
}

function storeButtons(store, stores, replicas, redraw) {
  const drain = () => actions.drain(store, stores, replicas, redraw);
  const button = (text, act, danger) => [el("button", { class: danger && "danger", onclick: () => act(store, redraw) }, text), " "];
  return [store.drain ? button("Stop draining", actions.keep) : button("Drain", drain),
    (store.state !== "up" || !store.replicas) && button("Remove", actions.remove, true)].flat().filter(Boolean);
}

function regionTable(listed, stores, redraw) {
  const regions = listed.slice(0, PAGE).map((state, at) => ({ ...state, ...state.report, next: listed[at + 1]?.report.region }));
  const where = (row) => (row.region.peers || []).flatMap((peer) => {
    const ill = (row.down_peers || []).includes(peer.id) ? "error" : (row.catching_up || []).includes(peer.id) ? "warning" : "";
    return [tag(actions.titleOf(peer.store_id, stores), peer.store_id === row.leader_store ? "good" : ill), " "];
  });
  const buttons = (row) => [
    ["Split", () => actions.split(row.region, redraw)],
    ["Transfer leader", () => actions.lead(row.region, row.leader_store, stores, redraw)],
    ["Move", () => actions.move(row.region, row.approximate_bytes, stores, redraw)],
    row.next && ["Merge", () => actions.merge(row.region, row.next, redraw)],
  ].filter(Boolean).flatMap(([text, act]) => [el("button", { onclick: act }, text), " "]);
  return table([
    ["Region", (row) => `r${row.region.id}`],
    ["From", (row) => el("span", { class: "key" }, bound(row.region.start, "(first)")), "wide"],
    ["On", where],
    ["Data", (row) => `~${size(row.approximate_bytes)}`, "number"],
    ["Keys", (row) => (row.approximate_bytes > COUNTED_BYTES_MAX ? "~" : "") + count(row.approximate_keys), "number"],
    ["Operations/s", (row) => count(row.ops_per_second), "number"],
    ["", (row) => (row.operator ? tag(row.operator.why || "in progress", "warning") : buttons(row))],
  ], regions, "No regions have been reported yet.");
}

function next(regions) {
  const first = regions[PAGE]?.report.region.start;
  return first && el("p", {}, el("a", { href: `#/regions/${encodeURIComponent(`\n${first}`)}` }, "Next regions"));
}
