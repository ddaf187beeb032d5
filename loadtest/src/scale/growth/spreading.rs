//! Capacity: what a cluster of capped stores bears once its load has spread.
//!
//! 1. It grows in a `trial`, under the load that it would bear if each store added as much as the first three.
//! 2. The schedulers are paused, so that no move disturbs the measurement. A cluster that has not settled is measured as it is.
//! 3. Each workload runs in a closed loop.

use super::{Bench, CLIENTS_PER_CAPPED_STORE, Row, trial};
use crate::workload::Workload;

pub(super) async fn run(bench: Bench<'_>, mut row: Row) -> anyhow::Result<Row> {
    let plan = bench.plan;
    let (_folder, mut cluster) = bench.start_capped(row.part, row.cap.percent).await?;
    let trial = trial::run(&mut cluster, plan, &mut row).await?;
    cluster.admin().await?.pause_schedulers(true).await?;
    let clients = row.stores * plan.clients_per_store.unwrap_or(CLIENTS_PER_CAPPED_STORE);
    for workload in plan.workloads.clone().unwrap_or_else(|| vec![Workload::Put]) {
        let load = plan.load(&cluster, workload, clients);
        let measured = plan.measure(&mut cluster, load).await?;
        row.add_relative(&format!("{workload}s per second"), measured.report.operations_per_second);
        row.add_relative(
            &format!("µs of stores' CPU for a {workload}"),
            measured.micros(measured.usage.cores("store")),
        );
        row.measured.push(measured);
    }
    row.add_absolute("seconds until balanced", trial.balanced_seconds.round());
    Ok(row)
}
