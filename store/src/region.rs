//! One region peer: the shell around the pure write path. It carries out the pipeline's effects, and tells the pipeline what happens.
//!
//! ```text
//!   requests, orders, merges ──┐                                 ┌─► raft, revisions, responses
//!   revisions, outcomes ───────┼─► with_pipeline ─► pipeline ────┤
//!   the host: `state_machine` ─┘                                 └─► other regions, and followers of this one: [`RegionHooks`]
//! ```
//!
//! The modules that do something with regions, such as leases, merges, watches and transactions over several regions, depend on this one.
//! It depends on none of them.
//!
//! Locking: the pipeline's mutex is held while a request is evaluated and while entries are handed to raft, because evaluation, numbers and
//! the log must have the same order. It is never held across a call that may come back into this region: numbers are requested, and callers
//! answered, after it is released.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use braid_host::PeerHandle;
use braid_proto::error;
use braid_proto::id::{RegionId, Term};
use braid_proto::pb::{self, Region, RegionEpoch, RegionResponse, Shortage, StoredLease, region_request};
use braid_rows::DB;
use braid_store_core::epoch;
use braid_store_core::pipeline::{Command, Effect, LastAgentTxn, LeaseCommand, Pipeline, WakeReason};
use braid_store_core::view::Damaged;
use braid_world::batch;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::busy_time::BusyTime;
use crate::disk::space::TOO_MANY_LONG_KEYS;
use crate::engine::RegionData;
use crate::load::LoadRecorder;
use crate::request_scope::RequestScope;

mod barrier;
mod commit_groups;
mod confirmed_revision;
mod context;
mod corruption;
mod dirty_regions;
mod effects;
mod frontiers;
mod lease_clock;
mod merged_regions;
pub mod replace_peer;
mod request_timing;
mod responses;
mod state;
mod write_batching;

use commit_groups::CommitGroup;
use confirmed_revision::ConfirmedRevision;
use corruption::AbandonedTerms;
use dirty_regions::DirtyFlag;
use state::PeerLifecycle;

pub use barrier::{BarrierError, LOCKS_BLOCKED_MAX};
pub use commit_groups::StoreCommitGroups;
pub use context::{ActiveRegions, RegionPeerMap, StoreContext};
pub use dirty_regions::DirtyRegions;
pub use effects::RegionHooks;
pub use lease_clock::SharedLeaseClock;
pub use merged_regions::MergeRedirects;
pub use request_timing::Requester;
pub use responses::{etcd_error, refusal};

/// Where a response goes. It is no error if the caller is gone.
pub type ResponseSender = oneshot::Sender<RegionResponse>;
/// A caller that is waiting for writes in flight and locks.
pub type WakeSender = oneshot::Sender<WakeReason>;
/// What the pipeline wants done after an event.
pub type Effects = Vec<Effect<Requester, WakeSender>>;

pub struct RegionPeer {
    handle: PeerHandle,
    data: RegionData,
    pipeline: Mutex<Pipeline<Requester, WakeSender>>,
    /// The time in which events hold the pipeline's lock, or wait for it. Written under that lock.
    lock_time: Mutex<BusyTime>,
    /// Its state, for code that does not ask the pipeline.
    lifecycle: PeerLifecycle,
    confirmed: ConfirmedRevision,
    context: Arc<StoreContext>,
    /// What the modules behind [`RegionHooks`] keep with each region.
    hooks: <Self as RegionHooks>::PerRegion,
    /// Tells the caller that is waiting for a barrier whether it stands.
    drained: Mutex<Option<oneshot::Sender<bool>>>,
    /// Held while the entry for blocks of a backup is in flight. The pipeline would refuse a second one, whose files would be made again.
    pub restore_turn: Arc<tokio::sync::Mutex<()>>,
    load: LoadRecorder,
    /// Whether it is on the list of regions that may have something to report.
    report_due: AtomicBool,
    /// Whether it is on the list of regions that need ticks.
    ticks: AtomicBool,
    /// Whether the publisher has to look at it in its next flush.
    dirty: Arc<DirtyFlag>,
    /// How many of the store's leases are counted for it. Written under the pipeline's lock.
    counted_leases: AtomicUsize,
    /// Its requests that are counted for the next commit group. Written under the pipeline's lock.
    counted_held: Arc<commit_groups::CountedRequests>,
    /// The terms that it has given up lately.
    abandoned_terms: AbandonedTerms,
    /// The terms that it has handed over lately because its data is damaged.
    handed_over: AbandonedTerms,
    /// All peers of the store, including this one until it is destroyed.
    peers: Weak<RegionPeerMap>,
    me: Weak<RegionPeer>,
}

