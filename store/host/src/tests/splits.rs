//! Splits of regions that are in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use braid_proto::id::RegionId;
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, clock, eventually, is_confirmed, mpsc, region, transfer};
use super::kv::{Event, assert_indexed};
use super::net::is;
use super::snapshots::truncated;
use crate::{PeerHandle, ProposalOutcome, SplitSpec};

pub fn spec(key: &'static str, child: u64) -> SplitSpec {
    let child_peer_ids = (1..=3).map(|host| child * 10 + host).collect();
    SplitSpec { key: key.into(), child_id: RegionId(child), child_peer_ids }
}

pub fn split(handle: &PeerHandle, spec: SplitSpec) -> ProposalOutcome {
    let (sender, receiver) = mpsc::channel();
    handle.propose_split(handle.term(), spec, Box::new(move |outcome| _ = sender.send(outcome)));
    receiver.recv().unwrap()
}

#[test]
fn both_halves_go_on_while_proposals_keep_coming() {
    let cluster = Cluster::steady_three();
    let (leader, handle, _) = cluster.leader(1);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let cluster = &cluster;
        let stop = &stop;
        let writers: Vec<_> = ["a", "x"]
            .into_iter()
            .map(|prefix| {
                scope.spawn(move || {
                    let mut written = 0;
                    while !stop.load(Ordering::Acquire) {
                        let key = format!("{prefix}{written}");
                        let at = cluster.nodes[&leader].host.handle_at(key.as_bytes()).unwrap();
                        cluster.put(at.region().id, &key, "v");
                        written += 1;
                    }
                    written
                })
            })
            .collect();
        cluster.await_value(leader, "a20", "v");
        assert_eq!(split(&handle, spec("m", 2)), ProposalOutcome::Applied);
        let child = cluster.leader(2).1;
        let from = child.applied_index();
        eventually("the child takes writes", || (child.applied_index() > from + 10).then_some(()));
        stop.store(true, Ordering::Release);
        for (writer, prefix) in writers.into_iter().zip(["a", "x"]) {
            let last = format!("{prefix}{}", writer.join().unwrap() - 1);
            for host in 1..=3 {
                cluster.await_value(host, &last, "v");
            }
        }
    });
    for host in 1..=3 {
        let (parent, child) = eventually("both regions", || Some((cluster.handle(host, 1)?, cluster.handle(host, 2)?)));
        assert_eq!(&parent.region().end[..], b"m");
        assert_eq!((&child.region().start[..], &child.region().end[..]), (&b"m"[..], &b""[..]));
        assert_eq!(child.region().epoch, parent.region().epoch);
        assert_eq!(child.region().region_epoch().version, 2);
        assert_eq!(child.peer().id, 20 + host);
        let events = cluster.nodes[&host].kv.regions.get(&1).unwrap().events.lock().clone();
        assert!(events.contains(&Event::Region(2)));
    }
}

