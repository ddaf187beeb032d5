//! Assigns numbers to batches and proposes them as raft entries, and handles the outcome of entries (rules N1 to N6).

use braid_proto::pb::{RegionEntry, TxnEffect};
use braid_world::sabotage;

use super::entries::ProposedEntry;
use super::leader_state::LeaderState;
use super::responses::{reject, reply, timed_out, unknown};
use super::role::PipelineRole;
use super::two_phase::{LastAgentTxn, fill_row};
use super::unproposed::{EvaluatedItem, ItemBatch, RevisionSource};
use super::{AssignedRevisions, BatchId, CrossTermState, Effect, EntryId, EntryOutcome, Pipeline};
use crate::{entry, eval};

impl<R, W> Pipeline<R, W> {
    /// The sequencer has answered the numbering request `batch`. Returns false if the numbers remain unused, because leadership was lost
    /// meanwhile. They are holes, and are never used for anything else (rules R3, N6).
    #[must_use = "unused numbers are holes, which are counted"]
    pub fn on_revisions(&mut self, batch: BatchId, block: AssignedRevisions, effects: &mut Vec<Effect<R, W>>) -> bool {
        self.cross_term.compacted = self.cross_term.compacted.max(block.compacted);
        let Some(leader_state) = self.state.leader_state_mut() else { return false };
        if leader_state.queue.on_bound(batch) {
            return true;
        }
        let Some(batch) = leader_state.unproposed.take_requested(batch) else { return false };
        leader_state.propose(batch, block.base, &mut self.cross_term, effects);
        leader_state.queue.on_revisions(&leader_state.revisions);
        true
    }

    /// The sequencer has refused, or has not answered in time. The batch, and everything evaluated after it, certainly did not happen.
    pub fn on_revisions_failed(&mut self, batch: BatchId, why: &str, effects: &mut Vec<Effect<R, W>>) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        if let Some(queued) = leader_state.queue.take_suspended(batch.0) {
            return effects.extend(queued.to.map(|to| reject(to, timed_out(why))));
        }
        if !leader_state.unproposed.has_requested(batch) {
            return;
        }
        let mut first = None;
        for item in leader_state.unproposed.take_all() {
            first = first.or(Some(item.seq).filter(|seq| *seq > 0));
            effects.extend(item.to.map(|to| reject(to, timed_out(why))));
        }
        if let Some(first) = first {
            leader_state.roll_back(first, why, effects);
        }
        leader_state.queue.on_rolled_back();
    }

    pub fn on_entry_outcome(&mut self, entry: EntryId, end: EntryOutcome, effects: &mut Vec<Effect<R, W>>) {
        let Some(ended) = self.cross_term.entries.take(entry) else { return };
        for (to, response) in ended.responses {
            effects.push(match end {
                EntryOutcome::Applied => reply(to, response),
                EntryOutcome::Dropped => reject(to, self.not_leader()),
                EntryOutcome::Unknown => reject(to, unknown("the proposing replica cannot determine the outcome")),
            });
        }
        match (end, self.state.leader_state_mut()) {
            (EntryOutcome::Applied, Some(leader_state)) => {
                leader_state.applied_up_to(ended.seq, self.cross_term.now, effects)
            }
            // Later work of the same term depends on a write that will never happen, so the term is over for this pipeline (rule O3).
            (EntryOutcome::Dropped | EntryOutcome::Unknown, Some(leader_state))
                if leader_state.term() == ended.term =>
            {
                self.enter(PipelineRole::Following, effects);
            }
            _ => {}
        }
    }
}

impl<R, W> LeaderState<R, W> {
    /// Requests numbers for evaluated items, and proposes those that need none, as long as more entries may be in flight.
    /// `max_seen_revision` is the newest revision that this process has heard of.
    pub fn start_batches(
        &mut self,
        max_seen_revision: i64,
        cross_term: &mut CrossTermState<R>,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        // A serializable read of a share must not depend on the sequencer (rule Q4).
        let with_group = cross_term.group_needs_sequencer && !self.is_read_waiting(&cross_term.entries);
        while cross_term.entries.may_propose(self.unproposed.len(), self.unproposed.has_eager())
            && let Some(batch) = self.unproposed.next_batch(with_group, super::batch_bytes_max(&cross_term.budget))
        {
            if batch.skips_sequencer {
                self.propose(batch, 0, cross_term, effects);
                continue;
            }
            let id = BatchId(cross_term.next_id());
            let count = self.unproposed.request_revisions(id, batch, max_seen_revision);
            sabotage!(N6, let count = count + 1);
            effects.push(Effect::RequestRevisions { batch: id, count });
        }
    }

