//! Reads the range of a compare without a lock: in pieces, and only until a key fails it.

use braid_proto::etcd::etcdserverpb::{Compare, RangeRequest, RangeResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::KeyRange;
use braid_store_client::RequestContext;
use braid_store_core::eval::compare_keys;
use braid_store_core::view::RangeCompare;
use braid_world::world;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use super::plan::{PlannedRead, ReadKind};
use crate::context::ProxyContext;
use crate::kv::range::next_keys;

/// The keys of the first piece. Later ones grow until they have about as many keys or bytes as these.
const FIRST_KEYS: usize = 16;
const PIECE_KEYS: i64 = 1_024;
const PIECE_BYTES: usize = 1 << 20;
/// Regions that are read in parallel.
const FANOUT: usize = 16;

/// Returns one key of `planned` that decides `compare` at `revision` as all of them do, or none if there are none.
pub async fn deciding_key(
    context: &ProxyContext,
    (planned, compare): (&PlannedRead, &Compare),
    revision: i64,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let mut reads = Vec::new();
    for (_, span) in context.regions.split_by_region(&planned.span, call).await? {
        reads.push(deciding_key_in(context, span, RangeRequest { revision, ..planned.request() }, compare, call));
    }
    let (mut reads, mut found) = (futures::stream::iter(reads).buffered(FANOUT), None);
    while !fails(compare, found.as_ref())
        && let Some(next) = reads.try_next().await?
    {
        found = next.or(found);
    }
    Ok(RangeResponse { kvs: found.into_iter().collect(), ..RangeResponse::default() })
}

async fn deciding_key_in(
    context: &ProxyContext,
    mut rest: KeyRange,
    request: RangeRequest,
    compare: &Compare,
    call: RequestContext,
) -> Result<Option<KeyValue>, Status> {
    let (mut limit, mut found) = (world::limit(FIRST_KEYS) as i64, None);
    while !rest.is_empty() && !fails(compare, found.as_ref()) {
        let piece = next_keys(context, RangeRequest { limit, ..request.clone() }, &mut rest, call).await?;
        let bytes = piece.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
        limit = ((piece.len() * PIECE_BYTES / bytes.max(1)) as i64).clamp(1, PIECE_KEYS.min(4 * limit));
        found = piece.iter().find(|kv| fails(compare, Some(*kv))).or(found.as_ref()).or(piece.first()).cloned();
    }
    Ok(found)
}

/// Whether `planned` reads the range of a compare that one of `kvs` fails. The other keys of the range cannot change that result.
pub fn is_failed_by(planned: &PlannedRead, kvs: &[KeyValue]) -> bool {
    matches!(&planned.kind, ReadKind::Compare(compare) if kvs.iter().any(|kv| fails(compare, Some(kv))))
}

fn fails(compare: &Compare, kv: Option<&KeyValue>) -> bool {
    compare_keys(compare, kv.cloned()) == RangeCompare::Fails
}
