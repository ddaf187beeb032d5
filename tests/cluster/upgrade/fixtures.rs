//! The data directories of every release open with all their data and state, before and after the cluster version rises.
//!
//! `tests/released/record.py` writes the directories, and with them the checks: commands, each with one expectation.
//!
//! | Expectation | The command |
//! |---|---|
//! | `equals` | Prints a JSON object with these fields |
//! | `includes` | Prints JSON that has at least these fields and list items, at every depth |
//! | `prints` | Succeeds, and has this text in its standard output |
//! | `says` | Has this text in its output |
//! | `fails` | Fails, and has this text in its output |
//! | `streams` | Prints these lines first, and does not end |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use braid_proto::cluster_version::Release;
use serde_json::Value;

use crate::api::etcdctl;
use crate::harness::clients::{RunningProgram, output};
use crate::harness::{TestCluster, WAIT_TIMEOUT, braid, free_url, must_run, stop, texts, wait_for};

/// Clusters without authentication ignore it.
pub const ROOT: &str = "--user=root:secret";

macro_rules! releases {
    ($($test:ident: $version:literal,)*) => {
        const RELEASES: &[&str] = &[$($version),*];
        $(#[test]
        fn $test() {
            check_release($version);
        })*
    };
}

releases! {
    directories_of_0_1_0_keep_all_data_and_state: "0.1.0",
    directories_of_0_2_0_keep_all_data_and_state: "0.2.0",
    directories_of_0_3_0_keep_all_data_and_state: "0.3.0",
    directories_of_0_4_0_keep_all_data_and_state: "0.4.0",
    directories_of_0_5_0_keep_all_data_and_state: "0.5.0",
    directories_of_0_6_0_keep_all_data_and_state: "0.6.0",
    directories_of_0_7_0_keep_all_data_and_state: "0.7.0",
}

#[test]
fn every_release_has_a_fixture_and_every_fixture_a_test() {
    let tested: BTreeSet<String> = texts(RELEASES).into_iter().collect();
    let entries = released().read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(entries.filter(|name| Release::parse(name).is_some()).collect::<BTreeSet<_>>(), tested);
    for version in include_str!("../../../docs/CHANGELOG.md").lines().filter_map(|line| line.strip_prefix("## ")) {
        assert!(tested.contains(version) || version == env!("CARGO_PKG_VERSION"), "{version} has no fixture");
    }
}

fn released() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// The clusters of a release, by name.
fn recorded(version: &str) -> Value {
    serde_json::from_slice(&std::fs::read(released().join(version).join("checks.json")).unwrap()).unwrap()
}

fn check_release(version: &str) {
    for (name, fixture) in recorded(version).as_object().unwrap() {
        let (mut cluster, current) = (open(version, name), Release::CURRENT.to_string());
        let run = |cluster: &mut TestCluster, list: &str, when: &str| {
            eprintln!("{name} of {version}, {when}");
            fixture[list].as_array().unwrap().iter().for_each(|check| wait_until_passed(cluster, check));
        };
        run(&mut cluster, "checks", "as it was stored");
        let is_current = Release::parse(version) == Some(Release::CURRENT);
        assert_eq!(upgrade(&mut cluster, "status")["cluster_version"] == current.as_str(), is_current);

        assert_eq!(upgrade(&mut cluster, "finalize")["cluster_version"], current.as_str());
        run(&mut cluster, "checks", "finalized");

        cluster.processes.iter_mut().for_each(|server| server.kill().unwrap());
        cluster.processes.iter_mut().for_each(|server| server.restart().unwrap());
        assert_eq!(upgrade(&mut cluster, "status")["cluster_version"], current.as_str());
        run(&mut cluster, "checks", "restarted");
        run(&mut cluster, "finally", "in use again");
    }
}

