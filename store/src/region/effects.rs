//! Carries out what the pipeline wants done, and tells it the results.
//!
//! | Effect | Done by | Result |
//! |---|---|---|
//! | `Propose` | raft, in order: under the pipeline's lock | `on_entry_outcome` |
//! | `RequestRevisions` | the sequencer | `on_revisions`, `on_revisions_failed` |
//! | `ConfirmLeader`, `Reply`, `Wake`, `Drained` | notifying the caller | |
//! | `Resume` | a task of its own | `resume` |
//! | `Panicked` | raft, which begins a new term | |
//! | `DeliverShare`, `CheckTxnStatus`, `PollTxnStatus` | modules that know other regions: [`RegionHooks`] | `delivered`, `on_outcome` |
//! | `RegisterLease`, `RevokeLease` | the same | `registered`, `on_lease_keys_deleted`, `on_revocation_failed` |

use std::sync::Arc;

use braid_host::{PROPOSAL_BYTES_MAX, ProposalBurst, ProposalOutcome};
use braid_placement_client::{RevisionCallback, RevisionRequestError, revision_holes};
use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{LeaseRange, LockToken, TxnId, TxnShare};
use braid_store_core::eval::{EFFECT_BYTES_MAX, ROWS_BYTES_MAX};
use braid_store_core::pipeline::{
    AssignedRevisions, BATCH_BYTES_MAX, BatchId, Effect, EntryId, EntryOutcome, Pipeline,
};
use braid_world::invariant::{Invariant, broken};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{CommitGroup, Effects, RegionPeer, Requester, WakeSender};

// An entry can hold one batch, or one request of the largest size that may be evaluated, including the overhead of encoding.
const _: () = assert!(EFFECT_BYTES_MAX + ROWS_BYTES_MAX + BATCH_BYTES_MAX < PROPOSAL_BYTES_MAX);

/// What a region needs from the modules that know other regions, or that follow it. It knows them only through this trait, which is
/// implemented once for [`RegionPeer`], in `hooks.rs`. So these are plain calls. None of them waits for anything.
pub trait RegionHooks {
    type PerStore;
    type PerRegion: Default;

    /// Makes sure that another region does its share of a transaction. See [`Effect::DeliverShare`].
    fn deliver(&self, record: LockToken, txn: TxnId, revision: i64, share: TxnShare);

    /// Asks for the outcome of a transaction that has locks here. See [`Effect::CheckTxnStatus`].
    fn check_txn_status(&self, lock: LockToken, txn: TxnId, primary: Bytes);

    /// The same at short intervals. See [`Effect::PollTxnStatus`].
    fn poll_txn_status(&self, lock: LockToken, txn: TxnId, primary: Bytes);

    /// Has this region's range added to the record of a lease, for a put. See [`Effect::RegisterLease`].
    fn register(&self, request: u64, lease: i64, range: KeyRange);

    /// Deletes the keys of a lease that has ended. See [`Effect::RevokeLease`].
    fn revoke(&self, lease: i64, ranges: Vec<LeaseRange>);

    /// Whether a watch waits for the region's events. Called under the pipeline's lock.
    fn is_watched(&self) -> bool;

    /// Sends the region's new frontier to its followers. Called when an entry has ended and the pipeline knows of it.
    fn publish_frontier(&self);

    /// The same when a batch has got its numbers, or none, and the pipeline knows of it.
    fn publish_after_revisions(&self);
}

impl RegionPeer {
    /// Makes a batch of the requests that have waited for `group`, and adds what it needs from the sequencer to `requests`. Its entry will
    /// be part of `burst`.
    pub(super) fn begin_batch(
        &self,
        group: &Arc<CommitGroup>,
        burst: &Arc<Mutex<ProposalBurst>>,
        requests: &mut Vec<(u32, Option<u64>, RevisionCallback)>,
    ) {
        let begin = |pipeline: &mut Pipeline<Requester, WakeSender>, _: &mut Effects| {
            self.counted_held.clear();
            pipeline.begin_commit_group(group.needs_sequencer);
        };
        self.with_group(Some(group), begin, |effect| match effect {
            Effect::RequestRevisions { batch, count } if self.may_assign_revisions(count) => {
                let done = self.revisions_callback(batch, Some((Arc::clone(group), Arc::clone(burst))));
                requests.push((count, self.oldest_auth_version(batch), done));
            }
            effect => self.run_effects(effect),
        });
    }

    /// Hands entries to raft. Called under the pipeline's lock, so that they come in the order in which they were numbered.
    pub(super) fn propose_all(&self, effects: &mut Effects, group: Option<&Arc<CommitGroup>>) {
        for effect in effects {
            if let Effect::Propose { entry, term, data, numbers: sequencer } = effect {
                self.context.flow.proposed(data.len());
                self.propose(*entry, *term, std::mem::take(data), *sequencer, group.cloned());
            }
        }
    }

    fn propose(&self, entry: EntryId, term: Term, data: Bytes, sequencer: u64, group: Option<Arc<CommitGroup>>) {
        let me = self.weak();
        let done = Box::new(move |outcome: ProposalOutcome| {
            group.inspect(|group| group.end());
            match outcome {
                ProposalOutcome::Applied => {}
                ProposalOutcome::Dropped => count_holes(sequencer),
                // No other replica knows of these numbers if the entry is lost.
                ProposalOutcome::Unknown => revision_holes::count("outcome_unknown", sequencer),
            }
            let Some(region) = me.upgrade() else { return };
            match outcome {
                // On the apply thread, which holds no lock of this region.
                ProposalOutcome::Applied => region.on_entry_outcome(entry, EntryOutcome::Applied),
                // Maybe from within `propose`, under the pipeline's lock.
                ProposalOutcome::Dropped => region.end_elsewhere(entry, EntryOutcome::Dropped),
                ProposalOutcome::Unknown => region.end_elsewhere(entry, EntryOutcome::Unknown),
            }
        });
        self.handle.propose(term, data, done);
    }

