//! The records of stores: what they are, the administrators' settings for them, and whether they were removed.

use std::collections::BTreeMap;

use braid_control::admin::EVICT_LABEL;
use braid_control::pb::{AdmitStore, RemoveStore, SetStore};
use braid_proto::id::StoreId;
use braid_proto::pb::Store;

use super::rows::StateRow;
use super::{PlacementApplyResult, PlacementState, rejected};

#[derive(Clone, Debug, PartialEq)]
pub struct StoreRecord {
    /// Its id, address, version, and the labels from its own configuration.
    pub store: Store,
    /// The administrator's name for the process.
    pub name: String,
    /// It may have had peers: a directory has its id, or placement has given it one. Then no empty directory gets the id again, because
    /// other peers may rely on what the lost ones had promised, and because the first directory may come back.
    pub held_peers: bool,
    /// Labels set by an administrator. They override the store's own; an empty value hides one of those.
    pub set_labels: BTreeMap<String, String>,
    /// Its share of replicas and leaders relative to other stores.
    pub weight: f64,
    /// An administrator has told the store to give its leaders away.
    pub evicts_leaders: bool,
    /// Set while it is being drained.
    pub drain: Option<DrainRecord>,
    /// Identifies the kernel on which it has last started; 0: unknown.
    pub kernel: u64,
    /// Why it was removed. It receives no more replicas, and is rejected as soon as no region depends on it.
    pub removed: Option<String>,
}

/// When a drain started, and what the store had then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainRecord {
    /// Milliseconds since 1970.
    pub since_ms: u64,
    pub replicas: u64,
    pub leaders: u64,
}

impl StoreRecord {
    fn new(id: u64, admit: &AdmitStore) -> Self {
        Self {
            store: store_from_admission(admit, id),
            name: admit.name.clone(),
            held_peers: false,
            set_labels: BTreeMap::new(),
            weight: 1.0,
            evicts_leaders: false,
            drain: None,
            kernel: admit.kernel,
            removed: None,
        }
    }

    /// Its labels, where those set by an administrator override its own.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let mut labels: BTreeMap<String, String> =
            self.store.labels.iter().map(|(name, value)| (name.clone(), value.clone())).collect();
        labels.extend(self.set_labels.iter().map(|(name, value)| (name.clone(), value.clone())));
        labels.retain(|_, value| !value.is_empty());
        labels
    }

    /// The store as it is shown to others.
    pub fn as_seen(&self) -> Store {
        Store { labels: self.labels().into_iter().collect(), ..self.store.clone() }
    }

    fn rejoined(&self, admit: &AdmitStore) -> Self {
        let Self { store, name, kernel, .. } = Self::new(self.store.id, admit);
        Self { store, name, kernel, ..self.clone() }
    }
}

fn store_from_admission(admit: &AdmitStore, id: u64) -> Store {
    Store { id, peer_addr: admit.peer_addr.clone(), labels: admit.labels.clone(), version: admit.version.clone() }
}

impl PlacementState {
    /// The id that would be returned for `admit` without changing anything, if the record already matches it.
    pub fn is_known(&self, admit: &AdmitStore) -> Option<StoreId> {
        let record = self.identify(admit)?;
        (*record == record.rejoined(admit)).then_some(StoreId(record.store.id))
    }

    /// Other stores with the name in `admit` that are not removed.
    pub fn same_name_stores(&self, admit: &AdmitStore) -> Vec<StoreId> {
        let own = self.identify(admit).map(|record| record.store.id);
        let same = self.stores.values().filter(|record| record.name == admit.name && record.removed.is_none());
        same.map(|record| record.store.id).filter(|id| Some(*id) != own).map(StoreId).collect()
    }

