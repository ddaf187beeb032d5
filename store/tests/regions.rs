//! Three stores in one process, with real raft, RocksDB and fsync. The sequencer is a counter. The tests call the stores directly, as a
//! proxy would.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, compare, request_op,
};
use braid_proto::key::user_key;
use braid_proto::pb::region_store_server::RegionStore;
use braid_proto::pb::{
    HashRequest, Refusal, RegionEpoch, RegionRequest, RegionResponse, TransferLeaderRequest, refusal, region_request,
    region_response,
};
use braid_store::SpaceLimits;
use tokio::time::{Instant, sleep};

use crate::peers::cluster::{Cluster, DEADLINE, EPOCH, REPLICAS, read, read_at, text};
use crate::support::UNLIMITED;

async fn three_stores() -> Cluster {
    Cluster::start_with(REPLICAS, UNLIMITED).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_gets_deletes_and_transactions_have_etcds_revisions() {
    let cluster = three_stores().await;
    assert_eq!(cluster.put("a", "1").await, 2);
    assert_eq!(cluster.put("b", "2").await, 3);
    assert_eq!(cluster.value("a").await.as_deref(), Some("1"));
    assert_eq!(cluster.value("nothing").await, None);
    let guarded = |revision| {
        region_request::Op::Txn(TxnRequest {
            compare: vec![Compare {
                target: compare::CompareTarget::Mod.into(),
                key: text("a"),
                target_union: Some(compare::TargetUnion::ModRevision(revision)),
                ..Default::default()
            }],
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(PutRequest {
                    key: text("a"),
                    value: text("new"),
                    ..Default::default()
                })),
            }],
            failure: Vec::new(),
        })
    };
    let region_response::Result::Txn(won) = cluster.ask(guarded(2)).await else { panic!() };
    assert_eq!((won.succeeded, won.header.unwrap_or_default().revision), (true, 4));
    let region_response::Result::Txn(lost) = cluster.ask(guarded(2)).await else { panic!() };
    assert_eq!((lost.succeeded, lost.header.unwrap_or_default().revision), (false, 4));
    let delete = DeleteRangeRequest { key: text("a"), range_end: text("z"), ..Default::default() };
    let deleted = cluster.ask(region_request::Op::DeleteRange(delete)).await;
    let region_response::Result::DeleteRange(deleted) = deleted else { panic!("{deleted:?}") };
    assert_eq!((deleted.deleted, deleted.header.unwrap_or_default().revision), (2, 5));
    // A read at the earlier revision still finds what was there.
    let then = cluster.ask(read_at("a", "z", 4)).await;
    let region_response::Result::Range(then) = then else { panic!("{then:?}") };
    assert_eq!((then.count, then.kvs[0].value.as_ref()), (2, b"new".as_ref()));
    assert_eq!(then.header.unwrap_or_default().revision, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_of_one_key_lose_nothing() {
    let cluster = Arc::new(three_stores().await);
    let writers = (0..32).map(|writer| {
        let cluster = Arc::clone(&cluster);
        tokio::spawn(async move {
            let mut revisions = Vec::new();
            for i in 0..20 {
                revisions.push(cluster.put("hot", &format!("{writer}-{i}")).await);
            }
            assert!(revisions.is_sorted(), "one after the other");
            revisions
        })
    });
    let mut all: Vec<i64> = Vec::new();
    for writer in writers.collect::<Vec<_>>() {
        all.extend(writer.await.expect("a writer"));
    }
    all.sort_unstable();
    assert_eq!(all, (2..2 + 640).collect::<Vec<i64>>(), "dense and unique");
    let now = cluster.ask(read("hot", "")).await;
    let region_response::Result::Range(now) = now else { panic!("{now:?}") };
    assert_eq!((now.kvs[0].version, now.kvs[0].create_revision, now.kvs[0].mod_revision), (640, 2, 641));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_store_costs_nothing_acknowledged_and_catches_up() {
    let mut cluster = three_stores().await;
    for i in 0..50 {
        cluster.put(&format!("k{i}"), "before").await;
    }
    let leader = cluster.leader().await;
    cluster.close(leader).await;
    for i in 0..50 {
        assert_eq!(cluster.value(&format!("k{i}")).await.as_deref(), Some("before"));
        cluster.put(&format!("k{i}"), "after").await;
    }
    cluster.open(leader).await;
    // It can lead only when it has everything, so leadership is handed to it.
    let deadline = Instant::now() + DEADLINE;
    loop {
        let from = cluster.leader().await;
        let request = TransferLeaderRequest { region_id: 1, epoch: Some(EPOCH), to_store: leader };
        let answer = cluster.store(from).service().transfer_leader(tonic::Request::new(request)).await;
        let answer = answer.expect("an answer").into_inner();
        if answer.refusal.is_none() && answer.failed.is_empty() {
            break;
        }
        assert!(Instant::now() < deadline, "the returned store does not take over: {answer:?}");
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(cluster.leader().await, leader);
    for i in 0..50 {
        assert_eq!(cluster.value(&format!("k{i}")).await.as_deref(), Some("after"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_under_load_loses_no_write_or_revision() {
    let cluster = Arc::new(three_stores().await);
    cluster.put("a", "0").await;
    let leader = cluster.leader().await;
    let writing = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move {
            let mut revisions = Vec::new();
            for i in 0..400 {
                revisions.push(cluster.put_anywhere(&format!("{}{i}", if i % 2 == 0 { "a" } else { "x" })).await);
            }
            revisions
        }
    });
    let [_, right] = cluster.split_at(leader, user_key(b"m")).await;
    assert_eq!(right.start, user_key(b"m"));
    let revisions = writing.await.expect("the writer");
    assert_eq!(revisions, (3..403).collect::<Vec<i64>>(), "every write has the next number");
    let stale = cluster.ask(read("x1", "")).await;
    let mismatch = matches!(&stale, region_response::Result::Refusal(r) if matches!(r.reason, Some(refusal::Reason::EpochMismatch(_))));
    assert!(mismatch, "{stale:?}");
}

impl Cluster {
    async fn value(&self, key: &str) -> Option<String> {
        self.get(key).await.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).expect("text"))
    }

    /// Puts `key` into region 1 or, once that is split, into the half that holds it.
    async fn put_anywhere(&self, key: &str) -> i64 {
        let put = || region_request::Op::Put(PutRequest { key: text(key), value: text("v"), ..Default::default() });
        let halves = RegionEpoch { conf_ver: 1, version: 2 };
        let half = if key < "m" { 1 } else { 2 };
        let deadline = Instant::now() + DEADLINE;
        loop {
            for (region, epoch) in [(1, EPOCH), (half, halves)] {
                match self.ask_leader(region, epoch, put()).await {
                    region_response::Result::Put(put) => return put.header.expect("a header").revision,
                    // A store that has not applied the split yet knows neither half.
                    region_response::Result::Refusal(Refusal {
                        reason: Some(refusal::Reason::EpochMismatch(_) | refusal::Reason::RegionNotFound(_)),
                    }) => {}
                    other => panic!("{other:?}"),
                }
            }
            assert!(Instant::now() < deadline, "neither region accepts {key}");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_refuses_puts_but_not_deletes() {
    let cluster = Cluster::start_with(REPLICAS, SpaceLimits { quota_bytes: 1, free_bytes_min: 0 }).await;
    let deadline = Instant::now() + DEADLINE;
    loop {
        let put = PutRequest { key: text("a"), value: text("1"), ..Default::default() };
        match cluster.ask(region_request::Op::Put(put)).await {
            region_response::Result::Error(error) => {
                assert_eq!(error.message, "etcdserver: mvcc: database space exceeded");
                break;
            }
            region_response::Result::Put(_) => assert!(Instant::now() < deadline, "the quota is never noticed"),
            other => panic!("{other:?}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
    let delete = DeleteRangeRequest { key: text("a"), ..Default::default() };
    let deleted = cluster.ask(region_request::Op::DeleteRange(delete)).await;
    assert!(matches!(deleted, region_response::Result::DeleteRange(_)), "{deleted:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_acknowledged_survives_a_stop_of_all_stores() {
    let mut cluster = three_stores().await;
    for i in 0..100 {
        cluster.put(&format!("k{i}"), "v").await;
    }
    for id in 1..=3 {
        cluster.close(id).await;
    }
    for id in 1..=3 {
        cluster.open(id).await;
    }
    for i in 0..100 {
        assert_eq!(cluster.value(&format!("k{i}")).await.as_deref(), Some("v"));
    }
    let response: RegionResponse = cluster.store(1).local().call(RegionRequest::default()).await;
    let unknown = matches!(response.result, Some(region_response::Result::Refusal(_)));
    assert!(unknown, "a region that is not here is refused");
}

fn hash(revision: i64, start: &[u8], end: &[u8]) -> region_request::Op {
    let key = bytes::Bytes::copy_from_slice;
    let request = HashRequest {
        revision,
        boundary: 0,
        start: key(start),
        end: key(end),
        catch_up_ms: 200,
        ..HashRequest::default()
    };
    region_request::Op::Hash(request)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_hashed_once_it_has_everything_and_not_before() {
    let cluster = three_stores().await;
    for i in 0..20 {
        cluster.put(&format!("k{}", i % 7), &i.to_string()).await;
    }
    let newest = cluster.put("last", "v").await;
    let leader = cluster.leader().await;
    let ask = |store, epoch, op| cluster.ask_region(store, 1, epoch, op);
    let at_leader =
        || region_request::Op::Hash(HashRequest { revision: newest, at_leader: true, ..Default::default() });
    let whole = ask(leader, EPOCH, hash(newest, b"", b"")).await;
    let region_response::Result::Hash(expected) = whole else { panic!("{whole:?}") };
    assert_eq!((expected.keys, expected.versions), (8, 21));
    let part = ask(leader, EPOCH, hash(newest, &user_key(b"k0"), &user_key(b"k3"))).await;
    assert!(matches!(part, region_response::Result::Hash(part) if (part.keys, part.versions) == (3, 9)), "{part:?}");
    let late = |answer: &region_response::Result| {
        let region_response::Result::Refusal(refusal) = answer else { return false };
        matches!(refusal.reason, Some(refusal::Reason::TimedOut(_)))
    };
    for follower in (1..=3).filter(|store| *store != leader) {
        // It soon learns that the last entry is committed.
        let deadline = Instant::now() + DEADLINE;
        loop {
            match ask(follower, EPOCH, hash(newest, b"", b"")).await {
                region_response::Result::Hash(found) => break assert_eq!(found, expected, "s{follower}"),
                refused => assert!(late(&refused), "{refused:?}"),
            }
            assert!(Instant::now() < deadline, "s{follower} does not catch up");
        }
        // In this test it cannot ask how far the leader is, so it cannot know that there is nothing else.
        let beyond = ask(follower, EPOCH, hash(newest + 1, b"", b"")).await;
        assert!(late(&beyond), "{beyond:?}");
        let refused = ask(follower, EPOCH, at_leader()).await;
        let region_response::Result::Refusal(refused) = refused else { panic!("{refused:?}") };
        assert!(matches!(refused.reason, Some(refusal::Reason::NotLeader(_))), "{refused:?}");
    }
    assert_eq!(ask(leader, EPOCH, at_leader()).await, region_response::Result::Hash(expected));
    // The leader knows that nothing is in progress.
    let beyond = ask(leader, EPOCH, hash(newest + 1, b"", b"")).await;
    assert!(matches!(beyond, region_response::Result::Hash(found) if found == expected), "{beyond:?}");
    let other_epoch = ask(leader, RegionEpoch { conf_ver: 1, version: 2 }, hash(newest, b"", b"")).await;
    let region_response::Result::Refusal(refused) = &other_epoch else { panic!("{other_epoch:?}") };
    assert!(matches!(refused.reason, Some(refusal::Reason::EpochMismatch(_))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writes_of_a_batch_are_evaluated_at_its_end_and_in_order() {
    let cluster = three_stores().await;
    let leader = cluster.store(cluster.leader().await).local();
    let put = |key: &str, value: usize| {
        let put = PutRequest { key: text(key), value: text(&value.to_string()), ..Default::default() };
        let op = Some(region_request::Op::Put(put));
        leader.call(RegionRequest { region_id: 1, epoch: Some(EPOCH), timeout_ms: 5_000, op, ..Default::default() })
    };
    // More than are gathered at a time.
    let answers: Vec<_> = braid_world::batch::run(|| {
        drop(put("abandoned", 0));
        (1..=150).map(|value| put("k", value)).collect()
    });
    let mut last = 0;
    for answer in answers {
        let Some(region_response::Result::Put(put)) = answer.await.result else { panic!("refused after {last}") };
        let revision = put.header.expect("a header").revision;
        assert!(revision > std::mem::replace(&mut last, revision));
    }
    assert_eq!((cluster.value("k").await.as_deref(), cluster.value("abandoned").await), (Some("150"), None));
}
