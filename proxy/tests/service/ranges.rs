//! Ranges over many regions answer what one region would.

use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::*;
use braid_proto::pb::region_response;
use tonic::Code;

use crate::client::{Client, fails, fails_as, keys, put_op, range, range_op, revision};
use crate::cluster::Cluster;
use crate::world::StoreBehaviour;

/// Twelve keys over four regions, with versions, creations and values in other orders than the keys.
async fn cluster() -> (Cluster, Client) {
    let cluster = Cluster::local(&["d", "g", "t"]).await;
    for key in ["x", "b", "k", "a", "y", "h", "c", "i", "e", "w", "j", "f"] {
        cluster.world.put(key, &format!("{}", 9 - key.as_bytes()[0] % 7));
    }
    for key in ["a", "x", "x", "h"] {
        cluster.world.put(key, "again");
    }
    let client = cluster.client().await;
    (cluster, client)
}

#[tokio::test]
async fn cross_region_serializable_range_is_one_snapshot() {
    let mut cluster = Cluster::local(&["h", "p"]).await;
    let mut client = cluster.client().await;
    for key in ["a", "i", "x"] {
        cluster.world.put(key, "v");
    }
    client.range(range("a", "\0")).await.expect("routes are known from now on");
    cluster.kill_placement();
    (1..=3).for_each(|region| cluster.world.lead(region, 0));
    cluster.world.take_calls();
    let stale = RangeRequest { serializable: true, ..range("a", "\0") };
    let answer = client.range(stale.clone()).await.expect("served without leaders");
    assert_eq!((keys(&answer).as_str(), revision(&answer.header)), ("a i x", 4));
    let mut calls = cluster.world.take_calls();
    calls.sort();
    assert_eq!(calls, ["s1 r1 read", "s1 r2 read", "s1 r3 read"], "they have what clients may know");
    // One replica does not have it, so all read at the lowest frontier.
    let behind = || region_response::Result::Error(error::FUTURE_REVISION.into());
    cluster.world.script_after(1, 1, StoreBehaviour::Answer(behind()));
    let answer = client.range(stale.clone()).await.expect("served without leaders");
    assert_eq!((keys(&answer).as_str(), revision(&answer.header)), ("a i x", 4));
    let calls = cluster.world.take_calls();
    assert_eq!(calls.iter().filter(|call| call.ends_with("frontier")).count(), 3);
    let limited = client.range(RangeRequest { limit: 2, ..stale.clone() }).await.expect("served");
    assert_eq!((keys(&limited).as_str(), limited.count, limited.more), ("a i", 3, true));
    let old = client.range(RangeRequest { revision: 2, ..stale }).await.expect("served");
    assert_eq!((keys(&old).as_str(), revision(&old.header)), ("a", 4));
}

#[tokio::test]
async fn every_order_limit_and_filter_is_as_in_one_region() {
    let (cluster, mut client) = cluster().await;
    let latest = cluster.world.bound().0;
    let plain = RangeRequest::default();
    let kinds = [
        plain.clone(),
        RangeRequest { keys_only: true, ..plain.clone() },
        RangeRequest { count_only: true, ..plain.clone() },
        RangeRequest { min_mod_revision: 8, ..plain.clone() },
        RangeRequest { max_create_revision: 6, keys_only: true, ..plain.clone() },
        RangeRequest { revision: 9, ..plain },
    ];
    let mut checked = 0;
    for kind in kinds {
        for (key, range_end) in [("a", "\0"), ("b", "x"), ("e", "h"), ("h", "j")] {
            for (sort_order, sort_target) in (0..3).flat_map(|order| (0..5).map(move |target| (order, target))) {
                for limit in [0, 1, 6, 12] {
                    let request = RangeRequest {
                        key: key.into(),
                        range_end: range_end.into(),
                        sort_order,
                        sort_target,
                        limit,
                        ..kind.clone()
                    };
                    let answer = client.range(request.clone()).await.expect("served");
                    assert_eq!(revision(&answer.header), latest);
                    let answer = RangeResponse { header: None, ..answer };
                    assert_eq!(answer, cluster.world.oracle(&request), "{request:?}");
                    checked += 1;
                }
            }
        }
    }
    assert_eq!(checked, 6 * 4 * 15 * 4);
}

