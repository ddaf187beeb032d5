//! HashKV: a hash over all user keys at a revision, combined from the hashes of the regions.
//!
//! 1. Take a bound: the newest revision, and the compaction boundary. Validate the client's revision against it.
//! 2. Ask every region for the hash of what reads at the revision return. If there is a replica in this process, it is used, because
//!    clients that ask several endpoints want to know whether they have the same data. In a closed cluster, leaders are asked instead:
//!    a restore loads changes at old revisions, so no other replica can tell whether it has them all.
//! 3. Combine the hashes in key order. Region boundaries, leaders, and what was already dropped from disk make no difference.
//!
//! What a read at a revision returns does not change until a later revision is compacted, so its hash is the same before and after its own
//! compaction, and endpoints can be compared while one is in progress. For the same reason, etcd keeps the hash of each revision that it
//! compacts, and reports it with the revision compacted before; so does this. `braid admin region check` compares history.
//!
//! Stores keep the history that a long hash needs, as they do for a backup, so it outlasts compactions. If one has dropped it all the same,
//! because it is full or the compaction was physical, everything is repeated with a newer bound.

use braid_common::range_hash::{RangeHash, never_zero};
use braid_placement_client::ClientError;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{HashKvRequest, HashKvResponse, ResponseHeader};
use braid_proto::key::KeyRange;
use braid_proto::pb::{HashRequest, StatusRequest, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use braid_store_client::regions::{CallError, RegionCall};
use futures::future::BoxFuture;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::backup::history_hold;
use crate::context::ProxyContext;
use crate::kv::range::{back_off, is_etcd_error};
use crate::store_response::unexpected;

use std::time::Duration;

/// Stands for no limit if the client sets no timeout, because all data is read.
const UNLIMITED: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Time limit for one region.
pub(crate) const HASHING_MAX: Duration = Duration::from_secs(3_600);
/// Regions that are asked in parallel. Stores compute few hashes at once, so this only keeps several stores busy.
const FANOUT: usize = 8;
/// What etcd returns if nothing was ever compacted.
const NEVER_COMPACTED: i64 = -1;

/// Handles a HashKV. The header is complete except for the cluster's id.
///
/// # Errors
/// The same as etcd's.
pub async fn hash_kv(
    context: &ProxyContext,
    request: HashKvRequest,
    metadata: &MetadataMap,
) -> Result<HashKvResponse, Status> {
    let overall = RequestContext::confirmed(Timeouts::of(metadata, UNLIMITED)).reporting_lost_regions();
    // Starting again is no progress.
    let call = for_one_step(overall);
    let mut attempt = 0;
    loop {
        let bound = read_revision::take(&context.sequencer, overall.with_timeouts(context.timeouts(metadata))).await?;
        let revision = bound.read_at(request.revision)?;
        let compact_revision = match bound.compacted {
            0 => NEVER_COMPACTED,
            // Only if the client names the revision. Others use the newest one, to learn what is compacted.
            compacted if compacted == request.revision => compacted_before(context, compacted, call).await?,
            compacted => compacted,
        };
        let hashed = tokio::select! {
            biased;
            hashed = hash(context, KeyRange::user(b"", &[0]), revision, overall) => hashed,
            never = history_hold::keep(context, revision) => match never {},
        };
        match hashed {
            Ok(hash) => {
                return Ok(HashKvResponse {
                    header: Some(ResponseHeader { revision: bound.revision, ..ResponseHeader::default() }),
                    hash: never_zero(hash.crc),
                    compact_revision,
                    hash_revision: revision,
                });
            }
            Err(status) if is_etcd_error(&status, error::COMPACTED) => back_off(&mut attempt, call).await?,
            Err(status) => return Err(status),
        }
    }
}

fn for_one_step(overall: RequestContext) -> RequestContext {
    overall.with_deadline(overall.deadline().min(Timeouts::within(HASHING_MAX).deadline))
}

/// The revision that was compacted before `compacted`, the newest compacted one. Builds before 0.1.0 did not record it; then it is
/// `compacted` itself, as in an etcd that has been restarted since.
async fn compacted_before(context: &ProxyContext, compacted: i64, call: RequestContext) -> Result<i64, Status> {
    let status = context.placement.get_status(StatusRequest {}, call.deadline()).await;
    let status = status.map_err(|error| match error {
        ClientError::Refused(status) => status,
        ClientError::Unreachable { .. } => error::TIMEOUT.into(),
    })?;
    // There was another compaction in the meantime, so the revision is gone.
    if status.compacted > compacted {
        return Err(error::COMPACTED.into());
    }
    Ok(status.compacted_before.unwrap_or(compacted))
}

fn hash(
    context: &ProxyContext,
    span: KeyRange,
    revision: i64,
    call: RequestContext,
) -> BoxFuture<'_, Result<RangeHash, Status>> {
    Box::pin(async move {
        let pieces = context.regions.split_by_region(&span, for_one_step(call)).await?;
        let asked: Vec<_> = pieces.into_iter().map(|(_, piece)| hash_piece(context, piece, revision, call)).collect();
        let hashes = futures::stream::iter(asked).buffered(FANOUT);
        hashes.try_fold(RangeHash::default(), |whole, next| async move { Ok(whole.then(next)) }).await
    })
}

/// The hash of `piece`, which belonged to a single region when it was looked up.
async fn hash_piece(
    context: &ProxyContext,
    piece: KeyRange,
    revision: i64,
    call: RequestContext,
) -> Result<RangeHash, Status> {
    let op = region_request::Op::Hash(HashRequest {
        revision,
        boundary: revision,
        start: piece.start.clone(),
        end: piece.end.clone(),
        catch_up_ms: 0,
        piece_bytes: 0,
        audit: None,
        at_leader: !context.heartbeater.is_open(),
    });
    let within = |range: &KeyRange| range.contains_range(&piece);
    let region_call = RegionCall { anchor: &piece.start, within, op: &op };
    match context.regions.call(region_call, for_one_step(call)).await {
        Ok(region_response::Result::Hash(hash)) => Ok(hash.into()),
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => hash(context, piece, revision, call).await,
    }
}
