//! Moves regions that stray into a team, with as few copies as possible. See [`crate::map::Copysets`].
//!
//! This can always wait, so it uses only stores that receive next to nothing else, and only while few operators are in progress. Labels,
//! space and load come first: no region becomes more crowded, every target keeps its reserve, and hot regions stay where they are. Balance
//! comes first beyond an [`ImbalanceAllowance`].
//!
//! While leaders gather, a region without a replica on the cover gets one, under the same conditions. That saves CPU at once, so it
//! does not wait for other operators. `balance-replicas` then makes room, with regions that have two replicas there.
//! Into the teams of a small cluster, only those regions move whose leaders gather.

use braid_proto::id::StoreId;

use crate::map::{FREE_STORES_MAX, RegionMap, RegionView, StoreView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCandidate, SchedulerPass, SchedulerProposal, first_ready};
use crate::schedulers::balance_tolerance::BalanceTolerance;
use crate::schedulers::load::gathering::SMALL_COPIES_BYTES;
use crate::schedulers::load::{self, gathering};
use crate::select_store;

/// Regions checked in one pass.
const CHECKED_MAX: usize = 64;
/// Stores whose leaders are checked for a replica on the cover in one pass.
const STORES_MAX: usize = 16;
/// Moves start while the operators in progress are fewer than one part in this many of the stores, and of their limit.
const OPERATOR_PARTS: usize = 4;
/// The imbalance that a team is worth beyond the tolerance, in sizes of the region. Moves between teams can leave that much.
const PRICE_REGIONS: f64 = 4.0;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let shapes = pass.map.gathering.shapes_copysets && pass.map.held_label().is_none();
    match shapes.then(|| onto_cover(pass).or_else(|| off_cover(pass))).flatten() {
        Some(Ok(plan)) => SchedulerProposal::one(plan),
        Some(Err(why)) => match into_team(pass) {
            proposal if proposal.has_work() => proposal,
            _ => SchedulerProposal::waits(format!("replicas have to move for gathering leaders; waiting: {why}")),
        },
        None => into_team(pass),
    }
}

/// Whether a region whose leader gathers would lose its last replica on the cover by a move to `goal`.
pub(crate) fn leaves_cover(map: &RegionMap, region: &RegionView, goal: &[StoreId]) -> bool {
    let count = |stores: &[StoreId]| map.copysets().count_in_cover(stores);
    gathering::gathers(map, region) && count(goal) == 0 && count(&region.voter_stores()) > 0
}

/// The move of a replica onto the cover, for a region whose leader cannot gather without it.
fn onto_cover(pass: &SchedulerPass) -> PlanCandidate {
    let (map, copysets) = (pass.map, pass.map.copysets());
    let price = ImbalanceAllowance::new(pass);
    let others: Vec<&StoreView> =
        map.in_service().filter(|store| !store.leaders.is_empty() && !copysets.cover().contains(&store.id)).collect();
    let (later, first) = others.split_at(pass.seed() as usize % others.len().max(1));
    let led = first.iter().chain(later).take(STORES_MAX).flat_map(|store| pass.sample(&store.leaders));
    let uncovered = led.filter(|region| {
        region.goal.is_none() && gathering::gathers(map, region) && copysets.count_in_cover(&region.voter_stores()) == 0
    });
    let shifts = uncovered.take(CHECKED_MAX).filter_map(|region| nearest_on_cover(pass, region, price));
    first_ready(shifts.map(|shift| shift.plan_when_idle(pass, "it has no replica where leaders gather".to_owned())))
}

/// The move of a region's second replica off the cover, while that is too full. `balance-replicas` cannot make room if such regions are all
/// on the emptiest store already. A move to another store is enough if it leaves the balance as it is.
fn off_cover(pass: &SchedulerPass) -> PlanCandidate {
    let (map, copysets) = (pass.map, pass.map.copysets());
    let by_fill = |a: &&StoreView, b: &&StoreView| a.bytes_score().total_cmp(&b.bytes_score());
    let (inside, outside): (Vec<&StoreView>, Vec<&StoreView>) =
        map.in_service().partition(|store| copysets.cover().contains(&store.id));
    let (full, empty) = (inside.into_iter().max_by(by_fill)?, outside.iter().copied().min_by(by_fill)?);
    if !BalanceTolerance::new(pass).is_exceeded(full, empty) {
        return None;
    }
    let price = ImbalanceAllowance::new(pass);
    let doubled = pass
        .sample(&full.replicas)
        .filter(|region| region.goal.is_none() && copysets.count_in_cover(&region.voter_stores()) > 1);
    let shifts = doubled.take(CHECKED_MAX).filter_map(|region| {
        let targets =
            outside.iter().filter(|to| !to.replicas.contains(&region.id()) && copysets.keeps(region, full.id, to.id));
        let goals = targets.map(|to| region.voters_after(full.id, to.id));
        cheapest(pass, region, price, goals).filter(|shift| shift.balance_gain() >= 0.0)
    });
    first_ready(shifts.map(|shift| shift.plan_when_idle(pass, "it has two replicas where leaders gather".to_owned())))
}