impl RegionPeer {
    /// Creates the peer for `handle`. It does not lead yet.
    pub fn open(db: Arc<DB>, handle: PeerHandle, context: Arc<StoreContext>, peers: &Arc<RegionPeerMap>) -> Arc<Self> {
        let region = handle.region();
        let mut parent = None;
        let data = RegionData::open_child(db, &region, Arc::clone(&context.boundary), &mut || {
            parent = parent_of(peers, &region);
            parent.as_ref().map(|parent| parent.data().max_applied())
        });
        if let Some(parent) = parent {
            data.inherit(parent.data());
        }
        Arc::new_cyclic(|me| Self {
            data,
            pipeline: Mutex::new(
                Pipeline::new(Arc::clone(&region))
                    .with_cancel_check(Requester::is_cancelled)
                    .with_parked(Requester::on_parked)
                    .with_unparked(Requester::on_unparked)
                    .with_budget(context.cluster.budget().clone()),
            ),
            lock_time: Mutex::new(BusyTime::new(Instant::now())),
            handle,
            lifecycle: PeerLifecycle::default(),
            confirmed: ConfirmedRevision::default(),
            context,
            hooks: Default::default(),
            drained: Mutex::new(None),
            restore_turn: Arc::default(),
            load: LoadRecorder::default(),
            report_due: AtomicBool::new(false),
            ticks: AtomicBool::new(false),
            dirty: DirtyFlag::new(),
            counted_leases: AtomicUsize::new(0),
            counted_held: Arc::default(),
            abandoned_terms: AbandonedTerms::default(),
            handed_over: AbandonedTerms::default(),
            peers: Arc::downgrade(peers),
            me: me.clone(),
        })
    }

    pub fn id(&self) -> RegionId {
        self.handle.region().region_id()
    }

    /// Its raft side.
    pub fn handle(&self) -> &PeerHandle {
        &self.handle
    }

    pub fn data(&self) -> &RegionData {
        &self.data
    }

    pub fn context(&self) -> &StoreContext {
        &self.context
    }

    /// What the modules behind [`RegionHooks`] keep with this region.
    pub fn hooks(&self) -> &<Self as RegionHooks>::PerRegion {
        &self.hooks
    }

    pub fn load(&self) -> &LoadRecorder {
        &self.load
    }

    /// A weak reference to itself, for work that must not keep it alive.
    pub fn weak(&self) -> Weak<RegionPeer> {
        self.me.clone()
    }

    /// The peer of another region on the same store.
    pub fn neighbour(&self, region: RegionId) -> Option<Arc<RegionPeer>> {
        self.peers.upgrade()?.get(&region).map(|peer| Arc::clone(&peer))
    }

    /// Submits a command of any kind. `reply` gets the response, whatever happens.
    pub fn submit(&self, command: Command, epoch: RegionEpoch, span_ok: bool, reply: ResponseSender) {
        self.submit_authorized(command, epoch, span_ok, None, reply);
    }

    /// The same for a client's command, which gets no number if `auth_version` is outdated by then (rule A1).
    pub fn submit_authorized(
        &self,
        command: Command,
        epoch: RegionEpoch,
        span_ok: bool,
        auth_version: Option<u64>,
        reply: ResponseSender,
    ) {
        if self.is_damaged() {
            _ = reply.send(self.reject_damaged());
            return;
        }
        let shortage = self.context.space.shortage(&self.handle);
        let rejection = match shortage {
            Shortage::None => self.context.space.long_keys.rejects(&command).then(|| etcd_error(TOO_MANY_LONG_KEYS)),
            _ => no_space_response(&command, shortage),
        };
        // Only the leader decides, because the caller takes this for the region's final answer.
        if span_ok
            && let Some(response) = rejection
            && let Ok(term) = self.serving_term(RequestScope { epoch, keys: &[] })
        {
            return self.reply_if_leader(reply, term, response);
        }
        let on_lock_wait = braid_store_client::trace::on_lock_wait();
        if matches!(command, Command::Evaluate(_) | Command::LastAgent(_))
            && batch::is_open()
            && let Some(me) = self.me.upgrade()
        {
            return write_batching::gather(
                me,
                write_batching::BatchedWrite { command, epoch, span_ok, auth_version, reply, on_lock_wait },
            );
        }
        let arrived_ms = self.context.now();
        self.with_pipeline(|pipeline, effects| {
            let requester =
                Requester::new(reply, on_lock_wait, arrived_ms, pipeline.wait_times(), self.handle.slow_log_us());
            pipeline.submit(requester.authorized_by(auth_version), command, epoch, span_ok, effects);
        });
    }

