//! The write path of one region peer, as a value: requests, numbers and outcomes go in, effects come out.
//!
//! ```text
//!  events                                         effects
//!  submit(request) ──► queue ─ evaluate ─► unproposed            Number: request a block of numbers from the sequencer
//!                                            │ pump
//!                                          batch ───────────►   (one outstanding)
//!  numbered(block) ────────────────────────► │                  Propose: one raft entry per batch
//!                                          entries ─────────►   Judge: a response that needs a lease check
//!  entry_ended(outcome) ───────────────────► │                  Reply: a response that needs none
//!                                            ▼                  Wake: a reader whose writes are applied
//!                                         overlay pruned        Drained: the work behind a barrier may start
//! ```
//!
//! 1. A request is evaluated on the applied state, with this leader's writes in flight on top. If its result depends on a number that has
//!    not arrived (rule O5), it waits at the head of the queue, and so does everything behind it: evaluations, numbers and the log have the
//!    same order (rule N1). A request that names a revision first needs a bound, and others pass it meanwhile.
//! 2. A request that changes something enters the overlay under a sequence number `seq`, and takes a number. Any other request takes a
//!    bound from the same ordered numbering request.
//! 3. The numbers replace the placeholders in responses and changes, and the changes of a batch become one raft entry.
//! 4. When the entry is applied, its requests are answered, and its writes are removed from the overlay.
//!
//! Locks and shares of transactions over several regions go through the same queue (`multi`). They take no numbers here, except for
//! decisions, and most of them share entries and commit groups with others (`Urgency`). Evaluations that meet a lock are parked until it is
//! released (rule M2). Leases are handled in the same way (`leases`): the lease records of this region are kept in a table, and a put with
//! an unknown lease waits until the region with the lease's record has been asked.
//!
//! The time in which a leader evaluates is one value, its `Reign`. Everything that belongs to it ends with it (rule O1):
//!
//! ```text
//!      ┌────────── on_leader ────────►┐          ┌── freeze ──►┐
//!  Following                    Leading(Reign)              Frozen          Destroyed: final, from any other state
//!      └◄─ on_follower, lost entry ───┘          └◄── thaw ────┘
//! ```
//!
//! Work that was not proposed by then certainly did not happen, and is refused. Proposed entries wait for their outcome outside of the
//! reign (`Lasting`).
//!
//! Deliberately absent: clocks (the shell passes the time, and the sequencer's client has the deadline), the leader's own lease (the shell
//! checks it, last), retries.

use std::sync::Arc;

use braid_common::budget::MemoryBudget;
use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{self, Peer, Refusal, Region, RegionEpoch, refusal};

use crate::commit_groups::Requests;
use crate::epoch;
use crate::overlay::Version;
use crate::view::{BaseView, Damaged};

mod answers;
mod barrier;
mod effects;
mod entries;
mod evaluate;
mod leases;
mod merging;
mod multi;
mod numbering;
mod numbers;
mod pump;
mod queue;
mod reign;
mod restoring;
mod terms;
#[cfg(test)]
mod tests;
mod unproposed;
mod waiters;

use answers::refuse;
pub use answers::{busy, not_found, timed_out, unknown, wiping};
pub use barrier::{BarrierId, Elsewhere, LONG_TICKS, Obstacle, Since, Until};
pub use effects::{BatchId, Block, Effect, EntryEnd, EntryId, Woken, Work};
use entries::Entries;
use evaluate::Evaluator;
pub use leases::{
    EXPIRING_MAX, Keep, LeaseState, LeaseTable, LeaseWork, Registered, checkpoint_ms, extension_ms, lease_keys_at_once,
    revocation_continues,
};
pub use multi::{ASK_TICKS, Blocker, Decision, FINISHED_WAIT_MS, LOCKS_MAX, SILENT_TICKS_MAX, TxnOutcome};
use queue::Queued;
use reign::Reign;
pub use reign::ReignId;
use terms::State;
use unproposed::Urgency;

/// The number of raft entries of one region that may be in flight. Requests that arrive meanwhile join the next entry, so entries grow with
/// the load. A higher limit lowers the latency on slow disks, but raises the cost of each write.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// The same for an entry with an eager item. A commit takes about three syncs on busy stores, so this allows an entry in each sync.
const EAGER_ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// The maximum size of evaluated changes that are not applied yet, in bytes. Beyond it requests wait in the queue.
pub const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
pub const BATCH_ITEMS_MAX: usize = 4_096;
/// The maximum size of the changes in one entry, in bytes, unless a single request has more.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// [`BATCH_BYTES_MAX`], or less with a small budget. Each replica copies an entry many times, and its connections keep buffers of that size.
fn batch_bytes_max(budget: &MemoryBudget) -> usize {
    (budget.limit() / 64).clamp(1 << 20, BATCH_BYTES_MAX)
}

