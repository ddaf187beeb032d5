//! Deletes ranges under locks without listing their keys (rule M8).
//!
//! 1. The plan cuts the ranges into *segments*: at the bounds of all deletes and regions, and around keys that are named one by one. So
//!    every operation deletes all of a segment, or does not touch it. The regions count the keys of each.
//! 2. The evaluation sees one *stand-in* key for each segment that has keys, and deletes it like any other.
//! 3. The delete of a stand-in becomes a wipe, which takes a sub-revision for each key of the segment. The region applies it in chunks.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use braid_proto::etcd::etcdserverpb::{
    DeleteRangeResponse, RangeRequest, RangeResponse, TxnResponse, response_op::Response as Done,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{Change, RangeDelete, TxnShare, region_response};
use braid_store_client::RequestContext;
use braid_store_client::read_revision;
use braid_store_core::record::Record;
use bytes::Bytes;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use crate::admit::memory_wait::refuse_if_too_large;
use crate::context::ProxyContext;
use crate::kv::range::{snapshot, snapshots_in_turn};

/// Segments that are read in parallel.
const FANOUT: usize = 16;

/// The segments that have keys, by their starts, with the numbers of their keys.
#[derive(Default)]
pub struct DeleteSegments(BTreeMap<Bytes, (KeyRange, i64)>);

impl DeleteSegments {
    /// Adds a segment and returns its stand-in, unless the segment is empty.
    pub fn add(&mut self, span: &KeyRange, count: i64) -> Option<(Bytes, Record)> {
        (count > 0).then(|| {
            self.0.insert(span.start.clone(), (span.clone(), count));
            (span.start.clone(), Record::default())
        })
    }

    pub fn find(&self, key: &[u8]) -> Option<&KeyRange> {
        let (_, (span, _)) = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        span.contains(key).then_some(span)
    }

    /// The number of keys that `changes` stand for.
    fn keys(&self, changes: &[Change]) -> i64 {
        changes.iter().map(|change| self.0.get(&change.key).map_or(1, |(_, count)| *count)).sum()
    }

    /// Converts the result of an evaluation to the writes of all regions, and corrects the numbers of deleted keys in `answer`.
    pub fn expand(&self, changes: Vec<Change>, answer: &mut region_response::Result) -> Result<TxnShare, Status> {
        if u32::try_from(self.keys(&changes)).is_err() {
            return Err(Status::resource_exhausted(
                "braid: one request can delete at most 2^32 keys; delete smaller ranges",
            ));
        }
        for (first, delete) in deletes(answer) {
            delete.deleted = self.keys(&changes[first..][..delete.deleted as usize]);
        }
        let (mut writes, mut sub) = (TxnShare::default(), 0);
        for change in changes {
            if let Some((KeyRange { start, end }, count)) = self.0.get(&change.key).cloned() {
                writes.wipes.push(RangeDelete { start, end, first_sub: sub, lease: 0 });
                sub += count as u32;
            } else {
                writes.changes.push(change);
                writes.subs.push(sub);
                sub += 1;
            }
        }
        Ok(writes)
    }

    /// Replaces the stand-ins among the previous keys in `answer`. Their segments must be locked.
    pub async fn read_previous(
        &self,
        context: &ProxyContext,
        answer: &mut region_response::Result,
        call: RequestContext,
    ) -> Result<(), Status> {
        let segment = |kv: &KeyValue| self.find(&user_key(&kv.key));
        let deletes = deletes(answer);
        let spans: Vec<_> = deletes.iter().flat_map(|(_, delete)| &delete.prev_kvs).filter_map(segment).collect();
        if spans.is_empty() {
            return Ok(());
        }
        let (bound, all) = (read_revision::take(&context.sequencer, call).await?, RangeRequest::default());
        let reads: Vec<_> = spans.iter().map(|&span| snapshot(context, &all, span, bound, call)).collect();
        let found: Result<Vec<RangeResponse>, _> = futures::stream::iter(reads).buffered(FANOUT).try_collect().await;
        let mut found = match found {
            Ok(found) => found.into_iter(),
            Err(status) => {
                let asked = spans.iter().map(|&span| (span.clone(), all.clone())).collect();
                let parts = snapshots_in_turn(context, asked, bound, call);
                return Err(refuse_if_too_large(context, status, parts, call).await);
            }
        };
        for (_, delete) in deletes {
            for kv in std::mem::take(&mut delete.prev_kvs) {
                match segment(&kv) {
                    Some(_) => delete.prev_kvs.extend(found.next().expect("one read for each").kvs),
                    None => delete.prev_kvs.push(kv),
                }
            }
        }
        Ok(())
    }
}

/// The deletes in `answer`, each with the number of changes before it.
pub fn deletes(answer: &mut region_response::Result) -> Vec<(usize, &mut DeleteRangeResponse)> {
    let mut found = Vec::new();
    match answer {
        region_response::Result::DeleteRange(delete) => found.push((0, delete)),
        region_response::Result::Txn(txn) => add_deletes(txn, &mut 0, &mut found),
        _ => {}
    }
    found
}

fn add_deletes<'a>(txn: &'a mut TxnResponse, made: &mut usize, found: &mut Vec<(usize, &'a mut DeleteRangeResponse)>) {
    for done in &mut txn.responses {
        match &mut done.response {
            Some(Done::ResponsePut(_)) => *made += 1,
            Some(Done::ResponseDeleteRange(delete)) => {
                let first = *made;
                *made += delete.deleted as usize;
                found.push((first, delete));
            }
            Some(Done::ResponseTxn(nested)) => add_deletes(nested, made, found),
            Some(Done::ResponseRange(_)) | None => {}
        }
    }
}
