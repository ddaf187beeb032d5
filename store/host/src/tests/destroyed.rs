//! How removed peers are destroyed: all ways in which they learn of it, and all interruptions.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Peer, RegionEpoch};
use prost::Message as _;
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, eventually, mpsc, propose, region};
use super::conf_change::voters;
use super::kv::{Event, Kv, assert_indexed};
use super::net::{dismisses, is};
use super::splits::{spec, split};
use crate::admin::merge::raised;
use crate::destroy::{clear_data, clear_destroyed_peer, put_cleared, put_tombstone};
use crate::log::{EngineLog, LogOp, LogStore as _, LogWrite};
use crate::meta::{CF_HOST, HOST_GROUP, HostKey, RaftState, RegionState};
use crate::region_table::RangeReservation;
use crate::tasks::ApplyTask;
use crate::{PeerChange, ProposalOutcome, open};

/// A region with voters 1, 2, 3 and an up-to-date learner on host 4.
fn with_learner(lonely: Duration) -> Cluster {
    with_learner_in(Cluster::new(0), lonely)
}

fn with_learner_in(mut cluster: Cluster, lonely: Duration) -> Cluster {
    cluster.timing.leader_missing = lonely;
    (1..=4).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster.put(1, "k", "v");
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    cluster.await_value(4, "k", "v");
    eventually("the peer is open", || cluster.handle(4, 1));
    cluster
}

const NEVER: Duration = Duration::from_secs(3600);

fn assert_destroyed(cluster: &Cluster, host: u64) {
    eventually("the peer is destroyed", || cluster.handle(host, 1).is_none().then_some(()));
    eventually("its machine is told", || cluster.heard(host, &Event::Destroyed).then_some(()));
    eventually("its data is deleted", || cluster.get(host, "k").is_none().then_some(()));
    assert_indexed(&cluster.nodes[&host].host);
    let events = cluster.nodes[&host].kv.regions.get(&1).unwrap().events.lock().clone();
    assert_eq!(events.iter().filter(|event| **event == Event::Destroyed).count(), 1);
}

#[test]
fn a_peer_that_applies_its_own_removal_is_destroyed() {
    let cluster = with_learner_in(Cluster::steady(0), NEVER);
    let (leader, handle, term) = cluster.leader(1);
    // The leader commits the removal, but does not apply it. So it continues to tell the learner what is committed.
    let machine = Arc::clone(&cluster.nodes[&leader].kv.regions.get(&1).unwrap());
    let gate = machine.gate.lock();
    let blocked = propose(&handle, term, "blocked", "v");
    let (sender, receiver) = mpsc::channel();
    let epoch = handle.region().region_epoch();
    let remove = PeerChange::Remove(StoreId(4));
    handle.propose_change(term, epoch, remove, Box::new(move |ended| _ = sender.send(ended)));
    let last = cluster.handle(4, 1).unwrap();
    assert_destroyed(&cluster, 4);
    assert!(!last.has_quorum(term) && last.report().is_none());
    assert_eq!(propose(&last, term, "late", "v").recv().unwrap(), ProposalOutcome::Dropped);
    assert!(handle.region().peer(PeerId(24)).is_some(), "the leader has not applied it yet");
    drop(gate);
    assert_eq!(blocked.recv().unwrap(), ProposalOutcome::Applied);
    assert_eq!(receiver.recv().unwrap(), Ok(()));
    cluster.put(1, "after", "v");
}

#[test]
fn the_leader_tells_a_peer_that_it_removed_it() {
    let cluster = with_learner(NEVER);
    cluster.net.filter(Box::new(|_, to, message| to != 4 || dismisses(message)));
    cluster.change(1, &PeerChange::Remove(StoreId(4)));
    assert_destroyed(&cluster, 4);
    cluster.put(1, "after", "v");
}

#[test]
fn destroyed_peer_has_no_log_group_and_its_tombstone_outlives_the_database() {
    let mut cluster = with_learner(NEVER);
    cluster.change(1, &PeerChange::Remove(StoreId(4)));
    assert_destroyed(&cluster, 4);
    cluster.stop(4);
    let (config, kv) = (cluster.config(4), Kv::default());
    {
        let log = EngineLog::open(&config.dir.join("log"), config.log_purge_bytes, false).unwrap();
        assert_eq!(log.regions(), [HOST_GROUP]);
        // As 0.5.0 leaves it.
        let mut write = LogWrite::default();
        write.push(HOST_GROUP, LogOp::Clean);
        write.push(1, LogOp::PeerRecord(log.tombstones().unwrap().remove(&1).unwrap()));
        log.trust().unwrap();
        log.write(write, true).unwrap();
    }
    assert_eq!(open::open(&config, &kv).unwrap().log.regions(), [HOST_GROUP]);
    fs::remove_dir_all(config.dir.join("kv")).unwrap();
    let rebuilt = open::open(&config, &kv).unwrap().db;
    let state = rebuilt.get_cf(rebuilt.cf_handle(CF_HOST).unwrap(), HostKey::RegionState(1).encode()).unwrap();
    assert_eq!(RegionState::decode(&*state.unwrap()).unwrap().own.map(|own| own.id), Some(24));
}

