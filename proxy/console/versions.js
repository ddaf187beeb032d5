// Lists the versions of a key page by page, and shows one of them, or the difference between any two.

import { changed, isRevision } from "./address.js";
import { etcd } from "./api.js";
import { asText } from "./decode.js";
import { difference } from "./diff.js";
import { leaseLink } from "./leases.js";
import { part, reading, screenState, setScreenState } from "./live.js";
import { button, el, searchForm, section, table } from "./page.js";
import { count, fromBase64, size } from "./text.js";

// Each version costs a request.
const PAGE = 20;

/** @typedef {import("./edit.js").Version & {version: string}} Version */

/** @param {Version} kv The present version. @param {string} revision The page begins with the version at this revision. */
export function versions(kv, revision) {
  const find = (/** @type {string} */ text) => {
    const wanted = text.replace(/[,\s]/g, "");
    if (!isRevision(wanted)) throw new Error(`"${text}" is not a revision.`);
    return changed({ revision: wanted });
  };
  const isNewest = BigInt(revision) >= BigInt(kv.mod_revision);
  const { shown } = screenState();
  return [
    section("Versions",
      searchForm({ name: "revision", value: isNewest ? "" : revision, hint: "List the versions up to a revision" }, find,
        !isNewest && el("a", { href: changed({ revision: kv.mod_revision }) }, "Newest versions")),
      part(() => listing(reading(["versions", kv.key, revision], (signal) => readVersions(kv, revision, signal), "once").get()))),
    shown && el("div", { id: "compared" }, shown.cloneNode(true)),
  ];
}

/** @param {{found: Version[], isCompacted: boolean}} page */
function listing({ found, isCompacted }) {
  /** @type {Record<string, Version>} */
  const { selected } = screenState();
  const isSelected = (/** @type {Version} */ kv) => kv.mod_revision === selected?.mod_revision;
  const compare = (/** @type {Version[]} */ ...pair) => {
    const [before, after] = pair.sort((a, b) => Number(BigInt(a.mod_revision) - BigInt(b.mod_revision)));
    show(difference(before, after));
  };
  const actions = (/** @type {Version} */ kv) => {
    const before = found[found.indexOf(kv) + 1];
    return el("div", { class: "actions" },
      button("Show", () => show(section(`Revision ${count(kv.mod_revision)}`, el("pre", { tabindex: "0" }, asText(fromBase64(kv.value)).text)))),
      before && button("Diff", () => compare(before, kv)),
      button(isSelected(kv) ? "Deselect" : "Select", () => setScreenState({ selected: isSelected(kv) ? null : kv })),
      selected && !isSelected(kv) && button(`Diff with ${count(selected.mod_revision)}`, () => compare(selected, kv)));
  };
  return [
    table([
      ["Revision", (kv) => count(kv.mod_revision), "number"],
      ["Version", (kv) => count(kv.version), "number"],
      ["Size", (kv) => size(atob(kv.value || "").length), "number"],
      ["Lease", (kv) => kv.lease && leaseLink(kv.lease)],
      ["", actions, "wide"],
    ], found.slice(0, PAGE), isCompacted ? "This revision has been compacted." : "The key did not exist at this revision.", "cards"),
    found.length > 0 && el("p", { class: "note" }, "Diff compares a version with the one before it. To compare any two, select one of them. ",
      found.length > PAGE ? el("a", { href: changed({ revision: revisionBefore(found[PAGE - 1]) }) }, "Older versions")
        : isCompacted && "Older versions have been compacted."),
  ];
}

/** @param {Element} shown */
function show(shown) {
  setScreenState({ shown });
  document.getElementById("compared").scrollIntoView({ block: "nearest" });
}

/** @param {Version} kv */
const revisionBefore = (kv) => String(BigInt(kv.mod_revision) - 1n);

/** One version more than a page has, the newest first. @param {Version} kv @param {string} revision @param {AbortSignal} signal */
async function readVersions(kv, revision, signal) {
  // The present version outlasts a compaction of its revision.
  const found = BigInt(revision) >= BigInt(kv.mod_revision) ? [kv] : [];
  try {
    while (found.length <= PAGE && found.at(-1)?.version !== "1") {
      const { kvs = [] } = await etcd("kv/range", { key: kv.key, revision: found.length ? revisionBefore(found.at(-1)) : revision }, signal);
      if (!kvs.length) break;
      found.push(kvs[0]);
    }
    return { found, isCompacted: false };
  } catch (error) {
    if (!/compacted/.test(error.message)) throw error;
    return { found, isCompacted: true };
  }
}
