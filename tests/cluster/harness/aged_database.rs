//! Gives a cluster an old database, with history in many levels of RocksDB, and compares its replicas afterwards.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use braid_scripts::rng::TestRng;
use etcd_client::Client;
use futures::future::join_all;
use serde_json::Value;

use super::{TestCluster, wait_for};

/// The flag of stores with which little data fills every level.
pub const TINY_LEVELS: &str = "--tiny-levels";
/// RocksDB's levels below level 0.
pub const LEVELS: usize = 6;
/// How many of them [`age`] fills. Each further one doubles the data.
const AGED_LEVELS: usize = 4;
const VALUE_BYTES: usize = 4 << 10;
/// Versions that are written at the same time.
const AT_ONCE: u64 = 32;
/// Several times as many versions as fill every level.
const VERSIONS_MAX: u64 = 4_096;
/// With so many files in level 0, writing pauses. On a busy machine, RocksDB would otherwise stop writes, and puts would time out.
const LEVEL0_FILES_MAX: usize = 32;

/// Fills several levels with history, and leaves no key behind. Returns the number of versions. The stores need [`TINY_LEVELS`].
pub fn age(cluster: &TestCluster) -> u64 {
    let mut past = HistoryWriter::new(cluster);
    past.fill(AGED_LEVELS);
    past.versions
}

/// Writes history: keys all over printable ASCII, each of which is put and deleted.
pub struct HistoryWriter<'a> {
    cluster: &'a TestCluster,
    random: TestRng,
    /// How many it has written.
    pub versions: u64,
}

impl<'a> HistoryWriter<'a> {
    pub fn new(cluster: &'a TestCluster) -> Self {
        Self { cluster, random: TestRng::new(1), versions: 0 }
    }

    /// Writes until half of the stores have had history in so many `levels` at once.
    pub fn fill(&mut self, levels: usize) {
        let dir = self.cluster.dir.path();
        let filled = || {
            let depths: Vec<usize> = databases(dir).iter().map(|dir| depth(dir)).collect();
            assert!(!depths.is_empty(), "the cluster has no store");
            (2 * depths.iter().filter(|depth| **depth >= levels).count() >= depths.len()).then_some(depths)
        };
        let mut seen = filled();
        while seen.is_none() && self.versions < VERSIONS_MAX {
            let has_room = || databases(dir).iter().all(|dir| level0_files(dir) < LEVEL0_FILES_MAX).then_some(());
            wait_for("compactions to catch up", has_room);
            self.write(AT_ONCE);
            seen = filled();
        }
        // Compactions have low priority, so on a busy machine they lag behind the writes.
        let depths = seen.unwrap_or_else(|| wait_for(&format!("compactions to fill {levels} levels"), filled));
        println!("{} versions have filled {depths:?} levels", self.versions);
    }

    /// Writes so many more `versions`, at the same time.
    pub fn write(&mut self, versions: u64) {
        let random = &mut self.random;
        let mut key = || -> Vec<u8> { (0..8).map(|_| b'!' + random.below(94) as u8).collect() };
        let keys: Vec<Vec<u8>> = (0..versions).map(|_| key()).collect();
        let rows: Vec<_> = keys.into_iter().map(|key| (key, self.random.bytes(VALUE_BYTES))).collect();
        let endpoint = &self.cluster.endpoints[0];
        let write = async {
            let kv = Client::connect([endpoint], None).await.expect("a client").kv_client();
            let writes = rows.into_iter().map(|(key, value)| {
                let mut kv = kv.clone();
                async move {
                    kv.put(key.clone(), value, None).await.expect("put");
                    kv.delete(key, None).await.expect("deleted");
                }
            });
            join_all(writes).await;
        };
        // On a thread of its own, because the caller's may belong to a runtime.
        std::thread::scope(|scope| {
            let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            scope.spawn(move || runtime().block_on(write));
        });
        self.versions += versions;
    }
}

/// The directories of the stores' databases below `dir`.
fn databases(dir: &Path) -> Vec<PathBuf> {
    let is_store = |parent: &Path| parent.file_name().is_some_and(|name| name.to_string_lossy().starts_with("store"));
    if dir.ends_with("kv") && dir.parent().is_some_and(is_store) {
        return vec![dir.to_owned()];
    }
    // Files cannot be listed, and directories of raft snapshots come and go.
    fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| databases(&entry.path())).collect()
}

/// The most levels below level 0 that have had history at once. After each flush and compaction, RocksDB logs the number of files in each
/// level, as in `[history] ... files[1 0 0 0 2 5 9]`.
fn depth(database: &Path) -> usize {
    let log = fs::read(database.join("LOG")).expect("RocksDB's log");
    let levels_in_use = |line: &str| {
        let (files, _) = line.split_once("[history]")?.1.split_once("files[")?.1.split_once(']')?;
        Some(files.split_whitespace().skip(1).filter(|files| *files != "0").count())
    };
    String::from_utf8_lossy(&log).lines().filter_map(levels_in_use).max().unwrap_or(0)
}

/// The most files that a column family has in level 0, by the same lines of RocksDB's log.
fn level0_files(database: &Path) -> usize {
    fn files_of(line: &str) -> Option<(&str, usize)> {
        let (before, files) = line.split_once("files[")?;
        let (family, _) = before.rsplit_once('[')?.1.split_once(']')?;
        Some((family, files.split_whitespace().next()?.parse().ok()?))
    }
    let log = fs::read(database.join("LOG")).expect("RocksDB's log");
    let log = String::from_utf8_lossy(&log);
    log.lines().filter_map(files_of).collect::<HashMap<_, _>>().into_values().max().unwrap_or(0)
}

/// The regions as `region check` shows them, once it has reached every replica.
pub fn check_replicas(cluster: &TestCluster) -> Vec<Value> {
    wait_for("every replica to be compared", || {
        let check = cluster.admin_output(&["region", "check", "--output", "json", "--command-timeout", "60"]);
        let regions = serde_json::from_slice::<Value>(&check.stdout).ok()?["regions"].as_array()?.clone();
        let is_compared = |region: &Value| {
            let has_hashes = |replicas: &Vec<Value>| replicas.iter().all(|replica| replica["hash"].is_string());
            region["verdict"] != "incomplete" && region["replicas"].as_array().is_some_and(has_hashes)
        };
        regions.iter().all(is_compared).then_some(regions)
    })
}

/// Fails unless the replicas of each region are the same, history included. Returns the number of versions in all regions.
pub fn compare_replicas(cluster: &TestCluster) -> u64 {
    let versions = |region: &Value| {
        assert_eq!(region["verdict"], "same", "{region}");
        region["replicas"][0]["versions"].as_u64().expect("a count")
    };
    check_replicas(cluster).iter().map(versions).sum()
}