#[test]
fn members_tell_a_voter_that_was_away_while_it_was_removed() {
    let mut cluster = with_learner(NEVER);
    cluster.lead(1);
    cluster.stop(3);
    cluster.change(1, &voters(&[4], &[3]));
    eventually("the change is over", || (!cluster.leader(1).1.region().is_joint()).then_some(()));
    cluster.change(1, &PeerChange::Remove(StoreId(3)));
    // The leader has stopped telling it.
    eventually("the region sleeps", || {
        [1, 2, 4].iter().all(|host| cluster.handle(*host, 1).unwrap().is_hibernating()).then_some(())
    });
    cluster.start(3);
    assert!(cluster.handle(3, 1).is_some(), "it does not know of its removal yet");
    assert_destroyed(&cluster, 3);
    let (_, handle, _) = cluster.leader(1);
    assert_eq!(handle.region().peers, [Peer::voter(11, 1), Peer::voter(12, 2), Peer::voter(24, 4)]);
}

/// Nobody tells the peer that it was removed, as if its region had been merged into another one.
#[test]
fn a_peer_that_is_in_the_way_of_a_newer_region_is_lonely_soon() {
    let mut cluster = with_learner(NEVER);
    let known = cluster.handle(4, 1).unwrap().region().region_epoch();
    cluster.stop(4);
    cluster.change(1, &PeerChange::Remove(StoreId(4)));
    cluster.net.filter(Box::new(|_, _, message| !dismisses(message)));
    eventually("the region is split", || {
        (split(&cluster.leader(1).1, spec("m", 2)) == ProposalOutcome::Applied).then_some(())
    });
    cluster.put(2, "x", "v");
    cluster.change(2, &PeerChange::AddLearner(Peer::learner(34, 4)));
    cluster.start(4);
    let host = &cluster.nodes[&4].host;
    let lonely = eventually("it is lonely", || Some(host.peers_missing_leader(9)).filter(|lonely| !lonely.is_empty()));
    assert_eq!(lonely, [(RegionId(1), PeerId(24), known)]);
    assert!(host.destroy_peer(RegionId(1), PeerId(24), known));
    cluster.await_value(4, "x", "v");
}

#[test]
fn placement_has_a_lonely_peer_destroyed() {
    let mut cluster = with_learner(Duration::from_millis(700));
    let known = cluster.handle(4, 1).unwrap().region().region_epoch();
    cluster.stop(4);
    cluster.change(1, &PeerChange::Remove(StoreId(4)));
    let now = cluster.leader(1).1.region().region_epoch();
    cluster.net.isolate(4);
    cluster.start(4);
    let host = &cluster.nodes[&4].host;
    assert!(host.peers_missing_leader(9).is_empty());
    let lonely = eventually("it is lonely", || Some(host.peers_missing_leader(9)).filter(|lonely| !lonely.is_empty()));
    assert_eq!(lonely, [(RegionId(1), PeerId(24), known)]);
    assert!(host.peers_missing_leader(0).is_empty());
    assert!((1..=3).all(|other| cluster.nodes[&other].host.peers_missing_leader(9).is_empty()));
    // Requests with an older epoch, or for another peer or region, have no effect.
    let older = RegionEpoch { conf_ver: known.conf_ver - 1, ..known };
    assert!(!host.destroy_peer(RegionId(1), PeerId(24), older));
    assert!(!host.destroy_peer(RegionId(1), PeerId(25), now));
    assert!(!host.destroy_peer(RegionId(2), PeerId(24), now));
    assert!(host.destroy_peer(RegionId(1), PeerId(24), now));
    assert_destroyed(&cluster, 4);
    assert!(cluster.nodes[&4].host.peers_missing_leader(9).is_empty());
}

