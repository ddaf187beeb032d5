//! A data directory of which a part is missing, or older than the rest, never passes for a whole one.

use std::fs;
use std::path::Path;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT, stop, wait_for};
use crate::recovery::quorum_loss::restart_with;

/// Starts a stopped process, which must refuse to run. Returns its last line.
fn rejection(cluster: &mut TestCluster, name: &str) -> String {
    let process = cluster.process(name);
    process.restart().expect("the program starts");
    assert_eq!(process.wait(WAIT_TIMEOUT).expect("it ends").code(), Some(1), "{}", process.log_tail(20));
    process.log_tail(1)
}

/// Copies the directories below `from`, and the files only if `with_files`.
pub fn copy(from: &Path, to: &Path, with_files: bool) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy(&from, &to, with_files);
        } else if with_files {
            fs::copy(from, to).unwrap();
        }
    }
}

/// Checks that the process `name` refuses to start, with `expected`, while only the directories are left of `part`. Then puts it back.
fn assert_rejected_without(cluster: &mut TestCluster, name: &str, part: &str, expected: &str) {
    let (part, away) = (cluster.path(&format!("{name}/{part}")), cluster.path("away"));
    assert!(stop(cluster.process(name)).success());
    fs::rename(&part, &away).unwrap();
    copy(away.as_ref(), part.as_ref(), false);
    let line = rejection(cluster, name);
    assert!(line.contains(expected), "{line}");
    fs::remove_dir_all(&part).unwrap();
    fs::rename(&away, &part).unwrap();
    cluster.process(name).restart().unwrap();
    cluster.wait_healthy();
}

/// Puts a key, and waits until the process `member` has noted that its cluster exists.
fn put_key(cluster: &TestCluster, member: &str) {
    Etcdctl::of(cluster).put("key", "kept");
    wait_for("the folder to be marked", || fs::metadata(cluster.path(&format!("{member}/FOUNDED"))).ok());
}

#[test]
fn neither_a_store_nor_the_only_member_starts_again_without_its_files() {
    let mut cluster = TestCluster::split(1, 1, 1, &["--replicas", "1"], &[]);
    put_key(&cluster, "placement-1");
    assert_rejected_without(&mut cluster, "store-1", "store", "its replicas are missing");
    assert_rejected_without(&mut cluster, "placement-1", "placement", "placement is missing or empty");
    assert_eq!(Etcdctl::of(&cluster).get("key"), ["key", "kept"]);
}

#[test]
fn nor_do_they_in_a_dev_cluster() {
    let mut cluster = TestCluster::dev(&[]);
    put_key(&cluster, "dev");
    assert_rejected_without(&mut cluster, "dev", "store-1/store", "its replicas are missing");
    assert_rejected_without(&mut cluster, "dev", "placement", "placement is missing or empty");
    assert_eq!(Etcdctl::of(&cluster).get("key"), ["key", "kept"]);
}

#[test]
fn a_member_with_an_empty_folder_creates_no_second_group_with_those_that_know_of_the_first() {
    let mut cluster = TestCluster::split(3, 1, 1, &["--replicas", "1"], &[]);
    let names = ["placement-1", "placement-2", "placement-3"];
    names.iter().for_each(|name| put_key(&cluster, name));
    names.iter().for_each(|name| cluster.process(name).kill().unwrap());
    let parts = ["placement-1/placement", "placement-2/placement", "placement-3"].map(|part| cluster.path(part));
    let away = names.map(|name| cluster.path(&format!("{name}-away")));
    parts.iter().zip(&away).for_each(|(part, away)| fs::rename(part, away).unwrap());
    fs::remove_file(cluster.path("placement-3.log")).unwrap();

    names.iter().for_each(|name| cluster.process(name).restart().unwrap());
    wait_for("the member with the empty folder to wait", || {
        let log = cluster.process("placement-3").log_tail(200);
        assert!(!log.contains("bootstrapping the placement group"), "{log}");
        log.contains("restore their data directories").then_some(())
    });

    names.iter().for_each(|name| cluster.process(name).kill().unwrap());
    for (part, away) in parts.iter().zip(&away) {
        _ = fs::remove_dir_all(part);
        fs::rename(away, part).unwrap();
    }
    names.iter().for_each(|name| cluster.process(name).restart().unwrap());
    cluster.wait_healthy();
    assert_eq!(Etcdctl::of(&cluster).get("key"), ["key", "kept"]);
}

