//! Regions that have lost their quorum for good, and continue from one copy.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Peer, Region, RegionEpoch};
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, clock, eventually, mpsc, region};
use super::conf_change::{ask, stuck_in_the_middle};
use super::kv::assert_indexed;
use super::net::is;
use crate::{AdminCallback, ChangeRejected, PeerChange, PeerHandle, RECOVERY_JUMP};

fn wait(step: impl FnOnce(AdminCallback)) -> Result<(), ChangeRejected> {
    let (sender, receiver) = mpsc::channel();
    step(Box::new(move |ended| _ = sender.send(ended)));
    receiver.recv().unwrap()
}

fn later(region: &Region) -> RegionEpoch {
    let epoch = region.region_epoch();
    RegionEpoch { conf_ver: epoch.conf_ver + RECOVERY_JUMP, version: epoch.version + 1 }
}

impl Cluster {
    /// Continues a region from its copy on `host` alone, as soon as that peer knows no leader any more.
    pub fn force(&self, host: u64, id: u64) -> PeerHandle {
        let handle = self.handle(host, id).unwrap();
        let epoch = later(&handle.region());
        eventually(&format!("r{id} continues from {host}"), || wait(|done| handle.unsafe_recover(epoch, done)).ok());
        assert!(handle.leader().is_none(), "it does not lead before it is told to");
        handle.campaign();
        self.leader_among(id, &[host]);
        assert_eq!(
            handle.region().peers.iter().map(|peer| (peer.store_id, peer.learner)).collect::<Vec<_>>(),
            [(host, false)]
        );
        handle
    }
}

#[test]
fn the_longer_of_two_copies_goes_on_and_whoever_comes_back_harms_nothing() {
    let mut cluster = Cluster::new(5);
    cluster.create(&[region(1, "", "", &[1, 2, 3, 4, 5])]);
    cluster.put(1, "k", "old");
    cluster.await_value(5, "k", "old");
    cluster.net.isolate(5);
    cluster.put_among(1, "k", "new", &[1, 2, 3, 4]);
    cluster.await_value(4, "k", "new");
    let led = cluster.leader_among(1, &[1, 2, 3, 4]).1;
    let refused = wait(|done| led.unsafe_recover(later(&led.region()), done));
    assert!(matches!(refused, Err(ChangeRejected::NotNow(_))), "it leads: {refused:?}");
    (1..=3).for_each(|host| cluster.stop(host));
    cluster.net.heal();

    let handle = cluster.force(4, 1);
    assert_eq!(cluster.get(4, "k").as_deref(), Some("new"));
    cluster.put_among(1, "after", "v", &[4]);
    eventually("the other copy is gone", || cluster.handle(5, 1).is_none().then_some(()));
    let refused = wait(|done| handle.unsafe_recover(RegionEpoch { conf_ver: 9, version: 9 }, done));
    assert!(matches!(refused, Err(ChangeRejected::NotNow(_))));

    // A majority of the old voters comes back with its old data.
    (1..=3).for_each(|host| cluster.start(host));
    for host in 1..=3 {
        eventually("it is told that it was removed", || cluster.handle(host, 1).is_none().then_some(()));
    }
    cluster.put_among(1, "later", "v", &[4]);
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(91, 1)));
    cluster.await_value(1, "later", "v");
    assert_eq!(cluster.get(1, "k").as_deref(), Some("new"));
    assert_indexed(&cluster.nodes[&1].host);
    // After a restart the peer is still the only one, and needs no other to lead.
    cluster.stop(4);
    cluster.start(4);
    cluster.put_among(1, "restarted", "v", &[4]);
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (from, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
        if from.is_dir() { copy(&from, &to) } else { _ = fs::copy(from, to).unwrap() }
    }
}

