//! Where an administrator wants leaders: in the zones of the setting `leader-zones`, and off stores that evict them.
//! `schedulers::evict_leaders` moves them.
//!
//! These are preferences, and no data moves for them. Any voter may still be elected, and takes over from a store that is slow, full or
//! being drained if no better one can.

use crate::PlannerConfig;
use crate::map::{RegionMap, StoreView};
pub use crate::store_condition::LeaderExclusion;

impl LeaderExclusion {
    /// The text that follows the store's name.
    pub fn text(self) -> &'static str {
        match self {
            Self::Zone => "is outside the zones in leader-zones",
            Self::Evicted => "is evicting its leaders (`braid admin store evict-leaders`)",
        }
    }
}

/// The store's label `zone`, or else its widest location label.
pub fn zone_of<'a>(store: &'a StoreView, location_labels: &[String]) -> Option<&'a String> {
    store.labels.get("zone").or_else(|| store.labels.get(location_labels.first()?))
}

/// Sets the aversions of all stores. While the scheduler is paused, there are none.
pub(crate) fn update_exclusions(map: &mut RegionMap, config: &PlannerConfig, is_paused: bool) {
    let location_labels = map.location_labels().to_vec();
    let is_inside =
        |store: &StoreView| zone_of(store, &location_labels).is_some_and(|zone| config.leader_zones.contains(zone));
    let zones_are_up = map.stores().any(|store| is_inside(store) && store.is_fit_to_lead() && !store.evicts_leaders);
    for store in map.stores_mut() {
        let outside = (zones_are_up && !is_inside(store)).then_some(LeaderExclusion::Zone);
        store.leader_exclusion =
            store.evicts_leaders.then_some(LeaderExclusion::Evicted).or(outside).filter(|_| !is_paused);
    }
}
