//! Placement's single region as a state machine of the host: [`PlacementState`] in memory, its rows in RocksDB, and a way to propose an
//! operation and get its result.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_common::peer_credential::CredentialTracker;
use braid_control::pb::PlacementCommand;
use braid_control::pb::placement_command::Op;
use braid_host::{
    ChangeRejected, DataEntry, DataRange, PeerChange, PeerHandle, ProposalOutcome, RegionMachine, StateMachine,
    restart_if_corrupt,
};
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::id::{RegionId, Term};
use braid_proto::pb::{MemberList, Peer, Region};
use braid_rows::{ColumnFamilyDescriptor, DB, IteratorMode, Options, WriteBatch};
use braid_world::world;
use parking_lot::{Mutex, RwLock};
use prost::Message;
use thiserror::Error;
use tokio::sync::{oneshot, watch};

use crate::state::rows::StateRow;
use crate::state::{PlacementApplyResult, PlacementState};

/// The single region of placement.
pub const REGION: RegionId = RegionId(1);
/// The column family for the state's rows.
pub const CF_PLACEMENT: &str = "placement";
/// Memory for rows that are not in files yet.
pub const MEMTABLE_BYTES: usize = 4 << 20;
/// How many operations can wait for their result at once.
const WAITING_MAX: usize = 4_096;

/// This member's role in its group, in the newest term that it has heard of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementRole {
    /// It leads, and has applied the first entry of the term.
    Leads(Term),
    /// It does not lead in this term. Contains the leader, if known.
    Follows(Term, Option<u64>),
}

impl PlacementRole {
    /// Whether `role` is about a later moment. Within a term a leader may become a follower, but not the other way round. So the order is
    /// correct even if two threads report at the same time.
    fn precedes(self, role: PlacementRole) -> bool {
        match (self, role) {
            (PlacementRole::Leads(known) | PlacementRole::Follows(known, _), PlacementRole::Leads(term)) => {
                term > known
            }
            (PlacementRole::Leads(known) | PlacementRole::Follows(known, _), PlacementRole::Follows(term, _)) => {
                term >= known
            }
        }
    }
}

/// Why an operation has no result.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// This member does not lead, or another one took over: the operation has certainly not happened.
    #[error("this placement member is not the leader")]
    NotLeader,
    /// The operation may have happened.
    #[error("the leader changed during the operation; it may have taken effect")]
    Unknown,
    /// Too many operations are waiting.
    #[error("too many operations are waiting for the placement log")]
    Overloaded,
}

/// Called once with the result of an operation: on the apply thread, or on the proposer's thread if it was rejected at once.
pub type CommitCallback = Box<dyn FnOnce(Result<PlacementApplyResult, ProposeError>) + Send>;

/// Called for each change of role, in order, before the change is visible elsewhere. Must not block.
pub type RoleObserver = Box<dyn Fn(PlacementRole) + Send + Sync>;

/// The replicated state as applied by this member, and the way to change it.
pub struct PlacementReplica {
    member: u64,
    /// Distinguishes the proposals of this process from those before a restart.
    life: u64,
    number: AtomicU64,
    /// Copied when it changes while it is being read, so that no reader delays apply, or the sequencer behind it.
    state: RwLock<Arc<PlacementState>>,
    waiting: Mutex<HashMap<u64, CommitCallback>>,
    /// The peer that was opened last. If it is replaced, another one follows.
    handle: RwLock<Option<PeerHandle>>,
    role: watch::Sender<PlacementRole>,
    /// A copy of the member list in the state.
    member_list: watch::Sender<MemberList>,
    /// See [`Self::cluster_version`].
    cluster_version: watch::Sender<Option<(ClusterVersion, bool)>>,
    observer: OnceLock<RoleObserver>,
}

impl PlacementReplica {
    /// Nothing is applied yet; the host loads the state. `life` is a new random number at every start of the process.
    pub fn new(member: u64, life: u64) -> Arc<Self> {
        Arc::new(Self {
            member,
            life,
            number: AtomicU64::new(0),
            state: RwLock::default(),
            waiting: Mutex::default(),
            handle: RwLock::default(),
            role: watch::Sender::new(PlacementRole::Follows(Term::INVALID, None)),
            member_list: watch::Sender::default(),
            cluster_version: watch::Sender::default(),
            observer: OnceLock::new(),
        })
    }

    pub fn read<T>(&self, reader: impl FnOnce(&PlacementState) -> T) -> T {
        let state = Arc::clone(&self.state.read());
        reader(&state)
    }

    /// The group's raft peer. `None` before the host is open.
    pub fn handle(&self) -> Option<PeerHandle> {
        self.handle.read().clone()
    }

    pub fn role(&self) -> watch::Receiver<PlacementRole> {
        self.role.subscribe()
    }

