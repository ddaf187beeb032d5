//! Which stores are near the limit of what they can bear, by their own measurements. While there is strain, `spread` balances the load.
//!
//! A store's *usage* is that of its busiest thread, of its CPU quota, or of its disk. Usage is not proportional to load, because batches
//! grow with the load. So it only says when to spread, and slowly corrects the share of a store that stays much busier than the others.

use super::Config;
pub use super::condition::Strain;
use super::map::{Load, RegionMap, StoreView};

/// How long the usage must be high before it counts: several measurements.
const LASTS_MS: u64 = 5_000;
/// How long a store counts as strained afterwards. Splits and moves make its usage dip.
const LINGERS_MS: u64 = 20_000;
/// How long spreading goes on after the last store has calmed down.
const MEMORY_MS: u64 = 10 * 60_000;
/// A disk counts as fully used if many bytes are written to it, and a sync takes this long. The share of the time in which it syncs says
/// nothing: the next sync begins as soon as one write waits.
const SATURATED_SYNC_MS: u32 = 40;
/// Usages that are this many per cent apart differ clearly.
const CLEARLY: f64 = 20.0;
/// If every store has every region, more leaders make all writes dearer. That is worth it only at this usage, for this long, and if another
/// store is this far below it, on a machine that is used less than the last figure: servers may share their cores.
const SATURATED_PERCENT: f64 = 90.0;
const SATURATED_MS: u64 = 30_000;
const SPARE_PERCENT: f64 = 50.0;
const MACHINE_PERCENT_MAX: u32 = 70;
/// Ticks over which the lasting usage is smoothed.
const LASTING_TICKS: f64 = 40.0;
/// A store's strength changes only after this long without moves: compactions go on after a copy.
const STRENGTH_MS: u64 = 120_000;
const STRENGTH_MIN: f64 = 0.2;
/// A store with more than this multiple of its share is busy for that reason, and not because it is weak.
const OVERLOADED: f64 = 1.25;

impl Strain {
    /// Whether the store is near its limit.
    pub fn is_strained(&self, now_ms: u64) -> bool {
        now_ms < self.strained_until_ms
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

/// Evaluates what the stores have last reported, and decides whether load is spread.
pub(super) fn judge(map: &mut RegionMap, config: &Config, now_ms: u64) {
    let (limit, is_wide) = (f64::from(config.spread_percent), map.is_wide(config.replicas));
    let helpers = map.leading().filter(|store| store.pace.machine_percent < MACHINE_PERCENT_MAX);
    let coolest = helpers.map(|store| store.strain.usage.max(store.strain.lasting)).fold(f64::INFINITY, f64::min);
    let high = if is_wide { limit } else { limit.max(SATURATED_PERCENT).max(coolest + SPARE_PERCENT) };
    let (lasts_ms, is_moving) = (if is_wide { LASTS_MS } else { SATURATED_MS }, map.waves.is_moving());
    let working = || map.in_service().filter(|store| store.held.work > 0);
    let usual = working().map(|store| store.strain.lasting).sum::<f64>() / working().count().max(1) as f64;
    let (mean, spreads) = (mean_work(map), map.spreads_until_ms.is_some());
    let work_min = Load { ops: config.hot_ops_min, written: 0 }.leader_work();
    let mut until_ms = map.spreads_until_ms;
    for store in map.stores_mut() {
        let mut strain = store.strain;
        strain.usage = strain.usage.midpoint(f64::from(usage(store, config)));
        strain.lasting += (strain.usage - strain.lasting) / LASTING_TICKS;
        let is_loaded = store.is_up() && (store.held.work >= work_min || store.held.written >= config.hot_bytes_min);
        strain.high_since_ms = (is_loaded && strain.usage >= high).then(|| strain.high_since_ms.unwrap_or(now_ms));
        if strain.high_since_ms.is_some_and(|since_ms| now_ms >= since_ms + lasts_ms) {
            strain.strained_until_ms = now_ms + LINGERS_MS;
        }
        if strain.is_strained(now_ms) || (spreads && is_loaded && strain.usage >= limit / 2.0) {
            until_ms = Some(now_ms + MEMORY_MS);
        }
        if !spreads {
            (strain.strength, strain.steady_since_ms) = (1.0, now_ms);
        } else if is_moving || store.held != store.planned {
            strain.steady_since_ms = now_ms;
        } else if now_ms >= strain.steady_since_ms + STRENGTH_MS {
            strain.adapt(usual, store.level() > OVERLOADED * mean, now_ms);
        }
        store.strain = strain;
    }
    map.spreads_until_ms = until_ms.filter(|until_ms| now_ms < *until_ms && config.spread_percent > 0);
    map.waves = map.waves.with_stores(map, now_ms);
    if map.spreads_until_ms.is_some() {
        map.sample_shares(is_moving, now_ms);
    } else {
        map.forget_shares();
        map.waves.calm(now_ms);
    }
    map.mean_work = mean_work(map);
}

fn usage(store: &StoreView, config: &Config) -> u32 {
    let disk = store.pace.sync_ms.min(SATURATED_SYNC_MS) * 100 / SATURATED_SYNC_MS;
    store.pace.busy_percent.max(if store.held.written >= config.hot_bytes_min { disk } else { 0 })
}

/// The level that all stores in service would have if the work were even.
fn mean_work(map: &RegionMap) -> f64 {
    let work: u64 = map.in_service().map(|store| store.planned.work).sum();
    if work == 0 { 0.0 } else { work as f64 / map.in_service().map(StoreView::power).sum::<f64>() }
}
