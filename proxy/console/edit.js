// Dialogs that create, change and delete a key. Every write is a compare-and-swap, so none replaces a value that the user has not seen.

import { valueLink } from "./address.js";
import { Refusal, admin, etcd, isUncertain } from "./api.js";
import { isJson, plainText } from "./decode.js";
import { Objection, ask } from "./dialog.js";
import { difference } from "./diff.js";
import { keyField, valueFields } from "./draft.js";
import { el, keyLabel } from "./page.js";
import { count, fromBase64, keyBytes, keyInAscii, keyText, leaseId, leaseText, toBase64 } from "./text.js";

/**
 * A key as it was read. Without a revision it is missing.
 * @typedef {{key: string, value?: string, create_revision?: string, mod_revision?: string, lease?: string}} Version
 */

const LEASE_LABEL = "Lease (empty: the key does not expire)";
/** @param {string} [lease] */
const leaseField = (lease) => el("input", { name: "lease", value: lease && leaseText(lease), autocapitalize: "off", spellcheck: "false" });
/** `undefined` for no lease, as in responses. @param {string} text */
const enteredLease = (text) => (/^\s*0*\s*$/.test(text) ? undefined : leaseId(text));

/** @param {string} suggestion The key's text, or its beginning. */
export function create(suggestion) {
  const draft = valueFields(new Uint8Array());
  ask({
    title: "New key",
    fields: [["Key", keyField(suggestion)], ...draft.fields, [LEASE_LABEL, leaseField()]],
    verb: "Create",
    isDraft: true,
    async act(fields) {
      const key = keyBytes(fields.key);
      if (await put({ key: toBase64(key) }, toBase64(draft.bytes()), enteredLease(fields.lease))) throw new Objection("This key already exists. Nothing was written.");
      location.hash = valueLink(keyText(key));
      return "Created";
    },
  });
}

/** @param {Version} kv */
export function edit(kv) {
  const [draft, lease] = [valueFields(fromBase64(kv.value)), leaseField(kv.lease)];
  // What the next attempt may replace, and the value that the user has confirmed although it is not JSON.
  let [base, confirmed] = [kv, null];
  ask({
    title: "Edit the value",
    text: keyLabel(keyText(fromBase64(kv.key))),
    fields: [...draft.fields, [LEASE_LABEL, lease]],
    verb: "Write",
    isDraft: true,
    async act() {
      const value = toBase64(draft.bytes());
      if (hasJson(kv.value) && !hasJson(value) && value !== confirmed) {
        confirmed = value;
        throw new Objection("The old value is JSON, but the new one is not. Nothing was written.", "Write anyway");
      }
      const found = await put(base, value, enteredLease(lease.value));
      if (!found) return "Written";
      const objection = await conflict(base, found, lease);
      base = found;
      throw objection;
    },
  });
}

/** @param {string} [value] In base64. */
const hasJson = (value) => isJson(plainText(fromBase64(value)));

/** Says what has changed, and which lease the next attempt writes. Removes an ended lease from its field. @param {Version} base @param {Version} found @param {HTMLInputElement} field */
async function conflict(base, found, field) {
  const kept = "Your draft is kept, and was not written.";
  const lease = enteredLease(field.value);
  const hasEnded = lease && Number((await etcd("lease/timetolive", { ID: lease })).TTL) < 0;
  if (hasEnded) field.value = "";
  if (!found.mod_revision) {
    return new Objection(`${hasEnded && lease === base.lease ? "The key's lease has ended, which deleted the key" : "The key has been deleted"}. ${kept}`,
      hasEnded ? "Create it without a lease" : "Create it again");
  }
  const leaseNote = found.lease === enteredLease(field.value) ? ""
    : ` Overwriting leaves the key ${field.value.trim() ? `with the lease ${field.value}` : "without a lease"}, unless you change that field.`;
  return new Objection(`Somebody else has changed the key, as shown below. ${kept}${leaseNote}`,
    `Overwrite revision ${count(found.mod_revision)}`, difference(base, found));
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

/**
 * Returns nothing if `value` was written, and otherwise what is there instead of `base`.
 * @param {Version} base @param {string} value @param {string | undefined} lease
 */
async function put(base, value, lease) {
  const write = `${base.key} ${base.mod_revision} ${lease} ${value}`;
  const isRepeated = write === unconfirmed;
  unconfirmed = "";
  try {
    // Naming a lease needs the right to write all its keys, but keeping it does not.
    const found = await swap(base, { request_put: { key: base.key, value, ...lease && lease === base.lease ? { ignore_lease: true } : { lease } } });
    return isRepeated && found?.mod_revision && (found.value || "") === value && found.lease === lease ? null : found;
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

/** etcd's error is the same for a quota and a full store. The quotas that the user may see tell them apart. @param {string} key */
async function whyFull(key) {
  const { quotas = [] } = await admin("QuotaList", {}).catch(() => ({ quotas: [] }));
  const quota = quotas.find(({ prefix = "", state }) => state === "BLOCKED" && atob(key).startsWith(atob(prefix)));
  return quota ? `The prefix ${keyText(fromBase64(quota.prefix))} has reached its quota. Delete keys there and compact, or raise the quota.`
    : "There is no space for this value: a prefix has reached its quota, or a store is full. Health tells administrators which.";
}
