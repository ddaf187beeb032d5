//! What clients notice while stores join: one `join_trial` at a share of what the first stores bear. A put counts in the second in which it
//! ends.

use anyhow::ensure;
use tempfile::TempDir;

use super::join_trial::{self, JoinTrial};
use super::{FIRST_STORES, GrowthBench, GrowthPart, GrowthRow, generate};
use crate::cluster::ProcessCluster;
use crate::runner::{self, flood::FloodCounts};
use crate::workload::Workload;

const CLIENTS_PER_STORE: usize = 128;
/// Goodput is averaged over this many seconds.
const WINDOW_SECONDS: usize = 10;
/// The machine is full before any store is near its own limit, so nothing would move.
const SPREAD_EARLY: [(&str, &str); 1] = [("spread-percent", "10")];

pub(super) async fn run(bench: GrowthBench<'_>, mut row: GrowthRow) -> anyhow::Result<GrowthRow> {
    let (_folder, mut cluster) = start(bench, row.part, row.stores).await?;
    cluster.admin().await?.set(&SPREAD_EARLY).await?;
    let trial = join_trial::run(&mut cluster, bench.plan, &mut row).await?;
    add_figures(&mut row, &trial);
    Ok(row)
}

/// Puts per second of the first stores, in a closed loop on a new cluster.
pub(super) async fn capacity(bench: GrowthBench<'_>, part: GrowthPart) -> anyhow::Result<f64> {
    let plan = bench.plan;
    let (_folder, cluster) = start(bench, part, FIRST_STORES).await?;
    let load = plan.load(&cluster, Workload::Put, FIRST_STORES * plan.clients_per_store.unwrap_or(CLIENTS_PER_STORE));
    let capacity = generate(runner::RunPlan { warmup: plan.warmup, ..load }).await?.operations_per_second;
    ensure!(capacity > 0.0, "the stores served no put: raise --seconds");
    Ok(capacity)
}

/// The first stores of a cluster that will have `stores`.
async fn start(bench: GrowthBench<'_>, part: GrowthPart, stores: usize) -> anyhow::Result<(TempDir, ProcessCluster)> {
    let plan = bench.plan;
    let (folder, cluster) = bench.start(plan.setup(FIRST_STORES, plan.regions(part, stores))).await?;
    plan.fill(&cluster).await?;
    Ok((folder, cluster))
}

fn add_figures(row: &mut GrowthRow, trial: &JoinTrial) {
    let (before, during) = (&trial.seconds[trial.before.clone()], &trial.seconds[trial.during.start..]);
    let sum = |seconds: &[FloodCounts], count: fn(&FloodCounts) -> u64| seconds.iter().map(count).sum::<u64>() as f64;
    let ended = |seconds: &[FloodCounts]| sum(seconds, |counts| counts.served + counts.lost());
    let percent =
        |seconds: &[FloodCounts], count: fn(&FloodCounts) -> u64| 100.0 * sum(seconds, count) / ended(seconds).max(1.0);
    let (end, window) = (trial.during.end, WINDOW_SECONDS.min(trial.during.len()));
    let windows = (trial.during.start..=end - window).map(|start| trial.goodput(start..start + window));
    let (goodput, lowest) = (trial.goodput(trial.before.clone()), windows.fold(f64::NAN, f64::min));
    for (name, value) in [
        ("puts per second that three stores bear", row.cap.bears.round()),
        ("before: goodput, puts per second", goodput),
        ("before: puts that time out, %", percent(before, |counts| counts.timed_out)),
        ("before: puts that are refused, %", percent(before, |counts| counts.refused)),
        ("puts since the new stores were started", ended(during)),
        ("puts that time out, %", percent(during, |counts| counts.timed_out)),
        ("puts that are refused, %", percent(during, |counts| counts.refused)),
        ("puts that time out, are refused or fail, %", percent(during, FloodCounts::lost)),
        ("lowest goodput over 10 s, % of that before", 100.0 * lowest / goodput),
        ("seconds until a new store relieves an old one", trial.relieved_seconds.round()),
        ("seconds until balanced", trial.balanced_seconds.round()),
        ("moves, with splits and transfers", row.rebalanced.operators as f64),
        ("changes of leader", trial.leader_changes as f64),
        ("afterwards: goodput, puts per second", trial.goodput(end - window..end)),
    ] {
        row.add_absolute(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::balance::RebalanceReport;

    #[test]
    fn losses_count_apart_until_the_last_put_has_ended_and_goodput_only_while_puts_are_due() {
        let second = |served, refused, timed_out| FloodCounts { served, refused, timed_out, ..FloodCounts::default() };
        let (warmup, before, last) = (second(0, 100, 0), second(80, 20, 0), second(0, 0, 100));
        let phases = [(1, warmup), (2, before), (5, second(20, 20, 0)), (17, second(100, 0, 0)), (1, last)];
        let seconds = phases.into_iter().flat_map(|(length, counts)| vec![counts; length]).collect();
        let mut row = GrowthRow::new(GrowthPart::Joining, 6, RebalanceReport::default());
        add_figures(&mut row, &JoinTrial { seconds, before: 1..3, during: 3..25, ..JoinTrial::default() });
        let values: Vec<f64> = row.figures.iter().map(|figure| figure.value).collect();
        assert_eq!((&values[1..9], values[13]), (&[80.0, 0.0, 20.0, 2_000.0, 5.0, 5.0, 10.0, 75.0][..], 100.0));
    }
}
