//! More elections at once than the servers have CPU for.

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, free_url, must_run, wait_for};

const REGIONS: usize = 10_000;

#[test]
fn ten_thousand_regions_that_start_together_all_elect_a_leader() {
    let keys: Vec<String> = (1..REGIONS).map(|at| format!("/r/{at:05}")).collect();
    let (mut cluster, peers) = (TestCluster::empty(), ["n1", "n2", "n3"].map(|name| (name, free_url())));
    let all = peers.each_ref().map(|(name, peer)| format!("{name}={peer}")).join(",");
    for (name, peer) in &peers {
        cluster.server(name, peer, &all, &["--initial-split-keys", &keys.join(",")]);
    }
    let etcdctl = Etcdctl::at(&cluster.endpoints[0]);
    wait_for("a read of all regions", || {
        cluster.processes.iter_mut().for_each(must_run);
        etcdctl.output(&["get", "/r/", "--prefix"], b"").status.success().then_some(())
    });
}
