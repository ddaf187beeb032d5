//! The choice of a move among those that would make stores more even.

use std::cmp::Reverse;

use braid_proto::id::StoreId;

use super::{Balance, MoveObstacle, differ_by_count, is_nearly_empty};
use crate::map::{RegionView, StoreView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCandidate, first_ready};
use crate::schedulers::load;
use crate::select_store;

/// Empty stores tried in one pass.
pub(super) const TARGETS_MAX: usize = 8;
/// Full stores tried for each of them.
pub(super) const SOURCES_MAX: usize = 16;
/// Regions of a full store that are examined.
pub(super) const EXAMINED_MAX: usize = 64;
/// Moves to one store that are compared.
const COMPARED_MAX: usize = 96;

impl<'a> Balance<'a> {
    /// The best move to the first of `targets` that can get one. Both lists begin with the most urgent store. Unless a move
    /// `may_overshoot`, it must take both stores closer to their shares.
    pub(super) fn search(
        &self,
        sources: &[&'a StoreView],
        targets: &[&'a StoreView],
        may_overshoot: bool,
    ) -> PlanCandidate {
        let may_accept =
            |to: &&&StoreView| !to.is_fresh() || select_store::accepts_for_balance(to, 0, self.pass.config).is_ok();
        let (map, pass, mut lack_min) = (self.pass.map, &self.pass, None::<f64>);
        first_ready(targets.iter().filter(may_accept).take(TARGETS_MAX).filter_map(|to| {
            // While a store waits for its replica, no idle store that lacks much less gets one. It might have to pass that on.
            let lack = -map.excess(to) / to.data_weight;
            if to.receiving == 0 && lack_min.is_some_and(|least| lack < least) {
                return None;
            }
            let (region, from) = self.best_replica(sources, to, may_overshoot)?;
            lack_min = lack_min.or((lack > 0.0).then_some(lack / 2.0));
            let waits = pass.blocked_reason(region).or_else(|| region.unhealthy_reason(map, pass.config.replicas));
            let waits = waits.or_else(|| (!to.is_fresh()).then(|| select_store::unresponsive_reason(to)));
            let plan = || self.plan(region, self.extend(region, from, to, targets), from, to);
            Some(waits.map_or_else(plan, Err))
        }))
    }

    /// The region whose replica should move to `to`, and the store that has it. The region may have to wait: a worse move would be
    /// followed by a second copy.
    fn best_replica(
        &self,
        sources: &[&'a StoreView],
        to: &StoreView,
        may_overshoot: bool,
    ) -> Option<(&'a RegionView, &'a StoreView)> {
        let (pass, map) = (&self.pass, self.pass.map);
        let is_source = |from: &&StoreView| self.is_fuller(from, to);
        let mut sources: Vec<&StoreView> = sources.iter().copied().filter(is_source).collect();
        // Where labels bind, only the stores near `to` can give it a replica. So half of the places are theirs.
        if let Some(others) = sources.get_mut(SOURCES_MAX / 2..) {
            others.sort_by_cached_key(|from| Reverse(map.crowding(&[from.id, to.id])));
        }
        sources.truncate(SOURCES_MAX);
        let mean_led = select_store::mean_led(map);
        let lacks_leaders = to.may_lead() && to.leader_score() < mean_led && load::new_stores_first(pass, to).is_none();
        let replicas = sources.iter().enumerate().flat_map(|(urgency, &from)| {
            let regions = around(&from.replicas, pass.seed().rotate_left(4 * urgency as u32));
            let regions = regions.take(EXAMINED_MAX).filter_map(|id| map.region(id));
            let may_move = move |region: &&RegionView| {
                (may_overshoot || self.approaches(region, from, to))
                    && matches!(
                        self.obstacle(region, &region.voter_stores(), from, to),
                        None | Some(MoveObstacle::Unresponsive)
                    )
            };
            // Regions with an operator must not crowd out those that can move now.
            let (mut free, free_max) = (0, COMPARED_MAX / sources.len());
            let compared = regions.filter(may_move).take_while(move |region| {
                free += usize::from(region.goal.is_none());
                free <= free_max
            });
            compared.map(move |region| (region, from, urgency))
        });
        let best = replicas.min_by_key(|&(region, from, urgency)| {
            let (voters, goal) = (region.voter_stores(), region.voters_after(from.id, to.id));
            // A leader transfer ends in a moment.
            let is_held = match &region.goal {
                Some(planned) => planned.stores != voters,
                None => !pass.is_free(region) || region.unhealthy_reason(map, pass.config.replicas).is_some(),
            };
            let is_placed =
                load::owns(map, pass.config, region) || map.chosen_leaders.get(&region.id()) == Some(&from.id);
            let misfit = (map.cover_misfit(&goal) - map.cover_misfit(&voters), map.new_pairs(&goal));
            let sender = map.store(region.leader_store());
            let must_wait =
                region.goal.is_some() || sender.is_some_and(|store| store.sending >= pass.config.snapshots_sending_max);
            let passes_leader = lacks_leaders && from.leader_score() > mean_led && !map.gathering.is_on();
            let wrong_role = (region.leader_store() == from.id) != passes_leader;
            let overfull =
                voters.iter().filter_map(|id| map.store(*id)).filter(|store| map.excess(store) > 0.0).count();
            (
                is_held,
                is_placed,
                misfit,
                Reverse(overfull),
                must_wait,
                wrong_role,
                urgency,
                Reverse(region.reported.bytes),
            )
        });
        best.map(|(region, from, _)| (region, from))
    }

    /// Whether the move of a replica takes neither store further from its share.
    fn approaches(&self, region: &RegionView, from: &StoreView, to: &StoreView) -> bool {
        self.pass.map.excess(from).min(-self.pass.map.excess(to)) >= region.weight_bytes() as f64 / 2.0
    }

    /// The region's stores after the move from `from` to `to`. Further replicas go along to `targets`, if balance needs those copies
    /// anyway and the region's stores then suit each other at least as well. So three stores grow into two sets of three.
    fn extend(&self, region: &RegionView, from: &StoreView, to: &StoreView, targets: &[&StoreView]) -> Vec<StoreId> {
        let map = self.pass.map;
        let misfit = |goal: &Vec<StoreId>| {
            let receivers =
                Vec::from_iter(goal.iter().copied().filter(|id| region.reported.region.peer_on(*id).is_none()));
            // A receiver that has partners would get further ones, also if those are empty.
            let used = receivers.iter().filter_map(|id| map.store(*id)).filter(|store| store.planned.replicas > 0);
            (map.cover_misfit(goal), map.new_pairs(goal), map.new_pairs(&receivers), used.count())
        };
        let mut holders: Vec<&StoreView> = region.stores().filter_map(|id| map.store(id)).collect();
        holders.sort_by(|a, b| map.excess(b).total_cmp(&map.excess(a)));
        let further = |goal: &Vec<StoreId>| {
            let staying = holders.iter().copied().filter(|store| goal.contains(&store.id));
            let pairs = staying.flat_map(|from| targets.iter().take(SOURCES_MAX).map(move |to| (from, *to)));
            let needed = pairs.filter(|(from, to)| {
                self.approaches(region, from, to)
                    && self.is_fuller(from, to)
                    && self.obstacle(region, goal, from, to).is_none()
            });
            let replaced = |(from, to): (&StoreView, &StoreView)| {
                Vec::from_iter(goal.iter().map(|id| if *id == from.id { to.id } else { *id }))
            };
            needed.map(replaced).min_by_key(misfit)
        };
        let goals = std::iter::successors(Some(region.voters_after(from.id, to.id)), further);
        goals.max_by_key(|goal| Reverse(misfit(goal))).expect("the first goal is given")
    }

    /// The plan of a move, or why it cannot start now. If the leader's replica moves, a store on which leaders gather leads. Otherwise a
    /// store that gets a replica does, unless it has its share.
    fn plan(
        &self,
        region: &RegionView,
        mut goal: Vec<StoreId>,
        from: &StoreView,
        to: &StoreView,
    ) -> Result<OperatorPlan, String> {
        let (pass, map) = (&self.pass, self.pass.map);
        // A move makes its copies one after the other. Concurrent moves to the same stores begin at different ones, so that none is idle.
        let mut receivers: Vec<&StoreView> =
            goal.extract_if(.., |id| !region.stores().any(|own| own == *id)).filter_map(|id| map.store(id)).collect();
        let turn = to.planned.replicas as usize % receivers.len();
        receivers.rotate_left(turn);
        receivers.sort_by_key(|store| store.receiving);
        goal.extend(receivers.iter().map(|store| store.id));

        let mean_led = select_store::mean_led(map);
        let lacking = receivers.iter().filter(|store| store.may_lead() && store.leader_score() < mean_led);
        let successor =
            select_store::least_leader(map, goal.iter().copied().filter(|id| map.gathering.stores.contains(id)))
                .or_else(|| select_store::least_leader(map, lacking.map(|store| store.id)))
                .or_else(|| select_store::least_leader(map, goal.iter().copied()));
        let leader = successor.filter(|_| !goal.contains(&region.leader_store()));
        leader.and_then(|id| load::new_stores_first(pass, map.store(id)?)).map_or(Ok(()), Err)?;
        let percent = (from.bytes_score() - to.bytes_score()) / select_store::mean_fill(map) * 100.0;
        let why = match is_nearly_empty(from) {
            true => differ_by_count(from, to),
            false => format!("{} is {percent:.0} % fuller than {}", from.title(), to.title()),
        };
        pass.ready(OperatorPlan::towards(region, &goal, leader).expect("a store gets a replica"), why)
    }
}
