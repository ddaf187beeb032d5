// The quotas of prefixes, fullest first, for the Prefixes screen.

import { paged } from "./address.js";
import { admin } from "./api.js";
import { bar, el, section, table, tag } from "./page.js";
import { fromBase64, keyText, size } from "./text.js";

const STATES = { OK: ["ok", "good"], NEARLY_FULL: ["nearly full", "warning"], BLOCKED: ["blocked", "error"] };

/** A place that is filled if there are quotas, and the user may see them. */
export function quotaSection() {
  const place = el("div");
  admin("QuotaList").then((answer) => answer.quotas && place.replaceChildren(listing(answer)),
    (error) => error.isForbidden || place.replaceChildren(el("p", { class: "soft" }, `Quotas are not available: ${error.message}`)));
  return place;
}

/** @param {Quota} quota */
const share = ({ used_bytes, limit_bytes }) => (limit_bytes ? Number(used_bytes || 0) / Number(limit_bytes) : 1);

/** @param {QuotaListResponse} answer */
const listing = ({ quotas }) => section("Quotas",
  paged([...quotas].sort((a, b) => share(b) - share(a)), (page) => table([
    ["Prefix", (quota) => el("span", { class: "key" }, keyText(fromBase64(quota.prefix))), "wide"],
    ["Used", (quota) => size(quota.used_bytes), "number"],
    ["Limit", (quota) => size(quota.limit_bytes), "number"],
    ["", (quota) => bar(share(quota), 1, quota.state === "BLOCKED" ? "error" : "")],
    ["State", (quota) => tag(STATES[quota.state]?.[0] || "not measured yet", STATES[quota.state]?.[1])],
  ], page), { name: "quotas", length: 10 }));
