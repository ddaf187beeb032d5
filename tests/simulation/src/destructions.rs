//! Checks that no replica is destroyed while its region depends on it (rule K1). The disks are read at once: a repair would hide it.

use std::cell::Cell;
use std::collections::BTreeSet;

use crate::ambush::Change;
use crate::scene::Scene;
use crate::truth::Truth;

/// The counter that a store increments when it destroys a replica.
pub const DESTROYED: &str = "braid_raft_peers_destroyed_total";

thread_local! {
    static HAS_NEWS: Cell<bool> = const { Cell::new(false) };
}

/// Notes that a server has incremented `counter`.
pub fn cue(counter: &str) {
    if counter == DESTROYED || Change::ALL.into_iter().any(|change| change.counter() == counter) {
        HAS_NEWS.set(true);
    }
}

#[derive(Default)]
pub struct Destructions {
    /// Everything that a disk has ever shown. The only store that has applied a removal may announce it, and then lose power.
    truth: Truth,
    found: BTreeSet<String>,
}

impl Destructions {
    /// Reads the disks if a region has changed or a replica was destroyed since the last call.
    pub fn check(&mut self, scene: &Scene) {
        if HAS_NEWS.take() {
            self.read(scene);
        }
    }

    /// Reads the disks a last time, and describes all that was wrong.
    pub fn found(mut self, scene: &Scene) -> BTreeSet<String> {
        self.read(scene);
        self.found
    }

    fn read(&mut self, scene: &Scene) {
        self.truth.learn(scene.replicas());
        self.found.extend(self.truth.wrongly_destroyed());
    }
}
