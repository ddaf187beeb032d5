//! Changes of peers: learners catch up and voters are replaced, while no replaced leader is confirmed and nothing acknowledged is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::id::{PeerId, RegionId, StoreId, Term};
use braid_proto::pb::{LeaderCause, Peer, Region};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, EntryType, Message, MessageType};

use super::cluster::{Cluster, eventually, is_confirmed, mpsc, propose, region};
use super::kv::{Event, assert_indexed};
use super::net::is;
use crate::peer::UNCOMMITTED_BYTES_MAX;
use crate::{ChangeRejected, PeerChange, PeerHandle, ProposalOutcome, SplitSpec};

/// Requests a change of the region as the handle currently knows it.
pub fn ask(handle: &PeerHandle, term: Term, change: PeerChange) -> Result<(), ChangeRejected> {
    let (sender, receiver) = mpsc::channel();
    let epoch = handle.region().region_epoch();
    handle.propose_change(term, epoch, change, Box::new(move |ended| _ = sender.send(ended)));
    receiver.recv().unwrap()
}

pub fn voters(promote: &[u64], demote: &[u64]) -> PeerChange {
    let stores = |hosts: &[u64]| hosts.iter().copied().map(StoreId).collect();
    PeerChange::Voters { promote: stores(promote), demote: stores(demote) }
}

impl Cluster {
    /// Has the current leader make the change, as soon as that is possible.
    pub fn change(&self, id: u64, change: &PeerChange) {
        eventually(&format!("{change:?} of r{id}"), || {
            let (_, handle, term) = self.leader(id);
            match ask(&handle, term, change.clone()) {
                Ok(()) => Some(()),
                Err(ChangeRejected::Invalid(why)) => panic!("{change:?}: {why}"),
                Err(_) => None,
            }
        });
    }

    /// Waits until the region, as applied on `host`, satisfies `condition`.
    pub fn await_region(&self, host: u64, id: u64, what: &str, condition: impl Fn(&Region) -> bool) {
        eventually(&format!("r{id} on {host}: {what}"), || {
            let handle = self.handle(host, id)?;
            condition(&handle.region()).then_some(())
        });
    }

    /// Transfers leadership of region 1 to host `to`.
    pub fn lead(&self, to: u64) -> (PeerHandle, Term) {
        eventually(&format!("{to} leads"), || {
            let (leader, handle, term) = self.leader(1);
            if leader == to {
                return Some((handle, term));
            }
            let target = handle.region().peer_on(StoreId(to))?.id;
            let (sender, receiver) = mpsc::channel();
            handle.transfer_leader(term, PeerId(target), Box::new(move |ended| _ = sender.send(ended)));
            _ = receiver.recv().unwrap();
            None
        })
    }
}

/// Three voters and a host without a peer.
fn four() -> Cluster {
    let cluster = Cluster::new(4);
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster
}

#[test]
fn a_learner_catches_up_and_becomes_a_voter() {
    let cluster = four();
    for n in 0..20 {
        cluster.put(1, &format!("k{n}"), "v");
    }
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    cluster.await_value(4, "k19", "v");
    cluster.put(1, "by log", "v");
    cluster.await_value(4, "by log", "v");
    let (_, leader, _) = cluster.leader(1);
    eventually("the learner is reported as complete", || {
        leader.report().filter(|report| report.catching_up.is_empty() && report.down_peers.is_empty())
    });
    cluster.change(1, &voters(&[4], &[]));
    cluster.await_region(4, 1, "it votes", |region| region.peers[3] == Peer::voter(24, 4));
    assert_eq!(cluster.handle(4, 1).unwrap().region().region_epoch().conf_ver, 3);
    assert_eq!(cluster.handle(4, 1).unwrap().peer(), Peer::voter(24, 4));
    // A quorum of four voters is three. So with one of the old ones away, the new one is needed.
    let mut cluster = cluster;
    let away = if cluster.leader(1).0 == 3 { 2 } else { 3 };
    cluster.stop(away);
    cluster.put(1, "three of four", "v");
    cluster.await_value(4, "three of four", "v");
    // It can lead like any other voter.
    let (handle, term) = cluster.lead(4);
    eventually("a confirmation", || is_confirmed(&handle, term).then_some(()));
}

