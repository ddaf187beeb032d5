//! Placement's replicated state as a value: what all members agree on, entry by entry.
//!
//! `apply` is the whole state machine. It is deterministic, without clock or I/O. It returns the result for the proposer, and the rows that
//! have changed, so that the shell writes only those.
//!
//! The state contains:
//!
//! - the cluster's identity and version, the regions it started with, and the counter for ids;
//! - its stores with the administrators' settings for them, the settings of schedulers, the planner's notes, quotas and request limits;
//! - holds on history, the checkpoint of a restore, and what has closed the cluster;
//! - the sequencer's window, and the marks that each of its answers contains;
//! - the proxies in the clients' member list, and the members of placement's group, once they have changed;
//! - users and roles, and the credential of peer ports;
//! - what was given up after regions had lost their quorum for good.
//!
//! It does not contain where regions are now, which their own raft groups know and report, nor which processes are alive. Both are in the
//! leader's memory.
//!
//! Releases up to 0.6 store several of these parts in other forms. Only `old_forms` reads them.

use std::collections::{BTreeMap, BTreeSet};

use braid_auth::AuthStore;
use braid_common::generation::Generation;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    ChangeNotes, CloseWindow, FirstRegions, FoundCluster, HistoryHold, MetadataContent, OpenWindow, PendingUpgrade,
    Recovery, RestoreState, SetQuotas, SetScheduling, UserChange,
};
use braid_planner::handover_notes::HandoverNote;
use braid_proto::cluster_version::{ClusterVersion, Gate};
use braid_proto::error::EtcdStatus;
use braid_proto::id::{ClusterId, Revision, SequencerEpoch, StoreId};
use braid_proto::pb::{ClosedBy, MemberList, ProxyMember, Region};
use bytes::Bytes;

use crate::sequencer::{LastResponse, RevisionMarks, WindowRecord};

pub mod backup_state;
mod credential;
mod member_list;
pub(crate) mod old_forms;
mod proxies;
mod recovery;
pub mod rows;
pub mod state_machine;
mod stores;
#[cfg(test)]
mod tests;
mod upgrade;

pub use proxies::PROXIES_KEPT_MAX;
use rows::StateRow;
pub use stores::{DrainRecord, StoreRecord};
pub(crate) use upgrade::rising_if;

/// The newest format of the rows ([`rows`]). A member that finds a newer one does not start.
pub const FORMAT: u32 = 3;
/// How many ids one entry may allocate: enough for the first regions of a large cluster, with all their peers.
pub const IDS_MAX: u64 = 1_000_000;

