//! The worst day: a majority is lost for good, with its directories. What is left is brought back, everything is replicated again,
//! and the lost ones that turn up after all harm nothing.

use std::fs;

use braid_loadtest::process::ChildProcess;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use futures::stream::{self, StreamExt as _};
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::{prefixes, wait_fully_replicated};
use crate::harness::{TestCluster, WAIT_TIMEOUT, stop, wait_for};
use crate::membership::members::{add, wait_copies};

mod copies;
mod export;
mod placement;
mod ranges;

/// Regions of the cluster.
const REGIONS: usize = 8;

/// A key in each region, and what it holds.
fn keys() -> Vec<(String, String)> {
    prefixes().iter().map(|prefix| (format!("{prefix}key"), format!("of {prefix}"))).collect()
}

/// The application at the first endpoint, which is the one that survives.
fn client(cluster: &TestCluster) -> Etcdctl {
    Etcdctl::with(&cluster.endpoints[0], &cluster.security.app())
}

/// Puts the keys, and waits until the first endpoint and every replica have them.
fn fill(cluster: &TestCluster) {
    let (all, one) = (Etcdctl::of(cluster), client(cluster));
    keys().iter().for_each(|(key, value)| all.put(key, value));
    for (key, value) in keys() {
        wait_for(&format!("{key} at the first endpoint"), || {
            let got = one.output(&["get", &key, "--consistency=s", "--print-value-only"], b"");
            (String::from_utf8_lossy(&got.stdout).trim_end() == value).then_some(())
        });
    }
    // Any replica may have answered those reads, not only the one that will be left.
    wait_for("every replica to have the keys", || {
        cluster.admin_output(&["region", "check", "--command-timeout", "60"]).status.success().then_some(())
    });
}

/// Every key that was acknowledged is there.
fn check(cluster: &TestCluster) {
    let etcdctl = client(cluster);
    for (key, value) in keys() {
        assert_eq!(etcdctl.lines(&["get", &key, "--print-value-only"]), [value], "{key}");
    }
}

/// Starts a process again with one flag more.
pub fn restart_with(cluster: &mut TestCluster, name: &str, flag: &str) {
    let process = cluster.process(name);
    process.kill().expect("it can be killed");
    let mut spec = process.spec().clone();
    spec.args.push(flag.to_owned());
    *process = ChildProcess::start(spec).expect("it starts");
}

/// `braid admin recover` of these stores, as soon as they count as lost.
pub fn recover(cluster: &TestCluster, lost: &str) -> Value {
    wait_for("the stores to be given up", || {
        let output = cluster.admin_output(&["recover", "--lost", lost, "--yes", "--output", "json"]);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let early = [
            "sent a heartbeat",
            "not reported its replicas of leaderless regions yet",
            "waiting for reports",
            "no leader",
            "try again",
        ];
        assert!(output.status.success() || early.iter().any(|text| said.contains(text)), "{said}");
        output.status.success().then(|| serde_json::from_slice(&output.stdout).expect("the answer is JSON"))
    })
}

/// A client that has seen `revision` is told that its watch cannot resume.
#[track_caller]
fn must_be_compacted(cluster: &TestCluster, revision: i64) {
    let resumed = async {
        let channel = cluster.security.app().address(&cluster.endpoints[0]).channel().await.expect("a connection");
        let all_keys = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: revision + 1,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all_keys)) };
        let requests = stream::iter([create]).chain(stream::pending());
        let mut watch = WatchClient::new(channel).watch(requests).await.expect("a stream").into_inner();
        while let Some(response) = watch.message().await.expect("a response") {
            if response.canceled {
                return response.compact_revision;
            }
        }
        0
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let compacted = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, resumed).await });
    assert!(compacted.expect("the watch ends") > revision + 1);
}

