//! Stores with little or no space left, because of their quota or their disk, and stores that will soon be like that.

use std::collections::BTreeSet;

use braid_planner::failure_domains::HOST;
use braid_planner::map::SpaceForecast;
use braid_planner::{RegionView, StoreAvailability};
use braid_proto::byte_size::rounded as bytes;
use braid_proto::id::StoreId;
use braid_proto::pb::StoreStats;
use braid_proto::pb::store_stats::Full;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind, zones};
use crate::regions::texts::regions_named;

/// Below this share of its disk or quota, a store is about to reject puts.
const NEARLY_FULL: f64 = 0.05;

/// Deleted keys keep their space until their revision is compacted.
const DELETE: &str = "delete keys and compact (`etcdctl del PREFIX --prefix -w json`, then `etcdctl compaction` with the revision that it prints)";

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (reserve, label) = (cluster_view.settings().config.space_reserve, zones::widest(cluster_view));
    let mut full = BTreeSet::new();
    let mut drained =
        cluster_view.records.iter().filter(|(_, record)| record.drain.is_some() && record.removed.is_none());
    let drained = drained.find(|(id, _)| !cluster_view.is_unresponsive(**id)).map(|(id, _)| *id);
    for store in cluster_view.map().stores().filter(|store| store.state != StoreAvailability::Removed) {
        let Some(stats) = cluster_view.leader_cache.liveness.stats(store.id) else { continue };
        full.extend((stats.full() != Full::NotFull).then_some(store.id));
        let forecast = store.trend.forecast(stats.available_bytes).filter(|_| store.is_in_service());
        let Some((rank, what)) = evaluate(&stats, reserve, forecast) else { continue };
        // A store in another place may not be allowed to take its replicas.
        let domain = label.filter(|label| *label != HOST);
        let place = domain.and_then(|label| Some(format!(" in {label} {} or a new one", store.labels.get(label)?)));
        let enlarge = match limited_by(&stats) {
            "quota" => "start it with a larger --quota-backend-bytes",
            _ => "free some space on its disk",
        };
        let advice = match store.replicas.is_empty() {
            true => enlarge.to_owned(),
            false => {
                let undrain = drained.filter(|id| *id != store.id);
                let undrain = undrain
                    .map(|id| format!("use {} again (`braid admin store drain {id} --stop`), ", cluster_view.name(id)));
                format!(
                    "{}add a store{}, {enlarge}, or {DELETE}",
                    undrain.unwrap_or_default(),
                    place.unwrap_or_default()
                )
            }
        };
        found.add(Kind::Space, rank, format!("{} {what}: {advice}", cluster_view.name(store.id)));
    }
    let refuses = |region: &&RegionView| {
        let responding = region.voters().filter(|peer| cluster_view.responds(region, peer));
        let with_room = responding.clone().filter(|peer| !full.contains(&StoreId(peer.store_id)));
        // A region without any majority has a finding of its own.
        responding.count() >= region.quorum() && with_room.count() < region.quorum()
    };
    let refusing: Vec<_> = cluster_view.map().regions().filter(refuses).map(RegionView::id).collect();
    if !refusing.is_empty() {
        found.error(
            Kind::RegionsFull,
            format!(
                "{} {} a majority of replicas with space for puts: `braid admin why` shows whether replicas can move",
                regions_named(refusing.iter()),
                if refusing.len() == 1 { "lacks" } else { "lack" }
            ),
        );
    }
}

