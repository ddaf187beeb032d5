//! One watch as a value: its request, its responses and its end go in, violations come out.
//!
//! 1. What needs no history is judged on arrival: events that are out of order, repeated, too early, of the wrong keys, split over two
//!    responses, or that come after a progress report or a header which covered them.
//! 2. The rest waits until the truth is settled. Then both are compared step by step, and what is judged is dropped.
//! 3. A watch is *complete* up to the last revision that it received or that a progress report named. What is missing below is lost, even
//!    if the watch has ended since. What is missing above may still be on its way.
//! 4. A watch without a start revision begins somewhere between its request and the response that it was created. It must receive writes
//!    that were sent after this response, or that lie above the revision in it. It may receive others.
//!
//! Keys outside the areas that are written to are ignored here.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use super::headers::HeaderChecker;
use super::write_log::{CommittedWrite, WriteLog, key};
use crate::ranges::covers;
use crate::{HistoryTime, Violation};

/// How long after it has caught up with the past a watch counts as live, so that no compaction can end it any more. A watch without a start
/// revision has to catch up with what happens while etcd creates it.
const LIVE_AFTER: Duration = Duration::from_secs(2);

/// In its first moments a watch may lack previous records, as long as it lacks all of them: etcd notes that a watch asked for `prev_kv`
/// only after it has created it.
const BARE: Duration = Duration::from_secs(1);

/// The request for a watch, and its server.
#[derive(Debug, Clone)]
pub struct RequestedWatch {
    /// Its number among all watches.
    pub number: u64,
    /// The server's name.
    pub server: String,
    pub request: WatchCreateRequest,
    /// Whether the stream should end if there is no leader.
    pub require_leader: bool,
    /// The newest revision that the server had already shown on the same stream.
    pub shown: i64,
    /// Prefixes of the keys that are judged.
    pub areas: Arc<[Bytes]>,
}

/// What was known when a watch received something.
#[derive(Debug, Clone, Copy)]
pub struct KnownAtReceipt {
    pub now: HistoryTime,
    /// The newest revision that any client had seen.
    pub newest: i64,
    /// The highest revision of all requested compactions.
    pub compacted: i64,
}

/// An end of a watch that is not a response for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchTermination {
    /// Its client left.
    Left,
    /// Its stream ended, with this text from the server.
    Broken {
        /// The status.
        words: String,
        /// The text says that there is no leader.
        no_leader: bool,
    },
}

/// What could excuse the end of a watch.
#[derive(Debug, Clone, Copy)]
pub struct TerminationContext {
    /// No fault hit the server while the watch lived.
    pub spared: bool,
    /// The region of its keys is known to have had a leader shortly before; false if that is unknown.
    pub led: bool,
}

/// One watch.
#[derive(Debug)]
pub struct WatchChecker {
    asked: RequestedWatch,
    created: Option<Created>,
    /// The first revision that is not judged yet. Inclusive. Never decreases.
    next: i64,
    /// The highest revision that it received, and the keys in it.
    last: (i64, Vec<Bytes>),
    /// The last response was a fragment: the next one continues `last`.
    unfinished: bool,
    /// According to the server, it has received everything up to here. Inclusive.
    promised: i64,
    headers: HeaderChecker,
    /// Received, but not judged yet.
    told: VecDeque<ReceivedRevision>,
    /// It has never received a previous record.
    bare: bool,
    /// Since when it has known everything that existed when it was created.
    caught_up: Option<HistoryTime>,
    /// Its client has asked to cancel it.
    cancel_requested: bool,
    ended: bool,
    violations: Vec<Violation>,
}

/// The response that a watch was created.
#[derive(Debug, Clone, Copy)]
struct Created {
    revision: i64,
    known: KnownAtReceipt,
}

/// The events received for one revision.
#[derive(Debug)]
struct ReceivedRevision {
    revision: i64,
    events: Vec<Event>,
    /// Previous records may be missing: they were compacted, or see `BARE`.
    bare: bool,
}

/// Whether the server's text says that there is no leader.
pub fn says_no_leader(words: &str) -> bool {
    words.contains("no leader")
}

