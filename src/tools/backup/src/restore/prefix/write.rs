//! Writes planned changes with ordinary transactions, each only if its key still has the `mod_revision` of the change.
//!
//! Few bytes are in flight, so that requests of other clients never queue behind many. A batch that fails, because it conflicts or exceeds
//! the server's limits, is repeated in smaller ones. A change near the request limit leaves no room for its guard, so it is checked before
//! and afterwards.

use std::cell::{Cell, RefCell};

use anyhow::{Context as _, Result, bail, ensure};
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
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::sort::{VersionIter, memory_of};

/// How the values of Kubernetes begin.
const KUBERNETES_ENCRYPTED: &[u8] = b"k8s:enc:";
const KUBERNETES_PROTOBUF: &[u8] = b"k8s\0";
/// Kubernetes' encryption providers that ignore the key. `aesgcm` and both versions of `kms` authenticate the key with the value.
const MOVABLE_PROVIDERS: [&[u8]; 2] = [b"aescbc:v1:", b"secretbox:v1:"];

/// How many conflicting keys are named, and how many bytes of each.
const NAMED_KEYS_MAX: usize = 20;
const NAMED_KEY_BYTES_MAX: usize = 512;

/// How grpc-go, and so braid, rejects a message for its size.
const GRPC_TOO_LARGE: &str = "grpc: received message larger than max";

/// The default of `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Transactions in flight if their order does not matter, with and without batching.
const BATCHES_AT_ONCE: usize = 4;
const KEYS_AT_ONCE: usize = 32;

/// Whether the key may be in the queue of a lock or election, which is ordered by create revision. Kubernetes' events are not.
pub fn may_be_queued(kv: &KeyValue) -> bool {
    kv.lease != 0 && !kv.value.starts_with(KUBERNETES_PROTOBUF) && !kv.value.starts_with(KUBERNETES_ENCRYPTED)
}

/// Whether Kubernetes has encrypted the value so that it may be unreadable under another key.
pub fn is_bound_to_key(value: &[u8]) -> bool {
    let provider = value.strip_prefix(KUBERNETES_ENCRYPTED);
    provider.is_some_and(|provider| !MOVABLE_PROVIDERS.iter().any(|movable| provider.starts_with(movable)))
}

pub struct KeyWriter<'c> {
    client: &'c CommandClient,
    /// Falls when a server rejects a batch for its size.
    batch_keys: Cell<usize>,
    at_once: usize,
    /// Keys that another client has changed since the comparison.
    conflicts: Cell<u64>,
    /// The first conflicting keys, escaped.
    named: RefCell<Vec<String>>,
    bar: ProgressBar,
}

impl<'c> KeyWriter<'c> {
    pub fn new(client: &'c CommandClient, is_batched: bool, total: u64) -> Self {
        let (batch_keys, at_once) = if is_batched { (BATCH_KEYS_MAX, BATCHES_AT_ONCE) } else { (1, KEYS_AT_ONCE) };
        let bar = progress::items("writing keys", Some(total));
        Self {
            client,
            batch_keys: Cell::new(batch_keys),
            at_once,
            conflicts: Cell::new(0),
            named: RefCell::default(),
            bar,
        }
    }

    pub async fn write(&self, changes: VersionIter) -> Result<()> {
        stream::iter(self.batches(changes)).try_for_each_concurrent(self.at_once, |batch| self.write_batch(batch)).await
    }

    /// Makes no change visible before an earlier one. Each key that [`may_be_queued`] gets a higher revision than all before it.
    pub async fn write_in_order(&self, changes: VersionIter) -> Result<()> {
        stream::iter(self.batches(changes)).try_for_each(|batch| self.write_batch(batch)).await
    }

    /// Returns how many keys were written, how many conflicted, and the names of the first that conflicted.
    pub fn finish(self) -> (u64, u64, Vec<String>) {
        (self.bar.position() - self.conflicts.get(), self.conflicts.get(), self.named.into_inner())
    }

