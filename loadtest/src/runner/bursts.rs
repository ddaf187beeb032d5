//! Runs two plans in alternating bursts: every worker of one plan does one operation, then every worker of the other.
//!
//! The CPU time of an operation depends on the machine's current speed, and on the size of the servers' batches, which follows that speed.
//! Bursts are milliseconds apart and equally large, so both sides get the same speed and the same batches.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;
use tokio::task::{LocalSet, unconstrained};
use tokio::time::timeout;

use super::worker::{LoadWorker, ThreadPlan};
use super::{RunPlan, ThreadResults};
use crate::report::RunReport;
use crate::resources::CpuTimes;
use crate::workload::{WorkloadContext, WorkloadDriver};

/// Far longer than the servers' own request timeouts.
const BURST_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs on the calling thread, which must not belong to a runtime. The first plan's warm-up and duration are for both sides together, and
/// each includes at least one burst. A report's `seconds` are those of its own bursts.
pub fn run(plans: &[RunPlan; 2]) -> anyhow::Result<[RunReport; 2]> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let mut sides = [BurstSide::prepare(&plans[0]).await?, BurstSide::prepare(&plans[1]).await?];
        let usage = || anyhow::Ok([CpuTimes::read(&plans[0].servers)?, CpuTimes::read(&plans[1].servers)?]);
        alternate(&mut sides, plans[0].warmup, false).await?;
        let before = usage()?;
        alternate(&mut sides, plans[0].duration, true).await?;
        let (after, [a, b]) = (usage()?, sides);
        Ok([a.finish(after[0].since(&before[0])).await?, b.finish(after[1].since(&before[1])).await?])
    })
}

async fn alternate(sides: &mut [BurstSide<'_>; 2], duration: Duration, counts: bool) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        for side in &mut *sides {
            side.burst(counts).await?;
        }
        if start.elapsed() >= duration {
            return Ok(());
        }
    }
}

struct BurstSide<'a> {
    plan: &'a RunPlan,
    workers: Vec<LoadWorker>,
    measured: ThreadResults,
    /// Total time of the bursts that count.
    busy: Duration,
}

impl<'a> BurstSide<'a> {
    async fn prepare(plan: &'a RunPlan) -> anyhow::Result<Self> {
        plan.check()?;
        let common = Arc::new(WorkloadContext::new(plan.lease_ttl()));
        let share = ThreadPlan { plan, number: 0, threads: 1, connections: plan.layout().0, common: &common };
        Ok(Self { plan, workers: share.prepare().await?, measured: ThreadResults::default(), busy: Duration::ZERO })
    }

    async fn burst(&mut self, counts: bool) -> anyhow::Result<()> {
        let start = Instant::now();
        let operations = self
            .workers
            .iter_mut()
            .map(async |worker| (worker.driver.operation(&mut worker.client).await, start.elapsed()));
        // Tokio's task budget would cut the burst into pieces.
        let ended = timeout(BURST_TIMEOUT, unconstrained(join_all(operations))).await;
        let late = || format!("{:?} did not answer a burst within {BURST_TIMEOUT:?}", self.plan.endpoints);
        for (outcome, latency) in ended.with_context(late)? {
            self.measured.completed += u64::from(counts && outcome.is_ok());
            self.measured.record(outcome, latency, counts);
        }
        if counts {
            self.busy += start.elapsed();
        }
        Ok(())
    }

    async fn finish(mut self, mut used: CpuTimes) -> anyhow::Result<RunReport> {
        self.measured.finish(&mut self.workers).await?;
        self.measured.check()?;
        // This process was the client of both sides.
        used.client /= 2;
        Ok(RunReport::new(&RunPlan { duration: self.busy, ..self.plan.clone() }, self.measured, &used))
    }
}
