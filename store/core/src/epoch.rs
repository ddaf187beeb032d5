//! Which part of its region's epoch a request must know.
//!
//! An epoch has two numbers: `version` counts changes of the region's key range (splits, merges), `conf_ver` counts changes of its peers.
//!
//! Requests about data name the keys that they read or write. They must be sent to the region that has these keys now. So `version` is
//! compared for equality when a request is taken from the queue, and again after every wait.
//!
//! `conf_ver` does not matter to them. Which peer may answer depends on the term and on the leader's confirmation, which remain valid when peers
//! change, and raft itself prevents two sets of voters from making conflicting decisions. So requests that were routed with an older list
//! of peers are served, raft entries contain only `version`, and frontiers, watches, locks and attached leases survive a change of peers.
//!
//! Orders about the peers themselves (split, transfer, change of peers, merge) compare the whole epoch, because they are based on the list
//! of peers.

use braid_proto::pb::{Region, RegionEpoch};

/// Whether `region` may serve a request about data that was routed with `epoch`.
pub fn serves(region: &Region, epoch: RegionEpoch) -> bool {
    region.epoch.is_some_and(|current| current.version == epoch.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_must_be_right_and_the_peers_may_be_others() {
        let at = |conf_ver, version| RegionEpoch { conf_ver, version };
        let region = Region { id: 1, epoch: Some(at(4, 2)), ..Region::default() };
        assert!(serves(&region, at(4, 2)) && serves(&region, at(1, 2)) && serves(&region, at(9, 2)));
        assert!(!serves(&region, at(4, 1)) && !serves(&region, at(4, 3)));
        assert!(!serves(&region, RegionEpoch::default()), "a request without an epoch");
        assert!(!serves(&Region::default(), RegionEpoch::default()), "a region without an epoch");
    }
}