/// Starts this program on the directories of the cluster `name` of a release, at new addresses.
pub fn open(version: &str, name: &str) -> TestCluster {
    let mut cluster = TestCluster::empty();
    let archive = released().join(version).join("directories.tar.xz");
    let mut tar = Command::new("tar");
    let unpacked = output(tar.args(["--no-same-owner", "-C", &cluster.path(""), "-xJf"]).arg(archive), b"");
    assert!(unpacked.status.success(), "{}", String::from_utf8_lossy(&unpacked.stderr));

    let members = recorded(version)[name]["members"].as_object().unwrap().clone();
    let join =
        |urls: &[(&str, String)]| urls.iter().map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(",");
    let old: Vec<_> = members.iter().map(|(name, url)| (name.as_str(), url.as_str().unwrap().to_owned())).collect();
    for (server, url) in &old {
        std::fs::rename(cluster.path(&format!("{name}/{server}")), cluster.path(server)).unwrap();
        // A directory of 0.1.0 lacks this file, and can change its address only after one start with the original flags.
        let member_file = PathBuf::from(cluster.path(&format!("{server}/members.toml")));
        if !member_file.exists() {
            let flags = ["--initial-advertise-peer-urls", url.as_str(), "--initial-cluster-token", name];
            cluster.server(server, &free_url(), &join(&old), &flags);
            let (mut process, _) = (cluster.processes.pop().unwrap(), cluster.endpoints.pop());
            wait_for("members.toml", || {
                must_run(&mut process);
                member_file.exists().then_some(())
            });
            stop(&mut process);
        }
    }
    let new: Vec<_> = old.iter().map(|(server, _)| (*server, free_url())).collect();
    for (server, url) in &new {
        cluster.server(server, url, &join(&new), &[]);
    }
    cluster
}

/// The answer of `braid admin upgrade COMMAND`, which is repeated until the cluster accepts it.
pub fn upgrade(cluster: &mut TestCluster, command: &str) -> Value {
    retry(cluster, &format!("upgrade {command}"), |cluster| {
        let answer = cluster.admin_output(&[ROOT, "--output=json", "upgrade", command]);
        match answer.status.success() {
            true => Ok(serde_json::from_slice(&answer.stdout).unwrap()),
            false => Err(String::from_utf8_lossy(&answer.stderr).into_owned()),
        }
    })
}

/// Like `wait_for`, but a timeout shows the last error.
fn retry<T>(cluster: &mut TestCluster, what: &str, attempt: impl Fn(&TestCluster) -> Result<T, String>) -> T {
    let begun = Instant::now();
    wait_for(what, || {
        cluster.processes.iter_mut().for_each(must_run);
        let result = attempt(cluster);
        result.inspect_err(|error| assert!(begun.elapsed() < WAIT_TIMEOUT, "{what}: {error}")).ok()
    })
}

fn wait_until_passed(cluster: &mut TestCluster, check: &Value) {
    retry(cluster, &check.to_string(), |cluster| run_check(cluster, check));
}

/// Returns the command's output if that is not as expected.
fn run_check(cluster: &TestCluster, check: &Value) -> Result<(), String> {
    let words: Vec<&str> = check["run"].as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect();
    let (mut command, variable) = match words[0] {
        "braid" => (braid(), "BRAID_ENDPOINTS"),
        _ => (Command::new(etcdctl::program()), "ETCDCTL_ENDPOINTS"),
    };
    command.args(&words[1..]).env(variable, cluster.endpoints.join(",")).env("ETCDCTL_API", "3");
    command.current_dir(cluster.path(""));
    let (kind, expected) = check.as_object().unwrap().iter().find(|(field, _)| *field != "run").unwrap();
    if kind == "streams" {
        let watch = RunningProgram::start(&mut command);
        expected.as_array().unwrap().iter().for_each(|line| watch.says(line.as_str().unwrap()));
        return Ok(());
    }
    let result = output(&mut command, b"");
    let [stdout, stderr] = [&result.stdout, &result.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let (all, json) = (format!("{stdout}{stderr}"), serde_json::from_str::<Value>(&stdout).unwrap_or_default());
    let has_passed = match kind.as_str() {
        "equals" => expected.as_object().unwrap().iter().all(|(field, value)| json[field] == *value),
        "includes" => includes(&json, expected),
        "prints" => result.status.success() && stdout.contains(expected.as_str().unwrap()),
        "says" => all.contains(expected.as_str().unwrap()),
        "fails" => !result.status.success() && all.contains(expected.as_str().unwrap()),
        _ => panic!("unknown expectation in {check}"),
    };
    has_passed.then_some(()).ok_or(all)
}

fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (_, Value::Object(fields)) => fields.iter().all(|(field, value)| includes(&actual[field], value)),
        (Value::Array(items), Value::Array(wanted)) => {
            wanted.iter().all(|one| items.iter().any(|item| includes(item, one)))
        }
        _ => actual == expected,
    }
}
