//! Stores join a cluster under an open loop of puts.
//!
//! 1. The first stores get the load alone, for the warm-up and one measurement.
//! 2. The new stores are started. All times count from here.
//! 3. Placement is asked once a second, until the cluster has settled or the time is up.

use std::ops::Range;
use std::time::Duration;

use braid_control::pb::{BalanceResponse, RegionState};
use tokio::time::Instant;

use super::{GrowthPlan, GrowthRow};
use crate::admin::AdminEndpoint;
use crate::cluster::ProcessCluster;
use crate::histogram::Latencies;
use crate::metrics::ScrapedMetrics;
use crate::progress;
use crate::runner::flood::{FloodCounts, FloodHandle, FloodPace, FloodPeriod, FloodPlan, FloodRequest};
use crate::scale::balance::{self, ReplicaLayout};

/// How long a client waits for a put.
const DEADLINE: Duration = Duration::from_secs(5);
const CONNECTIONS_PER_PROXY: usize = 6;
/// Longer than any trial.
const ENDLESS: Duration = Duration::from_secs(365 * 86_400);
/// Seconds in an update of the progress bar, and in a point of the timeline.
const STEP_SECONDS: usize = 3;
/// New stores have relieved the old ones once they lead this percentage of the operations.
const RELIEF_PERCENT: f64 = 1.0;

/// What happened. A time is infinite if the trial ended before it.
#[derive(Debug, Default)]
pub(super) struct JoinTrial {
    /// The puts of each second, until the last one ended.
    pub seconds: Vec<FloodCounts>,
    /// The seconds between the warm-up and the start of the new stores.
    pub before: Range<usize>,
    /// The seconds from then on in which puts were due.
    pub during: Range<usize>,
    pub relieved_seconds: f64,
    pub balanced_seconds: f64,
    /// Without the first leaders of new regions.
    pub leader_changes: u64,
}

/// Grows the cluster to the row's stores, under the row's share of what the first stores bear.
/// Gives the row its timeline, what has moved, and notes.
pub(super) async fn run(
    cluster: &mut ProcessCluster,
    plan: &GrowthPlan,
    row: &mut GrowthRow,
) -> anyhow::Result<JoinTrial> {
    let mut admin = cluster.admin().await?;
    let (old, first, leaders) =
        (admin.stores_up().await?, PlacementSample::at(&mut admin).await?, leaders_seen(cluster).await?);
    let bar = progress::timing(&row.label(), plan.balance_timeout);
    let [warm, alone] = [plan.warmup, plan.duration].map(|time| time.as_secs_f64().ceil() as usize);
    let mut trial = JoinTrial { relieved_seconds: f64::INFINITY, before: warm..warm + alone, ..JoinTrial::default() };
    let load = row.share_percent.unwrap_or(100.0) / 100.0;
    let mut running = FloodHandle::start(flood(cluster, plan, load * row.cap.bears));
    let (mut passed, mut step, mut last, mut unanswered) = (0, Vec::new(), first.clone(), None);
    let (mut began, mut changed) = (None, Duration::ZERO);
    let is_settled = loop {
        let seconds = running.seconds().await?;
        passed += seconds.len();
        step.extend(seconds);
        cluster.check()?;
        if began.is_none() && passed >= trial.before.end {
            (began, trial.before.end) = (Some(Instant::now()), passed);
            cluster.grow_to(row.stores).await?;
            continue;
        }
        // On a saturated machine, placement may be late.
        let sample = PlacementSample::at(&mut admin).await.map_err(|error| unanswered = Some(error)).ok();
        let is_calm = sample.as_ref().is_some_and(|sample| sample.is_calm_since(&last));
        last = sample.unwrap_or(last);
        if step.len() >= STEP_SECONDS {
            bar.set_prefix(line(&std::mem::take(&mut step), &last, &old));
        }
        let Some(now) = began.map(|began| began.elapsed()) else { continue };
        bar.set_position(now.as_millis() as u64);
        if last.led_beyond(&old).1 >= RELIEF_PERCENT {
            trial.relieved_seconds = trial.relieved_seconds.min(now.as_secs_f64());
        }
        changed = if is_calm { changed } else { now };
        let is_settled = is_calm && now >= changed + plan.settled;
        if is_settled || now >= plan.balance_timeout {
            break is_settled;
        }
    };
    running.stop();
    bar.finish_and_clear();
    let tally = running.finish().await?;

    let replicas = ReplicaLayout::of(&first.regions);
    row.rebalanced =
        balance::moved(&mut admin, &replicas, &first.balance, &last.balance, changed.as_secs_f64()).await?;
    row.notes.extend(tally.lag_warning());
    row.notes.extend(tally.errors.iter().map(|(text, count)| format!("{count} puts failed: {text}")));
    row.notes.extend(unanswered.map(|error| format!("placement did not always answer: {error:#}")));
    row.notes.extend((!is_settled).then(|| format!("not settled after {:?}", plan.balance_timeout)));
    row.notes.extend(last.balance.waits_for);
    let split = admin.regions().await?.len().saturating_sub(first.regions.len());
    trial.leader_changes = leaders_seen(cluster).await?.saturating_sub(leaders + split as u64);
    trial.balanced_seconds = if is_settled { changed.as_secs_f64() } else { f64::INFINITY };
    trial.during = trial.before.end..passed;
    trial.seconds = tally.seconds;
    trial.seconds.resize(passed.max(trial.seconds.len()), FloodCounts::default());
    row.timeline = trial.timeline();
    Ok(trial)
}

