//! Checks that regions have no keys that reads do not show. Such keys are left by a restore that was not completed, and they would appear
//! among those of the next one.
//!
//! Each region is asked to restore keys with their whole history, which it accepts only where no key has ever been. Both keys are deleted
//! ones, the first and the last possible in the region, so nothing is written.

use std::sync::Arc;

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::frozen_text::{NOT_RESTORED, WATCHED};
use braid_proto::key::KeyRange;
use braid_proto::pb::{RestoreRequest, RestoredChange, RestoredTxn, region_request, region_response};
use braid_store_client::regions::{CallError, RegionCall};
use bytes::Bytes;
use tonic::Status;

use crate::backup::step;
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// The longest key before the end of a range is approximated with this many bytes.
const TAIL_BYTES: usize = 64;

/// Fails unless all regions are blank. `revision` is the newest one that reads have seen.
///
/// # Errors
/// A region has, or had, some keys, or does not respond in time.
pub async fn must_be_blank(context: &Arc<ProxyContext>, revision: i64) -> Result<(), Status> {
    let call = step();
    let mut left = vec![KeyRange::user(&[0], &[0])];
    while let Some(range) = left.pop() {
        for (_, piece) in context.regions.split_by_region(&range, call).await? {
            let op = region_request::Op::Restore(nothing(&piece, revision + 1));
            let within = |range: &KeyRange| range.contains_range(&piece);
            let asked = context.regions.call(RegionCall { anchor: &piece.start, within, op: &op }, call).await;
            match asked {
                Ok(region_response::Result::Restore(_)) => {}
                Ok(region_response::Result::Error(error)) if error.message.starts_with(NOT_RESTORED) => {
                    tracing::info!(why = error.message, "refused to restore a backup");
                    return Err(Status::failed_precondition(
                        "braid: an earlier restore into this cluster was not completed: start again with empty data directories",
                    ));
                }
                // A watched region does not say whether it is blank. Closing the cluster ends the watches, and the count at the end finds
                // extra keys.
                Ok(region_response::Result::Error(error)) if error.message.contains(WATCHED) => {}
                Ok(other) => return Err(unexpected(other)),
                // The region was split in the meantime.
                Err(CallError::Spread | CallError::TooLarge) => left.push(piece),
                Err(CallError::Failed(status)) => return Err(status),
            }
        }
    }
    Ok(())
}

/// A request that writes nothing, but is about all keys of `piece`.
fn nothing(piece: &KeyRange, revision: i64) -> RestoreRequest {
    let deleted = |key: Bytes| {
        let kv = Some(KeyValue { key, ..KeyValue::default() });
        RestoredTxn { revision, changes: vec![RestoredChange { kv, sub: 0, deleted: true }] }
    };
    let last = last_before(&piece.end).filter(|last| *last > piece.start);
    let txns = std::iter::once(piece.start.clone()).chain(last).map(deleted).collect();
    RestoreRequest { txns, by_key: true, ..RestoreRequest::default() }
}

/// The last key before `end`, or nearly the last if there is none.
fn last_before(end: &[u8]) -> Option<Bytes> {
    let (last, rest) = end.split_last()?;
    match last {
        0 => Some(Bytes::copy_from_slice(rest)),
        _ => Some([rest, &[last - 1], &[0xff; TAIL_BYTES]].concat().into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_writes_nothing_is_about_all_keys() {
        let keys = |start: &'static [u8], end: &'static [u8]| {
            let piece = KeyRange { start: start.into(), end: end.into() };
            let request = nothing(&piece, 7);
            let kvs = request.txns.into_iter().flat_map(|txn| txn.changes).map(|change| change.kv.expect("a key").key);
            let keys: Vec<Bytes> = kvs.collect();
            assert!(keys.iter().all(|key| piece.contains(key)), "{keys:?}");
            keys
        };
        assert_eq!(keys(b" a", b" a\0"), [&b" a"[..]]);
        let wide = keys(b" a", b" c");
        assert!(wide[0] == b" a"[..] && wide[1] > b" b\xff\xff"[..], "{wide:?}");
        assert_eq!(keys(b" a", b" c\0"), [&b" a"[..], b" c"]);
    }
}
