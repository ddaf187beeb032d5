// Lists leases with their remaining time and some of their keys, or shows one lease with all its keys.

import { address, changed, choice, link, paged, valueLink } from "./address.js";
import { etcd } from "./api.js";
import { etcdQuery, part, reading } from "./live.js";
import { el, facts, keyLabel, searchForm, section, table } from "./page.js";
import { ago, count, fromBase64, isLeaseText, keyText, leaseId, leaseText } from "./text.js";

// Each lease on a page costs a request.
const PAGE = 25;
const KEYS_SHOWN = 3;

/** The page of a lease. @param {string} ID */
const leaseAddress = (ID) => link("leases", { lease: leaseText(ID) });

/** @param {string} ID */
export const leaseLink = (ID) => keyLabel(leaseText(ID), leaseAddress(ID));

/** @param {string} key In base64. */
const keyLink = (key) => keyLabel(keyText(fromBase64(key)), valueLink(keyText(fromBase64(key))));

export function show() {
  const { lease, search = "" } = address().query;
  if (lease) {
    return [el("h1", {}, "Lease ", keyLabel(leaseText(leaseId(lease)))),
      part(() => showOne(leaseId(lease)), () => el("p", { class: "problem" }, "This lease has keys that your roles may not read."))];
  }
  return part(listing, () => [el("h1", {}, "Leases"),
    el("p", { class: "problem" }, "Only a user who may read the keys of all leases can list them. You can open a lease by its id."),
    searchForm({ name: "search", value: search, hint: "Lease id" }, (text) => leaseAddress(leaseId(text)))]);
}

function listing() {
  const { order, search = "" } = address().query;
  // The server lists first the lease that ends first.
  const { leases = [] } = etcdQuery("lease/leases", {}, "costly").get();
  const ids = leases.map((lease) => lease.ID).filter((ID) => !search || leaseText(ID).includes(search.toLowerCase()));
  if (order === "id") ids.sort((a, b) => a.length - b.length || (a < b ? -1 : 1));
  return [
    el("div", { class: "heading" }, el("h1", {}, `Leases: ${count(leases.length)}`), choice("order", [["", "Ending first"], ["id", "By id"]])),
    searchForm({ name: "search", value: search, hint: "Lease id, or a part of it" }, (text) => changed({ search: text.trim(), page: null })),
    paged(ids, (page) => table([
      ["Lease", leaseLink],
      ["Time left", (ID) => detail(ID, ({ TTL = 0, grantedTTL }) => (Number(TTL) < 0 ? "ended" : `${ago(TTL)} of ${ago(grantedTTL)}`))],
      ["Keys", (ID) => detail(ID, ({ keys, more }) => [keys.map((key, at) => [at > 0 && ", ", keyLink(key)]),
        more > 0 && [" and ", el("a", { href: leaseAddress(ID) }, `${count(more)} more`)]]), "wide"],
    ], page, !search ? "There are no leases." : isLeaseText(search) ? "No lease has this id." : "The id of a lease is a hexadecimal number.", "cards"), { length: PAGE }),
  ];
}

/** @param {string} ID @param {(lease: any) => unknown} draw */
function detail(ID, draw) {
  const read = async (/** @type {AbortSignal} */ signal) => {
    const { keys = [], ...lease } = await etcd("lease/timetolive", { ID, keys: true }, signal);
    return { ...lease, keys: keys.slice(0, KEYS_SHOWN), more: keys.length - KEYS_SHOWN };
  };
  return part(() => draw(reading(["lease", ID], read, "costly").get()), () => "not permitted");
}

/** @param {string} ID */
function showOne(ID) {
  const { TTL = 0, grantedTTL, keys = [] } = etcdQuery("lease/timetolive", { ID, keys: true }, "costly").get();
  if (Number(TTL) < 0) return el("p", {}, "This lease has ended, or has never existed.");
  return [
    facts([["time left", ago(TTL)], ["granted TTL", ago(grantedTTL)], ["keys", count(keys.length)]]),
    section("Keys", paged(keys, (page) => table([["", keyLink, "wide"]], page, "No key has this lease."))),
  ];
}
