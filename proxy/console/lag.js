// Shows lagging replicas and watches.

import { address, pageLink } from "./address.js";
import { read } from "./api.js";
import { regionLink, storeLink, suspectList } from "./insight.js";
import { part, query, reading } from "./live.js";
import { el, facts, section, table, tag } from "./page.js";
import { ago, count, size } from "./text.js";

// Regions per page. If a zone fails, all regions lag.
const PAGE = 50;

export const show = () => [el("h1", {}, "Lag"), section("Replicas", part(replicas)), section("Watches on this proxy", part(watches))];

function replicas() {
  const { start } = address().query;
  const stores = query("StoreList").peek()?.stores || [];
  const { regions = [] } = query("RegionList", { lagging: true, start, limit: PAGE + 1 }).get();
  const next = regions[PAGE]?.report.region.start;
  const lagging = regions.slice(0, PAGE).flatMap(({ report }) => (report.region.peers || []).flatMap((peer) => {
    const down = (report.down_peers || []).includes(peer.id);
    const behind = (report.catching_up || []).includes(peer.id);
    return down || behind ? [{ region: report.region.id, store: peer.store_id, down }] : [];
  }));
  return el("div", { class: "pages" },
    table([["Region", (row) => regionLink(row.region)], ["Store", (row) => storeLink(row.store, stores)],
      ["", (row) => (row.down ? tag("unreachable", "error") : tag("catching up", "warning"))]], lagging,
    next || start ? "The replicas of these regions are up to date." : "All replicas are up to date."),
    next && el("div", { class: "row" }, pageLink("Next regions", { start: next })));
}

function watches() {
  const suspects = query("Calls", { period: { seconds: 10 } }).peek()?.suspects || [];
  const { text } = reading(["metrics"], (signal) => read("/metrics", { signal })).get();
  const sum = (/** @type {string} */ name) => text.split("\n").filter((line) => line.startsWith(`${name} `) || line.startsWith(`${name}{`))
    .reduce((all, line) => all + Number(line.slice(line.lastIndexOf(" "))), 0);
  const held = sum("braid_proxy_watch_held_back_seconds");
  return [
    facts([
      ["watches", count(sum("braid_proxy_watches"))],
      ["delayed", held ? ago(held) : "none"],
      ["events queued for slow clients", size(sum("braid_proxy_watch_queued_bytes"))],
    ]),
    suspectList(suspects.filter((suspect) => suspect.kind === "UNREAD_WATCHES"), []),
  ];
}