/// The only replica continues without a decision of placement.
#[test]
fn accepted_loss_of_the_only_replica_ends_watches_and_the_backup_chain() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let (url, dest) = (cluster.endpoints[0].clone(), cluster.path("backups"));
    let create = || String::from_utf8(crate::harness::run(&["backup", "create", &dest, "--endpoints", &url]).stdout);
    Etcdctl::at(&url).put("key", "v");
    let seen = Etcdctl::at(&url).revision_of("key");
    assert!(create().expect("text").contains("everything, up to"));
    assert!(stop(cluster.process("n1")).success());
    fs::write(cluster.path("n1/store/ACCEPT-LOSS"), "").expect("it can be written");
    cluster.process("n1").restart().expect("it starts again");
    cluster.wait_healthy();
    must_be_compacted(&cluster, seen);
    wait_for("the note to go", || fs::metadata(cluster.path("n1/store/WRITES-LOST")).err());
    assert!(create().expect("text").contains("everything, up to"));
}

#[test]
fn one_of_three_servers_brings_everything_back() {
    let mut cluster = TestCluster::secure().with_servers(3, &["--initial-regions", &REGIONS.to_string()]).with_users();
    wait_fully_replicated(&cluster, REGIONS);
    let left = client(&cluster);
    fill(&cluster);
    let revision = || left.json(&["get", "x"])["header"]["revision"].as_i64();
    let before = revision().expect("a revision");
    let mut lost: Vec<ChildProcess> = cluster.processes.drain(1..).collect();
    lost.iter_mut().for_each(|process| process.kill().expect("it can be killed"));
    cluster.endpoints.truncate(1);

    restart_with(&mut cluster, "n1", "--force-new-cluster");
    wait_for("n1 to lead placement", || cluster.admin_output(&["status"]).status.success().then_some(()));
    let recovery = recover(&cluster, "n2,n3");
    assert_eq!(recovery["regions"].as_array().map(Vec::len), Some(REGIONS), "{recovery}");
    check(&cluster);
    assert!(revision().expect("a revision") > before, "no revision is given twice");
    must_be_compacted(&cluster, before);
    left.put("after", "v");
    cluster.security.must_enforce_users(&cluster.endpoints[0]);

    // The flag stays in the unit file.
    cluster.process("n1").kill().expect("it can be killed");
    cluster.process("n1").restart().expect("it starts again");
    cluster.wait_healthy();
    assert!(
        cluster.process("n1").log_tail(200).contains("--force-new-cluster has already been applied and is ignored")
    );
    check(&cluster);

    // Both are back together, with their directories: as many as were a majority once.
    lost.iter_mut().for_each(|process| process.restart().expect("it starts again"));
    for process in &mut lost {
        process.wait(WAIT_TIMEOUT).expect("it ends");
        let log = process.log_tail(40);
        assert!(log.contains("removed from the cluster") || log.contains("was permanently removed"), "{log}");
    }
    check(&cluster);

    for name in ["n4", "n5"] {
        add(&mut cluster, name);
    }
    wait_copies(&cluster, 3);
    check(&cluster);
    assert_eq!(Etcdctl::of(&cluster).lines(&["get", "after", "--print-value-only"]), ["v"]);
    cluster.security.must_enforce_users(&cluster.endpoints[2]);
}

/// One server is down, so the majority needs the server with the flag.
#[test]
fn a_server_does_not_continue_alone_while_it_has_a_majority() {
    let mut cluster = TestCluster::servers(&[]);
    Etcdctl::of(&cluster).put("before", "v");
    cluster.process("n3").kill().expect("it can be killed");
    let usual = cluster.process("n1").spec().clone();
    restart_with(&mut cluster, "n1", "--force-new-cluster");
    let status = cluster.process("n1").wait(WAIT_TIMEOUT).expect("it ends");
    let log = cluster.process("n1").log_tail(10);
    assert!(!status.success() && log.contains("--force-new-cluster: the cluster has quorum"), "{log}");
    assert_eq!(status.code(), Some(4));
    assert!(include_str!("../../../docs/deploy/systemd/braid.service").contains("\nRestartPreventExitStatus=3 4\n"));

    // The rejected request has no effect later.
    *cluster.process("n1") = ChildProcess::start(usual).expect("it starts");
    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();
    assert_eq!(Etcdctl::of(&cluster).lines(&["member", "list"]).len(), 3);
    assert_eq!(Etcdctl::of(&cluster).get("before"), ["before", "v"]);
}

