//! What was given up after regions had lost their quorum for good: stores that never come back, and the replicas from which the regions
//! continue.

use braid_control::pb::{Recovery, RemoveStore};
use braid_proto::id::StoreId;

use super::rows::StateRow;
use super::{PlacementApplyResult, PlacementState, rejected};

/// Why such a store was removed, for people.
const WHY: &str = "it was permanently lost, and regions were recovered without it";

impl PlacementState {
    /// What was given up; see the module's documentation.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Whether a store was given up although regions depended on it. They have continued without it, so they are no longer the same
    /// regions.
    pub fn is_given_up(&self, store: StoreId) -> bool {
        self.recovery.lost.binary_search(&store.0).is_ok()
    }

    /// Gives up more stores, and replaces the earlier list of replicas by that of `recovery`.
    pub(super) fn recover(&mut self, recovery: Recovery) -> (PlacementApplyResult, Vec<StateRow>) {
        if let Some(id) = recovery.lost.iter().find(|id| !self.stores.contains_key(&StoreId(**id))) {
            return rejected(format!("no store {}", StoreId(*id)));
        }
        let mut rows = vec![StateRow::Recovery];
        for store_id in recovery.lost {
            rows.extend(self.remove_store(RemoveStore { store_id, why: WHY.to_owned() }).1);
            if let Err(at) = self.recovery.lost.binary_search(&store_id) {
                self.recovery.lost.insert(at, store_id);
            }
        }
        self.recovery.copies = recovery.copies;
        self.recovery.epoch = recovery.epoch.or(self.recovery.epoch);
        let known = &mut self.recovery.revisions;
        known.splice(..0, recovery.revisions);
        known.sort_by_key(|copy| copy.region_id);
        known.dedup_by_key(|copy| copy.region_id);
        (PlacementApplyResult::Done, rows)
    }
}
