//! A cluster on small disks of three sizes fills up, gets a larger store, loses half of its keys, and gives up its smallest store.
//!
//! Each process has a tmpfs in a mount namespace of its own, which ends with it. That needs user namespaces, but not root.

use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use braid_loadtest::process::{ChildProcess, ProcessSpec};
use serde_json::Value;

use super::{VALUE, noise};
use crate::api::etcdctl::{Etcdctl, is_late};
use crate::harness::{TestCluster, free_url, must_run, spec, texts, wait_for};

const MIB: u64 = 1 << 20;
/// The servers, and their disks in MiB. A store keeps about 300 MiB of a disk free. Once it was full, it takes replicas again only with
/// 128 MiB more, and the drain needs n2 to be well above that after the delete. `full_disk` has the drain that must wait.
const SERVERS: [(&str, u64); 3] = [("n1", 680), ("n2", 740), ("n3", 820)];
/// Each is the beginning of a region.
const PREFIXES: [&str; 8] = ["new/0", "new/1", "new/2", "new/3", "old/0", "old/1", "old/2", "old/3"];
/// By how much a store's last report may differ from its disk.
const DRIFT: u64 = 4 * MIB;
const LOAD_PAUSE: Duration = Duration::from_millis(200);

#[test]
fn a_cluster_that_fills_up_always_has_a_way_out() {
    let (mut cluster, peers) = start();
    let (etcdctl, client, value) = (Etcdctl::of(&cluster), Etcdctl::of(&cluster), noise());
    let (stop, stopped) = mpsc::channel();
    let load = std::thread::spawn(move || load(&client, &stopped));
    wait_agreed(&mut cluster, "all stores to have room", |full| full == 0);

    // A refusal does not last while the stores can still drop raft log or rewrite files.
    let mut keys = Vec::new();
    while !health(&cluster).contains("lack a majority of replicas with space") {
        wait_for("a put to succeed, or health to say why not", || {
            let round = PREFIXES.map(|prefix| format!("{prefix}/{}", keys.len()));
            let before = keys.len();
            keys.extend(round.into_iter().filter(|key| put(&etcdctl, key, &value) == Put::Done));
            (keys.len() > before || health(&cluster).contains("lack a majority")).then_some(())
        });
    }
    wait_for("a put to be refused", || (put(&etcdctl, "old/last", &value) == Put::Refused).then_some(()));
    wait_agreed(&mut cluster, "the full stores to be named", |full| {
        let first = put(&etcdctl, "old/last", &value);
        // The stores may have regained tens of MiB since the refusal, which one put for each poll would take minutes to fill.
        while first == Put::Done && put(&etcdctl, "old/last", &value) == Put::Done {}
        first == Put::Refused && full >= 2
    });

    start_on_disk(
        &mut cluster,
        "store",
        ("large", 2_000),
        &["--placement-endpoints", &peers, "--listen-peer-urls", &free_url()],
    );
    wait_puts(&etcdctl);
    wait_agreed(&mut cluster, "the new store to relieve the others", |full| full == 0);

    let deleted = wait_for("the delete", || {
        let output = etcdctl.output(&["del", "old/", "--prefix", "-w", "json", "--command-timeout=30s"], b"");
        serde_json::from_slice::<Value>(&output.stdout).ok()
    });
    etcdctl.lines(&["compaction", &deleted["header"]["revision"].to_string()]);
    keys.retain(|key| key.starts_with("new/"));
    let three_copies = (3 * keys.len() * VALUE) as u64;
    wait_for("the space of the deleted keys to come back", || {
        let used: u64 = stores(&cluster).iter().map(|store| number(store, "used_bytes")).sum();
        (used < three_copies * 4 / 3).then_some(())
    });
    wait_agreed(&mut cluster, "all stores to have room after the delete", |full| full == 0);

    cluster.admin(&["store", "drain", "n1"]);
    wait_for("the smallest store to be empty", || {
        let store = &cluster.admin(&["store", "show", "n1"])["store"];
        (store["drain"]["replicas_left"] == 0 && number(store, "used_bytes") < DRIFT).then_some(())
    });
    wait_agreed(&mut cluster, "all stores to have room after the drain", |full| full == 0);
    wait_puts(&etcdctl);

    drop(stop);
    assert!(load.join().expect("no put has failed for another reason") > 0);
    let left = etcdctl.lines(&["get", "", "--prefix", "--keys-only"]);
    assert_eq!(keys.iter().find(|key| !left.contains(key)), None, "it is lost");
    assert_eq!(left.iter().find(|key| key.starts_with("old/0/")), None, "it was deleted");
}

