//! A full store says so, and takes puts again once there is space. Where others have room, they lead its regions.

use std::time::{Duration, Instant};

use braid_loadtest::process::{ChildProcess, ProcessSpec};
use braid_scripts::rng::TestRng;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::{prefixes, wait_fully_replicated};
use crate::harness::{
    TestCluster, WAIT_TIMEOUT, acquire_permit, free_url, http_get, must_run, spec, stop, texts, wait_for,
};

mod mixed_disk_sizes;

/// Less than the memtables of a store may take, and yet an empty store is not full.
const QUOTA: &str = "16000000";
/// Bytes of a value.
const VALUE: usize = 400_000;
/// Schedulers look once a second: what they would undo is undone within this.
const LASTS: Duration = Duration::from_secs(10);

/// Text that no compressor makes much smaller.
fn noise() -> String {
    TestRng::new(1).text(VALUE)
}

#[test]
fn a_quota_is_filled_emptied_and_filled_again() {
    let _turn = acquire_permit();
    let dir = tempfile::tempdir().expect("a temporary folder");
    let url = free_url();
    let mut args = texts(&["dev", "--listen-client-urls", &url, "--quota-backend-bytes", QUOTA, "--data-dir"]);
    args.push(dir.path().join("data").display().to_string());
    let mut server = ChildProcess::start(spec(dir.path(), "dev", args)).expect("the program starts");
    let mut healthy = || {
        must_run(&mut server);
        http_get(&url, "/health").is_ok_and(|(status, _)| status == 200).then_some(())
    };
    wait_for("the server to be healthy", &mut healthy);
    let etcdctl = Etcdctl::at(&url);
    let status = || etcdctl.json(&["endpoint", "status"])[0]["Status"].clone();
    let alarm = format!("memberID:{} alarm:NOSPACE", status()["header"]["member_id"]);
    let value = noise();
    for round in 0..2 {
        let mut puts = 0;
        let refusal = wait_for("the quota to be used up", || {
            let output = etcdctl.output(&["put", &format!("q/{puts}")], value.as_bytes());
            puts += 1;
            (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
        });
        assert!(refusal.contains("etcdserver: mvcc: database space exceeded"), "{refusal}");
        assert!(puts > 20, "round {round}: full after {puts} puts");

        wait_for("the alarm", || etcdctl.lines(&["alarm", "list"]).first().map(|line| assert_eq!(line.trim(), alarm)));
        assert_eq!(status()["errors"][0], alarm);
        let (code, health) = http_get(&url, "/health").expect("served");
        assert!(code == 503 && health.contains("ALARM NOSPACE"), "{code} {health}");
        assert_eq!(http_get(&url, "/health?exclude=NOSPACE").expect("served").0, 200);
        assert_eq!(etcdctl.lines(&["alarm", "disarm"]).len(), 1);
        assert!(etcdctl.get("q/0").len() == 2, "reads go on");
        if round == 0 {
            // On a busy machine, etcdctl's own timeout may come first.
            wait_for("defrag to say that it has given up", || {
                etcdctl
                    .error(&["--command-timeout=2s", "defrag"], b"")
                    .contains("stores are still full (s")
                    .then_some(())
            });
        }

        let deleted = etcdctl.json(&["del", "q/", "--prefix"]);
        let revision = deleted["header"]["revision"].to_string();
        etcdctl.lines(&["compaction", &revision]);
        // Scripts for etcd write right after this.
        etcdctl.lines(&[&format!("--command-timeout={WAIT_TIMEOUT:?}"), "defrag"]);
        etcdctl.put("a", "1");
        wait_for("the space to come back", || {
            (status()["dbSize"].as_u64()? < QUOTA.parse::<u64>().ok()? / 2).then_some(())
        });
        wait_for("the alarm to end", &mut healthy);
        assert_eq!(etcdctl.lines(&["alarm", "list"]), [""; 0]);
    }
}

#[test]
fn one_full_store_of_three_costs_nobody_a_put() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "8"]);
    wait_fully_replicated(&cluster, 8);
    let small = cluster.process("n3");
    stop(small);
    let args = [&small.spec().args[..], &texts(&["--quota-backend-bytes", QUOTA])].concat();
    *small = ChildProcess::start(ProcessSpec { args, ..small.spec().clone() }).expect("it starts again");
    cluster.wait_healthy();

    let (etcdctl, value) = (Etcdctl::of(&cluster), noise());
    let is_full = || etcdctl.lines(&["alarm", "list"]).iter().any(|line| line.contains("NOSPACE"));
    let mut puts = 0;
    wait_for("one store to be full", || {
        // Some may be rejected until others lead its regions.
        etcdctl.output(&["put", &format!("fill/{puts}")], value.as_bytes());
        puts += 1;
        is_full().then_some(())
    });
    let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
    let full = stores.iter().find(|store| store["name"] == "n3").expect("it is listed")["id"].clone();
    let leads = || {
        let regions = cluster.admin(&["region", "list"])["regions"].as_array().expect("a list").clone();
        regions.iter().filter(|region| region["leader_store"] == full).count()
    };
    wait_for("others to lead its regions", || (leads() == 0).then_some(()));

    let begun = Instant::now();
    while begun.elapsed() < LASTS {
        for endpoint in &cluster.endpoints {
            let server = Etcdctl::at(endpoint);
            prefixes().iter().for_each(|prefix| _ = server.lines(&["put", &format!("{prefix}k"), "v"]));
            server.lines(&["lease", "grant", "600"]);
        }
    }
    assert!(is_full() && leads() == 0);
}
