//! Carries out what the pipeline wants done, and tells it the results.
//!
//! | Effect | Done by | Result |
//! |---|---|---|
//! | `Propose` | raft, in order: under the pipeline's lock | `entry_ended` |
//! | `Number` | the sequencer | `numbered`, `not_numbered` |
//! | `Judge`, `Reply`, `Wake`, `Drained` | notifying the caller | |
//! | `Resume` | a task of its own | `resume` |
//! | `Broken` | raft, which begins a new term | |
//! | `Deliver`, `Ask`, `Poll` | modules that know other regions: [`RegionHooks`] | `delivered`, `on_outcome` |
//! | `Register`, `Revoke` | the same | `registered`, `lease_keys_gone`, `lease_keys_stay` |

use std::sync::Arc;

use braid_host::{Burst, Outcome, PROPOSAL_BYTES_MAX};
use braid_placement_client::{Done, NumberError, holes};
use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{LeaseRange, LockToken, Share, TxnId};
use braid_store_core::eval::{EFFECT_BYTES_MAX, ROWS_BYTES_MAX};
use braid_store_core::pipeline::{BATCH_BYTES_MAX, BatchId, Block, Effect, EntryEnd, EntryId, Pipeline};
use braid_world::invariant::{Invariant, broken};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{CommitGroup, Effects, RegionPeer, Requester, Waker};

// An entry can hold one batch, or one request of the largest size that may be evaluated, including the overhead of encoding.
const _: () = assert!(EFFECT_BYTES_MAX + ROWS_BYTES_MAX + BATCH_BYTES_MAX < PROPOSAL_BYTES_MAX);

/// What a region needs from the modules that know other regions, or that follow it. It knows them only through this trait, which is
/// implemented once for [`RegionPeer`], in `hooks.rs`. So these are plain calls. None of them waits for anything.
pub trait RegionHooks {
    type PerStore;
    type PerRegion: Default;

    /// Makes sure that another region does its share of a transaction. See [`Effect::Deliver`].
    fn deliver(&self, record: LockToken, txn: TxnId, revision: i64, share: Share);

    /// Asks for the outcome of a transaction that has locks here. See [`Effect::Ask`].
    fn ask(&self, lock: LockToken, txn: TxnId, primary: Bytes);

    /// The same at short intervals. See [`Effect::Poll`].
    fn poll(&self, lock: LockToken, txn: TxnId, primary: Bytes);

    /// Has this region's range added to the record of a lease, for a put. See [`Effect::Register`].
    fn register(&self, question: u64, lease: i64, range: KeyRange);

    /// Deletes the keys of a lease that has ended. See [`Effect::Revoke`].
    fn revoke(&self, lease: i64, ranges: Vec<LeaseRange>);

    /// Whether a watch waits for the region's events. Called under the pipeline's lock.
    fn is_watched(&self) -> bool;

    /// Sends the region's new frontier to its followers. Called when an entry has ended and the pipeline knows of it.
    fn tell_frontier(&self);

    /// The same when a batch has got its numbers, or none, and the pipeline knows of it.
    fn tell_numbered(&self);
}

impl RegionPeer {
    /// Makes a batch of the requests that have waited for `group`, and adds what it needs from the sequencer to `requests`. Its entry will
    /// be part of `burst`.
    pub(super) fn begin_batch(
        &self,
        group: &Arc<CommitGroup>,
        burst: &Arc<Mutex<Burst>>,
        requests: &mut Vec<(u32, Done)>,
    ) {
        let begin = |pipeline: &mut Pipeline<Requester, Waker>, _: &mut Effects| {
            self.counted_held.clear();
            pipeline.begin_commit_group(group.asks);
        };
        self.with_group(Some(group), begin, |effect| match effect {
            Effect::Number { batch, count } if self.may_number(count) => {
                requests.push((count, self.when_numbered(batch, Some((Arc::clone(group), Arc::clone(burst))))));
            }
            effect => self.carry_out(effect),
        });
    }

    /// Hands entries to raft. Called under the pipeline's lock, so that they come in the order in which they were numbered.
    pub(super) fn propose_all(&self, effects: &mut Effects, group: Option<&Arc<CommitGroup>>) {
        for effect in effects {
            if let Effect::Propose { entry, term, data, numbers } = effect {
                self.shared.flow.proposed(data.len());
                self.propose(*entry, *term, std::mem::take(data), *numbers, group.cloned());
            }
        }
    }

    fn propose(&self, entry: EntryId, term: Term, data: Bytes, numbers: u64, group: Option<Arc<CommitGroup>>) {
        let me = self.weak();
        let done = Box::new(move |outcome: Outcome| {
            group.inspect(|group| group.end());
            match outcome {
                Outcome::Applied => {}
                Outcome::Dropped => count_holes(numbers),
                // No other replica knows of these numbers if the entry is lost.
                Outcome::Unknown => holes::count("outcome_unknown", numbers),
            }
            let Some(region) = me.upgrade() else { return };
            match outcome {
                // On the apply thread, which holds no lock of this region.
                Outcome::Applied => region.entry_ended(entry, EntryEnd::Applied),
                // Maybe from within `propose`, under the pipeline's lock.
                Outcome::Dropped => region.end_elsewhere(entry, EntryEnd::Dropped),
                Outcome::Unknown => region.end_elsewhere(entry, EntryEnd::Unknown),
            }
        });
        self.handle.propose(term, data, done);
    }

