//! Moves regions that stray into a team, with as few copies as possible. See [`crate::map::Copysets`].
//!
//! This can always wait, so it uses only stores that receive nothing else, and only while few operators are in progress. Labels, space and
//! load come first: no region becomes more crowded, every target keeps its reserve, and hot regions stay where they are. Balance
//! comes first beyond an [`ImbalanceAllowance`].

use braid_proto::id::StoreId;

use crate::map::{FREE_STORES_MAX, RegionView, StoreView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{SchedulerPass, SchedulerProposal, first_ready};
use crate::schedulers::load;
use crate::select_store;

/// Regions checked in one pass.
const CHECKED_MAX: usize = 64;
/// Moves start while the operators in progress are fewer than one part in this many of the stores, and of their limit.
const OPERATOR_PARTS: usize = 4;
/// The imbalance that a team is worth beyond the tolerance, in sizes of the region. Moves between teams can leave that much.
const PRICE_REGIONS: f64 = 4.0;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, copysets) = (pass.map, pass.map.copysets());
    if !copysets.exist() {
        return SchedulerProposal::nothing(format!(
            "teams are formed with more than {FREE_STORES_MAX} stores and several replicas"
        ));
    }
    if copysets.strays().is_empty() {
        return match copysets.is_checked() {
            true => SchedulerProposal::nothing("every region is in a team"),
            false => SchedulerProposal::waits("teams have changed, and regions are being compared with them"),
        };
    }
    let outside = format!("regions outside teams: {}", copysets.strays().len());
    // Teams follow the labels, and would gather on the first stores that have one.
    if let Some(partial) = map.held_label() {
        return SchedulerProposal::stays(format!("{outside}; {partial}"));
    }
    if map.index().moving.len() >= map.in_service().count().min(pass.config.operators_max).div_ceil(OPERATOR_PARTS) {
        return SchedulerProposal::waits(format!("{outside}; they move a few at a time, after other moves"));
    }
    let price = ImbalanceAllowance::new(pass);
    let strays = around(copysets.strays(), pass.seed()).take(CHECKED_MAX).filter_map(|id| map.region(id));
    let shifts =
        strays.filter(|region| !load::owns(map, pass.config, region)).filter_map(|region| nearest(pass, region, price));
    let plans = shifts.map(|shift| {
        let busy =
            || shift.to.iter().find(|to| to.receiving > 0).map(|to| format!("{} is receiving a replica", to.title()));
        let held = pass
            .blocked_reason(shift.region)
            .or_else(|| shift.region.unhealthy_reason(map, pass.config.replicas))
            .or_else(busy);
        held.map_or_else(|| shift.plan(pass, format!("its stores do not form a team ({outside})")), Err)
    });
    match first_ready(plans) {
        Some(Ok(plan)) => SchedulerProposal::one(plan),
        Some(Err(why)) => SchedulerProposal::waits(format!("{outside}; waiting: {why}")),
        None => SchedulerProposal::stays(format!(
            "{outside}; those examined are hot, or labels, space or balance keep them there"
        )),
    }
}

/// The move into a team with the fewest copies. Of several, the one that is best for the balance.
fn nearest<'a>(pass: &SchedulerPass<'a>, region: &'a RegionView, price: ImbalanceAllowance) -> Option<ReplicaMove<'a>> {
    let (copysets, voters) = (pass.map.copysets(), region.voter_stores());
    let best = |goals: Vec<Vec<StoreId>>| {
        let shifts = goals.into_iter().filter_map(|goal| ReplicaMove::new(pass, region, goal));
        let worth = shifts.filter(|shift| shift.balance_gain() >= -price.of(region));
        worth.min_by(|a, b| a.to.len().cmp(&b.to.len()).then(b.balance_gain().total_cmp(&a.balance_gain())))
    };
    let single =
        |from: StoreId| successors(pass, region, from).into_iter().map(move |to| region.voters_after(from, to));
    best(voters.iter().copied().flat_map(single).collect())
        .or_else(|| best(voters.iter().flat_map(|store| copysets.of(*store)).cloned().collect()))
}