    fn end_elsewhere(self: Arc<Self>, entry: EntryId, end: EntryOutcome) {
        let runtime = self.context.runtime.clone();
        runtime.spawn(async move { self.on_entry_outcome(entry, end) });
    }

    fn on_entry_outcome(&self, entry: EntryId, end: EntryOutcome) {
        self.with_pipeline(|pipeline, effects| pipeline.on_entry_outcome(entry, end, effects));
        self.publish_frontier();
    }

    /// Carries out everything except proposals. Called without the pipeline's lock.
    pub(super) fn run_effects(&self, effect: Effect<Requester, WakeSender>) {
        match effect {
            Effect::Propose { .. } => {}
            Effect::RequestRevisions { batch, count } => self.request_revisions(batch, count),
            Effect::ConfirmLeader { to, term, answer: response } => self.reply_if_leader(to.reply, term, response),
            Effect::Reply { to, answer: response } => _ = to.reply.send(response),
            Effect::Wake { reader, woken } => _ = reader.send(woken),
            Effect::Drained(barrier) => self.on_barrier_drained(barrier),
            Effect::Resume { work } => self.resume(work),
            Effect::Panicked { term, why } => {
                self.abandon_term(term);
                broken(Invariant::Evaluation, format_args!("{} stopped leading in {term}: {why}", self.id()));
            }
            Effect::DeliverShare { token, txn, revision, share } => self.deliver(token, txn, revision, share),
            Effect::CheckTxnStatus { token, txn, primary } => self.check_txn_status(token, txn, primary),
            Effect::PollTxnStatus { token, txn, primary } => self.poll_txn_status(token, txn, primary),
            Effect::RegisterLease { question: request, lease, range } => self.register(request, lease, range),
            Effect::RevokeLease { lease, ranges } => self.revoke(lease, ranges),
        }
    }

    /// Continues interrupted work when this thread has released the region, and the runtime has looked at its connections.
    fn resume(&self, work: u64) {
        let me = self.weak();
        self.context.runtime.spawn(async move {
            tokio::task::yield_now().await;
            if let Some(region) = me.upgrade() {
                region.with_pipeline(|pipeline, _| pipeline.resume(work));
            }
        });
    }

    /// Only a restore puts keys at revisions that the sequencer has not reached. While there are such keys, no write may get a number,
    /// because it would be lower. But keys can also be newer than what was heard here because another leader wrote them. A bound tells
    /// which it is.
    fn may_assign_revisions(&self, count: u32) -> bool {
        count == 0 || self.data.ceiling() <= self.context.sequencer.max_seen_revision().1
    }

    fn request_revisions(&self, batch: BatchId, count: u32) {
        if self.may_assign_revisions(count) {
            return self.send_revision_request(batch, count);
        }
        let me = self.weak();
        let done = Box::new(move |bound: Result<braid_placement_client::RevisionBlock, RevisionRequestError>| {
            let Some(region) = me.upgrade() else { return };
            let why = match bound {
                Ok(bound) if bound.base >= region.data.ceiling() => return region.send_revision_request(batch, count),
                Ok(_) => "a restore is running, or has not been completed".to_owned(),
                Err(error) => error.to_string(),
            };
            region.with_pipeline(|pipeline, effects| pipeline.on_revisions_failed(batch, &why, effects));
            region.publish_after_revisions();
        });
        self.context.sequencer.request(0, done);
    }

    fn send_revision_request(&self, batch: BatchId, count: u32) {
        let request = (count, self.oldest_auth_version(batch), self.revisions_callback(batch, None));
        self.context.sequencer.request_all(vec![request]);
    }

    /// The oldest version of users and roles that has authorised a request of `batch`. If it is outdated, the sequencer refuses the whole
    /// batch (rule A1), because later requests were evaluated on that one's changes. Their callers send them again.
    fn oldest_auth_version(&self, batch: BatchId) -> Option<u64> {
        self.pipeline().recipients(batch).filter_map(|to| to.auth_version).min()
    }

    fn revisions_callback(
        &self,
        batch: BatchId,
        with: Option<(Arc<CommitGroup>, Arc<Mutex<ProposalBurst>>)>,
    ) -> RevisionCallback {
        let me = self.weak();
        Box::new(move |response: Result<braid_placement_client::RevisionBlock, RevisionRequestError>| {
            let Some(region) = me.upgrade() else {
                return count_holes(response.map_or(0, |block| u64::from(block.count)));
            };
            let group = with.as_ref().map(|(group, burst)| {
                burst.lock().include(region.handle());
                group
            });
            let event = |pipeline: &mut Pipeline<Requester, WakeSender>, effects: &mut Effects| match response {
                Ok(block) => {
                    let given = AssignedRevisions { base: block.base, compacted: block.compacted };
                    if !pipeline.on_revisions(batch, given, effects) {
                        count_holes(u64::from(block.count));
                    }
                }
                Err(error) => pipeline.on_revisions_failed(batch, &error.to_string(), effects),
            };
            region.with_group(group, event, |effect| region.run_effects(effect));
            region.publish_after_revisions();
        })
    }
}

/// Counts revisions that no write has, because leadership was lost before they were used (rule R3).
fn count_holes(sequencer: u64) {
    revision_holes::count("leadership_lost", sequencer);
}
