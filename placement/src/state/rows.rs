//! How [`PlacementState`] is stored in RocksDB: one row for each thing that changes on its own, in the column family `placement`.
//!
//! | Key                      | Value              | Contents                                       |
//! |--------------------------|--------------------|------------------------------------------------|
//! | `c`                      | `StoredCluster`    | format, ids, progress                          |
//! | `v`                      | `StoredVersion`    | the cluster version                            |
//! | `g`                      | `PendingUpgrade`   | what the next rise of the version depends on   |
//! | `r`, region id, 8 bytes  | `Region`           | a region that the cluster started with         |
//! | `p`                      | `StoredScheduling` | paused schedulers, changed settings            |
//! | `n`                      | `StoredNotes`      | the planner's notes for the next leader        |
//! | `q`, prefix              | `QuotaLimit`       | a quota                                        |
//! | `t`, user                | `RequestLimit`     | a user's request limit, from version 0.8 on    |
//! | `s`, store id, 8 bytes   | `StoredStore`      | a store                                        |
//! | `y`, member id, 8 bytes  | `ProxyMember`      | a proxy in the clients' member list            |
//! | `w`                      | `StoredWindow`     | the sequencer's window                         |
//! | `x`                      | `StoredMarks`      | compacted revision, which leases have ended    |
//! | `h`                      | `HistoryHolds`     | holds on history                               |
//! | `k`                      | `RestoreState`     | a restore's checkpoint, a standby's state      |
//! | `j`                      | `MetadataContent`  | a standby's leases, users and settings         |
//! | `f`                      | `ClosedBy`         | a restore or migration that fills the cluster  |
//! | `m`                      | `MemberList`       | members after changes, alarms raised by hand   |
//! | `l`                      | `Recovery`         | stores given up after regions lost quorum      |
//! | `e`                      | `StoredCredential` | the credential of peer ports                   |
//! | `a`, `o`, `u`            | see `braid_auth`   | roles and users                                |
//!
//! Ids are big-endian. Only `j` and rows of quotas, limits, proxies, roles and users are ever deleted. New keys sort after `c`, so
//! that an older release reads the format first, and says what is wrong.
//!
//! | Format | Cluster version | Rows |
//! |---|---|---|
//! | 1 | 0.6 | The old forms (`super::old_forms`). The first entry that a member applies converts them |
//! | 2 | 0.7 and later | As above |
//! | 3 | 0.6 | As above, until the version rises. `p` also has the names that later entries in the old forms refer to |

use std::collections::BTreeMap;

use braid_auth::AuthRowKey;
use braid_control::pb::{
    HistoryHolds, QuotaLimit, StoredCluster, StoredCredential, StoredDrain, StoredLabel, StoredMarks, StoredNotes,
    StoredNumberResponse, StoredScheduling, StoredStore, StoredVersion, StoredWindow,
};
use braid_planner::handover_notes::HandoverNote;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::id::{ClusterId, Revision, SequencerEpoch, StoreId};
use braid_proto::pb::{ProxyMember, Region, RequestLimit, Store};
use bytes::Bytes;
use prost::Message;
use thiserror::Error;

use super::old_forms::{self, read::OldFormError};
use super::{DrainRecord, FORMAT, PlacementState, SchedulingRecord, StoreRecord};
use crate::sequencer::{LastResponse, RevisionMarks, WindowRecord};