#[test]
fn an_identity_that_is_missing_or_lacks_its_store_can_be_put_right() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    put_key(&cluster, "n1");
    assert!(stop(cluster.process("n1")).success());
    let path = cluster.path("n1/identity.toml");
    let identity = fs::read_to_string(&path).unwrap();
    let id = identity.lines().find(|line| line.starts_with("store-id")).expect("it has a store");

    let (ident, away) = (cluster.path("n1/store/IDENT"), cluster.path("away"));
    fs::rename(&ident, &away).unwrap();
    let line = rejection(&mut cluster, "n1");
    assert!(line.contains("the file IDENT is missing"), "{line}");
    fs::rename(&away, &ident).unwrap();

    fs::remove_file(&path).unwrap();
    let line = rejection(&mut cluster, "n1");
    assert!(line.contains("contains braid data, but no identity.toml"), "{line}");

    let without = identity.replace(id, "");
    fs::write(&path, &without).unwrap();
    let line = rejection(&mut cluster, "n1");
    assert!(line.contains(&format!("add the line `{id}`")), "{line}");

    fs::write(&path, format!("{}{id}\n", fs::read_to_string(&path).unwrap())).unwrap();
    cluster.process("n1").restart().unwrap();
    cluster.wait_healthy();
    assert_eq!(Etcdctl::of(&cluster).get("key"), ["key", "kept"]);
    assert_eq!(cluster.admin(&["store", "list"])["stores"].as_array().map(Vec::len), Some(1));
}

#[test]
fn stale_placement_with_newer_store_data_is_unhealthy() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let (placement, old) = (cluster.path("n1/placement"), cluster.path("old"));
    put_key(&cluster, "n1");
    assert!(stop(cluster.process("n1")).success());
    copy(placement.as_ref(), old.as_ref(), true);
    // After a kill the sequencer skips its window, which is as much as the old copy could ever skip.
    for _ in 0..2 {
        cluster.process("n1").restart().unwrap();
        cluster.wait_healthy();
        Etcdctl::of(&cluster).put("key", "newer");
        cluster.process("n1").kill().unwrap();
    }

    fs::remove_dir_all(&placement).unwrap();
    fs::rename(&old, &placement).unwrap();
    cluster.process("n1").restart().unwrap();
    let health = wait_for("health to name the newer data", || {
        let output = cluster.admin_output(&["health"]);
        String::from_utf8_lossy(&output.stdout).contains("the sequencer has stopped").then_some(output)
    });
    assert_eq!(health.status.code(), Some(2));

    // The way on that `health` names.
    restart_with(&mut cluster, "n1", "--force-new-cluster");
    cluster.wait_healthy();
    assert_eq!(Etcdctl::of(&cluster).get("key"), ["key", "newer"]);
    Etcdctl::of(&cluster).put("key", "newest");
}

#[test]
fn the_manual_lists_all_that_is_in_the_folder_of_a_server() {
    let page = include_str!("../../../docs/operations/files.md");
    let paths = page.lines().filter_map(|row| row.strip_prefix("| `")?.split(" | ").next());
    let listed: Vec<&str> = paths.flat_map(|paths| paths.split(['`', '/'])).collect();
    let mut cluster = TestCluster::servers_of(1, &[]);
    Etcdctl::of(&cluster).put("k", "v");
    assert!(stop(cluster.process("n1")).success());
    for folder in ["n1", "n1/placement", "n1/store"] {
        for entry in fs::read_dir(cluster.path(folder)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            // A file has another name while it is being written.
            let name = name.trim_end_matches(".new").trim_end_matches(".tmp");
            assert!(listed.contains(&name), "docs/operations/files.md lacks {name}, which is in {folder}");
        }
    }
}
