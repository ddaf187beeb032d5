//! Leader leases: when they must hold, and when they must not (rules F1, O7, O8, S2).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::id::Term;
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, eventually, mpsc, propose, region, timing, transfer};
use super::net::is;
use crate::ProposalOutcome;
use crate::config::HostTiming;
use crate::liveness::store_liveness::{MonotonicTime, SupportConfig};

#[test]
fn idle_leader_keeps_lease_with_few_messages() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (_, handle, term) = cluster.leader(1);
    eventually("the lease", || handle.lease(term).then_some(()));
    (1..=3).for_each(|host| cluster.await_value(host, "k", "v"));
    let heartbeats = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&heartbeats);
    cluster.net.filter(Box::new(move |_, _, message| {
        counted.fetch_add(usize::from(is(message, MessageType::MsgHeartbeat)), Ordering::AcqRel);
        true
    }));
    let start = MonotonicTime::monotonic();
    let ticks = |n: u32| cluster.timing.tick * n;
    eventually("a hundred ticks pass", || {
        assert!(handle.lease(term), "an idle leader lost its lease");
        let known = |host| cluster.handle(host, 1).unwrap().leader() == Some(handle.peer());
        assert!((1..=3).all(known), "a follower of an idle leader forgot it");
        (MonotonicTime::monotonic().since(start) > ticks(100)).then_some(())
    });
    // A resting leader sends one heartbeat to each of two followers in twenty ticks. Otherwise it would send two hundred by now.
    let sent = heartbeats.load(Ordering::Acquire);
    assert!(sent <= 40, "{sent} heartbeats in a hundred ticks");
    assert_eq!(cluster.leader(1).2, term);
    cluster.put(1, "k", "v");
}

#[test]
fn old_leader_lease_never_overlaps_new_leader() {
    let mut cluster = Cluster::three();
    for round in 0..12 {
        replace_leader(&mut cluster, round, |_, _| {});
    }
}

/// Cuts the leader off, calls `meanwhile` with another host, and waits for another leader. The old one must have no lease by then.
fn replace_leader(cluster: &mut Cluster, round: usize, meanwhile: impl FnOnce(&mut Cluster, u64)) {
    let (old, handle, term) = cluster.leader(1);
    eventually("the lease", || handle.lease(term).then_some(()));
    match round % 3 {
        0 => cluster.net.isolate(old),
        // It hears nothing, but is heard. So its followers stay with it until it gives up by itself.
        1 => cluster.net.cut_to(old),
        _ => cluster.net.cut_from(old),
    }
    let others: Vec<u64> = (1..=3).filter(|host| *host != old).collect();
    meanwhile(cluster, others[round % 2]);
    // Checked as early as possible: raft elects a leader before the state machine is told.
    eventually("another leader", || {
        let elected = others.iter().any(|host| {
            let other = cluster.handle(*host, 1).unwrap();
            other.is_leader(other.term()) && other.term() > term
        });
        let leased = handle.lease(term);
        // The election is checked before the lease, so a lease seen after an election is an error.
        assert!(!(elected && leased), "round {round}: two leaders may serve");
        elected.then_some(())
    });
    cluster.net.heal();
    cluster.put(1, &format!("k{round}"), "v");
}

/// The timing of a host whose election timeout is `times` the usual one of these tests.
fn patient(times: u32) -> HostTiming {
    let usual = timing();
    let grace = usual.election() * (times - 1);
    HostTiming {
        election_ticks: usual.election_ticks * times as usize,
        support: SupportConfig { grace, ..usual.support },
        ..usual
    }
}

/// As during a rolling restart with another `--election-timeout`: each host that restarts forgets its promises, and waits for another time
/// than before.
#[test]
fn leader_leases_never_overlap_with_mixed_election_timeouts() {
    let mut cluster = Cluster::new(0);
    for host in 1..=3 {
        cluster.timing = patient(host as u32);
        cluster.start(host);
    }
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    for round in 0..9 {
        replace_leader(&mut cluster, round, |cluster, host| {
            cluster.stop(host);
            cluster.timing = patient(1 + (round as u32 + 1) % 3);
            cluster.start(host);
        });
    }
}

