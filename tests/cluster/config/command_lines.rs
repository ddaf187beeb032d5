//! etcd's ordinary command lines: restarts without the flags of the first start, and a single server in a container.

use std::fs;
use std::net::TcpListener;

use braid_loadtest::process::ChildProcess;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT, free_url, http_get, stop, texts, wait_for};
use crate::membership::addresses::value_of;
use crate::membership::members::{add, wait_copies};

fn on_wildcard(url: &str) -> String {
    url.replace("127.0.0.1", "0.0.0.0")
}

/// Restarts a server without any `--initial-*` flag, listening at 0.0.0.0, and with `flags`.
fn restart_bare(cluster: &mut TestCluster, name: &str, flags: &[&str]) {
    let listens = on_wildcard(&value_of(cluster, name, "--listen-peer-urls"));
    let process = cluster.process(name);
    assert!(stop(process).success());
    let mut spec = process.spec().clone();
    let stays = |flag: &&[String]| !flag[0].starts_with("--initial-") && flag[0] != "--listen-peer-urls";
    let kept = spec.args[1..].chunks(2).filter(stays).flatten().cloned().collect();
    spec.args = [texts(&["server"]), kept, texts(&["--listen-peer-urls", &listens]), texts(flags)].concat();
    *process = ChildProcess::start(spec).expect("the program starts");
    cluster.wait_healthy();
}

/// The lines of `member list`, once all members have started.
fn members(cluster: &TestCluster) -> Vec<String> {
    wait_for("every member to be listed with its addresses", || {
        let mut lines = Etcdctl::of(cluster).lines(&["member", "list"]);
        lines.sort();
        cluster.endpoints.iter().all(|url| lines.iter().any(|line| line.contains(url))).then_some(lines)
    })
}

fn all_take_puts(cluster: &TestCluster) {
    for endpoint in &cluster.endpoints {
        Etcdctl::at(endpoint).put("k", endpoint);
        assert_eq!(Etcdctl::of(cluster).get("k"), ["k", endpoint]);
    }
}

#[test]
fn servers_that_began_together_restart_without_initial_flags_and_begin_no_second_cluster() {
    let mut cluster = TestCluster::servers(&["--initial-cluster-token", "first"]);
    let before = members(&cluster);
    restart_bare(&mut cluster, "n1", &["--name", "4f2a9c"]);
    restart_bare(&mut cluster, "n2", &["--initial-cluster-token", "second"]);
    restart_bare(&mut cluster, "n3", &[]);
    all_take_puts(&cluster);
    assert_eq!(members(&cluster), before);

    // With these flags and an empty directory, it would be a cluster of one.
    cluster.process("n3").kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path("n3")).expect("its folder is removed");
    let third = cluster.process("n3");
    third.restart().expect("it starts again");
    assert_eq!(third.wait(WAIT_TIMEOUT).expect("it ends").code(), Some(1));
    assert!(third.log_tail(5).contains("expects its member n3 here"), "{}", third.log_tail(5));
}

#[test]
fn a_cluster_grows_while_its_servers_restart_without_initial_flags() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let alone = members(&cluster);
    restart_bare(&mut cluster, "n1", &[]);
    add(&mut cluster, "n2");
    wait_copies(&cluster, 2);
    let before = members(&cluster);
    assert!(before.contains(&alone[0]), "{before:?}");
    for name in ["n2", "n1"] {
        restart_bare(&mut cluster, name, &[]);
    }
    all_take_puts(&cluster);
    assert_eq!(members(&cluster), before);
}

/// A single server that listens at 0.0.0.0, and announces the URL that `announced` makes of its peer port's.
fn alone(announced: impl Fn(&str) -> String) -> TestCluster {
    let (mut cluster, client, peer) = (TestCluster::empty(), free_url(), free_url());
    let announced = announced(&peer);
    let mut args = texts(&["server", "--name", "s", "--data-dir", &cluster.path("s")]);
    args.extend(texts(&["--listen-client-urls", &on_wildcard(&client), "--advertise-client-urls", &client]));
    args.extend(texts(&["--listen-peer-urls", &on_wildcard(&peer), "--initial-advertise-peer-urls", &announced]));
    args.extend(texts(&["--initial-cluster", &format!("s={announced}"), "--quota-backend-bytes", "1GiB"]));
    cluster.spawn("s", args);
    cluster.endpoints.push(client);
    cluster.wait_healthy();
    all_take_puts(&cluster);
    cluster
}

#[test]
fn a_single_server_that_announces_a_wildcard_serves_and_restarts() {
    let mut cluster = alone(on_wildcard);
    assert!(members(&cluster)[0].contains("http://localhost:"));
    assert!(stop(cluster.process("s")).success());
    cluster.process("s").restart().expect("it starts again");
    cluster.wait_healthy();
    all_take_puts(&cluster);
}

#[test]
fn a_single_server_at_the_wildcard_of_ipv4_serves_ipv6_if_the_machine_has_it() {
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
    let host = if has_ipv6 { "[::1]" } else { "127.0.0.1" };
    let mut cluster = alone(|peer| peer.replace("127.0.0.1", host));
    for url in [cluster.endpoints[0].replace("127.0.0.1", host), cluster.metrics_of("s").replace("0.0.0.0", host)] {
        assert_eq!(http_get(&url, "/metrics").expect("it is served").0, 200, "{url}");
    }
}

#[test]
fn the_wildcard_of_ipv4_leaves_its_port_to_a_url_that_names_an_ipv6_address() {
    let host = if TcpListener::bind("[::1]:0").is_ok() { "[::1]" } else { "0.0.0.0" };
    let (mut cluster, client) = (TestCluster::empty(), free_url());
    let urls = format!("{},{}", on_wildcard(&client), client.replace("http://127.0.0.1", &format!("https://{host}")));
    let mut args = texts(&["server", "--data-dir", &cluster.path("s"), "--listen-peer-urls", &free_url()]);
    args.extend(texts(&["--listen-client-urls", &urls, "--advertise-client-urls", &client, "--auto-tls"]));
    cluster.spawn("s", args);
    cluster.endpoints.push(client);
    cluster.wait_healthy();
    all_take_puts(&cluster);
}

#[test]
fn a_single_server_serves_although_dns_does_not_have_its_name() {
    // Too long for DNS, so no name server is asked.
    alone(|peer| peer.replace("127.0.0.1", &format!("{}.invalid", "x".repeat(64))));
}

#[test]
fn a_single_server_serves_although_its_peer_port_is_not_forwarded() {
    alone(|_| free_url());
}
