//! One member of a raft group: events go in, [`PeerEffects`] come out. It has no threads and no sockets, and from disk it only reads its log
//! through [`PeerStorage`]. The time is passed in as `now`, and randomness comes from the generator in [`PeerContext`].
//!
//! ```text
//!  in                                         out (PeerEffects)
//!  step(message), step_snapshot               messages        sent before the log write (leader) or after it (others)
//!  propose, command, tick                     log, sync       one write for all regions of the worker
//!  on_applied, on_installed, on_generated     committed       entries for the apply thread
//!  collect → (effects are carried out) → finish               installs, generate, snapshots
//! ```
//!
//! Nothing but `finish` may be called between `collect` and `finish`.
//!
//! Each part has its own state:
//!
//! | part               | contents                                                                                                 |
//! |--------------------|----------------------------------------------------------------------------------------------------------|
//! | `raw`              | raft's own state; its [`PeerStorage`] has the log, the last written state, and snapshots for other peers |
//! | `members`          | the peers of the region, other senders, and whether this peer still belongs to the region                |
//! | `leader_state`     | everything that a peer has only while it leads, for one term                                             |
//! | `transfer_leader`  | a handover and its requester; it outlasts the term, until another peer leads                             |
//! | `snapshot_install` | an incoming raft snapshot                                                                                |
//! | `guard`            | the leader for which this peer has promised not to elect another one                                     |
//! | `election`         | when the peer requests votes                                                                             |
//! | `tick`             | how long the peer has been awake, and quiet                                                              |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::id::{PeerId, StoreId};
use braid_proto::pb::{LeaderCause, RegionEpoch};
use braid_world::world;
use raft::{Config, RawNode, ReadOnlyOption, StateRole};

use crate::RegionMachine;
use crate::admin::conf_change::{conf_state, votes};
use crate::config::{HostTiming, RaftQueues};
use crate::error::fatal;
use crate::liveness::store_liveness::{MonotonicTime, SupportTable};
use crate::liveness::vote_guard::VoteGuard;
use crate::log::LogStore;
use crate::log::peer_storage::PeerStorage;
use crate::log::retention::LogRetention;
use crate::mailbox::ApplyEffects;
use crate::meta::{ApplyState, RaftState};
use crate::peer::proposals::ProposalQueue;
use crate::peer_handle::{PeerHandle, RoleView};
use crate::recovery::data_loss::fences::Fences;
use crate::recovery::data_loss::peer_records;
use crate::rng::Rng;
use crate::snapshot_stream::SnapshotSendContext;

mod catch_up;
mod command;
mod commit_notify;
mod conf_change;
mod demoted_leader;
mod disk_full;
mod election;
mod evict_leader;
mod hibernate;
mod leader_state;
mod logger;
mod members;
mod merge;
mod proposals;
mod propose;
mod ready;
mod reports;
mod role;
mod send;
mod snapshot;
mod snapshot_backoff;
mod step;
#[cfg(test)]
mod tests;
mod tick;
mod transfer_leader;
mod truncate_log;
mod unsafe_recovery;

use election::ElectionTimer;
use leader_state::RaftLeaderState;
pub(crate) use logger::raft_logger;
use members::PeerMembership;
pub(crate) use ready::{OutgoingSnapshot, PeerEffects};
use role::RaftRole;
use snapshot::SnapshotInstall;
use tick::TickState;
use transfer_leader::PendingLeaderTransfer;

/// What all peers of a host share.
pub(crate) struct PeerContext {
    pub host_id: u64,
    pub timing: HostTiming,
    pub log_retention: LogRetention,
    pub queues: RaftQueues,
    pub support: Arc<SupportTable>,
    /// Random numbers for election timeouts.
    pub rng: Rng,
    pub logger: slog::Logger,
    pub fences: Fences,
    pub snapshot_sends: Arc<SnapshotSendContext>,
    /// The directory of the database, beside which a loss of data is recorded.
    pub kv: std::path::PathBuf,
}

impl PeerContext {
    /// See [`Fences`].
    pub fn is_fenced(&self, handle: &PeerHandle) -> bool {
        !self.fences.regions.is_empty() && self.fences.is_fenced(&handle.region(), StoreId(self.host_id))
    }
}

/// For how many election timeouts a peer without region state does not answer entries. Its host will most likely soon hear of the region,
/// or apply the split that creates it. An answer would make the leader send a raft snapshot.
const UNINITIALISED_ELECTIONS: u32 = 3;
/// Bytes of entries that a leader has in its log and are not committed; beyond it raft rejects more.
pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;