#[test]
fn a_blank_peer_that_was_destroyed_never_comes_back() {
    let mut cluster = Cluster::new(0);
    cluster.timing.leader_missing = Duration::from_millis(700);
    (1..=4).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster.put(1, "k", "v");
    cluster.net.snapshots_to_fail.store(usize::MAX, Ordering::Release);
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    eventually("it has answered", || cluster.leader(1).1.report().filter(|report| report.catching_up == [24]));
    let met = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&met);
    cluster.net.after(Box::new(move |_, to, message| {
        if to == 4 && is(message, MessageType::MsgHeartbeat) {
            count.fetch_add(1, Ordering::AcqRel);
        }
    }));
    eventually("it is there", || (met.load(Ordering::Acquire) > 3).then_some(()));
    cluster.net.isolate(4);
    let host = &cluster.nodes[&4].host;
    let lonely = eventually("it is lonely", || Some(host.peers_missing_leader(9)).filter(|lonely| !lonely.is_empty()));
    assert_eq!(lonely, [(RegionId(1), PeerId(24), RegionEpoch::default())]);
    assert!(host.destroy_peer(RegionId(1), PeerId(24), RegionEpoch::default()));
    eventually("it is gone", || host.peers_missing_leader(9).is_empty().then_some(()));
    cluster.net.heal();
    cluster.net.snapshots_to_fail.store(0, Ordering::Release);
    // Nothing brings it back, not even a restart.
    for _ in 0..2 {
        let before = met.load(Ordering::Acquire);
        eventually("the leader keeps asking for it", || (met.load(Ordering::Acquire) > before + 10).then_some(()));
        assert!(cluster.handle(4, 1).is_none());
        cluster.stop(4);
        cluster.start(4);
    }
    cluster.change(1, &PeerChange::Remove(StoreId(4)));
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(34, 4)));
    cluster.await_value(4, "k", "v");
    eventually("the new peer is open", || cluster.handle(4, 1).filter(|handle| handle.peer() == Peer::learner(34, 4)));
}

#[test]
fn a_later_peer_of_the_region_takes_the_place_of_one_that_was_not_told() {
    let mut cluster = with_learner(NEVER);
    cluster.stop(4);
    cluster.change(1, &PeerChange::Remove(StoreId(4)));
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(34, 4)));
    cluster.put(1, "k", "new");
    cluster.net.filter(Box::new(|_, to, message| to != 4 || !dismisses(message)));
    cluster.start(4);
    eventually("the new peer is there", || cluster.handle(4, 1).filter(|handle| handle.peer() == Peer::learner(34, 4)));
    // Data from a raft snapshot becomes visible before its index exists. An entry applied after the snapshot shows that both exist.
    cluster.put(1, "after", "v");
    cluster.await_value(4, "after", "v");
    assert_eq!(cluster.get(4, "k").as_deref(), Some("new"));
    assert_indexed(&cluster.nodes[&4].host);
    cluster.change(1, &voters(&[4], &[]));
    cluster.put(1, "after", "v");
    cluster.await_value(4, "after", "v");
}

#[test]
fn the_end_of_a_blank_peer_does_not_touch_the_one_that_took_its_place() {
    let cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "", &[1])]);
    cluster.put(1, "k", "old");
    // As if the worker had given up a blank peer just before it was told that the region was created.
    let blank = Peer::voter(9, 1);
    cluster.nodes[&1].host.core().schedule_apply(ApplyTask::Tombstone { region: 1, own: blank });
    cluster.put(1, "k", "new");
    assert_eq!(cluster.get(1, "k").as_deref(), Some("new"));
}

#[test]
fn a_removed_peer_whose_data_a_raft_snapshot_is_about_to_replace_waits_for_that() {
    let cluster = Cluster::new(1);
    let (left, right) = (region(1, "", "m", &[1]), region(2, "m", "", &[1]));
    cluster.create(&[left, right.clone()]);
    cluster.put(2, "x", "v");
    let core = cluster.nodes[&1].host.core();
    // A raft snapshot of the left region has arrived, which has absorbed the right one.
    assert!(core.table.lock().reserve_over(1, KeyRange { start: "".into(), end: "".into() }, &[2]));
    let bury = || core.schedule_apply(ApplyTask::Tombstone { region: 2, own: right.peers[0] });
    bury();
    cluster.put(2, "y", "v");
    // The snapshot was rejected, and the peer is told again.
    core.table.lock().release(1, RangeReservation::Snapshot);
    bury();
    eventually("its data is deleted", || cluster.get(1, "y").is_none().then_some(()));
    let cleared =
        || core.tombstone_state(2).filter(|grave| grave.replaced.is_none() && !core.table.lock().is_reserved(2));
    let grave = eventually("only its tombstone is left", cleared);
    assert_eq!(grave.region.as_ref(), Some(&right));
    // A task that comes late changes nothing. The apply thread has done it when it stops.
    bury();
    cluster.nodes[&1].host.shutdown();
    assert_eq!(core.tombstone_state(2), Some(grave));
}

