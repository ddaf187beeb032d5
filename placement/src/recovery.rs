//! The way back from a lost quorum. Stores are given up for good, and the regions that have lost their quorum with them continue, each from
//! the newest replica that is left.
//!
//! ```text
//!  administrator ──► plan ──► Recovery, one entry of placement's log ──► stores with a chosen replica, by their heartbeats
//!                             the lost stores are refused from now on     1. make the replica the only peer (`braid_host`'s `force`)
//!                                                                         2. lead, once all others are ready
//! ```
//!
//! 1. Only placement's log decides from which replica a region continues. So no two replicas do, even if placement's leader changes.
//! 2. What was given up never votes again: its store is refused before it can elect a leader, and its peers are in no configuration that is
//!    as new.
//! 3. Nothing is given up that may still help: neither a store that responds, nor one whose return would be enough.
//!
//! Placement's own group is recovered in another way, without a decision by placement: [`alone`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use braid_host::LEAP;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::{ChosenCopy, ForcedReplica, Peer, Recovery, RegionEpoch};

use crate::planner::map::Copy;
use crate::planner::{RegionMap, RegionView, StoreView};

pub mod alone;
#[cfg(test)]
mod tests;

/// A region that has lost its quorum, and what is left of it.
#[derive(Debug)]
pub struct LostRegion<'a> {
    pub region: &'a RegionView,
    /// The remaining replicas, newest first.
    pub copies: Vec<(StoreId, &'a Copy)>,
}

/// What happens if some stores are given up.
#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// Regions that would continue without them, or have no replica left. Without those for which a decision is being carried out.
    pub regions: Vec<LostRegion<'a>>,
    /// The previous decision.
    before: &'a [ChosenCopy],
    map: Option<&'a RegionMap>,
    /// Stores that are not given up, and whose return would be enough for these regions without a leader.
    pub waiting: BTreeMap<StoreId, BTreeSet<RegionId>>,
    /// Silent stores that are not given up, and may have newer replicas of these lost regions.
    pub doubtful: BTreeMap<StoreId, BTreeSet<RegionId>>,
    /// Stores that are up, but have not reported their replicas of these lost regions yet.
    pub unsaid: BTreeMap<StoreId, BTreeSet<RegionId>>,
}

impl<'a> Plan<'a> {
    /// What happens if the stores `lost` never come back, after the previous decision `before`.
    pub fn new(map: &'a RegionMap, lost: &BTreeSet<StoreId>, before: &'a Recovery) -> Self {
        let mut plan = Self { before: &before.copies, ..Self::default() };
        let leaderless: BTreeSet<RegionId> = map.leaderless().collect();
        let is_up = |store: StoreId| map.store(store).is_some_and(StoreView::is_up);
        for region in leaderless.into_iter().filter_map(|id| map.region(id)) {
            let id = region.id();
            let silent = region.stores().filter(|store| !lost.contains(store) && !is_up(*store));
            if has_quorum(region.peers(), lost) {
                silent.for_each(|store| _ = plan.waiting.entry(store).or_default().insert(id));
                continue;
            }
            silent.for_each(|store| _ = plan.doubtful.entry(store).or_default().insert(id));
            let is_coming = |chosen: &ChosenCopy| {
                let store = StoreId(chosen.store_id);
                is_up(store) && !lost.contains(&store) && !reaches(region.news.region.region_epoch(), chosen)
            };
            if find(plan.before, id).is_some_and(is_coming) {
                continue;
            }
            let mut copies: Vec<_> =
                map.copies(id).filter(|(store, _)| is_up(*store) && !lost.contains(store)).collect();
            let unsaid = region.stores().filter(|store| is_up(*store) && !lost.contains(store));
            let unsaid = unsaid.filter(|store| copies.iter().all(|(other, _)| other != store));
            unsaid.for_each(|store| _ = plan.unsaid.entry(store).or_default().insert(id));
            let takes_keys = |copy: &Copy| others(map, id, copy).any(|other| is_served(map, other));
            copies.retain(|(_, copy)| !is_outdated(region, copy) || !takes_keys(copy));
            copies.sort_by_key(|(store, copy)| (Reverse((copy.last_term, copy.last_index)), *store));
            plan.regions.push(LostRegion { region, copies });
        }
        // If only an outdated replica is left, from before a split, the keys that were split off come back with it. Regions without any
        // replica are left out if their keys come back like this.
        let outdated = |lost: &LostRegion<'a>| {
            let (_, copy) = lost.copies.first()?;
            is_outdated(lost.region, copy).then(|| copy.range.clone())
        };
        let with_others: Vec<KeyRange> = plan.regions.iter().filter_map(outdated).collect();
        let comes_with = |lost: &LostRegion<'_>| {
            with_others.iter().any(|range| range.contains_range(&lost.region.news.region.range()))
        };
        plan.regions.retain(|lost| !lost.copies.is_empty() || !comes_with(lost));
        plan.map = Some(map);
        plan
    }

    /// The replicas from which regions continue.
    pub fn chosen(&self) -> Vec<ChosenCopy> {
        let chosen = self.regions.iter().filter_map(|lost| {
            let (store, copy) = lost.copies.first()?;
            let known = lost.region.news.region.region_epoch();
            let (id, peer_id) = (lost.region.id(), copy.peer.0);
            // A replica that was chosen before may have continued alone before it was lost, too.
            let before = find(self.before, id).and_then(|chosen| chosen.epoch).unwrap_or_default();
            let conf_ver = known.conf_ver.max(copy.epoch.conf_ver).max(before.conf_ver) + LEAP;
            // Its version must be higher than that of every region that had these keys.
            let covered = self.map.into_iter().flat_map(|map| others(map, id, copy));
            let versions = covered.map(|other| other.news.region.region_epoch().version);
            let version = versions.fold(known.version, u64::max) + 1;
            let (region_id, epoch) = (id.0, RegionEpoch { conf_ver, version });
            Some(ChosenCopy { region_id, store_id: store.0, peer_id, epoch: Some(epoch) })
        });
        chosen.collect()
    }
}

