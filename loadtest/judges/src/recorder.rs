//! Records a history as it happens, and judges all of it.
//!
//! A simulation calls this whenever its clients send or receive something, in the order of its time. Everything is judged at the end:
//! `serializability` finds out what happened at each revision, and watches are judged by that.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use crate::leases::LeaseLifetime;
use crate::serializability::{
    self, Accounts, KvHistory, MissingRevisions, Op, OpOutcome, SerialPosition, SerializabilityVerdict,
};
use crate::watches::{
    CommittedWrite, KnownAtReceipt, RequestedWatch, TerminationContext, WatchChecker, WatchTermination, WriteLog, key,
};
use crate::{HistoryTime, KvOpRequest, KvOpResponse, Violation};

/// A request that was recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId(usize);

/// A watch that was recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchId(usize);

/// A history that is being recorded. Every put must have a unique value.
#[derive(Debug)]
pub struct HistoryRecorder {
    history: KvHistory,
    watches: Vec<RecordedWatch>,
    /// The newest revision that an answer claims.
    newest: i64,
    /// The highest revision of all requested compactions.
    compacted: i64,
    violations: Vec<Violation>,
}

#[derive(Debug)]
struct RecordedWatch {
    case: WatchChecker,
    /// Nothing was done to its server while the watch lived.
    spared: bool,
}

impl HistoryRecorder {
    /// `base` is the newest revision; the store has no keys yet.
    pub fn new(base: i64) -> Self {
        let history = KvHistory { base, ..KvHistory::default() };
        Self { history, watches: Vec::new(), newest: base, compacted: 0, violations: Vec::new() }
    }

    /// Sets the keys whose balances must always add up; see [`Keys`](serializability::WorkloadKeys).
    pub fn accounts(&mut self, accounts: Accounts) {
        self.history.accounts = Some(accounts);
    }

    /// The newest revision that an answer claims.
    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// The highest revision of all requested compactions; 0 without any.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Revisions up to `last` that no answer claims and that were not read. Read them before a compaction there, or what happened at them
    /// can never be found out.
    pub fn unclaimed(&self, last: i64) -> Vec<i64> {
        serializability::unclaimed(&self.history, last)
    }

    /// A client is about to send a request. Its outcome is unknown until `on_response` is called.
    pub fn on_request(&mut self, client: u32, now: HistoryTime, request: impl Into<KvOpRequest>) -> RequestId {
        let request = request.into();
        if let KvOpRequest::Compact(compact) = &request {
            self.compacted = self.compacted.max(compact.revision);
        }
        let id = self.history.ops.len();
        let (number, ended, outcome) = (id as u32, HistoryTime::NEVER, OpOutcome::Unknown);
        self.history.ops.push(Op { client, number, sent: now, ended, request, outcome });
        RequestId(id)
    }

    /// A client received its answer, or an error.
    pub fn on_response(&mut self, request: RequestId, now: HistoryTime, answer: impl Into<KvOpResponse>) {
        let op = &mut self.history.ops[request.0];
        (op.ended, op.outcome) = (now, OpOutcome::of(answer.into()));
        if let Some(SerialPosition::Took(revision)) = op.place() {
            self.newest = self.newest.max(revision);
        }
    }

    /// A lease was granted or renewed for `ttl`. The request was sent at `sent` and answered at `now`.
    pub fn leased(&mut self, lease: i64, sent: HistoryTime, now: HistoryTime, ttl: Duration) {
        let lifetime =
            self.history.leases.entry(lease).or_insert(LeaseLifetime { since: now, ..LeaseLifetime::default() });
        (lifetime.due, lifetime.over) = (lifetime.due.max(sent + ttl), lifetime.over.max(now + ttl));
    }

    /// A client is about to revoke a lease.
    pub fn on_revoke(&mut self, lease: i64, now: HistoryTime) {
        let lifetime = self
            .history
            .leases
            .entry(lease)
            .or_insert(LeaseLifetime { since: HistoryTime::NEVER, ..LeaseLifetime::default() });
        lifetime.revoked.get_or_insert(now);
    }

    /// Leases whose time was over at `by` must have ended. Call this after recovery, when they have had enough time to end.
    pub fn leases_settled(&mut self, by: HistoryTime) {
        self.history.settled = by;
    }

