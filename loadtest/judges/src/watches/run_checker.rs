//! Judges all watches during a run. Keeps the truth and every watch that is not fully judged, and forgets the rest. Uses no clock and no
//! socket: the caller passes the times.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use braid_proto::etcd::mvccpb::Event;
use bytes::Bytes;

use super::watch_checker::{
    KnownAtReceipt, RequestedWatch, TerminationContext, WatchChecker, WatchTermination, says_no_leader,
};
use super::write_log::{UnfinishedWrite, WriteLog, key};
use crate::ranges::prefix_end;
use crate::{HistoryTime, Violation};

/// How long a watch may be stuck while every server runs. Elections, splits and moves take seconds, also on a busy machine.
pub const STUCK_MAX: Duration = Duration::from_secs(60);
/// Violations that are kept with their text; further ones are only counted.
const VIOLATIONS_SHOWN_MAX: usize = 200;
/// etcd ends a stream if three checks in a row, a second apart, find no leader. So there was none for two seconds. If a write succeeded
/// between these two moments before the end, there was a leader.
const LEADERLESS: [Duration; 2] = [Duration::from_millis(1900), Duration::from_millis(500)];

/// The judge of a run.
#[derive(Debug)]
pub struct WatchRunChecker {
    truth: WriteLog,
    cases: BTreeMap<u64, UncheckedWatch>,
    /// Prefixes of all written keys, in their order.
    areas: Arc<[Bytes]>,
    /// The highest revision of all requested compactions.
    compacted: i64,
    /// Total time in which every server ran.
    fine: Duration,
    violations: Vec<Violation>,
    counts: WatchRunCounts,
}

/// A watch that is not fully judged.
#[derive(Debug)]
struct UncheckedWatch {
    case: WatchChecker,
    /// What it is waiting for, and since when; see `WatchChecker::judge`.
    waits: Option<(i64, Duration)>,
}

/// Numbers of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchRunCounts {
    /// Writes that took effect.
    pub writes: u64,
    pub watches: u64,
    /// The most watches that were open at once.
    pub most: usize,
    /// Events that they received.
    pub events: u64,
    /// Progress reports.
    pub reports: u64,
    /// Responses that were fragments.
    pub fragments: u64,
    /// Watches that the server ended, correctly or not.
    pub ended: u64,
    /// All violations.
    pub violations: u64,
}

impl fmt::Display for WatchRunCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { writes, watches, most, events, reports, fragments, ended, violations: _ } = self;
        write!(
            f,
            "{watches} watches, up to {most} at once, received {events} events of {writes} writes in order, with \
             {reports} reports and {fragments} fragments; {ended} of them were ended by the servers"
        )
    }
}

impl WatchRunChecker {
    /// `now` is the newest revision; all keys written from now on are in one of `areas`.
    pub fn new(now: i64, areas: Arc<[Bytes]>) -> Self {
        Self {
            truth: WriteLog::new(now),
            cases: BTreeMap::new(),
            areas,
            compacted: 0,
            fine: Duration::ZERO,
            violations: Vec::new(),
            counts: WatchRunCounts::default(),
        }
    }

    /// What is known to have happened.
    pub fn truth(&self) -> &WriteLog {
        &self.truth
    }

    /// The numbers so far.
    pub fn counts(&self) -> WatchRunCounts {
        self.counts
    }

    /// The highest revision of all requested compactions.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The violations, up to a limit; the counts contain all of them.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// A write is about to be sent.
    pub fn begin_write(&mut self, now: HistoryTime) -> UnfinishedWrite {
        self.truth.begin_write(now)
    }

    /// Reports the outcome of a write.
    pub fn report(&mut self, write: UnfinishedWrite, now: HistoryTime, took: Option<(i64, Vec<Event>)>) {
        self.counts.writes += u64::from(took.is_some());
        if let Err(text) = self.truth.report(write, now, took) {
            self.add_violation(now, Violation { property: "order of revisions", text });
        }
    }

    /// A compaction is about to be requested.
    pub fn compacts(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
    }

    /// Adds a violation that a client found itself.
    pub fn add_violation(&mut self, now: HistoryTime, mut violation: Violation) {
        self.counts.violations += 1;
        if self.violations.len() < VIOLATIONS_SHOWN_MAX {
            violation.text = format!("{}\n  {:.1} s after the start", violation.text, now.0 as f64 / 1e9);
            self.violations.push(violation);
        }
    }

    /// A watch is about to be requested, on a stream whose server has shown the revision `shown`. Returns its number.
    pub fn open(&mut self, server: &str, request: WatchCreateRequest, require_leader: bool, shown: i64) -> u64 {
        self.counts.watches += 1;
        let number = self.counts.watches;
        let (server, areas) = (server.to_owned(), Arc::clone(&self.areas));
        let case =
            WatchChecker::allowing_etcd(RequestedWatch { number, server, request, require_leader, shown, areas });
        self.cases.insert(number, UncheckedWatch { case, waits: None });
        self.counts.most = self.counts.most.max(self.open_watches());
        number
    }

    /// Watches that have not ended.
    pub fn open_watches(&self) -> usize {
        self.cases.values().filter(|open| !open.case.has_ended()).count()
    }

