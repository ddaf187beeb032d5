//! Some regions have lost their majority, or every copy, and others have not.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::copies::{kill, run, says, start, succeeds, value};
use super::recover;
use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::clients::RunningProgram;
use crate::harness::{TestCluster, WAIT_TIMEOUT, stop, wait_for};
use crate::membership::members::wait_copies;

/// A cluster whose regions are divided at `keys`, and are on these stores.
fn laid_out(keys: &str, layout: &[&[usize]]) -> (TestCluster, Etcdctl) {
    let (stores, replicas) = (layout.concat().into_iter().max().expect("a store"), layout[0].len().to_string());
    let cluster = TestCluster::split(1, stores, 1, &["--initial-split-keys", keys, "--replicas", &replicas], &[]);
    wait_fully_replicated(&cluster, layout.len());
    cluster.admin(&["scheduler", "pause", "balance-replicas", "balance-leaders", "merge", "hot"]);
    let list = |value: &Value| value.as_array().cloned().expect("a list");
    let stores = list(&cluster.admin(&["store", "list"])["stores"]);
    let id = |number| {
        stores.iter().find(|store| store["name"] == format!("store-{number}")).map(|store| store["id"].to_string())
    };
    for (at, numbers) in layout.iter().enumerate() {
        let wanted: Vec<String> = numbers.iter().map(|number| id(*number).expect("it is listed")).collect();
        wait_for("a region to be on its stores", || {
            let region = cluster.admin(&["region", "list"])["regions"][at].clone();
            let now: Vec<String> = list(&region["peers"]).iter().map(|peer| peer["store"].to_string()).collect();
            let Some(from) = now.iter().find(|store| !wanted.contains(store)) else { return Some(()) };
            let to = wanted.iter().find(|store| !now.contains(store))?;
            let region = region["id"].to_string();
            cluster.admin_output(&["region", "move-peer", &region, "--from", from, "--to", to, "--wait"]);
            None
        });
    }
    wait_copies(&cluster, layout[0].len());
    let etcdctl = Etcdctl::of(&cluster);
    (cluster, etcdctl)
}

fn grant(etcdctl: &Etcdctl) -> String {
    etcdctl.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("an id").to_owned()
}

fn put_with(etcdctl: &Etcdctl, key: &str, lease: &str) {
    assert_eq!(etcdctl.lines(&["put", key, "leased", "--lease", lease]), ["OK"]);
}

fn goes(etcdctl: &Etcdctl, key: &str) {
    wait_for(&format!("{key} to be deleted"), || value(etcdctl, key).is_empty().then_some(()));
}

