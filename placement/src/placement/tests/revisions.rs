//! The sequencer over real raft groups: clients request numbers without a pause, while leaders are killed, stopped, cut off and started
//! again. The tests of crashes and partitions run on real threads, so that requests race with the change of leaders.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use braid_proto::id::StoreId;
use braid_proto::pb::number_response::Refusal;
use braid_proto::pb::{NumberRequest, NumberResponse};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::*;

/// Pause between two attempts of a client.
const CLIENT_PAUSE: Duration = Duration::from_millis(1);

/// The sequencers of the running members, as clients reach them.
#[derive(Default)]
struct Sequencers(Mutex<BTreeMap<u64, Arc<dyn InProcessSequencer>>>);

/// What all clients together know.
#[derive(Default)]
struct Ledger {
    /// The newest number that a client has used.
    acknowledged: AtomicI64,
    /// Every number used, and the client that used it.
    used: Mutex<BTreeMap<i64, u64>>,
    over: AtomicBool,
}

impl Sequencers {
    fn set(&self, members: &BTreeMap<u64, PlacementDriver>) {
        let services = members.iter().map(|(id, member)| (*id, member.revision_service()));
        *self.0.lock() = services.collect();
    }

    /// Asks one member after the other, like a client that does not know the leader.
    async fn ask(&self, request: &NumberRequest) -> Option<NumberResponse> {
        let services: Vec<_> = self.0.lock().values().cloned().collect();
        for service in services {
            let answer = service.assign_revisions(request).await;
            assert!(!matches!(answer.refusal, Some(Refusal::Behind(_) | Refusal::Stale(_))), "{answer:?}");
            if answer.refusal.is_none() {
                return Some(answer);
            }
        }
        None
    }

    async fn ask_until_answered(&self, request: &NumberRequest) -> NumberResponse {
        let deadline = Instant::now() + LIMIT;
        loop {
            if let Some(answer) = self.ask(request).await {
                return answer;
            }
            assert!(Instant::now() < deadline, "not answered in {LIMIT:?}: {request:?}");
            // A client's pause between two attempts. There is no event to wait for when a new leader is elected.
            sleep(CLIENT_PAUSE).await;
        }
    }
}

impl Ledger {
    fn enter(&self, client: u64, numbers: RangeInclusive<i64>) {
        let mut used = self.used.lock();
        for number in numbers {
            let other = used.insert(number, client);
            assert_eq!(other, None, "R1: {number} assigned to {other:?} and {client}");
        }
    }
}

/// A client with one outstanding request, which it repeats until it is answered.
async fn client(id: u64, sequencers: &Sequencers, ledger: &Ledger) {
    let mut heard = (0, 0);
    for seq in 1.. {
        if ledger.over.load(Ordering::Acquire) {
            return;
        }
        let count = ((id * 7 + seq * 13) % 40) as u32;
        let before = ledger.acknowledged.load(Ordering::SeqCst);
        let request = NumberRequest {
            client_id: id,
            incarnation: 1,
            seq,
            count,
            heard_epoch: heard.0,
            heard_revision: heard.1,
            cluster_id: CLUSTER.0,
            above: 0,
            ..NumberRequest::default()
        };
        let answer = sequencers.ask_until_answered(&request).await;
        assert!(answer.base >= before, "R2, R5: {} after {before} was acknowledged", answer.base);
        assert!(answer.epoch >= heard.0 && answer.base >= heard.1, "{answer:?} after {heard:?}");
        let last = answer.base + i64::from(answer.count);
        ledger.enter(id, answer.base + 1..=last);
        ledger.acknowledged.fetch_max(last, Ordering::SeqCst);
        heard = (answer.epoch, last);
        if world::is_simulated() {
            sleep(CLIENT_PAUSE).await;
        }
    }
}

/// Clients that request numbers until the test ends.
struct Load {
    sequencers: Arc<Sequencers>,
    ledger: Arc<Ledger>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(group: &Group) -> Self {
        let (sequencers, ledger) = (Arc::new(Sequencers::default()), Arc::new(Ledger::default()));
        sequencers.set(&group.members);
        let clients = (1..=4).map(|id| {
            let (sequencers, ledger) = (Arc::clone(&sequencers), Arc::clone(&ledger));
            world::off_thread_in_steps(async move { client(id, &sequencers, &ledger).await })
        });
        let clients = clients.collect();
        Self { sequencers, ledger, clients }
    }

    /// Waits until `count` more numbers have been used.
    async fn progress(&self, count: usize) {
        let wanted = self.ledger.used.lock().len() + count;
        eventually("more numbers", async || (self.ledger.used.lock().len() >= wanted).then_some(())).await;
    }

    /// Ends the load. Returns how many numbers up to the last used one are missing.
    async fn end(self) -> i64 {
        self.ledger.over.store(true, Ordering::Release);
        for client in self.clients {
            assert!(client.await.is_ok(), "a client saw a broken promise");
        }
        let used = self.ledger.used.lock();
        let last = used.keys().next_back().copied().unwrap_or(1);
        last - 1 - used.len() as i64
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_stay_monotonic_across_leader_crashes() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let load = Load::start(&group);
    load.progress(2_000).await;
    for _ in 0..3 {
        let leader = group.leader().await.id();
        group.kill(leader).await;
        load.sequencers.set(&group.members);
        load.progress(2_000).await;
        group.open(leader).await;
        load.sequencers.set(&group.members);
        load.progress(2_000).await;
    }
    let missing = load.end().await;
    assert!(missing > 0, "three sequencers died without a handover");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_assigns_no_revisions_after_failover() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let load = Load::start(&group);
    load.progress(2_000).await;
    for _ in 0..2 {
        let old = group.leader().await.id();
        // It keeps running, and clients still ask it, sometimes first.
        group.net.isolate(old);
        let replaced = async || group.members.values().any(|member| member.id() != old && member.leads()).then_some(());
        eventually("another leader", replaced).await;
        load.progress(2_000).await;
        group.net.heal();
        load.progress(2_000).await;
    }
    load.end().await;
    group.stop_all().await;
}

/// No time passes between the cut and the requests, so no timer could tell the leader.
#[tokio::test(start_paused = true)]
async fn cut_off_sequencer_answers_only_what_a_member_has_vouched_for() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let (service, follower) = (leader.revision_service(), group.members[&(leader.id() % 3 + 1)].revision_service());
    let request =
        NumberRequest { client_id: 1, incarnation: 1, seq: 1, count: 1, cluster_id: CLUSTER.0, ..Default::default() };
    let (handle, term) = (leader.context.peer().expect("it leads"), leader.context.leader_term().expect("it leads"));
    let vouches = async || follower.support().filter(|support| handle.is_confirmed_by(term, support));
    let support = Some(eventually("the follower's support", vouches).await);

