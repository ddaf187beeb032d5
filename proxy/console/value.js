// Shows a key with its value and its earlier versions.

import { folderLink, link } from "./address.js";
import { etcd } from "./api.js";
import { asText } from "./decode.js";
import { difference } from "./diff.js";
import { create, drop, edit } from "./edit.js";
import { etcdQuery, part, reading, redraw, screenState, values } from "./live.js";
import { el, facts, keyLabel, section, table } from "./page.js";
import { mayWrite, ownRanges, rights } from "./rights.js";
import { folderOf } from "./scan.js";
import { ago, count, fromBase64, keyInAscii, keyText, leaseText, size, toBase64 } from "./text.js";

// Maximum number of earlier versions that are read.
const PAST = 20;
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
  const state = screenState();
  return [
    facts([
      ["size", size(atob(kv.value || "").length)], ["version", count(kv.version)],
      ["create revision", count(kv.create_revision)], ["mod revision", count(kv.mod_revision)],
    ]),
    kv.lease && part(() => lease(kv.lease)),
    el("p", { class: "soft" }, shown.kind, canWrite && shown.whyReadOnly && ` ${shown.whyReadOnly}: change it with etcdctl.`),
    el("pre", { tabindex: "0" }, state.isWhole ? shown.text : shown.text.slice(0, SHOWN)),
    el("div", { class: "row" },
      !state.isWhole && shown.text.length > SHOWN && button(`Show all ${count(shown.text.length)} characters`, () => choose({ isWhole: true })),
      canWrite && !shown.whyReadOnly && button("Edit", () => edit(kv)),
      canWrite && el("button", { class: "danger", onclick: () => drop(kv) }, "Delete"),
      kv.version !== "1" && !state.hasVersions && button("Earlier versions", () => choose({ hasVersions: true }))),
    state.hasVersions && section("Versions", part(() => versions(kv))),
    state.compared && el("div", { id: "compared" }, state.compared.cloneNode(true)),
  ];
}

/** @param {string} text @param {() => void} onclick */
const button = (text, onclick) => el("button", { "data-key": text, onclick }, text);

/** @param {object} choices */
function choose(choices) {
  Object.assign(screenState(), choices);
  redraw();
}

/** @param {string} ID */
function lease(ID) {
  const { TTL = 0, grantedTTL } = etcdQuery("lease/timetolive", { ID }).get();
  return el("p", {}, "Lease ", keyLabel(leaseText(ID)), Number(TTL) < 0 ? " has ended." : ` has ${ago(TTL)} left of ${ago(grantedTTL)}.`);
}

function versions(kv) {
  const found = reading(["versions", kv.key, kv.mod_revision], (signal) => readVersions(kv, signal), "once").get();
  const compare = (before, version) => {
    choose({ compared: before ? difference(before, version)
      : section(`Revision ${count(version.mod_revision)}`, el("pre", { tabindex: "0" }, asText(fromBase64(version.value)).text)) });
    document.getElementById("compared").scrollIntoView({ block: "nearest" });
  };
  return [
    table([
      ["Revision", ({ version }) => count(version.mod_revision), "number"],
      ["Size", ({ version }) => size(atob(version.value || "").length), "number"],
      ["", ({ version, before }) => el("button", { onclick: () => compare(before, version) }, before ? "Diff" : "Show"), "wide"],
    ], found.map((version, at) => ({ version, before: found[at + 1] }))),
    found.at(-1).version !== "1" && el("p", { class: "note" }, found.length > PAST ? "Older versions are not shown." : "Older versions have been compacted."),
  ];
}

/** The newest first. @param {any} kv @param {AbortSignal} signal */
async function readVersions(kv, signal) {
  const found = [kv];
  try {
    while (found.length <= PAST && found.at(-1).version !== "1") {
      const revision = (BigInt(found.at(-1).mod_revision) - 1n).toString();
      const { kvs = [] } = await etcd("kv/range", { key: kv.key, revision }, signal);
      if (!kvs.length) break;
      found.push(kvs[0]);
    }
  } catch (error) {
    if (!/compacted/.test(error.message)) throw error;
  }
  return found;
}
