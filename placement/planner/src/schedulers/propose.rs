//! Runs a scheduler by its kind.

use crate::PlannerConfig;
use crate::map::RegionMap;
use crate::scheduler::{SchedulerKind, SchedulerPass, SchedulerProposal};
use crate::schedulers::{
    balance_replicas, drain, evict_leaders, labels, load, low_space, merge, repair, scatter, split,
};

impl SchedulerKind {
    /// Plans that could start now, or why there are none. The result depends only on the arguments.
    pub fn propose(self, map: &RegionMap, config: &PlannerConfig, now_ms: u64) -> SchedulerProposal {
        let pass = SchedulerPass { map, config, now_ms, kind: self };
        match self {
            // A restore has spread its regions evenly, and fills one after the other. Until then, sizes and loads are misleading.
            Self::Hot | Self::Replicas | Self::Merge | Self::MergeEmpty if map.is_restoring => {
                SchedulerProposal::nothing("a backup is being restored")
            }
            Self::Repair => repair::propose(&pass),
            Self::Labels => labels::propose(&pass),
            Self::Drain => drain::propose(&pass),
            Self::Slow | Self::Full | Self::Zones => evict_leaders::propose(&pass),
            Self::Split => split::propose(&pass),
            Self::Room => low_space::propose(&pass),
            Self::Scatter => scatter::propose(&pass),
            Self::Hot | Self::Leaders => load::propose(&pass),
            Self::Replicas => balance_replicas::propose(&pass),
            Self::Merge | Self::MergeEmpty => merge::propose(&pass),
            Self::Teams => SchedulerProposal::nothing(map.describe_partners()),
        }
    }
}
