// The quotas of prefixes, fullest first, for the Prefixes screen; and the limits on users' requests, for the Load screen.

import { link, paged } from "./address.js";
import { part, query } from "./live.js";
import { bar, el, keyLabel, section, table, tag } from "./page.js";
import { comparable, fromBase64, keyText, size, visible } from "./text.js";

const STATES = { OK: ["ok", "good"], NEARLY_FULL: ["nearly full", "warning"], BLOCKED: ["blocked", "error"] };

/** The quotas above and below a prefix. Empty unless there are some, and the user may see them. @param {Uint8Array} prefix */
export const quotaSection = (prefix) => part(() => {
  const [wanted, nameOf] = [comparable(prefix), (/** @type {Quota} */ quota) => atob(quota.prefix || "")];
  const quotas = (query("QuotaList").get().quotas || []).filter((quota) => wanted.startsWith(nameOf(quota)) || nameOf(quota).startsWith(wanted));
  const blocking = quotas.find((quota) => quota.state === "BLOCKED" && wanted.startsWith(nameOf(quota)));
  return [
    blocking && el("p", { class: "problem" }, "Puts are rejected here, because ", keyLabel(keyText(fromBase64(blocking.prefix))), " has reached its quota."),
    quotas.length > 0 && listing(quotas),
  ];
}, () => null);

/** @param {Quota} quota */
const share = ({ used_bytes, limit_bytes }) => (limit_bytes ? Number(used_bytes || 0) / Number(limit_bytes) : 1);

/** @param {Quota[]} quotas */
const listing = (quotas) => section("Quotas",
  paged([...quotas].sort((a, b) => share(b) - share(a)), (page) => table([
    ["Prefix", ({ prefix }) => keyLabel(keyText(fromBase64(prefix)), link("growth", {}, keyText(fromBase64(prefix)))), "wide"],
    ["Name in metrics", (quota) => quota.id, "name"],
    ["On disk", (quota) => size(quota.used_bytes), "number"],
    ["Of that, history", (quota) => size(quota.history_bytes || 0), "number"],
    ["Limit", (quota) => size(quota.limit_bytes), "number"],
    ["State", (quota) => [bar(share(quota), 1, quota.state === "BLOCKED" ? "error" : ""),
      tag(STATES[quota.state]?.[0] || "not measured yet", STATES[quota.state]?.[1])]],
  ], page, "", "cards"), { name: "quotas", length: 10 }));

/** Empty unless there are limits, and the user may see them. */
export const limitSection = () => part(() => {
  const { request_limits = [] } = query("QuotaList").get();
  return request_limits.length > 0 && section("Request limits", paged(request_limits, (page) => table([
    ["User", (limit) => visible(limit.user), "wide name"],
    ["Requests in progress at each proxy", (limit) => String(limit.requests), "number"],
    ["State", (limit) => tag(limit.inactive || "active", limit.inactive ? "warning" : "good")],
  ], page, "", "cards"), { name: "limits", length: 10 }));
}, () => null);