/// store-2 has the leases, the keys below "g", and those from "p" to "t".
#[test]
fn ranges_without_a_copy_are_filled_from_a_backup_and_the_others_keep_their_newer_writes() {
    let (mut cluster, etcdctl) = laid_out("g,p,t", &[&[2], &[1], &[2], &[1]]);
    ["a", "h", "i", "q", "z"].iter().for_each(|key| etcdctl.put(key, "saved"));
    run(&cluster, &format!("braid backup create BACKUP --endpoints {}", cluster.endpoints[0]));
    ["h", "q", "z"].iter().for_each(|key| etcdctl.put(key, "newer"));
    etcdctl.lines(&["del", "i"]);
    let (lease, unused) = (grant(&etcdctl), grant(&etcdctl));
    put_with(&etcdctl, "lock", &lease);
    // Its region remembers this lease without having a key of it.
    put_with(&etcdctl, "gone", &unused);
    etcdctl.lines(&["del", "gone"]);
    // From "l" to "r". Unlike that of etcdctl, this watch does not end while a region has no leader.
    let mut curl = Command::new("curl");
    curl.args(["-sN", "--noproxy", "*", &format!("{}/v3/watch", cluster.endpoints[0])]);
    let standing = RunningProgram::start(curl.args(["-d", r#"{"create_request":{"key":"bA==","range_end":"cg=="}}"#]));
    assert!(standing.line().contains("created"));

    kill(&mut cluster, &["store-2"]);
    etcdctl.error(&["txn", "--command-timeout=2s"], b"\nput a torn\nput h torn\n\n\n");
    says(
        &cluster,
        &["recover", "--lost", "store-2"],
        "All keys of 2 ranges without a surviving replica will be lost. Leases are lost",
    );
    let said = run(&cluster, "braid admin recover --lost store-2 --yes");
    assert_eq!(["a", "h", "q"].map(|key| value(&etcdctl, key)), ["", "newer", ""]);
    // It has no event for the loss of "q".
    let ended: serde_json::Value = serde_json::from_str(&standing.line()).expect("a line is JSON");
    let from = ended["result"]["compact_revision"].as_str().expect("the watch ends as compacted");
    let resumed = RunningProgram::start(etcdctl.command().args(["watch", "l", "r", "--rev", from]));
    ["DELETE", "lock", ""].iter().for_each(|line| resumed.says(line));
    wait_for("the lost lease to be refused", || {
        let put = etcdctl.output(&["put", "gone", "v", "--lease", &unused], b"");
        String::from_utf8_lossy(&put.stderr).contains("requested lease not found").then_some(())
    });
    goes(&etcdctl, "gone");

    says(&cluster, &["events"], "regions were recovered with 2 key ranges left empty");
    says(&cluster, &["health"], "a recovery found no replica of keys below \"g\"");
    let commands: Vec<&str> = said.lines().filter(|line| line.starts_with("braid restore BACKUP")).collect();
    assert_eq!(commands.len(), 2, "{said}");
    for command in commands {
        run(&cluster, &format!("{command} --endpoints {}", cluster.endpoints[0]));
    }
    ["PUT", "q", "saved"].iter().for_each(|line| resumed.says(line));
    wait_for("the notice to go", || {
        let health = String::from_utf8(cluster.admin_output(&["health"]).stdout).ok()?;
        (!health.contains("found no replica")).then_some(())
    });
    let all = ["a", "saved", "h", "newer", "q", "saved", "z", "newer"];
    assert_eq!(etcdctl.lines(&["get", "", "--prefix"]), all);
    run(&cluster, &format!("braid backup create BACKUP --full --endpoints {}", cluster.endpoints[0]));

    start(&mut cluster, &["store-2"]);
    assert!(!cluster.process("store-2").wait(WAIT_TIMEOUT).expect("it ends").success());
    assert_eq!(etcdctl.lines(&["get", "", "--prefix"]), all);
    let exported = run(&cluster, "braid admin recover --export store-2");
    assert!(exported.contains(r#""value":"bmV3ZXI=""#), "the newer value of q: {exported}");
    etcdctl.lines_with(&["txn"], "\nput a both\nput h both\n\n\n");
    put_with(&etcdctl, "lock", &grant(&etcdctl));
}

#[test]
fn keys_of_a_lease_that_has_ended_do_not_come_back_with_an_older_copy() {
    let (mut cluster, etcdctl) = laid_out("l", &[&[1, 3, 4], &[1, 2, 3]]);
    let (ended, living) = (grant(&etcdctl), grant(&etcdctl));
    put_with(&etcdctl, "lock", &ended);
    put_with(&etcdctl, "stays", &living);
    succeeds(&cluster, &["region", "check"]);
    assert!(stop(cluster.process("store-1")).success());
    wait_for("the lease to end", || {
        let revoked = etcdctl.output(&["lease", "revoke", &ended], b"");
        String::from_utf8_lossy(&revoked.stderr).contains("lease not found").then_some(())
    });
    kill(&mut cluster, &["store-2", "store-3"]);
    start(&mut cluster, &["store-1"]);
    let recovery = recover(&cluster, "store-2,store-3");
    assert_eq!(recovery["regions"].as_array().map(Vec::len), Some(1), "{recovery}");
    goes(&etcdctl, "lock");
    assert_eq!(value(&etcdctl, "stays"), "leased");
    wait_for("the lease from before the recovery to end", || (!etcdctl.renews(&[], &living)).then_some(()));
    put_with(&etcdctl, "still-accepted", &living);
    assert!(etcdctl.renews(&[], &grant(&etcdctl)));
}

#[test]
fn damaged_stores_with_the_last_copies_come_back_although_other_regions_need_repair() {
    let (mut cluster, etcdctl) = laid_out("m", &[&[1, 2, 3], &[1, 4, 5]]);
    etcdctl.put("a", "last");
    succeeds(&cluster, &["region", "check"]);
    let restart_with = |cluster: &mut TestCluster, file: &str| {
        let damaged = ["store-1", "store-2", "store-3"];
        for name in damaged {
            assert!(stop(cluster.process(name)).success());
            let file = cluster.path(&format!("{name}/store/{file}"));
            fs::write(file, "Corruption: made by a test").expect("it can be written");
        }
        start(cluster, &damaged);
    };
    restart_with(&mut cluster, "DAMAGED");
    says(&cluster, &["scheduler", "list"], "keeps its damaged replicas");
    says(&cluster, &["recover", "--yes"], "with the file store/ACCEPT-LOSS");
    restart_with(&mut cluster, "ACCEPT-LOSS");
    assert_eq!(value(&etcdctl, "a"), "last");
    wait_copies(&cluster, 3);
}
