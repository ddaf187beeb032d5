//! When rounds must confirm a leader, and when they must not (rules O7, O8, O9).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::id::Term;
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, eventually, is_confirmed, mpsc, propose, region, timing, transfer};
use super::net::is;
use crate::ProposalOutcome;
use crate::config::HostTiming;
use crate::liveness::leader_quorum::QuorumVoter;
use crate::liveness::store_liveness::{MonotonicTime, SupportConfig};

#[test]
fn idle_leader_is_confirmed_without_heartbeats() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (_, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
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
        assert!(is_confirmed(&handle, term), "an idle leader is not confirmed");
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

/// The old leader is deaf to raft, as if it had been paused, but its host and the others support each other again.
#[test]
fn resumed_leader_is_not_confirmed_by_hosts_whose_voters_have_left() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (old, handle, term) = cluster.leader(1);
    let others: Vec<u64> = (1..=3).filter(|host| *host != old).collect();
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    // What a leader that no clock has told of its pause still believes.
    let before = handle.0.quorum.load_full();
    cluster.net.filter(Box::new(move |from, to, _| from != old && to != old));
    cluster.net.isolate(old);
    cluster.put_among(1, "k", "w", &others);
    cluster.net.reconnect();
    let round = handle.0.senders.rounds.next_round();
    let has_responded = |voter: &QuorumVoter| voter.cell.held().round >= round;
    eventually("both hosts respond to a round", || before.others.iter().all(has_responded).then_some(()));
    assert!(before.has_support(MonotonicTime::monotonic()) && !before.is_confirmed(round));
}

#[test]
fn transfer_ends_no_stretch() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    (1..=3).for_each(|host| cluster.await_value(host, "k", "v"));
    let stretches = || [1, 2, 3].map(|host| cluster.nodes[&host].host.support().stretch_for(leader));
    let before = stretches();
    eventually("the transfer", || transfer(&handle, term, 11 + leader % 3).ok());
    cluster.put(1, "k", "w");
    assert_eq!(stretches(), before);
}

#[test]
fn forwarded_support_confirms_until_its_voter_leaves() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    let voter = leader % 3 + 1;
    let is_accepted = || {
        let support = cluster.handle(voter, 1).unwrap().support_for_leader();
        support.is_some_and(|support| handle.is_confirmed_by(term, &support))
    };
    eventually("a confirmation without a round", || is_accepted().then_some(()));
    assert_eq!(handle.support_for_leader(), None);
    cluster.nodes[&voter].host.support().end_stretch(leader);
    assert!(!is_accepted());
    eventually("the leader has seen the voter in its new stretch", || is_accepted().then_some(()));
}

#[test]
fn old_leader_is_never_confirmed_beside_new_leader() {
    let mut cluster = Cluster::three();
    for round in 0..12 {
        replace_leader(&mut cluster, round, |_, _| {});
    }
}

/// Cuts the leader off, calls `meanwhile` with another host, and waits for another leader. The old one must not be confirmed by then.
fn replace_leader(cluster: &mut Cluster, round: usize, meanwhile: impl FnOnce(&mut Cluster, u64)) {
    let (old, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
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
        let confirmed = is_confirmed(&handle, term);
        // The election is checked before the confirmation, so one that is seen after an election is an error.
        assert!(!(elected && confirmed), "round {round}: two leaders may serve");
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
fn old_leader_is_never_confirmed_with_mixed_election_timeouts() {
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
    eventually("a confirmation in the same term", || is_confirmed(&handle, term).then_some(()));
}

#[test]
fn failed_leader_transfer_ends_rounds_and_starts_new_term() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    let to = leader % 3 + 1;
    cluster.await_value(to, "k", "v");
    let told_now = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&told_now);
    // The message is dropped, so the target never learns of the transfer.
    let watch = handle.clone();
    let confirmed_when_told = Arc::new(AtomicBool::new(false));
    let confirmed = Arc::clone(&confirmed_when_told);
    cluster.net.filter(Box::new(move |_, _, message| {
        if is(message, MessageType::MsgTimeoutNow) {
            seen.store(true, Ordering::Release);
            confirmed.fetch_or(watch.supporters(term).is_some(), Ordering::AcqRel);
            return false;
        }
        true
    }));
    let ended = transfer(&handle, term, 10 + to);
    assert!(ended.unwrap_err().contains("the leader is unchanged"));
    assert!(told_now.load(Ordering::Acquire) && !confirmed_when_told.load(Ordering::Acquire));
    // The message could still arrive, so no round may confirm this term again. But the leader must not stay unconfirmed either.
    eventually("a confirmation in a later term", || {
        assert!(!is_confirmed(&handle, term), "a confirmation in the term of the transfer");
        (handle.term() > term && is_confirmed(&handle, handle.term())).then_some(())
    });
    assert_eq!(cluster.leader(1).0, leader, "the failed transfer cost the leadership itself");
    cluster.put(1, "after", "v");
}