impl WatchChecker {
    /// A watch that is about to be requested.
    pub fn new(asked: RequestedWatch) -> Self {
        Self {
            asked,
            created: None,
            next: 0,
            last: (0, Vec::new()),
            unfinished: false,
            promised: 0,
            headers: HeaderChecker::default(),
            told: VecDeque::new(),
            bare: true,
            caught_up: None,
            cancel_requested: false,
            ended: false,
            violations: Vec::new(),
        }
    }

    /// The same if the server may be etcd; see [`HeaderChecker::allowing_etcd`].
    pub fn allowing_etcd(asked: RequestedWatch) -> Self {
        let filtered_from = (!asked.request.filters.is_empty()).then_some(asked.request.start_revision);
        Self { headers: HeaderChecker::allowing_etcd(filtered_from), ..Self::new(asked) }
    }

    /// Its request.
    pub fn asked(&self) -> &RequestedWatch {
        &self.asked
    }

    /// Its responses or a progress report cover everything up to here. Inclusive.
    pub fn complete(&self) -> i64 {
        self.promised.max(self.last.0 - i64::from(self.unfinished))
    }

    /// Where its client would resume.
    pub fn resume(&self) -> i64 {
        let begin = match (self.asked.request.start_revision, &self.created) {
            (0, Some(created)) => created.revision + 1,
            (start, _) => start,
        };
        begin.max(self.complete() + 1)
    }

    /// The first revision of the truth that it still needs.
    pub fn needs(&self) -> i64 {
        match self.created {
            Some(_) => self.next,
            None if self.asked.request.start_revision > 0 => self.asked.request.start_revision,
            None => i64::MAX,
        }
    }

    /// Whether it has ended, and everything that it received is judged.
    pub fn is_judged(&self) -> bool {
        self.ended && (self.created.is_none() || self.next > self.complete())
    }

    /// Whether it has ended, so that no more responses are expected.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Whether its client has asked to cancel it.
    pub fn is_leaving(&self) -> bool {
        self.cancel_requested
    }

    /// New violations since the last call.
    pub fn take_violations(&mut self) -> Vec<Violation> {
        std::mem::take(&mut self.violations)
    }

    /// Its client is about to cancel it.
    pub fn cancel_requested(&mut self) {
        self.cancel_requested = true;
    }

