// Fetches and refreshes the data of all screens, knows its age, and draws what is missing or has failed.
//
// A screen is a function that draws elements from *readings*. A reading is a named request with its latest result.
//
// 1. The first use of a reading starts its request. Until the result arrives, `get` throws, and the enclosing `part` says "Loading".
// 2. Every result draws the screen again. `get` now returns the value, or throws the error, which the enclosing `part` explains.
// 3. Each reading repeats its request after a pause, whatever the user is doing.
// 4. A reading that the screen has not used in its last drawing is cancelled and forgotten.
//
// A value outlasts only a request that got no response. `freshness` then says that the screen is out of date.

import { NoResponse, Refusal, admin, etcd, probe } from "./api.js";
import { el } from "./page.js";
import { InvalidKey } from "./text.js";

const PAUSE_MS = 3000;
// After errors, the pause doubles up to this.
const PAUSE_MS_MAX = 12000;
// Every rejected request is audited. A change of rights ends the pause (`followRights`).
const FORBIDDEN_PAUSE_MS = 60000;
// A costly reading pauses this many times as long as it took, so an open console costs a large cluster no more than a small one.
const COSTLY_PAUSE_FACTOR = 10;
// A refresh that takes longer makes the screen out of date.
const REFRESH_MS_MAX = 6000;
// With the probe's timeout, a server that does not respond is noticed within 7 s.
const PROBE_PAUSE_MS = 1500;
const TICK_MS = 250;
// Results that arrive together are drawn together.
const DRAW_DELAY_MS = 20;

/** @typedef {"steady" | "costly" | "once"} Pace A result that is read `once` must never change, or be shown with its own time. */

class Pending extends Error {}

/** @template Value */
class Reading {
  /** @type {{value?: Value, error?: Error} | null} */
  result = null;
  /** @type {AbortController | null} Of the request in flight. */
  request = null;
  // When the request for `result` was sent, when the next one is due, and when `result` is out of date.
  readAt = 0;
  dueAt = 0;
  staleAt = Infinity;
  tookMs = 0;
  failures = 0;
  progress = "";
  isUsed = true;

  /** @param {(signal: AbortSignal, report: (progress: string) => void) => Promise<Value>} load @param {Pace} pace */
  constructor(load, pace) {
    this.load = load;
    this.pace = pace;
  }

  /** @returns {Value} */
  get() {
    if (!this.result) throw new Pending(this.progress);
    if (this.result.error) throw this.result.error;
    return this.result.value;
  }

  /** The value, if there is one. For details of a screen that shows this reading's errors elsewhere, or is right without it. */
  peek() {
    return this.result?.value;
  }

  async start() {
    this.request?.abort();
    const request = this.request = new AbortController();
    const sentAt = Date.now();
    const report = (/** @type {string} */ progress) => {
      this.progress = progress;
      if (!this.result) drawSoon();
    };
    /** @type {{value?: Value, error?: Error}} */
    const result = await this.load(request.signal, report).then((value) => ({ value }), (error) => ({ error }));
    if (request.signal.aborted) return;
    this.request = null;
    this.failures = result.error ? this.failures + 1 : 0;
    const tookMs = this.pace === "costly" ? Date.now() - sentAt : 0;
    this.dueAt = Date.now() + this.pauseMs(result.error, tookMs);
    this.tookMs = tookMs;
    if (result.error instanceof NoResponse && this.result) return;
    Object.assign(this, { result, readAt: sentAt, staleAt: this.dueAt + REFRESH_MS_MAX + 2 * tookMs });
    drawSoon();
  }

  /** @param {Error | undefined} error @param {number} tookMs */
  pauseMs(error, tookMs) {
    if (error instanceof Refusal && error.isForbidden) return FORBIDDEN_PAUSE_MS;
    if (error) return Math.min(PAUSE_MS_MAX, PAUSE_MS * 2 ** (this.failures - 1));
    // One slow response is no reason for a long pause.
    return this.pace === "once" ? Infinity : Math.max(PAUSE_MS, COSTLY_PAUSE_FACTOR * Math.min(tookMs, this.tookMs));
  }
}

/** @type {Map<string, Reading<any>>} */
const readings = new Map();
let state = {};
let draw = () => {};
let drawTimer = 0;
let isResponding = true;

/**
 * @template Value @param {unknown[]} name Everything on which the result depends.
 * @param {(signal: AbortSignal, report: (progress: string) => void) => Promise<Value>} load @param {Pace} [pace] @returns {Reading<Value>}
 */