#[test]
fn a_leader_reports_why_it_leads() {
    let mut cluster = Cluster::three();
    let cause = |handle: &PeerHandle| handle.report().map(|report| report.leader_cause());
    let successor = eventually("a handover", || {
        let (host, handle, term) = cluster.leader(1);
        let (successor, (sender, receiver)) = (host % 3 + 1, mpsc::channel());
        let done = |sender: mpsc::Sender<_>| Box::new(move |ended| _ = sender.send(ended));
        handle.await_successor(term, PeerId(10 + successor), done(sender.clone()));
        receiver.recv().unwrap().ok()?;
        handle.transfer_leader_with_cause(term, PeerId(10 + successor), LeaderCause::Stopping, done(sender));
        receiver.recv().unwrap().ok()?;
        (cause(&cluster.handle(successor, 1)?)? == LeaderCause::Stopping).then_some(successor)
    });
    cluster.stop(successor);
    eventually("an election", || cause(&cluster.leader(1).1).filter(|cause| *cause == LeaderCause::Elected));
}

#[test]
fn a_wait_for_one_peer_does_not_prevent_a_handover_to_another() {
    let cluster = Cluster::three();
    let why = eventually("the result of a handover", || {
        let (host, handle, term) = cluster.leader(1);
        let (sender, receiver) = mpsc::channel();
        handle.await_successor(term, PeerId(10 + host % 3 + 1), Box::new(drop));
        let done = Box::new(move |ended| _ = sender.send(ended));
        handle.transfer_leader_with_cause(term, PeerId(10 + (host + 1) % 3 + 1), LeaderCause::Stopping, done);
        match receiver.recv().unwrap() {
            Ok(()) => Some(None),
            Err(why) => why.contains("another leader transfer").then_some(Some(why)),
        }
    });
    assert_eq!(why, None);
}

#[test]
fn a_learner_whose_log_is_gone_catches_up_by_snapshot() {
    let mut cluster = Cluster::new(0);
    cluster.keep_entries = 20;
    (1..=4).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    for n in 0..300 {
        cluster.put(1, &format!("k{n}"), "v");
    }
    cluster.net.snapshots_to_fail.store(1, Ordering::Release);
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    cluster.await_value(4, "k299", "v");
    assert!(cluster.net.snapshots_sent.load(Ordering::Acquire) > 0);
    cluster.change(1, &voters(&[4], &[]));
    cluster.put(1, "after", "v");
    cluster.await_value(4, "after", "v");
    assert_indexed(&cluster.nodes[&4].host);
    // Everything is still there after a restart.
    cluster.stop(4);
    cluster.start(4);
    cluster.await_region(4, 1, "it votes", |region| region.peers.contains(&Peer::voter(24, 4)));
    cluster.put(1, "later", "v");
    cluster.await_value(4, "later", "v");
}

/// Checks that after a leader of some term was confirmed, none of an earlier term is.
struct ConfirmedTerms(u64);

impl ConfirmedTerms {
    fn check(&mut self, cluster: &Cluster) {
        for handle in cluster.nodes.values().filter_map(|node| node.host.handle(RegionId(1))) {
            let term = handle.term();
            if is_confirmed(&handle, term) {
                assert!(term.0 >= self.0, "confirmed in term {term:?} after term {}", self.0);
                self.0 = term.0;
            }
        }
    }
}

