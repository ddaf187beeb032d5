//! Outcomes of proposals while leaders change: entries reported as `Applied` exist on all replicas, entries reported as `Dropped` on none.

use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::pb::{Peer, Region};
use braid_scripts::rng::TestRng;

use super::cluster::{Cluster, clock, eventually, mpsc, propose, region};
use super::conf_change::voters;
use super::kv::assert_indexed;
use crate::{ChangeRejected, PeerChange, ProposalOutcome};

#[test]
fn outcomes_tell_the_truth_whatever_happens_to_the_leaders() {
    clock::use_threads();
    let mut cluster = Cluster::three();
    let mut rng = TestRng(0x9E37_79B9_7F4A_7C15);
    let mut asked: Vec<(String, mpsc::Receiver<ProposalOutcome>)> = Vec::new();
    for round in 0..25 {
        // Propose on every host, because a leader that is cut off still believes that it leads.
        for host in 1..=3 {
            let handle = cluster.handle(host, 1).unwrap();
            let term = handle.term();
            for n in 0..1 + rng.below(20) {
                let key = format!("r{round}h{host}n{n}");
                let told = propose(&handle, term, &key, "v");
                asked.push((key, told));
            }
        }
        match rng.below(5) {
            0 => cluster.net.isolate(1 + rng.below(3)),
            1 => cluster.net.cut_from(1 + rng.below(3)),
            2 => {
                let host = 1 + rng.below(3);
                cluster.stop(host);
                cluster.start(host);
            }
            _ => cluster.net.heal(),
        }
        let hosts: Vec<u64> = (1..=3).collect();
        if round % 3 == 2 {
            cluster.net.heal();
            cluster.put_among(1, &format!("sync{round}"), "v", &hosts);
        }
    }
    cluster.net.heal();
    cluster.put(1, "end", "v");
    (1..=3).for_each(|host| cluster.await_value(host, "end", "v"));
    let mut counts = [0; 3];
    for (key, told) in asked {
        let outcome = eventually(&format!("an outcome for {key}"), || told.try_recv().ok());
        for host in 1..=3 {
            let there = cluster.get(host, &key).is_some();
            match outcome {
                ProposalOutcome::Applied => assert!(there, "{key} was applied, host {host} lacks it"),
                ProposalOutcome::Dropped => assert!(!there, "{key} was dropped, host {host} has it"),
                ProposalOutcome::Unknown => {}
            }
        }
        counts[outcome as usize] += 1;
    }
    assert!(counts[0] > 0 && counts[1] > 0, "{counts:?}");
}

#[test]
fn every_proposal_and_question_is_answered_when_a_host_stops() {
    clock::use_threads();
    let mut cluster = Cluster::three();
    let (leader, handle, term) = cluster.leader(1);
    let (sender, receiver) = mpsc::channel();
    let asker = std::thread::spawn(move || {
        for round in 0.. {
            let mut outcomes = Vec::new();
            for n in 0..20 {
                outcomes.push(propose(&handle, term, &format!("k{round}.{n}"), "v"));
                let sender = sender.clone();
                handle.confirm_by_read_index(term, Box::new(move |yes| _ = sender.send(yes)));
            }
            let all = outcomes.into_iter().map(|outcome| outcome.recv().expect("every proposal is answered"));
            let all: Vec<ProposalOutcome> = all.collect();
            // The previous round reached a worker that was about to end, this one a worker that has ended.
            if all.iter().all(|outcome| *outcome == ProposalOutcome::Dropped) {
                break;
            }
        }
    });
    // Proposals and questions are both under way.
    assert!(receiver.recv().unwrap());
    cluster.stop(leader);
    asker.join().unwrap();
    assert!(receiver.iter().any(|yes| !yes));
}

#[test]
fn proposal_overflow_ends_term_without_gap() {
    clock::use_threads();
    let cluster = Cluster::three();
    let (leader, handle, term) = cluster.leader(1);
    // Nothing can be committed: raft accepts 64 MiB, some more proposals wait, then the leader steps down.
    cluster.net.isolate(leader);
    let big = "x".repeat(4 << 20);
    let told: Vec<_> = (0..40).map(|n| (n, propose(&handle, term, &format!("k{n:02}"), &big))).collect();
    eventually("the leader gives up", || (!handle.is_leader(term)).then_some(()));
    cluster.net.heal();
    cluster.put(1, "end", "v");
    (1..=3).for_each(|host| cluster.await_value(host, "end", "v"));
    let mut refused = false;
    for (n, told) in told {
        let outcome = eventually("an outcome", || told.try_recv().ok());
        // Once one is lost, none after it is applied.
        assert!(!(refused && outcome == ProposalOutcome::Applied), "{n} was applied behind a gap");
        refused |= outcome == ProposalOutcome::Dropped;
        assert_eq!(cluster.get(1, &format!("k{n:02}")).is_some(), outcome == ProposalOutcome::Applied);
    }
    assert!(refused);
}

