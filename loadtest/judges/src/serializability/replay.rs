//! Replays everything in the order of revisions, and compares every answer with the state that it claims to have seen.
//!
//! After a violation, the replay continues with what the server seems to have done, so that one bug is not reported for everything after
//! it.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::etcd::mvccpb::Event;

use super::anomalies::{AnomalyClassifier, ObservationSource};
use super::diff::{ResponseDiff, differences, snapshots};
use super::history::{KvHistory, OpOutcome, SerialPosition, WriterIndex};
use super::lease_ends::ReplayedLeases;
use super::real_time_order::ObservedFloor;
use super::state::{ReplayState, RequestChanges, WriteEffect, effect_of};
use super::texts::{effect_text, op_text};
use super::unknown_outcomes::UnclaimedChanges;
use crate::{KvOpRequest, KvOpResponse, Violation};

/// The result of a replay.
pub(super) struct ReplayResult {
    pub violations: Vec<Violation>,
    pub unknown_done: usize,
    pub holes: usize,
    /// In the order of revisions.
    pub changes: Vec<ReplayedChange>,
    /// The last revision about which anything is known.
    pub last: i64,
}

/// The change at one revision.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReplayedChange {
    pub revision: i64,
    /// The events that a watch with `prev_kv` must receive, in this order.
    pub events: Vec<Event>,
    /// The request that took the revision; none if no answer claims it.
    pub by: Option<usize>,
}

/// Replays a history whose evidence is complete.
pub(super) fn replay(history: &KvHistory, index: &WriterIndex<'_>, floors: &[ObservedFloor]) -> ReplayResult {
    let mut views = BTreeMap::<i64, Vec<usize>>::new();
    for (at, op) in history.ops.iter().enumerate() {
        if let Some(SerialPosition::Saw(revision)) = op.place() {
            views.entry(revision.max(history.base)).or_default().push(at);
        }
    }
    let mut revisions: BTreeSet<i64> = index.taken.keys().chain(history.snapshots.keys()).copied().collect();
    revisions.extend(views.keys().chain(history.log.keys()));
    let last = revisions.last().copied().unwrap_or(history.base).max(history.logged);
    let mut replay = Replay {
        history,
        index,
        state: ReplayState::default(),
        unknowns: UnclaimedChanges::new(history, index, floors),
        blame: AnomalyClassifier::new(history, index),
        ends: ReplayedLeases::new(history),
        violations: Vec::new(),
        changes: Vec::new(),
    };
    for revision in revisions {
        replay.step(revision, views.get(&revision).map_or(&[], Vec::as_slice));
    }
    let (unknown_done, repeated) = replay.unknowns.assign_all();
    let mut violations = replay.violations;
    violations.extend(repeated);
    violations.extend(replay.ends.outlived(&replay.state, history.settled));
    violations.extend(replay.blame.finish());
    let claimed = index.taken.keys().filter(|&&revision| revision > history.base).count();
    let unclaimed = replay.changes.iter().filter(|change| change.by.is_none()).count();
    let all = usize::try_from(last - history.base).unwrap_or(0);
    let holes = all.saturating_sub(claimed + unclaimed);
    ReplayResult { violations, unknown_done, holes, changes: replay.changes, last }
}

struct Replay<'a> {
    history: &'a KvHistory,
    index: &'a WriterIndex<'a>,
    state: ReplayState,
    unknowns: UnclaimedChanges<'a>,
    blame: AnomalyClassifier<'a>,
    ends: ReplayedLeases<'a>,
    violations: Vec<Violation>,
    changes: Vec<ReplayedChange>,
}