    fn note_conflict(&self, key: &[u8]) {
        if self.conflicts.replace(self.conflicts.get() + 1) < NAMED_KEYS_MAX as u64 {
            let (shown, rest) = key.split_at(key.len().min(NAMED_KEY_BYTES_MAX));
            self.named.borrow_mut().push(escape(shown) + if rest.is_empty() { "" } else { "..." });
        }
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

    /// Halves what fails, so that one changed key does not cost the others a transaction each.
    async fn write_batch(&self, batch: Vec<RestoredChange>) -> Result<()> {
        let mut left = vec![&batch[..]];
        while let Some(part) = left.pop() {
            if let [change] = part {
                let written = self.write_one(change).await;
                if !written.with_context(|| format!("cannot write {}", escape(key_of(change))))? {
                    self.note_conflict(key_of(change));
                }
            } else if part.len() > self.batch_keys.get() || !self.try_together(part).await? {
                let (first, second) = part.split_at(part.len() / 2);
                left.extend([second, first]);
            }
        }
        self.bar.inc(batch.len() as u64);
        Ok(())
    }

    async fn try_together(&self, batch: &[RestoredChange]) -> Result<bool> {
        let txn = guarded(batch);
        let succeeded = self.client.call_with_retry(async |session| match send(&session, &txn).await {
            Err(status) if is_too_large(&status) || budget::is_rejection(&status) => {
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
        let response = self.client.call_with_retry(async |session| match send(&session, &txn).await {
            Err(status) if is_too_large(&status) => Ok(None),
            response => response.map(Some),
        });
        let Some(response) = response.await? else { return self.write_unguarded(change).await };
        // The response to an earlier attempt may have been lost.
        Ok(response.succeeded
            || matches!(
                response.responses.first().and_then(|first| first.response.as_ref()),
                Some(Response::ResponseRange(range)) if is_applied(range.kvs.first(), change)
            ))
    }

    /// Like [`Self::write_one`], with a plain put or delete. Fails if that has overwritten another client's change.
    async fn write_unguarded(&self, change: &RestoredChange) -> Result<bool> {
        let planned = change.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let is_unchanged = |now: Option<&KeyValue>| now.map_or(0, |kv| kv.mod_revision) == planned;
        let outcome = self.client.call_with_retry(async |session| {
            let now = get(&session, change, 0).await?;
            if !is_unchanged(now.as_ref()) {
                return Ok(UnguardedOutcome::Changed(now));
            }
            match send_unguarded(&session, change).await {
                Err(status) if is_too_large(&status) => Ok(UnguardedOutcome::TooLarge),
                revision => revision.map(UnguardedOutcome::Written),
            }
        });
        let before = match outcome.await? {
            UnguardedOutcome::Changed(now) => return Ok(is_applied(now.as_ref(), change)),
            UnguardedOutcome::TooLarge => bail!("it exceeds this cluster's --max-request-bytes: raise that limit"),
            UnguardedOutcome::Written(revision) => revision - 1,
        };
        let replaced = self.client.call_with_retry(async |session| get(&session, change, before).await).await?;
        ensure!(
            is_unchanged(replaced.as_ref()) || is_applied(replaced.as_ref(), change),
            "it is too large for a transaction, and another client changed it just before it was overwritten; \
             etcdctl get --rev {before} shows that client's version"
        );
        Ok(true)
    }
}

enum UnguardedOutcome {
    /// The key is no longer as the plan has seen it, so nothing was sent.
    Changed(Option<KeyValue>),
    TooLarge,
    /// At this revision.
    Written(i64),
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
    retry_shortage(kv_client(session).txn(session.request(txn.clone())).await)
}

/// Returns the revision of the change.
async fn send_unguarded(session: &EndpointSession, change: &RestoredChange) -> Result<i64, Status> {
    let (KeyValue { key, value, lease, .. }, mut kv) = (change.kv.clone().unwrap_or_default(), kv_client(session));
    let header = if change.deleted {
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        retry_shortage(kv.delete_range(session.request(delete)).await)?.header
    } else {
        let put = PutRequest { key, value, lease, ..PutRequest::default() };
        retry_shortage(kv.put(session.request(put)).await)?.header
    };
    Ok(header.unwrap_or_default().revision)
}

/// Reads the key of `change` at a revision; 0 is the newest.
async fn get(session: &EndpointSession, change: &RestoredChange, revision: i64) -> Result<Option<KeyValue>, Status> {
    let request = RangeRequest { key: key_of(change).clone(), revision, ..RangeRequest::default() };
    Ok(retry_shortage(kv_client(session).range(session.request(request)).await)?.kvs.pop())
}

fn kv_client(session: &EndpointSession) -> KvClient<Channel> {
    KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX)
}

/// If other requests hold the server's memory, has this one retried after a pause.
fn retry_shortage<T>(response: Result<tonic::Response<T>, Status>) -> Result<T, Status> {
    match response {
        Err(status) if budget::is_shortage(&status) => Err(Status::unavailable(status.message())),
        response => response.map(tonic::Response::into_inner),
    }
}

/// Whether a request exceeds the limits of the server, or those of its gRPC transport.
fn is_too_large(status: &Status) -> bool {
    [error::TOO_MANY_OPS.message, error::REQUEST_TOO_LARGE.message].contains(&status.message())
        || status.code() == Code::ResourceExhausted && status.message().starts_with(GRPC_TOO_LARGE)
}

/// Whether a key is as `change` would leave it.
fn is_applied(now: Option<&KeyValue>, change: &RestoredChange) -> bool {
    let wanted = change.kv.as_ref().filter(|_| !change.deleted);
    now.map(|kv| (&kv.value, kv.lease)) == wanted.map(|kv| (&kv.value, kv.lease))
}