pub(crate) struct RaftPeer {
    pub handle: PeerHandle,
    raw: RawNode<PeerStorage>,
    init_state: InitState,
    /// As last published.
    role: RaftRole,
    leader_state: Option<Box<RaftLeaderState>>,
    transfer: Option<Box<PendingLeaderTransfer>>,
    /// The last term for which this peer has campaigned because a leader told it to, and why that did.
    requested_campaign: (u64, LeaderCause),
    members: PeerMembership,
    guard: VoteGuard,
    election: ElectionTimer,
    clock: TickState,
    proposals: ProposalQueue,
    /// Bytes of entries that the apply thread has not confirmed yet; 0 if it has applied everything it was given.
    apply_bytes: usize,
    /// The highest index that this process has passed to the apply thread; 0: none.
    scheduled_index: u64,
    /// Whether the last pass has left committed entries in the log, because the apply thread is behind. The peer must not campaign then:
    /// raft would read all of them into memory at once, to look for changes of peers.
    has_apply_backlog: bool,
    snapshot_install: Option<SnapshotInstall>,
    /// Epoch of the region in the note that the log has about it.
    recorded_epoch: RegionEpoch,
    /// The commit index that the log has.
    logged_commit: u64,
}

/// What a peer has of its region.
enum InitState {
    /// Nothing. Until this time it does not tell a leader so.
    Uninitialised { silent_until: MonotonicTime },
    /// Everything, through this state machine.
    Initialised(Arc<dyn RegionMachine>),
}

impl RaftPeer {
    /// Creates a peer with region state. `raft_state` is what the log contains for it.
    pub fn new(
        env: &PeerContext,
        handle: PeerHandle,
        machine: Arc<dyn RegionMachine>,
        log: Arc<dyn LogStore>,
        raft_state: Option<RaftState>,
        apply: ApplyState,
        guard: VoteGuard,
    ) -> Self {
        let raft_state = initial_raft_state(handle.peer().id, raft_state, apply);
        Self::build(env, handle, InitState::Initialised(machine), log, raft_state, Some(apply), guard)
    }

    /// Creates a peer because of a message. It may vote and install a raft snapshot, but nothing else.
    pub fn uninitialised(
        env: &PeerContext,
        handle: PeerHandle,
        log: Arc<dyn LogStore>,
        raft_state: Option<RaftState>,
        guard: VoteGuard,
        now: MonotonicTime,
    ) -> Self {
        let raft_state = raft_state.unwrap_or(RaftState { peer_id: handle.peer().id, ..RaftState::default() });
        // A new learner has nothing to wait for, because its host only hears of it through these messages.
        let silent_elections = if handle.0.peer.learner { 0 } else { UNINITIALISED_ELECTIONS };
        // A host with a longer election timeout hears of a region as soon as others.
        let silent_until =
            now.plus(env.timing.election().min(braid_proto::election_timing::TIMEOUT) * silent_elections);
        Self::build(env, handle, InitState::Uninitialised { silent_until }, log, raft_state, None, guard)
    }

    fn build(
        env: &PeerContext,
        handle: PeerHandle,
        holds: InitState,
        log: Arc<dyn LogStore>,
        raft_state: RaftState,
        apply: Option<ApplyState>,
        guard: VoteGuard,
    ) -> Self {
        let region = handle.region();
        let peers = if apply.is_some() { region.peers.clone() } else { Vec::new() };
        let noted =
            peer_records::read(&*log, handle.id()).and_then(|note| note.region).unwrap_or_default().region_epoch();
        let storage = PeerStorage::new(handle.id(), log, conf_state(&peers), raft_state, apply);
        // A simulation may have so little room that raft rejects entries (rule O3).
        let uncommitted = world::limit(UNCOMMITTED_BYTES_MAX) as u64;
        let config = Config {
            id: handle.peer().id,
            election_tick: env.timing.election_ticks,
            heartbeat_tick: env.timing.heartbeat_ticks,
            applied: apply.map_or(0, |apply| apply.applied_index),
            max_size_per_msg: uncommitted.min(1 << 20),
            max_inflight_msgs: env.queues.appends_max,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            batch_append: true,
            // Followers learn it from the next entries, or through `notify_commit`.
            skip_bcast_commit: true,
            max_uncommitted_size: uncommitted,
            max_committed_size_per_ready: 4 << 20,
            ..Config::default()
        };
        let raw = match RawNode::new(&config, storage, &env.logger) {
            Ok(raw) => raw,
            Err(error) => fatal(format_args!("raft group {handle:?} cannot start: {error}")),
        };
        let role = RaftRole::of(&raw.raft);
        handle.0.view.store(Arc::new(RoleView { term: role.term, ..RoleView::default() }));
        Self {
            handle,
            raw,
            init_state: holds,
            role,
            leader_state: None,
            transfer: None,
            requested_campaign: (0, LeaderCause::Unknown),
            members: PeerMembership::new(peers, region.region_epoch().conf_ver),
            guard,
            election: ElectionTimer::new(env),
            clock: TickState::default(),
            proposals: ProposalQueue::default(),
            apply_bytes: 0,
            scheduled_index: 0,
            has_apply_backlog: false,
            snapshot_install: None,
            recorded_epoch: noted,
            logged_commit: raft_state.commit,
        }
    }

