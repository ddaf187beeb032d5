// Dialogs that create, change and delete a key. Every write is a compare-and-swap, so none replaces a value that the user has not seen.

import { valueLink } from "./address.js";
import { Refusal, admin, etcd, isUncertain } from "./api.js";
import { asText, isJson } from "./decode.js";
import { Objection, ask } from "./dialog.js";
import { difference } from "./diff.js";
import { el, keyLabel } from "./page.js";
import { count, fromBase64, keyBytes, keyInAscii, keyText, toBase64 } from "./text.js";

/** @typedef {{key: string, value?: string, mod_revision?: string, lease?: string}} Version A key as it was read. Without a revision it is missing. */

const valueField = (/** @type {string} */ text) => el("textarea", { name: "value", spellcheck: "false" }, text);

/** Forms change line endings. @param {string} text @param {string} lineEnd */
const encoded = (text, lineEnd) => toBase64(new TextEncoder().encode(text.replaceAll("\r\n", "\n").replaceAll("\n", lineEnd)));

/** @param {string} suggestion The key's text, or its beginning. */
export const create = (suggestion) => ask({
  title: "New key",
  fields: [["Key", el("input", { name: "key", value: suggestion, required: true, autocapitalize: "off", spellcheck: "false" })], ["Value", valueField("")]],
  verb: "Create",
  async act(fields) {
    const key = keyBytes(fields.key);
    if (await put({ key: toBase64(key) }, encoded(fields.value, "\n"))) throw new Objection("This key already exists. Nothing was written.");
    location.hash = valueLink(keyText(key));
    return "Created";
  },
});

/** @param {Version} kv */
export function edit(kv) {
  const { raw, lineEnd } = asText(fromBase64(kv.value));
  // What the next attempt may replace, and the draft that the user has confirmed although it is not JSON.
  let [base, confirmed] = [kv, null];
  ask({
    title: "Edit the value",
    text: keyLabel(keyText(fromBase64(kv.key))),
    fields: [["Value", valueField(raw)]],
    verb: "Write",
    async act({ value }) {
      if (isJson(raw) && !isJson(value) && value !== confirmed) {
        confirmed = value;
        throw new Objection("The old value is JSON, but the new one is not. Nothing was written.", "Write anyway");
      }
      const found = await put(base, encoded(value, lineEnd));
      if (!found) return "Written";
      const objection = await conflict(base, found);
      base = found;
      throw objection;
    },
  });
}

/** @param {Version} base @param {Version} found */
async function conflict(base, found) {
  const kept = "Your draft is kept, and was not written.";
  if (!found.mod_revision) {
    const hasExpired = base.lease && Number((await etcd("lease/timetolive", { ID: base.lease })).TTL) < 0;
    return new Objection(`${hasExpired ? "The key's lease has ended, which deleted the key" : "The key has been deleted"}. ${kept}`,
      base.lease ? "Create it without a lease" : "Create it again");
  }
  return new Objection(`Somebody else has changed the key, as shown below. ${kept}`, `Overwrite revision ${count(found.mod_revision)}`, difference(base, found));
}

/** @param {Version} kv */
export function drop(kv) {
  const key = fromBase64(kv.key);
  let base = kv;
  ask({
    title: "Delete the key",
    text: ["Deletes ", keyLabel(keyText(key)), key.some((byte) => byte >= 0x80) && [" (", keyLabel(keyInAscii(key)), ")"], ". Clients that watch it will be notified."],
    verb: "Delete",
    isDangerous: true,
    async act() {
      const found = await swap(base, { request_delete_range: { key: kv.key } });
      if (!found) return "Deleted";
      if (!found.mod_revision) return "The key was already deleted";
      const changes = difference(base, found);
      base = found;
      throw new Objection("Somebody else has changed the key, as shown below. It was not deleted.", "Delete anyway", changes);
    },
  });
}

// Identifies the last write, if its response was lost. A repetition that finds its own value is no conflict.
let unconfirmed = "";

/** Returns nothing if `value` was written, and otherwise what is there instead of `base`. @param {Version} base @param {string} value */
async function put(base, value) {
  const write = `${base.key} ${base.mod_revision} ${value}`;
  const isRepeated = write === unconfirmed;
  unconfirmed = "";
  try {
    const found = await swap(base, { request_put: { key: base.key, value, lease: base.lease } });
    return isRepeated && found?.mod_revision && (found.value || "") === value ? null : found;
  } catch (error) {
    if (isRepeated || isUncertain(error)) unconfirmed = write;
    throw /database space exceeded/.test(error.message) ? new Refusal(await whyFull(base.key), error.code) : error;
  }
}

/** Executes `request` if the key is still `base`. Otherwise returns what it is. @param {Version} base @param {object} request @returns {Promise<Version | null>} */
async function swap({ key, mod_revision = "0" }, request) {
  const compare = [{ target: "MOD", result: "EQUAL", key, mod_revision }];
  const { succeeded, responses } = await etcd("kv/txn", { compare, success: [request], failure: [{ request_range: { key } }] });
  return succeeded ? null : responses[0].response_range.kvs?.[0] || { key };
}

/** etcd's error is the same for a quota and a full store. Only administrators can tell them apart. @param {string} key */
async function whyFull(key) {
  const { quotas = [] } = await admin("QuotaList", {}).catch(() => ({ quotas: [] }));
  const quota = quotas.find(({ prefix = "", state }) => state === "BLOCKED" && atob(key).startsWith(atob(prefix)));
  return quota ? `The prefix ${keyText(fromBase64(quota.prefix))} has reached its quota. Delete keys there and compact, or raise the quota.`
    : "There is no space for this value: a prefix has reached its quota, or a store is full. Health tells administrators which.";
}
