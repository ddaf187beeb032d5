//! Scatter: an administrator wants some regions, for example those with one prefix, spread over all stores at once.
//!
//! A request is planned region by region. Each region goes to the stores that have the fewest peers and leaders of the group's other
//! regions, but labels come first. So a group that is already even stays where it is.
//!
//! The first regions are planned when the request is made, the others in later rounds. Each becomes one operator, and
//! its goal is removed when that has started. A round checks only a part of the goals, and the next round the next part. So its duration
//! does not grow with the request, which matters because heartbeats wait meanwhile. If the number of replicas changes, all goals are
//! planned again.

use std::collections::{BTreeSet, VecDeque};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::text::counted;

use crate::PlannerConfig;
use crate::map::{RegionMap, RegionView, StoreView, TargetPlacement};
use crate::plan::OperatorPlan;
use crate::scatter_state::ScatterCounts;
pub use crate::scatter_state::ScatterState;
use crate::scheduler::{PlanCollector, SchedulerPass, SchedulerProposal};

/// Regions planned in one round. Each takes about 30 microseconds if there are 30 stores.
const WORKED_OUT_MAX: usize = 1_000;
/// With more stores, fewer regions are planned: at most this many pairs of a region and a store are compared in one round.
const COMPARED_MAX: usize = 30 * WORKED_OUT_MAX;
/// Goals checked in one pass. A round has several passes.
const CHECKED_MAX: usize = 256;

impl ScatterState {
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes the goal of a region that is gone, or that an operator is moving there.
    pub fn remove(&mut self, id: &RegionId) {
        self.goals.remove(id);
    }

    fn len(&self) -> usize {
        self.goals.len() + self.open.len()
    }

    /// The part of the goals that is checked in this round.
    fn part(&self) -> impl Iterator<Item = (&RegionId, &TargetPlacement)> {
        self.goals.range(self.part..).chain(self.goals.range(..self.part)).take(CHECKED_MAX)
    }

    /// Removes the goals of this part that are reached or have become impossible.
    fn prune(&mut self, map: &RegionMap) {
        let is_closed = |(id, goal): &(&RegionId, &TargetPlacement)| !is_open(map, **id, goal);
        let closed: Vec<RegionId> = self.part().filter(is_closed).map(|(id, _)| *id).collect();
        closed.iter().for_each(|id| self.remove(id));
    }

    /// Gives up all goals if they are for another number of replicas.
    fn plan_again(&mut self, map: &RegionMap, config: &PlannerConfig) {
        if self.spread.replicas != config.replicas {
            self.open.extend(std::mem::take(&mut self.goals).into_keys());
            self.spread = ScatterCounts::of(map, config, &self.open);
        }
    }

    /// Plans the goals of the next regions. Returns those regions.
    fn work_out(&mut self, map: &RegionMap, config: &PlannerConfig) -> Vec<RegionId> {
        self.plan_again(map, config);
        // Wait for more stores: there are too few for a goal.
        if map.in_service().count() < self.spread.replicas {
            return Vec::new();
        }
        let most = (COMPARED_MAX / map.stores().count().max(1)).clamp(1, WORKED_OUT_MAX);
        let next: Vec<RegionId> = self.open.drain(..self.open.len().min(most)).collect();
        for region in next.iter().filter_map(|id| map.region(*id)) {
            let goal = self.spread.goal(map, config, region);
            if is_open(map, region.id(), &goal) {
                self.goals.insert(region.id(), goal);
            }
        }
        next
    }
}

/// Whether a region has not reached its goal yet, and still can: a full store takes no replica, and replicas never move closer together.
fn is_open(map: &RegionMap, id: RegionId, goal: &TargetPlacement) -> bool {
    let Some(region) = map.region(id) else { return false };
    let is_there = |store: &StoreView| region.reported.region.peer_on(store.id).is_some();
    let serves = |store: &StoreView| store.is_in_service() && (!store.full || is_there(store));
    let crowds = goal.stores.len() == region.voters().count() && map.crowding(&goal.stores) > region.crowding;
    goal.stores.iter().all(|id| map.store(*id).is_some_and(serves))
        && !crowds
        && OperatorPlan::towards(region, &goal.stores, goal.leader).is_some()
}

impl ScatterCounts {
    /// Counts the regions of a group where they are.
    fn of(map: &RegionMap, config: &PlannerConfig, group: &VecDeque<RegionId>) -> Self {
        let mut spread = Self { replicas: config.replicas, ..Self::default() };
        group.iter().filter_map(|id| map.region(*id)).for_each(|region| spread.count(region, 1));
        spread
    }

