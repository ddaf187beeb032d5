//! A process that joins is no more open than the members: with the manual's commands, and where only the first server has lists of names
//! and of revoked certificates. A member's lists are its own flags.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use braid_loadtest::process::{ChildProcess, free_port};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::pb::{Guard, Guards};
use prost::Message as _;
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::clear_env;
use crate::harness::certificates::CertificateDir;
use crate::harness::clients::{kill_group, output, spawn};
use crate::harness::{TestCluster, acquire_permit, free_url, must_run, run, spec, stop, texts, wait_for};
use crate::security::tls::curl;

const SECURITY: &str = include_str!("../../../docs/operations/security.md");
const GROWING: &str = include_str!("../../../docs/operations/growing.md");

const NOT_ALLOWED: &str = "which has none of the allowed names";
const REVOKED: &str = "which has been revoked";

/// The manual's commands, with this test's directory and ports.
struct SecurityManual {
    dir: TempDir,
    /// The lines so far that set variables.
    variables: String,
    /// The shells whose processes are running.
    shells: Vec<Child>,
}

impl SecurityManual {
    fn new() -> Self {
        // The manual's port 12379 becomes ${PORT_2379[01]}, also where a variable holds its first digit, and 2379 becomes ${PORT_2379[0]}.
        let ports = (0..=3).flat_map(|process| [2379, 2380].map(|port| (process, port)));
        let port = |(process, port)| format!("PORT_{port}[{process}]={}\n", free_port().expect("a free port"));
        Self {
            dir: tempfile::tempdir().expect("a temporary folder"),
            variables: ports.map(port).collect(),
            shells: Vec::new(),
        }
    }

    /// A shell for `commands`, which has the variables of all earlier ones.
    fn shell(&mut self, commands: &str) -> Command {
        let mut commands = commands.replace("/var/tmp/braid", &self.dir.path().display().to_string());
        for process in ["", "1", "2", "3", "${i}"] {
            for port in [2379, 2380] {
                commands = commands.replace(&format!(":{process}{port}"), &format!(":${{PORT_{port}[0{process}]}}"));
            }
        }
        let programs = Path::new(env!("CARGO_BIN_EXE_braid")).parent().expect("a program is in a folder");
        let mut shell = Command::new("bash");
        clear_env(&mut shell);
        shell.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default()));
        shell.env("BRAID_QUOTA_BACKEND_BYTES", "1GiB").current_dir(self.dir.path());
        shell.arg("-ec").arg(format!("{}{commands}", self.variables));
        let sets = |line: &&str| line.starts_with("export ") || line.get(1..2) == Some("=");
        self.variables.extend(commands.lines().filter(sets).map(|line| format!("{line}\n")));
        shell
    }

    /// Runs the code blocks of a section. Those that start processes keep running, the others are repeated until they succeed.
    fn follow(&mut self, page: &str, section: &str) {
        let (_, section) = page.split_once(&format!("\n## {section}\n")).expect("the page has the section");
        let section = section.split("\n## ").next().unwrap_or_default();
        for block in section.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh\n")) {
            if block.contains(" &\n") {
                let log =
                    fs::File::options().create(true).append(true).open(self.dir.path().join("log")).expect("a log");
                let mut shell = self.shell(&format!("{block}wait"));
                self.shells.push(spawn(shell.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log)));
            } else {
                let mut shell = self.shell(block);
                wait_for(block, || output(&mut shell, b"").status.success().then_some(()));
            }
        }
    }

    /// Whether a command succeeds, and what it says.
    fn run(&mut self, command: &str) -> (bool, String) {
        let ended = output(&mut self.shell(command), b"");
        (ended.status.success(), String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned())
    }
}

