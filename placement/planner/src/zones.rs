//! Keeps leaders where an administrator wants them: in the zones of the setting `leader-zones`, and off stores with [`EVICT_LABEL`].
//!
//! These are preferences, and no data moves for them. Any voter may still be elected, and takes over from a store that is slow, full or
//! being drained if no better one can.

pub use super::condition::Aversion;
use super::map::{RegionMap, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Findings, Pass, Proposal};
use super::{Config, choose};

/// The name and value of the label with which a store gives its leaders away. As a label, every version stores and shows it.
pub const EVICT_LABEL: (&str, &str) = ("evict-leaders", "true");
/// Leaders of a store checked in one pass.
const LOOKED_AT_MAX: usize = 128;
/// Stores checked in one pass.
const SOURCES_MAX: usize = 16;

impl Aversion {
    /// The text that follows the store's name.
    pub fn text(self) -> &'static str {
        match self {
            Self::Zone => "is outside of the zones in the setting leader-zones",
            Self::Evicted => "gives its leaders away (`braid admin store evict-leaders`)",
        }
    }
}

/// The store's label `zone`, or else its widest location label.
pub fn zone_of<'a>(store: &'a StoreView, location_labels: &[String]) -> Option<&'a String> {
    store.labels.get("zone").or_else(|| store.labels.get(location_labels.first()?))
}

/// Sets the aversions of all stores. While the scheduler is paused, there are none.
pub(super) fn judge(map: &mut RegionMap, config: &Config, is_paused: bool) {
    let location_labels = map.location_labels().to_vec();
    let is_evicted = |store: &StoreView| store.labels.get(EVICT_LABEL.0).is_some_and(|value| value == EVICT_LABEL.1);
    let is_inside =
        |store: &StoreView| zone_of(store, &location_labels).is_some_and(|zone| config.leader_zones.contains(zone));
    let zones_are_up = map.stores().any(|store| is_inside(store) && store.is_fit_to_lead() && !is_evicted(store));
    for store in map.stores_mut() {
        let outside = (zones_are_up && !is_inside(store)).then_some(Aversion::Zone);
        store.aversion = is_evicted(store).then_some(Aversion::Evicted).or(outside).filter(|_| !is_paused);
    }
}

pub(super) fn propose(pass: &Pass) -> Proposal {
    let map = pass.map;
    let leading = map.stores().filter(|store| store.is_up() && !store.leaders.is_empty());
    let mut sources: Vec<(&StoreView, Aversion)> = leading.filter_map(|store| Some((store, store.aversion?))).collect();
    let Some(&(first, reason)) = sources.first() else {
        return Proposal::nothing("no leader has to move for leader-zones or `braid admin store evict-leaders`");
    };
    let turn = pass.seed() as usize % sources.len();
    sources.rotate_left(turn);
    let mut found = Findings::default();
    'stores: for (store, aversion) in sources.into_iter().take(SOURCES_MAX) {
        for region in around(&store.leaders, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| map.region(id)) {
            let next = choose::next_leader(map, region, store.id).and_then(|id| map.store(id));
            let Some(to) = next.filter(|to| to.aversion < store.aversion) else { continue };
            let plan = || pass.ready(Plan::transfer(region, to.id), format!("{} {}", store.id, aversion.text()));
            // One at a time, so that the next choice takes this transfer into account.
            if found.take(pass.held(region).map_or_else(plan, Err), 1) {
                break 'stores;
            }
        }
    }
    let proposal = found.proposal("region", || {
        let (title, led) = (first.title(), first.leaders.len());
        format!("{title} {}, but leads {led} regions that have no healthy replica in a better place", reason.text())
    });
    Proposal { stays: !proposal.wants(), ..proposal }
}
