//! One member of a raft group: events go in, [`Effects`] come out. It has no threads and no sockets, and from disk it only reads its log
//! through [`PeerStorage`]. The time is passed in as `now`, and randomness comes from the dice in [`Env`].
//!
//! ```text
//!  in                                         out (Effects)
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
//! | part       | contents                                                                                                   |
//! |------------|------------------------------------------------------------------------------------------------------------|
//! | `raw`      | raft's own state; its [`PeerStorage`] has the log, the last written state, and snapshots for other peers   |
//! | `members`  | the peers of the region, other senders, and whether this peer still belongs to the region                  |
//! | `reign`    | everything that a peer has only while it leads, for one term                                               |
//! | `transfer` | a handover and its requester; it outlasts the term, until another peer leads                               |
//! | `arrival`  | an incoming raft snapshot                                                                                  |
//! | `guard`    | the leader for which this peer has promised not to elect another one                                       |
//! | `election` | when the peer requests votes                                                                               |
//! | `clock`    | how long the peer has been awake, and quiet                                                                |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::id::{PeerId, StoreId};
use braid_proto::pb::{LeaderCause, RegionEpoch};
use braid_world::world;
use raft::{Config, RawNode, ReadOnlyOption, StateRole};

use crate::RegionMachine;
use crate::change::{conf_state, votes};
use crate::config::{RaftQueues, Timing};
use crate::data_loss::fences::Fences;
use crate::data_loss::notes;
use crate::dice::Dice;
use crate::error::fatal;
use crate::gc::Keep;
use crate::guard::VoteGuard;
use crate::handle::{PeerHandle, View};
use crate::log::LogStore;
use crate::mail::Applied;
use crate::meta::{ApplyState, RaftState};
use crate::proposals::Proposals;
use crate::storage::PeerStorage;
use crate::stream::Outflow;
use crate::support::{MonotonicTime, SupportTable};

mod attempts;
mod catch_up;
mod change;
mod clock;
mod command;
mod election;
mod force;
mod logger;
mod members;
mod merge;
mod post;
mod propose;
mod ready;
mod reign;
mod renounce;
mod reports;
mod role;
mod shortage;
mod sleep;
mod snapshot;
mod step;
mod tell;
#[cfg(test)]
mod tests;
mod transfer;
mod truncate;
mod unfit;

use clock::Clock;
use election::Election;
pub(crate) use logger::raft_logger;
use members::Members;
pub(crate) use ready::{Effects, OutgoingSnapshot};
use reign::Reign;
use role::Role;
use snapshot::Arrival;
use transfer::Transfer;

/// What all peers of a host share.
pub(crate) struct Env {
    pub host_id: u64,
    pub timing: Timing,
    pub keep: Keep,
    pub queues: RaftQueues,
    pub support: Arc<SupportTable>,
    /// Random numbers for election timeouts.
    pub dice: Dice,
    pub logger: slog::Logger,
    pub fences: Fences,
    pub outflow: Arc<Outflow>,
    /// The folder of the database, beside which a loss of data is recorded.
    pub kv: std::path::PathBuf,
}

impl Env {
    /// See [`Fences`].
    pub fn is_fenced(&self, handle: &PeerHandle) -> bool {
        !self.fences.regions.is_empty() && self.fences.holds(&handle.region(), StoreId(self.host_id))
    }
}

/// For how many election timeouts a peer without region state does not answer entries. Its host will most likely soon hear of the region,
/// or apply the split that creates it. An answer would make the leader send a raft snapshot.
const BLANK_ELECTIONS: u32 = 3;
/// Bytes of entries that a leader has in its log and are not committed; beyond it raft refuses more.
pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;

pub(crate) struct Peer {
    pub handle: PeerHandle,
    raw: RawNode<PeerStorage>,
    holds: Holds,
    /// As last published.
    role: Role,
    reign: Option<Box<Reign>>,
    transfer: Option<Box<Transfer>>,
    /// The last term for which this peer has campaigned because a leader told it to, and why that did.
    summoned: (u64, LeaderCause),
    members: Members,
    guard: VoteGuard,
    election: Election,
    clock: Clock,
    proposals: Proposals,
    /// Bytes of entries that the apply thread has not confirmed yet; 0 if it has applied everything it was given.
    apply_bytes: usize,
    arrival: Option<Arrival>,
    /// Epoch of the region in the note that the log has about it.
    noted: RegionEpoch,
    /// The commit index that the log has.
    logged_commit: u64,
}

/// What a peer has of its region.
enum Holds {
    /// Nothing. Until this time it does not tell a leader so.
    Nothing { silent_until: MonotonicTime },
    /// Everything, through this state machine.
    Region(Arc<dyn RegionMachine>),
}