#[tokio::test]
async fn a_page_asks_only_where_it_must() {
    let (cluster, mut client) = cluster().await;
    client.range(range("a", "\0")).await.expect("served");
    cluster.world.take_calls();
    let sorted = |mut calls: Vec<String>| {
        calls.sort();
        calls
    };

    let page = client.range(RangeRequest { limit: 2, ..range("a", "\0") }).await.expect("served");
    assert_eq!((keys(&page).as_str(), page.more, page.count), ("a b", true, 12));
    let calls = sorted(cluster.world.take_calls());
    assert_eq!(calls, ["s1 r1 read", "s1 r4 count", "s2 r2 count", "s3 r3 count"]);

    // The first region has three keys, the second too: one more round, and only there.
    let page = client.range(RangeRequest { limit: 5, ..range("a", "\0") }).await.expect("served");
    assert_eq!((keys(&page).as_str(), page.more, page.count), ("a b c e f", true, 12));
    let calls = sorted(cluster.world.take_calls());
    assert_eq!(calls, ["s1 r1 read", "s1 r4 count", "s2 r2 count", "s2 r2 read", "s3 r3 count"]);
}

#[tokio::test]
async fn a_later_page_asks_only_the_regions_whose_keys_it_returns() {
    let (cluster, mut client) = cluster().await;
    let first = client.range(RangeRequest { limit: 3, ..range("a", "\0") }).await.expect("served");
    cluster.world.put("z", "later");
    for max_mod_revision in [0, 99] {
        cluster.world.take_calls();
        let next = RangeRequest { limit: 3, revision: revision(&first.header), max_mod_revision, ..range("e", "\0") };
        let page = client.range(next).await.expect("served");
        assert_eq!((keys(&page).as_str(), page.more, page.count), ("e f h", true, 9));
        assert_eq!(cluster.world.take_calls(), ["s2 r2 read", "s3 r3 read"]);
    }
}

#[tokio::test]
async fn a_walk_that_only_filters_by_its_revision_counts_again_only_after_a_write() {
    let (cluster, mut client) = cluster().await;
    let max_mod_revision = revision(&client.get("a").await.expect("served").header);
    let page = |from| RangeRequest { limit: 1, max_mod_revision, serializable: true, ..range(from, "\0") };
    client.range(page("a")).await.expect("served");
    cluster.world.take_calls();
    assert_eq!(client.range(page("b")).await.expect("served").count, 11);
    assert_eq!(cluster.world.take_calls(), ["s1 r1 read"]);
    client.put("z", "later").await.expect("served");
    assert_eq!(client.range(page("b")).await.expect("served").count, 12);
}

/// The ranges in `answer`, without their headers.
fn ranges_in(answer: TxnResponse) -> Vec<RangeResponse> {
    let ranges = answer.responses.into_iter().filter_map(|op| match op.response {
        Some(response_op::Response::ResponseRange(found)) => Some(RangeResponse { header: None, ..found }),
        _ => None,
    });
    ranges.collect()
}

#[tokio::test]
async fn many_ranges_of_a_transaction_take_one_request_for_each_store() {
    let (cluster, mut client) = cluster().await;
    let bounds = [("a", "c"), ("x", "\0"), ("h", "k"), ("e", "g")].into_iter().cycle();
    let reads: Vec<_> =
        bounds.zip(0..120).map(|((key, end), at)| RangeRequest { limit: at % 3, ..range(key, end) }).collect();
    let expected = |reads: &[RangeRequest]| -> Vec<_> {
        reads.iter().map(|read| RangeResponse { header: None, ..cluster.world.oracle(read) }).collect()
    };
    let txn = |writes: Vec<RequestOp>, reads: &[RangeRequest]| TxnRequest {
        success: writes.into_iter().chain(reads.iter().cloned().map(range_op)).collect(),
        ..Default::default()
    };
    let answer = client.txn(txn(Vec::new(), &reads)).await.expect("served");
    assert_eq!(cluster.world.take_calls().len(), 3);
    assert_eq!(ranges_in(answer), expected(&reads));

    let answer = client.txn(txn(vec![put_op("a1", "new"), put_op("x", "new")], &reads)).await.expect("served");
    let calls = cluster.world.take_calls();
    assert!(calls.len() < 20, "{calls:?}");
    assert_eq!(ranges_in(answer), expected(&reads));

    // Ranges that are empty, or no longer or never were in one region, are read by themselves.
    cluster.world.split("b");
    let reads = [reads, vec![range("a", "z"), range("k", "h")]].concat();
    assert_eq!(ranges_in(client.txn(txn(Vec::new(), &reads)).await.expect("served")), expected(&reads));
}

