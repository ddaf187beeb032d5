//! Notes what the current call is about. Outside of a recorded call, these functions do nothing.

use std::cell::RefCell;
use std::sync::Arc;

use braid_insight::load::{RequestUsage, SampleLabels};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeResponse, RangeResponse, TxnRequest, TxnResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::span::txn_writes;
use braid_store_client::trace::with_swapped;
use bytes::Bytes;

use super::quota_counters::QuotaUse;
use super::{ClientLoadRecorder, conflict};

/// For how many keys one transaction counts.
const KEYS_MAX: usize = 8;

thread_local! {
    static CURRENT: RefCell<Option<CallAnnotations>> = const { RefCell::new(None) };
}

/// What a call is about.
#[derive(Clone)]
pub(super) struct CallAnnotations {
    pub meter: Arc<ClientLoadRecorder>,
    pub method: &'static str,
    pub user: Option<Arc<str>>,
    pub key: Bytes,
    pub range_end: Bytes,
    /// The key for whose quota a transaction counts.
    txn_quota_key: Option<Bytes>,
    /// Further keys that a transaction puts, or that may have failed its comparison. Any of them may be the contended one.
    other_keys: Vec<Bytes>,
    /// The compares of a transaction that writes, unless all are of `key`.
    compares: Vec<Compare>,
    pub request_bytes: u64,
    pub response: ResponseSize,
    pub is_write: bool,
    pub has_failed_comparison: bool,
    pub is_over_quota: bool,
    /// Whether the caller may use [`Self::quota_key`]. Only then does the call count for a quota, or anybody could raise a tenant's bill.
    pub is_permitted: bool,
}

/// The keys that a response returns or has deleted, and the bytes that it returns.
#[derive(Clone, Copy, Default)]
pub(super) struct ResponseSize {
    pub keys: u64,
    pub bytes: u64,
    /// The puts of a transaction.
    pub puts: u64,
}

/// The call is made by this user.
pub fn user(name: &Arc<str>) {
    with(|annotations| annotations.user = Some(Arc::clone(name)));
}

/// It reads these keys.
pub fn read(key: &Bytes, range_end: &Bytes) {
    with(|annotations| annotations.set_keys(key, range_end));
}

/// It writes these keys, with a request of this size.
pub fn write(key: &Bytes, range_end: &Bytes, bytes: usize) {
    with(|annotations| {
        annotations.set_keys(key, range_end);
        (annotations.is_write, annotations.request_bytes) = (true, bytes as u64);
    });
}

/// It is a transaction of this size.
pub fn txn(txn: &TxnRequest, bytes: usize) {
    with(|annotations| {
        (annotations.is_write, annotations.request_bytes) = (txn_writes(txn), bytes as u64);
        let compared = || txn.compare.first().map(|compare| (compare.key.clone(), compare.range_end.clone()));
        (annotations.key, annotations.range_end) =
            first_keys(txn, annotations.is_write).or_else(compared).unwrap_or_default();
        annotations.txn_quota_key = annotations.meter.requests.quotas.counted_key(&annotations.key, txn);
        if annotations.is_write {
            annotations.add_puts(txn);
            if txn.compare.iter().any(|compare| compare.key != annotations.key) {
                annotations.compares.clone_from(&txn.compare);
            }
        }
    });
}

/// A quota or its user's limit rejects it. Unlike a full or overloaded store, which gives the same error, that is the client's fault.
pub fn over_quota() {
    with(|annotations| annotations.is_over_quota = true);
}

/// Its caller may use the key for whose quota it counts, if `may_use` says so.
pub fn permitted_if(may_use: impl FnOnce(&[u8]) -> bool) {
    with(|annotations| annotations.is_permitted = may_use(annotations.quota_key()));
}

pub fn range_response(answer: &RangeResponse) {
    with(|annotations| annotations.response = ResponseSize::of(&answer.kvs));
}

pub fn delete_response(answer: &DeleteRangeResponse) {
    with(|annotations| annotations.response = ResponseSize::of_delete(answer));
}

