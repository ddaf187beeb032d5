// The Prefixes screen: prefixes with their number of keys, their approximate size, and how often their keys are written.

import { el, table } from "./page.js";
import { quotaSection } from "./quotas.js";
import { countKeys, firstKeys } from "./scan.js";
import { behind, count, fromBase64, keyBytes, keyText, size } from "./text.js";

// Prefixes per page, and keys that are sampled from each.
const PREFIXES = 100;
const SAMPLE = 20;
const SLASH = 0x2f;

export async function show(path, { redraw, isShown }) {
  const prefix = keyBytes(path);
  const found = [];
  const list = el("div");
  const draw = (nothing, note) => list.replaceChildren(table([
    ["Prefix", (row) => el("a", { class: "key", href: `#/${row.ends ? "growth/" : "keys/="}${encodeURIComponent(keyText(row.prefix))}` }, keyText(row.prefix)), "wide"],
    ["Keys", (row) => (row.isCounted ? "" : "at least ") + count(row.keys), "number"],
    ["Size (estimate)", (row) => size(row.keys * row.bytes), "number"],
    ["Writes per key", (row) => (row.writes < 10 ? row.writes.toFixed(1) : count(Math.round(row.writes))), "number"],
  ], [...found].sort((a, b) => b.keys * b.bytes - a.keys * a.bytes), nothing), el("p", { class: "soft" }, note || ""));
  const up = path && el("a", { href: "#/growth" }, "All prefixes");
  draw("Counting ...");
  // The page appears immediately and is filled while it is shown.
  countAll(prefix, found, () => isShown() && draw("", "Counting ..."), isShown).then(
    (all) => isShown() && draw("No keys found.", !all && `Showing the first ${PREFIXES} prefixes. Open one to see more.`),
    (error) => isShown() && list.replaceChildren(el("p", { class: "tag error" }, error.message), el("button", { onclick: redraw }, "Retry")));
  return [el("h1", {}, "Prefixes"), !path && quotaSection(),
    el("p", { class: "soft" }, `Sizes and writes are estimated from ${SAMPLE} keys of each prefix. `, up), path && el("p", { class: "key" }, path), list];
}

// Counts the children of `prefix`; those with many regions last. Returns whether those are all.
async function countAll(prefix, found, news, isShown) {
  const areAll = await findChildren(prefix, found, news, isShown);
  for (const row of found) {
    if (row.isCounted || !isShown()) continue;
    row.keys = await countKeys(row.prefix, behind(row.prefix), isShown);
    row.isCounted = true;
    news();
  }
  return areAll;
}

// Finds the children of `prefix`, each up to the next slash. Returns whether those are all.
async function findChildren(prefix, found, news, isShown) {
  const end = prefix.length ? behind(prefix) : Uint8Array.of(0);
  let start = prefix.length ? prefix : Uint8Array.of(0);
  while (found.length < PREFIXES && isShown()) {
    const { kvs } = await firstKeys(start, end, { limit: 1, keys_only: true }, isShown);
    if (!kvs.length) return true;
    const key = fromBase64(kvs[0].key);
    const slash = key.indexOf(SLASH, prefix.length + 1);
    const child = slash < 0 ? key : key.subarray(0, slash + 1);
    found.push(await measure(child, slash >= 0, isShown));
    news();
    // After all keys with this prefix, or after the key itself.
    start = slash < 0 ? Uint8Array.from([...key, 0]) : behind(child);
  }
  return false;
}

async function measure(prefix, ends, isShown) {
  const end = ends ? behind(prefix) : Uint8Array.from([...prefix, 0]);
  const { kvs, count: keys, isCounted } = await firstKeys(prefix, end, { limit: SAMPLE }, isShown);
  const mean = (of) => kvs.reduce((sum, kv) => sum + of(kv), 0) / Math.max(1, kvs.length);
  // Base64 turns three bytes into four.
  const bytes = mean((kv) => ((kv.key.length + (kv.value || "").length) * 3) / 4);
  return { prefix, ends, keys, isCounted, bytes, writes: mean((kv) => Number(kv.version)) };
}
