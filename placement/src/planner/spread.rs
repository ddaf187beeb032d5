//! What the hot scheduler does while there is `strain`: it gives every store its share of the work. Clients with keys all over the key
//! space wait for the busiest store, so a tenth of imbalance costs a tenth of the throughput.
//!
//! 1. A strained store's regions are split by load, until none has more than 60 % of a store's share. That leaves two to four busy regions
//!    for each store: enough to balance, and few enough for large batches.
//! 2. Then leaders and replicas move, the most useful move first. Operations are work for the leader, and writes for every replica.
//!
//! A move must clearly reduce a sum of squares: of the stores' work, and of their work as leaders. So moving comes to an end. The second
//! term gives all stores the same mix, which keeps them even although the ratio of a leader's work to a follower's is only an estimate.

use super::hot::{self, takes};
use super::map::{Load, RegionMap, RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Pass, Proposal};
use super::step::SplitAt;
use super::strain::OVERLOADED;

/// Stores tried in one pass, as sources and as targets.
const STORES_MAX: usize = 12;
/// Regions checked in one pass, of the busiest ones and of each store.
const LOOKED_AT_MAX: usize = 128;
/// Regions with less than this share of a store's work are so many that balancing them by number and size spreads their load too.
const SHARE_MIN: f64 = 1.0 / 64.0;
/// A region with less than one part in this many of its store's operations is not split: the store has enough others to give away.
const PARTS_MAX: u64 = 6;
/// By this share of the mean, two stores may seem to differ although they do not.
const NOISE: f64 = 0.03;
/// If all stores have this usage, a small imbalance costs less than the moves that would mend it.
const FULL_PERCENT: f64 = 93.0;
/// Safety margin over a move after which two stores have just swapped places.
const MARGIN: f64 = 1.1;
/// The weight of the leaders' work in the sum of squares.
const LEADING_WEIGHT: f64 = 3.0;

/// Whether the region's place is decided here.
pub(super) fn owns(map: &RegionMap, region: &RegionView) -> bool {
    let load = region.news.load;
    // A new right half seems idle until its load is counted.
    let is_busy =
        region.news.uncounted || (load.leader_work() + load.replica_work()) as f64 > SHARE_MIN * map.mean_work;
    map.spreads_until_ms.is_some() && is_busy
}

pub(super) fn propose(pass: &Pass) -> Proposal {
    let (map, mean) = (pass.map, pass.map.mean_work);
    let mut stores: Vec<&StoreView> = map.in_service().filter(|store| store.slow.is_none()).collect();
    stores.sort_by(|a, b| b.level().total_cmp(&a.level()).then(a.id.cmp(&b.id)));
    let [most, .., least] = stores[..] else { return Proposal::nothing("fewer than two stores can share the load") };
    let (apart, tolerance) = (most.level() - least.level(), pass.config.hot_tolerance / 2.0);
    let differ = super::replicas::differ("load", most.id, least.id, apart, mean, tolerance);
    if apart <= tolerance * mean {
        return Proposal::nothing(differ);
    }
    let is_saturated = |store: &&StoreView| store.strain.usage >= FULL_PERCENT;
    if apart <= (OVERLOADED - 1.0) * mean && stores.iter().all(is_saturated) {
        return Proposal::stays(format!("{differ}, but all stores are at their limit: add stores"));
    }
    let busiest = map.index().by_ops.iter().rev().take(LOOKED_AT_MAX).filter_map(|(_, id)| map.region(*id));
    let share_ops = map.index().ops / map.leading().count().max(1) as u64;
    let mut search = Search { pass: *pass, busiest: busiest.collect(), share_ops, best: None, waits: None };
    if let Some(plan) = search.split() {
        return Proposal::one(plan);
    }
    let targets: Vec<&StoreView> = stores.iter().rev().take(STORES_MAX).copied().collect();
    for source in stores.iter().take(STORES_MAX) {
        search.relieve(source, &targets);
    }
    match (search.best, search.waits) {
        (Some((_, plan)), _) => Proposal::one(plan),
        (None, Some(why)) => Proposal::waits(format!("{differ}; waits: {why}")),
        (None, None) => Proposal::stays(format!(
            "{differ}, and no split or move helps; {} uses {:.0} % of its CPU or disk",
            most.id, most.strain.usage
        )),
    }
}

/// The search for the next plan.
struct Search<'a> {
    pass: Pass<'a>,
    busiest: Vec<&'a RegionView>,
    /// Operations per second for each store that may lead.
    share_ops: u64,
    /// The best move so far, and its gain.
    best: Option<(f64, Plan)>,
    waits: Option<String>,
}