pub fn txn_response(answer: &TxnResponse) {
    with(|annotations| {
        (annotations.response, annotations.has_failed_comparison) = (ResponseSize::of_txn(answer), !answer.succeeded);
        if !answer.succeeded {
            annotations.charge_failed_compare(answer);
        }
    });
}

/// Returns a function that counts the chunks of its response, which are sent after its recording has ended.
pub fn chunk_counter() -> impl Fn(&RangeResponse) + Send + 'static {
    let annotations = with(|annotations| annotations.clone());
    move |chunk: &RangeResponse| {
        if let Some(annotations) = &annotations {
            let ResponseSize { keys, bytes, .. } = ResponseSize::of(&chunk.kvs);
            annotations.count(&RequestUsage { keys, bytes, ..RequestUsage::default() });
            annotations
                .meter
                .requests
                .quotas
                .add(&annotations.key, QuotaUse { sent_bytes: bytes, ..QuotaUse::default() });
        }
    }
}

/// Stops recording the call, so that `health` does not count its error as a failure. Its gRPC metrics are unaffected.
pub fn discard() {
    CURRENT.set(None);
}

/// The meter of its connection.
pub fn meter() -> Option<Arc<ClientLoadRecorder>> {
    with(|annotations| Arc::clone(&annotations.meter))
}

/// Runs `work` with `annotations` as the current ones.
pub(super) fn enter<T>(annotations: &mut Option<CallAnnotations>, work: impl FnOnce() -> T) -> T {
    with_swapped(&CURRENT, annotations, work)
}

impl CallAnnotations {
    pub fn new(meter: Arc<ClientLoadRecorder>, method: &'static str) -> Self {
        Self {
            meter,
            method,
            user: None,
            key: Bytes::new(),
            range_end: Bytes::new(),
            txn_quota_key: None,
            other_keys: Vec::new(),
            compares: Vec::new(),
            request_bytes: 0,
            response: ResponseSize::default(),
            is_write: matches!(method, "LeaseGrant" | "LeaseRevoke"),
            has_failed_comparison: false,
            is_over_quota: false,
            is_permitted: false,
        }
    }

    /// The key for whose quota the call counts.
    pub fn quota_key(&self) -> &Bytes {
        self.txn_quota_key.as_ref().unwrap_or(&self.key)
    }

    /// Counts `usage` for the call's client, user and keys, if it is sampled.
    pub fn count(&self, usage: &RequestUsage) {
        let Some(weight) = self.meter.sample(usage) else { return };
        let client = self.meter.host();
        let user = self.user.as_deref().unwrap_or_default();
        let names = SampleLabels { client, user, method: self.method, key: &self.key, range_end: &self.range_end };
        self.meter.add(&names, &self.other_keys, usage, weight);
    }

    fn has_key(&self, key: &Bytes) -> bool {
        self.key == key || self.other_keys.contains(key)
    }

    fn add_key(&mut self, key: &Bytes) {
        if self.other_keys.len() + 1 < KEYS_MAX && !self.has_key(key) {
            self.other_keys.push(key.clone());
        }
    }

    /// Adds the keys that `txn` puts if its comparison holds.
    fn add_puts(&mut self, txn: &TxnRequest) {
        for op in &txn.success {
            match &op.request {
                Some(Request::RequestPut(put)) => self.add_key(&put.key),
                Some(Request::RequestTxn(inner)) => self.add_puts(inner),
                _ => {}
            }
        }
    }

    /// Replaces the keys by those whose compares may have failed.
    fn charge_failed_compare(&mut self, response: &TxnResponse) {
        let compares = std::mem::take(&mut self.compares);
        let suspects = conflict::suspects(&compares, response, |key| self.has_key(key));
        self.other_keys.clear();
        if let Some((first, others)) = suspects.split_first() {
            self.set_keys(&first.key, &first.range_end);
            others.iter().filter(|other| other.range_end.is_empty()).for_each(|other| self.add_key(&other.key));
        }
    }

    fn set_keys(&mut self, key: &Bytes, range_end: &Bytes) {
        (self.key, self.range_end) = (key.clone(), range_end.clone());
    }
}