/// The administrators' settings for schedulers. This module does not interpret the names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchedulingRecord {
    /// The names of paused schedulers.
    pub paused: BTreeSet<String>,
    /// Settings that differ from their defaults.
    pub settings: BTreeMap<String, String>,
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementApplyResult {
    /// Done, without a further result.
    Done,
    /// The store has this id.
    Store(StoreId),
    /// The ids from this one on belong to the proposer.
    Ids(u64),
    /// Nothing changed: this revision, or a higher one, was already compacted.
    CompactedBefore,
    /// The new version of users and roles, or the error with which etcd rejects such a change.
    Users(Result<u64, EtcdStatus>),
    /// It changed nothing, for this reason.
    Refused(String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct PlacementState {
    cluster_id: ClusterId,
    version: ClusterVersion,
    upgrade: PendingUpgrade,
    /// The lowest id that was never allocated. Only grows.
    next_id: u64,
    stores: BTreeMap<StoreId, StoreRecord>,
    first_regions: BTreeMap<u64, Region>,
    regions_started: bool,
    window: WindowRecord,
    marks: RevisionMarks,
    /// The compacted revision before the last compaction; -1: there was none. `None`: nothing was compacted yet, or a build before 0.1.0
    /// did it.
    compacted_before: Option<i64>,
    /// Leases that were granted below this revision have ended with a loss of writes (rule L7). Never decreases.
    leases_ended_below: i64,
    scheduling: SchedulingRecord,
    notes: BTreeSet<HandoverNote>,
    /// The limit of each prefix, in bytes.
    quotas: BTreeMap<Bytes, u64>,
    /// The names of those quotas that have one.
    quota_names: BTreeMap<Bytes, String>,
    /// The most requests in progress of each limited user.
    request_limits: BTreeMap<String, u32>,
    holds: Vec<HistoryHold>,
    restore: RestoreState,
    /// The content of the checkpoint's `metadata`. Invariant: it is set only if the checkpoint has `metadata`.
    standby_metadata: Option<MetadataContent>,
    /// The names in which `holds` and `restore` are stored at cluster version 0.6 ([`old_forms`]); empty afterwards.
    old_backup_names: BTreeSet<String>,
    /// Whether the rows have the typed forms. If not, the next entry converts them.
    has_typed_rows: bool,
    closed_by: ClosedBy,
    proxies: BTreeMap<u64, ProxyMember>,
    users: AuthStore,
    /// The credential that peer ports require; empty: none.
    credential: String,
    member_list: MemberList,
    recovery: Recovery,
}

impl Default for PlacementState {
    fn default() -> Self {
        Self {
            cluster_id: ClusterId::INVALID,
            version: ClusterVersion::INITIAL,
            upgrade: PendingUpgrade::default(),
            next_id: 1,
            stores: BTreeMap::new(),
            first_regions: BTreeMap::new(),
            regions_started: false,
            window: WindowRecord::default(),
            marks: RevisionMarks::default(),
            compacted_before: None,
            leases_ended_below: 0,
            scheduling: SchedulingRecord::default(),
            notes: BTreeSet::new(),
            quotas: BTreeMap::new(),
            quota_names: BTreeMap::new(),
            request_limits: BTreeMap::new(),
            holds: Vec::new(),
            restore: RestoreState::default(),
            standby_metadata: None,
            old_backup_names: BTreeSet::new(),
            has_typed_rows: false,
            closed_by: ClosedBy::default(),
            proxies: BTreeMap::new(),
            users: AuthStore::default(),
            credential: String::new(),
            member_list: MemberList::default(),
            recovery: Recovery::default(),
        }
    }
}

impl PlacementState {
    /// The cluster's id; invalid before its first entry.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// The lowest id that was never allocated.
    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    pub fn scheduling(&self) -> &SchedulingRecord {
        &self.scheduling
    }

    /// What the planners of earlier leaders have left to the next one.
    pub fn notes(&self) -> &BTreeSet<HandoverNote> {
        &self.notes
    }

    /// The limit of each prefix that has a quota, in bytes.
    pub fn quotas(&self) -> &BTreeMap<Bytes, u64> {
        &self.quotas
    }

    /// The names of those quotas that have one, by prefix.
    pub fn quota_names(&self) -> &BTreeMap<Bytes, String> {
        &self.quota_names
    }

    /// The most requests that each limited user may have in progress at a proxy.
    pub fn request_limits(&self) -> &BTreeMap<String, u32> {
        &self.request_limits
    }

    /// The holds on history. Some may have expired (`crate::state::backup_state`).
    pub fn holds(&self) -> &[HistoryHold] {
        &self.holds
    }

    pub fn restore(&self) -> &RestoreState {
        &self.restore
    }

    /// The leases, users and settings that a standby has stored for its promotion.
    pub fn standby_metadata(&self) -> Option<&MetadataContent> {
        self.standby_metadata.as_ref()
    }

    /// Every store that ever joined, by id.
    pub fn stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores.values()
    }

    /// Those of them that are not removed.
    pub fn present_stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores().filter(|record| record.removed.is_none())
    }

    /// Those of them that a recovery has given up.
    pub fn given_up(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores().filter(|record| self.is_given_up(StoreId(record.store.id)))
    }

    pub fn store(&self, id: StoreId) -> Option<&StoreRecord> {
        self.stores.get(&id)
    }

    /// The regions that the cluster started with, by id; none before that.
    pub fn first_regions(&self) -> impl ExactSizeIterator<Item = &Region> {
        self.first_regions.values()
    }

    /// Whether each first region has had a leader.
    pub fn regions_started(&self) -> bool {
        self.regions_started
    }

    /// The committed record about numbering.
    pub fn window(&self) -> &WindowRecord {
        &self.window
    }

    pub fn generation(&self) -> Generation {
        Generation::of_epoch(self.window.epoch.0)
    }

    /// What every answer of the sequencer contains.
    pub fn marks(&self) -> RevisionMarks {
        let users = self.users();
        RevisionMarks {
            auth_version: users.version(),
            restricting_auth_version: users.restricting_version(),
            ..self.marks
        }
    }

    /// The compacted revision before the last compaction; -1: there was none. `None`: it is not known.
    pub fn compacted_before(&self) -> Option<i64> {
        self.compacted_before
    }

    /// Leases that were granted below this revision cannot be renewed. `None`: the cluster version does not allow that yet.
    pub fn leases_ended_below(&self) -> Option<i64> {
        self.version.allows(Gate::Since0_8).then_some(self.leases_ended_below)
    }

    pub fn users(&self) -> &AuthStore {
        &self.users
    }

    /// Applies one entry. Returns the result and the rows whose value has changed.
    ///
    /// # Panics
    /// The entry cannot be decoded. To skip it would lose state, and make this member diverge.
    pub fn apply(&mut self, op: Op) -> (PlacementApplyResult, Vec<StateRow>) {
        let ops = old_forms::read::entry(self, op)
            .unwrap_or_else(|error| panic!("a committed entry of the placement log cannot be decoded: {error}"));
        let (mut result, mut rows) = (PlacementApplyResult::Done, Vec::new());
        // If an entry stands for several operations, none of them has a result of its own.
        for op in ops {
            let (applied, changed) = self.apply_typed(op);
            result = applied;
            rows.extend(changed);
        }
        rows.extend(self.update_credential());
        if !std::mem::replace(&mut self.has_typed_rows, true) {
            // CRASH: these rows are written in one batch with the applied index. Safe: a member has all old rows and applies the entry
            // again, or has all new ones.
            rows.extend(self.converted_rows());
        }
        (result, rows)
    }

    fn apply_typed(&mut self, op: Op) -> (PlacementApplyResult, Vec<StateRow>) {
        match op {
            Op::FoundCluster(found) => self.init_cluster(found),
            Op::AdmitStore(admit) => self.admit_store(&admit),
            Op::AllocateIds(allocate) => self.allocate_ids(allocate.count),
            Op::FirstRegions(first) => self.begin_with(first),
            Op::RegionsStarted(_) => {
                self.regions_started = true;
                (PlacementApplyResult::Done, vec![StateRow::Cluster])
            }
            Op::OpenWindow(open) => self.open_window(open),
            Op::CloseWindow(close) => self.close_window(&close),
            Op::Compact(compact) => self.compact(Revision(compact.revision)),
            Op::SetStore(set) => self.set_store(set),
            Op::RemoveStore(remove) => self.remove_store(remove),
            Op::HoldPeers(hold) => self.hold_peers(StoreId(hold.store_id)),
            Op::SetScheduling(set) => self.set_scheduling(set),
            Op::ChangeUsers(change) => self.change_users(change),
            Op::OldSetMembers(_) => unreachable!("`old_forms::read` translates this operation"),
            Op::Recover(recovery) => self.recover(recovery),
            Op::ReadmitStore(admit) => self.readmit_store(&admit),
            Op::RaiseVersion(version) => self.raise_version(ClusterVersion::from_wire(version)),
            Op::SetUpgrade(upgrade) => {
                self.upgrade = upgrade;
                (PlacementApplyResult::Done, vec![StateRow::Upgrade])
            }
            Op::SetMembers(member_list) => self.set_member_list(member_list),
            Op::SetClosedBy(closed_by) => {
                self.closed_by = closed_by;
                (PlacementApplyResult::Done, vec![StateRow::ClosedBy])
            }
            Op::ListProxy(listed) => self.list_proxy(listed),
            Op::SetQuotas(set) => self.set_quotas(set),
            Op::SetHolds(set) => {
                self.holds = set.holds;
                (PlacementApplyResult::Done, vec![StateRow::Holds])
            }
            Op::SetRestore(restore) => {
                let has_metadata = restore.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.metadata.is_some());
                self.restore = restore;
                let mut rows = vec![StateRow::Restore];
                rows.extend(self.standby_metadata.take_if(|_| !has_metadata).map(|_| StateRow::StandbyMetadata));
                (PlacementApplyResult::Done, rows)
            }
            Op::SetStandbyMetadata(set) => {
                (self.restore, self.standby_metadata) = (set.restore.unwrap_or_default(), set.content);
                (PlacementApplyResult::Done, vec![StateRow::Restore, StateRow::StandbyMetadata])
            }
            Op::ChangeNotes(change) => self.change_notes(change),
            Op::EndLeasesBelow(revision) => {
                self.leases_ended_below = self.leases_ended_below.max(revision);
                (PlacementApplyResult::Done, vec![StateRow::Marks])
            }
        }
    }

    fn init_cluster(&mut self, found: FoundCluster) -> (PlacementApplyResult, Vec<StateRow>) {
        if self.cluster_id.is_valid() {
            return rejected(format!("already bootstrapped as cluster {}", self.cluster_id));
        }
        self.cluster_id = ClusterId(found.cluster_id);
        self.scheduling.paused = found.paused.into_iter().collect();
        let mut rows = vec![StateRow::Cluster, StateRow::Scheduling];
        rows.extend(self.raise_version(ClusterVersion::from_wire(found.version)).1);
        (PlacementApplyResult::Done, rows)
    }

    fn set_scheduling(&mut self, set: SetScheduling) -> (PlacementApplyResult, Vec<StateRow>) {
        let kept = &mut self.scheduling;
        kept.paused.extend(set.pause);
        set.resume.iter().for_each(|name| _ = kept.paused.remove(name));
        kept.settings.extend(set.settings);
        kept.settings.retain(|_, value| !value.is_empty());
        (PlacementApplyResult::Done, vec![StateRow::Scheduling])
    }

    fn set_quotas(&mut self, set: SetQuotas) -> (PlacementApplyResult, Vec<StateRow>) {
        let mut rows = Vec::new();
        for quota in set.quotas {
            // A copy, because the prefix would keep the whole entry in memory.
            let prefix = Bytes::copy_from_slice(&quota.prefix);
            match quota.limit_bytes {
                Some(limit) => _ = self.quotas.insert(prefix.clone(), limit),
                None => _ = self.quotas.remove(&prefix),
            }
            match quota.name.is_empty() {
                true => _ = self.quota_names.remove(&prefix),
                false => _ = self.quota_names.insert(prefix.clone(), quota.name),
            }
            rows.push(StateRow::Quota(prefix));
        }
        for limit in set.request_limits {
            match limit.requests {
                0 => _ = self.request_limits.remove(&limit.user),
                requests => _ = self.request_limits.insert(limit.user.clone(), requests),
            }
            rows.push(StateRow::RequestLimit(limit.user));
        }
        (PlacementApplyResult::Done, rows)
    }

    fn change_notes(&mut self, change: ChangeNotes) -> (PlacementApplyResult, Vec<StateRow>) {
        let known = |note| {
            HandoverNote::from_stored(note)
                .expect("the placement log contains a note unknown to this version; start the newer version")
        };
        self.notes.extend(change.added.into_iter().map(known));
        change.removed.into_iter().for_each(|note| _ = self.notes.remove(&known(note)));
        (PlacementApplyResult::Done, vec![StateRow::Notes])
    }

    fn change_users(&mut self, change: UserChange) -> (PlacementApplyResult, Vec<StateRow>) {
        let Some(change) = change.change else {
            panic!("the placement log contains an auth change unknown to this version; start the newer version")
        };
        match self.users.apply(change) {
            Ok(rows) => {
                (PlacementApplyResult::Users(Ok(self.users.version())), rows.into_iter().map(StateRow::Users).collect())
            }
            Err(why) => (PlacementApplyResult::Users(Err(why)), Vec::new()),
        }
    }

    fn allocate_ids(&mut self, count: u64) -> (PlacementApplyResult, Vec<StateRow>) {
        if !(1..=IDS_MAX).contains(&count) {
            return rejected(format!("{count} ids requested at once; 1 to {IDS_MAX} are allowed"));
        }
        (PlacementApplyResult::Ids(self.take_ids(count)), vec![StateRow::Cluster])
    }

    fn take_ids(&mut self, count: u64) -> u64 {
        let first = self.next_id;
        self.next_id += count;
        first
    }

    fn begin_with(&mut self, first: FirstRegions) -> (PlacementApplyResult, Vec<StateRow>) {
        if !self.first_regions.is_empty() {
            return rejected("the cluster already has its initial regions".into());
        }
        let mut rows = Vec::new();
        for region in first.regions {
            for peer in &region.peers {
                if let Some(record) = self.stores.get_mut(&StoreId(peer.store_id)) {
                    record.held_peers = true;
                }
            }
            rows.push(StateRow::FirstRegion(region.id));
            self.first_regions.insert(region.id, region);
        }
        rows.extend(self.stores.keys().map(|id| StateRow::Store(*id)));
        (PlacementApplyResult::Done, rows)
    }

    fn open_window(&mut self, open: OpenWindow) -> (PlacementApplyResult, Vec<StateRow>) {
        let (epoch, end) = (SequencerEpoch(open.epoch), Revision(open.end));
        if self.window.open(epoch, end, Revision(open.given)) {
            return (PlacementApplyResult::Done, vec![StateRow::Window]);
        }
        rejected(format!("no window up to {end} for {epoch}: {} has one up to {}", self.window.epoch, self.window.end))
    }

    fn close_window(&mut self, close: &CloseWindow) -> (PlacementApplyResult, Vec<StateRow>) {
        let (epoch, last) = (SequencerEpoch(close.epoch), Revision(close.last));
        let answers = close.answers.iter().map(LastResponse::from).collect();
        if self.window.close(epoch, last, answers) {
            return (PlacementApplyResult::Done, vec![StateRow::Window]);
        }
        rejected(format!("{epoch} cannot end at {last}: {} has a window up to {}", self.window.epoch, self.window.end))
    }

    /// The boundary never decreases. The sequencer has already checked that it is not in the future.
    fn compact(&mut self, revision: Revision) -> (PlacementApplyResult, Vec<StateRow>) {
        if !self.marks.may_compact(revision) {
            return (PlacementApplyResult::CompactedBefore, Vec::new());
        }
        self.compacted_before = Some(self.marks.compacted.map_or(-1, |before| before.0));
        self.marks.compacted = Some(revision);
        (PlacementApplyResult::Done, vec![StateRow::Marks])
    }
}

fn rejected(why: String) -> (PlacementApplyResult, Vec<StateRow>) {
    (PlacementApplyResult::Refused(why), Vec::new())
}
