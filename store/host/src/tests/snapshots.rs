//! Catching up beyond the log by raft snapshot, and crashes during the installation.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::pb::{Peer, Region, SnapshotFile, SnapshotManifest};
use braid_scripts::rng::TestRng;
use futures::FutureExt as _;
use rocksdb::{Options, SstFileWriter};

use super::cluster::{Cluster, clock, eventually, get, region};
use super::kv::{CF, Event, INDEX, Kv, assert_indexed, niceness};
use crate::log::{LogOp, LogWrite};
use crate::mailbox::SnapshotDir;
use crate::meta::{ApplyState, RaftState};
use crate::open;
use crate::snapshot::{put_intent, replace_data, write_normal};
use crate::tasks::InstallSnapshotTask;
use crate::{PeerChange, StateMachine};

/// Stops host 3, and writes until the others have truncated entries that it needs.
fn fall_behind(cluster: &mut Cluster) {
    cluster.keep_entries = 20;
    for host in 1..=3 {
        if cluster.nodes.contains_key(&host) {
            cluster.stop(host);
        }
        cluster.start(host);
    }
    cluster.put(1, "old", "1");
    cluster.await_value(3, "old", "1");
    cluster.stop(3);
    cluster.put(1, "old", "2");
    for n in 0..300 {
        cluster.put(1, &format!("k{n}"), "v");
    }
    eventually("the log is truncated on both hosts", || {
        (truncated(cluster, 1) > 200 && truncated(cluster, 2) > 200).then_some(())
    });
}

/// The index up to which the log of region 1 is truncated.
pub(super) fn truncated(cluster: &Cluster, host: u64) -> u64 {
    let db = cluster.nodes[&host].host.db();
    let state = db.get_cf(db.cf_handle("host").unwrap(), crate::meta::HostKey::ApplyState(1).encode()).unwrap();
    ApplyState::decode(&state.unwrap()).unwrap().truncated_index
}

#[test]
fn a_log_that_was_truncated_right_before_the_end_goes_after_the_next_start() {
    let mut cluster = Cluster::new(0);
    let purge = std::mem::replace(&mut cluster.timing.purge, Duration::from_secs(3_600));
    cluster.start(1);
    cluster.create(&[region(1, "", "", &[1])]);
    (0..200).for_each(|n| cluster.put(1, &format!("k{n}"), "v"));
    let span = |cluster: &Cluster| cluster.nodes[&1].host.log().span(1).expect("entries");
    eventually("the log is truncated", || (truncated(&cluster, 1) + 68 > span(&cluster).1).then_some(()));
    assert!(span(&cluster).0 < 10, "nothing has gone yet");
    cluster.stop(1);
    cluster.timing.purge = purge;
    cluster.start(1);
    eventually("the log is removed", || (span(&cluster).0 > truncated(&cluster, 1)).then_some(()));
    assert_eq!(cluster.get(1, "k199").as_deref(), Some("v"));
}

#[test]
fn a_host_too_far_behind_catches_up_by_snapshot() {
    let mut cluster = Cluster::three();
    fall_behind(&mut cluster);
    // raft is told of failures too, so two of them do not block the follower for ever.
    cluster.net.snapshots_to_fail.store(2, Ordering::Release);
    for sender in [1, 2] {
        cluster.nodes[&sender].kv.mark.store(42, Ordering::Release);
    }
    cluster.start(3);
    cluster.await_value(3, "k299", "v");
    assert_eq!(cluster.get(3, "old").as_deref(), Some("2"));
    assert_eq!(cluster.nodes[&3].kv.marks_taken.lock().last(), Some(&42), "the sender's mark came with the data");
    assert!(cluster.net.snapshots_sent.load(Ordering::Acquire) > 0);
    cluster.put(1, "after", "v");
    cluster.await_value(3, "after", "v");
    for host in 1..=3 {
        assert_indexed(&cluster.nodes[&host].host);
    }
    for host in 1..=3 {
        let snap = cluster.folder(host).join("snap");
        eventually("snapshot files are removed", || fs::read_dir(&snap).unwrap().next().is_none().then_some(()));
    }
    cluster.stop(3);
    cluster.start(3);
    cluster.put(1, "later", "v");
    cluster.await_value(3, "later", "v");
}

/// On a busy machine, an installation with low priority would keep all writes of its store waiting.
#[test]
fn only_the_creation_of_a_raft_snapshot_gives_way_to_other_threads() {
    clock::use_threads();
    let mut cluster = Cluster::three();
    fall_behind(&mut cluster);
    cluster.start(3);
    cluster.await_value(3, "k299", "v");
    assert_eq!(*cluster.nodes[&3].kv.installed_at.lock(), Some(niceness()));
    let created_at = [1, 2].map(|host| *cluster.nodes[&host].kv.created_at.lock());
    assert!(created_at.iter().any(|at| *at >= Some(10)), "{created_at:?}");
}

