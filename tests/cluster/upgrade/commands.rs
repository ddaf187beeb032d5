//! `braid admin upgrade`, and how `health`, the metric and the console show a pending cluster version.

use braid_proto::cluster_version::Release;
use serde_json::{Value, json};

use super::fixtures::{ROOT, open, upgrade};
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, http_get, wait_for};
use crate::operations::console::browser::Browser;

fn wait_for_state(cluster: &mut TestCluster, state: &str) -> Value {
    wait_for(&format!("the state {state}"), || Some(upgrade(cluster, "status")).filter(|now| now["state"] == state))
}

/// The text of the notice about a pending version, if `health` has one.
fn notice(cluster: &TestCluster) -> Option<String> {
    let health: Value = serde_json::from_slice(&cluster.admin_output(&["health", "--output=json"]).stdout).unwrap();
    let notice = health["notices"].as_array().unwrap().iter().find(|notice| notice["kind"] == "upgrade_pending")?;
    Some(notice["text"].as_str().unwrap().to_owned())
}

fn wait_for_metric(cluster: &TestCluster, line: &str) {
    let has_line = |endpoint: &String| {
        http_get(endpoint, "/metrics").is_ok_and(|(_, metrics)| metrics.lines().any(|metric| metric == line))
    };
    wait_for(line, || cluster.endpoints.iter().all(has_line).then_some(()));
}

/// The line of each server's `identity.toml` that states the oldest release that may open it.
fn min_releases(cluster: &TestCluster) -> [String; 3] {
    ["n1", "n2", "n3"].map(|server| {
        let identity = std::fs::read_to_string(cluster.path(&format!("{server}/identity.toml"))).unwrap();
        identity.lines().find(|line| line.starts_with("min-release")).unwrap().to_owned()
    })
}

#[test]
fn a_new_cluster_has_the_current_version_and_keeps_a_hold_until_it_is_finalized() {
    let mut cluster = TestCluster::split(1, 1, 1, &["--replicas", "1"], &[]);
    let current = Release::CURRENT.to_string();
    let status = wait_for("every role to be listed", || {
        Some(upgrade(&mut cluster, "status")).filter(|status| status["processes"].as_array().unwrap().len() == 3)
    });
    let fields = ["cluster_version", "pending_version", "state", "held"].map(|field| status[field].clone());
    assert_eq!(fields, [json!(current), Value::Null, json!("current"), json!(false)]);
    for (process, role) in status["processes"].as_array().unwrap().iter().zip(["member", "store", "proxy"]) {
        assert!(
            process["role"] == role && process["release"] == current.as_str() && process["up"] == true,
            "{process}"
        );
    }
    assert_eq!(notice(&cluster), None);

    assert_eq!(cluster.admin(&["upgrade", "hold"])["held"], true);
    cluster.process("placement-1").kill().unwrap();
    cluster.process("placement-1").restart().unwrap();
    assert_eq!(upgrade(&mut cluster, "status")["held"], true);
    let status = upgrade(&mut cluster, "finalize");
    assert!(status["held"] == false && status["cluster_version"] == current.as_str(), "{status}");
}

#[test]
fn a_pending_version_is_shown_can_be_held_and_waits_for_a_server_that_is_down() {
    let (previous, current) = (Release::PREVIOUS.to_string(), Release::CURRENT.to_string());
    let mut cluster = open(&format!("{previous}.0"), "primary");
    let status = wait_for_state(&mut cluster, "scheduled");
    assert!(
        status["cluster_version"] == previous.as_str() && status["pending_version"] == current.as_str(),
        "{status}"
    );
    assert!((23 * 3_600..=24 * 3_600).contains(&status["rises_in_seconds"].as_u64().unwrap()), "{status}");
    let etcdctl = Etcdctl::of(&cluster);
    wait_for("authentication to be disabled", || {
        etcdctl.output(&[ROOT, "auth", "disable"], b"").status.success().then_some(())
    });
    wait_for_metric(&cluster, "braid_placement_upgrade_pending 1");

    let status = upgrade(&mut cluster, "hold");
    assert!(status["held"] == true && status["rises_in_seconds"].is_null(), "{status}");
    wait_for_state(&mut cluster, "held");
    let table = String::from_utf8(cluster.admin_output(&["upgrade", "status"]).stdout).unwrap();
    assert!(table.contains(&format!("{current} (held)")) && table.contains("n3"), "{table}");
    let text = wait_for("the notice", || notice(&cluster));
    let profile = tempfile::tempdir().unwrap();
    let browser = Browser::start(profile.path());
    browser.open(&cluster.endpoints[0]);
    browser.reads(&text);
    drop(browser);

    let before = min_releases(&cluster);
    let mut n3 = cluster.processes.pop().unwrap();
    n3.kill().unwrap();
    wait_for_state(&mut cluster, "waiting");
    let (_, refusal) = cluster.admin_gives_up(&["upgrade", "finalize", "--yes"]);
    assert!(refusal.starts_with("cannot finalize the upgrade: ") && refusal.contains("n3"), "{refusal}");
    assert_eq!(min_releases(&cluster), before);
    n3.restart().unwrap();
    cluster.processes.push(n3);
    wait_for_state(&mut cluster, "held");

    let status = cluster.admin(&["upgrade", "finalize", "--yes"]);
    let fields = ["cluster_version", "pending_version", "state", "held"].map(|field| status[field].clone());
    assert_eq!(fields, [json!(current), Value::Null, json!("current"), json!(false)]);
    assert_eq!(min_releases(&cluster), [(); 3].map(|()| format!("min-release = \"{current}\"")));
    assert_eq!(notice(&cluster), None);
    wait_for_metric(&cluster, "braid_placement_upgrade_pending 0");
}
