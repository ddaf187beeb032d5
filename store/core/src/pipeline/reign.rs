//! The time in which a peer evaluates as its region's leader: a term, or the part of a term before or after a freeze.
//!
//! Everything here depends on what only this leader knows to be in flight, so it all ends together. [`Reign::end`] answers the requests and
//! readers that still wait.

use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{Refusal, StoredLease, StoredLock, region_response};
use braid_world::sabotage;

use super::answers::{judge, refuse};
use super::barrier::Barrier;
use super::entries::Entries;
use super::leases::{Attached, LeaseTable, Turns, UntilGone};
use super::multi::{Denied, FinishedRecords, LockTable};
use super::numbers::Numbers;
use super::queue::Queue;
use super::unproposed::{Item, Unproposed};
use super::waiters::Waiters;
use super::{Effect, Lasting, Pipeline, Woken};
use crate::frontier::{self, Frontier, Holder};
use crate::overlay::Overlay;

/// Identifies a reign among all reigns of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReignId(u64);

/// A term that this peer leads, and what it has told others in it. That is valid for as long as the term lasts, even if the region was
/// frozen meanwhile.
#[derive(Default)]
pub struct Led {
    pub term: Term,
    /// Transactions that it has declared over.
    pub denied: Denied,
}

pub struct Reign<R, W> {
    pub id: ReignId,
    pub led: Led,
    /// Everything up to this seq is applied, or was never part of this reign. Inclusive.
    pub applied: u64,
    /// Writes that are not applied yet.
    pub overlay: Overlay,
    /// The numbers of recent writes.
    pub numbers: Numbers,
    /// Work that is not evaluated yet.
    pub queue: Queue<R>,
    /// Evaluated items that are not proposed yet.
    pub unproposed: Unproposed<R>,
    /// Responses and readers that wait for writes or locks.
    pub waiters: Waiters<R, W>,
    /// Locks and records of transactions over several regions.
    pub locks: LockTable,
    /// Records that have left `locks`, but still have rows.
    pub finished: FinishedRecords,
    /// The newest revision of a share here. The sequencer has assigned it, although this process may not have heard of it.
    pub newest_share: i64,
    /// The leases whose records belong to this region.
    pub leases: LeaseTable,
    /// The leases that puts in this region may name.
    pub attached: Attached<R>,
    /// What waits until a lease is gone.
    pub until_gone: UntilGone<R, W>,
    /// When the keys of leases may be read.
    pub turns: Turns,
    /// A check of all locks is queued ([`super::Work::Tidy`]).
    pub tidying: bool,
    /// A requested stop of evaluation.
    pub barrier: Option<Barrier>,
    /// The newest seq of restored data. 0: none.
    pub restored: u64,
    /// Shares are not deferred until then, because a read had to wait for one.
    pub prompt_until_ms: u64,
}

impl<R, W> Pipeline<R, W> {
    /// The revision up to which every event of this region is applied here (rule F1). `heard` must have been read before. To promise the
    /// result to others, check the lease afterwards.
    pub fn frontiers(&self, heard: i64) -> Frontier {
        Frontier::below(self.complete_up_to(heard), self.holders())
    }

    /// The lowest value in [`Self::frontiers`].
    pub fn frontier(&self, heard: i64) -> i64 {
        frontier::least(self.complete_up_to(heard), self.holders())
    }

    fn complete_up_to(&self, heard: i64) -> i64 {
        let asked = self.state.reign().and_then(|reign| reign.unproposed.floor());
        sabotage!(N2, let asked = None);
        let entries = self.lasting.entries.lowest().map(|lowest| lowest - 1);
        asked.into_iter().chain(entries).fold(heard, i64::min)
    }

    fn holders(&self) -> impl Iterator<Item = Holder<'_>> {
        let locks = self.state.reign().into_iter().flat_map(|reign| reign.locks.iter());
        locks.filter_map(|lock| Some(Holder { row: &lock.row, revision: lock.frontier()? }))
    }
}

impl<R, W> Reign<R, W> {
    /// Starts from the rows that are applied now (rule O2).
    pub fn new(led: Led, locks: Vec<StoredLock>, leases: Vec<(i64, StoredLease)>, lasting: &mut Lasting<R>) -> Self {
        Self {
            id: ReignId(lasting.next_id()),
            led,
            applied: lasting.seq,
            overlay: Overlay::default(),
            numbers: Numbers::default(),
            queue: Queue::new(),
            unproposed: Unproposed::new(),
            waiters: Waiters::new(),
            locks: LockTable::load(locks),
            finished: FinishedRecords::default(),
            leases: LeaseTable::load(leases, lasting.now),
            attached: Attached::new(),
            until_gone: UntilGone::new(),
            turns: Turns::default(),
            newest_share: 0,
            tidying: false,
            barrier: None,
            restored: 0,
            prompt_until_ms: 0,
        }
    }

