//! Chooses the store for a replica, by the same rules for every scheduler. This only decides; it changes nothing.
//!
//! 1. The store must accept the replica: it responds, is not being drained, has space, and has no peer of the region.
//! 2. Of those, the stores that are least crowded by labels.
//! 3. Of those, the stores that are not slow, if there are any: a copy to a slow store may run out of time again and again.
//! 4. Of those, the stores that the replica brings closer to their share (`map::data_shares`), and that lack at least half as much as any
//!    other. If there are none, the store that exceeds its share least.
//! 5. Of those, the best for the cover, one that can receive at once, and the best for partners (`map::partners`), in this order.
//!
//! The first rule may leave out the store that the second would choose. `check_place` tells drains and repair when to wait for it.

use braid_proto::id::StoreId;

use super::PlannerConfig;
use super::map::{REGION_BYTES_MIN, RegionMap, RegionView, StoreView};

/// Why an empty store gets nothing while [`PlannerConfig::keeps_only_copies`] is set.
pub const ONLY_COPIES: &str = "an empty store gets no region's only replica, unless `replicas` is set to 1";

/// Whether a store accepts this many more bytes.
///
/// # Errors
/// Why not.
pub fn accepts(store: &StoreView, bytes: u64, config: &PlannerConfig) -> Result<(), String> {
    if !store.is_up() {
        return Err(format!("{} is not up", store.title()));
    }
    if store.draining {
        return Err(format!("{} is being drained", store.title()));
    }
    if !store.is_fresh() {
        return Err(unresponsive_reason(store));
    }
    if store.is_unreachable {
        return Err(format!("{} cannot be reached", store.title()));
    }
    if store.is_set_aside {
        return Err(format!("{} keeps its damaged replicas until no region needs them", store.title()));
    }
    if store.full {
        return Err(format!("{} is full", store.title()));
    }
    if !store.has_space(bytes, config.space_reserve) {
        let reserve = config.space_reserve * 100.0;
        return Err(format!("{} has no space above its reserve of {reserve:.0} %", store.title()));
    }
    Ok(())
}

/// Whether a store accepts this many more bytes from a move that only balances. Such a move can wait until a slow store has recovered.
///
/// # Errors
/// Why not.
pub fn accepts_for_balance(store: &StoreView, bytes: u64, config: &PlannerConfig) -> Result<(), String> {
    accepts(store, bytes, config)?;
    if config.spares(store) {
        return Err(ONLY_COPIES.to_owned());
    }
    if let Some(old) = store.awaits_upgrade_of {
        return Err(format!("the machine of {old} is unknown until it runs braid 0.8"));
    }
    if store.slow.is_some() {
        return Err(format!("{} is slow", store.title()));
    }
    if !store.has_spare_space(bytes, config.space_reserve) {
        return Err(format!("{} would be nearly full again", store.title()));
    }
    Ok(())
}

/// Says that a store has missed heartbeats.
pub fn unresponsive_reason(store: &StoreView) -> String {
    if store.is_stopping && store.unresponsive_ms < 1_000 {
        return format!("{} is shutting down", store.title());
    }
    format!("{} has sent no heartbeat for {} s", store.title(), store.unresponsive_ms / 1_000)
}

/// The store for a replica of `region`, next to the replicas on the stores in `staying`.
///
/// # Errors
/// Why no store takes it, with the reasons of up to five stores.
pub fn target(
    map: &RegionMap,
    config: &PlannerConfig,
    region: &RegionView,
    staying: &[StoreId],
) -> Result<StoreId, String> {
    let mut refused = Vec::new();
    let mut open: Vec<&StoreView> = Vec::new();
    for store in map.stores() {
        let voter = region.reported.region.peer_on(store.id).is_some_and(|peer| !peer.learner);
        let learner_ill = region
            .reported
            .region
            .peer_on(store.id)
            .is_some_and(|peer| peer.learner && !region.is_peer_healthy(map, peer));
        if voter || learner_ill || staying.contains(&store.id) {
            refused.push(format!("{} already has a peer", store.title()));
        } else if let Err(why) = accepts(store, region.reported.bytes, config) {
            refused.push(why);
        } else {
            open.push(store);
        }
    }
    best(map, config, region.weight_bytes(), staying, open)
        .ok_or_else(|| format!("no store can accept a replica of {}: {}", region.id(), shortened(refused)))
}

