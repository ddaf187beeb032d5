//! Teams: the sets of stores on which a large cluster keeps its regions (`docs/decisions/0027-copysets-and-scaling.md`).
//!
//! 1. Each store has a few points on a consistent-hash ring, by its data weight.
//! 2. Each point begins a team. The further members are the next stores on the ring that are as far from the earlier ones as labels allow.
//! 3. Two stores are *partners* if some team has both. A region *strays* if two of its voters are not partners.
//!
//! A store that joins or leaves changes only the teams around its points. Nothing is stored: each leader forms the teams again.
//!
//! In a cluster of any size, a region should also have exactly one replica on the cover (`cover`), so that few stores can lead all regions.
//! A small cluster of equal stores has one team around each store of the cover instead of the ring's teams, if its stores divide evenly.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{RegionId, StoreId};
use consistent_hash_ring::{Ring, RingBuilder};

use super::cover::teams_around;
use super::stores::closeness;
use super::{RegionMap, RegionView, StoreView, choose_cover};
use crate::hash_ring::spread;

/// Up to this many stores, the ring forms no teams.
pub const FREE_STORES_MAX: usize = 12;
/// Points of a store with the mean weight. With three replicas, each point brings three teams and four partners.
const POINTS: f64 = 3.0;
/// Points of the lightest store. With one, it could take data only while the same few partners do.
const POINTS_MIN: usize = 2;
/// Points of all stores together, at least. Among few stores the same partners come up repeatedly, so it takes more points to find twelve.
const RING_POINTS_MIN: f64 = 96.0;
/// Regions that are compared with changed teams in one round.
const CHECKED_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub struct Copysets {
    replicas: usize,
    /// Ordered by id. Empty if there are no teams.
    members: Vec<CopysetMember>,
    copysets: BTreeMap<StoreId, BTreeSet<Vec<StoreId>>>,
    partners: BTreeMap<StoreId, BTreeSet<StoreId>>,
    /// What any two members add to the crowding, at least: the places that all share.
    closeness_min: u64,
    strays: BTreeSet<RegionId>,
    /// Regions from this one on may not have been compared with these teams yet.
    unchecked: Option<RegionId>,
    cover: BTreeSet<StoreId>,
    /// The teams of a small cluster.
    around_cover: Vec<Vec<StoreId>>,
}

#[derive(Debug, PartialEq, Eq)]
struct CopysetMember {
    id: StoreId,
    points: usize,
    location: Vec<Option<u64>>,
}

impl Copysets {
    /// Whether there are teams. Otherwise any stores may share a region.
    pub fn exist(&self) -> bool {
        !self.members.is_empty()
    }

    /// Whether these are the teams of a small cluster, which only serve gathered leaders.
    pub fn are_around_cover(&self) -> bool {
        !self.around_cover.is_empty()
    }

    pub fn of(&self, store: StoreId) -> impl Iterator<Item = &Vec<StoreId>> {
        self.copysets.get(&store).into_iter().flatten()
    }

    /// The other stores in these teams.
    pub fn partners(&self, store: StoreId) -> impl Iterator<Item = StoreId> {
        self.partners.get(&store).into_iter().flatten().copied()
    }

    /// How many of `stores` should share no region with `added`.
    pub fn count_non_partners(&self, stores: &[StoreId], added: StoreId) -> usize {
        let partners = self.partners.get(&added);
        stores.iter().filter(|other| self.exist() && !partners.is_some_and(|known| known.contains(*other))).count()
    }

    /// Whether these stores may share a region.
    pub fn allow(&self, stores: &[StoreId]) -> bool {
        stores.iter().enumerate().all(|(position, store)| self.count_non_partners(&stores[..position], *store) == 0)
    }

    /// Whether all voters of a region are partners after the one on `from` has moved to `to`.
    pub fn keeps(&self, region: &RegionView, from: StoreId, to: StoreId) -> bool {
        !self.exist() || self.allow(&region.voters_after(from, to))
    }

    /// No store adds less to the crowding of this many others.
    pub fn crowding_added_min(&self, others: usize) -> u64 {
        self.closeness_min * others as u64
    }

    /// The cover, whatever administrators prefer for leaders.
    pub fn cover(&self) -> &BTreeSet<StoreId> {
        &self.cover
    }

    /// How many of these stores are in the cover.
    pub fn count_in_cover(&self, stores: &[StoreId]) -> usize {
        stores.iter().filter(|store| self.cover.contains(store)).count()
    }

    /// How well a region on these stores suits the cover; 0 is best. A second replica there takes the space of another region's first.
    pub fn cover_misfit(&self, stores: &[StoreId]) -> i64 {
        self.count_in_cover(stores).checked_sub(1).map_or(2, |surplus| surplus as i64)
    }

    pub fn strays(&self) -> &BTreeSet<RegionId> {
        &self.strays
    }

    /// Whether no other region strays.
    pub fn is_checked(&self) -> bool {
        self.unchecked.is_none()
    }

    pub(super) fn add(&mut self, region: &RegionView) {
        if self.exist() && !self.allow(&region.voter_stores()) {
            self.strays.insert(region.id());
        }
    }

