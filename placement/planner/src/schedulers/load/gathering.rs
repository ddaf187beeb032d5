//! Whether leaders gather, and on which stores (`docs/decisions/scheduling.md`).
//!
//! Each store that leads has commit groups of its own, and each commit group costs its followers a frame and a sync. So fewer leading
//! stores serve the same load with less CPU, until one of them runs out of a resource.
//!
//! 1. Leaders gather on the cover (`map::cover`). If every store has every region, that is one store: the one beside the sequencer.
//! 2. Gathering begins when the cluster has had `gather_ops` for some seconds, and an estimate says that the cover has capacity to spare.
//!    Beside the sequencer, a small cluster needs no load.
//! 3. It ends when a leading store has been busy for some seconds, or at once if its CPU is nearly saturated. Leaders are then *released*:
//!    the ordinary balancing spreads them as fast as transfers complete.
//! 4. Both the load and a release are remembered for ten minutes, and for a day if they recur ([`Recurrence`]).
//! 5. Only leaders send replicas. So gathering also pauses while data is copied because a store has joined, is drained or was lost.
//!
//! This module only sets the state. `cost` turns it into transfers, and no replica moves for it.

use std::collections::BTreeSet;

use braid_proto::id::StoreId;

use super::utilisation::{GATHER_PERCENT, LASTS_MS, MEMORY_MS, SATURATED_PERCENT};
use crate::PlannerConfig;
use crate::failure_domains::HOST;
use crate::map::{RegionMap, RegionView, ReportedLoad, StoreView, choose_cover};
use crate::store_condition::{GatheringState, Recurrence};

/// How long the load must last before leaders gather. By then the stores have measured what it costs.
const LOAD_LASTS_MS: u64 = 10_000;
/// A day, and some hours for peaks that are not punctual.
pub const DAY_MS: u64 = 27 * 3_600_000;
/// How long after a release transfers are urgent.
const RELEASE_MS: u64 = 30_000;
/// A release this soon after gathering began shows that the load did not fit. A later one shows that the load has changed.
const TRIAL_MS: u64 = 180_000;
/// Most regions for each store of the cover with which even idle leaders gather. All of them elect if their store fails.
const SMALL_REGIONS_MAX: usize = 256;
/// One measurement of CPU that is this far above [`UsageLimits::end`] releases the leaders.
const SURGE_PERCENT: f64 = 25.0;
/// Round trips that take this much longer than twice the usual time show a congested link, or a distant store.
const CONGESTED_MS: u32 = 20;
/// Copies to one store with up to this many bytes together end within about a tick. They need no further senders.
const SMALL_COPIES_BYTES: u64 = 16 << 20;
/// A resize has ended when there have been no larger copies for this long.
const RESIZE_QUIET_MS: u64 = 10_000;
/// How many stores a message names.
const NAMED_MAX: usize = 4;

/// Limits on the leading usage of a store (`Utilisation::leading`), in per cent.
struct UsageLimits {
    /// Gathering begins only if the estimate is lower.
    begin: f64,
    /// A store receives leaders only below this. A release is remembered for as long as the estimate is higher.
    calm: f64,
    /// Gathering ends here.
    end: f64,
}

/// A store of the cover has 1.7 to 3 times the work of a store with balanced leaders. So with these limits, leaders are released before the
/// load reaches a third of the cluster's capacity.
const LIMITS: UsageLimits = UsageLimits { begin: 40.0, calm: 45.0, end: 55.0 };
/// Beside the sequencer, a request also saves a round trip, and the other stores apply every write anyway. Spreading gains little.
const SEQUENCER_LIMITS: UsageLimits =
    UsageLimits { begin: SATURATED_PERCENT, calm: GATHER_PERCENT, end: SATURATED_PERCENT };

impl Recurrence {
    /// For how much longer the condition is remembered.
    fn left_ms(self, now_ms: u64) -> u64 {
        let memory_ms = if self.recurs { DAY_MS } else { MEMORY_MS };
        self.last_ms.map_or(0, |last_ms| (last_ms + memory_ms).saturating_sub(now_ms))
    }

