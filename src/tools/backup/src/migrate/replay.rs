//! Replays one transaction of the new side as one transaction of the old side, at the same revision.
//!
//! If a response is lost, the transaction must not be repeated. So it is conditional on one of its keys being unchanged. A key that it
//! changes twice may look the same afterwards, so such a transaction also puts [`VOID`], and is conditional on that. And if the resulting
//! revision is not the expected one, something else has written to the old side.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::future::ready;

use anyhow::{Context as _, Result, ensure};
use braid_command::client::CommandClient;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    request_op::Request,
};
use braid_proto::pb::{RestoredChange, RestoredTxn};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::clusters::OLD;

#[cfg(test)]
mod tests;

/// The key that is put at revisions for which the new side has no transaction, and where no other key shows that a transaction was done.
pub const VOID: &[u8] = b"\0braid migrate, void";
/// Operations that etcd accepts in one transaction by default (`--max-txn-ops`).
const OPS_MAX: usize = 128;
/// Operations in each of three levels of transactions, if one is not enough.
const OPS_EACH: usize = OPS_MAX / 3;
/// Revisions that are used up in parallel.
const VOIDS_AT_ONCE: usize = 32;
/// The most revisions that are used up in a row. etcd takes minutes for as many, and keeps each until it is compacted.
const VOIDS_MAX: i64 = 1_000_000;
/// Maximum size of a transaction whose deleted keys are listed one by one. etcd accepts requests of up to 1.5 MiB by default
/// (`--max-request-bytes`).
const DELETED_BYTES: usize = 512 << 10;

/// The old side is not at the revision to which the move has brought it.
#[derive(Debug, thiserror::Error)]
#[error(
    "the old side is at revision {at}, but the new one was at {revision}: something else has written to the old side, or \
     a lease has expired there"
)]
pub struct Diverged {
    at: i64,
    revision: i64,
}

/// The new side is further ahead than the old one can skip.
#[derive(Debug, thiserror::Error)]
#[error(
    "the new side is {0} revisions ahead, as after a restore or a recovery. etcd needs a write for each, so they are too \
     many to skip"
)]
pub struct TooFarAhead(i64);

pub async fn replay(old: &CommandClient, txn: &RestoredTxn) -> Result<()> {
    let twice = RepeatedKeys::of(&txn.changes);
    let is_shown_by_void = !twice.is_empty();
    let mut ops = ops(old, &txn.changes, twice).await?;
    let before = match is_shown_by_void {
        true => {
            ops.push(put_of_void());
            void_is_before(txn.revision)
        }
        false => is_unchanged(txn.changes.first().context("a transaction changes something")?),
    };
    must_be_at(txn.revision, commit(old, before, nested(ops)).await?)
}

/// Holds until `first`, the only change of its key in the transaction, is done.
fn is_unchanged(first: &RestoredChange) -> Compare {
    let kv = first.kv.clone().unwrap_or_default();
    let (result, version) =
        if first.deleted { (CompareResult::Greater, 0) } else { (CompareResult::Equal, kv.version - 1) };
    Compare {
        key: kv.key,
        result: result.into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    }
}

/// Uses up the revisions after `at` up to `revision` without changing any client's key. There are thousands after a failover.
///
/// The last put of the key makes the condition false for all others. So they can be sent in parallel, and repeated, without going too far.
pub async fn void(old: &CommandClient, at: i64, revision: i64) -> Result<()> {
    ensure!(revision - at <= VOIDS_MAX, TooFarAhead(revision - at));
    // Not how often by now, because a late put of an earlier attempt may have followed.
    let before = voids(old, at).await?;
    let puts = stream::iter(at..revision).map(|_| put_void(old, revision)).buffer_unordered(VOIDS_AT_ONCE);
    let reached = puts.try_fold(at, |reached, now| ready(Ok::<_, anyhow::Error>(reached.max(now)))).await?;
    // Each revision must come from a put of the key.
    must_be_at(at + voids(old, reached).await? - before, reached)
}