    pub(super) fn admit_store(&mut self, admit: &AdmitStore) -> (PlacementApplyResult, Vec<StateRow>) {
        let known = self.identify(admit).cloned();
        let (record, mut rows) = match known {
            Some(StoreRecord { removed: Some(why), store, .. }) => {
                return rejected(format!("{} has been removed: {why}", StoreId(store.id)));
            }
            Some(known) => (known.rejoined(admit), vec![]),
            None if admit.store_id != 0 => return rejected(format!("no store {}", StoreId(admit.store_id))),
            None => (StoreRecord::new(self.take_ids(1), admit), vec![StateRow::Cluster]),
        };
        let id = StoreId(record.store.id);
        // Only entries from before 0.1.0 have any. An unresponsive store is no longer removed because another one has its name.
        for old in admit.replaces.iter().map(|old| StoreId(*old)).filter(|old| *old != id) {
            if let Some(old_record) = self.stores.get_mut(&old).filter(|old| old.removed.is_none()) {
                old_record.removed = Some(format!("its data directory was lost, and {id} replaced it"));
                rows.push(StateRow::Store(old));
            }
        }
        self.stores.insert(id, record);
        rows.push(StateRow::Store(id));
        (PlacementApplyResult::Store(id), rows)
    }

    /// Admits a store whose record is lost. It keeps its id, because regions may have peers on it.
    pub(super) fn readmit_store(&mut self, admit: &AdmitStore) -> (PlacementApplyResult, Vec<StateRow>) {
        let id = StoreId(admit.store_id);
        if !self.stores.contains_key(&id) {
            if !(1..self.next_id).contains(&id.0) {
                return rejected(format!("no store {id}"));
            }
            self.stores.insert(id, StoreRecord { held_peers: true, ..StoreRecord::new(id.0, admit) });
        }
        self.admit_store(admit)
    }

    /// The record of the store that sends `admit`. If it sends no id, that is the one with the same name and address whose id is not
    /// bound to a directory: it did not receive the answer with its id.
    fn identify(&self, admit: &AdmitStore) -> Option<&StoreRecord> {
        if admit.store_id != 0 {
            return self.stores.get(&StoreId(admit.store_id));
        }
        let unused = |known: &&StoreRecord| !known.held_peers && known.removed.is_none();
        let same = |known: &&StoreRecord| known.name == admit.name && known.store.peer_addr == admit.peer_addr;
        self.stores.values().find(|known| unused(known) && same(known))
    }

    pub(super) fn set_store(&mut self, set: SetStore) -> (PlacementApplyResult, Vec<StateRow>) {
        let id = StoreId(set.store_id);
        let Some(record) = self.stores.get_mut(&id).filter(|record| record.removed.is_none()) else {
            return rejected(format!("no store {id}"));
        };
        record.set_labels.extend(set.labels);
        record.weight = set.weight.unwrap_or(record.weight);
        record.evicts_leaders = set.evict_leaders.unwrap_or(record.evicts_leaders);
        if record.kernel == 0 {
            record.kernel = set.kernel;
        }
        if record.evicts_leaders {
            // The admin service shows the eviction under this name.
            record.set_labels.remove(EVICT_LABEL.0);
        }
        match set.drain {
            Some(true) if record.drain.is_none() => {
                let begun = set.begun.unwrap_or_default();
                let (since_ms, replicas, leaders) = (begun.since_ms, begun.replicas, begun.leaders);
                record.drain = Some(DrainRecord { since_ms, replicas, leaders });
            }
            Some(false) => record.drain = None,
            _ => {}
        }
        (PlacementApplyResult::Done, vec![StateRow::Store(id)])
    }

    pub(super) fn remove_store(&mut self, remove: RemoveStore) -> (PlacementApplyResult, Vec<StateRow>) {
        let id = StoreId(remove.store_id);
        let Some(record) = self.stores.get_mut(&id) else { return rejected(format!("no store {id}")) };
        if record.removed.is_some() {
            return (PlacementApplyResult::Done, Vec::new());
        }
        record.removed = Some(remove.why);
        (PlacementApplyResult::Done, vec![StateRow::Store(id)])
    }

    pub(super) fn hold_peers(&mut self, id: StoreId) -> (PlacementApplyResult, Vec<StateRow>) {
        match self.stores.get_mut(&id) {
            None => rejected(format!("no store {id}")),
            Some(record) if record.removed.is_some() => rejected(format!("{id} has been removed")),
            Some(record) => {
                record.held_peers = true;
                (PlacementApplyResult::Done, vec![StateRow::Store(id)])
            }
        }
    }
}
