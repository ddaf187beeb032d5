// Shows a key with its value and earlier versions, and changes it if the user may do that.

import { Refusal, etcd, rights } from "./api.js";
import { ask, el, facts, say, table } from "./page.js";
import { count, fromBase64, keyText, size, toBase64 } from "./text.js";
import { asText } from "./decode.js";

// Maximum number of earlier versions that are read.
const PAST = 20;
// Longer texts are not compared line by line.
const LINES = 2000;
// Characters shown until the user asks for the rest, because browsers take seconds to lay out a megabyte.
const SHOWN = 100000;

export async function show(key, { redraw }) {
  const [{ kvs = [] }, allowed] = await Promise.all([etcd("kv/range", { key: toBase64(key) }), rights()]);
  const heading = el("h1", { class: "key" }, keyText(key));
  const past = el("div");
  if (!kvs.length) return [heading, el("p", {}, "This key does not exist.")];
  const [kv] = kvs;
  const shown = asText(fromBase64(kv.value));
  const mayWrite = !allowed || allowed.some((right) => right.writes && covers(right, kv.key));
  return [
    heading,
    facts([
      ["size", size(fromBase64(kv.value).length)], ["version", count(kv.version)],
      ["create revision", count(kv.create_revision)], ["mod revision", count(kv.mod_revision)],
      ["lease", kv.lease && kv.lease !== "0" ? BigInt(kv.lease).toString(16) : "none"],
    ]),
    el("p", { class: "soft" }, shown.kind),
    long(shown.text),
    el("div", { class: "row" },
      mayWrite && shown.lineEnd && el("button", { onclick: () => edit(kv, shown, redraw) }, "Edit"),
      mayWrite && el("button", { class: "danger", onclick: () => drop(kv, redraw) }, "Delete"),
      kv.version !== "1" && el("button", { onclick: () => earlier(kv, past) }, "Earlier versions")),
    past,
  ];
}

function long(text) {
  const pre = el("pre", { tabindex: "0" }, text.slice(0, SHOWN));
  const all = () => { pre.textContent = text; rest.remove(); };
  const rest = text.length > SHOWN && el("button", { onclick: all }, `Show all ${count(text.length)} characters`);
  return el("div", {}, pre, rest);
}

function covers({ key, end }, wanted) {
  const [from, to, it] = [key, end, wanted].map(atob);
  if (!to) return it === from;
  return it >= from && (to === "\0" || it < to);
}

const unchanged = (kv) => [{ target: "MOD", result: "EQUAL", key: kv.key, mod_revision: kv.mod_revision }];

async function change(kv, request, done) {
  const { succeeded } = await etcd("kv/txn", { compare: unchanged(kv), success: [request] });
  if (!succeeded) throw new Refusal("The key was modified concurrently. Close this dialog and check the new value.", 9);
  say(done);
}

const edit = (kv, shown, redraw) => ask("Edit the value", `Written only if the key has not changed since revision ${count(kv.mod_revision)}.`,
  [["Value", el("textarea", { name: "value", spellcheck: "false" }, shown.raw)]], "Write", async ({ value }) => {
    // Forms change line endings.
    const text = value.replaceAll("\r\n", "\n").replaceAll("\n", shown.lineEnd);
    await change(kv, { request_put: { key: kv.key, value: toBase64(new TextEncoder().encode(text)), lease: kv.lease || "0" } }, "Written");
    redraw();
  });

const drop = (kv, redraw) => ask("Delete the key", `Deletes ${keyText(fromBase64(kv.key))}. Clients that watch it will be notified.`, [], "Delete", async () => {
  await change(kv, { request_delete_range: { key: kv.key } }, "Deleted");
  redraw();
}, true);

// The earlier versions of the key, each with the one before it.
async function earlier(kv, to) {
  const versions = [kv];
  try {
    while (versions.length <= PAST && versions.at(-1).version !== "1") {
      const revision = (BigInt(versions.at(-1).mod_revision) - 1n).toString();
      const { kvs = [] } = await etcd("kv/range", { key: kv.key, revision });
      if (!kvs.length) break;
      versions.push(kvs[0]);
    }
  } catch (error) {
    if (!/compacted/.test(error.message)) throw error;
  }
  const rows = versions.map((version, at) => ({ version, before: versions[at + 1] }));
  const difference = el("div");
  to.replaceChildren(table([
    ["Revision", ({ version }) => count(version.mod_revision), "number"],
    ["Size", ({ version }) => size(fromBase64(version.value).length), "number"],
    ["", ({ version, before }) => el("button", { onclick: () => difference.replaceChildren(compare(before, version)) }, before ? "Diff" : "Show")],
  ], rows), difference);
  if (versions.at(-1).version !== "1") to.append(el("p", { class: "soft" }, "Older versions have been compacted or exceed the display limit."));
}

function compare(before, after) {
  const [old, young] = [before, after].map((kv) => (kv ? asText(fromBase64(kv.value)).text.split("\n") : []));
  if (old.length > LINES || young.length > LINES) return long(young.join("\n"));
  return el("pre", {}, lines(old, young).map(([mark, line]) =>
    el("div", { class: mark === "+" ? "added" : mark === "-" ? "gone" : null }, `${mark} ${line}`)));
}

// Compares by the longest common subsequence of lines.
function lines(old, young) {
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(young.length + 1));
  for (let a = old.length - 1; a >= 0; a--) {
    for (let b = young.length - 1; b >= 0; b--) {
      common[a][b] = old[a] === young[b] ? common[a + 1][b + 1] + 1 : Math.max(common[a + 1][b], common[a][b + 1]);
    }
  }
  const told = [];
  let [a, b] = [0, 0];
  while (a < old.length || b < young.length) {
    if (a < old.length && b < young.length && old[a] === young[b]) {
      told.push([" ", old[a]]);
      a++;
      b++;
    } else if (b === young.length || (a < old.length && common[a + 1][b] >= common[a][b + 1])) told.push(["-", old[a++]]);
    else told.push(["+", young[b++]]);
  }
  return told;
}
