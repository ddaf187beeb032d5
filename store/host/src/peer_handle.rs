//! Handles of peers, for the rest of the process. A handle is cheap to clone. It answers from shared memory, and posts requests to the raft
//! worker that owns the peer.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use arc_swap::{ArcSwap, ArcSwapOption};
use braid_proto::id::{PeerId, RegionId, Term};
use braid_proto::pb::{FailedSnapshot, LeaderCause, Peer, Region, RegionEpoch, RegionReport};
use bytes::Bytes;

use crate::admin::conf_change::{AdminCallback, PeerChange};
use crate::admin::merge::Frozen;
use crate::admin::split::SplitSpec;
use crate::applied::AppliedIndex;
use crate::config::{HostTiming, PATROL_TICKS};
use crate::liveness::leader_quorum::LeaderQuorum;
use crate::liveness::rounds::Rounds;
use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::{MergeCommand, PeerCommand, TaskResult, WorkerMailbox, WorkerMsg};
use crate::meta::{ApplyState, Force};
use crate::tasks::{ApplyQueues, ApplyTask};
use crate::wakeup::WakingSender;
use crate::{ProposalCallback, ProposalOutcome};

mod confirm;

/// Bytes of proposals of one host that may be on their way to its workers.
const POSTED_BYTES_MAX: usize = 128 << 20;
/// Largest proposal in bytes. Raft messages are only split between entries, so an entry must fit into one message of the transport (64
/// MiB).
pub const PROPOSAL_BYTES_MAX: usize = 60 << 20;

/// A peer's role, as of its last change.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoleView {
    pub term: u64,
    pub leading: bool,
    pub campaigning: bool,
    pub leader: Option<Peer>,
    pub cause: LeaderCause,
}

/// Where to send mail for a peer.
#[derive(Clone)]
pub(crate) struct WorkerSenders {
    /// From outside. Bounded, so it may reject mail.
    pub mailbox: Arc<WorkerMailbox>,
    /// For the host's own threads. Each of them sends a bounded number of notes per region.
    pub task_results: WakingSender<TaskResult>,
    pub apply: ApplyQueues,
    /// Bytes of proposals in `mailbox` boxes.
    pub posted_bytes: Arc<AtomicUsize>,
    /// See [`PeerHandle::slow_log_us`].
    pub slow_log_us: Arc<AtomicU64>,
    pub rounds: Arc<Rounds>,
}

/// Proposals of several regions that should share one write of the log. Their workers begin when this is dropped.
#[derive(Default)]
pub struct ProposalBurst(Vec<Arc<WorkerMailbox>>);

impl ProposalBurst {
    /// Includes what `peer` is about to propose.
    pub fn include(&mut self, peer: &PeerHandle) {
        let mail = &peer.0.senders.mailbox;
        if !self.0.iter().any(|known| Arc::ptr_eq(known, mail)) {
            mail.begin_burst();
            self.0.push(Arc::clone(mail));
        }
    }
}

impl Drop for ProposalBurst {
    fn drop(&mut self) {
        self.0.iter().for_each(|mail| mail.end_burst());
    }
}

#[derive(Clone)]
pub struct PeerHandle(pub(crate) Arc<PeerShared>);

/// The state behind a handle. Written by the worker and the apply thread, read by everyone.
pub(crate) struct PeerShared {
    pub region_id: u64,
    pub peer: Peer,
    pub region: ArcSwap<Region>,
    /// What the region is frozen for. Written by the apply thread.
    pub frozen: ArcSwapOption<Frozen>,
    /// Freezes that are applied and not durable yet. Raised before `frozen` is written.
    pub unsynced_freezes: AtomicUsize,
    /// See [`crate::meta::RegionState::absorbed`]; `None` if there are none.
    pub absorbed: ArcSwapOption<Vec<u64>>,
    pub view: ArcSwap<RoleView>,
    /// Increased when a raft snapshot begins to replace the data and again when it has done so. Odd in between.
    pub replacements: AtomicU64,
    /// Highest applied index, and the term of its entry. Written by the apply thread, the term last.
    pub applied_index: AppliedIndex,
    pub applied_term: AtomicU64,
    pub quorum: ArcSwap<LeaderQuorum>,
    pub down_peers: ArcSwap<Vec<u64>>,
    pub catching_up: ArcSwap<Vec<u64>>,
    /// If this peer leads: peers that wait for another raft snapshot after one has failed, and the reason. `None` if there are none.
    pub failed_snapshots: ArcSwapOption<Vec<(u64, String)>>,
    /// If this peer leads: whether it is making or sending a raft snapshot.
    pub is_copying: AtomicBool,
    /// See [`RegionReport::catch_up_progress`].
    pub catch_up_progress: AtomicU64,
    /// Since when no leader is known ([`MonotonicTime`]); 0 if one is. Written by the worker.
    pub leaderless_since: AtomicU64,
    /// When this peer last received a message from a leader, or led itself.
    pub leader_heard: AtomicU64,
    /// Since then, a newer region with some of its keys could not create its peer here. This one has missed a split, or its own removal.
    pub blocks_newer_region: AtomicBool,
    /// Term in which a proposal was rejected because there was no room. No later proposal of that term may be accepted (rule O3).
    pub rejected_term: AtomicU64,
    pub gone: AtomicBool,
    /// A recovery has continued from another copy.
    pub is_superseded: AtomicBool,
    /// The peer sleeps: nothing happens to it until something wakes it. Written by the worker, for debugging and tests.
    pub is_hibernating: AtomicBool,
    pub senders: WorkerSenders,
}

