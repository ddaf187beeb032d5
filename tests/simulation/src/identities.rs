//! Checks that there is never a second cluster, and that no two directories ever work under one id. A second placement group under the same
//! cluster id shows by its peers, which have the ids of the first one's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use braid_judges::Violation;
use braid_proto::id::{ClusterId, StoreId};

use crate::server::{SimDataDir, SimMachine};

/// The property that two directories with one id violate.
pub const ONE_ID_TWICE: &str = "one id twice";
/// Time between two checks.
const PAUSE: Duration = Duration::from_millis(50);

/// The ids that directories have had so far.
#[derive(Default)]
pub struct IdentityChecker {
    next: Duration,
    clusters: BTreeSet<ClusterId>,
    /// The directories of each store and of each peer of placement.
    owners: BTreeMap<String, BTreeSet<String>>,
}

impl IdentityChecker {
    /// Reads the directories, if a check is due.
    pub fn check(&mut self, now: Duration, machines: &[Arc<SimMachine>]) {
        if now >= self.next {
            self.next = now + PAUSE;
            machines.iter().for_each(|machine| self.read(&machine.dir.lock()));
        }
    }

    fn read(&mut self, folder: &SimDataDir) {
        self.clusters.extend(folder.cluster);
        let name = folder.dir.file_name().unwrap_or_default().display().to_string();
        if let Some(registered) = folder.registered {
            let owner = format!("{name} after {} lost stores", folder.stores_lost);
            self.owners.entry(registered.store_id.to_string()).or_default().insert(owner);
        }
        for group in folder.disks[0].replicas().iter().filter(|replica| !replica.is_gone) {
            if let Some(peer) = group.region.peer_on(StoreId(folder.member_id)) {
                self.owners.entry(format!("peer {} of placement", peer.id)).or_default().insert(name.clone());
            }
        }
    }

    /// All that was wrong.
    pub fn violations(self) -> impl Iterator<Item = Violation> {
        let second = (self.clusters.len() > 1)
            .then(|| Violation { property: "second cluster", text: format!("{:?}", self.clusters) });
        let shared = self.owners.into_iter().filter(|(_, owners)| owners.len() > 1);
        shared
            .map(|(id, owners)| Violation { property: ONE_ID_TWICE, text: format!("{id} is in {owners:?}") })
            .chain(second)
    }
}

#[cfg(test)]
mod tests {
    use braid_member::registration::StoreRegistration;

    use super::*;

    /// What is wrong with directories of these names, clusters and stores.
    fn violated(dirs: &[(&str, u64, u64)]) -> Vec<&'static str> {
        let mut identities = IdentityChecker::default();
        for (name, cluster, store) in dirs {
            let (cluster_id, store_id) = (ClusterId(*cluster), StoreId(*store));
            let registered = Some(StoreRegistration { cluster_id, store_id });
            identities.read(&SimDataDir { cluster: Some(cluster_id), registered, ..SimDataDir::new(name.into()) });
        }
        identities.violations().map(|violation| violation.property).collect()
    }

    #[test]
    fn folders_share_their_cluster_and_no_id() {
        assert!(violated(&[("n1", 7, 1), ("n1.0", 7, 2), ("n1", 7, 1)]).is_empty());
        assert_eq!(violated(&[("n1", 7, 1), ("n1.0", 7, 1)]), [ONE_ID_TWICE]);
        assert_eq!(violated(&[("n1", 7, 1), ("n2", 8, 2)]), ["second cluster"]);
    }
}