    pub(super) fn remove(&mut self, region: RegionId) {
        self.strays.remove(&region);
    }

    fn form(members: Vec<CopysetMember>, replicas: usize, around_cover: Vec<Vec<StoreId>>) -> Self {
        let Some(first) = members.first() else { return Self { replicas, ..Self::default() } };
        let any_known = |level: usize| members.iter().find_map(|member| member.location[level]);
        let known: Vec<Option<u64>> = (0..first.location.len()).map(any_known).collect();
        let closeness_min = members.iter().map(|other| closeness(&known, &other.location)).min().unwrap_or(0);
        let mut formed = Self { replicas, closeness_min, unchecked: Some(RegionId::INVALID), ..Self::default() };
        let mut copysets = around_cover.clone();
        if copysets.is_empty() {
            let circle = circle(&members);
            copysets.extend((0..circle.len()).map(|start| formed.copyset_at(&circle, start, &members)));
        }
        for copyset in copysets {
            for id in &copyset {
                formed.partners.entry(*id).or_default().extend(copyset.iter().filter(|other| *other != id));
                formed.copysets.entry(*id).or_default().insert(copyset.clone());
            }
        }
        Self { members, around_cover, ..formed }
    }

    /// The team that begins at a point, ordered by id.
    fn copyset_at(&self, circle: &[&CopysetMember], start: usize, members: &[CopysetMember]) -> Vec<StoreId> {
        let mut copyset = vec![circle[start]];
        while copyset.len() < self.replicas {
            // `None` for those in the team.
            let added = |member: &CopysetMember| -> Option<u64> {
                copyset
                    .iter()
                    .map(|own| (own.id != member.id).then(|| closeness(&own.location, &member.location)))
                    .sum()
            };
            let ideal = Some(self.crowding_added_min(copyset.len()));
            let least = match members.iter().any(|member| added(member) == ideal) {
                true => ideal,
                false => members.iter().filter_map(added).min(),
            };
            let next = circle[start..].iter().chain(circle).copied().find(|member| added(member) == least);
            copyset.push(next.expect("every member is on the ring"));
        }
        let mut ids: Vec<StoreId> = copyset.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        ids
    }
}

impl RegionMap {
    /// The teams, as of the last [`Self::form_copysets`].
    pub fn copysets(&self) -> &Copysets {
        &self.copysets
    }

    /// Forms teams of the stores that `takes_part` accepts, unless they would be the same. Compares some more regions with them.
    /// `gathers`: whether the settings let leaders gather.
    pub fn form_copysets(&mut self, replicas: usize, gathers: bool, takes_part: impl Fn(&StoreView) -> bool) {
        let stores: Vec<&StoreView> = self.stores().filter(|store| !store.draining && takes_part(store)).collect();
        let cover = choose_cover(&stores, replicas, None, |_| true);
        let is_large = stores.len() > FREE_STORES_MAX;
        // Capacity comes first: while load is spread, a small cluster's replicas may go anywhere.
        let may_gather = replicas > 1 && gathers && !self.balance.spreads();
        let around_cover = if may_gather && !is_large { teams_around(&cover, &stores, replicas) } else { Vec::new() };
        let has_teams = (replicas > 1 && is_large) || !around_cover.is_empty();
        let members = if has_teams { members(&stores) } else { Vec::new() };
        let formed = &self.copysets;
        if members != formed.members || replicas != formed.replicas || around_cover != formed.around_cover {
            self.copysets = Copysets::form(members, replicas, around_cover);
        }
        self.copysets.cover = cover;
        if let Some(first) = self.copysets.unchecked {
            let mut left = self.regions.range(first..);
            left.by_ref().take(CHECKED_MAX).for_each(|(_, region)| self.copysets.add(region));
            self.copysets.unchecked = left.next().map(|(id, _)| *id);
        }
    }
}

fn members(stores: &[&StoreView]) -> Vec<CopysetMember> {
    let weight: f64 = stores.iter().map(|store| store.data_weight).sum();
    let all_points = RING_POINTS_MIN.max(POINTS * stores.len() as f64);
    let member = |store: &&StoreView| {
        // Each store rounds at a threshold of its own, so that a small change of all shares changes the points of few.
        let rounding = ((spread(store.id.0) % 1_024) as f64 + 0.5) / 1_024.0;
        let points = (all_points * store.data_weight / weight + rounding) as usize;
        CopysetMember { id: store.id, points: points.max(POINTS_MIN), location: store.location.clone() }
    };
    stores.iter().map(member).collect()
}

/// The owner of each arc of the ring, clockwise.
fn circle(members: &[CopysetMember]) -> Vec<&CopysetMember> {
    let by_node: BTreeMap<u64, &CopysetMember> = members.iter().map(|member| (spread(member.id.0), member)).collect();
    let nodes = by_node.iter().map(|(node, member)| (*node, member.points));
    let ring: Ring<u64> = RingBuilder::default().weighted_nodes_iter(nodes).build();
    ring.resident_ranges().map(|arc| by_node[arc.node()]).collect()
}