/// The move onto the cover with the fewest copies, within teams.
fn nearest_on_cover<'a>(
    pass: &SchedulerPass<'a>,
    region: &'a RegionView,
    price: ImbalanceAllowance,
) -> Option<ReplicaMove<'a>> {
    let (copysets, voters) = (pass.map.copysets(), region.voter_stores());
    let single = |from: StoreId| {
        let targets =
            if copysets.exist() { successors(pass, region, from) } else { Vec::from_iter(copysets.cover().clone()) };
        targets.into_iter().map(move |to| region.voters_after(from, to))
    };
    let is_covered = |goal: &Vec<StoreId>| copysets.count_in_cover(goal) > 0;
    let teams = || voters.iter().flat_map(|store| copysets.of(*store)).cloned();
    cheapest(pass, region, price, voters.iter().copied().flat_map(single).filter(is_covered))
        .or_else(|| cheapest(pass, region, price, teams().filter(is_covered)))
}

fn into_team(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, copysets) = (pass.map, pass.map.copysets());
    if !copysets.exist() {
        return SchedulerProposal::nothing(format!(
            "teams are formed with more than {FREE_STORES_MAX} stores, or for gathering leaders on equal stores that divide evenly"
        ));
    }
    if copysets.strays().is_empty() {
        return match copysets.is_checked() {
            true => SchedulerProposal::nothing("every region is in a team"),
            false => SchedulerProposal::waits("teams have changed, and regions are being compared with them"),
        };
    }
    let outside = format!("regions outside teams: {}", copysets.strays().len());
    let is_small = copysets.are_around_cover();
    if is_small && !map.gathering.shapes_copysets {
        return SchedulerProposal::nothing(format!("{outside}; they move only when leaders gather"));
    }
    // Teams follow the labels, and would gather on the first stores that have one.
    if let Some(partial) = map.held_label() {
        return SchedulerProposal::stays(format!("{outside}; {partial}"));
    }
    let moving_max = map.in_service().count().min(pass.config.operators_max).div_ceil(OPERATOR_PARTS);
    if !is_small && map.index().moving.len() >= moving_max {
        return SchedulerProposal::waits(format!("{outside}; they move a few at a time, after other moves"));
    }
    let price = ImbalanceAllowance::new(pass);
    let strays = around(copysets.strays(), pass.seed()).take(CHECKED_MAX).filter_map(|id| map.region(id));
    let should_move = |region: &&RegionView| match is_small {
        true => gathering::gathers(map, region),
        false => !load::owns(map, pass.config, region),
    };
    let shifts = strays.filter(should_move).filter_map(|region| nearest(pass, region, price));
    let plans = shifts.map(|shift| shift.plan_when_idle(pass, format!("its stores do not form a team ({outside})")));
    match first_ready(plans) {
        Some(Ok(plan)) => SchedulerProposal::one(plan),
        Some(Err(why)) => SchedulerProposal::waits(format!("{outside}; waiting: {why}")),
        None if is_small => SchedulerProposal::nothing(format!(
            "{outside}; the leaders of those examined do not gather, or labels, space or balance keep them there"
        )),
        None => SchedulerProposal::stays(format!(
            "{outside}; those examined are hot, or labels, space or balance keep them there"
        )),
    }
}

/// The move into a team with the fewest copies.
fn nearest<'a>(pass: &SchedulerPass<'a>, region: &'a RegionView, price: ImbalanceAllowance) -> Option<ReplicaMove<'a>> {
    let (copysets, voters) = (pass.map.copysets(), region.voter_stores());
    let single =
        |from: StoreId| successors(pass, region, from).into_iter().map(move |to| region.voters_after(from, to));
    cheapest(pass, region, price, voters.iter().copied().flat_map(single))
        .or_else(|| cheapest(pass, region, price, voters.iter().flat_map(|store| copysets.of(*store)).cloned()))
}