#[test]
fn no_transfer_begins_to_a_host_that_has_fallen_silent_beside_a_resting_leader() {
    let mut cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    let to = leader % 3 + 1;
    cluster.await_value(to, "k", "v");
    let is_heard = |cluster: &Cluster| cluster.nodes[&leader].host.fitness_of(to).is_some();
    eventually("contact", || is_heard(&cluster).then_some(()));
    cluster.stop(to);
    eventually("silence", || (!is_heard(&cluster)).then_some(()));
    let (sender, receiver) = mpsc::channel();
    handle.transfer_leader(term, braid_proto::id::PeerId(10 + to), Box::new(move |ended| _ = sender.send(ended)));
    assert!(receiver.recv().unwrap().unwrap_err().contains("has not responded"));
    eventually("the lease of the same term", || handle.lease(term).then_some(()));
}

#[test]
fn failed_leader_transfer_ends_lease_and_starts_new_term() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    eventually("the lease", || handle.lease(term).then_some(()));
    let to = leader % 3 + 1;
    cluster.await_value(to, "k", "v");
    let told_now = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&told_now);
    // The message is dropped, so the target never learns of the transfer.
    let watch = handle.clone();
    let leased_when_told = Arc::new(AtomicBool::new(false));
    let leased = Arc::clone(&leased_when_told);
    cluster.net.filter(Box::new(move |_, _, message| {
        if is(message, MessageType::MsgTimeoutNow) {
            seen.store(true, Ordering::Release);
            leased.fetch_or(watch.lease(term), Ordering::AcqRel);
            return false;
        }
        true
    }));
    let ended = transfer(&handle, term, 10 + to);
    assert!(ended.unwrap_err().contains("the leader is unchanged"));
    assert!(told_now.load(Ordering::Acquire) && !leased_when_told.load(Ordering::Acquire));
    // The message could still arrive, so there must never be a lease in this term again. But the leader must not stay without one either.
    eventually("a lease in a later term", || {
        assert!(!handle.lease(term), "a lease in the term of the transfer");
        (handle.term() > term && handle.lease(handle.term())).then_some(())
    });
    assert_eq!(cluster.leader(1).0, leader, "the failed transfer cost the leadership itself");
    cluster.put(1, "after", "v");
}

#[test]
fn delayed_leader_transfer_breaks_no_lease() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    eventually("the lease", || handle.lease(term).then_some(()));
    let to = leader % 3 + 1;
    cluster.await_value(to, "k", "v");
    cluster.net.delay(MessageType::MsgTimeoutNow);
    let (sender, ended) = mpsc::channel();
    handle.transfer_leader(term, braid_proto::id::PeerId(10 + to), Box::new(move |ended| _ = sender.send(ended)));
    eventually("the message is held back", || (cluster.net.late() > 0).then_some(()));
    // The target stays in the old term, for which the message is valid, while the leader begins a new one.
    cluster.net.isolate(to);
    assert!(ended.recv().unwrap().is_err());
    eventually("a lease in a later term", || (handle.term() > term && handle.lease(handle.term())).then_some(()));
    cluster.net.heal();
    cluster.net.deliver_late();
    let start = MonotonicTime::monotonic();
    eventually("two election timeouts, and one lease", || {
        let leases = (1..=3).filter_map(|host| cluster.handle(host, 1));
        let leased: Vec<Term> = leases
            .map(|peer| peer.term())
            .zip(1..=3)
            .filter_map(|(term, host)| cluster.handle(host, 1).is_some_and(|peer| peer.lease(term)).then_some(term))
            .collect();
        assert!(leased.len() <= 1, "leases in terms {leased:?} at once");
        (leased.len() == 1 && MonotonicTime::monotonic().since(start) > cluster.timing.election() * 2).then_some(())
    });
    cluster.put(1, "after", "v");
}

