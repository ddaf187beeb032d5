//! Copies of different ages: every key continues from its newest one, and the others are not destroyed.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::recover;
use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::clients;
use crate::harness::{TestCluster, stop, wait_for};
use crate::membership::members::wait_copies;
use crate::recovery::partial_data_dir::copy;

/// The manual.
const PAGE: &str = include_str!("../../../../docs/operations/recover.md");

/// Three stores with one region, of which each has the keys "a" and "z".
fn three() -> (TestCluster, Etcdctl) {
    let cluster = TestCluster::split(1, 3, 1, &[], &[]);
    wait_fully_replicated(&cluster, 1);
    cluster.admin(&["scheduler", "pause", "balance-replicas", "merge", "hot"]);
    let etcdctl = Etcdctl::of(&cluster);
    ["a", "z"].iter().for_each(|key| etcdctl.put(key, "old"));
    succeeds(&cluster, &["region", "check"]);
    (cluster, etcdctl)
}

pub fn succeeds(cluster: &TestCluster, args: &[&str]) {
    wait_for(&args.join(" "), || cluster.admin_output(args).status.success().then_some(()));
}

fn said(cluster: &TestCluster, args: &[&str]) -> String {
    let output = cluster.admin_output(args);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

pub fn says(cluster: &TestCluster, args: &[&str], words: &str) {
    wait_for(&format!("{args:?} to say {words:?}"), || said(cluster, args).contains(words).then_some(()));
}

pub fn kill(cluster: &mut TestCluster, names: &[&str]) {
    names.iter().for_each(|name| cluster.process(name).kill().expect("it can be killed"));
}

pub fn start(cluster: &mut TestCluster, names: &[&str]) {
    names.iter().for_each(|name| cluster.process(name).restart().expect("it starts again"));
}

pub fn value(etcdctl: &Etcdctl, key: &str) -> String {
    wait_for(&format!("{key} to be served"), || {
        let got = etcdctl.output(&["get", key, "--print-value-only"], b"");
        got.status.success().then(|| String::from_utf8_lossy(&got.stdout).trim_end().to_owned())
    })
}

#[test]
fn a_copy_from_before_a_split_gives_only_the_keys_of_which_no_store_has_newer_ones() {
    let (mut cluster, etcdctl) = three();
    let mut args = cluster.process("store-1").spec().args.clone();
    args.iter_mut().for_each(|arg| *arg = arg.replace("store-1", "store-4"));
    let url = args.iter().position(|arg| arg == "--listen-peer-urls").expect("it has the flag") + 1;
    args[url] = crate::harness::free_url();
    cluster.spawn("store-4", args);
    cluster.wait_stores(4);
    assert!(stop(cluster.process("store-1")).success());
    succeeds(&cluster, &["region", "split", "m"]);
    let right = cluster.admin(&["region", "at-key", "z"])["region"]["id"].to_string();
    etcdctl.put("z", "new");
    succeeds(&cluster, &["region", "move-peer", &right, "--from", "store-1", "--to", "store-4", "--wait"]);

    kill(&mut cluster, &["store-2", "store-3", "store-4", "placement-1"]);
    start(&mut cluster, &["placement-1", "store-1"]);
    says(&cluster, &["recover", "--lost", "store-2,store-3", "--yes"], "unresponsive stores: store-4");
    start(&mut cluster, &["store-4"]);
    succeeds(&cluster, &["recover", "--lost", "store-2,store-3", "--dry-run"]);
    recover(&cluster, "store-2,store-3");
    assert_eq!(["a", "z"].map(|key| value(&etcdctl, key)), ["old", "new"]);
    etcdctl.put("a", "after");
    succeeds(&cluster, &["region", "check"]);
}

#[test]
fn after_all_have_accepted_a_loss_the_newest_copy_wins_although_it_is_the_last_to_be_up() {
    let (mut cluster, etcdctl) = three();
    let (folder, earlier) = (cluster.path("store-2/store"), cluster.path("earlier"));
    kill(&mut cluster, &["store-1", "store-2"]);
    copy(folder.as_ref(), earlier.as_ref(), true);
    start(&mut cluster, &["store-2"]);
    value(&etcdctl, "z");
    etcdctl.put("z", "new");
    kill(&mut cluster, &["store-2", "store-3"]);
    fs::remove_dir_all(&folder).and_then(|()| fs::rename(&earlier, &folder)).expect("it can be put back");
    for store in 1..=3 {
        fs::write(cluster.path(&format!("store-{store}/store/ACCEPT-LOSS")), "").expect("it can be written");
    }
    start(&mut cluster, &["store-1", "store-2"]);
    says(&cluster, &["health"], "after ACCEPT-LOSS: start all other stores");
    says(&cluster, &["health"], "the recovery waits for store-3 (s");
    says(&cluster, &["recover", "--dry-run"], "unresponsive stores: store-3");
    start(&mut cluster, &["store-3"]);
    assert_eq!(value(&etcdctl, "z"), "new");
    wait_copies(&cluster, 3);
    succeeds(&cluster, &["region", "check"]);
}

#[test]
fn a_replaced_store_delays_the_recovery_only_until_it_would_have_been_removed() {
    let (mut cluster, etcdctl) = three();
    let all = ["store-1", "store-2", "store-3"];
    kill(&mut cluster, &["store-2"]);
    fs::remove_dir_all(cluster.path("store-2")).expect("its directory is removed");
    start(&mut cluster, &["store-2"]);
    wait_for("the replica to have moved from the old store to the new one", || {
        let stores = cluster.admin(&["store", "list"])["stores"].as_array()?.clone();
        let held = stores.iter().filter(|store| store["name"] == "store-2").map(|store| store["replicas"].as_u64());
        held.eq([Some(0), Some(1)]).then_some(())
    });
    wait_copies(&cluster, 3);
    succeeds(&cluster, &["region", "check"]);
    for store in all {
        assert!(stop(cluster.process(store)).success());
        fs::write(cluster.path(&format!("{store}/store/ACCEPT-LOSS")), "").expect("it can be written");
    }
    start(&mut cluster, &all);
    says(&cluster, &["health"], ", which was replaced by store-2 (s");
    cluster.admin(&["scheduler", "set", "store-down-seconds-max=10", "store-proven-seconds-min=1"]);
    assert_eq!(value(&etcdctl, "z"), "old");
}

/// store-1 is behind, store-2 is damaged, and store-3 is given up.
#[test]
fn the_commands_of_the_manual_recover_and_bring_back_what_a_damaged_copy_had() {
    let (mut cluster, etcdctl) = three();
    assert!(stop(cluster.process("store-1")).success());
    etcdctl.put("z", "new");
    // With this entry the follower learns that the one before is committed.
    etcdctl.put("later", "v");
    kill(&mut cluster, &["store-3"]);
    assert!(stop(cluster.process("store-2")).success());
    fs::write(cluster.path("store-2/store/DAMAGED"), "Corruption: made by a test").expect("it can be written");
    start(&mut cluster, &["store-1", "store-2"]);
    says(&cluster, &["recover", "--lost", "store-3", "--dry-run"], "Damaged replicas of store-2");
    says(&cluster, &["health"], "no quorum of healthy voters");
    cluster.admin_rejects(&["store", "remove", "store-3", "--yes"]);

    let mut blocks = PAGE.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let mut next = |cluster: &TestCluster| run(cluster, blocks.next().expect("the page has another command"));
    next(&cluster);
    assert!(stop(cluster.process("store-2")).success());
    next(&cluster);
    start(&mut cluster, &["store-2"]);
    says(&cluster, &["recover", "--lost", "store-3", "--dry-run"], "(damaged, up to revision");
    assert!(next(&cluster).contains("GOES ON FROM"));
    assert!(next(&cluster).contains("all of them are available again"));
    assert_eq!(value(&etcdctl, "z"), "old");

    says(&cluster, &["health"], "has set aside replicas");
    next(&cluster);
    let exported = fs::read_to_string(cluster.path("keys.jsonl")).expect("it was written");
    next(&cluster);
    let aside = fs::read_to_string(cluster.path("keys.jsonl")).expect("it was written");
    let z = |lines: &str| lines.lines().filter(|line| line.contains("\"eg==\"")).collect::<String>();
    assert_eq!(z(&exported), z(&aside));
    next(&cluster);
    assert_eq!(value(&etcdctl, "z"), "new");
    next(&cluster);
    wait_for("the copy to be forgotten", || (!said(&cluster, &["health"]).contains("set aside")).then_some(()));
    assert_eq!(blocks.next(), None);
}

/// Runs commands of the manual with this cluster's names, and returns what they print.
pub fn run(cluster: &TestCluster, commands: &str) -> String {
    let commands = commands
        .replace("--lost n2,n3", "--lost store-3")
        .replace("/var/lib/braid", &cluster.path("store-2"))
        .replace("/mnt/old/braid", &cluster.path("store-3"))
        .replace("http://127.0.0.1:2379", &cluster.endpoints[0]);
    let programs = Path::new(env!("CARGO_BIN_EXE_braid")).parent().expect("a program is in a folder");
    let mut shell = Command::new("sh");
    shell.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default()));
    shell.env("BRAID_ENDPOINTS", &cluster.endpoints[0]).env("no_proxy", "*").current_dir(cluster.path(""));
    let output = clients::output(shell.args(["-ec", &commands]), b"");
    assert!(output.status.success(), "{commands}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