    /// The pipeline, for reading only.
    pub fn pipeline(&self) -> impl Deref<Target = Pipeline<Requester, WakeSender>> {
        self.pipeline.lock()
    }

    pub fn leads(&self) -> bool {
        self.pipeline.lock().leading().is_some()
    }

    /// Runs `event` on the pipeline, lets the pipeline continue, and carries out the effects.
    pub fn with_pipeline<T>(&self, event: impl FnOnce(&mut Pipeline<Requester, WakeSender>, &mut Effects) -> T) -> T {
        self.with_group(None, event, |effect| self.run_effects(effect))
    }

    /// The same, for an event whose entries belong to `group`.
    fn with_group<T>(
        &self,
        group: Option<&Arc<CommitGroup>>,
        event: impl FnOnce(&mut Pipeline<Requester, WakeSender>, &mut Effects) -> T,
        carry_out: impl FnMut(Effect<Requester, WakeSender>),
    ) -> T {
        let mut effects = Effects::new();
        let (result, joins, wait_times) = {
            let arrived = Instant::now();
            let mut pipeline = self.pipeline.lock();
            pipeline.set_time(self.context.now());
            pipeline.set_lease_clock(self.context.lease_clock.get());
            pipeline.set_lacks_space(self.context.space.shortage(&self.handle) == Shortage::Deletes);
            pipeline.set_auth_version(self.context.sequencer.auth_version());
            pipeline.wait_for_commit_group();
            let result = event(&mut pipeline, &mut effects);
            let max_seen_revision = self.context.sequencer.max_seen_revision().1;
            if let Err(damage) = pipeline.drive(&self.data, max_seen_revision, &mut effects) {
                self.poison(&damage.0);
                self.redirect_on_damage(&mut effects);
            }
            self.propose_all(&mut effects, group);
            self.update_activity(&pipeline);
            self.mark_leading(pipeline.leading().is_some());
            if !pipeline.is_quiescent() {
                // Before a number is requested, so that no later flush can miss it.
                self.context.dirty_regions.mark_dirty_locked(|| self.id(), &self.dirty);
            }
            self.lock_time.lock().add(arrived, Instant::now(), &self.context.busy_peak);
            (result, self.counted_held.raise(pipeline.waiting_for_group(self.is_watched())), pipeline.wait_times())
        };
        request_timing::add_phases(&mut effects, wait_times, self.handle.slow_log_us());
        effects.into_iter().for_each(carry_out);
        if let Some((is_new, requests)) = joins {
            commit_groups::join(&self.context, is_new.then_some(self), requests);
        }
        result
    }

    /// Keeps the count of leases and the list of regions that need ticks up to date.
    fn update_activity(&self, pipeline: &Pipeline<Requester, WakeSender>) {
        let (before, now) = (self.counted_leases.load(Ordering::Relaxed), pipeline.leases().len());
        if before != now {
            self.counted_leases.store(now, Ordering::Relaxed);
            self.context.active.count_leases(before, now);
        }
        if pipeline.has_ticks() && !self.ticks.swap(true, Ordering::Relaxed) {
            self.context.active.schedule_tick(self.id());
        }
    }

    /// Lets time pass for leases, and for the locks of transactions over several regions. The region was taken off the list of those that
    /// need ticks, and is put there again if it still needs them.
    pub fn tick(&self) {
        {
            let _pipeline = self.pipeline.lock();
            self.ticks.store(false, Ordering::Relaxed);
        }
        self.with_pipeline(|pipeline, effects| {
            pipeline.tick(effects);
            pipeline.drop_cancelled(Requester::is_cancelled, WakeSender::is_closed);
        });
    }

    /// The term in which it leads, and the newest revision up to which everything is applied and reported, given what was heard before.
    /// `None` if it does not lead. A promise also needs a confirmation of the term (rule F1).
    pub fn leads_up_to(&self, max_seen_revision: i64) -> Option<(Term, i64)> {
        let pipeline = self.pipeline.lock();
        Some((pipeline.leading()?, pipeline.frontier(max_seen_revision)))
    }

    /// Whether it leads and nothing holds its frontier back. It is marked dirty before that changes.
    pub fn is_quiescent(&self) -> bool {
        self.pipeline.lock().is_quiescent()
    }

    /// Something may hold its frontier back from now on, so the publisher looks at it in its next flush.
    pub fn mark_dirty(&self) {
        self.context.dirty_regions.mark_dirty(self.id(), &self.dirty);
    }

    /// The term in which this peer completes the merge that has frozen its region; `None` if it does not.
    pub fn frozen_term(&self) -> Option<Term> {
        self.pipeline.lock().frozen_term()
    }

