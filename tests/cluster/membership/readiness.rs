//! "Ready" and "promoted" mean that the data is there: whoever replaces machines one after the other, each as soon as the one before
//! says so, loses nothing. And members that leave hold up nobody.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, WAIT_TIMEOUT, free_url, http_get, wait_for};

/// What a server answers on `/readyz`; nothing while it starts.
fn readyz(endpoint: &str) -> Option<(u16, String)> {
    http_get(endpoint, "/readyz").ok()
}

/// Waits until a server is ready.
fn until_ready(cluster: &mut TestCluster, name: &str, endpoint: &str) {
    wait_for(&format!("{name} to be ready"), || readyz(endpoint).filter(|(status, _)| *status == 200));
    assert_eq!(cluster.process(name).exit_status().expect("it can be asked"), None);
}

/// Ends a server, and its disk with it.
fn lose(cluster: &mut TestCluster, name: &str) {
    cluster.process(name).kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path(name)).expect("its folder is removed");
}

/// Some megabytes, so that copying them takes its time.
fn fill(etcdctl: &Etcdctl) -> Vec<String> {
    let keys: Vec<String> = (0..24).map(|number| format!("{}/key", char::from(b'A' + number * 2))).collect();
    let value = "v".repeat(100_000);
    keys.iter().for_each(|key| assert_eq!(etcdctl.lines_with(&["put", key], &value), ["OK"]));
    keys
}

fn all_there(etcdctl: &Etcdctl, keys: &[String]) {
    for key in keys {
        assert_eq!(etcdctl.get(key).len(), 2, "{key} is lost");
    }
}

/// What clients call the member `name`.
fn id_of(etcdctl: &Etcdctl, name: &str) -> String {
    let lines = etcdctl.lines(&["member", "list"]);
    let fields = lines.iter().map(|line| line.split(", ").collect::<Vec<_>>());
    let found = fields.into_iter().find(|fields| fields.get(2) == Some(&name)).unwrap_or_else(|| panic!("{lines:?}"));
    found[0].to_owned()
}

#[test]
fn disks_that_are_replaced_as_soon_as_the_server_before_is_ready_cost_no_key() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    let endpoints = cluster.endpoints.clone();
    wait_fully_replicated(&cluster, 4);
    // How long directories have to be there before others may be replaced as well: ten minutes otherwise.
    cluster.admin(&["scheduler", "set", "store-proven-seconds-min=1"]);
    let etcdctl = Etcdctl::of(&cluster);
    let keys = fill(&etcdctl);
    for (name, endpoint) in [("n2", &endpoints[1]), ("n3", &endpoints[2]), ("n1", &endpoints[0])] {
        cluster.admin(&["scheduler", "pause", "repair"]);
        lose(&mut cluster, name);
        cluster.process(name).restart().expect("it starts with an empty folder");
        wait_for(&format!("{name} to say what it lacks"), || {
            readyz(endpoint)
                .filter(|(status, why)| *status == 503 && why.contains("[-]non_learner failed: this server "))
        });
        let health = Etcdctl::at(endpoint).error(&["endpoint", "health"], b"");
        assert!(health.contains("is unhealthy") && health.contains("braid: "), "{health}");
        cluster.admin(&["scheduler", "resume", "repair"]);
        until_ready(&mut cluster, name, endpoint);
        Etcdctl::at(endpoint).lines(&["endpoint", "health"]);
        for other in endpoints.iter().filter(|other| *other != endpoint) {
            assert_eq!(readyz(other).expect("it answers").0, 200, "another server has lost its disk, not this one");
        }
    }
    all_there(&etcdctl, &keys);
}

#[test]
fn a_learner_is_promoted_with_its_data_and_carries_the_cluster_when_another_server_is_lost() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    wait_fully_replicated(&cluster, 4);
    let etcdctl = Etcdctl::at(&cluster.endpoints[0]);
    let keys = fill(&etcdctl);
    etcdctl.lines(&["member", "remove", &id_of(&etcdctl, "n2"), "--command-timeout=60s"]);
    cluster.process("n2").wait(WAIT_TIMEOUT).expect("it ends");
    cluster.processes.retain(|process| process.spec().name != "n2");

    let peer = free_url();
    let said = etcdctl.lines(&["member", "add", "n4", "--learner", &format!("--peer-urls={peer}")]);
    let all = said.iter().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).expect("it is printed");
    cluster.server("n4", &peer, all.trim_matches('"'), &["--initial-cluster-state", "existing"]);
    let learner = said[0].split_whitespace().nth(1).expect("an id").to_owned();
    wait_for("n4 to catch up", || {
        http_get(&cluster.endpoints[3], "/readyz/caught_up").ok().filter(|(status, _)| *status == 200)
    });
    etcdctl.lines(&["member", "promote", &learner]);
    crate::membership::members::wait_copies(&cluster, 3);

    lose(&mut cluster, "n3");
    cluster.processes.retain(|process| process.spec().name != "n3");
    wait_for("a put without n3", || etcdctl.output(&["put", "after", "1"], b"").status.success().then_some(()));
    all_there(&etcdctl, &keys);
    // One server is lost for good. The others are ready all the same, also after a restart.
    let (first, fourth) = (cluster.endpoints[0].clone(), cluster.endpoints[3].clone());
    assert_eq!(readyz(&first).expect("it answers").0, 200);
    crate::harness::stop(cluster.process("n4"));
    cluster.process("n4").restart().expect("it starts again");
    until_ready(&mut cluster, "n4", &fourth);
}