#[test]
fn voters_are_replaced_under_load_and_nothing_is_lost() {
    let cluster = Cluster::steady(4);
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    let stop = AtomicBool::new(false);
    let mut members = vec![(1, 11), (2, 12), (3, 13)];
    let mut spare = 4;
    let written = std::thread::scope(|scope| {
        let (cluster, stop) = (&cluster, &stop);
        let writer = scope.spawn(move || {
            let mut written = 0;
            while !stop.load(Ordering::Acquire) {
                cluster.put(1, &format!("k{written}"), "v");
                written += 1;
            }
            written
        });
        let watcher = scope.spawn(move || {
            let (mut terms, mut checks) = (ConfirmedTerms(0), 0_u64);
            while !stop.load(Ordering::Acquire) {
                terms.check(cluster);
                checks += 1;
            }
            checks
        });
        // Every host leaves and comes back, with a new peer each time.
        for round in 0..6 {
            let leader = cluster.leader(1).0;
            let (leaves, _) = *members.iter().find(|(host, _)| *host != leader).unwrap();
            let id = 100 + round;
            cluster.change(1, &PeerChange::AddLearner(Peer::learner(id, spare)));
            cluster.change(1, &voters(&[spare], &[leaves]));
            eventually("the joint configuration is left", || (!cluster.leader(1).1.region().is_joint()).then_some(()));
            if round % 2 == 1 {
                cluster.lead(spare);
            }
            cluster.change(1, &PeerChange::Remove(StoreId(leaves)));
            eventually("the removed peer is gone", || cluster.handle(leaves, 1).is_none().then_some(()));
            members.retain(|(host, _)| *host != leaves);
            members.push((spare, id));
            spare = leaves;
        }
        stop.store(true, Ordering::Release);
        assert!(watcher.join().unwrap() > 0);
        writer.join().unwrap()
    });
    assert!(written > 20, "{written}");
    cluster.put(1, "end", "v");
    for (host, id) in &members {
        cluster.await_value(*host, "end", "v");
        (0..written).for_each(|n| assert!(cluster.get(*host, &format!("k{n}")).is_some(), "k{n} on {host}"));
        assert_eq!(cluster.handle(*host, 1).unwrap().peer(), Peer::voter(*id, *host));
    }
    eventually("the data is gone from the spare host", || cluster.get(spare, "k0").is_none().then_some(()));
    (1..=4).for_each(|host| assert_indexed(&cluster.nodes[&host].host));
}

/// Whether a message contains the entry that ends a joint configuration.
fn leaves_joint(message: &Message) -> bool {
    message.entries.iter().any(|entry| {
        entry.get_entry_type() == EntryType::EntryConfChangeV2
            && ConfChangeV2::parse_from_bytes(&entry.data).unwrap().changes.is_empty()
    })
}

/// A region with voters 1, 2, 3 and an up-to-date learner on host 4. Host 4 is replacing host 3, but the entry that ends the change is
/// never delivered. Host 1 leads.
pub fn stuck_in_the_middle() -> (Cluster, PeerHandle, Term) {
    let cluster = four();
    cluster.put(1, "k", "v");
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    let (handle, term) = cluster.lead(1);
    cluster.net.filter(Box::new(|_, _, message| !leaves_joint(message)));
    eventually("the learner has caught up", || ask(&handle, term, voters(&[4], &[3])).ok());
    for host in 1..=4 {
        cluster.await_region(host, 1, "joint", Region::is_joint);
    }
    assert!(handle.is_leader(term));
    (cluster, handle, term)
}

fn assert_replaced(cluster: &Cluster, hosts: &[u64]) {
    for host in hosts {
        cluster.await_region(*host, 1, "the change is over", |region| {
            region.peers[2..] == [Peer::learner(13, 3), Peer::voter(24, 4)] && !region.is_joint()
        });
        // One change each for adding the learner, entering the joint configuration, and leaving it.
        assert_eq!(cluster.handle(*host, 1).unwrap().region().region_epoch().conf_ver, 4);
    }
}

