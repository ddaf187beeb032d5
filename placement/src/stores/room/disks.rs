//! Divides the free space of a disk among the stores on it. Each of them reports all of that space as available, up to its quota.

use std::collections::BTreeMap;

use braid_proto::id::StoreId;
use braid_proto::pb::StoreStats;

pub struct DiskUser {
    pub id: StoreId,
    pub stats: StoreStats,
    /// Otherwise it deletes its data, which frees space for the others.
    pub stays: bool,
}

/// How many bytes each store that stays can add while the others do so too. The share `reserve` of each store's capacity stays free.
pub fn available(stores: impl Iterator<Item = DiskUser>, reserve: f64) -> BTreeMap<StoreId, u64> {
    let above_reserve =
        |bytes: u64, stats: &StoreStats| bytes.saturating_sub((stats.capacity_bytes as f64 * reserve) as u64);
    // What a store could add if the disk had nothing else on it.
    let unused = |stats: &StoreStats| stats.capacity_bytes.saturating_sub(stats.used_bytes);
    // A store whose disk is unknown has one of its own.
    let mut disks: BTreeMap<(u64, Option<StoreId>), Vec<DiskUser>> = BTreeMap::new();
    for store in stores {
        disks.entry((store.stats.disk_id, (store.stats.disk_id == 0).then_some(store.id))).or_default().push(store);
    }
    let mut available = BTreeMap::new();
    for mut users in disks.into_values() {
        let reports = || users.iter().map(|user| &user.stats);
        // If quotas limit all stores, their available bytes say nothing about the disk.
        let are_quotas = reports().all(|stats| stats.available_bytes >= unused(stats));
        let free = |stats: &StoreStats| stats.available_bytes.max(if are_quotas { stats.disk_free_bytes } else { 0 });
        let mut free = reports().map(|stats| above_reserve(free(stats), stats)).max().unwrap_or(0);
        free += users.extract_if(.., |user| !user.stays).map(|user| user.stats.used_bytes).sum::<u64>();
        // Equal parts. What a small quota leaves of its part goes to the remaining stores.
        users.sort_by_key(|user| unused(&user.stats));
        for (at, DiskUser { id, stats, .. }) in users.iter().enumerate() {
            let part = above_reserve(unused(stats), stats).min(free / (users.len() - at) as u64);
            available.insert(*id, part);
            free -= part;
        }
    }
    available
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each store has its disk, its quota (0: none) and whether it stays. It uses 100 bytes. Disks have 1,000 bytes, of which 600 are
    /// free, and 540 are available for puts.
    fn divided(stores: &[(u64, u64, bool)], reserve: f64) -> Vec<u64> {
        let user = |(id, &(disk_id, quota, stays)): (u64, &(u64, u64, bool))| {
            let capacity_bytes = if quota == 0 { 1_000 } else { quota };
            let (used_bytes, available_bytes, disk_free_bytes) = (100, (capacity_bytes - 100).min(540), 600);
            let stats = StoreStats {
                capacity_bytes,
                available_bytes,
                used_bytes,
                disk_free_bytes,
                disk_id,
                ..StoreStats::default()
            };
            DiskUser { id: StoreId(id), stats, stays }
        };
        available((1..).zip(stores).map(user), reserve).into_values().collect()
    }

    #[test]
    fn the_space_of_a_disk_counts_once() {
        assert_eq!(divided(&[(7, 0, true), (7, 0, true), (8, 0, true)], 0.0), [270, 270, 540]);
        assert_eq!(divided(&[(0, 0, true), (0, 0, true)], 0.0), [540, 540], "unknown disks");
        assert_eq!(divided(&[(7, 0, true), (7, 0, true)], 0.1), [220, 220], "so does its reserve");
        assert_eq!(divided(&[(7, 0, true), (7, 0, false)], 0.0), [640], "a drain frees space");
    }

    #[test]
    fn quotas_limit_the_parts() {
        assert_eq!(divided(&[(7, 300, true), (7, 300, true)], 0.0), [200, 200]);
        assert_eq!(divided(&[(7, 300, true), (7, 300, false)], 0.1), [170]);
        assert_eq!(divided(&[(7, 0, true), (7, 140, true)], 0.0), [500, 40]);
        assert_eq!(divided(&[(7, 600, true); 3], 0.0), [200; 3], "the quotas exceed the disk together");
    }
}
