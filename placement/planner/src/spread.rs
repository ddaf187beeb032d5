//! What the hot scheduler does while there is `strain`: it gives every store its share of the work. Clients with keys all over the key
//! space wait for the busiest store, so a tenth of imbalance costs a tenth of the throughput.
//!
//! 1. A strained store's regions are split by load, until none has more than 60 % of a store's share. That leaves two to four busy regions
//!    for each store: enough to balance, and few enough for large batches.
//! 2. Then leaders and replicas move, the most useful move first. Operations are work for the leader, and writes for every replica.
//!
//! Both happen in `waves`, and go by the steady loads of `map::shares`.
//!
//! A move must clearly reduce a sum of squares: of the stores' work, and of their work as leaders. So moving comes to an end. The second
//! term gives all stores the same mix, which keeps them even although the ratio of a leader's work to a follower's is only an estimate.

use std::ops::RangeInclusive;

use super::hot::{self, takes};
use super::map::{Load, RegionMap, RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Pass, Proposal};
use super::step::SplitAt;

/// Stores tried in one pass, as sources and as targets.
const STORES_MAX: usize = 12;
/// Regions checked in one pass, of the busiest ones and of each store.
const LOOKED_AT_MAX: usize = 128;
/// Regions with less than this share of a store's work are so many that balancing them by number and size spreads their load too.
const SHARE_MIN: f64 = 1.0 / 64.0;
/// A region with less than one part in this many of its store's operations is not split: the store has enough others to give away.
const PARTS_MAX: u64 = 11;
/// By this share of the mean, two stores may seem to differ although they do not.
const NOISE: f64 = 0.03;
/// After the first wave, another is worth its cost only if a store's level is outside of these multiples of the mean.
const EVEN_ENOUGH: RangeInclusive<f64> = 0.6..=1.15;
/// A store above this multiple of the mean does not wait for the end of a long rest.
const URGENT: f64 = 1.5;
/// Copies that a store receives and sends at a time. More would take no less CPU in all, and let requests time out.
const RECEIVING_MAX: usize = 1;
const SENDING_MAX: usize = 2;
/// Safety margin over a move after which two stores have just swapped places.
const MARGIN: f64 = 1.1;
/// The weight of the leaders' work in the sum of squares.
const LEADING_WEIGHT: f64 = 3.0;

