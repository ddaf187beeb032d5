// Shows how two versions of a key differ. If their bytes differ, some line is marked.

import { asText, hexDump } from "./decode.js";
import { el, section } from "./page.js";
import { count, counted, fromBase64, leaseText, visible } from "./text.js";

// Unchanged lines around a change, and unchanged characters around the change in a line.
const CONTEXT_LINES = 3;
const CONTEXT_CHARS = 120;
// The search for the fewest changed lines gives up after this many, because its memory grows with their square.
const EDITS_MAX = 2000;
// Removed or added lines that are shown in a row, and lines that are shown in all.
const RUN_LINES_MAX = 200;
const LINES_MAX = 3000;

/** @typedef {{kept: string[], removed: string[], added: string[]}} Hunk Unchanged lines, and the change after them. */

/** @typedef {import("./edit.js").Version} Version */

/** @param {Version} before @param {Version} after */
export function difference(before, after) {
  const title = `${before.mod_revision ? `Revision ${count(before.mod_revision)}` : "A missing key"} to revision ${count(after.mod_revision)}`;
  const lease = (/** @type {Version} */ kv) => (kv.lease ? leaseText(kv.lease) : "none");
  return section(title,
    before.mod_revision && before.create_revision !== after.create_revision
      && el("p", {}, `The key was deleted, and created again at revision ${count(after.create_revision)}.`),
    before.lease !== after.lease && el("p", {}, `The lease has changed from ${lease(before)} to ${lease(after)}.`),
    (before.value || "") === (after.value || "") ? el("p", {}, "The value is the same.") : valueDifference(before, after));
}

/** @param {Version} before @param {Version} after */
function valueDifference(before, after) {
  const bytes = [before, after].map((kv) => fromBase64(kv.value));
  const [old, young] = bytes.map(asText);
  // The most readable form that shows a difference: indenting hides whitespace, and decoding hides how a field is encoded.
  const texts = [[old.decoded, young.decoded], [old.raw, young.raw]].find(([one, other]) => one != null && other != null && one !== other)
    || bytes.map((one) => hexDump(one));
  const [oldLines, youngLines] = texts.map((text) => text.split("\n"));
  const hunks = shortestEdit(oldLines, youngLines) || roughEdit(oldLines, youngLines);
  const lines = hunks.flatMap((hunk, at) => draw(hunk, at === 0));
  return el("pre", { class: "diff", tabindex: "0" }, lines.slice(0, LINES_MAX), lines.length > LINES_MAX && note("further changes are not shown"));
}

/** Myers' algorithm. `null` if too many lines have changed. @param {string[]} old @param {string[]} young @returns {Hunk[] | null} */
function shortestEdit(old, young) {
  /** @typedef {{at: number, from: number, previous?: Path, isAdded?: boolean}} Path One edit, then the unchanged old lines from `from` to `at`. */
  /** @type {Map<number, Path>} The furthest path for each difference between the old and the new position. */
  const furthest = new Map();
  for (let edits = 0; edits <= EDITS_MAX; edits++) {
    for (let shift = -edits; shift <= edits; shift += 2) {
      const [adding, removing] = [furthest.get(shift + 1), furthest.get(shift - 1)];
      const isAdded = Boolean(adding) && (!removing || adding.at > removing.at);
      const from = isAdded ? adding.at : removing ? removing.at + 1 : 0;
      let at = from;
      while (at < old.length && old[at] === young[at - shift]) at++;
      const path = { at, from, previous: isAdded ? adding : removing, isAdded };
      furthest.set(shift, path);
      if (at >= old.length && at - shift >= young.length) return hunksOf(path, old, young);
    }
  }
  return null;
}

/** @param {any} end @param {string[]} old @param {string[]} young */
function hunksOf(end, old, young) {
  const steps = [];
  for (let path = end; path; path = path.previous) steps.push(path);
  /** @type {Hunk[]} */
  const hunks = [];
  let position = 0;
  for (const { at, from, previous, isAdded } of steps.reverse()) {
    if (isAdded) hunks.at(-1).added.push(young[position++]);
    else if (previous) hunks.at(-1).removed.push(old[from - 1]);
    if (at > from || !previous) hunks.push({ kept: old.slice(from, at), removed: [], added: [] });
    position += at - from;
  }
  return hunks;
}

/** Everything between the first and the last difference counts as changed. @param {string[]} old @param {string[]} young @returns {Hunk[]} */
function roughEdit(old, young) {
  const [head, tail] = commonEnds(old, young);
  return [{ kept: old.slice(0, head), removed: old.slice(head, old.length - tail), added: young.slice(head, young.length - tail) },
    { kept: old.slice(old.length - tail), removed: [], added: [] }];
}

/** The number of equal items at the beginning, and then at the end. @param {string[]} one @param {string[]} other */
function commonEnds(one, other) {
  const length = Math.min(one.length, other.length);
  let [head, tail] = [0, 0];
  while (head < length && one[head] === other[head]) head++;
  while (head + tail < length && one.at(-1 - tail) === other.at(-1 - tail)) tail++;
  return [head, tail];
}

const note = (/** @type {string} */ text) => el("div", { class: "soft" }, `… ${text}`);

/** @param {Hunk} hunk @param {boolean} isFirst */
function draw({ kept, removed, added }, isFirst) {
  const [head, tail] = [isFirst ? 0 : CONTEXT_LINES, removed.length || added.length ? CONTEXT_LINES : 0];
  const plain = (/** @type {string} */ line) => el("div", {}, `  ${line.length > CONTEXT_CHARS ? `${line.slice(0, CONTEXT_CHARS)}…` : line}`);
  const hidden = kept.length - head - tail;
  const run = (/** @type {string[]} */ lines, /** @type {string[]} */ others, /** @type {string} */ sign, /** @type {string} */ kind) => [
    ...lines.slice(0, RUN_LINES_MAX).map((line, at) => el("div", { class: kind }, `${sign} `, changedLine(line, others[at]))),
    ...lines.length > RUN_LINES_MAX ? [note(`${count(lines.length - RUN_LINES_MAX)} more lines ${kind}`)] : []];
  return [
    ...hidden > 1 ? [...kept.slice(0, head).map(plain), note(counted(hidden, "unchanged line")), ...kept.slice(head + hidden).map(plain)] : kept.map(plain),
    ...run(removed, added, "-", "removed"), ...run(added, removed, "+", "added"),
  ];
}

/** Marks where a line differs from its counterpart. A mark shows whitespace that would be invisible. @param {string} line @param {string} [other] */
function changedLine(line, other) {
  if (other === undefined) return visible(line).replace(/ +$/, dots);
  const chars = [...line];
  const [head, tail] = commonEnds(chars, [...other]);
  const text = (/** @type {number} */ from, /** @type {number} */ to) => chars.slice(Math.max(0, from), to).join("");
  const end = chars.length - tail;
  return [head > CONTEXT_CHARS && "…", text(head - CONTEXT_CHARS, head),
    el("mark", {}, visible(text(head, end)).replace(/^ +| +$/g, dots)), text(end, end + CONTEXT_CHARS), tail > CONTEXT_CHARS && "…"];
}

const dots = (/** @type {string} */ spaces) => "·".repeat(spaces.length);