    /// Whether the condition is still remembered.
    fn holds(self, now_ms: u64) -> bool {
        self.left_ms(now_ms) > 0
    }

    /// Records that the condition is true now.
    fn record(&mut self, now_ms: u64) {
        if !self.holds(now_ms) {
            self.recurs = self.last_ms.is_some_and(|last_ms| now_ms < last_ms + DAY_MS);
        }
        self.last_ms = Some(now_ms);
    }
}

impl GatheringState {
    /// Whether leaders gather.
    pub fn is_on(&self) -> bool {
        !self.stores.is_empty()
    }

    /// Whether leaders have just been released.
    pub fn is_releasing(&self, now_ms: u64) -> bool {
        now_ms < self.releasing_until_ms
    }

    /// Whether leaders will gather again when the copies of a resize have ended.
    pub fn is_interrupted(&self, now_ms: u64) -> bool {
        self.yields_to_copies && self.load.holds(now_ms)
    }

    /// Follows the operations per second of the cluster.
    fn follow_load(&mut self, ops: u64, stores: usize, config: &PlannerConfig, now_ms: u64) {
        // A new store should take its share of a light load, whatever the load was earlier.
        if stores > std::mem::replace(&mut self.known_stores, stores) && ops < config.gather_ops / 2 {
            self.load = Recurrence::default();
        }
        self.loaded_since_ms = (ops >= config.gather_ops).then(|| self.loaded_since_ms.unwrap_or(now_ms));
        let has_lasted = self.loaded_since_ms.is_some_and(|since_ms| now_ms >= since_ms + LOAD_LASTS_MS);
        if has_lasted || (self.load.holds(now_ms) && ops > config.gather_ops / 2) {
            self.load.record(now_ms);
        }
    }

    /// Follows the number of stores that stay, and whether a large copy is in progress.
    fn follow_resize(&mut self, stores: usize, is_copying: bool, now_ms: u64) {
        let has_changed = stores != std::mem::replace(&mut self.staying_stores, stores);
        let is_resizing = has_changed || now_ms < self.resizing_until_ms;
        if has_changed || (is_resizing && is_copying) {
            self.resizing_until_ms = now_ms + RESIZE_QUIET_MS;
        }
        self.yields_to_copies = is_resizing && (is_copying || self.yields_to_copies);
    }
}

