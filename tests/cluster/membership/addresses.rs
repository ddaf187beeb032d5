//! Servers and members move to other addresses, and processes of other clusters stay outside.

use std::fs;
use std::path::Path;

use braid_loadtest::process::ChildProcess;

use crate::api::etcdctl::Etcdctl;
use crate::config::startup::rejection;
use crate::harness::clients::output;
use crate::harness::{TestCluster, braid, free_url, stop, texts, wait_for};
use crate::membership::members::id_of;

/// What a server was started with.
pub fn value_of(cluster: &mut TestCluster, name: &str, flag: &str) -> String {
    let args = &cluster.process(name).spec().args;
    let at = args.iter().position(|arg| arg == flag).expect("the flag is given");
    args[at + 1].clone()
}

/// Starts a server that has ended again, with other values for these flags.
fn restart_with(cluster: &mut TestCluster, name: &str, changes: &[(&str, &str)]) {
    let process = cluster.process(name);
    let mut spec = process.spec().clone();
    for (flag, value) in changes {
        let at = spec.args.iter().position(|arg| arg == flag).expect("the flag is given");
        (*value).clone_into(&mut spec.args[at + 1]);
    }
    *process = ChildProcess::start(spec).expect("the program starts");
}

#[test]
fn a_server_of_another_cluster_is_refused_and_harms_nothing() {
    let mut cluster = TestCluster::servers(&[]);
    let third = Etcdctl::at(&cluster.endpoints[2]);
    third.put("k", "1");
    let all = value_of(&mut cluster, "n3", "--initial-cluster");
    let urls: Vec<String> = all.split(',').map(|member| member[3..].to_owned()).collect();
    assert!(stop(cluster.process("n3")).success());

    // The address of a member that is down is free, and so is its name.
    let elsewhere = free_url();
    let cases = [
        (
            "n3",
            format!("n1={},n2={},n3={elsewhere}", urls[0], urls[1]),
            "",
            "a member with an empty data directory can rejoin only at its registered address",
        ),
        ("n4", format!("n2={},n3={},n4={elsewhere}", urls[1], urls[2]), "", "belongs to the cluster of n1, n2, n3"),
        ("n3", all.clone(), "other", "belongs to a cluster with a different --initial-cluster-token"),
    ];
    for (name, members, token, expect) in cases {
        let data = cluster.path(&format!("{name}-{token}-other"));
        let own = members.split(',').find_map(|member| member.strip_prefix(&format!("{name}="))).expect("it is listed");
        let mut args = texts(&["server", "--name", name, "--initial-cluster", &members, "--data-dir", &data]);
        args.extend(texts(&["--listen-peer-urls", own, "--listen-client-urls", &free_url()]));
        if !token.is_empty() {
            args.extend(texts(&["--initial-cluster-token", token]));
        }
        let line = rejection(&output(braid().args(&args), b""), 1);
        assert!(line.contains(expect), "{line}");
        assert!(!Path::new(&data).join("identity.toml").exists(), "nothing is written before it is known to fit");
    }

    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();
    assert_eq!(third.get("k"), ["k", "1"]);
    let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
    assert!(stores.len() == 3 && stores.iter().all(|store| store["state"] != "removed"), "{stores:?}");
}

