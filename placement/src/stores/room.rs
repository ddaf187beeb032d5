//! How much more data the cluster can take, what limits that, and when it will be used up. Pure. `store list`, the console, the metrics and
//! etcd's Status all show the result of [`of`]. The same model says whether a drain or a higher replication factor fits ([`shortfall`]).
//!
//! 1. The size of the data is what the stores use, divided by the number of copies that they hold together.
//! 2. Each store that keeps its replicas can hold its present share of that data, plus its available space. Stores that share a disk
//!    divide its space ([`disks`]).
//! 3. [`capacity`] finds the most data whose replicas fit on those stores, when they are as far apart as the schedulers keep them.
//! 4. The room is the difference. The forecast is that of the stores which limit it.
//!
//! The room assumes that replicas move to where the space is. Weights are ignored, because a store that is short of space sheds replicas
//! whatever its weight is.

use std::fmt;

use braid_control::pb::Room;
use braid_planner::failure_domains::Labels;
use braid_planner::{PlannerConfig, RegionMap, StoreView};
use braid_proto::byte_size::rounded;
use braid_proto::etcd::EMPTY_BYTES;
use braid_proto::id::StoreId;
use braid_proto::pb::{StoreStats, StoresSize};

mod capacity;
mod disks;
#[cfg(test)]
mod tests;

use capacity::{Capacity, Domain, SizedStore};
use disks::DiskUser;

/// Stores that hold less than this share of the data say too little about its size.
const TELLING_SHARE_MIN: f64 = 0.5;

/// A store that has reported its space.
struct StoreSpace<'a> {
    id: StoreId,
    name: &'a str,
    labels: &'a Labels,
    used_bytes: u64,
    available_bytes: u64,
    /// The part of all data that has a replica here, 0 to 1.
    share: f64,
    /// Whether it keeps its replicas, and may get more.
    stays: bool,
    /// How fast it fills, if it is forecast to be full.
    bytes_per_hour: Option<u64>,
}

/// The stores cannot hold all data above their reserves. The sizes are those of one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    pub data_bytes: u64,
    pub fitting_bytes: u64,
    limited_by: String,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (fitting, data, limited_by) = (rounded(self.fitting_bytes), rounded(self.data_bytes), &self.limited_by);
        write!(f, "about {fitting} of the {data} of data would fit above space-reserve, limited by {limited_by}")
    }
}

/// The room of the stores in `map`, whose last reports `stats` returns.
pub fn of(map: &RegionMap, config: &PlannerConfig, stats: impl Fn(StoreId) -> Option<StoreStats>, now_ms: u64) -> Room {
    let stays = |store: &StoreView| keeps_replicas(store, config, now_ms) && !config.spares(store);
    match spaces(map, stats, stays, 0.0) {
        Ok(stores) => estimate(&stores, &labels(map), config.replicas),
        Err(unknown) => Room { unknown, ..Room::default() },
    }
}

/// By how much the data does not fit with the replicas of `config`, once the `leaving` stores are empty. Moves leave the reserves free.
///
/// # Errors
/// Why that is not known.
pub fn shortfall(
    map: &RegionMap,
    config: &PlannerConfig,
    stats: impl Fn(StoreId) -> Option<StoreStats>,
    now_ms: u64,
    leaving: &[StoreId],
) -> Result<Option<Shortfall>, String> {
    let stays = |store: &StoreView| keeps_replicas(store, config, now_ms) && !leaving.contains(&store.id);
    let stores = spaces(map, stats, stays, config.space_reserve)?;
    let (data, Capacity { bytes, limited_by, .. }) = fit(&stores, &labels(map), config.replicas)?;
    let shortfall = Shortfall { data_bytes: data.round() as u64, fitting_bytes: bytes.round() as u64, limited_by };
    Ok((shortfall.fitting_bytes < shortfall.data_bytes).then_some(shortfall))
}

/// `room` as etcd's size and quota. Both are 0 if the room is unknown.
pub fn as_size(room: &Room) -> StoresSize {
    if !room.unknown.is_empty() {
        return StoresSize::default();
    }
    let used_bytes = room.used_bytes.max(EMPTY_BYTES);
    StoresSize { used_bytes, capacity_bytes: room.used_bytes.saturating_add(room.available_bytes).max(used_bytes) }
}

fn keeps_replicas(store: &StoreView, config: &PlannerConfig, now_ms: u64) -> bool {
    !config.is_drained(store) && !store.is_unreachable && !config.should_replace_store(store, now_ms)
}

/// The location labels by which replicas are kept apart, widest first.
fn labels(map: &RegionMap) -> Vec<&str> {
    let held: Vec<&str> = map.partial_labels().filter(|partial| partial.is_held).map(|partial| partial.name).collect();
    map.location_labels().iter().map(String::as_str).filter(|label| !held.contains(label)).collect()
}

