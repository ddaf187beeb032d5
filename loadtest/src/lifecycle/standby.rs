//! The phase `standby`: a second cluster follows the backups of the first while its keys are overwritten, and takes over when it is lost.
//!
//! 1. [`StandbySite::start`] runs `braid backup follow` and `braid restore --follow`, and waits for the first load and the writes during it.
//! 2. [`StandbySite::follow`] samples lag and disk use until the traffic has written enough.
//! 3. [`StandbySite::take_over`] kills the source without a last backup, promotes the standby, and reads every key back.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_proto::etcd::etcdserverpb::PutRequest;
use tokio::time::Instant;

use super::backup::{self, remove_directory};
use super::ledger::WriteLedger;
use super::objects::ObjectGenerator;
use super::report::StandbyResult;
use super::servers::LifecycleCluster;
use super::traffic::LifecycleTraffic;
use crate::cluster::RunningCommand;
use crate::histogram::Latencies;
use crate::resources::written_bytes;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
/// Put to see that clients are served. It is outside the keys that are verified.
const PROBE_KEY: &str = "/promoted";

pub(super) struct StandbySite<'a> {
    cluster: LifecycleCluster<'a>,
    backups: PathBuf,
    backup_command: RunningCommand,
    restore_command: RunningCommand,
    lags: Latencies,
    result: StandbyResult,
}

impl<'a> StandbySite<'a> {
    /// Replaces what an earlier run has left in `directory`.
    pub async fn start(
        source: &mut LifecycleCluster<'a>,
        traffic: &LifecycleTraffic,
        directory: &'a Path,
    ) -> anyhow::Result<Self> {
        source.activity = "before standby".to_owned();
        source.restart_exited().await?;
        remove_directory(directory)?;
        let backups = directory.join("backup");
        fs::create_dir_all(&backups).with_context(|| format!("cannot create {}", backups.display()))?;
        let cluster = source.start_standby(directory).await?;
        let dest = backups.to_string_lossy();
        let backup_command = source.start_command("backup-follow", &["backup", "follow", &dest])?;
        let restore_command = cluster.start_command("restore-follow", &["restore", &dest, "--follow"])?;
        let (lags, result) = (Latencies::new(), StandbyResult::default());
        let mut site = Self { cluster, backups, backup_command, restore_command, lags, result };
        let mut loading = StallDetector::new("the standby's first load", source.plan.stall_timeout);
        while site.sample(source).await?.is_none() {
            // `backup follow` never stops writing under traffic, so only its first backup counts as progress.
            let is_backed_up = !backup::complete(&site.backups)?.is_empty();
            loading.check(if is_backed_up { site.cluster.database_bytes()? } else { written_bytes(&site.backups)? })?;
        }
        let (_, revision) = traffic.acknowledged();
        let mut catching_up = StallDetector::new("the standby", source.plan.stall_timeout);
        while let Some(followed) = site.sample(source).await?.filter(|followed| *followed < revision) {
            catching_up.check(followed.unsigned_abs())?;
        }
        Ok(site)
    }