#[tokio::test]
async fn the_gets_of_a_transaction_take_one_request_for_each_store() {
    let (cluster, mut client) = cluster().await;
    let keys = ["x", "a", "y", "absent", "c", "a"].into_iter().cycle().take(127).chain(["e"]);
    let gets: Vec<_> = keys.map(|key| range(key, "")).collect();
    let txn = TxnRequest { success: gets.iter().cloned().map(range_op).collect(), ..Default::default() };
    let answer = client.txn(txn.clone()).await.expect("served");
    assert_eq!(cluster.world.take_calls(), ["s1 r1 read", "s2 r2 read"]);
    for (at, get) in gets.iter().enumerate() {
        let Some(response_op::Response::ResponseRange(found)) = &answer.responses[at].response else { panic!() };
        assert_eq!(found.kvs, cluster.world.oracle(get).kvs);
    }
    cluster.world.lead(4, 3);
    assert_eq!(client.txn(txn.clone()).await.expect("served").responses, answer.responses);
    cluster.world.split("b");
    assert_eq!(client.txn(txn).await.expect("served").responses, answer.responses);
}

#[tokio::test]
async fn paging_sees_one_snapshot() {
    let (cluster, mut client) = cluster().await;
    let mut request = RangeRequest { limit: 5, ..range("a", "\0") };
    let mut pages = Vec::new();
    loop {
        let page = client.range(request.clone()).await.expect("served");
        if request.revision == 0 {
            request.revision = revision(&page.header);
        }
        pages.push((keys(&page), page.count, page.more));
        cluster.world.put("b", "changed");
        cluster.world.put("zz", "new");
        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        request.key = [&last.key[..], &[0]].concat().into();
    }
    let expect = [("a b c e f", 12, true), ("h i j k w", 7, true), ("x y", 2, false)];
    assert_eq!(pages, expect.map(|(keys, count, more)| (keys.to_owned(), count, more)));
}

#[tokio::test]
async fn explicit_revisions_are_judged() {
    let (cluster, mut client) = cluster().await;
    let latest = cluster.world.bound().0;
    let at = |revision| RangeRequest { revision, ..range("a", "\0") };
    assert_eq!(revision(&client.range(at(latest)).await.expect("served").header), latest);
    fails_as(client.range(at(latest + 1)).await, error::FUTURE_REVISION);
    cluster.world.set_compacted(9);
    fails_as(client.range(at(8)).await, error::COMPACTED);
    let oldest = client.range(at(9)).await.expect("the boundary itself is there");
    assert_eq!((oldest.count, revision(&oldest.header)), (8, latest));
}

#[tokio::test]
async fn read_restarts_after_concurrent_compaction() {
    let (cluster, mut client) = cluster().await;
    cluster.world.script(2, StoreBehaviour::Answer(region_response::Result::Error(error::COMPACTED.into())));
    assert_eq!(client.range(range("a", "\0")).await.expect("started again").count, 12);
    cluster.world.script(2, StoreBehaviour::Answer(region_response::Result::Error(error::COMPACTED.into())));
    fails_as(client.range(RangeRequest { revision: 9, ..range("a", "\0") }).await, error::COMPACTED);
}

#[tokio::test]
async fn repeatedly_compacted_read_times_out() {
    let (cluster, mut client) = cluster().await;
    for _ in 0..1_000 {
        cluster.world.script(2, StoreBehaviour::Answer(region_response::Result::Error(error::COMPACTED.into())));
    }
    client.timeout = Duration::from_secs(2);
    let (mut second, mut third, all) = (client.clone(), client.clone(), || range("a", "\0"));
    let txn = TxnRequest { success: vec![range_op(all())], ..Default::default() };
    let (read, stream, txn) = tokio::join!(client.range(all()), second.stream(all()), third.txn(txn));
    fails_as(read, error::TIMEOUT);
    fails_as(stream, error::TIMEOUT);
    fails_as(txn, error::TIMEOUT);
}

