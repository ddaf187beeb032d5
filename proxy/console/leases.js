// Lists leases by id, with their remaining time and their keys.

import { paged, valueLink } from "./address.js";
import { etcd } from "./api.js";
import { etcdQuery, part, reading } from "./live.js";
import { el, keyLabel, table } from "./page.js";
import { ago, count, fromBase64, keyText, leaseText } from "./text.js";

// Each lease on a page costs a request.
const PAGE = 25;
const KEYS_SHOWN = 3;

export function show() {
  const { leases = [] } = etcdQuery("lease/leases", {}, "costly").get();
  const ids = leases.map((lease) => lease.ID).sort((a, b) => a.length - b.length || (a < b ? -1 : 1));
  return [el("h1", {}, `Leases: ${count(ids.length)}`), paged(ids, (page) => table([
    ["Lease", (ID) => keyLabel(leaseText(ID))],
    ["Time left", (ID) => detail(ID, ({ TTL = 0, grantedTTL }) => (Number(TTL) < 0 ? "ended" : `${ago(TTL)} of ${ago(grantedTTL)}`))],
    ["Keys", (ID) => detail(ID, ({ keys, more }) => [keys.map((key, at) => [at > 0 && ", ", keyLabel(key, valueLink(key))]), more > 0 && ` and ${count(more)} more`]), "wide"],
  ], page, "There are no leases.", "cards"), { length: PAGE })];
}

/** @param {string} ID @param {(lease: any) => unknown} draw */
function detail(ID, draw) {
  const read = async (/** @type {AbortSignal} */ signal) => {
    const { keys = [], ...lease } = await etcd("lease/timetolive", { ID, keys: true }, signal);
    return { ...lease, keys: keys.slice(0, KEYS_SHOWN).map((key) => keyText(fromBase64(key))), more: keys.length - KEYS_SHOWN };
  };
  return part(() => draw(reading(["lease", ID], read, "costly").get()), () => "not permitted");
}