/// Whether a replica is from before the last known split or merge of its region.
fn is_outdated(region: &RegionView, copy: &Copy) -> bool {
    copy.epoch.version < region.news.region.region_epoch().version
}

/// Other regions with keys that this replica of `id` has, too.
fn others<'a>(map: &'a RegionMap, id: RegionId, copy: &Copy) -> impl Iterator<Item = &'a RegionView> + use<'a> {
    map.overlapping(&copy.range).filter(move |other| other.id() != id)
}

/// Whether a region has a leader, or has a replica from which it will continue.
fn is_served(map: &RegionMap, region: &RegionView) -> bool {
    map.store(region.leader_store()).is_some_and(StoreView::is_up) || map.copies(region.id()).next().is_some()
}

/// The decision about a region.
fn find(copies: &[ChosenCopy], region: RegionId) -> Option<&ChosenCopy> {
    let at = copies.binary_search_by_key(&region.0, |chosen| chosen.region_id).ok()?;
    copies.get(at)
}

/// Whether the voters that are not `lost` have a quorum: while voters are being changed, both a majority of the old and of the new ones.
fn has_quorum(peers: &[Peer], lost: &BTreeSet<StoreId>) -> bool {
    let sets = [|peer: &Peer| !peer.learner, |peer: &Peer| peer.learner == peer.changing];
    sets.into_iter().all(|votes| {
        let voters = peers.iter().filter(|peer| votes(peer));
        let left = voters.clone().filter(|peer| !lost.contains(&StoreId(peer.store_id))).count();
        left > voters.count() / 2
    })
}

/// Whether a region with a decision has a leader again, or no longer exists because it was merged into another one.
pub fn is_back(map: &RegionMap, chosen: &ChosenCopy) -> bool {
    map.get(RegionId(chosen.region_id)).is_none_or(|region| {
        let is_led = map.store(region.leader_store()).is_some_and(StoreView::is_up);
        is_led && reaches(region.news.region.region_epoch(), chosen)
    })
}

fn reaches(epoch: RegionEpoch, chosen: &ChosenCopy) -> bool {
    epoch.conf_ver >= chosen.epoch.unwrap_or_default().conf_ver
}

/// The orders for `store`, which has just reported that these replicas know no leader.
pub fn orders(recovery: &Recovery, map: &RegionMap, store: StoreId, named: &[RegionId]) -> Vec<ForcedReplica> {
    let own = named.iter().filter_map(|id| find(&recovery.copies, *id));
    let own: Vec<&ChosenCopy> = own.filter(|chosen| chosen.store_id == store.0).collect();
    // Whether the replica is the only peer of its region by now, and waits.
    let is_ready = |chosen: &ChosenCopy| {
        let mut copies = map.copies(RegionId(chosen.region_id));
        copies.any(|(on, copy)| on.0 == chosen.store_id && reaches(copy.epoch, chosen))
    };
    let leads = !own.is_empty() && recovery.copies.iter().all(|chosen| is_ready(chosen) || is_back(map, chosen));
    let order = |chosen: &ChosenCopy| {
        let ChosenCopy { region_id, peer_id, epoch, .. } = *chosen;
        ForcedReplica { region_id, peer_id, epoch, leads }
    };
    own.into_iter().filter(|chosen| leads || !is_ready(chosen)).map(order).collect()
}

/// Whether placement's group has continued from one member's copy ([`alone`]) at some time before `term`, so that later changes may be
/// lost. No group has as many elections.
pub fn has_lost_changes(term: Term) -> bool {
    term.0 > LEAP
}
