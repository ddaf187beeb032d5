//! The cluster version, and the entry that raises it. `crate::upgrade` decides when that entry is proposed.

use braid_common::version_tracker::VersionState;
use braid_control::pb::PendingUpgrade;
use braid_proto::cluster_version::{ClusterVersion, Release};

use super::rows::StateRow;
use super::{PlacementApplyResult, PlacementState, rejected};

/// What processes are told about a cluster of `version`. Once it `is_finalizing`, they close their directories to the previous release.
pub fn rising_if(version: ClusterVersion, is_finalizing: bool) -> VersionState {
    VersionState { version, min_release: if is_finalizing { Release::CURRENT } else { version.0 } }
}

impl PlacementState {
    /// What this state tells processes about the version; `None` before the cluster is founded.
    pub fn version_state(&self) -> Option<VersionState> {
        self.cluster_id.is_valid().then(|| rising_if(self.version, self.upgrade.is_finalizing))
    }

    /// The cluster version; [`ClusterVersion::INITIAL`] before the cluster's first entry.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.version
    }

    /// What the next rise of the version depends on.
    pub fn upgrade(&self) -> PendingUpgrade {
        self.upgrade
    }

    /// The state in memory is the same at every version, and only its rows differ. So the conversion is to write all rows again.
    pub(super) fn raise_version(&mut self, version: ClusterVersion) -> (PlacementApplyResult, Vec<StateRow>) {
        assert!(
            version <= ClusterVersion::CURRENT,
            "the cluster version has risen to {version}, which this program does not support; start the newer version"
        );
        if !self.cluster_id.is_valid() {
            return rejected("the cluster has not started yet".to_owned());
        }
        if version < self.version {
            return rejected(format!("the cluster version is {}, and cannot fall to {version}", self.version));
        }
        if version == self.version {
            return (PlacementApplyResult::Done, Vec::new());
        }
        self.version = version;
        self.upgrade = PendingUpgrade::default();
        self.old_backup_names.clear();
        // CRASH: these rows are written in one batch with the applied index. Safe: a member has all old rows and applies the entry again,
        // or has all new ones.
        (PlacementApplyResult::Done, self.versioned_rows())
    }

    /// All rows whose form depends on the cluster version.
    fn versioned_rows(&self) -> Vec<StateRow> {
        use StateRow::{ClosedBy, Cluster, Holds, MemberList, Notes, Restore, Scheduling, Upgrade, Version};

        let mut rows = vec![Cluster, Version, Upgrade, Scheduling, Notes, Holds, Restore, MemberList, ClosedBy];
        rows.extend(self.stores.keys().copied().map(StateRow::Store));
        rows.extend(self.proxies.keys().copied().map(StateRow::Proxy));
        rows.extend(self.quotas.keys().cloned().map(StateRow::Quota));
        rows
    }
}