    /// Handles a response for a watch. `spared`: no fault hit its server while it lived. Returns the revision at which its client would
    /// resume if it had ended.
    pub fn on_response(&mut self, number: u64, response: WatchResponse, now: HistoryTime, spared: bool) -> i64 {
        self.counts.events += response.events.len() as u64;
        self.counts.fragments += u64::from(response.fragment);
        let report = response.events.is_empty() && !response.created && !response.canceled;
        self.counts.reports += u64::from(report);
        let known = KnownAtReceipt { now, newest: self.truth.newest(), compacted: self.compacted };
        let no_leader = response.canceled && says_no_leader(&response.cancel_reason);
        let led = no_leader && self.cases.get(&number).is_some_and(|open| self.had_leader(open.case.asked(), now));
        let Some(open) = self.cases.get_mut(&number) else { return 0 };
        let had_ended = open.case.has_ended();
        open.case.on_response(response, known, TerminationContext { spared, led });
        self.counts.ended += u64::from(open.case.has_ended() && !had_ended && !open.case.is_leaving());
        let resume = open.case.resume();
        self.collect(number, now);
        resume
    }

    /// Handles a response for a watch that the stream does not have, or no longer has.
    pub fn on_stray_response(&mut self, server: &str, response: &WatchResponse, now: HistoryTime) {
        // If a compaction and the client end it at the same time, both get a response.
        if response.created || !response.canceled {
            let (events, id) = (response.events.len(), response.watch_id);
            let text = format!("{server} sent {events} events for watch id {id}, which its stream does not have");
            self.add_violation(now, Violation { property: "strange event", text });
        }
    }

    /// Handles a progress report for all these watches, which share a stream.
    pub fn reported(&mut self, numbers: impl IntoIterator<Item = u64>, revision: i64, now: HistoryTime) {
        self.counts.reports += 1;
        for number in numbers {
            if let Some(open) = self.cases.get_mut(&number) {
                open.case.reported(revision);
                self.collect(number, now);
            }
        }
    }

    /// A client is about to cancel a watch.
    pub fn on_cancel_request(&mut self, number: u64) {
        if let Some(open) = self.cases.get_mut(&number) {
            open.case.cancel_requested();
        }
    }

    /// A watch ended without a response for it. Returns the revision at which its client would resume.
    pub fn end(&mut self, number: u64, end: &WatchTermination, now: HistoryTime, spared: bool) -> i64 {
        let asked = self.cases.get(&number).map(|open| open.case.asked());
        let no_leader = matches!(end, WatchTermination::Broken { no_leader: true, .. });
        let led = no_leader && asked.is_some_and(|asked| self.had_leader(asked, now));
        let Some(open) = self.cases.get_mut(&number) else { return 0 };
        let resume = open.case.resume();
        self.counts.ended += u64::from(!open.case.has_ended() && *end != WatchTermination::Left);
        open.case.end(end, TerminationContext { spared, led });
        self.collect(number, now);
        resume
    }

    /// Whether a watch is not judged up to a revision yet.
    pub fn is_behind(&self, number: u64, revision: i64) -> bool {
        self.cases.get(&number).is_some_and(|open| open.case.needs() <= revision)
    }

    /// Judges everything that can be judged. `fine` is the additional time in which every server ran.
    pub fn check_pending(&mut self, now: HistoryTime, fine: Duration) {
        self.fine += fine;
        let numbers: Vec<u64> = self.cases.keys().copied().collect();
        for number in numbers {
            let Some(open) = self.cases.get_mut(&number) else { continue };
            open.waits = open.case.judge(&self.truth).map(|revision| match open.waits {
                Some((before, since)) if before == revision => (revision, since),
                _ => (revision, self.fine),
            });
            if let Some((revision, since)) = open.waits
                && self.fine - since > STUCK_MAX
            {
                let when = format!("for {:?} in which every server ran", self.fine - since);
                open.case.give_up(revision, &self.truth, &when);
            }
            let judged = open.case.is_judged();
            self.collect(number, now);
            if judged {
                self.cases.remove(&number);
            }
        }
        let needed = self.cases.values().map(|open| open.case.needs()).min().unwrap_or(i64::MAX);
        // New watches start at the earliest revision that is not compacted.
        self.truth.forget(needed.min(self.compacted).min(self.truth.settled()));
    }

    /// Watches that are still missing something, or are not fully judged.
    pub fn incomplete_watches(&self) -> usize {
        let settled = self.truth.settled();
        let lacks =
            |open: &&UncheckedWatch| open.waits.is_some() || open.case.has_ended() || open.case.needs() <= settled;
        self.cases.values().filter(lacks).count()
    }

    fn collect(&mut self, number: u64, now: HistoryTime) {
        let violations = self.cases.get_mut(&number).map(|open| open.case.take_violations());
        violations.into_iter().flatten().for_each(|violation| self.add_violation(now, violation));
    }

    /// Whether the keys of a watch are known to have had a leader all the time. Only the keys of a single area are certainly in one region.
    fn had_leader(&self, asked: &RequestedWatch, now: HistoryTime) -> bool {
        let WatchCreateRequest { key: first, range_end: end, .. } = &asked.request;
        let Some(area) = self.areas.iter().find(|area| first.starts_with(area)) else { return false };
        if !end.is_empty() && (end[..] == *b"\0" || *end > prefix_end(area)) {
            return false;
        }
        let [from, to] = LEADERLESS.map(|ago| now.0.saturating_sub(ago.as_nanos() as u64));
        let recent = self.truth.backwards().take_while(|(_, happened)| happened.certain.0 >= from);
        let mut between = recent.filter(|(_, happened)| happened.sent.0 >= from && happened.certain.0 <= to);
        between.any(|(_, happened)| happened.events.iter().any(|event| key(event).starts_with(area)))
    }
}

#[cfg(test)]
mod tests;
