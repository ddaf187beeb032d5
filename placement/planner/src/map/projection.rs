//! A copy of the map in which moves take no time, for `forecast`.

use std::collections::BTreeSet;

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Peer;

use super::{RegionBackoff, RegionMap, RegionView, StoreAvailability, TargetPlacement};
use crate::PlannerConfig;

impl RegionMap {
    /// What schedulers read of this map, after all that only takes time: operators, catching up, backoffs, and the return of stores
    /// that are not given up yet.
    pub(crate) fn settled(&self, config: &PlannerConfig, now_ms: u64) -> Self {
        let mut map = Self {
            regions: self.regions.clone(),
            unreported: self.unreported.clone(),
            index: self.index.clone(),
            stores: self.stores.clone(),
            location_labels: self.location_labels.clone(),
            distinguishing: self.distinguishing.clone(),
            relabelled: self.relabelled.clone(),
            differing: self.differing.clone(),
            scatter: self.scatter.clone(),
            chosen_leaders: self.chosen_leaders.clone(),
            gathering: self.gathering.clone(),
            colocated_with_leader: self.colocated_with_leader,
            has_unknown_location: self.has_unknown_location,
            holds_partial_labels: self.holds_partial_labels,
            ignores_partners: self.ignores_partners,
            is_restoring: self.is_restoring,
            replicas: self.replicas,
            newest_id: self.newest_id,
            data_bytes: self.data_bytes,
            thin: self.thin,
            balance: self.balance,
            ..Self::default()
        };
        for store in map.stores.values_mut() {
            (store.receiving, store.sending, store.receiving_bytes, store.is_warming_up) = (0, 0, 0, false);
            if !config.should_replace_store(store, now_ms) {
                (store.state, store.unresponsive_ms, store.is_stopping) = (StoreAvailability::Up, 0, false);
            }
        }
        map.regions.values_mut().for_each(|region| region.backoff = RegionBackoff::default());
        for region in self.index.unhealthy.union(&self.index.moving).filter_map(|id| self.regions.get(id)) {
            let stays = || TargetPlacement { stores: region.stores().collect(), leader: None };
            map.settle(region.id(), &region.goal.clone().unwrap_or_else(stays), &config.learning);
        }
        map
    }

    /// Puts a region at its goal, as if an operator had just ended. The `learning` stores get no vote.
    pub(crate) fn settle(&mut self, id: RegionId, goal: &TargetPlacement, learning: &BTreeSet<StoreId>) {
        let Some(region) = self.regions.get(&id) else { return };
        let (before, bytes, leader) = (region.reported.region.clone(), region.reported.bytes, successor(region, goal));
        let mut peers = Vec::new();
        for store in &goal.stores {
            let known = before.peer_on(*store);
            if known.is_none() {
                self.newest_id += 1;
                let space = &mut self.store_mut(*store).available_bytes;
                *space = space.saturating_sub(bytes);
            }
            let learner = learning.contains(store) && known.is_none_or(|peer| peer.learner);
            peers.push(Peer { learner, ..Peer::voter(known.map_or(self.newest_id, |peer| peer.id), store.0) });
        }
        for left in before.peers.iter().map(|peer| StoreId(peer.store_id)).filter(|id| !goal.stores.contains(id)) {
            let space = &mut self.store_mut(left).available_bytes;
            *space = space.saturating_add(bytes);
        }
        self.change_region(id, |region| {
            let reported = &mut region.reported;
            reported.down.clear();
            reported.region.peers = peers;
            reported.leader = reported.region.peer_on(leader).map_or(PeerId::INVALID, |peer| PeerId(peer.id));
            (reported.catching_up, reported.joint, reported.copying) = (Vec::new(), false, false);
            (region.lagging_since, region.goal) = (Vec::new(), None);
        });
    }
}

/// The store that leads a region at its goal.
fn successor(region: &RegionView, goal: &TargetPlacement) -> StoreId {
    let leader = goal.leader.unwrap_or(region.leader_store());
    let has_left = leader.is_valid() && !goal.stores.contains(&leader);
    goal.stores.last().copied().filter(|_| has_left).unwrap_or(leader)
}
