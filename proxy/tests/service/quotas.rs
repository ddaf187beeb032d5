//! Tests which requests a blocked prefix rejects.

use braid_proto::error::NO_SPACE;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, MemberListRequest, RequestOp, TxnRequest};
use braid_proto::etcd::v3lockpb::LockRequest;
use braid_proto::etcd::v3lockpb::lock_client::LockClient;
use braid_proto::pb::BlockedPrefixes;

use crate::client::{fails_as, keys, put_op, range, range_op};
use crate::cluster::Cluster;

async fn set_blocked(cluster: &Cluster, blocked: Option<BlockedPrefixes>) {
    cluster.placement.word.lock().blocked = blocked;
    let mut members = ClusterClient::new(cluster.channel().await);
    members.member_list(MemberListRequest { linearizable: true }).await.expect("it sends a heartbeat");
}

#[tokio::test]
async fn a_blocked_prefix_rejects_whatever_could_put_a_key_there_and_nothing_else() {
    let cluster = Cluster::local(&[]).await;
    let mut client = cluster.client().await;
    client.put("/a/1", "v").await.expect("served");
    set_blocked(&cluster, Some(BlockedPrefixes { prefixes: vec!["/a/".into()], is_partial: false })).await;

    fails_as(client.put("/a/1", "w").await, NO_SPACE);
    let nested = TxnRequest { failure: vec![put_op("/a/2", "v")], ..TxnRequest::default() };
    let success = vec![put_op("/b/1", "v"), RequestOp { request: Some(Request::RequestTxn(nested)) }];
    fails_as(client.txn(TxnRequest { success, ..TxnRequest::default() }).await, NO_SPACE);
    let lock = LockRequest { name: "/a".into(), lease: 0 };
    fails_as(LockClient::new(cluster.channel().await).lock(lock).await, NO_SPACE);
    assert_eq!(keys(&client.range(range("/", "0")).await.expect("served")), "/a/1");

    let delete = DeleteRangeRequest { key: "/a/1".into(), ..DeleteRangeRequest::default() };
    let delete = RequestOp { request: Some(Request::RequestDeleteRange(delete)) };
    let success = vec![range_op(range("/a/1", "")), delete, put_op("/b/1", "v")];
    client.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("served");
    set_blocked(&cluster, None).await;
    client.put("/a/2", "v").await.expect("served");
    assert_eq!(keys(&client.range(range("/", "0")).await.expect("served")), "/a/2 /b/1");
}
