//! The write path of one region peer, as a value: requests, numbers and outcomes go in, effects come out.
//!
//! ```text
//!  events                                         effects
//!  submit(request) ──► queue ─ evaluate ─► unproposed            RequestRevisions: request a block of revisions from the sequencer
//!                                            │ drive
//!                                          batch ───────────►   (one outstanding)
//!  on_revisions(block) ────────────────────► │                  Propose: one raft entry per batch
//!                                          entries ─────────►   ConfirmLeader: a response without an entry
//!  on_entry_outcome(outcome) ──────────────► │                  Reply: a response that needs none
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
//! Locks and shares of transactions over several regions go through the same queue (`two_phase`). They take no numbers here, except for
//! decisions, and most of them share entries and commit groups with others (`Urgency`). Evaluations that meet a lock are parked until it is
//! released (rule M2). Leases are handled in the same way (`leases`): the lease records of this region are kept in a table, and a put with
//! an unknown lease waits until the region with the lease's record has been asked.
//!
//! The time in which a leader evaluates is one value, its `LeaderState`. Everything that belongs to it ends with it (rule O1):
//!
//! ```text
//!      ┌────────── on_leader ────────►┐          ┌── freeze ──►┐
//!  Following                 Leading(LeaderState)           Frozen          Destroyed: final, from any other state
//!      └◄─ on_follower, lost entry ───┘          └◄── thaw ────┘
//! ```
//!
//! Work that was not proposed by then certainly did not happen, and is rejected. Proposed entries wait for their outcome outside of the
//! leadership (`CrossTermState`).
//!
//! Deliberately absent: clocks (the shell passes the time, and the sequencer's client has the deadline), the confirmation of the
//! leadership (the shell does that, last), retries.

use std::sync::Arc;

use braid_common::budget::MemoryBudget;
use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{self, Peer, Refusal, Region, RegionEpoch, refusal};

use crate::commit_groups::WaitingCounts;
use crate::epoch;
use crate::overlay::OverlayVersion;
use crate::view::{BaseView, Damaged};

mod assign_revisions;
mod barrier;
mod drive;
mod effects;
mod entries;
mod evaluate;
mod leader_state;
mod leases;
mod merge;
mod queue;
mod recent_revisions;
mod responses;
mod restore;
mod role;
#[cfg(test)]
mod tests;
mod two_phase;
mod unproposed;
mod waiters;

pub use barrier::{BarrierCondition, BarrierId, BlockingAge, BlockingTxn, LONG_TICKS, TxnDependency};
pub use effects::{AssignedRevisions, BatchId, Command, Effect, EntryId, EntryOutcome, WakeReason};
use entries::ProposedEntries;
use evaluate::Evaluator;
use leader_state::LeaderState;
pub use leader_state::LeaderStateId;
pub use leases::{
    CONFIRM_INTERVAL_MS, EXPIRING_MAX, LEASE_BYTES, LeaseClock, LeaseCommand, LeaseState, LeaseTable, RegisterOutcome,
    RenewOutcome, checkpoint_ms, extension_ms, lease_keys_per_entry, revocation_continues, with_stored_ranges,
};
use queue::QueuedCommand;
use responses::reject;
pub use responses::{busy, delete_in_progress, memory_in_use, not_found, timed_out, unknown};
use role::PipelineRole;
pub use two_phase::{
    FINISHED_WAIT_MS, LOCKS_MAX, LastAgentTxn, ReadBlocker, STATUS_CHECK_TICKS, TxnOutcome, UNRESPONSIVE_TICKS_MAX,
};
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
    state: PipelineRole<R, W>,
    cross_term: CrossTermState<R>,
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
    pub sequencer_ms: u64,
    /// An entry was in flight.
    pub entries_ms: u64,
}

