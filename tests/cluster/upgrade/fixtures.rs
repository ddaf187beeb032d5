//! The data directories of every release open with all their data and state, before and after the cluster version rises, and also if
//! the first start on them is killed.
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
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use braid_proto::cluster_version::Release;
use serde_json::{Map, Value};

use crate::api::etcdctl;
use crate::harness::clients::{RunningProgram, output};
use crate::harness::{TestCluster, WAIT_TIMEOUT, braid, free_url, is_long, must_run, stop, texts, wait_for};

/// Clusters without authentication ignore it.
pub const ROOT: &str = "--user=root:secret";

/// The files of the fixtures that a release can have: the checks, and the directories.
const FIXTURES: [(&str, &str); 3] = [
    ("checks.json", "directories.tar.xz"),
    ("separate.json", "separate.tar.xz"),
    ("upgrading.json", "upgrading.tar.xz"),
];
/// Log lines of the first start of a cluster that has skipped a release, in order.
pub const START_STEPS: [&str; 3] =
    ["wrote the identity of the data directory", "placement member opened", "raising the cluster version"];

macro_rules! fixtures {
    ($($test:ident: $version:literal $file:literal,)*) => {
        const TESTED: &[(&str, &str)] = &[$(($version, $file)),*];
        $(#[test]
        fn $test() {
            read_checks($version, $file).keys().for_each(|name| check_cluster($version, name));
        })*
    };
}

fixtures! {
    directories_of_0_1_0_keep_all_data_and_state: "0.1.0" "checks.json",
    directories_of_0_2_0_keep_all_data_and_state: "0.2.0" "checks.json",
    directories_of_0_3_0_keep_all_data_and_state: "0.3.0" "checks.json",
    directories_of_0_4_0_keep_all_data_and_state: "0.4.0" "checks.json",
    directories_of_0_5_0_keep_all_data_and_state: "0.5.0" "checks.json",
    directories_of_0_6_0_keep_all_data_and_state: "0.6.0" "checks.json",
    directories_of_0_7_0_keep_all_data_and_state: "0.7.0" "checks.json",
    separate_store_and_users_of_0_2_0_keep_all_data_and_state: "0.2.0" "separate.json",
    separate_store_and_users_of_0_6_0_keep_all_data_and_state: "0.6.0" "separate.json",
    separate_store_and_users_of_0_7_0_keep_all_data_and_state: "0.7.0" "separate.json",
    unfinished_upgrades_to_0_7_0_keep_all_data_and_state: "0.7.0" "upgrading.json",
}

#[test]
fn every_release_has_a_fixture_and_every_fixture_a_test() {
    let entries = released().read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let versions: Vec<String> = entries.filter(|name| Release::parse(name).is_some()).collect();
    let files = versions.iter().flat_map(|version| FIXTURES.map(|(checks, _)| (version.as_str(), checks)));
    let found: BTreeSet<_> = files.filter(|(version, checks)| released().join(version).join(checks).exists()).collect();
    assert_eq!(found, TESTED.iter().copied().collect::<BTreeSet<_>>());
    for version in include_str!("../../../docs/CHANGELOG.md").lines().filter_map(|line| line.strip_prefix("## ")) {
        let is_tested = found.contains(&(version, "checks.json"));
        assert!(is_tested || version == env!("CARGO_PKG_VERSION"), "{version} has no fixture");
    }
}

#[test]
fn a_cluster_that_skips_a_release_keeps_everything_if_it_is_killed_after_each_step_of_its_start() {
    check_killed_starts("0.6.0", "separate", &[&START_STEPS]);
}

/// For each of the `runs`, opens the cluster anew, kills and restarts all its processes at each step of that run, and checks it.
pub fn check_killed_starts(version: &str, name: &str, runs: &[&[&str]]) {
    let _addresses = lock_addresses(version, name);
    for steps in runs {
        let mut cluster = open(version, name);
        for step in *steps {
            // `wait_for` polls too rarely: the next step follows within milliseconds.
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while !cluster.processes.iter().any(|process| process.log_tail(1_000).contains(step)) {
                assert!(Instant::now() < deadline, "no process has logged {step:?}");
                std::thread::sleep(Duration::from_millis(1));
            }
            kill_and_restart(&mut cluster);
        }
        run_checks(&mut cluster, version, name, "checks", &format!("killed at {steps:?}"));
        assert_eq!(upgrade(&mut cluster, "finalize")["cluster_version"], Release::CURRENT.to_string().as_str());
        run_checks(&mut cluster, version, name, "finally", "in use again");
    }
}

