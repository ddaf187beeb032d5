//! `braid admin bundle`: what the file has, and what it must not have.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::harness::clients::output;
use crate::harness::{NO_FAILOVER, TestCluster, free_url, run, texts, wait_for};

const KEY: &str = "/plantedkey/a";
const BOUND: &str = "plantedbound";
const ROOT: &str = "--user=root:plantedpassword";

/// The summary of a new bundle through `endpoint`, and the text of all its files.
fn bundle(cluster: &TestCluster, endpoint: &str, flags: &[&str]) -> (Value, String) {
    let file = cluster.path("bundle.tar.gz");
    let made = run(&[&["admin", "--endpoints", endpoint, "--output", "json", "bundle", &file], flags].concat());
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let unpacked = output(Command::new("tar").args(["-xzOf", &file]), b"");
    assert!(unpacked.status.success(), "{}", String::from_utf8_lossy(&unpacked.stderr));
    std::fs::remove_file(file).unwrap();
    (serde_json::from_slice(&made.stdout).unwrap(), String::from_utf8(unpacked.stdout).unwrap())
}

fn names(summary: &Value) -> Vec<&str> {
    summary["processes"].as_array().unwrap().iter().map(|process| process["name"].as_str().unwrap()).collect()
}

/// Looks for `secret` as text, in hexadecimal, and as lists of bytes.
fn must_lack(text: &str, secret: &str) {
    let [decimal, hex] = [format!("{:?}", secret.as_bytes()), format!("{:02x?}", secret.as_bytes())];
    for form in [secret, &decimal, &hex, &hex.replace(", ", "")] {
        assert_eq!(text.lines().find(|line| line.contains(form.trim_matches(['[', ']']))), None);
    }
}

#[test]
fn a_bundle_needs_root_but_no_majority_and_has_no_secrets() {
    let mut cluster = TestCluster::servers(&[
        "--bcrypt-cost=4",
        "--initial-cluster-token=plantedtoken",
        &format!("--initial-split-keys={BOUND}"),
        "--slow-request-threshold=1us",
        "--warning-unary-request-duration=1us",
    ]);
    let (etcdctl, first) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
    wait_for("a slow request with the key", || {
        etcdctl.put(KEY, "plantedvalue");
        cluster.admin(&["slow", "--method", "Put"]).to_string().contains(KEY).then_some(())
    });
    for command in [
        "user add root:plantedpassword",
        "user grant-role root root",
        "user add ann:ann",
        "role add braid-admin",
        "user grant-role ann braid-admin",
        "auth enable",
    ] {
        etcdctl.lines(&command.split(' ').collect::<Vec<_>>());
    }
    let must_refuse = |cluster: &TestCluster| {
        let file = cluster.path("refused");
        assert!(cluster.admin_rejects(&["bundle", &file]).contains("requires the role root"));
        assert!(cluster.admin_rejects(&["bundle", &file, "--user=ann:ann"]).contains("requires the role root"));
        assert!(cluster.admin_rejects(&["bundle", &file, "--user=root:plantedguess"]).contains("wrong name or"));
        assert!(!std::fs::exists(file).unwrap());
    };
    must_refuse(&cluster);

    let (summary, text) = wait_for("a whole bundle", || {
        Some(bundle(&cluster, &first, &[ROOT])).filter(|(summary, _)| summary["missing"][0].is_null())
    });
    assert_eq!(names(&summary), ["n1", "n2", "n3"]);
    for part in ["braid is starting", "/console", "process_cpu_seconds_total", "\"bcrypt-cost\": \"4\"", "conf_ver"] {
        assert!(text.contains(part), "{part}");
    }
    must_lack(&text, "planted");
    let text = wait_for("a bundle with keys", || {
        Some(bundle(&cluster, &first, &[ROOT, "--with-keys"]).1)
            .filter(|text| text.contains(KEY) && text.contains(BOUND))
    });
    for secret in ["plantedvalue", "plantedpassword", "plantedguess", "plantedtoken", "$2a$"] {
        must_lack(&text, secret);
    }

    cluster.process("n2").kill().unwrap();
    cluster.process("n3").pause().unwrap();
    let (summary, text) = wait_for("a bundle without a leader", || {
        let made = bundle(&cluster, &first, &[ROOT]);
        (made.1.contains("no placement leader is reachable") && made.1.contains("\"healthy\": false")).then_some(made)
    });
    let missing = summary["missing"].to_string();
    assert!(names(&summary) == ["n1"] && missing.contains("n2 at") && missing.contains("n3 at"), "{summary}");
    must_lack(&text, "planted");
    cluster.process("n3").kill().unwrap();
    must_refuse(&cluster);
}

/// Passes connections at `listener` on to `target`. Returns what callers have sent so far.
fn overhear(listener: TcpListener, target: String) -> Arc<Mutex<Vec<u8>>> {
    let heard = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&heard);
    thread::spawn(move || {
        for mut caller in listener.incoming().flatten() {
            let Ok(mut callee) = TcpStream::connect(&target) else { continue };
            let (mut from, mut to) = (callee.try_clone().unwrap(), caller.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            let (noted, mut bytes) = (Arc::clone(&noted), [0; 4_096]);
            thread::spawn(move || {
                while let Ok(count @ 1..) = caller.read(&mut bytes) {
                    noted.lock().extend(&bytes[..count]);
                    _ = callee.write_all(&bytes[..count]);
                }
            });
        }
    });
    heard
}

#[test]
fn a_password_goes_only_to_the_given_endpoints() {
    let mut cluster = TestCluster::servers_of(1, &["--bcrypt-cost=4"]);
    let (server, proxy, peer) = (cluster.endpoints[0].clone(), free_url(), cluster.metrics_of("n1"));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertised = format!("http://{}", listener.local_addr().unwrap());
    let heard = overhear(listener, proxy.replace("http://", ""));
    let urls = ["--listen-client-urls", &proxy, "--advertise-client-urls", &advertised];
    cluster.spawn("x1", texts(&[&["proxy", "--name=x1", "--placement-endpoints", &peer], &urls[..]].concat()));
    wait_for("the proxy to report", || {
        Etcdctl::of(&cluster).lines(&["member", "list"]).concat().contains("x1").then_some(())
    });
    for command in ["user add root:plantedpassword", "user grant-role root root", "auth enable"] {
        Etcdctl::of(&cluster).lines(&command.split(' ').collect::<Vec<_>>());
    }
    let has_password = || String::from_utf8_lossy(&heard.lock()).contains("plantedpassword");

    wait_for("the proxy to be asked, and to want a password", || {
        let missing = bundle(&cluster, &server, &[ROOT]).0["missing"].to_string();
        assert!(!has_password());
        missing.contains("it requires the password, which is sent only to --endpoints").then_some(())
    });
    let both = format!("{server},{advertised}");
    wait_for("both processes", || (names(&bundle(&cluster, &both, &[ROOT]).0) == ["n1", "x1"]).then_some(()));
    assert!(has_password());
}

#[test]
fn a_bundle_has_processes_of_every_role() {
    let mut cluster = TestCluster::split(1, 1, 2, &["--replicas", "1", NO_FAILOVER], &[]);
    let all = ["placement-1", "proxy-1", "proxy-2", "store-1"];
    wait_for("all processes", || (names(&bundle(&cluster, &cluster.endpoints[0], &[]).0) == all).then_some(()));
    let cluster_port = cluster.metrics_of("placement-1");
    assert!(names(&bundle(&cluster, &cluster_port, &[]).0).contains(&"placement-1"));
}
