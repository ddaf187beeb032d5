//! A request limit slows one user and nobody else, and each quota's requests are counted exactly.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use braid_loadtest::client::range;
use braid_proto::error::TOO_MANY_REQUESTS;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{AuthenticateRequest, PutRequest, RequestOp, TxnRequest, request_op};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::{command, says};
use crate::harness::clients::RunningProgram;
use crate::harness::{TestCluster, http_get, stop, wait_for};

const ROOT: &str = "--user=root:secret";
const ANN: &str = "--user=ann:secret";
const BOB: &str = "--user=bob:secret";

/// A logged-in user on a connection of its own.
#[derive(Clone)]
struct Login {
    kv: KvClient<Channel>,
    token: String,
}

impl Login {
    /// With a `window` of 0, it reads no response.
    async fn new(url: &str, name: &str, window: Option<u32>) -> Self {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("a URL");
        let login = AuthenticateRequest { name: name.to_owned(), password: "secret".to_owned() };
        let response = AuthClient::new(endpoint.connect().await.expect("it listens")).authenticate(login).await;
        let channel = endpoint.initial_stream_window_size(window).connect().await.expect("it listens");
        Self { kv: KvClient::new(channel), token: response.expect("a login").into_inner().token }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", self.token.parse().expect("a token"));
        request
    }

    async fn list(mut self) -> usize {
        let request = self.request(range("/ann/", "/ann0"));
        self.kv.range(request).await.expect("served").into_inner().kvs.len()
    }

    /// Writes 5,000 small keys.
    async fn fill(mut self) {
        for batch in 0..50 {
            let put = |number| PutRequest { key: format!("/ann/{batch}-{number}").into(), ..PutRequest::default() };
            let success =
                (0..100).map(|number| RequestOp { request: Some(request_op::Request::RequestPut(put(number))) });
            let request = self.request(TxnRequest { success: success.collect(), ..TxnRequest::default() });
            self.kv.txn(request).await.expect("acknowledged");
        }
    }
}

/// Each of ann and bob may use only the prefix with its name.
fn enable_users(etcdctl: &Etcdctl) {
    etcdctl.lines(&["user", "add", "root:secret"]);
    etcdctl.lines(&["user", "grant-role", "root", "root"]);
    for name in ["ann", "bob"] {
        etcdctl.lines(&["user", "add", &format!("{name}:secret")]);
        etcdctl.lines(&["role", "add", name]);
        etcdctl.lines(&["role", "grant-permission", name, "readwrite", &format!("/{name}/"), "--prefix"]);
        etcdctl.lines(&["user", "grant-role", name, name]);
    }
    etcdctl.lines(&["auth", "enable"]);
}

/// Whether a request with a short deadline is rejected for its user's limit.
fn is_rejected(etcdctl: &Etcdctl, args: &[&str]) -> bool {
    let output = etcdctl.output(&[args, &["--command-timeout=1s"]].concat(), b"");
    String::from_utf8_lossy(&output.stderr).contains(TOO_MANY_REQUESTS.message)
}