    /// Returns when the traffic has written as many keys as the plan says.
    pub async fn follow(
        &mut self,
        source: &mut LifecycleCluster<'_>,
        traffic: &LifecycleTraffic,
    ) -> anyhow::Result<()> {
        let (plan, shape, (keys_before, _)) = (source.plan, source.manifest.shape, traffic.acknowledged());
        // On average, a request writes one key.
        let wanted = match plan.overwrite_seconds {
            Some(seconds) => u64::from(seconds) * u64::from(plan.rate),
            None => shape.keys * u64::from(plan.overwrite_times),
        };
        let mut printed = Instant::now();
        let minutes = wanted.div_ceil(60 * u64::from(plan.rate));
        eprintln!("  overwriting {wanted} keys takes {minutes} min at --rate {}", plan.rate);
        let mut writing = StallDetector::new("the traffic", plan.stall_timeout);
        let mut following = StallDetector::new("the standby", plan.stall_timeout);
        let mut timeline = RevisionTimeline::default();
        loop {
            let (keys, revision) = traffic.acknowledged();
            let written = keys - keys_before;
            self.result.written_bytes = written * shape.value_bytes as u64;
            timeline.0.push((Instant::now(), revision));
            let followed = self.sample(source).await?.context("the standby no longer follows")?;
            let lag = timeline.lag(followed, Instant::now());
            self.lags.record(lag);
            if written >= wanted {
                return Ok(());
            }
            writing.check(keys)?;
            following.check(followed.unsigned_abs())?;
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                eprintln!("  {written} of {wanted} keys are written; the standby lags {lag:.1?}");
            }
        }
    }

    /// Leaves the source stopped. Wrong keys are added to the violations of `ledger`, which must still have its writes.
    pub async fn take_over(
        mut self,
        source: &mut LifecycleCluster<'_>,
        objects: &ObjectGenerator,
        ledger: &mut WriteLedger,
    ) -> StandbyResult {
        let outcome = self.promote_and_verify(source, objects, ledger).await;
        StandbyResult {
            lag_median_seconds: self.lags.quantile(0.5).as_secs_f64(),
            lag_max_seconds: self.lags.quantile(1.0).as_secs_f64(),
            error: outcome.err().map(|error| format!("{error:#}")),
            ..self.result
        }
    }

    async fn promote_and_verify(
        &mut self,
        source: &mut LifecycleCluster<'_>,
        objects: &ObjectGenerator,
        ledger: &mut WriteLedger,
    ) -> anyhow::Result<()> {
        let lost = Instant::now();
        self.backup_command.process.kill()?;
        source.kill_all()?;
        self.cluster.activity = "promotion".to_owned();
        self.cluster.command(&["restore", &self.backups.to_string_lossy()]).await?;
        let pool = self.cluster.pool();
        pool.session(0).call(PutRequest { key: PROBE_KEY.into(), ..PutRequest::default() }).await?;
        self.result.failover_seconds = Some(lost.elapsed().as_secs_f64());
        self.result.standby_peak_disk_bytes = self.result.standby_peak_disk_bytes.max(self.cluster.disk_bytes()?);

        self.result.backup_bytes = written_bytes(&self.backups)?;
        self.result.full_backups = backup::complete(&self.backups)?.iter().filter(|name| name.is_full()).count();
        let mut promoted = WriteLedger::restored(ledger.contents_at(backup::revision(&self.backups)?));
        self.cluster.activity = "verify standby".to_owned();
        let found = self.cluster.supervise(objects.verify(&pool, &mut promoted)).await;
        ledger.violations.extend(promoted.violations.iter().map(|violation| format!("on the standby, {violation}")));
        self.result.keys_checked = found?;
        Ok(())
    }

    /// Waits for an interval, and notes the disk use. Returns the standby's revision, or none during its first load.
    async fn sample(&mut self, source: &mut LifecycleCluster<'_>) -> anyhow::Result<Option<i64>> {
        source.supervise(self.cluster.idle(SAMPLE_INTERVAL)).await?;
        self.backup_command.process.check_running()?;
        self.restore_command.process.check_running()?;
        let result = &mut self.result;
        result.source_peak_disk_bytes = result.source_peak_disk_bytes.max(source.disk_bytes()?);
        result.standby_peak_disk_bytes = result.standby_peak_disk_bytes.max(self.cluster.disk_bytes()?);
        let page = self.cluster.placement_metrics().await?;
        let differs = page.sum_with("braid_placement_standby", r#"state="differs""#) > 0;
        ensure!(!differs, "the standby's keys differ from the backups; {}", self.restore_command.process.log_tail(3));
        let is_following = page.sum_with("braid_placement_standby", r#"state="following""#) > 0;
        Ok(is_following.then(|| page.sum("braid_placement_standby_revision").cast_signed()))
    }
}

/// The source's newest acknowledged revision over time.
#[derive(Default)]
struct RevisionTimeline(Vec<(Instant, i64)>);

impl RevisionTimeline {
    /// The age of the oldest write above `revision`, counted from the sample before it. So it is too high by up to an interval.
    fn lag(&self, revision: i64, now: Instant) -> Duration {
        let first_missing = self.0.partition_point(|(_, acknowledged)| *acknowledged <= revision);
        self.0.get(first_missing.saturating_sub(1)).map_or(Duration::ZERO, |(time, _)| now - *time)
    }
}

/// Fails a wait whose measure of progress stands still.
struct StallDetector {
    what: &'static str,
    timeout: Duration,
    progress: u64,
    changed: Instant,
}

impl StallDetector {
    fn new(what: &'static str, timeout: Duration) -> Self {
        Self { what, timeout, progress: 0, changed: Instant::now() }
    }

    fn check(&mut self, progress: u64) -> anyhow::Result<()> {
        if progress != self.progress {
            (self.progress, self.changed) = (progress, Instant::now());
        }
        ensure!(self.changed.elapsed() < self.timeout, "{} has made no progress in {:?}", self.what, self.timeout);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_last_sample_whose_writes_the_standby_has() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let timeline = RevisionTimeline(vec![(at(0), 10), (at(1), 20), (at(2), 20), (at(3), 30)]);
        assert_eq!([5, 19, 20, 30].map(|revision| timeline.lag(revision, at(4)).as_secs()), [4, 4, 2, 1]);
    }
}
