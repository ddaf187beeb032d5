//! TLS on every port: who shows a good certificate is served, everybody else hears why not, and certificates are replaced
//! while clients go on.

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};

use braid_loadtest::process::{ChildProcess, free_port};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use braid_tls::CertificateAuthority;
use tonic::transport::Endpoint;

use crate::api::etcdctl::program;
use crate::harness::certificates::{CertificateDir, HOST};
use crate::harness::clients::output;
use crate::harness::{ClusterPermit, acquire_permit, braid, must_run, run, spec, texts, wait_for};

/// Three servers that speak TLS everywhere.
struct TlsCluster {
    servers: Vec<ChildProcess>,
    clients: Vec<String>,
    peers: Vec<String>,
    _turn: ClusterPermit,
}

impl TlsCluster {
    fn start(files: &CertificateDir) -> Self {
        let turn = acquire_permit();
        let urls =
            || (0..3).map(|_| format!("https://{HOST}:{}", free_port().expect("a free port"))).collect::<Vec<_>>();
        let (clients, peers) = (urls(), urls());
        let all: Vec<String> = peers.iter().enumerate().map(|(i, url)| format!("n{}={url}", i + 1)).collect();
        let start = |i: usize| {
            let name = format!("n{}", i + 1);
            let mut args = texts(&["server", "--name", &name, "--initial-cluster", &all.join(",")]);
            args.extend(texts(&["--listen-peer-urls", &peers[i], "--listen-client-urls", &clients[i]]));
            args.extend(["--data-dir".to_owned(), files.dir.path().join(&name).display().to_string()]);
            args.extend(texts(&["--quota-backend-bytes", "1GiB", "--client-cert-auth", "--peer-client-cert-auth"]));
            args.extend(files.flags("", &name));
            args.extend(files.flags("peer-", &format!("peer-{name}")));
            args.push(format!("--client-crl-file={}", files.path("revoked")));
            args.extend(texts(&["--audit-log=-", "--cors=http://a.example"]));
            args.push("--peer-cert-allowed-cn=peer-n1,peer-n2,peer-n3".to_owned());
            ChildProcess::start(spec(files.dir.path(), &name, args)).expect("the program starts")
        };
        let servers = (0..3).map(start).collect();
        Self { servers, clients, peers, _turn: turn }
    }

    fn log(&self, server: usize) -> String {
        fs::read_to_string(&self.servers[server].spec().log).expect("it has a log")
    }
}

impl Drop for TlsCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.servers.iter().for_each(|process| eprintln!("---- {}", process.log_tail(40)));
        }
    }
}

fn etcdctl(endpoints: &str, flags: &[String], args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoints}")).args(flags).args(args);
    command
}