/// The stores with which the region's other voters are all partners, if the one on `from` leaves.
pub(crate) fn successors(pass: &SchedulerPass, region: &RegionView, from: StoreId) -> Vec<StoreId> {
    let (copysets, mut staying) = (pass.map.copysets(), region.voter_stores());
    staying.retain(|store| *store != from);
    let Some(first) = staying.first().filter(|_| copysets.allow(&staying)) else { return Vec::new() };
    copysets.partners(*first).filter(|to| *to != from && copysets.count_non_partners(&staying, *to) == 0).collect()
}

/// How much imbalance it is worth that a region is in a team. A region enters a team if that costs no more, and leaves one only if that
/// gains more. So neither move undoes the other.
#[derive(Clone, Copy)]
pub(crate) struct ImbalanceAllowance {
    tolerated: f64,
    mean_weight: f64,
}

impl ImbalanceAllowance {
    pub fn new(pass: &SchedulerPass) -> Self {
        let weight: f64 = pass.map.in_service().map(|store| store.data_weight).sum();
        let tolerated = pass.config.balance_tolerance * select_store::mean_fill(pass.map);
        Self { tolerated, mean_weight: weight / pass.map.in_service().count() as f64 }
    }

    /// In the unit of [`ReplicaMove::balance_gain`].
    pub fn of(self, region: &RegionView) -> f64 {
        self.tolerated + PRICE_REGIONS * region.weight_bytes() as f64 / self.mean_weight
    }
}

/// A move of one or more replicas of a region, which labels and space allow.
pub(crate) struct ReplicaMove<'a> {
    region: &'a RegionView,
    goal: Vec<StoreId>,
    /// The stores that lose a replica.
    from: Vec<&'a StoreView>,
    /// Those that get one; at least one.
    pub to: Vec<&'a StoreView>,
}

impl<'a> ReplicaMove<'a> {
    /// The move of the region's voters to `goal`; `None` if it is not allowed.
    pub fn new(pass: &SchedulerPass<'a>, region: &'a RegionView, goal: Vec<StoreId>) -> Option<Self> {
        let (map, voters) = (pass.map, region.voter_stores());
        let without = |all: &[StoreId], others: &[StoreId]| -> Option<Vec<&'a StoreView>> {
            all.iter().filter(|id| !others.contains(id)).map(|id| map.store(*id)).collect()
        };
        let (from, to) = (without(&voters, &goal)?, without(&goal, &voters)?);
        let takes =
            |store: &&StoreView| select_store::accepts_for_balance(store, region.reported.bytes, pass.config).is_ok();
        let is_allowed = !to.is_empty() && to.iter().all(takes) && map.crowding(&goal) <= region.crowding;
        is_allowed.then_some(Self { region, goal, from, to })
    }

    /// How much fuller the stores that lose a replica are than those that get one, together and halfway through the move. The sum of
    /// squares over all stores falls in proportion to this.
    pub fn balance_gain(&self) -> f64 {
        let fill = |stores: &[&StoreView], added: f64| -> f64 {
            stores.iter().map(|store| store.bytes_score() + added / store.data_weight).sum()
        };
        let half = self.region.weight_bytes() as f64 / 2.0;
        fill(&self.from, -half) - fill(&self.to, half)
    }

    /// Its plan, or why that cannot start now. If the leader's replica moves, a store that gets one leads, unless it has its share.
    pub fn plan(&self, pass: &SchedulerPass, why: String) -> Result<OperatorPlan, String> {
        let (map, mean) = (pass.map, select_store::mean_led(pass.map));
        let lacking = self.to.iter().filter(|to| to.may_lead() && to.leader_score() < mean).map(|to| to.id);
        let successor = select_store::least_leader(map, lacking)
            .or_else(|| select_store::least_leader(map, self.goal.iter().copied()));
        let leader = successor.filter(|_| !self.goal.contains(&self.region.leader_store()));
        leader.and_then(|id| load::new_stores_first(pass, map.store(id)?)).map_or(Ok(()), Err)?;
        pass.ready(OperatorPlan::towards(self.region, &self.goal, leader).expect("a store gets a replica"), why)
    }
}