/// The election timeout is so long that the server is still asking the others when the signal arrives.
#[test]
fn a_server_that_is_stopped_in_time_does_not_continue_alone() {
    let mut cluster = TestCluster::servers(&[]);
    cluster.processes.iter_mut().for_each(|process| process.kill().expect("it can be killed"));
    let mut spec = cluster.process("n1").spec().clone();
    spec.args.extend(["--force-new-cluster", "--election-timeout=30000"].map(str::to_owned));
    spec.log.set_extension("forced");
    let mut process = ChildProcess::start(spec).expect("it starts");
    wait_for("n1 to ask the others", || process.log_tail(100).contains("placement member opened").then_some(()));
    assert!(stop(&mut process).success());
    assert!(!process.log_tail(100).contains("the only one"), "{}", process.log_tail(100));
}

/// The flag is in a unit file that all servers share.
#[test]
fn of_two_servers_with_the_flag_at_most_one_continues_alone() {
    let mut cluster = TestCluster::servers(&[]);
    cluster.processes.iter_mut().for_each(|process| process.kill().expect("it can be killed"));
    let names = ["n1", "n2"];
    for name in names {
        let mut spec = cluster.process(name).spec().clone();
        spec.args.push("--force-new-cluster".to_owned());
        *cluster.process(name) = ChildProcess::start(spec).expect("it starts");
    }
    let is_forced = names.map(|name| {
        wait_for(&format!("{name} to continue alone or to refuse"), || {
            let has_ended = cluster.process(name).exit_status().expect("it can be asked").is_some();
            let is_forced = cluster.process(name).log_tail(1_000).contains("this member is now the only one");
            (is_forced || has_ended).then_some(is_forced)
        })
    });
    assert_ne!(is_forced, [true, true]);
}

#[test]
fn placement_has_regions_go_on_without_two_of_three_stores() {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-regions", &REGIONS.to_string()], &[]);
    wait_fully_replicated(&cluster, REGIONS);
    let proxy = cluster.endpoints[0].clone();
    fill(&cluster);
    wait_for("placement to have heard every store", || {
        let said = cluster.admin_rejects(&["recover", "--yes"]);
        assert!(said.contains("no store is known to be lost") || said.contains("try again in a moment"), "{said}");
        said.contains("no store is known to be lost").then_some(())
    });
    let up = cluster.admin_rejects(&["recover", "--lost", "store-2", "--yes"]);
    assert!(
        up.contains("store-2 (s") && up.contains(") sent a heartbeat") && up.contains("stop its process first"),
        "{up}"
    );

    for name in ["store-2", "store-3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    let helps = wait_for("the other one to be named", || {
        let said = cluster.admin_rejects(&["recover", "--lost", "store-2", "--yes"]);
        said.contains("regain quorum as soon as these are back").then_some(said)
    });
    assert!(helps.contains("back: store-3 (s") && helps.contains("): start them"), "{helps}");
    let plan = wait_for("what is left", || {
        let output = cluster.admin_output(&["recover", "--lost", "store-2,store-3", "--dry-run"]);
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    });
    assert!(plan.contains("8 regions will be recovered from one replica each"), "{plan}");
    let asks = cluster.admin_rejects(&["recover", "--lost", "store-2,store-3"]);
    assert!(asks.contains("needs --yes when not run from a terminal"), "{asks}");

    let seen = Etcdctl::at(&proxy).json(&["endpoint", "status"])[0]["Status"]["header"]["revision"].as_i64();
    recover(&cluster, "store-2,store-3");
    check(&cluster);
    must_be_compacted(&cluster, seen.expect("a revision"));
    // A majority of what the regions had is back.
    for name in ["store-2", "store-3"] {
        cluster.process(name).restart().expect("it starts again");
    }
    for name in ["store-2", "store-3"] {
        let process = cluster.process(name);
        assert!(!process.wait(WAIT_TIMEOUT).expect("it ends").success());
        assert!(process.log_tail(20).contains("was permanently removed"), "{}", process.log_tail(20));
        // With an empty directory it is another store.
        fs::remove_dir_all(cluster.path(name)).expect("its folder is of no use");
        cluster.process(name).restart().expect("it starts again");
    }
    wait_copies(&cluster, 3);
    check(&cluster);
}