    pub fn region_id(&self) -> u64 {
        self.handle.id()
    }

    pub fn peer_id(&self) -> u64 {
        self.handle.0.peer.id
    }

    pub fn guard(&self) -> &VoteGuard {
        &self.guard
    }

    pub fn is_initialised(&self) -> bool {
        self.raw.store().is_initialised()
    }

    /// Whether raft has something to do that `collect` would return.
    pub fn is_busy(&self) -> bool {
        !self.members.is_destroying() && (self.raw.has_ready() || self.members.has_removal_notices())
    }

    fn machine(&self) -> Option<&dyn RegionMachine> {
        match &self.init_state {
            InitState::Uninitialised { .. } => None,
            InitState::Initialised(machine) => Some(&**machine),
        }
    }

    fn leads(&self, term: u64) -> bool {
        self.is_leader() && self.raw.raft.term == term
    }

    fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    fn applied(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    /// Whether the log has entries that are not on disk yet. The peer must not campaign then: a sole voter leads as soon as it has voted
    /// for itself, and raft panics if a new leader has unwritten entries.
    fn has_unwritten(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.persisted < log.last_index()
    }

    /// Whether this leader has applied the first entry of its own term.
    fn has_applied_own_term(&self) -> bool {
        self.handle.0.applied_term.load(Ordering::Acquire) == self.raw.raft.term
    }

    /// Whether this peer is the only voter. It may then campaign at once, because no other peer can have been promised anything.
    pub fn is_sole_voter(&self) -> bool {
        let region = self.handle.region();
        region.peers.iter().filter(|peer| votes(peer)).count() == 1
            && region.peer(PeerId(self.peer_id())).is_some_and(votes)
    }

    /// Whether this is the peer that campaigns at once when all peers of its region have just been created.
    pub fn campaigns_first(&self) -> bool {
        let region = self.handle.region();
        region.peers.iter().find(|peer| !peer.learner).is_some_and(|peer| peer.id == self.peer_id())
    }

    /// The apply thread has applied everything up to `index`.
    pub fn on_applied(
        &mut self,
        (index, bytes): (u64, usize),
        effect: &ApplyEffects,
        now: MonotonicTime,
        env: &PeerContext,
    ) {
        let ApplyEffects { truncated, reshaped, ref changes } = *effect;
        self.apply_bytes -= bytes;
        // If raft has accepted a snapshot meanwhile, it already uses the snapshot's configuration, which is newer than these changes.
        if !changes.is_empty() && self.raw.snap().is_none() {
            self.apply_conf_changes(changes, now, env);
        }
        if index > self.applied() {
            self.raw.advance_apply_to(index);
        }
        if let Some((index, term)) = truncated {
            self.raw.mut_store().truncate(index, term);
        }
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.reads.applied(index);
            if reshaped && leader_state.end_range_change(index) {
                self.publish_quorum();
            }
        }
        let followers = self.raw.raft.prs().iter().filter(|_| self.is_leader());
        let everywhere = followers.map(|(_, progress)| progress.matched).fold(index, u64::min);
        self.raw.mut_store().uncache(everywhere);
        self.raw.mut_store().trim_cache(index, false);
        self.leave_joint(env);
    }

    /// The process stops, or the peer is replaced or destroyed: ends everything that waits for it.
    pub fn abandon(&mut self) {
        let view = RoleView { term: self.raw.raft.term, ..RoleView::default() };
        self.handle.0.view.store(Arc::new(view));
        self.end_leadership();
        self.proposals.abandon();
        if let Some(transfer) = self.transfer.take() {
            (transfer.done)(Err("this peer is being stopped or removed".to_owned()));
        }
    }
}

/// The raft state with which an initialised peer starts, given what its log contains.
fn initial_raft_state(peer_id: u64, stored: Option<RaftState>, apply: ApplyState) -> RaftState {
    let fresh = RaftState { peer_id, term: apply.applied_term, vote: 0, commit: apply.applied_index };
    match stored {
        Some(stored) if stored.peer_id == peer_id && stored.term >= fresh.term => {
            RaftState { commit: stored.commit.max(fresh.commit), ..stored }
        }
        _ => fresh,
    }
}
