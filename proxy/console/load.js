// Shows who causes the load: the busiest clients, users, prefixes, keys and watches; or all about one client, key or prefix.

import { address, folderLink, link, paged, period, periodChoice, valueLink } from "./address.js";
import { HIDDEN, clientLink, clientName, gaps, prefixLink, prefixTitle, suspectList } from "./insight.js";
import { part, query, values } from "./live.js";
import { bar, el, facts, keyLabel, section, table } from "./page.js";
import { limitSection } from "./quotas.js";
import { REQUESTS_MAX, slowTable } from "./slow.js";
import { clock, comparable, fromBase64, keyBytes, keyText, percent, rangeText, rate, size, visible } from "./text.js";

const PERIODS = [["", "30 s"], ["300", "5 min"], ["900", "15 min"], ["3600", "1 h"]];
const ROWS = 10;
const FIGURES = ["cost", "requests", "writes", "conflicts", "keys", "bytes"];

/** @param {LoadSource} source */
const keyOf = ({ name }) => keyText(fromBase64(name));
/** @param {LoadSource} source */
const nameOf = ({ name }) => new TextDecoder().decode(fromBase64(name));
/** @param {LoadResponse} answer @param {string} [sum] */
const perSecond = ({ coverage }, sum) => (1000 * Number(sum || 0)) / Math.max(1, Number(coverage.until_ms) - Number(coverage.from_ms));
/** @param {LoadResponse} answer @param {LoadSource} source */
const loadPercent = ({ sources }, { cost }) => (100 * Number(cost || 0)) / Number(sources?.total?.cost || 1);

export function show() {
  const { client, user, key, prefix } = address().query;
  if (client || key || prefix) return showOne({ client, user, key, prefix });
  const answer = query("Load", { period: period() }).get();
  return [heading("Load by source"), gaps(answer), figures(answer, answer.sources?.total), lists(answer, answer.sources || {}),
    el("p", { class: "note" }, "Estimated from a sample. A row is a lower bound, and the row (others) has the rest. Shares are weighted by cost, so a large range read counts more than a get. "
      + "The console's own requests are excluded."),
    limitSection()];
}

/** @param {{client?: string, user?: string, key?: string, prefix?: string}} subject A client with its user, a key, or a prefix. */
function showOne({ client, user, key, prefix }) {
  // The role braid-monitor may read only the load.
  const [calls, slow, listing] = [query("Calls", { period: { seconds: 10 } }), query("SlowRequests", { period: period(), limit: REQUESTS_MAX }), query("StoreList")];
  const answer = query("Load", { period: period() }).get();
  const wanted = comparable(keyBytes(key || prefix || ""));
  const { clients = [], client_prefixes = [], prefixes = [], keys = [], watches = [] } = answer.sources || {};
  const isAbout = (/** @type {{client?: string, user?: string, key?: string}} */ one) => {
    if (client) return one.client === client && (one.user || "") === (user || "");
    return key ? atob(one.key || "") === wanted : atob(one.key || "").startsWith(wanted);
  };
  const source = client ? sumOf(clients.filter(isAbout)) : (key ? keys : prefixes).find((one) => atob(one.name || "") === wanted);
  const keysLink = key ? valueLink(key) : prefix && folderLink(wanted === "\0" ? "" : prefix);
  return [
    heading(client ? "Client " : key ? "Key " : "Prefix ", keyLabel(client ? clientName({ client, user }) : prefixTitle(keyText(keyBytes(key || prefix))))),
    suspectList((calls.peek()?.suspects || []).filter(isAbout), listing.peek()?.stores || []),
    gaps(answer),
    source ? figures(answer, source) : el("p", {}, "Not among the top sources of load in this period."),
    el("div", { class: "row links" }, keysLink && el("a", { href: keysLink }, key ? "Show value" : "Show keys"),
      el("a", { href: link("load", chosenTime()) }, "All sources of load")),
    client ? [lists(answer, { prefixes: client_prefixes.filter(isAbout) }), mainTargets(keys.filter(isAbout), watches.filter(isAbout))]
      : clientsOf(answer, wanted, Boolean(key)),
    part(() => {
      const [{ requests = [], omitted }, { stores = [] }] = values(slow, listing);
      return section(period().seconds ? "Slow requests" : "Slow requests in the last hour",
        omitted > 0 && el("p", { class: "note" }, `Only the cluster's slow requests since ${clock(requests.at(-1).unix_ms)} were searched.`),
        paged(requests.filter(isAbout), (page) => slowTable(page, stores), { length: ROWS }));
    }, () => null),
  ];
}

/** Users whose names are hidden look like one client. @param {LoadSource[]} sources @returns {LoadSource | undefined} */
const sumOf = (sources) => sources[0] && { ...sources[0], ...Object.fromEntries(FIGURES
  .map((field) => [field, String(sources.reduce((sum, source) => sum + Number(source[field] || 0), 0))])) };

