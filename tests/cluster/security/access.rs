//! Every row of `braid_proxy::paths`, which says who may use which path of which port.
//!
//! Here every call that `proto/proto` names is asked on both ports of a server by every kind of visitor: programs are served, and
//! nothing that a web page can send is. `http_paths` asks for everything else, `permissions` makes the calls as users without rights.
//!
//! The messages are broken, so that no call does anything: whoever is served hears that.

use std::fs;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::process::Command;

use braid_common::version_tracker::{OWN_RELEASE, RELEASE_HEADER};
use braid_loadtest::process::{ChildProcess, free_port};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use braid_proxy::paths::{self, PortKind};
use braid_tls::{Dialler, TlsCredentials, TlsFile, TlsSettings};
use bytes::Bytes;
use futures::future::join_all;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::Service as _;
use tonic::codegen::http::{Request, Version};
use tonic::transport::{Channel, Endpoint};

use crate::harness::certificates::CertificateDir;
use crate::harness::clients::output;
use crate::harness::{ClusterPermit, acquire_permit, http_get, must_run, spec, texts, wait_for};

mod grpc_c_core;
mod http_paths;
mod permissions;

/// A gRPC frame with one byte that begins a field and does not end it.
const MESSAGE: [u8; 6] = [0, 0, 0, 0, 1, 0xff];
/// The same byte as gzip has it.
const COMPRESSED: [u8; 26] =
    [1, 0, 0, 0, 21, 0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 2, 3, 0xfb, 0x0f, 0, 0, 0, 0, 0xff, 1, 0, 0, 0];
const GRPC: &str = "Content-Type: application/grpc";
/// What a page may send anywhere without being asked.
const PLAIN: &str = "Content-Type: text/plain";
/// A page that `--cors` names.
const FRIEND: &str = "http://friend.example";

/// What becomes of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessOutcome {
    /// Its service has looked at it.
    Served,
    /// The port has no such service.
    Missing,
    /// Nobody has looked at it.
    Refused,
}

/// Who asks, by which headers, and whether they are served: with all calls that the port has, or with none.
const VISITORS: [(&str, &[&str], bool); 9] = [
    ("a program", &[GRPC, "TE: trailers"], true),
    ("a program that names its format", &["Content-Type: application/grpc+proto"], true),
    ("a page that needs no leave", &[PLAIN, "Origin: http://evil.example", "Sec-Fetch-Site: cross-site"], false),
    ("a page in an old browser", &[PLAIN], false),
    ("a form", &["Content-Type: application/x-www-form-urlencoded", "Origin: null"], false),
    ("a page that says nothing of its body", &["Content-Type:"], false),
    ("a page that speaks gRPC", &[GRPC, "Origin: http://evil.example"], false),
    ("a page of the same site", &[GRPC, "Sec-Fetch-Site: same-site"], false),
    ("a page that --cors names", &[GRPC, "Origin: http://friend.example"], false),
];

/// The paths of all calls in `proto/proto`.
fn calls() -> Vec<String> {
    let root = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("proto/proto");
    let files = ["braid", "etcd"].into_iter().flat_map(|folder| {
        let entries = fs::read_dir(root.join(folder)).expect("a folder of messages");
        entries.map(|entry| entry.expect("a file").path()).collect::<Vec<PathBuf>>()
    });
    let compiled = protox::compile(files, [&root]).expect("the build has compiled them");
    let mut calls = Vec::new();
    for file in &compiled.file {
        for service in &file.service {
            let service_name = format!("{}.{}", file.package(), service.name());
            calls.extend(service.method.iter().map(|method| format!("{service_name}/{}", method.name())));
        }
    }
    calls.sort();
    calls
}

/// A server whose ports take visitors with TLS and without.
struct AccessServer {
    files: CertificateDir,
    process: ChildProcess,
    /// Its client port without TLS and with it, its cluster port, which takes both, its port for metrics, and another client port that
    /// takes both.
    addresses: [String; 5],
    _turn: ClusterPermit,
}

/// A connection to one port, with or without TLS.
struct PortConnection {
    url: String,
    /// curl's flags for the certificate that it asks for.
    shows: Vec<String>,
    /// A connection of HTTP/2, with that certificate.
    channel: Channel,
}

