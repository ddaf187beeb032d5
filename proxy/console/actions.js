// Changes by administrators. Each dialog says what will happen before it is confirmed.

import { admin } from "./api.js";
import { ask, el, say } from "./page.js";
import { bound, count, counted, holds, internal, keyBytes, size, visible } from "./text.js";

const pick = (name, options) => el("select", { name }, options.map(([value, text]) => el("option", { value }, text)));
export const title = (store) => `${visible(store.name)} (s${store.store.id})`;
const isUp = (store) => store.state === "up";

// The title of the store with this id. A removed store is not among `stores`, but may still have replicas.
export function titleOf(id, stores) {
  const store = stores.find((store) => store.store.id === id);
  return store ? title(store) : `s${id}`;
}

// `replicas`: how many each region has.
export function drain(store, stores, replicas, redraw) {
  const others = stores.filter((other) => other !== store && !other.drain && other.state !== "down").length;
  return ask(`Drain ${title(store)}`,
    others < replicas && store.replicas
      ? `Its replicas cannot be moved: without this store there are ${others} stores for ${replicas} replicas of each region. Add a store first.`
      : `Its ${count(store.replicas)} replicas (${size(store.bytes)}) are copied to other stores one by one, and its ${count(store.leaders)} leaders `
        + "are transferred first. The other stores need the space for them, which `braid admin store drain` checks. You can stop the drain at any time. Afterwards the store can be removed.", [],
    "Drain", () => order("StoreSet", { store_id: store.store.id, drain: true }, `Draining ${title(store)}`, redraw));
}

export const keep = (store, redraw) => ask(`Stop draining ${title(store)}`, "The remaining replicas stay on this store, and rebalancing may move others back.", [],
  "Stop draining", () => order("StoreSet", { store_id: store.store.id, drain: false }, `Stopped draining ${title(store)}`, redraw));

export const remove = (store, redraw) => ask(`Remove ${title(store)}`,
  "Remove a store only if it is permanently out of service. Its replicas are rebuilt on other stores immediately, and it can never rejoin. This cannot be undone.", [],
  "Remove permanently", () => order("StoreRemove", { store_id: store.store.id }, `Removed ${title(store)}`, redraw), true);

export const split = (region, redraw) => ask(`Split r${region.id}`,
  "The keys are divided between two regions on the same stores. No data is copied.",
  [["Split key (leave empty to split in half by size)", el("input", { name: "key" })]], "Split",
  ({ key }) => {
    if (key && !holds(region, keyBytes(key))) {
      throw new Error(`That key is in another region: r${region.id} covers ${bound(region.start, "(first)")} to ${bound(region.end, "(last)")}.`);
    }
    return order("RegionSplit", key ? { key: internal(keyBytes(key)) } : { region_id: region.id, by: "SIZE" }, `Split r${region.id}`, redraw);
  });

export const lead = (region, leader, stores, redraw) => ask(`Transfer the leader of r${region.id}`,
  "The target replica becomes leader once it has caught up. Writes pause for a few milliseconds.",
  [["Store", pick("store", voters(region, stores).filter((store) => store.store.id !== leader).map((store) => [store.store.id, title(store)]))]], "Transfer",
  ({ store }) => order("RegionTransferLeader", { region_id: region.id, to_store: store }, `${titleOf(store, stores)} is now the leader of r${region.id}`, redraw));

export function move(region, bytes, stores, redraw) {
  const held = region.peers.map((peer) => peer.store_id);
  const others = stores.filter((store) => isUp(store) && !held.includes(store.store.id));
  return ask(`Move a replica of r${region.id}`,
    others.length ? `${size(bytes)} are copied to the new store, then the old replica is deleted. The region stays fully replicated during the move.`
      : "Every store that is up already has a replica.",
    [["From", pick("from", stores.filter((store) => held.includes(store.store.id)).map((store) => [store.store.id, title(store)]))],
      ["To", pick("to", others.map((store) => [store.store.id, `${title(store)}, ${size(store.stats?.available_bytes)} free`]))]], "Move",
    ({ from, to }) => order("RegionPlan", { move_peer: { region_id: region.id, from_store: from, to_store: to || "0" } }, `Moving a replica of r${region.id}`, redraw));
}

export const merge = (region, target, redraw) => ask(`Merge r${region.id} into r${target.id}`,
  `r${target.id} will cover ${bound(region.start, "(first)")} to ${bound(target.end, "(last)")}. If the two are on different stores, `
  + "replicas are moved first.", [], "Merge",
  () => order("RegionPlan", { merge: { region_id: region.id, target_id: target.id } }, `Merging r${region.id}`, redraw));

export const scatter = (redraw) => ask("Scatter all regions",
  "Redistributes all regions so that adjacent regions are on different stores. This may copy a lot of data, within the schedulers' limits.", [], "Scatter",
  async () => {
    const answer = await admin("Scatter");
    say(answer.said || `${counted(answer.regions, "region")} will move`);
    redraw();
  });

export async function schedule(scheduler, redraw) {
  const change = scheduler.paused ? { resume: [scheduler.name] } : { pause: [scheduler.name] };
  await order("SchedulerSet", change, `${scheduler.name} ${scheduler.paused ? "resumed" : "paused"}`, redraw).catch((error) => say(error.message));
}

const voters = (region, stores) => stores.filter((store) => isUp(store)
  && region.peers.some((peer) => peer.store_id === store.store.id && !peer.learner));

async function order(method, body, done, redraw) {
  await admin(method, body);
  say(done);
  redraw();
}