/// A list of peers to be published. Most lists are empty and share one allocation.
pub(crate) fn listed(peers: Vec<u64>) -> Arc<Vec<u64>> {
    static NOBODY: LazyLock<Arc<Vec<u64>>> = LazyLock::new(Arc::default);
    if peers.is_empty() { Arc::clone(&NOBODY) } else { Arc::new(peers) }
}

/// The quorum that all peers without leadership share.
pub(crate) fn no_quorum() -> Arc<LeaderQuorum> {
    static NO_QUORUM: LazyLock<Arc<LeaderQuorum>> = LazyLock::new(Arc::default);
    Arc::clone(&NO_QUORUM)
}

impl PeerHandle {
    pub(crate) fn new(region: Region, peer: Peer, apply: Option<ApplyState>, post: WorkerSenders) -> Self {
        let applied = apply.unwrap_or(ApplyState::at(0, 0));
        Self(Arc::new(PeerShared {
            region_id: region.id,
            peer,
            region: ArcSwap::from_pointee(region),
            frozen: ArcSwapOption::empty(),
            unsynced_freezes: AtomicUsize::new(0),
            absorbed: ArcSwapOption::empty(),
            view: ArcSwap::default(),
            replacements: AtomicU64::new(0),
            applied_index: AppliedIndex::new(applied.applied_index),
            applied_term: AtomicU64::new(applied.applied_term),
            quorum: ArcSwap::new(no_quorum()),
            down_peers: ArcSwap::new(listed(Vec::new())),
            catching_up: ArcSwap::new(listed(Vec::new())),
            failed_snapshots: ArcSwapOption::empty(),
            is_copying: AtomicBool::new(false),
            catch_up_progress: AtomicU64::new(0),
            leaderless_since: AtomicU64::new(0),
            leader_heard: AtomicU64::new(MonotonicTime::monotonic().0),
            blocks_newer_region: AtomicBool::new(false),
            rejected_term: AtomicU64::new(0),
            gone: AtomicBool::new(false),
            is_superseded: AtomicBool::new(false),
            is_hibernating: AtomicBool::new(false),
            senders: post,
        }))
    }

    /// A handle that belongs to no worker.
    #[cfg(test)]
    pub(crate) fn detached(region: &Region) -> Self {
        let wakeup = Arc::default();
        let mail = Arc::new(WorkerMailbox::new(1, Arc::clone(&wakeup)));
        let (task_results, _) = crate::wakeup::queue(Arc::clone(&wakeup));
        let (apply, _) = ApplyQueues::new(&[wakeup]);
        let support = Arc::new(crate::liveness::store_liveness::SupportTable::new(1, 1, Default::default()));
        let post = WorkerSenders {
            mailbox: mail,
            task_results,
            apply,
            posted_bytes: Arc::default(),
            slow_log_us: Arc::default(),
            rounds: Arc::new(Rounds::new(support, Box::new(|_, _| false))),
        };
        Self::new(region.clone(), region.peers.first().copied().unwrap_or_default(), None, post)
    }

    /// The microseconds that this peer's raft worker has spent in slow writes of the log, since it started.
    pub fn slow_log_us(&self) -> u64 {
        self.0.senders.slow_log_us.load(Ordering::Relaxed)
    }

    /// The region as this peer has applied it.
    pub fn region(&self) -> Arc<Region> {
        self.0.region.load_full()
    }

