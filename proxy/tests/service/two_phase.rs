//! Tests writes over several regions: the proxy's requests to each, and how it handles the responses.

use std::time::Duration;

use braid_common::budget::is_rejection;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op, response_op,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{Busy, LockResponse, RefusalCause, Unknown, region_response};
use tokio::sync::oneshot;
use tonic::Code;

use crate::client::{fails, fails_as, keys, mod_is, put_op, range, range_op, revision};
use crate::cluster::Cluster;
use crate::world::{StoreBehaviour, World};

fn conflict() -> StoreBehaviour {
    StoreBehaviour::Answer(region_response::Result::Lock(LockResponse { conflict: true, ..LockResponse::default() }))
}

#[tokio::test]
async fn a_transaction_locks_the_lowest_key_first_and_decides_there() {
    let cluster = Cluster::local(&["h", "p"]).await;
    let mut client = cluster.client().await;
    let spread = TxnRequest {
        success: vec![put_op("x", "1"), put_op("a", "1"), range_op(range("a", "z"))],
        ..Default::default()
    };
    let answer = client.txn(spread).await.expect("served");
    assert_eq!((answer.succeeded, revision(&answer.header)), (true, 2));
    let calls = cluster.world.take_calls();
    assert_eq!(calls[..3], ["s1 r1 lock", "s3 r3 lock", "s1 r1 decide"]);
    assert_eq!(calls[3..], ["s1 r1 read", "s2 r2 read", "s3 r3 read"], "ranges need no locks");
    let Some(response_op::Response::ResponseRange(seen)) = &answer.responses[2].response else { panic!() };
    assert_eq!((keys(seen).as_str(), revision(&seen.header)), ("a x", 2), "it sees what it has written");
    assert_eq!(seen.kvs[0].create_revision, 2);
}

#[tokio::test]
async fn a_transaction_counts_as_in_progress_until_it_ends_even_without_its_client() {
    let cluster = Cluster::local(&["m"]).await;
    let mut client = cluster.client().await;
    let (release, held) = oneshot::channel();
    cluster.world.script(1, StoreBehaviour::Hold(held));
    let before = cluster.world.reached_so_far();
    let given_up = {
        let mut client = client.clone();
        let spread = TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1")], ..Default::default() };
        tokio::spawn(async move { client.txn(spread).await })
    };
    cluster.world.reached(before, 1).await;
    assert_eq!(cluster.proxy.in_flight(), 2, "the request and the transaction");
    given_up.abort();
    while cluster.proxy.in_flight() > 1 {
        tokio::task::yield_now().await;
    }
    release.send(()).expect("it goes on");
    while cluster.proxy.in_flight() > 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(client.get("a").await.expect("served").count, 1);
}

#[tokio::test]
async fn a_large_transaction_takes_its_room_until_it_ends_even_without_its_client() {
    let cluster = Cluster::local(&["m"]).await;
    // It takes 800 KB.
    let _others = cluster.leave_memory(3 << 19);
    let mut client = cluster.client().await;
    let large = "x".repeat(200_000);
    let spread = || TxnRequest { success: vec![put_op("a", &large), put_op("x", "1")], ..Default::default() };
    let (release, held) = oneshot::channel();
    cluster.world.script(1, StoreBehaviour::Hold(held));
    let before = cluster.world.reached_so_far();
    let given_up = {
        let (mut client, spread) = (client.clone(), spread());
        tokio::spawn(async move { client.txn(spread).await })
    };
    cluster.world.reached(before, 1).await;
    given_up.abort();
    while cluster.proxy.in_flight() > 1 {
        tokio::task::yield_now().await;
    }
    let mut hurried = client.clone();
    hurried.timeout = std::time::Duration::from_secs(2);
    assert!(is_rejection(&hurried.txn(spread()).await.expect_err("no room")));
    release.send(()).expect("it goes on");
    while cluster.proxy.in_flight() > 0 {
        tokio::task::yield_now().await;
    }
    client.txn(spread()).await.expect("there is room again");
}