    pub fn member_list(&self) -> watch::Receiver<MemberList> {
        self.member_list.subscribe()
    }

    fn publish_member_list(&self) {
        let member_list = self.read(|state| state.member_list().clone());
        self.member_list.send_if_modified(|known| {
            let is_news = *known != member_list;
            *known = member_list;
            is_news
        });
    }

    /// The cluster version in the rows that were written, and whether its rise has begun. `None` before the cluster's first entry.
    pub fn cluster_version(&self) -> watch::Receiver<Option<(ClusterVersion, bool)>> {
        self.cluster_version.subscribe()
    }

    fn publish_cluster_version(&self) {
        let version = self.read(|state| {
            state.cluster_id().is_valid().then(|| (state.cluster_version(), state.upgrade().is_finalizing))
        });
        self.cluster_version.send_if_modified(|known| std::mem::replace(known, version) != version);
    }

    /// Makes the process's peer port follow the state, before the proposer of an entry gets its result.
    fn publish_peer_access(&self) {
        if let Some(tracker) = CredentialTracker::of_process()
            && let Some(access) = self.read(|state| state.cluster_id().is_valid().then(|| state.peer_access()))
        {
            tracker.observe(access);
        }
    }

    /// Sets the function that is called for each change of role. Must be called once, before the host opens.
    pub fn set_observer(&self, observer: RoleObserver) {
        assert!(self.observer.set(observer).is_ok(), "the observer was set twice");
    }

    /// Commits and applies `op` in `term`, then calls `callback` with the result, possibly before this returns.
    pub fn propose_then(self: &Arc<Self>, term: Term, op: Op, callback: CommitCallback) {
        let Some(handle) = self.handle() else { return callback(Err(ProposeError::NotLeader)) };
        let number = self.number.fetch_add(1, Ordering::Relaxed) + 1;
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            drop(waiting);
            return callback(Err(ProposeError::Overloaded));
        }
        waiting.insert(number, callback);
        drop(waiting);
        let command = PlacementCommand { member: self.member, incarnation: self.life, number, op: Some(op) };
        let replica = Arc::clone(self);
        let done = Box::new(move |outcome| match outcome {
            // `apply` reports the result.
            ProposalOutcome::Applied => {}
            ProposalOutcome::Dropped => replica.tell(number, Err(ProposeError::NotLeader)),
            ProposalOutcome::Unknown => replica.tell(number, Err(ProposeError::Unknown)),
        });
        handle.propose(term, command.encode_to_vec().into(), done);
    }

    /// Commits and applies `op` in `term`. Waits as long as the group needs to decide: callers set their own time limit.
    pub async fn propose(self: &Arc<Self>, term: Term, op: Op) -> Result<PlacementApplyResult, ProposeError> {
        let (sender, receiver) = oneshot::channel();
        self.propose_then(term, op, Box::new(move |result| _ = sender.send(result)));
        receiver.await.unwrap_or(Err(ProposeError::Unknown))
    }

    fn tell(&self, number: u64, result: Result<PlacementApplyResult, ProposeError>) {
        let callback = self.waiting.lock().remove(&number);
        if let Some(callback) = callback {
            callback(result);
        }
    }

    fn take_role(&self, role: PlacementRole) {
        self.role.send_if_modified(|known| {
            let is_news = *known != role && known.precedes(role);
            if is_news {
                *known = role;
                if let Some(observer) = self.observer.get() {
                    observer(role);
                }
            }
            is_news
        });
    }

    fn load(&self, db: &DB) {
        let cf = db.cf_handle(CF_PLACEMENT).expect("the column family is opened with the database");
        let rows = db.iterator_cf(cf, IteratorMode::Start).map(|row| {
            row.unwrap_or_else(|error| panic!("the placement data in {} cannot be read: {error}", db.path().display()))
        });
        let loaded = PlacementState::load(rows).map(Arc::new);
        *self.state.write() = loaded
            .unwrap_or_else(|error| panic!("the placement data in {} cannot be used: {error}", db.path().display()));
        self.publish_member_list();
        self.publish_peer_access();
        self.publish_cluster_version();
    }
}

/// The state machine that the host runs.
pub struct PlacementStateMachine(pub Arc<PlacementReplica>);

impl StateMachine for PlacementStateMachine {
    fn column_families(&self) -> Vec<ColumnFamilyDescriptor> {
        let mut options = Options::default();
        // All rows of a large cluster take a few MiB. The default would keep 64 MiB of them in memory.
        options.set_write_buffer_size(MEMTABLE_BYTES);
        vec![ColumnFamilyDescriptor::new(CF_PLACEMENT, options)]
    }

    /// Reads all rows. The host replaces a directory whose data cannot be read, and that has to be known before the rows are loaded.
    fn opened(&self, db: &Arc<DB>) -> Result<(), String> {
        let cf = db.cf_handle(CF_PLACEMENT).expect("the column family is opened with the database");
        let read = db.iterator_cf(cf, IteratorMode::Start).try_for_each(|row| row.map(drop));
        read.map_err(|error| format!("the placement rows cannot be read: {error}"))
    }