    /// Gives each item of the batch its number or bound, in order, and proposes the changes as one entry. `base` is the revision before the
    /// batch.
    fn propose(
        &mut self,
        batch: ItemBatch<R>,
        base: i64,
        cross_term: &mut CrossTermState<R>,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let (term, version) = (self.term(), cross_term.region.region_epoch().version);
        let mut counter = base;
        let mut entry =
            RegionEntry { term: term.0, version, auth_version: cross_term.auth_version, ..RegionEntry::default() };
        let mut in_flight = ProposedEntry {
            id: EntryId(cross_term.next_id()),
            term,
            seq: 0,
            lowest: None,
            items: batch.items.len(),
            bytes: batch.bytes,
            responses: Vec::with_capacity(batch.items.len()),
        };
        for mut item in batch.items {
            let (own, before) = match item.revision_source {
                RevisionSource::Bound => {
                    // The keys of an aborted transaction may have changed below the bound (rule M1).
                    if item.under_locks.as_deref().is_some_and(|(txn, seq)| !self.leader_term.denied.allows(*txn, *seq))
                    {
                        item.response = LastAgentTxn::OVER;
                    }
                    let bound = counter;
                    sabotage!(N1, let bound = base - 1);
                    eval::fill(&mut item.response, &|seq| self.revisions.revision_of(seq), None, bound);
                    self.respond(item.to, item.response, item.depends_on, effects);
                    continue;
                }
                RevisionSource::Own => {
                    counter += 1;
                    self.revisions.push(item.seq, counter);
                    self.overlay.resolve(item.seq, counter);
                    (Some(counter), counter - 1)
                }
                RevisionSource::Known(revision) => (Some(revision), revision - 1),
                RevisionSource::ResponseBound | RevisionSource::None => (None, counter),
            };
            self.fill(&mut item, own, before);
            self.revisions.forget(item.applied_seq);
            if let Some(revision) = own.filter(|_| !item.changes.is_empty()) {
                // The share of a transaction over several regions is locked, and the lock holds back only the frontier of its own keys.
                if let RevisionSource::Own = item.revision_source {
                    in_flight.lowest = Some(in_flight.lowest.map_or(revision, |lowest: i64| lowest.min(revision)));
                }
                entry.txns.push(TxnEffect { revision, changes: item.changes, subs: item.subs });
            }
            let oldest = item.loaded.as_ref().map(|loaded| loaded.oldest);
            if let Some(first) = item.restored.first().map(|txn| txn.revision).or(oldest) {
                in_flight.lowest = Some(in_flight.lowest.map_or(first, |lowest| lowest.min(first)));
            }
            entry.restored |= !item.restored.is_empty();
            entry.txns.extend(item.restored);
            entry.loaded = entry.loaded.or(item.loaded);
            self.locks.on_revisions(item.seq, &item.locks);
            entry.locks.extend(item.locks);
            item.leases.iter_mut().for_each(|row| self.leases.stamp(row, before));
            entry.leases.extend(item.leases);
            in_flight.seq = item.seq;
            in_flight.responses.extend(item.to.map(|to| (to, item.response)));
        }
        if in_flight.seq > 0 {
            self.finished.move_to(&mut entry.locks, eval::EFFECT_BYTES_MAX.saturating_sub(in_flight.bytes));
            let numbers = counter.abs_diff(base);
            effects.push(Effect::Propose { entry: in_flight.id, term, data: entry::encode(&entry), numbers });
            cross_term.entries.push(in_flight);
        }
    }

    /// Replaces the placeholders in an item. `own` is its revision, if it has one, and `before` that of the state which it has seen.
    fn fill(&self, item: &mut EvaluatedItem<R>, own: Option<i64>, before: i64) {
        let lookup = |seq| self.revisions.revision_of(seq);
        eval::fill(&mut item.response, &lookup, own, before);
        if let Some(revision) = own {
            eval::fill_changes(&mut item.changes, &lookup, revision);
            for row in item.locks.iter_mut().filter_map(|row| row.lock.as_mut()) {
                fill_row(row, &lookup, revision);
            }
        }
    }
}