    fn count(&mut self, region: &RegionView, change: isize) {
        // A region may have moved since it was counted.
        let add = |count: &mut usize| *count = count.saturating_add_signed(change);
        region.voter_stores().into_iter().for_each(|store| add(self.peers.entry(store).or_default()));
        add(self.leaders.entry(region.leader_store()).or_default());
    }

    /// Chooses where `region` goes, and counts it there from now on. There must be enough stores. Those without space for the region come
    /// last.
    fn goal(&mut self, map: &RegionMap, config: &PlannerConfig, region: &RegionView) -> TargetPlacement {
        self.count(region, -1);
        let mut chosen: Vec<StoreId> = Vec::new();
        while chosen.len() < self.replicas {
            let share =
                |id: &StoreId, weight: f64| (self.peers.get(id).copied().unwrap_or(0) as f64 * 1_000.0 / weight) as u64;
            let open = map.in_service().filter(|store| !chosen.contains(&store.id));
            let best = open.min_by_key(|store| {
                let moves = region.reported.region.peer_on(store.id).is_none();
                let bytes = self.copied.get(&store.id).copied().unwrap_or(0) + region.reported.bytes;
                let lacks_room = moves && !store.has_space(bytes, config.space_reserve);
                let crowding = map.crowding_added(&chosen, store.id);
                let new_pairs = map.new_pairs(&[&chosen[..], &[store.id]].concat());
                (lacks_room, crowding, share(&store.id, store.data_weight), moves, new_pairs, store.planned.bytes)
            });
            chosen.push(best.expect("there are enough stores").id);
        }
        let fewest = |store: &&StoreId| {
            let slow = map.store(**store).is_some_and(|store| !store.may_lead());
            (slow, self.leaders.get(store).copied().unwrap_or(0), region.leader_store() != **store, **store)
        };
        let leader = *chosen.iter().min_by_key(fewest).expect("at least one replica");
        for store in &chosen {
            *self.peers.entry(*store).or_default() += 1;
            if region.reported.region.peer_on(*store).is_none() {
                *self.copied.entry(*store).or_default() += region.reported.bytes;
            }
        }
        *self.leaders.entry(leader).or_default() += 1;
        TargetPlacement { stores: chosen, leader: Some(leader) }
    }
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScatterOutcome {
    /// Regions that will move, or are not planned yet.
    pub moving: usize,
    /// What happens to them and to the others, for administrators.
    pub message: String,
}

/// Requests that these regions are scattered. This replaces earlier requests for them.
///
/// # Errors
/// Why they cannot be scattered.
pub fn request(map: &mut RegionMap, config: &PlannerConfig, regions: &[RegionId]) -> Result<ScatterOutcome, String> {
    let stores = map.in_service().count();
    if stores < config.replicas {
        let stores = counted(stores, "store is", "stores are");
        return Err(format!("{stores} in service, and {} replicas need as many", config.replicas));
    }
    if let Some(id) = regions.iter().find(|id| map.region(**id).is_none()) {
        return Err(format!("there is no region {id}"));
    }
    let mut wishes = std::mem::take(&mut map.scatter);
    wishes.plan_again(map, config);
    let named: BTreeSet<RegionId> = regions.iter().copied().collect();
    wishes.goals.retain(|id, _| !named.contains(id));
    wishes.open.retain(|id| !named.contains(id));
    // Regions of earlier requests that are not planned yet join this group, and come last.
    regions.iter().rev().for_each(|id| wishes.open.push_front(*id));
    wishes.spread = ScatterCounts::of(map, config, &wishes.open);
    let first = wishes.work_out(map, config);
    let (first, later) = (&first[..first.len().min(regions.len())], regions.len().saturating_sub(first.len()));
    let moving: Vec<RegionId> = first.iter().filter(|id| wishes.goals.contains_key(*id)).copied().collect();
    map.scatter = wishes;
    let mut text = describe(map, config, first, &moving);
    if later > 0 {
        text += &format!("; {later} more will be examined while these move");
    }
    Ok(ScatterOutcome { moving: moving.len() + later, message: text })
}

/// Describes what happens to regions that are to be scattered.
fn describe(map: &RegionMap, config: &PlannerConfig, wished: &[RegionId], moving: &[RegionId]) -> String {
    let stores = map.in_service().count();
    let wish = |id: &RegionId| map.scatter.goals.get(id).zip(map.region(*id));
    let gains = |(goal, region): &(&TargetPlacement, &RegionView)| {
        goal.stores.iter().any(|store| !region.voter_stores().contains(store))
    };
    let replicas = moving.iter().filter_map(wish).filter(gains).count();
    let mut text = match (wished, moving) {
        ([], _) => return "there is no region in this range".to_owned(),
        ([one], []) => format!("{} stays where it is, {}", one, placed(map, *one)),
        (all, []) => {
            format!("all {} regions stay where they are: they are already scattered", all.len())
        }
        (all, _) => format!(
            "of {} regions {} get replicas on other stores, {} only another leader, {} stay where they are",
            all.len(),
            replicas,
            moving.len() - replicas,
            all.len() - moving.len()
        ),
    };
    if stores == config.replicas {
        text += &format!(
            "; {} in service for {}, so that only leaders can move",
            counted(stores, "store is", "stores are"),
            counted(config.replicas, "replica", "replicas")
        );
    }
    text
}

/// Describes where a region is, and why no other place is better.
fn placed(map: &RegionMap, id: RegionId) -> String {
    let Some(region) = map.region(id) else { return "because it has not been reported".to_owned() };
    let stores = map.titles(&region.voter_stores());
    format!(
        "on {stores}, led by {}: a single region is spread only by its replicas, and no other stores would isolate them better",
        map.title(region.leader_store())
    )
}

/// Starts a round: plans more regions, and removes goals that are reached or have become impossible.
pub fn begin_round(map: &mut RegionMap, config: &PlannerConfig) {
    let mut wishes = std::mem::take(&mut map.scatter);
    wishes.work_out(map, config);
    wishes.part = wishes.goals.range(wishes.part..).nth(CHECKED_MAX).map_or(RegionId::INVALID, |(id, _)| *id);
    wishes.prune(map);
    map.scatter = wishes;
}

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let mut found = PlanCollector::default();
    for (id, goal) in pass.map.scatter.part() {
        let Some(region) = pass.map.region(*id).filter(|region| region.goal.is_none()) else { continue };
        if let Some(why) =
            pass.blocked_reason(region).or_else(|| region.unhealthy_reason(pass.map, region.voters().count()))
        {
            found.push(Err(why), pass.config.plans_per_round);
            continue;
        }
        let Some(plan) = OperatorPlan::towards(region, &goal.stores, goal.leader) else { continue };
        if found.push(pass.ready(plan, "scatter requested by an administrator".to_owned()), pass.config.plans_per_round)
        {
            break;
        }
    }
    found.proposal("region", || match pass.map.scatter.len() {
        0 => "no regions have to be scattered".to_owned(),
        left => {
            format!(
                "{} still to be scattered, and operators are in progress",
                counted(left, "region is", "regions are")
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_proto::id::PeerId;
    use braid_proto::pb::{Peer, Region, RegionEpoch};

    use super::*;
    use crate::{ReportedRegion, StoreAvailability};

    /// Six regions on the first three of five stores.
    fn map() -> RegionMap {
        let mut map = RegionMap::new(Vec::new());
        (1..=5).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
        for id in 1..=6 {
            let key = |at: u64| if at.is_multiple_of(6) { "".into() } else { at.to_string().into() };
            let peers = (1..=3).map(|store| Peer::voter(id * 10 + store, store)).collect();
            let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
            let region = Region { id, start: key(id - 1), end: key(id), epoch, peers };
            map.on_leader_report(
                ReportedRegion { region, leader: PeerId(id * 10 + 1), ..ReportedRegion::default() },
                0,
            );
        }
        map
    }

    #[test]
    fn a_request_follows_the_number_of_replicas() {
        let (mut map, regions) = (map(), (1..=6).map(RegionId).collect::<Vec<_>>());
        let config = |replicas| PlannerConfig { replicas, ..PlannerConfig::default() };
        let goals = |map: &RegionMap| map.scatter.goals.values().map(|goal| goal.stores.len()).collect::<Vec<_>>();
        request(&mut map, &config(3), &regions).expect("there are enough stores");
        assert!(!map.scatter.is_empty() && goals(&map).iter().all(|stores| *stores == 3));
        begin_round(&mut map, &config(5));
        assert_eq!(goals(&map), [5].repeat(map.scatter.len()), "no region goes back to three replicas");
        assert!(!map.scatter.is_empty());
        // With a single replica, one store is enough to plan what is left.
        (2..=5).for_each(|id| map.store_mut(StoreId(id)).state = StoreAvailability::Removed);
        begin_round(&mut map, &config(5));
        map.scatter.open.push_back(RegionId(1));
        begin_round(&mut map, &config(1));
        assert_eq!((map.scatter.open.len(), goals(&map)), (0, [1].repeat(map.scatter.len())));
    }
}