/// The machine of a member is gone, and another cluster gets its address.
#[test]
fn a_stranger_at_a_lost_members_address_stops_nobody() {
    let mut cluster = TestCluster::servers(&[]);
    let client = Etcdctl::at(&cluster.endpoints[0]);
    client.put("k", "0");
    let url = value_of(&mut cluster, "n3", "--listen-peer-urls");
    cluster.process("n3").kill().expect("it can be killed");
    let third = cluster.processes.iter().position(|process| process.spec().name == "n3").expect("it is there");
    cluster.processes.remove(third);
    cluster.endpoints.truncate(2);
    cluster.server("billing", &url, &format!("billing={url}"), &["--initial-cluster-token", "billing"]);
    cluster.wait_healthy();

    for (round, name) in ["n1", "n2"].into_iter().enumerate() {
        assert!(stop(cluster.process(name)).success());
        cluster.process(name).restart().expect("it starts again");
        cluster.wait_healthy();
        client.put("k", &format!("after {round}"));
        // A store is rejected a while after its start, if it is.
        wait_for("the store to be heard after its start", || {
            let stores = cluster.admin(&["store", "list"])["stores"].as_array()?.clone();
            stores.iter().any(|store| store["name"] == name && store["state"] == "up").then_some(())
        });
    }
    assert_eq!(client.get("k"), ["k", "after 1"]);
    assert_eq!(Etcdctl::at(&cluster.endpoints[2]).get("k"), [""; 0], "the other cluster is another one");
}

#[test]
fn a_copy_of_a_server_ends_and_the_server_goes_on() {
    let mut cluster = TestCluster::servers(&[]);
    let client = Etcdctl::of(&cluster);
    client.put("k", "1");
    assert!(stop(cluster.process("n3")).success());
    let copy = cluster.path("copy");
    let copied = std::process::Command::new("cp").args(["-r", &cluster.path("n3"), &copy]).status();
    assert!(copied.expect("cp runs").success());
    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();

    let (all, old) =
        (value_of(&mut cluster, "n3", "--initial-cluster"), value_of(&mut cluster, "n3", "--listen-peer-urls"));
    let url = free_url();
    let mut args =
        texts(&["server", "--name", "n3", "--initial-cluster", &all.replace(&old, &url), "--data-dir", &copy]);
    args.extend(texts(&["--listen-peer-urls", &url, "--listen-client-urls", &free_url()]));
    // Without flags for it, the copy has the original's address.
    let bare = [&args[..1], &args[5..]].concat();
    for args in [args, bare] {
        let line = rejection(&output(braid().args(&args), b""), 1);
        assert!(line.contains(&format!("is running at {old}, so the data directory {copy} is a copy")), "{line}");
    }
    client.put("k", "2");
    assert_eq!(Etcdctl::at(&cluster.endpoints[2]).get("k"), ["k", "2"]);
}

#[test]
fn three_servers_move_to_other_ports_one_after_the_other_and_keep_their_data() {
    let mut cluster = TestCluster::servers(&[]);
    let client = Etcdctl::of(&cluster);
    client.put("k", "0");
    let before = fs::read_to_string(format!("{}/identity.toml", cluster.path("n3"))).expect("an identity");
    let names = ["n1", "n2", "n3"];
    let urls = names.map(|_| free_url());
    let all = names.iter().zip(&urls).map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(",");

    for (round, (name, url)) in names.iter().zip(&urls).enumerate() {
        assert!(stop(cluster.process(name)).success());
        let changes =
            [("--initial-cluster", &*all), ("--listen-peer-urls", url), ("--initial-advertise-peer-urls", url)];
        restart_with(&mut cluster, name, &changes);
        cluster.wait_healthy();
        client.put("k", &round.to_string());
    }
    // The last one leads nothing, and counts: the first one is not there.
    assert!(stop(cluster.process("n1")).success());
    let third = Etcdctl::at(&cluster.endpoints[2]);
    third.put("k", "moved");
    cluster.process("n1").restart().expect("it starts again");
    cluster.wait_healthy();
    assert_eq!(Etcdctl::at(&cluster.endpoints[0]).get("k"), ["k", "moved"]);
    wait_for("the members' new addresses on the list", || {
        let listed = client.json(&["member", "list"])["members"].as_array()?.clone();
        let listed: Vec<&str> = listed.iter().filter_map(|member| member["peerURLs"][0].as_str()).collect();
        (listed.len() == 3 && urls.iter().all(|url| listed.contains(&url.as_str()))).then_some(())
    });

    // A new directory gets the ids that the member has had from the beginning.
    cluster.process("n3").kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path("n3")).expect("its folder is removed");
    cluster.process("n3").restart().expect("it starts again");
    let after = wait_for("the new folder to belong to the cluster", || {
        fs::read_to_string(format!("{}/identity.toml", cluster.path("n3"))).ok()
    });
    let ids = |identity: &str| -> Vec<String> {
        let ids = identity.lines().filter(|line| line.starts_with("cluster-id") || line.starts_with("member-id"));
        ids.map(str::to_owned).collect()
    };
    assert_eq!((ids(&before), ids(&before).len()), (ids(&after), 2));
}

