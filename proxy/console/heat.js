// Shows which keys are hot, and since when. Time runs to the right, keys downwards.

import { address, choice } from "./address.js";
import { query, screenState } from "./live.js";
import { el, keyLabel, styled, table } from "./page.js";
import { ago, bound, count, size } from "./text.js";

// Maximum number of rows in the picture.
const ROWS = 400;
const KEY_LABELS = 14;
const SHADES = 64;
const HOTTEST = 10;
// Less than this is never shown as hot.
const HOT_MIN = { ops_per_second: 1000, written_per_second: 1 << 20 };
const MEASURES = { ops_per_second: "Operations per second", written_per_second: "Bytes written per second" };
// The chosen one of `MEASURES`.
let measure = "ops_per_second";

export function show() {
  const { looks = [] } = query("Heat").get();
  if (!looks.at(-1)?.spans) return [el("h1", {}, "Heat"), el("p", {}, "No measurements yet. The first one is made within a minute.")];
  measure = address().query.metric === "bytes" ? "written_per_second" : "ops_per_second";
  const starts = axis(looks);
  // The pointer's place, as shares of the width and the height.
  const state = screenState();
  const hoverText = () => {
    if (!state.pointer) return "Hover over the heat map to see key ranges.";
    const [look, row] = [looks[indexAt(state.pointer.x, looks)], indexAt(state.pointer.y, starts)];
    const at = spansOfRows(look, starts)[row];
    return `${ago(look.seconds_ago)} ago, ${range(look, at)}: ${told(look.spans[at])}`;
  };
  const onpointermove = (/** @type {any} */ event) => {
    const box = event.currentTarget.getBoundingClientRect();
    state.pointer = { x: (event.clientX - box.left) / box.width, y: (event.clientY - box.top) / box.height };
    document.getElementById("hovered").textContent = hoverText();
  };
  const canvas = el("canvas", { width: looks.length, height: starts.length, role: "img", onpointermove,
    "aria-label": `${MEASURES[measure]} by key and time; the table below lists the hottest keys` });
  const most = Math.max(HOT_MIN[measure], ...looks.map((look) => Math.max(...look.spans.map(heat))));
  paint(canvas, looks, starts, most);
  const newest = looks[looks.length - 1];
  const hottest = newest.spans.map((span, at) => ({ span, at })).filter(({ span }) => heat(span) > 0)
    .sort((a, b) => heat(b.span) - heat(a.span)).slice(0, HOTTEST);
  return [
    el("div", { class: "heading" }, el("h1", {}, "Heat"), choice("metric", [["", "Operations"], ["bytes", "Bytes written"]]), legend(most)),
    el("div", { class: "heat" }, keyLabels(starts), canvas, timeLabels(looks)), el("p", { id: "hovered", class: "soft" }, hoverText()),
    el("h2", {}, "Hottest now"),
    table([
      ["Keys", ({ at }) => keyLabel(range(newest, at)), "wide"],
      ["Regions", ({ span }) => count(span.regions), "number"],
      ["Operations/s", ({ span }) => count(span.ops_per_second), "number"],
      ["Written/s", ({ span }) => size(span.written_per_second), "number"],
      ["Hot for", ({ span }) => since(looks, span)],
    ], hottest, "There is no load at the moment.", "cards"),
  ];
}

const indexAt = (share, list) => Math.max(0, Math.min(list.length - 1, Math.floor(share * list.length)));
const heat = (span) => Number(span[measure] || 0);
const told = (span) => `${count(span.ops_per_second)} operations and ${size(span.written_per_second)} written per second`;
const raw = (span) => atob(span.start || "");

// The rows: all keys at which a span has ever started, in order.
function axis(looks) {
  for (const look of looks) look.starts = look.spans.map(raw);
  const all = [...new Set(looks.flatMap((look) => look.starts))].sort((a, b) => (a < b ? -1 : 1));
  const step = Math.max(1, all.length / ROWS);
  return Array.from({ length: Math.min(ROWS, all.length) }, (_, row) => all[Math.floor(row * step)]);
}

// The span that contains a key: the last one that starts at or before it.
function spanAt(look, key) {
  let [low, high] = [0, look.starts.length - 1];
  while (low < high) {
    const middle = Math.ceil((low + high) / 2);
    if (look.starts[middle] <= key) low = middle;
    else high = middle - 1;
  }
  return low;
}

function range(look, at) {
  const next = look.spans[at + 1];
  return `${bound(look.spans[at].start, "(first)")} to ${next ? bound(next.start, "") : "(last)"}`;
}

// How long the keys of a span have had at least half of their current load.
function since(looks, span) {
  const key = raw(span);
  let first = looks[looks.length - 1];
  for (let at = looks.length - 1; at >= 0 && heat(looks[at].spans[spanAt(looks[at], key)]) >= heat(span) / 2; at--) first = looks[at];
  return first === looks[0] ? `more than ${ago(first.seconds_ago)}` : ago(first.seconds_ago);
}

// The first key of some rows. A long key loses its beginning, which it shares with its neighbours.
function keyLabels(starts) {
  const apart = Math.ceil(starts.length / KEY_LABELS);
  return el("div", { class: "keys" }, starts.map((start, row) => {
    if (row % apart || row + apart / 2 > starts.length) return null;
    const text = bound(btoa(start), "(first)");
    return styled(el("span", { class: "key", title: text }, el("bdi", { dir: "ltr" }, text)), { top: `${(100 * row) / starts.length}%` });
  }));
}

// Older samples are further apart, so the middle of the picture is not the middle of its time.
function timeLabels(looks) {
  const labelled = looks.length > 4 ? [looks[0], looks[looks.length >> 1]] : [looks[0]];
  return el("div", { class: "ends soft" }, labelled.map((look) => el("span", {}, `${ago(look.seconds_ago)} ago`)), el("span", {}, "now"));
}

// From cold to hot, on a logarithmic scale.
const COLOURS = Array.from({ length: SHADES + 1 }, (_, shade) => shade / SHADES)
  .map((share) => `hsl(${200 - 190 * share} 80% ${40 + 15 * share}% / ${0.15 + 0.85 * share})`);

function legend(most) {
  const format = measure === "ops_per_second" ? count : size;
  return el("div", { class: "scale soft" }, styled(el("div", { class: "stack" }), { background: `linear-gradient(to right, ${COLOURS.join()})` }),
    el("div", { class: "ends" }, [0, 0.5, 1].map((share) => el("span", {}, `${format(Math.round(Math.expm1(share * Math.log1p(most))))}/s`))));
}

// The span that each row shows: the hottest with keys in it, or a hot region between two rows would be lost.
function spansOfRows(look, starts) {
  let at = 0;
  return starts.map((start, row) => {
    while (look.starts[at + 1] <= start) at++;
    let hottest = at;
    while (at + 1 < look.starts.length && (row + 1 === starts.length || look.starts[at + 1] < starts[row + 1])) {
      if (heat(look.spans[++at]) > heat(look.spans[hottest])) hottest = at;
    }
    return hottest;
  });
}

// Rows that show the same span share a rectangle.
function paint(canvas, looks, starts, most) {
  const context = canvas.getContext("2d");
  looks.forEach((look, x) => {
    const spans = spansOfRows(look, starts);
    for (let top = 0, bottom = 1; top < spans.length; top = bottom++) {
      while (spans[bottom] === spans[top]) bottom++;
      const value = heat(look.spans[spans[top]]);
      if (!value) continue;
      context.fillStyle = COLOURS[Math.round((SHADES * Math.log1p(value)) / Math.log1p(most))];
      context.fillRect(x, top, 1, bottom - top);
    }
  });
}
