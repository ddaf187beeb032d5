// Shows lagging replicas and watches, leases that are about to end, and alarms.

import { address, changed } from "./address.js";
import { admin, etcd, get } from "./api.js";
import { regionLink, storeLink, suspectList } from "./insight.js";
import { el, facts, later, section, table, tag } from "./page.js";
import { ago, count, fromBase64, keyText, size } from "./text.js";

export const live = true;

// Number of leases whose remaining time is requested.
const LEASES = 50;
// Regions per page. If a zone fails, all regions lag.
const PAGE = 50;

export async function show(_, { awaitBriefly }) {
  const leases = later(readLeases());
  const calls = admin("Calls", { period: { seconds: 10 } }).catch(() => ({ suspects: [] }));
  const [{ regions = [] }, { alarms = [] }, meters, { suspects = [] }] = await Promise.all([
    admin("RegionList", { lagging: true, start: address().query.start, limit: PAGE + 1 }), etcd("maintenance/alarm"), metrics(), calls,
    awaitBriefly(leases)]);
  const next = regions[PAGE]?.report.region.start;
  const lagging = regions.slice(0, PAGE).flatMap(({ report }) => (report.region.peers || []).flatMap((peer) => {
    const down = (report.down_peers || []).includes(peer.id);
    const behind = (report.catching_up || []).includes(peer.id);
    return down || behind ? [{ region: report.region.id, store: peer.store_id, down }] : [];
  }));
  const held = meters("braid_proxy_watch_held_back_seconds");
  return [
    el("h1", {}, "Replicas"),
    table([["Region", (row) => regionLink(row.region)], ["Store", (row) => storeLink(row.store, [])],
      ["", (row) => (row.down ? tag("unreachable", "error") : tag("catching up", "warning"))]], lagging,
    next || address().query.start ? "The replicas of these regions are up to date." : "All replicas are up to date."),
    next && el("p", {}, el("a", { href: changed({ start: next }) }, "Next regions")),
    el("h2", {}, "Watches on this proxy"),
    facts([
      ["watches", count(meters("braid_proxy_watches"))],
      ["delayed", held ? ago(held) : "none"],
      ["events queued for slow clients", size(meters("braid_proxy_watch_queued_bytes"))],
    ]),
    suspectList(suspects.filter((suspect) => suspect.kind === "UNREAD_WATCHES"), []),
    leases.place,
    el("h2", {}, "Alarms"),
    table([["Member", (alarm) => BigInt(alarm.memberID || 0).toString(16)], ["", (alarm) => tag(alarm.alarm, "error")]], alarms, "There are no alarms."),
  ];
}

async function readLeases() {
  const { leases = [] } = await etcd("lease/leases");
  const asked = await Promise.all(leases.slice(0, LEASES).map(({ ID }) => etcd("lease/timetolive", { ID, keys: true })));
  return section(`Leases: ${count(leases.length)}`,
    table([
      ["Lease", (lease) => el("span", { class: "key" }, BigInt(lease.ID).toString(16))],
      ["Time left", (lease) => ago(lease.TTL), "number"],
      ["TTL", (lease) => ago(lease.grantedTTL), "number"],
      ["Keys", (lease) => el("span", { class: "key" }, (lease.keys || []).slice(0, 3).map((key) => keyText(fromBase64(key))).join(", "),
        (lease.keys || []).length > 3 && ` and ${lease.keys.length - 3} more`), "wide"],
    ], asked.filter((lease) => Number(lease.TTL) > 0).sort((a, b) => a.TTL - b.TTL), "There are no leases."),
    leases.length > LEASES && el("p", { class: "soft" }, `Only ${LEASES} of them are shown.`));
}

// Sums of this process's metrics, by name.
async function metrics() {
  const { text } = await get("/metrics");
  return (name) => text.split("\n").filter((line) => line.startsWith(`${name} `) || line.startsWith(`${name}{`))
    .reduce((sum, line) => sum + Number(line.slice(line.lastIndexOf(" "))), 0);
}