impl AccessServer {
    fn start() -> Self {
        let (turn, files) = (acquire_permit(), CertificateDir::new());
        ["n1", "root"].iter().for_each(|name| drop(files.sign(name, 100)));
        let [plain, secured, cluster, metrics, both] =
            std::array::from_fn(|_| format!("127.0.0.1:{}", free_port().expect("a free port")));
        let mut args = texts(&["server", "--name=n1", "--quota-backend-bytes=1GiB", "--cors", FRIEND]);
        args.extend([
            format!("--initial-cluster=n1=https://{cluster}"),
            format!("--listen-peer-urls=https://{cluster}"),
            format!("--listen-client-urls=http://{plain},https://{secured},http://{both},https://{both}"),
            format!("--listen-metrics-urls=http://{metrics}"),
            format!("--data-dir={}", files.path("data")),
        ]);
        args.extend(texts(&["--client-cert-auth", "--peer-client-cert-auth", "--peer-tls-optional"]));
        args.extend([files.flags("", "n1"), files.flags("peer-", "n1")].concat());
        fs::write(files.path("message"), MESSAGE).expect("written");
        fs::write(files.path("compressed"), COMPRESSED).expect("written");
        let dir = PathBuf::from(files.path("data"));
        let mut process =
            ChildProcess::start(spec(dir.parent().expect("a folder"), "n1", args)).expect("the program starts");
        wait_for("the server to be healthy", || {
            must_run(&mut process);
            let (_, health) = http_get(&format!("http://{plain}"), "/health").ok()?;
            health.contains("\"health\":\"true\"").then_some(())
        });
        Self { files, process, addresses: [plain, secured, cluster, metrics, both], _turn: turn }
    }

    /// Both kinds of visitors at the client port, then at the cluster port.
    async fn connections(&self) -> [PortConnection; 4] {
        let [plain, secured, cluster, ..] = &self.addresses;
        [
            PortConnection::open(&self.files, "http", plain).await,
            PortConnection::open(&self.files, "https", secured).await,
            PortConnection::open(&self.files, "http", cluster).await,
            PortConnection::open(&self.files, "https", cluster).await,
        ]
    }

    /// What becomes of `calls` with a body from the file `body`, in their order.
    async fn ask(
        &self,
        connection: &PortConnection,
        version: Version,
        calls: &[String],
        body: &str,
        headers: &[&str],
    ) -> Vec<AccessOutcome> {
        // Without a release, a peer port takes a call for one of 0.6, and refuses it whatever its path is.
        let release = format!("{RELEASE_HEADER}: {OWN_RELEASE}");
        let (body, headers) = (self.files.path(body), &[headers, &[&release]].concat());
        match version {
            Version::HTTP_2 => {
                let body = Bytes::from(fs::read(body).expect("written"));
                join_all(calls.iter().map(|call| connection.ask(call, body.clone(), headers))).await
            }
            _ => connection.curl(calls, &body, headers),
        }
    }
}

impl PortConnection {
    async fn open(files: &CertificateDir, scheme: &str, at: &str) -> Self {
        let url = format!("{scheme}://{at}");
        let endpoint = Endpoint::from_shared(url.clone()).expect("a URL");
        if scheme == "http" {
            let channel = endpoint.connect().await.expect("it listens");
            return Self { url, shows: Vec::new(), channel };
        }
        let [ca, certificate, key] = [("--cacert", "ca"), ("--cert", "root"), ("--key", "root-key")]
            .map(|(flag, name)| TlsFile { flag, path: files.path(name).into() });
        let shows = [&ca, &certificate, &key].map(|file| [file.flag.to_owned(), file.path.display().to_string()]);
        let settings =
            TlsSettings { dials_as: Some((certificate, key)), authorities: Some(ca), ..TlsSettings::default() };
        let dialler = Dialler::new(Some(TlsCredentials::load(settings).expect("they go together").into()));
        let channel = dialler.connect(endpoint).await.expect("it listens");
        Self { url, shows: shows.concat(), channel }
    }

    /// One call over HTTP/2.
    async fn ask(&self, call: &str, body: Bytes, headers: &[&str]) -> AccessOutcome {
        let mut request = Request::post(format!("/{call}"));
        for (name, value) in headers.iter().filter_map(|header| header.split_once(": ")) {
            request = request.header(name, value);
        }
        let request = request.body(Body::new(axum::body::Body::from(body))).expect("a request");
        let mut channel = self.channel.clone();
        poll_fn(|context| channel.poll_ready(context)).await.expect("it is connected");
        let response = channel.call(request).await.expect("an answer");
        let code = response.headers().get("grpc-status").map_or("", |code| code.to_str().expect("a number"));
        answer(response.status().as_str(), code)
    }

    /// The same over HTTP/1.1.
    fn curl(&self, calls: &[String], body: &str, headers: &[&str]) -> Vec<AccessOutcome> {
        let mut curl = Command::new("curl");
        curl.args(["--http1.1", "--silent", "--max-time", "10", "--output", "/dev/null"]).args(&self.shows);
        curl.args(["--write-out", "%{http_code} %header{grpc-status}\n", "--data-binary", &format!("@{body}")]);
        headers.iter().for_each(|header| _ = curl.args(["--header", header]));
        let said = output(curl.arg(format!("{}/{{{}}}", self.url, calls.join(","))), b"").stdout;
        let said = String::from_utf8(said).expect("numbers");
        let responses = said.lines().filter_map(|line| line.split_once(' '));
        let responses: Vec<AccessOutcome> = responses.map(|(status, code)| answer(status, code)).collect();
        assert_eq!(responses.len(), calls.len(), "{headers:?} at {}: {said}", self.url);
        responses
    }
}

impl Drop for AccessServer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- {}", self.process.log_tail(40));
        }
    }
}

