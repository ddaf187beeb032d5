//! The last hour, asked for as the console does: exact through failures, and cut to the caller's rights.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::api::etcdctl::Etcdctl;
use crate::api::gateway::GatewayClient;
use crate::harness::{TestCluster, http_get, wait_for};

/// The answer, or the HTTP status of a failure.
fn post(client: &GatewayClient, path: &str, headers: &str, body: &Value) -> Result<Value, String> {
    let (status, text) = client.ask(&format!("POST {path}"), headers, &body.to_string(), None);
    if status == "200" { Ok(serde_json::from_str(&text).expect("it is JSON")) } else { Err(status) }
}

/// Asks about the whole hour.
pub fn ask(client: &GatewayClient, method: &str, headers: &str) -> Result<Value, String> {
    post(client, &format!("/console/api/{method}"), headers, &json!({"period": {"seconds": 3600}}))
}

/// One call, which counts whether it succeeds or not.
fn put(client: &GatewayClient, key: &str, headers: &str) {
    _ = post(client, "/v3/kv/put", headers, &json!({"key": STANDARD.encode(key)}));
}

/// Waits until the hour has that many puts, and returns the answer's coverage.
fn await_puts(client: &GatewayClient, puts: u64) -> Value {
    wait_for(&format!("{puts} puts in the last hour"), || {
        let calls = ask(client, "Calls", "").ok()?;
        let total = &calls["series"].as_array()?.iter().find(|series| series["kind"] == "put")?["total"];
        let counted: u64 = total["requests"].as_str()?.parse().ok()?;
        assert!(counted <= puts && total["p99_micros"].as_u64() > Some(0), "{total}");
        (counted == puts).then(|| calls["coverage"].clone())
    })
}

#[test]
fn every_call_counts_once_although_placements_leader_and_a_proxy_are_killed() {
    let mut cluster = TestCluster::split(3, 1, 2, &["--replicas", "1"], &[]);
    let [first, second] = [0, 1].map(|at| GatewayClient::new(&cluster.endpoints[at]));
    (0..7).for_each(|_| put(&first, "a", ""));
    (0..5).for_each(|_| put(&second, "b", ""));
    await_puts(&first, 12);

    let leader = cluster.placement_leader();
    cluster.process(&leader).kill().expect("it is killed");
    await_puts(&second, 12);

    cluster.process("proxy-2").kill().expect("it is killed");
    cluster.process("proxy-2").restart().expect("it starts");
    wait_for("the proxy", || http_get(&cluster.endpoints[1], "/health").ok().filter(|(status, _)| *status == 200));
    put(&second, "b", "");
    wait_for("all to report", || (await_puts(&first, 13)["reporting"] == 3).then_some(()));
    wait_for("the store's vitals", || ask(&first, "Vitals", "").ok()?["stores"].get(0).cloned());
    wait_for("the vitals of both proxies and of the members that are left", || {
        let vitals = cluster.admin(&["vitals"]);
        let running = vitals["processes"].as_array()?.iter().filter(|process| process["name"] != leader.as_str());
        let measured = running.filter(|process| process["memory_bytes"].as_u64() > Some(0));
        let roles: Vec<&str> = measured.filter_map(|process| process["role"].as_str()).collect();
        (roles == ["placement", "placement", "proxy", "proxy"]).then_some(())
    });
}

#[test]
fn an_administrator_sees_only_readable_keys_and_no_other_users() {
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4", "--slow-request-threshold", "1us"]);
    let (etcdctl, client) = (Etcdctl::of(&cluster), GatewayClient::new(&cluster.endpoints[0]));
    for command in [
        "user add root:pass",
        "user add ann:pass",
        "user add bob:pass",
        "user grant-role root root",
        "role add braid-admin",
        "role grant-permission braid-admin read open/ --prefix",
        "user grant-role ann braid-admin",
        "auth enable",
    ] {
        etcdctl.lines(&command.split(' ').collect::<Vec<_>>());
    }
    let [root, ann, bob] = ["root", "ann", "bob"].map(|name| {
        let login = json!({"name": name, "password": "pass"});
        let response = wait_for("a token", || post(&client, "/v3/auth/authenticate", "", &login).ok());
        format!("Authorization: {}\r\n", response["token"].as_str().expect("a token"))
    });
    for method in ["Calls", "SlowRequests", "Load", "Events", "Vitals"] {
        assert_eq!(ask(&client, method, &bob), Err("403".to_owned()));
        assert!(ask(&client, method, "").is_err());
    }
    // Six bytes, so that all keys with this prefix begin alike in base64.
    let (open, secret) = (STANDARD.encode("open/a"), STANDARD.encode("secret"));
    for (method, user) in [("Load", STANDARD.encode("root")), ("SlowRequests", "root".to_owned())] {
        let seen = wait_for("both keys", || {
            ["open/a", "secret/a"].into_iter().for_each(|key| put(&client, key, &root));
            put(&client, "secret/a", &bob);
            let all = ask(&client, method, &root).ok()?.to_string();
            let seen = ask(&client, method, &ann).ok()?.to_string();
            (all.contains(&secret) && all.contains(&user) && seen.contains(&open)).then_some(seen)
        });
        assert!(!seen.contains(&secret) && !seen.contains(&user) && seen.contains(r#""redacted":true"#), "{seen}");
    }

    // Calls that are rejected come first, with their client and prefix, and leave the cluster healthy.
    let health = |headers: &str| post(&client, "/console/api/Health", headers, &json!({})).ok();
    let text = wait_for("the refusals", || {
        (0..10).for_each(|_| put(&client, "secret/a", &bob));
        let output = cluster.admin_output(&["--user", "root:pass", "health"]);
        let text = String::from_utf8(output.stdout).expect("text");
        (output.status.success() && text.contains("rejected") && health(&ann)?["failure"].is_object()).then_some(text)
    });
    let named = [" % of ", "PermissionDenied", "client: bob at 127.", r#"prefix: "secret/""#];
    assert!(named.iter().all(|part| text.lines().next().is_some_and(|first| first.contains(part))), "{text}");
    for seen in [health(&ann), ask(&client, "Calls", &ann).ok()] {
        let seen = seen.expect("an answer").to_string();
        assert!(seen.contains("PermissionDenied") && !seen.contains(&secret) && !seen.contains("bob"), "{seen}");
    }
}