#[test]
fn nothing_else_changes_in_the_middle_of_a_change() {
    let (cluster, handle, term) = stuck_in_the_middle();
    let (sender, receiver) = mpsc::channel();
    let spec = SplitSpec { key: "m".into(), child_id: RegionId(2), child_peer_ids: vec![21, 22, 23, 25] };
    handle.propose_split(term, spec, Box::new(move |outcome| _ = sender.send(outcome)));
    assert_eq!(receiver.recv().unwrap(), ProposalOutcome::Dropped);
    let refused = ask(&handle, term, PeerChange::AddLearner(Peer::learner(99, 5)));
    assert!(matches!(refused, Err(ChangeRejected::NotNow(_))), "{refused:?}");
    let (sender, receiver) = mpsc::channel();
    handle.transfer_leader(term, PeerId(12), Box::new(move |ended| _ = sender.send(ended)));
    assert!(receiver.recv().unwrap().unwrap_err().contains("configuration change"));
    // The leader keeps trying. The change ends as soon as its messages are delivered again.
    cluster.net.heal();
    assert_replaced(&cluster, &[1, 2, 3, 4]);
    cluster.put(1, "after", "v");
    (1..=4).for_each(|host| cluster.await_value(host, "after", "v"));
}

#[test]
fn the_next_leader_ends_what_a_dead_one_has_begun() {
    let (mut cluster, ..) = stuck_in_the_middle();
    cluster.stop(1);
    cluster.net.heal();
    assert_replaced(&cluster, &[2, 3, 4]);
    cluster.put(1, "after", "v");
    cluster.start(1);
    assert_replaced(&cluster, &[1]);
    cluster.await_value(1, "after", "v");
}

#[test]
fn a_leader_on_its_way_out_hands_over_before_the_change_ends() {
    let (mut cluster, ..) = stuck_in_the_middle();
    cluster.stop(1);
    // Only the peer that is being demoted can be elected.
    cluster.net.filter(Box::new(|from, _, message| {
        let asks = is(message, MessageType::MsgRequestVote) || is(message, MessageType::MsgRequestPreVote);
        !asks || from == 3
    }));
    eventually("the outgoing voter leads", || {
        let events = cluster.nodes[&3].kv.regions.get(&1)?.events.lock().clone();
        events.iter().any(|event| matches!(event, Event::Leader(_))).then_some(())
    });
    cluster.net.heal();
    assert_replaced(&cluster, &[2, 3, 4]);
    eventually("a peer with a vote leads", || [2, 4].contains(&cluster.leader(1).0).then_some(()));
    cluster.put(1, "after", "v");
}

/// Only the outgoing voter has received the end of the change, and it leads after host 1 has died. As soon as that end is committed, it
/// leads without a vote.
fn led_without_a_vote(passes: impl Fn(u64, &Message) -> bool + Send + Sync + 'static) -> Cluster {
    let (mut cluster, handle, _) = stuck_in_the_middle();
    let last = handle.applied_index() + 1;
    cluster.net.filter(Box::new(move |_, to, message| to == 3 || !leaves_joint(message)));
    let heard = Arc::new(AtomicBool::new(false));
    let tell = Arc::clone(&heard);
    cluster.net.after(Box::new(move |from, _, message| {
        if from == 3 && is(message, MessageType::MsgAppendResponse) && message.index >= last {
            tell.store(true, Ordering::Release);
        }
    }));
    eventually("the outgoing voter has the end in its log", || heard.load(Ordering::Acquire).then_some(()));
    cluster.stop(1);
    cluster.net.filter(Box::new(move |from, to, message| {
        let asks = is(message, MessageType::MsgRequestVote) || is(message, MessageType::MsgRequestPreVote);
        (!asks || from == 3) && passes(to, message)
    }));
    // This may last for milliseconds only, because the leader hands over at once if it can.
    eventually("a leader becomes a learner", || {
        let led =
            cluster.nodes[&3].kv.regions.get(&1)?.events.lock().iter().any(|event| matches!(event, Event::Leader(_)));
        (led && cluster.handle(3, 1)?.peer() == Peer::learner(13, 3)).then_some(())
    });
    cluster
}