/// [`IN_FLIGHT_BYTES_MAX`], or less with a small budget.
fn in_flight_bytes_max(budget: &MemoryBudget) -> usize {
    (budget.limit() / 16).clamp(4 << 20, IN_FLIGHT_BYTES_MAX)
}

/// The write path of one region peer.
pub struct Pipeline<R, W> {
    state: State<R, W>,
    lasting: Lasting<R>,
    /// The newest term that raft has reported. Reports from raft's threads may overtake each other, so those about older terms are ignored.
    newest_term: Term,
    /// The last known leader. `None` if there is none, or if it is this peer.
    leader: Option<Peer>,
}

/// How long a pipeline has waited for others since it was created. The two kinds of waits may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitTimes {
    /// The time up to which they are summed up.
    pub now_ms: u64,
    /// A batch waited for the sequencer.
    pub numbers_ms: u64,
    /// An entry was in flight.
    pub entries_ms: u64,
}

/// The state that outlives a reign.
struct Lasting<R> {
    /// The region as last applied, no matter who led. The shell has it too.
    region: Arc<Region>,
    /// The child of the last split. Refusals name it until the range changes again, so that callers need not wait for placement.
    split_off: Option<Box<Region>>,
    /// The current time, in milliseconds of the shell's clock.
    now: u64,
    /// The newest compacted revision in any answer of the sequencer; 0 if there is none. Never decreases.
    compacted: i64,
    /// The newest id that was used. Never decreases, so that an answer to a question of an earlier reign matches none of this one.
    id: u64,
    /// The newest seq that was used. Never decreases: entries of an earlier reign may be applied in this one, and a term that continues
    /// after a thaw must not give two locks the same token (rule M5).
    seq: u64,
    /// Proposed entries. Their outcome will arrive, no matter who leads then.
    entries: Entries<R>,
    /// Whether nobody waits for this response any more.
    is_gone: fn(&R) -> bool,
    /// See [`Pipeline::with_unparked`].
    on_unparked: fn(&mut R, WaitTimes),
    on_parked: fn(&mut R),
    /// See [`Pipeline::with_budget`].
    budget: MemoryBudget,
    /// See [`WaitTimes`].
    numbers_ms: u64,
    entries_ms: u64,
    /// Whether evaluated work has to wait for a commit group.
    is_held: bool,
    /// Whether wipes have to wait for disk space.
    lacks_space: bool,
    /// Whether the commit group that lets it go on asks the sequencer.
    group_asks: bool,
}

impl<R> Lasting<R> {
    fn wait_times(&self) -> WaitTimes {
        WaitTimes { now_ms: self.now, numbers_ms: self.numbers_ms, entries_ms: self.entries_ms }
    }

    fn next_id(&mut self) -> u64 {
        self.id += 1;
        self.id
    }

    /// Returns the seq of a new item, which must then be pushed: whatever waits for a seq needs an entry that contains it.
    fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    fn epoch_mismatch(&self) -> Refusal {
        let sibling = self.split_off.as_deref().filter(|child| epoch::serves(child, self.region.region_epoch()));
        let current = std::iter::once(&*self.region).chain(sibling).cloned().collect();
        Refusal { reason: Some(refusal::Reason::EpochMismatch(pb::EpochMismatch { current })) }
    }
}

impl<R, W> Pipeline<R, W> {
    /// Creates the pipeline of a peer that does not lead.
    pub fn new(region: impl Into<Arc<Region>>) -> Self {
        let lasting = Lasting {
            region: region.into(),
            split_off: None,
            now: 0,
            compacted: 0,
            id: 0,
            seq: 0,
            entries: Entries::new(),
            is_gone: |_| false,
            on_unparked: |_, _| {},
            on_parked: |_| {},
            budget: MemoryBudget::default(),
            numbers_ms: 0,
            entries_ms: 0,
            is_held: false,
            lacks_space: false,
            group_asks: false,
        };
        Self { state: State::Following, lasting, newest_term: Term::default(), leader: None }
    }

    /// Sets `is_gone`, which tells whether a client does not wait for its response any more.
    pub fn with_gone(mut self, is_gone: fn(&R) -> bool) -> Self {
        self.lasting.is_gone = is_gone;
        self
    }

