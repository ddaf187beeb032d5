use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

use braid_proto::pb::{EpochMismatch, FrontierResponse, RegionEpoch};
use braid_proto::service::BoxFuture;
use futures::future::join_all;

use super::*;
use crate::deadline::Timeouts;

/// A replica of a region without a leader. It still takes `believes` for the leader.
struct Leaderless {
    believes: Option<Peer>,
    asked: Arc<AtomicU32>,
}

impl RegionService for Leaderless {
    fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
        let asked = self.asked.fetch_add(1, Ordering::Relaxed);
        assert!(asked < 100_000, "requests wake each other without end");
        let result = refusal_for(refusal::Reason::NotLeader(NotLeader { leader: self.believes }));
        Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
    }
}

/// Makes a region of three [`Leaderless`] replicas known. Returns how often they have been asked.
fn add_leaderless(regions: &RegionClient) -> Arc<AtomicU32> {
    let asked = Arc::<AtomicU32>::default();
    for (store, believes) in [(1, Some(Peer::voter(2, 2))), (2, None), (3, None)] {
        let replica = Leaderless { believes, asked: Arc::clone(&asked) };
        regions.add_local(StoreId(store), Arc::new(replica));
    }
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    let peers = (1..=3).map(|store| Peer::voter(store, store)).collect();
    regions.router.learn(vec![Region { id: 7, epoch, peers, ..Region::default() }]);
    asked
}

#[tokio::test(start_paused = true)]
async fn a_process_that_is_cut_off_looks_for_leaders_only_for_a_moment() {
    // Placement accepts connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let placement = silent.local_addr().expect("it has one").to_string();
    let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec![placement])));
    let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
    let region_call = async |call: RequestContext| {
        let begun = Instant::now();
        match regions.call(RegionCall { anchor: b"k", within: |_: &_| true, op: &op }, call).await {
            Err(CallError::Failed(status)) => (status.message().to_owned(), begun.elapsed()),
            other => panic!("{other:?}"),
        }
    };
    let long = Duration::from_secs(7);
    let (why, took) = region_call(RequestContext::confirmed(Timeouts::within(long).when_partitioned())).await;
    assert!(why == error::NO_LEADER.message && took < long / 4, "without a route: {why} after {took:?}");
    add_leaderless(&regions);
    let (why, took) = region_call(RequestContext::confirmed(Timeouts::within(long).when_partitioned())).await;
    assert!(why == error::NO_LEADER.message && took < long / 4, "with a route: {why} after {took:?}");
    let (why, took) = region_call(RequestContext::internal(long)).await;
    assert!(why == error::TIMEOUT.message && took > long / 2, "{why} after {took:?}");
}

/// A replica that is elected after it was asked for the first time.
#[derive(Default)]
struct Elected(AtomicU32);

