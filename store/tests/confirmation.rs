//! A leader that is cut off cannot know whether it was replaced, however little time its clock has counted (rules F1, L4, O8, Q2).

use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use braid_proto::key::{lease_key, user_key};
use braid_proto::pb::{GrantLeaseRequest, KeepLeaseRequest, ReadRequest, region_request, region_response};

use crate::transactions::cluster::{Cluster, ClusterHandle, anchor};
use crate::transactions::coordinator::text;
use crate::watch::listener::Listener;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

async fn put(world: &ClusterHandle, key: &str) -> i64 {
    let put = PutRequest { key: text(key), ..Default::default() };
    match world.ask_once(&user_key(key.as_bytes()), region_request::Op::Put(put), WAIT_TIMEOUT).await {
        region_response::Result::Put(put) => put.header.expect("a header").revision,
        other => panic!("{key}: {other:?}"),
    }
}

/// The revision at which store 1 reads a key of its region; `None`: it refuses.
async fn read_revision(world: &ClusterHandle) -> Option<i64> {
    let range = Some(RangeRequest { key: text("a"), ..Default::default() });
    let op = region_request::Op::Read(ReadRequest { range, ..Default::default() });
    match world.send_to(1, &anchor('a'), op, WAIT_TIMEOUT).await {
        region_response::Result::Range(range) => Some(range.header.expect("a header").revision),
        region_response::Result::Refusal(_) => None,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn cut_off_leader_serves_only_revisions_that_it_was_confirmed_for() {
    let cluster = Cluster::start().await;
    let world = &cluster.world;
    put(world, "a").await;
    let confirmed = put(world, "n").await;
    assert_eq!(read_revision(world).await, Some(confirmed));
    world.faults.isolate(1);
    assert_eq!(read_revision(world).await, Some(confirmed), "no successor can have written up to this revision");
    put(world, "n").await;
    assert_eq!(read_revision(world).await, None);
}

#[tokio::test(start_paused = true)]
async fn cut_off_leader_promises_no_revision_heard_afterwards() {
    let cluster = Cluster::start().await;
    let world = &cluster.world;
    let (route, _) = world.leader(&anchor('a')).await;
    let mut listener = Listener::new(cluster.watch(1));
    let follow = listener.join((route.region.0, route.epoch), (anchor('a'), anchor('b')), 1, false).await;
    // The region becomes quiescent, and is promised the writes of another one without being looked at.
    for _ in 0..3 {
        listener.wait_for(follow, put(world, "n").await).await;
    }
    world.faults.isolate(1);
    let unconfirmed = put(world, "n").await;
    listener.pass_on(unconfirmed);
    listener.left(follow).await;
    assert_eq!(listener.follows[&follow].frontier, unconfirmed - 1);
}

#[tokio::test(start_paused = true)]
async fn cut_off_leader_renews_no_lease() {
    let cluster = Cluster::start().await;
    let (world, record) = (&cluster.world, lease_key(7));
    let grant = region_request::Op::GrantLease(GrantLeaseRequest { id: 7, ttl: 60, ..Default::default() });
    world.ask_once(&record, grant, WAIT_TIMEOUT).await;
    let (_, leader) = world.leader(&record).await;
    let keep_alive = || {
        let op = region_request::Op::KeepLease(KeepLeaseRequest { id: 7, ..Default::default() });
        world.send_to(leader, &record, op, WAIT_TIMEOUT)
    };
    assert!(matches!(keep_alive().await, region_response::Result::KeepLease(kept) if kept.ttl == 60));
    world.faults.isolate(leader);
    assert!(matches!(keep_alive().await, region_response::Result::Refusal(_)));
}