#[test]
fn a_leader_that_has_lost_its_vote_hands_over() {
    let cluster = led_without_a_vote(|_, _| true);
    cluster.net.heal();
    let new = eventually("a voter leads", || Some(cluster.leader(1).0).filter(|leader| *leader != 3));
    assert!([2, 4].contains(&new));
    cluster.put(1, "after", "v");
    cluster.await_value(3, "after", "v");
}

#[test]
fn a_handover_without_a_winner_leaves_nobody_bound_to_who_lost_its_vote() {
    let cluster = led_without_a_vote(|_, _| true);
    // Vote requests reach only this peer. So it hands over to a peer that cannot be elected.
    cluster.net.filter(Box::new(|_, to, message| {
        let asks = is(message, MessageType::MsgRequestVote) || is(message, MessageType::MsgRequestPreVote);
        !asks || to == 3
    }));
    let handle = cluster.handle(3, 1).unwrap();
    eventually("it stepped down", || (!handle.is_leader(handle.term()) && handle.leader().is_none()).then_some(()));
    cluster.net.heal();
    let (new, ..) = cluster.leader_among(1, &[2, 4]);
    assert!([2, 4].contains(&new));
    cluster.put(1, "after", "v");
    cluster.await_value(3, "after", "v");
}

#[test]
fn a_leader_that_loses_vote_and_role_says_so() {
    // No peer receives its handover, and it receives no answers. So it gives up, while the others are still bound to its host.
    let quiet = Arc::new(AtomicBool::new(false));
    let silenced = Arc::clone(&quiet);
    let cluster = led_without_a_vote(move |to, message| {
        !is(message, MessageType::MsgTimeoutNow) && (to != 3 || !silenced.load(Ordering::Acquire))
    });
    quiet.store(true, Ordering::Release);
    let (handle, term) = (cluster.handle(3, 1).unwrap(), cluster.handle(3, 1).unwrap().term());
    let outcome = propose(&handle, term, "lost", "v");
    eventually("it gives up", || (!handle.is_leader(term)).then_some(()));
    // It still receives nothing, but the others may campaign again.
    cluster.net.filter(Box::new(|_, to, message| to != 3 && !is(message, MessageType::MsgTimeoutNow)));
    let (new, ..) = cluster.leader_among(1, &[2, 4]);
    assert!([2, 4].contains(&new));
    cluster.net.heal();
    cluster.put(1, "after", "v");
    cluster.await_value(3, "after", "v");
    assert_ne!(outcome.recv().unwrap(), ProposalOutcome::Unknown);
}

#[test]
fn changes_that_would_do_harm_are_refused() {
    let mut cluster = Cluster::new(0);
    cluster.timing.peer_down = Duration::from_secs(1);
    (1..=5).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    cluster.put(1, "k", "v");
    let (handle, term) = cluster.lead(1);
    let add = |host| PeerChange::AddLearner(Peer::learner(20 + host, host));
    let invalid = |change: PeerChange| matches!(ask(&handle, term, change), Err(ChangeRejected::Invalid(_)));
    assert!(invalid(voters(&[], &[1])) && invalid(PeerChange::Remove(StoreId(1))) && invalid(add(2)));
    assert!(invalid(PeerChange::Remove(StoreId(2))), "a voter is demoted first");
    assert_eq!(ask(&handle, Term(term.0 - 1), add(4)), Err(ChangeRejected::NotLeader));
    let follower = cluster.handle(2, 1).unwrap();
    assert_eq!(ask(&follower, term, add(4)), Err(ChangeRejected::NotLeader));
    let (sender, receiver) = mpsc::channel();
    let mut old = handle.region().region_epoch();
    old.conf_ver -= 1;
    handle.propose_change(term, old, add(4), Box::new(move |ended| _ = sender.send(ended)));
    assert_eq!(receiver.recv().unwrap(), Err(ChangeRejected::Epoch));
    // A learner that has no data yet cannot become a voter.
    cluster.net.isolate(4);
    cluster.change(1, &add(4));
    let refused = ask(&handle, term, voters(&[4], &[]));
    assert!(matches!(refused, Err(ChangeRejected::NotNow(_))), "{refused:?}");
    cluster.net.heal();
    cluster.change(1, &voters(&[4], &[]));
    // Without 2 and 3 the voters would be 1 and 4, of which 4 is gone.
    cluster.change(1, &add(5));
    cluster.await_value(5, "k", "v");
    let (handle, term) = cluster.lead(1);
    cluster.stop(4);
    eventually("the lost voter is noticed", || handle.report().filter(|report| report.down_peers == [24]));
    let refused = ask(&handle, term, voters(&[], &[2, 3]));
    assert!(matches!(refused, Err(ChangeRejected::NotNow(_))), "{refused:?}");
    assert!(!handle.region().is_joint());
    cluster.put(1, "after", "v");
}

