//! The results of a run, as JSON, as a table and as a chart.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{bail, ensure};
use serde::Serialize;

use super::{DataShape, LifecyclePhase};
use crate::plot::{Panel, Plot};

pub(super) const MIB: f64 = (1 << 20) as f64;

/// The results of a run. Times count from the start of the servers, which are restarted after the load.
#[derive(Debug, Default, Serialize)]
pub struct LifecycleReport {
    pub version: String,
    #[serde(flatten)]
    pub shape: DataShape,
    pub rows: Vec<PhaseResult>,
    pub keys_checked: u64,
    pub restored_keys_checked: u64,
    pub events_checked: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyResult>,
    /// The first few wrong keys, gets and events.
    pub violations: Vec<String>,
    /// Seconds, and the p99 around then.
    pub p99_ms: Vec<(f64, f64)>,
    /// For each store: seconds, and the size of its database.
    pub store_mib: BTreeMap<String, Vec<(f64, f64)>>,
}

/// The results of a phase.
#[derive(Debug, Default, Serialize)]
pub struct PhaseResult {
    pub phase: String,
    pub start_seconds: f64,
    pub seconds: f64,
    pub requests: u64,
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    pub max_ms: Option<f64>,
    /// From the start of a write to its watch event.
    pub max_event_ms: Option<f64>,
    /// The longest of the bare syncs that ran beside the phase, on the same disk.
    pub max_sync_ms: Option<f64>,
    /// Requests that took over 100 ms.
    pub slow_requests: u64,
    /// Writes whose events took over 100 ms.
    pub slow_events: u64,
    /// Of the control cluster, over the same time.
    pub control_p99_ms: Option<f64>,
    /// `p99_ms` relative to that.
    pub control_p99_ratio: Option<f64>,
    pub control_failed_requests: u64,
    /// Relative to the first steady phase.
    pub p99_ratio: Option<f64>,
    pub failed_requests: u64,
    pub request_errors: BTreeMap<String, u64>,
    #[serde(flatten)]
    pub cost: PhaseCost,
    /// Of a single move: the CPU of all stores, including the steady load.
    pub cpu_seconds_per_gib: Option<f64>,
    /// None if a server has exited.
    pub footprint: Option<StoreFootprint>,
    /// The runs of `backup create` or `restore`: two if it was interrupted.
    pub commands: Vec<CommandRun>,
    /// Why the phase failed.
    pub error: Option<String>,
}

/// What the phase `standby` has measured, and the failover after it.
#[derive(Debug, Default, Serialize)]
pub struct StandbyResult {
    /// Values that were written after the standby's first load.
    pub written_bytes: u64,
    /// The age of the oldest acknowledged write that the standby lacks, sampled every second.
    pub lag_median_seconds: f64,
    pub lag_max_seconds: f64,
    /// Of all stores, including raft logs and preallocated space.
    pub source_peak_disk_bytes: u64,
    pub standby_peak_disk_bytes: u64,
    pub backup_bytes: u64,
    /// More than one means that the chain of backups had a gap.
    pub full_backups: usize,
    /// From the kill of the source until the standby has acknowledged a put.
    pub failover_seconds: Option<f64>,
    pub keys_checked: u64,
    /// Why the promotion or the verification failed.
    pub error: Option<String>,
}

/// What all stores occupy after a phase. Figures per key are for one replica.
#[derive(Debug, Default, Serialize)]
pub struct StoreFootprint {
    /// Including raft logs and preallocated space.
    pub disk_bytes: u64,
    pub disk_bytes_per_key: f64,
    pub database_bytes: u64,
    /// Resident, without the page cache.
    pub memory_bytes: u64,
    pub memory_bytes_per_key: f64,
    /// Of each server, since its start.
    pub peak_memory_bytes: BTreeMap<String, u64>,
    pub compacted_revision: u64,
}

/// What one run of a command has used.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct CommandRun {
    pub killed: bool,
    pub seconds: f64,
    pub cpu_seconds: f64,
    pub peak_memory_bytes: u64,
    /// From files, cached or not.
    pub read_bytes: u64,
    /// The size of the backup afterwards.
    pub backup_bytes: u64,
}

