//! One region peer: the shell around the pure write path. It carries out the pipeline's effects, and tells the pipeline what happens.
//!
//! ```text
//!   requests, orders, merges ─┐                        ┌─► raft, numbers, answers
//!   numbers, outcomes ────────┼─► with ─► pipeline ────┤
//!   the host: `machine` ──────┘                        └─► other regions, and followers of this one: [`RegionHooks`]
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
use braid_store_core::pipeline::{Decision, Effect, LeaseWork, Pipeline, Woken, Work};
use braid_store_core::view::Damaged;
use braid_world::batch;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::engine::RegionData;
use crate::load::Load;
use crate::request_scope::RequestScope;

mod answers;
mod barrier;
mod commit_groups;
mod damage;
mod effects;
mod ended;
mod frontiers;
mod life;
pub mod renew;
mod requester;
mod shared;
mod unrest;
mod writes;

use commit_groups::CommitGroup;
use damage::GivenUp;
use life::Life;
use unrest::Mark;

pub use answers::{etcd_error, refusal};
pub use barrier::{LOCKS_BLOCKED_MAX, Undrained};
pub use commit_groups::StoreCommitGroups;
pub use effects::RegionHooks;
pub use ended::Ended;
pub use requester::Requester;
pub use shared::{Busy, Peers, Shared};
pub use unrest::Unrest;

/// Where a response goes. It is no error if the caller is gone.
pub type Reply = oneshot::Sender<RegionResponse>;
/// A caller that is waiting for writes in flight and locks.
pub type Waker = oneshot::Sender<Woken>;
/// What the pipeline wants done after an event.
pub type Effects = Vec<Effect<Requester, Waker>>;

pub struct RegionPeer {
    handle: PeerHandle,
    data: RegionData,
    pipeline: Mutex<Pipeline<Requester, Waker>>,
    /// Its state, for code that does not ask the pipeline.
    life: Life,
    shared: Arc<Shared>,
    /// What the modules behind [`RegionHooks`] keep with each region.
    hooks: <Self as RegionHooks>::PerRegion,
    /// Tells the caller that is waiting for a barrier whether it stands.
    drained: Mutex<Option<oneshot::Sender<bool>>>,
    load: Load,
    /// Whether it is on the list of regions that may have something to report.
    listed: AtomicBool,
    /// Whether it is on the list of regions that need ticks.
    ticks: AtomicBool,
    /// Whether the publisher has to look at it in its next flush.
    restless: Arc<Mark>,
    /// How many of the store's leases are counted for it. Written under the pipeline's lock.
    counted_leases: AtomicUsize,
    /// Its requests that are counted for the next commit group. Written under the pipeline's lock.
    counted_held: Arc<commit_groups::Counted>,
    /// The terms that it has given up lately.
    given_up: GivenUp,
    /// The terms that it has handed over lately because its data is damaged.
    handed_over: GivenUp,
    /// All peers of the store, including this one until it is destroyed.
    peers: Weak<Peers>,
    me: Weak<RegionPeer>,
}