impl Search<'_> {
    fn split(&self) -> Option<Plan> {
        let is_due = |region: &&&RegionView| {
            self.is_too_busy(region)
                && self.has_settled(region.range_since_ms.max(region.led_since_ms))
                && hot::is_ready(&self.pass, region)
        };
        let region = self.busiest.iter().find(is_due)?;
        let why =
            format!("{} operations per second, and {} is near its limit", region.news.load.ops, region.leader_store());
        self.pass.ready(Plan::split(region, SplitAt::Load), why).ok()
    }

    /// Whether it should be split, and that has not failed lately.
    fn is_too_busy(&self, region: &RegionView) -> bool {
        let (pass, ops) = (&self.pass, region.news.load.ops);
        let burdens = |store: &StoreView| store.strain.is_strained(pass.now_ms) && ops > store.held.ops / PARTS_MAX;
        ops > (self.share_ops * 3 / 5).max(pass.config.hot_ops_min / 4)
            && pass.map.store(region.leader_store()).is_some_and(burdens)
            && region.rest_from_cuts.left(pass.kind.priority(), pass.now_ms).is_none()
    }

    /// Whether load has been measured for long enough since then. A high load is known sooner than a low one.
    fn has_settled(&self, since_ms: u64) -> bool {
        self.pass.now_ms.saturating_sub(since_ms) >= self.pass.config.load_settle_ms / 4
    }

    /// Considers the moves away from `source`.
    fn relieve(&mut self, source: &StoreView, targets: &[&StoreView]) {
        let (pass, map) = (self.pass, self.pass.map);
        let some = around(&source.replicas, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| map.region(id));
        let busiest = self.busiest.iter().copied().filter(|region| source.replicas.contains(&region.id()));
        let mut regions: Vec<&RegionView> =
            some.chain(busiest).filter(|region| hot::is_hot(map, pass.config, region)).collect();
        regions.sort_by_key(|region| region.id());
        regions.dedup_by_key(|region| region.id());
        // A new leader's first figures are rough. They will do only where the imbalance is large.
        let is_rough = regions.iter().any(|region| !self.has_settled(region.led_since_ms));
        let gap_min = if is_rough { (OVERLOADED - 1.0) * map.mean_work } else { f64::NEG_INFINITY };
        for region in regions.into_iter().filter(|region| hot::is_ready(&pass, region)) {
            if self.is_too_busy(region) || !self.has_settled(region.range_since_ms) {
                self.waits.get_or_insert_with(|| format!("the load of {} is being measured", region.id()));
                continue;
            }
            let partners = super::teams::successors(&pass, region, source.id);
            for to in region.stores().chain(partners).filter_map(|id| map.store(id)).chain(targets.iter().copied()) {
                if source.level() - to.level() >= gap_min {
                    self.consider(region, source, to);
                }
            }
        }
    }

    /// Keeps the move of the region's part on `from` to `to`, if it is the best so far.
    fn consider(&mut self, region: &RegionView, from: &StoreView, to: &StoreView) {
        let (pass, load) = (self.pass, region.news.load);
        let (leads, copies) = (region.leader_store() == from.id, region.news.region.peer_on(to.id).is_none());
        if from.id == to.id || (leads && !(to.may_lead() && to.is_fresh())) {
            return;
        }
        let reduction = |amount: u64, apart: f64| {
            let moved = (amount as f64 / from.power()).midpoint(amount as f64 / to.power());
            amount as f64 * (apart - MARGIN * moved - NOISE * pass.map.mean_work)
        };
        let leading =
            |store: &StoreView| Load { ops: store.planned.ops, written: 0 }.leader_work() as f64 / store.power();
        let led = if leads { load.leader_work() } else { 0 };
        let work = led + if copies { load.replica_work() } else { 0 };
        let gain =
            reduction(work, from.level() - to.level()) + LEADING_WEIGHT * reduction(led, leading(from) - leading(to));
        // A transfer is much cheaper than a copy.
        let gain = if copies { gain / 2.0 } else { gain };
        // A region that leaves its team is copied once more when it has cooled down.
        let gain =
            if copies && gain > 0.0 && !pass.map.teams().keeps(region, from.id, to.id) { gain / 2.0 } else { gain };
        if gain <= self.best.as_ref().map_or(0.0, |(best, _)| *best) || (copies && !takes(&pass, region, from.id, to)) {
            return;
        }
        let plan = match copies {
            true => Plan::replace(region, from.id, to.id, leads.then_some(to.id)),
            false => Some(Plan::transfer(region, to.id)),
        };
        let why = format!("{} operations per second, and {} has more load than {}", load.ops, from.id, to.id);
        match plan.map(|plan| pass.ready(plan, why)) {
            Some(Ok(plan)) => self.best = Some((gain, plan)),
            Some(Err(why)) => _ = self.waits.get_or_insert(why),
            None => {}
        }
    }
}
