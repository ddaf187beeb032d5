//! Records a history as it happens, and judges all of it.
//!
//! A simulation calls this whenever its clients send or receive something, in the order of its time. Everything is judged at the end:
//! `serializability` finds out what happened at each revision, and watches are judged by that.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use crate::leases::Term;
use crate::serializability::{self, Accounts, History, Missing, Op, Outcome, Place, Verdict};
use crate::watches::{Around, Asked, Case, End, Happened, Known, Truth, key};
use crate::{Answer, Moment, Request, Violation};

/// A request that was recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId(usize);

/// A watch that was recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchId(usize);

/// A history that is being recorded. Every put must have a unique value.
#[derive(Debug)]
pub struct Recorder {
    history: History,
    watches: Vec<Watch>,
    /// The newest revision that an answer claims.
    newest: i64,
    /// The highest revision of all requested compactions.
    compacted: i64,
    violations: Vec<Violation>,
}

#[derive(Debug)]
struct Watch {
    case: Case,
    /// Nothing was done to its server while the watch lived.
    spared: bool,
}

impl Recorder {
    /// `base` is the newest revision; the store has no keys yet.
    pub fn new(base: i64) -> Self {
        let history = History { base, ..History::default() };
        Self { history, watches: Vec::new(), newest: base, compacted: 0, violations: Vec::new() }
    }

    /// Sets the keys whose balances must always add up; see [`Keys`](serializability::Keys).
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

    /// A client is about to send a request. Its outcome is unknown until `answered` is called.
    pub fn asks(&mut self, client: u32, now: Moment, request: impl Into<Request>) -> RequestId {
        let request = request.into();
        if let Request::Compact(compact) = &request {
            self.compacted = self.compacted.max(compact.revision);
        }
        let id = self.history.ops.len();
        let (number, ended, outcome) = (id as u32, Moment::NEVER, Outcome::Unknown);
        self.history.ops.push(Op { client, number, sent: now, ended, request, outcome });
        RequestId(id)
    }

    /// A client received its answer, or an error.
    pub fn answered(&mut self, request: RequestId, now: Moment, answer: impl Into<Answer>) {
        let op = &mut self.history.ops[request.0];
        (op.ended, op.outcome) = (now, Outcome::of(answer.into()));
        if let Some(Place::Took(revision)) = op.place() {
            self.newest = self.newest.max(revision);
        }
    }

    /// A lease was granted or renewed for `ttl`. The request was sent at `sent` and answered at `now`.
    pub fn leased(&mut self, lease: i64, sent: Moment, now: Moment, ttl: Duration) {
        let term = self.history.leases.entry(lease).or_insert(Term { since: now, ..Term::default() });
        (term.due, term.over) = (term.due.max(sent + ttl), term.over.max(now + ttl));
    }

    /// A client is about to revoke a lease.
    pub fn revokes(&mut self, lease: i64, now: Moment) {
        let term = self.history.leases.entry(lease).or_insert(Term { since: Moment::NEVER, ..Term::default() });
        term.revoked.get_or_insert(now);
    }

    /// Leases whose time was over at `by` must have ended. Call this after recovery, when they have had enough time to end.
    pub fn leases_settled(&mut self, by: Moment) {
        self.history.settled = by;
    }

    /// A client is about to ask a server for a watch.
    pub fn watches(&mut self, server: &str, request: WatchCreateRequest) -> WatchId {
        let id = self.watches.len();
        let asked = Asked {
            number: id as u64,
            server: server.to_owned(),
            request,
            require_leader: false,
            shown: 0,
            areas: Arc::from([Bytes::new()]),
        };
        self.watches.push(Watch { case: Case::new(asked), spared: true });
        WatchId(id)
    }

    /// A watch received a response. A response for all watches of a stream is passed to each of them.
    pub fn told(&mut self, watch: WatchId, now: Moment, response: WatchResponse) {
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            self.history.watched.entry(kv.mod_revision).or_insert(now);
        }
        let known = Known { now, newest: self.newest, compacted: self.compacted };
        let Watch { case, spared } = &mut self.watches[watch.0];
        case.hear(response, known, Around { spared: *spared, led: false });
    }

    /// A watch's client has left or was disconnected. Watches that are still open at the end must have received everything.
    pub fn leaves(&mut self, watch: WatchId) {
        self.watches[watch.0].case.end(&End::Left, Around { spared: false, led: false });
    }

    /// A fault hits a server. It may end its watches because of that.
    pub fn struck(&mut self, server: &str) {
        let there = self.watches.iter_mut().filter(|watch| watch.case.asked().server == server);
        there.for_each(|watch| watch.spared = false);
    }

    /// The end of a lease has met a region that had not responded for five seconds, and is about to delete the other keys. That time may
    /// have begun before the lease was due.
    pub fn lost_region(&mut self, at: Moment) {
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
    pub fn missing(&self) -> anyhow::Result<Missing> {
        serializability::missing(&self.history)
    }

    /// Adds the whole key space at an old revision, as it was read at the end.
    pub fn read(&mut self, revision: i64, records: Vec<KeyValue>) {
        self.history.snapshots.insert(revision, records);
    }

    /// The recorded requests.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Judges everything.
    ///
    /// # Errors
    /// It cannot be judged: a request is not supported, a value was put twice, or a revision was not read.
    pub fn judge(self) -> anyhow::Result<Verdict> {
        let serializability::Judged { mut verdict, changes, last } = serializability::judge(&self.history)?;
        verdict.violations.extend(self.violations);
        let ops = &self.history.ops;
        let happened = changes.into_iter().map(|change| {
            // If no answer claims the change, it is unknown when its request was sent. Then no watch is sure to have been open by then.
            let (sent, certain) = change.by.map_or((Moment(0), Moment::NEVER), |op| (ops[op].sent, ops[op].ended));
            (change.revision, Happened { sent, certain, events: change.events })
        });
        let truth = Truth::known(self.history.base, last, happened);
        for Watch { mut case, .. } in self.watches {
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