impl RegionPeer {
    /// Creates the peer for `handle`. It does not lead yet.
    pub fn open(db: Arc<DB>, handle: PeerHandle, shared: Arc<Shared>, peers: &Arc<Peers>) -> Arc<Self> {
        let region = handle.region();
        let mut parent = None;
        let data = RegionData::open_child(db, &region, Arc::clone(&shared.boundary), &mut || {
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
                    .with_gone(Requester::is_gone)
                    .with_parked(Requester::on_parked)
                    .with_unparked(Requester::on_unparked)
                    .with_budget(shared.cluster.budget().clone()),
            ),
            handle,
            life: Life::default(),
            shared,
            hooks: Default::default(),
            drained: Mutex::new(None),
            load: Load::default(),
            listed: AtomicBool::new(false),
            ticks: AtomicBool::new(false),
            restless: Mark::new(),
            counted_leases: AtomicUsize::new(0),
            counted_held: Arc::default(),
            given_up: GivenUp::default(),
            handed_over: GivenUp::default(),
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

    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// What the modules behind [`RegionHooks`] keep with this region.
    pub fn hooks(&self) -> &<Self as RegionHooks>::PerRegion {
        &self.hooks
    }

    pub fn load(&self) -> &Load {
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

    /// Submits work of any kind. `reply` gets the response, whatever happens.
    pub fn work(&self, work: Work, epoch: RegionEpoch, span_ok: bool, reply: Reply) {
        if self.is_damaged() {
            _ = reply.send(self.refuse_damaged());
            return;
        }
        let shortage = self.shared.space.shortage(&self.handle);
        // Only the leader decides, because the caller takes this for the region's final answer.
        if shortage != Shortage::None
            && span_ok
            && let Some(answer) = without_room(&work, shortage)
            && let Ok(term) = self.speaks_for(RequestScope { epoch, keys: &[] })
        {
            return self.judge(reply, term, answer);
        }
        let on_lock_wait = braid_store_client::trace::on_lock_wait();
        if matches!(work, Work::Evaluate(_) | Work::LastAgent(_))
            && batch::is_open()
            && let Some(me) = self.me.upgrade()
        {
            return writes::gather(me, writes::Write { work, epoch, span_ok, reply, on_lock_wait });
        }
        let arrived_ms = self.shared.now();
        self.with(|pipeline, effects| {
            let requester =
                Requester::new(reply, on_lock_wait, arrived_ms, pipeline.wait_times(), self.handle.slow_log_us());
            pipeline.submit(requester, work, epoch, span_ok, effects);
        });
    }

    /// The pipeline, for reading only.
    pub fn pipeline(&self) -> impl Deref<Target = Pipeline<Requester, Waker>> {
        self.pipeline.lock()
    }

    pub fn leads(&self) -> bool {
        self.pipeline.lock().leading().is_some()
    }

    /// Runs `event` on the pipeline, lets the pipeline continue, and carries out the effects.
    pub fn with<T>(&self, event: impl FnOnce(&mut Pipeline<Requester, Waker>, &mut Effects) -> T) -> T {
        self.with_group(None, event, |effect| self.carry_out(effect))
    }

    /// The same, for an event whose entries belong to `group`.
    fn with_group<T>(
        &self,
        group: Option<&Arc<CommitGroup>>,
        event: impl FnOnce(&mut Pipeline<Requester, Waker>, &mut Effects) -> T,
        carry_out: impl FnMut(Effect<Requester, Waker>),
    ) -> T {
        let mut effects = Effects::new();
        let (result, joins, wait_times) = {
            let mut pipeline = self.pipeline.lock();
            pipeline.at(self.shared.now());
            pipeline.set_lacks_space(self.shared.space.shortage(&self.handle) == Shortage::Deletes);
            pipeline.hold_back();
            let result = event(&mut pipeline, &mut effects);
            let heard = self.shared.numbers.heard().1;
            if let Err(damage) = pipeline.pump(&self.data, heard, &mut effects) {
                self.poison(&damage.0);
                self.send_elsewhere(&mut effects);
            }
            self.propose_all(&mut effects, group);
            self.count(&pipeline);
            self.mark_leading(pipeline.leading().is_some());
            if !pipeline.is_calm() {
                // Before a number is requested, so that no later flush can miss it.
                self.shared.unrest.stir_locked(|| self.id(), &self.restless);
            }
            (result, self.counted_held.raise(pipeline.held(self.is_watched())), pipeline.wait_times())
        };
        requester::add_phases(&mut effects, wait_times, self.handle.slow_log_us());
        effects.into_iter().for_each(carry_out);
        if let Some((is_new, requests)) = joins {
            commit_groups::join(&self.shared, is_new.then_some(self), requests);
        }
        result
    }

    /// Keeps the count of leases and the list of regions that need ticks up to date.
    fn count(&self, pipeline: &Pipeline<Requester, Waker>) {
        let (before, now) = (self.counted_leases.load(Ordering::Relaxed), pipeline.leases().len());
        if before != now {
            self.counted_leases.store(now, Ordering::Relaxed);
            self.shared.busy.count_leases(before, now);
        }
        if pipeline.has_ticks() && !self.ticks.swap(true, Ordering::Relaxed) {
            self.shared.busy.goes_on(self.id());
        }
    }

    /// Lets time pass for leases, and for the locks of transactions over several regions. The region was taken off the list of those that
    /// need ticks, and is put there again if it still needs them.
    pub fn tick(&self) {
        {
            let _pipeline = self.pipeline.lock();
            self.ticks.store(false, Ordering::Relaxed);
        }
        self.with(|pipeline, effects| {
            pipeline.tick(effects);
            pipeline.forget_gone(Requester::is_gone, Waker::is_closed);
        });
    }

    /// The term in which it leads, and the newest revision up to which everything is applied and reported, given what was heard before.
    /// `None` if it does not lead. A promise also needs the term's lease, which is checked afterwards (rule F1).
    pub fn leads_up_to(&self, heard: i64) -> Option<(Term, i64)> {
        let pipeline = self.pipeline.lock();
        Some((pipeline.leading()?, pipeline.frontier(heard)))
    }

    /// Whether it leads and nothing holds its frontier back. It stirs before that changes.
    pub fn is_calm(&self) -> bool {
        self.pipeline.lock().is_calm()
    }

    /// Something may hold its frontier back from now on, so the publisher looks at it in its next flush.
    pub fn stir(&self) {
        self.shared.unrest.stir(self.id(), &self.restless);
    }

    /// The term in which this peer completes the merge that has frozen its region; `None` if it does not.
    pub fn frozen_term(&self) -> Option<Term> {
        self.pipeline.lock().frozen_term()
    }

    /// Runs `event`, which makes the pipeline responsible for the leases that were `read`. If they could not be read, this peer stops
    /// leading in its term, because it would say that these leases do not exist. Returns the term that it leads afterwards. Called on the
    /// apply thread, so nothing is applied meanwhile.
    pub fn take_on(
        &self,
        read: Result<Vec<(i64, StoredLease)>, Damaged>,
        event: impl FnOnce(&mut Pipeline<Requester, Waker>, Vec<(i64, StoredLease)>, &mut Effects),
    ) -> Option<Term> {
        let is_read = read.is_ok();
        let leases = read.unwrap_or_else(|damage| {
            self.poison(&damage.0);
            Vec::new()
        });
        let (leading, abandoned) = self.with(|pipeline, effects| {
            event(pipeline, leases, effects);
            let abandoned = if is_read { None } else { pipeline.abandon_term(effects) };
            (pipeline.leading(), abandoned)
        });
        // If the data is damaged, the next term would be no better, and leadership is handed over.
        if let Some(term) = abandoned.filter(|_| !self.is_damaged()) {
            self.give_up(term);
        }
        leading
    }

    /// Counts a client's request.
    pub fn touched(&self, op: &region_request::Op) {
        self.shared.note_request();
        if self.load.request(op, || self.shared.now()) {
            self.has_news();
        }
    }

    /// Puts it on the list of regions that may have something to report.
    pub fn has_news(&self) {
        if !self.listed.load(Ordering::Relaxed) && !self.listed.swap(true, Ordering::AcqRel) {
            self.shared.busy.has_news(self.id());
        }
    }

    /// It was taken off that list. Whatever happens from now on puts it there again.
    pub fn taken(&self) {
        self.listed.store(false, Ordering::Release);
    }
}

impl Drop for RegionPeer {
    fn drop(&mut self) {
        self.shared.busy.count_leases(*self.counted_leases.get_mut(), 0);
    }
}

/// The answer to work that a region with this shortage does not begin. Work that ends locks always goes on.
fn without_room(work: &Work, shortage: Shortage) -> Option<RegionResponse> {
    if adds(work) {
        return Some(etcd_error(error::NO_SPACE));
    }
    if shortage == Shortage::Deletes && matches!(work, Work::LastAgent(_)) {
        // It must not wait for space while it holds locks.
        return Some(RegionResponse { result: Some(Decision::OVER), phases: None });
    }
    (shortage == Shortage::Deletes && matches!(work, Work::Evaluate(_) | Work::Lock(_))).then(|| {
        let what = "deletes are waiting for disk space: compact to the latest revision".to_owned();
        refusal(pb::Refusal { reason: Some(pb::refusal::Reason::Busy(pb::Busy { what, retry_after_ms: 1_000 })) })
    })
}

/// Whether work may add keys or leases. A full store refuses it.
fn adds(work: &Work) -> bool {
    match work {
        Work::Evaluate(request) => request.puts(),
        Work::Lock(lock) => lock.puts,
        Work::LastAgent(decision) => decision.request.puts(),
        Work::Restore(_) | Work::Load(_) => true,
        Work::Lease(lease) => matches!(lease, LeaseWork::Grant { .. } | LeaseWork::Restore { .. }),
        _ => false,
    }
}

/// The peer that `child` was just split off from. It has already given up the child's keys. This searches all peers, so it is only called
/// for such a child.
fn parent_of(peers: &Peers, child: &Region) -> Option<Arc<RegionPeer>> {
    let is_parent = |other: &Region| {
        !child.start.is_empty() && other.end == child.start && epoch::serves(other, child.region_epoch())
    };
    let found = peers.iter().find(|peer| is_parent(&peer.handle().region()));
    found.map(|peer| Arc::clone(&peer))
}
