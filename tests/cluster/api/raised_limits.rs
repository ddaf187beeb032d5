//! What programs that have outgrown etcd rely on: raised limits and large leases.

use braid_loadtest::client::range;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::PutRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::validate::REQUEST_BYTES_MAX;
use etcd_client::{Client, ConnectOptions, Permission, PutOptions};

use crate::harness::TestCluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_put_is_served() {
    // As in etcd, the election timeout sets the time limit of a write. A busy machine needs more than the default for this one.
    let cluster = TestCluster::dev(&[
        "--max-request-bytes=104857600",
        "--request-memory-bytes=1GiB",
        "--quota-backend-bytes=0",
        "--election-timeout=30000",
    ]);
    let mut kv = KvClient::connect(cluster.endpoints[0].clone()).await.unwrap().max_decoding_message_size(usize::MAX);
    let put = |bytes| PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    // The key, the tags and the lengths take eight bytes.
    let largest = REQUEST_BYTES_MAX - 8;
    kv.put(put(largest)).await.unwrap();
    assert_eq!(kv.put(put(largest + 1)).await.unwrap_err().message(), error::REQUEST_TOO_LARGE.message);
    assert_eq!(kv.range(range("k", "l")).await.unwrap().into_inner().kvs[0].value.len(), largest);
}

/// The lease's keys do not fit into the memory for requests, so listing them would fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_users_own_keys_are_not_listed_to_check_its_right_to_a_lease() {
    let cluster = TestCluster::dev(&["--request-memory-bytes=16MiB", "--bcrypt-cost=4"]);
    let mut root = Client::connect(&cluster.endpoints, None).await.unwrap();
    let lease = root.lease_grant(3_600, None).await.unwrap().id();
    let leased = || Some(PutOptions::new().with_lease(lease));
    for number in 0..32 {
        root.put(format!("app/{number}{}", "x".repeat(256 << 10)), "", leased()).await.unwrap();
    }
    for name in ["root", "app"] {
        root.user_add(name, "secret", None).await.unwrap();
        root.role_add(name).await.unwrap();
        root.user_grant_role(name, name).await.unwrap();
    }
    root.role_grant_permission("app", Permission::read_write("app/").with_prefix()).await.unwrap();
    root.auth_enable().await.unwrap();
    let login = |name| Client::connect(&cluster.endpoints, Some(ConnectOptions::new().with_user(name, "secret")));
    let (mut root, mut app) = (login("root").await.unwrap(), login("app").await.unwrap());
    for foreign in ["app.", "app0"] {
        app.put("app/k", "", leased()).await.unwrap();
        root.put(foreign, "", leased()).await.unwrap();
        assert!(app.put("app/k", "", leased()).await.unwrap_err().to_string().contains("permission denied"));
        root.delete(foreign, None).await.unwrap();
    }
}
