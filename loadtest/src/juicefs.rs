//! Measures the metadata of a JuiceFS file system on servers that are started for it, without JuiceFS itself.
//!
//! 1. The keys of all files are loaded (`tree`). braid starts with its regions, so that it need not split them meanwhile.
//! 2. Clients look files up, list directories, create files and rename them, by JuiceFS's requests (`volume`).
//! 3. One client walks over all keys as `fsck` does. It must see exactly those that were written (`key_digest`).
//!
//! Loading is charged until the servers are quiet, so that the other steps do not pay for its compactions.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::Serialize;

use crate::cluster::{Binary, ClusterSetup, ProcessCluster, System};
use crate::histogram::{Latencies, LatencySummary};
use crate::resources::{cpu_time_of_all, peak_resident_bytes, until_quiet};

mod key_digest;
mod tree;
mod volume;

use tree::{FILES, FileTree};
use volume::{LOAD_PUTS, Volume};

/// The memory that a braid server may take beside its caches.
const BESIDE_CACHES_BYTES_MAX: u64 = 1 << 30;
/// Keys of an average region: one is split in halves at two million.
const REGION_KEYS: u64 = 1_500_000;
/// How long a cluster may take to respond.
const READY: Duration = Duration::from_secs(60);

/// What to run.
#[derive(Debug, Clone)]
pub struct JuicefsPlan {
    /// Files, which are rounded up to whole directories.
    pub files: u64,
    pub servers: usize,
    /// Regions that braid starts with.
    pub regions: u64,
    /// Clients, each with one request in flight.
    pub clients: u64,
    /// Lookups, creates and renames. There is one list for every ten.
    pub operations: u64,
    /// Block cache and record cache of a braid server together.
    pub cache_bytes: u64,
    /// Further flags of braid's servers.
    pub flags: Vec<String>,
}

/// The results on one cluster.
#[derive(Debug, Clone, Serialize)]
pub struct JuicefsReport {
    /// The program's version output.
    pub version: String,
    /// Files that were loaded.
    pub files: u64,
    /// Keys that the walk saw.
    pub keys: u64,
    /// Bytes on a server's disk at the end, on average.
    pub disk_bytes: u64,
    /// The steps in their order.
    pub steps: Vec<JuicefsStep>,
}

/// The results of one step. An operation of `load` is a transaction, one of `walk` a page.
#[derive(Debug, Clone, Serialize)]
pub struct JuicefsStep {
    pub name: &'static str,
    /// Wall time.
    pub seconds: f64,
    /// CPU time of all servers.
    pub server_cpu_seconds: f64,
    /// The number of operations, and their latency.
    pub latency: LatencySummary,
    /// The most resident memory that any server has had up to its end.
    pub peak_resident_bytes: u64,
}

impl JuicefsPlan {
    /// About as many regions as a cluster has that grew to this many files.
    pub fn usual_regions(files: u64) -> u64 {
        FileTree::of(files).keys().div_ceil(REGION_KEYS).min(256)
    }

    /// Fails if it is impossible.
    pub fn check(&self) -> anyhow::Result<()> {
        let Self { files, clients, operations, regions, .. } = *self;
        ensure!(clients > 0 && operations > 0, "there must be at least one client and one operation");
        ensure!((1..=256).contains(&regions), "there must be 1 to 256 regions");
        ensure!(clients <= files / FILES / 2, "{files} files are too few for {clients} clients: lower --clients");
        ensure!(operations <= files / 2, "{files} files are too few for {operations} renames: lower --operations");
        Ok(())
    }

    /// Fails if a braid server took too much memory.
    pub fn check_memory(&self, report: &JuicefsReport) -> anyhow::Result<()> {
        let limit = self.cache_bytes + BESIDE_CACHES_BYTES_MAX;
        for JuicefsStep { name, peak_resident_bytes: peak, .. } in &report.steps {
            ensure!(*peak < limit, "{name}: a server took {} MiB, and must stay below {} MiB", peak >> 20, limit >> 20);
        }
        Ok(())
    }

    fn setup(&self, system: System) -> ClusterSetup {
        let mut setup = ClusterSetup {
            members: self.servers,
            flags: vec![format!("--max-txn-ops={LOAD_PUTS}")],
            ..ClusterSetup::default()
        };
        if system == System::Braid {
            setup.quota_bytes = 0;
            setup.flags.push(format!("--block-cache-bytes={}", self.cache_bytes / 4 * 3));
            setup.flags.push(format!("--record-cache-bytes={}", self.cache_bytes / 4));
            setup.flags.push(format!("--initial-split-keys={}", tree::split_keys(self.regions)));
            setup.flags.extend(self.flags.iter().cloned());
        }
        setup
    }
}

/// Starts a cluster in an empty directory and measures it. `tell` receives each step when it has ended.
pub async fn run(
    binary: &Binary,
    plan: &JuicefsPlan,
    dir: &Path,
    tell: impl Fn(&JuicefsStep),
) -> anyhow::Result<JuicefsReport> {
    plan.check()?;
    let version = binary.version()?;
    let mut cluster = ProcessCluster::start(binary, &plan.setup(binary.system), dir)?;
    cluster.ready(READY).await?;
    let (tree, servers, count) = (FileTree::of(plan.files), &cluster.pids(), plan.operations);
    let volume = &Volume::new(tree, plan.clients, &cluster.endpoints());
    let load = async {
        let latencies = volume.load().await?;
        until_quiet(servers).await?;
        anyhow::Ok(latencies)
    };
    let steps = vec![
        step("load", servers, load).await.inspect(&tell)?,
        step("lookup", servers, volume.repeat(count, |at| volume.lookup(at))).await.inspect(&tell)?,
        step("list", servers, volume.repeat(count.div_ceil(10), |at| volume.list(at))).await.inspect(&tell)?,
        step("create", servers, volume.repeat(count, |at| volume.create(at))).await.inspect(&tell)?,
        step("rename", servers, volume.repeat(count, |at| volume.rename(at))).await.inspect(&tell)?,
        step("walk", servers, volume.walk()).await.inspect(&tell)?,
    ];
    let disk_bytes = cluster.written_bytes()? / servers.len() as u64;
    Ok(JuicefsReport { version, files: tree.directories * FILES, keys: volume.keys(), disk_bytes, steps })
}

async fn step(
    name: &'static str,
    servers: &[u32],
    work: impl Future<Output = anyhow::Result<Latencies>>,
) -> anyhow::Result<JuicefsStep> {
    let (start, before) = (Instant::now(), cpu_time_of_all(servers)?);
    let latency = work.await.context(name)?.summary();
    Ok(JuicefsStep {
        name,
        seconds: start.elapsed().as_secs_f64(),
        server_cpu_seconds: cpu_time_of_all(servers)?.saturating_sub(before).as_secs_f64(),
        latency,
        peak_resident_bytes: servers
            .iter()
            .try_fold(0, |most, pid| peak_resident_bytes(*pid).map(|peak| peak.max(most)))?,
    })
}
