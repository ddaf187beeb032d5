//! Serves backups: pages with all versions of keys ([`crate::engine::EngineSnapshot::versions`]). Any replica can serve them.
//!
//! Placement tells all stores which history backups need. A request also holds it in this store alone
//! ([`crate::engine::CompactionBoundary::hold`]), for replica checks.

use std::sync::Arc;
use std::time::Duration;

use braid_common::backup_blocks::pack;
use braid_common::backup_versions::visible;
use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionEpoch, RegionResponse, VersionsRequest, VersionsResponse, region_response};
use braid_store_client::RequestContext;
use braid_store_core::view::Damaged;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::region::{RegionPeer, etcd_error};
use crate::regions::RegionRegistry;
use crate::replica_scan::{self, ReadParams};

/// How long history is kept after the last request. Callers ask several times a minute.
pub const HOLD: Duration = Duration::from_secs(60);
/// Pages that are read at the same time, in all stores of a process. Each takes milliseconds.
const PAGES_MAX: usize = 2;
/// Maximum number of rows that are read for one page.
const PAGE_ROWS: usize = 65_536;
/// Bytes of keys and values after which a page ends. Clients' requests have to wait while it is encoded and decoded.
const PAGE_BYTES: usize = 256 << 10;
/// The same for a block, which request threads only pass on.
const BLOCK_BYTES: usize = 1 << 20;

static PAGES: Semaphore = Semaphore::const_new(PAGES_MAX);

/// Serves one page. `timeout` is how long the caller waits.
pub async fn serve(
    regions: Arc<RegionRegistry>,
    region: Arc<RegionPeer>,
    request: VersionsRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> RegionResponse {
    let VersionsRequest { revision, start, end, before, hold, block_compacted } = request;
    let boundary = &region.context().boundary;
    boundary.hold(revision, Instant::now() + HOLD);
    if hold {
        return page_response(VersionsResponse { floor: boundary.floor(), ..VersionsResponse::default() });
    }
    let catch_up = RequestContext::internal(timeout);
    let keys = KeyRange { start, end };
    let params = ReadParams { keys, epoch, revision, deadline: catch_up.deadline(), catch_up, permits: &PAGES };
    let before = before.map(|place| (place.revision, place.sub));
    let page = replica_scan::read_snapshot(&regions, Arc::clone(&region), params, move |snapshot, range, _| {
        let Some(compacted) = block_compacted else {
            return snapshot.versions(range, before, revision, PAGE_ROWS, PAGE_BYTES);
        };
        let mut page = snapshot.versions(range, before, revision, PAGE_ROWS, BLOCK_BYTES)?;
        page.block =
            pack(std::mem::take(&mut page.versions).into_iter().filter_map(|version| visible(version, compacted)));
        Ok(page)
    });
    match page.await {
        Ok(Ok(page)) => page_response(page),
        Ok(Err(Damaged(what))) => {
            region.poison(&what);
            etcd_error(error::CORRUPT)
        }
        Err(rejected) => *rejected,
    }
}

fn page_response(page: VersionsResponse) -> RegionResponse {
    RegionResponse::from(region_response::Result::Versions(page))
}
