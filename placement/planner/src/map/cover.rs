//! The *cover*: the fewest stores that can together hold a replica of every region while data is balanced. Leaders gather there.
//!
//! With no more zones than replicas, every zone has a replica of every region, so one zone is the cover: the sequencer's, or else the
//! smallest. Otherwise the cover is the oldest stores, zone by zone, until they have one replica's share of the data. "Zone" stands for the
//! widest location label by which stores differ.
//!
//! No replica moves because of the cover. It only decides between equally good places (`partners`).

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::StoreId;

use super::StoreView;

/// The cover among `stores`, which are ordered by id. It contains only stores that `is_eligible` accepts, even if those are too few.
/// `sequencer`: the store in the process of the placement leader.
pub fn choose_cover(
    stores: &[&StoreView],
    replicas: usize,
    sequencer: Option<StoreId>,
    is_eligible: impl Fn(&StoreView) -> bool,
) -> BTreeSet<StoreId> {
    let eligible = |store: &&StoreView| is_eligible(store);
    if stores.len() <= replicas {
        return stores.iter().copied().find(eligible).map(|store| store.id).into_iter().collect();
    }
    let differs = |level: &usize| stores.iter().any(|store| store.location[*level] != stores[0].location[*level]);
    let level = (0..stores[0].location.len()).find(differs);
    let mut by_zone: BTreeMap<Option<u64>, Vec<&StoreView>> = BTreeMap::new();
    for store in stores {
        by_zone.entry(level.and_then(|level| store.location[level])).or_default().push(store);
    }
    // Labels may keep these stores empty, so they come last.
    let unlabelled = by_zone.remove(&None).unwrap_or_default();
    let mut zones: Vec<Vec<&StoreView>> = by_zone.into_values().collect();
    zones.sort_by_key(|zone| (!zone.iter().all(eligible), zone[0].id));
    let whole_zones = zones.iter().filter(|zone| zone.iter().all(eligible));
    let best = whole_zones.min_by_key(|zone| (zone.iter().all(|store| Some(store.id) != sequencer), zone.len()));
    if let Some(zone) = best.filter(|_| (2..=replicas).contains(&zones.len())) {
        return zone.iter().map(|store| store.id).collect();
    }
    let hundredths = |store: &StoreView| (store.data_weight * 100.0).round() as u64;
    let mut lacking = stores.iter().map(|store| hundredths(store)).sum::<u64>().div_ceil(replicas as u64);
    let mut cover = BTreeSet::new();
    for store in zones.into_iter().flatten().chain(unlabelled).filter(eligible) {
        if lacking == 0 {
            break;
        }
        cover.insert(store.id);
        lacking = lacking.saturating_sub(hundredths(store));
    }
    cover
}