#[test]
fn a_new_server_with_a_taken_name_joins_and_restarts() {
    let mut cluster = TestCluster::servers(&[]);
    let (client, peer) = (Etcdctl::at(&cluster.endpoints[0]), free_url());
    client.lines(&["member", "add", "n3", "--peer-urls", &peer]);
    let all = format!("{},n3={peer}", value_of(&mut cluster, "n1", "--initial-cluster").replace("n3=", "n4="));
    cluster.server("new", &peer, &all, &["--name", "n3", "--initial-cluster-state", "existing"]);
    cluster.wait_healthy();
    assert!(stop(cluster.process("new")).success());
    cluster.process("new").restart().expect("it starts again");
    cluster.wait_healthy();
    let stores = cluster.admin(&["store", "list"]).to_string();
    assert!(stores.contains("\"n3\"") && stores.contains("\"n3-"), "{stores}");
}

#[test]
fn member_update_and_a_new_listen_address_move_a_server() {
    let mut cluster = TestCluster::servers(&[]);
    let third = Etcdctl::at(&cluster.endpoints[2]);
    let moves = ["n1", "n2"].map(|name| (name, free_url()));
    let update = |(name, url): &(&str, String)| {
        let line = ["member", "update", &id_of(&third, name), "--peer-urls", url];
        wait_for("the update", || third.output(&line, b"").status.success().then_some(()));
    };

    // n1 is down during its update, and has no flag for its address. It does not start until the others have told it.
    stop(cluster.process("n1"));
    let mut spec = cluster.process("n1").spec().clone();
    for flag in ["--initial-cluster", "--initial-advertise-peer-urls", "--listen-peer-urls"] {
        let at = spec.args.iter().position(|arg| arg == flag).expect("the flag is given");
        spec.args.drain(at..at + 2);
    }
    spec.args.extend(texts(&["--listen-peer-urls", &moves[0].1]));
    let line = rejection(&output(braid().args(&spec.args), b""), 1);
    assert!(line.contains(&format!("but it listens on {}", moves[0].1)), "{line}");
    update(&moves[0]);
    *cluster.process("n1") = ChildProcess::start(spec).expect("the program starts");
    cluster.wait_healthy();

    // n2 keeps its old flags, and starts while no other member answers.
    update(&moves[1]);
    let file = format!("{}/members.toml", cluster.path("n2"));
    let wait_saved = |text: &str| wait_for(text, || fs::read_to_string(&file).ok()?.contains(text).then_some(()));
    wait_saved("updated-address");
    cluster.processes.iter_mut().for_each(|process| process.kill().expect("it can be killed"));
    restart_with(&mut cluster, "n2", &[("--listen-peer-urls", &moves[1].1)]);
    wait_saved(&moves[1].1);
    ["n1", "n3"].iter().for_each(|name| cluster.process(name).restart().expect("it starts again"));
    cluster.wait_healthy();
    wait_for("the stores to register the new addresses", || {
        let stores = cluster.admin(&["store", "list"]).to_string();
        moves.iter().all(|(_, url)| stores.contains(url.trim_start_matches("http://"))).then_some(())
    });
    cluster.endpoints.iter().for_each(|endpoint| Etcdctl::at(endpoint).put("k", "moved"));
}