    /// Sets `on_parked`, which is called when a request begins to wait for a lock.
    pub fn with_parked(mut self, on_parked: fn(&mut R)) -> Self {
        self.lasting.on_parked = on_parked;
        self
    }

    /// Sets `on_unparked`, which is called when a request that has waited for a lock is evaluated again.
    pub fn with_unparked(mut self, on_unparked: fn(&mut R, WaitTimes)) -> Self {
        self.lasting.on_unparked = on_unparked;
        self
    }

    /// Sets the budget that pays for what evaluations read.
    pub fn with_budget(mut self, budget: MemoryBudget) -> Self {
        self.lasting.budget = budget;
        self
    }

    // ------------------------------------------------------------ state

    /// The region as last applied here.
    pub fn region(&self) -> &Region {
        &self.lasting.region
    }

    /// The newest compacted revision in any answer of the sequencer; 0 if there is none.
    pub fn compacted(&self) -> i64 {
        self.lasting.compacted
    }

    /// How long it has waited for others.
    pub fn wait_times(&self) -> WaitTimes {
        self.lasting.wait_times()
    }

    /// The number of waiting requests, and of entries in flight, for reports.
    pub fn depth(&self) -> (usize, usize) {
        let waiting = self.state.reign().map_or(0, |reign| reign.queued() + reign.unproposed.len());
        (waiting, self.lasting.entries.len())
    }

    /// The evaluated requests that need a commit group, and only wait because they are [held](Self::hold_back). If the region
    /// `is_watched`, none is deferred, because a share holds back events.
    pub fn held(&self, is_watched: bool) -> Requests {
        let Some(reign) = self.state.reign() else { return Requests::default() };
        let (items, entries) = (&reign.unproposed, &self.lasting.entries);
        let is_eager = items.has_eager();
        if items.is_asking() || !entries.may_follow(items.len(), is_eager) {
            return Requests::default();
        }
        if reign.is_pressed(entries) {
            return Requests { urgent: items.len(), is_eager, ..Requests::default() };
        }
        let urgent = items.count(Urgency::Eager) + items.count(Urgency::Urgent);
        let [deferrable, deferred] = [Urgency::Deferrable, Urgency::Deferred].map(|of| items.count(of));
        match is_watched || self.lasting.now < reign.prompt_until_ms {
            true => Requests { urgent, is_eager, deferrable: deferrable + deferred, deferred: 0 },
            false => Requests { urgent, is_eager, deferrable, deferred },
        }
    }

    /// Whether one of them needs the sequencer.
    pub fn needs_numbers(&self) -> bool {
        self.state.reign().is_some_and(|reign| reign.unproposed.needs_numbers())
    }

    /// Whether it leads and nothing is in flight, locked or stopped. Until that changes, its frontier is whatever this process has heard
    /// of.
    pub fn is_calm(&self) -> bool {
        self.lasting.entries.is_empty() && self.state.reign().is_some_and(Reign::is_calm)
    }

    // ------------------------------------------------------------ events

    /// Sets the time, in milliseconds of a clock that never goes back. Call this before every event.
    pub fn at(&mut self, now: u64) {
        let passed = now.saturating_sub(self.lasting.now);
        self.lasting.now += passed;
        if let Some(reign) = self.state.reign_mut() {
            reign.queue.now_ms = self.lasting.now;
            if reign.unproposed.is_asking() {
                self.lasting.numbers_ms += passed;
            }
        }
        if !self.lasting.entries.is_empty() {
            self.lasting.entries_ms += passed;
        }
    }

    /// From now on, evaluated work waits for a [commit group](crate::commit_groups), instead of becoming a batch.
    pub fn hold_back(&mut self) {
        self.lasting.is_held = true;
    }

    /// Lets it go on. `asks`: a region of this commit group [needs numbers](Self::needs_numbers).
    pub fn begin_commit_group(&mut self, asks: bool) {
        (self.lasting.is_held, self.lasting.group_asks) = (false, asks);
    }

    /// Sets whether wipes wait for disk space. They try again with each tick.
    pub fn set_lacks_space(&mut self, lacks_space: bool) {
        self.lasting.lacks_space = lacks_space;
    }

    /// Takes work. `span_ok`: everything that it touches lies in the region that `epoch` refers to.
    pub fn submit(&mut self, to: R, work: Work, epoch: RegionEpoch, span_ok: bool, effects: &mut Vec<Effect<R, W>>) {
        let State::Leading(reign) = &mut self.state else {
            return self.refuse_work(to, &work, (epoch, span_ok), effects);
        };
        if reign.queued() >= work.room().limit() {
            return effects.push(refuse(to, busy("the region's queue is full")));
        }
        reign.queue.push(Queued { to: Some(to), epoch: span_ok.then_some(epoch), ..Queued::own(work) });
    }