#[test]
fn delayed_leader_transfer_never_confirms_two_leaders() {
    let cluster = Cluster::three();
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    let to = leader % 3 + 1;
    cluster.await_value(to, "k", "v");
    cluster.net.delay(MessageType::MsgTimeoutNow);
    let (sender, ended) = mpsc::channel();
    handle.transfer_leader(term, braid_proto::id::PeerId(10 + to), Box::new(move |ended| _ = sender.send(ended)));
    eventually("the message is held back", || (cluster.net.late() > 0).then_some(()));
    // The target stays in the old term, for which the message is valid, while the leader begins a new one.
    cluster.net.isolate(to);
    assert!(ended.recv().unwrap().is_err());
    eventually("a confirmation in a later term", || {
        (handle.term() > term && is_confirmed(&handle, handle.term())).then_some(())
    });
    cluster.net.heal();
    cluster.net.deliver_late();
    let start = MonotonicTime::monotonic();
    eventually("two election timeouts, and one confirmed leader", || {
        let peers = (1..=3).filter_map(|host| cluster.handle(host, 1));
        let confirmed: Vec<Term> = peers
            .map(|peer| peer.term())
            .zip(1..=3)
            .filter_map(|(term, host)| {
                cluster.handle(host, 1).is_some_and(|peer| is_confirmed(&peer, term)).then_some(term)
            })
            .collect();
        assert!(confirmed.len() <= 1, "confirmed in terms {confirmed:?} at once");
        (confirmed.len() == 1 && MonotonicTime::monotonic().since(start) > cluster.timing.election() * 2).then_some(())
    });
    cluster.put(1, "after", "v");
}

#[test]
fn support_alone_keeps_no_leader_whose_voters_do_not_respond() {
    let cluster = Cluster::three();
    let (leader, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    // All messages of raft to the leader are dropped, but support continues. So the followers stay with it, but no new answers arrive.
    cluster.net.filter(Box::new(move |_, to, _| to != leader));
    // An idle leader needs nothing but support. When it has something to commit, it notices that there are no answers.
    let outcome = propose(&handle, term, "lost", "v");
    eventually("the leader steps down because it has no quorum", || (!handle.is_leader(term)).then_some(()));
    assert!(!is_confirmed(&handle, term));
    cluster.net.heal();
    cluster.put(1, "k", "v");
    assert_ne!(outcome.recv().unwrap(), ProposalOutcome::Unknown);
    let (_, handle, term) = cluster.leader(1);
    eventually("a confirmation again", || is_confirmed(&handle, term).then_some(()));
}

#[test]
fn restarted_follower_confirms_no_leader_that_it_has_forgotten() {
    let mut cluster = Cluster::three();
    for round in 0..3 {
        let (leader, handle, term) = cluster.leader(1);
        eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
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
            let confirmed = is_confirmed(&handle, term);
            assert!(!(elected && confirmed), "round {round}: two leaders may serve");
            elected.then_some(())
        });
        cluster.net.heal();
        cluster.put(1, &format!("k{round}"), "v");
    }
}

#[test]
fn answers_that_are_late_cost_no_leadership_while_the_stores_support_it() {
    let mut cluster = Cluster::new(0);
    cluster.timing.support.period = Duration::from_secs(2);
    (1..=3).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster.put(1, "k", "v");
    let (leader, handle, term) = cluster.leader(1);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
    cluster.net.filter(Box::new(move |_, to, _| to != leader));
    let outcome = propose(&handle, term, "k", "w");
    let start = MonotonicTime::monotonic();
    let pause = cluster.timing.election() * 5 / 2;
    eventually("more than two election timeouts", || (MonotonicTime::monotonic().since(start) > pause).then_some(()));
    cluster.net.heal();
    assert_eq!(outcome.recv().unwrap(), ProposalOutcome::Applied);
    assert_eq!(handle.term(), term);
}
