//! A cluster grows, heals and shrinks under a light load: what clients notice, and what each phase costs.
//!
//! 1. `servers` starts the cluster in a directory, which may hold one from an earlier run (`manifest`).
//! 2. `objects` loads whatever keys are missing.
//! 3. `traffic` runs while `phase` performs each [`LifecyclePhase`]. A failed phase does not stop the run. The same traffic goes to a
//!    control cluster, which shares only the machine.
//! 4. `ledger` compares the watch's events with the writes, and `objects` reads every key back.
//! 5. `standby`, if that phase is named, takes over from the cluster, which is killed and then restarted.
//! 6. `backup` restores a new cluster in place of the old one, and every key is read back again.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::Instant;

use crate::cluster::{Binary, ClusterSetup};
use crate::sync_probe::SyncProbe;

mod backup;
mod ledger;
mod manifest;
mod objects;
mod phase;
mod report;
pub mod restarts;
mod servers;
mod small_cluster;
mod standby;
mod traffic;

use ledger::WriteLedger;
use manifest::ClusterManifest;
pub use objects::DataShape;
use objects::ObjectGenerator;
pub use phase::LifecyclePhase;
pub use report::{LifecycleReport, PhaseResult, StandbyResult};
use servers::{CounterSample, INITIAL_STORES, LifecycleCluster};
use small_cluster::SmallCluster;
use standby::StandbySite;
use traffic::LifecycleTraffic;

/// Enough for most transactions to span two regions, as in the measured cluster.
const CONTROL_REGIONS: u64 = 15;

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct LifecyclePlan {
    /// Of a new cluster. An existing one keeps its own.
    pub shape: DataShape,
    /// None: all that the number of replicas allows.
    pub phases: Option<Vec<LifecyclePhase>>,
    /// Memory limit of each process, including its page cache.
    pub memory_bytes: Option<u64>,
    /// Requests per second.
    pub rate: u32,
    /// Length of the steady phase.
    pub steady: Duration,
    /// A wait fails after this long without progress.
    pub stall_timeout: Duration,
    /// History older than this is compacted, at this interval.
    pub compaction_interval: Option<Duration>,
    /// The phase `standby` writes this many times the live data.
    pub overwrite_times: u32,
    /// Instead, it writes as many keys as `rate` does in this time.
    pub overwrite_seconds: Option<u32>,
    /// Kill `backup create` and `restore` once each, and run them again.
    pub interrupt: bool,
    /// Run a control cluster beside the measured one.
    pub control: bool,
    /// Scheduler settings, as `NAME=VALUE`.
    pub settings: Vec<String>,
    pub store_flags: Vec<String>,
}

/// Runs the plan in `directory`, and passes each row to `on_row` as it ends. `report` keeps the finished rows if this fails or is dropped.
pub async fn run(
    binary: &Binary,
    plan: &LifecyclePlan,
    directory: &Path,
    report: &mut LifecycleReport,
    on_row: &dyn Fn(&PhaseResult),
) -> anyhow::Result<()> {
    let standby_directory = &directory.join("standby");
    let manifest = ClusterManifest::open(directory, plan.shape)?;
    (report.version, report.shape) = (binary.version()?, manifest.shape);
    let phases = LifecyclePhase::select(plan.phases.as_deref(), report.shape.replicas)?;
    let (restores, only_restores) = (phases.contains(&LifecyclePhase::Restore), phases == [LifecyclePhase::Restore]);
    ensure!(
        only_restores || !manifest.needs_restore,
        "the last restore did not succeed: repeat it with --phases restore"
    );
    let has_backup = phases.contains(&LifecyclePhase::Backup) || manifest.backed_up.is_some();
    ensure!(has_backup || !restores, "--phases: restore needs backup");
    let servers = LifecycleCluster::start(binary, plan, directory, manifest).await?;
    let (objects, syncs) = (ObjectGenerator::new(report.shape), SyncProbe::start(directory)?);
    let mut run = LifecycleRun { plan, servers, standby_directory, objects, syncs, report, on_row };
    let must_load = (run.servers.manifest.loaded_regions.len() as u64) < run.report.shape.regions;
    if must_load {
        run.load().await?;
    }
    if !phases.is_empty() && !only_restores {
        if must_load {
            // Without a restart, the schedulers would move regions because of the load's rates.
            run.servers.shut_down().await?;
            drop(run.servers);
            let manifest = ClusterManifest::open(directory, plan.shape)?;
            run.servers = LifecycleCluster::start(binary, plan, directory, manifest).await?;
        }
        run.phases(binary, &phases).await?;
    }
    // A cluster with wrong keys is kept as evidence.
    if restores && run.servers.manifest.backed_up.is_some() && run.report.violations.is_empty() {
        run.restore().await?;
    }
    run.servers.shut_down().await?;
    run.report.check()
}