/// The epoch proves to a region that is frozen for the absorbed one that it can be thawed.
#[test]
fn the_tombstone_of_an_absorbed_region_keeps_its_epoch_when_the_rest_of_its_data_is_deleted() {
    let cluster = Cluster::new(1);
    let core = cluster.nodes[&1].host.core();
    let (source, rest) = (region(2, "m", "", &[1]), region(2, "p", "", &[1]));
    let cleared = RegionState::tombstone(raised(&source), source.peers[0], false);
    let grave = RegionState { replaced: Some(rest.clone()), ..cleared.clone() };
    core.db.put_cf(core.cf_host(), HostKey::RegionState(2).encode(), grave.encode_to_vec()).unwrap();
    assert!(core.table.lock().reserve(2, rest.range()));
    clear_destroyed_peer(core, &rest);
    assert_eq!(core.tombstone_state(2), Some(cleared));
}

/// The last step of a destruction before the crash.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Crash {
    Tombstone,
    Log,
    Data,
    Cleared,
}

#[test]
fn a_destruction_is_finished_after_a_crash_at_any_step() {
    for crash in [Crash::Tombstone, Crash::Log, Crash::Data, Crash::Cleared] {
        let mut cluster = Cluster::new(1);
        let (left, right) = (region(1, "", "m", &[1]), region(2, "m", "", &[1]));
        cluster.create(&[left.clone(), right]);
        cluster.put(1, "a", "left");
        cluster.put(2, "x", "right");
        cluster.stop(1);
        {
            let kv = Kv::default();
            let opened = open::open(&cluster.config(1), &kv).unwrap();
            let own = left.peers[0];
            put_tombstone(&opened.db, &left, own);
            if crash >= Crash::Log {
                let mut write = LogWrite::default();
                write.push(1, LogOp::Clean);
                opened.log.write(write, true).unwrap();
            }
            if crash >= Crash::Data {
                clear_data(&opened.db, &kv, &left, &[]).unwrap();
            }
            if crash >= Crash::Cleared {
                put_cleared(&opened.db, 1, &RegionState::tombstone(left.clone(), own, true));
            }
        }
        for _ in 0..2 {
            cluster.start(1);
            assert!(cluster.handle(1, 1).is_none(), "{crash:?}");
            assert_eq!(cluster.get(1, "a"), None, "{crash:?}");
            assert_eq!(cluster.get(1, "x").as_deref(), Some("right"), "{crash:?}");
            assert_indexed(&cluster.nodes[&1].host);
            // A request to create the region again does not bring the peer back.
            cluster.create(std::slice::from_ref(&left));
            assert!(cluster.handle(1, 1).is_none(), "{crash:?}");
            cluster.put(2, "y", "v");
            cluster.stop(1);
        }
        // A later peer starts empty.
        cluster.start(1);
        let again = braid_proto::pb::Region { peers: vec![Peer::voter(91, 1)], ..left };
        cluster.create(&[again]);
        cluster.put(1, "b", "new");
        assert_eq!((cluster.get(1, "a"), cluster.get(1, "b").as_deref()), (None, Some("new")), "{crash:?}");
        cluster.stop(1);
        cluster.start(1);
        cluster.put(1, "c", "new");
    }
}

#[test]
fn votes_of_a_later_blank_peer_outlive_the_tombstone() {
    let mut cluster = Cluster::new(1);
    let old = region(1, "", "", &[1]);
    cluster.create(std::slice::from_ref(&old));
    cluster.put(1, "a", "v");
    cluster.stop(1);
    let state = RaftState { peer_id: 91, term: 70, vote: 92, commit: 0 };
    {
        let opened = open::open(&cluster.config(1), &Kv::default()).unwrap();
        let mut write = LogWrite::default();
        write.push(1, LogOp::Clean);
        write.push(1, LogOp::State(state));
        put_tombstone(&opened.db, &old, old.peers[0]);
        put_cleared(&opened.db, 1, &RegionState::tombstone(old.clone(), old.peers[0], true));
        opened.log.write(write, true).unwrap();
    }
    let opened = open::open(&cluster.config(1), &Kv::default()).unwrap();
    assert_eq!(opened.log.raft_state(1).unwrap(), Some(state));
    assert!(opened.regions.is_empty());
    assert!(fs::exists(cluster.folder(1)).unwrap());
}