    /// This peer, as the region lists it.
    pub fn peer(&self) -> Peer {
        self.0.region.load().peer(PeerId(self.0.peer.id)).copied().unwrap_or(self.0.peer)
    }

    /// Newest raft term that this peer knows.
    pub fn term(&self) -> Term {
        Term(self.0.view.load().term)
    }

    /// Whether this peer leads in `term`, as far as it knows. Another leader may exist already; see [`Self::confirm_leadership`].
    pub fn is_leader(&self, term: Term) -> bool {
        let view = self.0.view.load();
        view.leading && view.term == term.0 && !self.gone()
    }

    /// Whether this peer leads, or is requesting votes or pre-votes.
    pub fn is_leader_or_candidate(&self) -> bool {
        let view = self.0.view.load();
        (view.leading || view.campaigning) && !self.gone()
    }

    /// The leader that this peer knows.
    pub fn leader(&self) -> Option<Peer> {
        self.0.view.load().leader
    }

    /// Highest raft index applied here.
    pub fn applied_index(&self) -> u64 {
        self.0.applied_index.get()
    }

    /// Returns when `index` is applied here. If the peer is removed before that, this never returns, so callers need a deadline.
    pub async fn applied(&self, index: u64) {
        let hurry = || self.0.senders.apply.send(ApplyTask::Wanted(self.0.region_id));
        self.0.applied_index.wait_for(index, hurry).await;
    }

    /// Identifies the version of the data that this peer uses; `None` while a raft snapshot is replacing it. If two calls return the same
    /// value, whatever was read in between comes from one version.
    pub fn replacements(&self) -> Option<u64> {
        let count = self.0.replacements.load(Ordering::SeqCst);
        count.is_multiple_of(2).then_some(count)
    }

    /// Proposes a data entry in `term`. `done` is called exactly once, possibly before this returns.
    ///
    /// Entries of one term are accepted in the order of the calls. If one is rejected while this peer leads, all later ones of the term are
    /// rejected too, and the peer steps down (rule O3).
    pub fn propose(&self, term: Term, data: Bytes, done: ProposalCallback) {
        if data.is_empty() || data.len() > PROPOSAL_BYTES_MAX {
            tracing::error!(
                region = %RegionId(self.0.region_id),
                bytes = data.len(),
                "rejected a proposal that is empty or too large"
            );
            return self.reject(term, done);
        }
        let shared = &self.0;
        if shared.gone.load(Ordering::Acquire) || shared.rejected_term.load(Ordering::Acquire) == term.0 {
            return done(ProposalOutcome::Dropped);
        }
        let bytes = data.len();
        if shared.senders.posted_bytes.fetch_add(bytes, Ordering::AcqRel) + bytes > POSTED_BYTES_MAX {
            shared.senders.posted_bytes.fetch_sub(bytes, Ordering::AcqRel);
            return self.reject(term, done);
        }
        if let Err(mail) =
            shared.senders.mailbox.post(WorkerMsg::Propose { region: shared.region_id, term: term.0, data, done })
        {
            shared.senders.posted_bytes.fetch_sub(bytes, Ordering::AcqRel);
            if let WorkerMsg::Propose { done, .. } = mail {
                self.reject(term, done);
            }
        }
    }

    /// Splits the region, which the caller has drained (rule S1). `Dropped` means that the split was rejected when it was proposed or
    /// applied.
    pub fn propose_split(&self, term: Term, spec: SplitSpec, done: ProposalCallback) {
        self.command(PeerCommand::Split { term: term.0, spec, done });
    }

    /// Transfers leadership to `to`. Once the target has been told, no round confirms this leader for the rest of the term, even if the target
    /// never takes over (rule O7); in that case this leader begins a new term. The target is told once it has applied every change of
    /// peers. `done` is called with the result within about four election timeouts.
    pub fn transfer_leader_with_cause(&self, term: Term, to: PeerId, cause: LeaderCause, done: TransferCallback) {
        self.command(PeerCommand::Transfer { term: term.0, to: to.0, cause: Some(cause), done });
    }

    /// The same, because placement or an administrator wants it.
    pub fn transfer_leader(&self, term: Term, to: PeerId, done: TransferCallback) {
        self.transfer_leader_with_cause(term, to, LeaderCause::Ordered, done);
    }

