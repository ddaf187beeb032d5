//! The results as text: each row with the counts that explain it, and a summary of all parts.

use std::collections::BTreeMap;

use super::{Figure, Measured, Part, Row};
use crate::scale::usage::{COUNTERS, SEGMENTS};

const ROLES: [&str; 3] = ["store", "proxy", "placement"];

/// The lines of a row, under a heading unless it continues the part of the `previous` one.
pub fn row(row: &Row, previous: Option<&Row>) -> String {
    let mut lines = Vec::new();
    if previous.is_none_or(|previous| previous.part != row.part) {
        let names = ["ops/s", "p50 ms", "p99 ms"].into_iter().chain(ROLES).chain(counts());
        lines.push(format!("\n{}: µs of CPU by role, and counts, for one operation", row.part.name()));
        lines.push(line("stores", "load", names.map(str::to_owned)));
    }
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
    lines.extend(row.measured.iter().flat_map(|measured| load(&stores, measured)));
    lines.join("\n")
}

/// One line for each figure, with the median of all rounds for each number of stores.
pub fn summary(rows: &[Row]) -> String {
    let all = || rows.iter().flat_map(|row| row.figures.iter().map(move |figure| (row, figure)));
    let mut seen: Vec<(Part, &str)> = Vec::new();
    let mut lines = vec![format!("{:<11}{:<44}{:<14}result", "part", "figure", "stores")];
    for (Row { part, .. }, Figure { name, is_relative, .. }) in all() {
        if seen.contains(&(*part, name.as_str())) {
            continue;
        }
        seen.push((*part, name.as_str()));
        let mut rounds: BTreeMap<usize, Vec<f64>> = BTreeMap::new();
        for (row, figure) in all().filter(|(row, figure)| row.part == *part && figure.name == *name) {
            rounds.entry(row.stores).or_default().push(figure.value);
        }
        let stores = list(rounds.keys().map(usize::to_string));
        let values: Vec<f64> = rounds.into_values().map(median).collect();
        let mut result = list(values.iter().copied().map(number));
        if *is_relative {
            result = format!("{result} ({} times)", list(values.iter().map(|value| number(value / values[0]))));
        }
        lines.push(format!("{:<11}{name:<44}{stores:<14}{result}", part.name()));
    }
    lines.join("\n")
}

fn load(stores: &str, measured: &Measured) -> Vec<String> {
    let Measured { report, usage, .. } = measured;
    let clients = [report.operations_per_second, report.latency.p50_us / 1e3, report.latency.p99_us / 1e3];
    let values = clients.into_iter().map(|value| (report.operations > 0).then_some(value));
    let values = values.chain(ROLES.map(|role| Some(measured.micros(usage.cores(role)))));
    let values = values.chain(counts().map(|count| measured.each(count)));
    let threads = usage.busiest_threads.iter().map(|(role, (name, percent))| format!("{role} {percent:.1} % ({name})"));
    let mut causes = format!("{:10}{:.2} cores; busiest threads: {}", "", usage.cores(""), list(threads));
    if !usage.throttled_percent.is_empty() {
        causes = format!("{causes}; throttled {} %", span(usage.throttled_percent.values().copied()));
    }
    let cells = values.map(|value| value.map_or_else(|| "-".to_owned(), number));
    let mut lines = vec![line(stores, &report.workload, cells), causes];
    if measured.lost() > 0 {
        lines.push(format!("{:10}{} operations failed or got no answer: {:?}", "", measured.lost(), report.errors));
    }
    lines
}

fn counts() -> impl Iterator<Item = &'static str> {
    COUNTERS.into_iter().map(|(name, ..)| name).chain([SEGMENTS])
}

fn line(stores: &str, load: &str, cells: impl Iterator<Item = String>) -> String {
    cells.fold(format!("{stores:>6}  {load:<14}"), |line, cell| format!("{line}{cell:>10}"))
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

/// With about three digits.
fn number(value: f64) -> String {
    let decimals = if value.fract() == 0.0 { 0 } else { usize::from(value < 100.0) + usize::from(value < 10.0) };
    format!("{value:.decimals$}")
}

/// The lowest and the highest value.
fn span(values: impl Iterator<Item = f64>) -> String {
    let (low, high) = values.fold((f64::INFINITY, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
    format!("{low:.0}..{high:.0}")
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::balance::Rebalanced;

    #[test]
    fn the_summary_has_the_medians_of_the_rounds_that_were_finished() {
        let rows = [(3, 100.0), (6, 170.0), (3, 900.0), (6, 190.0), (3, 90.0)].map(|(stores, puts)| {
            let mut row = Row::new(Part::Spreading, stores, Rebalanced::default());
            row.add_relative("puts", puts);
            row.add_absolute("p99", 12.34);
            row
        });
        assert_eq!(
            summary(&rows).split_whitespace().skip(4).collect::<Vec<_>>().join(" "),
            "spreading puts 3, 6 100, 180 (1, 1.80 times) spreading p99 3, 6 12.3, 12.3"
        );
    }
}
