//! The audit record of the current call ([`braid_control::audit`]).
//!
//! The client port begins a record, lends it to the thread while the call is polled, and sets its result. Services add what the call is
//! about. Without an audit file, KV and lease calls have no record, and these functions do nothing.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use braid_auth::{Access, RequestedKeys};
use braid_control::audit::{AuditKind, AuditRecord, Audited, RemoteCaller, has_file, has_writes};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};
use braid_store_client::trace::with_swapped;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

/// Recorded calls whose result follows a stream of responses.
const ADMIN_STREAMS: [&str; 2] = ["Snapshot", "ReadVersions"];
/// With more, the oldest poller is logged again.
const POLLERS_MAX: usize = 256;

thread_local! {
    static CURRENT: RefCell<Option<Box<AuditRecord>>> = const { RefCell::new(None) };
}

/// Runs a part of the call that `record` belongs to.
pub fn enter<T>(record: &mut Option<Box<AuditRecord>>, work: impl FnOnce() -> T) -> T {
    if record.is_none() { work() } else { with_swapped(&CURRENT, record, work) }
}

/// Ends `record` with `response` or, if that begins a stream, at the end of the stream.
pub fn end(mut record: Box<AuditRecord>, response: http::Response<Body>, is_stream: bool) -> http::Response<Body> {
    let status = Status::from_header_map(response.headers());
    if status.is_none() && ((is_stream && has_file()) || ADMIN_STREAMS.contains(&record.method())) {
        record.write_start();
        return response.map(|body| Body::new(AuditedStream { body, record: Some(record) }));
    }
    record.end(status.as_ref());
    response
}

/// Changes the current record, if there is one.
pub fn with(change: impl FnOnce(&mut AuditRecord)) {
    CURRENT.with_borrow_mut(|record| {
        if let Some(record) = record {
            change(record);
        }
    });
}

/// The call makes this privileged request.
pub fn request(request: &impl Audited) {
    with(|record| request.describe(record));
}

/// It checks the password of `user`. Unknown names are left out, because they are often mistyped passwords.
pub fn login(user: Option<&str>) {
    with(|record| (record.kind, record.remote.user) = (AuditKind::Access, user.map(Arc::from)));
}

/// A check of its caller's identity or rights has failed with `error`, which ends the call.
pub fn deny(error: impl Into<Status>) -> Status {
    with(AuditRecord::mark_denied);
    error.into()
}

/// It begins again with newer permissions.
pub fn restart() {
    with(AuditRecord::restart);
}

/// It has taken the cluster's revision from `before` to `after`.
pub fn revision_raised(before: i64, after: i64) {
    with(|record| _ = record.clear_object().display("revision_before", before).display("revision_after", after));
}

/// It lacks the permission for at least one of `ranges`.
pub fn denied(ranges: &[(Access, RequestedKeys)]) {
    with(|record| {
        for (access, keys) in ranges {
            record.key(if *access == Access::Write { "write" } else { "read" }, &keys.key, &keys.range_end);
        }
    });
}

/// It is about to send the write that `describe` adds to its record.
pub fn write(describe: impl FnOnce(&mut AuditRecord)) {
    if has_writes() {
        with(|record| {
            record.kind = AuditKind::Access;
            describe(record);
        });
    }
}

/// Its write has returned `header`.
pub fn written(header: Option<&ResponseHeader>) {
    write(|record| record.revision = header.map(|header| header.revision));
}

/// Lists the writes of `txn`: with a response those that ran, otherwise all.
pub fn describe_txn(record: &mut AuditRecord, txn: &TxnRequest, response: Option<&TxnResponse>) {
    record.clear_keys();
    record.revision = response.and_then(|response| response.header.as_ref()).map(|header| header.revision);
    add_writes(record, txn, response);
}

fn add_writes(record: &mut AuditRecord, txn: &TxnRequest, response: Option<&TxnResponse>) {
    for (ops, succeeded) in [(&txn.success, true), (&txn.failure, false)] {
        if response.is_some_and(|response| response.succeeded != succeeded) {
            continue;
        }
        for (at, op) in ops.iter().enumerate() {
            match &op.request {
                Some(Request::RequestPut(put)) => record.key("put", &put.key, b""),
                Some(Request::RequestDeleteRange(delete)) => record.key("delete", &delete.key, &delete.range_end),
                Some(Request::RequestTxn(inner)) => {
                    match response.and_then(|it| it.responses.get(at)?.response.as_ref()) {
                        Some(Response::ResponseTxn(response)) => add_writes(record, inner, Some(response)),
                        _ => add_writes(record, inner, None),
                    }
                }
                Some(Request::RequestRange(_)) | None => {}
            }
        }
    }
}

/// The callers of a method that `braid backup follow` polls.
#[derive(Default)]
pub struct Pollers(Mutex<VecDeque<RemoteCaller>>);

impl Pollers {
    /// Keeps `record` out of the process's log, unless it is the first of its connection and user.
    pub fn log_only_first(&self, record: &mut AuditRecord) {
        let (mut known, caller) = (self.0.lock(), &record.remote);
        // Each connection has its own allocation. Equal text is not enough, because ports are reused.
        if known.iter().any(|known| Arc::ptr_eq(&known.address, &caller.address) && known.user == caller.user) {
            record.kind = AuditKind::Access;
            return;
        }
        known.push_front(caller.clone());
        known.truncate(POLLERS_MAX);
    }
}

/// Makes further records for a call, also in other tasks and after its end. Empty without an audit file.
#[derive(Clone, Default)]
pub struct AuditContext(Option<Arc<AuditRecord>>);

impl AuditContext {
    /// That of the current call.
    pub fn current() -> Self {
        let mut context = Self::default();
        if has_file() {
            with(|record| context.0 = Some(Arc::new(record.fork())));
        }
        context
    }

    /// A new record with the call's method and caller.
    pub fn record(&self) -> Option<AuditRecord> {
        self.0.as_deref().map(AuditRecord::fork)
    }

    /// Begins the record of a transaction that is about to be sent.
    pub fn begin_txn(&self, txn: &TxnRequest) -> AuditedTxn {
        AuditedTxn(self.record().filter(|_| has_writes()).map(|mut record| {
            record.kind = AuditKind::Access;
            describe_txn(&mut record, txn, None);
            Box::new((record, txn.clone()))
        }))
    }
}

/// A transaction that a lock or an election runs for its caller.
pub struct AuditedTxn(Option<Box<(AuditRecord, TxnRequest)>>);

impl AuditedTxn {
    /// `rejection` is the call's error if the compares fail.
    pub fn end(mut self, result: &Result<TxnResponse, Status>, rejection: Option<&str>) {
        let Some((record, txn)) = self.0.as_deref_mut() else { return };
        match (result, rejection) {
            (Ok(response), Some(why)) if !response.succeeded => record.end_order(why),
            _ => {
                describe_txn(record, txn, result.as_ref().ok());
                record.end(result.as_ref().err());
            }
        }
    }
}

/// A stream of responses, whose trailers end its record.
struct AuditedStream {
    body: Body,
    record: Option<Box<AuditRecord>>,
}

impl hyper::body::Body for AuditedStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, record } = &mut *self;
        let frame = ready!(enter(record, || Pin::new(body).poll_frame(context)));
        if let Some(Ok(frame)) = &frame
            && let Some(status) = frame.trailers_ref().and_then(Status::from_header_map)
            && let Some(mut record) = record.take()
        {
            record.end(Some(&status));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests;
