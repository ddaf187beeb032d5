//! Placement with many simulated stores, beside three real ones that take a few puts. Its leader is left alone, then stopped, and then
//! the next one is killed. Each is started again at once. The schedulers run, although simulated stores follow no orders.

use std::time::Duration;

use anyhow::{bail, ensure};
use braid_control::pb::BalanceResponse;
use braid_proto::frozen_text::TOO_EARLY;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use super::{GrowthBench, GrowthPart, GrowthPlan, GrowthRow, LoadResult, generate};
use crate::cluster::{ClusterSetup, ProcessCluster, ProcessRole};
use crate::metrics::ScrapedMetrics;
use crate::process::ChildProcess;
use crate::runner;
use crate::scale::balance::RebalanceReport;
use crate::scale::simulated_stores::{FIRST_KEY, SimulatedStores};
use crate::scale::usage::ActivityBaseline;
use crate::workload::Workload;

/// Puts per second: so few that the sequencer adds little to placement's CPU time.
const RATE: f64 = 50.0;
const CLIENTS: usize = 256;
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
enum LeaderExit {
    Stopped,
    Killed,
}

pub(super) async fn run(bench: GrowthBench<'_>, stores: usize) -> anyhow::Result<GrowthRow> {
    let (plan, regions) = (bench.plan, bench.plan.regions(GrowthPart::Placement, stores));
    let placement_flags = vec![format!("--initial-split-keys={FIRST_KEY}")];
    let role_counts = Some([plan.proxies, plan.placements.max(3), 0]);
    let setup = ClusterSetup { role_counts, placement_flags, ..plan.setup(3, 1) };
    let (_folder, mut cluster) = bench.start(setup).await?;
    cluster.admin().await?.pause_schedulers(true).await?;
    let members = cluster.members.iter().filter(|member| member.role == ProcessRole::Placement);
    let members: Vec<_> = members.map(|member| member.client.clone()).collect();
    let mut simulated = SimulatedStores::join(&members, stores, regions, plan.balance_timeout).await?;
    until_known(&mut cluster, &mut simulated, plan.balance_timeout).await?;
    cluster.admin().await?.pause_schedulers(false).await?;
    sleep(plan.warmup).await;

    let mut row = GrowthRow::new(GrowthPart::Placement, stores, RebalanceReport::default());
    row.notes.push(format!("simulated, with {regions} regions"));
    simulated.take_largest_response();
    let load = puts(&cluster, plan);
    let steady = plan.measure(&mut cluster, load).await?;
    row.add_absolute("cores of all members", steady.usage.cores("placement"));
    row.add_absolute("largest answer to a heartbeat, bytes", simulated.take_largest_response() as f64);
    row.measured.push(steady);
    for (name, ending) in [("leader stopped", LeaderExit::Stopped), ("leader killed", LeaderExit::Killed)] {
        let (load, meter) = (puts(&cluster, plan), ActivityBaseline::start(&cluster).await?);
        let load = tokio::spawn(generate(runner::RunPlan { duration: plan.duration * 2, ..load }));
        sleep(plan.duration / 5).await;
        let began = Instant::now();
        let leader = placement_leader(&mut cluster).await?;
        match ending {
            LeaderExit::Stopped => block_in_place(|| leader.stop(plan.balance_timeout)).map(drop)?,
            LeaderExit::Killed => leader.kill()?,
        }
        leader.restart()?;
        until_known(&mut cluster, &mut simulated, plan.balance_timeout).await?;
        let known = began.elapsed();
        // The measurement needs the metrics of the restarted member.
        for member in &members {
            while let Err(error) = ScrapedMetrics::read(member).await {
                ensure!(began.elapsed() < known + plan.balance_timeout, "{member} is not ready: {error:#}");
                sleep(POLL_INTERVAL).await;
            }
        }
        let measured = LoadResult::new(load.await??, meter.stop(&mut cluster).await?).named(name);
        row.add_absolute(&format!("{name}: longest put, ms"), measured.report.latency.max_us / 1e3);
        row.add_absolute(&format!("{name}: all regions known after, s"), known.as_secs_f64());
        row.add_absolute(&format!("{name}: largest answer, bytes"), simulated.take_largest_response() as f64);
        row.measured.push(measured);
    }
    Ok(row)
}

async fn placement_leader(cluster: &mut ProcessCluster) -> anyhow::Result<&mut ChildProcess> {
    for member in cluster.members.iter_mut().filter(|member| member.role == ProcessRole::Placement) {
        if ScrapedMetrics::read(&member.client).await?.sum("braid_placement_is_leader") > 0 {
            return Ok(&mut member.process);
        }
    }
    bail!("placement has no leader")
}

fn puts(cluster: &ProcessCluster, plan: &GrowthPlan) -> runner::RunPlan {
    runner::RunPlan { rate: Some(RATE), ..plan.load(cluster, Workload::Put, CLIENTS) }
}

/// Waits until placement's leader knows all simulated regions, and is ready to schedule.
async fn until_known(
    cluster: &mut ProcessCluster,
    simulated: &mut SimulatedStores,
    within: Duration,
) -> anyhow::Result<()> {
    let (began, mut admin) = (Instant::now(), cluster.admin().await?);
    loop {
        cluster.check()?;
        simulated.check()?;
        let unknown = admin.stores().await.map(|stores| simulated.regions_missing_in(&stores));
        let schedules = |balance: BalanceResponse| !balance.waits_for.iter().any(|why| why.contains(TOO_EARLY));
        if matches!(unknown, Ok(0)) && admin.balance().await.is_ok_and(schedules) {
            return Ok(());
        }
        ensure!(began.elapsed() < within, "placement does not schedule after {within:?}; unknown regions: {unknown:?}");
        sleep(POLL_INTERVAL).await;
    }
}