impl RegionService for Elected {
    fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
        let result = match self.0.fetch_add(1, Ordering::Relaxed) {
            0 => refusal_for(refusal::Reason::NotLeader(NotLeader { leader: None })),
            _ => region_response::Result::Frontier(FrontierResponse::default()),
        };
        Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_step_of_a_request_that_was_cut_off_looks_for_its_leader_as_well() {
    let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
    regions.add_local(StoreId(1), Arc::new(Elected::default()));
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    regions.router.learn(vec![Region { id: 7, epoch, peers: vec![Peer::voter(1, 1)], ..Region::default() }]);
    let call = RequestContext::confirmed(Timeouts::within(Duration::from_secs(7)).when_partitioned());
    // The steps before have taken this long.
    tokio::time::advance(Duration::from_secs(2)).await;
    let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
    let answer = regions.call(RegionCall { anchor: b"k", within: |_: &_| true, op: &op }, call).await;
    assert!(matches!(answer, Ok(region_response::Result::Frontier(_))), "{answer:?}");
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_a_leader_look_for_it_together() {
    let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
    let asked = add_leaderless(&regions);
    let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
    // One after the other, so that some ask while others wait.
    let region_call = async |number| {
        tokio::time::sleep(Duration::from_millis(number)).await;
        let region_call = RegionCall { anchor: b"k", within: |_: &_| true, op: &op };
        regions.call(region_call, RequestContext::internal(Duration::from_secs(2))).await
    };
    let answers = join_all((0..300).map(|number| region_call(number % 50))).await;
    assert!(answers.iter().all(Result::is_err), "nobody leads");
    // Alone, each of them would ask some ten times.
    assert!(asked.load(Ordering::Relaxed) < 150, "{asked:?}");
}

/// A region of three [`Leaderless`] replicas, of which store 1 is believed to lead.
fn led_by_first_store() -> (Arc<RegionClient>, Arc<Route>) {
    let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
    add_leaderless(&regions);
    let route = regions.router.find_cached(b"k").expect("just learned");
    route.set_leader(StoreId(1));
    (regions, route)
}

#[tokio::test(start_paused = true)]
async fn a_hint_is_followed_at_once_to_a_store_that_has_just_refused() {
    let (regions, _) = led_by_first_store();
    regions.add_local(StoreId(2), Arc::new(Elected::default()));
    let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
    let region_call = RegionCall { anchor: b"k", within: |_: &_| true, op: &op };
    let answer = regions.call(region_call, RequestContext::internal(Duration::from_secs(7))).now_or_never();
    assert!(matches!(answer, Some(Ok(region_response::Result::Frontier(_)))), "{answer:?}");
}

#[tokio::test(start_paused = true)]
async fn watches_follow_a_new_hint_at_once_but_pause_between_replicas_that_name_each_other() {
    let (regions, route) = led_by_first_store();
    route.forget_leader(StoreId(1));
    let heed = |store, leader| {
        let reason = Some(refusal::Reason::NotLeader(NotLeader { leader: Some(Peer::voter(leader, leader)) }));
        regions.on_region_error(
            b"k",
            StoreId(store),
            Some(Refusal { reason }),
            8,
            RequestContext::internal(retry::pause(8) / 4),
        )
    };
    assert!(heed(2, 3).now_or_never().is_some());
    assert!(heed(3, 2).now_or_never().is_none());
    assert!(tokio::time::timeout(retry::pause(8) / 2, heed(2, 3)).await.is_ok(), "the deadline ends the pause");
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_learns_of_a_split_after_a_request_keeps_the_leader() {
    let (regions, route) = led_by_first_store();
    let current = vec![Region { id: 7, epoch: Some(route.epoch), peers: route.peers.clone(), ..Region::default() }];
    let reason = Some(refusal::Reason::EpochMismatch(EpochMismatch { current }));
    regions
        .on_region_error(
            b"k",
            StoreId(1),
            Some(Refusal { reason }),
            0,
            RequestContext::internal(Duration::from_secs(1)),
        )
        .await;
    assert_eq!(route.leader(), Some(StoreId(1)));
}

#[tokio::test(start_paused = true)]
async fn an_answer_of_the_leader_ends_the_wait_for_placement() {
    let (regions, route) = led_by_first_store();
    let refusal = Refusal { reason: Some(refusal::Reason::RegionNotFound(RegionNotFound {})) };
    let mut wait = pin!(regions.on_region_error(
        b"k",
        StoreId(1),
        Some(refusal),
        3,
        RequestContext::internal(Duration::from_secs(1))
    ));
    assert!(wait.as_mut().now_or_never().is_none());
    route.on_leader_response(StoreId(2));
    assert!(wait.now_or_never().is_some());
}

fn peer(store_id: u64, learner: bool) -> Peer {
    Peer { learner, ..Peer::voter(store_id, store_id) }
}

#[test]
fn replicas_take_turns_and_learners_only_answer_stale_reads() {
    let peers = [peer(1, false), peer(2, true), peer(3, false)];
    let next = |turns, learners| {
        next_peer(&peers, &CallAttempts { replica_switches: turns, ..Default::default() }, learners).0
    };
    let turns = |learners| (0..5).map(|turn| next(turn, learners)).collect::<Vec<_>>();
    assert_eq!(turns(false), [1, 3, 1, 3, 1]);
    assert_eq!(turns(true), [1, 2, 3, 1, 2]);
    assert_eq!(next_peer(&[], &CallAttempts::default(), true), StoreId::INVALID);
}

#[test]
fn a_shunned_store_comes_back_after_a_round() {
    let peers = [peer(1, false), peer(2, false), peer(3, false)];
    let mut attempts = CallAttempts { skipped_store: Some(StoreId(2)), ..Default::default() };
    let mut asked = Vec::new();
    for _ in 0..6 {
        attempts.next_replica(&peers);
        asked.push(next_peer(&peers, &attempts, false).0);
    }
    assert!(!asked[..2].contains(&2), "{asked:?}");
    assert!(asked[2..].contains(&2), "{asked:?}");
    let alone = CallAttempts { skipped_store: Some(StoreId(1)), ..Default::default() };
    assert_eq!(next_peer(&peers[..1], &alone, false), StoreId(1));
}