    /// Handles a response for this watch.
    pub fn on_response(&mut self, response: WatchResponse, known: KnownAtReceipt, around: TerminationContext) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if self.ended {
            return self
                .add_violation("wrong end", format!("it received more after its end, with revision @{revision}"));
        }
        if response.created {
            self.create(Created { revision, known });
        } else if self.created.is_none() {
            self.add_violation("early event", format!("it received @{revision} before it was created"));
        }
        if response.canceled {
            return self.cancelled(&response, known, around);
        }
        if !response.events.is_empty() {
            let events = response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
            if let Err(ahead) = self.headers.check(revision, response.fragment, events) {
                self.add_violation("header ahead", ahead.to_string());
            }
            self.events(response, known);
            if revision < self.last.0 {
                self.add_violation(
                    "wrong header",
                    format!("events up to @{} came with revision @{revision}", self.last.0),
                );
            }
        } else if !response.created {
            self.reported(revision);
        }
        let from_now = self.asked.request.start_revision == 0;
        let caught_up = self.created.is_some_and(|created| from_now || self.complete() >= created.known.newest);
        if caught_up && self.caught_up.is_none() {
            self.caught_up = Some(known.now);
        }
    }

    /// Handles a progress report: it has received everything up to `revision`.
    pub fn reported(&mut self, revision: i64) {
        let heard = self.last.0.max(self.promised);
        if revision < heard {
            self.add_violation(
                "wrong report",
                format!("a progress report named @{revision} after it had received @{heard}"),
            );
        }
        self.promised = self.promised.max(revision);
    }

    /// Handles an end that is not a response for this watch.
    pub fn end(&mut self, end: &WatchTermination, around: TerminationContext) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        let WatchTermination::Broken { words, no_leader } = end else { return };
        let excused = *no_leader && self.may_end_leaderless(around);
        if around.spared && !excused {
            let why = if *no_leader { ", although its keys had a leader" } else { ", although nothing was done to it" };
            self.add_violation("wrong end", format!("the server ended it with {words:?}{why}"));
        }
    }

    /// Whether it may be told that its keys have no leader. If the watch was rejected for that reason, it has lost nothing. An open watch
    /// may only end if the region stays without a leader.
    fn may_end_leaderless(&self, around: TerminationContext) -> bool {
        self.asked.require_leader && (self.created.is_none() || !around.led)
    }

    /// Compares everything that is settled. If it has to stop early, it returns the revision that is still missing; 0 if the watch has not
    /// been created yet.
    pub fn judge(&mut self, truth: &WriteLog) -> Option<i64> {
        if self.created.is_none() {
            return (!self.ended).then_some(0);
        }
        self.next = self.next.max(truth.begin());
        while self.pop_received(|told, next| told.revision < next).is_some() {}
        let (complete, settled) = (self.complete(), truth.settled());
        let last = if self.ended { settled.min(complete) } else { settled };
        for (revision, happened) in truth.between(self.next, last) {
            self.report_phantom_events(revision);
            match self.pop_received(|told, _| told.revision == revision && revision <= complete) {
                Some(told) => self.compare(&told, happened),
                None if !self.must_deliver(revision, happened) => {}
                None if revision > complete => {
                    self.next = revision;
                    return Some(revision);
                }
                None => self.lost(revision, happened, &[]),
            }
            self.next = revision + 1;
        }
        self.report_phantom_events(last + 1);
        self.next = self.next.max(last + 1);
        None
    }

    /// Stops waiting for something that the watch should have received; `when` says why.
    pub fn give_up(&mut self, revision: i64, truth: &WriteLog, when: &str) {
        let what = match truth.between(revision, revision).next() {
            Some((_, happened)) => {
                let keys = happened.events.iter().filter(|event| self.shows(event)).map(|event| text(key(event)));
                format!("has not received @{revision}, {},", keys.collect::<Vec<_>>().join(", "))
            }
            None => "has not been created".to_owned(),
        };
        self.add_violation("standstill", format!("it {what} {when}"));
        self.ended = true;
        self.next = i64::MAX;
    }

    fn create(&mut self, created: Created) {
        if self.created.is_some() {
            return self.add_violation("wrong end", "it was created twice".to_owned());
        }
        self.next = match self.asked.request.start_revision {
            0 => created.revision.min(created.known.newest) + 1,
            start => start,
        };
        self.created = Some(created);
    }

    fn events(&mut self, response: WatchResponse, known: KnownAtReceipt) {
        if response.fragment && !self.asked.request.fragment {
            self.add_violation(
                "torn revision",
                format!("a fragment came at @{}, but it had not asked for any", self.last.0),
            );
        }
        self.bare &= response.events.iter().all(|event| event.prev_kv.is_none());
        let young = self.created.is_some_and(|created| known.now.0 - created.known.now.0 < BARE.as_nanos() as u64);
        let continued = std::mem::replace(&mut self.unfinished, response.fragment);
        let before = self.last.0;
        for event in response.events {
            let Some(kv) = &event.kv else {
                self.add_violation("wrong event", "an event without a key".to_owned());
                continue;
            };
            let (revision, key) = (kv.mod_revision, kv.key.clone());
            if let Some((property, why)) = self.out_of_place(revision, &key, before, continued) {
                self.add_violation(property, format!("@{revision} of {} {why}", text(&key)));
                // A late event is not lost, but there is nothing left to compare it with.
                if revision < self.last.0 || self.last.1.contains(&key) {
                    continue;
                }
            }
            if revision > self.last.0 {
                self.last = (revision, Vec::new());
            }
            self.last.1.push(key.clone());
            if !self.covers(&key) || self.is_filtered(&event) {
                self.add_violation("strange event", format!("@{revision} of {} is not what it asked for", text(&key)));
            } else if revision >= self.next && self.asked.areas.iter().any(|area| key.starts_with(area)) {
                match self.told.back_mut().filter(|told| told.revision == revision) {
                    Some(told) => told.events.push(event),
                    None => {
                        // The same holds while a watch is being cancelled: by then etcd has forgotten what it wanted.
                        let bare = known.compacted >= revision || self.cancel_requested || self.bare && young;
                        self.told.push_back(ReceivedRevision { revision, events: vec![event], bare });
                    }
                }
            }
        }
    }

    /// Why an event must not come now. `before`: the last revision of the previous response; `continued`: that response was a fragment.
    fn out_of_place(&self, revision: i64, key: &Bytes, before: i64, continued: bool) -> Option<(&'static str, String)> {
        let (last, keys) = &self.last;
        let start = match self.asked.request.start_revision {
            0 => self.asked.shown + 1,
            start => start,
        };
        if revision == *last && keys.contains(key) {
            Some(("repeated event", "came twice".to_owned()))
        } else if revision < *last {
            let twice = self
                .told
                .iter()
                .any(|told| told.revision == revision && told.events.iter().any(|it| self::key(it) == key));
            let property = if twice { "repeated event" } else { "disorder" };
            Some((property, format!("came after @{last}")))
        } else if revision == before && !continued {
            Some(("torn revision", "came in another response than the rest of its revision".to_owned()))
        } else if revision <= self.promised {
            Some(("report ahead", format!("came after a progress report for @{}", self.promised)))
        } else if revision < start {
            Some(("early event", format!("came although it began at @{start}")))
        } else {
            None
        }
    }

    fn cancelled(&mut self, response: &WatchResponse, known: KnownAtReceipt, around: TerminationContext) {
        self.ended = true;
        let (boundary, reason) = (response.compact_revision, &response.cancel_reason);
        if boundary == 0 {
            if says_no_leader(reason) && self.may_end_leaderless(around) {
                return;
            }
            if !self.cancel_requested || !reason.is_empty() {
                self.add_violation("wrong end", format!("the server cancelled it with {reason:?}"));
            }
            return;
        }
        let live = self.caught_up.is_some_and(|since| known.now.0 - since.0 > LIVE_AFTER.as_nanos() as u64);
        let why = if boundary > known.compacted {
            format!("no compaction was requested above @{}", known.compacted)
        } else if self.resume() >= boundary {
            format!("it needed nothing below @{}", self.resume())
        } else if live && around.spared {
            "it was up to date".to_owned()
        } else {
            return;
        };
        self.add_violation("wrong end", format!("it ended as compacted at @{boundary}, although {why}"));
    }

    /// Whether a change belongs to its request, and the watch certainly existed by then.
    fn must_deliver(&self, revision: i64, happened: &CommittedWrite) -> bool {
        let stood = match (&self.created, self.asked.request.start_revision) {
            (Some(created), 0) => revision > created.revision || happened.sent > created.known.now,
            _ => true,
        };
        stood && happened.events.iter().any(|event| self.shows(event))
    }

    fn shows(&self, event: &Event) -> bool {
        self.covers(key(event)) && !self.is_filtered(event)
    }

    fn covers(&self, key: &Bytes) -> bool {
        covers(&self.asked.request.key, &self.asked.request.range_end, key)
    }

    fn is_filtered(&self, event: &Event) -> bool {
        let filter = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        self.asked.request.filters.contains(&filter.into())
    }

    /// The oldest received events that are not judged, if `wanted` accepts them. `wanted` also gets the revision that is judged next.
    fn pop_received(&mut self, wanted: impl Fn(&ReceivedRevision, i64) -> bool) -> Option<ReceivedRevision> {
        match self.told.front() {
            Some(told) if wanted(told, self.next) => self.told.pop_front(),
            _ => None,
        }
    }

    /// Reports everything received for revisions below `revision`, at which nothing happened.
    fn report_phantom_events(&mut self, revision: i64) {
        while let Some(told) = self.pop_received(|told, _| told.revision < revision) {
            for event in &told.events {
                self.add_violation(
                    "invented event",
                    format!("@{} of {} never happened", told.revision, text(key(event))),
                );
            }
        }
    }

    /// Reports every change of a revision that was not received.
    fn lost(&mut self, revision: i64, happened: &CommittedWrite, told: &[Event]) {
        let is_told = |event: &Event| told.iter().any(|told| key(told) == key(event));
        let lost: Vec<_> = happened.events.iter().filter(|event| self.shows(event) && !is_told(event)).collect();
        for event in lost {
            let complete = self.complete();
            let text = format!("@{revision} of {} was not received, although it is at @{complete}", text(key(event)));
            self.add_violation("lost event", text);
        }
    }

    /// Compares the received events of a revision with what happened there.
    fn compare(&mut self, told: &ReceivedRevision, happened: &CommittedWrite) {
        let expected: Vec<&Event> = happened.events.iter().filter(|event| self.shows(event)).collect();
        let mut right = expected.len() == told.events.len();
        for event in &told.events {
            let name = text(key(event));
            let Some(expected) = expected.iter().find(|expected| key(expected) == key(event)) else {
                self.add_violation("invented event", format!("{name} did not change at @{}", told.revision));
                continue;
            };
            if (event.r#type, &event.kv) != (expected.r#type, &expected.kv) {
                let [is, was] = [event, expected].map(|event| record(event.kv.as_ref()));
                self.add_violation(
                    "wrong event",
                    format!("@{} of {name} was received as {is}, but was {was}", told.revision),
                );
            }
            let before = expected.prev_kv.as_ref().filter(|_| self.asked.request.prev_kv);
            if event.prev_kv.as_ref() != before && !(event.prev_kv.is_none() && told.bare) {
                let [is, was] = [event.prev_kv.as_ref(), before].map(record);
                self.add_violation("wrong prev_kv", format!("@{} of {name} came with {is}, not {was}", told.revision));
            }
        }
        right &= expected.iter().zip(&told.events).all(|(expected, told)| key(expected) == key(told));
        if !right {
            let violations = self.violations.len();
            self.lost(told.revision, happened, &told.events);
            if self.violations.len() == violations && expected.len() == told.events.len() {
                self.add_violation("disorder", format!("the keys of @{} came in another order", told.revision));
            }
        }
    }

    fn add_violation(&mut self, property: &'static str, what: String) {
        self.violations.push(Violation { property, text: format!("{what}\n  {self}") });
    }
}