#[test]
fn a_learner_without_everything_is_reported_until_it_has() {
    let cluster = four();
    cluster.put(1, "k", "v");
    cluster.net.snapshots_to_fail.store(usize::MAX, Ordering::Release);
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    let report = || cluster.leader(1).1.report();
    eventually("it is catching up", || report().filter(|report| report.catching_up == [24]));
    cluster.net.snapshots_to_fail.store(0, Ordering::Release);
    eventually("it has caught up", || report().filter(|report| report.catching_up.is_empty()));
    cluster.await_value(4, "k", "v");
}

#[test]
fn a_region_with_a_learner_sleeps_and_wakes_for_changes() {
    let cluster = four();
    cluster.put(1, "k", "v");
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(24, 4)));
    cluster.await_value(4, "k", "v");
    let hibernating = || (1..=4).all(|host| cluster.handle(host, 1).is_some_and(|handle| handle.is_hibernating()));
    eventually("all peers sleep", || hibernating().then_some(()));
    cluster.change(1, &voters(&[4], &[if cluster.leader(1).0 == 3 { 2 } else { 3 }]));
    for host in 1..=4 {
        cluster.await_region(host, 1, "the change is over", |region| region.region_epoch().conf_ver == 4);
    }
    eventually("all peers sleep again", || hibernating().then_some(()));
    let counted = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&counted);
    cluster.net.after(Box::new(move |_, _, _| _ = seen.fetch_add(1, Ordering::AcqRel)));
    let outcome = {
        let (_, handle, term) = cluster.leader(1);
        propose(&handle, term, "after", "v")
    };
    assert_eq!(outcome.recv().unwrap(), ProposalOutcome::Applied);
    (1..=4).for_each(|host| cluster.await_value(host, "after", "v"));
    assert!(counted.load(Ordering::Acquire) > 0);
}

#[test]
fn a_change_that_a_full_log_has_refused_does_not_block_the_next_one() {
    let cluster = Cluster::new(3);
    cluster.create(&[region(1, "", "", &[1, 2])]);
    cluster.put(1, "k", "v");
    let (_, handle, term) = cluster.leader(1);
    let add = |term| ask(&handle, term, PeerChange::AddLearner(Peer::learner(93, 3)));
    cluster.net.delay(MessageType::MsgAppendResponse);
    let (mut filling, value) = (Vec::new(), "x".repeat((1 << 20) - "k=".len()));
    for _ in 0..UNCOMMITTED_BYTES_MAX >> 20 {
        filling.push(propose(&handle, term, "k", &value));
        // Waits for the worker, whose queue is shorter than the log.
        assert_eq!(add(Term(0)), Err(ChangeRejected::NotLeader));
    }
    assert_eq!(add(term), Err(ChangeRejected::NotNow("raft cannot accept a configuration change now".to_owned())));
    cluster.net.deliver_late();
    assert!(filling.iter().all(|outcome| outcome.recv() == Ok(ProposalOutcome::Applied)));
    eventually("the change is made in the same term, without another write", || add(term).ok());
}