impl JoinTrial {
    /// Puts per second that succeeded in these seconds.
    pub fn goodput(&self, seconds: Range<usize>) -> f64 {
        self.seconds[seconds.clone()].iter().map(|counts| counts.served).sum::<u64>() as f64 / seconds.len() as f64
    }

    fn timeline(&self) -> Vec<(f64, f64)> {
        let ends = (self.before.start + STEP_SECONDS..=self.during.end).step_by(STEP_SECONDS);
        ends.map(|end| (end as f64 - self.during.start as f64, self.goodput(end - STEP_SECONDS..end))).collect()
    }
}

/// What placement knows at one moment.
#[derive(Clone, Default)]
struct PlacementSample {
    balance: BalanceResponse,
    regions: Vec<RegionState>,
}

impl PlacementSample {
    async fn at(admin: &mut AdminEndpoint) -> anyhow::Result<Self> {
        Ok(Self { balance: admin.balance().await?, regions: admin.regions().await? })
    }

    /// Whether the cluster is balanced, and nothing has moved.
    fn is_calm_since(&self, earlier: &Self) -> bool {
        let shape = |sample: &Self| (sample.balance.operators_done, ReplicaLayout::of(&sample.regions));
        self.balance.balanced && shape(self) == shape(earlier)
    }

    /// How many regions other stores than these lead, and their percentage of all operations.
    fn led_beyond(&self, old: &[u64]) -> (usize, f64) {
        let ops = |state: &RegionState| state.report.as_ref().map_or(0, |report| report.ops_per_second);
        let led = self.regions.iter().filter(|state| state.leader_store != 0 && !old.contains(&state.leader_store));
        let all = self.regions.iter().map(ops).sum::<u64>().max(1);
        (led.clone().count(), 100.0 * led.map(ops).sum::<u64>() as f64 / all as f64)
    }
}

fn flood(cluster: &ProcessCluster, plan: &GrowthPlan, rate: f64) -> FloodPlan {
    FloodPlan {
        endpoints: cluster.endpoints(),
        connections: CONNECTIONS_PER_PROXY * plan.proxies,
        request: FloodRequest::Put,
        keys: plan.keys.clone(),
        seed: plan.seed,
        pace: FloodPace::Rate(rate),
        deadline: DEADLINE,
        warmup: plan.warmup,
        duration: ENDLESS,
    }
}

/// The puts of some seconds, and the cluster after them.
fn line(seconds: &[FloodPeriod], sample: &PlacementSample, old: &[u64]) -> String {
    let rate = |count: fn(&FloodCounts) -> u64| {
        seconds.iter().map(|second| count(&second.counts)).sum::<u64>() as f64 / seconds.len() as f64
    };
    let mut latencies = Latencies::new();
    seconds.iter().for_each(|second| latencies.merge(&second.latencies));
    let (led, percent) = sample.led_beyond(old);
    format!(
        "{:>5.0} served/s {:>4.0} refused {:>4.0} timed out {:>3.0} failed, p99 {:>4} ms; {:>2} moves under way, {:>2} done; \
         new stores lead {led} of {} regions, {percent:.0} % of the load",
        rate(|counts| counts.served),
        rate(|counts| counts.refused),
        rate(|counts| counts.timed_out),
        rate(|counts| counts.failed),
        latencies.quantile(0.99).as_millis(),
        sample.balance.operators,
        sample.balance.operators_done,
        sample.regions.len(),
    )
}

/// How many leaders all regions have had.
async fn leaders_seen(cluster: &ProcessCluster) -> anyhow::Result<u64> {
    let mut seen = 0;
    for store in &cluster.stores {
        seen += ScrapedMetrics::read(&store.client).await?.sum("braid_raft_leader_changes_total");
    }
    Ok(seen)
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::RegionReport;

    use super::*;

    #[test]
    fn only_a_new_leader_of_a_region_with_load_is_a_relief() {
        let region = |(leader_store, ops_per_second)| {
            let report = Some(RegionReport { ops_per_second, ..RegionReport::default() });
            RegionState { report, leader_store, operator: None }
        };
        let led = |all: [(u64, u64); 3]| {
            PlacementSample { regions: all.map(region).into(), ..PlacementSample::default() }.led_beyond(&[1])
        };
        assert_eq!(led([(1, 600), (0, 200), (4, 0)]), (1, 0.0));
        assert_eq!(led([(1, 600), (5, 200), (4, 0)]), (2, 25.0));
    }
}
