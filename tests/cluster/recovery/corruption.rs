//! Damaged files cost a replica, never an acknowledged write.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use braid_loadtest::judges::seeds;
use braid_scripts::rng::TestRng;
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, http_get, stop, wait_for};
use crate::recovery::partial_data_dir::copy;

const REGIONS: usize = 2;
/// What a server says that makes its replicas anew.
const BEGINS_ANEW: &str = "local replicas are offline";
/// Found again in the files of the database.
const VALUE: &str = "a-value-that-is-nowhere-else";

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).expect("a file");
    bytes[at] ^= 1;
    fs::write(file, bytes).expect("it can be written");
}

/// Damages the last record of a killed server's raft log that was acknowledged: how far it was synced lies beside it.
fn damage_log(cluster: &TestCluster, name: &str) {
    let log = Path::new(&cluster.path(name)).join("store/log");
    let synced = fs::read(log.join("SYNCED")).expect("a server that has run has one");
    let number = |at: usize| u64::from_le_bytes(synced[at..at + 8].try_into().expect("eight bytes"));
    flip(&log.join(format!("{:016}.raftlog", number(4))), number(12) as usize - 1);
}

/// Damages every block of a killed server's database that holds the value. Returns how many there are.
fn damage_data(cluster: &TestCluster, name: &str) -> usize {
    let files = fs::read_dir(Path::new(&cluster.path(name)).join("store/kv")).expect("a folder");
    let tables =
        files.map(|file| file.expect("a file").path()).filter(|path| path.extension().is_some_and(|e| e == "sst"));
    let found = tables.filter_map(|path| {
        let bytes = fs::read(&path).expect("a file");
        let at = bytes.windows(VALUE.len()).position(|window| window == VALUE.as_bytes())?;
        flip(&path, at);
        Some(())
    });
    found.count()
}

/// What `braid admin` answers while a server may be starting again.
fn ask(cluster: &TestCluster, args: &[&str]) -> Option<Value> {
    let output = cluster.admin_output(&[args, &["--output", "json"]].concat());
    serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success())
}

/// Waits until each region has three voters that lack nothing, and returns their ids.
fn wait_fully_replicated(cluster: &TestCluster) -> Vec<Value> {
    let well = |peer: &Value| peer["learner"] == false && peer["down"] == false && peer["catching_up"] == false;
    let peers = |region: &Value| region["peers"].as_array().cloned().unwrap_or_default();
    wait_for("every region to have three replicas that are well", || {
        let regions = ask(cluster, &["region", "list"])?["regions"].as_array()?.clone();
        let whole = |region: &Value| peers(region).len() == 3 && peers(region).iter().all(well);
        let all =
            regions.len() == REGIONS && regions.iter().all(|region| region["leader_store"].is_u64() && whole(region));
        all.then(|| regions.iter().flat_map(peers).map(|peer| peer["id"].clone()).collect())
    })
}

/// Waits until the server has said so many `times` that it begins anew, while `meanwhile` happens again and again.
fn begins_anew(cluster: &TestCluster, name: &str, times: usize, mut meanwhile: impl FnMut()) {
    let process = cluster.processes.iter().find(|process| process.spec().name == name).expect("a process of that name");
    wait_for(&format!("{name} to begin anew"), || {
        meanwhile();
        let log = fs::read_to_string(&process.spec().log).ok()?;
        (log.matches(BEGINS_ANEW).count() >= times).then_some(())
    });
}

/// The id of a server's store.
fn store_of(cluster: &mut TestCluster, name: &str) -> String {
    let url = cluster.metrics_of(name);
    let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
    let row = stores.iter().find(|row| url.ends_with(row["peer_addr"].as_str().expect("an address")));
    row.expect("it is listed")["id"].to_string()
}

fn new_peers(before: &[Value], after: &[Value]) -> usize {
    after.iter().filter(|peer| !before.contains(peer)).count()
}