#[test]
fn a_new_host_without_the_region_gets_it_by_snapshot() {
    let mut cluster = Cluster::new(2);
    cluster.keep_entries = 20;
    for host in 1..=2 {
        cluster.stop(host);
        cluster.start(host);
    }
    // The region has a peer on host 3 from the start, but that host was never told of it.
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    for n in 0..300 {
        cluster.put(1, &format!("k{n}"), "v");
    }
    cluster.start(3);
    cluster.await_value(3, "k299", "v");
    let handle = eventually("the region is in the table", || cluster.handle(3, 1));
    assert_eq!((handle.peer().id, handle.region().peers.len()), (13, 3));
    cluster.put(1, "after", "v");
    cluster.await_value(3, "after", "v");
    // Its vote counts like all others.
    cluster.stop(1);
    cluster.put(1, "without 1", "v");
    cluster.await_value(3, "without 1", "v");
}

#[test]
fn a_leader_that_cannot_read_its_data_says_so_and_tries_less_and_less_often() {
    let mut cluster = Cluster::three();
    fall_behind(&mut cluster);
    let (leader, handle, _) = cluster.leader(1);
    {
        let db = cluster.nodes[&leader].host.db();
        let data = db.cf_handle(CF).unwrap();
        db.flush_cf(data).unwrap();
        // All data in one file that nothing else reads, because a compaction that finds the damage would end the process.
        db.compact_range_cf(data, None::<&[u8]>, None::<&[u8]>);
        db.set_options_cf(data, &[("disable_auto_compactions", "true")]).unwrap();
        let file = db.live_files().unwrap().into_iter().find(|file| file.column_family_name == CF).unwrap();
        let path = db.path().join(file.name.trim_start_matches('/'));
        let mut bytes = fs::read(&path).unwrap();
        bytes[100] ^= 1;
        fs::write(&path, bytes).unwrap();
    }
    cluster.start(3);
    let machine = Arc::clone(&cluster.nodes[&leader].kv.regions.get(&1).unwrap());
    let failures = || machine.events.lock().iter().filter(|event| **event == Event::Damaged).count();
    eventually("the machine is told", || (failures() > 0).then_some(()));
    let begun = tokio::time::Instant::now();
    eventually("four more tries", || (failures() > 4).then_some(()));
    assert!(begun.elapsed() >= cluster.timing.tick * (2 + 4 + 8), "{:?}", begun.elapsed());
    let failed = handle.failed_snapshots();
    assert!(failed.len() == 1 && failed[0].peer_id == 13 && failed[0].why.contains("Corruption"), "{failed:?}");
    // The other host has undamaged data.
    let other = 3 - leader;
    cluster.lead(other);
    cluster.await_value(3, "k299", "v");
    assert_eq!(handle.failed_snapshots(), []);
}

#[test]
fn a_raft_snapshot_that_has_arrived_does_not_wait_behind_those_that_are_made() {
    clock::use_threads();
    let mut cluster = Cluster::new(0);
    cluster.keep_entries = 20;
    cluster.start(2);
    cluster.start(3);
    cluster.net.holds_snapshots_of.store(1, Ordering::Release);
    cluster.start(1);
    cluster.create(&[region(1, "", "h", &[1]), region(2, "h", "p", &[1]), region(3, "p", "", &[2])]);
    let mut random = TestRng::new(1);
    let mut inbound_message = || char::from(b' ' + random.below(64) as u8);
    for n in 0..100 {
        for (region, prefix) in [(1, "a"), (2, "i"), (3, "q")] {
            let value: String = (0..if region == 3 { 1 } else { 40 << 10 }).map(|_| inbound_message()).collect();
            cluster.put(region, &format!("{prefix}{n}"), &value.replace('=', "-"));
        }
    }
    for region in [1, 2] {
        cluster.change(region, &PeerChange::AddLearner(Peer::learner(region * 10 + 3, 3)));
    }
    eventually("both are being made", || (cluster.net.held.lock().len() == 2).then_some(()));
    eventually("the leader says that it copies", || cluster.leader(1).1.report().filter(|report| report.is_copying));
    assert!(!cluster.leader(3).1.report().unwrap().is_copying);
    cluster.change(3, &PeerChange::AddLearner(Peer::learner(31, 1)));
    eventually("the third region is here", || cluster.get(1, "q99"));
    assert!(cluster.get(3, "a0").is_none() && cluster.get(3, "i0").is_none(), "the others are still being made");
    // The copy for a learner that is removed stops, and the other goes on.
    cluster.change(1, &PeerChange::Remove(StoreId(3)));
    let stopped = || cluster.net.held.lock().iter().filter_map(|(data, _)| data.cancelled().now_or_never()).count();
    eventually("one copy stops", || (stopped() == 1).then_some(()));
    assert_eq!(cluster.leader(2).1.report().unwrap().catching_up, [23]);
    let snapshots = || cluster.nodes[&1].host.db().property_int_value("rocksdb.num-snapshots");
    eventually("the copy holds no RocksDB snapshot", || (snapshots() == Ok(Some(0))).then_some(()));
}

