//! Capacity by number of stores, in two ways that do not need a machine for each store. The cluster is balanced while it is empty.
//!
//! 1. Under a fixed rate of puts, the busiest store's share of all applied raft entries bounds the capacity.
//! 2. A closed loop finds the throughput that raft logs of limited speed allow.

use super::{FIRST_STORES, GrowthBench, GrowthRow, SATURATING_CLIENTS_PER_STORE};
use crate::runner;
use crate::workload::Workload;

/// The names of the figures that the chart shows.
pub(super) const THROUGHPUT: &str = "puts per second";
const BUSIEST_SHARE: &str = "busiest store's share of applied entries, %";
/// The fixed rate, as a part of what the logs of all stores can take.
const UTILISATION: f64 = 0.6;

pub(super) async fn run(
    bench: GrowthBench<'_>,
    GrowthRow { part, stores, .. }: GrowthRow,
) -> anyhow::Result<GrowthRow> {
    let plan = bench.plan;
    let (_folder, mut cluster, mut row) = bench.start_balanced(part, stores).await?;
    let clients = stores * plan.clients_per_store.unwrap_or(SATURATING_CLIENTS_PER_STORE);
    let load = plan.load(&cluster, Workload::Put, clients);
    let rate = UTILISATION * plan.capped_rate * stores as f64 / FIRST_STORES as f64;
    let paced = plan.measure(&mut cluster, runner::RunPlan { rate: Some(rate), ..load.clone() }).await?;
    let saturated = plan.measure(&mut cluster, load).await?;

    let applied = paced.usage.applied_entries.values().map(|&entries| entries as f64);
    row.add_relative(THROUGHPUT, saturated.report.operations_per_second);
    row.add_relative("µs of stores' CPU for a put", saturated.micros(saturated.usage.cores("store")));
    row.add_absolute(BUSIEST_SHARE, 100.0 * applied.clone().fold(0.0, f64::max) / applied.sum::<f64>());
    row.add_absolute("fixed rate: puts per second", paced.report.operations_per_second);
    row.add_absolute("fixed rate: p99, ms", paced.report.latency.p99_us / 1e3);
    row.add_absolute("fixed rate: raft messages for a put", paced.each("messages").unwrap_or(f64::NAN));
    row.measured = vec![saturated, paced.named("put, fixed rate")];
    Ok(row)
}
