//! With users and without peer certificates, peer ports require the cluster's credential.

use braid_proto::pb::FetchCredentialRequest;
use braid_proto::pb::credentials_client::CredentialsClient;
use tonic::transport::Endpoint;

use crate::api::etcdctl::Etcdctl;
use crate::harness::certificates::CertificateDir;
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, free_url, must_run, run, texts, wait_for};
use crate::upgrade::fixtures::{self, ROOT, upgrade};

const CHEAP: &str = "--bcrypt-cost=4";
const LOCKED_OUT: &str = "the cluster requires its peer credential";

/// Repeats a command that may fail while a leader is elected.
fn etcdctl(endpoint: &str, command: &str) {
    let words: Vec<&str> = command.split(' ').collect();
    wait_for(command, || Etcdctl::at(endpoint).output(&words, b"").status.success().then_some(()));
}

fn add_root(endpoint: &str) {
    for command in ["user add root:secret", "user grant-role root root"] {
        Etcdctl::at(endpoint).lines(&command.split(' ').collect::<Vec<_>>());
    }
}

/// With root's login, which a repeated command needs.
fn enable(endpoint: &str) {
    etcdctl(endpoint, &format!("{ROOT} auth enable"));
}

/// Saves the credential as the manual says, and returns the flag for it.
fn credential_flag(cluster: &TestCluster, file: &str) -> String {
    let printed = wait_for("the credential", || {
        Some(cluster.admin_output(&[ROOT, "credential"])).filter(|output| output.status.success())
    });
    std::fs::write(cluster.path(file), printed.stdout).expect("written");
    format!("--peer-credential-file={}", cluster.path(file))
}

/// Whether a process describes itself at its peer port, to a command with `flags`.
fn is_open(cluster: &TestCluster, peer: &str, flags: &[&str]) -> bool {
    let file = cluster.path("bundle");
    _ = std::fs::remove_file(&file);
    run(&[&["admin", "--endpoints", peer, "bundle", &file], flags].concat()).status.success()
}

fn wait_closed(peer: &str) {
    wait_for(&format!("{peer} to require the credential"), || {
        let said = run(&["admin", "--endpoints", peer, "status"]).stderr;
        String::from_utf8_lossy(&said).contains("requires the cluster's credential").then_some(())
    });
}

fn start_store(cluster: &mut TestCluster, name: &str, placement: &str, flags: &[&str]) {
    let (dir, url) = (cluster.path(name), free_url());
    let args = ["store", "--name", name, "--data-dir", &dir, "--listen-peer-urls", &url, "--quota-backend-bytes=1GiB"];
    cluster.spawn(name, texts(&[&args[..], &["--placement-endpoints", placement], flags].concat()));
}

/// Restarts the process `name` with further flags.
fn restart_with(cluster: &mut TestCluster, name: &str, flags: &[&str]) {
    let at = cluster.processes.iter().position(|process| process.spec().name == name).expect("it was started");
    let mut process = cluster.processes.remove(at);
    if process.exit_status().expect("it can be asked").is_none() {
        process.kill().expect("it can be killed");
    }
    cluster.spawn(name, [process.spec().args.clone(), texts(flags)].concat());
}

fn must_be_locked_out(cluster: &mut TestCluster, name: &str) {
    let process = cluster.process(name);
    assert!(!process.wait(WAIT_TIMEOUT).expect("it exits").success());
    assert!(process.log_tail(3).contains(LOCKED_OUT), "{}", process.log_tail(20));
}

fn store_names(cluster: &TestCluster) -> Vec<String> {
    let listed = wait_for("the stores", || {
        serde_json::from_slice::<serde_json::Value>(
            &cluster.admin_output(&[ROOT, "--output=json", "store", "list"]).stdout,
        )
        .ok()
    });
    let stores = listed["stores"].as_array().expect("a list").iter();
    stores.map(|store| store["name"].as_str().expect("a name").to_owned()).collect()
}

/// Adds the server `name` to `members` by etcd's procedure, and returns its peer URL.
fn add_server(cluster: &mut TestCluster, members: &str, name: &str, flags: &[&str]) -> String {
    let peer = free_url();
    etcdctl(&cluster.endpoints[0], &format!("{ROOT} member add {name} --peer-urls={peer}"));
    let flags = [&["--initial-cluster-state=existing"], flags].concat();
    cluster.server(name, &peer, &format!("{members},{name}={peer}"), &flags);
    peer
}

