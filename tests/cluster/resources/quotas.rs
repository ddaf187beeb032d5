//! A quota stops one prefix and nothing else, and a delete and a compaction lift the block.

use braid_scripts::rng::TestRng;
use serde_json::{Value, json};

use crate::api::etcdctl::Etcdctl;
use crate::api::gateway::GatewayClient;
use crate::backups::point_in_time::{command, command_outcome, says};
use crate::faults::kill::counted;
use crate::harness::{NO_FAILOVER, TestCluster, cases, http_get, wait_for};

const NO_SPACE: &str = "mvcc: database space exceeded";

/// Whether the put is accepted. Only a quota may reject it.
fn puts(etcdctl: &Etcdctl, key: &str, value: &str) -> bool {
    let output = etcdctl.output(&["put", key, "--command-timeout=30s"], value.as_bytes());
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() || error.contains(NO_SPACE), "{error}");
    output.status.success()
}

fn quota(cluster: &TestCluster) -> Value {
    cluster.admin(&["quota", "list"])["quotas"][0].clone()
}

#[test]
fn an_overwrite_loop_is_blocked_until_a_delete_and_a_compaction() {
    let cluster = TestCluster::servers(&["--memtable-bytes=1MiB", NO_FAILOVER]);
    cases!(
        an_overwrite_loop_is_blocked_at_every_proxy(&cluster),
        operators_are_told_and_the_cluster_stays_healthy(&cluster),
        the_block_outlives_a_split_and_the_placement_leader(&cluster),
        a_delete_and_a_compaction_lift_the_block(&cluster),
    );
}

fn an_overwrite_loop_is_blocked_at_every_proxy(cluster: &TestCluster) {
    let (etcdctl, mut rng) = (Etcdctl::of(cluster), TestRng::new(1));
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "2MiB"]);
    // Less than a store reclaims without a quota.
    let accepted = (0..60).take_while(|_| puts(&etcdctl, "/shop/k", &rng.text(100_000))).count();
    assert!(accepted >= 20, "blocked after {accepted} puts");
    for server in cluster.endpoints.iter().map(|endpoint| Etcdctl::at(endpoint)) {
        wait_for("the block", || (!puts(&server, "/shop/other", "v")).then_some(()));
        assert!(puts(&server, "/shop2/k", "v"));
        assert_eq!(server.get("/shop/k").len(), 2);
        server.lines(&["lease", "grant", "600"]);
    }
}

