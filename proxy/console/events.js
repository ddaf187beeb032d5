// Shows what has happened in the cluster: as a list, and as marks below charts.

import { titleOf } from "./actions.js";
import { address, choice, filter, link, minuteAround, paged, period, periodChoice } from "./address.js";
import { shareOf } from "./chart.js";
import { regionLink, storeLink } from "./insight.js";
import { part, query, values } from "./live.js";
import { el, section, styled, table, tag } from "./page.js";
import { clock, count, visible } from "./text.js";

// The most that placement returns.
const EVENTS_MAX = 1000;
// Events that would overlap in a lane share a mark.
const MARKS_MAX = 180;
const TEXTS_PER_MARK = 5;
const LANES = ["Leaders", "Regions", "Stores", "Other"];

/** @param {ClusterEvent} event */
function laneOf({ kind }) {
  if (kind === "ELECTION" || kind === "HANDOVER" || kind === "PLACEMENT_LEADER") return "Leaders";
  if (kind === "SPLIT" || kind === "MERGE" || kind === "MOVE" || kind === "OPERATOR_FAILED") return "Regions";
  return /^(STORE|PROXY)_/.test(kind) ? "Stores" : "Other";
}

/** The events of the chosen time. @param {string} [store_id] */
export const readEvents = (store_id) => query("Events", { period: period(), limit: EVENTS_MAX, store_id });

export function show() {
  const { store, lane } = address().query;
  const [answer, { stores = [] }] = values(readEvents(store), query("StoreList"));
  const events = (answer.events || []).filter((event) => !lane || laneOf(event) === lane);
  return [
    el("div", { class: "heading" }, el("h1", {}, "Events"), store && filter(titleOf(store, stores), "store"),
      choice("lane", [["", "All"], ...LANES.map((name) => [name, name])]), periodChoice()),
    lostEvents(answer),
    paged(events, (page) => eventTable(page, stores)),
    omission(answer),
  ];
}

/** Says if the period begins before the oldest event that placement has. @param {EventsResponse} answer */
export const lostEvents = ({ coverage = {} }) => Number(coverage.complete_from_ms) > Number(coverage.from_ms)
  && el("p", { class: "note" }, `Events before ${clock(coverage.complete_from_ms)} are unknown: placement keeps them only in memory, and was started then.`);

/** A section with the newest events of one kind, if there are any. @param {string} title @param {ClusterEvent["kind"]} kind @param {number} seconds */
export const recentEvents = (title, kind, seconds) => part(() => {
  // A limit drops the events of the most frequent kinds first.
  const [{ events = [] }, { stores = [] }] = values(query("Events", { period: { seconds }, limit: 200 }), query("StoreList"));
  const chosen = events.filter((event) => event.kind === kind);
  return chosen.length > 0 && section(title, paged(chosen, (page) => eventTable(page, stores), { name: "events", length: 5 }));
}, () => null);

/** @param {ClusterEvent[]} events @param {StoreState[]} stores */
export const eventTable = (events, stores) => table([
  ["Time", (event) => el("a", { href: link("slow", minuteAround(Number(event.at_ms))), title: "Slow requests at that time" }, clock(event.at_ms))],
  ["Event", (event) => tag(String(event.kind || "other").toLowerCase().replaceAll("_", " "), event.is_warning ? "warning" : "")],
  ["", (event) => visible(event.text), "wide"],
  ["Region", (event) => regionLink(event.region_id)],
  ["Store", (event) => storeLink(event.store_id, stores)],
], events, "No events are recorded for this period.", "cards");

/** Marks for a timeline. @param {import("./chart.js").Axis} axis @param {EventsResponse} answer */
export function lanes(axis, answer) {
  const events = (answer.events || []).filter((event) => Number(event.at_ms) >= axis.from);
  const rows = LANES.map((lane) => {
    const own = events.filter((event) => laneOf(event) === lane);
    return own.length > 0 && el("div", { class: "lane" }, el("span", {}, lane), marks(axis, own));
  });
  const caption = el("figcaption", {}, el("b", {}, "Events"), !events.length && el("span", { class: "soft" }, "none recorded"), omission(answer));
  return el("figure", { "data-key": "events" }, caption, rows);
}

/** @param {import("./chart.js").Axis} axis @param {ClusterEvent[]} events */
function marks(axis, events) {
  /** @type {ClusterEvent[][]} */
  const places = Array.from({ length: MARKS_MAX + 1 }, () => []);
  for (const event of events) places[Math.round(MARKS_MAX * shareOf(axis, Number(event.at_ms)))].push(event);
  return places.filter((near) => near.length).map((near) => {
    const ms = Number(near[0].at_ms);
    const texts = near.slice(0, TEXTS_PER_MARK).map((event) => `${clock(event.at_ms)} ${visible(event.text)}`);
    if (near.length > texts.length) texts.push(`and ${count(near.length - texts.length)} more`);
    const kind = near.some((event) => event.is_warning) && "warning";
    const mark = el("a", { class: kind, href: link("events", minuteAround(ms)), title: texts.join("\n"), tabindex: "-1" });
    return styled(mark, { left: `${100 * shareOf(axis, ms)}%` });
  });
}

/** @param {EventsResponse} answer */
function omission({ events = [], omitted }) {
  const until = events.at(-1)?.at_ms;
  return omitted > 0 && el("a", { href: link("events", { until, store: address().query.store }) }, `${count(omitted)} more before ${clock(until)}`);
}
