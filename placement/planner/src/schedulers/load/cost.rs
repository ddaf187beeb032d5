//! What a move gains. Exactly one rule applies to a region at a time, so no rule undoes another.
//!
//! | Region | What counts |
//! |---|---|
//! | An administrator has placed its leader | Nothing, unless load is spread and the scheduler [`owns`] it |
//! | Its leader gathers (`gathering`) | That a store of the cover leads it, and then the sum of squares of their numbers of leaders |
//! | The scheduler [`owns`] it | The sum of squares of the stores' work, and of their work as leaders |
//! | Any other | The sum of squares of the stores' numbers of leaders. If that stays the same, the store colocated with the sequencer wins |
//!
//! A move must clearly reduce its sum, so moving comes to an end. The term for leaders' work gives all stores the same mix, which keeps
//! them even although the ratio of a leader's work to a follower's is only an estimate.

use braid_proto::id::StoreId;
use braid_proto::text::counted;

use super::{gathering, owns, utilisation};
use crate::map::{RegionView, ReportedLoad, StoreView};
use crate::scheduler::{SchedulerKind, SchedulerPass};
use crate::select_store;

/// Safety margin over a move after which two stores have just swapped places.
const MARGIN: f64 = 1.2;
/// By this share of the tolerance, the work of two stores may seem to differ although it does not.
const NOISE: f64 = 0.25;
/// Moves of work that have begun go on down to this share of the tolerance. So noise does not start them again.
const FINISHED: f64 = 0.6;
/// The weight of the leaders' work in the sum of squares. Until a store is near its limit, even leaders matter more than even totals.
const LEADING_WEIGHT: f64 = 3.0;
const CALM_LEADING_WEIGHT: f64 = 6.0;
/// Operations per second below which a leader gains nothing beside the sequencer.
const NEAR_OPS_MIN: u64 = 10;

/// The move of a region's leader, of a replica, or of both.
#[derive(Clone, Copy)]
pub(super) struct LoadMove<'a> {
    pub region: &'a RegionView,
    /// The store that it relieves.
    pub from: &'a StoreView,
    pub to: &'a StoreView,
    /// The store that leads before, and makes the copy. If that is `from`, the leader moves.
    pub leader: StoreId,
    /// The store that gives up its replica, if `to` gets one. With a leader, that can be any store of the region.
    pub giver: Option<&'a StoreView>,
}

impl LoadMove<'_> {
    /// Whether the leader moves.
    pub fn leads(&self) -> bool {
        self.leader == self.from.id
    }
}

/// The rule by which a move gains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GainRule {
    Gather,
    Work,
    Count,
    Near,
}

impl GainRule {
    /// For administrators.
    pub fn text(self, one: &LoadMove) -> String {
        let LoadMove { region, from, to, .. } = one;
        match self {
            Self::Gather => format!("leaders gather on {}, which saves CPU and syncs (setting gather-ops)", to.title()),
            Self::Work => {
                let ops = region.steady_load().ops;
                format!("{ops} operations per second, and {} has more load than {}", from.title(), to.title())
            }
            Self::Count => {
                let led = counted(from.planned.leaders, "region", "regions");
                format!("{} leads {led}, {} {}", from.title(), to.title(), to.planned.leaders)
            }
            Self::Near => format!(
                "{} is in the same process as the placement leader, which writes and linearizable reads must contact",
                to.title()
            ),
        }
    }
}

/// What a move gains; more is better.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) struct MoveGain {
    /// It gives work to a store that has far too little.
    pub relieves: bool,
    amount: f64,
}

impl MoveGain {
    /// Whether this is not much less than `other`.
    pub fn is_near(self, other: Self) -> bool {
        Self { amount: 2.0 * self.amount, ..self } >= other
    }
}

/// Judges the moves of one scheduler: `hot` by work, `balance-leaders` by numbers of leaders.
#[derive(Clone, Copy)]
pub(super) struct LoadCostModel<'a> {
    pass: SchedulerPass<'a>,
    /// The level that all stores would have if they were even.
    pub mean: f64,
    /// By this share of the mean, levels may differ.
    pub tolerance: f64,
}

impl<'a> LoadCostModel<'a> {
    pub fn new(pass: &SchedulerPass<'a>) -> Self {
        let goes_on = pass.now_ms < pass.map.balance.moved_ms + 2 * pass.config.load_settle_ms;
        let share = if goes_on { FINISHED } else { 1.0 };
        let (mean, tolerance) = match pass.kind {
            SchedulerKind::Hot => (utilisation::mean_work(pass.map.in_service()), share * pass.config.hot_tolerance),
            _ => (select_store::mean_led(pass.map), pass.config.leader_tolerance),
        };
        Self { pass: *pass, mean, tolerance }
    }

    /// By how much levels may differ.
    pub fn tolerated(&self) -> f64 {
        self.tolerance * self.mean
    }

    pub fn level(&self, store: &StoreView) -> f64 {
        if self.pass.kind == SchedulerKind::Hot { store.load_score() } else { store.leader_score() }
    }