/// The keys that travel for a transaction of `ops` over three regions with `under` keys, and what its last range answers.
async fn sent(ops: Vec<RequestOp>, under: usize) -> (usize, RangeResponse) {
    let cluster = Cluster::local(&["k1", "k2"]).await;
    let mut client = cluster.client().await;
    for n in 0..under {
        cluster.world.put(&format!("k{}{n:04}", n % 3), "v");
    }
    cluster.world.take_sent();
    let answer = client.txn(TxnRequest { success: ops, ..Default::default() }).await.expect("served");
    let seen = answer.responses.into_iter().filter_map(|done| match done.response {
        Some(response_op::Response::ResponseRange(seen)) => Some(seen),
        _ => None,
    });
    (cluster.world.take_sent(), seen.last().expect("one of them is a range"))
}

#[tokio::test]
async fn limited_txn_range_cost_is_independent_of_range_size() {
    let ten = range_op(RangeRequest { limit: 10, ..range("k", "l") });
    let count = range_op(RangeRequest { count_only: true, ..range("k", "l") });
    // What is done, how many keys there are more by the last range, and how many may travel.
    let cases = [
        (vec![put_op("k15", "1"), ten.clone()], 1, 10),
        (vec![put_op("k05", "1"), put_op("k25", "1"), ten], 2, 12),
        (vec![put_op("k05", "1"), put_op("k25", "1"), count.clone()], 2, 0),
        (vec![count, put_op("k06", "1")], 0, 0),
    ];
    for (ops, made, most) in cases {
        let ((few, _), (many, seen)) = (sent(ops.clone(), 300).await, sent(ops.clone(), 3_000).await);
        assert!(few == many && many <= most, "{few} keys of 300, {many} of 3000: {ops:?}");
        assert_eq!(seen.count as usize, 3_000 + made);
        assert_eq!((seen.kvs.len(), seen.more), if most == 0 { (0, false) } else { (10, true) });
    }
}

