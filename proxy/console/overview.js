// Shows whether the cluster is healthy and quick. If not, shows the most important problem and what to do, and what may slow it down.

import { title } from "./actions.js";
import { paged, period } from "./address.js";
import { Refusal, admin, etcd, get } from "./api.js";
import { callCharts } from "./calls.js";
import { readEvents } from "./events.js";
import { clientLink, prefixLink, suspectList } from "./insight.js";
import { el, facts, later, section, table, tag } from "./page.js";
import { ago, count, counted, size, visible } from "./text.js";

export const live = true;

// Any placement member reports the health of the cluster. Only the leader has the rest, so without one it comes late, or not at all.
export async function show(_, { awaitBriefly }) {
  // Sent first: a browser has six requests in progress at most, and without a leader the others wait.
  const asking = admin("Health");
  const [listing, calls] = [admin("StoreList"), admin("Calls", { period: period() })];
  const [figures, served] = [later(readFigures(listing)), later(readServed())];
  const hour = later(Promise.all([calls, readEvents()]).then((answers) => callCharts(...answers)));
  let health;
  try {
    health = await asking;
  } catch (error) {
    if (error instanceof Refusal && error.isForbidden) return forEverybody();
    throw error;
  }
  const { members = [] } = health;
  const top = el("div", {}, verdict(health));
  // `figures` and `hour` show the errors of these two.
  const done = Promise.allSettled([calls, listing]).then(([found, listed]) => {
    if (found.status === "rejected" || !found.value.suspects) return;
    const stores = listed.status === "fulfilled" ? listed.value.stores : [];
    top.replaceChildren(el("div", {}, verdict(health, suspectList(found.value.suspects, stores))));
  });
  await awaitBriefly(figures, served, hour, { done });
  return [
    top,
    figures.place,
    hour.place,
    health.tolerance && section("Fault tolerance", el("p", {}, visible(`The cluster ${health.tolerance.summary}.`))),
    health.replica_check && section("Replica consistency check", el("p", {}, comparison(health.replica_check))),
    el("h2", {}, "Placement members"),
    table([
      ["Name", (member) => visible(member.name)],
      ["Address", (member) => member.peer_addr],
      ["", (member) => member.silent ? tag("unreachable", "error") : member.leads ? tag("leader", "good") : tag("follower")],
      ["", (member) => member.silent || (member.lags && "raft log is lagging") || (member.learns && "learner, not yet voting")
        || (!member.votes && "has lost its data or not joined yet"), "wide"],
    ], members),
    el("h2", {}, "Client endpoints"),
    served.place,
  ];
}

/** @param {Promise<StoreListResponse>} listing */
async function readFigures(listing) {
  const [{ stores = [] }, status, balance] = await Promise.all([listing, admin("Status"), admin("Balance")]);
  const there = stores.filter((store) => store.state !== "removed");
  const sum = (of) => there.reduce((all, store) => all + Number(of(store) || 0), 0);
  // Not a sum: the fullest store refuses puts, however much room others have.
  const free = (/** @type {StoreState} */ store) => Number(store.stats?.available_bytes || 0);
  const [fullest] = there.filter((store) => store.state === "up").sort((a, b) => free(a) - free(b));
  return facts([
    ["stores up", `${there.filter((store) => store.state === "up").length} of ${there.length}`],
    ["operations per second", count(sum((store) => store.ops_per_second))],
    ["data, all replicas", size(sum((store) => store.stats?.used_bytes))],
    fullest ? [`least free, on ${title(fullest)}`, size(free(fullest))] : ["least free", "–"],
    ["revision", count(status.revision)],
    ["running operators", count(balance.operators)],
  ]);
}

async function readServed() {
  const { members = [] } = await etcd("cluster/member/list");
  return paged(members, (page) => table([
    ["Name", (member) => visible(member.name)],
    ["Endpoints", (member) => visible((member.clientURLs || []).join(", ")), "wide"],
  ], page), { name: "endpoints", length: 10 });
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
    paged(rows, (page) => table([["", (one) => tag(one.severity, one.severity)], ["", (one) => visible(one.text), "wide"]], page),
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
async function forEverybody() {
  const begun = performance.now();
  const { health, reason } = JSON.parse((await get("/health")).text);
  const isWell = health === "true";
  return el("section", { class: `verdict ${isWell ? "good" : "error"}` },
    el("h1", {}, isWell ? "Cluster is serving requests" : "Cluster is not serving requests"),
    el("p", {}, isWell ? `A read took ${ago((performance.now() - begun) / 1000)}. ` : `${reason}. `,
      el("a", { href: "#/keys" }, "Your keys")));
}
