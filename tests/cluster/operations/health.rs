//! `braid admin health` and the pages beside it say what is wrong.

use std::net::TcpListener;

use braid_loadtest::process::ChildProcess;

use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, free_url, stop, wait_for};

/// Starts the process `name` anew with other values of some flags, which it has or gets.
fn restart_with(cluster: &mut TestCluster, name: &str, flags: &[(&str, &str)]) {
    let process = cluster.process(name);
    process.kill().expect("it can be killed");
    let mut spec = process.spec().clone();
    for (flag, value) in flags {
        match spec.args.iter().position(|arg| arg == flag) {
            Some(at) => spec.args[at + 1] = (*value).to_owned(),
            None => spec.args.extend([(*flag).to_owned(), (*value).to_owned()]),
        }
    }
    *process = ChildProcess::start(spec).expect("it starts again");
}

/// What `health` says, a line each.
fn health(cluster: &TestCluster) -> String {
    String::from_utf8_lossy(&cluster.admin_output(&["health"]).stdout).into_owned()
}

/// The kinds in one `list` of its JSON; none if there is no answer.
fn kinds(cluster: &TestCluster, list: &str) -> Vec<String> {
    let output = cluster.admin_output(&["health", "--output", "json"]);
    let health: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let found = health[list].as_array().into_iter().flatten();
    found.map(|finding| finding["kind"].as_str().expect("a kind").to_owned()).collect()
}

fn events(cluster: &TestCluster) -> String {
    String::from_utf8_lossy(&cluster.admin_output(&["events"]).stdout).into_owned()
}

/// As after a power cut: only placement's leader could say who may ask, and there is none.
#[test]
fn a_server_that_is_restarted_without_the_others_says_what_is_missing() {
    let mut cluster = TestCluster::servers(&[]);
    for name in ["n1", "n2", "n3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    cluster.process("n1").restart().expect("it starts again");
    cluster.endpoints.truncate(1);
    let found = wait_for("the server to say what is wrong", || {
        Some(health(&cluster)).filter(|found| found.contains("placement has no leader"))
    });
    assert!(found.contains("n2 at") && found.contains("n3 at") && found.contains("restart them"), "{found}");
}

#[test]
fn a_store_that_moves_is_found_and_one_that_nobody_can_dial_is_named() {
    let mut cluster = TestCluster::split(1, 3, 1, &[], &[]);
    wait_fully_replicated(&cluster, 1);
    // An endpoint that takes connections and says nothing, before the one that answers.
    let hangs = TcpListener::bind("127.0.0.1:0").expect("a port");
    cluster.endpoints.insert(0, format!("http://{}", hangs.local_addr().expect("it has one")));
    assert_eq!(cluster.admin(&["region", "check"])["same"], true);
    cluster.endpoints.remove(0);
    assert_eq!(cluster.admin(&["member", "list"])["members"][0]["leads"], true);

    let moved = free_url();
    restart_with(&mut cluster, "store-2", &[("--listen-peer-urls", &moved)]);
    wait_for("the check to find the store where it is now", || {
        let check = cluster.admin_output(&["region", "check"]);
        check.status.success().then_some(())
    });

    let elsewhere = free_url();
    restart_with(&mut cluster, "store-2", &[("--listen-peer-urls", &elsewhere), ("--advertise-peer-urls", &moved)]);
    // The others say so one after the other.
    let line = wait_for("health to name the store that nobody can dial, and who has tried", || {
        let found = health(&cluster);
        let line = found.lines().find(|line| line.contains(") cannot be reached by"))?;
        (line.contains("store-1 (") && line.contains("store-3 (")).then(|| line.to_owned())
    });
    let addr = moved.trim_start_matches("http://");
    assert!(line.contains("store-2 (") && line.contains(") cannot be reached by") && line.contains(addr), "{line}");

    restart_with(&mut cluster, "store-2", &[("--listen-peer-urls", &moved)]);
    wait_for("only the three kills to be left", || (kinds(&cluster, "findings") == ["crashing"]).then_some(()));
    let said = health(&cluster);
    assert!(said.contains(") keeps crashing: it has stopped uncleanly 3 times"), "{said}");
    wait_for("their events", || events(&cluster).contains("after an unclean shutdown").then_some(()));

    stop(cluster.process("store-2"));
    cluster.process("store-2").restart().expect("it starts again");
    wait_for("all to be well again", || health(&cluster).starts_with("healthy").then_some(()));
}

#[test]
fn a_proxy_that_is_killed_is_a_warning_and_one_that_is_stopped_only_an_event() {
    let mut cluster = TestCluster::split(1, 3, 3, &[], &[]);
    wait_fully_replicated(&cluster, 1);
    cluster.endpoints.truncate(1);
    wait_for("the last proxy to be known", || events(&cluster).contains("proxy proxy-3 is up").then_some(()));

    stop(cluster.process("proxy-2"));
    wait_for("its event", || events(&cluster).contains("proxy proxy-2 was stopped").then_some(()));
    cluster.process("proxy-3").kill().expect("it can be killed");
    wait_for("the warning", || (kinds(&cluster, "findings") == ["proxy_stopped"]).then_some(()));
    let said = health(&cluster);
    assert!(said.contains("proxy proxy-3 has stopped reporting") && !said.contains("proxy-2"), "{said}");

    cluster.process("proxy-3").restart().expect("it starts again");
    wait_for("its return", || kinds(&cluster, "findings").is_empty().then_some(()));

    // The only member forgets its events.
    stop(cluster.process("placement-1"));
    cluster.process("placement-1").restart().expect("it starts again");
    wait_for("all to be well again", || health(&cluster).starts_with("healthy").then_some(()));
}
