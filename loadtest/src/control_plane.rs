//! The store of a Kubernetes control plane: the objects of a cluster with many nodes, its steady life, and what disturbs it.
//!
//! 1. Three members start and get the objects, by puts or by `braid restore`.
//! 2. The API servers start together: each lists every resource in pages at one revision, and watches it from there on (`reflector`).
//! 3. Nodes renew their leases, pods come and go, one API server compacts (`steady_load`). This is measured.
//! 4. Life goes on during one `disturbance` after the other. What clients see is recorded for each of them.
//! 5. At the end, each `cache` must have what the `ledger` says was written.
//!
//! A wrong answer or event ends the run without a result. Slow and failed requests are results.

use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use tokio::process::Command;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::backup;
use crate::client::EndpointAddress;
use crate::cluster::{Binary, ClusterSetup, ProcessCluster, System, progress_flag};
use crate::faults::logs;
use crate::loader::Loader;
use crate::measure::FILLERS;
use crate::progress;
use crate::resources::{CpuTimes, resident_bytes_of_all};

mod api_server;
mod cache;
mod context;
mod disturbance;
mod ledger;
mod objectives;
pub mod objects;
mod reflector;
mod report;
mod retry;
mod stats;
mod steady_load;
pub mod values;

use api_server::ApiServer;
use context::ControlPlaneContext;
pub use disturbance::Disturbance;
use disturbance::DisturbedCluster;
pub use objectives::{Objective, Objectives};
use objects::{KubernetesObjects, Resource};
pub use report::{ClientSummary, ControlPlaneReport, DisturbanceReport, StartedClusterReport};
pub use stats::ApiRequestSummary;
use stats::ApiStats;
use steady_load::SteadyLoad;

/// How long a disturbance may take in a small cluster. It gets a millisecond more for each pod.
const DISTURBANCE_TIMEOUT: Duration = Duration::from_secs(120);

/// A member's quota for each pod: four times what the objects take, because there is history too.
const POD_QUOTA_BYTES: u64 = 32 << 10;

/// How long the cluster may take to start.
const READY: Duration = Duration::from_secs(60);

/// Interval between two updates of the progress bar.
const PROGRESS: Duration = Duration::from_secs(1);

/// What to run.
#[derive(Debug, Clone)]
pub struct ControlPlanePlan {
    /// Nodes of the cluster.
    pub nodes: u64,
    pub pods_per_node: u64,
    pub api_servers: usize,
    /// Time before the measurement.
    pub warmup: Duration,
    pub duration: Duration,
    /// Time between two compactions.
    pub compaction: Duration,
    /// How long an event is kept.
    pub event_ttl: Duration,
    /// What happens after the measurement, in this order.
    pub disturbances: Vec<Disturbance>,
    /// Time after each disturbance that still counts for it, and for which a killed server stays down.
    pub rest: Duration,
    /// Seed of the objects.
    pub seed: u64,
}

impl ControlPlanePlan {
    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.nodes > 0 && self.pods_per_node > 0, "the cluster must have a node, and each node a pod");
        ensure!(self.api_servers > 0, "there must be an API server");
        ensure!(!self.duration.is_zero(), "the measurement must take longer than 0 s");
        ensure!(!self.compaction.is_zero(), "there must be time between two compactions");
        Ok(())
    }

    /// When a disturbance or a start of API servers that begins now is given up.
    fn deadline(&self) -> Instant {
        Instant::now() + self.rest + DISTURBANCE_TIMEOUT + Duration::from_millis(self.nodes * self.pods_per_node)
    }

    /// The objects at the start.
    pub fn objects(&self) -> KubernetesObjects {
        KubernetesObjects::new(self.nodes, self.pods_per_node, self.seed)
    }
}