/// The state that outlives a leadership.
struct CrossTermState<R> {
    /// The region as last applied, no matter who led. The shell has it too.
    region: Arc<Region>,
    /// The child of the last split. Refusals name it until the range changes again, so that callers need not wait for placement.
    split_off: Option<Box<Region>>,
    /// The current time, in milliseconds of the shell's clock.
    now: u64,
    /// The newest compacted revision in any answer of the sequencer; 0 if there is none. Never decreases.
    compacted: i64,
    /// See [`Pipeline::set_auth_version`].
    auth_version: u64,
    /// The newest id that was used. Never decreases, so that an answer to a question of an earlier leadership matches none of this one.
    id: u64,
    /// The newest seq that was used. Never decreases: entries of an earlier leadership may be applied in this one, and a term that continues
    /// after a thaw must not give two locks the same token (rule M5).
    seq: u64,
    /// Proposed entries. Their outcome will arrive, no matter who leads then.
    entries: ProposedEntries<R>,
    /// Whether nobody waits for this response any more.
    is_cancelled: fn(&R) -> bool,
    /// See [`Pipeline::with_unparked`].
    on_unparked: fn(&mut R, WaitTimes),
    on_parked: fn(&mut R),
    /// See [`Pipeline::with_budget`].
    budget: MemoryBudget,
    /// See [`WaitTimes`].
    sequencer_ms: u64,
    entries_ms: u64,
    /// Whether evaluated work has to wait for a commit group.
    is_held: bool,
    /// Whether wipes have to wait for disk space.
    lacks_space: bool,
    /// Whether the commit group that lets it go on asks the sequencer.
    group_needs_sequencer: bool,
}

impl<R> CrossTermState<R> {
    fn wait_times(&self) -> WaitTimes {
        WaitTimes { now_ms: self.now, sequencer_ms: self.sequencer_ms, entries_ms: self.entries_ms }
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
        let cross_term = CrossTermState {
            region: region.into(),
            split_off: None,
            now: 0,
            compacted: 0,
            auth_version: 0,
            id: 0,
            seq: 0,
            entries: ProposedEntries::new(),
            is_cancelled: |_| false,
            on_unparked: |_, _| {},
            on_parked: |_| {},
            budget: MemoryBudget::default(),
            sequencer_ms: 0,
            entries_ms: 0,
            is_held: false,
            lacks_space: false,
            group_needs_sequencer: false,
        };
        Self { state: PipelineRole::Following, cross_term, newest_term: Term::default(), leader: None }
    }

    /// Sets `is_gone`, which tells whether a client does not wait for its response any more.
    pub fn with_cancel_check(mut self, is_gone: fn(&R) -> bool) -> Self {
        self.cross_term.is_cancelled = is_gone;
        self
    }

    /// Sets `on_parked`, which is called when a request begins to wait for a lock.
    pub fn with_parked(mut self, on_parked: fn(&mut R)) -> Self {
        self.cross_term.on_parked = on_parked;
        self
    }

    /// Sets `on_unparked`, which is called when a request that has waited for a lock is evaluated again.
    pub fn with_unparked(mut self, on_unparked: fn(&mut R, WaitTimes)) -> Self {
        self.cross_term.on_unparked = on_unparked;
        self
    }

    /// Sets the budget that pays for what evaluations read.
    pub fn with_budget(mut self, budget: MemoryBudget) -> Self {
        self.cross_term.budget = budget;
        self
    }

    // ------------------------------------------------------------ state

    /// The region as last applied here.
    pub fn region(&self) -> &Region {
        &self.cross_term.region
    }

    /// The newest compacted revision in any answer of the sequencer; 0 if there is none.
    pub fn compacted(&self) -> i64 {
        self.cross_term.compacted
    }

    /// How long it has waited for others.
    pub fn wait_times(&self) -> WaitTimes {
        self.cross_term.wait_times()
    }

    /// The number of waiting requests, and of entries in flight, for reports.
    pub fn depth(&self) -> (usize, usize) {
        let waiting =
            self.state.leader_state().map_or(0, |leader_state| leader_state.queued() + leader_state.unproposed.len());
        (waiting, self.cross_term.entries.len())
    }