impl Peer {
    /// Creates a peer with region state. `raft_state` is what the log contains for it.
    pub fn new(
        env: &Env,
        handle: PeerHandle,
        machine: Arc<dyn RegionMachine>,
        log: Arc<dyn LogStore>,
        raft_state: Option<RaftState>,
        apply: ApplyState,
        guard: VoteGuard,
    ) -> Self {
        let raft_state = initial_raft_state(handle.peer().id, raft_state, apply);
        Self::build(env, handle, Holds::Region(machine), log, raft_state, Some(apply), guard)
    }

    /// Creates a peer because of a message. It may vote and install a raft snapshot, but nothing else.
    pub fn uninitialised(
        env: &Env,
        handle: PeerHandle,
        log: Arc<dyn LogStore>,
        raft_state: Option<RaftState>,
        guard: VoteGuard,
        now: MonotonicTime,
    ) -> Self {
        let raft_state = raft_state.unwrap_or(RaftState { peer_id: handle.peer().id, ..RaftState::default() });
        // A new learner has nothing to wait for, because its host only hears of it through these messages.
        let silent_elections = if handle.0.peer.learner { 0 } else { BLANK_ELECTIONS };
        // A host with a longer election timeout hears of a region as soon as others.
        let silent_until = now.plus(env.timing.election().min(env.timing.quiet()) * silent_elections);
        Self::build(env, handle, Holds::Nothing { silent_until }, log, raft_state, None, guard)
    }

    fn build(
        env: &Env,
        handle: PeerHandle,
        holds: Holds,
        log: Arc<dyn LogStore>,
        raft_state: RaftState,
        apply: Option<ApplyState>,
        guard: VoteGuard,
    ) -> Self {
        let region = handle.region();
        let peers = if apply.is_some() { region.peers.clone() } else { Vec::new() };
        let noted = notes::read(&*log, handle.id()).and_then(|note| note.region).unwrap_or_default().region_epoch();
        let storage = PeerStorage::new(handle.id(), log, conf_state(&peers), raft_state, apply);
        // A simulation may have so little room that raft refuses entries (rule O3).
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
            // Followers learn it from the next entries, or through `tell`.
            skip_bcast_commit: true,
            max_uncommitted_size: uncommitted,
            max_committed_size_per_ready: 4 << 20,
            ..Config::default()
        };
        let raw = match RawNode::new(&config, storage, &env.logger) {
            Ok(raw) => raw,
            Err(error) => fatal(format_args!("raft group {handle:?} cannot start: {error}")),
        };
        let role = Role::of(&raw.raft);
        handle.0.view.store(Arc::new(View { term: role.term, ..View::default() }));
        Self {
            handle,
            raw,
            holds,
            role,
            reign: None,
            transfer: None,
            summoned: (0, LeaderCause::Unknown),
            members: Members::new(peers, region.region_epoch().conf_ver),
            guard,
            election: Election::new(env),
            clock: Clock::default(),
            proposals: Proposals::default(),
            apply_bytes: 0,
            arrival: None,
            noted,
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
        !self.members.is_condemned() && (self.raw.has_ready() || self.members.has_dismissals())
    }

    fn machine(&self) -> Option<&dyn RegionMachine> {
        match &self.holds {
            Holds::Nothing { .. } => None,
            Holds::Region(machine) => Some(&**machine),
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
    fn settled(&self) -> bool {
        self.handle.0.applied_term.load(Ordering::Acquire) == self.raw.raft.term
    }

    /// Whether this peer is the only voter. It may then campaign at once, because no other peer can have been promised anything.
    pub fn is_sole_voter(&self) -> bool {
        let region = self.handle.region();
        region.peers.iter().filter(|peer| votes(peer)).count() == 1
            && region.peer(PeerId(self.peer_id())).is_some_and(votes)
    }

    /// Whether this is the peer that campaigns at once when all peers of its region have just been created.
    pub fn goes_first(&self) -> bool {
        let region = self.handle.region();
        region.peers.iter().find(|peer| !peer.learner).is_some_and(|peer| peer.id == self.peer_id())
    }

    /// The apply thread has applied everything up to `index`.
    pub fn on_applied(&mut self, (index, bytes): (u64, usize), effect: &Applied, now: MonotonicTime, env: &Env) {
        let Applied { truncated, reshaped, ref changes } = *effect;
        self.apply_bytes -= bytes;
        // If raft has accepted a snapshot meanwhile, it already uses the snapshot's configuration, which is newer than these changes.
        if !changes.is_empty() && self.raw.snap().is_none() {
            self.take_over(changes, now, env);
        }
        if index > self.applied() {
            self.raw.advance_apply_to(index);
        }
        if let Some((index, term)) = truncated {
            self.raw.mut_store().truncate(index, term);
        }
        if let Some(reign) = &mut self.reign {
            reign.reads.applied(index);
            if reshaped && reign.reshaped(index) {
                self.publish_lease();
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
        let view = View { term: self.raw.raft.term, ..View::default() };
        self.handle.0.view.store(Arc::new(view));
        self.resign();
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
