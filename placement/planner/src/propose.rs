//! Runs a scheduler by its kind.

use super::map::RegionMap;
use super::scheduler::{Kind, Pass, Proposal};
use super::{Config, drain, evict, labels, load, merge, repair, replicas, room, scatter, split, teams};

impl Kind {
    /// Plans that could start now, or why there are none. The result depends only on the arguments.
    pub fn propose(self, map: &RegionMap, config: &Config, now_ms: u64) -> Proposal {
        let pass = Pass { map, config, now_ms, kind: self };
        match self {
            // A restore has spread its regions evenly, and fills one after the other. Until then, sizes and loads are misleading.
            Self::Hot | Self::Replicas | Self::Merge | Self::MergeEmpty if map.is_restoring => {
                Proposal::nothing("a backup is being restored")
            }
            Self::Repair => repair::propose(&pass),
            Self::Labels => labels::propose(&pass),
            Self::Drain => drain::propose(&pass),
            Self::Slow | Self::Full | Self::Zones => evict::propose(&pass),
            Self::Split => split::propose(&pass),
            Self::Room => room::propose(&pass),
            Self::Scatter => scatter::propose(&pass),
            Self::Hot | Self::Leaders => load::propose(&pass),
            Self::Replicas => replicas::propose(&pass),
            Self::Merge | Self::MergeEmpty => merge::propose(&pass),
            Self::Teams => teams::propose(&pass),
        }
    }
}
