//! The results as text: each row with the counts that explain it, and a summary of all parts.

use std::collections::BTreeMap;

use super::scaling::meter;
use super::{GrowthRow, LoadResult, ModelConditions};
use crate::compare::median;
use crate::histogram::LatencySummary;
use crate::markdown::table_header;
use crate::scale::dilation::{CORES, SYNC};

/// The lines of a row, under a heading unless it continues the part of the `previous` one.
pub fn row(row: &GrowthRow, previous: Option<&GrowthRow>) -> String {
    if let Some(model) = &row.model {
        let heading = previous.is_none_or(|previous| previous.part != row.part).then(|| format!("\n{}", model_label()));
        return heading.into_iter().chain(dilated(row, model)).collect::<Vec<_>>().join("\n");
    }
    let mut lines = vec![format!("\n{}: {}", row.part.name(), row.label())];
    lines.extend(row.figures.iter().map(|figure| format!("{:>14}  {}", number(figure.value), figure.name)));
    let (stores, moved) = (row.stores.to_string(), &row.rebalanced);
    if !moved.replicas.is_empty() {
        let each = |counts: &BTreeMap<u64, u32>| span(counts.values().map(|&count| f64::from(count)));
        lines.push(format!(
            "{stores:>6}  {} regions after {:.0} s, {} operators and {} MiB moved; a store has {} and leads {}",
            moved.leaders.values().sum::<u32>(),
            moved.seconds,
            moved.operators,
            moved.bytes_moved >> 20,
            each(&moved.replicas),
            each(&moved.leaders)
        ));
    }
    lines.extend(row.notes.iter().map(|note| format!("{stores:>6}  {note}")));
    lines.join("\n")
}

/// A table in Markdown for each part. A cell has the median of the rounds, and their range if they differ.
pub fn summary(rows: &[GrowthRow]) -> String {
    let mut lines = Vec::new();
    for part in distinct(rows.iter().map(|row| row.part)) {
        let rows: Vec<&GrowthRow> = rows.iter().filter(|row| row.part == part).collect();
        let labels = labels(&rows);
        if part.is_dilated() {
            lines.extend([String::new(), model_label()]);
        }
        lines.extend([String::new(), table_header(1, &format!("{} | {}", part.name(), labels.join(" | ")))]);
        let figures = rows.iter().flat_map(|row| &row.figures);
        for (name, is_relative) in distinct(figures.map(|figure| (&figure.name, figure.is_relative))) {
            let rounds = |label: &String| -> Vec<f64> {
                let figures = rows.iter().filter(|row| row.label() == *label).flat_map(|row| &row.figures);
                figures.filter(|figure| figure.name == *name).map(|figure| figure.value).collect()
            };
            let base = is_relative.then(|| median(rounds(&labels[0])));
            let cells = labels.iter().map(|label| cell(rounds(label), base.filter(|_| *label != labels[0])));
            lines.push(format!("| {name} | {} |", cells.collect::<Vec<_>>().join(" | ")));
        }
        let invalid = rows.iter().filter_map(|row| {
            let (why, load) = (row.model.as_ref()?.invalid.as_ref()?, &row.measured.first()?.report.workload);
            Some(format!("\nINVALID: a round of {load}s on {}, because {why}", row.label()))
        });
        lines.extend(invalid);
    }
    lines.join("\n")
}

fn model_label() -> String {
    format!(
        "A MODEL, by time dilation: each process has {CORES} cores, a sync takes {SYNC:?}, and the network has no delay. \
         Times are on the servers' clocks."
    )
}