#[derive(PartialEq)]
enum Put {
    Done,
    Refused,
    Late,
}

fn put(etcdctl: &Etcdctl, key: &str, value: &str) -> Put {
    let output = etcdctl.output(&["put", key], value.as_bytes());
    match String::from_utf8_lossy(&output.stderr) {
        _ if output.status.success() => Put::Done,
        error if error.contains("mvcc: database space exceeded") => Put::Refused,
        error if is_late(&error) => Put::Late,
        error => panic!("put {key}: {error}"),
    }
}

/// Puts small values into all regions until it is stopped. Returns how many were accepted.
fn load(etcdctl: &Etcdctl, stopped: &Receiver<()>) -> usize {
    let keys =
        PREFIXES.iter().cycle().take_while(|_| stopped.recv_timeout(LOAD_PAUSE) == Err(RecvTimeoutError::Timeout));
    keys.filter(|key| put(etcdctl, key, "v") == Put::Done).count()
}

fn wait_puts(etcdctl: &Etcdctl) {
    wait_for("every region to take puts", || {
        PREFIXES.iter().all(|key| put(etcdctl, key, "v") == Put::Done).then_some(())
    });
}

/// Waits until `health`, `store list` and the disks agree, and the number of full stores `is_expected`.
fn wait_agreed(cluster: &mut TestCluster, what: &str, is_expected: impl Fn(usize) -> bool) {
    let mut shown = String::new();
    wait_for(what, || {
        cluster.processes.iter_mut().for_each(must_run);
        let (stores, health) = (stores(cluster), health(cluster));
        if health != shown {
            eprintln!("waiting for {what}: {health}");
            shown.clone_from(&health);
        }
        let (mut agree, mut full) = (stores.len() == cluster.processes.len(), 0);
        for store in &stores {
            let name = store["name"].as_str()?;
            let pid = cluster.process(name).pid();
            let disk = rustix::fs::statvfs(format!("/proc/{pid}/root{}", cluster.path(name))).expect("its disk");
            let (size, free) = (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize);
            let is_full = health.contains(&format!("{name} (s{}) rejects puts", store["id"]));
            agree &= number(store, "capacity_bytes") == size
                && number(store, "disk_free_bytes").abs_diff(free) <= DRIFT
                && is_full == (number(store, "available_bytes") == 0);
            full += usize::from(is_full);
        }
        (is_expected(full) && agree).then_some(())
    });
}

fn health(cluster: &TestCluster) -> String {
    String::from_utf8_lossy(&cluster.admin_output(&["health"]).stdout).into_owned()
}

fn stores(cluster: &TestCluster) -> Vec<Value> {
    cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone()
}

fn number(store: &Value, field: &str) -> u64 {
    store[field].as_u64().expect("a number")
}

/// The three servers, and their cluster ports.
fn start() -> (TestCluster, String) {
    let mut cluster = TestCluster::empty();
    let peers = SERVERS.map(|_| free_url());
    let members: Vec<String> = SERVERS.iter().zip(&peers).map(|((name, _), peer)| format!("{name}={peer}")).collect();
    let (members, borders) = (members.join(","), PREFIXES[1..].join(","));
    for (server, peer) in SERVERS.into_iter().zip(&peers) {
        let client = free_url();
        let flags: [[&str; 4]; 3] = [
            ["--initial-cluster", &members, "--initial-split-keys", &borders],
            ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer],
            ["--listen-client-urls", &client, "--advertise-client-urls", &client],
        ];
        start_on_disk(&mut cluster, "server", server, &flags.concat());
        cluster.endpoints.push(client);
    }
    cluster.wait_healthy();
    (cluster, peers.join(","))
}

fn start_on_disk(cluster: &mut TestCluster, role: &str, (name, mib): (&str, u64), flags: &[&str]) {
    let disk = cluster.path(name);
    std::fs::create_dir(&disk).expect("a mount point");
    let script = format!("mount -t tmpfs -o size={mib}m braid \"$0\" && exec \"$@\"");
    let mut args = texts(&["--map-root-user", "--mount", "sh", "-c", &script, &disk, env!("CARGO_BIN_EXE_braid")]);
    args.extend(texts(&[role, "--name", name, "--data-dir", &format!("{disk}/data"), "--memtable-bytes", "4MiB"]));
    args.extend(texts(flags));
    let spec = ProcessSpec { program: "unshare".into(), ..spec(Path::new(&cluster.path("")), name, args) };
    cluster.processes.push(ChildProcess::start(spec).expect("unshare starts"));
}
