//! Which stores a region prefers. With this order, little more data moves than necessary when a store joins or leaves.
//!
//! Stores are on a consistent-hash ring, with a number of points proportional to their weight. A region's stores are in the order in which
//! they appear on the ring, clockwise from the region's position. A store that joins is only inserted: the others keep their order. So a
//! choice that also considers labels changes only because of the new store. The order is just a preference: labels, space and balance are
//! more important.
//!
//! The time to build a ring grows with the square of its points. So their number is limited, and the ring is built when it is first used.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use braid_proto::id::{RegionId, StoreId};
use consistent_hash_ring::{Ring, RingBuilder};

use crate::hash_ring::{VNODES, spread};

/// Most points of one store. A weight far above the others needs no finer ring.
const VNODES_MAX: f64 = 4_096.0;
/// Most points of all stores together, apart from rounding. Above it, the points of every store are halved until they fit.
const POINTS_MAX: usize = 8_192;

/// The ring, and the orders that follow from it.
#[derive(Debug, Default)]
pub struct StorePreference {
    stores: Vec<(u64, usize)>,
    /// The ends of the stores' arcs on the ring, in order.
    arcs: OnceLock<Vec<(u64, StoreId)>>,
}

impl StorePreference {
    /// Sets the stores and their weights.
    pub fn set(&mut self, stores: impl Iterator<Item = (StoreId, f64)>) {
        let points = |weight: f64| (VNODES as f64 * weight).round().clamp(1.0, VNODES_MAX) as usize;
        let stores: Vec<(u64, usize)> = stores.map(|(id, weight)| (id.0, points(weight))).collect();
        if stores != self.stores {
            *self = Self { stores, arcs: OnceLock::new() };
        }
    }

    /// The stores of all arcs, from a region's position on. Each store appears many times.
    pub fn clockwise(&self, region: RegionId) -> impl Iterator<Item = StoreId> + '_ {
        let (arcs, place) = (self.arcs.get_or_init(|| build(&self.stores)), spread(region.0));
        let from = arcs.partition_point(|(end, _)| *end < place);
        arcs[from..].iter().chain(&arcs[..from]).map(|(_, store)| *store)
    }

    pub fn order(&self, region: RegionId) -> impl Iterator<Item = StoreId> + '_ {
        let mut named = BTreeSet::new();
        self.clockwise(region).filter(move |store| named.insert(*store)).take(self.stores.len())
    }

    /// The position of a store in that order. If it is not on the ring, the number of stores.
    pub fn rank(&self, region: RegionId, store: StoreId) -> usize {
        self.order(region).position(|other| other == store).unwrap_or(self.stores.len())
    }
}

fn build(stores: &[(u64, usize)]) -> Vec<(u64, StoreId)> {
    let wanted: usize = stores.iter().map(|(_, points)| points).sum();
    let divisor = wanted.div_ceil(POINTS_MAX).next_power_of_two();
    let nodes = stores.iter().map(|(id, points)| (*id, points.div_ceil(divisor)));
    let ring: Ring<u64> = RingBuilder::default().weighted_nodes_iter(nodes).build();
    ring.resident_ranges().map(|arc| (*arc.keys().end(), StoreId(*arc.node()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_is_built_when_it_is_used_and_stays_small() {
        for (stores, weight) in [(0, 1.0), (20, 32.0), (1_000, 1.0)] {
            let mut preference = StorePreference::default();
            preference.set((1..=stores).map(|id| (StoreId(id), weight)));
            assert!(preference.arcs.get().is_none());
            assert_eq!(preference.order(RegionId(7)).count() as u64, stores);
            assert!(preference.clockwise(RegionId(7)).count() <= POINTS_MAX);
        }
    }
}
