//! Writes planned changes with ordinary transactions, each only if its key still has the `mod_revision` of the change.
//!
//! Few bytes are in flight, so that requests of other clients never queue behind many. A batch that conflicts, or exceeds the server's
//! limits, is repeated key by key.

use std::cell::Cell;

use anyhow::{Context as _, Result};
use braid_archive::order::{RevisionedChange, key_of};
use braid_command::client::{CommandClient, EndpointSession};
use braid_command::key_text::escape;
use braid_command::progress;
use braid_common::budget;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use futures::stream::{self, TryStreamExt as _};
use indicatif::ProgressBar;
use tonic::Status;

use crate::sort::{VersionIter, memory_of};

/// How the values of Kubernetes begin.
pub const KUBERNETES_ENCRYPTED: &[u8] = b"k8s:enc:";
const KUBERNETES_PROTOBUF: &[u8] = b"k8s\0";

/// The default of `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Transactions in flight, with and without batching.
const BATCHES_AT_ONCE: usize = 4;
const KEYS_AT_ONCE: usize = 32;

/// Whether the key may be in the queue of a lock or election, which is ordered by create revision. Kubernetes' events are not.
pub fn may_be_queued(kv: &KeyValue) -> bool {
    kv.lease != 0 && !kv.value.starts_with(KUBERNETES_PROTOBUF) && !kv.value.starts_with(KUBERNETES_ENCRYPTED)
}

pub struct KeyWriter<'c> {
    client: &'c CommandClient,
    /// Falls when a server rejects a batch for its size.
    batch_keys: Cell<usize>,
    at_once: usize,
    /// Keys that another client has changed since the comparison.
    conflicts: Cell<u64>,
    bar: ProgressBar,
}

impl<'c> KeyWriter<'c> {
    pub fn new(client: &'c CommandClient, is_batched: bool, total: u64) -> Self {
        let (batch_keys, at_once) = if is_batched { (BATCH_KEYS_MAX, BATCHES_AT_ONCE) } else { (1, KEYS_AT_ONCE) };
        let bar = progress::items("writing keys", Some(total));
        Self { client, batch_keys: Cell::new(batch_keys), at_once, conflicts: Cell::new(0), bar }
    }

    pub async fn write(&self, changes: VersionIter) -> Result<()> {
        stream::iter(self.batches(changes)).try_for_each_concurrent(self.at_once, |batch| self.write_batch(batch)).await
    }

    /// Gives each key that [`may_be_queued`] a higher revision than all before it.
    pub async fn write_in_order(&self, changes: VersionIter) -> Result<()> {
        stream::iter(self.batches(changes)).try_for_each(|batch| self.write_batch(batch)).await
    }

    /// Returns how many keys were written, and how many conflicted.
    pub fn finish(self) -> (u64, u64) {
        (self.bar.position() - self.conflicts.get(), self.conflicts.get())
    }

    fn batches(&self, changes: VersionIter) -> impl Iterator<Item = Result<Vec<RestoredChange>>> {
        let mut changes = changes.peekable();
        std::iter::from_fn(move || {
            let (mut bytes, mut batch) = match changes.next()? {
                Ok((_, first)) => (memory_of(&first), vec![first]),
                Err(error) => return Some(Err(error)),
            };
            while batch.len() < self.batch_keys.get()
                && let Some(Ok((_, change))) = changes.next_if(|next| can_join(next, bytes))
            {
                bytes += memory_of(&change);
                batch.push(change);
            }
            Some(Ok(batch))
        })
    }

    async fn write_batch(&self, batch: Vec<RestoredChange>) -> Result<()> {
        if batch.len() == 1 || !self.try_together(&batch).await? {
            for change in &batch {
                let written = self.write_one(change).await;
                if !written.with_context(|| format!("cannot write {}", escape(key_of(change))))? {
                    self.conflicts.set(self.conflicts.get() + 1);
                }
            }
        }
        self.bar.inc(batch.len() as u64);
        Ok(())
    }

    async fn try_together(&self, batch: &[RestoredChange]) -> Result<bool> {
        let txn = guarded(batch);
        let too_large = [error::TOO_MANY_OPS.message, error::REQUEST_TOO_LARGE.message];
        let succeeded = self.client.call_with_retry(async |session| match send(&session, &txn).await {
            Err(status) if too_large.contains(&status.message()) || budget::is_rejection(&status) => {
                self.batch_keys.set(self.batch_keys.get().min(batch.len() / 2));
                Ok(false)
            }
            response => response.map(|response| response.succeeded),
        });
        succeeded.await
    }

    /// Returns false if another client has changed the key.
    async fn write_one(&self, change: &RestoredChange) -> Result<bool> {
        let get = Request::RequestRange(RangeRequest { key: key_of(change).clone(), ..RangeRequest::default() });
        let failure = vec![RequestOp { request: Some(get) }];
        let txn = TxnRequest { failure, ..guarded(std::slice::from_ref(change)) };
        let response = self.client.call_with_retry(async |session| send(&session, &txn).await).await?;
        // The response to an earlier attempt may have been lost.
        Ok(response.succeeded || is_applied(&response, change))
    }
}

/// Whether `next` can be added to a batch of this size.
fn can_join(next: &Result<RevisionedChange>, bytes: usize) -> bool {
    let Ok((_, change)) = next else { return false };
    bytes + memory_of(change) <= BATCH_BYTES_MAX && !change.kv.as_ref().is_some_and(may_be_queued)
}

fn guarded(changes: &[RestoredChange]) -> TxnRequest {
    let mut txn = TxnRequest::default();
    for change in changes {
        let KeyValue { key, value, lease, mod_revision, .. } = change.kv.clone().unwrap_or_default();
        txn.compare.push(Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..Compare::default()
        });
        let request = match change.deleted {
            true => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
            false => Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() }),
        };
        txn.success.push(RequestOp { request: Some(request) });
    }
    txn
}

async fn send(session: &EndpointSession, txn: &TxnRequest) -> Result<TxnResponse, Status> {
    let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    match kv.txn(session.request(txn.clone())).await {
        // Other requests hold the server's memory, so this one is retried after a pause.
        Err(status) if budget::is_shortage(&status) => Err(Status::unavailable(status.message())),
        response => response.map(tonic::Response::into_inner),
    }
}

/// Whether the key that a transaction has read is as `change` would leave it.
fn is_applied(response: &TxnResponse, change: &RestoredChange) -> bool {
    let Some(Response::ResponseRange(range)) = response.responses.first().and_then(|first| first.response.as_ref())
    else {
        return false;
    };
    let wanted = change.kv.as_ref().filter(|_| !change.deleted);
    range.kvs.first().map(|kv| (&kv.value, kv.lease)) == wanted.map(|kv| (&kv.value, kv.lease))
}