impl fmt::Display for WatchChecker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RequestedWatch { number, server, request, require_leader, .. } = &self.asked;
        write!(f, "watch {number} at {server} of ")?;
        match (&request.key[..], &request.range_end[..]) {
            (b"\0", b"\0") => f.write_str("everything")?,
            (key, b"") => write!(f, "{}", key.escape_ascii())?,
            (key, end) => write!(f, "{}..{}", key.escape_ascii(), end.escape_ascii())?,
        }
        match (request.start_revision, &self.created) {
            (0, Some(created)) => write!(f, ", from now on at @{}", created.revision)?,
            (0, None) => f.write_str(", from now on")?,
            (start, _) => write!(f, ", from @{start} on")?,
        }
        let filter = |filter: FilterType| request.filters.contains(&filter.into());
        for (asked, name) in [
            (request.prev_kv, "prev_kv"),
            (filter(FilterType::Noput), "no puts"),
            (filter(FilterType::Nodelete), "no deletes"),
            (request.progress_notify, "progress_notify"),
            (request.fragment, "fragment"),
            (*require_leader, "require leader"),
        ] {
            if asked {
                write!(f, ", {name}")?;
            }
        }
        Ok(())
    }
}

fn text(key: &Bytes) -> String {
    key.escape_ascii().to_string()
}

/// A record as a short text, because values may be long.
fn record(record: Option<&KeyValue>) -> String {
    let Some(KeyValue { create_revision, mod_revision, version, value, lease, .. }) = record else {
        return "nothing".to_owned();
    };
    let (start, rest) = (&value[..value.len().min(20)], value.len().saturating_sub(20));
    let rest = if rest > 0 { format!(" and {rest} bytes") } else { String::new() };
    let start = start.escape_ascii();
    format!("\"{start}\"{rest} (@{mod_revision}, version {version}, created @{create_revision}, lease {lease})")
}

#[cfg(test)]
mod tests;