    /// Runs `event`, which makes the pipeline responsible for the leases that were `read`. If they could not be read, this peer stops
    /// leading in its term, because it would say that these leases do not exist. Returns the term that it leads afterwards. Called on the
    /// apply thread, so nothing is applied meanwhile.
    pub fn adopt_leases(
        &self,
        read: Result<Vec<(i64, StoredLease)>, Damaged>,
        event: impl FnOnce(&mut Pipeline<Requester, WakeSender>, Vec<(i64, StoredLease)>, &mut Effects),
    ) -> Option<Term> {
        let is_read = read.is_ok();
        let leases = read.unwrap_or_else(|damage| {
            self.poison(&damage.0);
            Vec::new()
        });
        let (leading, abandoned) = self.with_pipeline(|pipeline, effects| {
            event(pipeline, leases, effects);
            let abandoned = if is_read { None } else { pipeline.abandon_term(effects) };
            (pipeline.leading(), abandoned)
        });
        // If the data is damaged, the next term would be no better, and leadership is handed over.
        if let Some(term) = abandoned.filter(|_| !self.is_damaged()) {
            self.abandon_term(term);
        }
        leading
    }

    /// Counts a client's request.
    pub fn record_load(&self, op: &region_request::Op) {
        self.context.note_request();
        if self.load.count_request(op, || self.context.now()) {
            self.mark_report_due();
        }
    }

    /// Puts it on the list of regions that may have something to report.
    pub fn mark_report_due(&self) {
        if !self.report_due.load(Ordering::Relaxed) && !self.report_due.swap(true, Ordering::AcqRel) {
            self.context.active.mark_report_due(self.id());
        }
    }

    /// It was taken off that list. Whatever happens from now on puts it there again.
    pub fn clear_report_due(&self) {
        self.report_due.store(false, Ordering::Release);
    }
}

impl Drop for RegionPeer {
    fn drop(&mut self) {
        self.context.active.count_leases(*self.counted_leases.get_mut(), 0);
    }
}

/// The response to a command that a region with this shortage rejects. Commands that release locks are always accepted.
fn no_space_response(command: &Command, shortage: Shortage) -> Option<RegionResponse> {
    if adds_data(command) {
        return Some(etcd_error(error::NO_SPACE));
    }
    if shortage == Shortage::Deletes && matches!(command, Command::LastAgent(_)) {
        // It must not wait for space while it holds locks.
        return Some(RegionResponse { result: Some(LastAgentTxn::OVER), phases: None });
    }
    (shortage == Shortage::Deletes && matches!(command, Command::Evaluate(_) | Command::Lock(_))).then(|| {
        let what = "deletes are waiting for disk space: compact to the latest revision".to_owned();
        refusal(pb::Refusal {
            reason: Some(pb::refusal::Reason::Busy(pb::Busy { what, retry_after_ms: 1_000, ..Default::default() })),
        })
    })
}

/// Whether a command may add keys or leases. A full store rejects it.
fn adds_data(command: &Command) -> bool {
    match command {
        Command::Evaluate(request) => request.has_puts(),
        Command::Lock(lock) => lock.puts,
        Command::LastAgent(decision) => decision.request.has_puts(),
        Command::Restore(_) | Command::Load(_) => true,
        Command::Lease(lease) => matches!(lease, LeaseCommand::Grant { .. } | LeaseCommand::Restore { .. }),
        _ => false,
    }
}

/// The peer that `child` was just split off from. It has already given up the child's keys. This searches all peers, so it is only called
/// for such a child.
fn parent_of(peers: &RegionPeerMap, child: &Region) -> Option<Arc<RegionPeer>> {
    let is_parent = |other: &Region| {
        !child.start.is_empty() && other.end == child.start && epoch::serves(other, child.region_epoch())
    };
    let found = peers.iter().find(|peer| is_parent(&peer.handle().region()));
    found.map(|peer| Arc::clone(&peer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::busy_time::WINDOW;
    use crate::tests::{TestStore, until};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_event_publishes_how_busy_the_lock_of_its_region_was() {
        let store = TestStore::open(1);
        until("the region is open", async || store.regions.get(RegionId(1)).is_some()).await;
        let (region, peak) = (store.regions.get(RegionId(1)).expect("the region"), &store.context.busy_peak);
        let start = Instant::now() - WINDOW;
        let mut time = BusyTime::new(start);
        time.add(start, start + WINDOW / 2, peak);
        *region.lock_time.lock() = time;
        region.with_pipeline(|_, _| ());
        assert!(peak.take() > 0);
        drop(region);
        store.close().await;
    }
}
