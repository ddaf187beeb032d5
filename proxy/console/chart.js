// Charts over one time axis, with one cursor. Lines are SVG that stretches and labels are HTML, so no width needs drawing again.

import { link, minuteAround } from "./address.js";
import { el, styled } from "./page.js";
import { patch } from "./patch.js";
import { clock } from "./text.js";

/** @typedef {{from: number, until: number, step: number}} Axis In milliseconds since 1970. */
/** @typedef {{name: string, values: (number | null)[], colour?: string}} Line One value for each step; `null` is a gap. */
/** @typedef {{title: string, lines: Line[], format: (value: number) => string, logarithmic?: boolean, low?: boolean}} Chart */

const MINUTE_MS = 60000;
const AXIS_MS_MIN = 5 * MINUTE_MS;
const TIME_LABELS_MAX = 6;

/** The pointer's place on the axis, from 0 to 1. It outlasts a refresh. @type {number | null} */
let pointer = null;
addEventListener("hashchange", () => { pointer = null; });

/**
 * The axis for an answer. It leaves out the time before `first`, or a young cluster would have empty charts.
 * @param {Coverage} coverage @param {number} step @param {number} first @returns {Axis}
 */
export function axisOf(coverage, step, first) {
  const [from, until] = [Number(coverage.from_ms), Number(coverage.until_ms)];
  const emptySteps = Math.max(0, Math.floor((Math.min(first, until - AXIS_MS_MIN) - from) / step));
  return { from: from + emptySteps * step, until, step };
}

/** @param {Axis} axis */
export const stepsOf = ({ from, until, step }) => Math.max(1, Math.round((until - from) / step));

/** Where a time is on the axis, from 0 to 1. @param {Axis} axis @param {number} ms */
export const shareOf = ({ from, until }, ms) => Math.min(1, (ms - from) / (until - from));

/**
 * Charts above each other. A click opens the slow requests of that minute.
 * @param {Axis} axis @param {Chart[]} charts @param {Element} [lanes] Shown below them, on the same axis.
 */
export function timeline(axis, charts, lanes) {
  const at = Math.min(stepsOf(axis) - 1, Math.floor((pointer ?? 1) * stepsOf(axis)));
  const shareAt = (/** @type {any} */ event) => {
    const box = event.currentTarget.closest(".timeline").querySelector(".times").getBoundingClientRect();
    return Math.min(1, Math.max(0, (event.clientX - box.left) / box.width));
  };
  const point = (/** @type {Event} */ event, /** @type {number | null} */ share) => {
    pointer = share;
    patch(event.currentTarget, timeline(axis, charts, lanes));
  };
  const onclick = (/** @type {Event} */ event) => {
    location.hash = link("slow", minuteAround(axis.from + shareAt(event) * (axis.until - axis.from)));
  };
  const whole = el("div", { class: "timeline", onpointermove: (event) => point(event, shareAt(event)), onpointerleave: (event) => point(event, null) },
    charts.map((chart) => figure(chart, at, clock(axis.from + (at + 1) * axis.step), onclick)),
    lanes?.cloneNode(true), el("div", { class: "times" }, timeLabels(axis)));
  whole.style.setProperty("--cursor", `${(100 * (at + 0.5)) / stepsOf(axis)}%`);
  return whole;
}

/** @param {Chart} chart @param {number} step The one whose values the legend shows. @param {string} time Its time. @param {(event: Event) => void} onclick */
function figure({ title, lines, format, logarithmic, low }, step, time, onclick) {
  const positive = lines.flatMap((line) => line.values).filter((value) => value > 0);
  const { ticks, height } = logarithmic && positive.length ? logarithmicScale(positive) : linearScale(positive, low);
  const colours = lines.map((line, at) => `var(--${line.colour || `series-${at}`})`);
  const picture = svg("svg", { viewBox: `0 0 ${lines[0]?.values.length || 1} 100`, preserveAspectRatio: "none", role: "img", "aria-label": title });
  picture.append(...lines.map((line, at) => styled(svg("path", { d: outline(line.values, height) }), { stroke: colours[at] })));
  const plot = el("div", { class: low ? "plot low" : "plot", onclick },
    ticks.map((tick) => styled(el("div", { class: "tick" }, el("span", {}, tick ? format(tick) : "0")), { bottom: `${100 * height(tick)}%` })), picture);
  const legend = lines.map(({ name, values }, at) => swatch(colours[at], `${name} ${values[step] == null ? "–" : format(values[step])}`));
  return el("figure", {}, el("figcaption", {}, el("b", {}, title), el("span", { class: "legend" }, legend), el("time", {}, time)), plot);
}

/** An entry of a legend. @param {string} colour @param {string} text */
export const swatch = (colour, text) => el("span", { class: "swatch" }, styled(el("i"), { background: colour }), text);

/** @param {number[]} values @param {boolean} isLow */
function linearScale(values, isLow) {
  const most = Math.max(1, ...values);
  const power = 10 ** Math.floor(Math.log10(most));
  const top = power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= most);
  return { ticks: isLow ? [0, top] : [0, top / 2, top], height: (/** @type {number} */ value) => value / top };
}

/** For durations: on a linear scale, one timeout would flatten the rest of the hour. @param {number[]} values */
function logarithmicScale(values) {
  const bottom = Math.floor(Math.log10(Math.min(...values)));
  const decades = Math.max(1, Math.ceil(Math.log10(Math.max(...values))) - bottom);
  const ticks = Array.from({ length: decades + 1 }, (_, decade) => 10 ** (bottom + decade));
  return { ticks, height: (/** @type {number} */ value) => Math.max(0, Math.log10(value) - bottom) / decades };
}

/** A value between two gaps becomes a short dash. @param {Line["values"]} values @param {(value: number) => number} height */
function outline(values, height) {
  return values.map((value, at) => {
    if (value == null) return "";
    const y = (100 - 100 * height(value)).toFixed(1);
    return `${values[at - 1] == null ? `M${at} ${y}` : ""}L${at + 0.5} ${y}${values[at + 1] == null ? "h.5" : ""}`;
  }).join("");
}

/** @param {Axis} axis */
function timeLabels(axis) {
  const apart = MINUTE_MS * ([1, 2, 5].find((minutes) => minutes * MINUTE_MS * TIME_LABELS_MAX >= axis.until - axis.from) || 10);
  const labels = [];
  for (let ms = Math.ceil(axis.from / apart) * apart; ms < axis.until; ms += apart) {
    labels.push(styled(el("span", {}, clock(ms).slice(0, 5)), { left: `${100 * shareOf(axis, ms)}%` }));
  }
  return labels;
}

/** @param {string} name @param {Record<string, string>} attributes */
function svg(name, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}