fn released() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// The clusters of a fixture, by name; none if the release lacks that fixture.
fn read_checks(version: &str, file: &str) -> Map<String, Value> {
    let path = released().join(version).join(file);
    if !path.exists() {
        return Map::new();
    }
    // Releases up to 0.7 have listed an eviction as a label.
    let text = std::fs::read_to_string(path).unwrap();
    serde_json::from_str(&text.replace(r#""labels": {"evict-leaders": "true"}"#, r#""evicts_leaders": true"#)).unwrap()
}

/// What was recorded about the cluster `name` of a release, and the archive with its directories.
fn recorded(version: &str, name: &str) -> (Value, PathBuf) {
    let find = |(checks, archive): &(&str, &str)| {
        Some((read_checks(version, checks).remove(name)?, released().join(version).join(archive)))
    };
    FIXTURES.iter().find_map(find).expect("the release has such a cluster")
}

/// A cluster with separate stores runs at its recorded addresses. So only the test that holds this lock may open it.
fn lock_addresses(version: &str, name: &str) -> Option<File> {
    recorded(version, name).0.get("stores")?;
    let file = File::create(std::env::temp_dir().join(format!("braid-fixture-{version}-{name}.lock"))).unwrap();
    file.lock().unwrap();
    Some(file)
}

fn check_cluster(version: &str, name: &str) {
    let _addresses = lock_addresses(version, name);
    let (mut cluster, current) = (open(version, name), Release::CURRENT.to_string());
    run_checks(&mut cluster, version, name, "checks", "as it was stored");
    // An older version has risen to the previous release, and no further. An interrupted rise to this release ends by itself.
    let (release, first) = (Release::parse(version).unwrap(), upgrade(&mut cluster, "status"));
    if (release, name) != (Release::CURRENT, "rising") {
        let expected = if release == Release::CURRENT && name != "held" { release } else { Release::PREVIOUS };
        assert_eq!(first["cluster_version"], expected.to_string().as_str());
        assert_ne!(first["state"], "finalizing");
    }

    assert_eq!(upgrade(&mut cluster, "finalize")["cluster_version"], current.as_str());
    // The short form checks the finalized cluster only after its restart.
    if is_long() {
        run_checks(&mut cluster, version, name, "checks", "finalized");
    }

    kill_and_restart(&mut cluster);
    assert_eq!(upgrade(&mut cluster, "status")["cluster_version"], current.as_str());
    run_checks(&mut cluster, version, name, "checks", "restarted");
    run_checks(&mut cluster, version, name, "finally", "in use again");
}

fn kill_and_restart(cluster: &mut TestCluster) {
    cluster.processes.iter_mut().for_each(|process| process.kill().unwrap());
    cluster.processes.iter_mut().for_each(|process| process.restart().unwrap());
}

fn run_checks(cluster: &mut TestCluster, version: &str, name: &str, list: &str, when: &str) {
    eprintln!("{name} of {version}, {when}");
    recorded(version, name).0[list].as_array().unwrap().iter().for_each(|check| wait_until_passed(cluster, check));
}

/// Starts this program on the directories of the cluster `name` of a release: at new addresses, unless it has separate stores.
pub fn open(version: &str, name: &str) -> TestCluster {
    let (mut cluster, (fixture, archive)) = (TestCluster::empty(), recorded(version, name));
    let mut tar = Command::new("tar");
    let unpacked = output(tar.args(["--no-same-owner", "-C", &cluster.path(""), "-xJf"]).arg(archive), b"");
    assert!(unpacked.status.success(), "{}", String::from_utf8_lossy(&unpacked.stderr));

    let members = fixture["members"].as_object().unwrap();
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
    let stores = fixture["stores"].as_object();
    let address = |url: &String| if stores.is_some() { url.clone() } else { free_url() };
    let new: Vec<_> = old.iter().map(|(server, url)| (*server, address(url))).collect();
    for (server, url) in &new {
        cluster.server(server, url, &join(&new), &[]);
    }
    let placement = new.iter().map(|(_, url)| url.as_str()).collect::<Vec<_>>().join(",");
    for (store, url) in stores.into_iter().flatten() {
        let (dir, url) = (cluster.path(&format!("{name}/{store}")), url.as_str().unwrap());
        let flags =
            ["--listen-peer-urls", url, "--placement-endpoints", &placement, "--quota-backend-bytes=1073741824"];
        cluster.spawn(store, [texts(&["store", "--name", store, "--data-dir", &dir]), texts(&flags)].concat());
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
