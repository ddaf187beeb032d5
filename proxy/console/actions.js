// Changes by administrators. Placement says in a dry run what an order would do and risk. The console prints that, and judges nothing itself.

import { admin } from "./api.js";
import { Objection, ask } from "./dialog.js";
import { refresh } from "./live.js";
import { el, findingLine, keyLabel, say } from "./page.js";
import { bound, clock, counted, internal, keyBytes, size, visible } from "./text.js";

/** @param {StoreState} store */
export const title = (store) => `${visible(store.name)} (s${store.store.id})`;

/** The title of the store with this id. A removed store is not among `stores`, but may still have replicas. @param {string} id @param {StoreState[]} stores */
export function titleOf(id, stores) {
  const store = stores.find((one) => one.store.id === id);
  return store ? title(store) : `s${id}`;
}

/** @param {string} name @param {StoreState[]} stores @param {(store: StoreState) => string} [text] */
const pick = (name, stores, text = title) => el("select", { name }, stores.map((store) => el("option", { value: store.store.id }, text(store))));

/** @param {DryRunRequest} request */
const dryRun = (request) => admin("DryRun", request);

/** @param {DryRunResponse} verdict */
const describe = (verdict) => el("div", {},
  verdict.effect && el("p", {}, visible(verdict.effect)),
  (verdict.risks || []).map(findingLine),
  verdict.risks?.some((risk) => risk.severity === "error")
    && el("label", { class: "consent" }, el("input", { type: "checkbox", required: true }), " I accept these risks"));

/**
 * A dialog that shows placement's verdict. The verdict is fetched again before the order, because the dialog may have been open for long.
 * @param {import("./dialog.js").Question} question @param {(fields: any) => DryRunRequest} request
 */
function askWithVerdict(question, request) {
  /** @type {Risk[]} */
  let shown = [];
  const wasShown = (/** @type {Risk} */ { kind, severity, regions = 0 }) => shown.some((one) => (
    one.kind === kind && one.severity === severity && (one.regions || 0) >= regions));
  const preview = async (fields) => {
    const verdict = await dryRun(request(fields));
    shown = verdict.risks || [];
    return describe(verdict);
  };
  const act = async (fields) => {
    const { risks = [] } = await dryRun(request(fields));
    if (!risks.every(wasShown)) throw new Objection("The cluster has changed since this was checked. Nothing was done.");
    return question.act(fields);
  };
  ask({ ...question, preview, act });
}

/** Sends an order, and returns `done`. @template {keyof Admin} Method @param {Method} method @param {Admin[Method]["request"]} body @param {string} done */
const order = (method, body, done) => admin(method, body).then(() => done);

/** @param {StoreState} store */
export const drain = (store) => askWithVerdict({
  title: `Drain ${title(store)}`,
  verb: "Drain",
  act: () => order("StoreSet", { store_id: store.store.id, drain: true }, `Draining ${title(store)}`),
}, () => ({ drain: { store_ids: [store.store.id] } }));

/** @param {StoreState} store */
export const keep = (store) => ask({
  title: `Stop draining ${title(store)}`,
  text: "The remaining replicas stay on this store, and rebalancing may move others back.",
  verb: "Stop draining",
  act: () => order("StoreSet", { store_id: store.store.id, drain: false }, `Stopped draining ${title(store)}`),
});

/** @param {StoreState} store */
export const remove = (store) => askWithVerdict({
  title: `Remove ${title(store)}`,
  verb: "Remove permanently",
  isDangerous: true,
  act: () => order("StoreRemove", { store_id: store.store.id }, `Removed ${title(store)}`),
}, () => ({ store_remove: { store_id: store.store.id } }));

/** Only asks, like `braid admin can-stop`. @param {StoreState} store */
export const canStop = (store) => ask({
  title: `Can ${title(store)} be stopped?`,
  async preview() {
    const { risks = [] } = await dryRun({ stop: { stopped: { store_ids: [store.store.id] } } });
    return [el("p", {}, el("b", {}, risks.length ? "No." : "Yes."), ` Checked at ${clock(Date.now())}.`), risks.map(findingLine)];
  },
});