    fn open_region(&self, db: Arc<DB>, peer: PeerHandle) -> Arc<dyn RegionMachine> {
        self.0.load(&db);
        *self.0.handle.write() = Some(peer);
        Arc::new(PlacementRegionMachine { replica: Arc::clone(&self.0), db })
    }

    fn data_ranges(&self, _: &Region) -> Vec<DataRange> {
        vec![DataRange { cf: CF_PLACEMENT, start: Vec::new(), end: Vec::new() }]
    }
}

struct PlacementRegionMachine {
    replica: Arc<PlacementReplica>,
    db: Arc<DB>,
}

impl RegionMachine for PlacementRegionMachine {
    fn apply(&self, entries: &[DataEntry], mut batch: WriteBatch) {
        let cf = self.db.cf_handle(CF_PLACEMENT).expect("the column family is opened with the database");
        let mut results = Vec::with_capacity(entries.len());
        let mut has_member_list = false;
        {
            let mut guard = self.replica.state.write();
            let state = Arc::make_mut(&mut guard);
            for entry in entries {
                let command = decode(entry);
                let Some(op) = command.op else {
                    panic!(
                        "placement index {}: operation unknown to this version; start the newer version",
                        entry.index
                    )
                };
                let (applied, rows) = state.apply(op);
                has_member_list |= rows.contains(&StateRow::MemberList);
                for row in rows {
                    put(&mut batch, cf, row, state);
                }
                if (command.member, command.incarnation) == (self.replica.member, self.replica.life) {
                    results.push((command.number, applied));
                }
            }
        }
        if let Err(error) = self.db.write(batch) {
            restart_if_corrupt(self.db.path(), error.as_ref());
            panic!("the placement data in {} cannot be written: {error}", self.db.path().display());
        }
        if has_member_list {
            self.replica.publish_member_list();
        }
        self.replica.publish_peer_access();
        self.replica.publish_cluster_version();
        for (number, applied) in results {
            self.replica.tell(number, Ok(applied));
        }
    }

    fn on_leader(&self, term: Term) {
        // Nothing is proposed without the role, so this entry is the leader's first. If it is dropped, `upgrade::run` repeats it.
        if let Some(rise) = self.replica.read(PlacementState::overdue_rise) {
            tracing::info!(version = %ClusterVersion::PREVIOUS, "raising the cluster version, because a release was skipped");
            self.replica.propose_then(term, rise, Box::new(drop));
        }
        self.replica.take_role(PlacementRole::Leads(term));
    }

    fn on_follower(&self, term: Term, leader: Option<Peer>) {
        self.replica.take_role(PlacementRole::Follows(term, leader.map(|peer| peer.store_id)));
    }

    fn on_region(&self, _: &Region) {}

    fn approximate_size(&self) -> (u64, u64) {
        (0, 0)
    }
}

/// Changes the group, and waits for the outcome.
pub async fn propose_change(
    handle: &PeerHandle,
    term: Term,
    group: &Region,
    change: PeerChange,
) -> Result<(), ChangeRejected> {
    let (sender, receiver) = oneshot::channel();
    handle.propose_change(term, group.region_epoch(), change, Box::new(move |ended| _ = sender.send(ended)));
    receiver.await.unwrap_or(Err(ChangeRejected::Unknown))
}

/// Distinguishes this start of the process from all others.
pub fn random_run_id() -> u64 {
    world::random_u64().max(1)
}

fn decode(entry: &DataEntry) -> PlacementCommand {
    PlacementCommand::decode(entry.data.clone())
        .unwrap_or_else(|error| panic!("placement index {}: a committed entry cannot be decoded: {error}", entry.index))
}

fn put(batch: &mut WriteBatch, cf: braid_rows::CfHandle<'_>, row: StateRow, state: &PlacementState) {
    match state.has(&row) {
        true => batch.put_cf(cf, row.key(), state.value(&row)),
        false => batch.delete_cf(cf, row.key()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_taken_by_term_whichever_thread_is_faster() {
        let replica = PlacementReplica::new(1, 1);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        replica.set_observer(Box::new(move |role| log.lock().push(role)));
        let (leads, follows) =
            (|term| PlacementRole::Leads(Term(term)), |term| PlacementRole::Follows(Term(term), Some(2)));
        for role in [follows(4), leads(5), leads(5), follows(5), leads(5), follows(4), follows(7), leads(6), leads(8)] {
            replica.take_role(role);
        }
        assert_eq!(*seen.lock(), [follows(4), leads(5), follows(5), follows(7), leads(8)]);
        assert_eq!(*replica.role().borrow(), leads(8));
    }
}