    /// The stores that take part, from the highest level on.
    pub fn stores(&self) -> Vec<&'a StoreView> {
        let takes_part = |store: &&StoreView| {
            if self.pass.kind == SchedulerKind::Hot { store.slow.is_none() } else { store.may_lead() }
        };
        let mut stores: Vec<&StoreView> = self.pass.map.in_service().filter(takes_part).collect();
        stores.sort_by(|a, b| self.level(b).total_cmp(&self.level(a)).then(a.id.cmp(&b.id)));
        stores
    }

    /// Whether leaders gather on a store.
    fn gathers_on(&self, store: &StoreView) -> bool {
        self.pass.map.gathering.stores.contains(&store.id)
    }

    /// Whether a store has so little work that giving it some is urgent.
    pub fn is_unused(&self, store: &StoreView) -> bool {
        store.load_score() < self.mean / 2.0
    }

    /// What a move gains, if anything, and if it is for this scheduler to make.
    pub fn gain(&self, one: &LoadMove) -> Option<(GainRule, MoveGain)> {
        let (map, LoadMove { region, from, to, .. }) = (self.pass.map, *one);
        let (load, is_owned) = (region.reported.load, owns(map, self.pass.config, region));
        let is_chosen = map.chosen_leaders.get(&region.id()) == Some(&from.id);
        let gain = |reason, amount| (reason, MoveGain { relieves: false, amount });
        if is_chosen && !(is_owned && map.balance.spreads()) {
            return None;
        }
        if gathering::gathers(map, region) {
            if !self.gathers_on(to) || f64::from(to.leading_percent()) >= map.gathering.calm_percent {
                return None;
            }
            return match self.gathers_on(from) {
                true => self.evens_leaders(from, to).then(|| gain(GainRule::Count, -to.leader_score())),
                // The busiest region first, to the store with the fewest leaders.
                false => Some(gain(GainRule::Gather, load.ops as f64 + 1.0 / (2.0 + to.leader_score()))),
            };
        }
        if self.gathers_on(from) || self.gathers_on(to) {
            return None;
        }
        match (self.pass.kind == SchedulerKind::Hot, is_owned) {
            (true, true) => Some((GainRule::Work, self.by_work(one)?)),
            (false, false) if self.evens_leaders(from, to) => {
                // Of many regions only the busy ones have gathered, and only their transfers relieve the store.
                let urgency = if map.gathering.is_releasing(self.pass.now_ms) { 1 + load.ops } else { 1 };
                Some(gain(GainRule::Count, urgency as f64 * (from.leader_score() - to.leader_score())))
            }
            (false, false) if self.is_nearer(from, to) => {
                let fits = load.ops >= NEAR_OPS_MIN && to.planned.ops + load.ops <= from.planned.ops;
                fits.then(|| gain(GainRule::Near, -1.0 / load.ops as f64))
            }
            _ => None,
        }
    }

    /// Whether `balance-leaders` could want any transfer between two stores.
    pub fn may_transfer(&self, from: &StoreView, to: &StoreView) -> bool {
        match (self.gathers_on(from), self.gathers_on(to)) {
            (false, true) => true,
            (true, false) => false,
            _ => self.evens_leaders(from, to) || self.is_nearer(from, to),
        }
    }

    /// Whether two stores differ by more than the tolerance in leaders, and a transfer makes them more even.
    pub fn evens_leaders(&self, from: &StoreView, to: &StoreView) -> bool {
        let gain = reduction(from.leader_score(), 1.0, from.weight) + reduction(to.leader_score(), -1.0, to.weight);
        gain > 0.0 && from.leader_score() - to.leader_score() > self.tolerated()
    }

    /// Whether `to` is colocated with the sequencer, where asking for a revision needs no network, and a transfer leaves the two as even.
    fn is_nearer(&self, from: &StoreView, to: &StoreView) -> bool {
        let is_colocated = self.pass.map.colocated_with_leader().is_some_and(|store| store.id == to.id);
        is_colocated && from.leader_score() - to.leader_score() >= (1.0 / from.weight).midpoint(1.0 / to.weight)
    }

    fn by_work(&self, one: &LoadMove) -> Option<MoveGain> {
        let (map, LoadMove { region, from, to, leader, giver }) = (self.pass.map, *one);
        let load = region.steady_load();
        let led = if one.leads() { load.leader_work() as f64 } else { 0.0 };
        let kept = giver.map_or(0.0, |_| load.replica_work() as f64);
        let lost = match giver.filter(|giver| giver.id != from.id) {
            Some(giver) => [(from, led), (giver, kept)],
            None => [(from, led + kept), (from, 0.0)],
        };
        // Each term has a weight, a store, its level, and what it loses.
        let work =
            lost.into_iter().chain([(to, -led - kept)]).map(|(store, lost)| (1.0, store, store.load_score(), lost));
        let weight = if map.balance.spreads() { LEADING_WEIGHT } else { CALM_LEADING_WEIGHT };
        let leading = [(from, led), (to, -led)].map(|(store, lost)| (weight, store, leading(store), lost));
        let (mut slope, mut amount) = (0.0, 0.0);
        for (weight, store, level, lost) in work.chain(leading) {
            slope += weight.min(LEADING_WEIGHT) * lost * level;
            amount +=
                weight * reduction(level, lost, store.load_weight()) - lost.abs() / 2.0 * NOISE * self.tolerated();
        }
        if amount <= 0.0 || slope <= (led + kept) * self.tolerated() {
            return None;
        }
        if giver.is_some() {
            // A transfer is much cheaper than a copy.
            amount /= 2.0;
            // A strained store would pay for a copy that does not relieve it.
            let is_strained = map.store(leader).is_some_and(|store| store.utilisation.is_strained(self.pass.now_ms));
            amount /= if is_strained && !one.leads() { 4.0 } else { 1.0 };
        }
        Some(MoveGain { relieves: self.is_unused(to), amount })
    }
}

/// A store's work as a leader, per unit of power.
fn leading(store: &StoreView) -> f64 {
    ReportedLoad { ops: store.planned.steady_ops, written: 0 }.leader_work() as f64 / store.load_weight()
}

/// Half of what a store's term in a sum of squares falls by if it loses an amount, less the margin.
fn reduction(level: f64, lost: f64, power: f64) -> f64 {
    lost * (level - MARGIN * lost / power / 2.0)
}