/// The move to one of `goals` with the fewest copies. Of several, the one that is best for the balance.
fn cheapest<'a>(
    pass: &SchedulerPass<'a>,
    region: &'a RegionView,
    price: ImbalanceAllowance,
    goals: impl Iterator<Item = Vec<StoreId>>,
) -> Option<ReplicaMove<'a>> {
    let shifts = goals.filter_map(|goal| ReplicaMove::new(pass, region, goal));
    let worth = shifts.filter(|shift| shift.balance_gain() >= -price.of(region));
    worth.min_by(|a, b| a.to.len().cmp(&b.to.len()).then(b.balance_gain().total_cmp(&a.balance_gain())))
}

/// The stores with which the region's other voters are all partners, if the one on `from` leaves.
pub(crate) fn successors(pass: &SchedulerPass, region: &RegionView, from: StoreId) -> Vec<StoreId> {
    let (copysets, mut staying) = (pass.map.copysets(), region.voter_stores());
    staying.retain(|store| *store != from);
    let Some(first) = staying.first().filter(|_| copysets.allow(&staying)) else { return Vec::new() };
    copysets.partners(*first).filter(|to| *to != from && copysets.count_non_partners(&staying, *to) == 0).collect()
}

/// How much imbalance it is worth that a region is in a team, or on the cover. A region enters if that costs no more, and leaves only if
/// that gains more. So neither move undoes the other.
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
    pub region: &'a RegionView,
    goal: Vec<StoreId>,
    /// The stores that lose a replica.
    pub from: Vec<&'a StoreView>,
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

    /// Whether the move brings the fill of each of its stores closer to `mean`.
    pub fn only_approaches(&self, mean: f64) -> bool {
        let half = |store: &StoreView| self.region.weight_bytes() as f64 / store.data_weight / 2.0;
        self.from.iter().all(|store| store.bytes_score() - half(store) > mean)
            && self.to.iter().all(|store| store.bytes_score() + half(store) < mean)
    }

    /// Like [`Self::plan`], for a move that waits until its region is healthy, and its targets receive nothing else or only small regions.
    fn plan_when_idle(&self, pass: &SchedulerPass, why: String) -> Result<OperatorPlan, String> {
        let is_busy =
            |to: &&&StoreView| to.receiving > 0 && to.receiving_bytes + self.region.reported.bytes > SMALL_COPIES_BYTES;
        let busy = || self.to.iter().find(is_busy).map(|to| format!("{} is receiving a replica", to.title()));
        let held = pass
            .blocked_reason(self.region)
            .or_else(|| self.region.unhealthy_reason(pass.map, pass.config.replicas))
            .or_else(busy);
        held.map_or_else(|| self.plan(pass, why), Err)
    }

    /// Its plan, or why that cannot start now. If the leader's replica moves, a store on which leaders gather leads. Otherwise a store that
    /// gets a replica does, unless it has its share.
    pub fn plan(&self, pass: &SchedulerPass, why: String) -> Result<OperatorPlan, String> {
        let (map, mean) = (pass.map, select_store::mean_led(pass.map));
        let lacking = self.to.iter().filter(|to| to.may_lead() && to.leader_score() < mean).map(|to| to.id);
        let on_cover = self.goal.iter().copied().filter(|id| map.gathering.stores.contains(id));
        let successor = select_store::least_leader(map, on_cover)
            .or_else(|| select_store::least_leader(map, lacking))
            .or_else(|| select_store::least_leader(map, self.goal.iter().copied()));
        let leader = successor.filter(|_| !self.goal.contains(&self.region.leader_store()));
        leader.and_then(|id| load::new_stores_first(pass, map.store(id)?)).map_or(Ok(()), Err)?;
        let plan = OperatorPlan::towards(self.region, &self.goal_in_copy_order(), leader);
        pass.ready(plan.expect("a store gets a replica"), why)
    }

    /// A move makes its copies one after the other. Concurrent moves to the same stores begin at different ones, so that none is idle.
    fn goal_in_copy_order(&self) -> Vec<StoreId> {
        let mut to = self.to.clone();
        to.rotate_left(self.to[0].receiving % self.to.len());
        to.sort_by_key(|store| store.receiving);
        let mut next = to.iter().map(|store| store.id);
        let is_new = |id: StoreId| self.to.iter().any(|store| store.id == id);
        self.goal.iter().filter_map(|id| if is_new(*id) { next.next() } else { Some(*id) }).collect()
    }
}
