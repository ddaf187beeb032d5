//! `health` and the metrics report a connected client's certificate before it expires, and handshakes that fail because of certificates.

use std::net::TcpStream;
use std::time::{Duration, SystemTime};

use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_tls::CertAndKey;
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, date_time_ymd};
use serde_json::Value;
use tonic::transport::Endpoint;

use super::tls::curl;
use crate::api::etcdctl::Etcdctl;
use crate::harness::certificates::CertificateDir;
use crate::harness::{TestCluster, wait_for};

const EXPIRY: &str = "braid_client_certificate_expiry_timestamp_seconds";
const FAILED: &str = r#"braid_client_handshakes_total{result="failed"}"#;

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Signs a certificate that was issued long ago, and ends in `hours`. Returns that time in seconds since 1970.
fn sign_old(dir: &CertificateDir, name: &str, hours: u64) -> f64 {
    let ends = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + hours * 3_600;
    let (mut params, key) = (named(name), KeyPair::generate().unwrap());
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(ends);
    let issuer = Issuer::new(named("the cluster's"), KeyPair::from_pem(&dir.authority.pair().key).unwrap());
    let certificate = params.signed_by(&key, &issuer).unwrap().pem();
    dir.write(name, &CertAndKey { certificate, key: key.serialize_pem() });
    ends as f64
}

fn notice(health: &Value, kind: &str) -> Option<String> {
    let found = health["notices"].as_array()?.iter().find(|notice| notice["kind"] == kind)?;
    Some(found["text"].as_str()?.to_owned())
}

/// Reads the metric at the peer port, so that the client port has no handshake for it.
fn metric(cluster: &mut TestCluster, name: &str) -> Option<f64> {
    let url = cluster.metrics_of("n1");
    let (_, page) = cluster.security.peer().http_get(&url, "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connected_client_whose_certificate_ends_first_is_named() {
    let mut cluster = TestCluster::secure().with_servers(1, &[]).with_users();
    let (url, mut clients) = (cluster.endpoints[0].clone(), Vec::new());
    for words in ["role add braid-admin", "user add ops --no-password", "user grant-role ops braid-admin"] {
        Etcdctl::of(&cluster).lines(&words.split(' ').collect::<Vec<_>>());
    }
    for (name, hours) in [("shop", 60), ("mail", 132)] {
        let ends = sign_old(cluster.security.clients(), name, hours);
        let dialler = cluster.security.clients().dialler(name);
        let mut client = KvClient::new(dialler.connect(Endpoint::from_shared(url.clone()).unwrap()).await.unwrap());
        let denied = client.range(RangeRequest { key: "a".into(), ..Default::default() }).await.unwrap_err();
        assert!(denied.message().contains("permission denied"), "{denied}");
        clients.push((client, format!("{name:?}, which is connected to n1, expires in {} days", hours / 24), ends));
    }
    let expiry = |health: &Value| notice(health, "client_certificate_expiry");
    for (client, expected, ends) in clients {
        wait_for(&expected, || expiry(&cluster.admin(&["health"])).filter(|text| text.contains(&expected)));
        assert_eq!(metric(&mut cluster, EXPIRY), Some(ends));
        let output = cluster.security.visitor().run_admin(&url, &["health", "--output=json"]);
        let hidden = expiry(&serde_json::from_slice(&output.stdout).unwrap()).unwrap();
        assert!(!hidden.contains('"'), "braid-admin sees no users: {hidden}");
        drop(client);
    }
    wait_for("the notice to end", || expiry(&cluster.admin(&["health"])).is_none().then_some(()));
    assert_eq!(metric(&mut cluster, EXPIRY), Some(0.0));
}

#[test]
fn rejected_certificates_count_as_failed_handshakes_and_probes_do_not() {
    let mut cluster = TestCluster::secure().with_servers(1, &[]);
    let (url, strangers) = (cluster.endpoints[0].clone(), CertificateDir::new());
    cluster.security.clients().sign("late", -1);
    let [ca, late, key] = ["ca", "late", "late-key"].map(|name| cluster.security.clients().path(name));
    let fetch = |flags: &[&str]| curl(&[&["--noproxy", "*"], flags].concat());
    for _ in 0..20 {
        drop(TcpStream::connect(url.trim_start_matches("https://")).unwrap());
        assert!(fetch(&[&url.replace("https", "http")]).contains("This port speaks TLS"));
        assert!(fetch(&["--insecure", &url]).contains("curl: ("));
    }
    // Each side rejects the other's certificate once.
    let distrusting = ["--cacert", &strangers.path("ca"), &url];
    fetch(&distrusting);
    fetch(&["--cacert", &ca, "--cert", &late, "--key", &key, &url]);
    assert_eq!(wait_for("two failures", || metric(&mut cluster, FAILED).filter(|failed| *failed >= 2.0)), 2.0);
    assert_eq!(notice(&cluster.admin(&["health"]), "handshakes_fail"), None);

    let text = wait_for("the notice", || {
        (0..20).for_each(|_| _ = fetch(&distrusting));
        notice(&cluster.admin(&["health"]), "handshakes_fail")
    });
    assert!(text.starts_with("nearly all TLS handshakes of clients fail at n1"), "{text}");
    wait_for("the notice to end", || notice(&cluster.admin(&["health"]), "handshakes_fail").is_none().then_some(()));
}
