//! A placement member, a proxy and stores in one directory: starting them, waiting for them, and counting what they use.
//!
//! Every wait goes through [`LifecycleCluster::supervise`], which notices exited processes, samples the stores' sizes and prints progress.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_control::pb::StoreState;
use braid_world::backoff::Backoff;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::LifecyclePlan;
use super::backup::remove_directory;
use super::ledger::LedgerSnapshot;
use super::objects::{BATCH_KEYS, DataShape};
use super::report::{CommandRun, MIB, PhaseCost, StoreFootprint};
use crate::admin::AdminEndpoint;
use crate::client::EndpointAddress;
use crate::cluster::{Binary, MemberCommandLine, ProcessRole, System};
use crate::metrics::{self, ScrapedMetrics};
use crate::process::{ChildProcess, ProcessSpec, free_port};
use crate::resources::{self, CpuTimes};
use crate::scale::cgroup::{MemoryCgroup, ROOT};
use crate::session::{SessionPool, SessionRetryPolicy};

pub(super) const INITIAL_STORES: usize = 3;
const MANIFEST: &str = "lifecycle.json";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Placement must report balance for this long, because schedulers run only periodically.
const BALANCED_MIN: Duration = Duration::from_secs(3);
/// RocksDB is idle if its threads use less CPU than this in a second.
const IDLE_CPU_MAX: Duration = Duration::from_millis(50);

/// What a later run needs to know about the directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ClusterManifest {
    pub shape: DataShape,
    /// Positions in key order, not ids.
    pub loaded_regions: BTreeSet<u64>,
    /// By name, without lost stores.
    pub store_ports: BTreeMap<String, u16>,
    /// What the backup in the directory has.
    #[serde(default)]
    pub backed_up: Option<LedgerSnapshot>,
    /// The cluster was deleted, and only that backup has all keys.
    #[serde(default)]
    pub needs_restore: bool,
    placement_port: u16,
    stores_created: usize,
}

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
    /// Keeps the control groups of two clusters apart.
    site: &'static str,
    endpoint: EndpointAddress,
    running: BTreeMap<String, LifecycleServer>,
    /// The last counters of every process, by process id. Those of exited processes stay.
    counters: BTreeMap<u32, PhaseCost>,
    sampled: Instant,
    printed: Instant,
}

/// The servers' counters at one moment.
pub(super) struct CounterSample {
    pub at: Instant,
    counters: Vec<PhaseCost>,
    threads: CpuTimes,
}

/// A command of braid. It is killed when this is dropped.
pub(super) struct RunningCommand {
    pub process: ChildProcess,
    _limit: Option<MemoryCgroup>,
}

struct LifecycleServer {
    role: ProcessRole,
    address: EndpointAddress,
    process: ChildProcess,
    /// Dropped after `process`, because only an empty control group can be removed.
    _limit: Option<MemoryCgroup>,
}

impl<'a> LifecycleCluster<'a> {
    pub async fn start(binary: &'a Binary, plan: &'a LifecyclePlan, directory: &'a Path) -> anyhow::Result<Self> {
        Self::open(binary, plan, directory, ClusterManifest::open(directory, plan.shape)?).await
    }

    /// Starts an empty cluster that is to be restored from this one's backups.
    pub async fn start_standby(&self, directory: &'a Path) -> anyhow::Result<Self> {
        let manifest =
            ClusterManifest { shape: self.manifest.shape, needs_restore: true, ..ClusterManifest::default() };
        let mut standby = Self::open(self.binary, self.plan, directory, manifest).await?;
        (standby.site, standby.activity, standby.started) = ("standby-", "second cluster".to_owned(), self.started);
        standby.replace_cluster().await?;
        Ok(standby)
    }

    async fn open(
        binary: &'a Binary,
        plan: &'a LifecyclePlan,
        directory: &'a Path,
        manifest: ClusterManifest,
    ) -> anyhow::Result<Self> {
        let proxy_port = free_port()?;
        // Pages that are cached already would not count against the memory limits.
        resources::evict(directory)?;
        let (endpoint, now) = (address(proxy_port), Instant::now());
        let mut servers = Self {
            plan,
            directory,
            manifest,
            admin: AdminEndpoint::connect_lazy(&endpoint),
            started: now,
            activity: "start".to_owned(),
            store_mib: BTreeMap::new(),
            command_runs: Vec::new(),
            binary,
            site: "",
            endpoint,
            running: BTreeMap::new(),
            counters: BTreeMap::new(),
            sampled: now,
            printed: now,
        };
        if !servers.manifest.needs_restore {
            servers.start_all(proxy_port).await?;
        }
        Ok(servers)
    }