    /// Calls `done` once `to` has applied nearly all of the log, so that it could serve soon after a handover. Proposals go on meanwhile.
    /// Fails after two election timeouts, or at once if a handover would be rejected.
    pub fn await_successor(&self, term: Term, to: PeerId, done: TransferCallback) {
        self.command(PeerCommand::Transfer { term: term.0, to: to.0, cause: None, done });
    }

    /// Changes the peers of the region, which must be at `epoch`. Only one change can run at a time, and none together with a split or a
    /// transfer. The leader itself cannot be removed. `done` is called with the result, possibly before this returns.
    pub fn propose_change(&self, term: Term, epoch: RegionEpoch, change: PeerChange, done: AdminCallback) {
        self.command(PeerCommand::Change { term: term.0, epoch, change, done });
    }

    /// What the region is frozen for, as applied by this peer.
    pub fn frozen(&self) -> Option<Frozen> {
        self.0.frozen()
    }

    /// The same, once a crash cannot undo it. Only this confirms a freeze for a merge.
    pub fn frozen_durably(&self) -> Option<Frozen> {
        self.frozen().filter(|_| self.0.unsynced_freezes.load(Ordering::SeqCst) == 0)
    }

    /// Freezes the region so that `target` can absorb it. `target` must be at the epoch given here, and the leader of this region has
    /// drained it (rules S1, S4). From this call on, and while the region is frozen, no round confirms the leader. No data entry
    /// may follow in this term until the freeze is rejected or over.
    pub fn propose_freeze(&self, term: Term, target: Region, done: AdminCallback) {
        self.propose_merge_step(term, MergeCommand::Freeze(target), done);
    }

    /// Ends the freeze. Rejected with [`ChangeRejected::NotNow`](crate::ChangeRejected::NotNow) until the target's peer on this host, or
    /// its remains, proves that the target has not absorbed this region and never will. No other host can prove that: the target may have
    /// absorbed the region and split since, so that it looks as if it had not.
    pub fn propose_thaw(&self, term: Term, done: AdminCallback) {
        self.propose_merge_step(term, MergeCommand::Thaw(None), done);
    }

    /// Absorbs `source`, which must be frozen for this region at its current epoch, durably and on all of its peers. The caller has drained
    /// this region.
    pub fn propose_merge(&self, term: Term, source: Region, done: AdminCallback) {
        self.propose_merge_step(term, MergeCommand::Merge(source), done);
    }

    /// Increases the version of the region, which must be at `epoch`, so that no merge at that epoch can happen any more.
    pub fn propose_bump(&self, term: Term, epoch: RegionEpoch, done: AdminCallback) {
        self.propose_merge_step(term, MergeCommand::Bump(epoch), done);
    }

    fn propose_merge_step(&self, term: Term, reshape: MergeCommand, done: AdminCallback) {
        self.command(PeerCommand::MergeStep { term: term.0, reshape: Box::new(reshape), done });
    }

    /// Continues the region from this copy alone, after it has lost its quorum for good. The region then has `epoch` or a later one,
    /// and everything in this peer's log. Rejected if the region has a leader.
    /// `done` is called when this is applied here. The peer starts to lead when [`Self::campaign`] is called, or by itself after a while.
    ///
    /// Only call this after a decision that covers all copies of the region: if two copies continue alone, there are two regions.
    pub fn unsafe_recover(&self, epoch: RegionEpoch, done: AdminCallback) {
        let force = Box::new(Force { peer: self.0.peer.id, epoch: Some(epoch), pieces: Vec::new() });
        self.command(PeerCommand::UnsafeRecover { force, done });
    }

    /// Like [`Self::unsafe_recover`], but this peer ends, and the new regions `pieces` continue with its data in their ranges. Each has a
    /// single peer, on this host, which leads at once. Repeat it until the peer is gone.
    pub fn unsafe_recover_ranges(&self, epoch: RegionEpoch, pieces: Vec<Region>) {
        let force = Box::new(Force { peer: self.0.peer.id, epoch: Some(epoch), pieces });
        self.command(PeerCommand::UnsafeRecover { force, done: Box::new(|_| {}) });
    }

    /// Campaigns now instead of at the next election timeout, unless a promise to another leader still holds.
    pub fn campaign(&self) {
        self.command(PeerCommand::Campaign);
    }