#[tokio::test]
async fn txn_ranges_see_only_earlier_writes() {
    let cluster = Cluster::local(&["h", "p"]).await;
    let mut client = cluster.client().await;
    for key in ["b", "i", "x"] {
        cluster.world.put(key, "old");
    }
    let all = || range_op(range("a", "z"));
    // All but the first one, whose keys are in one region, need locks.
    for ops in [
        vec![all(), put_op("i", "1")],
        vec![all(), put_op("c", "1"), all(), put_op("j", "1"), all()],
        vec![put_op("c", "2"), all()],
    ] {
        let before = cluster.world.bound().0;
        let answer = client.txn(TxnRequest { success: ops.clone(), ..Default::default() }).await.expect("served");
        let mut expected = cluster.world.oracle(&RangeRequest { revision: before, ..range("a", "z") }).kvs;
        let (mut wrote, own) = (false, before + 1);
        for (op, done) in ops.iter().zip(&answer.responses) {
            match (&op.request, &done.response) {
                (Some(request_op::Request::RequestPut(put)), _) => {
                    wrote = true;
                    let old = expected.iter().find(|kv| kv.key == put.key);
                    let (create_revision, version) = old.map_or((own, 1), |old| (old.create_revision, old.version + 1));
                    let (key, value) = (put.key.clone(), put.value.clone());
                    expected.retain(|kv| kv.key != key);
                    expected.push(KeyValue { key, create_revision, mod_revision: own, version, value, lease: 0 });
                    expected.sort_by(|a, b| a.key.cmp(&b.key));
                }
                (_, Some(response_op::Response::ResponseRange(seen))) => {
                    assert_eq!(seen.kvs, expected, "{ops:?}");
                    assert_eq!(revision(&seen.header), if wrote { own } else { before });
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn a_range_that_ends_before_it_begins_is_empty_beside_writes_too() {
    let ops = vec![put_op("k05", "1"), put_op("k25", "1"), range_op(range("l", "k"))];
    let (sent, seen) = sent(ops, 30).await;
    assert_eq!((sent, seen.count, seen.kvs.len()), (0, 0, 0));
}

#[tokio::test]
async fn txn_without_changes_takes_no_lock() {
    let cluster = Cluster::local(&["h", "p"]).await;
    let mut client = cluster.client().await;
    cluster.world.put("a", "v");
    let guarded = TxnRequest {
        compare: vec![mod_is("a", 77), mod_is("x", 0)],
        success: vec![put_op("x", "1")],
        failure: vec![range_op(range("a", ""))],
    };
    let answer = client.txn(guarded).await.expect("served");
    assert_eq!((answer.succeeded, revision(&answer.header)), (false, 2));
    assert_eq!(client.delete("b", "\0").await.expect("served").deleted, 0);
    assert!(cluster.world.take_calls().iter().all(|call| !call.contains("lock")));
    assert_eq!(cluster.world.bound().0, 2, "nothing happened");
}

#[tokio::test]
async fn a_conflict_gives_up_the_locks_behind_it_and_waits_in_key_order() {
    let cluster = Cluster::local(&["h", "p"]).await;
    let mut client = cluster.client().await;
    cluster.world.script(2, conflict());
    let spread = TxnRequest { success: ["a", "i", "x"].map(|key| put_op(key, "1")).to_vec(), ..Default::default() };
    client.txn(spread).await.expect("served");
    let calls = cluster.world.take_calls();
    assert_eq!(calls[..3], ["s1 r1 lock", "s2 r2 lock", "s3 r3 lock"]);
    assert_eq!(calls[3..], ["s3 r3 release", "s2 r2 lock", "s3 r3 lock", "s1 r1 decide"]);
}

#[tokio::test]
async fn a_transaction_that_was_given_up_meanwhile_begins_again() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    cluster.world.script(
        1,
        StoreBehaviour::DoAndRefuse(Reason::Busy(Busy {
            what: "full".to_owned(),
            retry_after_ms: 1,
            ..Default::default()
        })),
    );
    let spread = || TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1")], ..Default::default() };
    // The rejected lock was taken all the same, and its copy finds it in the way: the attempt is given up and made again.
    let answer = client.txn(spread()).await.expect("served");
    assert_eq!(revision(&answer.header), 2);
    cluster.world.take_calls();

    cluster.world.script_after(1, 1, StoreBehaviour::Over);
    let answer = client.txn(spread()).await.expect("served");
    assert_eq!(revision(&answer.header), 3);
    let decides = cluster.world.take_calls().iter().filter(|call| call.ends_with("decide")).count();
    assert_eq!(decides, 2);
}

/// The coordinator was frozen until the primary had aborted the transaction. What it saw under the locks is not true any more. This is its
/// first transaction, so it cannot know yet how much time has passed.
#[tokio::test]
async fn reads_under_lost_locks_are_not_returned() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    for key in ["a", "x"] {
        cluster.world.put(key, "v");
    }
    cluster.world.forget_next_locks(2);
    let success = vec![delete_op("a", "", false), delete_op("x", "", false)];
    let answer = client.txn(TxnRequest { success, ..Default::default() }).await.expect("served");
    let deleted = answer.responses.iter().map(|done| match &done.response {
        Some(response_op::Response::ResponseDeleteRange(gone)) => gone.deleted,
        other => panic!("{other:?}"),
    });
    assert_eq!((deleted.collect::<Vec<_>>(), revision(&answer.header)), (vec![1, 1], 4));
}

/// Nothing is decided yet, so the client need not be told that the transaction may have happened.
#[tokio::test]
async fn a_transaction_begins_again_if_nobody_knows_whether_it_has_a_lock() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    for (why, happened) in [(Unknown::default(), 2), (Unknown::connection_lost(), 3)] {
        cluster.world.script(1, StoreBehaviour::DoAndRefuse(Reason::Unknown(why)));
        let spread = TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1")], ..Default::default() };
        let answer = client.txn(spread).await.expect("served");
        assert_eq!(revision(&answer.header), happened);
    }
    assert_eq!(cluster.world.bound().0, 3, "each has happened once");
}

#[tokio::test]
async fn a_transaction_begins_again_after_refusals_whose_causes_have_no_text() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    let busy = |cause| Reason::Busy(Busy { cause, ..Busy::default() });
    for (cause, happened) in [(RefusalCause::LargeDelete, 2), (RefusalCause::MemoryInUse, 3)] {
        cluster.world.script(1, StoreBehaviour::Refuse(busy(cause.into())));
        let spread = TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1")], ..Default::default() };
        let answer = client.txn(spread).await.expect("served");
        assert_eq!(revision(&answer.header), happened);
    }
    assert_eq!(cluster.world.bound().0, 3, "each has happened once");
}

/// Connections that are full of requests that wait for its locks still take such a read.
#[tokio::test]
async fn a_read_before_the_decision_says_that_there_are_locks() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    let past = range_op(RangeRequest { revision: 1, ..range("b", "") });
    let spread = TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1"), past], ..Default::default() };
    client.txn(spread).await.expect("served");
    assert_eq!(cluster.world.take_calls(), ["s1 r1 lock", "s2 r2 lock", "s1 r1 read under locks", "s1 r1 decide"]);
}

