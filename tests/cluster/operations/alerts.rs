//! Alert rules, braid's own (`docs/deploy/monitoring`) and those by etcd's names (`tests/alerts`), say of a cluster what is true:
//! nothing as long as it is well, and what is wrong with it otherwise. Prometheus's own `promtool` judges what the processes
//! have said of themselves.

use std::path::Path;

use braid_loadtest::process::{ChildProcess, ProcessSpec};
use braid_proto::error::NO_SPACE;
use braid_proto::etcd::etcdserverpb::PutRequest;
use braid_scripts::rng::TestRng;
use tokio::runtime::Runtime;

use crate::api::leases::client::LeaseTestClient;
use crate::faults::kill::{counted, wait_fully_replicated};
use crate::harness::delays::slow_library;
use crate::harness::{TestCluster, acquire_permit, free_url, http_get, must_run, spec, texts, wait_for};
use recording::MetricsRecording;

pub(crate) mod recording;
mod rule_files;

/// Longer than any rule waits before it fires, in minutes.
pub const LONG: usize = 25;
/// What rules may say of any cluster here: tests run unoptimised on busy cores, where everything takes long at times.
pub const SLOW_MACHINE: [&str; 6] = [
    "BraidDiskSlow",
    "BraidRequestsSlow",
    "etcdGRPCRequestsSlow",
    "etcdMemberCommunicationSlow",
    "etcdHighFsyncDurations",
    "etcdHighCommitDurations",
];

/// What dashboards made for etcd show of a server that has had something to do, and what administrators ask for besides.
const SHOWN: [&str; 27] = [
    "braid_build_info",
    "etcd_disk_backend_commit_duration_seconds_count",
    "etcd_disk_wal_fsync_duration_seconds_count",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_mvcc_put_total",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds_count",
    "etcd_network_peer_sent_bytes_total",
    "etcd_server_client_requests_total",
    "etcd_server_has_leader",
    "etcd_server_id",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_quota_backend_bytes",
    "etcd_server_version",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds_count",
    "grpc_server_msg_received_total",
    "grpc_server_msg_sent_total",
    "grpc_server_started_total",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_virtual_memory_bytes",
];
/// What it shows at 0 as long as all is well.
const SHOWN_EMPTY: [&str; 10] = [
    "etcd_debugging_mvcc_pending_events_total",
    "etcd_debugging_mvcc_range_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_range_total",
    "etcd_mvcc_txn_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_learner_promote_successes",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
];

/// Fails unless each server's page has everything, on its client port and beside it.
fn has_all(cluster: &mut TestCluster) {
    for (number, endpoint) in cluster.endpoints.clone().iter().enumerate() {
        for url in [endpoint.clone(), cluster.metrics_of(&format!("n{}", number + 1))] {
            for name in SHOWN {
                // Some are measured every few seconds.
                wait_for(&format!("{url} to have {name}"), || (counted(&url, name) > Some(0.0)).then_some(()));
            }
            let (_, page) = http_get(&url, "/metrics").expect("served");
            for name in SHOWN_EMPTY {
                assert!(page.contains(&format!("\n{name}")), "{url} lacks {name}");
            }
        }
    }
    let leaders = cluster.endpoints.iter().filter_map(|url| counted(url, "etcd_server_is_leader")).sum::<f64>();
    assert_eq!(leaders, 1.0);
    wait_for("exactly one member to report the key count", || {
        let reporting = cluster.endpoints.iter().filter(|url| counted(url, "braid_placement_keys") > Some(0.0));
        (reporting.count() == 1).then_some(())
    });
}

/// Puts a key at each endpoint; what is rejected is not counted here.
async fn put(clients: &[LeaseTestClient]) {
    for client in clients {
        _ = client.put("k", 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_say_nothing_of_a_healthy_cluster_and_name_what_is_down() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "2"]);
    wait_fully_replicated(&cluster, 2);
    wait_served(&cluster.endpoints);
    let clients: Vec<LeaseTestClient> =
        cluster.endpoints.iter().map(|endpoint| LeaseTestClient::at(endpoint)).collect();
    let mut recording = MetricsRecording::new(&cluster.endpoints);
    for _ in 0..LONG {
        put(&clients).await;
        recording.minute();
    }
    recording.fires(&[], &SLOW_MACHINE);
    has_all(&mut cluster);

    cluster.processes[2].kill().expect("it can be killed");
    // Who led here is followed by others; what meanwhile fails is no lasting trouble.
    wait_served(&cluster.endpoints[..2]);
    for _ in 0..LONG {
        put(&clients[..2]).await;
        recording.minute();
    }
    // Placement says so after a minute, which the test may or may not take.
    let may = [&SLOW_MACHINE[..], &["BraidStoreSilent"]].concat();
    recording.fires(&["BraidDown", "etcdMembersDown"], &may);

    cluster.processes[1].kill().expect("it can be killed");
    wait_for("the last one to notice that nobody leads", || {
        (counted(&cluster.endpoints[0], "etcd_server_has_leader") == Some(0.0)).then_some(())
    });
    (0..5).for_each(|_| recording.minute());
    let must = ["BraidDown", "BraidNoLeader", "etcdInsufficientMembers", "etcdMembersDown", "etcdNoLeader"];
    recording.fires(&must, &may);
}