    /// Ends the reign. Work that was not proposed certainly did not happen, and is answered with `refusal` (rule O1).
    pub fn end(mut self, refusal: &Refusal, effects: &mut Vec<Effect<R, W>>) {
        let refuse_it = |to| refuse(to, refusal.clone());
        let lost = |reader| Effect::Wake { reader, woken: Woken::Lost };
        self.until_gone.hand_over_all(effects);
        let (until_gone, lease_readers) = self.until_gone.into_parts();
        let (unanswered, readers) = self.waiters.into_parts();
        let work = self.queue.into_work().chain(self.attached.into_work()).chain(until_gone);
        effects.extend(self.unproposed.take_all().filter_map(|item| item.to).map(refuse_it));
        effects.extend(work.filter_map(|queued| queued.to).map(refuse_it));
        effects.extend(lease_readers.map(lost));
        effects.extend(unanswered.map(refuse_it));
        effects.extend(readers.map(lost));
    }

    pub fn term(&self) -> Term {
        self.led.term
    }

    /// The amount of work that waits for evaluation.
    pub fn queued(&self) -> usize {
        self.queue.len() + self.attached.queued() + self.until_gone.queued()
    }

    /// See [`super::Pipeline::is_calm`].
    pub fn is_calm(&self) -> bool {
        !self.unproposed.is_asking() && self.locks.is_empty() && self.barrier.is_none()
    }

    /// Whether others may be waiting for the items that are not proposed. Then all of these count as urgent.
    pub fn is_pressed(&self, entries: &Entries<R>) -> bool {
        self.queue.len() > 0 || self.barrier.is_some() || self.is_read_waiting(entries)
    }

    /// Whether a read or a response waits for one of them.
    pub fn is_read_waiting(&self, entries: &Entries<R>) -> bool {
        self.waiters.wait_beyond(entries.newest().unwrap_or(self.applied))
    }

    pub fn push(&mut self, mut item: Item<R>) {
        item.applied_seq = self.applied;
        self.unproposed.push(item);
    }

    /// Sends a response that changes nothing, once the write that it `rests_on` is applied (rule O4).
    pub fn answer(
        &mut self,
        to: Option<R>,
        answer: region_response::Result,
        rests_on: Option<u64>,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let Some(to) = to else { return };
        sabotage!(O4, let rests_on = None);
        match rests_on.filter(|seq| *seq > self.applied) {
            Some(seq) => self.waiters.hold(seq, to, answer),
            None => effects.push(judge(to, self.term(), answer)),
        }
    }

    /// Everything up to `seq` is applied, at `now`.
    pub fn applied_up_to(&mut self, seq: u64, now: u64, effects: &mut Vec<Effect<R, W>>) {
        self.applied = self.applied.max(seq);
        self.overlay.prune(seq);
        self.locks_applied(seq, effects);
        self.leases_applied(seq, now, effects);
        self.waiters.applied(seq, self.led.term, effects);
        self.queue.applied(seq);
    }

    /// Writes from `first` on will certainly not happen.
    pub fn take_back(&mut self, first: u64, why: &str, effects: &mut Vec<Effect<R, W>>) {
        self.overlay.truncate(first);
        self.locks.truncate(first);
        self.truncate_leases(first, effects);
        self.waiters.taken_back(first, why, effects);
        self.schedule_steps();
        // There may be locks among them that others have met.
        self.waiters.wake_unlocked(&self.locks, effects);
        self.queue.unpark();
    }

    /// The region has another range. Waiting work is evaluated again, and leases outside the range are forgotten.
    pub fn cut(&mut self, range: &KeyRange, effects: &mut Vec<Effect<R, W>>) {
        self.cut_leases(range, effects);
        self.queue.unpark();
    }

    /// See [`super::Pipeline::forget_gone`].
    pub fn forget_gone(&mut self, asker_is_gone: &impl Fn(&R) -> bool, reader_is_gone: &impl Fn(&W) -> bool) {
        self.queue.forget_gone(asker_is_gone, &self.locks);
        self.waiters.forget_gone(reader_is_gone);
        self.attached.forget_gone(asker_is_gone);
        self.until_gone.forget_gone(asker_is_gone, reader_is_gone);
    }

    /// Whether nothing is in flight.
    pub fn is_idle(&self, entries: &Entries<R>) -> bool {
        self.unproposed.is_empty() && entries.is_empty()
    }
}
