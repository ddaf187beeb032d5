//! Puts per second while a cluster grows, with no setting and no split by hand. Each store has an equal share of a CPU, so that the stores
//! are the bottleneck. For each number of stores:
//!
//! 1. Clients put as fast as they can, and the new stores are started.
//! 2. The load continues until the cluster has settled or the time is up. A cluster that has not settled is measured as it is.
//! 3. The workloads are measured, and then the latency of puts at a part of their highest rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::{Bench, Part, Plan, Row};
use crate::progress;
use crate::runner::{self, light};
use crate::scale::balance::{self, Replicas};
use crate::scale::cluster::{Cluster, Setup};
use crate::workload::Workload;

const CLIENTS_PER_STORE: usize = 128;
/// Latency is measured at this percentage of the highest rate.
const PACED_PERCENT: f64 = 70.0;
/// Interval between two points of the timeline.
const LOOK: Duration = Duration::from_secs(2);
/// Longer than any stage.
const ENDLESS: Duration = Duration::from_secs(365 * 86_400);

pub(super) async fn run(bench: Bench<'_>, tell: &mut dyn FnMut(Row)) -> anyhow::Result<()> {
    let (plan, stages) = (bench.plan, bench.plan.stores(Part::Spreading));
    let setup = plan.setup(stages[0], plan.regions(Part::Spreading, stages[0]));
    let (_folder, mut cluster) = bench.start(&Setup { limiter: plan.limiter.clone(), ..setup }).await?;
    plan.fill(&cluster).await?;
    for stores in stages {
        tell(stage(&mut cluster, plan, stores).await.with_context(|| format!("with {stores} stores"))?);
    }
    Ok(())
}

async fn stage(cluster: &mut Cluster, plan: &Plan, stores: usize) -> anyhow::Result<Row> {
    let puts = plan.load(cluster, Workload::Put, stores * plan.clients_per_store.unwrap_or(CLIENTS_PER_STORE));
    let steady = Steady::start(puts.clone());
    let mut row = grow(cluster, plan, stores, &steady).await?;
    let meanwhile = steady.stop().await?;
    row.notes.extend(meanwhile.errors.iter().map(|(error, count)| format!("{count} puts failed meanwhile: {error}")));
    let mut rate = None;
    for workload in plan.workloads.clone().unwrap_or_else(|| vec![Workload::Put]) {
        let measured = plan.measure(cluster, runner::Plan { workload, ..puts.clone() }).await?;
        let reached = measured.report.operations_per_second;
        if matches!(workload, Workload::Put) && reached > 0.0 {
            rate = Some(reached * PACED_PERCENT / 100.0);
        }
        row.add_relative(&format!("{workload}s per second"), reached);
        row.measured.push(measured);
    }
    if rate.is_some() {
        let paced = plan.measure(cluster, runner::Plan { rate, ..puts }).await?;
        row.add_absolute(&format!("p99 at {PACED_PERCENT} % of the puts, ms"), paced.report.latency.p99_us / 1e3);
        row.measured.push(paced.named(&format!("put at {PACED_PERCENT} %")));
    }
    row.add_absolute("seconds until the last change", row.rebalanced.seconds);
    row.add_absolute(
        "puts that failed meanwhile",
        (meanwhile.errors.values().sum::<u64>() + meanwhile.unfinished) as f64,
    );
    Ok(row)
}

/// Adds stores, and follows the load until the cluster has settled.
async fn grow(cluster: &mut Cluster, plan: &Plan, stores: usize, steady: &Steady) -> anyhow::Result<Row> {
    let (began, mut admin) = (Instant::now(), cluster.admin().await?);
    let (before, counted) = (Replicas::read(&mut admin).await?, admin.balance().await?);
    cluster.grow_to(stores).await?;
    let bar = progress::timing(&format!("spreading over {stores} stores"), plan.patience);
    let (mut timeline, mut last) = (Vec::new(), (Duration::ZERO, 0_u64));
    let (mut shape, mut changed) = ((before.clone(), counted.operators_done), began.elapsed());
    let (balance, is_settled) = loop {
        sleep(LOOK).await;
        cluster.check()?;
        let (now, done) = (began.elapsed(), steady.done.load(Ordering::Relaxed));
        let rate = (done - last.1) as f64 / (now - last.0).as_secs_f64();
        timeline.push((now.as_secs_f64(), rate));
        last = (now, done);
        let balance = admin.balance().await?;
        let seen = (Replicas::read(&mut admin).await?, balance.operators_done);
        if !balance.balanced || seen != shape {
            (shape, changed) = (seen, now);
        }
        bar.set_prefix(format!(
            "{rate:.0} puts/s, {} operators under way, {} done",
            balance.operators, balance.operators_done
        ));
        bar.set_position(now.as_millis() as u64);
        let is_settled = balance.balanced && now - changed >= plan.settled;
        if is_settled || now >= plan.patience || steady.thread.is_finished() {
            break (balance, is_settled);
        }
    };
    bar.finish_and_clear();
    let rebalanced = balance::moved(&mut admin, &before, &counted, &balance, changed.as_secs_f64()).await?;
    let mut notes = Vec::from_iter((!is_settled).then(|| format!("not settled after {:?}", plan.patience)));
    notes.extend(balance.waits_for);
    Ok(Row { notes, timeline, ..Row::new(Part::Spreading, stores, rebalanced) })
}

/// A closed loop that runs until it is stopped or dropped.
struct Steady {
    done: Arc<AtomicU64>,
    stops: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<runner::Measured>>,
}

impl Steady {
    fn start(load: runner::Plan) -> Self {
        let load = runner::Plan { duration: ENDLESS, ..load };
        let (done, stops) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        Self {
            done: Arc::clone(&done),
            stops: Arc::clone(&stops),
            thread: spawn_blocking(move || light::run_until(&load, &done, &stops)),
        }
    }

    async fn stop(mut self) -> anyhow::Result<runner::Measured> {
        self.stops.store(true, Ordering::Relaxed);
        (&mut self.thread).await.context("the load generator panicked")?
    }
}

impl Drop for Steady {
    fn drop(&mut self) {
        self.stops.store(true, Ordering::Relaxed);
    }
}
