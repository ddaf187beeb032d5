//! A placement member, a proxy and stores in one directory: waiting for them, and counting what they use.
//!
//! Every wait goes through [`LifecycleCluster::supervise`], which notices exited processes, samples the stores' sizes and prints progress.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_control::pb::StoreState;
use braid_world::backoff::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::LifecyclePlan;
use super::backup::remove_directory;
use super::manifest::ClusterManifest;
use super::objects::BATCH_KEYS;
use super::report::{CommandRun, MIB, PhaseCost, StoreFootprint};
use crate::admin::AdminEndpoint;
use crate::client::EndpointAddress;
use crate::cluster::{Binary, ClusterSetup, MemberProcess, ProcessCluster, ProcessRole, RunningCommand};
use crate::metrics::{self, ScrapedMetrics};
use crate::process::free_port;
use crate::resources::{self, BlockWrites, CpuTimes};
use crate::session::{SessionPool, SessionRetryPolicy};

pub(super) const INITIAL_STORES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Placement must report balance for this long, because schedulers run only periodically.
const BALANCED_MIN: Duration = Duration::from_secs(3);
/// RocksDB is idle if its threads use less CPU than this in a second.
const IDLE_CPU_MAX: Duration = Duration::from_millis(50);

/// The running cluster. Its processes are killed when this is dropped.
pub(super) struct LifecycleCluster<'a> {
    pub plan: &'a LifecyclePlan,
    pub directory: &'a Path,
    pub manifest: ClusterManifest,
    pub admin: AdminEndpoint,
    pub started: Instant,
    /// Shown in progress lines.
    pub activity: String,
    /// For each store: seconds since `started`, and the size of its database.
    pub store_mib: BTreeMap<String, Vec<(f64, f64)>>,
    /// Of the current phase's backup or restore.
    pub command_runs: Vec<CommandRun>,
    binary: &'a Binary,
    cluster: ProcessCluster,
    /// The last counters of every process, by process id. Those of exited processes stay.
    counters: BTreeMap<u32, PhaseCost>,
    sampled: Instant,
    printed: Instant,
}

/// The servers' counters at one moment.
pub(super) struct CounterSample {
    pub at: Instant,
    counters: Vec<PhaseCost>,
    block_writes: BlockWrites,
    threads: CpuTimes,
}

impl<'a> LifecycleCluster<'a> {
    /// Starts the cluster that the manifest describes. If that one needs a restore, it is replaced by an empty one.
    pub async fn start(
        binary: &'a Binary,
        plan: &'a LifecyclePlan,
        directory: &'a Path,
        mut manifest: ClusterManifest,
    ) -> anyhow::Result<Self> {
        let (cluster, now) = (start_processes(binary, plan, directory, &mut manifest)?, Instant::now());
        let mut servers = Self {
            plan,
            directory,
            manifest,
            admin: AdminEndpoint::connect_lazy(&cluster.members[0].client),
            started: now,
            activity: "start".to_owned(),
            store_mib: BTreeMap::new(),
            command_runs: Vec::new(),
            binary,
            cluster,
            counters: BTreeMap::new(),
            sampled: now,
            printed: now,
        };
        servers.finish_start().await?;
        Ok(servers)
    }

    /// Starts an empty cluster that is to be restored from this one's backups.
    pub async fn start_standby(&self, directory: &'a Path) -> anyhow::Result<Self> {
        let manifest =
            ClusterManifest { shape: self.manifest.shape, needs_restore: true, ..ClusterManifest::default() };
        let mut standby = Self::start(self.binary, self.plan, directory, manifest).await?;
        (standby.activity, standby.started) = ("second cluster".to_owned(), self.started);
        Ok(standby)
    }

    /// Deletes the cluster, and starts an empty one with a proxy for each store.
    pub async fn replace_cluster(&mut self) -> anyhow::Result<()> {
        self.kill_all()?;
        self.counters.clear();
        self.manifest.needs_restore = true;
        self.save()?;
        self.cluster = start_processes(self.binary, self.plan, self.directory, &mut self.manifest)?;
        self.admin = AdminEndpoint::connect_lazy(self.endpoint());
        self.finish_start().await
    }

