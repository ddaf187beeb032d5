//! What `schedulers::scatter` keeps in the map between rounds.

use std::collections::{BTreeMap, VecDeque};

use braid_proto::id::{RegionId, StoreId};

use super::map::TargetPlacement;

/// Regions that administrators want scattered.
#[derive(Clone, Debug, Default)]
pub struct ScatterState {
    /// Where regions should go.
    pub(crate) goals: BTreeMap<RegionId, TargetPlacement>,
    /// The first region of the part of the goals that is checked in this round.
    pub(crate) part: RegionId,
    /// Regions that are not planned yet.
    pub(crate) open: VecDeque<RegionId>,
    pub(crate) spread: ScatterCounts,
}

/// What each store has of a group: planned regions count at their goals, the others where they are.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScatterCounts {
    pub(crate) replicas: usize,
    pub(crate) peers: BTreeMap<StoreId, usize>,
    pub(crate) leaders: BTreeMap<StoreId, usize>,
    /// Bytes to copy to each store.
    pub(crate) copied: BTreeMap<StoreId, u64>,
}
