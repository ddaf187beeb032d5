//! The CPU time of all roles for an operation, less what the idle cluster uses. Regions and clients grow with the stores.

use tokio::time::sleep;

use super::{GrowthBench, GrowthPart, GrowthRow, ScalingLoad};
use crate::scale::usage::ActivityBaseline;

const CLIENTS_PER_STORE: usize = 64;

pub(super) async fn run(bench: GrowthBench<'_>, stores: usize) -> anyhow::Result<GrowthRow> {
    let plan = bench.plan;
    let (_folder, mut cluster, mut row) = bench.start_balanced(GrowthPart::Cost, stores).await?;
    // Before the keys are written, so that no work that they leave behind counts as idle.
    sleep(plan.warmup).await;
    let meter = ActivityBaseline::start(&cluster).await?;
    sleep(plan.duration / 3).await;
    let idle = meter.stop(&mut cluster).await?.cores("");
    row.notes.push(format!("idle: {idle:.2} cores"));
    plan.fill(&cluster).await?;
    let loads = plan.workloads.as_deref().unwrap_or(&[ScalingLoad::Put, ScalingLoad::Get]);
    for workload in loads.iter().filter_map(|load| load.plain_workload()) {
        let load = plan.load(&cluster, workload, stores * plan.clients_per_store.unwrap_or(CLIENTS_PER_STORE));
        let measured = plan.measure(&mut cluster, load).await?;
        row.add_relative(&format!("µs of CPU for a {workload}"), measured.micros(measured.usage.cores("") - idle));
        row.measured.push(measured);
    }
    Ok(row)
}
