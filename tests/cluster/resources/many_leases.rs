//! A client leaks leases at servers with a real memory limit. Grants end while every server can still load all leases.

use std::path::Path;

use braid_loadtest::cluster::MemoryCgroup;
use braid_loadtest::disk::testing::report_skip;
use braid_loadtest::process::ChildProcess;
use braid_proto::error::TOO_MANY_LEASES;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use futures::future::join_all;
use futures::stream;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, http_get, must_run, stop, wait_for};

const MEMORY_BYTES: u64 = 256 << 20;
/// What the manual promises for that memory.
const LEASES_MAX: usize = 131_072;
const CONCURRENCY: usize = 64;

/// A control group with [`MEMORY_BYTES`]. It must outlive the cluster.
fn small_group() -> Option<MemoryCgroup> {
    let group = MemoryCgroup::new(Path::new("/sys/fs/cgroup"), "leases", MEMORY_BYTES);
    group.inspect_err(|why| report_skip(&format!("{why:#}"))).ok()
}

/// Starts `count` servers, of which n1 is in `group`.
fn servers(count: usize, group: &MemoryCgroup) -> TestCluster {
    let mut cluster = TestCluster::servers_of(count, &[NO_FAILOVER]);
    let small = cluster.process("n1");
    stop(small);
    *small = ChildProcess::start(small.spec().clone().in_group(group.dir())).expect("the program starts");
    cluster.wait_healthy();
    cluster
}

async fn client(url: &str) -> LeaseClient<Channel> {
    LeaseClient::connect(url.to_owned()).await.expect("it listens")
}

/// Grants a lease, or fails with the error for too many leases. Repeats the grant after an error of overload.
async fn grant(client: &mut LeaseClient<Channel>) -> Result<i64, Status> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match client.lease_grant(LeaseGrantRequest { ttl: 86_400, id: 0 }).await {
            Ok(granted) => return Ok(granted.into_inner().id),
            Err(status) if status.message() == TOO_MANY_LEASES.message => return Err(status),
            Err(status) => assert!(Instant::now() < deadline, "{status}"),
        }
        sleep(WAIT_TIMEOUT / 1_000).await;
    }
}

/// Grants leases until that is rejected, and returns their ids.
async fn leak(url: &str) -> Vec<i64> {
    let client = client(url).await;
    let until_rejected = async |mut client: LeaseClient<Channel>| {
        let mut ids = Vec::new();
        loop {
            match grant(&mut client).await {
                Ok(id) => ids.push(id),
                Err(status) => {
                    assert_eq!(status.code(), Code::ResourceExhausted);
                    return ids;
                }
            }
            assert!(ids.len() < 2 * LEASES_MAX / CONCURRENCY, "grants do not end");
        }
    };
    let ids = join_all(vec![client; CONCURRENCY].into_iter().map(until_rejected)).await.concat();
    assert!(ids.len() > LEASES_MAX * 99 / 100, "only {} leases were granted", ids.len());
    ids
}

/// How many leases the store of n1 leads.
fn leases_at_small_server(cluster: &mut TestCluster) -> Option<usize> {
    must_run(cluster.process("n1"));
    let (_, page) = http_get(&cluster.endpoints[0], "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix("braid_store_leases ")?.parse().ok())
}

fn wait_for_finding(cluster: &TestCluster) {
    wait_for("health to name the full store", || {
        let health = String::from_utf8(cluster.admin_output(&["health"]).stdout).ok()?;
        health.lines().any(|line| line.contains("lease grants are rejected") && line.contains("that n1 ")).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_restarts_with_all_leases_that_it_has_granted() {
    let Some(group) = small_group() else { return };
    let mut cluster = servers(1, &group);
    let ids = leak(&cluster.endpoints[0]).await;
    wait_for_finding(&cluster);

    cluster.process("n1").kill().expect("killed");
    cluster.process("n1").restart().expect("started");
    wait_for("all leases to be loaded", || leases_at_small_server(&mut cluster).filter(|count| *count >= ids.len()));
    cluster.wait_healthy();
    let mut client = client(&cluster.endpoints[0]).await;
    grant(&mut client).await.expect_err("the store is still full");
    let renewals = client.lease_keep_alive(stream::iter([LeaseKeepAliveRequest { id: ids[0] }])).await;
    let renewed = renewals.expect("opened").into_inner().message().await.expect("answered");
    assert_eq!(renewed.map(|renewed| renewed.ttl), Some(86_400));

    let excess = leases_at_small_server(&mut cluster).expect("a metric").saturating_sub(LEASES_MAX);
    for &id in &ids[..=excess] {
        client.lease_revoke(LeaseRevokeRequest { id }).await.expect("revoked");
    }
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while let Err(status) = grant(&mut client).await {
        assert!(Instant::now() < deadline, "{status}");
        sleep(WAIT_TIMEOUT / 1_000).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_less_memory_can_take_over_all_lease_regions() {
    let Some(group) = small_group() else { return };
    let mut cluster = servers(3, &group);
    let regions = |cluster: &TestCluster| -> Vec<String> {
        let list = cluster.admin(&["region", "list"]);
        list["regions"].as_array().expect("a list").iter().map(|region| region["id"].to_string()).collect()
    };
    let transfer_all = |cluster: &TestCluster, name| {
        let to = cluster.store_id(name).to_string();
        for region in regions(cluster) {
            cluster.admin_output(&["region", "transfer-leader", &region, "--to", &to]);
        }
    };
    cluster.admin(&["scheduler", "pause", "all"]);
    transfer_all(&cluster, "n2");
    let ids = leak(&cluster.endpoints[1]).await;
    wait_for_finding(&cluster);

    wait_for("the leases to be in several regions", || {
        cluster
            .admin_output(&["region", "split", "--region", &regions(&cluster)[0], "--by", "size"])
            .status
            .success()
            .then_some(())
    });
    wait_for("n1 to lead all leases", || {
        transfer_all(&cluster, "n1");
        leases_at_small_server(&mut cluster).filter(|count| *count >= ids.len())
    });
    grant(&mut client(&cluster.endpoints[0]).await).await.expect_err("the store is still full");
}