/// Deletes [`VOID`], so that neither clients nor another move find it.
pub async fn delete_void(old: &CommandClient) -> Result<()> {
    let request = DeleteRangeRequest { key: VOID.into(), ..DeleteRangeRequest::default() };
    let deleted = old.call_with_retry(async |session| {
        KvClient::new(session.channel.clone()).delete_range(session.request(request.clone())).await.map(drop)
    });
    deleted.await.context(OLD)
}

/// Compacts the old side, unless it is compacted there already.
pub async fn compact(old: &CommandClient, revision: i64) -> Result<()> {
    let request = CompactionRequest { revision, physical: false };
    let compacted = old.call_with_retry(async |session| {
        match KvClient::new(session.channel.clone()).compact(session.request(request)).await {
            Err(status) if status.message() != error::COMPACTED.message => Err(status),
            _ => Ok(()),
        }
    });
    compacted.await.context(OLD)
}

/// Returns the revision after it.
async fn put_void(old: &CommandClient, last: i64) -> Result<i64> {
    commit(old, void_is_before(last), vec![put_of_void()]).await
}

fn put_of_void() -> Request {
    Request::RequestPut(PutRequest { key: VOID.into(), ..PutRequest::default() })
}

/// Holds until [`VOID`] is put at `revision`.
fn void_is_before(revision: i64) -> Compare {
    Compare {
        key: VOID.into(),
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// How often [`VOID`] had been put at `revision`.
async fn voids(old: &CommandClient, revision: i64) -> Result<i64> {
    let found = range(old, RangeRequest { key: VOID.into(), revision, ..RangeRequest::default() }).await?;
    Ok(found.kvs.first().map_or(0, |kv| kv.version))
}

/// Runs `ops` in one transaction if `before` holds. Returns the revision after it.
pub async fn commit(old: &CommandClient, before: Compare, ops: Vec<Request>) -> Result<i64> {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    let request = TxnRequest { compare: vec![before], success, failure: Vec::new() };
    let response = old.call_with_retry(async |session| {
        Ok(KvClient::new(session.channel.clone()).txn(session.request(request.clone())).await?.into_inner())
    });
    Ok(response.await.context(OLD)?.header.unwrap_or_default().revision)
}

/// Fails with [`Diverged`] unless the old side, which is `at` a revision, is at the expected one.
pub fn must_be_at(revision: i64, at: i64) -> Result<()> {
    ensure!(at == revision, Diverged { at, revision });
    Ok(())
}

/// Keys that a transaction changes twice. etcd accepts only two forms of that, so it has to be asked in these forms again.
#[derive(Default)]
struct RepeatedKeys {
    /// The first key that is deleted and then put. All keys from there on are deleted before the puts.
    replaced: Option<Bytes>,
    /// Keys that one transaction within the transaction puts, and a later one deletes.
    undone: BTreeSet<Bytes>,
}

impl RepeatedKeys {
    fn of(changes: &[RestoredChange]) -> Self {
        let (mut twice, mut last) = (Self::default(), HashMap::new());
        for RestoredChange { kv, deleted, .. } in changes {
            let Some(key) = kv.as_ref().map(|kv| &kv.key) else { continue };
            match (last.insert(key, *deleted), *deleted) {
                (Some(true), false) if twice.replaced.as_ref().is_none_or(|first| key < first) => {
                    twice.replaced = Some(key.clone());
                }
                (Some(false), true) => _ = twice.undone.insert(key.clone()),
                _ => {}
            }
        }
        twice
    }

    fn is_empty(&self) -> bool {
        self.replaced.is_none() && self.undone.is_empty()
    }

    /// Whether [`Self::ops`] deletes `key`.
    fn deletes(&self, key: &Bytes) -> bool {
        self.undone.contains(key) || self.replaced.as_ref().is_some_and(|first| first <= key)
    }

    /// The operations to be done before the remaining puts.
    fn ops(self) -> impl Iterator<Item = Request> {
        let alone = |op| {
            let success = vec![RequestOp { request: Some(op) }];
            Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() })
        };
        let put = |key| Request::RequestPut(PutRequest { key, ..PutRequest::default() });
        let all_from = self.replaced.map(|first| delete(first, Bytes::from_static(&[0])));
        let undone = self.undone.into_iter().flat_map(move |key| [put(key.clone()), delete(key, Bytes::new())]);
        all_from.into_iter().chain(undone.map(alone))
    }
}