/// Whether the region's place is decided here.
pub(super) fn owns(map: &RegionMap, region: &RegionView) -> bool {
    let load = region.steady_load();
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
    let waves = map.waves;
    if waves.ended > 0
        && !waves.is_moving()
        && [most, least].iter().all(|store| EVEN_ENOUGH.contains(&(store.level() / mean)))
    {
        return Proposal::stays(format!("{differ}, but more moves would cost more than they gain"));
    }
    let rests_until_ms = if most.level() > URGENT * mean { waves.short_rest_until_ms() } else { waves.rests_until_ms };
    if pass.now_ms < rests_until_ms {
        let why =
            format!("{differ}; the load is measured for another {} s", (rests_until_ms - pass.now_ms).div_ceil(1_000));
        return if waves.ended > 1 { Proposal::stays(why) } else { Proposal::waits(why) };
    }
    let busiest = map.index().by_ops.iter().rev().take(LOOKED_AT_MAX).filter_map(|(_, id)| map.region(*id));
    let share_ops = map.stores().map(|store| store.held.steady_ops).sum::<u64>() / map.leading().count().max(1) as u64;
    let mut search =
        Search { pass: *pass, busiest: busiest.collect(), share_ops, best: None, blocked: 0.0, waits: None };
    if let Some(plan) = search.split(&stores) {
        return Proposal::one(plan);
    }
    if !waves.is_moving() && pass.now_ms < waves.split_ms + pass.config.load_settle_ms * 3 / 4 {
        return Proposal::waits(format!("{differ}; the load of the new regions is being measured"));
    }
    let targets: Vec<&StoreView> = stores.iter().rev().take(STORES_MAX).copied().collect();
    for source in stores.iter().take(STORES_MAX) {
        search.relieve(source, &targets);
    }
    match (search.best, search.waits) {
        // A much worse move is no substitute for one that has to wait: it would have to be corrected.
        (Some((gain, plan)), _) if 2.0 * gain >= search.blocked => Proposal::one(plan),
        (_, Some(why)) => Proposal::waits(format!("{differ}; waits: {why}")),
        (_, None) => Proposal::stays(format!(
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
    /// The highest gain of a move that has to wait.
    blocked: f64,
    waits: Option<String>,
}

impl<'a> Search<'a> {
    /// Looks at all regions that `relieve` does, because that leaves one alone until it has been split.
    fn split(&self, sources: &[&StoreView]) -> Option<Plan> {
        let is_due = |region: &&RegionView| {
            self.is_too_busy(region)
                && self.has_settled(region.range_since_ms.max(region.led_since_ms))
                && hot::is_ready(&self.pass, region)
        };
        let others = sources.iter().take(STORES_MAX).flat_map(|source| self.hot_on(source));
        let region = self.busiest.iter().copied().chain(others).find(is_due)?;
        let why =
            format!("{} operations per second, and {} is near its limit", region.news.load.ops, region.leader_store());
        self.pass.ready(Plan::split(region, SplitAt::Load), why).ok()
    }

    /// Whether it should be split, and that has not failed lately.
    fn is_too_busy(&self, region: &RegionView) -> bool {
        let (pass, ops) = (&self.pass, region.steady_load().ops);
        let burdens =
            |store: &StoreView| store.strain.is_strained(pass.now_ms) && ops > store.held.steady_ops / PARTS_MAX;
        !pass.map.waves.is_moving()
            && ops > (self.share_ops * 3 / 5).max(pass.config.hot_ops_min / 4)
            && pass.map.store(region.leader_store()).is_some_and(burdens)
            && region.rest_from_cuts.left(pass.kind.priority(), pass.now_ms).is_none()
    }

    /// Whether load has been measured for long enough since then. A high load is known sooner than a low one.
    fn has_settled(&self, since_ms: u64) -> bool {
        self.pass.now_ms.saturating_sub(since_ms) >= self.pass.config.load_settle_ms / 4
    }

    /// Some of the hot regions that have a replica on `source`.
    fn hot_on(&self, source: &StoreView) -> Vec<&'a RegionView> {
        let (pass, map) = (self.pass, self.pass.map);
        let some = around(&source.replicas, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| map.region(id));
        let busiest = self.busiest.iter().copied().filter(|region| source.replicas.contains(&region.id()));
        let mut regions: Vec<&RegionView> =
            some.chain(busiest).filter(|region| hot::is_hot(map, pass.config, region)).collect();
        regions.sort_by_key(|region| region.id());
        regions.dedup_by_key(|region| region.id());
        regions
    }

    /// Considers the moves away from `source`.
    fn relieve(&mut self, source: &StoreView, targets: &[&StoreView]) {
        let (pass, map) = (self.pass, self.pass.map);
        for region in self.hot_on(source).into_iter().filter(|region| hot::is_ready(&pass, region)) {
            if self.is_too_busy(region) || !self.has_settled(region.range_since_ms) {
                self.waits.get_or_insert_with(|| format!("the load of {} is being measured", region.id()));
                continue;
            }
            let partners = super::teams::successors(&pass, region, source.id);
            for to in region.stores().chain(partners).filter_map(|id| map.store(id)).chain(targets.iter().copied()) {
                self.consider(region, source, to);
            }
        }
    }

    /// Keeps the move of the region's part on `from` to `to`, if it is the best so far.
    fn consider(&mut self, region: &RegionView, from: &StoreView, to: &StoreView) {
        let (pass, load) = (self.pass, region.steady_load());
        let (leads, copies) = (region.leader_store() == from.id, region.news.region.peer_on(to.id).is_none());
        if from.id == to.id || (leads && !(to.may_lead() && to.is_fresh())) {
            return;
        }
        let reduction = |amount: u64, apart: f64| {
            let moved = (amount as f64 / from.power()).midpoint(amount as f64 / to.power());
            amount as f64 * (apart - MARGIN * moved - NOISE * pass.map.mean_work)
        };
        let leading =
            |store: &StoreView| Load { ops: store.planned.steady_ops, written: 0 }.leader_work() as f64 / store.power();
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
        let sending = pass.map.store(region.leader_store()).map_or(0, |leader| leader.sending);
        match plan.map(|plan| pass.ready(plan, why)) {
            Some(Ok(_)) if copies && (to.receiving >= RECEIVING_MAX || sending >= SENDING_MAX) => {
                self.blocked = self.blocked.max(gain);
                self.waits.get_or_insert_with(|| "busy stores copy only a few replicas at a time".to_owned());
            }
            Some(Ok(plan)) => self.best = Some((gain, plan)),
            Some(Err(why)) => _ = self.waits.get_or_insert(why),
            None => {}
        }
    }
}
