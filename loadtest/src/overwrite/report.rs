//! The figures of a run: of each window, of each phase, and of the whole.

use std::collections::BTreeMap;

use serde::Serialize;
use tokio::time::Instant;

use super::OverwritePlan;
use super::servers::ResourceSample;
use super::traffic::TrafficStats;
use crate::histogram::LatencySummary;

/// The results of a span of time. A request counts when it ends. Memory is that of the server with the most; the other figures of servers
/// are sums.
#[derive(Debug, Clone, Default, Serialize)]
pub struct OverwriteWindow {
    /// When it ended, in seconds since the load began, or since it ended.
    pub end_seconds: f64,
    /// Its length.
    pub seconds: f64,
    /// Latencies of updates, or of the transactions of the load.
    pub puts: LatencySummary,
    pub gets: LatencySummary,
    /// Keys that were loaded or updated.
    pub keys_put: u64,
    /// Answers that were "too many requests".
    pub refused: u64,
    /// Other errors.
    pub failed: u64,
    /// Gets that returned no value, or a wrong one.
    pub wrong: u64,
    /// Updates and gets that were still waiting for a client when their phase ended.
    pub unsent: u64,
    /// Failures and wrong values by their texts; only the first few texts.
    pub errors: BTreeMap<String, u64>,
    /// CPU time of the servers.
    pub cpu_seconds: f64,
    /// CPU time of this program.
    pub client_cpu_seconds: f64,
    /// Bytes written to disks: see [`crate::resources::BlockWrites`].
    pub written_bytes: u64,
    /// Bytes read from disks.
    pub read_bytes: u64,
    /// The most anonymous memory, which is read every second.
    pub heap_bytes: u64,
    /// Resident memory at its end, including mapped files.
    pub resident_bytes: u64,
    /// All that counts against the memory limit at its end, including the kernel's cache; none without a limit.
    pub memory_bytes: Option<u64>,
    /// Bytes of the servers' RocksDB directories, or of etcd's databases, at its end.
    pub kv_bytes: u64,
    /// Bytes of their data directories, including raft logs.
    pub disk_bytes: u64,
    /// Rows of history that braid deleted in it.
    pub rows_dropped: u64,
    /// Passes over a braid server's history that ended in it.
    pub passes: u64,
    /// braid's compacted revision at its end.
    pub compacted: u64,
}

/// The results of the load, or of a phase.
#[derive(Debug, Clone, Serialize)]
pub struct PhaseTotal {
    /// `load`, or the phase as it was given.
    pub name: String,
    /// All of it as one window.
    #[serde(flatten)]
    pub whole: OverwriteWindow,
    /// CPU time of all servers for each key that was put or read; none without any.
    pub cpu_us_each: Option<f64>,
    /// Bytes that all servers read from disks for each such key.
    pub read_bytes_each: Option<f64>,
    /// Bytes that one server wrote for each byte of keys and values that was put.
    pub written_per_byte: Option<f64>,
    /// The longest of the bare syncs that ran beside it, on the same disk.
    pub max_sync_ms: Option<f64>,
    /// CPU time of the servers' threads by their names, without threads that have ended.
    pub thread_seconds: BTreeMap<String, f64>,
}

/// The results of one program.
#[derive(Debug, Clone, Default, Serialize)]
pub struct OverwriteReport {
    /// Its path.
    pub program: String,
    pub version: String,
    /// Keys that the servers hold.
    pub keys: u64,
    /// Why the run ended early, if it did. The figures are those up to then.
    pub error: Option<String>,
    /// The load, unless the directory held all keys, and the phases.
    pub phases: Vec<PhaseTotal>,
    pub load_windows: Vec<OverwriteWindow>,
    /// The windows after the load. The remaining figures are of these.
    pub windows: Vec<OverwriteWindow>,
    /// Latencies of updates in windows in which history was deleted.
    pub while_dropping: LatencySummary,
    /// Latencies in the other windows.
    pub otherwise: LatencySummary,
    /// The median of the windows' 99th percentiles in microseconds, in windows in which history was deleted and in the others. Because it
    /// is a median, a few seconds of other work on the machine do not change it.
    pub p99_medians_us: (f64, f64),
    /// The most bytes in the RocksDB directories in the second quarter of the run, and in the last one.
    pub kv_bytes_max: (u64, u64),
}

