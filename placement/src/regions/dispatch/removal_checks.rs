//! Whether the cluster still needs a store. However long a store was away, its data is valid when it comes back: peer ids are never reused,
//! and a peer that was removed from its region is told so. So a store is rejected only if it is no longer needed.
//!
//! Every question whether a store may go is answered here. A map with gaps can say no; only a [`CompleteMap`] says yes (rule K2).

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::RemoveStore;
use braid_host::votes_old;
use braid_planner::{CompleteMap, Operator, RegionView};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{LeaderlessReplica, Peer};
use tokio::time::Instant;

use super::OperatorDispatcher;
use crate::stores::liveness::LivenessTracker;

/// Why stores may not go.
#[derive(Debug)]
pub enum RemovalBlocker {
    /// These regions need them. Never empty.
    By(Vec<RegionId>),
    /// Some regions are unknown, and may need them. The text says which, and what to do.
    Unknown(String),
}

impl OperatorDispatcher {
    /// A view of all regions, for conclusions from missing reports: that a store can be removed, that it is empty, or that the cluster is
    /// balanced or healthy (rule K2).
    ///
    /// # Errors
    /// Which keys are unknown, and what to do.
    pub fn complete_map(&self) -> Result<CompleteMap<'_>, String> {
        self.ready()?;
        self.planner.map().complete_map().map_err(|gaps| {
            format!("no leader has reported the {gaps}: start the unresponsive stores, which may hold these keys")
        })
    }

    /// A store says that this peer never votes again, because it has lost data.
    pub fn on_peer_lost(&mut self, replica: &LeaderlessReplica) {
        let now_ms = self.now_ms();
        self.planner.map_mut().on_peer_data_lost(replica, now_ms);
    }

    /// How long some region has been unknown without interruption. A split or merge leaves a gap until both halves, or the merged region,
    /// are reported.
    pub fn unknown_for(&self) -> Duration {
        self.unknown_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether some region has been unknown ever since this member began to lead.
    pub fn has_never_known_all(&self) -> bool {
        self.unknown_since == Some(self.began)
    }

    /// Whether a region may depend on this store: one does, or not every region has been reported. A region without a majority reports
    /// nothing, and may be waiting for just this store.
    pub fn may_need(&self, store: StoreId) -> bool {
        !self.complete_map().is_ok_and(|whole| whole.is_store_unused(store))
    }

    /// Checks that every region with a voter on `store` has a quorum of healthy voters without it, and without all that are `gone`.
    pub fn can_lose(&self, store: StoreId, gone: &BTreeSet<StoreId>) -> Result<(), RemovalBlocker> {
        self.none_needs(&[store], |region| self.depends_on(region, &[store], gone))
    }

    /// Checks that every region with a voter on these stores has a quorum that responds. Without one it cannot even move elsewhere.
    pub fn can_empty(&self, stores: &[StoreId]) -> Result<(), RemovalBlocker> {
        let map = self.planner.map();
        self.none_needs(stores, |region| {
            lacks_quorum(region, &region.voter_stores(), stores, |peer| region.responds(map, peer))
        })
    }

    /// Checks that every region on these stores has a quorum of healthy voters without them, and without all that are `gone`. Names
    /// regions only when all are known.
    pub fn can_spare(&self, stores: &[StoreId], gone: &BTreeSet<StoreId>) -> Result<(), RemovalBlocker> {
        let needs = |region: &RegionView| self.depends_on(region, stores, gone);
        self.complete_map().map_err(RemovalBlocker::Unknown)?.none_needs(stores, needs).map_err(RemovalBlocker::By)
    }

    /// How many voters on these leaving stores are about to be removed, see [`braid_planner::Planner::voter_removals_due`].
    pub fn voter_removals_due(&self, stores: &[StoreId]) -> usize {
        stores.iter().map(|store| self.planner.voter_removals_due(*store, self.now_ms()).len()).sum()
    }

    /// Whether a region lacks a healthy quorum without `stores` and all that are `gone`: among its voters, the outgoing ones of a joint
    /// configuration, or those of a change that is already ordered. The planner checks later changes.
    fn depends_on(&self, region: &RegionView, stores: &[StoreId], gone: &BTreeSet<StoreId>) -> bool {
        let stays = |peer: &Peer| {
            let store = StoreId(peer.store_id);
            !gone.contains(&store) && !stores.contains(&store) && region.is_peer_healthy(self.planner.map(), peer)
        };
        let outgoing = region.peers().iter().filter(|peer| votes_old(peer)).map(|peer| StoreId(peer.store_id));
        let ordered = self.planner.operators().on(region.id()).and_then(Operator::ordered_voters);
        let mut configurations = [region.voter_stores(), outgoing.collect()].into_iter().chain(ordered);
        configurations.any(|voters| lacks_quorum(region, &voters, stores, stays))
    }

    /// Like [`CompleteMap::none_needs`], but also names regions while others are unknown.
    fn none_needs(&self, stores: &[StoreId], needs: impl Fn(&RegionView) -> bool) -> Result<(), RemovalBlocker> {
        match self.complete_map() {
            Ok(whole) => whole.none_needs(stores, needs).map_err(RemovalBlocker::By),
            // A store that has not reported to a new leader yet need not be down.
            Err(why) if !self.ready => Err(RemovalBlocker::Unknown(why)),
            Err(why) => {
                let known = self.planner.map().known_to_need(stores, needs);
                Err(if known.is_empty() { RemovalBlocker::Unknown(why) } else { RemovalBlocker::By(known) })
            }
        }
    }

    /// Stores that have been unresponsive for so long that neither their return nor the probation of their replacement has to be waited
    /// for, each with that replacement.
    pub fn long_replaced_stores(
        &self,
        liveness: &LivenessTracker,
        now: Instant,
    ) -> impl Iterator<Item = (StoreId, StoreId)> {
        let config = self.planner.config();
        let silence_max = Duration::from_millis(config.store_down_ms_max.max(config.store_proven_ms_min));
        let replaced = config.replaced_stores.replaced.iter().map(|(old, new)| (*old, *new));
        replaced.filter(move |(old, _)| liveness.unresponsive_across_terms(*old, now) > silence_max)
    }

    /// One of these that can be removed from the list, because no region depends on it.
    pub fn removable_store(&self, liveness: &LivenessTracker, now: Instant) -> Option<RemoveStore> {
        let (old, new) = self.long_replaced_stores(liveness, now).find(|(old, _)| !self.may_need(*old))?;
        let why = format!(
            "it had been unresponsive for {} s, {new} had its name, and no region depended on it any more",
            liveness.unresponsive_across_terms(old, now).as_secs()
        );
        Some(RemoveStore { store_id: old.0, why })
    }
}

/// Whether some of the `voters` are on `stores`, and those that count are too few for a quorum.
fn lacks_quorum(region: &RegionView, voters: &[StoreId], stores: &[StoreId], counts: impl Fn(&Peer) -> bool) -> bool {
    let counted = voters.iter().filter(|store| region.reported.region.peer_on(**store).is_some_and(&counts));
    voters.iter().any(|voter| stores.contains(voter)) && counted.count() <= voters.len() / 2
}
