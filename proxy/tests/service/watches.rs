//! Tests the parts of Watch that the proxy handles alone: creating, rejecting and cancelling, with etcd's errors and headers.

use std::collections::HashMap;

use braid_common::budget::Overhead;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use braid_proxy::in_flight::STREAM_BYTES;
use braid_proxy::in_flight::connections::reserved_bytes;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::client::Client;
use crate::cluster::{CLUSTER, Cluster, MEMBER};
use crate::world::World;

fn create(start_revision: i64, range_end: &'static str) -> WatchRequest {
    let create =
        WatchCreateRequest { key: "k".into(), range_end: range_end.into(), start_revision, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn cancel(watch_id: i64) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) }
}

/// Opens a stream that sends `requests` and stays open.
async fn open(cluster: &Cluster, requests: Vec<WatchRequest>) -> Streaming<WatchResponse> {
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    WatchClient::new(cluster.channel().await).watch(requests).await.expect("a stream").into_inner()
}

async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    responses.message().await.expect("no error").expect("a response")
}

#[tokio::test]
async fn creates_and_cancels_are_answered_in_order() {
    let cluster = Cluster::local(&["m"]).await;
    for value in ["1", "2", "3"] {
        cluster.world.put("k", value);
    }
    let (revision, _) = cluster.world.bound();
    let requests = vec![create(0, ""), create(-1, ""), create(0, "a"), create(2, "z"), cancel(0), cancel(9), cancel(1)];
    let mut responses = open(&cluster, requests).await;
    let created = next(&mut responses).await;
    let header = created.header.expect("a header");
    assert_eq!((header.cluster_id, header.member_id, header.revision), (CLUSTER.0, MEMBER, revision));
    assert!(header.raft_term > 0 && created.created && created.watch_id == 0);
    let negative = next(&mut responses).await;
    assert!(negative.created && negative.canceled && negative.watch_id == -1);
    assert_eq!(negative.cancel_reason, "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(next(&mut responses).await.cancel_reason, "mvcc: watcher range is empty");
    let past = next(&mut responses).await;
    assert!(past.created && past.watch_id == 1);
    assert_eq!(past.header.expect("a header").revision, revision, "the newest, as from etcd");
    for id in [0, 1] {
        let canceled = next(&mut responses).await;
        assert!(canceled.canceled && !canceled.created && canceled.watch_id == id);
        assert_eq!(canceled.header.expect("a header").revision, revision);
    }
}

#[tokio::test]
async fn a_compacted_start_is_told_from_where_to_begin() {
    let cluster = Cluster::local(&[]).await;
    for value in ["1", "2", "3"] {
        cluster.world.put("k", value);
    }
    cluster.world.set_compacted(3);
    let mut responses = open(&cluster, vec![create(2, ""), create(3, "")]).await;
    assert!(next(&mut responses).await.created);
    let canceled = next(&mut responses).await;
    assert!(canceled.canceled && canceled.cancel_reason.is_empty());
    assert_eq!((canceled.compact_revision, canceled.header.expect("a header").revision), (3, 0));
    let legal = next(&mut responses).await;
    assert!(legal.created && !legal.canceled);
}

#[tokio::test]
async fn stopping_the_proxy_ends_streams_at_once() {
    let mut cluster = Cluster::local(&[]).await;
    let mut responses = open(&cluster, vec![create(0, "")]).await;
    assert!(next(&mut responses).await.created);
    assert_eq!(cluster.proxy.in_flight(), 1);
    cluster.proxy.stop();
    let status = responses.message().await.expect_err("the end");
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: server stopped"));
    (&mut cluster.serving).await.expect("serving ends");
}

#[tokio::test]
async fn a_client_that_ends_no_watches_keeps_only_itself_out() {
    // A connection's share is then two streams.
    let cluster = Cluster::with_room_for(1, World::new(&[])).await;
    let forgetful = cluster.channel().await;
    // It lives until the sender of its requests is dropped.
    let watch = async |channel: &Channel| {
        let (asks, asked) = mpsc::unbounded_channel::<WatchRequest>();
        let responses = WatchClient::new(channel.clone()).watch(UnboundedReceiverStream::new(asked)).await?;
        Ok::<_, Status>((asks, responses.into_inner()))
    };
    let first = watch(&forgetful).await.expect("a stream");
    let _second = watch(&forgetful).await.expect("a stream");
    let refused = watch(&forgetful).await.expect_err("it has two");
    let names_limit = refused.message().contains("this connection has reached its limit of watches");
    assert!(refused.code() == Code::ResourceExhausted && names_limit, "{refused}");
    Client::new(forgetful.clone()).put("k", "1").await.expect("what works is counted apart");

    let others = cluster.channel().await;
    let _third = watch(&others).await.expect("there is a place for somebody else");
    let late = cluster.channel().await;
    Client::new(late.clone()).put("k", "2").await.expect("its connection is admitted");
    let rest = cluster.budget.take_overhead_anyway(Overhead::Connection, cluster.budget.idle_room());
    let full = watch(&late).await.expect_err("all memory is taken");
    assert_eq!(
        (full.code(), full.message()),
        (Code::Unavailable, error::TOO_MANY_REQUESTS.message),
        "clients retry that"
    );
    drop((first, rest));
    // The proxy hears of it a moment later.
    while cluster.proxy.in_flight() > 2 {
        tokio::task::yield_now().await;
    }
    watch(&forgetful).await.expect("it has ended one");
}

#[tokio::test]
async fn a_connection_that_leaks_streams_leaves_the_reserve_and_a_fifth_of_the_rest_to_others() {
    let cluster = Cluster::start(World::new(&[]), &[1, 2, 3], HashMap::new(), |_| {}).await;
    let (channel, other) = (cluster.channel().await, cluster.channel().await);
    for admitted in [&channel, &other] {
        Client::new(admitted.clone()).put("k", "1").await.expect("served");
    }
    let free = reserved_bytes(&cluster.budget) + 80 * STREAM_BYTES;
    let _others = cluster.budget.take_overhead_anyway(Overhead::Watch, cluster.budget.idle_room() - free);
    let (mut leaking, mut leaked) = (WatchClient::new(channel), Vec::new());
    while let Ok(stream) = leaking.watch(tokio_stream::pending::<WatchRequest>()).await {
        leaked.push(stream);
    }
    assert_eq!(leaked.len(), 64);
    let requests = tokio_stream::iter([create(0, "")]).chain(tokio_stream::pending());
    let response = next(&mut WatchClient::new(other).watch(requests).await.expect("a stream").into_inner()).await;
    assert!(response.created && !response.canceled, "{response:?}");
}

#[tokio::test]
async fn an_oversized_watch_request_gets_the_same_error_as_other_calls() {
    let cluster = Cluster::local(&[]).await;
    let create = WatchCreateRequest { key: vec![7; 3 << 20].into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let status = open(&cluster, vec![request]).await.message().await.expect_err("too large");
    assert!(status.code() == Code::ResourceExhausted && status.message().contains("larger than max"), "{status}");
}