/// The format of the rows once the cluster version has risen above 0.6.
const RISEN_FORMAT: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StateRow {
    /// `c`
    Cluster,
    /// `v`
    Version,
    /// `g`
    Upgrade,
    /// `r`
    FirstRegion(u64),
    /// `p`
    Scheduling,
    /// `n`
    Notes,
    /// `q`
    Quota(Bytes),
    /// `t`
    RequestLimit(String),
    /// `y`
    Proxy(u64),
    /// `s`
    Store(StoreId),
    /// `w`
    Window,
    /// `x`
    Marks,
    /// `h`
    Holds,
    /// `k`
    Restore,
    /// `j`
    StandbyMetadata,
    /// `f`
    ClosedBy,
    /// `m`
    MemberList,
    /// `l`
    Recovery,
    /// `e`
    Credential,
    /// `a`, `o` and `u`
    Users(AuthRowKey),
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum StateRowError {
    /// The key is not one of those above.
    #[error("the placement data has an unknown row {0:02x?}")]
    Unknown(Vec<u8>),
    /// The value cannot be decoded, or contradicts its key.
    #[error("row {0:?} of the placement data is damaged")]
    Damaged(StateRow),
    /// The format requires this row.
    #[error("row {0:?} of the placement data is missing")]
    Missing(StateRow),
    /// The row is in the form of an earlier release, and a part of it cannot be decoded.
    #[error("the placement data is damaged: {0}")]
    OldForm(#[from] OldFormError),
    /// A newer release has raised the cluster version.
    #[error("the cluster version is {0}, which this program does not support: start the newer version")]
    NewerVersion(ClusterVersion),
    /// A newer version wrote it.
    #[error("the placement data has format {0}, this version supports formats up to {FORMAT}: start the newer version")]
    Newer(u32),
}

impl StateRow {
    pub fn key(&self) -> Vec<u8> {
        let with_id = |tag: u8, id: u64| [&[tag][..], &id.to_be_bytes()].concat();
        match self {
            StateRow::Cluster => vec![b'c'],
            StateRow::FirstRegion(id) => with_id(b'r', *id),
            StateRow::Scheduling => vec![b'p'],
            StateRow::Store(id) => with_id(b's', id.0),
            StateRow::Version => vec![b'v'],
            StateRow::Upgrade => vec![b'g'],
            StateRow::Notes => vec![b'n'],
            StateRow::Quota(prefix) => [&b"q"[..], &prefix[..]].concat(),
            StateRow::RequestLimit(user) => [&b"t"[..], user.as_bytes()].concat(),
            StateRow::Proxy(id) => with_id(b'y', *id),
            StateRow::Holds => vec![b'h'],
            StateRow::Restore => vec![b'k'],
            StateRow::StandbyMetadata => vec![b'j'],
            StateRow::ClosedBy => vec![b'f'],
            StateRow::Window => vec![b'w'],
            StateRow::Marks => vec![b'x'],
            StateRow::MemberList => vec![b'm'],
            StateRow::Recovery => vec![b'l'],
            StateRow::Credential => vec![b'e'],
            StateRow::Users(name) => name.key(),
        }
    }

    pub fn from_key(key: &[u8]) -> Result<Self, StateRowError> {
        let row = match key.split_first() {
            Some((b'c', [])) => Some(StateRow::Cluster),
            Some((b'p', [])) => Some(StateRow::Scheduling),
            Some((b'v', [])) => Some(StateRow::Version),
            Some((b'g', [])) => Some(StateRow::Upgrade),
            Some((b'n', [])) => Some(StateRow::Notes),
            Some((b'h', [])) => Some(StateRow::Holds),
            Some((b'k', [])) => Some(StateRow::Restore),
            Some((b'j', [])) => Some(StateRow::StandbyMetadata),
            Some((b'f', [])) => Some(StateRow::ClosedBy),
            Some((b'q', prefix)) => Some(StateRow::Quota(Bytes::copy_from_slice(prefix))),
            Some((b't', user)) => String::from_utf8(user.to_vec()).ok().map(StateRow::RequestLimit),
            Some((b'y', id)) => id.try_into().ok().map(|id| StateRow::Proxy(u64::from_be_bytes(id))),
            Some((b'w', [])) => Some(StateRow::Window),
            Some((b'x', [])) => Some(StateRow::Marks),
            Some((b'm', [])) => Some(StateRow::MemberList),
            Some((b'e', [])) => Some(StateRow::Credential),
            Some((b'l', [])) => Some(StateRow::Recovery),
            Some((b'r', id)) => id.try_into().ok().map(|id| StateRow::FirstRegion(u64::from_be_bytes(id))),
            Some((b's', id)) => id.try_into().ok().map(|id| StateRow::Store(StoreId(u64::from_be_bytes(id)))),
            _ => AuthRowKey::from_key(key).map(StateRow::Users),
        };
        row.ok_or_else(|| StateRowError::Unknown(key.to_vec()))
    }
}

impl PlacementState {
    /// Whether a row that has changed still exists.
    pub fn has(&self, row: &StateRow) -> bool {
        match row {
            StateRow::Users(name) => self.users.row(name).is_some(),
            StateRow::Quota(prefix) => self.quotas.contains_key(prefix),
            StateRow::RequestLimit(user) => self.request_limits.contains_key(user),
            StateRow::Proxy(id) => self.proxies.contains_key(id),
            StateRow::StandbyMetadata => self.standby_metadata.is_some(),
            _ => true,
        }
    }

    /// The value of a row; empty if the state does not have it.
    pub fn value(&self, row: &StateRow) -> Vec<u8> {
        match row {
            StateRow::Cluster => self.stored_cluster().encode_to_vec(),
            StateRow::Version => StoredVersion { version: self.version.to_wire() }.encode_to_vec(),
            StateRow::Upgrade => self.upgrade.encode_to_vec(),
            StateRow::Notes => {
                StoredNotes { notes: self.notes.iter().map(HandoverNote::to_stored).collect() }.encode_to_vec()
            }
            StateRow::Quota(prefix) => {
                let name = self.quota_names.get(prefix).cloned().unwrap_or_default();
                let stored = |limit: &u64| QuotaLimit { prefix: prefix.clone(), limit_bytes: Some(*limit), name };
                self.quotas.get(prefix).map(|limit| stored(limit).encode_to_vec()).unwrap_or_default()
            }
            StateRow::RequestLimit(user) => {
                let stored = |&requests| RequestLimit { user: user.clone(), requests, ..RequestLimit::default() };
                self.request_limits.get(user).map(|requests| stored(requests).encode_to_vec()).unwrap_or_default()
            }
            StateRow::Proxy(id) => self.proxies.get(id).map(Message::encode_to_vec).unwrap_or_default(),
            StateRow::Holds => HistoryHolds { holds: self.holds.clone() }.encode_to_vec(),
            StateRow::Restore => self.restore.encode_to_vec(),
            StateRow::StandbyMetadata => self.standby_metadata.as_ref().map(Message::encode_to_vec).unwrap_or_default(),
            StateRow::ClosedBy => self.closed_by.encode_to_vec(),
            StateRow::FirstRegion(id) => self.first_regions.get(id).map(Message::encode_to_vec).unwrap_or_default(),
            StateRow::Store(id) => {
                self.stores.get(id).map(|record| stored_store(record).encode_to_vec()).unwrap_or_default()
            }
            StateRow::Scheduling => {
                let paused = self.scheduling.paused.iter().chain(&self.old_backup_names).cloned().collect();
                StoredScheduling { paused, settings: stored_labels(&self.scheduling.settings) }.encode_to_vec()
            }
            StateRow::Window => stored_window(&self.window).encode_to_vec(),
            StateRow::Marks => {
                let compacted = self.marks.compacted.map(|it| it.0);
                let (compacted_before, leases_ended_below) = (self.compacted_before, self.leases_ended_below);
                StoredMarks { compacted, compacted_before, leases_ended_below }.encode_to_vec()
            }
            StateRow::MemberList => self.member_list.encode_to_vec(),
            StateRow::Recovery => self.recovery.encode_to_vec(),
            StateRow::Credential => StoredCredential { credential: self.credential.clone() }.encode_to_vec(),
            StateRow::Users(name) => self.users.row(name).unwrap_or_default(),
        }
    }

    /// All rows that differ from those of the old forms.
    pub(super) fn converted_rows(&self) -> Vec<StateRow> {
        use StateRow::{ClosedBy, Cluster, Holds, MemberList, Notes, Restore, Scheduling, Upgrade, Version};

        let mut rows = vec![Cluster, Version, Upgrade, Scheduling, Notes, Holds, Restore, MemberList, ClosedBy];
        rows.extend(self.stores.keys().copied().map(StateRow::Store));
        rows.extend(self.proxies.keys().copied().map(StateRow::Proxy));
        rows.extend(self.quotas.keys().cloned().map(StateRow::Quota));
        rows
    }

    fn stored_cluster(&self) -> StoredCluster {
        StoredCluster {
            format: if self.version == ClusterVersion::INITIAL { FORMAT } else { RISEN_FORMAT },
            cluster_id: self.cluster_id.0,
            next_id: self.next_id,
            regions_started: self.regions_started,
            old_proxies: Vec::new(),
        }
    }

    /// The state that `rows` contain, whichever release wrote them.
    pub fn load(rows: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>) -> Result<Self, StateRowError> {
        let (mut state, mut cluster) = (PlacementState::default(), StoredCluster::default());
        for (key, value) in rows {
            let row = StateRow::from_key(key.as_ref())?;
            if row == StateRow::Cluster {
                cluster = decode(&row, value.as_ref())?;
            }
            state.set(row, value.as_ref())?;
        }
        state.has_typed_rows = cluster.format > old_forms::FORMAT;
        match (cluster.format, state.version == ClusterVersion::INITIAL) {
            (RISEN_FORMAT, false) => {}
            (RISEN_FORMAT, true) => return Err(StateRowError::Missing(StateRow::Version)),
            (FORMAT, true) => old_forms::read::backup_names(&mut state),
            (_, true) => old_forms::read::rows(&mut state, cluster.old_proxies)?,
            (_, false) => return Err(StateRowError::Damaged(StateRow::Cluster)),
        }
        Ok(state)
    }

    fn set(&mut self, row: StateRow, value: &[u8]) -> Result<(), StateRowError> {
        match row {
            StateRow::Cluster => {
                let cluster: StoredCluster = decode(&row, value)?;
                if cluster.format > FORMAT {
                    return Err(StateRowError::Newer(cluster.format));
                }
                self.cluster_id = ClusterId(cluster.cluster_id);
                self.next_id = cluster.next_id;
                self.regions_started = cluster.regions_started;
            }
            StateRow::Version => {
                self.version = ClusterVersion::from_wire(decode::<StoredVersion>(&row, value)?.version);
                if self.version > ClusterVersion::CURRENT {
                    return Err(StateRowError::NewerVersion(self.version));
                }
            }
            StateRow::Upgrade => self.upgrade = decode(&row, value)?,
            StateRow::Notes => {
                let notes = decode::<StoredNotes>(&row, value)?.notes.into_iter().map(HandoverNote::from_stored);
                self.notes = notes.collect::<Option<_>>().ok_or(StateRowError::Damaged(row))?;
            }
            StateRow::Quota(ref prefix) => match decode::<QuotaLimit>(&row, value)? {
                QuotaLimit { prefix: stored, limit_bytes: Some(limit), name } if stored == *prefix => {
                    self.quota_names.extend((!name.is_empty()).then(|| (stored.clone(), name)));
                    self.quotas.insert(stored, limit);
                }
                _ => return Err(StateRowError::Damaged(row)),
            },
            StateRow::RequestLimit(ref user) => match decode::<RequestLimit>(&row, value)? {
                RequestLimit { user: stored, requests: requests @ 1.., .. } if stored == *user => {
                    self.request_limits.insert(stored, requests);
                }
                _ => return Err(StateRowError::Damaged(row)),
            },
            StateRow::Proxy(id) => {
                let proxy: ProxyMember = decode(&row, value)?;
                if proxy.member_id != id {
                    return Err(StateRowError::Damaged(row));
                }
                self.proxies.insert(id, proxy);
            }
            StateRow::Holds => self.holds = decode::<HistoryHolds>(&row, value)?.holds,
            StateRow::Restore => self.restore = decode(&row, value)?,
            StateRow::StandbyMetadata => self.standby_metadata = Some(decode(&row, value)?),
            StateRow::ClosedBy => self.closed_by = decode(&row, value)?,
            StateRow::FirstRegion(id) => {
                let region: Region = decode(&row, value)?;
                if region.id != id {
                    return Err(StateRowError::Damaged(row));
                }
                self.first_regions.insert(id, region);
            }
            StateRow::Store(id) => {
                let stored: StoredStore = decode(&row, value)?;
                if stored.id != id.0 {
                    return Err(StateRowError::Damaged(row));
                }
                self.stores.insert(id, store(stored));
            }
            StateRow::Scheduling => {
                let stored: StoredScheduling = decode(&row, value)?;
                let (paused, settings) = (stored.paused.into_iter().collect(), labels(stored.settings));
                self.scheduling = SchedulingRecord { paused, settings };
            }
            StateRow::Window => self.window = window(&decode(&row, value)?),
            StateRow::Marks => {
                let marks: StoredMarks = decode(&row, value)?;
                self.marks = RevisionMarks { compacted: marks.compacted.map(Revision), ..RevisionMarks::default() };
                self.compacted_before = marks.compacted_before;
                self.leases_ended_below = marks.leases_ended_below;
            }
            StateRow::MemberList => self.member_list = decode(&row, value)?,
            StateRow::Recovery => self.recovery = decode(&row, value)?,
            StateRow::Credential => self.credential = decode::<StoredCredential>(&row, value)?.credential,
            StateRow::Users(ref name) => {
                self.users.apply_row(name, Some(value)).map_err(|_| StateRowError::Damaged(row))?;
            }
        }
        Ok(())
    }
}

fn decode<M: Message + Default>(row: &StateRow, value: &[u8]) -> Result<M, StateRowError> {
    M::decode(value).map_err(|_| StateRowError::Damaged(row.clone()))
}

fn stored_store(record: &StoreRecord) -> StoredStore {
    let brought: BTreeMap<String, String> =
        record.store.labels.iter().map(|(name, value)| (name.clone(), value.clone())).collect();
    let drain = |drain: DrainRecord| {
        let DrainRecord { since_ms, replicas, leaders } = drain;
        StoredDrain { since_ms, replicas, leaders }
    };
    StoredStore {
        id: record.store.id,
        peer_addr: record.store.peer_addr.clone(),
        labels: stored_labels(&brought),
        version: record.store.version.clone(),
        name: record.name.clone(),
        held_peers: record.held_peers,
        set_labels: stored_labels(&record.set_labels),
        weight: Some(record.weight),
        evicts_leaders: record.evicts_leaders,
        kernel: record.kernel,
        drain: record.drain.map(drain),
        removed: record.removed.clone(),
    }
}

fn stored_labels(labels: &BTreeMap<String, String>) -> Vec<StoredLabel> {
    labels.iter().map(|(name, value)| StoredLabel { name: name.clone(), value: value.clone() }).collect()
}

fn labels(stored: Vec<StoredLabel>) -> BTreeMap<String, String> {
    stored.into_iter().map(|label| (label.name, label.value)).collect()
}

fn store(stored: StoredStore) -> StoreRecord {
    let brought = labels(stored.labels).into_iter().collect();
    let store = Store { id: stored.id, peer_addr: stored.peer_addr, labels: brought, version: stored.version };
    let drain = |drain: StoredDrain| {
        let StoredDrain { since_ms, replicas, leaders } = drain;
        DrainRecord { since_ms, replicas, leaders }
    };
    StoreRecord {
        store,
        name: stored.name,
        held_peers: stored.held_peers,
        set_labels: labels(stored.set_labels),
        weight: stored.weight.unwrap_or(1.0),
        evicts_leaders: stored.evicts_leaders,
        kernel: stored.kernel,
        drain: stored.drain.map(drain),
        removed: stored.removed,
    }
}

fn stored_window(window: &WindowRecord) -> StoredWindow {
    StoredWindow {
        epoch: window.epoch.0,
        end: window.end.0,
        given: window.given.0,
        closed: window.closed,
        answers: window.answers.iter().map(StoredNumberResponse::from).collect(),
    }
}

fn window(stored: &StoredWindow) -> WindowRecord {
    WindowRecord {
        epoch: SequencerEpoch(stored.epoch),
        end: Revision(stored.end),
        given: Revision(stored.given),
        closed: stored.closed,
        answers: stored.answers.iter().map(LastResponse::from).collect(),
    }
}