/// The severity, and the text about the store.
fn evaluate(stats: &StoreStats, reserve: f64, forecast: Option<SpaceForecast>) -> Option<(FindingSeverity, String)> {
    let &StoreStats { capacity_bytes: capacity, available_bytes: available, disk_free_bytes: disk_free, .. } = stats;
    let (of, left, used) = (bytes(capacity), bytes(available), bytes(stats.used_bytes));
    match stats.full() {
        Full::NotFull => {}
        Full::Quota => {
            let disk = if disk_free > 0 { format!("; its disk has {} free", bytes(disk_free)) } else { String::new() };
            return Some((
                FindingSeverity::Error,
                format!("rejects puts, because its quota is exhausted ({used} of {of}{disk})"),
            ));
        }
        Full::Disk => {
            let left = bytes(if disk_free > 0 { disk_free } else { available });
            return Some((FindingSeverity::Error, format!("rejects puts, because its disk is full ({left} free)")));
        }
    }
    // A store that has not reported its size counts as having space.
    let share = if capacity == 0 { 1.0 } else { available as f64 / capacity as f64 };
    let has = format!("has {left} of {of} left ({:.1} % of its {})", share * 100.0, limited_by(stats));
    if share < NEARLY_FULL || stats.refuses_leaders {
        return Some((FindingSeverity::Error, format!("{has} and is about to reject puts")));
    }
    if let Some(SpaceForecast { minutes, bytes_per_hour }) = forecast {
        let (rate, time) = (bytes(bytes_per_hour), time(minutes));
        return Some((
            FindingSeverity::Warning,
            format!("{has}, grows by {rate} an hour, and at this rate will be full in {time}"),
        ));
    }
    (share < reserve).then_some((FindingSeverity::Warning, has))
}

/// Which of its two limits a store reaches first.
fn limited_by(stats: &StoreStats) -> &'static str {
    let is_rest_of_quota = stats.available_bytes == stats.capacity_bytes.saturating_sub(stats.used_bytes);
    match stats.full() {
        Full::Quota => "quota",
        Full::NotFull if is_rest_of_quota && stats.available_bytes != stats.disk_free_bytes => "quota",
        Full::NotFull | Full::Disk => "disk",
    }
}

/// A time in a readable unit, rounded down.
fn time(minutes: u64) -> String {
    match minutes {
        0..2 => "a minute".to_owned(),
        2..120 => format!("{minutes} minutes"),
        120..2_880 => format!("{} hours", minutes / 60),
        _ => format!("{} days", minutes / (24 * 60)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn judged(full: Full, [capacity, available, used, disk_free]: [u64; 4]) -> String {
        let stats = StoreStats {
            capacity_bytes: capacity * MIB,
            available_bytes: available * MIB,
            used_bytes: used * MIB,
            disk_free_bytes: disk_free * MIB,
            full: full.into(),
            ..StoreStats::default()
        };
        match evaluate(&stats, 0.1, None) {
            None => "has room".to_owned(),
            Some((FindingSeverity::Warning, text)) => format!("warning: {text}"),
            Some((_, text)) => format!("error: {text}"),
        }
    }

    #[test]
    fn growth_is_reported_while_there_is_still_room() {
        let stats = StoreStats { capacity_bytes: 200 * MIB, available_bytes: 80 * MIB, ..StoreStats::default() };
        let forecast = SpaceForecast { minutes: 80 * 60, bytes_per_hour: MIB };
        let text = "has 80.0 MiB of 200.0 MiB left (40.0 % of its disk), grows by 1.0 MiB an hour, and at this rate will be full in 3 days";
        assert_eq!(evaluate(&stats, 0.1, Some(forecast)), Some((FindingSeverity::Warning, text.to_owned())));
    }

    #[test]
    fn what_is_used_up_is_named_with_its_figures() {
        let quota = "rejects puts, because its quota is exhausted (41.0 MiB of 40.0 MiB";
        for (full, [capacity, available, used, disk_free], expect) in [
            (Full::NotFull, [0, 0, 0, 0], "has room".to_owned()),
            (Full::NotFull, [1_000, 100, 900, 100], "has room".to_owned()),
            (Full::Quota, [40, 0, 41, 71 << 10], format!("error: {quota}; its disk has 71.0 GiB free)")),
            (Full::Quota, [40, 0, 41, 0], format!("error: {quota})")),
            (
                Full::Disk,
                [1_000, 90, 3, 90],
                "error: rejects puts, because its disk is full (90.0 MiB free)".to_owned(),
            ),
            (Full::Disk, [100, 5, 95, 90], "error: rejects puts, because its disk is full (90.0 MiB free)".to_owned()),
            (
                Full::NotFull,
                [1_000, 49, 951, 5_000],
                "error: has 49.0 MiB of 1000.0 MiB left (4.9 % of its quota) and is about to reject puts".to_owned(),
            ),
            (
                Full::NotFull,
                [1_000, 60, 3, 60],
                "warning: has 60.0 MiB of 1000.0 MiB left (6.0 % of its disk)".to_owned(),
            ),
        ] {
            assert_eq!(judged(full, [capacity, available, used, disk_free]), expect);
        }
    }
}