struct LifecycleRun<'a> {
    plan: &'a LifecyclePlan,
    servers: LifecycleCluster<'a>,
    standby_directory: &'a Path,
    objects: ObjectGenerator,
    syncs: SyncProbe,
    report: &'a mut LifecycleReport,
    on_row: &'a dyn Fn(&PhaseResult),
}

impl LifecycleRun<'_> {
    async fn load(&mut self) -> anyhow::Result<()> {
        // Regions are spread while they are empty, and stay in place during the load.
        self.servers.resume_schedulers().await?;
        self.servers.balanced(|_| true).await?;
        self.servers.admin.pause_schedulers(true).await?;
        let before = self.begin(LifecyclePhase::Load).await;
        let outcome = self.objects.load(&mut self.servers).await;
        let row = self.end(LifecyclePhase::Load, &before, outcome.map(|()| Instant::now())).await;
        let is_loaded = row.error.is_none();
        self.add(row);
        ensure!(is_loaded, "the load failed: repeat the command with the same --data-dir to continue it");
        Ok(())
    }

    /// Starts a cluster with the same processes, on the same disk, and its client.
    async fn start_control(&self, binary: &Binary) -> anyhow::Result<(LifecycleTraffic, SmallCluster)> {
        let (role_counts, replicas) = (Some([1, 1, INITIAL_STORES]), Some(self.report.shape.replicas.into()));
        let setup = ClusterSetup { separate_roles: true, role_counts, replicas, ..ClusterSetup::default() };
        let cluster = SmallCluster::start(binary, setup, CONTROL_REGIONS, self.servers.directory).await?;
        Ok((cluster.traffic(0, self.plan.rate).await?, cluster))
    }

    async fn phases(&mut self, binary: &Binary, phases: &[LifecyclePhase]) -> anyhow::Result<()> {
        self.servers.activity = "warm-up".to_owned();
        let mut control = match self.plan.control {
            true => {
                Some(self.start_control(binary).await.context("cannot start the control cluster (see --no-control)")?)
            }
            false => None,
        };
        self.servers.resume_schedulers().await?;
        if let Err(error) = self.servers.balanced(|_| true).await {
            eprintln!("starting although the cluster is not balanced: {error:#}");
        }
        // Before the traffic, which may never let RocksDB pause.
        self.servers.wait_for_compactions(self.plan.stall_timeout).await?;
        let mut traffic =
            LifecycleTraffic::start(self.servers.endpoint(), &self.objects, self.plan.rate, self.plan.stall_timeout)
                .await?;
        self.servers.idle(self.plan.steady / 6).await?;
        let mut backup_revision = None;
        let mut standby = None;
        for &phase in phases.iter().filter(|phase| phase.has_traffic()) {
            if phase == LifecyclePhase::Standby {
                let started = StandbySite::start(&mut self.servers, &traffic, self.standby_directory).await;
                standby = Some(started.context("cannot start the standby")?);
            }
            let control = control.as_mut().map(|(traffic, _)| traffic);
            let row = self.measure(phase, &mut traffic, control, standby.as_mut()).await;
            let has_succeeded = row.error.is_none();
            self.add(row);
            if phase == LifecyclePhase::Backup && phases.contains(&LifecyclePhase::Restore) {
                backup_revision = has_succeeded.then(|| backup::revision(&backup::path(&self.servers))).transpose()?;
            } else if phase == LifecyclePhase::Backup {
                backup::delete(&mut self.servers)?;
            }
        }
        drop(control);
        self.servers.restart_exited().await?;
        let mut ledger = traffic.finish().await?;
        if let Some(revision) = backup_revision {
            self.servers.manifest.backed_up = Some(ledger.contents_at(revision));
            self.servers.save()?;
        }
        if let Some(standby) = standby {
            self.report.standby = Some(standby.take_over(&mut self.servers, &self.objects, &mut ledger).await);
            self.servers.restart_exited().await?;
            // The restart skips revisions, so the last write's can be compacted. The newest one has the same keys.
            ledger.last_revision = 0;
        }
        self.report.events_checked = ledger.check_events();
        if phases.contains(&LifecyclePhase::Verify) {
            self.report.keys_checked = self.verify(&mut ledger).await;
        }
        self.report.violations = ledger.violations;
        Ok(())
    }

    /// Returns the number of keys that were found, or 0 if the phase has failed.
    async fn verify(&mut self, ledger: &mut WriteLedger) -> u64 {
        let before = self.begin(LifecyclePhase::Verify).await;
        let pool = self.servers.pool();
        let outcome = self.servers.supervise(self.objects.verify(&pool, ledger)).await;
        let found = *outcome.as_ref().unwrap_or(&0);
        let row = self.end(LifecyclePhase::Verify, &before, outcome.map(|_| Instant::now())).await;
        self.add(row);
        found
    }

    /// The backup is kept, so that a later run can repeat this.
    async fn restore(&mut self) -> anyhow::Result<()> {
        let mut ledger = WriteLedger::restored(self.servers.manifest.backed_up.clone().context("there is no backup")?);
        self.servers.activity = "before restore".to_owned();
        self.servers.replace_cluster().await?;
        let before = self.begin(LifecyclePhase::Restore).await;
        let outcome = backup::restore(&mut self.servers).await;
        let row = self.end(LifecyclePhase::Restore, &before, outcome.map(|()| Instant::now())).await;
        self.servers.manifest.needs_restore = row.error.is_some();
        self.add(row);
        self.servers.save()?;
        if !self.servers.manifest.needs_restore {
            self.report.restored_keys_checked = self.verify(&mut ledger).await;
        }
        self.report.violations.extend(ledger.violations);
        Ok(())
    }

    async fn measure(
        &mut self,
        phase: LifecyclePhase,
        traffic: &mut LifecycleTraffic,
        control: Option<&mut LifecycleTraffic>,
        standby: Option<&mut StandbySite<'_>>,
    ) -> PhaseResult {
        let prepared = phase.prepare(&mut self.servers).await;
        let before = self.begin(phase).await;
        let outcome = match (prepared, standby) {
            (Ok(()), Some(standby)) => standby.follow(&mut self.servers, traffic).await.map(|()| Instant::now()),
            (Ok(()), None) => phase.perform(&mut self.servers).await,
            (Err(error), _) => Err(error),
        };
        let mut row = self.end(phase, &before, outcome).await;
        let span = before.at..before.at + Duration::from_secs_f64(row.seconds);
        let window = traffic.window(span.clone()).await;
        (row.requests, row.p50_ms, row.p99_ms) = (window.latencies.count(), window.millis(0.5), window.millis(0.99));
        (row.max_ms, row.failed_requests) = (window.millis(1.0), window.errors.values().sum());
        row.max_event_ms = window.longest_event_millis();
        (row.slow_requests, row.slow_events) = (window.slow_requests, window.slow_events);
        row.request_errors = window.errors;
        if let Some(control) = control {
            let window = control.window(span).await;
            (row.control_p99_ms, row.control_failed_requests) = (window.millis(0.99), window.errors.values().sum());
            row.control_p99_ratio = row.p99_ms.zip(row.control_p99_ms).map(|(own, control)| own / control);
        }
        let steady = self.report.rows.iter().chain([&row]).find(|row| row.phase == LifecyclePhase::Steady.name());
        row.p99_ratio = steady.and_then(|steady| Some(row.p99_ms? / steady.p99_ms?));
        row.cpu_seconds_per_gib = row.cost.cpu_seconds_per_gib().filter(|_| phase == LifecyclePhase::Move);
        self.report.p99_ms = traffic.timeline(self.servers.started).await;
        self.report.store_mib.clone_from(&self.servers.store_mib);
        row
    }

    async fn begin(&mut self, phase: LifecyclePhase) -> CounterSample {
        self.servers.activity = phase.name();
        // Earlier syncs do not belong to this phase.
        self.syncs.take_longest_ms();
        self.servers.read().await
    }

    /// `outcome` has the time at which the phase ended. Its cost includes the compactions that it leaves behind.
    async fn end(
        &mut self,
        phase: LifecyclePhase,
        before: &CounterSample,
        outcome: anyhow::Result<Instant>,
    ) -> PhaseResult {
        let length = outcome.as_ref().map_or_else(|_| before.at.elapsed(), |end| *end - before.at);
        let (mut error, max_sync_ms) = (outcome.err(), self.syncs.take_longest_ms());
        if !matches!(
            phase,
            LifecyclePhase::Steady
                | LifecyclePhase::Backup
                | LifecyclePhase::Check
                | LifecyclePhase::Standby
                | LifecyclePhase::Verify
        ) {
            error = error.or(self.servers.wait_for_compactions(length.max(self.plan.steady)).await.err());
        }
        PhaseResult {
            phase: phase.name(),
            start_seconds: (before.at - self.servers.started).as_secs_f64(),
            seconds: length.as_secs_f64(),
            max_sync_ms,
            cost: self.servers.read().await.since(before),
            footprint: self.servers.footprint().await.ok(),
            commands: std::mem::take(&mut self.servers.command_runs),
            error: error.map(|error| format!("{error:#}")),
            ..PhaseResult::default()
        }
    }

    fn add(&mut self, row: PhaseResult) {
        (self.on_row)(&row);
        self.report.rows.push(row);
    }
}