/// Starts three members in a directory, loads the objects and measures. `restores`: with `braid restore` instead of puts.
pub async fn run(
    binary: &Binary,
    plan: &ControlPlanePlan,
    restores: bool,
    dir: &Path,
) -> anyhow::Result<StartedClusterReport> {
    plan.check()?;
    ensure!(!restores || binary.system == System::Braid, "only braid restores backups of braid: load etcd by puts");
    for disturbance in &plan.disturbances {
        ensure!(disturbance.fits(binary.system), "{disturbance} needs braid: etcd has no regions and no stores");
    }
    let version = binary.version()?;
    // As kubeadm sets it, so that API servers learn soon that nothing has changed.
    let flags = vec![progress_flag(&version, 5)];
    let home = dir.join("cluster");
    std::fs::create_dir(&home).with_context(|| format!("cannot create the directory {}", home.display()))?;
    let quota_bytes = ClusterSetup::default().quota_bytes.max(plan.nodes * plan.pods_per_node * POD_QUOTA_BYTES);
    let mut cluster =
        ProcessCluster::start(binary, &ClusterSetup { flags, quota_bytes, ..ClusterSetup::default() }, &home)?;
    cluster.ready(READY).await?;
    let (endpoints, objects, start) = (cluster.endpoints(), plan.objects(), Instant::now());
    match restores {
        true => restore(binary, &endpoints, &objects, dir).await.context("braid restore")?,
        false => load(&endpoints, &objects).await?,
    }
    let load_seconds = start.elapsed().as_secs_f64();
    let (loaded, pids) = (cluster.written_bytes()?, cluster.pids());
    let stage = DisturbedCluster { cluster: &mut cluster, binary, dir: &home };
    let report = judged(&endpoints, &pids, plan, objects, Some(stage)).await;
    let troubles = server_failures(&mut cluster)?;
    let report =
        report.map_err(|error| troubles.iter().fold(error, |error, trouble| error.context(trouble.clone())))?;
    Ok(StartedClusterReport { version, load_seconds, disk_bytes: [loaded, cluster.written_bytes()?], troubles, report })
}

/// Puts all objects.
pub async fn load(endpoints: &[EndpointAddress], objects: &KubernetesObjects) -> anyhow::Result<()> {
    let (total, entries) = (objects.total(), objects.clone());
    let bar = progress::counting("loading", total);
    Loader::spread(endpoints, FILLERS).load(total, move |index| entries.entry(index), &bar).await?;
    bar.finish_and_clear();
    Ok(())
}

/// Measures a running cluster that has the objects. `servers` are its local processes, if they are to be measured. Of the disturbances,
/// only `relist` is possible.
pub async fn measure(
    endpoints: &[EndpointAddress],
    servers: &[u32],
    plan: &ControlPlanePlan,
    objects: KubernetesObjects,
) -> anyhow::Result<ControlPlaneReport> {
    plan.check()?;
    judged(endpoints, servers, plan, objects, None).await
}

/// Writes a backup with all objects, and restores it to an empty cluster.
async fn restore(
    binary: &Binary,
    endpoints: &[EndpointAddress],
    objects: &KubernetesObjects,
    dir: &Path,
) -> anyhow::Result<()> {
    let saved = dir.join("backup");
    tokio::task::block_in_place(|| backup::write(&saved, objects.total(), |index| objects.entry(index)))?;
    run_braid(binary, &["restore"], &saved, endpoints).await?;
    std::fs::remove_dir_all(&saved).with_context(|| format!("cannot remove {}", saved.display()))
}