#[tokio::test]
async fn range_stream_fails_if_compacted_after_first_chunk() {
    let cluster = Cluster::local(&[]).await;
    (0..12).for_each(|number| _ = cluster.world.put(&format!("k{number:02}"), "v"));
    // After the count and the first chunk.
    cluster.world.script_after(1, 2, StoreBehaviour::Answer(region_response::Result::Error(error::COMPACTED.into())));
    let mut chunks = cluster.client().await.kv.range_stream(range("k", "l")).await.expect("served").into_inner();
    let first = chunks.message().await.expect("served").and_then(|chunk| chunk.range_response).expect("a chunk");
    assert_eq!((first.kvs.len(), first.header), (10, None));
    fails_as(chunks.message().await, error::COMPACTED);
}

/// Vitess recognises a lock by its lease in such a list.
#[tokio::test]
async fn keys_without_values_keep_their_leases() {
    let cluster = Cluster::local(&["m"]).await;
    cluster.world.grant(7, 60);
    let mut client = cluster.client().await;
    for key in ["a", "x"] {
        let put = PutRequest { key: key.into(), value: "held".into(), lease: 7, ..PutRequest::default() };
        client.put_as(put).await.expect("written");
    }
    let request = RangeRequest { keys_only: true, ..range("a", "z") };
    let txn = client.txn(TxnRequest { success: vec![range_op(request.clone())], ..TxnRequest::default() }).await;
    let Some(response_op::Response::ResponseRange(in_txn)) = txn.expect("served").responses.remove(0).response else {
        panic!("the transaction has no range");
    };
    let streamed = client.stream(request.clone()).await.expect("served").into_iter().flat_map(|chunk| chunk.kvs);
    for kvs in [client.range(request).await.expect("served").kvs, in_txn.kvs, streamed.collect()] {
        assert_eq!(kvs.iter().map(|kv| (kv.lease, kv.value.len())).collect::<Vec<_>>(), [(7, 0); 2]);
    }
}

#[tokio::test]
async fn regions_that_split_under_way_are_still_one_range() {
    let (cluster, mut client) = cluster().await;
    client.range(range("a", "\0")).await.expect("routes are known now");
    cluster.world.freeze_routes();
    for key in ["b", "i", "j", "x"] {
        cluster.world.split(key);
    }
    for limit in [0, 4, 8] {
        let request = RangeRequest { limit, ..range("a", "\0") };
        let answer = client.range(request.clone()).await.expect("served");
        assert_eq!(RangeResponse { header: None, ..answer }, cluster.world.oracle(&request));
    }
    assert_eq!(cluster.placement.routes_asked(), 1, "the refusals said it all");
}

#[tokio::test]
async fn the_chunks_of_a_stream_merge_to_the_answer_of_range() {
    let cluster = Cluster::local(&["k020", "k021", "k100"]).await;
    for number in 0..150 {
        cluster.world.put(&format!("k{number:03}"), "value");
    }
    let mut client = cluster.client().await;
    let requests = [
        range("k", "l"),
        RangeRequest { limit: 57, ..range("k", "l") },
        RangeRequest { limit: 150, ..range("k", "l") },
        RangeRequest { revision: 40, keys_only: true, ..range("k", "l") },
        RangeRequest { count_only: true, limit: 3, ..range("k", "l") },
        range("k050", ""),
        range("none", ""),
        range("z", "a"),
    ];
    for request in requests {
        let messages = client.stream(request.clone()).await.expect("served");
        let (last, others) = messages.split_last().expect("there always is a last message");
        assert!(others.iter().all(|chunk| chunk.header.is_none() && !chunk.more && chunk.count == 0));
        assert!(others.iter().all(|chunk| !chunk.kvs.is_empty()));
        let merged = RangeResponse {
            header: last.header,
            kvs: messages.iter().flat_map(|chunk| chunk.kvs.clone()).collect(),
            more: last.more,
            count: last.count,
        };
        assert_eq!(merged, client.range(request.clone()).await.expect("served"), "{request:?}");
    }
    let chunks = client.stream(range("k", "l")).await.expect("served");
    assert_eq!(chunks[0].kvs.len(), 10, "the first chunk is small");
    assert!(chunks.len() < 10, "and they grow: {}", chunks.len());
}

