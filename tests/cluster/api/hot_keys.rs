//! Transactions over two regions, many of which write the same key.

use braid_loadtest::client::range;
use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, request_op};
use futures::future::join_all;
use tonic::transport::Channel;

use crate::harness::{NO_FAILOVER, TestCluster};

const CLIENTS: i64 = 16;
const ROUNDS: i64 = 5;

/// Creates `file` and writes `hot`; with `swaps`, only if that is unchanged since a read.
async fn create(mut kv: KvClient<Channel>, hot: &str, file: String, swaps: bool) -> bool {
    let put = |key: String| RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() })),
    };
    let has_version = |key: &str, version| Compare {
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let mut compare = vec![has_version(&file, 0)];
    if swaps {
        compare.push(has_version(hot, version(&mut kv, hot).await));
    }
    let txn = TxnRequest { compare, success: vec![put(hot.to_owned()), put(file.clone())], failure: Vec::new() };
    let has_won = kv.txn(txn).await.expect("served").into_inner().succeeded;
    assert_eq!(version(&mut kv, &file).await, i64::from(has_won));
    has_won
}

async fn version(kv: &mut KvClient<Channel>, key: &str) -> i64 {
    kv.range(range(key.to_owned(), "")).await.expect("served").into_inner().kvs.first().map_or(0, |kv| kv.version)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_key_in_either_region_loses_no_write() {
    let cluster = TestCluster::dev(&["--stores", "1", "--split-keys", "m", NO_FAILOVER]);
    let mut kv = KvClient::new(Channel::from_shared(cluster.endpoints[0].clone()).expect("a URL").connect_lazy());
    for (hot, files, swaps) in [("a", "w", false), ("x", "b", false), ("c", "y", true), ("z", "d", true)] {
        let client = async |client| {
            for round in 0..ROUNDS {
                while !create(kv.clone(), hot, format!("{files}/{client}/{round}"), swaps).await {
                    assert!(swaps, "a new name is free");
                }
            }
        };
        join_all((0..CLIENTS).map(client)).await;
        assert_eq!(version(&mut kv, hot).await, CLIENTS * ROUNDS, "{hot}");
    }
}