impl Drop for SecurityManual {
    fn drop(&mut self) {
        self.shells.iter_mut().for_each(kill_group);
        if std::thread::panicking() {
            eprintln!("---- {}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}

#[test]
fn the_manual_adds_a_store_and_a_proxy_and_no_cluster_port_takes_a_client() {
    let (_turn, mut manual) = (acquire_permit(), SecurityManual::new());
    manual.follow(SECURITY, "Set up mutual TLS");
    manual.follow(GROWING, "With TLS");
    wait_for("the store to join", || {
        manual.run("braid admin --endpoints https://127.0.0.1:2379 store list").1.contains("disk4").then_some(())
    });
    for process in ["1", "2", "3", ""] {
        let admin = format!("braid admin --endpoints https://127.0.0.1:{process}2380 --cacert $P/ca.pem");
        let as_peer = format!("{admin} --cert $P/n1.pem --key $P/n1-key.pem bundle peer{process}.tar.gz");
        wait_for("the port to serve a process", || manual.run(&as_peer).0.then_some(()));
        let (is_served, said) = manual.run(&format!("{admin} bundle alice.tar.gz"));
        assert!(!is_served && said.contains("the remote side rejected this process's certificate"), "{admin}: {said}");
    }
    let etcdctl =
        format!("{:?} --cacert $C/ca.pem --cert $C/alice.pem --key $C/alice-key.pem", crate::api::etcdctl::program());
    let users = [
        "user add root:secret",
        "user grant-role root root",
        "user add alice --no-password",
        "user grant-role alice root",
        "auth enable",
    ];
    let changes = users.into_iter().map(|change| (12379, change));
    for (port, command) in changes.chain([(12379, "put by certificate"), (2379, "put by certificate")]) {
        let (is_served, said) = manual.run(&format!("{etcdctl} --endpoints https://127.0.0.1:{port} {command}"));
        assert!(is_served, "{command} at {port}: {said}");
    }
}

fn free_tls_url() -> String {
    free_url().replace("http", "https")
}

/// Starts a process with the certificate `peer` and no lists but those in `flags`.
fn start(cluster: &mut TestCluster, files: &CertificateDir, role: &str, name: &str, flags: &[&str]) {
    let mut args = texts(&[&[role, "--name", name], flags].concat());
    args.extend(files.flags("peer-", "peer"));
    let client_urls = flags.iter().skip_while(|flag| !flag.starts_with("--listen-client-urls")).take(2);
    if client_urls.copied().collect::<String>().contains("https://") {
        args.extend(files.flags("", "peer"));
    }
    if role != "proxy" {
        args.extend(texts(&["--quota-backend-bytes=1GiB", "--data-dir", &cluster.path(name)]));
    }
    cluster.spawn(name, args);
}

/// Whether a port serves the certificate `name` within a second.
fn serves(files: &CertificateDir, url: &str, name: &str) -> bool {
    let [ca, certificate, key] = ["ca", name, &format!("{name}-key")].map(|file| files.path(file));
    let shown = ["--cacert", &ca, "--cert", &certificate, "--key", &key];
    // A proxy that has not joined holds connections of HTTP/2.
    curl(&[&shown[..], &["--http1.1", "--max-time", "1", &format!("{url}/livez")]].concat()) == "ok\n"
}

/// Waits until a port is served, and checks that it has both lists by then.
fn must_be_guarded(files: &CertificateDir, url: &str) {
    wait_for(&format!("{url} to be served"), || serves(files, url, "peer").then_some(()));
    for (name, expect) in [("mallory", NOT_ALLOWED), ("lost", REVOKED)] {
        let said = files.rejection(url, &files.client(name));
        assert!(said.contains(expect), "{name} at {url}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_without_lists_refuses_what_the_members_refuse() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    ["peer", "mallory", "lost", "later", "last"].iter().for_each(|name| drop(files.sign(name, 100)));
    files.revoke(&["lost"]);
    let [n1, n2, disk, open_disk, proxy, n1_clients, n2_clients] = std::array::from_fn(|_| free_tls_url());
    let (plain, revoked) = (free_url(), files.path("revoked"));

    // Clients that connect before the proxy has joined are checked again afterwards.
    start(&mut cluster, &files, "proxy", "x1", &["--placement-endpoints", &n1, "--listen-client-urls", &proxy]);
    start(&mut cluster, &files, "store", "disk", &["--placement-endpoints", &n1, "--listen-peer-urls", &disk]);
    wait_for("the proxy to listen", || serves(&files, &proxy, "peer").then_some(()));
    let mut early = Vec::new();
    for (name, is_served) in [("peer", true), ("mallory", false), ("lost", false)] {
        let channel = files.dialler(name).connect(Endpoint::from_shared(proxy.clone()).unwrap()).await;
        early.push((name, is_served, KvClient::new(channel.expect("the proxy has no lists yet"))));
    }
    let (alone, both) = (format!("--initial-cluster=n1={n1}"), format!("--initial-cluster=n1={n1},n2={n2}"));
    let client_urls = format!("--listen-client-urls={plain},{n1_clients}");
    let lists = [
        "--peer-cert-allowed-cn=peer,lost,later,last",
        "--client-cert-allowed-cn=peer,lost,later,last",
        &format!("--peer-crl-file={revoked}"),
        &format!("--client-crl-file={revoked}"),
    ];
    start(
        &mut cluster,
        &files,
        "server",
        "n1",
        &[&[alone.as_str(), "--listen-peer-urls", &n1, &client_urls][..], &lists[..]].concat(),
    );
    cluster.endpoints.push(plain);
    cluster.wait_healthy();
    for (name, is_served, mut client) in early {
        let got = client.range(RangeRequest { key: "a".into(), ..Default::default() }).await;
        assert_eq!(got.is_ok(), is_served, "{name}: {got:?}");
    }
    must_be_guarded(&files, &proxy);
    must_be_guarded(&files, &disk);

    // Later revocations follow.
    wait_for("a certificate that is not revoked yet to be served", || serves(&files, &disk, "later").then_some(()));
    files.revoke(&["lost", "later"]);
    for url in [&disk, &proxy] {
        wait_for("the new list", || {
            let said = run(&[
                &["admin", "--endpoints", url][..],
                &files.client("later").each_ref().map(String::as_str),
                &["status"],
            ]
            .concat());
            String::from_utf8_lossy(&said.stderr).contains(REVOKED).then_some(())
        });
    }

    // While placement is away, a store has its lists from its directory, and a new member serves nobody.
    wait_for("the member to be added", || {
        let added =
            Etcdctl::of(&cluster).output(&["member", "add", "n2", "--learner", &format!("--peer-urls={n2}")], b"");
        added.status.success().then_some(())
    });
    stop(cluster.process("disk"));
    stop(cluster.process("n1"));
    cluster.process("disk").restart().unwrap();
    let joins = [
        both.as_str(),
        "--initial-cluster-state=existing",
        "--listen-peer-urls",
        &n2,
        "--listen-client-urls",
        &n2_clients,
    ];
    start(&mut cluster, &files, "server", "n2", &joins);
    must_be_guarded(&files, &disk);
    wait_for("the member to wait", || cluster.process("n2").log_tail(100).contains("waiting for").then_some(()));
    assert!(!serves(&files, &n2, "mallory"));
    cluster.process("n1").restart().unwrap();
    must_be_guarded(&files, &n2);
    must_be_guarded(&files, &n2_clients);

    // The member that has joined follows later revocations too.
    wait_served(&files, &n2, "last");
    files.revoke(&["lost", "later", "last"]);
    for url in [&n2, &n2_clients] {
        wait_for("the member to get the new list", || (!serves(&files, url, "last")).then_some(()));
        assert!(files.rejection(url, &files.client("last")).contains(REVOKED), "{url}");
    }

    // A port that asks for no certificates cannot apply any list.
    let mut args = texts(&["store", "--name=open", "--quota-backend-bytes=1GiB", "--data-dir", &cluster.path("open")]);
    args.extend(texts(&["--placement-endpoints", &n1, "--listen-peer-urls", &open_disk]));
    args.extend(files.flags("peer-", "peer").into_iter().filter(|flag| !flag.contains("trusted")));
    let mut open = spec(Path::new(&cluster.path("")), "open", args);
    open.env.push(("SSL_CERT_FILE".to_owned(), files.path("ca")));
    cluster.processes.push(ChildProcess::start(open).expect("the program starts"));
    wait_for("health to name that store alone, with both flags", || {
        cluster.processes.iter_mut().for_each(must_run);
        let health = cluster.admin_output(&["health", "--output", "json"]);
        let health: serde_json::Value = serde_json::from_slice(&health.stdout).ok()?;
        let errors = health["findings"].as_array()?.iter().filter(|finding| finding["severity"] == "error");
        let errors: Vec<&str> = errors.filter_map(|finding| finding["text"].as_str()).collect();
        let names =
            |text: &str, flag: &str| text.starts_with("open (s") && text.contains(&format!("rejects by {flag}:"));
        matches!(errors[..], [one, other] if names(one, "--peer-cert-allowed-cn") && names(other, "--peer-crl-file"))
            .then_some(())
    });
}

/// Starts servers n1, n2 and so on, each with its own flags. Returns their peer URLs and their client URLs with TLS.
fn servers<const N: usize>(
    cluster: &mut TestCluster,
    files: &CertificateDir,
    flags: [&[&str]; N],
) -> [(String, String); N] {
    let urls = flags.map(|_| (free_tls_url(), free_tls_url()));
    let all: Vec<String> = urls.iter().zip(1..).map(|((peer, _), number)| format!("n{number}={peer}")).collect();
    for (((peer, clients), own), number) in urls.iter().zip(flags).zip(1..) {
        let (all, plain) = (all.join(","), free_url());
        let clients = format!("--listen-client-urls={plain},{clients}");
        let flags = [&["--initial-cluster", &all, "--listen-peer-urls", peer, &clients], own].concat();
        start(cluster, files, "server", &format!("n{number}"), &flags);
        cluster.endpoints.push(plain);
    }
    cluster.wait_healthy();
    urls
}

/// Starts a stopped process without its lists of names, and with `flags`.
fn restart(cluster: &mut TestCluster, name: &str, flags: &[impl AsRef<str>]) {
    let mut spec = cluster.process(name).spec().clone();
    spec.args.retain(|arg| !arg.contains("-allowed-cn="));
    spec.args.extend(flags.iter().map(|flag| flag.as_ref().to_owned()));
    *cluster.process(name) = ChildProcess::start(spec).expect("the program starts");
}

fn wait_served(files: &CertificateDir, url: &str, name: &str) {
    wait_for(&format!("{url} to serve {name}"), || serves(files, url, name).then_some(()));
}

fn wait_findings(cluster: &TestCluster, kinds: &[&str]) {
    wait_for(&format!("health to report {kinds:?}"), || {
        let health = String::from_utf8(cluster.admin_output(&["health", "--output", "json"]).stdout).ok()?;
        kinds.iter().all(|kind| health.contains(&format!("{kind:?}"))).then_some(())
    });
}

#[test]
fn a_list_on_one_server_binds_no_other_and_ends_with_its_flag() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    ["peer", "app"].iter().for_each(|name| drop(files.sign(name, 100)));
    let [(n1, n1_clients), (_, n2_clients)] = servers(&mut cluster, &files, [&["--client-cert-allowed-cn=peer"], &[]]);
    let proxy = free_tls_url();
    start(&mut cluster, &files, "proxy", "x1", &["--placement-endpoints", &n1, "--listen-client-urls", &proxy]);
    wait_for("the proxy to inherit", || cluster.process("x1").log_tail(100).contains("inherited list").then_some(()));
    for url in [&n1_clients, &proxy] {
        assert!(files.rejection(url, &files.client("app")).contains(NOT_ALLOWED));
    }
    wait_findings(&cluster, &["certificate_list", "handshake_refused"]);
    wait_served(&files, &n2_clients, "app");

    stop(cluster.process("n1"));
    restart(&mut cluster, "n1", &["--peer-tls-optional"]);
    wait_served(&files, &n1_clients, "app");
    wait_served(&files, &proxy, "app");
    wait_findings(&cluster, &["tls_optional"]);
}

#[test]
fn a_list_that_an_older_version_saved_stays_until_a_flag_replaces_it() {
    const NO_FLAGS: &[&str] = &[];
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    ["peer", "other"].iter().for_each(|name| drop(files.sign(name, 100)));
    let [(n1, _)] = servers(&mut cluster, &files, [NO_FLAGS]);
    stop(cluster.process("n1"));
    let lists = vec![Guard { common_names: texts(&["peer"]), ..Guard::default() }];
    fs::write(cluster.path("n1/guards"), Guards { lists, ..Guards::default() }.encode_to_vec()).unwrap();
    for _ in 0..2 {
        restart(&mut cluster, "n1", NO_FLAGS);
        wait_findings(&cluster, &["certificate_list_saved"]);
        assert!(files.rejection(&n1, &files.client("other")).contains(NOT_ALLOWED));
        stop(cluster.process("n1"));
    }
    restart(&mut cluster, "n1", &["--peer-cert-allowed-cn=peer"]);
    cluster.wait_healthy();
    stop(cluster.process("n1"));
    restart(&mut cluster, "n1", NO_FLAGS);
    wait_served(&files, &n1, "other");
}

#[test]
fn a_store_learns_names_that_changed_while_it_was_stopped() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    ["peer", "renamed"].iter().for_each(|name| drop(files.sign(name, 100)));
    let ([(n1, _)], disk) = (servers(&mut cluster, &files, [&["--peer-cert-allowed-cn=peer"]]), free_tls_url());
    start(&mut cluster, &files, "store", "disk", &["--placement-endpoints", &n1, "--listen-peer-urls", &disk]);
    wait_served(&files, &disk, "peer");
    cluster.processes.iter_mut().for_each(|process| process.kill().expect("it can be killed"));

    let mut flags = files.flags("peer-", "renamed");
    restart(&mut cluster, "disk", &flags);
    wait_served(&files, &disk, "peer");
    flags.push("--peer-cert-allowed-cn=renamed".to_owned());
    restart(&mut cluster, "n1", &flags);
    wait_served(&files, &disk, "renamed");
    assert!(files.rejection(&disk, &files.client("peer")).contains(NOT_ALLOWED));
}

#[test]
fn health_reports_a_failed_reload_and_ineffective_allowed_names() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    files.sign("peer", 100);
    let [(n1, _)] = servers(&mut cluster, &files, [&["--client-cert-allowed-cn=peer"]]);
    let mut args = texts(&["proxy", "--placement-endpoints", &n1, "--listen-client-urls", &free_tls_url()]);
    args.extend(texts(&["--auto-tls", "--client-cert-allowed-cn=peer"]));
    args.extend(files.flags("peer-", "peer"));
    cluster.spawn("x1", args);
    wait_findings(&cluster, &["certificate_list", "certificate_list_ineffective"]);
    fs::remove_file(files.path("peer-key")).unwrap();
    wait_findings(&cluster, &["certificate_reload"]);
}

#[test]
fn health_reports_a_proxy_that_cannot_inherit_allowed_names() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    files.sign("peer", 100);
    let [(n1, _)] = servers(&mut cluster, &files, [&["--client-cert-allowed-cn=peer"]]);
    let mut args =
        texts(&["proxy", "--placement-endpoints", &n1, "--listen-client-urls", &free_tls_url(), "--auto-tls"]);
    args.extend(files.flags("peer-", "peer"));
    cluster.spawn("x1", args);
    wait_findings(&cluster, &["certificate_list"]);
}

#[test]
fn health_reports_allowed_names_without_a_ca() {
    let (mut cluster, url) = (TestCluster::empty(), free_url());
    let (urls, dir) = (format!("{url},{}", free_tls_url()), cluster.path("dev"));
    let args = ["dev", "--auto-tls", "--client-cert-allowed-cn=app", "--listen-client-urls", &urls, "--data-dir", &dir];
    cluster.spawn("dev", texts(&args));
    cluster.endpoints.push(url);
    wait_findings(&cluster, &["certificate_list_ineffective"]);
}

#[test]
fn member_add_prints_https_for_a_placement_member_with_tls() {
    let (files, mut cluster) = (CertificateDir::new(), TestCluster::empty());
    files.sign("peer", 100);
    let ([n1, n2, disk], proxy) = (std::array::from_fn(|_| free_tls_url()), free_url());
    let mut args = texts(&["placement", "--name=n1", "--replicas=1", "--data-dir", &cluster.path("n1")]);
    args.extend(texts(&["--listen-peer-urls", &n1, &format!("--initial-cluster=n1={n1}")]));
    args.extend(files.flags("peer-", "peer"));
    cluster.spawn("n1", args);
    start(&mut cluster, &files, "store", "disk", &["--placement-endpoints", &n1, "--listen-peer-urls", &disk]);
    start(&mut cluster, &files, "proxy", "x1", &["--placement-endpoints", &n1, "--listen-client-urls", &proxy]);
    cluster.endpoints.push(proxy);
    cluster.wait_healthy();
    let printed = Etcdctl::of(&cluster).lines(&["member", "add", "n2", "--peer-urls", &n2]).concat();
    assert!(printed.contains(&format!("n1={n1}")), "{printed}");
    let listed = Etcdctl::of(&cluster).lines(&["member", "list"]).concat();
    assert!(listed.contains(".proxy.invalid:2380"), "kubeadm needs a peer URL for the proxy too: {listed}");
}