/// It takes longer for each request than a transaction with locks waits for a silent region.
#[tokio::test]
async fn a_transaction_succeeds_on_a_very_slow_store() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    for _ in 0..100 {
        cluster.world.script(2, StoreBehaviour::Slow(Duration::from_millis(800)));
    }
    let spread = TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1")], ..Default::default() };
    assert_eq!(revision(&client.txn(spread).await.expect("served").header), 2);
}

#[tokio::test]
async fn an_unknown_decision_is_told_and_never_made_again() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    cluster.world.script_after(
        1,
        1,
        StoreBehaviour::DoAndRefuse(Reason::Unknown(Unknown { why: "gone".to_owned(), ..Default::default() })),
    );
    let spread = TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1")], ..Default::default() };
    fails_as(client.txn(spread).await, error::TIMEOUT_LEADER_FAIL);
    // The primary's lock is released in the background. The other one must stay for its share.
    let calls: Vec<_> = cluster.world.take_calls().into_iter().filter(|call| call != "s1 r1 release").collect();
    assert_eq!(calls, ["s1 r1 lock", "s2 r2 lock", "s1 r1 decide"]);
    assert_eq!(cluster.world.bound().0, 2, "it has happened once");
}

#[tokio::test]
async fn large_delete_range_counts_keys_without_listing() {
    // A slow transaction would also send signs of life.
    let cluster = Cluster::local(&["k2", "k4"]).await;
    let mut client = cluster.client().await;
    for n in 0..5_000 {
        cluster.world.put(&format!("k{n:04}"), "v");
    }
    let before = cluster.world.bound().0;
    let answer = client.delete("k", "l").await.expect("served");
    assert_eq!((answer.deleted, revision(&answer.header)), (5_000, before + 1));
    let calls = cluster.world.take_calls();
    let locked = calls.iter().skip_while(|call| !call.ends_with("lock"));
    let locks: Vec<_> = locked.filter(|call| !call.ends_with("under locks")).collect();
    assert_eq!(locks, ["s1 r1 lock", "s2 r2 lock", "s3 r3 lock", "s1 r1 decide"]);
    assert_eq!(answer.prev_kvs.len(), 5_000, "what was there is read under the locks");
    assert_eq!(client.range(range("k", "l")).await.expect("served").count, 0);
}

#[tokio::test]
async fn a_delete_of_few_but_very_long_keys_is_not_too_large() {
    let cluster = Cluster::local(&["k2"]).await;
    let mut client = cluster.client().await;
    let long = "k".repeat(1 << 20);
    for n in 0..40 {
        cluster.world.put(&format!("k{n:02}{long}"), "v");
    }
    assert_eq!(client.delete("k", "l").await.expect("served").deleted, 40);
    assert_eq!(client.range(range("k", "l")).await.expect("served").count, 0);
}

fn delete_op(key: &str, range_end: &str, prev_kv: bool) -> RequestOp {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let delete = DeleteRangeRequest { key, range_end, prev_kv };
    RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }
}

#[tokio::test]
async fn a_transaction_may_show_more_than_it_may_write() {
    let cluster = Cluster::local(&["k", "x"]).await;
    let mut client = cluster.client().await;
    let value = "v".repeat(8 << 10);
    for n in 0..5_000 {
        cluster.world.put(&format!("k{n:04}"), &value);
    }
    let success = vec![delete_op("k", "l", true), put_op("a", "1")];
    let answer = client.txn(TxnRequest { success, ..Default::default() }).await.expect("served");
    let Some(response_op::Response::ResponseDeleteRange(gone)) = &answer.responses[0].response else { panic!() };
    assert_eq!((gone.deleted, gone.prev_kvs.len()), (5_000, 5_000));
    assert!(gone.prev_kvs.iter().all(|kv| kv.value == value.as_bytes()));
}