    /// Adds the stores that a new cluster lacks, waits for the proxies, and applies the settings.
    async fn finish_start(&mut self) -> anyhow::Result<()> {
        self.add_stores(INITIAL_STORES.saturating_sub(self.manifest.stores_created)).await?;
        for proxy in self.cluster.endpoints() {
            self.ready("a proxy", &proxy).await?;
        }
        for setting in &self.plan.settings {
            self.command(&["admin", "scheduler", "set", setting]).await?;
        }
        Ok(())
    }

    /// The first proxy.
    pub fn endpoint(&self) -> &EndpointAddress {
        &self.cluster.members[0].client
    }

    pub fn policy(&self) -> SessionRetryPolicy {
        SessionRetryPolicy { attempt: self.plan.stall_timeout, total: self.plan.stall_timeout }
    }

    pub fn pool(&self) -> SessionPool {
        SessionPool::new(std::slice::from_ref(self.endpoint()), 1, self.policy())
    }

    pub fn save(&self) -> anyhow::Result<()> {
        self.manifest.save(self.directory)
    }

    /// Starts new stores, and waits until all stores are up. Returns the new names.
    pub async fn add_stores(&mut self, count: usize) -> anyhow::Result<Vec<String>> {
        let mut names = Vec::new();
        for _ in 0..count {
            self.manifest.stores_created += 1;
            let (name, port) = (ProcessRole::Store.name(self.manifest.stores_created), free_port()?);
            self.manifest.store_ports.insert(name.clone(), port);
            self.save()?;
            self.cluster.start_store(&name, port)?;
            names.push(name);
        }
        self.retry(async |servers| {
            let (up, all) = (servers.admin.stores_up().await?.len(), servers.manifest.store_ports.len());
            ensure!(up >= all, "only {up} of {all} stores are up");
            Ok(())
        })
        .await?;
        Ok(names)
    }

