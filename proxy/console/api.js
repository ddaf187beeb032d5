// Requests of the pages. They only go to this proxy.

import { ask, el, say } from "./page.js";

// About two minutes.
const TRIES = 16;

export class Refusal extends Error {
  constructor(message, code) {
    super(message);
    this.code = code;
  }
  // The user is not logged in, or no longer.
  get wantsUser() {
    return this.code === 16 || /user name is empty|invalid auth token/.test(this.message);
  }
  // The request has reached its time limit.
  get isLate() {
    return /request timed out/.test(this.message);
  }
  // The user is logged in, but lacks the rights.
  get isForbidden() {
    return this.code === 7;
  }
}

export const user = {
  get name() { return sessionStorage.getItem("user"); },
  get token() { return sessionStorage.getItem("token"); },
  set(name, token) {
    sessionStorage.setItem("user", name);
    sessionStorage.setItem("token", token);
    dispatchEvent(new Event("user"));
  },
  forget() {
    sessionStorage.clear();
    dispatchEvent(new Event("user"));
  },
};

// A response and its text. The connection may also fail in the middle.
export async function get(path, options) {
  try {
    const response = await fetch(path, options);
    return { response, text: await response.text() };
  } catch {
    throw new Refusal("Cannot connect to the proxy. Check that it is running and reachable.", 14);
  }
}

// If a login is needed, asks for it and then repeats the request, so that nothing typed into a dialog is lost.
async function post(path, body, isLogin = false) {
  // The second header keeps the request out of the load statistics.
  const headers = { "content-type": "application/json", "grpc-metadata-braid-console": "true" };
  // Without a leader, administrators then get a token for questions about health.
  if (isLogin) headers["grpc-metadata-braid-diagnosis"] = "true";
  const token = user.token;
  if (token) headers.authorization = token;
  const { response, text } = await get(path, { method: "POST", headers, body: JSON.stringify(body) });
  let answer;
  try {
    answer = JSON.parse(text);
  } catch {
    throw new Refusal(response.status === 404
      ? "This proxy does not serve JSON (--enable-grpc-gateway=false), which the console needs."
      : `Cannot parse the response: ${text.slice(0, 200)}`, 2);
  }
  if (response.ok) return answer;
  const refusal = new Refusal(answer.message || answer.error || response.statusText, answer.code);
  if (!isLogin && refusal.wantsUser && (user.token !== token || await logIn())) return post(path, body);
  throw refusal;
}

// etcd's API: `etcd("kv/range", { key })`.
export const etcd = (path, body = {}) => post(`/v3/${path}`, body);

// Keys, with the number of all keys in the range. Regions count their keys on the first request, millions in seconds. If that exceeds the
// time limit, the request is repeated while the page is shown, but not for ever: without a quorum the error is the same.
export async function range(body, isShown) {
  for (let tries = 1; ; tries++) {
    try {
      const answer = await etcd("kv/range", body);
      if (tries > 1) say("");
      return answer;
    } catch (error) {
      if (!error.isLate || !isShown() || tries === TRIES) throw error;
      say("No response yet, retrying. The first count of a large key range can be slow.");
    }
  }
}

/**
 * The admin API: `admin("StoreList")`. Throws the reason if a change is refused. `.ci/console-types.py` makes the types from the .proto files.
 * @template {keyof Admin} Method @param {Method} method @param {Admin[Method]["request"]} [body] @returns {Promise<Admin[Method]["response"]>}
 */
export async function admin(method, body) {
  const answer = await post(`/console/api/${method}`, body || {});
  if (answer.failed) throw new Refusal(answer.failed, 9);
  // An empty answer would look as if nothing had happened.
  if (answer.coverage && answer.coverage.from_ms === answer.coverage.until_ms) throw new Refusal("Only the last hour is retained.", 11);
  return answer;
}

// Whether the user has logged in. All requests that wait for it share one dialog.
let asked = null;
function logIn() {
  asked ??= askUser().finally(() => { asked = null; });
  return asked;
}

async function askUser() {
  user.forget();
  await ask("Log in", "This cluster requires a login, as with etcdctl --user.", [
    ["User", el("input", { name: "name", autocomplete: "username", required: true })],
    ["Password", el("input", { name: "password", type: "password", autocomplete: "current-password" })],
  ], "Log in", async ({ name, password }) => {
    const { token } = await post("/v3/auth/authenticate", { name, password }, true);
    user.set(name, token);
  });
  return Boolean(user.token);
}

// The user's rights: `null` means everything. Otherwise ranges of keys, each with `reads` and `writes`.
export async function rights() {
  if (!user.name) return null;
  const { roles = [] } = await etcd("auth/user/get", { name: user.name });
  if (roles.includes("root")) return null;
  const known = await Promise.all(roles.map((role) => etcd("auth/role/get", { role })));
  return known.flatMap(({ perm = [] }) => perm).map((permission) => ({
    key: permission.key || "",
    end: permission.range_end || "",
    reads: permission.permType !== "WRITE",
    writes: permission.permType === "WRITE" || permission.permType === "READWRITE",
  }));
}
