// The keys that the logged-in user may read and write. The server enforces this; the console only uses it to offer what will work.

import { folderLink, link, valueLink } from "./address.js";
import { etcd } from "./api.js";
import { reading, refresh } from "./live.js";
import { el, keyLabel, table } from "./page.js";
import { session } from "./session.js";
import { behind, fromBase64, keyText, rangeText, toBase64 } from "./text.js";

/** @typedef {{key: string, end: string, reads: boolean, writes: boolean}} Right A key or a range as in etcd's requests, in base64. */

const EVERYTHING = { key: "AA==", end: "AA==", reads: true, writes: true };

export const rights = () => reading(["rights"], readRights);

/** @param {AbortSignal} signal @returns {Promise<Right[]>} */
async function readRights(signal) {
  if (!session.name) return [EVERYTHING];
  const { roles = [] } = await etcd("auth/user/get", { name: session.name }, signal);
  if (roles.includes("root")) return [EVERYTHING];
  const known = await Promise.all(roles.map((role) => etcd("auth/role/get", { role }, signal)));
  return known.flatMap(({ perm = [] }) => perm).map((permission) => ({
    key: permission.key || "",
    end: permission.range_end || "",
    reads: permission.permType !== "WRITE",
    writes: permission.permType === "WRITE" || permission.permType === "READWRITE",
  }));
}

let knownRevision = "";

/** Ends the login when authentication is disabled, and reads the screen again when users or roles change. */
export const followRights = () => session.name && reading(["auth"], async (signal) => {
  const { enabled, authRevision } = await etcd("auth/status", {}, signal);
  const hasChanged = knownRevision && knownRevision !== authRevision;
  knownRevision = authRevision;
  if (!enabled) session.begin("", "");
  else if (hasChanged) refresh();
});

export const readsEverything = () => rights().get().some(({ key, end, reads }) => reads && atob(key) <= "\0" && end === EVERYTHING.end);

/** @param {string} wanted In base64. */
export const mayWrite = (wanted) => rights().get().some(({ key, end, writes }) => {
  const [from, to, it] = [key, end, wanted].map(atob);
  return writes && (to ? it >= from && (to === "\0" || it < to) : it === from);
});

/** Links to what the user may use, for a screen whose keys the user may not read. @param {"keys" | "growth"} screen */
export function ownRanges(screen) {
  const href = (/** @type {Right} */ { key, end }) => {
    const first = keyText(fromBase64(key));
    if (!end) return valueLink(first);
    if (end !== toBase64(behind(fromBase64(key)))) return link("keys", { from: first, to: keyText(fromBase64(end)), view: "flat" });
    return screen === "keys" ? folderLink(first) : link(screen, {}, first);
  };
  return [el("p", {}, "You may not read all of these keys. Your roles grant access to:"), table([
    ["Keys", (right) => keyLabel(rangeText(right.key, right.end), right.reads && href(right)), "wide"],
    ["Access", ({ reads, writes }) => [reads && "read", writes && "write"].filter(Boolean).join(", ")],
  ], rights().get(), "No keys.")];
}