/** The figures of keys and watches are those of all clients, so a client's page only names them. @param {LoadSource[]} keys @param {LoadSource[]} watches */
const mainTargets = (keys, watches) => [
  keys.length > 0 && section("Written keys of which it is the typical client", paged(keys, (page) => table([["", keyLink, "wide"]], page), { name: "keys", length: ROWS })),
  watches.length > 0 && section("Watches of which it is the typical client", paged(watches, (page) => table([["", watchLabel, "wide"]], page), { name: "watches", length: ROWS })),
];

/** Each client's share of a prefix, or of the prefix that a key counts under. @param {LoadResponse} answer @param {string} wanted @param {boolean} isKey */
function clientsOf(answer, wanted, isKey) {
  const above = (answer.sources?.client_prefixes || []).filter(({ name }) => name && (isKey ? wanted.startsWith(atob(name)) : wanted === atob(name)));
  const [longest] = [...above].sort((a, b) => atob(b.name).length - atob(a.name).length);
  return longest && [lists(answer, { clients: above.filter(({ name }) => name === longest.name) }),
    el("p", { class: "note" }, "The busiest clients, each with its own requests for all keys under ", prefixLink(longest.name, chosenTime()), ".")];
}

/** @param {LoadSource} source */
const keyLink = (source) => (source.hidden ? HIDDEN : keyLabel(keyOf(source), link("load", { key: keyOf(source), ...chosenTime() })));

/** @param {LoadSource} source */
const watchLabel = (source) => (source.hidden ? HIDDEN : keyLabel(rangeText(source.name, source.range_end)));

/** @param {...unknown} title */
const heading = (...title) => el("div", { class: "heading" }, el("h1", {}, title), periodChoice(PERIODS));

function chosenTime() {
  const { seconds, until } = address().query;
  return { seconds, until };
}

/** @param {LoadResponse} answer @param {LoadSource} source */
const figures = (answer, source = {}) => facts([
  source.name && ["of total load", percent(loadPercent(answer, source))],
  ["requests per second", rate(perSecond(answer, source.requests))],
  ["writes per second", rate(perSecond(answer, source.writes))],
  ["conflicts per second", rate(perSecond(answer, source.conflicts))],
  ["keys per second", rate(perSecond(answer, source.keys))],
  ["per second", size(perSecond(answer, source.bytes))],
].filter(Boolean));

/** A table for each list that is not empty. @param {LoadResponse} answer @param {LoadSources} sources */
function lists(answer, { clients, users, prefixes, keys, watches, total, watch_total }) {
  /** @type {[string, string, LoadSource[], (source: LoadSource) => unknown, LoadSource?][]} */
  const kinds = [
    ["Clients", "clients", clients, (source) => clientLink(source, chosenTime()), total],
    ["Users", "users", users, (source) => visible(nameOf(source)), total],
    ["Prefixes", "prefixes", prefixes, (source) => prefixLink(source.name, chosenTime()), total],
    ["Written keys", "keys", keys, keyLink],
    ["Watches", "watches", watches, watchLabel, watch_total],
  ];
  return kinds.map(([title, name, rows = [], label, sum]) => rows.length > 0 && section(title, paged(rows, (page) => table([
    ["", (source) => (rows.includes(source) ? label(source) : "(others)") || (source.hidden ? HIDDEN : "(none)"), "wide name"],
    ["Share", (source) => [bar(loadPercent(answer, source), 100), percent(loadPercent(answer, source))]],
    [rows === watches ? "Responses/s" : "Requests/s", (source) => rate(perSecond(answer, source.requests)), "number"],
    ["Conflicts/s", (source) => source.conflicts && rate(perSecond(answer, source.conflicts)), "number"],
    [rows === watches ? "Events/s" : "Keys/s", (source) => source.keys && rate(perSecond(answer, source.keys)), "number"],
    ["Bytes/s", (source) => size(perSecond(answer, source.bytes)), "number"],
    ["Typical request", (source) => [source.method, " ", rows !== clients && !address().query.client && clientLink(source, chosenTime())], "name"],
  ], [...page, ...others(sum, page)], "", "cards"), { name, length: ROWS })));
}

/** A row for the part of `sum` that is in none of the rows, if there is any. @param {LoadSource | undefined} sum @param {LoadSource[]} rows @returns {LoadSource[]} */
function others(sum, rows) {
  const rest = (/** @type {string} */ field) => Math.max(0, rows.reduce((left, row) => left - Number(row[field] || 0), Number(sum?.[field] || 0)));
  return rest("cost") > 0 ? [Object.fromEntries(FIGURES.filter(rest).map((field) => [field, String(rest(field))]))] : [];
}
