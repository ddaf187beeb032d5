// Shows whether the cluster is healthy and quick. If not, shows the most important problem and what to do, and what may slow it down.

import { paged, period } from "./address.js";
import { read } from "./api.js";
import { callCharts } from "./calls.js";
import { readEvents } from "./events.js";
import { clientLink, prefixLink, suspectList } from "./insight.js";
import { part, query, reading, values } from "./live.js";
import { placementMembers } from "./members.js";
import { el, facts, section, table, tag } from "./page.js";
import { count, counted, duration, size, visible } from "./text.js";

export const show = () => part(forAdministrators, forEverybody);

// Any placement member reports the health of the cluster. Only the leader has the rest, so without one it comes late, or not at all.
// The role braid-monitor sees only the health.
function forAdministrators() {
  const health = query("Health").get();
  const [listing, calls] = [query("StoreList"), query("Calls", { period: period() })];
  const suspects = suspectList(calls.peek()?.suspects || [], listing.peek()?.stores || []);
  return [
    verdict(health, suspects),
    part(() => figures(...values(listing, query("Status"), query("Balance"))), () => null),
    part(() => callCharts(...values(calls, readEvents())), () => null),
    health.tolerance && section("Fault tolerance", el("p", {}, visible(`The cluster ${health.tolerance.summary}.`))),
    health.replica_check && section("Replica consistency check", el("p", {}, comparison(health.replica_check))),
    placementMembers(health),
  ];
}

/** @param {StoreListResponse} listing @param {StatusResponse} status @param {BalanceResponse} balance */
function figures({ stores = [], room }, status, balance) {
  const there = stores.filter((store) => store.state !== "removed");
  const sum = (of) => there.reduce((all, store) => all + Number(of(store) || 0), 0);
  return facts([
    ["stores up", `${there.filter((store) => store.state === "up").length} of ${there.length}`],
    ["operations per second", count(sum((store) => store.ops_per_second))],
    ["data, all replicas", size(sum((store) => store.stats?.used_bytes))],
    ["room for new data", room && !room.unknown ? size(room.available_bytes) : "–"],
    ["revision", count(status.revision)],
    ["running operators", count(balance.operators)],
  ]);
}

/** @param {ReplicaCheck} check */
const comparison = ({ is_off, is_running, full_pass_ended_ms, skipped_regions }) => [
  is_off && "Disabled.",
  full_pass_ended_ms ? `The last full pass ended on ${new Date(Number(full_pass_ended_ms)).toLocaleString()}.` : "No full pass has been recorded.",
  skipped_regions && `The last pass skipped ${counted(skipped_regions, "region")}.`,
  is_running && "A pass is running.",
].filter(Boolean).join(" ");

const TITLES = { calls_fail: "Requests are failing", calls_refused: "Requests are being rejected" };

/** Failing calls come first, then the worst problem. The first is shown in the colour of the worst. @param {HealthResponse} health */
function verdict(health, suspects) {
  const notices = (health.notices || []).filter((one) => !TITLES[one.kind]);
  const findings = [...(health.notices || []).filter((one) => TITLES[one.kind]), ...health.findings || []];
  const list = (rows, noun) => rows.length ? [
    el("h2", {}, counted(rows.length, noun)),
    paged(rows, (page) => table([["", (one) => tag(one.severity, one.severity)], ["", (one) => visible(one.text), "wide"]], page, "", "cards"),
      { name: "findings", length: 5 }),
  ] : [];
  if (!findings.length) {
    const standby = notices.find((one) => one.kind === "standby");
    return [el("section", { class: `verdict ${suspects ? "warning" : "good"}` },
      el("h1", {}, suspects ? "Possible performance problem" : standby ? "Standby is healthy" : "Cluster is healthy"),
      el("p", {}, standby ? visible(standby.text) : "All stores, regions and members are healthy.")), suspects,
      ...list(notices.filter((one) => one !== standby), "notice")];
  }
  const [first, ...others] = findings;
  const isWrong = findings.some((one) => one.severity === "error");
  const { failure = {} } = health;
  return [
    el("section", { class: `verdict ${isWrong ? "error" : "warning"}` },
      el("h1", {}, TITLES[first.kind] || (isWrong ? "Cluster is unhealthy" : "Cluster needs attention")),
      el("p", {}, visible(first.text), failure.client && ["; most frequent client: ", clientLink(failure)],
        failure.prefix && ["; most frequent prefix: ", prefixLink(failure.prefix)])),
    suspects,
    ...list([...others, ...notices], "other finding"),
  ];
}

// Users without further rights still see whether requests are served.
function forEverybody() {
  const { health, reason, micros } = reading(["/health"], async (signal) => {
    const begun = performance.now();
    const { text } = await read("/health", { signal });
    return { ...JSON.parse(text), micros: 1000 * (performance.now() - begun) };
  }).get();
  const isWell = health === "true";
  return el("section", { class: `verdict ${isWell ? "good" : "error"}` },
    el("h1", {}, isWell ? "Cluster is serving requests" : "Cluster is not serving requests"),
    el("p", {}, isWell ? `A read took ${duration(micros)}. ` : `${reason}. `,
      el("a", { href: "#/keys" }, "Your keys")));
}
