//! A comparison by [alternating bursts](crate::runner::bursts), with a confidence interval.
//!
//! Two clusters of the same build differ slightly for as long as they run. So every round has a new pair of clusters, which makes the
//! rounds independent samples. The sides take turns in being started, loaded and called first.

use std::path::Path;

use anyhow::Context;
use serde::Serialize;

use super::{CompareOptions, CompareReport, CompareRow, RowOutcome, plan, run_on_pair, server_cpu, summarize};
use crate::cluster::ProcessCluster;
use crate::report::RunReport;
use crate::runner::{self, RunPlan};

/// The geometric mean of ratios, with its 95 % confidence interval.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct ConfidenceInterval {
    pub mean: f64,
    pub low: f64,
    pub high: f64,
}

impl ConfidenceInterval {
    /// `None` for fewer than two ratios.
    fn of(ratios: impl IntoIterator<Item = f64>) -> Option<Self> {
        let logs: Vec<f64> = ratios.into_iter().map(f64::ln).collect();
        let count = logs.len() as f64;
        // Student's t. Beyond the table, the formula is right to 0.2 %.
        let t = [12.706, 4.303, 3.182, 2.776, 2.571].get(logs.len().checked_sub(2)?).copied();
        let t = t.unwrap_or(1.96 + 2.4 / (count - 2.08));
        let mean = logs.iter().sum::<f64>() / count;
        let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (count - 1.0);
        let margin = t * (variance / count).sqrt();
        Some(Self { mean: mean.exp(), low: (mean - margin).exp(), high: (mean + margin).exp() })
    }
}

/// Measures all rounds. The footprints in the report are those of the first pair.
pub(super) fn run(options: &CompareOptions, dir: &Path, mut tell: impl FnMut(&str)) -> anyhow::Result<CompareReport> {
    let mut pairs = Vec::new();
    for round in 1..=options.rounds {
        let mut one = CompareOptions { rounds: 1, seed: options.seed.wrapping_add(round as u64), ..options.clone() };
        let shift = (round - 1) % 2;
        one.names.rotate_left(shift);
        one.binaries.rotate_left(shift);
        one.setups.rotate_left(shift);
        let home = tempfile::tempdir_in(dir)?;
        let mut pair = run_on_pair(&one, home.path(), |step| tell(&format!("{round}/{} {step}", options.rounds)))?;
        pair.rows.iter_mut().for_each(|row| row.rounds[0].rotate_left(shift));
        pairs.push(pair);
    }
    let rows = options.rows.iter().enumerate().map(|(number, &row)| {
        let rounds: Vec<_> = pairs.iter().map(|pair| pair.rows[number].rounds[0].clone()).collect();
        let server_cpu_interval = ConfidenceInterval::of(rounds.iter().map(|[a, b]| server_cpu(a) / server_cpu(b)));
        RowOutcome { server_cpu_interval, ..summarize(row, rounds) }
    });
    Ok(CompareReport { rows: rows.collect(), ..pairs.first().context("there must be at least one round")?.clone() })
}

/// Measures one row on a pair of clusters.
pub(super) fn measure(
    options: &CompareOptions,
    row: CompareRow,
    clusters: &[ProcessCluster],
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<[RunReport; 2]> {
    let workload = row.burst_workload()?;
    let plans = [0, 1].map(|side| RunPlan { workload, ..plan(options, row, 0, &clusters[side]) });
    let reports = runner::bursts::run(&plans).with_context(|| row.to_string())?;
    let ([a, b], [x, y]) = (&options.names, reports.each_ref().map(server_cpu));
    tell(&format!("{row}: {a} {x:.1}, {b} {y:.1} µs of server CPU/op"));
    Ok(reports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_is_students_for_the_logarithms() {
        for (count, t) in [(2, 12.706), (4, 3.182), (8, 2.365), (30, 2.045)] {
            let ConfidenceInterval { mean, low, high } = ConfidenceInterval::of([1.0, 4.0].repeat(count / 2)).unwrap();
            let margin = t / (count as f64 - 1.0).sqrt();
            for (got, want) in [(mean, 1.0), (low, 1.0 - margin), (high, 1.0 + margin)] {
                assert!((got.log2() - want).abs() < 0.002, "{count} ratios: {got}");
            }
        }
        assert_eq!(ConfidenceInterval::of([1.0]), None);
    }
}