/// Whether `to`, the best store that accepts a replica of `region` now, is as good by labels as all that `may_return`.
///
/// # Errors
/// Which store is a better place, and why it does not take the replica.
pub fn check_place(
    map: &RegionMap,
    config: &PlannerConfig,
    region: &RegionView,
    staying: &[StoreId],
    to: StoreId,
    may_return: impl Fn(&StoreView) -> bool,
) -> Result<(), String> {
    let (crowding, voters) = (map.crowding_added(staying, to), region.voter_stores());
    let is_free = |id: &StoreId| !staying.contains(id) && !voters.contains(id);
    let mut others = map.stores().filter(|store| !store.draining && may_return(store) && is_free(&store.id));
    let Some(better) = others.find(|store| map.crowding_added(staying, store.id) < crowding) else { return Ok(()) };
    let refusal = accepts(better, region.reported.bytes, config).err();
    Err(format!(
        "the replicas of {} would be less isolated with one on {}, and a better location may become available: {}",
        region.id(),
        map.title(to),
        refusal.unwrap_or_else(|| format!("{} already has a learner", better.title()))
    ))
}

/// The store for the next replica of a new region. If no store accepts it, any store will do: a cluster has to start with the stores that
/// it has.
pub fn first(map: &RegionMap, config: &PlannerConfig, staying: &[StoreId]) -> Option<StoreId> {
    let free = || map.stores().filter(|store| !staying.contains(&store.id));
    let open = free().filter(|store| accepts(store, 0, config).is_ok()).collect();
    let best_of = |stores| best(map, config, REGION_BYTES_MIN, staying, stores);
    best_of(open).or_else(|| best_of(free().collect()))
}

/// The best of the stores that accept a replica of `bytes`; `None` if there are none.
fn best(
    map: &RegionMap,
    config: &PlannerConfig,
    bytes: u64,
    staying: &[StoreId],
    mut open: Vec<&StoreView>,
) -> Option<StoreId> {
    let crowding = |store: &&StoreView| map.crowding_added(staying, store.id);
    let least = open.iter().map(crowding).min()?;
    open.retain(|store| crowding(store) == least);
    if open.iter().any(|store| store.slow.is_none()) {
        open.retain(|store| store.slow.is_none());
    }
    let lack = |store: &StoreView| -map.excess(store) / store.data_weight;
    let most = open.iter().copied().map(lack).reduce(f64::max)?;
    let is_wanting = |store: &StoreView| -map.excess(store) >= bytes as f64 / 2.0 && lack(store) >= most / 2.0;
    open.retain(|store| is_wanting(store) || lack(store) == most);
    open.sort_by(|a, b| lack(b).total_cmp(&lack(a)));
    let best = open.into_iter().min_by_key(|store| {
        let stores = [staying, &[store.id]].concat();
        // The last place is reserved for repair.
        let is_busy = store.receiving + 1 >= config.snapshots_receiving_max.max(2);
        (map.cover_misfit(&stores), is_busy, map.new_pairs(&stores))
    });
    best.map(|store| store.id)
}

/// Bytes per unit of data weight that each store in service would hold if all were equally full.
pub fn mean_fill(map: &RegionMap) -> f64 {
    mean(map.in_service(), |store| (store.planned.bytes, store.data_weight))
}

/// Leaders per unit of weight that each store would have if all that may lead had equally many.
pub fn mean_led(map: &RegionMap) -> f64 {
    mean(map.leading(), |store| (store.planned.leaders, store.weight))
}

/// The mean of something over these stores, per unit of weight. `of` returns a store's amount and its weight.
pub fn mean<'a>(stores: impl Iterator<Item = &'a StoreView>, of: impl Fn(&StoreView) -> (u64, f64)) -> f64 {
    let (sum, weight) = stores.map(of).fold((0, 0.0), |all, one| (all.0 + one.0, all.1 + one.1));
    if weight > 0.0 { sum as f64 / weight } else { 0.0 }
}

/// The store with a healthy voter, apart from `not`, that would lead the fewest regions. Never one that is slow, full, silent or being
/// drained.
pub fn next_leader(map: &RegionMap, region: &RegionView, not: StoreId) -> Option<StoreId> {
    least_leader(map, region.voter_stores().into_iter().filter(|id| *id != not && region.can_lead(map, *id)))
}

/// The store that would lead the fewest regions, of those in `among`. Never one that is slow, full, silent or being drained.
/// One that an administrator does not want to lead is the last resort.
pub fn least_leader(map: &RegionMap, among: impl Iterator<Item = StoreId>) -> Option<StoreId> {
    let open = among.filter_map(|id| map.store(id)).filter(|store| store.is_fit_to_lead() && store.is_fresh());
    open.min_by(|a, b| {
        a.leader_exclusion
            .cmp(&b.leader_exclusion)
            .then(a.leader_score().total_cmp(&b.leader_score()))
            .then(a.id.cmp(&b.id))
    })
    .map(|store| store.id)
}

/// The first few reasons, as one text.
pub(super) fn shortened(mut reasons: Vec<String>) -> String {
    const REASONS_MAX: usize = 5;
    if reasons.is_empty() {
        return "no store has joined".to_owned();
    }
    let left_out = reasons.len().saturating_sub(REASONS_MAX);
    reasons.truncate(REASONS_MAX);
    let listed = reasons.join("; ");
    if left_out == 0 { listed } else { format!("{listed}; and {left_out} more") }
}