/// Waits until puts at these servers succeed, and placement has heard who leads now.
fn wait_served(servers: &[String]) {
    for endpoint in servers {
        wait_for("a server to serve", || {
            let (status, _) = http_get(endpoint, "/readyz").ok()?;
            (status == 200).then_some(())
        });
    }
    let regions = |state, count| format!("\nbraid_placement_regions{{state=\"{state}\"}} {count}\n");
    let (known, led) = (regions("known", 2), regions("leaderless", 0));
    wait_for("placement to know a leader of both regions", || {
        let mut pages = servers.iter().filter_map(|endpoint| http_get(endpoint, "/metrics").ok());
        pages.any(|(_, page)| page.contains(&known) && page.contains(&led)).then_some(())
    });
}

/// One server, with a quota if that is given, and more in its environment.
fn dev(dir: &Path, quota: Option<&str>, env: Vec<(String, String)>) -> (ChildProcess, String) {
    let url = free_url();
    let mut args = texts(&["dev", "--listen-client-urls", &url, "--data-dir"]);
    args.push(dir.join("data").display().to_string());
    args.extend(quota.into_iter().flat_map(|quota| texts(&["--quota-backend-bytes", quota])));
    let mut process = ChildProcess::start(ProcessSpec { env, ..spec(dir, "dev", args) }).expect("the program starts");
    wait_for("the server to be healthy", || {
        must_run(&mut process);
        http_get(&url, "/health").is_ok_and(|(status, _)| status == 200).then_some(())
    });
    (process, url)
}

#[test]
fn rules_say_when_the_quota_is_used_up() {
    let (_turn, dir) = (acquire_permit(), tempfile::tempdir().expect("a temporary folder"));
    let (_server, url) = dev(dir.path(), Some("16000000"), Vec::new());
    let mut recording = MetricsRecording::new(std::slice::from_ref(&url));
    let runtime = Runtime::new().expect("threads");
    let client = runtime.block_on(async { LeaseTestClient::at(&url) });
    let mut rng = TestRng::new(1);
    // With one key, a rewrite could drop overwritten values and get below the quota again.
    for key in 0_u32.. {
        let value = rng.bytes(500_000).into();
        let put = PutRequest { key: key.to_string().into(), value, ..PutRequest::default() };
        match runtime.block_on(client.kv.clone().put(put)) {
            Ok(_) => {}
            Err(status) if status.message() == NO_SPACE.message => break,
            Err(status) => panic!("{status}"),
        }
    }
    // On a busy machine, the burst is throttled for a second. The recording would stretch that to many minutes.
    wait_for("the throttle to end", || {
        let (_, page) = http_get(&url, "/metrics").ok()?;
        let limit = page.lines().find_map(|line| line.strip_prefix("braid_store_put_limit_bytes_per_second "))?;
        (limit.parse() == Ok(0.0)).then_some(())
    });
    (0..LONG).for_each(|_| recording.minute());
    // How much it would be in four hours may be more than the quota as well.
    let must = ["BraidStoreFull", "BraidStoreNearlyFull", "etcdDatabaseQuotaLowSpace"];
    recording.fires(&must, &[&SLOW_MACHINE[..], &["etcdExcessiveDatabaseGrowth"]].concat());
}

#[test]
fn rules_say_when_the_disk_is_slow() {
    let (_turn, dir) = (acquire_permit(), tempfile::tempdir().expect("a temporary folder"));
    let slow = dir.path().join("slow");
    let env = [("LD_PRELOAD", slow_library(dir.path())), ("SLOW_SYNCS", slow.display().to_string())];
    let (_server, url) = dev(dir.path(), None, env.map(|(name, value)| (name.to_owned(), value)).into());
    let runtime = Runtime::new().expect("threads");
    let clients = runtime.block_on(async { [LeaseTestClient::at(&url)] });
    let mut recording = MetricsRecording::new(std::slice::from_ref(&url));
    std::fs::write(&slow, "").expect("a temporary folder can be written");
    for _ in 0..16 {
        runtime.block_on(put(&clients));
        recording.minute();
    }
    let must = ["BraidDiskSlow", "etcdGRPCRequestsSlow", "etcdHighFsyncDurations"];
    recording.fires(&must, &["BraidRequestsSlow", "etcdHighCommitDurations"]);
}