#[test]
fn only_root_lets_stores_join_and_commands_use_the_peer_port() {
    let mut cluster = TestCluster::servers_of(1, &[CHEAP]);
    let (client, peer) = (cluster.endpoints[0].clone(), cluster.metrics_of("n1"));
    assert!(cluster.admin_rejects(&["credential"]).contains("authentication is not enabled"));
    add_root(&client);
    for command in ["user add ann:ann", "role add braid-admin", "user grant-role ann braid-admin", "auth enable"] {
        Etcdctl::at(&client).lines(&command.split(' ').collect::<Vec<_>>());
    }
    let set = ["admin", "--endpoints", &peer, "scheduler", "pause", "hot"];
    assert!(String::from_utf8_lossy(&run(&set).stderr).contains("--peer-credential-file"), "it is closed at once");
    assert!(!is_open(&cluster, &peer, &[ROOT]));
    start_store(&mut cluster, "stranger", &peer, &[]);
    must_be_locked_out(&mut cluster, "stranger");
    std::fs::write(cluster.path("guess"), "0".repeat(64)).expect("written");
    let guess = format!("--peer-credential-file={}", cluster.path("guess"));
    restart_with(&mut cluster, "stranger", &[&guess]);
    must_be_locked_out(&mut cluster, "stranger");
    assert_eq!(store_names(&cluster), ["n1"]);

    // The address is recorded, but the process there has not sent this request.
    let claim = FetchCredentialRequest { peer_addr: peer.replace("http://", ""), ..Default::default() };
    let access = tokio::runtime::Runtime::new().expect("threads").block_on(async {
        let channel = Endpoint::from_shared(peer.clone()).expect("a URL").connect().await.expect("it listens");
        let mut request = tonic::Request::new(claim);
        request.metadata_mut().insert("braid-release", env!("CARGO_PKG_VERSION").parse().expect("ASCII"));
        CredentialsClient::new(channel).fetch_credential(request).await.expect("answered").into_inner().access
    });
    assert_eq!(access.map(|access| (access.is_required, access.credential)), Some((true, String::new())));

    assert!(cluster.admin_rejects(&["--user=ann:ann", "credential"]).contains("the role root"));
    let flag = credential_flag(&cluster, "credential");
    assert!(run(&[&set[..], &[&flag]].concat()).status.success() && is_open(&cluster, &peer, &[&flag]));
    start_store(&mut cluster, "invited", &peer, &[&flag]);
    wait_for("the store to join", || (store_names(&cluster) == ["n1", "invited"]).then_some(()));
    wait_closed(&cluster.metrics_of("invited"));
}

#[test]
fn a_standby_of_a_cluster_with_users_is_guarded_like_its_source() {
    let primary = TestCluster::dev(&[CHEAP]);
    let mut standby = TestCluster::servers_of(1, &[CHEAP]);
    let (source, dest) = (primary.endpoints[0].clone(), primary.path("backups"));
    let (client, peer) = (standby.endpoints[0].clone(), standby.metrics_of("n1"));
    add_root(&source);
    for command in ["put key value", "user add ann:ann", "auth enable"] {
        etcdctl(&source, command);
    }
    let back_up =
        |user: &str| assert!(run(&["backup", "create", &dest, user, "--endpoints", &source]).status.success());
    let catches_up = |standby: &TestCluster, user: &str| {
        wait_for("the standby to catch up", || {
            String::from_utf8_lossy(&standby.admin_output(&[user, "health"]).stdout)
                .contains("has revision 2,")
                .then_some(())
        });
    };
    back_up(ROOT);
    standby.spawn("follow", texts(&["restore", &dest, "--follow", "--endpoints", &client]));
    catches_up(&standby, ROOT);

    assert!(!is_open(&standby, &peer, &[]));
    start_store(&mut standby, "stranger", &peer, &[]);
    must_be_locked_out(&mut standby, "stranger");
    for command in [&["credential"][..], &["region", "list"], &["scheduler", "pause", "hot"]] {
        assert!(!standby.admin_output(command).status.success(), "{command:?}");
    }
    let add = Etcdctl::at(&client).error(&["member", "add", "n2", &format!("--peer-urls={}", free_url())], b"");
    assert!(add.contains("user name is empty"), "{add}");
    let promote = |flags: &[&str]| run(&[&["restore", &dest, "--offline", "--endpoints", &client], flags].concat());
    assert!(!promote(&[]).status.success());

    let flag = credential_flag(&standby, "credential");
    start_store(&mut standby, "invited", &peer, &[&flag]);
    wait_for("the store to join", || (store_names(&standby) == ["n1", "invited"]).then_some(()));

    // The command that follows needs no login, so an outdated password does not stop it.
    let changed = "--user=root:changed";
    Etcdctl::at(&source).lines_with(&[ROOT, "user", "passwd", "root", "--interactive=false"], "changed");
    restart_with(&mut standby, "follow", &["--user=root:outdated"]);
    back_up(changed);
    catches_up(&standby, changed);

    assert!(run(&["restore", &dest, "--endpoints", &client]).status.success(), "the backups have the secret");
    assert_eq!(Etcdctl::at(&client).lines(&[changed, "user", "list"]), ["ann", "root"]);
    assert!(is_open(&standby, &peer, &[&flag]) && !is_open(&standby, &peer, &[]), "the credential stays");
}