    /// The evaluated requests that need a commit group, and only wait because they are [held](Self::wait_for_commit_group). If the region
    /// `is_watched`, none is deferred, because a share holds back events.
    pub fn waiting_for_group(&self, is_watched: bool) -> WaitingCounts {
        let Some(leader_state) = self.state.leader_state() else { return WaitingCounts::default() };
        let (items, entries) = (&leader_state.unproposed, &self.cross_term.entries);
        let is_eager = items.has_eager();
        if items.awaits_revisions() || !entries.may_propose(items.len(), is_eager) {
            return WaitingCounts::default();
        }
        if leader_state.may_block_others(entries) {
            return WaitingCounts { urgent: items.len(), is_eager, ..WaitingCounts::default() };
        }
        let urgent = items.count(Urgency::Eager) + items.count(Urgency::Urgent);
        let [deferrable, deferred] = [Urgency::Deferrable, Urgency::Deferred].map(|of| items.count(of));
        match is_watched || self.cross_term.now < leader_state.prompt_until_ms {
            true => WaitingCounts { urgent, is_eager, deferrable: deferrable + deferred, deferred: 0 },
            false => WaitingCounts { urgent, is_eager, deferrable, deferred },
        }
    }

    /// Whether one of them needs the sequencer.
    pub fn needs_sequencer(&self) -> bool {
        self.state.leader_state().is_some_and(|leader_state| leader_state.unproposed.needs_sequencer())
    }

    /// The recipients of the responses in `batch`, while it waits for its numbers.
    pub fn recipients(&self, batch: BatchId) -> impl Iterator<Item = &R> {
        let items = self.state.leader_state().map_or(&[][..], |leader_state| leader_state.unproposed.requested(batch));
        items.iter().filter_map(|item| item.to.as_ref())
    }

    /// Whether it leads and nothing is in flight, locked or stopped. Until that changes, its frontier is whatever this process has heard
    /// of.
    pub fn is_quiescent(&self) -> bool {
        self.cross_term.entries.is_empty() && self.state.leader_state().is_some_and(LeaderState::is_quiescent)
    }

    // ------------------------------------------------------------ events

    /// Sets the time, in milliseconds of a clock that never goes back. Call this before every event.
    pub fn set_time(&mut self, now: u64) {
        let passed = now.saturating_sub(self.cross_term.now);
        self.cross_term.now += passed;
        if let Some(leader_state) = self.state.leader_state_mut() {
            leader_state.queue.now_ms = self.cross_term.now;
            if leader_state.unproposed.awaits_revisions() {
                self.cross_term.sequencer_ms += passed;
            }
        }
        if !self.cross_term.entries.is_empty() {
            self.cross_term.entries_ms += passed;
        }
    }

    /// From now on, evaluated work waits for a [commit group](crate::commit_groups), instead of becoming a batch.
    pub fn wait_for_commit_group(&mut self) {
        self.cross_term.is_held = true;
    }

    /// Lets it go on. `asks`: a region of this commit group [needs numbers](Self::needs_sequencer).
    pub fn begin_commit_group(&mut self, asks: bool) {
        (self.cross_term.is_held, self.cross_term.group_needs_sequencer) = (false, asks);
    }

    /// Sets the newest version of users and roles that this process has heard of. Entries tell it to the other replicas (rule A2).
    pub fn set_auth_version(&mut self, version: u64) {
        self.cross_term.auth_version = version;
    }

    /// Sets whether wipes wait for disk space. They try again with each tick.
    pub fn set_lacks_space(&mut self, lacks_space: bool) {
        self.cross_term.lacks_space = lacks_space;
    }

    /// Takes a command. `span_ok`: everything that it touches lies in the region that `epoch` refers to.
    pub fn submit(
        &mut self,
        to: R,
        command: Command,
        epoch: RegionEpoch,
        span_ok: bool,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let PipelineRole::Leading(leader_state) = &mut self.state else {
            return self.reject_command(to, &command, (epoch, span_ok), effects);
        };
        if leader_state.queued() >= command.room().limit() {
            return effects.push(reject(to, busy("the region's queue is full")));
        }
        leader_state.queue.push(QueuedCommand {
            to: Some(to),
            epoch: span_ok.then_some(epoch),
            ..QueuedCommand::internal(command)
        });
    }

    /// Continues the work that was interrupted with [`Effect::Resume`].
    pub fn resume(&mut self, work: u64) {
        if let Some(leader_state) = self.state.leader_state_mut() {
            leader_state.next_turn(work);
        }
    }

