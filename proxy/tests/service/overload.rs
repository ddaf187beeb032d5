//! Tests what clients see when they send more than the stores answer.

use std::collections::HashMap;
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{LeaseKeepAliveRequest, WatchRequest};
use braid_proto::key::lease_key;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use tonic::Code;
use tower::ServiceExt as _;

use crate::client::{Client, range};
use crate::cluster::Cluster;
use crate::world::{StoreBehaviour, World};

/// More than a proxy begins at once.
const FLOOD: usize = 1_000;

/// A cluster whose first store takes so long for each of its next requests, and a client of it.
async fn slow(takes: Duration) -> (Cluster, Client) {
    let cluster = Cluster::local(&[]).await;
    let mut client = cluster.client().await;
    client.put("first", "0").await.expect("served");
    (0..3 * FLOOD).for_each(|_| cluster.world.script(1, StoreBehaviour::Slow(takes)));
    (cluster, client)
}

#[tokio::test]
async fn puts_whose_turn_comes_too_late_are_refused_and_reach_no_store() {
    let (cluster, mut client) = slow(Duration::from_millis(400)).await;
    cluster.world.saturation.lock().cpu = true;
    cluster.world.take_calls();
    client.timeout = Duration::from_secs(1);
    let put = |number| {
        let mut client = client.clone();
        async move { client.put(&format!("k{number}"), "v").await.map(drop) }
    };
    let responses = join_all((0..3 * FLOOD).map(put)).await;
    let is_refused = |status: &tonic::Status| {
        (status.code(), status.message()) == (Code::ResourceExhausted, error::TOO_MANY_REQUESTS.message)
    };
    let refused: Vec<_> = (0..3 * FLOOD).filter(|number| responses[*number].as_ref().is_err_and(is_refused)).collect();
    assert!(!refused.is_empty() && responses.iter().any(Result::is_ok));
    let reached = cluster.world.take_calls().iter().filter(|call| call.ends_with("put")).count();
    assert!(reached > 0 && reached <= 3 * FLOOD - refused.len());
    for number in refused {
        assert_eq!(cluster.world.oracle(&range(&format!("k{number}"), "")).count, 0);
    }
}

#[tokio::test]
async fn no_put_is_queued_without_saturation_or_with_admission_control_off() {
    for is_on in [true, false] {
        let cluster =
            Cluster::start(World::new(&[]), &[1, 2, 3], HashMap::new(), move |config| config.admission_control = is_on)
                .await;
        let mut client = cluster.client().await;
        client.put("first", "0").await.expect("served");
        cluster.world.saturation.lock().cpu = !is_on;
        cluster.world.freeze(1);
        let put = |mut client: Client| async move { client.put("k", "1").await };
        let flood = tokio::spawn(join_all((0..FLOOD).map(|_| put(client.clone()))));
        let mut reached = 0;
        while reached < FLOOD {
            assert_eq!(cluster.proxy.queued(), 0);
            reached += cluster.world.take_calls().len();
            tokio::task::yield_now().await;
        }
        flood.abort();
    }
}

#[tokio::test]
async fn large_puts_that_wait_do_not_use_up_the_window_of_their_connection() {
    let (cluster, client) = slow(Duration::from_millis(100)).await;
    cluster.world.saturation.lock().cpu = true;
    let put = |number: usize| {
        let mut client = client.clone();
        async move { client.put(&format!("k{number}"), &"v".repeat(if number < 900 { 1 } else { 100_000 })).await }
    };
    for answer in join_all((0..FLOOD).map(put)).await {
        answer.expect("served");
    }
}

#[tokio::test]
async fn a_store_that_answers_nothing_keeps_out_neither_other_keys_nor_keep_alives() {
    let world = World::cut([lease_key(1), braid_proto::key::user_key(b"a"), braid_proto::key::user_key(b"m")]);
    let cluster = Cluster::start(world, &[1, 2, 3], HashMap::new(), |_| {}).await;
    let channel = cluster.channel().await;
    let mut client = Client::new(channel.clone());
    cluster.world.grant(7, 60);
    client.put("b", "0").await.expect("served");
    // It leads the keys from "m" on.
    cluster.world.freeze(1);
    let put = |mut client: Client| async move { client.put("x", "1").await };
    let flood = tokio::spawn(join_all((0..FLOOD).map(|_| put(client.clone()))));
    while cluster.proxy.in_flight() < FLOOD {
        tokio::task::yield_now().await;
    }
    let renewals = futures::stream::iter([LeaseKeepAliveRequest { id: 7 }]);
    let mut renewed = LeaseClient::new(channel).lease_keep_alive(renewals).await.expect("opened").into_inner();
    assert_eq!(renewed.message().await.expect("answered").expect("a message").ttl, 60);
    client.put("b", "1").await.expect("served");
    assert!(!flood.is_finished());
    flood.abort();
}

#[tokio::test]
async fn watch_streams_on_which_nothing_is_asked_are_no_load() {
    let cluster = Cluster::watched(&[]).await;
    let (watches, mut client) = (WatchClient::new(cluster.channel().await), cluster.client().await);
    let open = |_| {
        let mut watches = watches.clone();
        async move { watches.watch(futures::stream::pending::<WatchRequest>()).await.expect("opened") }
    };
    let _idle = join_all((0..300).map(open)).await;
    let mut put = std::pin::pin!(client.put("k", "1"));
    let mut queued = 0;
    let served = std::future::poll_fn(|context| {
        queued = queued.max(cluster.proxy.queued());
        context.waker().wake_by_ref();
        put.as_mut().poll(context)
    });
    served.await.expect("served");
    assert_eq!(queued, 0);
}

#[tokio::test]
async fn an_upload_that_stalls_ends_and_gives_its_memory_back() {
    let cluster = Cluster::impatient(Duration::from_millis(300)).await;
    let prefix = futures::stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(&[0, 0, 16, 0, 0, 10]))]);
    let body = tonic::body::Body::new(axum::body::Body::from_stream(prefix.chain(futures::stream::pending())));
    let request = http::Request::post("/etcdserverpb.KV/Put").header("content-type", "application/grpc").body(body);
    let response = cluster.channel().await.oneshot(request.expect("a request")).await.expect("answered");
    let status = tonic::Status::from_header_map(response.headers()).expect("an error");
    assert!(status.message().contains("waiting for the rest of the request"), "{status}");
}

#[tokio::test]
async fn small_puts_do_not_queue_behind_large_ones_that_wait_for_memory() {
    let cluster = Cluster::local(&[]).await;
    let mut client = cluster.client().await;
    client.put("first", "0").await.expect("served");
    let _others = cluster.leave_memory(0);
    cluster.world.saturation.lock().cpu = true;
    let put = |mut client: Client| async move { client.put("large", &"v".repeat(70_000)).await };
    let _waiting = tokio::spawn(join_all((0..200).map(|_| put(client.clone()))));
    while cluster.proxy.queued() == 0 {
        tokio::task::yield_now().await;
    }
    client.timeout = Duration::from_millis(500);
    client.put("small", "1").await.expect("served");
}
