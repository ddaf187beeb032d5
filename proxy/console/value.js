// Shows a key with its value. `versions.js` adds its earlier versions.

import { address, changed, folderLink, link } from "./address.js";
import { etcd } from "./api.js";
import { asText } from "./decode.js";
import { create, drop, edit } from "./edit.js";
import { leaseLink } from "./leases.js";
import { etcdQuery, part, reading, screenState, setScreenState, values } from "./live.js";
import { button, el, facts, keyLabel } from "./page.js";
import { mayWrite, ownRanges, rights } from "./rights.js";
import { folderOf } from "./scan.js";
import { ago, count, fromBase64, keyInAscii, keyText, size, toBase64 } from "./text.js";
import { versions } from "./versions.js";

// Characters shown until the user asks for the rest, because browsers take seconds to lay out a megabyte.
const SHOWN = 100000;

/** @param {Uint8Array} key */
export const showValue = (key) => [
  el("div", { class: "row soft" }, breadcrumbs(key)),
  el("h1", {}, keyLabel(keyText(key))),
  key.some((byte) => byte >= 0x80) && el("p", { class: "note" }, "In bytes: ", keyLabel(keyInAscii(key))),
  part(() => content(key), () => ownRanges("keys")),
];

/** Links to the folders above a key or a prefix. @param {Uint8Array} key @param {"keys" | "growth"} screen */
export function breadcrumbs(key, screen = "keys") {
  const href = (/** @type {string} */ prefix) => (screen === "keys" ? folderLink(prefix) : link(screen, {}, prefix));
  /** @type {Element[]} */
  const links = [el("a", { href: href("") }, "Top")];
  let above = key.subarray(0, 0);
  for (let folder; (folder = folderOf(key, above)); above = folder) links.push(keyLabel(keyText(folder.subarray(above.length)), href(keyText(folder))));
  return el("span", { class: "breadcrumbs" }, links.map((one, at) => [at > 0 && " › ", one]));
}

/** @param {Uint8Array} key */
function content(key) {
  const read = async (/** @type {AbortSignal} */ signal) => {
    const { kvs: [kv] = [] } = await etcd("kv/range", { key: toBase64(key) }, signal);
    return { kv, shown: kv && asText(fromBase64(kv.value)) };
  };
  const [{ kv, shown }] = values(reading(["value", toBase64(key)], read, "costly"), rights());
  const canWrite = mayWrite(toBase64(key));
  if (!kv) return [el("p", {}, "This key does not exist."), canWrite && el("button", { onclick: () => create(keyText(key)) }, "Create it")];
  const [state, { revision }] = [screenState(), address().query];
  return [
    facts([
      ["size", size(atob(kv.value || "").length)], ["version", count(kv.version)],
      ["create revision", count(kv.create_revision)], ["mod revision", count(kv.mod_revision)],
    ]),
    kv.lease && part(() => lease(kv.lease)),
    el("p", { class: "soft" }, shown.kind),
    el("pre", { tabindex: "0" }, state.isWhole ? shown.text : shown.text.slice(0, SHOWN)),
    el("div", { class: "row" },
      !state.isWhole && shown.text.length > SHOWN && button(`Show all ${count(shown.text.length)} characters`, () => setScreenState({ isWhole: true })),
      canWrite && button("Edit", () => edit(kv)),
      canWrite && el("button", { class: "danger", onclick: () => drop(kv) }, "Delete"),
      kv.version !== "1" && !revision && button("Earlier versions", () => location.assign(changed({ revision: kv.mod_revision })))),
    revision && versions(kv, revision),
  ];
}

/** @param {string} ID */
function lease(ID) {
  const { TTL = 0, grantedTTL } = etcdQuery("lease/timetolive", { ID }).get();
  return el("p", {}, "Lease ", leaseLink(ID), Number(TTL) < 0 ? " has ended." : ` has ${ago(TTL)} left of ${ago(grantedTTL)}.`);
}