    /// Deletes the cluster, and starts an empty one with a proxy for each store.
    pub async fn replace_cluster(&mut self) -> anyhow::Result<()> {
        self.running.clear();
        self.counters.clear();
        self.manifest.needs_restore = true;
        self.save()?;
        for name in self.manifest.store_ports.keys().map(String::as_str).chain(["placement"]) {
            remove_directory(&self.directory.join(name))?;
        }
        self.manifest.store_ports.clear();
        (self.manifest.placement_port, self.manifest.stores_created) = (free_port()?, 0);
        resources::evict(self.directory)?;
        let proxy_port = free_port()?;
        self.endpoint = address(proxy_port);
        self.admin = AdminEndpoint::connect_lazy(&self.endpoint);
        self.start_all(proxy_port).await?;
        for name in (2..=INITIAL_STORES).map(|number| format!("proxy-{number}")) {
            self.start_server(ProcessRole::Proxy, &name, free_port()?)?;
            self.ready(&name).await?;
        }
        Ok(())
    }

    async fn start_all(&mut self, proxy_port: u16) -> anyhow::Result<()> {
        self.start_server(ProcessRole::Placement, "placement", self.manifest.placement_port)?;
        self.start_server(ProcessRole::Proxy, "proxy", proxy_port)?;
        for (name, port) in self.manifest.store_ports.clone() {
            self.start_server(ProcessRole::Store, &name, port)?;
        }
        self.add_stores(INITIAL_STORES.saturating_sub(self.manifest.stores_created)).await?;
        self.ready("proxy").await?;
        for setting in &self.plan.settings {
            self.command(&["admin", "scheduler", "set", setting]).await?;
        }
        Ok(())
    }

    pub fn endpoint(&self) -> &EndpointAddress {
        &self.endpoint
    }

    pub fn policy(&self) -> SessionRetryPolicy {
        SessionRetryPolicy { attempt: self.plan.stall_timeout, total: self.plan.stall_timeout }
    }

    pub fn pool(&self) -> SessionPool {
        SessionPool::new(std::slice::from_ref(&self.endpoint), 1, self.policy())
    }

    pub fn save(&self) -> anyhow::Result<()> {
        let json = serde_json::to_vec(&self.manifest)?;
        braid_world::durable::replace(self.directory, MANIFEST, "lifecycle.tmp", &json)
            .with_context(|| format!("cannot write {MANIFEST} in {}", self.directory.display()))
    }