#[tokio::test]
async fn a_transaction_deletes_a_large_range_without_listing_it_unless_a_leader_is_old() {
    // The proxy gives its guess only 50 ms, and each read here walks all keys.
    let cluster = Cluster::local(&["k", "x"]).await;
    let mut client = cluster.client().await;
    for n in 0..70_000 {
        cluster.world.put(&format!("k{n:05}"), "v");
    }
    let delete_if = |revision, other| TxnRequest {
        compare: vec![mod_is("a", revision)],
        success: vec![delete_op("k", "l", false)],
        failure: vec![other],
    };
    let answer = client.txn(delete_if(77, put_op("k00007", "2"))).await.expect("it only puts");
    assert!(!answer.succeeded);
    assert_eq!(client.get("k00007").await.expect("served").kvs[0].version, 2);

    cluster.world.take_sent();
    let answer = client.txn(delete_if(77, range_op(range("k00007", "")))).await.expect("it only reads");
    let Some(response_op::Response::ResponseRange(seen)) = &answer.responses[0].response else { panic!() };
    assert_eq!((answer.succeeded, keys(seen).as_str()), (false, "k00007"));
    let sent = cluster.world.take_sent();
    assert!(sent < 5_000, "{sent} keys were read");

    cluster.world.take_sent();
    assert!(client.txn(delete_if(0, put_op("a", "2"))).await.expect("served").succeeded);
    assert_eq!((cluster.world.take_sent(), client.range(range("k", "l")).await.expect("served").count), (0, 0));
}

#[tokio::test]
async fn only_max_txn_ops_limits_the_number_of_puts() {
    const PUTS: usize = 66_000;
    let timeout = Duration::from_secs(300);
    let cluster = Cluster::start(World::new(&["1"]), &[1, 2, 3], Default::default(), |config| {
        (config.max_txn_ops, config.request_timeout) = (PUTS, timeout);
    })
    .await;
    let mut client = cluster.client().await;
    client.timeout = timeout;
    let success = (0..PUTS).map(|n| put_op(&n.to_string(), "")).collect();
    assert_eq!(client.txn(TxnRequest { success, ..Default::default() }).await.expect("served").responses.len(), PUTS);
}

#[tokio::test]
async fn faults_under_the_locks_give_them_up() {
    let cluster = Cluster::local(&["h"]).await;
    let mut client = cluster.client().await;
    let future = braid_proto::etcd::etcdserverpb::RangeRequest { revision: 1_000, ..range("a", "") };
    let spread =
        TxnRequest { success: vec![put_op("a", "1"), put_op("x", "1"), range_op(future)], ..Default::default() };
    fails(client.txn(spread).await, Code::OutOfRange, error::FUTURE_REVISION.message);
    let calls = cluster.world.take_calls();
    assert_eq!(calls.iter().filter(|call| call.ends_with("release")).count(), 2);
    client.put("a", "free").await.expect("nothing is locked");
}

#[tokio::test]
async fn nothing_is_read_beforehand_while_compares_keep_holding() {
    let cluster = Cluster::local(&["m"]).await;
    let mut client = cluster.client().await;
    let mut create = async |number: u32| {
        let (a, x) = (format!("a{number}"), format!("x{number}"));
        let (compare, success) = (vec![mod_is(&a, 0), mod_is(&x, 0)], vec![put_op(&a, "1"), put_op(&x, "1")]);
        let answer = client.txn(TxnRequest { compare, success, failure: Vec::new() }).await.expect("served");
        (answer.succeeded, cluster.world.take_calls().iter().any(|call| call.ends_with("read")))
    };
    for number in 0..10 {
        assert_eq!(create(number).await, (true, number < 8));
    }
    assert!(!create(0).await.0);
    assert_eq!(create(10).await, (true, true));
}

#[tokio::test]
async fn a_repeated_delete_takes_no_locks_even_after_a_streak_of_writes() {
    let cluster = Cluster::local(&["m"]).await;
    let mut client = cluster.client().await;
    for _ in 0..32 {
        let success = vec![put_op("a", "1"), put_op("x", "1")];
        client.txn(TxnRequest { compare: vec![mod_is("b", 0)], success, failure: Vec::new() }).await.expect("served");
    }
    assert_eq!(client.delete("a", "z").await.expect("served").deleted, 2);
    cluster.world.take_calls();
    assert_eq!(client.delete("a", "z").await.expect("served").deleted, 0);
    assert!(cluster.world.take_calls().iter().all(|call| !call.ends_with("lock")));
}