    group.net.isolate(leader.id());
    assert_eq!(service.assign_revisions(&NumberRequest { support, ..request }).await.refusal, None);
    let unvouched = NumberRequest { seq: 2, ..request };
    let (answer, (header, _)) = tokio::join!(service.assign_revisions(&unvouched), leader.context.confirmed_header());
    assert!(matches!(answer.refusal, Some(Refusal::NotLeader(_))) && answer.withheld, "{answer:?}");
    assert!(header.refused);
    group.net.heal();
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn draining_leader_names_its_successor_and_leaves_no_hole() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let load = Load::start(&group);
    load.progress(500).await;
    let old = group.leader().await;
    let successor = old.drain().await;
    let new = group.leader().await.id();
    assert_ne!(new, old.id());
    assert_eq!(successor, Some(old.context.addr_of(new)));
    load.progress(500).await;
    assert_eq!(load.end().await, 0);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn planned_stops_leave_no_hole() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let load = Load::start(&group);
    load.progress(2_000).await;
    for _ in 0..3 {
        let leader = group.leader().await.id();
        group.stop(leader).await;
        load.sequencers.set(&group.members);
        load.progress(2_000).await;
        group.open(leader).await;
        load.sequencers.set(&group.members);
        load.progress(1_000).await;
    }
    assert_eq!(load.end().await, 0);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leader_transfer_leaves_no_revision_hole() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let load = Load::start(&group);
    load.progress(2_000).await;
    let give_way = async |successor: Option<u64>| {
        let leader = group.leader().await;
        let (sequencer, handle) = (&leader.context.sequencer, leader.context.peer().expect("it leads"));
        let term = leader.context.leader_term().expect("it leads");
        let peer = successor.and_then(|successor| handle.region().peer_on(StoreId(successor)).map(|peer| peer.id));
        sequencer.transfer_leader(term, PeerId(peer.unwrap_or(999)), Duration::from_secs(1)).await.expect("no panic")
    };
    for _ in 0..3 {
        let leader = group.leader().await.id();
        let successor = leader % 3 + 1;
        eventually("another leader", async || give_way(Some(successor)).await.ok()).await;
        load.progress(1_000).await;
    }
    // To a peer that cannot lead: this member continues in the same term.
    assert!(give_way(None).await.is_err());
    load.progress(1_000).await;
    // To a member that does not receive the request: this member starts a new term.
    let deaf = group.leader().await.id() % 3 + 1;
    group.net.isolate(deaf);
    _ = give_way(Some(deaf)).await;
    load.progress(1_000).await;
    group.net.heal();
    assert_eq!(load.end().await, 0);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_single_member_goes_on_exactly_where_it_stopped_and_above_where_it_died() {
    let mut group = Group::start(1).await;
    let take = async |group: &Group, seq| {
        let request =
            NumberRequest { client_id: 1, incarnation: 1, seq, count: 3, cluster_id: CLUSTER.0, ..Default::default() };
        let service = group.leader().await.revision_service();
        let answer = eventually("an answer", async || {
            Some(service.assign_revisions(&request).await).filter(|a| a.refusal.is_none())
        })
        .await;
        (answer.epoch, answer.base)
    };
    assert_eq!(take(&group, 1).await, (1, 1));
    group.stop(1).await;
    group.open(1).await;
    assert_eq!(take(&group, 2).await, (2, 4));
    group.kill(1).await;
    group.open(1).await;
    let (epoch, base) = take(&group, 3).await;
    assert_eq!(epoch, 3);
    assert!((7..=2_000).contains(&base), "above all assigned numbers, by no more than a window: {base}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_without_a_majority_does_not_hang() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await.id();
    for other in (1..=3).filter(|other| *other != leader) {
        group.kill(other).await;
    }
    let stopped = tokio::time::timeout(Duration::from_secs(15), group.stop(leader)).await;
    assert!(stopped.is_ok(), "the last member stops");
}

/// It has waited for another handover, and this member leads again by now.
#[tokio::test(start_paused = true)]
async fn a_late_request_to_hand_over_does_not_interrupt_numbering() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let (own, sequencer) = (leader.id(), &leader.context.sequencer);
    let term = eventually("its quorum", async || leader.context.leader_term()).await;
    let region = leader.host.handle(REGION).expect("it leads").region();
    let successor =
        region.peers.iter().find(|peer| peer.store_id != own).map(|peer| PeerId(peer.id)).expect("two others");
    let before = sequencer.status().epoch;
    let given = sequencer.transfer_leader(Term(term.0 - 1), successor, LIMIT).await.expect("no panic");
    assert!(given.is_err());
    assert_eq!(sequencer.status().epoch, before, "the same sequencer serves");
    group.stop_all().await;
}