impl OverwriteWindow {
    pub(super) fn new(
        origin: Instant,
        before: &ResourceSample,
        after: &ResourceSample,
        tally: &TrafficStats,
        heap_bytes: u64,
    ) -> Self {
        let cpu = after.cpu.since(&before.cpu);
        Self {
            end_seconds: (after.at - origin).as_secs_f64(),
            seconds: (after.at - before.at).as_secs_f64(),
            puts: tally.puts.summary(),
            gets: tally.gets.summary(),
            keys_put: tally.keys_put,
            refused: tally.refused,
            failed: tally.failed,
            wrong: tally.wrong,
            unsent: tally.unsent,
            errors: tally.errors.clone(),
            cpu_seconds: cpu.servers.unwrap_or_default().as_secs_f64(),
            client_cpu_seconds: cpu.client.as_secs_f64(),
            written_bytes: after.block_writes.since(before.block_writes, after.dirtied_bytes - before.dirtied_bytes),
            read_bytes: after.read_bytes - before.read_bytes,
            heap_bytes,
            resident_bytes: after.resident_bytes,
            memory_bytes: after.memory_bytes,
            kv_bytes: after.kv_bytes,
            disk_bytes: after.disk_bytes,
            rows_dropped: after.history.rows_dropped.saturating_sub(before.history.rows_dropped),
            passes: after.history.passes.saturating_sub(before.history.passes),
            compacted: after.history.compacted,
        }
    }

    /// A count of this window, for each second.
    pub fn rate(&self, count: u64) -> f64 {
        count as f64 / self.seconds
    }

    /// An amount of this window, for each key that was put or read.
    pub fn each(&self, amount: f64) -> Option<f64> {
        per(amount, self.keys_put + self.gets.count)
    }
}

impl PhaseTotal {
    pub(super) fn new(
        name: String,
        plan: &OverwritePlan,
        whole: OverwriteWindow,
        before: &ResourceSample,
        after: &ResourceSample,
        max_sync_ms: Option<f64>,
    ) -> Self {
        let threads = after.cpu.since(&before.cpu).groups;
        let bytes_put = whole.keys_put * plan.records.entry_bytes();
        Self {
            name,
            cpu_us_each: whole.each(whole.cpu_seconds * 1e6),
            read_bytes_each: whole.each(whole.read_bytes as f64),
            written_per_byte: per(whole.written_bytes as f64, bytes_put * plan.servers as u64),
            thread_seconds: threads.into_iter().map(|(name, time)| (name, time.as_secs_f64())).collect(),
            whole,
            max_sync_ms,
        }
    }
}

impl OverwriteReport {
    /// Fails if the run ended early, a request failed, or a value was wrong.
    pub fn check(&self) -> anyhow::Result<()> {
        if let Some(error) = &self.error {
            anyhow::bail!("{}: {error}", self.program);
        }
        let sum = |count: fn(&OverwriteWindow) -> u64| self.phases.iter().map(|phase| count(&phase.whole)).sum::<u64>();
        let (failed, wrong) = (sum(|whole| whole.failed), sum(|whole| whole.wrong));
        anyhow::ensure!(failed + wrong == 0, "{}: {failed} requests failed, {wrong} values were wrong", self.program);
        Ok(())
    }

    /// Sets the figures that follow from the windows.
    pub(super) fn sum_up(&mut self) {
        let (windows, quarter) = (&self.windows, self.windows.len() / 4);
        let most = |windows: &[OverwriteWindow]| windows.iter().map(|window| window.kv_bytes).max().unwrap_or(0);
        self.kv_bytes_max = (most(&windows[quarter..2 * quarter]), most(&windows[windows.len() - quarter..]));
        self.p99_medians_us = (median_p99(windows, true), median_p99(windows, false));
    }
}

fn per(amount: f64, count: u64) -> Option<f64> {
    (count > 0).then(|| amount / count as f64)
}

/// The median 99th percentile of the windows with updates in which history was deleted, or of the others; 0 without any.
fn median_p99(windows: &[OverwriteWindow], dropping: bool) -> f64 {
    let side = windows.iter().filter(|window| window.keys_put > 0 && (window.rows_dropped > 0) == dropping);
    let mut p99s: Vec<f64> = side.map(|window| window.puts.p99_us).collect();
    p99s.sort_unstable_by(f64::total_cmp);
    p99s.get(p99s.len() / 2).copied().unwrap_or(0.0)
}