#[test]
fn after_a_crash_it_is_in_the_log_or_is_asked_for_again() {
    clock::use_threads();
    let mut cluster = Cluster::three();
    cluster.put(1, "k", "v");
    cluster.await_value(1, "k", "v");
    cluster.lead(2);
    let term = || cluster.nodes[&1].host.log().raft_state(1).unwrap().unwrap().term;
    let kv = Arc::clone(cluster.nodes[&1].kv.regions.get(&1).unwrap().value());
    let (handle, epoch) = (cluster.handle(1, 1).unwrap(), RegionEpoch { conf_ver: 1 + RECOVERY_JUMP, version: 2 });
    let directory = tempfile::tempdir().unwrap();
    let (before, between) = (directory.path().join("before"), directory.path().join("between"));
    // The last write is in the log of host 1, but cannot be applied there.
    let gate = kv.gate.lock();
    cluster.put_among(1, "last", "v", &[2, 3]);
    let last = cluster.leader_among(1, &[2, 3]).1.applied_index();
    eventually("it is in the log", || (cluster.nodes[&1].host.log().span(1)?.1 >= last).then_some(()));
    for host in [2, 3] {
        cluster.net.detach(host);
    }
    copy(&cluster.folder(1), &before);
    // Only a rejected request is answered. The one that is written has to wait for the gate.
    let receiver = eventually("the entry is written", || {
        let (sender, receiver) = mpsc::channel();
        handle.unsafe_recover(epoch, Box::new(move |ended| _ = sender.send(ended)));
        let is_written = eventually("it is refused or written", || {
            if term() > RECOVERY_JUMP { Some(true) } else { receiver.try_recv().is_ok().then_some(false) }
        });
        is_written.then_some(receiver)
    });
    copy(&cluster.folder(1), &between);
    assert_eq!(handle.region().region_epoch().conf_ver, 1, "and not applied");
    drop(gate);
    assert_eq!(receiver.recv().unwrap(), Ok(()));
    drop((kv, handle));
    (1..=3).for_each(|host| cluster.stop(host));

    for (image, is_written) in [(&before, false), (&between, true)] {
        fs::remove_dir_all(cluster.folder(1)).unwrap();
        copy(image, &cluster.folder(1));
        cluster.start(1);
        if !is_written {
            cluster.force(1, 1);
        }
        // Once the entry is written, the log alone is enough for the region to continue.
        cluster.put_among(1, "after", "v", &[1]);
        assert_eq!(cluster.get(1, "last").as_deref(), Some("v"));
        cluster.stop(1);
    }
}

#[test]
fn a_region_between_two_sets_of_voters_goes_on() {
    for copy in [3, 4] {
        let (mut cluster, ..) = stuck_in_the_middle();
        [1, 2].into_iter().for_each(|host| cluster.stop(host));
        cluster.net.heal();
        cluster.force(copy, 1);
        cluster.put_among(1, "after", "v", &[copy]);
        assert_eq!(cluster.get(copy, "k").as_deref(), Some("v"));
    }
}