#[test]
fn a_damaged_log_and_a_damaged_table_cost_no_acknowledged_write_and_are_made_good() {
    let mut cluster = TestCluster::servers(&["--initial-regions", &REGIONS.to_string()]);
    let first = wait_fully_replicated(&cluster);
    let etcdctl = Etcdctl::of(&cluster);

    // Acknowledged by two servers, one of which loses its record. The third one never had it.
    cluster.process("n2").kill().expect("it can be killed");
    etcdctl.put("k", VALUE);
    for name in ["n1", "n3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    damage_log(&cluster, "n3");
    for name in ["n2", "n3"] {
        cluster.process(name).restart().expect("it starts again");
    }
    begins_anew(&cluster, "n3", 1, || {});
    let others = Etcdctl::at(&cluster.endpoints[1..].join(","));
    others.error(&["get", "k", "--command-timeout=2s"], b"");
    cluster.process("n1").restart().expect("it starts again");
    cluster.wait_healthy();
    assert_eq!(etcdctl.get("k"), ["k", VALUE]);
    let second = wait_fully_replicated(&cluster);
    assert!(new_peers(&first, &second) >= REGIONS, "{first:?} {second:?}");

    // What it has now came as files, of which one is damaged, and it is to lead. It starts again by itself.
    let store = store_of(&mut cluster, "n3");
    cluster.process("n3").kill().expect("it can be killed");
    assert!(damage_data(&cluster, "n3") > 0);
    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();
    let others = Etcdctl::at(&cluster.endpoints[..2].join(","));
    begins_anew(&cluster, "n3", 2, || {
        let regions = ask(&cluster, &["region", "list"]).unwrap_or_default();
        for region in regions["regions"].as_array().into_iter().flatten() {
            cluster.admin_output(&["region", "transfer-leader", &region["id"].to_string(), "--to", &store]);
        }
        assert_eq!(others.get("k"), ["k", VALUE]);
        others.put("another", "value");
    });
    let third = wait_fully_replicated(&cluster);
    assert!(new_peers(&second, &third) >= REGIONS, "{second:?} {third:?}");
    assert_eq!(others.get("k"), ["k", VALUE]);
}

/// The directory is from before its region absorbed the left neighbour, and was split at the old border again.
#[test]
fn a_replica_is_rebuilt_although_its_region_has_none_of_its_former_keys() {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-split-keys", "g"], &[]);
    cluster.admin(&["scheduler", "pause", "merge"]);
    let first = wait_fully_replicated(&cluster);
    let (folder, old) = (cluster.path("store-3/store"), cluster.path("old"));
    // Now the store has both replicas, and has joined the first term of each.
    wait_for("all replicas to agree", || ask(&cluster, &["region", "check"]));
    assert!(stop(cluster.process("store-3")).success());
    copy(folder.as_ref(), old.as_ref(), true);
    cluster.process("store-3").restart().expect("it starts again");

    let id_at = |cluster: &TestCluster, key| cluster.admin(&["region", "at-key", key])["region"]["id"].to_string();
    let (left, right) = (id_at(&cluster, "a"), id_at(&cluster, "h"));
    wait_for("the merge", || {
        ask(&cluster, &["region", "merge", &left, "--into", &right, "--wait"]);
        (id_at(&cluster, "a") == right).then_some(())
    });
    wait_for("the split", || {
        ask(&cluster, &["region", "split", "g"]);
        (id_at(&cluster, "h") != right).then_some(())
    });

    assert!(stop(cluster.process("store-3")).success());
    fs::remove_dir_all(&folder).expect("it can be removed");
    fs::rename(&old, &folder).expect("it can be put back");
    fs::write(Path::new(&folder).join("DAMAGED"), "Corruption: made by a test").expect("it can be written");
    cluster.process("store-3").restart().expect("it starts again");
    wait_for("the moved region to have a new peer", || {
        let region = ask(&cluster, &["region", "at-key", "a"])?;
        region["region"]["peers"].as_array()?.iter().any(|peer| !first.contains(&peer["id"])).then_some(())
    });
}

/// The files below `dir`, by their paths without numbers.
fn kinds_of_files(dir: &Path, kinds: &mut BTreeMap<String, Vec<PathBuf>>) {
    let mut paths: Vec<_> = fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file").path()).collect();
    paths.sort();
    for path in paths {
        match path.is_dir() {
            true => kinds_of_files(&path, kinds),
            false => kinds.entry(path.to_string_lossy().replace(char::is_numeric, "")).or_default().push(path),
        }
    }
}

/// The length that the last sync has recorded for a write-ahead log. The sync's own empty write follows that, and may be lost.
fn synced_length(log: &Path) -> usize {
    let lengths = fs::read_to_string(log.with_file_name("LENGTHS")).expect("a sync has written it");
    let mut files = lengths.lines().filter_map(|line| line.split_once(' '));
    files.find(|(name, _)| log.ends_with(name)).and_then(|(_, bytes)| bytes.parse().ok()).expect("the log is listed")
}

/// Starts the only server. Returns whether it serves; otherwise it must have refused to start.
fn serves(cluster: &mut TestCluster) -> bool {
    cluster.process("n1").restart().expect("the program starts");
    let ended = wait_for("the server to serve or to end", || {
        let is_healthy = http_get(&cluster.endpoints[0], "/health").is_ok_and(|(status, _)| status == 200);
        if is_healthy { Some(None) } else { cluster.process("n1").exit_status().expect("it can be asked").map(Some) }
    });
    assert!(ended.is_none_or(|status| status.code() == Some(1)), "{ended:?}");
    assert!(!cluster.process("n1").log_tail(200).contains("panicked"));
    ended.is_none()
}

/// It is alone, so no other replica can hide a loss.
#[test]
fn a_server_has_everything_or_refuses_to_start_whichever_file_is_lost() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let (etcdctl, dir, whole) = (Etcdctl::of(&cluster), cluster.path("n1"), cluster.path("whole"));
    let write = |name: &str| {
        etcdctl.put(name, VALUE);
        etcdctl.lines(&["role", "add", name]);
    };
    let read = || [etcdctl.lines(&["get", "", "--prefix"]), etcdctl.lines(&["role", "list"])];
    write("in-a-table");
    assert!(stop(cluster.process("n1")).success() && serves(&mut cluster));
    write("in-a-log");
    let (expected, mut kinds) = (read(), BTreeMap::new());
    assert!(stop(cluster.process("n1")).success());
    // It is large, and has no contents.
    fs::write(Path::new(&dir).join("RESERVE"), "").expect("it can be written");
    copy(dir.as_ref(), whole.as_ref(), true);
    kinds_of_files(dir.as_ref(), &mut kinds);

    for seed in (seeds::first()..).take(seeds::count(1, 6) as usize) {
        let mut rng = TestRng::new(seed);
        for (kind, files) in &kinds {
            fs::remove_dir_all(&dir).expect("it can be removed");
            copy(whole.as_ref(), dir.as_ref(), true);
            let file = rng.pick(files).expect("a file of this kind");
            let bytes = fs::read(&file).expect("a file");
            let left = [None, Some(0), Some(rng.roll(bytes.len().max(1)))][rng.roll(3)];
            eprintln!("seed {seed}: {left:?} bytes of {}", file.display());
            left.map_or_else(|| fs::remove_file(&file), |left| fs::write(&file, &bytes[..left]))
                .expect("it can be changed");
            if kind.ends_with("kv/.log") && left.is_none_or(|left| left < synced_length(&file)) {
                assert!(!serves(&mut cluster));
                // The raft log still has what is lost.
                fs::write(file.with_file_name("../ACCEPT-LOSS"), "").expect("it can be written");
                assert!(serves(&mut cluster));
            } else if !serves(&mut cluster) {
                continue;
            }
            assert_eq!(read(), expected);
            cluster.process("n1").kill().expect("it can be killed");
        }
    }
}
