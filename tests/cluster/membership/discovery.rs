//! Members of a new cluster are introduced to each other by a running etcd, as etcd's own guide has it.

use std::fs;

use crate::api::etcdctl::Etcdctl;
use crate::config::startup::rejection;
use crate::harness::clients::output;
use crate::harness::etcd::EtcdProcess;
use crate::harness::{TestCluster, braid, free_url, stop, wait_for};

const SIZE: &str = "/_etcd/registry/new-cluster/_config/size";

#[test]
fn three_members_meet_in_an_etcd_and_a_fourth_is_refused() {
    let mut cluster = TestCluster::empty();
    let etcd = EtcdProcess::start();
    let registry = Etcdctl::at(&etcd.url);
    let flags = ["--discovery-endpoints", &etcd.url, "--discovery-token", "new-cluster"];
    let rejected = |cluster: &TestCluster, name: &str| {
        let (peer, client) = (free_url(), free_url());
        let mut command = braid();
        command.args(["server", "--name", name, "--data-dir", &cluster.path(name)]).args(flags);
        command.args(["--listen-peer-urls", &peer, "--listen-client-urls", &client]);
        let line = rejection(&output(&mut command, b""), 1);
        let identity = format!("{}/identity.toml", cluster.path(name));
        assert!(
            !fs::exists(identity).expect("it can be looked for"),
            "nothing is written before the members are known"
        );
        line
    };
    let line = rejected(&cluster, "early");
    assert!(line.ends_with(&format!("set the cluster size: etcdctl put {SIZE} 3")), "{line}");

    registry.put(SIZE, "3");
    for name in ["n1", "n2", "n3"] {
        cluster.member(name, &free_url(), &flags);
    }
    cluster.wait_healthy();
    let client = Etcdctl::of(&cluster);
    client.put("k", "1");
    let listed = client.lines(&["member", "list"]);
    assert!(listed.len() == 3 && ["n1", "n2", "n3"].iter().all(|name| listed.join("\n").contains(name)), "{listed:?}");
    let line = rejected(&cluster, "late");
    assert!(line.contains("this cluster is full: ") && line.contains("etcdctl member add"), "{line}");

    // One that has lost its directory asks once more, and belongs to those whom it knew.
    cluster.process("n2").kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path("n2")).expect("its folder is removed");
    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
    // One that has its directory does not ask: there is nobody any more.
    drop(etcd);
    assert!(stop(cluster.process("n3")).success());
    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();
    wait_for("the third member to serve what the others have", || {
        (Etcdctl::at(&cluster.endpoints[2]).get("k") == ["k", "1"]).then_some(())
    });
    client.put("k", "2");
}

#[test]
fn a_server_that_began_alone_does_not_pass_for_one_of_three() {
    let (mut cluster, etcd) = (TestCluster::empty(), EtcdProcess::start());
    cluster.member("n1", &free_url(), &[]);
    cluster.wait_healthy();
    stop(cluster.process("n1"));
    Etcdctl::at(&etcd.url).put(SIZE, "3");
    let flags = ["--discovery-endpoints", &etcd.url, "--discovery-token", "new-cluster"];
    let line = rejection(&output(braid().args(&cluster.process("n1").spec().args).args(flags), b""), 1);
    assert!(line.contains("bootstrapped alone, but discovery describes one of 3 members"), "{line}");
}
