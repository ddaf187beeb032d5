//! Which stores are near the limit of what they can bear, by their own measurements, and whether load is spread.
//!
//! A store's *usage* is that of its busiest thread, region or connection, of its CPU quota, or of its disk. Usage is not proportional to
//! load, because batches grow with the load. So it only says when to spread, and slowly corrects the share of a store that stays much
//! busier than the others.

use braid_proto::slow_thresholds::{self, SATURATED_SYNC_MS};

use crate::map::{RegionMap, ReportedLoad, StoreView};
use crate::store_condition::Utilisation;
use crate::{PlannerConfig, select_store};

/// How long the usage must be high before it counts: several measurements.
pub(super) const LASTS_MS: u64 = 5_000;
/// How long a store counts as strained afterwards. Splits and moves make its usage dip.
const LINGERS_MS: u64 = 20_000;
/// How long spreading and gathering go on after their load has ended, so that bursts do not move leaders back and forth.
pub const MEMORY_MS: u64 = 10 * 60_000;
/// How long replicas are still copied for their load after all stores have become calm.
const COPIES_LINGER_MS: u64 = 60_000;
/// Usages that are this many per cent apart differ clearly.
const CLEARLY: f64 = 20.0;
/// If every store has every region, more regions make all writes dearer. That is worth it only at this usage, for this long, and if another
/// store is this far below it, on a machine that is used less than the last figure: servers may share their cores.
pub(super) const SATURATED_PERCENT: f64 = slow_thresholds::SATURATED_PERCENT as f64;
const SATURATED_MS: u64 = 30_000;
const SPARE_PERCENT: f64 = 50.0;
const MACHINE_PERCENT_MAX: u32 = 70;
/// If every store has every region, load is spread until one store could lead all of them at this usage.
pub(super) const GATHER_PERCENT: f64 = 70.0;
/// Ticks over which the lasting usage is smoothed.
const LASTING_TICKS: f64 = 40.0;
/// A store's strength changes only after this long without moves: compactions go on after a copy.
const STRENGTH_MS: u64 = 120_000;
pub const STRENGTH_MIN: f64 = 0.2;
/// A store with more than this multiple of its share is busy for that reason, and not because it is weak.
const OVERLOADED: f64 = 1.25;

impl Utilisation {
    /// Whether the store is near its limit.
    pub fn is_strained(&self, now_ms: u64) -> bool {
        now_ms < self.strained_until_ms
    }

    /// Whether its usage is high, but has not been for long enough.
    pub(super) fn is_rising(&self, now_ms: u64) -> bool {
        self.high_since_ms.is_some() && !self.is_strained(now_ms)
    }

    /// Corrects the strength by one step. `usual`: the mean usage of the stores.
    fn adapt(&mut self, usual: f64, is_overloaded: bool, now_ms: u64) {
        let is_weaker = self.high_since_ms.is_some() && self.lasting >= usual + CLEARLY && !is_overloaded;
        if is_weaker || self.lasting <= usual - CLEARLY / 2.0 {
            let step = (usual / self.lasting.max(1.0)).clamp(0.5, 1.25);
            self.strength = (self.strength * step).clamp(STRENGTH_MIN, 1.0);
        }
        self.steady_since_ms = now_ms;
    }
}