/// Decides whether leaders gather. Call it once per tick, after `utilisation::update`. `is_paused`: `balance-leaders` is, so no leader
/// would move.
pub fn update(map: &mut RegionMap, config: &PlannerConfig, is_paused: bool, now_ms: u64) {
    let (mut state, ops) = (map.gathering.clone(), map.load().ops);
    let beside_sequencer = map.colocated_with_leader().filter(|_| !map.is_wide(config.replicas));
    let limits = if beside_sequencer.is_some() { SEQUENCER_LIMITS } else { LIMITS };
    let staying: Vec<&StoreView> = map.stores().filter(|store| config.keeps(store, now_ms)).collect();
    let cover = candidates(map, config, beside_sequencer, &staying);
    let usable: Vec<&StoreView> = map.leading().filter(|store| cover.contains(&store.id)).collect();
    let is_small = map.regions().len() <= SMALL_REGIONS_MAX * cover.len();

    let is_inherited = state.known_stores == 0 && ops > config.gather_ops / 2 && looks_gathered(map, &usable, is_small);
    if is_inherited {
        state.load.record(now_ms);
    }
    state.follow_load(ops, map.stores().count(), config, now_ms);
    let is_copying = map.stores().any(|store| store.receiving_bytes > SMALL_COPIES_BYTES);
    state.follow_resize(staying.len(), is_copying && map.is_wide(config.replicas), now_ms);
    if state.is_on() && state.yields_to_copies {
        state.releasing_until_ms = now_ms + RELEASE_MS;
    }
    let pays = config.gather_ops > 0 && (state.load.holds(now_ms) || (is_small && beside_sequencer.is_some()));

    let has_traffic = ops > config.gather_ops / 2 || map.load().written >= config.hot_bytes_min;
    let is_congested = has_traffic && (has_congested_store(map, &usable) || has_busy_machine(map, &usable, limits.end));
    let leading = || map.stores().filter(|store| store.is_up() && !store.leaders.is_empty());
    let is_busy = is_congested || leading().any(|store| store.utilisation.leading >= limits.end);
    state.busy_since_ms = is_busy.then(|| state.busy_since_ms.unwrap_or(now_ms));
    let is_overloaded = map.balance.spreads()
        || state.busy_since_ms.is_some_and(|since_ms| now_ms >= since_ms + LASTS_MS)
        || leading().any(|store| f64::from(store.pace.busy_percent) >= limits.end + SURGE_PERCENT);
    let estimate = estimate_usage(map, &usable);
    if state.is_on() && is_overloaded {
        state.release.record(now_ms);
        state.releasing_until_ms = now_ms + RELEASE_MS;
        state.unfit_ops = (now_ms < state.began_ms + TRIAL_MS).then_some(ops);
    } else if config.gather_ops == 0 {
        (state.load, state.release) = Default::default();
    } else if state.release.holds(now_ms) {
        // The estimate has proved wrong again, as when the caches are too small for the gathered regions.
        let unfit_ops = state.unfit_ops.filter(|_| state.release.recurs);
        let is_same_load = unfit_ops.is_some_and(|unfit_ops| ops > (2 * unfit_ops / 3).max(config.gather_ops / 2));
        if is_same_load || estimate >= limits.calm {
            state.release.record(now_ms);
        }
    }

    let fits = !is_busy && (is_inherited || estimate < limits.begin) && !state.release.holds(now_ms);
    let may_gather = is_possible(map, &usable) && !is_overloaded && !state.yields_to_copies;
    let gathers = pays && may_gather && (state.is_on() || (fits && !is_paused));
    if gathers && !state.is_on() {
        state.began_ms = now_ms;
    }
    state.stores = if gathers { cover } else { BTreeSet::new() };
    (state.takes_idle_regions, state.calm_percent) = (is_small, limits.calm);
    state.is_beside_sequencer = beside_sequencer.is_some();
    map.gathering = state;
}

/// Whether a region's leader belongs on the cover now.
pub(super) fn gathers(map: &RegionMap, region: &RegionView) -> bool {
    map.gathering.is_on()
        && (map.gathering.takes_idle_regions || region.reported.load != ReportedLoad::default())
        && map.chosen_leaders.get(&region.id()) != Some(&region.leader_store())
}

/// Says where leaders are gathered, and why; `None` if they are not.
pub(crate) fn describe(map: &RegionMap) -> Option<String> {
    let state = &map.gathering;
    let stores: Vec<&StoreView> = map.leading().filter(|store| state.stores.contains(&store.id)).collect();
    let usage = stores.iter().map(|store| store.utilisation.leading).reduce(f64::max)?;
    let named: Vec<StoreId> = stores.iter().take(NAMED_MAX).map(|store| store.id).collect();
    let mut place = map.titles(&named);
    if stores.len() > named.len() {
        place += &format!(" and {} more", stores.len() - named.len());
    }
    if state.is_beside_sequencer {
        place += ", beside the placement leader";
    }
    let which = if stores.len() == 1 { "this store" } else { "the busiest of these stores" };
    Some(format!(
        "leaders are gathered on {place}, which saves CPU and syncs: at {} operations per second, {which} is {usage:.0} % utilised \
         (setting gather-ops)",
        map.load().ops
    ))
}

/// Says that a release or a resize keeps leaders from gathering; `None` if neither does.
pub(super) fn describe_release(map: &RegionMap, now_ms: u64) -> Option<String> {
    if map.gathering.is_interrupted(now_ms) {
        return Some("leaders do not gather while stores join or leave, so that more stores send replicas".to_owned());
    }
    let minutes = map.gathering.release.left_ms(now_ms).div_ceil(60_000);
    (minutes > 0)
        .then(|| format!("leaders do not gather for at least {minutes} min, because their stores got too busy"))
}