    fn end_elsewhere(self: Arc<Self>, entry: EntryId, end: EntryEnd) {
        let runtime = self.shared.runtime.clone();
        runtime.spawn(async move { self.entry_ended(entry, end) });
    }

    fn entry_ended(&self, entry: EntryId, end: EntryEnd) {
        self.with(|pipeline, effects| pipeline.entry_ended(entry, end, effects));
        self.tell_frontier();
    }

    /// Carries out everything except proposals. Called without the pipeline's lock.
    pub(super) fn carry_out(&self, effect: Effect<Requester, Waker>) {
        match effect {
            Effect::Propose { .. } => {}
            Effect::Number { batch, count } => self.ask_numbers(batch, count),
            Effect::Judge { to, term, answer } => self.judge(to.reply, term, answer),
            Effect::Reply { to, answer } => _ = to.reply.send(answer),
            Effect::Wake { reader, woken } => _ = reader.send(woken),
            Effect::Drained(barrier) => self.tell_barrier(barrier),
            Effect::Resume { work } => self.resume(work),
            Effect::Broken { term, why } => {
                self.give_up(term);
                broken(Invariant::Evaluation, format_args!("{} stopped leading in {term}: {why}", self.id()));
            }
            Effect::Deliver { token, txn, revision, share } => self.deliver(token, txn, revision, share),
            Effect::Ask { token, txn, primary } => self.ask(token, txn, primary),
            Effect::Poll { token, txn, primary } => self.poll(token, txn, primary),
            Effect::Register { question, lease, range } => self.register(question, lease, range),
            Effect::Revoke { lease, ranges } => self.revoke(lease, ranges),
        }
    }

    /// Continues interrupted work when this thread has released the region, and the runtime has looked at its connections.
    fn resume(&self, work: u64) {
        let me = self.weak();
        self.shared.runtime.spawn(async move {
            tokio::task::yield_now().await;
            if let Some(region) = me.upgrade() {
                region.with(|pipeline, _| pipeline.resume(work));
            }
        });
    }

    /// Only a restore puts keys at revisions that the sequencer has not reached. While there are such keys, no write may get a number,
    /// because it would be lower. But keys can also be newer than what was heard here because another leader wrote them. A bound tells
    /// which it is.
    fn may_number(&self, count: u32) -> bool {
        count == 0 || self.data.ceiling() <= self.shared.numbers.heard().1
    }

    fn ask_numbers(&self, batch: BatchId, count: u32) {
        if self.may_number(count) {
            return self.take_numbers(batch, count);
        }
        let me = self.weak();
        let done = Box::new(move |bound: Result<braid_placement_client::Block, NumberError>| {
            let Some(region) = me.upgrade() else { return };
            let why = match bound {
                Ok(bound) if bound.base >= region.data.ceiling() => return region.take_numbers(batch, count),
                Ok(_) => "a restore is running, or has not been completed".to_owned(),
                Err(error) => error.to_string(),
            };
            region.with(|pipeline, effects| pipeline.not_numbered(batch, &why, effects));
            region.tell_numbered();
        });
        self.shared.numbers.request(0, done);
    }

    fn take_numbers(&self, batch: BatchId, count: u32) {
        self.shared.numbers.request(count, self.when_numbered(batch, None));
    }

    fn when_numbered(&self, batch: BatchId, with: Option<(Arc<CommitGroup>, Arc<Mutex<Burst>>)>) -> Done {
        let me = self.weak();
        Box::new(move |answer: Result<braid_placement_client::Block, NumberError>| {
            let Some(region) = me.upgrade() else {
                return count_holes(answer.map_or(0, |block| u64::from(block.count)));
            };
            let group = with.as_ref().map(|(group, burst)| {
                burst.lock().include(region.handle());
                group
            });
            let event = |pipeline: &mut Pipeline<Requester, Waker>, effects: &mut Effects| match answer {
                Ok(block) => {
                    let given = Block { base: block.base, compacted: block.compacted };
                    if !pipeline.numbered(batch, given, effects) {
                        count_holes(u64::from(block.count));
                    }
                }
                Err(error) => pipeline.not_numbered(batch, &error.to_string(), effects),
            };
            region.with_group(group, event, |effect| region.carry_out(effect));
            region.tell_numbered();
        })
    }
}

/// Counts revisions that no write has, because leadership was lost before they were used (rule R3).
fn count_holes(numbers: u64) {
    holes::count("leadership_lost", numbers);
}