export function reading(name, load, pace = "steady") {
  const key = JSON.stringify(name);
  if (!readings.has(key)) {
    readings.set(key, new Reading(load, pace));
    readings.get(key).start();
  }
  return Object.assign(readings.get(key), { isUsed: true });
}

/** A reading of the admin API. @template {keyof Admin} Method @param {Method} method @param {Admin[Method]["request"]} [body] */
export const query = (method, body = {}) => reading([method, body], (signal) => admin(method, body, signal));

/** A reading of etcd's API. @param {string} path @param {object} [body] @param {Pace} [pace] */
export const etcdQuery = (path, body = {}, pace) => reading([path, body], (signal) => etcd(path, body, signal), pace);

/**
 * The values of readings whose requests run side by side.
 * @template {Reading<any>[]} All @param {All} all @returns {{[At in keyof All]: ReturnType<All[At]["get"]>}}
 */
export const values = (...all) => /** @type {any} */ (all.map((one) => one.get()));

/**
 * Draws a part of a screen, or says why it is missing.
 * @param {() => unknown} drawPart @param {() => unknown} [forbidden] Draws it for a user without the rights.
 */
export function part(drawPart, forbidden) {
  try {
    return el("div", {}, drawPart());
  } catch (error) {
    if (error instanceof Pending) return el("div", {}, el("p", { class: "soft" }, `Loading ... ${error.message}`));
    return error.isForbidden && forbidden ? part(forbidden) : el("div", {}, el("p", { class: "problem" }, explain(error)));
  }
}

/** @param {Error} error */
function explain(error) {
  if (error instanceof InvalidKey) return error.message;
  if (!(error instanceof Refusal)) {
    // A fault in the console itself is logged with its position.
    if (!(error instanceof NoResponse)) console.error(error);
    return `Not available: ${error.message}`;
  }
  if (error.isForbidden) return ["This screen is for administrators. ", el("a", { href: "#/keys" }, "Keys"), " shows what your roles allow."];
  if (!error.isUnavailable) return `Not available: ${error.message}`;
  const cause = error.isFromPlacement ? "placement has no leader, or this server cannot reach it"
    : "the cluster has not answered in time. It may lack a quorum, or still be counting a large key range";
  return [el("span", { title: error.message }, `Not available: ${cause}. `), el("a", { href: "#/" }, "Health"), " shows what is wrong."];
}

/** Choices of the user that last while the screen is about the same data, and the login is the same. @returns {Record<string, any>} */
export const screenState = () => state;

/** Changes some of those choices, and draws the screen. @param {object} choices */
export function setScreenState(choices) {
  Object.assign(state, choices);
  redraw();
}

export function resetScreenState() {
  state = {};
}

/** Draws the screen from the present results. */
export function redraw() {
  clearTimeout(drawTimer);
  drawTimer = 0;
  for (const one of readings.values()) one.isUsed = false;
  draw();
  forget((one) => !one.isUsed);
}

function drawSoon() {
  drawTimer ||= setTimeout(redraw, DRAW_DELAY_MS);
}

/** Cancels readings, and drops their results. @param {(one: Reading<any>) => boolean} [isChosen] */
export function forget(isChosen = () => true) {
  for (const [key, one] of readings) {
    if (!isChosen(one)) continue;
    one.request?.abort();
    readings.delete(key);
  }
}

/** Repeats the requests now, because their results may have changed. */
export function refresh() {
  for (const one of readings.values()) {
    if (one.pace !== "once" || one.result?.error) one.start();
  }
}

/** `readAt` is the time of the oldest value on the screen, or `undefined` if there is none. */
export function freshness() {
  const shown = [...readings.values()].filter((one) => one.pace !== "once" && one.result && !one.result.error);
  const readAt = shown.length ? Math.min(...shown.map((one) => one.readAt)) : undefined;
  return { isResponding, readAt, isStale: !isResponding || shown.some((one) => one.staleAt < Date.now()) };
}

/** Keeps the screen current for as long as the page is open. @param {() => void} drawScreen @param {() => void} drawFreshness */
export async function run(drawScreen, drawFreshness) {
  draw = () => {
    drawScreen();
    drawFreshness();
  };
  const tick = () => {
    if (document.hidden) return;
    for (const one of readings.values()) {
      if (isResponding && !one.request && one.dueAt <= Date.now()) one.start();
    }
    drawFreshness();
  };
  setInterval(tick, TICK_MS);
  document.addEventListener("visibilitychange", tick);
  redraw();
  for (;;) {
    await new Promise((proceed) => setTimeout(proceed, PROBE_PAUSE_MS));
    if (document.hidden) continue;
    const wasResponding = isResponding;
    isResponding = await probe();
    if (isResponding && !wasResponding) refresh();
  }
}