async fn ops(old: &CommandClient, changes: &[RestoredChange], twice: RepeatedKeys) -> Result<Vec<Request>> {
    let kvs = changes.iter().map(|change| (change.deleted, change.kv.clone().unwrap_or_default()));
    let deleted = kvs.clone().filter(|(deleted, kv)| *deleted && !twice.deletes(&kv.key));
    let deleted: Vec<Bytes> = deleted.map(|(_, kv)| kv.key).collect();
    let bytes: usize = kvs.clone().map(|(_, kv)| kv.key.len() + kv.value.len()).sum();
    let mut ops = match !deleted.is_empty() && bytes > DELETED_BYTES {
        true => {
            let put = kvs.clone().filter(|(deleted, _)| !deleted).map(|(_, kv)| kv.key).collect();
            ranges(old, deleted, &put).await?
        }
        false => deleted.into_iter().map(|key| delete(key, Bytes::new())).collect(),
    };
    let puts = kvs.filter(|(deleted, kv)| !deleted && !twice.undone.contains(&kv.key)).map(|(_, kv)| {
        Request::RequestPut(PutRequest { key: kv.key, value: kv.value, lease: kv.lease, ..PutRequest::default() })
    });
    let puts: Vec<Request> = puts.collect();
    ops.extend(twice.ops().chain(puts));
    Ok(ops)
}

/// Groups operations into transactions within the transaction, so that no part has more than etcd accepts. It counts the operations of each
/// transaction together with those of the ones around it.
fn nested(mut ops: Vec<Request>) -> Vec<Request> {
    // One is left for those that are transactions already.
    if ops.len() < OPS_MAX {
        return ops;
    }
    while ops.len() > OPS_EACH {
        let mut left = ops.into_iter().map(|op| RequestOp { request: Some(op) }).peekable();
        ops = Vec::new();
        while left.peek().is_some() {
            let success = left.by_ref().take(OPS_EACH).collect();
            ops.push(Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() }));
        }
    }
    ops
}

/// Deletes exactly these keys, using ranges, which are smaller than a list of all keys. etcd rejects a range with a key that is `put`.
async fn ranges(old: &CommandClient, mut keys: Vec<Bytes>, put: &BTreeSet<Bytes>) -> Result<Vec<Request>> {
    keys.sort_unstable();
    let (mut ops, mut left) = (Vec::new(), VecDeque::from([&keys[..]]));
    while let Some(keys) = left.pop_front() {
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { continue };
        let end = Bytes::from([&last[..], &[0]].concat());
        let is_free = put.range(first.clone()..end.clone()).next().is_none();
        if keys.len() == 1 || is_free && count(old, first.clone(), end.clone()).await? == keys.len() as i64 {
            ops.push(delete(first.clone(), end));
        } else {
            let (one, other) = keys.split_at(keys.len() / 2);
            left.extend([one, other]);
        }
    }
    Ok(ops)
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() })
}

async fn count(old: &CommandClient, key: Bytes, range_end: Bytes) -> Result<i64> {
    Ok(range(old, RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }).await?.count)
}

async fn range(old: &CommandClient, request: RangeRequest) -> Result<RangeResponse> {
    let asked = old.call_with_retry(async |session| {
        Ok(KvClient::new(session.channel.clone()).range(session.request(request.clone())).await?.into_inner())
    });
    asked.await.context(OLD)
}
