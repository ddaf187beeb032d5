//! What ports serve beside gRPC.

use std::process::Command;

use braid_loadtest::process::ChildProcess;
use tempfile::tempdir;

use crate::api::etcdctl::program;
use crate::harness::clients::RunningProgram;
use crate::harness::{TestCluster, acquire_permit, free_url, http_get, spec, texts, wait_for};

#[test]
fn health_version_and_metrics_are_served() {
    let metrics = free_url();
    let cluster = TestCluster::dev(&["--listen-metrics-urls", &metrics]);
    let endpoint = &cluster.endpoints[0];

    let (status, health) = http_get(endpoint, "/health").unwrap();
    assert_eq!(status, 200);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&health).unwrap()["health"], "true");

    let (status, version) = http_get(endpoint, "/version").unwrap();
    assert_eq!(status, 200);
    let version: serde_json::Value = serde_json::from_str(&version).unwrap();
    let server = version["etcdserver"].as_str().unwrap();
    assert!(server.split('.').count() == 3 && server.split('.').all(|part| part.parse::<u32>().is_ok()), "{server}");
    assert!(version["etcdcluster"].is_string());

    for url in [endpoint, &metrics] {
        let (status, page) = http_get(url, "/metrics").unwrap();
        assert_eq!(status, 200, "{url}");
        for name in ["process_start_time_seconds ", "process_open_fds ", "raft_engine_", "braid_"] {
            assert!(page.contains(&format!("\n{name}")), "{url} lacks {name}: {page}");
        }
        for line in page.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
            let value = line.rsplit(' ').next().unwrap();
            assert!(value.parse::<f64>().is_ok(), "no number at the end of: {line}");
        }
    }
    // A healthy server is ready only once placement has heard its store's report.
    wait_for("the server to be ready", || http_get(endpoint, "/readyz").ok().filter(|(status, _)| *status == 200));
    // Probes ask where the metrics are.
    for page in ["/health", "/livez", "/readyz", "/readyz/data_corruption", "/livez/serializable_read"] {
        assert_eq!(http_get(&metrics, page).unwrap().0, 200, "{page}");
    }
}

#[test]
fn a_placement_member_is_well_as_long_as_its_group_is() {
    let (_turn, dir) = (acquire_permit(), tempdir().unwrap());
    let urls = [free_url(), free_url(), free_url()];
    let all = format!("p1={},p2={},p3={}", urls[0], urls[1], urls[2]);
    let start = |number: usize| {
        let name = format!("p{}", number + 1);
        let data = dir.path().join(&name).display().to_string();
        let args = ["placement", "--name", &name, "--data-dir", &data, "--initial-cluster", &all];
        ChildProcess::start(spec(
            dir.path(),
            &name,
            texts(&[&args[..], &["--listen-peer-urls", &urls[number]]].concat()),
        ))
    };
    let page = |path: &str| http_get(&urls[0], path).ok();
    let becomes = |status: u16, health: &str| {
        wait_for(&format!("{health} on /health"), || {
            page("/health").filter(|(code, said)| (*code, said.contains(health)) == (status, true))
        });
    };
    let _first = start(0).unwrap();
    becomes(503, "\"false\"");
    assert_eq!(page("/livez").unwrap(), (200, "ok\n".to_owned()), "restarting it helps nobody");
    assert_eq!(page("/readyz").unwrap().0, 503);
    let others = [start(1).unwrap(), start(2).unwrap()];
    becomes(200, "\"true\"");
    drop(others);
    becomes(503, "\"false\"");
}

#[test]
fn a_server_that_waits_for_others_says_that_it_lives_and_keeps_its_clients() {
    let (_turn, dir) = (acquire_permit(), tempdir().unwrap());
    let (peers, clients) = ([free_url(), free_url()], [free_url(), free_url()]);
    let all = format!("n1={},n2={}", peers[0], peers[1]);
    let start = |number: usize| {
        let name = format!("n{}", number + 1);
        let data = dir.path().join(&name).display().to_string();
        let (peer, client) = (&peers[number], &clients[number]);
        let args = ["server", "--name", &name, "--data-dir", &data, "--initial-cluster", &all];
        let ports = ["--listen-peer-urls", peer, "--listen-client-urls", client, "--quota-backend-bytes", "1GiB"];
        ChildProcess::start(spec(dir.path(), &name, texts(&[&args[..], &ports].concat()))).unwrap()
    };
    let _first = start(0);
    let page = |path: &str| http_get(&clients[0], path).ok();
    let lives = wait_for("the port to answer", || page("/livez"));
    assert_eq!(lives, (200, "ok\n".to_owned()));
    for path in ["/health", "/readyz", "/version"] {
        assert_eq!(page(path).unwrap().0, 503, "{path}");
    }
    let put = ["--endpoints", &clients[0], "--command-timeout", "90s", "--dial-timeout", "90s", "put", "a", "1"];
    let early = RunningProgram::start(Command::new(program()).env("ETCDCTL_API", "3").args(put));
    early.is_silent();
    let _second = start(1);
    assert_eq!(early.remaining_output(), ["OK"]);
    assert_eq!(wait_for("the proxy", || page("/version").filter(|(status, _)| *status == 200)).0, 200);
}