    /// A client is about to ask a server for a watch.
    pub fn watches(&mut self, server: &str, request: WatchCreateRequest) -> WatchId {
        let id = self.watches.len();
        let asked = RequestedWatch {
            number: id as u64,
            server: server.to_owned(),
            request,
            require_leader: false,
            shown: 0,
            areas: Arc::from([Bytes::new()]),
        };
        self.watches.push(RecordedWatch { case: WatchChecker::new(asked), spared: true });
        WatchId(id)
    }

    /// A watch received a response. A response for all watches of a stream is passed to each of them.
    pub fn on_watch_response(&mut self, watch: WatchId, now: HistoryTime, response: WatchResponse) {
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            self.history.watched.entry(kv.mod_revision).or_insert(now);
        }
        let known = KnownAtReceipt { now, newest: self.newest, compacted: self.compacted };
        let RecordedWatch { case, spared } = &mut self.watches[watch.0];
        case.on_response(response, known, TerminationContext { spared: *spared, led: false });
    }

    /// A watch's client has left or was disconnected. Watches that are still open at the end must have received everything.
    pub fn on_watch_closed(&mut self, watch: WatchId) {
        self.watches[watch.0].case.end(&WatchTermination::Left, TerminationContext { spared: false, led: false });
    }

    /// A fault hits a server. It may end its watches because of that.
    pub fn on_fault(&mut self, server: &str) {
        let there = self.watches.iter_mut().filter(|watch| watch.case.asked().server == server);
        there.for_each(|watch| watch.spared = false);
    }

    /// The end of a lease has met a region that had not responded for five seconds, and is about to delete the other keys. That time may
    /// have begun before the lease was due.
    pub fn lost_region(&mut self, at: HistoryTime) {
        self.history.lost_regions.insert(at);
    }

    /// Adds events of the cluster's own log. Every replica may add its log: they must agree.
    pub fn logged(&mut self, events: impl IntoIterator<Item = Event>) {
        for event in events {
            let Some(kv) = &event.kv else { continue };
            let revision = kv.mod_revision;
            let known = self.history.log.entry(revision).or_default();
            match known.iter().find(|known| key(known) == &kv.key) {
                None => known.push(event),
                Some(known) if (known.r#type, &known.kv) == (event.r#type, &event.kv) => {}
                Some(known) => {
                    let text = format!("two things happened to {} at @{revision}: {known:?}", kv.key.escape_ascii());
                    self.violations
                        .push(Violation { property: "repeated revision", text: format!("{text}, {event:?}") });
                }
            }
        }
    }

    /// The recorded log is complete up to a revision.
    pub fn log_reaches(&mut self, revision: i64) {
        self.history.logged = revision;
    }

    /// The revisions to read before everything can be judged; none as far as the log reaches.
    ///
    /// # Errors
    /// The history cannot be judged.
    pub fn missing(&self) -> anyhow::Result<MissingRevisions> {
        serializability::missing(&self.history)
    }

    /// Adds the whole key space at an old revision, as it was read at the end.
    pub fn read(&mut self, revision: i64, records: Vec<KeyValue>) {
        self.history.snapshots.insert(revision, records);
    }

    /// The recorded requests.
    pub fn history(&self) -> &KvHistory {
        &self.history
    }

    /// Judges everything.
    ///
    /// # Errors
    /// It cannot be judged: a request is not supported, a value was put twice, or a revision was not read.
    pub fn judge(self) -> anyhow::Result<SerializabilityVerdict> {
        let serializability::CheckedHistory { mut verdict, changes, last } = serializability::judge(&self.history)?;
        verdict.violations.extend(self.violations);
        let ops = &self.history.ops;
        let happened = changes.into_iter().map(|change| {
            // If no answer claims the change, it is unknown when its request was sent. Then no watch is sure to have been open by then.
            let (sent, certain) =
                change.by.map_or((HistoryTime(0), HistoryTime::NEVER), |op| (ops[op].sent, ops[op].ended));
            (change.revision, CommittedWrite { sent, certain, events: change.events })
        });
        let truth = WriteLog::known(self.history.base, last, happened);
        for RecordedWatch { mut case, .. } in self.watches {
            if let Some(revision) = case.judge(&truth) {
                case.give_up(revision, &truth, "by the end");
            }
            verdict.violations.extend(case.take_violations());
        }
        Ok(verdict)
    }
}

#[cfg(test)]
mod tests;