#[test]
fn a_limited_user_has_only_its_own_lists_wait_behind_its_lists() {
    let (cluster, runtime) = (TestCluster::dev(&["--bcrypt-cost=4"]), Runtime::new().expect("a runtime"));
    let (etcdctl, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    enable_users(&etcdctl);
    let login = |window| runtime.block_on(Login::new(url, "ann", window));
    runtime.block_on(login(None).fill());
    let lease = etcdctl.json(&[ANN, "lease", "grant", "600"])["ID"].as_i64().expect("an id");
    cluster.admin(&[ROOT, "limit", "set", "ann", "--requests", "1"]);
    let ann_lists = [ANN, "get", "/ann/0-1", "--prefix"];
    wait_for("the limit to reach the proxy", || {
        let unread = runtime.spawn(login(Some(0)).list());
        let is_limited = is_rejected(&etcdctl, &ann_lists);
        unread.abort();
        is_limited.then_some(())
    });

    let ann = login(None);
    let lists = runtime.block_on(futures::future::join_all((0..24).map(|_| ann.clone().list())));
    assert_eq!(lists, [5_000; 24], "requests with enough time only wait");

    // Each unread list keeps the slot for a moment, so together they outlast the test.
    let frozen = login(Some(0));
    let unread: Vec<_> = (0..100).map(|_| runtime.spawn(frozen.clone().list())).collect();
    wait_for("the unread lists to hold the slot", || is_rejected(&etcdctl, &ann_lists).then_some(()));
    for _ in 0..3 {
        assert!(!is_rejected(&etcdctl, &[ANN, "get", "/ann/health"]));
        assert!(!is_rejected(&etcdctl, &[ANN, "put", "/ann/0-0", "v"]));
        assert!(!is_rejected(&etcdctl, &[BOB, "get", "/bob/", "--prefix"]));
    }
    etcdctl.lines(&[ANN, "lease", "keep-alive", "--once", &format!("{lease:x}")]);
    RunningProgram::start(etcdctl.command().args([ANN, "watch", "/ann/0-0", "--rev=1"])).says("PUT");
    assert_eq!(runtime.block_on(ann.list()), 5_000, "another connection gets its turn");
    wait_for("the slot to be held still", || is_rejected(&etcdctl, &ann_lists).then_some(()));
    assert!(unread.iter().all(|list| !list.is_finished()));
    let calls = || cluster.admin(&[ROOT, "calls"])["kinds"][0]["failures"].as_array().cloned().unwrap_or_default();
    let failure = wait_for("the rejections", || calls().into_iter().find(|one| one["reason"] == "too many requests"));
    assert_eq!([&failure["user"], &failure["is_mistake"]], [&json!("ann"), &json!(true)]);
}

#[test]
fn the_response_of_the_gateway_counts_for_a_certificate_user() {
    let cluster = TestCluster::secure().with_servers(1, &[]).with_users();
    let (url, credentials) = (cluster.endpoints[0].as_str(), cluster.security.app());
    let app = Etcdctl::with(url, &credentials);
    // More than the sockets hold.
    (0..24).for_each(|number| _ = app.lines_with(&["put", &format!("k{number}")], &"v".repeat(1 << 20)));
    cluster.admin(&["limit", "set", "app", "--requests", "1"]);
    wait_for("an unread response to hold the slot", || {
        let mut curl = Command::new("curl");
        curl.args(credentials.tls_flags("").iter().flat_map(|flag| flag.splitn(2, '=')));
        curl.args(["--silent", "--noproxy", "*", "--data", r#"{"key":"aw==","range_end":"bA=="}"#]);
        let mut curl = curl.arg(format!("{url}/v3/kv/range")).stdout(Stdio::piped()).spawn().expect("curl");
        let mut stdout = curl.stdout.take().expect("a pipe");
        stdout.read_exact(&mut [0]).expect("the response begins");
        let is_held = is_rejected(&app, &["get", "other", "--prefix"]);
        curl.kill().and_then(|()| curl.wait()).expect("curl ends");
        is_held.then_some(())
    });
    app.lines(&["get", "other", "--prefix"]);
}

#[test]
fn health_names_a_user_only_once_it_slows_another() {
    let cluster = TestCluster::dev(&["--bcrypt-cost=4", "--slow-request-threshold=1ms"]);
    let (runtime, etcdctl) = (Runtime::new().expect("a runtime"), Etcdctl::of(&cluster));
    enable_users(&etcdctl);
    let ann = runtime.block_on(Login::new(&cluster.endpoints[0], "ann", None));
    runtime.block_on(ann.clone().fill());
    for ann in vec![ann; 4] {
        runtime.spawn(async move { while ann.clone().list().await > 0 {} });
    }
    let health = |user| String::from_utf8_lossy(&cluster.admin_output(&[user, "health"]).stdout).into_owned();
    let is_suspect = || cluster.admin(&[ROOT, "calls"])["suspects"].to_string().contains(r#""user":"ann""#);
    wait_for("the lists to be reported", || is_suspect().then_some(()));
    assert!(!health(ROOT).contains("slows the others"));

    let said = wait_for("health to name the user", || {
        etcdctl.lines(&[BOB, "put", "/bob/k", "v"]);
        Some(health(ROOT)).filter(|said| said.contains("slows the others"))
    });
    assert!(said.contains("`braid admin limit set ann --requests 1`"), "{said}");
    etcdctl.lines(&[ROOT, "role", "add", "braid-admin"]);
    etcdctl.lines(&[ROOT, "user", "add", "ops:secret"]);
    etcdctl.lines(&[ROOT, "user", "grant-role", "ops", "braid-admin"]);
    let said = health("--user=ops:secret");
    assert!(said.contains("one user slows the others") && !said.contains("set ann"), "{said}");
    runtime.shutdown_timeout(Duration::ZERO);
}

/// The series of the quota with this label, without their common prefix.
fn series(url: &str, label: &str) -> Vec<String> {
    let (page, label) = (http_get(url, "/metrics").expect("metrics").1, format!("{{quota=\"{label}\"}}"));
    let lines = page.lines().filter_map(|line| line.strip_prefix("braid_quota_")).filter(|line| line.contains(&label));
    lines.map(|line| line.replace(&label, "")).collect()
}

#[test]
fn a_quota_has_exact_counters_under_its_name_until_it_is_removed() {
    let cluster = TestCluster::dev(&["--bcrypt-cost=4"]);
    let (etcdctl, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    enable_users(&etcdctl);
    let set = |args: &[&str]| cluster.admin(&[&[ROOT, "quota", "set"], args].concat())["quotas"].clone();
    let id = set(&["/bob/", "--bytes=1GiB"])[0]["id"].as_str().expect("an id").to_owned();
    let named = set(&["/ann/", "--bytes=1GiB", "--name=shop"]);
    assert_eq!([&named[0]["id"], &named[0]["name"], &named[1]], [&json!("shop"), &json!("shop"), &Value::Null]);
    wait_for("the series of the proxy and of placement", || (series(url, "shop").len() == 7).then_some(()));

    (0..3).for_each(|_| _ = etcdctl.lines(&[ANN, "put", "/ann/k", "value"]));
    etcdctl.lines(&[ANN, "get", "/ann/", "--prefix"]);
    etcdctl.error(&[ANN, "get", "/ann/k", "--rev=1000000"], b"");
    etcdctl.error(&[BOB, "get", "/ann/k"], b"");
    etcdctl.error(&["get", "/ann/k"], b"");
    // This is rejected as too large before the permission is checked.
    etcdctl.error(&[BOB, "put", "/ann/k"], &vec![b'v'; 1_700_000]);
    let counters = |label| Vec::from_iter(series(url, label).into_iter().filter(|line| line.contains("_total")));
    let put_bytes = 2 + "/ann/k".len() + 2 + "value".len();
    let received = format!("received_bytes_total {}", 3 * put_bytes);
    assert_eq!(counters("shop"), ["failures_total 1", &received, "requests_total 5", "sent_bytes_total 11"]);
    assert!(counters(&id).len() == 4 && counters(&id).iter().all(|line| line.ends_with(" 0")));
    assert!(!http_get(url, "/metrics").expect("metrics").1.contains("bob"));

    assert_eq!(set(&["/ann/", "--bytes=2GiB"])[0]["name"], "shop", "a new size keeps the name");
    assert_eq!(set(&["/bob/", "--name=mail"])[0]["limit_bytes"], 1 << 30, "a new name keeps the size");
    assert_eq!(cluster.admin(&[ROOT, "quota", "remove", "/ann/"])["quotas"], json!([]));
    let counts = || ["shop", &id, "mail"].map(|label| series(url, label).len());
    wait_for("the old series to end", || (counts() == [0, 0, 7]).then_some(()));
}

#[test]
fn limits_and_names_are_checked_and_survive_a_restart_and_a_restore() {
    let dest = tempfile::tempdir().expect("a temporary directory");
    let dest = dest.path().display().to_string();
    let stored = |cluster: &TestCluster| {
        [
            cluster.admin(&["limit", "list"])["limits"].clone(),
            cluster.admin(&["quota", "list"])["quotas"][0]["id"].clone(),
        ]
    };
    let expected = [json!([{"user": "ann", "requests": 4, "state": "authentication is off"}]), json!("shop")];
    {
        let mut cluster = TestCluster::dev(&[]);
        Etcdctl::of(&cluster).put("/shop/k", "v");
        cluster.admin(&["quota", "set", "/shop/", "--bytes=8GiB", "--name=shop"]);
        let output = cluster.admin_output(&["limit", "set", "ann", "--requests=4"]);
        assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("has no effect"));
        for (args, why) in [
            (&["limit", "set", "root", "--requests=1"][..], "root cannot be limited"),
            (&["limit", "set", "ann", "--requests=0"], "specify 1 to"),
            (&["limit", "remove", "bob"], "there is none"),
            (&["quota", "set", "/mail/", "--name=mail"], "there is none"),
            (&["quota", "set", "/mail/", "--bytes=8GiB", "--name=shop"], "two quotas"),
        ] {
            let said = cluster.admin_rejects(args);
            assert!(said.contains(why), "{args:?}: {said}");
        }
        assert!(stop(cluster.process("dev")).success());
        cluster.process("dev").restart().expect("it starts again");
        cluster.wait_healthy();
        assert_eq!(stored(&cluster), expected);
        says(&mut command(&["backup", "create", "--no-hash", &dest, "--endpoints", &cluster.endpoints[0]]));
    }
    let cluster = TestCluster::dev(&["--bcrypt-cost=4"]);
    says(&mut command(&["restore", &dest, "--endpoints", &cluster.endpoints[0]]));
    assert_eq!(stored(&cluster), expected);
    assert!(!cluster.admin(&["scheduler", "settings"]).to_string().contains(r#"\"ann\""#));

    enable_users(&Etcdctl::of(&cluster));
    let state = || cluster.admin(&[ROOT, "limit", "list"])["limits"][0]["state"].clone();
    assert_eq!(state(), "active");
    Etcdctl::of(&cluster).lines(&[ROOT, "user", "delete", "ann"]);
    assert_eq!(state(), "no such user");
    assert_eq!(cluster.admin(&[ROOT, "limit", "remove", "ann"])["limits"], json!([]));
}
