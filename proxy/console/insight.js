// What the screens about the last hour share: suspects, links to stores and clients, and notes on what an answer lacks.

import { titleOf } from "./actions.js";
import { link } from "./address.js";
import { el, keyLabel } from "./page.js";
import { clock, count, fromBase64, keyText, visible } from "./text.js";

export const HIDDEN = "(hidden)";

/** A range from the zero byte is etcd's way to ask for everything. @param {string} prefix */
export const prefixTitle = (prefix) => (prefix === "\\x00" ? "(all keys)" : prefix);

const SUSPECTS = {
  SLOW_DISK: "Slow disk",
  SLOW_NETWORK: "Slow network",
  SHORT_OF_CPU: "Short of CPU",
  SHORT_OF_MEMORY: "Short of memory",
  HEAVY_CLIENT: "Heavy client",
  CONTENDED_KEY: "Contended key",
  UNREAD_WATCHES: "Unread watches",
};

/** Each suspect links to the screen with its figures. @param {Suspect[]} suspects @param {StoreState[]} stores */
export function suspectList(suspects, stores) {
  return suspects.length > 0 && el("div", { class: "suspects" }, suspects.map((suspect) => {
    const [name, href] = culprit(suspect, stores);
    const title = suspect.may_be_cpu ? "Slow network or CPU" : SUSPECTS[suspect.kind] || "Suspect";
    return el("a", { class: "suspect", href }, el("b", {}, title), " ", keyLabel(name),
      el("span", { class: "evidence" }, suspect.evidence));
  }));
}

/** @param {Suspect} suspect @param {StoreState[]} stores */
function culprit({ kind, store_id, role, process, client, user, key }, stores) {
  if (kind === "CONTENDED_KEY") return [keyText(fromBase64(key)) || HIDDEN, link("load", { key: keyText(fromBase64(key)) })];
  if (store_id) return [titleOf(store_id, stores), link("stores", { id: store_id })];
  if (process) return [`${role} ${visible(process)}`, link("stores", {})];
  // Many clients that ask for the same keys are one suspect.
  if (key) return [`requests for ${prefixTitle(keyText(fromBase64(key)))}`, link("load", { prefix: keyText(fromBase64(key)) })];
  return [clientName({ client, user }) || "several", link("load", { client, user })];
}

/** @param {string} id @param {StoreState[]} stores */
export const storeLink = (id, stores) => id && el("a", { href: link("stores", { id }) }, titleOf(id, stores));

/** @param {string} id */
export const regionLink = (id) => id && el("a", { href: link("regions", { id }) }, `r${id}`);

/** @typedef {{client?: string, user?: string}} Client A user at a host. */

/** @param {Client} who */
export const clientName = ({ client, user }) => visible(user ? `${user} at ${client}` : client);

/** @param {Client} who @param {import("./address.js").Choices} [when] */
export const clientLink = ({ client, user }, when) => client
  && el("a", { class: "key", href: link("load", { client, user, ...when }) }, clientName({ client, user }));

/** @param {string} name In base64. @param {import("./address.js").Choices} [when] */
export function prefixLink(name, when) {
  const prefix = keyText(fromBase64(name));
  return prefix && keyLabel(prefixTitle(prefix), link("load", { prefix, ...when }));
}

/** Says what an answer lacks. @param {{coverage?: Coverage, redacted?: boolean}} answer */
export function gaps({ coverage = {}, redacted }) {
  const { missing = [], missing_count = 0, complete_from_ms, from_ms } = coverage;
  const names = missing.map(({ store_id, name }) => (store_id ? `store ${visible(name)} (s${store_id})` : `proxy ${visible(name)}`)).join(", ");
  const more = missing_count > missing.length ? ` and ${count(missing_count - missing.length)} more` : "";
  const notes = [
    missing_count > 0 && `No reports from ${names}${more}: down or unreachable.`,
    Number(complete_from_ms) > Number(from_ms) && `Metrics before ${clock(complete_from_ms)} may be incomplete.`,
    redacted && "Keys and users that you are not permitted to read are hidden.",
  ].filter(Boolean);
  return notes.length > 0 && el("p", { class: "note" }, notes.join(" "));
}