/// What curl prints, errors included.
pub fn curl(args: &[&str]) -> String {
    let output = output(Command::new("curl").args(["--silent", "--show-error", "--max-time", "10"]).args(args), b"");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_good_certificates_are_served_and_new_ones_are_taken_at_once() {
    let files = CertificateDir::new();
    for name in ["n1", "n2", "n3", "peer-n1", "peer-n2", "peer-n3", "alice"] {
        files.sign(name, 100);
    }
    files.sign("late", -1);
    files.sign("lost", 100);
    files.revoke(&["lost"]);
    let strangers = CertificateAuthority::new("somebody else's").unwrap();
    files.write("stranger", &strangers.certificate("stranger", &[], 100).unwrap());
    fs::write(files.path("strangers-ca"), &strangers.pair().certificate).unwrap();

    let mut cluster = TlsCluster::start(&files);
    let (endpoints, alice) = (cluster.clients.join(","), files.client("alice"));
    wait_for("the servers to be healthy", || {
        cluster.servers.iter_mut().for_each(must_run);
        output(&mut etcdctl(&endpoints, &alice, &["endpoint", "health"]), b"").status.success().then_some(())
    });

    // Three kinds of clients, HTTP/1.1 and HTTP/2 among them.
    let url = cluster.clients[0].as_str();
    assert_eq!(output(&mut etcdctl(&endpoints, &alice, &["put", "a", "1"]), b"").stdout, b"OK\n");
    let shown = [files.path("ca"), files.path("alice"), files.path("alice-key")];
    let web = |how: &str| {
        curl(&[how, "--cacert", &shown[0], "--cert", &shown[1], "--key", &shown[2], &format!("{url}/health")])
    };
    for how in ["--http1.1", "--http2"] {
        assert!(web(how).contains("\"health\":\"true\""), "{how}: {}", web(how));
    }
    let dialler = files.dialler("alice");
    let channel = dialler.connect(Endpoint::from_shared(url.to_owned()).unwrap()).await.expect("it listens");
    let mut client = KvClient::new(channel);
    let get = || RangeRequest { key: "a".into(), ..Default::default() };
    assert_eq!(client.range(get()).await.expect("a value").into_inner().kvs[0].value, b"1".as_slice());

    // Everybody else hears why not.
    let peer = cluster.peers[0].as_str();
    let ca = &alice[..1];
    for (what, url, flags, expect) in [
        ("none", url, ca.to_vec(), "the server requires a client certificate"),
        ("expired", url, files.client("late").to_vec(), "which has expired"),
        ("revoked", url, files.client("lost").to_vec(), "which has been revoked"),
        (
            "another authority's",
            url,
            files.client("stranger").to_vec(),
            "which is signed by a CA that it does not trust",
        ),
        ("a client's, between processes", peer, alice.to_vec(), "which has none of the allowed names"),
        ("none, between processes", peer, ca.to_vec(), "the server requires a client certificate"),
        (
            "the wrong authority",
            url,
            vec![format!("--cacert={}", files.path("strangers-ca"))],
            "its certificate is signed by an unknown CA",
        ),
        ("no TLS", &url.replace("https", "http"), Vec::new(), "the server uses TLS, but this process does not"),
    ] {
        let said = files.rejection(url, &flags);
        assert!(said.contains(expect), "{what}: {said}");
    }
    assert!(curl(&[&url.replace("https", "http")]).contains("This port speaks TLS: use https://"));

    // A broken certificate changes nothing, and a new one holds for those who come next.
    fs::write(files.path("n1"), "nothing").unwrap();
    wait_for("the log to say it", || cluster.log(0).contains("failed to reload certificates").then_some(()));
    assert!(web("--http1.1").contains("true"), "the old one is in force");
    files.sign("n1", 12);
    let metrics = || curl(&["--cacert", &shown[0], "--cert", &shown[1], "--key", &shown[2], &format!("{url}/metrics")]);
    wait_for("the metrics to show the new certificate", || {
        let is_lifetime = |line: &&str| line.starts_with("braid_certificate_lifetime_seconds{file=\"--cert-file ");
        let seconds: u64 = metrics().lines().find(is_lifetime)?.rsplit(' ').next()?.parse().ok()?;
        (seconds / 86_400 == 12).then_some(())
    });
    let put = PutRequest { key: "a".into(), value: "2".into(), ..Default::default() };
    client.put(put).await.expect("the connection from before goes on");
    let got = output(&mut etcdctl(url, &alice, &["get", "a", "--print-value-only"]), b"");
    assert_eq!(got.stdout, b"2\n", "{}", String::from_utf8_lossy(&got.stderr));
    let pages = metrics();
    assert!(pages.contains("braid_certificate_expiry_timestamp_seconds{file=\"--cert-file "), "{pages}");

    // With users the name in a certificate says who asks, unless a password does.
    let ask = |args: &str| output(&mut etcdctl(url, &alice, &args.split(' ').collect::<Vec<_>>()), b"");
    for change in [
        "user add root:secret",
        "user grant-role root root",
        "user add alice:pass",
        "role add reader",
        "role grant-permission reader read a",
        "user grant-role alice reader",
        "auth enable",
    ] {
        let done = ask(change);
        assert!(done.status.success(), "{change}: {}", String::from_utf8_lossy(&done.stderr));
    }
    assert_eq!(ask("get a --print-value-only").stdout, b"2\n");
    let rejected = ask("put a 3");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("permission denied"), "{rejected:?}");
    assert_eq!(ask("--user root:secret put a 3").stdout, b"OK\n");

    // Audit records have that name also before `auth enable`, and if it is no user's.
    files.sign("nobody", 100);
    assert!(!output(&mut etcdctl(url, &files.client("nobody"), &["user", "list"]), b"").status.success());
    for (user, method, result) in [("alice", "RoleAdd", "ok"), ("nobody", "UserList", "denied")] {
        let parts = [format!(r#""user":"{user}""#), format!(r#""method":"{method}","result":"{result}""#)];
        let is_record = |line: &str| parts.iter().all(|part| line.contains(part));
        wait_for("the record on standard output", || cluster.log(0).lines().any(is_record).then_some(()));
    }

    // The name counts in JSON too, but not for a web page that the client happens to look at.
    let post = |path: &str, header: &str| {
        let url = format!("{url}/v3/kv/{path}");
        let shown = ["--cacert", &shown[0], "--cert", &shown[1], "--key", &shown[2], "--header", header];
        curl(&[&shown[..], &["--data", r#"{"key":"YQ=="}"#, &url]].concat())
    };
    assert!(post("range", "Accept: */*").contains(r#""value":"Mw==""#), "{}", post("range", "Accept: */*"));
    assert!(post("put", "Accept: */*").contains("permission denied"));
    assert!(post("range", "Origin: http://a.example").contains("user name is empty"));
}

#[test]
fn health_warns_of_a_short_lived_certificate_only_in_its_last_quarter() {
    let (_turn, files) = (acquire_permit(), CertificateDir::new());
    let key = rcgen::KeyPair::generate().unwrap();
    fs::write(files.path("key"), key.serialize_pem()).unwrap();
    let issue_for_a_week = |days_ago: u64| {
        let mut certificate = rcgen::CertificateParams::new([HOST.to_owned()]).unwrap();
        certificate.not_before = (SystemTime::now() - Duration::from_secs(days_ago * 86_400)).into();
        certificate.not_after = certificate.not_before + Duration::from_secs(7 * 86_400);
        fs::write(files.path("week"), certificate.self_signed(&key).unwrap().pem()).unwrap();
    };
    issue_for_a_week(6);
    let [url, secure] =
        ["http", "https"].map(|scheme| format!("{scheme}://{HOST}:{}", free_port().expect("a free port")));
    let mut args = texts(&["dev", "--quota-backend-bytes", "1GiB", "--listen-client-urls", &format!("{url},{secure}")]);
    args.extend(texts(&[
        "--data-dir",
        &files.path("data"),
        "--cert-file",
        &files.path("week"),
        "--key-file",
        &files.path("key"),
    ]));
    let mut process = ChildProcess::start(spec(files.dir.path(), "dev", args)).expect("the program starts");
    let mut health = || {
        must_run(&mut process);
        let output = run(&["admin", "--endpoints", &url, "health"]);
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    wait_for("a warning", || health().1.contains("expires in less than a day").then_some(()));
    issue_for_a_week(5);
    wait_for("the cluster to be healthy", || health().0.then_some(()));
}

#[test]
fn a_certificate_of_its_own_is_enough_to_try() {
    let _turn = acquire_permit();
    let dir = tempfile::tempdir().expect("a temporary folder");
    let url = format!("https://{HOST}:{}", free_port().expect("a free port"));
    let mut args = texts(&["dev", "--auto-tls", "--quota-backend-bytes", "1GiB", "--listen-client-urls", &url]);
    args.extend(["--data-dir".to_owned(), dir.path().join("data").display().to_string()]);
    let mut process = ChildProcess::start(spec(dir.path(), "dev", args)).expect("the program starts");
    wait_for("the server to be healthy", || {
        must_run(&mut process);
        curl(&["--insecure", &format!("{url}/health")]).contains("true").then_some(())
    });
    let trusting = texts(&["--insecure-skip-tls-verify", "--insecure-transport=false"]);
    let put = output(&mut etcdctl(&url, &trusting, &["put", "a", "1"]), b"");
    assert_eq!(put.stdout, b"OK\n", "{}", String::from_utf8_lossy(&put.stderr));
    let said = output(braid().args(["admin", "--endpoints", &url, "status"]), b"").stderr;
    let said = String::from_utf8_lossy(&said);
    assert!(said.contains("its certificate is signed by an unknown CA"), "{said}");
}

/// etcd does, because its only member has no peers.
#[test]
fn a_single_server_serves_whatever_its_peer_certificate() {
    let (files, stranger) = (CertificateDir::new(), CertificateAuthority::new("another").expect("an authority"));
    files.write("foreign", &stranger.certificate("n1", &[HOST.to_owned()], 9).expect("a certificate"));
    files.write("misnamed", &files.authority.certificate("n1", &["old.test".to_owned()], 9).expect("a certificate"));
    files.sign("expired", -1);
    for name in ["foreign", "misnamed", "expired"] {
        let mut cluster = crate::harness::TestCluster::empty();
        let peer = format!("https://{HOST}:{}", free_port().expect("a free port"));
        let flags = files.flags("peer-", name);
        let flags: Vec<&str> = flags.iter().map(String::as_str).chain(["--peer-client-cert-auth"]).collect();
        cluster.server("n1", &peer, &format!("n1={peer}"), &flags);
        cluster.wait_healthy();
        crate::api::etcdctl::Etcdctl::of(&cluster).put("key", name);
    }
}