    /// Kills a store permanently.
    pub async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        self.read().await;
        self.cluster.stores.retain(|store| store.name != name);
        self.manifest.store_ports.remove(name);
        self.save()
    }

    /// Kills all servers. [`Self::restart_exited`] starts them again.
    pub fn kill_all(&mut self) -> anyhow::Result<()> {
        self.cluster.processes_mut().try_for_each(|server| server.process.kill())
    }

    /// Shuts a server down cleanly. [`Self::restart_exited`] starts it again.
    pub async fn stop(&mut self, name: &str) -> anyhow::Result<()> {
        let server = self.cluster.processes_mut().find(|server| server.name == name);
        let server = server.with_context(|| format!("{name} is not running"))?;
        read_counters(server, self.counters.entry(server.process.pid()).or_default()).await?;
        server.process.terminate()?;
        wait_for_exit(server, self.plan.stall_timeout).await
    }

    /// Shuts the stores down cleanly, so that the next run has no log to replay.
    pub async fn shut_down(&mut self) -> anyhow::Result<()> {
        for store in &mut self.cluster.stores {
            store.process.terminate()?;
        }
        for store in &mut self.cluster.stores {
            wait_for_exit(store, self.plan.stall_timeout).await?;
        }
        Ok(())
    }

    /// Restarts the servers that were stopped or have crashed, and waits until they are ready.
    pub async fn restart_exited(&mut self) -> anyhow::Result<()> {
        let mut restarted = Vec::new();
        for server in self.cluster.processes_mut() {
            if server.process.exit_status()?.is_some() {
                server.process.restart()?;
                restarted.push((server.name.clone(), server.client.clone()));
            }
        }
        for (name, address) in restarted {
            self.ready(&name, &address).await?;
        }
        Ok(())
    }

    pub async fn resume_schedulers(&mut self) -> anyhow::Result<()> {
        self.retry(async |servers| servers.admin.resume_default_schedulers().await).await
    }

    /// Starts a command of braid with the endpoints of all proxies. `name` is that of its log.
    pub fn start_command(&self, name: &str, args: &[&str]) -> anyhow::Result<RunningCommand> {
        self.cluster.start_command(name, args)
    }

    /// Runs a command of braid for as long as it takes.
    pub async fn command(&mut self, args: &[&str]) -> anyhow::Result<()> {
        self.command_until(args, &|_| Ok(false)).await.map(drop)
    }

    /// The same, but kills it once `must_kill` holds.
    pub async fn command_until(
        &mut self,
        args: &[&str],
        must_kill: &dyn Fn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<CommandRun> {
        let mut command = self.start_command(&format!("command-{}", self.activity), args)?;
        let process = &mut command.process;
        let (began, mut checked, mut run) = (Instant::now(), Instant::now(), CommandRun::default());
        loop {
            // An exited process keeps its CPU time until it is reaped, but not its other counters.
            run.cpu_seconds = resources::cpu_time(process.pid())?.as_secs_f64();
            run.peak_memory_bytes = resources::peak_resident_bytes(process.pid()).unwrap_or(run.peak_memory_bytes);
            run.read_bytes = resources::bytes_read(process.pid()).unwrap_or(run.read_bytes);
            run.seconds = began.elapsed().as_secs_f64();
            if let Some(status) = process.exit_status()? {
                ensure!(status.success(), "`braid {}` failed ({status}); {}", args.join(" "), process.log_tail(3));
                return Ok(run);
            }
            // The check walks directories, which grow with the time.
            if checked.elapsed() >= began.elapsed() / 50 {
                if must_kill(self)? {
                    process.kill()?;
                    return Ok(CommandRun {
                        killed: !process.exit_status()?.is_some_and(|status| status.success()),
                        ..run
                    });
                }
                checked = Instant::now();
            }
            self.idle(POLL_INTERVAL / 5).await?;
        }
    }

    /// Bytes in the stores' databases, without their raft logs.
    pub fn database_bytes(&self) -> anyhow::Result<u64> {
        self.cluster.stores.iter().map(|store| resources::written_bytes(&database(store))).sum()
    }

    /// Disk space of all stores, including raft logs and preallocated space.
    pub fn disk_bytes(&self) -> anyhow::Result<u64> {
        self.cluster.stores.iter().map(|store| resources::disk_bytes(&store.data_dir)).sum()
    }

    pub async fn placement_metrics(&self) -> anyhow::Result<ScrapedMetrics> {
        let placement = self.cluster.processes().find(|server| server.role == ProcessRole::Placement);
        ScrapedMetrics::read(&placement.context("the cluster has no placement member")?.client).await
    }

    pub async fn footprint(&self) -> anyhow::Result<StoreFootprint> {
        let (disk_bytes, database_bytes) = (self.disk_bytes()?, self.database_bytes()?);
        let mut total = StoreFootprint { disk_bytes, database_bytes, ..StoreFootprint::default() };
        for MemberProcess { name, role, client, process, .. } in self.cluster.processes() {
            total.peak_memory_bytes.insert(name.clone(), resources::peak_resident_bytes(process.pid())?);
            match role {
                ProcessRole::Store | ProcessRole::Server => total.memory_bytes += resources::heap_bytes(process.pid())?,
                ProcessRole::Placement => {
                    total.compacted_revision = ScrapedMetrics::read(client).await?.sum("braid_compacted_revision")
                }
                ProcessRole::Proxy => {}
            }
        }
        let copies = (self.manifest.shape.keys * u64::from(self.manifest.shape.replicas)) as f64;
        total.disk_bytes_per_key = total.disk_bytes as f64 / copies;
        total.memory_bytes_per_key = total.memory_bytes as f64 / copies;
        Ok(total)
    }

    /// Waits until the cluster is balanced and its stores satisfy `is_done`. Returns the time since which that holds.
    pub async fn balanced(&mut self, is_done: impl Fn(&[StoreState]) -> bool) -> anyhow::Result<Instant> {
        let (mut since, mut progress, mut checked) = (None, None, Instant::now());
        loop {
            let balance = self.retry(async |servers| servers.admin.balance().await).await?;
            let holds = balance.balanced && self.admin.stores().await.is_ok_and(|stores| is_done(&stores));
            since = holds.then(|| since.unwrap_or_else(Instant::now));
            if let Some(since) = since.filter(|since| since.elapsed() >= BALANCED_MIN) {
                return Ok(since);
            }
            if !holds && (progress.is_none() || checked.elapsed() >= self.plan.stall_timeout) {
                let moved: u64 = self.read().await.counters.iter().map(|cost| cost.bytes_moved).sum();
                let now = Some((balance.operators_done, moved));
                ensure!(now != progress, "no progress in {:.0?}: {}", checked.elapsed(), balance.waits_for.join("; "));
                (progress, checked) = (now, Instant::now());
            }
            self.idle(POLL_INTERVAL).await?;
        }
    }

    /// Waits until flushes and compactions pause, but at most for `limit`: under a heavy load they never do.
    pub async fn wait_for_compactions(&mut self, limit: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < limit {
            let before = self.threads();
            self.idle(Duration::from_secs(1)).await?;
            let groups = self.threads().since(&before).groups.into_iter();
            let rocksdb: Duration = groups.filter(|(name, _)| name.starts_with("rocksdb")).map(|(_, time)| time).sum();
            if rocksdb < IDLE_CPU_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds, or the stall timeout has passed.
    pub async fn retry<T>(&mut self, attempt: impl AsyncFn(&mut Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let (began, mut backoff) = (Instant::now(), Backoff::from_millis(50, 500));
        loop {
            match attempt(self).await {
                Err(_) if began.elapsed() < self.plan.stall_timeout => self.idle(backoff.advance()).await?,
                outcome => return outcome,
            }
        }
    }

    pub async fn idle(&mut self, length: Duration) -> anyhow::Result<()> {
        self.supervise(async {
            sleep(length).await;
            Ok(())
        })
        .await
    }

    /// Awaits `work`. Fails if a server exits meanwhile.
    pub async fn supervise<T>(&mut self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let mut work = pin!(work);
        loop {
            self.cluster.check()?;
            if self.sampled.elapsed() >= SAMPLE_INTERVAL {
                self.sample()?;
            }
            if let Ok(outcome) = timeout(POLL_INTERVAL, &mut work).await {
                return outcome;
            }
        }
    }

    pub async fn read(&mut self) -> CounterSample {
        for server in self.cluster.processes() {
            if let Err(error) = read_counters(server, self.counters.entry(server.process.pid()).or_default()).await {
                eprintln!("the counters of {} are out of date: {error:#}", server.name);
            }
        }
        CounterSample {
            counters: self.counters.values().cloned().collect(),
            block_writes: BlockWrites::read(),
            threads: self.threads(),
            at: Instant::now(),
        }
    }

    /// Empty if a server has exited.
    fn threads(&self) -> CpuTimes {
        CpuTimes::read(&self.cluster.processes().map(|server| server.process.pid()).collect::<Vec<_>>())
            .unwrap_or_default()
    }

    fn sample(&mut self) -> anyhow::Result<()> {
        self.sampled = Instant::now();
        let (seconds, mut sizes) = (self.started.elapsed().as_secs_f64(), Vec::new());
        for store in &self.cluster.stores {
            let mib = resources::disk_bytes(&database(store))? as f64 / MIB;
            self.store_mib.entry(store.name.clone()).or_default().push((seconds, mib));
            sizes.push(format!("{mib:.0}"));
        }
        if self.printed.elapsed() >= PROGRESS_INTERVAL {
            self.printed = self.sampled;
            eprintln!("  {seconds:.0} s, {}: stores hold {} MiB", self.activity, sizes.join(", "));
        }
        Ok(())
    }

    async fn ready(&mut self, name: &str, address: &EndpointAddress) -> anyhow::Result<()> {
        let ready = self.retry(async |_| metrics::check(address, "/readyz").await).await;
        ready.with_context(|| format!("{name} is not ready at {address}"))
    }
}

impl CounterSample {
    pub fn since(&self, before: &Self) -> PhaseCost {
        let count = |of: fn(&PhaseCost) -> u64| {
            self.counters.iter().map(of).sum::<u64>().saturating_sub(before.counters.iter().map(of).sum())
        };
        let seconds = |of: fn(&PhaseCost) -> f64| {
            self.counters.iter().map(of).sum::<f64>() - before.counters.iter().map(of).sum::<f64>()
        };
        let threads = self.threads.since(&before.threads).groups.into_iter();
        PhaseCost {
            cost_seconds: (self.at - before.at).as_secs_f64(),
            failed_operators: count(|cost| cost.failed_operators),
            copies: count(|cost| cost.copies),
            bytes_moved: count(|cost| cost.bytes_moved),
            disk_read_bytes: count(|cost| cost.disk_read_bytes),
            disk_written_bytes: self.block_writes.since(before.block_writes, count(|cost| cost.disk_written_bytes)),
            cpu_seconds: seconds(|cost| cost.cpu_seconds),
            store_cpu_seconds: seconds(|cost| cost.store_cpu_seconds),
            thread_cpu_seconds: threads.map(|(name, time)| (name, time.as_secs_f64())).collect(),
        }
    }
}

/// Starts the proxies, placement, and the stores that the manifest lists. If the cluster needs a restore, its data is deleted first.
fn start_processes(
    binary: &Binary,
    plan: &LifecyclePlan,
    directory: &Path,
    manifest: &mut ClusterManifest,
) -> anyhow::Result<ProcessCluster> {
    let shape = manifest.shape;
    let (proxies, split_flags) = if manifest.needs_restore {
        for name in manifest.store_ports.keys().chain([&ProcessRole::Placement.name(1)]) {
            remove_directory(&directory.join(name))?;
        }
        manifest.store_ports.clear();
        (manifest.placement_port, manifest.stores_created) = (free_port()?, 0);
        // A restore has to choose the regions itself.
        (INITIAL_STORES, Vec::new())
    } else {
        (1, shape.space().split_flags(shape.regions))
    };
    // Pages that are cached already would not count against the memory limits.
    resources::evict(directory)?;
    let retention =
        plan.compaction_interval.map(|interval| format!("--auto-compaction-retention={}s", interval.as_secs()));
    let setup = ClusterSetup {
        replicas: Some(shape.replicas.into()),
        proxy_flags: vec![format!("--max-txn-ops={BATCH_KEYS}")],
        placement_flags: split_flags.into_iter().chain(retention).collect(),
        store_flags: plan.store_flags.clone(),
        peer_ports: Some(vec![manifest.placement_port]),
        memory_bytes: plan.memory_bytes,
        logs: Some(directory.to_owned()),
        ..ClusterSetup::growing(proxies, 1, 0)
    };
    let mut cluster = ProcessCluster::start(binary, &setup, directory)?;
    for (name, &port) in &manifest.store_ports {
        cluster.start_store(name, port)?;
    }
    Ok(cluster)
}

/// Updates `total` to what the server has used since its start.
async fn read_counters(server: &MemberProcess, total: &mut PhaseCost) -> anyhow::Result<()> {
    let pid = server.process.pid();
    total.cpu_seconds = resources::cpu_time(pid)?.as_secs_f64();
    total.store_cpu_seconds = if server.role == ProcessRole::Store { total.cpu_seconds } else { 0.0 };
    total.disk_read_bytes = resources::bytes_from_disk(pid)?;
    total.disk_written_bytes = resources::dirtied_bytes(pid)?;
    let page = ScrapedMetrics::read(&server.client).await?;
    total.failed_operators = page.sum_with("braid_placement_operators_ended_total", r#"end="failed""#);
    total.copies = page.sum("braid_raft_snapshots_received_total");
    total.bytes_moved = page.sum("braid_snapshot_received_bytes_total");
    Ok(())
}

/// Unlike `ChildProcess::wait`, this lets the traffic's tasks run meanwhile.
async fn wait_for_exit(server: &mut MemberProcess, limit: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    while server.process.exit_status()?.is_none() {
        ensure!(began.elapsed() < limit, "{} has not shut down in {limit:?}", server.name);
        sleep(POLL_INTERVAL / 5).await;
    }
    Ok(())
}

/// The directory of a store's database, without its raft logs.
fn database(store: &MemberProcess) -> PathBuf {
    store.data_dir.join("store/kv")
}