/// What the servers did in a phase and in the compactions after it.
#[derive(Debug, Clone, Default, Serialize)]
pub struct PhaseCost {
    /// The time that these figures cover.
    pub cost_seconds: f64,
    pub failed_operators: u64,
    /// Raft snapshots that were received completely.
    pub copies: u64,
    /// Bytes of raft snapshots that were received, including abandoned ones.
    pub bytes_moved: u64,
    pub disk_read_bytes: u64,
    /// See [`crate::resources::BlockWrites`].
    pub disk_written_bytes: u64,
    pub cpu_seconds: f64,
    pub store_cpu_seconds: f64,
    /// By thread name, without threads that have ended.
    pub thread_cpu_seconds: BTreeMap<String, f64>,
}

impl PhaseCost {
    /// An upper bound. The steady load is not subtracted, because its CPU time can vary by more than a move costs.
    pub(super) fn cpu_seconds_per_gib(&self) -> Option<f64> {
        let gib = self.bytes_moved as f64 / MIB / 1024.0;
        (gib > 0.0).then(|| self.store_cpu_seconds / gib)
    }
}

impl LifecycleReport {
    /// Fails after a violation or a failed phase. Failed requests and operators are only counted.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(self.violations.is_empty(), "keys or events are wrong:\n  {}", self.violations.join("\n  "));
        let failed: Vec<_> = self.rows.iter().filter(|row| row.error.is_some()).map(|row| &row.phase[..]).collect();
        ensure!(failed.is_empty(), "these phases failed: {}", failed.join(", "));
        if let Some(error) = self.standby.as_ref().and_then(|standby| standby.error.as_ref()) {
            bail!("the standby could not take over: {error}");
        }
        Ok(())
    }

    /// Draws the phases that ran under traffic, but none after a join: their latency peaks would dwarf it.
    pub fn svg(&self) -> String {
        let without_traffic =
            [LifecyclePhase::Load, LifecyclePhase::Verify, LifecyclePhase::Restore].map(LifecyclePhase::name);
        let rows = self.rows.iter().filter(|row| !without_traffic.contains(&row.phase));
        let origin = rows.clone().next().map_or(0.0, |row| row.start_seconds);
        let mut from_join = rows.clone().skip_while(|row| row.phase != LifecyclePhase::Join.name());
        let subject = if from_join.next().is_some() { "Stores join" } else { "Life cycle of" };
        let end = from_join.next().map_or(f64::INFINITY, |row| row.start_seconds);
        let rows = rows.filter(|row| row.start_seconds < end);
        // A p99 is drawn in the middle of its window, which must not reach into the next phase.
        let half_window = self.p99_ms.windows(2).next().map_or(0.0, |pair| (pair[1].0 - pair[0].0) / 2.0);
        let shown = origin..end - half_window;
        let line = |name: &str, points: &[(f64, f64)]| {
            let points = points.iter().filter(|point| shown.contains(&point.0));
            (name.to_owned(), points.map(|&(time, value)| (time - origin, value)).collect())
        };
        let DataShape { keys, value_bytes, replicas, .. } = self.shape;
        let gigabytes = (keys * value_bytes as u64 / 1_000_000) as f64 / 1e3;
        let stores = self.store_mib.iter().map(|(name, points)| line(name, points)).collect();
        Plot {
            title: format!("{subject} a cluster with {gigabytes} GB"),
            subtitle: format!("{}; {keys} values of {value_bytes} bytes; replicas: {replicas}", self.version),
            x_unit: "s",
            marks: rows.map(|row| (row.start_seconds - origin, row.phase.clone())).collect(),
            panels: vec![
                Panel { title: "Request latency, ms", lines: vec![line("p99", &self.p99_ms)] },
                Panel { title: "Database size, MiB", lines: stores },
            ],
        }
        .svg()
    }
}

impl PhaseResult {
    /// The column titles for rows as they are displayed.
    pub const HEADER: &str = concat!(
        "                          p50      p99    p99 /   failed    failed             moved     read  written      CPU\n",
        "phase        seconds       ms       ms   steady requests operators   copies      MiB      MiB      MiB  seconds"
    );
}