/// Writes an SST file with one row, like that of a received snapshot. Returns the manifest with which it can be installed.
pub(super) fn received(dir: &Path, region: &Region) -> SnapshotManifest {
    fs::create_dir_all(dir).unwrap();
    let path = dir.join("0.sst");
    let options = Options::default();
    let mut file = SstFileWriter::create(&options);
    file.open(&path).unwrap();
    file.put("new", "from snapshot").unwrap();
    file.finish().unwrap();
    let bytes = fs::metadata(&path).unwrap().len();
    let crc32 = crc32fast::hash(&fs::read(&path).unwrap());
    SnapshotManifest {
        region: Some(region.clone()),
        files: vec![SnapshotFile { cf: CF.to_owned(), bytes, crc32 }],
        mark: 7,
        ..SnapshotManifest::default()
    }
}

/// The last step of an installation before the crash.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Crash {
    Intent,
    Log,
    Deletion,
    /// The files are ingested, but the data derived from them is not written.
    Files,
    Data,
    Normal,
}

#[test]
fn an_installation_is_finished_after_a_crash_at_any_step() {
    finish_installations(0);
}

#[test]
fn an_installation_of_an_earlier_version_that_counted_entries_in_is_finished() {
    finish_installations(3);
}

/// `ahead` is a number of entries that came together with the raft snapshot. Its intent counts them as committed, although the log never
/// got them.
fn finish_installations(ahead: u64) {
    for crash in [Crash::Intent, Crash::Log, Crash::Deletion, Crash::Files, Crash::Data, Crash::Normal] {
        let mut cluster = Cluster::new(1);
        let old = region(1, "", "", &[1]);
        cluster.create(std::slice::from_ref(&old));
        cluster.put(1, "gone", "old");
        cluster.stop(1);
        let (index, term) = (5000, 50);
        {
            let kv = Kv::default();
            let opened = open::open(&cluster.config(1), &kv).unwrap();
            let dir = opened.snap_dir.join("in-1");
            let manifest = received(&dir, &old);
            let raft_state = RaftState { peer_id: 11, term, vote: 0, commit: index + ahead };
            let install = InstallSnapshotTask {
                handle: crate::PeerHandle::detached(&old),
                region: old.clone(),
                replaced: Some(old.clone()),
                manifest: manifest.clone(),
                dir: SnapshotDir::default(),
                apply: ApplyState::at(index, term),
                raft_state,
            };
            put_intent(&opened.db, &install, "in-1", &[]).unwrap();
            if crash >= Crash::Log {
                let mut write = LogWrite::default();
                write.push(1, LogOp::Clean);
                write.push(1, LogOp::State(raft_state));
                opened.log.write(write, true).unwrap();
            }
            if crash >= Crash::Deletion {
                let none = SnapshotManifest::default();
                replace_data(&opened.db, &kv, Some(&old), &old, &none, &dir).unwrap();
            }
            if crash >= Crash::Files {
                kv.fail_to_index.store(true, Ordering::Release);
                replace_data(&opened.db, &kv, Some(&old), &old, &manifest, &dir).unwrap_err();
                assert_eq!(get(&opened.db, "new").as_deref(), Some("from snapshot"));
            }
            if crash >= Crash::Data {
                replace_data(&opened.db, &kv, Some(&old), &old, &manifest, &dir).unwrap();
            }
            if crash >= Crash::Normal {
                write_normal(&opened.db, &old, &[]).unwrap();
            }
        }
        cluster.start(1);
        let marks: &[i64] = if crash < Crash::Normal { &[7] } else { &[] };
        assert_eq!(*cluster.nodes[&1].kv.marks_taken.lock(), marks, "{crash:?}: known before the data is used");
        assert_eq!(cluster.get(1, "gone"), None, "{crash:?}");
        assert_eq!(cluster.get(1, "new").as_deref(), Some("from snapshot"), "{crash:?}");
        assert_indexed(&cluster.nodes[&1].host);
        assert!(fs::read_dir(cluster.folder(1).join("snap")).unwrap().next().is_none(), "{crash:?}");
        cluster.put(1, "after", "v");
        assert!(cluster.handle(1, 1).unwrap().applied_index() > index, "{crash:?}");
        assert!(cluster.handle(1, 1).unwrap().term().0 > term, "{crash:?}");
    }
}