    fn evaluate_all(
        &mut self,
        base: &dyn BaseView,
        max_seen_revision: i64,
        effects: &mut Vec<Effect<R, W>>,
    ) -> Result<(), Damaged> {
        let (Some(leader_state), cross_term) = (self.state.leader_state_mut(), &mut self.cross_term) else {
            return Ok(());
        };
        let mut evaluator = Evaluator { leader_state, cross_term, base, max_seen_revision, effects };
        let read = evaluator.run();
        evaluator.flush_finished();
        if !cross_term.is_held {
            leader_state.start_batches(max_seen_revision, cross_term, effects);
        }
        let is_idle = leader_state.is_idle(&cross_term.entries);
        let drained = leader_state.barrier.as_mut().and_then(|barrier| barrier.advance(&leader_state.locks, is_idle));
        effects.extend(drained.map(Effect::Drained));
        read
    }

    /// The applied region has changed. If only its peers have, that does not affect waiting requests ([`epoch`]).
    pub fn on_region(&mut self, region: impl Into<Arc<Region>>, effects: &mut Vec<Effect<R, W>>) {
        let region = region.into();
        let before = std::mem::replace(&mut self.cross_term.region, region);
        let region = &self.cross_term.region;
        let same = region.range() == before.range() && epoch::serves(region, before.region_epoch());
        if let Some(leader_state) = self.state.leader_state_mut().filter(|_| !same) {
            leader_state.drop_split_off_locks(region, effects);
            leader_state.on_range_changed(&region.range(), effects);
        }
    }

    /// `child` is being split off. [`Self::on_region`] follows.
    pub fn before_split(&mut self, child: Region) {
        self.cross_term.split_off = Some(Box::new(child));
    }

    /// The newest write in flight that a read of `range` at `revision` must wait for, if there is one (rule Q2).
    pub fn in_flight(&self, range: &KeyRange, revision: i64) -> Option<u64> {
        self.state.leader_state()?.overlay.touches_at(range, revision)
    }

    /// The version of `key` at `revision`, if it belongs to a share in flight. Its transaction has committed, so a read need not wait
    /// until the share is applied (rule Q2). Check [`Self::read_blocker`] at the same moment.
    pub fn committed(&self, key: &[u8], revision: i64) -> Option<&OverlayVersion> {
        self.state.leader_state()?.overlay.committed_at(key, revision)
    }

    /// Wakes `reader` when write `seq` is applied.
    pub fn wait_applied(&mut self, seq: u64, reader: W, effects: &mut Vec<Effect<R, W>>) {
        /// An application that reads what it has just written is likely to do so again.
        const PROMPT_MS: u64 = 1_000;
        match self.state.leader_state_mut().filter(|leader_state| leader_state.applied < seq) {
            Some(leader_state) => {
                if leader_state.unproposed.count(Urgency::Deferred) > 0 {
                    leader_state.prompt_until_ms = self.cross_term.now + PROMPT_MS;
                }
                leader_state.waiters.wait(seq, reader);
            }
            None => effects.push(Effect::Wake { reader, woken: WakeReason::Applied }),
        }
    }

    pub fn has_ticks(&self) -> bool {
        let Some(leader_state) = self.state.leader_state() else { return false };
        !leader_state.locks.is_empty() || !leader_state.finished.is_empty() || !leader_state.leases.is_empty()
    }

    /// Lets leases expire, gives up transactions whose coordinator has been unresponsive for too long, and repeats open questions.
    pub fn tick(&mut self, effects: &mut Vec<Effect<R, W>>) {
        if let Some(leader_state) = self.state.leader_state_mut() {
            leader_state.tick_leases(self.cross_term.now, effects);
            leader_state.tick_locks(self.cross_term.now, effects);
        }
    }

    /// Removes waiting requests whose client is gone, and readers that are gone. These requests certainly did not happen. Otherwise they
    /// could pile up, behind a lock that remains as long as another region is lost, or behind a lease that cannot be deleted, until the
    /// region accepts no more requests.
    pub fn drop_cancelled(&mut self, asker_is_gone: impl Fn(&R) -> bool, reader_is_gone: impl Fn(&W) -> bool) {
        if let Some(leader_state) = self.state.leader_state_mut() {
            leader_state.drop_cancelled(&asker_is_gone, &reader_is_gone);
        }
    }
}