impl Replay<'_> {
    fn step(&mut self, revision: i64, views: &[usize]) {
        match self.index.taken.get(&revision) {
            Some(ops) => self.claimed(ops, revision),
            None if revision <= self.history.logged => self.logged(revision),
            None => self.unclaimed(revision),
        }
        for &op in views {
            self.view(op, revision);
        }
        if let Some(records) = self.history.snapshots.get(&revision) {
            let found = snapshots(self.state.records(), records);
            self.blame.all(ObservationSource::Snapshot(revision), revision, found);
        }
    }

    /// A revision that an answer claims. If several claim it, that is a violation.
    fn claimed(&mut self, ops: &[usize], revision: i64) {
        if let [first, second, ..] = ops[..] {
            let [first, second] = [first, second].map(|op| op_text(&self.history.ops[op]));
            let text = format!("@{revision} was taken {} times\n  by: {first}\n  by: {second}", ops.len());
            self.violations.push(Violation { property: "repeated revision", text });
        }
        let mut made = Vec::new();
        let mut events = Vec::new();
        for &op in ops {
            if let Some(changes) = self.mutate(op, revision) {
                events.extend(self.state.events(&changes, revision));
                made.push(changes);
            }
        }
        if revision > self.history.base && revision <= self.history.logged {
            let logged = self.history.log.get(&revision).map_or_else(WriteEffect::new, |events| effect_of(events));
            let claimed = effect_of(&events);
            if logged != claimed {
                self.contradicted(ops[0], revision, &claimed, &logged);
                made.into_iter().rev().for_each(|changes| self.state.undo(changes));
                events = self.state.follow(logged, revision);
            }
        }
        self.changes.push(ReplayedChange { revision, events, by: Some(ops[0]) });
    }

    /// A request that took this revision.
    fn mutate(&mut self, at: usize, revision: i64) -> Option<RequestChanges> {
        let op = &self.history.ops[at];
        let OpOutcome::Answered { answer, .. } = &op.outcome else { return None };
        let (right, mut changes) = self.state.apply(&op.request, revision, None);
        let found = differences(&right, answer);
        if let (KvOpResponse::Txn(right), KvOpResponse::Txn(shown)) = (&right, answer)
            && right.succeeded != shown.succeeded
        {
            self.state.undo(changes);
            (_, changes) = self.state.apply(&op.request, revision, Some(shown.succeeded));
        }
        let effect = self.state.effect(&changes);
        self.violations.extend(self.ends.attached(revision, &effect));
        self.blame.changed(revision, &effect, Some(at));
        self.blame.all(ObservationSource::Op(at), revision - 1, found);
        Some(changes)
    }

    /// The cluster's log has a different change than the answer to a request.
    fn contradicted(&mut self, at: usize, revision: i64, claimed: &WriteEffect, logged: &WriteEffect) {
        let property = if logged.is_empty() {
            "lost write"
        } else if logged.iter().all(|(key, after)| claimed.get(key) == Some(after)) {
            "split transaction"
        } else {
            "wrong answer"
        };
        let text = format!(
            "the log has a different change at @{revision} than the answer: {}\n  in:    {}",
            effect_text(logged),
            op_text(&self.history.ops[at])
        );
        self.violations.push(Violation { property, text });
    }

    /// A request that saw the state after this revision.
    fn view(&mut self, at: usize, revision: i64) {
        let op = &self.history.ops[at];
        let OpOutcome::Answered { revision: shown, answer } = &op.outcome else { return };
        // Reported by `order`: that state did not exist yet.
        if matches!(op.request, KvOpRequest::Range(_)) && revision > *shown {
            return;
        }
        let (right, changes) = self.state.apply(&op.request, revision + 1, None);
        self.state.undo(changes);
        self.blame.all(ObservationSource::Op(at), revision, differences(&right, answer));
    }

    /// A revision in the cluster's log that no answer claims.
    fn logged(&mut self, revision: i64) {
        let Some(events) = self.history.log.get(&revision) else { return };
        let effect = effect_of(events);
        self.unexplained(revision, &effect);
        let order = |event: &Event| events.iter().position(|other| key_of(other) == key_of(event));
        let mut told = self.state.follow(effect, revision);
        told.sort_by_key(order);
        self.changes.push(ReplayedChange { revision, events: told, by: None });
    }

    /// A revision that no answer claims and that is not in the log. If it was not read, nothing that matters happened there (see
    /// `evidence`).
    fn unclaimed(&mut self, revision: i64) {
        let Some(records) = self.history.snapshots.get(&revision) else { return };
        let after = ReplayState::of(records);
        let difference = self.state.difference(&after);
        let (effect, odd): (WriteEffect, WriteEffect) = difference
            .into_iter()
            .partition(|(_, record)| record.as_ref().is_none_or(|record| record.mod_revision == revision));
        let odd = odd.into_iter().map(|(key, shown)| {
            self.blame.corrected(key.clone());
            let right = self.state.get(&key).cloned();
            ResponseDiff::Key { key, right, shown }
        });
        let odd: Vec<_> = odd.collect();
        self.blame.all(ObservationSource::Snapshot(revision), revision, odd);
        if !effect.is_empty() {
            let events = match self.unexplained(revision, &effect) {
                // The order of the changes is known from the request.
                Some(writer) => {
                    let (_, changes) = self.state.apply(&self.history.ops[writer].request, revision, None);
                    self.state.events(&changes, revision)
                }
                None => self.state.follow(effect, revision),
            };
            self.changes.push(ReplayedChange { revision, events, by: None });
        }
        self.state = after;
    }

    /// Finds the cause of a change: the end of a lease, or a request of unknown outcome, which is returned. Without one, the change is a
    /// violation.
    fn unexplained(&mut self, revision: i64, effect: &WriteEffect) -> Option<usize> {
        let lease = ReplayedLeases::lease_of(&self.state, effect);
        let due = lease.filter(|&lease| self.ends.is_due(lease, revision));
        // If both the end of a lease and a request explain the change, the lease may still be alive, and the request may still happen.
        if due.is_some_and(|lease| self.ends.may_be_end(lease, &self.state, revision, effect))
            && self.unknowns.may_have_caused(&mut self.state, revision, effect)
        {
            self.blame.changed(revision, effect, None);
            return None;
        }
        // A change that leaves some keys of a lease was more likely a client's delete.
        let writer = match due.filter(|&lease| ReplayedLeases::left(lease, &self.state, effect).is_none()) {
            Some(_) => None,
            None => match self.unknowns.happened(&mut self.state, revision, effect) {
                Ok(writer) => Some(writer),
                Err(_) if due.is_some() => None,
                Err(violation) => {
                    self.violations.push(lease.map_or(violation, |lease| self.ends.early(lease, revision, effect)));
                    None
                }
            },
        };
        if let Some(lease) = lease.filter(|_| writer.is_none()) {
            self.violations.extend(self.ends.ends(lease, &self.state, revision, effect));
        }
        self.blame.changed(revision, effect, writer);
        writer
    }
}

fn key_of(event: &Event) -> Option<&[u8]> {
    event.kv.as_ref().map(|kv| &kv.key[..])
}
