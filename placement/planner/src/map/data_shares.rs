//! Each store's *share*: the part of all data of which it holds a replica once nothing has to be repaired or drained, and stores are
//! balanced.
//!
//! The replicas of a region are divided among the zones by their data weights, within the limits that isolation sets: with three zones and
//! three replicas, each zone gets one whatever it weighs. A zone's part is divided among its racks in the same way, and so on down to the
//! stores. A share only guides the choice between moves, so it need not be exact where labels are missing or narrower labels bind.

use std::collections::BTreeMap;

use braid_proto::id::StoreId;

use super::{RegionMap, StoreView, choose_cover};
use crate::PlannerConfig;

/// So many halvings exhaust the precision of an `f64`.
const HALVINGS: usize = 64;

impl RegionMap {
    /// Computes the shares and the cover. Stores that are being emptied, or stay empty, have no share.
    pub fn assign_shares(&mut self, config: &PlannerConfig, now_ms: u64) {
        let staying: Vec<&StoreView> =
            self.stores().filter(|store| config.keeps(store, now_ms) && !config.spares(store)).collect();
        let mut shares = BTreeMap::new();
        divide(&staying, config.replicas as f64, 0, &mut shares);
        self.cover = choose_cover(&staying, config.replicas, None, |_| true);
        self.stores.values_mut().for_each(|store| store.share = shares.get(&store.id).copied().unwrap_or(0.0));
    }

    /// By how many bytes a store exceeds its share after the operators in progress; negative if it lacks some.
    pub fn excess(&self, store: &StoreView) -> f64 {
        store.planned.bytes as f64 - (store.share * self.data_bytes as f64).round()
    }
}

/// Divides `copies` of all data among `stores`, which share the domains of all location labels before `level`.
fn divide(stores: &[&StoreView], copies: f64, level: usize, shares: &mut BTreeMap<StoreId, f64>) {
    if stores.len() == 1 || copies >= stores.len() as f64 {
        return shares.extend(stores.iter().map(|store| (store.id, copies.min(1.0))));
    }
    let mut domains: BTreeMap<Option<u64>, Vec<&StoreView>> = BTreeMap::new();
    for store in stores {
        // Below the narrowest label, each store is a domain.
        domains.entry(store.location.get(level).copied().unwrap_or(Some(store.id.0))).or_default().push(store);
    }
    let places = |each: usize| domains.values().map(|domain| domain.len().min(each)).sum::<usize>() as f64;
    // Isolation lets no domain have more replicas of a region than it must, nor fewer than it can.
    let most = (1..stores.len()).find(|each| places(*each) >= copies).unwrap_or(stores.len());
    let limits = domains.values().map(|domain| {
        let weight: f64 = domain.iter().map(|store| store.data_weight).sum();
        (weight, domain.len().min(most - 1) as f64, domain.len().min(most) as f64)
    });
    let limits: Vec<(f64, f64, f64)> = limits.collect();
    let parts = |fill: f64| limits.iter().map(move |(weight, least, most)| (fill * weight).clamp(*least, *most));
    let (mut low, mut high) = (0.0, most as f64 / super::WEIGHT_MIN);
    for _ in 0..HALVINGS {
        let fill = f64::midpoint(low, high);
        if parts(fill).sum::<f64>() <= copies { low = fill } else { high = fill }
    }
    domains.values().zip(parts(low)).for_each(|(domain, part)| divide(domain, part, level + 1, shares));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shares in per cent of stores in these zones. The first store has the weight `first`.
    fn shares(zones: &str, first: f64, replicas: usize) -> Vec<u32> {
        let mut map = RegionMap::new(vec!["zone".to_owned()]);
        for (id, zone) in (1..).zip(zones.chars()) {
            let weight = if id == 1 { first } else { 1.0 };
            map.put_store(StoreId(id), [("zone".to_owned(), zone.to_string())].into(), weight);
        }
        map.weigh();
        map.assign_shares(&PlannerConfig { replicas, ..PlannerConfig::default() }, 0);
        map.stores().map(|store| (store.share * 100.0).round() as u32).collect()
    }

    #[test]
    fn an_empty_store_that_cannot_be_reached_has_no_share() {
        let mut map = RegionMap::new(Vec::new());
        (1..=4).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
        map.store_mut(StoreId(4)).is_unreachable = true;
        map.assign_shares(&PlannerConfig::default(), 0);
        assert_eq!(Vec::from_iter(map.stores().map(|store| store.share)), [1.0, 1.0, 1.0, 0.0]);
    }

    #[test]
    fn shares_follow_weights_as_far_as_isolation_allows() {
        assert_eq!(shares("aaaaa", 1.0, 3), [60; 5]);
        assert_eq!(shares("aaaaa", 9.0, 3), [100, 50, 50, 50, 50], "a store has at most one replica of a region");
        assert_eq!(shares("abca", 3.0, 3), [75, 100, 100, 25]);
        assert_eq!(shares("aaaabcd", 1.0, 3), [25, 25, 25, 25, 67, 67, 67]);
        assert_eq!(shares("aaaaab", 1.0, 3), [40, 40, 40, 40, 40, 100]);
        assert_eq!(shares("aaaabbc", 1.0, 5), [50, 50, 50, 50, 100, 100, 100]);
        assert_eq!(shares("ab", 1.0, 3), [100, 100]);
        assert_eq!(shares("", 1.0, 3), [0; 0]);
    }
}