#[tokio::test]
async fn a_stream_keeps_its_snapshot_while_keys_change_and_regions_split() {
    let cluster = Cluster::local(&["k050"]).await;
    for number in 0..100 {
        cluster.world.put(&format!("k{number:03}"), "value");
    }
    let mut client = cluster.client().await;
    let latest = cluster.world.bound().0;
    let mut stream = client.kv.range_stream(range("k", "l")).await.expect("served").into_inner();
    let mut seen = Vec::new();
    while let Some(message) = stream.message().await.expect("served") {
        let chunk = message.range_response.expect("an answer");
        assert!(chunk.kvs.iter().all(|kv| kv.mod_revision <= latest && kv.version == 1));
        seen.extend(chunk.kvs.iter().map(|kv| kv.key.clone()));
        if let Some(header) = chunk.header {
            assert_eq!((header.revision, chunk.count, chunk.more), (latest, 100, false));
        }
        let number = seen.len() + 5;
        cluster.world.put(&format!("k{number:03}"), "changed");
        cluster.world.put(&format!("k{number:03}b"), "new");
        if number < 90 {
            cluster.world.split(&format!("k{number:03}"));
        }
    }
    assert_eq!(seen.len(), 100);
    assert!(seen.is_sorted());
}

#[tokio::test]
async fn a_stream_that_a_compaction_overtakes_at_its_start_starts_again() {
    let (cluster, mut client) = cluster().await;
    let compacted = || StoreBehaviour::Answer(region_response::Result::Error(error::COMPACTED.into()));
    // The keys of the first message are in several regions. This one has already counted its own.
    cluster.world.script_after(3, 1, compacted());
    let chunks = client.stream(range("a", "\0")).await.expect("started again");
    assert_eq!(chunks.iter().map(|chunk| chunk.kvs.len()).collect::<Vec<_>>(), [10, 2]);
    // While the range is counted, and when its first keys are read: store 1 has counted two regions by then.
    for when in [0, 2] {
        cluster.world.script_after(1, when, compacted());
        let chunks = client.stream(range("a", "\0")).await.expect("started again");
        assert_eq!(chunks.iter().map(|chunk| chunk.kvs.len()).sum::<usize>(), 12);
    }
    cluster.world.script(2, compacted());
    fails_as(client.stream(RangeRequest { revision: 9, ..range("a", "\0") }).await, error::COMPACTED);
}

#[tokio::test]
async fn a_stream_sorted_by_something_without_an_order_is_what_range_answers() {
    let (cluster, mut client) = cluster().await;
    for number in 0..20 {
        cluster.world.put(&format!("large{number:02}"), &"v".repeat(50_000));
    }
    for (sort_target, limit, keys_only) in [(1, 0, false), (2, 0, true), (3, 7, false), (4, 0, false)] {
        let request = RangeRequest { sort_target, limit, keys_only, ..range("a", "\0") };
        let chunks = client.stream(request.clone()).await.expect("served");
        let merged = RangeResponse {
            kvs: chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect(),
            ..chunks.last().expect("there always is a last message").clone()
        };
        assert_eq!(merged, client.range(request.clone()).await.expect("served"), "{request:?}");
        assert_eq!(chunks.len() > 2, limit == 0 && !keys_only, "{} chunks", chunks.len());
    }
}

#[tokio::test]
async fn a_serializable_stream_needs_no_leader() {
    let (cluster, mut client) = cluster().await;
    cluster.world.lead(1, 0);
    let request = RangeRequest { serializable: true, ..range("a", "\0") };
    let chunks = client.stream(request.clone()).await.expect("served");
    let answer = client.range(request).await.expect("served");
    assert_eq!(chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect::<Vec<_>>(), answer.kvs);
    assert_eq!((answer.kvs.len(), chunks.last().expect("one").count), (12, 12));
}

#[tokio::test]
async fn a_stream_refuses_what_it_cannot_do_in_order() {
    let cluster = Cluster::local(&[]).await;
    let mut client = cluster.client().await;
    let custom = "RangeStream does not support custom sort orders";
    let descending = RangeRequest { sort_order: 2, ..range("a", "z") };
    fails(client.stream(descending).await, Code::Unimplemented, custom);
    let by_value = RangeRequest { sort_order: 1, sort_target: 4, ..range("a", "z") };
    fails(client.stream(by_value).await, Code::Unimplemented, custom);
    let filtered = RangeRequest { min_mod_revision: 1, ..range("a", "z") };
    fails(client.stream(filtered).await, Code::Unimplemented, "RangeStream does not support revision filters");
    let ascending = RangeRequest { sort_order: 1, ..range("a", "z") };
    assert_eq!(client.stream(ascending).await.expect("the default order").len(), 1);
    fails_as(client.stream(range("", "z")).await, error::EMPTY_KEY);
    fails_as(client.stream(RangeRequest { revision: 99, ..range("a", "z") }).await, error::FUTURE_REVISION);
}
