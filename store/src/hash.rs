//! Serves the hash of this replica's data ([`crate::engine::EngineSnapshot::hash`]), whether it leads or not. This is a long read
//! ([`crate::replica_scan`]), because it covers a whole range.
//!
//! A store that has dropped more history than the caller knows of returns an error instead.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{Audit, FrontierRequest, HashRequest, RegionEpoch, RegionResponse, region_response};
use braid_store_client::RequestContext;
use braid_store_core::pipeline::timed_out;
use tokio::sync::Semaphore;

use crate::engine::HashError;
use crate::frontier;
use crate::region::{RegionPeer, etcd_error, refusal};
use crate::regions::RegionRegistry;
use crate::replica_scan::{self, ReadParams};

/// Scans that run at the same time, in all stores of a process; others wait. Two keep the disk busy.
const SCANS_MAX: usize = 2;

static SCANS: Semaphore = Semaphore::const_new(SCANS_MAX);
/// Pieces have short timeouts, so they must not queue behind scans of whole regions.
static PIECE_SCANS: Semaphore = Semaphore::const_new(1);

/// Serves one request. `timeout` is how long the caller waits.
pub async fn serve(
    regions: Arc<RegionRegistry>,
    region: Arc<RegionPeer>,
    request: HashRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> RegionResponse {
    let call = RequestContext::internal(timeout);
    if request.at_leader {
        // A confirmed leader has applied everything that was acknowledged before this request.
        let question = FrontierRequest { leader: true, ..FrontierRequest::default() };
        let response = frontier::serve(Arc::clone(&region), question, epoch, timeout).await;
        if !matches!(response.result, Some(region_response::Result::Frontier(_))) {
            return response;
        }
    }
    let catch_up = match request.catch_up_ms {
        0 => call,
        ms => RequestContext::internal(timeout.min(Duration::from_millis(ms.into()))),
    };
    let HashRequest { revision, boundary, start, end, piece_bytes, .. } = request.clone();
    let is_piece = piece_bytes > 0;
    let permits = if is_piece { &PIECE_SCANS } else { &SCANS };
    let params =
        ReadParams { keys: KeyRange { start, end }, epoch, revision, deadline: call.deadline(), catch_up, permits };
    let (all, applied_index) = (Arc::clone(&regions), region.handle().applied_index());
    let hash = replica_scan::read_snapshot(&regions, Arc::clone(&region), params, move |snapshot, range, go_on| {
        if request.audit.is_some() {
            // A raft snapshot may have replaced the peer that the request has found.
            let region = all.get(snapshot.region()).ok_or(HashError::Cancelled)?;
            // In this order, and after the engine snapshot was taken: the result must not be too low.
            let applied_now = region.handle().applied_index();
            let leases_index = region.data().leases_index().unwrap_or(applied_now);
            let mut piece = region.data().audit(snapshot, range, &request, go_on)?;
            piece.audit = piece.audit.map(|audit| Box::new(Audit { applied_index, leases_index, ..*audit }));
            Ok(region_response::Result::HashedPiece(piece))
        } else if is_piece {
            snapshot.hash_piece(range, boundary, revision, piece_bytes, go_on).map(region_response::Result::HashedPiece)
        } else {
            snapshot.hash(range, boundary, revision, go_on).map(|hash| region_response::Result::Hash(hash.into()))
        }
    });
    match hash.await {
        Ok(Ok(hash)) => RegionResponse::from(hash),
        Ok(Err(HashError::Compacted)) => etcd_error(error::COMPACTED),
        Ok(Err(HashError::Cancelled)) => refusal(timed_out("hashing the range timed out")),
        Ok(Err(HashError::Damaged(damage))) => {
            region.poison(&damage.0);
            etcd_error(error::CORRUPT)
        }
        Err(rejected) => *rejected,
    }
}