/** @param {Region} region */
const rangeOf = ({ start, end }) => [keyLabel(bound(start, "(first)")), " to ", keyLabel(bound(end, "(last)"))];

/** @param {Region} region */
export const split = (region) => ask({
  title: `Split r${region.id}`,
  text: ["Divides the keys from ", rangeOf(region), " between two regions on the same stores. No data is copied."],
  fields: [["Split key (leave empty to split in half by size)", el("input", { name: "key", autocapitalize: "off", spellcheck: "false" })]],
  verb: "Split",
  async act({ key }) {
    const { left, right } = await admin("RegionSplit", { region_id: region.id, ...key ? { key: internal(keyBytes(key)) } : { by: "SIZE" } });
    return `Split r${left.id}: its keys from ${bound(right.start, "")} on are now r${right.id}`;
  },
});

/** @param {Region} region @param {StoreState[]} stores */
const holders = (region, stores) => stores.filter((store) => region.peers.some((peer) => peer.store_id === store.store.id));

/** @param {Region} region @param {string} leader @param {StoreState[]} stores */
export function lead(region, leader, stores) {
  const followers = holders(region, stores).filter((store) => store.state === "up" && store.store.id !== leader);
  const heading = `Transfer the leader of r${region.id}`;
  if (!followers.length) return ask({ title: heading, text: "No other store that is up has a replica of this region." });
  return ask({
    title: heading,
    text: "The target replica becomes leader once it has caught up. Writes pause for a few milliseconds.",
    fields: [["Store", pick("store", followers)]],
    verb: "Transfer",
    act: ({ store }) => order("RegionTransferLeader", { region_id: region.id, to_store: store }, `${titleOf(store, stores)} is now the leader of r${region.id}`),
  });
}

/** @param {Region} region @param {StoreState[]} stores */
export function move(region, stores) {
  const sources = holders(region, stores);
  const targets = stores.filter((store) => store.state === "up" && !store.drain && !sources.includes(store));
  const heading = `Move a replica of r${region.id}`;
  if (!targets.length) return ask({ title: heading, text: "No store can take a replica: each one already has one, is being drained, or is not up." });
  const plan = ({ from, to }) => ({ move_peer: { region_id: region.id, from_store: from, to_store: to } });
  return askWithVerdict({
    title: heading,
    fields: [["From", pick("from", sources)], ["To", pick("to", targets, (store) => `${title(store)}, ${size(store.stats?.available_bytes)} free`)]],
    verb: "Move",
    act: (fields) => order("RegionPlan", plan(fields), `Moving a replica of r${region.id}`),
  }, (fields) => ({ region_plan: plan(fields) }));
}

/** @param {Region} region @param {Region} target */
export function merge(region, target) {
  const plan = { merge: { region_id: region.id, target_id: target.id } };
  askWithVerdict({
    title: `Merge r${region.id} into r${target.id}`,
    text: ["Together they cover ", rangeOf({ start: region.start, end: target.end }), "."],
    verb: "Merge",
    act: () => order("RegionPlan", plan, `Merging r${region.id} into r${target.id}`),
  }, () => ({ region_plan: plan }));
}

export const scatter = () => ask({
  title: "Scatter all regions",
  text: "Redistributes all regions so that adjacent regions are on different stores. This may copy a lot of data, within the schedulers' limits.",
  verb: "Scatter",
  async act() {
    const { said, regions } = await admin("Scatter", {});
    return said || `${counted(regions, "region")} will move`;
  },
});

/** Pauses or resumes a scheduler. @param {SchedulerState} scheduler */
export async function schedule({ name, paused }) {
  say(await order("SchedulerSet", paused ? { resume: [name] } : { pause: [name] }, `${name} ${paused ? "resumed" : "paused"}`).catch((error) => error.message));
  refresh();
}