    /// Continues the work that was interrupted with [`Effect::Resume`].
    pub fn resume(&mut self, work: u64) {
        if let Some(reign) = self.state.reign_mut() {
            reign.next_turn(work);
        }
    }

    fn evaluate_all(
        &mut self,
        base: &dyn BaseView,
        heard: i64,
        effects: &mut Vec<Effect<R, W>>,
    ) -> Result<(), Damaged> {
        let (Some(reign), lasting) = (self.state.reign_mut(), &mut self.lasting) else { return Ok(()) };
        let mut evaluator = Evaluator { reign, lasting, base, heard, effects };
        let read = evaluator.run();
        evaluator.flush_finished();
        if !lasting.is_held {
            reign.start_batches(heard, lasting, effects);
        }
        let is_idle = reign.is_idle(&lasting.entries);
        let drained = reign.barrier.as_mut().and_then(|barrier| barrier.advance(&reign.locks, is_idle));
        effects.extend(drained.map(Effect::Drained));
        read
    }

    /// The applied region has changed. If only its peers have, that does not affect waiting requests ([`epoch`]).
    pub fn on_region(&mut self, region: impl Into<Arc<Region>>, effects: &mut Vec<Effect<R, W>>) {
        let region = region.into();
        let before = std::mem::replace(&mut self.lasting.region, region);
        let region = &self.lasting.region;
        let same = region.range() == before.range() && epoch::serves(region, before.region_epoch());
        if let Some(reign) = self.state.reign_mut().filter(|_| !same) {
            reign.leave_locks(region, effects);
            reign.cut(&region.range(), effects);
        }
    }

    /// `child` is being split off. [`Self::on_region`] follows.
    pub fn before_split(&mut self, child: Region) {
        self.lasting.split_off = Some(Box::new(child));
    }

    /// The newest write in flight that a read of `range` at `revision` must wait for, if there is one (rule Q2).
    pub fn in_flight(&self, range: &KeyRange, revision: i64) -> Option<u64> {
        self.state.reign()?.overlay.touches_at(range, revision)
    }

    /// The version of `key` at `revision`, if it belongs to a share in flight. Its transaction has committed, so a read need not wait
    /// until the share is applied (rule Q2). Check [`Self::locked`] at the same moment.
    pub fn committed(&self, key: &[u8], revision: i64) -> Option<&Version> {
        self.state.reign()?.overlay.committed_at(key, revision)
    }

    /// Wakes `reader` when write `seq` is applied.
    pub fn wait_applied(&mut self, seq: u64, reader: W, effects: &mut Vec<Effect<R, W>>) {
        /// An application that reads what it has just written is likely to do so again.
        const PROMPT_MS: u64 = 1_000;
        match self.state.reign_mut().filter(|reign| reign.applied < seq) {
            Some(reign) => {
                if reign.unproposed.count(Urgency::Deferred) > 0 {
                    reign.prompt_until_ms = self.lasting.now + PROMPT_MS;
                }
                reign.waiters.wait(seq, reader);
            }
            None => effects.push(Effect::Wake { reader, woken: Woken::Applied }),
        }
    }

    pub fn has_ticks(&self) -> bool {
        let Some(reign) = self.state.reign() else { return false };
        !reign.locks.is_empty() || !reign.finished.is_empty() || !reign.leases.is_empty()
    }

    /// Lets leases expire, gives up transactions whose coordinator has been silent for too long, and repeats open questions.
    pub fn tick(&mut self, effects: &mut Vec<Effect<R, W>>) {
        if let Some(reign) = self.state.reign_mut() {
            reign.tick_leases(self.lasting.now, effects);
            reign.tick_locks(self.lasting.now, effects);
        }
    }

    /// Removes waiting requests whose client is gone, and readers that are gone. These requests certainly did not happen. Otherwise they
    /// could pile up, behind a lock that remains as long as another region is lost, or behind a lease that cannot be deleted, until the
    /// region accepts no more requests.
    pub fn forget_gone(&mut self, asker_is_gone: impl Fn(&R) -> bool, reader_is_gone: impl Fn(&W) -> bool) {
        if let Some(reign) = self.state.reign_mut() {
            reign.forget_gone(&asker_is_gone, &reader_is_gone);
        }
    }
}
