// The last hour of the cluster's calls: latency, requests, errors and refusals, above the events of the same time.

import { address, changed, filter, periodChoice } from "./address.js";
import { axisOf, stepsOf, timeline } from "./chart.js";
import { lanes } from "./events.js";
import { clientLink, gaps, prefixLink } from "./insight.js";
import { el, section, table, tag } from "./page.js";
import { count, duration, rate } from "./text.js";

// A kind keeps its colour, whichever others have requests.
const KINDS = ["range", "put", "txn", "delete", "lease", "watch", "lock", "other"];

/** @param {CallsResponse} calls @param {EventsResponse} events */
export function callCharts(calls, events) {
  const { kind } = address().query;
  const { series = [], coverage } = calls;
  const [all = {}, ...kinds] = series;
  const step = Number(calls.step_ms);
  const firstStep = (all.requests || []).findIndex((requests) => Number(requests) > 0);
  const firstCall = firstStep < 0 ? Infinity : Number(coverage.from_ms) + firstStep * step;
  const axis = axisOf(coverage, step, Math.min(firstCall, Number(events.events?.at(-1)?.at_ms || Infinity)));
  const chosen = kind ? series.find((one) => one.kind === kind) || { kind } : all;
  const rates = (/** @type {string[]} */ counts = []) => counts.slice(-stepsOf(axis)).map((value) => (1000 * Number(value)) / step);
  const times = (/** @type {number[]} */ micros = []) => micros.slice(-stepsOf(axis)).map((value) => value || null);
  return el("section", {},
    el("div", { class: "heading" }, el("h2", {}, "Requests"), kind && filter(kind, "kind"), periodChoice()),
    timeline(axis, [
      { title: "Latency", format: duration, logarithmic: true,
        lines: [{ name: "p50", values: times(chosen.p50_micros) }, { name: "p99", values: times(chosen.p99_micros) }] },
      { title: "Requests/s", format: rate,
        lines: (kind ? [chosen] : kinds).map((one) => ({ name: one.kind, values: rates(one.requests), colour: colourOf(one.kind) })) },
      { title: "Failures/s", format: rate, low: true, lines: [
        { name: "errors", values: rates(chosen.errors), colour: "bad" }, { name: "rejected", values: rates(chosen.refused), colour: "soft" }] },
    ], lanes(axis, events)),
    el("p", { class: "note" }, "Click a chart to see the slow requests of that minute, or a request type to filter the charts."),
    gaps({ coverage }),
    table([
      ["Type", (one) => el("a", { href: changed({ kind: one === all ? null : one.kind }) }, one.kind)],
      ["Requests", ({ total }) => count(total?.requests), "number"],
      ["Errors", ({ total }) => (total?.errors ? tag(count(total.errors), "error") : "0"), "number"],
      ["Rejected", ({ total }) => (total?.refused ? tag(count(total.refused), "warning") : "0"), "number"],
      ["p50", ({ total }) => duration(total?.p50_micros), "number minor"],
      ["p99", ({ total }) => duration(total?.p99_micros), "number"],
    ], kinds.length ? series : [], "No requests are recorded for this period."),
    chosen.failures && section("Failures by reason", table([
      ["Failed", (failure) => count(failure.calls), "number"],
      ["Code", (failure) => tag(failure.code, failure.is_mistake ? "warning" : "error")],
      ["Reason", (failure) => failure.reason, "wide"],
      ["Top client", (failure) => clientLink(failure)],
      ["Prefix", (failure) => prefixLink(failure.prefix)],
    ], chosen.failures, "", "cards")));
}

/** @param {string} kind */
const colourOf = (kind) => (KINDS.includes(kind) ? `series-${KINDS.indexOf(kind)}` : "soft");
