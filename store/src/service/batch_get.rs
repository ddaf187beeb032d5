//! Reads keys of several regions of this store for one request, at the caller's bound.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::RegionId;
use braid_proto::pb::{RegionRequest, RegionResponse, TogetherResponse, region_request, region_response};
use braid_proto::span::txn_writes;
use braid_store_core::pipeline::busy;
use futures::future::join_all;

use crate::read::txn_at;
use crate::region::refusal;
use crate::regions::RegionRegistry;

/// How long regions after the first may take. The caller notices only for the first that it is lost or has another leader (rule V2). So it
/// has to ask a slow one by itself.
const OTHER_REGIONS_TIMEOUT: Duration = Duration::from_millis(250);

pub async fn read(
    regions: Arc<RegionRegistry>,
    parts: Vec<RegionRequest>,
    read_at: i64,
    timeout: Duration,
) -> RegionResponse {
    let reads = parts.into_iter().enumerate().map(|(at, part)| {
        let read = read_one(&regions, part, read_at, timeout);
        async move {
            match at {
                0 => read.await,
                _ => tokio::time::timeout(plus_round_trips(OTHER_REGIONS_TIMEOUT), read)
                    .await
                    .unwrap_or_else(|_| refusal(busy("the region is slow"))),
            }
        }
    });
    let mut responses = join_all(reads).await;
    match responses.first().and_then(|first| first.result.as_ref()) {
        Some(region_response::Result::Refusal(_)) => responses.swap_remove(0),
        _ => RegionResponse {
            result: Some(region_response::Result::Together(TogetherResponse { responses })),
            phases: None,
        },
    }
}

async fn read_one(regions: &RegionRegistry, part: RegionRequest, read_at: i64, timeout: Duration) -> RegionResponse {
    let id = RegionId(part.region_id);
    let Some(region) = regions.get(id) else { return refusal(regions.missing(id)) };
    if let Some(op) = &part.op {
        region.record_load(op);
    }
    match part.op {
        Some(region_request::Op::Txn(txn)) if read_at > 0 && !txn_writes(&txn) => {
            txn_at(region, txn, part.epoch.unwrap_or_default(), read_at, timeout).await
        }
        _ => refusal(busy("only read-only transactions at a bound can be batched")),
    }
}