    /// Starts new stores, and waits until all stores are up. Returns the new names.
    pub async fn add_stores(&mut self, count: usize) -> anyhow::Result<Vec<String>> {
        let mut names = Vec::new();
        for _ in 0..count {
            self.manifest.stores_created += 1;
            let (name, port) = (format!("store-{}", self.manifest.stores_created), free_port()?);
            self.manifest.store_ports.insert(name.clone(), port);
            self.save()?;
            self.start_server(ProcessRole::Store, &name, port)?;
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
        self.running.remove(name);
        self.manifest.store_ports.remove(name);
        self.save()
    }

    /// Kills all servers. [`Self::restart_exited`] starts them again.
    pub fn kill_all(&mut self) -> anyhow::Result<()> {
        self.running.values_mut().try_for_each(|server| server.process.kill())
    }

    /// Shuts a server down cleanly. [`Self::restart_exited`] starts it again.
    pub async fn stop(&mut self, name: &str) -> anyhow::Result<()> {
        let server = self.running.get_mut(name).with_context(|| format!("{name} is not running"))?;
        server.read(self.counters.entry(server.process.pid()).or_default()).await?;
        server.process.terminate()?;
        server.exited(self.plan.stall_timeout).await
    }

    /// Shuts the stores down cleanly, so that the next run has no log to replay.
    pub async fn shut_down(&mut self) -> anyhow::Result<()> {
        for server in self.running.values_mut().filter(|server| server.role == ProcessRole::Store) {
            server.process.terminate()?;
        }
        for server in self.running.values_mut().filter(|server| server.role == ProcessRole::Store) {
            server.exited(self.plan.stall_timeout).await?;
        }
        Ok(())
    }

    /// Restarts the servers that were stopped or have crashed, and waits until they are ready.
    pub async fn restart_exited(&mut self) -> anyhow::Result<()> {
        let mut restarted = Vec::new();
        for (name, server) in &mut self.running {
            if server.process.exit_status()?.is_some() {
                server.process.restart()?;
                restarted.push(name.clone());
            }
        }
        for name in restarted {
            self.ready(&name).await?;
        }
        Ok(())
    }

    pub async fn resume_schedulers(&mut self) -> anyhow::Result<()> {
        self.retry(async |servers| servers.admin.resume_default_schedulers().await).await
    }

    /// Starts a command of braid with the endpoints of all proxies. `name` is that of its log.
    pub fn start_command(&self, name: &str, args: &[&str]) -> anyhow::Result<RunningCommand> {
        let proxies = self.running.values().filter(|server| server.role == ProcessRole::Proxy);
        let endpoints = proxies.map(|server| server.address.url()).collect::<Vec<_>>().join(",");
        let line = args.iter().copied().chain(["--endpoints", &endpoints]).map(str::to_owned);
        let (_limit, process) = self.spawn(name, line.collect())?;
        Ok(RunningCommand { process, _limit })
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
        let bytes = |name| resources::written_bytes(&self.directory.join(name).join("store/kv"));
        self.manifest.store_ports.keys().map(bytes).sum()
    }

    /// Disk space of all stores, including raft logs and preallocated space.
    pub fn disk_bytes(&self) -> anyhow::Result<u64> {
        self.manifest.store_ports.keys().map(|name| resources::disk_bytes(&self.directory.join(name))).sum()
    }

    pub async fn placement_metrics(&self) -> anyhow::Result<ScrapedMetrics> {
        ScrapedMetrics::read(&address(self.manifest.placement_port)).await
    }

    pub async fn footprint(&self) -> anyhow::Result<StoreFootprint> {
        let (disk_bytes, database_bytes) = (self.disk_bytes()?, self.database_bytes()?);
        let mut total = StoreFootprint { disk_bytes, database_bytes, ..StoreFootprint::default() };
        for (name, LifecycleServer { role, address, process, .. }) in &self.running {
            total.peak_memory_bytes.insert(name.clone(), resources::peak_resident_bytes(process.pid())?);
            match role {
                ProcessRole::Store | ProcessRole::Server => total.memory_bytes += resources::heap_bytes(process.pid())?,
                ProcessRole::Placement => {
                    total.compacted_revision = ScrapedMetrics::read(address).await?.sum("braid_compacted_revision")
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
            self.running.values_mut().try_for_each(|server| server.process.check_running())?;
            if self.sampled.elapsed() >= SAMPLE_INTERVAL {
                self.sample()?;
            }
            if let Ok(outcome) = timeout(POLL_INTERVAL, &mut work).await {
                return outcome;
            }
        }
    }

    pub async fn read(&mut self) -> CounterSample {
        for (name, server) in &self.running {
            if let Err(error) = server.read(self.counters.entry(server.process.pid()).or_default()).await {
                eprintln!("the counters of {name} are out of date: {error:#}");
            }
        }
        CounterSample {
            counters: self.counters.values().cloned().collect(),
            threads: self.threads(),
            at: Instant::now(),
        }
    }

    /// Empty if a server has exited.
    fn threads(&self) -> CpuTimes {
        CpuTimes::read(&self.running.values().map(|server| server.process.pid()).collect::<Vec<_>>())
            .unwrap_or_default()
    }

    fn sample(&mut self) -> anyhow::Result<()> {
        self.sampled = Instant::now();
        let (seconds, mut sizes) = (self.started.elapsed().as_secs_f64(), Vec::new());
        for name in self.manifest.store_ports.keys() {
            let mib = resources::disk_bytes(&self.directory.join(name).join("store/kv"))? as f64 / MIB;
            self.store_mib.entry(name.clone()).or_default().push((seconds, mib));
            sizes.push(format!("{mib:.0}"));
        }
        if self.printed.elapsed() >= PROGRESS_INTERVAL {
            self.printed = self.sampled;
            eprintln!("  {seconds:.0} s, {}: stores hold {} MiB", self.activity, sizes.join(", "));
        }
        Ok(())
    }

    async fn ready(&mut self, name: &str) -> anyhow::Result<()> {
        let ready = self.retry(async |servers| metrics::check(&servers.running[name].address, "/readyz").await).await;
        ready.with_context(|| format!("{name} is not ready"))
    }

    fn start_server(&mut self, role: ProcessRole, name: &str, port: u16) -> anyhow::Result<()> {
        let (placement, address, shape) = (address(self.manifest.placement_port), address(port), self.manifest.shape);
        let line = MemberCommandLine {
            role,
            name,
            data_dir: &self.directory.join(name),
            client: address.url(),
            listen: address.url(),
            advertised: None,
            placement: &[placement.to_string()],
            quota_bytes: None,
        };
        let mut args = line.args(System::Braid);
        match role {
            ProcessRole::Placement => {
                args.extend([format!("--initial-cluster={name}={address}"), format!("--replicas={}", shape.replicas)]);
                // A restore has to choose the regions itself.
                if !self.manifest.needs_restore {
                    args.extend(shape.space().split_flags(shape.regions));
                }
                let interval = self.plan.compaction_interval;
                args.extend(interval.map(|interval| format!("--auto-compaction-retention={}s", interval.as_secs())));
            }
            ProcessRole::Proxy => args.push(format!("--max-txn-ops={BATCH_KEYS}")),
            ProcessRole::Store | ProcessRole::Server => args.extend_from_slice(&self.plan.store_flags),
        }
        let (_limit, process) = self.spawn(name, args)?;
        self.running.insert(name.to_owned(), LifecycleServer { role, address, process, _limit });
        Ok(())
    }

    fn spawn(&self, name: &str, args: Vec<String>) -> anyhow::Result<(Option<MemoryCgroup>, ChildProcess)> {
        let group = format!("{}{name}", self.site);
        let limit = self.plan.memory_bytes.map(|bytes| MemoryCgroup::new(Path::new(ROOT), &group, bytes)).transpose();
        let limit = limit.context("cannot limit memory (--memory-mib 0 runs without a limit)")?;
        let spec = ProcessSpec {
            name: name.to_owned(),
            program: self.binary.path.clone(),
            args,
            env: Vec::new(),
            env_hidden_prefixes: vec!["ETCD_".into(), "BRAID_".into()],
            log: self.directory.join(format!("{name}.log")),
        };
        let process = ChildProcess::start(match &limit {
            Some(limit) => spec.in_group(limit.dir()),
            None => spec,
        })?;
        Ok((limit, process))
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
            disk_written_bytes: count(|cost| cost.disk_written_bytes),
            cpu_seconds: seconds(|cost| cost.cpu_seconds),
            store_cpu_seconds: seconds(|cost| cost.store_cpu_seconds),
            thread_cpu_seconds: threads.map(|(name, time)| (name, time.as_secs_f64())).collect(),
        }
    }
}

impl ClusterManifest {
    /// The directory's manifest, or that of a new cluster with `shape`.
    fn open(directory: &Path, shape: DataShape) -> anyhow::Result<Self> {
        let path = directory.join(MANIFEST);
        let json = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                shape.check()?;
                fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
                let is_empty = fs::read_dir(directory)?.next().is_none();
                ensure!(is_empty, "{} has other files: give an empty directory", directory.display());
                return Ok(Self { shape, placement_port: free_port()?, ..Self::default() });
            }
            json => json.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let manifest: Self =
            serde_json::from_slice(&json).with_context(|| format!("cannot parse {}", path.display()))?;
        for &port in manifest.store_ports.values().chain([&manifest.placement_port]) {
            TcpListener::bind(("127.0.0.1", port))
                .with_context(|| format!("the cluster needs port {port}: stop any run on a copy of its directory"))?;
        }
        let DataShape { keys, value_bytes, .. } = manifest.shape;
        eprintln!("reusing the cluster in {}, with {keys} values of {value_bytes} bytes", directory.display());
        Ok(manifest)
    }
}

impl LifecycleServer {
    /// Updates `total` to what the process has used since its start.
    async fn read(&self, total: &mut PhaseCost) -> anyhow::Result<()> {
        let pid = self.process.pid();
        total.cpu_seconds = resources::cpu_time(pid)?.as_secs_f64();
        total.store_cpu_seconds = if self.role == ProcessRole::Store { total.cpu_seconds } else { 0.0 };
        total.disk_read_bytes = resources::bytes_from_disk(pid)?;
        total.disk_written_bytes = resources::bytes_to_disk(pid)?;
        let page = ScrapedMetrics::read(&self.address).await?;
        total.failed_operators = page.sum_with("braid_placement_operators_ended_total", r#"end="failed""#);
        total.copies = page.sum("braid_raft_snapshots_received_total");
        total.bytes_moved = page.sum("braid_snapshot_received_bytes_total");
        Ok(())
    }

    async fn exited(&mut self, limit: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while self.process.exit_status()?.is_none() {
            ensure!(began.elapsed() < limit, "{} has not shut down in {limit:?}", self.process.spec().name);
            sleep(POLL_INTERVAL / 5).await;
        }
        Ok(())
    }
}

fn address(port: u16) -> EndpointAddress {
    format!("127.0.0.1:{port}").parse().expect("a valid endpoint")
}