#[test]
fn a_newer_vote_outlives_an_interrupted_installation() {
    let mut cluster = Cluster::new(1);
    let old = region(1, "", "", &[1, 2]);
    cluster.create(std::slice::from_ref(&old));
    cluster.stop(1);
    {
        let kv = Kv::default();
        let opened = open::open(&cluster.config(1), &kv).unwrap();
        let install = InstallSnapshotTask {
            handle: crate::PeerHandle::detached(&old),
            region: old.clone(),
            replaced: Some(old.clone()),
            manifest: received(&opened.snap_dir.join("in-1"), &old),
            dir: SnapshotDir::default(),
            apply: ApplyState::at(5000, 50),
            raft_state: RaftState { peer_id: 11, term: 50, vote: 0, commit: 5000 },
        };
        let mut write = LogWrite::default();
        write.push(1, LogOp::State(RaftState { peer_id: 11, term: 60, vote: 12, commit: 5 }));
        opened.log.write(write, true).unwrap();
        put_intent(&opened.db, &install, "in-1", &[]).unwrap();
    }
    let opened = open::open(&cluster.config(1), &Kv::default()).unwrap();
    let state = opened.log.raft_state(1).unwrap();
    assert_eq!(state, Some(RaftState { peer_id: 11, term: 60, vote: 12, commit: 5000 }));
    assert_eq!(get(&opened.db, "new").as_deref(), Some("from snapshot"));
}

#[test]
fn a_snapshot_whose_files_are_lost_is_refused_until_somebody_accepts_the_loss() {
    let mut cluster = Cluster::new(1);
    let old = region(1, "", "", &[1]);
    cluster.create(std::slice::from_ref(&old));
    cluster.put(1, "k", "old");
    cluster.stop(1);
    {
        let opened = open::open(&cluster.config(1), &Kv::default()).unwrap();
        let dir = opened.snap_dir.join("in-1");
        let install = InstallSnapshotTask {
            handle: crate::PeerHandle::detached(&old),
            region: old.clone(),
            replaced: Some(old.clone()),
            manifest: received(&dir, &old),
            dir: SnapshotDir::default(),
            apply: ApplyState::at(5000, 50),
            raft_state: RaftState { peer_id: 11, term: 50, vote: 0, commit: 5000 },
        };
        put_intent(&opened.db, &install, "in-1", &[]).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        // As if this were data of the snapshot, and the crash had come before its index was built.
        opened.db.delete_cf(opened.db.cf_handle(INDEX).unwrap(), "old=k").unwrap();
    }
    let error = cluster.try_start(1).unwrap_err().to_string();
    assert!(error.contains("lacks file 0 of a raft snapshot") && error.contains("ACCEPT-LOSS"), "{error}");
    fs::write(cluster.folder(1).join("ACCEPT-LOSS"), "").unwrap();
    for _ in 0..2 {
        cluster.start(1);
        assert_eq!(cluster.get(1, "k").as_deref(), Some("old"));
        cluster.put(1, "after", "v");
        assert_indexed(&cluster.nodes[&1].host);
        cluster.stop(1);
    }
}

#[test]
fn deleting_a_range_touches_nothing_beside_it() {
    let cluster = Cluster::new(1);
    let db = cluster.nodes[&1].host.db();
    let cf = db.cf_handle(CF).unwrap();
    for key in ["a", "b", "c", "d"] {
        db.put_cf(cf, key, "v").unwrap();
    }
    let kv: Arc<dyn StateMachine> = Arc::new(Kv::default());
    for range in kv.data_ranges(&region(1, "b", "d", &[1])) {
        crate::snapshot::clear(&db, &range).unwrap();
    }
    let left: Vec<_> = ["a", "b", "c", "d"].into_iter().filter(|key| get(&db, key).is_some()).collect();
    assert_eq!(left, ["a", "d"]);
    for range in kv.data_ranges(&region(1, "b", "", &[1])) {
        crate::snapshot::clear(&db, &range).unwrap();
    }
    assert_eq!((get(&db, "a").is_some(), get(&db, "d").is_some()), (true, false));
}
