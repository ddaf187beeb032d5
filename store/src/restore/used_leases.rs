//! Lists the leases that a region's live keys have, so that a standby can grant them without reading its keys. Any replica can serve this.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionEpoch, RegionResponse, UsedLeasesRequest, region_response};
use braid_store_client::RequestContext;
use braid_store_core::view::Damaged;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::engine::RegionData;
use crate::region::{RegionPeer, etcd_error};
use crate::regions::RegionRegistry;
use crate::replica_scan::{self, ReadParams};

/// The number of the store's leases that are looked up for one page.
const PAGE_LEASES: usize = 65_536;
/// How long a page is kept for the store's other regions after its last use.
const PAGE_LIFETIME: Duration = Duration::from_secs(10);

/// Limits the pages that are read at the same time, in all stores of a process.
static PAGES: Semaphore = Semaphore::const_new(4);

/// Serves one page. `timeout` is how long the caller waits.
pub async fn serve(
    regions: Arc<RegionRegistry>,
    region: Arc<RegionPeer>,
    UsedLeasesRequest { revision, start, end, from }: UsedLeasesRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> RegionResponse {
    let (keys, call) = (KeyRange { start, end }, RequestContext::internal(timeout));
    let params = ReadParams { keys, epoch, revision, deadline: call.deadline(), catch_up: call, permits: &PAGES };
    let registry = Arc::clone(&regions);
    let page = replica_scan::read_snapshot(&regions, Arc::clone(&region), params, move |snapshot, range, _| {
        let peers = registry.all();
        let all: Vec<&RegionData> = peers.iter().map(|peer| peer.data()).collect();
        // The damage may be another region's. If it is this one's, the read below reports it.
        let shared = registry.lease_pages.get_or_read(&all, from, PAGE_LEASES).ok();
        let page = shared.as_ref().and_then(|shared| shared.leases_of(snapshot, range));
        page.map_or_else(|| snapshot.used_leases(range, from, PAGE_LEASES), Ok).map(|page| (page, shared))
    });
    match page.await {
        Ok(Ok((page, shared))) => {
            tokio::spawn(async move {
                sleep(PAGE_LIFETIME).await;
                drop(shared);
            });
            RegionResponse { result: Some(region_response::Result::UsedLeases(page)), phases: None }
        }
        Ok(Err(Damaged(what))) => {
            region.poison(&what);
            etcd_error(error::CORRUPT)
        }
        Err(rejected) => *rejected,
    }
}
