// Shows where regions are, and what is moving.

import { address, filter, link, paged } from "./address.js";
import { admin } from "./api.js";
import * as actions from "./actions.js";
import { el, table, tag } from "./page.js";
import { ago, bound, count, internal, keyBytes, size } from "./text.js";

// Stores count the keys of regions up to this size, and estimate those of larger ones.
const COUNTED_BYTES_MAX = 16 << 20;

export const live = true;

// Regions per page, because a cluster may have a hundred thousand.
const PAGE = 50;

// The path is the first key. After a newline, it is the start of a region, which may not be a user's key.
export async function show(path, { redraw }) {
  const [from, given] = path.split("\n");
  const start = given || (from && internal(keyBytes(from)));
  const { id, store } = address().query;
  const [{ stores = [] }, { regions = [] }, { operators = [] }, { schedulers = [] }] = await Promise.all([admin("StoreList"),
    admin("RegionList", { start, limit: PAGE + 1, region_id: id, store_id: store }), admin("OperatorList", { region_id: id }), admin("SchedulerList")]);
  const there = stores.filter((one) => one.state !== "removed");
  return [
    el("div", { class: "heading" }, el("h1", {}, "Regions"), id && filter(`r${id}`, "id"), store && filter(actions.titleOf(store, stores), "store")),
    el("form", { class: "row", onsubmit: find }, el("input", { name: "key", value: from, "aria-label": "Key", placeholder: "From this key on" }),
      el("button", {}, "Show"), el("button", { type: "button", onclick: () => actions.scatter(redraw) }, "Scatter")),
    regionTable(regions, there, redraw),
    next(regions),
    el("h2", {}, "Moving"),
    paged(operators, (page) => table([
      ["Region", (operator) => `r${operator.region_id}`],
      ["By", (operator) => operator.by],
      ["Why", (operator) => operator.why, "wide"],
      ["Step", (operator) => `${operator.at || 0} of ${(operator.steps || []).length}: ${operator.said || (operator.steps || [])[operator.at || 0] || ""}`, "wide"],
      ["Running for", (operator) => ago(operator.seconds)],
    ], page, "Nothing is moving."), { length: 10 }),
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
  location.hash = pathLink(event.target.elements.key.value);
}

const pathLink = (path) => `${link("regions", { store: address().query.store })}/${encodeURIComponent(path)}`;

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
    row.next && row.next.start === row.region.end && ["Merge", () => actions.merge(row.region, row.next, redraw)],
  ].filter(Boolean).flatMap(([text, act]) => [el("button", { onclick: act }, text), " "]);
  return table([
    ["Region", (row) => `r${row.region.id}`],
    ["From", (row) => el("span", { class: "key" }, bound(row.region.start, "(first)")), "wide"],
    ["On", where],
    ["Data", (row) => `~${size(row.approximate_bytes)}`, "number"],
    ["Keys", (row) => (row.approximate_bytes > COUNTED_BYTES_MAX ? "~" : "") + count(row.approximate_keys), "number"],
    ["Operations/s", (row) => count(row.ops_per_second), "number"],
    ["", (row) => (row.operator ? tag(row.operator.why || "in progress", "warning") : buttons(row))],
  ], regions, "No such region has been reported.");
}

function next(regions) {
  const first = regions[PAGE]?.report.region.start;
  return first && el("p", {}, el("a", { href: pathLink(`\n${first}`) }, "Next regions"));
}