fn operators_are_told_and_the_cluster_stays_healthy(cluster: &TestCluster) {
    let url = &cluster.endpoints[0];
    assert_eq!(Etcdctl::of(cluster).lines(&["alarm", "list"]), [""; 0]);
    assert_eq!(http_get(url, "/health").expect("served").0, 200);
    // The name is `/shop/l`.
    let (_, refusal) = GatewayClient::new(url).ask("POST /v3/lock/lock", "", r#"{"name":"L3Nob3AvbA=="}"#, None);
    assert!(refusal.contains(NO_SPACE), "{refusal}");
    wait_for("a healthy cluster with notices about the quota and the rejected puts", || {
        assert!(!puts(&Etcdctl::at(url), "/shop/k", "v"));
        let health =
            Some(cluster.admin_output(&["health", "--output=json"])).filter(|output| output.status.success())?;
        let health = String::from_utf8_lossy(&health.stdout);
        (health.contains("quota_exceeded") && health.contains("a prefix has reached its quota")).then_some(())
    });
    let calls = cluster.admin(&["calls"]);
    let failures = calls["kinds"][0]["failures"].as_array().expect("a list").iter();
    let blamed: Vec<_> =
        failures.filter(|one| one["reason"] == NO_SPACE).map(|one| one["is_mistake"].clone()).collect();
    assert_eq!(blamed, [json!(true)], "{calls}");
    assert!(cluster.admin(&["events"]).to_string().contains(r#"the prefix \"/shop/\" has reached its quota"#));
    let sum = |name| cluster.endpoints.iter().filter_map(|url| counted(url, name)).sum::<f64>();
    assert_eq!([sum("braid_quota_blocked"), sum("braid_quota_limit_bytes")], [1.0, f64::from(2 << 20)]);
    let pages = cluster.endpoints.iter().map(|url| crate::harness::http_get(url, "/metrics").expect("metrics").1);
    let (pages, id) = (pages.collect::<String>(), &cluster.admin(&["quota", "list"])["quotas"][0]["id"]);
    assert!(pages.contains(&format!("braid_quota_blocked{{quota={id}}} 1")) && !pages.contains("/shop/"), "{id}");
}

fn the_block_outlives_a_split_and_the_placement_leader(cluster: &TestCluster) {
    let etcdctl = Etcdctl::of(cluster);
    cluster.admin(&["region", "split", "/shop/j"]);
    let members = cluster.admin(&["member", "list"]);
    let follower = members["members"].as_array().expect("a list").iter().find(|member| member["leads"] == false);
    etcdctl.lines(&["move-leader", follower.expect("three members")["id"].as_str().expect("an id")]);
    wait_for("the new leader to block it too", || {
        assert!(!puts(&etcdctl, "/shop/k", "v"));
        (quota(cluster)["state"] == "blocked").then_some(())
    });
}

fn a_delete_and_a_compaction_lift_the_block(cluster: &TestCluster) {
    let etcdctl = Etcdctl::of(cluster);
    let revision = etcdctl.json(&["del", "/shop/", "--prefix"])["header"]["revision"].to_string();
    etcdctl.lines(&["compaction", &revision]);
    wait_for("the space to come back", || (quota(cluster)["state"] == "ok").then_some(()));
    for server in cluster.endpoints.iter().map(|endpoint| Etcdctl::at(endpoint)) {
        wait_for("puts to be accepted", || puts(&server, "/shop/k", "v").then_some(()));
    }
}

/// Writes `keys` values of 100 kB, which do not compress.
fn fill(etcdctl: &Etcdctl, prefix: &str, keys: u32, rng: &mut TestRng) {
    for key in 0..keys {
        assert!(puts(etcdctl, &format!("{prefix}{key:02}"), &rng.text(100_000)), "{prefix}{key} is rejected");
    }
}

#[test]
fn dead_rows_block_nobody_and_a_hold_ends_only_for_a_blocked_prefix() {
    let cluster = TestCluster::dev(&[]);
    let (etcdctl, mut rng, dest) = (Etcdctl::of(&cluster), TestRng::new(1), cluster.path("backups"));
    let number = |name: &str| quota(&cluster)[name].as_u64().expect("a number");
    let health = || String::from_utf8_lossy(&cluster.admin_output(&["health", "--output=json"]).stdout).into_owned();
    fill(&etcdctl, "/shop/", 20, &mut rng);
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "1.5Gi"]);
    let live = wait_for("writes in memory to count", || Some(number("live_bytes")).filter(|bytes| *bytes > 1_000_000));
    says(&mut command(&["backup", "create", &dest, "--next-within=2h", "--endpoints", &cluster.endpoints[0]]));

    // The files then have each value three times: live, in the history, and as a dead row.
    let limit = live * 12 / 5;
    cluster.admin(&["quota", "set", "/shop/", "--bytes", &limit.to_string()]);
    fill(&etcdctl, "/shop/", 20, &mut rng);
    wait_for("live data and history to be all that counts", || {
        assert!(puts(&etcdctl, "/shop/probe", "v"));
        (number("history_bytes") > live / 2 && number("used_bytes") < limit).then_some(())
    });
    assert!(!cluster.admin(&["events"]).to_string().contains("has reached its quota"));

    let revision = etcdctl.revision_of("/shop/probe").to_string();
    etcdctl.lines(&["compaction", &revision]);
    wait_for("the hold to delay the compaction", || health().contains("history_held").then_some(()));
    cluster.admin(&["quota", "set", "/shop/", "--bytes", &(live * 5 / 4).to_string()]);
    wait_for("the block", || (quota(&cluster)["state"] == "blocked").then_some(()));
    let cause = r#"to free the prefix \"/shop/\""#;
    wait_for("the hold to end", || health().contains(cause).then_some(()));
    wait_for("its event", || cluster.admin(&["events"]).to_string().contains(cause).then_some(()));
    wait_for("puts to be accepted", || puts(&etcdctl, "/shop/probe", "v").then_some(()));
}

#[test]
fn quotas_are_in_backups_and_block_an_import_but_no_restore() {
    let dest = tempfile::tempdir().expect("a temporary directory");
    let dest = dest.path().display().to_string();
    {
        let cluster = TestCluster::dev(&[]);
        Etcdctl::of(&cluster).put("/shop/k", "v");
        cluster.admin(&["quota", "set", "/mail/", "--bytes", "8GiB"]);
        says(&mut command(&["backup", "create", "--no-hash", &dest, "--endpoints", &cluster.endpoints[0]]));
    }
    let cluster = TestCluster::dev(&[]);
    let (etcdctl, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    assert_eq!(cluster.admin(&["quota", "set", "/shop/", "--bytes", "0"])["quotas"][0]["state"], "blocked");
    // This has the proxy send a heartbeat.
    etcdctl.lines(&["endpoint", "status"]);
    says(&mut command(&["restore", &dest, "--endpoints", url]));
    assert_eq!(etcdctl.get("/shop/k"), ["/shop/k", "v"]);
    let restored = quota(&cluster);
    assert_eq!([&restored["prefix"], &restored["limit_bytes"]], [&json!("/mail/"), &json!(8_u64 << 30)]);
    assert!(!cluster.admin(&["scheduler", "settings"]).to_string().contains("/mail/"));

    etcdctl.lines(&["del", "/shop/k"]);
    let import =
        || command_outcome(&mut command(&["restore", &dest, "--prefix", "/shop/", "--yes", "--endpoints", url]));
    let (is_done, output) = import();
    assert!(!is_done && output.contains(NO_SPACE), "{output}");
    assert!(cluster.admin_rejects(&["quota", "remove", "/shop"]).contains("there is none"));
    cluster.admin(&["quota", "remove", "/shop/"]);
    wait_for("the import to succeed", || import().0.then_some(()));
}
