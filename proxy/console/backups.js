// Shows how current the cluster's backups are and, on a standby, how far it lags behind its source.

import { Refusal } from "./api.js";
import { recentEvents } from "./events.js";
import { query } from "./live.js";
import { el, facts, findingLine, section, table, tag } from "./page.js";
import { ago, count, visible } from "./text.js";

const FINDINGS = /^(backup|standby|restore|history_held|hold_ended)/;

export function show() {
  const events = recentEvents("Events of the last hour", "BACKUP", 3600);
  const { backups = [], standby, members = [], findings = [], notices = [] } = query("Health").get();
  // Any member reports the health, but only the leader adds the backups.
  if (!members.some((member) => member.leads)) throw new Refusal("placement has no leader", 14, true);
  const rows = backups.flatMap((destination) => (destination.commands || [null]).map((command) => ({ ...destination, command })));
  return [
    el("h1", {}, "Backups"),
    [...findings, ...notices].filter((one) => FINDINGS.test(one.kind)).map(findingLine),
    standby && section("Standby", facts([
      ["lag", standby.lag_seconds === undefined ? "first load" : ago(standby.lag_seconds)],
      ["revision", count(standby.revision)],
      ["source cluster", standby.source_cluster ? BigInt(standby.source_cluster).toString(16).padStart(16, "0") : "not known yet"],
    ])),
    section("Destinations", table([
      ["Destination", (row) => el("span", { class: "key" }, visible(row.name)), "wide"],
      ["Schedule", ({ command }) => schedule(command)],
      ["Saved up to", ({ command }) => command && (command.behind_seconds === undefined ? "nothing yet" : `${ago(command.behind_seconds)} ago`)],
      // Gate::Since0_8: a placement leader of 0.7.0 does not say when a backup is due.
      ["Next due", ({ command }) => (command?.is_late ? "overdue" : command?.due_in_seconds && `within ${ago(command.due_in_seconds)}`)],
      ["State", ({ command }) => command && state(command), "state"],
      ["History held", (row) => (row.hold_seconds_left ? `from revision ${count(row.held_revision)}, for ${ago(row.hold_seconds_left)}` : "no"), "state"],
    ], rows, "The cluster expects no backups.", "cards"),
    el("p", { class: "note" }, "The cluster watches the backups of ", el("code", {}, "braid backup follow"), " and ",
      el("code", {}, "braid backup create --next-within"), ". To see what a destination contains, run ", el("code", {}, "braid backup list"), ".")),
    events,
  ];
}

/** @param {BackupCommand | null} command */
function schedule(command) {
  if (!command) return "none";
  return command.is_scheduled ? `create, due within ${ago(command.interval_seconds)}` : "follow, continuous";
}

/** The finding above the table has the error. @param {BackupCommand} command */
function state({ failure, is_late, behind_seconds }) {
  if (failure || is_late) return [failure && tag("last run failed", "error"), " ", is_late && tag("late", "error")];
  return behind_seconds === undefined ? tag("first backup pending", "warning") : tag("on time", "good");
}
