//! Large transactions under raised limits: braid's responses and events are compared with those of a running etcd.

use braid_loadtest::client::range;
use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, request_op::Request as Op, response_op::Response as Done, watch_request,
};
use braid_proto::etcd::mvccpb::Event;
use futures::stream::{self, StreamExt as _};
use tonic::transport::Channel;

use crate::harness::TestCluster;
use crate::harness::etcd::EtcdProcess;

/// The election timeout extends the timeout of requests, for busy machines.
const LIMITS: [&str; 3] = ["--max-txn-ops=100000", "--max-request-bytes=10485760", "--election-timeout=10000"];
const KEYS: usize = 72_000;
/// The number of transactions that put them. Each writes to all regions.
const FILLS: usize = 24;

fn key(number: usize) -> String {
    format!("k{number:05}")
}

fn put(key: String, bytes: usize) -> Op {
    Op::RequestPut(PutRequest { key: key.into(), value: vec![7; bytes].into(), prev_kv: true, ..PutRequest::default() })
}

fn delete(start: String, end: String, prev_kv: bool) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest { key: start.into(), range_end: end.into(), prev_kv })
}

/// Runs `ops` if the keys with these numbers were put once.
fn txn(guards: impl IntoIterator<Item = usize>, ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let guard =
        |number| Compare { key: key(number).into(), target_union: Some(TargetUnion::Version(1)), ..Compare::default() };
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { compare: guards.into_iter().map(guard).collect(), success, failure: Vec::new() }
}

fn requests() -> Vec<TxnRequest> {
    let fill = |first| txn([], (first..KEYS).step_by(FILLS).map(|number| put(key(number), 1)));
    let page = || Op::RequestRange(RangeRequest { limit: 5, ..range("k", "l") });
    let spaced = || (0..KEYS).step_by(120);
    let mut requests: Vec<_> = (0..FILLS).map(fill).collect();
    requests.extend([
        txn(spaced(), spaced().flat_map(|at| [put(key(at), 4_000), delete(key(at + 1), key(at + 4), true)])),
        // These compares fail.
        txn(spaced(), [delete(key(0), key(KEYS), false)]),
        txn(
            [7, 50_007],
            [
                delete(key(30_000), key(60_000), false),
                put("a".to_owned(), 1),
                page(),
                Op::RequestTxn(txn(
                    [30_007],
                    [delete(key(29_000), key(31_000), true), delete(key(5), key(40_000), false)],
                )),
                Op::RequestRange(range(key(9), "")),
                page(),
                // etcd allows puts inside a range without an end.
                delete(key(50_000), "\0".to_owned(), false),
                put(key(70_007), 1),
                page(),
            ],
        ),
    ]);
    requests
}

/// Reduces the headers to their revisions.
fn strip(txn: &mut TxnResponse) {
    txn.header = txn.header.map(|header| ResponseHeader { revision: header.revision, ..ResponseHeader::default() });
    for done in &mut txn.responses {
        if let Some(Done::ResponseTxn(nested)) = &mut done.response {
            strip(nested);
        }
    }
}

/// The responses of a server, and the events of the last transaction.
async fn run(url: &str) -> (Vec<TxnResponse>, Vec<Event>) {
    let channel = Channel::from_shared(url.to_owned()).expect("a URL").connect().await.expect("it listens");
    let (mut kv, mut responses) = (KvClient::new(channel.clone()), Vec::new());
    for request in requests() {
        responses.push(kv.txn(request).await.expect(url).into_inner());
    }
    responses.iter_mut().for_each(strip);
    let start_revision = responses.last().and_then(|last| last.header).expect("a header").revision;
    let create = WatchCreateRequest { key: "a".into(), range_end: "z".into(), start_revision, ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let watch = WatchClient::new(channel).watch(stream::iter([request]).chain(stream::pending())).await;
    let after_created = watch.expect("opened").into_inner().skip(1).next().await;
    (responses, after_created.expect("a response").expect("served").events)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transactions_match_etcd() {
    // The events fit into this memory only while they are encoded.
    let own = ["--stores", "1", "--split-keys", "k2,k45", "--request-memory-bytes=32MiB"];
    let (cluster, etcd) = (TestCluster::dev(&[&LIMITS[..], &own].concat()), EtcdProcess::reference(&LIMITS));
    let (expected, expected_events) = run(&etcd.url).await;
    let (responses, events) = run(&cluster.endpoints[0]).await;
    for (at, (response, expected)) in responses.iter().zip(&expected).enumerate() {
        let difference = response.responses.iter().zip(&expected.responses).find(|(ours, theirs)| ours != theirs);
        assert!(response == expected, "transaction {at}: {:?}, {difference:?}", response.header);
    }
    assert!(events.len() > 70_000 && events.len() == expected_events.len(), "{} events", events.len());
    assert_eq!(events.iter().zip(&expected_events).find(|(ours, theirs)| ours != theirs), None);
}
