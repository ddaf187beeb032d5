// Sends the console's requests, all of them to the proxy that served the page. No request waits for ever.

import { session } from "./session.js";

// A browser opens six connections to a host. One is left for the user's action, and one for `probe`, which must not wait behind slow requests.
const READS_MAX = 4;
// The server gives up sooner, so these end only requests whose connection was dropped silently.
const READ_TIMEOUT_MS = 20000;
const CHANGE_TIMEOUT_MS = 45000;
const PROBE_TIMEOUT_MS = 5000;

/** The server has rejected a request. `code` is gRPC's. */
export class Refusal extends Error {
  /** @param {string} message @param {number} code */
  constructor(message, code, isFromPlacement = false) {
    super(message);
    this.code = code;
    this.isFromPlacement = isFromPlacement;
  }
  // The user is not logged in, or no longer. A JWT also ends with every change of users or roles.
  get wantsUser() {
    return this.code === 16 || /user name is empty|invalid auth token|revision of auth store is old/.test(this.message);
  }
  // The user is logged in, but lacks the rights.
  get isForbidden() {
    return this.code === 7;
  }
  // A leader or a quorum is missing, or the request has reached its time limit.
  get isUnavailable() {
    return this.code === 14 || this.code === 4;
  }
}

/** No response has arrived, so the request may or may not have been executed. */
export class NoResponse extends Error {
  constructor() {
    super(`${location.host} is not responding.`);
  }
}

/** @type {Set<AbortController>} */
const inFlight = new Set();
let responses = 0;
let reads = 0;
/** @type {(() => void)[]} */
const waitingReads = [];

/** A response and its text. @param {string} path @param {RequestInit} options @param {number} timeoutMs */
async function send(path, options, timeoutMs) {
  const abort = new AbortController();
  const signal = AbortSignal.any([abort.signal, AbortSignal.timeout(timeoutMs), options.signal].filter(Boolean));
  inFlight.add(abort);
  try {
    const response = await fetch(path, { ...options, signal, cache: "no-store" });
    const text = await response.text();
    responses++;
    return { response, text };
  } catch {
    throw new NoResponse();
  } finally {
    inFlight.delete(abort);
  }
}

/** Sends a request that changes nothing, when a connection is free. @param {string} path @param {RequestInit} options */
export async function read(path, options) {
  if (reads < READS_MAX) reads++;
  else await new Promise((proceed) => waitingReads.push(() => proceed(undefined)));
  try {
    return await send(path, options, READ_TIMEOUT_MS);
  } finally {
    if (waitingReads.length) waitingReads.shift()();
    else reads--;
  }
}

/** Whether the server responds. After a silence, all requests in flight fail, so that later ones get new connections. */
export async function probe() {
  const before = responses;
  try {
    // A reverse proxy responds with such an error in the server's place.
    return (await send("icon.svg", {}, PROBE_TIMEOUT_MS)).response.status < 502;
  } catch {
    if (responses === before) inFlight.forEach((abort) => abort.abort());
    return responses > before;
  }
}

/** Whether a request that failed like this may have been executed. @param {Error} error */
export const isUncertain = (error) => error instanceof NoResponse || (error instanceof Refusal && error.isUnavailable);

/** @param {string} path @param {object} body @param {AbortSignal} [signal] Given for a screen's reads, and absent for a user's actions. */
async function post(path, body, signal, isLogin = false) {
  // The second header keeps the request out of the load statistics.
  const headers = { "content-type": "application/json", "grpc-metadata-braid-console": "true" };
  // Without a leader, administrators then get a token for questions about health.
  if (isLogin) headers["grpc-metadata-braid-diagnosis"] = "true";
  const { name, token } = session;
  if (token) headers.authorization = token;
  const options = { method: "POST", headers, body: JSON.stringify(body), signal };
  const { response, text } = await (signal ? read(path, options) : send(path, options, CHANGE_TIMEOUT_MS));
  let answer;
  try {
    answer = JSON.parse(text);
  } catch {
    if (response.status >= 502) throw new NoResponse();
    throw new Refusal(response.status === 404
      ? "This proxy does not serve JSON (--enable-grpc-gateway=false), which the console needs."
      : `Cannot parse the response: ${text.slice(0, 200)}`, 2);
  }
  if (response.ok) return answer;
  const refusal = new Refusal(answer.message || answer.error || response.statusText, answer.code, !path.startsWith("/v3/"));
  if (isLogin || !refusal.wantsUser) throw refusal;
  if (session.token === token) session.end();
  // An action is repeated after the login, but never in the name of another user.
  if (signal || await session.nextUser() !== name) throw refusal;
  return post(path, body);
}

/** etcd's API: `etcd("kv/range", { key })`. @param {string} path @param {object} body @param {AbortSignal} [signal] */
export const etcd = (path, body, signal) => post(`/v3/${path}`, body, signal);

/**
 * The admin API: `admin("StoreList", {})`. Throws the reason if a change is refused. `.ci/console-types.py` makes the types from the .proto files.
 * @template {keyof Admin} Method @param {Method} method @param {Admin[Method]["request"]} body @param {AbortSignal} [signal]
 * @returns {Promise<Admin[Method]["response"]>}
 */
export async function admin(method, body, signal) {
  const answer = await post(`/console/api/${method}`, body, signal);
  if (answer.failed) throw new Refusal(answer.failed, 9);
  // An empty answer would look as if nothing had happened.
  if (answer.coverage && answer.coverage.from_ms === answer.coverage.until_ms) throw new Refusal("Only the last hour is retained.", 11);
  return answer;
}

/** @param {string} name @param {string} password */
export async function logIn(name, password) {
  try {
    session.begin(name, (await post("/v3/auth/authenticate", { name, password }, undefined, true)).token);
  } catch (error) {
    if (!/authentication is not enabled/.test(error.message)) throw error;
    session.begin("", "");
  }
}
