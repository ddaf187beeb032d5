//! What is kept in the log for a host that is away, or gets a copy.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;

use braid_proto::id::RegionId;
use braid_proto::pb::Peer;
use braid_scripts::rng::TestRng;

use super::cluster::{Cluster, clock, eventually, region};
use super::kv::Event;
use crate::{DiskAllowance, PeerChange};

/// Together several times the log size from which on purges free space.
const VALUES: usize = 480;
const VALUE_BYTES: usize = 64 << 10;

/// Text that the log cannot compress.
fn noise() -> String {
    TestRng::new(1).bytes(VALUE_BYTES).into_iter().map(|byte| char::from(b'?' + byte % 64)).collect()
}

#[test]
fn a_host_that_was_away_gets_the_log_for_as_long_as_its_region_may_keep_it() {
    let mut cluster = Cluster::three();
    cluster.put(1, "before", "v");
    cluster.await_value(3, "before", "v");
    // A leader elected before all hosts knew of the region may have sent a snapshot to the last host.
    let sent = cluster.net.snapshots_sent.load(Ordering::Acquire);
    cluster.stop(3);
    let value = noise();
    (0..VALUES).for_each(|n| cluster.put(1, &format!("k{n}"), &value));
    let log = |host| cluster.nodes[&host].host.log();
    let written = (VALUES * VALUE_BYTES) as u64;
    eventually("files without entries that must be kept are deleted", || {
        (log(1).used_bytes().max(log(2).used_bytes()) < written * 3 / 2).then_some(())
    });
    cluster.start(3);
    cluster.await_value(3, &format!("k{}", VALUES - 1), &value);
    assert_eq!(cluster.net.snapshots_sent.load(Ordering::Acquire), sent, "the log has everything");
    for host in 1..=3 {
        let log = cluster.nodes[&host].host.log();
        eventually("entries that all hosts have are removed", || (log.used_bytes() < written / 2).then_some(()));
    }
}

#[test]
fn a_disk_without_room_keeps_no_log_for_a_host_that_is_away() {
    let mut cluster = Cluster::three();
    cluster.put(1, "before", "v");
    cluster.await_value(3, "before", "v");
    cluster.stop(3);
    let value = noise();
    (0..VALUES).for_each(|n| cluster.put(1, &format!("k{n}"), &value));
    for host in [1, 2] {
        cluster.nodes[&host]
            .host
            .support()
            .disk_space()
            .set(DiskAllowance { keeps_log: false, ..DiskAllowance::default() });
    }
    for host in [1, 2] {
        let log = cluster.nodes[&host].host.log();
        eventually("the log is truncated", || (log.used_bytes() < (VALUES * VALUE_BYTES / 2) as u64).then_some(()));
    }
    cluster.start(3);
    cluster.await_value(3, &format!("k{}", VALUES - 1), &value);
}

#[test]
fn the_log_after_a_slow_copy_is_kept_until_its_receiver_has_caught_up() {
    let mut cluster = Cluster::steady(0);
    cluster.keep_entries = 20;
    (1..=2).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "m", &[1]), region(2, "m", "", &[1])]);
    let is_truncated = |id| cluster.nodes[&1].host.log_span(RegionId(id)).is_some_and(|(first, _)| first > 50);
    // Stops the installation.
    let held = cluster.nodes[&2].kv.marks_taken.lock();
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(12, 2)));
    eventually("the raft snapshot has arrived", || *cluster.nodes[&2].kv.installed_at.lock());
    for (id, prefix) in [(1, "a"), (2, "x")] {
        (0..100).for_each(|n| cluster.put(id, &format!("{prefix}{n}"), "v"));
    }
    eventually("the log of the other region is truncated", || is_truncated(2).then_some(()));
    assert!(!is_truncated(1));
    drop(held);
    cluster.await_value(2, "a99", "v");
    eventually("the log is not needed any more", || is_truncated(1).then_some(()));
}

/// Damages an applied entry of the quiet region 1 in the log of the last of `hosts`, and writes to region 2 until a purge needs that entry.
/// The host `stopped` is down meanwhile.
fn cluster_with_a_damaged_old_entry(hosts: &[u64], stopped: Option<u64>) -> Cluster {
    const MARK: &str = "a value that is nowhere else";
    let (mut cluster, victim) = (Cluster::new(hosts.len() as u64), hosts[hosts.len() - 1]);
    cluster.create(&[region(1, "", "m", hosts), region(2, "m", "", hosts)]);
    cluster.put(1, "a", "first");
    cluster.await_value(victim, "a", "first");
    cluster.put(1, "b", MARK);
    cluster.await_value(victim, "b", MARK);
    let path = cluster.folder(victim).join("log/0000000000000001.raftlog");
    let at = eventually("the entry is in the file", || {
        fs::read(&path).unwrap().windows(MARK.len()).rposition(|window| window == MARK.as_bytes())
    });
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"A", at as u64).unwrap();
    stopped.into_iter().for_each(|host| cluster.stop(host));
    let value = noise();
    (0..VALUES).for_each(|n| cluster.put(2, &format!("x{n}"), &value));
    cluster
}

#[test]
fn damage_that_a_purge_meets_starts_the_repair_of_the_host() {
    let cluster = cluster_with_a_damaged_old_entry(&[1, 2, 3], None);
    eventually("the state machine hears of the damage", || is_damaged(&cluster, 3).then_some(()));
    assert!(!is_damaged(&cluster, 1) && !is_damaged(&cluster, 2));
}

#[test]
fn damage_that_a_purge_meets_is_not_repaired_while_another_host_is_down() {
    let mut cluster = cluster_with_a_damaged_old_entry(&[1, 2, 3], Some(2));
    clock::sleep(cluster.timing.purge * 10);
    assert!(!is_damaged(&cluster, 3));
    cluster.start(2);
    // If the damaged host leads the quiet region, it drops the entry instead.
    let is_purged = || cluster.nodes[&3].host.log().used_bytes() < (VALUES * VALUE_BYTES / 2) as u64;
    eventually("the repair", || (is_damaged(&cluster, 3) || is_purged()).then_some(()));
}

fn is_damaged(cluster: &Cluster, host: u64) -> bool {
    cluster.nodes[&host].kv.regions.iter().any(|region| region.events.lock().contains(&Event::Damaged))
}

#[test]
fn the_only_replica_truncates_a_damaged_entry_and_purges_again() {
    let cluster = cluster_with_a_damaged_old_entry(&[1], None);
    let log = cluster.nodes[&1].host.log();
    eventually("the log is purged", || (log.used_bytes() < (VALUES * VALUE_BYTES / 2) as u64).then_some(()));
    cluster.put(1, "c", "v");
}