/// The stores on which leaders would gather. One that is down, slow or full stays among them, so that a fault moves no other leaders.
fn candidates(
    map: &RegionMap,
    config: &PlannerConfig,
    beside_sequencer: Option<&StoreView>,
    staying: &[&StoreView],
) -> BTreeSet<StoreId> {
    if let Some(store) = beside_sequencer {
        // A new server has yet to receive its replicas.
        return BTreeSet::from_iter((2 * store.replicas.len() > map.regions().len()).then_some(store.id));
    }
    let sequencer = map.colocated_with_leader().map(|store| store.id);
    choose_cover(staying, config.replicas, sequencer, |store| store.leader_exclusion.is_none())
}

/// Whether other stores could lead too, the CPU of these stores is known, and no administrator has given one of them a lower weight.
fn is_possible(map: &RegionMap, usable: &[&StoreView]) -> bool {
    let heaviest = map.leading().map(|store| store.weight).fold(0.0, f64::max);
    (1..map.leading().count()).contains(&usable.len())
        && usable.iter().all(|store| store.weight >= heaviest)
        && usable.iter().any(|store| store.pace.busy_percent > 0)
}

/// Whether an earlier placement leader has left the leaders gathered on these stores.
fn looks_gathered(map: &RegionMap, usable: &[&StoreView], is_small: bool) -> bool {
    let has_most = |amount: fn(&StoreView) -> u64| {
        5 * usable.iter().map(|store| amount(store)).sum::<u64>() >= 4 * map.stores().map(amount).sum::<u64>()
    };
    has_most(|store| store.load().ops) && (!is_small || has_most(|store| store.held.leaders))
}

/// Whether the round trips of one of these stores take much longer than those of most stores.
fn has_congested_store(map: &RegionMap, usable: &[&StoreView]) -> bool {
    let mut trips_ms: Vec<u32> = map.in_service().map(|store| store.pace.round_trip_ms).collect();
    trips_ms.sort_unstable();
    let usual_ms = trips_ms.get(trips_ms.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    usable.iter().any(|store| {
        // A round trip waits for a CPU twice at each end.
        let on_network_ms = store.pace.round_trip_ms.saturating_sub(store.pace.cpu_wait_ms().saturating_mul(4));
        on_network_ms.saturating_sub(CONGESTED_MS) > usual_ms.saturating_mul(2)
    })
}

/// Whether the machine of one of these stores is used beyond `limit`, and another machine clearly less. Several stores of one machine can
/// use it up although each has capacity to spare.
fn has_busy_machine(map: &RegionMap, usable: &[&StoreView], limit: f64) -> bool {
    let percent = |store: &StoreView| f64::from(store.pace.machine_percent);
    let idlest = map.leading().map(percent).filter(|percent| *percent > 0.0).fold(f64::INFINITY, f64::min);
    let shares_machine = |store: &StoreView| {
        usable.iter().any(|other| other.id != store.id && other.labels.get(HOST) == store.labels.get(HOST))
    };
    usable.iter().any(|store| percent(store) >= limit.max(idlest + SURGE_PERCENT) && shares_machine(store))
}

/// The usage of the busiest of these stores if they led all regions, at the cluster's present usage for each unit of work. That is
/// usually too high, because batches grow as leaders gather.
fn estimate_usage(map: &RegionMap, usable: &[&StoreView]) -> f64 {
    let usage = |store: &StoreView| store.utilisation.leading.max(f64::from(store.leading_percent()));
    let measured = || map.in_service().filter(|store| store.pace.busy_percent > 0);
    let per_work = measured().map(usage).sum::<f64>() / measured().map(StoreView::work).sum::<u64>().max(1) as f64;
    let share = map.load().leader_work() / usable.len().max(1) as u64;
    let gathered = usable.iter().map(|store| {
        let work = store.work().saturating_sub(store.load().leader_work()) + share;
        usage(store).max(per_work * work as f64)
    });
    gathered.fold(0.0, f64::max)
}
