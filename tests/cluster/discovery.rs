//! Members of a new cluster are introduced to each other by a running etcd, as etcd's own guide has it.

use std::fs;

use crate::clients::output;
use crate::etcdctl::Etcdctl;
use crate::harness::etcd::Etcd;
use crate::harness::{Cluster, braid, free_url, stop, wait_for};
use crate::startup::refusal;

const SIZE: &str = "/_etcd/registry/new-cluster/_config/size";

#[test]
fn three_members_meet_in_an_etcd_and_a_fourth_is_refused() {
    let mut cluster = Cluster::empty();
    let etcd = Etcd::start();
    let registry = Etcdctl::at(&etcd.url);
    let flags = ["--discovery-endpoints", &etcd.url, "--discovery-token", "new-cluster"];
    let refused = |cluster: &Cluster, name: &str| {
        let (peer, client) = (free_url(), free_url());
        let mut command = braid();
        command.args(["server", "--name", name, "--data-dir", &cluster.path(name)]).args(flags);
        command.args(["--listen-peer-urls", &peer, "--listen-client-urls", &client]);
        let line = refusal(&output(&mut command, b""), 1);
        let identity = format!("{}/identity.toml", cluster.path(name));
        assert!(
            !fs::exists(identity).expect("it can be looked for"),
            "nothing is written before the members are known"
        );
        line
    };
    let line = refused(&cluster, "early");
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
    let line = refused(&cluster, "late");
    assert!(line.contains("this cluster is full: ") && line.contains("etcdctl member add"), "{line}");

    // One that has lost its folder asks once more, and belongs to those whom it knew.
    cluster.process("n2").kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path("n2")).expect("its folder is removed");
    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
    // One that has its folder does not ask: there is nobody any more.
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
    let (mut cluster, etcd) = (Cluster::empty(), Etcd::start());
    cluster.member("n1", &free_url(), &[]);
    cluster.wait_healthy();
    stop(cluster.process("n1"));
    Etcdctl::at(&etcd.url).put(SIZE, "3");
    let flags = ["--discovery-endpoints", &etcd.url, "--discovery-token", "new-cluster"];
    let line = refusal(&output(braid().args(&cluster.process("n1").spec().args).args(flags), b""), 1);
    assert!(line.contains("bootstrapped alone, but discovery describes one of 3 members"), "{line}");
}