#[test]
fn servers_that_were_down_are_added_or_have_lost_their_directory_need_no_flag() {
    let mut cluster = TestCluster::servers(&[CHEAP]);
    let client = cluster.endpoints[0].clone();
    let peers = ["n1", "n2", "n3"].map(|name| cluster.metrics_of(name));
    add_root(&client);
    cluster.process("n3").kill().expect("it is killed");
    enable(&client);

    // Without n3 there is no leader, so the credential has to come from a member that does not lead.
    cluster.process("n2").kill().expect("it is killed");
    cluster.process("n3").restart().expect("it starts");
    etcdctl(&cluster.endpoints[2], &format!("{ROOT} put a 1"));
    cluster.process("n2").restart().expect("it starts");
    cluster.wait_healthy();

    let members = format!("n1={},n2={},n3={}", peers[0], peers[1], peers[2]);
    let added = add_server(&mut cluster, &members, "n4", &[]);
    cluster.wait_healthy();
    cluster.process("n4").kill().expect("it is killed");
    std::fs::remove_dir_all(cluster.path("n4")).expect("removed");
    cluster.process("n4").restart().expect("it starts");
    etcdctl(&cluster.endpoints[3], &format!("{ROOT} put a 2"));
    peers.iter().chain([&added]).for_each(|peer| wait_closed(peer));
}

#[test]
fn an_added_server_gets_the_credential_before_it_inherits_allowed_names() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    files.sign("server", 100);
    let with_tls = || {
        let url = free_url().replace("http://", "https://");
        [files.flags("", "server"), vec![format!("--listen-client-http-urls={url}")]].concat()
    };
    let (peer, first, second) = (free_url(), with_tls(), with_tls());
    let members = format!("n1={peer}");
    let flags: Vec<&str> = first.iter().map(String::as_str).chain([CHEAP, "--client-cert-allowed-cn=app"]).collect();
    cluster.server("n1", &peer, &members, &flags);
    cluster.wait_healthy();
    add_root(&cluster.endpoints[0]);
    enable(&cluster.endpoints[0]);
    add_server(&mut cluster, &members, "n2", &second.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.wait_healthy();
    assert!(cluster.process("n2").log_tail(10_000).contains("applying the inherited list"));
}

#[test]
fn running_proxies_keep_serving_and_need_the_flag_after_a_restart() {
    let mut cluster = TestCluster::split(1, 2, 2, &["--replicas=1", NO_FAILOVER], &[]);
    let [first, second] = [0, 1].map(|at| cluster.endpoints[at].clone());
    let (placement, store) = (cluster.metrics_of("placement-1"), cluster.metrics_of("store-2"));
    add_root(&first);
    cluster.process("store-2").kill().expect("it is killed");
    cluster.process("proxy-2").pause().expect("it is paused");
    let refused = Etcdctl::at(&first).error(&["--command-timeout=30s", "auth", "enable"], b"");
    assert!(refused.contains("braid: proxy-2"), "{refused}");
    enable(&first);

    // It would otherwise never hear of the users.
    cluster.process("proxy-2").resume().expect("it resumes");
    must_be_locked_out(&mut cluster, "proxy-2");
    cluster.process("store-2").restart().expect("it starts");
    let flag = credential_flag(&cluster, "credential");
    wait_for("the store to get the credential", || is_open(&cluster, &store, &[&flag]).then_some(()));
    etcdctl(&first, &format!("{ROOT} put a 1"));
    wait_closed(&store);

    restart_with(&mut cluster, "proxy-2", &[&flag]);
    etcdctl(&second, &format!("{ROOT} put a 2"));
    wait_for("health to name only the proxy without the flag", || {
        let health = cluster.admin_output(&[ROOT, "health"]).stdout;
        String::from_utf8_lossy(&health).contains("proxy proxy-1 has the peer credential only in memory").then_some(())
    });

    etcdctl(&first, &format!("{ROOT} auth disable"));
    wait_for("the ports to open", || [&placement, &store].iter().all(|it| is_open(&cluster, it, &[])).then_some(()));
    enable(&first);
    etcdctl(&second, &format!("{ROOT} put a 3"));
    assert!(!is_open(&cluster, &placement, &[&flag]), "every `auth enable` creates a new credential");
    cluster.processes.iter_mut().for_each(must_run);
}

#[test]
fn a_cluster_from_before_the_credential_requires_it_from_its_start() {
    let mut cluster = fixtures::open("0.6.0", "primary");
    let (peer, proxy) = (cluster.metrics_of("n1"), free_url());
    wait_closed(&peer);
    upgrade(&mut cluster, "status");
    let flag = credential_flag(&cluster, "credential");
    let flags = ["proxy", "--name=x1", "--placement-endpoints", &peer, "--listen-client-urls", &proxy, &flag];
    cluster.spawn("x1", texts(&flags));
    etcdctl(&proxy, &format!("{ROOT} put a 1"));
}
