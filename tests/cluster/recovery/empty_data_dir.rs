//! A process that starts with an empty directory for a while, as with an unmounted disk, costs nothing once the right one
//! is back.

use std::fs;

use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::{counted, prefixes, wait_fully_replicated};
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_for};
use crate::membership::members::{add, wait_copies};

/// Where the right directory of a process is meanwhile.
fn away(cluster: &TestCluster, name: &str) -> String {
    cluster.path(&format!("{name}-away"))
}

/// Starts a process without its directory, and waits until its store has joined as another one. Returns that one's id.
fn start_without_disk(cluster: &mut TestCluster, name: &str) -> u64 {
    cluster.process(name).kill().expect("it can be killed");
    fs::rename(cluster.path(name), away(cluster, name)).expect("its folder is taken away");
    cluster.process(name).restart().expect("it starts with an empty folder");
    wait_for(&format!("{name} to join with an empty folder"), || {
        let stores = cluster.admin(&["store", "list"])["stores"].as_array()?.clone();
        let same: Vec<&Value> = stores.iter().filter(|store| store["name"] == name).collect();
        same.get(1)?["id"].as_u64()
    })
}

/// Starts a process with its right directory again.
fn start_with_disk(cluster: &mut TestCluster, name: &str) {
    cluster.process(name).kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path(name)).expect("the other folder goes");
    fs::rename(away(cluster, name), cluster.path(name)).expect("its folder is back");
    cluster.process(name).restart().expect("it starts again");
}

#[test]
fn two_of_three_servers_start_without_their_disks_and_no_key_is_lost() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "8"]);
    wait_fully_replicated(&cluster, 8);
    let etcdctl = Etcdctl::of(&cluster);
    let keys: Vec<String> = prefixes().iter().map(|prefix| format!("{prefix}key")).collect();
    keys.iter().for_each(|key| etcdctl.put(key, "kept"));

    // The second one goes when the first one's replicas are made anew: of some regions they are, of others perhaps not.
    let joined = start_without_disk(&mut cluster, "n3");
    wait_for("a region to count on the store that came", || {
        let regions = cluster.admin(&["region", "list"])["regions"].as_array()?.clone();
        let votes = |peer: &Value| peer["store"] == joined && peer["learner"] == false;
        let counts = |region: &Value| region["peers"].as_array().is_some_and(|peers| peers.iter().any(votes));
        regions.iter().any(counts).then_some(())
    });
    let metrics = cluster.metrics_of("n3");
    wait_for("n3 to take part in placement's group anew", || {
        (counted(&metrics, "braid_placement_takes_part") == Some(1.0)).then_some(())
    });
    start_without_disk(&mut cluster, "n2");

    for name in ["n2", "n3"] {
        start_with_disk(&mut cluster, name);
    }
    for key in &keys {
        wait_for(&format!("{key} to be read"), || {
            let read = etcdctl.output(&["get", key], b"");
            let lines = String::from_utf8_lossy(&read.stdout).into_owned();
            read.status.success().then(|| assert_eq!(lines, format!("{key}\nkept\n")))
        });
    }
    for name in ["n2", "n3"] {
        assert_eq!(cluster.process(name).exit_status().expect("it can be asked"), None, "{name} is refused");
    }
}

/// With one id for both directories, the first one would come back without the replicas that the second one has got.
#[test]
fn a_store_without_replicas_joins_as_another_one_without_its_disk() {
    let mut cluster = TestCluster::split(1, 4, 1, &[], &[]);
    let name = wait_for("one of four stores to have none of the three replicas", || {
        let stores = cluster.admin(&["store", "list"])["stores"].as_array()?.clone();
        let spare: Vec<&Value> = stores.iter().filter(|store| store["replicas"] == 0).collect();
        (stores.len() == 4 && spare.len() == 1).then(|| spare[0]["name"].as_str().map(str::to_owned))?
    });
    start_without_disk(&mut cluster, &name);
}

/// Its flags name nobody but itself, as on the day when it was the whole cluster.
#[test]
fn the_first_server_of_a_cluster_that_has_grown_finds_it_again_without_its_folder() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    for (name, copies) in [("n2", 2), ("n3", 3)] {
        add(&mut cluster, name);
        wait_copies(&cluster, copies);
    }
    Etcdctl::of(&cluster).put("k", "kept");
    let cluster_id = |cluster: &TestCluster| {
        let identity = fs::read_to_string(format!("{}/identity.toml", cluster.path("n1"))).ok()?;
        identity.lines().find(|line| line.starts_with("cluster-id")).map(str::to_owned)
    };
    let before = cluster_id(&cluster);

    cluster.process("n1").kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path("n1")).expect("its folder is removed");
    cluster.process("n1").restart().expect("it starts with an empty folder");
    let after = wait_for("the new folder to belong to a cluster", || cluster_id(&cluster));
    assert_eq!(Some(after), before, "it began a second one");
    cluster.wait_healthy();
    assert_eq!(Etcdctl::at(&cluster.endpoints[0]).get("k"), ["k", "kept"]);
}

/// Otherwise its replicas would vote again, without the entries and votes on which others rely.
#[test]
fn a_server_whose_store_is_missing_in_its_folder_does_not_start() {
    let mut cluster = TestCluster::servers(&[]);
    Etcdctl::of(&cluster).put("k", "kept");
    cluster.process("n3").kill().expect("it can be killed");
    let (part, away) = (format!("{}/store", cluster.path("n3")), away(&cluster, "n3"));
    fs::rename(&part, &away).expect("it is taken away");
    cluster.process("n3").restart().expect("it is started");
    let process = cluster.process("n3");
    assert!(!process.wait(WAIT_TIMEOUT).expect("it ends").success());
    assert!(process.log_tail(20).contains("its replicas are missing"), "{}", process.log_tail(20));
    fs::rename(&away, &part).expect("it is put back");
    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();
    assert_eq!(Etcdctl::at(&cluster.endpoints[2]).get("k"), ["k", "kept"]);
}
