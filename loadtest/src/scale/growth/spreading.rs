//! Capacity: what a cluster of capped stores bears once it has settled.
//!
//! 1. With `spreading` it grows in a `trial`, under the load that it would bear if each store added as much as the first three. With
//!    `settled` it is balanced while it is empty, and then filled and capped.
//! 2. The schedulers are paused, so that no move disturbs the measurement. A cluster that has not settled is measured as it is.
//! 3. Each workload runs in a closed loop.

use super::{Bench, CLIENTS_PER_CAPPED_STORE, Plan, Row, trial, whole_limiter};
use crate::scale::cluster::Cluster;
use crate::workload::Workload;

pub(super) async fn run(bench: Bench<'_>, mut row: Row) -> anyhow::Result<Row> {
    let (_folder, mut cluster) = bench.start_capped(row.part, row.cap.percent).await?;
    let trial = trial::run(&mut cluster, bench.plan, &mut row).await?;
    cluster.admin().await?.pause_schedulers(true).await?;
    measure(bench.plan, &mut cluster, &mut row).await?;
    row.add_absolute("seconds until balanced", trial.balanced_seconds.round());
    Ok(row)
}

pub(super) async fn run_settled(bench: Bench<'_>, Row { part, stores, cap, .. }: Row) -> anyhow::Result<Row> {
    let (_folder, mut cluster, mut row) = bench.start_balanced(part, stores, whole_limiter(cap.percent)?).await?;
    row.cap = cap;
    bench.fill_and_cap(&mut cluster, cap.percent).await?;
    measure(bench.plan, &mut cluster, &mut row).await?;
    // Three stores may bear more with one region than with several.
    row.add_absolute("puts per second of three stores before any split", cap.bears);
    Ok(row)
}

async fn measure(plan: &Plan, cluster: &mut Cluster, row: &mut Row) -> anyhow::Result<()> {
    let clients = row.stores * plan.clients_per_store.unwrap_or(CLIENTS_PER_CAPPED_STORE);
    for workload in plan.workloads.clone().unwrap_or_else(|| vec![Workload::Put]) {
        let load = plan.load(cluster, workload, clients);
        let measured = plan.measure(cluster, load).await?;
        row.add_relative(&format!("{workload}s per second"), measured.report.operations_per_second);
        row.add_relative(
            &format!("µs of stores' CPU for a {workload}"),
            measured.micros(measured.usage.cores("store")),
        );
        row.measured.push(measured);
    }
    Ok(())
}
