//! Assigns numbers to batches and proposes them as raft entries, and handles the outcome of entries (rules N1 to N6).

use braid_proto::pb::{RegionEntry, TxnEffect};
use braid_world::sabotage;

use super::answers::{refuse, reply, timed_out, unknown};
use super::entries::Entry;
use super::multi::{Decision, fill_row};
use super::reign::Reign;
use super::terms::State;
use super::unproposed::{Batch, Item, Numbering};
use super::{BatchId, Block, Effect, EntryEnd, EntryId, Lasting, Pipeline};
use crate::{entry, eval};

impl<R, W> Pipeline<R, W> {
    /// The sequencer has answered the numbering request `batch`. Returns false if the numbers remain unused, because leadership was lost
    /// meanwhile. They are holes, and are never used for anything else (rules R3, N6).
    #[must_use = "unused numbers are holes, which are counted"]
    pub fn numbered(&mut self, batch: BatchId, block: Block, effects: &mut Vec<Effect<R, W>>) -> bool {
        self.lasting.compacted = self.lasting.compacted.max(block.compacted);
        let Some(reign) = self.state.reign_mut() else { return false };
        if reign.queue.bounded(batch) {
            return true;
        }
        let Some(batch) = reign.unproposed.take_asked(batch) else { return false };
        reign.propose(batch, block.base, &mut self.lasting, effects);
        reign.queue.numbered(&reign.numbers);
        true
    }

    /// The sequencer has not answered in time. The batch, and everything evaluated after it, certainly did not happen.
    pub fn not_numbered(&mut self, batch: BatchId, why: &str, effects: &mut Vec<Effect<R, W>>) {
        let Some(reign) = self.state.reign_mut() else { return };
        if let Some(queued) = reign.queue.take_aside(batch.0) {
            return effects.extend(queued.to.map(|to| refuse(to, timed_out(why))));
        }
        if !reign.unproposed.has_asked(batch) {
            return;
        }
        let mut first = None;
        for item in reign.unproposed.take_all() {
            first = first.or(Some(item.seq).filter(|seq| *seq > 0));
            effects.extend(item.to.map(|to| refuse(to, timed_out(why))));
        }
        if let Some(first) = first {
            reign.take_back(first, why, effects);
        }
        reign.queue.taken_back();
    }

    pub fn entry_ended(&mut self, entry: EntryId, end: EntryEnd, effects: &mut Vec<Effect<R, W>>) {
        let Some(ended) = self.lasting.entries.take(entry) else { return };
        for (to, answer) in ended.answers {
            effects.push(match end {
                EntryEnd::Applied => reply(to, answer),
                EntryEnd::Dropped => refuse(to, self.not_leader()),
                EntryEnd::Unknown => refuse(to, unknown("the proposing replica cannot determine the outcome")),
            });
        }
        match (end, self.state.reign_mut()) {
            (EntryEnd::Applied, Some(reign)) => reign.applied_up_to(ended.seq, self.lasting.now, effects),
            // Later work of the same term depends on a write that will never happen, so the term is over for this pipeline (rule O3).
            (EntryEnd::Dropped | EntryEnd::Unknown, Some(reign)) if reign.term() == ended.term => {
                self.enter(State::Following, effects);
            }
            _ => {}
        }
    }
}

impl<R, W> Reign<R, W> {
    /// Requests numbers for evaluated items, and proposes those that need none, as long as more entries may be in flight. `heard` is the
    /// newest revision that this process has heard of.
    pub fn start_batches(&mut self, heard: i64, lasting: &mut Lasting<R>, effects: &mut Vec<Effect<R, W>>) {
        // A serializable read of a share must not depend on the sequencer (rule Q4).
        let with_group = lasting.group_asks && !self.is_read_waiting(&lasting.entries);
        while lasting.entries.may_follow(self.unproposed.len(), self.unproposed.has_eager())
            && let Some(batch) = self.unproposed.next_batch(with_group, super::batch_bytes_max(&lasting.budget))
        {
            if batch.is_numberless {
                self.propose(batch, 0, lasting, effects);
                continue;
            }
            let id = BatchId(lasting.next_id());
            let count = self.unproposed.ask(id, batch, heard);
            sabotage!(N6, let count = count + 1);
            effects.push(Effect::Number { batch: id, count });
        }
    }

    /// Gives each item of the batch its number or bound, in order, and proposes the changes as one entry. `base` is the revision before the
    /// batch.
    fn propose(&mut self, batch: Batch<R>, base: i64, lasting: &mut Lasting<R>, effects: &mut Vec<Effect<R, W>>) {
        let (term, version) = (self.term(), lasting.region.region_epoch().version);
        let mut counter = base;
        let mut entry = RegionEntry { term: term.0, version, ..RegionEntry::default() };
        let mut in_flight = Entry {
            id: EntryId(lasting.next_id()),
            term,
            seq: 0,
            lowest: None,
            items: batch.items.len(),
            bytes: batch.bytes,
            answers: Vec::with_capacity(batch.items.len()),
        };
        for mut item in batch.items {
            let (own, before) = match item.numbering {
                Numbering::Bound => {
                    // The keys of an aborted transaction may have changed below the bound (rule M1).
                    if item.under_locks.as_deref().is_some_and(|(txn, seq)| !self.led.denied.allows(*txn, *seq)) {
                        item.response = Decision::OVER;
                    }
                    let bound = counter;
                    sabotage!(N1, let bound = base - 1);
                    eval::fill(&mut item.response, &|seq| self.numbers.of(seq), None, bound);
                    self.answer(item.to, item.response, item.rests_on, effects);
                    continue;
                }
                Numbering::Own => {
                    counter += 1;
                    self.numbers.learn(item.seq, counter);
                    self.overlay.resolve(item.seq, counter);
                    (Some(counter), counter - 1)
                }
                Numbering::Known(revision) => (Some(revision), revision - 1),
                Numbering::ResponseBound | Numbering::None => (None, counter),
            };
            self.fill(&mut item, own, before);
            self.numbers.forget(item.applied_seq);
            if let Some(revision) = own.filter(|_| !item.changes.is_empty()) {
                // The share of a transaction over several regions is locked, and the lock holds back only the frontier of its own keys.
                if let Numbering::Own = item.numbering {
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
            self.locks.numbered(item.seq, &item.locks);
            entry.locks.extend(item.locks);
            entry.leases.extend(item.leases);
            in_flight.seq = item.seq;
            in_flight.answers.extend(item.to.map(|to| (to, item.response)));
        }
        if in_flight.seq > 0 {
            self.finished.move_to(&mut entry.locks, eval::EFFECT_BYTES_MAX.saturating_sub(in_flight.bytes));
            let numbers = counter.abs_diff(base);
            effects.push(Effect::Propose { entry: in_flight.id, term, data: entry::encode(&entry), numbers });
            lasting.entries.push(in_flight);
        }
    }

    /// Replaces the placeholders in an item. `own` is its revision, if it has one, and `before` that of the state which it has seen.
    fn fill(&self, item: &mut Item<R>, own: Option<i64>, before: i64) {
        let lookup = |seq| self.numbers.of(seq);
        eval::fill(&mut item.response, &lookup, own, before);
        if let Some(revision) = own {
            eval::fill_changes(&mut item.changes, &lookup, revision);
            for row in item.locks.iter_mut().filter_map(|row| row.lock.as_mut()) {
                fill_row(row, &lookup, revision);
            }
        }
    }
}