#[test]
fn another_server_can_fail_as_soon_as_a_replaced_one_is_removed() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "24"]);
    wait_fully_replicated(&cluster, 24);
    let etcdctl = Etcdctl::at(&cluster.endpoints[0]);
    let keys = fill(&etcdctl);
    crate::membership::members::add(&mut cluster, "n4");
    let fourth = cluster.endpoints[3].clone();
    until_ready(&mut cluster, "n4", &fourth);

    etcdctl.lines(&["member", "remove", &id_of(&etcdctl, "n3"), "--command-timeout=60s"]);
    for name in ["n3", "n2"] {
        lose(&mut cluster, name);
        cluster.processes.retain(|process| process.spec().name != name);
    }
    let list = ["get", "", "--from-key", "--keys-only"];
    wait_for("every region to serve", || etcdctl.output(&list, b"").status.success().then_some(()));
    all_there(&etcdctl, &keys);
}

#[test]
fn a_server_that_does_not_reach_the_others_soon_says_so() {
    let mut cluster = TestCluster::servers(&[]);
    wait_fully_replicated(&cluster, 1);
    let endpoint = cluster.endpoints[0].clone();
    let etcdctl = Etcdctl::at(&endpoint);
    let known = || etcdctl.lines(&["get", "k", "--consistency=s"]);
    etcdctl.put("k", "1");
    assert_eq!(known(), ["k", "1"]);
    // The leader may have served that read (rule Q4). The check waits until every replica has applied the put.
    assert_eq!(cluster.admin(&["region", "check", "--command-timeout", "60"])["same"], true);
    for name in ["n2", "n3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    wait_for("puts to be refused soon", || {
        let begun = Instant::now();
        let error = etcdctl.error(&["put", "k", "2", "--command-timeout=30s"], b"");
        (error.contains("etcdserver: no leader") && begun.elapsed() < Duration::from_secs(4)).then_some(())
    });
    let (status, said) = readyz(&endpoint).expect("it answers");
    assert!(status == 503 && said.contains("[-]linearizable_read failed: etcdserver: no leader"), "{said}");
    assert_eq!(known(), ["k", "1"], "this needs no other server");
}

/// Where each region's only replica is, by the names of stores.
fn places(cluster: &TestCluster) -> Vec<(u64, String)> {
    let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
    let name = |id: &Value| stores.iter().find(|store| store["id"] == *id).map(|store| store["name"].to_string());
    let regions = cluster.admin(&["region", "list"])["regions"].as_array().expect("a list").clone();
    let place = |region: &Value| {
        let name = name(&region["peers"][0]["store"]).expect("it is listed");
        (region["id"].as_u64().expect("an id"), name.trim_matches('"').to_owned())
    };
    regions.iter().map(place).collect()
}

#[test]
fn a_member_that_cannot_be_spared_holds_up_no_other_and_can_be_kept() {
    let cluster = TestCluster::servers(&["--replicas", "1"]);
    let etcdctl = Etcdctl::of(&cluster);
    etcdctl.put("a", "1");
    cluster.admin(&["scheduler", "pause", "all"]);
    // The leader of placement gives way when it is removed, and no revision is left out for that.
    let leads = |cluster: &TestCluster| {
        let members = cluster.admin(&["member", "list"])["members"].as_array().expect("a list").clone();
        members
            .iter()
            .find(|member| member["leads"] == true)
            .map(|member| member["name"].as_str().expect("a name").to_owned())
    };
    let before = etcdctl.revision_of("a");
    let (leader, heir) = wait_for("a leader of placement", || {
        let leader = leads(&cluster)?;
        let heir = ["n1", "n2", "n3"].into_iter().find(|name| *name != leader)?;
        Some((leader, heir))
    });
    let number: usize = leader[1..].parse().expect("a number");
    Etcdctl::at(&cluster.endpoints[number - 1]).lines(&["move-leader", &id_of(&etcdctl, heir)]);
    etcdctl.put("a", "2");
    assert_eq!(etcdctl.revision_of("a"), before + 1);

    let needed = places(&cluster)[0].1.clone();
    let spare = ["n1", "n2", "n3"].into_iter().find(|name| places(&cluster).iter().all(|(_, place)| place != name));
    let spare = spare.expect("one region has one place");
    let why = etcdctl.error(&["member", "remove", &id_of(&etcdctl, &needed), "--command-timeout=15s"], b"");
    assert!(why.contains("is being removed, and is waiting: r") && why.contains("cancel-removal"), "{why}");
    etcdctl.lines(&["member", "remove", &id_of(&etcdctl, spare), "--command-timeout=30s"]);

    cluster.admin(&["member", "cancel-removal", &needed]);
    let again = cluster.admin_rejects(&["member", "cancel-removal", &needed]);
    assert!(again.contains("is not being removed"), "{again}");
    cluster.admin(&["scheduler", "resume", "all"]);
    // Older versions of etcdctl take the list that the server heard last.
    wait_for("two members to be left", || (etcdctl.lines(&["member", "list"]).len() == 2).then_some(()));
    assert_eq!(etcdctl.get("a"), ["a", "2"]);
}