#[test]
fn a_learner_goes_on_even_where_its_log_ends_with_its_removal() {
    let mut cluster = Cluster::new(4);
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    cluster.put(1, "k", "v");
    cluster.await_value(4, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    // The voters' answers are dropped, so the removal is not committed when it reaches the learner.
    let heard = Arc::new(AtomicU64::new(0));
    let tell = Arc::clone(&heard);
    cluster.net.filter(Box::new(move |from, to, message| {
        let answers = is(message, MessageType::MsgAppendResponse) && to == leader;
        if answers && from == 4 {
            tell.fetch_max(message.index, Ordering::AcqRel);
        }
        !answers
    }));
    let last = handle.applied_index();
    let epoch = handle.region().region_epoch();
    let remove = PeerChange::Remove(StoreId(4));
    handle.propose_change(term, epoch, remove, Box::new(|_| {}));
    eventually("the learner has it in its log", || (heard.load(Ordering::Acquire) > last).then_some(()));
    (1..=3).for_each(|host| cluster.stop(host));
    cluster.net.heal();
    cluster.force(4, 1);
    cluster.put_among(1, "after", "v", &[4]);
    assert_eq!(cluster.get(4, "k").as_deref(), Some("v"));
}

/// Region 1 up to `m`, and region 2 after it, on hosts 1 to 3. Region 2 is frozen until region 1 absorbs it. Host 1 leads region 1.
fn frozen() -> Cluster {
    let cluster = Cluster::new(3);
    cluster.create(&[region(1, "", "m", &[1, 2, 3]), region(2, "m", "", &[1, 2, 3])]);
    cluster.put(1, "a", "left");
    cluster.put(2, "x", "right");
    eventually("region 2 is frozen", || {
        let target = cluster.lead(1).0.region();
        let (_, handle, term) = cluster.leader(2);
        wait(|done| handle.propose_freeze(term, (*target).clone(), done)).ok()
    });
    for host in 1..=3 {
        eventually("it is frozen everywhere", || cluster.handle(host, 2)?.frozen());
    }
    cluster
}

#[test]
fn a_frozen_region_waits_for_what_the_targets_log_says() {
    let mut cluster = frozen();
    [2, 3].into_iter().for_each(|host| cluster.stop(host));
    let source = cluster.handle(1, 2).unwrap();
    let refused = wait(|done| source.unsafe_recover(later(&source.region()), done));
    assert!(matches!(&refused, Err(ChangeRejected::NotNow(why)) if why.contains("frozen")), "{refused:?}");
    cluster.force(1, 1);
    // The target has continued without the region, and can never absorb it.
    let source = cluster.force(1, 2);
    eventually("it is thawed", || wait(|done| source.propose_thaw(source.term(), done)).ok());
    cluster.put(2, "y", "after");
    assert_eq!(cluster.get(1, "x").as_deref(), Some("right"));
}

#[test]
fn a_merge_that_nobody_had_heard_of_is_carried_out() {
    let mut cluster = frozen();
    let (target, term) = cluster.lead(1);
    let source = cluster.handle(1, 2).unwrap().region();
    cluster.net.filter(Box::new(|_, to, message| !(is(message, MessageType::MsgAppendResponse) && to == 1)));
    let (last, log) = (target.applied_index(), cluster.nodes[&1].host.log());
    target.propose_merge(term, (*source).clone(), Box::new(|_| {}));
    eventually("it is in the log", || (log.span(1)?.1 > last).then_some(()));
    [2, 3].into_iter().for_each(|host| cluster.stop(host));
    cluster.net.heal();
    cluster.force(1, 1);
    assert!(cluster.nodes[&1].host.handle(RegionId(2)).is_none());
    cluster.put(1, "y", "after");
    assert_eq!(cluster.get(1, "x").as_deref(), Some("right"));
    assert!(ask(&target, target.term(), PeerChange::AddLearner(Peer::learner(99, 2))).is_ok());
}

#[test]
fn a_merge_without_which_its_source_has_gone_on_is_void() {
    let mut cluster = frozen();
    let (target, term) = cluster.lead(1);
    let source = cluster.handle(1, 2).unwrap().region();
    // The other peers of region 1 do not hear of the merge, nor peer 11 of what they decide instead.
    cluster.net.filter(Box::new(|_, _, message| ![message.from, message.to].contains(&11)));
    let (last, log) = (target.applied_index(), cluster.nodes[&1].host.log());
    target.propose_merge(term, (*source).clone(), Box::new(|_| {}));
    eventually("it is in the log", || (log.span(1)?.1 > last).then_some(()));
    cluster.net.isolate(1);
    eventually("region 1 is past the epoch of the merge", || {
        let (_, handle, term) = cluster.leader_among(1, &[2, 3]);
        wait(|done| handle.propose_bump(term, handle.region().region_epoch(), done)).ok()
    });
    eventually("region 2 is thawed", || {
        let (_, handle, term) = cluster.leader_among(2, &[2, 3]);
        wait(|done| handle.propose_thaw(term, done)).ok()
    });
    cluster.net.reconnect();
    eventually("host 1 has heard of that", || cluster.handle(1, 2)?.frozen().is_none().then_some(()));
    [2, 3].into_iter().for_each(|host| cluster.stop(host));
    cluster.net.heal();
    for (id, key) in [(1, "b"), (2, "y")] {
        cluster.force(1, id);
        cluster.put(id, key, "after");
    }
    assert_eq!(cluster.get(1, "a").as_deref(), Some("left"));
    assert_eq!(cluster.get(1, "x").as_deref(), Some("right"));
}

#[test]
fn pieces_of_a_copy_continue_as_new_regions_and_the_rest_is_deleted() {
    let mut cluster = Cluster::three();
    ["a", "k", "x"].iter().for_each(|key| cluster.put(1, key, "old"));
    cluster.await_value(1, "x", "old");
    (2..=3).for_each(|host| cluster.stop(host));
    eventually("the end of the old peer", || {
        let Some(handle) = cluster.handle(1, 1) else { return Some(()) };
        handle.unsafe_recover_ranges(later(&handle.region()), vec![region(5, "", "c", &[1]), region(6, "m", "", &[1])]);
        None
    });
    for _ in 0..2 {
        cluster.put_among(5, "b", "new", &[1]);
        cluster.put_among(6, "y", "new", &[1]);
        assert_eq!(["a", "k", "x"].map(|key| cluster.get(1, key).is_some()), [true, false, true]);
        assert_indexed(&cluster.nodes[&1].host);
        cluster.stop(1);
        cluster.start(1);
    }
}
