//! Reads beside locks: which pass, which wait, and that nobody reads half of a transaction.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op, response_op};
use braid_proto::id::StoreId;
use braid_proto::key::user_key;
use braid_proto::pb::{FrontierRequest, ReadRequest, RegionRequest, region_request, region_response};
use braid_store_client::RequestContext;
use tokio::time::{Instant, timeout};

use super::atomicity_checker::{AtomicityChecker, Expect};
use super::cluster::{Cluster, ClusterHandle};
use super::coordinator::{Coordinator, DecisionResult, LIMIT, Part, TIME_TO_LIVE, absent, after, text, wiped};
use super::faults::Delivery;

/// Longer than a read takes that waits for nothing, and shorter than the life of any lock.
const SOON: Duration = Duration::from_millis(700);

async fn put(world: &ClusterHandle, key: &str) -> Result<i64, region_response::Result> {
    let put = PutRequest { key: text(key), value: text("beside"), ..Default::default() };
    match world.ask_once(&user_key(key.as_bytes()), region_request::Op::Put(put), LIMIT).await {
        region_response::Result::Put(put) => Ok(world.sequencer.uses(put.header.expect("a header").revision)),
        other => Err(other),
    }
}

/// M7: at or below a lock's floor, a read passes. Above it, the primary's answer lets the read pass, long before the lock is gone.
#[tokio::test(start_paused = true)]
async fn crashed_coordinator_locks_do_not_block_reads() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let mut coordinator = Coordinator::seed(&world, "read", 1, &[Part::of('a'), Part::of('n')]).await;
    coordinator.lock().await;
    coordinator.keep_holding();
    coordinator.lock_all().await;
    let witness = AtomicityChecker::watch(&coordinator);
    world.faults.questions(false);
    // The participant's store had heard of this revision before it took the lock.
    let floor = coordinator.seeded[1];
    let below = timeout(SOON, witness.sees_it_at(floor)).await;
    assert_eq!(below, Ok(false), "a read at the floor asks nobody");
    // It had not heard of this one.
    let above = put(&world, "u/read/elsewhere").await.expect("a put elsewhere");
    let waiting = timeout(SOON, witness.sees_it_at(above)).await;
    assert!(waiting.is_err(), "above the floor only the primary can tell");
    assert!(coordinator.hold().await);
    coordinator.fall_silent();
    world.faults.questions(true);
    let answered = timeout(TIME_TO_LIVE / 2, witness.sees_it_at(above)).await;
    assert_eq!(answered, Ok(false), "the primary says: later");
    assert!(coordinator.is_locked(1).await, "and the lock still stands");
    witness.judge(Expect::Over, DecisionResult::Nothing).await;
    cluster.forgets_all_locks(LIMIT).await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_asks_a_primary_that_does_not_answer_after_growing_pauses() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let mut coordinator = Coordinator::seed(&world, "pause", 1, &[Part::of('a'), Part::of('n')]).await;
    coordinator.lock().await;
    coordinator.keep_holding();
    coordinator.lock_all().await;
    let above = put(&world, "u/pause/elsewhere").await.expect("a put elsewhere");
    let range = Some(RangeRequest { key: text("n/"), range_end: text("n0"), ..RangeRequest::default() });
    let read = region_request::Op::Read(ReadRequest { range, read_at: above, ..Default::default() });
    let (anchor, begun) = (user_key(b"n/"), Instant::now());
    let refused = timeout(LIMIT, world.faults.refuse_questions(6));
    let (refused, read) = tokio::join!(biased; refused, world.ask(&anchor, read, LIMIT));
    assert!(refused.is_ok() && matches!(read, region_response::Result::Range(_)), "{refused:?}, {read:?}");
    // The pauses before seven questions, which begin at 10 ms.
    assert!(begun.elapsed() > Duration::from_secs(1), "{:?}", begun.elapsed());
}

/// A share that waits behind a write without a number is withdrawn with it if no sequencer answers. Readers that waited for the share must
/// not continue as if it were done: its revision was assigned long ago.
#[tokio::test(start_paused = true)]
async fn a_share_that_is_taken_back_is_not_read_around() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let mut coordinator = Coordinator::seed(&world, "back", 1, &[Part::of('a'), Part::of('n')]).await;
    let witness = AtomicityChecker::watch(&coordinator);
    coordinator.lock_all().await;
    world.faults.set_delivery(Delivery::Fails);
    let decided = coordinator.decide().await;
    let DecisionResult::Revision(revision) = decided else { panic!("{decided:?}") };
    world.sequencer.stop();
    // The region of the participant has a write that waits for its number ...
    let unnumbered = tokio::spawn({
        let world = Arc::clone(&world);
        async move { put(&world, "n/back/beside").await }
    });
    world.sequencer.asked_in_vain().await;
    // ... and then the share arrives.
    let arrived = world.faults.arrived();
    world.faults.set_delivery(Delivery::Works);
    timeout(LIMIT, world.faults.arrived_since(arrived)).await.expect("the share is delivered");
    assert!(witness.sees_it_at(revision).await, "what has happened at {revision} is there");
    let refused = unnumbered.await.expect("the put ends");
    assert!(matches!(refused, Err(region_response::Result::Refusal(_))), "{refused:?}");
    world.sequencer.restart();
    witness.judge(Expect::Done, decided).await;
    cluster.forgets_all_locks(LIMIT).await;
}

