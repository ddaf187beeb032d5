// The quotas of prefixes, fullest first, for the Prefixes screen.

import { link, paged } from "./address.js";
import { part, query } from "./live.js";
import { bar, keyLabel, section, table, tag } from "./page.js";
import { fromBase64, keyText, size } from "./text.js";

const STATES = { OK: ["ok", "good"], NEARLY_FULL: ["nearly full", "warning"], BLOCKED: ["blocked", "error"] };

/** Empty unless there are quotas, and the user may see them. */
export const quotaSection = () => part(() => {
  const { quotas } = query("QuotaList").get();
  return quotas && listing(quotas);
}, () => null);

/** @param {Quota} quota */
const share = ({ used_bytes, limit_bytes }) => (limit_bytes ? Number(used_bytes || 0) / Number(limit_bytes) : 1);

/** @param {Quota[]} quotas */
const listing = (quotas) => section("Quotas",
  paged([...quotas].sort((a, b) => share(b) - share(a)), (page) => table([
    ["Prefix", ({ prefix }) => keyLabel(keyText(fromBase64(prefix)), link("growth", {}, keyText(fromBase64(prefix)))), "wide"],
    ["On disk", (quota) => size(quota.used_bytes), "number"],
    ["Of that, history", (quota) => size(quota.history_bytes || 0), "number"],
    ["Limit", (quota) => size(quota.limit_bytes), "number"],
    ["State", (quota) => [bar(share(quota), 1, quota.state === "BLOCKED" ? "error" : ""),
      tag(STATES[quota.state]?.[0] || "not measured yet", STATES[quota.state]?.[1])]],
  ], page, "", "cards"), { name: "quotas", length: 10 }));