impl ResponseSize {
    fn of(kvs: &[KeyValue]) -> Self {
        Self {
            keys: kvs.len() as u64,
            bytes: kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum(),
            puts: 0,
        }
    }

    fn of_delete(answer: &DeleteRangeResponse) -> Self {
        Self { keys: answer.deleted.unsigned_abs(), ..Self::of(&answer.prev_kvs) }
    }

    fn of_txn(answer: &TxnResponse) -> Self {
        answer.responses.iter().filter_map(|op| op.response.as_ref()).fold(Self::default(), |sum, response| {
            let more = match response {
                Response::ResponseRange(range) => Self::of(&range.kvs),
                Response::ResponsePut(put) => Self { puts: 1, ..Self::of(put.prev_kv.as_slice()) },
                Response::ResponseDeleteRange(delete) => Self::of_delete(delete),
                Response::ResponseTxn(inner) => Self::of_txn(inner),
            };
            Self { keys: sum.keys + more.keys, bytes: sum.bytes + more.bytes, puts: sum.puts + more.puts }
        })
    }
}

/// The keys of the first write or read. Comparisons say less: many clients guard all their writes with the same key.
fn first_keys(txn: &TxnRequest, of_write: bool) -> Option<(Bytes, Bytes)> {
    txn.success.iter().chain(&txn.failure).find_map(|op| match op.request.as_ref()? {
        Request::RequestRange(range) => (!of_write).then(|| (range.key.clone(), range.range_end.clone())),
        Request::RequestPut(put) => Some((put.key.clone(), Bytes::new())),
        Request::RequestDeleteRange(delete) => Some((delete.key.clone(), delete.range_end.clone())),
        Request::RequestTxn(inner) => first_keys(inner, of_write),
    })
}

fn with<T>(change: impl FnOnce(&mut CallAnnotations) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|annotations| annotations.as_mut().map(change))
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp};
    use braid_proto::id::ClusterId;
    use tonic::Code;

    use super::*;
    use crate::config::ProxyConfig;
    use crate::metrics::call_metrics::CallMetrics;
    use crate::request_recorder::{CallRecording, RequestRecorder};

    #[test]
    fn a_conflict_is_charged_to_the_compared_key_wherever_it_is_written() {
        let requests = RequestRecorder::new(&ProxyConfig::new(ClusterId(1), 1, "p1"), Arc::default());
        let meter = requests.meter("client:1").expect("requests are recorded");
        let put = |key: &'static str| RequestOp {
            request: Some(Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() })),
        };
        let compare = vec![Compare { key: "count".into(), ..Compare::default() }];
        let request = TxnRequest { compare, success: vec![put("object"), put("count")], failure: Vec::new() };
        for succeeded in [false, false, true] {
            let mut annotations = Some(CallAnnotations::new(Arc::clone(&meter), "Txn"));
            enter(&mut annotations, || {
                txn(&request, 0);
                txn_response(&TxnResponse { succeeded, ..TxnResponse::default() });
            });
            let usage = RequestUsage { requests: 1, is_write: true, is_conflict: !succeeded, ..Default::default() };
            annotations.expect("they were only lent").count(&usage);
        }
        let keys = requests.take().1.keys;
        let counted: Vec<_> = keys.iter().map(|key| (&key.name[..], key.writes, key.conflicts)).collect();
        assert_eq!(counted, [(&b"count"[..], 3, 2), (&b"object"[..], 1, 0)]);
    }

    #[tokio::test]
    async fn a_discarded_call_is_not_reported_as_a_failure() {
        let meter = RequestRecorder::new(&ProxyConfig::new(ClusterId(1), 1, "p1"), Arc::default()).meter("client:1");
        let calls = Arc::new(CallMetrics::new());
        for is_discarded in [false, true] {
            let call = calls.start("/etcdserverpb.KV/Range", &http::HeaderMap::new());
            let mut recording = CallRecording::begin(meter.as_ref(), &call, false);
            if is_discarded {
                recording.enter(discard);
            }
            recording.end(&call, Code::Unavailable, "braid: r7 is missing");
            call.end(Code::Unavailable);
            assert_eq!(calls.recent.take()[0].failures.is_empty(), is_discarded);
        }
    }
}
