//! What a cluster without clients sends and computes. An operation here is one second of one store.

use std::collections::BTreeSet;

use anyhow::Context;
use tokio::time::sleep;

use super::{GrowthBench, GrowthPart, GrowthRow, LoadResult};
use crate::report::RunReport;
use crate::scale::usage::{ActivityBaseline, SEGMENTS};

pub(super) async fn run(bench: GrowthBench<'_>, stores: usize) -> anyhow::Result<GrowthRow> {
    let (_folder, mut cluster, mut row) = bench.start_balanced(GrowthPart::Idle, stores).await?;
    // Stores stay in contact for a while after their last common region has moved.
    sleep(bench.plan.duration).await;
    let meter = ActivityBaseline::start(&cluster).await?;
    sleep(bench.plan.duration).await;
    let usage = meter.stop(&mut cluster).await?;
    let measured = LoadResult { report: RunReport::default(), operations: usage.seconds * stores as f64, usage };
    let segments = measured.each(SEGMENTS).context("counting TCP segments needs ss: install iproute2")?;
    let mut pairs = BTreeSet::new();
    for region in cluster.admin().await?.regions().await?.into_iter().filter_map(|state| state.report?.region) {
        for one in &region.peers {
            let others = region.peers.iter().filter(|other| other.id != one.id);
            pairs.extend(others.map(|other| (one.store_id, other.store_id)));
        }
    }
    row.add_relative("TCP segments per second and store", segments);
    row.add_absolute("neighbours of a store", pairs.len() as f64 / stores as f64);
    row.measured.push(measured.named("1 s of 1 store"));
    Ok(row)
}
