//! How [`PlacementState`] is stored in RocksDB: one row for each thing that changes on its own, in the column family `placement`.
//!
//! | Key                      | Value              | Contents                                     |
//! |--------------------------|--------------------|----------------------------------------------|
//! | `c`                      | `StoredCluster`    | format, ids, progress, listed proxies        |
//! | `r`, region id, 8 bytes  | `Region`           | a region that the cluster started with       |
//! | `p`                      | `StoredScheduling` | paused schedulers, changed settings          |
//! | `s`, store id, 8 bytes   | `StoredStore`      | a store                                      |
//! | `w`                      | `StoredWindow`     | the sequencer's window                       |
//! | `x`                      | `StoredMarks`      | compacted revision, auth revision            |
//! | `m`                      | `MemberList`       | members after changes, alarms raised by hand |
//! | `l`                      | `Recovery`         | stores given up after regions lost quorum    |
//! | `a`, `o`, `u`            | see `braid_auth`   | roles and users                              |
//!
//! Ids are big-endian. Only rows of roles and users are ever deleted.

use std::collections::BTreeMap;

use braid_auth::AuthRowKey;
use braid_proto::id::{ClusterId, Revision, SequencerEpoch, StoreId};
use braid_proto::pb::{
    Region, Store, StoredCluster, StoredDrain, StoredLabel, StoredMarks, StoredNumberResponse, StoredScheduling,
    StoredStore, StoredWindow,
};
use prost::Message;
use thiserror::Error;

use super::{DrainRecord, FORMAT, PlacementState, SchedulingRecord, StoreRecord};
use crate::sequencer::{LastResponse, RevisionMarks, WindowRecord};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StateRow {
    /// `c`
    Cluster,
    /// `r`
    FirstRegion(u64),
    /// `p`
    Scheduling,
    /// `s`
    Store(StoreId),
    /// `w`
    Window,
    /// `x`
    Marks,
    /// `m`
    MemberList,
    /// `l`
    Recovery,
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
            StateRow::Window => vec![b'w'],
            StateRow::Marks => vec![b'x'],
            StateRow::MemberList => vec![b'm'],
            StateRow::Recovery => vec![b'l'],
            StateRow::Users(name) => name.key(),
        }
    }

    pub fn from_key(key: &[u8]) -> Result<Self, StateRowError> {
        let row = match key.split_first() {
            Some((b'c', [])) => Some(StateRow::Cluster),
            Some((b'p', [])) => Some(StateRow::Scheduling),
            Some((b'w', [])) => Some(StateRow::Window),
            Some((b'x', [])) => Some(StateRow::Marks),
            Some((b'm', [])) => Some(StateRow::MemberList),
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
            _ => true,
        }
    }

    /// The value of a row; empty if the state does not have it.
    pub fn value(&self, row: &StateRow) -> Vec<u8> {
        match row {
            StateRow::Cluster => StoredCluster {
                format: FORMAT,
                cluster_id: self.cluster_id.0,
                next_id: self.next_id,
                regions_started: self.regions_started,
                proxies: self.proxies().cloned().collect(),
            }
            .encode_to_vec(),
            StateRow::FirstRegion(id) => self.first_regions.get(id).map(Message::encode_to_vec).unwrap_or_default(),
            StateRow::Store(id) => {
                self.stores.get(id).map(|record| stored_store(record).encode_to_vec()).unwrap_or_default()
            }
            StateRow::Scheduling => {
                let paused = self.scheduling.paused.iter().cloned().collect();
                StoredScheduling { paused, settings: stored_labels(&self.scheduling.settings) }.encode_to_vec()
            }
            StateRow::Window => stored_window(&self.window).encode_to_vec(),
            StateRow::Marks => {
                let (compacted, auth_revision) = (self.marks.compacted.map(|it| it.0), self.marks.auth_revision);
                let compacted_before = self.compacted_before;
                StoredMarks { compacted, auth_revision, compacted_before }.encode_to_vec()
            }
            StateRow::MemberList => self.member_list.encode_to_vec(),
            StateRow::Recovery => self.recovery.encode_to_vec(),
            StateRow::Users(name) => self.users.row(name).unwrap_or_default(),
        }
    }

    pub fn load(rows: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>) -> Result<Self, StateRowError> {
        let mut state = PlacementState::default();
        for (key, value) in rows {
            let row = StateRow::from_key(key.as_ref())?;
            state.set(row, value.as_ref())?;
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
                self.proxies = cluster.proxies.into_iter().map(|proxy| (proxy.member_id, proxy)).collect();
            }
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
                self.marks =
                    RevisionMarks { compacted: marks.compacted.map(Revision), auth_revision: marks.auth_revision };
                self.compacted_before = marks.compacted_before;
            }
            StateRow::MemberList => self.member_list = decode(&row, value)?,
            StateRow::Recovery => self.recovery = decode(&row, value)?,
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