/// Evaluates what the stores have last reported. Call it once per tick.
pub fn update(map: &mut RegionMap, config: &PlannerConfig, now_ms: u64) {
    let (limit, is_wide) = (f64::from(config.spread_percent), map.is_wide(config.replicas));
    let helpers = map.leading().filter(|store| store.pace.machine_percent < MACHINE_PERCENT_MAX);
    let coolest =
        helpers.map(|store| store.utilisation.usage.max(store.utilisation.lasting)).fold(f64::INFINITY, f64::min);
    let all = map.load();
    let is_calm = |store: &StoreView, usage: f64| match is_wide {
        true => usage < limit / 2.0,
        // It could lead everything.
        false => usage * ((all.leader_work() + all.replica_work()) as f64) < GATHER_PERCENT * store.work() as f64,
    };
    let working = || map.in_service().filter(|store| store.work() > 0);
    let usual = working().map(|store| store.utilisation.lasting).sum::<f64>() / working().count().max(1) as f64;
    let (mut balance, is_moving) = (map.balance, !map.index().moving.is_empty());
    let since = |since_ms: Option<u64>, holds: bool| holds.then(|| since_ms.unwrap_or(now_ms));
    let has_lasted = |since_ms: Option<u64>, ms: u64| since_ms.is_some_and(|since_ms| now_ms >= since_ms + ms);
    for store in map.stores_mut() {
        let mut strain = store.utilisation;
        strain.usage = strain.usage.midpoint(f64::from(usage(store, config, is_wide)));
        strain.leading = strain.leading.midpoint(f64::from(store.leading_percent()));
        strain.lasting += (strain.usage - strain.lasting) / LASTING_TICKS;
        let is_loaded =
            store.is_up() && (store.work() >= work_min(config) || store.load().written >= config.hot_bytes_min);
        // Both are followed at all times, so that a busy store is relieved as soon as another one joins.
        strain.high_since_ms = since(strain.high_since_ms, is_loaded && limit > 0.0 && strain.usage >= limit);
        let is_saturated = store.is_up() && !store.leaders.is_empty() && strain.usage >= SATURATED_PERCENT;
        strain.saturated_since_ms = since(strain.saturated_since_ms, is_saturated);
        let can_share = has_lasted(strain.saturated_since_ms, SATURATED_MS) && strain.usage >= coolest + SPARE_PERCENT;
        if has_lasted(strain.high_since_ms, LASTS_MS) && (is_wide || can_share) {
            strain.strained_until_ms = now_ms + LINGERS_MS;
        }
        let begins = strain.is_strained(now_ms) || (!is_wide && has_lasted(strain.saturated_since_ms, LASTS_MS));
        if begins || (balance.spreads() && is_loaded && !is_calm(store, strain.usage)) {
            balance.spreads_until_ms = Some(now_ms + MEMORY_MS);
        }
        if !balance.spreads() {
            (strain.strength, strain.steady_since_ms) = (1.0, now_ms);
        } else if is_moving || strain.steady_since_ms == 0 {
            strain.steady_since_ms = now_ms;
        } else if now_ms >= strain.steady_since_ms + STRENGTH_MS {
            strain.adapt(usual, store.load_score() > OVERLOADED * balance.mean_work, now_ms);
        }
        store.utilisation = strain;
    }
    balance.spreads_until_ms =
        balance.spreads_until_ms.filter(|until_ms| now_ms < *until_ms && (limit > 0.0 || !is_wide));
    let was_busy_lately = |until_ms: u64| now_ms + MEMORY_MS < until_ms + COPIES_LINGER_MS;
    balance.copies = is_wide && balance.spreads_until_ms.is_some_and(was_busy_lately);
    match balance.spreads() {
        true => map.sample_shares(now_ms),
        false => map.forget_shares(),
    }
    if is_moving && balance.spreads() {
        balance.moved_ms = now_ms;
    }
    balance.mean_work = mean_work(map.in_service());
    map.balance = balance;
}

fn usage(store: &StoreView, config: &PlannerConfig, is_wide: bool) -> u32 {
    let disk = store.pace.sync_ms.min(SATURATED_SYNC_MS) * 100 / SATURATED_SYNC_MS;
    // Followers spill as much as leaders, so only a store without the region can relieve that thread.
    let spill = if is_wide { store.pace.spill_percent } else { 0 };
    store.pace.busy_percent.max(spill).max(if store.load().written >= config.hot_bytes_min { disk } else { 0 })
}

/// A busy store with less work than this is busy for another reason.
pub(super) fn work_min(config: &PlannerConfig) -> u64 {
    ReportedLoad { ops: config.hot_ops_min, written: 0 }.leader_work()
}

/// The level that these stores would have if their work were even.
pub(super) fn mean_work<'a>(stores: impl Iterator<Item = &'a StoreView>) -> f64 {
    select_store::mean(stores, |store| (store.planned.work, store.load_weight()))
}