/// Runs a command of braid with a directory of backups.
async fn run_braid(binary: &Binary, words: &[&str], dir: &Path, endpoints: &[EndpointAddress]) -> anyhow::Result<()> {
    let urls: Vec<_> = endpoints.iter().map(EndpointAddress::url).collect();
    let mut command = Command::new(&binary.path);
    command.args(words).arg(dir).args(["--endpoints", &urls.join(",")]).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await?;
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Servers that have exited, or have logged a broken invariant.
fn server_failures(cluster: &mut ProcessCluster) -> anyhow::Result<Vec<String>> {
    let mut troubles = Vec::new();
    for process in cluster.processes_mut().map(|member| &mut member.process) {
        troubles.extend(logs::of_process(process)?.into_iter().map(|violation| violation.text));
        if let Some(status) = process.exit_status()? {
            troubles.push(format!("{} has exited ({status}); {}", process.spec().name, process.log_tail(10)));
        }
    }
    Ok(troubles)
}

/// Runs the control plane until its end, or until the first wrong answer or event.
async fn judged(
    endpoints: &[EndpointAddress],
    pids: &[u32],
    plan: &ControlPlanePlan,
    objects: KubernetesObjects,
    stage: Option<DisturbedCluster<'_>>,
) -> anyhow::Result<ControlPlaneReport> {
    let context = Arc::new(ControlPlaneContext::new(endpoints, objects, plan.event_ttl));
    let servers = (0..plan.api_servers).map(|number| ApiServer::new(Arc::clone(&context), number % endpoints.len()));
    let plane = ControlPlaneRun { plan, context: &context, servers: servers.collect::<anyhow::Result<_>>()?, stage };
    let report = tokio::select! {
        violation = context.violation() => Err(violation),
        report = plane.live(pids) => report,
    };
    // The last event may have been wrong, and a list that is wrong fails without saying why.
    context.check().and(report)
}

/// A control plane during a run.
struct ControlPlaneRun<'a, 'b> {
    plan: &'a ControlPlanePlan,
    context: &'a ControlPlaneContext,
    servers: Arc<[ApiServer]>,
    stage: Option<DisturbedCluster<'b>>,
}

impl ControlPlaneRun<'_, '_> {
    async fn live(mut self, pids: &[u32]) -> anyhow::Result<ControlPlaneReport> {
        let (plan, context, begin) = (self.plan, self.context, Instant::now());
        self.start().await?;
        let (start_seconds, first_lists) = (begin.elapsed().as_secs_f64(), context.records.take());
        let life = SteadyLoad::start(Arc::clone(&self.servers), &context.objects, plan.compaction);
        sleep(plan.warmup).await;
        context.records.take();
        let (used, memory) = observe(pids, plan.duration).await?;
        let mut tallies = vec![context.records.take()];
        tallies[0].merge(&first_lists);
        let mut outcomes = Vec::new();
        for &disturbance in &plan.disturbances {
            eprintln!("disturbance: {disturbance}");
            let begin = Instant::now();
            outcomes.push((disturbance, self.disturb(disturbance).await, begin.elapsed()));
            // Calls that it has held up must not count for the next one.
            context.await_calls(plan.deadline()).await;
            sleep(plan.rest).await;
            tallies.push(context.records.take());
        }
        let left = life.end().await?;
        for resource in Resource::ALL {
            try_join_all(self.servers.iter().map(|server| server.complete(resource))).await?;
        }
        // What was in progress at the end counts too, or the slowest requests would be missing.
        tallies[outcomes.len()].merge(&context.records.take());
        let mut objectives = Objectives::of(&tallies.iter().collect::<Vec<&ApiStats>>());
        objectives.call.iter_mut().for_each(|call| call.met &= left.unfinished == 0);
        let disturbed = outcomes.into_iter().zip(&tallies[1..]);
        let disturbed =
            disturbed.map(|((which, outcome, took), tally)| DisturbanceReport::new(which, outcome, took, tally));
        let seconds = plan.duration.as_secs_f64();
        Ok(ControlPlaneReport {
            nodes: plan.nodes,
            objects: Resource::ALL.map(|resource| (resource.name(), context.objects.count(resource))).into(),
            start_seconds,
            seconds,
            steady: ClientSummary::of(&tallies[0]),
            disturbances: disturbed.collect(),
            run_objectives: objectives,
            missed: left.missed,
            unfinished: left.unfinished,
            server_cpus: used.servers.map(|time| time.as_secs_f64() / seconds),
            client_cpus: used.client.as_secs_f64() / seconds,
            server_memory_bytes: memory,
        })
    }

    /// Starts all API servers, and begins the ledger with what the first one has listed.
    async fn start(&self) -> anyhow::Result<()> {
        let starts = try_join_all(self.servers.iter().map(ApiServer::start));
        timeout_at(self.plan.deadline(), starts).await.with_context(|| {
            let pages = self.context.records.take().requests().remove("list page").unwrap_or_default();
            format!(
                "the API servers have not started in time: {} pages, errors {:?}",
                pages.latency.count, pages.errors
            )
        })??;
        for resource in Resource::ALL {
            let stamps = locked(&self.servers[0].cache(resource)).stamps.clone();
            let missing =
                (0..self.context.objects.count(resource)).filter(|&number| !stamps.get(number).exists()).count();
            ensure!(missing == 0, "WRONG: a list lacks {missing} of the {} that were loaded", resource.name());
            self.context.ledger.begin(resource, stamps);
        }
        Ok(())
    }

    /// Returns what was done.
    async fn disturb(&mut self, disturbance: Disturbance) -> anyhow::Result<String> {
        let deadline = self.plan.deadline();
        let stage = self.stage.as_mut().context("this needs members that loadtest has started");
        match disturbance {
            Disturbance::Relist => {
                timeout_at(deadline, self.servers[0].start()).await.context("it has not ended in time")??;
                Ok("an API server has listed everything".to_owned())
            }
            Disturbance::SplitMerge => stage?.split_and_merge(&self.context.objects, deadline).await,
            Disturbance::Backup => stage?.back_up(deadline).await,
            Disturbance::Kill => stage?.kill(self.plan.rest, deadline).await,
            Disturbance::Replace => stage?.replace(deadline).await,
            Disturbance::Join => stage?.join(deadline).await,
        }
    }
}

/// Reads CPU time from now to the end of the measurement, and memory at its end.
async fn observe(pids: &[u32], duration: Duration) -> anyhow::Result<(CpuTimes, Option<u64>)> {
    let (bar, begin, before) = (progress::timing("control plane", duration), Instant::now(), CpuTimes::read(pids)?);
    while begin.elapsed() < duration {
        bar.set_position(begin.elapsed().as_millis() as u64);
        sleep_until((begin + duration).min(Instant::now() + PROGRESS)).await;
    }
    let used = CpuTimes::read(pids)?.since(&before);
    bar.finish_and_clear();
    Ok((used, resident_bytes_of_all(pids)?))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