    /// The report for placement about a region that this peer leads; `None` if it does not lead. The state machine adds the sizes.
    pub fn report(&self) -> Option<RegionReport> {
        let view = self.0.view.load();
        (view.leading && !self.gone()).then(|| RegionReport {
            region: Some((*self.region()).clone()),
            leader_peer: self.0.peer.id,
            term: view.term,
            leader_cause: view.cause.into(),
            down_peers: self.0.down_peers.load().to_vec(),
            catching_up: self.0.catching_up.load().to_vec(),
            failed_snapshots: self.failed_snapshots(),
            catch_up_progress: self.0.catch_up_progress.load(Ordering::Acquire),
            is_copying: self.0.is_copying.load(Ordering::Acquire),
            ..RegionReport::default()
        })
    }

    /// Peers that can only catch up with a raft snapshot, and why the last one for them failed. Empty if this peer does not lead. The pause
    /// before the next attempt grows with each failure.
    pub fn failed_snapshots(&self) -> Vec<FailedSnapshot> {
        let failed = self.0.failed_snapshots.load();
        let failed = failed.iter().flat_map(|failed| failed.iter());
        failed.map(|(peer_id, why)| FailedSnapshot { peer_id: *peer_id, why: why.clone() }).collect()
    }

    pub(crate) fn id(&self) -> u64 {
        self.0.region_id
    }

    /// Whether the peer sleeps, and so costs nothing until something wakes it.
    pub(crate) fn is_hibernating(&self) -> bool {
        self.0.is_hibernating.load(Ordering::Acquire)
    }

    fn gone(&self) -> bool {
        self.0.gone.load(Ordering::Acquire)
    }

    /// Gives up leadership in `term`, if this peer has it. No further proposals are accepted in that term; the next leader begins a new
    /// one.
    pub fn step_down(&self, term: Term) {
        self.reject(term, Box::new(|_| ()));
    }

    /// Rejects a proposal because there is no room, and with it the rest of the term.
    fn reject(&self, term: Term, done: ProposalCallback) {
        self.0.rejected_term.fetch_max(term.0, Ordering::AcqRel);
        // The worker may have ended. Then this peer does not lead any more.
        self.0.senders.task_results.send(TaskResult::StepDown { region: self.0.region_id, term: term.0 });
        done(ProposalOutcome::Dropped);
    }

    fn command(&self, command: PeerCommand) {
        if self.gone() {
            return command.reject("the peer was removed");
        }
        if let Err(mail) = self.0.senders.mailbox.post(WorkerMsg::Command { region: self.0.region_id, command }) {
            mail.reject();
        }
    }
}

impl PeerShared {
    /// Whether this peer has not known a leader for a long time. Even a resting leader sends messages with every patrol, so a peer that
    /// gets none has been forgotten. A peer that is in the way of another region counts as lonely after an election timeout.
    pub fn is_leader_missing(&self, now: MonotonicTime, timing: &HostTiming) -> bool {
        if self.view.load().leading || self.gone.load(Ordering::Acquire) {
            return false;
        }
        let alone = MonotonicTime(self.leaderless_since.load(Ordering::Acquire));
        let heard = MonotonicTime(self.leader_heard.load(Ordering::Acquire));
        let silence_max = match self.blocks_newer_region.load(Ordering::Acquire) {
            true => timing.election(),
            false => timing.tick * (2 * PATROL_TICKS as u32) + timing.leader_missing,
        };
        (alone != MonotonicTime(0) && now.since(alone) >= timing.leader_missing) || now.since(heard) >= silence_max
    }

    /// A message from a leader has arrived.
    pub fn on_leader_message(&self, now: MonotonicTime) {
        self.leader_heard.store(now.0, Ordering::Release);
        self.leaderless_since.store(0, Ordering::Release);
        self.blocks_newer_region.store(false, Ordering::Release);
    }

    pub fn frozen(&self) -> Option<Frozen> {
        self.frozen.load().as_deref().copied()
    }

    pub fn absorbed(&self) -> Vec<u64> {
        self.absorbed.load().as_deref().cloned().unwrap_or_default()
    }

    pub fn set_absorbed(&self, absorbed: Vec<u64>) {
        self.absorbed.store((!absorbed.is_empty()).then(|| Arc::new(absorbed)));
    }
}

/// Receives the result of a transfer; an error contains the reason as text.
pub type TransferCallback = Box<dyn FnOnce(Result<(), String>) + Send + 'static>;

impl fmt::Debug for PeerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let view = self.0.view.load();
        write!(
            f,
            "r{} p{} t{}{}{}",
            self.0.region_id,
            self.0.peer.id,
            view.term,
            if view.leading { " leader" } else { "" },
            if self.is_hibernating() { " asleep" } else { "" }
        )
    }
}
