//! HashKV.

use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{HashKvRequest, HashKvResponse, MemberListRequest};
use braid_proto::pb::{ClosedBy, region_response};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::client::{fails_as, revision};
use crate::cluster::Cluster;
use crate::world::StoreBehaviour;

/// Four regions with a few keys in each.
async fn filled() -> (Cluster, MaintenanceClient<Channel>) {
    let cluster = Cluster::local(&["c", "f", "t"]).await;
    for (i, key) in ["a", "b", "c", "e", "f", "s", "t", "z", "a", "f"].iter().enumerate() {
        cluster.world.put(key, &i.to_string());
    }
    let client = MaintenanceClient::new(cluster.channel().await);
    (cluster, client)
}

async fn hash(client: &mut MaintenanceClient<Channel>, revision: i64) -> Result<HashKvResponse, Status> {
    let mut request = Request::new(HashKvRequest { revision });
    request.set_timeout(Duration::from_secs(20));
    Ok(client.hash_kv(request).await?.into_inner())
}

#[tokio::test]
async fn the_hash_of_an_empty_store_is_etcds_and_not_zero() {
    let cluster = Cluster::local(&["c"]).await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let plain = client.hash(braid_proto::etcd::etcdserverpb::HashRequest {}).await.expect("served").into_inner();
    assert_eq!([plain.hash, hash(&mut client, 0).await.expect("served").hash], [1_084_519_789; 2]);
}

#[tokio::test]
async fn the_hash_is_that_of_the_whole_wherever_regions_are_cut() {
    let (cluster, mut client) = filled().await;
    let found = hash(&mut client, 0).await.expect("served");
    assert_eq!(found.hash, cluster.world.hash_of_all(11).crc);
    assert_eq!((revision(&found.header), found.compact_revision, found.hash_revision), (11, -1, 11));
    assert_eq!(found.header.expect("a header").member_id, crate::cluster::MEMBER);
    let plain = client.hash(braid_proto::etcd::etcdserverpb::HashRequest {}).await.expect("served").into_inner();
    assert_eq!((plain.hash, revision(&plain.header)), (found.hash, 11));
    let older = hash(&mut client, 7).await.expect("served");
    assert_eq!(older.hash, cluster.world.hash_of_all(7).crc);
    assert_eq!((revision(&older.header), older.hash_revision), (11, 7));
    assert_ne!(older.hash, found.hash);

    // The routes are old now: what was one region's is asked of two.
    cluster.world.split("e");
    cluster.world.split("b");
    assert_eq!(hash(&mut client, 0).await.expect("served").hash, found.hash);
}

#[tokio::test]
async fn only_a_closed_cluster_is_hashed_at_its_leaders() {
    let (cluster, mut client) = filled().await;
    let mut members = ClusterClient::new(cluster.channel().await);
    for (restore, call) in [(false, "hash"), (true, "hash at the leader")] {
        cluster.placement.word.lock().closed_by = Some(ClosedBy { restore, ..ClosedBy::default() });
        members.member_list(MemberListRequest { linearizable: true }).await.expect("placement answers");
        cluster.world.take_calls();
        assert_eq!(hash(&mut client, 0).await.expect("served").hash, cluster.world.hash_of_all(11).crc);
        let calls = cluster.world.take_calls();
        assert_eq!(calls.iter().filter(|made| made.ends_with(call)).count(), 4, "{calls:?}");
    }
}

#[tokio::test]
async fn revisions_are_judged_as_etcd_does() {
    let (cluster, mut client) = filled().await;
    fails_as(hash(&mut client, 12).await, error::FUTURE_REVISION);
    cluster.world.set_compacted(5);
    fails_as(hash(&mut client, 4).await, error::COMPACTED);
    let found = hash(&mut client, 5).await.expect("served");
    assert_eq!((found.compact_revision, found.hash_revision), (-1, 5));
}

/// So that members on both sides of a compaction can be compared.
#[tokio::test]
async fn a_revision_has_the_same_hash_before_and_after_its_compaction() {
    let (cluster, mut client) = filled().await;
    let mut before = Vec::new();
    for compacted in [5, 8] {
        let at = hash(&mut client, compacted).await.expect("served");
        cluster.world.compact(compacted).expect("it has happened");
        let after = hash(&mut client, compacted).await.expect("served");
        assert_eq!(after, at);
        before.push(after.compact_revision);
    }
    assert_eq!(before, [-1, 5], "what was compacted before");
    let newest = hash(&mut client, 0).await.expect("served");
    assert_eq!((newest.compact_revision, newest.hash_revision), (8, 11), "what is compacted now");
    cluster.world.compact(11).expect("it has happened");
    assert_eq!(hash(&mut client, 0).await.expect("served").compact_revision, 11);
}

#[tokio::test]
async fn a_store_that_has_compacted_more_makes_it_begin_again() {
    let (cluster, mut client) = filled().await;
    let compacted = region_response::Result::Error(error::COMPACTED.into());
    cluster.world.script(1, StoreBehaviour::Answer(compacted));
    let found = hash(&mut client, 0).await.expect("served");
    assert_eq!(found.hash, cluster.world.hash_of_all(11).crc);
}

#[tokio::test]
async fn a_long_hash_has_placement_hold_its_history() {
    let cluster = Cluster::local(&[]).await;
    cluster.world.put("a", "1");
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let ends = [1, 2, 3].map(|store| {
        let (end, ended) = tokio::sync::oneshot::channel();
        cluster.world.script(store, StoreBehaviour::Hold(ended));
        end
    });
    let mut held = cluster.placement.held_revision.subscribe();
    let (found, ()) = tokio::join!(hash(&mut client, 0), async {
        let is_held = tokio::time::timeout(Duration::from_secs(20), held.wait_for(|revision| *revision == 2));
        is_held.await.expect("in time").expect("placement runs");
        ends.into_iter().for_each(|end| _ = end.send(()));
    });
    assert_eq!(found.expect("served").hash, cluster.world.hash_of_all(2).crc);
}