/// What HTTP's status and gRPC's mean, if there is one.
fn answer(status: &str, code: &str) -> AccessOutcome {
    match (status, code) {
        // 000 is curl's word for a connection that comes to nothing.
        ("404" | "415" | "000", _) | ("200", "7") => AccessOutcome::Refused,
        ("200", "12") => AccessOutcome::Missing,
        ("200", _) => AccessOutcome::Served,
        other => panic!("nobody answers so: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_are_served_and_web_pages_are_not() {
    let (server, calls) = (AccessServer::start(), calls());
    let connections = server.connections().await;
    let [plain, client, _, cluster] = &connections;
    let served = [
        server.ask(client, Version::HTTP_2, &calls, "message", &[GRPC]).await,
        server.ask(cluster, Version::HTTP_2, &calls, "message", &[GRPC]).await,
    ];
    for (i, call) in calls.iter().enumerate() {
        for (responses, port) in served.iter().zip([PortKind::Clients, PortKind::Cluster]) {
            let has_row = paths::find(port, &format!("/{call}")).is_some();
            assert_eq!(responses[i] == AccessOutcome::Served, has_row, "{call} at {port:?}");
        }
        assert!(served.iter().any(|port| port[i] == AccessOutcome::Served), "no port serves {call}");
    }
    let metrics = format!("http://{}", server.addresses[3]);
    http_paths::ask([
        (PortKind::Clients, &plain.url),
        (PortKind::Cluster, &connections[2].url),
        (PortKind::Metrics, &metrics),
    ]);
    for (connection, served) in connections.iter().zip([&served[0], &served[0], &served[1], &served[1]]) {
        visit(&server, connection, &calls, served).await;
    }
    let compressed = server.ask(plain, Version::HTTP_2, &calls, "compressed", &[GRPC, "grpc-encoding: gzip"]).await;
    assert_eq!(compressed, served[0], "etcd takes gzip");
    assert_eq!(grpc_c_core::ask(&plain.url, &calls, &MESSAGE), calls.len(), "etcd looks at no :authority");
    for scheme in ["http", "https"] {
        let connection = PortConnection::open(&server.files, scheme, &server.addresses[4]).await;
        let responses = server.ask(&connection, Version::HTTP_2, &calls, "message", &[GRPC]).await;
        assert_eq!(responses, served[0], "one port takes both");
    }
    json_is_for_pages_that_cors_names(&plain.url);
    clients_of_etcd_are_served(plain.channel.clone()).await;
}

/// All visitors on one connection, whose port serves programs so.
async fn visit(server: &AccessServer, connection: &PortConnection, calls: &[String], served: &[AccessOutcome]) {
    // Browsers speak HTTP/2 only over TLS.
    let version = if connection.shows.is_empty() { Version::HTTP_11 } else { Version::HTTP_2 };
    for (who, headers, is_served) in VISITORS {
        let responses = server.ask(connection, version, calls, "message", headers).await;
        for ((call, found), served) in calls.iter().zip(responses).zip(served) {
            let expect = if is_served { *served } else { AccessOutcome::Refused };
            assert_eq!(found, expect, "{who} asks for {call} at {}", connection.url);
        }
    }
    if let Some(authority) = connection.shows.get(..2) {
        let stranger = PortConnection {
            url: connection.url.clone(),
            shows: authority.to_vec(),
            channel: connection.channel.clone(),
        };
        assert_eq!(stranger.curl(&calls[..1], &server.files.path("message"), &[GRPC]), [AccessOutcome::Refused]);
    }
}

fn json_is_for_pages_that_cors_names(url: &str) {
    for (header, expect) in [
        ("Accept: */*", "200"),
        ("Origin: http://friend.example", "200"),
        ("Sec-Fetch-Site: same-origin", "200"),
        ("Sec-Fetch-Site: cross-site", "403"),
        ("Origin: http://evil.example", "403"),
    ] {
        for path in ["v3", "v3beta"] {
            let mut curl = Command::new("curl");
            curl.args(["--silent", "--output", "/dev/null", "--write-out", "%{http_code}", "--header", header]);
            curl.args(["--data", r#"{"key":"YQ=="}"#, &format!("{url}/{path}/kv/put")]);
            assert_eq!(String::from_utf8_lossy(&output(&mut curl, b"").stdout), expect, "{header} at /{path}/");
        }
    }
}

/// Messages that are compressed, and headers as long as tokens and what tracing adds can be.
async fn clients_of_etcd_are_served(channel: Channel) {
    let mut kv = KvClient::new(channel).send_compressed(CompressionEncoding::Gzip);
    let value = "v".repeat(100_000);
    let put = PutRequest { key: "a".into(), value: value.clone().into(), ..Default::default() };
    kv.put(put).await.expect("a compressed request is served");
    let mut get = tonic::Request::new(RangeRequest { key: "a".into(), ..Default::default() });
    get.metadata_mut().insert("baggage", "b".repeat(200_000).parse().expect("plain text"));
    let got = kv.range(get).await.expect("long headers are taken").into_inner();
    assert_eq!(got.kvs[0].value, value);
}