/// A round under time dilation: what the clients saw, then what an operation cost each role.
fn dilated(row: &GrowthRow, model: &ModelConditions) -> Vec<String> {
    let stores = row.stores;
    let Some(measured @ LoadResult { report, usage, .. }) = row.measured.first() else {
        let figures = row.figures.iter().map(|figure| format!("{} {}", number(figure.value), figure.name));
        return vec![format!("{stores:>6} stores: {}", list(figures))];
    };
    let rate = |name: &str, latency: &LatencySummary| {
        let [rate, p50, p99] =
            [latency.count as f64 / report.seconds, latency.p50_us / 1e3, latency.p99_us / 1e3].map(number);
        format!("{rate} {name}s per second, p50 {p50} ms, p99 {p99} ms")
    };
    let mut lines = vec![format!(
        "{stores:>6} stores: {}; {} done, {} failed; dilation {}, {:.2} real cores",
        rate(&report.workload, &report.latency),
        report.operations,
        measured.lost(),
        model.dilation,
        model.real_cores
    )];
    let mut details: Vec<_> =
        report.kinds.values().map(|events| format!("all watches: {}", rate("event", events))).collect();
    for counts in &meter::ROLES {
        let each = |count: Option<&str>| number(count.and_then(|count| measured.each(count)).unwrap_or(0.0));
        let (thread, percent) = usage.busiest_threads.get(counts.role).cloned().unwrap_or_default();
        details.push(format!(
            "{:<9} {:>6} µs, {:>5} socket writes, {:>5} syncs; busiest process {:.1} cores, thread {percent:.0} % ({thread})",
            counts.role,
            number(measured.micros(usage.cores(counts.role))),
            each(Some(counts.socket_writes)),
            each(counts.syncs),
            usage.busiest_cores(counts.role)
        ));
    }
    details.extend(report.errors.iter().map(|(text, count)| format!("{count} failed: {text}")));
    details.extend(model.invalid.iter().map(|why| format!("INVALID: {why}")));
    lines.extend(details.into_iter().map(|detail| format!("{:15}{detail}", "")));
    lines
}

/// The labels of these rows, each once.
fn labels(rows: &[&GrowthRow]) -> Vec<String> {
    distinct(rows.iter().map(|row| row.label()))
}

/// In the order in which they first occur.
fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

fn cell(rounds: Vec<f64>, base: Option<f64>) -> String {
    let [low, high] = [f64::min, f64::max].map(|pick| number(rounds.iter().copied().fold(f64::NAN, pick)));
    let (range, median) = ((low != high).then(|| format!(" ({low}..{high})")), median(rounds));
    let times = base.map(|base| format!(", {} times", number(median / base)));
    format!("{}{}{}", number(median), range.unwrap_or_default(), times.unwrap_or_default())
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

/// With about three digits.
fn number(value: f64) -> String {
    if !value.is_finite() {
        return if value.is_nan() { "-" } else { "never" }.to_owned();
    }
    let decimals = [100.0, 10.0, 0.1].into_iter().filter(|limit| value < *limit && value.fract() != 0.0).count();
    format!("{value:.decimals$}")
}

/// The lowest and the highest value.
fn span(values: impl Iterator<Item = f64>) -> String {
    let (low, high) = values.fold((f64::INFINITY, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
    format!("{low:.0}..{high:.0}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::RunReport;
    use crate::scale::balance::RebalanceReport;
    use crate::scale::growth::GrowthPart;
    use crate::scale::usage::ClusterActivity;

    #[test]
    fn the_summary_has_the_medians_and_ranges_of_the_rounds_that_were_finished() {
        let rows = [(3, 100.0), (6, 170.0), (3, 900.0), (6, 190.0), (3, 90.0)].map(|(stores, puts)| {
            let mut row = GrowthRow::new(GrowthPart::Joining, stores, RebalanceReport::default());
            row.add_relative("puts", puts);
            row.add_absolute("seconds", if puts > 500.0 { f64::INFINITY } else { 12.34 });
            row
        });
        assert_eq!(
            summary(&rows),
            "\n| joining | 3 stores | 6 stores |\n|---|--:|--:|\n\
             | puts | 100 (90..900) | 180 (170..190), 1.80 times |\n\
             | seconds | 12.3 (12.3..never) | 12.3 |"
        );
    }

    #[test]
    fn dilated_results_are_labelled_as_a_model_and_invalid_rounds_are_named() {
        let report = RunReport { workload: "get".to_owned(), ..RunReport::default() };
        let measured = LoadResult { report, operations: 1.0, usage: ClusterActivity::default() };
        let round = GrowthRow {
            measured: vec![measured],
            model: Some(ModelConditions { dilation: 30, real_cores: 2.0, invalid: Some("no core was free".into()) }),
            ..GrowthRow::new(GrowthPart::Scaling, 3, RebalanceReport::default())
        };
        for text in [row(&round, None), summary(&[round])] {
            assert!(["A MODEL", "INVALID", "no core was free"].iter().all(|want| text.contains(want)), "{text}");
        }
    }
}
