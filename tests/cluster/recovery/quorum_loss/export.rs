//! `braid admin recover --export` writes all keys that a directory has, or says that it has not.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_loadtest::disk::testing::in_namespace;
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, run};
use crate::recovery::partial_data_dir::copy;

const KEYS: [&str; 3] = ["first-key", "second-key", "third-key"];

/// The directory of a store that was killed with [`KEYS`].
fn killed() -> (TestCluster, PathBuf) {
    let mut cluster = TestCluster::dev(&[]);
    KEYS.iter().for_each(|key| Etcdctl::of(&cluster).put(key, "v"));
    let dir = PathBuf::from(cluster.path("dev/store-1/store"));
    let (output, keys) = export(&dir);
    assert!(output.status.code() == Some(1) && keys.is_empty(), "it is in use: {output:?}");
    cluster.process("dev").kill().expect("it can be killed");
    (cluster, dir)
}

fn export(dir: &Path) -> (Output, Vec<String>) {
    let output = run(&["admin", "recover", "--export", &dir.display().to_string()]);
    let key = |line: &str| {
        let line: Value = serde_json::from_str(line).expect("a line is JSON");
        String::from_utf8(STANDARD.decode(line["key"].as_str().expect("a key")).expect("base64")).expect("text")
    };
    let mut keys: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(key).collect();
    keys.sort();
    (output, keys)
}

/// The keys of an export that fails with these words.
#[track_caller]
fn incomplete(dir: &Path, words: &str) -> Vec<String> {
    let (output, keys) = export(dir);
    assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
    keys
}

#[test]
fn a_raft_log_that_is_damaged_or_gone_is_named_after_the_keys_that_are_left() {
    let (_cluster, dir) = killed();
    let log = dir.join("log/0000000000000001.raftlog");
    let mut bytes = fs::read(&log).expect("a file");
    let at = bytes.windows(KEYS[2].len()).position(|window| window == KEYS[2].as_bytes()).expect("it is in the log");
    bytes[at - 64..].iter_mut().take(128).for_each(|byte| *byte = 0);
    fs::write(&log, &bytes).expect("it can be written");
    let keys = incomplete(&dir, "was synced and is damaged");
    assert_eq!(keys[0], KEYS[0]);
    assert!(fs::read(&log).expect("a file") == bytes, "the log is as it was");
    fs::remove_dir_all(dir.join("log")).expect("it can be removed");
    incomplete(&dir, "the raft log cannot be read");
}

#[test]
fn copies_that_were_set_aside_are_exported_too() {
    let (cluster, dir) = killed();
    let (earlier, file) = (PathBuf::from(cluster.path("earlier")), dir.join("aside/r4-p7-4.jsonl"));
    let lines = export(&dir).0.stdout;
    copy(&dir, &earlier, true);
    fs::create_dir(dir.join("aside")).expect("it can be created");
    copy(&earlier, &dir.join("lost"), true);
    copy(&earlier, &dir.join("aside/folder-1"), true);
    fs::write(&file, &lines).expect("it can be written");
    let (output, keys) = export(&dir);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(keys, KEYS.map(|key| [key; 4]).concat());

    fs::write(&file, &lines[..lines.len() - 5]).expect("it can be written");
    fs::remove_dir_all(dir.join("kv")).expect("it can be removed");
    assert_eq!(incomplete(&dir, "1 lines are damaged").len(), 3 * KEYS.len() - 1);
}

#[test]
fn a_read_only_mount_is_exported() {
    in_namespace(|| {
        let (_cluster, dir) = killed();
        let shell =
            |script| assert!(Command::new("sh").args(["-ec", script]).arg(&dir).status().expect("sh starts").success());
        shell(r#"mount --bind "$0" "$0"; mount -o remount,bind,ro "$0"; ! touch "$0/written""#);
        let (output, keys) = export(&dir);
        shell(r#"umount "$0""#);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(keys, KEYS);
    });
}
