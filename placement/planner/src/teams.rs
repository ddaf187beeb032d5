//! Moves regions that stray into a team, with as few copies as possible. See [`super::map::Teams`].
//!
//! This can always wait, so it uses only stores that receive nothing else, and only while few operators are in progress. Labels, space and
//! load come first: no region becomes more crowded, every target keeps its reserve, and hot regions stay where they are. Balance
//! comes first beyond a [`Price`].

use braid_proto::id::StoreId;

use super::map::{FREE_STORES_MAX, RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Pass, Proposal, first_ready};
use super::{choose, load};

/// Regions checked in one pass.
const CHECKED_MAX: usize = 64;
/// Moves start while the operators in progress are fewer than one part in this many of the stores, and of their limit.
const OPERATOR_PARTS: usize = 4;
/// The imbalance that a team is worth beyond the tolerance, in sizes of the region. Moves between teams can leave that much.
const PRICE_REGIONS: f64 = 4.0;

pub(super) fn propose(pass: &Pass) -> Proposal {
    let (map, teams) = (pass.map, pass.map.teams());
    if !teams.exist() {
        return Proposal::nothing(format!(
            "teams are formed with more than {FREE_STORES_MAX} stores and several replicas"
        ));
    }
    if teams.strays().is_empty() {
        return match teams.is_checked() {
            true => Proposal::nothing("every region is in a team"),
            false => Proposal::waits("teams have changed, and regions are being compared with them"),
        };
    }
    let outside = format!("regions outside teams: {}", teams.strays().len());
    if map.index().moving.len() >= map.in_service().count().min(pass.config.operators_max).div_ceil(OPERATOR_PARTS) {
        return Proposal::waits(format!("{outside}; they move a few at a time, after other moves"));
    }
    let price = Price::new(pass);
    let strays = around(teams.strays(), pass.seed()).take(CHECKED_MAX).filter_map(|id| map.region(id));
    let shifts =
        strays.filter(|region| !load::owns(map, pass.config, region)).filter_map(|region| nearest(pass, region, price));
    let plans = shifts.map(|shift| {
        let busy = || shift.to.iter().find(|to| to.receiving > 0).map(|to| format!("{} is receiving a replica", to.id));
        let held = pass.held(shift.region).or_else(|| shift.region.ailment(map, pass.config.replicas)).or_else(busy);
        held.map_or_else(|| shift.plan(pass, format!("its stores do not form a team ({outside})")), Err)
    });
    match first_ready(plans) {
        Some(Ok(plan)) => Proposal::one(plan),
        Some(Err(why)) => Proposal::waits(format!("{outside}; waiting: {why}")),
        None => {
            Proposal::stays(format!("{outside}; those examined are hot, or labels, space or balance keep them there"))
        }
    }
}

/// The move into a team with the fewest copies. Of several, the one that is best for the balance.
fn nearest<'a>(pass: &Pass<'a>, region: &'a RegionView, price: Price) -> Option<Shift<'a>> {
    let (teams, voters) = (pass.map.teams(), region.voter_stores());
    let best = |goals: Vec<Vec<StoreId>>| {
        let shifts = goals.into_iter().filter_map(|goal| Shift::new(pass, region, goal));
        let worth = shifts.filter(|shift| shift.evens() >= -price.of(region));
        worth.min_by(|a, b| a.to.len().cmp(&b.to.len()).then(b.evens().total_cmp(&a.evens())))
    };
    let single =
        |from: StoreId| successors(pass, region, from).into_iter().map(move |to| region.voters_after(from, to));
    best(voters.iter().copied().flat_map(single).collect())
        .or_else(|| best(voters.iter().flat_map(|store| teams.of(*store)).cloned().collect()))
}

/// The stores with which the region's other voters are all partners, if the one on `from` leaves.
pub(super) fn successors(pass: &Pass, region: &RegionView, from: StoreId) -> Vec<StoreId> {
    let (teams, mut staying) = (pass.map.teams(), region.voter_stores());
    staying.retain(|store| *store != from);
    let Some(first) = staying.first().filter(|_| teams.allow(&staying)) else { return Vec::new() };
    teams.partners(*first).filter(|to| *to != from && teams.strangers(&staying, *to) == 0).collect()
}

/// How much imbalance it is worth that a region is in a team. A region enters a team if that costs no more, and leaves one only if that
/// gains more. So neither move undoes the other.
#[derive(Clone, Copy)]
pub(super) struct Price {
    tolerated: f64,
    mean_weight: f64,
}

impl Price {
    pub fn new(pass: &Pass) -> Self {
        let weight: f64 = pass.map.in_service().map(|store| store.data_weight).sum();
        let tolerated = pass.config.balance_tolerance * choose::mean_fill(pass.map);
        Self { tolerated, mean_weight: weight / pass.map.in_service().count() as f64 }
    }

    /// In the unit of [`Shift::evens`].
    pub fn of(self, region: &RegionView) -> f64 {
        self.tolerated + PRICE_REGIONS * region.weight_bytes() as f64 / self.mean_weight
    }
}

/// A move of one or more replicas of a region, which labels and space allow.
pub(super) struct Shift<'a> {
    region: &'a RegionView,
    goal: Vec<StoreId>,
    /// The stores that lose a replica.
    from: Vec<&'a StoreView>,
    /// Those that get one; at least one.
    pub to: Vec<&'a StoreView>,
}

impl<'a> Shift<'a> {
    /// The move of the region's voters to `goal`; `None` if it is not allowed.
    pub fn new(pass: &Pass<'a>, region: &'a RegionView, goal: Vec<StoreId>) -> Option<Self> {
        let (map, voters) = (pass.map, region.voter_stores());
        let without = |all: &[StoreId], others: &[StoreId]| -> Option<Vec<&'a StoreView>> {
            all.iter().filter(|id| !others.contains(id)).map(|id| map.store(*id)).collect()
        };
        let (from, to) = (without(&voters, &goal)?, without(&goal, &voters)?);
        let takes = |store: &&StoreView| choose::accepts_for_balance(store, region.news.bytes, pass.config).is_ok();
        let is_allowed = !to.is_empty() && to.iter().all(takes) && map.crowding(&goal) <= region.crowding;
        is_allowed.then_some(Self { region, goal, from, to })
    }

    /// How much fuller the stores that lose a replica are than those that get one, together and halfway through the move. The sum of
    /// squares over all stores falls in proportion to this.
    pub fn evens(&self) -> f64 {
        let fill = |stores: &[&StoreView], added: f64| -> f64 {
            stores.iter().map(|store| store.fill() + added / store.data_weight).sum()
        };
        let half = self.region.weight_bytes() as f64 / 2.0;
        fill(&self.from, -half) - fill(&self.to, half)
    }

    /// Its plan, or why that cannot start now. If the leader's replica moves, a store that gets one leads, unless it has its share.
    pub fn plan(&self, pass: &Pass, why: String) -> Result<Plan, String> {
        let (map, mean) = (pass.map, choose::mean_led(pass.map));
        let lacking = self.to.iter().filter(|to| to.may_lead() && to.led() < mean).map(|to| to.id);
        let heir = choose::least_leader(map, lacking).or_else(|| choose::least_leader(map, self.goal.iter().copied()));
        let leader = heir.filter(|_| !self.goal.contains(&self.region.leader_store()));
        leader.and_then(|id| load::new_stores_first(pass, map.store(id)?)).map_or(Ok(()), Err)?;
        pass.ready(Plan::towards(self.region, &self.goal, leader).expect("a store gets a replica"), why)
    }
}
