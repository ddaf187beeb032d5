// Lists keys, page by page. `value` shows a single one.

import { rights } from "./api.js";
import { el, later, table } from "./page.js";
import { countKeys, firstKeys } from "./scan.js";
import { behind, count, counted, fromBase64, keyBytes, keyText } from "./text.js";
import * as value from "./value.js";

const PAGE = 100;

// The path is a prefix or, after a "=", a single key. Further lines are the first key of the page, and the end of a range that is not a
// prefix.
export async function show(path, page) {
  if (path.startsWith("=")) return value.show(keyBytes(path.slice(1)), page);
  const allowed = path ? null : await rights();
  if (allowed) return own(allowed);
  const [prefix, from, to] = path.split("\n");
  const first = keyBytes(from || prefix || "\\x00");
  const end = to ? keyBytes(to) : prefix ? behind(keyBytes(prefix)) : Uint8Array.of(0);
  const { kvs, count: left, isCounted } = await firstKeys(first, end, { limit: PAGE + 1, keys_only: true }, page.isShown);
  const total = (keys) => `${counted(keys, "key")}${from ? " from this page onward" : ""}`;
  const countAll = () => note.replaceChildren(later(countKeys(first, end, page.isShown).then(total)).place);
  const note = el("div", { class: "row soft" }, isCounted ? total(left) : [`At least ${total(left)}`, el("button", { onclick: countAll }, "Count")]);
  return [
    search(prefix),
    note,
    table([
      ["Key", (kv) => el("a", { class: "key", href: link(`=${keyText(fromBase64(kv.key))}`) }, keyText(fromBase64(kv.key))), "wide"],
      ["Version", (kv) => count(kv.version), "number"],
      ["Mod revision", (kv) => count(kv.mod_revision), "number"],
      ["Lease", (kv) => (kv.lease && kv.lease !== "0" ? BigInt(kv.lease).toString(16) : "")],
    ], kvs.slice(0, PAGE), "No keys have this prefix."),
    kvs.length > PAGE && el("p", {}, el("a", { href: link([prefix, keyText(fromBase64(kvs[PAGE].key)), to || ""].join("\n")) }, "Next keys")),
  ];
}

const link = (path) => `#/keys/${encodeURIComponent(path)}`;

function search(prefix) {
  const find = (event) => {
    event.preventDefault();
    location.hash = link(event.target.elements.prefix.value.replace(/^=/, "\\x3d"));
  };
  return el("form", { class: "row", onsubmit: find },
    el("input", { name: "prefix", value: prefix, placeholder: "Key prefix", "aria-label": "Key prefix" }), el("button", {}, "Show"));
}

// Users who may not read everything first see the ranges that they may use.
function own(allowed) {
  return [search(""), el("p", {}, "Your roles grant access to these keys:"), table([
    ["Keys", ({ key, end }) => {
      const [first, last] = [key, end].map((bound) => keyText(fromBase64(bound)));
      return el("a", { class: "key", href: link(end ? `\n${first}\n${last}` : `=${first}`) }, end ? `${first} to ${last}` : first);
    }, "wide"],
    ["", ({ reads, writes }) => [reads && "read", writes && "write"].filter(Boolean).join(", ")],
  ], allowed, "Your roles do not grant access to any keys.")];
}