/// The stores that have reported their space, by id. The share `reserve` of their capacity does not count as available.
fn spaces(
    map: &RegionMap,
    stats: impl Fn(StoreId) -> Option<StoreStats>,
    stays: impl Fn(&StoreView) -> bool,
    reserve: f64,
) -> Result<Vec<StoreSpace<'_>>, String> {
    // From the stores' sums, because there are far more regions than stores.
    let held_bytes: u64 = map.stores().map(|store| store.held.bytes).sum();
    let held_replicas: u64 = map.stores().map(|store| store.held.replicas).sum();
    let copies = held_replicas as f64 / map.region_count().max(1) as f64;
    // A store that was down when this leader began may be the one that limits the room.
    let is_unheard = |store: &&StoreView| stays(store) && !store.replicas.is_empty() && stats(store.id).is_none();
    if let Some(store) = map.stores().find(is_unheard) {
        return Err(format!("{} has not reported its space to this placement leader", store.title()));
    }
    let reported =
        || map.stores().filter_map(|store| Some((store, stats(store.id).filter(|stats| stats.capacity_bytes > 0)?)));
    // A store that is being drained deletes its files. Those of a lost store stay.
    let users = reported().filter(|(store, _)| stays(store) || (store.is_up() && !store.is_unreachable));
    let available =
        disks::available(users.map(|(store, stats)| DiskUser { id: store.id, stats, stays: stays(store) }), reserve);
    let spaces = reported().map(|(store, stats)| {
        let forecast = store.trend.forecast(stats.available_bytes).filter(|_| store.is_in_service());
        StoreSpace {
            id: store.id,
            name: &store.name,
            labels: &store.labels,
            used_bytes: stats.used_bytes,
            available_bytes: available.get(&store.id).copied().unwrap_or(0),
            share: (store.held.bytes as f64 * copies / held_bytes.max(1) as f64).min(1.0),
            stays: stays(store),
            bytes_per_hour: forecast.map(|forecast| forecast.bytes_per_hour),
        }
    });
    Ok(spaces.collect())
}

/// The size of one copy of the data, and the most that it can be on the stores that stay.
fn fit(stores: &[StoreSpace<'_>], labels: &[&str], replicas: usize) -> Result<(f64, Capacity), &'static str> {
    let data = per_copy(stores.iter().map(|store| (store.used_bytes, store.share)))
        .ok_or("no store with replicas has reported its space")?;
    let staying = stores.iter().filter(|store| store.stays).map(|store| SizedStore {
        id: store.id,
        name: store.name,
        labels: store.labels,
        bytes: store.available_bytes as f64 + store.share * data,
    });
    let staying: Vec<SizedStore<'_>> = staying.collect();
    if staying.is_empty() {
        return Err("every store is being drained, unreachable or lost");
    }
    Ok((data, capacity::of(&Domain::all(&staying), labels, replicas.min(staying.len()))))
}

/// `stores` are sorted by id. For `labels`, see [`labels`].
fn estimate(stores: &[StoreSpace<'_>], labels: &[&str], replicas: usize) -> Room {
    let (data, mut limit) = match fit(stores, labels, replicas) {
        Ok(fitted) => fitted,
        Err(why) => return Room { unknown: why.to_owned(), ..Room::default() },
    };
    limit.stores.sort_unstable();
    let limiting = || stores.iter().filter(|store| limit.stores.binary_search(&store.id).is_ok());
    // Replicas of the same data differ in size. By the size on the limiting stores, the cluster is exactly as full as they are.
    let is_telling = limiting().map(|store| store.share).sum::<f64>() >= TELLING_SHARE_MIN;
    let used = per_copy(limiting().map(|store| (store.used_bytes, store.share))).filter(|_| is_telling);
    let growth = per_copy(limiting().filter_map(|store| Some((store.bytes_per_hour?, store.share))));
    let available_bytes = (limit.bytes - data).max(0.0).round() as u64;
    let growth_bytes_per_hour = growth.map_or(0, |growth| growth.round() as u64);
    Room {
        unknown: String::new(),
        used_bytes: used.unwrap_or(data).round() as u64,
        available_bytes,
        limited_by: limit.limited_by,
        limiting_stores: limit.stores.iter().map(|id| id.0).collect(),
        growth_bytes_per_hour,
        full_in_seconds: available_bytes.saturating_mul(3_600).checked_div(growth_bytes_per_hour),
    }
}

/// Scales the bytes of some stores, each with its share of the data, to one copy of all data. `None` if they hold nothing.
fn per_copy(stores: impl Iterator<Item = (u64, f64)>) -> Option<f64> {
    let holding = stores.filter(|(_, share)| *share > 0.0);
    let (bytes, copies) = holding.fold((0.0, 0.0), |sum, (bytes, share)| (sum.0 + bytes as f64, sum.1 + share));
    (copies > 0.0).then(|| bytes / copies)
}
