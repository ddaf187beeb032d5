//! The role `braid-monitor`, and the quotas that a tenant sees. `access::permissions` makes every other call as a monitor.

use std::time::Instant;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::{KeepHistoryRequest, QuotaListRequest, ReadVersionsRequest};
use serde_json::Value;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Endpoint;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_for};

const VALUE: &str = "classified";

/// A server with the certificate users `mon`, `shop` and `keeper`, who is an administrator, and two prefixes with quotas.
fn start() -> TestCluster {
    let cluster = TestCluster::secure().with_servers(1, &[]).with_users();
    let root = Etcdctl::of(&cluster);
    for (user, role) in [("mon", "braid-monitor"), ("shop", "shop"), ("keeper", "braid-admin")] {
        cluster.security.clients().sign(user, 365);
        root.lines(&["role", "add", role]);
        root.lines(&["user", "add", user, "--no-password"]);
        root.lines(&["user", "grant-role", user, role]);
    }
    root.lines(&["role", "grant-permission", "shop", "readwrite", "/shop/", "--prefix"]);
    // A part of another tenant's prefix does not show its quota.
    root.lines(&["role", "grant-permission", "shop", "read", "/mail/public/", "--prefix"]);
    for prefix in ["/mail/", "/shop/"] {
        cluster.admin(&["quota", "set", prefix, "--bytes", "1GiB"]);
        ["old", VALUE].into_iter().for_each(|value| root.put(&format!("{prefix}key"), value));
    }
    for user in ["app", "shop"] {
        cluster.admin(&["limit", "set", user, "--requests", "4"]);
    }
    cluster
}

/// The JSON of `braid admin WORDS`, or its error.
fn admin_as(cluster: &TestCluster, user: &'static str, words: &str) -> Result<Value, String> {
    let args: Vec<&str> = words.split(' ').chain(["--output=json"]).collect();
    let output = cluster.security.client(user).run_admin(&cluster.endpoints[0], &args);
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_monitor_sees_health_load_and_sizes_and_a_tenant_its_own_quota() {
    let cluster = start();
    let ask = |user, words| admin_as(&cluster, user, words).unwrap();
    let is_denied =
        |user, words| admin_as(&cluster, user, words).is_err_and(|why| why.contains("requires a user with"));
    let quotas = |user| {
        let list = ask(user, "quota list");
        list["quotas"].as_array().unwrap().iter().map(|quota| quota["prefix"].as_str().unwrap()).collect::<String>()
    };
    assert_eq!(["mon", "keeper", "shop"].map(quotas), ["/mail//shop/", "/mail//shop/", "/shop/"]);

    let limits = |user| ask(user, "limit list")["limits"].as_array().unwrap().len();
    assert_eq!(["mon", "keeper", "shop"].map(limits), [2, 2, 1]);

    assert!(ask("mon", "health")["findings"].is_array());
    let usage = ask("mon", "usage --bytes");
    assert_eq!(usage, cluster.admin(&["usage", "--bytes"]));
    let bytes = ["live_bytes", "history_bytes"].map(|field| usage["total"][field].as_u64());
    assert_eq!(bytes, [Some(2 * (9 + 10)), Some(2 * (9 + 3))]);
    let shop = Etcdctl::with(&cluster.endpoints[0], &cluster.security.client("shop"));
    wait_for("the tenant in the load", || {
        shop.put("/shop/key", VALUE);
        ask("mon", "load").to_string().contains("\"shop\"").then_some(())
    });
    assert!(!ask("keeper", "load").to_string().contains("shop"));

    for words in [
        "quota set /shop/ --bytes 2GiB --yes",
        "quota remove /shop/",
        "limit set app --requests 1",
        "store list",
        "slow",
    ] {
        assert!(is_denied("mon", words) && is_denied("shop", words), "{words}");
    }
    assert!(["health", "load", "usage /shop/ --bytes"].into_iter().all(|words| is_denied("shop", words)));
    assert!(is_denied("keeper", "usage --bytes"));

    // A role of that name with permissions was made for something else.
    Etcdctl::of(&cluster).lines(&["role", "grant-permission", "braid-monitor", "read", "/alerts/", "--prefix"]);
    assert!(["health", "load", "usage --bytes"].into_iter().all(|words| is_denied("mon", words)));
    assert_eq!(quotas("mon"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_monitor_gets_no_values_from_the_calls_of_backups() {
    let cluster = start();
    let endpoint = Endpoint::from_shared(cluster.endpoints[0].clone()).unwrap();
    let mut archival = ArchivalClient::new(cluster.security.clients().dialler("mon").connect(endpoint).await.unwrap());
    let mut hold = archival.keep_history(KeepHistoryRequest::default()).await.unwrap().into_inner();
    assert!(hold.message().await.unwrap().is_some());
    assert_eq!(timeout(WAIT_TIMEOUT, hold.message()).await.expect("a monitor holds no history").unwrap(), None);
    let request = ReadVersionsRequest { revision: i64::MAX, block_compacted: Some(0), ..Default::default() };
    assert_eq!(archival.read_versions(request.clone()).await.unwrap_err().code(), Code::PermissionDenied);

    let sizes = ReadVersionsRequest { sizes_only: true, ..request };
    let (mut pages, mut lengths) = (archival.read_versions(sizes).await.unwrap().into_inner(), Vec::new());
    while let Some(page) = pages.message().await.unwrap() {
        assert!(page.block.is_none() && page.versions.iter().all(|it| it.kv.as_ref().unwrap().value.is_empty()));
        lengths.extend(page.value_bytes);
    }
    assert_eq!(lengths, [10, 3, 10, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_gets_at_most_one_new_list_of_quotas_per_second() {
    let cluster = start();
    let endpoint = Endpoint::from_shared(cluster.endpoints[0].clone()).unwrap();
    let mut shop = AdminClient::new(cluster.security.clients().dialler("shop").connect(endpoint).await.unwrap());
    let mut limit = async || shop.quota_list(QuotaListRequest {}).await.unwrap().into_inner().quotas[0].limit_bytes;
    let begun = Instant::now();
    assert_eq!(limit().await, 1 << 30);
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "2GiB"]);
    while limit().await != 2 << 30 {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "the list is never fetched again");
    }
    assert!(begun.elapsed().as_secs() >= 1, "placement was asked again after {:?}", begun.elapsed());
}
