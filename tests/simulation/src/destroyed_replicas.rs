//! Checks that no replica is destroyed while its region depends on it (rule K1). The disks are read at once: a repair would hide it.

use std::cell::Cell;
use std::collections::BTreeSet;

use crate::cluster_state::SimClusterState;
use crate::disk_state::OnDiskRegions;
use crate::fault_trigger::TriggerEvent;

/// The counter that a store increments when it destroys a replica.
pub const DESTROYED: &str = "braid_raft_peers_destroyed_total";

thread_local! {
    static HAS_NEWS: Cell<bool> = const { Cell::new(false) };
}

/// Notes that a server has incremented `counter`.
pub fn on_counter(counter: &str) {
    if counter == DESTROYED || TriggerEvent::ALL.into_iter().any(|change| change.counter() == counter) {
        HAS_NEWS.set(true);
    }
}

#[derive(Default)]
pub struct DestroyChecker {
    /// Everything that a disk has ever shown. The only store that has applied a removal may announce it, and then lose power.
    truth: OnDiskRegions,
    found: BTreeSet<String>,
}

impl DestroyChecker {
    /// Reads the disks if a region has changed or a replica was destroyed since the last call.
    pub fn check(&mut self, cluster_state: &SimClusterState) {
        if HAS_NEWS.take() {
            self.read(cluster_state);
        }
    }

    /// Reads the disks a last time, and describes all that was wrong.
    pub fn found(mut self, cluster_state: &SimClusterState) -> BTreeSet<String> {
        self.read(cluster_state);
        self.found
    }

    fn read(&mut self, cluster_state: &SimClusterState) {
        self.truth.add_replicas(cluster_state.replicas());
        self.found.extend(self.truth.wrongly_destroyed());
    }
}
