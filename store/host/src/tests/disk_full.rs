//! Regions with hosts that are short of disk space.

use braid_proto::pb::Shortage;

use super::cluster::{Cluster, eventually};
use super::conf_change::voters;
use crate::DiskAllowance;
use crate::liveness::store_liveness::MonotonicTime;

/// Three hosts with the same data: the leader, then the followers.
fn three() -> (Cluster, [u64; 3]) {
    let cluster = Cluster::three();
    cluster.put(1, "before", "v");
    (1..=3).for_each(|host| cluster.await_value(host, "before", "v"));
    let leader = cluster.leader(1).0;
    (cluster, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn set(cluster: &Cluster, host: u64, shortage: Shortage) {
    cluster.nodes[&host].host.support().disk_space().set(DiskAllowance { shortage, ..DiskAllowance::default() });
}

#[test]
fn the_leader_hears_of_full_followers_and_they_block_nothing() {
    let (cluster, [leader, one, other]) = three();
    set(&cluster, one, Shortage::Deletes);
    set(&cluster, other, Shortage::Deletes);
    let (support, region) = (cluster.nodes[&leader].host.support(), cluster.leader(1).1.region());
    eventually("the leader hears it", || {
        let shortage = support.majority_shortage(&region.peers, MonotonicTime::monotonic());
        (support.any_other_shortage() && shortage == Some(Shortage::Deletes)).then_some(())
    });
    cluster.put(1, "in flight", "v");
    cluster.change(1, &voters(&[], &[one]));
}

#[test]
fn a_follower_without_room_for_the_log_catches_up_with_a_small_region() {
    let (cluster, [_, full, _]) = three();
    set(&cluster, full, Shortage::ReplicatedPuts);
    (0..10).for_each(|n| cluster.put(1, &format!("k{n}"), "v"));
    cluster.await_value(full, "k9", "v");
}
