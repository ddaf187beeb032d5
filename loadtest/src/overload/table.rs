//! The results under overload, as Markdown.

use std::fmt::Write;

use super::{OverloadReport, OverloadTrial};
use crate::compare::median;
use crate::histogram::LatencySummary;
use crate::markdown::table_header;

const TITLES: &str = "system | load | deadline | offered/s | sent/s | served/s | goodput | refused/s | timed out/s | failed/s \
                      | p50 ms | p99 ms | leader changes | light client: lost | p99 ms | lease";

/// A line for each closed loop and each cell, and then the notes.
pub fn markdown(report: &OverloadReport) -> String {
    let versions: Vec<_> = report.sides.iter().map(|side| side.version.as_str()).collect();
    let mut text = format!("Floods of {} at three servers on one core: {}\n\n", report.requests, versions.join(", "));
    _ = writeln!(text, "{}", table_header(1, TITLES));
    let mut notes = String::new();
    for side in &report.sides {
        let cells = side.cells.iter();
        let cells =
            cells.map(|(cell, trials)| (format!("{}x", cell.load), format!("{} s", cell.deadline_seconds), trials));
        for (load, deadline, trials) in [("closed".to_owned(), "–".to_owned(), &side.closed)].into_iter().chain(cells)
        {
            _ = writeln!(text, "| {} | {load} | {deadline} | {} |", side.name, figures(trials).join(" | "));
            for (round, trial) in (1..).zip(trials) {
                for note in &trial.notes {
                    _ = writeln!(notes, "- {}, {load}, {deadline}, round {round}: {note}", side.name);
                }
            }
        }
    }
    text + "\nLeader changes and the light client's losses are sums of the rounds; the other figures are medians.\n"
        + &notes
}

/// The median of a figure over the rounds.
pub(super) fn median_of(trials: &[OverloadTrial], figure: impl Fn(&OverloadTrial) -> f64) -> f64 {
    median(trials.iter().map(figure).collect())
}

fn figures(trials: &[OverloadTrial]) -> [String; 13] {
    let rate = |figure: fn(&OverloadTrial) -> f64| format!("{:.0}", median_of(trials, figure));
    let sum = |figure: fn(&OverloadTrial) -> u64| trials.iter().map(figure).sum::<u64>();
    let leader_changes: Option<u64> = trials.iter().map(|trial| trial.leader_changes).sum();
    [
        rate(|trial| trial.offered),
        rate(|trial| trial.sent),
        rate(|trial| trial.served),
        rate(OverloadTrial::goodput_percent) + " %",
        rate(|trial| trial.refused),
        rate(|trial| trial.timed_out),
        rate(|trial| trial.failed),
        millis(trials.iter().map(|trial| trial.latency), |latency| latency.p50_us),
        millis(trials.iter().map(|trial| trial.latency), |latency| latency.p99_us),
        leader_changes.map_or_else(|| "?".to_owned(), |changes| changes.to_string()),
        format!("{} of {}", sum(|trial| trial.light.lost()), sum(|trial| trial.light.due)),
        millis(trials.iter().map(|trial| trial.light_latency), |latency| latency.p99_us),
        match sum(|trial| u64::from(!trial.lease_lived)) {
            0 => "lived".to_owned(),
            expired => format!("expired in {expired} of {}", trials.len()),
        },
    ]
}

/// The median over the rounds in which anything was served.
fn millis(rounds: impl Iterator<Item = LatencySummary>, micros: fn(LatencySummary) -> f64) -> String {
    let micros = median(rounds.filter(|latency| latency.count > 0).map(micros).collect());
    if micros.is_nan() { "–".to_owned() } else { format!("{:.0}", micros / 1e3) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overload::{OverloadCell, SystemResults};
    use crate::runner::flood::FloodCounts;

    #[test]
    fn one_bad_round_shows_in_the_sums_and_the_notes_but_not_in_the_medians() {
        let good = OverloadTrial {
            borne: 1_000.0,
            offered: 2_000.0,
            sent: 1_990.0,
            served: 900.0,
            refused: 1_090.0,
            timed_out: 10.0,
            latency: LatencySummary { count: 1, p50_us: 20e3, p99_us: 300e3, ..LatencySummary::default() },
            leader_changes: Some(0),
            light: FloodCounts { due: 200, ..FloodCounts::default() },
            lease_lived: true,
            ..OverloadTrial::default()
        };
        let light = FloodCounts { due: 200, refused: 3, timed_out: 4, ..FloodCounts::default() };
        let bad = OverloadTrial {
            borne: 500.0,
            leader_changes: Some(2),
            light,
            notes: vec!["why".into()],
            ..OverloadTrial::default()
        };
        let cells = vec![(OverloadCell { load: 2.0, deadline_seconds: 0.5 }, vec![good.clone(), bad, good.clone()])];
        let side = SystemResults { name: "braid".into(), version: "1".into(), closed: vec![good], cells };
        let text = markdown(&OverloadReport { requests: "puts", sides: vec![side] });
        let line = "| braid | 2x | 0.5 s | 2000 | 1990 | 900 | 90 % | 1090 | 10 | 0 | 20 | 300 | 2 | 7 of 600 | – | expired in 1 of 3 |";
        assert!(text.contains(line) && text.contains("- braid, 2x, 0.5 s, round 2: why"), "{text}");
        assert!(table_header(1, TITLES).lines().all(|head| head.matches('|').count() == line.matches('|').count()));
    }
}
