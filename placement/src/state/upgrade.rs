//! The cluster version, and the entry that raises it. `crate::upgrade` decides when that entry is proposed.

use braid_common::version_tracker::VersionState;
use braid_control::pb::PendingUpgrade;
use braid_control::pb::placement_command::Op;
use braid_proto::cluster_version::{ClusterVersion, Release};

use super::rows::StateRow;
use super::{PlacementApplyResult, PlacementState, rejected};

/// What processes are told about a cluster of `version`. Once it `is_finalizing`, they close their directories to the previous release.
pub fn rising_if(version: ClusterVersion, is_finalizing: bool) -> VersionState {
    if version < ClusterVersion::PREVIOUS {
        // The log raises it, or the leader's first entry will. If it is finalizing, that is the rise to an earlier release.
        return VersionState::default();
    }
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

    /// The entry that must precede all others of a leader, if the cluster has skipped a release.
    pub fn overdue_rise(&self) -> Option<Op> {
        let is_due = self.cluster_id.is_valid() && self.version < ClusterVersion::PREVIOUS;
        is_due.then_some(Op::RaiseVersion(ClusterVersion::PREVIOUS.to_wire()))
    }

    /// What the next rise of the version depends on.
    pub fn upgrade(&self) -> PendingUpgrade {
        self.upgrade
    }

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
        (
            PlacementApplyResult::Done,
            vec![StateRow::Cluster, StateRow::Version, StateRow::Upgrade, StateRow::Scheduling],
        )
    }
}