#[test]
fn wrong_splits_are_refused_and_suspend_no_rounds() {
    let cluster = Cluster::three();
    let (_, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    assert_eq!(split(&handle, SplitSpec { child_peer_ids: vec![1], ..spec("m", 2) }), ProposalOutcome::Dropped);
    assert_eq!(split(&handle, spec("", 2)), ProposalOutcome::Dropped);
    assert!(is_confirmed(&handle, term));
    assert_eq!(split(&handle, spec("m", 2)), ProposalOutcome::Applied);
    assert_eq!(split(&handle, spec("x", 3)), ProposalOutcome::Dropped);
    eventually("rounds count again after the split", || is_confirmed(&handle, term).then_some(()));
}

#[test]
fn no_round_confirms_a_leader_during_its_split() {
    let mut cluster = Cluster::steady(0);
    (1..=3).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    let (leader, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    let (sender, receiver) = mpsc::channel();
    {
        // The leader's apply thread is blocked: the split is committed, but not applied there.
        let machine = Arc::clone(&cluster.nodes[&leader].kv.regions.get(&1).unwrap());
        let _gate = machine.gate.lock();
        let last = handle.applied_index();
        handle.propose(term, "a=b".into(), Box::new(|_| ()));
        handle.propose_split(term, spec("m", 2), Box::new(move |outcome| _ = sender.send(outcome)));
        eventually("the followers have split", || {
            let mut others = (1..=3).filter(|host| *host != leader);
            others.all(|host| cluster.handle(host, 2).is_some()).then_some(())
        });
        assert!(handle.has_quorum(term) && !is_confirmed(&handle, term));
        assert!(handle.is_leader(term) && handle.applied_index() == last);
    }
    assert_eq!(receiver.recv().unwrap(), ProposalOutcome::Applied);
    let term = cluster.leader(1).2;
    eventually("rounds count again", || is_confirmed(&cluster.leader(1).1, term).then_some(()));
}

#[test]
fn a_host_that_missed_the_split_applies_it_from_the_log() {
    let mut cluster = Cluster::three();
    cluster.put(1, "a", "1");
    cluster.stop(3);
    let (_, handle, _) = cluster.leader(1);
    assert_eq!(split(&handle, spec("m", 2)), ProposalOutcome::Applied);
    cluster.put(1, "b", "1");
    cluster.put(2, "x", "1");
    cluster.start(3);
    cluster.await_value(3, "b", "1");
    cluster.await_value(3, "x", "1");
    assert_eq!(&cluster.handle(3, 1).unwrap().region().end[..], b"m");
    // The child has all three voters.
    cluster.stop(1);
    cluster.put(2, "y", "1");
    cluster.await_value(3, "y", "1");
}

#[test]
fn a_host_that_missed_the_split_and_its_log_takes_two_snapshots() {
    let mut cluster = Cluster::three();
    cluster.keep_entries = 20;
    for host in 1..=3 {
        cluster.stop(host);
        cluster.start(host);
    }
    cluster.put(1, "z", "0");
    cluster.await_value(3, "z", "0");
    cluster.stop(3);
    let (_, handle, _) = cluster.leader(1);
    assert_eq!(split(&handle, spec("m", 2)), ProposalOutcome::Applied);
    // The split is at this index or before it.
    let split_at = handle.applied_index();
    for n in 0..200 {
        cluster.put(1, &format!("a{n}"), "1");
        cluster.put(2, &format!("x{n}"), "1");
    }
    cluster.put(2, "z", "1");
    eventually("the split has left the log", || {
        [1, 2].iter().all(|host| truncated(&cluster, *host) >= split_at).then_some(())
    });
    let sent = cluster.net.snapshots_sent.load(Ordering::Acquire);
    cluster.start(3);
    cluster.await_value(3, "a199", "1");
    cluster.await_value(3, "x199", "1");
    cluster.await_value(3, "z", "1");
    eventually("the parent shrinks", || (cluster.handle(3, 1)?.region().end == "m").then_some(()));
    assert!(cluster.net.snapshots_sent.load(Ordering::Acquire) >= sent + 2, "one for each half");
    cluster.stop(3);
    cluster.start(3);
    cluster.put(2, "end", "1");
    cluster.put(2, "z", "2");
    cluster.await_value(3, "z", "2");
    // The index of the half that the parent does not have any more was deleted, and came back with the snapshot of the child.
    assert_indexed(&cluster.nodes[&3].host);
}

#[test]
fn a_vote_request_that_is_faster_than_the_split_is_not_lost() {
    clock::use_threads();
    let mut cluster = Cluster::new(0);
    // A lost vote request is repeated after an election timeout, so that is made long.
    cluster.timing.election_ticks = 12_000;
    (1..=3).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    let (leader, handle, term) = cluster.leader(1);
    let others: Vec<u64> = (1..=3).filter(|host| *host != leader).collect();
    // This also makes sure that no early snapshot is still being delivered.
    cluster.put(1, "k", "v");
    (1..=3).for_each(|host| cluster.await_value(host, "k", "v"));
    // One follower is away, and the other one is blocked just before the split. So the child cannot elect a leader yet.
    cluster.net.isolate(others[0]);
    let machine = Arc::clone(&cluster.nodes[&others[1]].kv.regions.get(&1).unwrap());
    let gate = machine.gate.lock();
    let (ask, asked) = mpsc::channel();
    cluster.net.after(Box::new(move |_, to, message| {
        if is(message, MessageType::MsgRequestPreVote) && message.to == 20 + to {
            _ = ask.send(());
        }
    }));
    handle.propose(term, "a=b".into(), Box::new(|_| ()));
    assert_eq!(split(&handle, spec("m", 2)), ProposalOutcome::Applied);
    let child = cluster.handle(leader, 2).unwrap();
    asked.recv().unwrap();
    assert!(!child.is_leader(child.term()) && cluster.handle(others[1], 2).is_none());
    drop(gate);
    let (first, ..) = cluster.leader(2);
    assert_eq!(first, leader);
    cluster.put(2, "x", "1");
    cluster.await_value(others[1], "x", "1");
}

#[test]
fn creation_and_messages_of_the_same_region_do_not_fight() {
    clock::use_threads();
    for round in 0..10 {
        let cluster = Cluster::new(3);
        let new = region(1, "", "", &[1, 2, 3]);
        for host in 1..=2 {
            cluster.nodes[&host].host.create_regions(vec![new.clone()]).unwrap();
        }
        // The third host hears of the region through vote requests, heartbeats and snapshots, at about the time when it is told to create
        // it.
        if round % 2 == 0 {
            cluster.leader_among(1, &[1, 2]);
        }
        cluster.nodes[&3].host.create_regions(vec![new]).unwrap();
        cluster.put(1, "k", "v");
        cluster.await_value(3, "k", "v");
    }
}

#[test]
fn a_transfer_moves_leadership_and_refuses_what_cannot_work() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    let to = leader % 3 + 1;
    let transfer = |to: u64| transfer(&handle, term, to);
    assert!(transfer(99).unwrap_err().contains("not a voter"));
    assert!(transfer(10 + leader).unwrap_err().contains("already the leader"));
    cluster.await_value(to, "k", "v");
    assert_eq!(transfer(10 + to), Ok(()));
    let machine = Arc::clone(&cluster.nodes[&to].kv.regions.get(&1).unwrap());
    let leads = |event: &Event| matches!(event, Event::Leader(later) if *later > term.0);
    eventually("the target leads", || machine.events.lock().iter().any(leads).then_some(()));
    assert!(transfer(10 + to).unwrap_err().contains("is not the leader"));
}

#[test]
fn a_lagging_target_is_refused() {
    let cluster = Cluster::three();
    let (leader, handle, term) = cluster.leader(1);
    let behind = leader % 3 + 1;
    cluster.net.filter(Box::new(move |_, to, message| to != behind || !is(message, MessageType::MsgAppend)));
    for n in 0..300 {
        cluster.put(1, &format!("k{n}"), "v");
    }
    let why = transfer(&handle, term, 10 + behind).unwrap_err();
    assert!(why.contains("too far behind"), "{why}");
    assert!(handle.is_leader(term));
    cluster.net.heal();
    cluster.await_value(behind, "k299", "v");
}

#[test]
fn a_target_that_does_not_hear_the_word_is_told_again() {
    let cluster = Cluster::three();
    cluster.put(1, "before", "v");
    let (leader, handle, term) = cluster.leader(1);
    let to = leader % 3 + 1;
    let told = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&told);
    // Like a target that still has to apply a change of peers: the first message has no effect.
    cluster.net.filter(Box::new(move |_, _, message| {
        !is(message, MessageType::MsgTimeoutNow) || count.fetch_add(1, Ordering::SeqCst) > 0
    }));
    assert_eq!(transfer(&handle, term, 10 + to), Ok(()));
    assert!(told.load(Ordering::SeqCst) > 1);
    assert_eq!(cluster.leader(1).0, to);
    cluster.put(1, "after", "v");
}
