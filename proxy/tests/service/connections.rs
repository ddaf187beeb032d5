//! Tests a proxy whose memory allows no more connections.

use std::collections::HashMap;
use std::time::Duration;

use braid_common::budget::{Overhead, OverheadCharge};
use braid_proto::etcd::etcdserverpb::WatchRequest;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_proxy::in_flight::connections::CONNECTION_BYTES;
use socket2::{SockFilter, SockRef};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::cluster::Cluster;
use crate::world::World;

const REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";

/// Takes all the memory for connections, except that of `count`.
fn leave_connections(cluster: &Cluster, count: usize) -> OverheadCharge {
    let for_connections = cluster.budget.idle_bytes_max() - cluster.budget.idle_bytes_max() / 16;
    cluster.budget.take_overhead_anyway(Overhead::Connection, for_connections - count * CONNECTION_BYTES)
}

/// Connects from another address than the proxy's. Returns the connection if the proxy serves it.
async fn connect_remotely(cluster: &Cluster) -> Option<TcpStream> {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 2], 0).into()).expect("an address of loopback");
    let mut stream = socket.connect(cluster.address).await.expect("the proxy listens");
    stream.write_all(REQUEST).await.ok()?;
    stream.read_u8().await.ok().map(|_| stream)
}

#[tokio::test]
async fn connections_beyond_the_limit_are_closed_until_others_end() {
    // Without keepalive there is no sweep to wait for.
    let cluster = Cluster::start(World::new(&[]), &[1, 2, 3], HashMap::new(), |config| {
        config.connections.keepalive_interval = None
    })
    .await;
    let _others = leave_connections(&cluster, 1);
    let idle = connect_remotely(&cluster).await.expect("it fits");
    assert!(connect_remotely(&cluster).await.is_none());
    assert!(limits_reached::reached_lately().contains(&ClientBound::Connections));

    drop(idle);
    // The proxy notices the end a moment later.
    let reconnects = async {
        while connect_remotely(&cluster).await.is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), reconnects).await.expect("there is room again");
}

#[tokio::test]
async fn a_client_on_the_same_machine_gets_in_beyond_the_limit_even_after_many_local_watchers() {
    let cluster = Cluster::start(World::new(&[]), &[1, 2, 3], HashMap::new(), |_| {}).await;
    let _others = leave_connections(&cluster, 0);
    let mut watchers = Vec::new();
    for _ in 0..40 {
        let mut watcher = WatchClient::new(cluster.channel().await);
        watcher.watch(tokio_stream::pending::<WatchRequest>()).await.expect_err("it is closed");
        watchers.push(watcher);
    }
    cluster.client().await.put("k", "1").await.expect("served");
}

#[tokio::test]
async fn new_connections_take_the_places_of_dead_ones_and_not_of_an_idle_one() {
    let cluster = Cluster::start(World::new(&[]), &[1, 2, 3], HashMap::new(), |_| {}).await;
    let _others = leave_connections(&cluster, 3);
    let _idle = connect_remotely(&cluster).await.expect("it fits");
    let silent = connect_remotely(&cluster).await.expect("it fits");
    let mut unacknowledged = connect_remotely(&cluster).await.expect("it fits");
    for dead in [&silent, &unacknowledged] {
        // `BPF_RET 0` drops every incoming packet, as a failed load balancer does.
        SockRef::from(dead).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).expect("a filter");
    }
    // The kernel sends no keepalive probes while it retransmits the response to this request.
    unacknowledged.write_all(REQUEST).await.expect("sent");

    let (first, second) = tokio::join!(connect_remotely(&cluster), connect_remotely(&cluster));
    assert!(first.is_some() && second.is_some(), "they have waited for the sweep");
    assert!(connect_remotely(&cluster).await.is_none(), "the idle connection has answered its probes");
}
