// Shows the cluster version, the members of placement's group, the release of each process, client endpoints and alarms.

import { paged } from "./address.js";
import { etcdQuery, part, query } from "./live.js";
import { el, facts, section, table, tag } from "./page.js";
import { counted, visible } from "./text.js";

export function show() {
  const [health, upgrade] = [query("Health"), query("UpgradeStatus")];
  const [listed, alarms] = [etcdQuery("cluster/member/list"), etcdQuery("maintenance/alarm")];
  const nameOf = (/** @type {string} */ id) => listed.peek()?.members?.find((member) => member.ID === id)?.name || BigInt(id || 0).toString(16);
  const processes = upgrade.peek()?.status.processes;
  const processOf = (/** @type {{ID: string}} */ member) => processes?.find(({ role, id }) => role !== "store" && id === member.ID);
  // Placement leaves out separate proxies that are down, because no upgrade waits for them.
  const stopped = (listed.peek()?.members || []).filter((member) => !processOf(member)).map(({ name }) => ({ name, role: "proxy" }));
  return [
    el("h1", {}, "Members"),
    part(() => version(upgrade.get().status)),
    part(() => placementMembers(health.get()), () => null),
    processes && releases([...processes, ...stopped]),
    section("Client endpoints", part(() => paged(listed.get().members || [], (page) => table([
      ["Name", (member) => visible(member.name)],
      ["Endpoints", (member) => visible((member.clientURLs || []).join(", ")), "wide"],
      ["State", (member) => (processes ? stateOf(processOf(member)) : "unknown")],
    ], page, "None", "cards"), { name: "endpoints", length: 10 }))),
    section("Alarms", part(() => table([["Member", (alarm) => visible(nameOf(alarm.memberID))], ["Alarm", (alarm) => tag(alarm.alarm, "error")]],
      alarms.get().alarms || [], "There are no alarms."))),
  ];
}

/** @param {UpgradeStatus} status */
const version = ({ cluster_version, pending_version, state, is_held, summary, moves = [] }) => [
  facts([["cluster version", cluster_version], ["pending version", pending_version || "none"], ["upgrade", is_held ? "held" : state]]),
  [summary, ...moves].map((text) => text && el("p", { class: "sentence" }, visible(text))),
];

/** @param {HealthResponse} health */
export const placementMembers = ({ members = [] }) => section("Placement members", table([
  ["Name", (member) => visible(member.name)],
  ["Address", (member) => visible(member.peer_addr)],
  ["Role", (member) => (member.silent ? tag("unreachable", "error") : member.leads ? tag("leader", "good") : tag("follower"))],
  ["", (member) => member.silent || (member.lags && "raft log is lagging") || (member.learns && "learner, not yet voting")
    || (!member.votes && "has lost its data or not joined yet") || (member.lacks_users && "cannot load the users")
    || (member.unreachable_members && `cannot reach ${counted(member.unreachable_members.length, "other member")}`), "wide"],
], members, "None", "cards"));

/** @param {ProcessRelease} [process] */
const stateOf = (process) => (process?.is_up ? tag("up", "good") : tag("down", "error"));

/** Those that hold up an upgrade come first. @param {ProcessRelease[]} processes */
const releases = (processes) => section("Releases",
  paged([...processes].sort((a, b) => Number(Boolean(b.obstacle)) - Number(Boolean(a.obstacle))), (page) => table([
    ["Name", (process) => visible(process.name)],
    ["Role", (process) => process.role],
    ["Release", (process) => visible(process.release) || "unknown"],
    ["State", (process) => [stateOf(process), process.obstacle && ` Holds up the version: ${visible(process.obstacle)}`]],
  ], page, "None", "cards"), { name: "releases", length: 20 }));