/// How many keys a serializable read finds at each replica, for a client that knows of revision `floor`.
async fn counts_at_replicas(world: &ClusterHandle, key: &str, range_end: &str, floor: i64) -> Vec<i64> {
    let (route, _) = world.leader(&user_key(key.as_bytes())).await;
    let range = RangeRequest { key: text(key), range_end: text(range_end), serializable: true, ..Default::default() };
    let read = region_request::Op::Read(ReadRequest { range: Some(range), floor, ..Default::default() });
    let count = async |store| match world
        .client
        .call_replica(&route, StoreId(store), &read, RequestContext::internal(LIMIT))
        .await
    {
        Ok(region_response::Result::Range(answer)) => answer.count,
        other => panic!("store {store}: {other:?}"),
    };
    futures::future::join_all((1..=3).map(count)).await
}

/// Q4: a share that does not arrive holds back the frontier of its whole region, as a large delete does.
#[tokio::test(start_paused = true)]
async fn waiting_leader_is_not_treated_as_unresponsive() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let mut coordinator = Coordinator::seed(&world, "held", 1, &[Part::of('a'), Part::of('n')]).await;
    coordinator.lock_all().await;
    world.faults.set_delivery(Delivery::Fails);
    assert!(matches!(coordinator.decide().await, DecisionResult::Revision(_)));
    let floor = put(&world, "n/other/1").await.expect("a put beside the lock");
    assert_eq!(counts_at_replicas(&world, "n/other/", "n/other0", floor).await, [1; 3]);
    assert_eq!(counts_at_replicas(&world, "n/other/1", "", floor).await, [1; 3]);

    // Only keys that wait for a lost region are returned as they were.
    world.faults.questions(false);
    assert_eq!(counts_at_replicas(&world, &absent('n', "held"), "", floor).await, [0; 3]);
    assert_eq!(counts_at_replicas(&world, "n/other/", "n/other0", floor).await, [1; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_only_reads_passes_a_large_delete_and_sees_its_past() {
    const KEYS: i64 = 4_000;
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    // Repeated if the delete is faster than the read.
    for number in 1..=5 {
        let name = format!("pass{number}");
        let parts = [Part { letter: 'a', wipes: KEYS as usize }];
        let mut coordinator = Coordinator::seed(&world, &name, number, &parts).await;
        coordinator.lock_all().await;
        let deleted = coordinator.decide_wipes().await;
        let (prefix, anchor) = (wiped('a', &name), coordinator.anchor(0));
        let all = RangeRequest { key: text(&prefix), range_end: text(&after(&prefix)), limit: 1, ..Default::default() };
        let at = |revision| RequestOp {
            request: Some(request_op::Request::RequestRange(RangeRequest { revision, ..all.clone() })),
        };
        let txn = TxnRequest { success: [0, deleted, deleted - 1].map(at).into(), ..Default::default() };
        put(&world, "u/pass").await.expect("a later revision");
        let answer = world.ask(&anchor, region_request::Op::Txn(txn), LIMIT).await;
        let how_far = region_request::Op::Frontier(FrontierRequest { leader: true, ..Default::default() });
        let how_far = world.ask(&anchor, how_far, LIMIT).await;
        let region_response::Result::Txn(answer) = answer else { panic!("{answer:?}") };
        let found = answer.responses.into_iter().map(|done| match done.response {
            Some(response_op::Response::ResponseRange(range)) => (range.kvs.len(), range.count),
            other => panic!("{other:?}"),
        });
        assert_eq!(found.collect::<Vec<_>>(), [(0, 0), (0, 0), (1, KEYS)]);
        if matches!(how_far, region_response::Result::Frontier(frontier) if frontier.revision < deleted) {
            return;
        }
    }
    panic!("the transaction was never answered before the end of the delete");
}

#[tokio::test(start_paused = true)]
async fn a_store_reads_its_regions_together_and_leaves_the_others_to_the_caller() {
    let cluster = Cluster::start().await;
    cluster.arrange().await;
    cluster.lead('n', 1).await;
    let world = Arc::clone(&cluster.world);
    let read = async |keys: &[&str], read_at| {
        let mut together = Vec::new();
        for key in keys {
            let (route, _) = world.leader(&user_key(key.as_bytes())).await;
            let get = RangeRequest { key: text(key), revision: read_at, ..Default::default() };
            let success = vec![RequestOp { request: Some(request_op::Request::RequestRange(get)) }];
            let op = Some(region_request::Op::Txn(TxnRequest { success, ..Default::default() }));
            together.push(RegionRequest {
                region_id: route.region.0,
                epoch: Some(route.epoch),
                op,
                ..Default::default()
            });
        }
        let op = region_request::Op::Read(ReadRequest { read_at, together, ..Default::default() });
        let answer = world.send_to(1, &user_key(keys[0].as_bytes()), op, LIMIT).await;
        let region_response::Result::Together(answer) = answer else { return Vec::new() };
        let counts = answer.responses.into_iter().map(|part| {
            let Some(region_response::Result::Txn(txn)) = part.result else { return None };
            let Some(response_op::Response::ResponseRange(found)) = &txn.responses[0].response else {
                panic!("{txn:?}")
            };
            Some(found.count)
        });
        counts.collect()
    };
    let first = put(&world, "a").await.expect("put");
    put(&world, "n").await.expect("put");
    assert_eq!(read(&["a", "n", "u"], first).await, [Some(1), Some(0), None]);
    assert!(read(&["u", "a"], first).await.is_empty(), "the caller learns who leads the first");

    let mut coordinator = Coordinator::seed(&world, "slow", 1, &[Part::of('a'), Part::of('n')]).await;
    coordinator.lock_all().await;
    world.faults.questions(false);
    let above = put(&world, "u").await.expect("put");
    assert_eq!(read(&["a", &absent('n', "slow")], above).await, [Some(1), None]);
}
