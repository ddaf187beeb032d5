//! Split keys, names, labels and roles have a limit on every path.

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT, free_url, run, texts};

#[test]
fn long_split_keys_names_labels_and_roles_are_rejected() {
    let mut cluster = TestCluster::servers_of(1, &["--bcrypt-cost=4"]);
    let (etcdctl, peer, long) = (Etcdctl::of(&cluster), cluster.metrics_of("n1"), |bytes| "x".repeat(bytes));
    cluster.admin(&["region", "split", &long(4_096)]);
    assert!(cluster.admin_rejects(&["region", "split", &long(4_097)]).contains("the maximum is 4096"));

    let name = long(1_025);
    for command in [&["role", "add", &name][..], &["user", "add", &name, "--no-password"]] {
        assert!(etcdctl.error(command, b"").contains("the maximum is 1024"));
    }
    etcdctl.lines(&["role", "add", "large"]);
    let key = |number: u32| format!("{number}{}", long(110_000));
    (0..9).for_each(|number| _ = etcdctl.lines(&["role", "grant-permission", "large", "read", &key(number)]));
    let tenth = etcdctl.error(&["role", "grant-permission", "large", "read", &key(9)], b"");
    assert!(tenth.contains("the maximum is 1048576"));
    etcdctl.lines(&["role", "grant-permission", "large", "write", &key(0)]);

    let unused = cluster.path("unused");
    for (args, limit) in [
        (["dev", "--data-dir", &unused, "--split-keys", &long(4_097)], "the maximum is 4096"),
        (["proxy", "--placement-endpoints", &peer, "--name", &name], "the maximum is 1024"),
    ] {
        assert!(String::from_utf8_lossy(&run(&args).stderr).contains(limit), "{}", args[0]);
    }
    let many = (0..65).map(|number| format!("l{number}=v")).collect::<Vec<_>>().join(",");
    for (store, labels, limit) in
        [("many", many, "the maximum is 64"), ("long", format!("zone={name}"), "the maximum is 256")]
    {
        let (dir, url) = (cluster.path(store), free_url());
        let args = ["store", "--name", store, "--data-dir", &dir, "--listen-peer-urls", &url, "--labels", &labels];
        cluster.spawn(store, texts(&[&args[..], &["--placement-endpoints", &peer]].concat()));
        let process = cluster.process(store);
        assert!(!process.wait(WAIT_TIMEOUT).expect("it exits").success());
        assert!(process.log_tail(3).contains(limit), "{}", process.log_tail(20));
    }
}
