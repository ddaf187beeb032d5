//! A fixed layout of teams: two copysets for each store, which give it up to twelve partners.
//!
//! Moving a replica takes much longer than a split. So a cluster starts with one region for each copyset, which is moved while it is
//! empty. It is split into a third for each leader, and then into all regions, which inherit their leaders.

use std::collections::BTreeSet;

use anyhow::ensure;
use braid_proto::key::user_key;
use bytes::Bytes;
use futures::future::join_all;

use crate::admin::AdminEndpoint;
use crate::cluster::ProcessCluster;
use crate::compare::layout::{self, until_placed};
use crate::keys::KeySpace;
use crate::scale::growth::QUICK_MOVES;

const REPLICAS: usize = 3;
/// The stores of the copysets that begin at a store, as distances from it. All differences within them are distinct.
const SHAPES: [[usize; REPLICAS]; 2] = [[0, 1, 3], [0, 4, 9]];

/// Where the replicas and leaders of all regions belong. The regions of a copyset are neighbours.
#[derive(Debug, Clone, Copy)]
pub(super) struct CopysetLayout {
    stores: usize,
    regions_per_copyset: usize,
}

impl CopysetLayout {
    /// The number of regions is rounded up, so that all stores lead equally many.
    pub fn new(stores: usize, regions: usize) -> Self {
        let regions_per_copyset = regions.div_ceil(SHAPES.len() * stores).next_multiple_of(REPLICAS);
        Self { stores, regions_per_copyset }
    }

    pub fn copysets(self) -> usize {
        SHAPES.len() * self.stores
    }

    pub fn regions(self) -> usize {
        self.copysets() * self.regions_per_copyset
    }

    /// Arranges a new cluster that has one region for each copyset. Its schedulers stay paused.
    pub async fn arrange(self, cluster: &ProcessCluster, keys: &KeySpace) -> anyhow::Result<()> {
        let mut admin = cluster.admin().await?;
        admin.pause_schedulers(true).await?;
        admin.set(&QUICK_MOVES).await?;
        for regions_per_copyset in BTreeSet::from([1, REPLICAS, self.regions_per_copyset]) {
            let stage = Self { regions_per_copyset, ..self };
            until_placed(async |made| stage.split(&mut admin, keys, made).await).await?;
            stage.place(cluster).await?;
        }
        Ok(())
    }

    /// Moves the replicas and leaders that are not in their place.
    pub async fn place(self, cluster: &ProcessCluster) -> anyhow::Result<()> {
        let mut admin = cluster.admin().await?;
        let stores: Vec<_> = cluster.stores.iter().map(|store| store.name.as_str()).collect();
        let stores_of = |region| self.stores_of(region);
        until_placed(async |placed| layout::place(&mut admin, &stores, stores_of, placed).await).await
    }

    /// Succeeds if placement knows all regions. Otherwise requests the missing splits. Raises `made` to the number of regions.
    async fn split(self, admin: &mut AdminEndpoint, keys: &KeySpace, made: &mut usize) -> anyhow::Result<()> {
        let regions = admin.regions().await?.into_iter().filter_map(|state| state.report?.region);
        let starts: BTreeSet<Bytes> = regions.map(|region| region.start).collect();
        *made = starts.len().max(*made);
        let start_of = |region: usize| user_key(&keys.key(keys.count * region as u64 / self.regions() as u64));
        let splits = (0..self.copysets()).map(|copyset| {
            // From the last key down: the left half keeps its leader, so it can be split again at once.
            let cuts = (1..self.regions_per_copyset).rev().map(|at| start_of(copyset * self.regions_per_copyset + at));
            let (mut admin, missing) = (admin.clone(), cuts.filter(|cut| !starts.contains(cut)).collect::<Vec<_>>());
            async move {
                for cut in missing {
                    admin.split(cut).await?;
                }
                anyhow::Ok(())
            }
        });
        join_all(splits).await.into_iter().collect::<anyhow::Result<()>>()?;
        ensure!(starts.len() >= self.regions(), "{} of {} regions have reported", starts.len(), self.regions());
        Ok(())
    }

    /// The stores of a region, its leader first.
    fn stores_of(self, region: usize) -> [usize; REPLICAS] {
        let (copyset, position) = (region / self.regions_per_copyset, region % self.regions_per_copyset);
        let mut stores =
            SHAPES[copyset / self.stores % SHAPES.len()].map(|distance| (copyset + distance) % self.stores);
        // In a small cluster, two distances can lead to the same store.
        for replica in 1..REPLICAS {
            while stores[..replica].contains(&stores[replica]) {
                stores[replica] = (stores[replica] + 1) % self.stores;
            }
        }
        stores.rotate_left(position * REPLICAS / self.regions_per_copyset);
        stores
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(stores: usize) -> Vec<[usize; REPLICAS]> {
        let layout = CopysetLayout::new(stores, 24 * stores);
        (0..layout.regions()).map(|region| layout.stores_of(region)).collect()
    }

    #[test]
    fn all_stores_get_equally_many_leaders_and_replicas() {
        for stores in 3..=24 {
            let regions = regions(stores);
            assert!(regions.iter().all(|[a, b, c]| a != b && b != c && a != c));
            for store in 0..stores {
                let led = regions.iter().filter(|region| region[0] == store).count();
                assert_eq!((led, regions.iter().filter(|region| region.contains(&store)).count()), (24, 72));
            }
        }
    }

    #[test]
    fn the_last_splits_leave_every_leader_in_place() {
        let (thirds, all) = (CopysetLayout::new(6, 1), CopysetLayout::new(6, 144));
        assert_eq!((thirds.regions(), all.regions()), (36, 144));
        assert!((0..144).all(|region| all.stores_of(region) == thirds.stores_of(region / 4)));
    }
}