/// A random change of `region` that may be valid.
fn some_change(region: &Region, rng: &mut TestRng, next_id: u64) -> PeerChange {
    let host = 1 + rng.below(5);
    match region.peer_on(StoreId(host)) {
        None => PeerChange::AddLearner(Peer::learner(next_id, host)),
        Some(peer) if peer.learner && rng.below(3) == 0 => PeerChange::Remove(StoreId(host)),
        Some(peer) => {
            let other = region.peers.iter().filter(|other| other.learner != peer.learner);
            let other = other.filter(|_| rng.below(3) > 0).last().map(|other| other.store_id);
            let (mine, other) = (vec![host], other.into_iter().collect::<Vec<_>>());
            if peer.learner { voters(&mine, &other) } else { voters(&other, &mine) }
        }
    }
}

#[test]
fn outcomes_tell_the_truth_while_peers_come_and_go() {
    let mut total = (0, 0);
    for seed in [0x9E37_79B9_7F4A_7C15, 0xD1B5_4A32_D192_ED03, 0x2545_F491_4F6C_DD1D] {
        let (applied, changed) = peers_come_and_go(seed);
        total = (total.0 + applied, total.1 + changed);
    }
    assert!(total.0 > 100 && total.1 >= 10, "{total:?}");
}

fn peers_come_and_go(seed: u64) -> (usize, usize) {
    clock::use_threads();
    let mut cluster = Cluster::new(0);
    cluster.timing.leader_missing = Duration::from_secs(2);
    (1..=5).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    let mut rng = TestRng(seed);
    let mut asked: Vec<(String, mpsc::Receiver<ProposalOutcome>)> = Vec::new();
    let mut changes: Vec<mpsc::Receiver<Result<(), ChangeRejected>>> = Vec::new();
    let mut next_id = 100;
    for round in 0..40 {
        for host in 1..=5 {
            let Some(handle) = cluster.handle(host, 1) else { continue };
            let term = handle.term();
            for n in 0..1 + rng.below(10) {
                let key = format!("r{round}h{host}n{n}");
                let receiver = propose(&handle, term, &key, "v");
                asked.push((key, receiver));
            }
            let region = handle.region();
            let change = some_change(&region, &mut rng, next_id);
            next_id += 1;
            let (sender, receiver) = mpsc::channel();
            let done = Box::new(move |ended| _ = sender.send(ended));
            handle.propose_change(term, region.region_epoch(), change, done);
            changes.push(receiver);
        }
        match rng.below(6) {
            0 => cluster.net.isolate(1 + rng.below(5)),
            1 => cluster.net.cut_from(1 + rng.below(5)),
            2 => {
                let host = 1 + rng.below(5);
                cluster.stop(host);
                cluster.start(host);
            }
            _ => cluster.net.heal(),
        }
        if round % 3 == 2 {
            cluster.net.heal();
            cluster.put(1, &format!("sync{round}"), "v");
        }
    }
    cluster.net.heal();
    cluster.put(1, "end", "v");
    // In the end, every host has the same configuration, or no peer.
    let region = eventually("one configuration", || {
        let region = cluster.leader(1).1.region();
        let same = |peer: &Peer| {
            let handle = cluster.handle(peer.store_id, 1)?;
            (handle.peer() == *peer && handle.region() == region).then_some(())
        };
        let all = region.peers.iter().all(|peer| same(peer).is_some());
        // What placement would do for peers that have missed their removal.
        for node in cluster.nodes.values() {
            for (id, peer, _) in node.host.peers_missing_leader(9) {
                if region.peer(peer).is_none() {
                    node.host.destroy_peer(id, peer, region.region_epoch());
                }
            }
        }
        let others = (1..=5).filter(|host| region.peer_on(StoreId(*host)).is_none());
        let gone = others.map(|host| cluster.handle(host, 1)).all(|handle| handle.is_none());
        (all && gone && !region.is_joint()).then_some(region)
    });
    let mut applied = 0;
    for peer in &region.peers {
        cluster.await_value(peer.store_id, "end", "v");
    }
    for (key, receiver) in asked {
        let outcome = eventually(&format!("an outcome for {key}"), || receiver.try_recv().ok());
        for peer in &region.peers {
            let there = cluster.get(peer.store_id, &key).is_some();
            match outcome {
                ProposalOutcome::Applied => assert!(there, "{key} was applied, host {} lacks it", peer.store_id),
                ProposalOutcome::Dropped => assert!(!there, "{key} was dropped, host {} has it", peer.store_id),
                ProposalOutcome::Unknown => {}
            }
        }
        applied += usize::from(outcome == ProposalOutcome::Applied);
    }
    let ended = changes.into_iter().map(|receiver| eventually("an answer to a change", || receiver.try_recv().ok()));
    let changed = ended.filter(Result::is_ok).count();
    for host in 1..=5 {
        if region.peer_on(StoreId(host)).is_none() {
            eventually("the data is gone", || cluster.get(host, "end").is_none().then_some(()));
        }
        assert_indexed(&cluster.nodes[&host].host);
    }
    (applied, changed)
}