impl fmt::Display for PhaseResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cost = &self.cost;
        write!(f, "{:<11}", self.phase)?;
        for value in [Some(self.seconds), self.p50_ms, self.p99_ms, self.p99_ratio] {
            write!(f, "{:>9}", value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}")))?;
        }
        write!(f, "{:>9}{:>10}{:>9}", self.failed_requests, cost.failed_operators, cost.copies)?;
        for bytes in [cost.bytes_moved, cost.disk_read_bytes, cost.disk_written_bytes] {
            write!(f, "{:>9.0}", bytes as f64 / MIB)?;
        }
        write!(f, "{:>9.1}", cost.cpu_seconds)?;
        if let Some(longest) = self.max_ms {
            write!(f, "\n  requests: longest {longest:.0} ms, {} over 100 ms", self.slow_requests)?;
        }
        if let Some(longest) = self.max_event_ms {
            write!(f, "; watch events: longest {longest:.0} ms, {} over 100 ms", self.slow_events)?;
        }
        if let Some(longest) = self.max_sync_ms {
            write!(f, "\n  bare syncs of the same disk: longest {longest:.0} ms")?;
        }
        if let Some((p99, ratio)) = self.control_p99_ms.zip(self.control_p99_ratio) {
            let failed = self.control_failed_requests;
            write!(f, "\n  control cluster: p99 {p99:.1} ms, {failed} failed; p99 / control: {ratio:.1}")?;
        }
        if let Some(seconds) = self.cpu_seconds_per_gib {
            write!(f, "\n  {seconds:.1} CPU seconds per GiB moved, on all stores, including the steady load")?;
        }
        for run in &self.commands {
            let [memory, read, backup] =
                [run.peak_memory_bytes, run.read_bytes, run.backup_bytes].map(|bytes| bytes as f64 / MIB);
            let ending = if run.killed { "was killed" } else { "finished" };
            write!(f, "\n  the command {ending} after {:.1} s: {:.1} CPU seconds, ", run.seconds, run.cpu_seconds)?;
            write!(f, "peak memory {memory:.0} MiB, read {read:.0} MiB; the backup has {backup:.0} MiB")?;
        }
        let shows_footprint =
            [LifecyclePhase::Load, LifecyclePhase::Verify].map(LifecyclePhase::name).contains(&self.phase);
        if let Some(footprint) = self.footprint.as_ref().filter(|_| shows_footprint) {
            let (disk, memory) = (footprint.disk_bytes_per_key, footprint.memory_bytes_per_key);
            write!(f, "\n  per key and replica, the stores use {disk:.0} bytes of disk and {memory:.1} of memory")?;
        }
        if let Some(footprint) = self.footprint.as_ref().filter(|_| self.phase == LifecyclePhase::Standby.name()) {
            write!(f, "\n  history is compacted up to revision {}", footprint.compacted_revision)?;
        }
        for (error, count) in self.request_errors.iter().take(5) {
            write!(f, "\n  {count} failed with: {error}")?;
        }
        self.error.iter().try_for_each(|error| write!(f, "\n  FAILED: {error}"))
    }
}

impl fmt::Display for StandbyResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [written, source, standby, backups] =
            [self.written_bytes, self.source_peak_disk_bytes, self.standby_peak_disk_bytes, self.backup_bytes]
                .map(|bytes| bytes as f64 / MIB);
        let (median, max) = (self.lag_median_seconds, self.lag_max_seconds);
        writeln!(f, "standby lag while {written:.0} MiB were written: median {median:.1} s, maximum {max:.1} s")?;
        write!(f, "  peak disk use: source {source:.0} MiB, standby {standby:.0} MiB")?;
        if let Some(seconds) = self.failover_seconds {
            write!(f, "; backups: {backups:.0} MiB, {} full", self.full_backups)?;
            let keys = self.keys_checked;
            write!(f, "\n  clients were served {seconds:.1} s after the source's loss; checked {keys} keys")?;
        }
        self.error.iter().try_for_each(|error| write!(f, "\n  FAILED: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_omits_the_phases_after_a_join() {
        let row = |phase: LifecyclePhase, start_seconds: f64| PhaseResult {
            phase: phase.name(),
            start_seconds,
            ..PhaseResult::default()
        };
        let mut report = LifecycleReport {
            rows: vec![row(LifecyclePhase::Steady, 0.0), row(LifecyclePhase::Join, 3.0)],
            p99_ms: vec![(1.5, 5.0), (4.5, 50.0)],
            ..LifecycleReport::default()
        };
        let join_alone = report.svg();
        report.rows.push(row(LifecyclePhase::Lost, 8.0));
        report.p99_ms.push((7.5, 900.0));
        assert_eq!(report.svg(), join_alone);
    }

    #[test]
    fn cpu_per_gib_counts_all_store_cpu_and_needs_moved_bytes() {
        let cost =
            |bytes_moved| PhaseCost { bytes_moved, store_cpu_seconds: 3.0, cost_seconds: 60.0, ..PhaseCost::default() };
        assert_eq!([cost(512 << 20).cpu_seconds_per_gib(), cost(0).cpu_seconds_per_gib()], [Some(6.0), None]);
    }
}