#[test]
fn support_alone_makes_no_lease_without_the_voters_having_been_seen() {
    let cluster = Cluster::three();
    let (leader, handle, term) = cluster.leader(1);
    eventually("the lease", || handle.lease(term).then_some(()));
    // All messages of raft to the leader are dropped, but support continues. So the followers stay with it, but no new answers arrive.
    cluster.net.filter(Box::new(move |_, to, _| to != leader));
    // An idle leader needs nothing but support. When it has something to commit, it notices that there are no answers.
    let outcome = propose(&handle, term, "lost", "v");
    eventually("the leader steps down because it has no quorum", || (!handle.is_leader(term)).then_some(()));
    assert!(!handle.lease(term));
    cluster.net.heal();
    cluster.put(1, "k", "v");
    assert_ne!(outcome.recv().unwrap(), ProposalOutcome::Unknown);
    let (_, handle, term) = cluster.leader(1);
    eventually("a lease again", || handle.lease(term).then_some(()));
}

#[test]
fn a_restarted_follower_does_not_vote_against_a_lease_it_has_forgotten() {
    let mut cluster = Cluster::three();
    for round in 0..3 {
        let (leader, handle, term) = cluster.leader(1);
        eventually("the lease", || handle.lease(term).then_some(()));
        let others: Vec<u64> = (1..=3).filter(|host| *host != leader).collect();
        // One follower restarts, which takes less time than support lasts. Meanwhile the other one campaigns.
        cluster.net.isolate(leader);
        cluster.stop(others[0]);
        cluster.start(others[0]);
        eventually("another leader", || {
            let elected = others.iter().any(|host| {
                let other = cluster.handle(*host, 1).unwrap();
                other.campaign();
                other.is_leader(other.term()) && other.term() > term
            });
            let leased = handle.lease(term);
            assert!(!(elected && leased), "round {round}: two leaders may serve");
            elected.then_some(())
        });
        cluster.net.heal();
        cluster.put(1, &format!("k{round}"), "v");
    }
}

#[test]
fn a_peer_that_voted_before_a_restart_keeps_still_even_if_its_region_is_created_after_it() {
    let mut cluster = Cluster::new(0);
    // Longer than an election timeout.
    cluster.timing.support.period = Duration::from_secs(2);
    (1..=2).for_each(|host| cluster.start(host));
    let shared = region(1, "", "", &[1, 2]);
    cluster.nodes[&1].host.create_regions(vec![shared.clone()]).unwrap();
    let leader = cluster.handle(1, 1).unwrap();
    eventually("the peer on host 2 has voted", || leader.is_leader(leader.term()).then_some(()));
    // From now on, no message of raft arrives.
    let asked = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&asked);
    cluster.net.filter(Box::new(move |from, _, message| {
        seen.fetch_or(from == 2 && is(message, MessageType::MsgRequestPreVote), Ordering::AcqRel);
        false
    }));
    cluster.stop(2);
    let start = MonotonicTime::monotonic();
    cluster.start(2);
    cluster.nodes[&2].host.create_regions(vec![shared]).unwrap();
    let follower = cluster.handle(2, 1).unwrap();
    eventually("it campaigns", || {
        follower.campaign();
        asked.load(Ordering::Acquire).then_some(())
    });
    assert!(MonotonicTime::monotonic().since(start) >= cluster.timing.vote_delay(), "a promise may still have held");
}

#[test]
fn answers_that_are_late_cost_no_leadership_while_the_stores_support_it() {
    let mut cluster = Cluster::new(0);
    cluster.timing.support.period = Duration::from_secs(2);
    (1..=3).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    eventually("the lease", || handle.lease(term).then_some(()));
    cluster.net.filter(Box::new(move |_, to, _| to != leader));
    let outcome = propose(&handle, term, "k", "w");
    let start = MonotonicTime::monotonic();
    let pause = cluster.timing.election() * 5 / 2;
    eventually("more than two election timeouts", || (MonotonicTime::monotonic().since(start) > pause).then_some(()));
    cluster.net.heal();
    assert_eq!(outcome.recv().unwrap(), ProposalOutcome::Applied);
    assert_eq!(handle.term(), term);
}
