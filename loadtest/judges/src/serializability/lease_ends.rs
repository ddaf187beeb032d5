//! The ends of leases, which change keys without a request: a lease deletes all of its keys at one revision, and not before its time,
//! unless it is revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_proto::etcd::mvccpb::KeyValue;

use super::history::{KvHistory, OpOutcome};
use super::state::{ReplayState, WriteEffect};
use super::texts::{effect_text, op_text};
use crate::leases::LeaseLifetime;
use crate::{HistoryTime, Violation};

/// How long a region may take to respond before the end of a lease leaves it out. Its keys are deleted when it responds again.
const LEFT_OUT: Duration = Duration::from_secs(5);

/// What is known about leases during a replay.
pub(super) struct ReplayedLeases<'a> {
    lifetimes: &'a BTreeMap<i64, LeaseLifetime>,
    /// For each revision: the first moment at which a client had seen it or a later one.
    shown: BTreeMap<i64, HistoryTime>,
    /// Ended leases, with the revision at which their keys were deleted.
    ended: BTreeMap<i64, i64>,
    /// See [`KvHistory::lost_regions`].
    lost_regions: &'a BTreeSet<HistoryTime>,
}

impl<'a> ReplayedLeases<'a> {
    pub fn new(history: &'a KvHistory) -> Self {
        let shown = if history.leases.is_empty() { BTreeMap::new() } else { first_shown(history) };
        Self { lifetimes: &history.leases, shown, ended: BTreeMap::new(), lost_regions: &history.lost_regions }
    }

    /// The lease whose end may have caused this change: it only deletes keys, and all of them belong to that lease.
    pub fn lease_of(state: &ReplayState, effect: &WriteEffect) -> Option<i64> {
        let mut leases = effect.iter().map(|(key, after)| match after {
            None => state.get(key).map_or(0, |record| record.lease),
            Some(_) => 0,
        });
        let lease = leases.next().filter(|&lease| lease != 0)?;
        leases.all(|other| other == lease).then_some(lease)
    }

    /// A key of `lease` that the change does not touch.
    pub fn left<'s>(lease: i64, state: &'s ReplayState, effect: &WriteEffect) -> Option<&'s KeyValue> {
        state.records().find(|record| record.lease == lease && !effect.contains_key(&record.key))
    }

    /// Whether a change deletes all the keys that the end of `lease` must delete.
    pub fn may_be_end(&self, lease: i64, state: &ReplayState, revision: i64, effect: &WriteEffect) -> bool {
        Self::left(lease, state, effect).is_none() || self.may_leave_out(lease, revision)
    }

    /// Records that a lease has ended. Returns what is wrong with that, if anything.
    pub fn ends(&mut self, lease: i64, state: &ReplayState, revision: i64, effect: &WriteEffect) -> Option<Violation> {
        self.ended.insert(lease, revision);
        let left = Self::left(lease, state, effect).filter(|_| !self.may_leave_out(lease, revision))?;
        let text = format!(
            "only some keys of lease {lease:x} were deleted at @{revision}, but not {}",
            left.key.escape_ascii()
        );
        Some(Violation { property: "lease", text })
    }

    /// Whether a region without a response may keep its keys for now: a server has met one while the lease was ending, or the lease had
    /// been ending for long enough by `revision`.
    fn may_leave_out(&self, lease: i64, revision: i64) -> bool {
        let begun = self
            .lifetimes
            .get(&lease)
            .map(|lifetime| lifetime.revoked.map_or(lifetime.due, |revoked| revoked.min(lifetime.due)));
        let shown = self.shown_by(revision);
        // A server reports the region before it deletes the other keys.
        let has_met_one = self.lost_regions.range(begun.unwrap_or_default()..).any(|at| *at <= shown);
        has_met_one || begun.is_some_and(|begun| shown != HistoryTime::NEVER && shown.after(begun) >= LEFT_OUT)
    }

    /// The first moment at which a client had seen `revision` or a later one.
    fn shown_by(&self, revision: i64) -> HistoryTime {
        self.shown.range(revision..).next().map_or(HistoryTime::NEVER, |(_, &moment)| moment)
    }

    /// Whether a lease's time was over, or a client had asked to revoke it, when a revision was first shown.
    pub fn is_due(&self, lease: i64, revision: i64) -> bool {
        let by = self.shown_by(revision);
        self.lifetimes
            .get(&lease)
            .is_none_or(|lifetime| lifetime.due <= by || lifetime.revoked.is_some_and(|revoked| revoked <= by))
    }

    /// The violation if a lease ended too early.
    pub fn early(&self, lease: i64, revision: i64, effect: &WriteEffect) -> Violation {
        let text = format!("lease {lease:x} ended at @{revision}, before its time: {}", effect_text(effect));
        Violation { property: "lease", text }
    }

    /// A violation if the change attaches a key to a lease that has ended.
    pub fn attached(&self, revision: i64, effect: &WriteEffect) -> Option<Violation> {
        let mut leases = effect.values().flatten().map(|record| record.lease);
        let (lease, ended) = leases.find_map(|lease| Some((lease, self.ended.get(&lease)?)))?;
        let text = format!("lease {lease:x} had ended at @{ended}, and at @{revision} {}", effect_text(effect));
        Some(Violation { property: "lease", text })
    }

    /// Keys whose leases should have ended long ago.
    pub fn outlived(&self, state: &ReplayState, settled: HistoryTime) -> Vec<Violation> {
        let over = |lease| self.lifetimes.get(lease).is_some_and(|lifetime: &LeaseLifetime| lifetime.over < settled);
        let left = state.records().filter(|record| over(&record.lease));
        let text =
            |key: &[u8], lease| format!("{} still exists after the end of its lease {lease:x}", key.escape_ascii());
        left.map(|record| Violation { property: "lease", text: text(&record.key, record.lease) }).collect()
    }
}

/// Puts that were rejected because their lease was not found, although it was alive all the time.
pub(super) fn rejected(history: &KvHistory) -> Vec<Violation> {
    let judged = history.ops.iter().filter_map(|op| {
        let gone = matches!(&op.outcome, OpOutcome::Refused(why) if why.contains("lease not found"));
        let puts = if gone { op.request.puts() } else { Vec::new() };
        let alive = |lease| {
            let known =
                history.leases.get(&lease).filter(|lifetime| lifetime.since < op.sent && op.ended < lifetime.due);
            known.is_some_and(|lifetime| lifetime.revoked.is_none_or(|revoked| revoked > op.ended))
        };
        let all = puts.iter().all(|put| put.lease == 0 || alive(put.lease));
        let text = || format!("a live lease was not found\n  in: {}", op_text(op));
        (!puts.is_empty() && all).then(|| Violation { property: "lease", text: text() })
    });
    judged.collect()
}

/// For each revision: the first moment at which a client had seen it or a later one.
fn first_shown(history: &KvHistory) -> BTreeMap<i64, HistoryTime> {
    let mut shown = history.watched.clone();
    for (revision, op) in history.ops.iter().filter_map(|op| Some((op.shown()?, op))) {
        let first = shown.entry(revision).or_insert(op.ended);
        *first = op.ended.min(*first);
    }
    let mut first = HistoryTime::NEVER;
    for moment in shown.values_mut().rev() {
        first = first.min(*moment);
        *moment = first;
    }
    shown
}
