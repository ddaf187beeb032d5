//! The results of one run, as JSON (the fields below) and as text.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::time::Duration;

use serde::Serialize;

use crate::histogram::{Latencies, LatencySummary};
use crate::resources::{CpuTimes, ResidentMemory};
use crate::runner::{RunPlan, ThreadResults};
use crate::watch::{self, WatchLoadShape};
use crate::workload::OpKind;

/// The results of one run.
#[derive(Debug, Clone, Default, Serialize)]
pub struct RunReport {
    /// Name of the workload.
    pub workload: String,
    /// Workers.
    pub clients: usize,
    /// TCP connections.
    pub connections: usize,
    /// Keys and value size.
    pub keys: u64,
    pub value_bytes: usize,
    /// Scheduled operations per second; none for a closed loop.
    pub rate: Option<f64>,
    /// Length of the window.
    pub seconds: f64,
    /// Operations that succeeded within the window.
    pub operations: u64,
    /// The same per second.
    pub operations_per_second: f64,
    /// Latency of all types of operations together.
    pub latency: LatencySummary,
    /// Latency of each type that occurred.
    pub kinds: BTreeMap<&'static str, LatencySummary>,
    /// Failed operations by code and text.
    pub errors: BTreeMap<String, u64>,
    /// Workers that were still busy when the run was aborted.
    pub unfinished: u64,
    /// With a rate: scheduled operations for which no client was free by the end. If there are many, the latencies are those of a queue.
    pub backlog: Option<u64>,
    /// With a rate: how late free workers started. This delay is caused by the client itself.
    pub lateness: Option<LatencySummary>,
    /// CPU time of this process for each operation.
    pub client_cpu_us_per_operation: f64,
    /// CPU time of the server processes for each operation, if any were named.
    pub server_cpu_us_per_operation: Option<f64>,
    /// The same by groups of threads, if thread names show them.
    pub server_cpu_us_by_threads: BTreeMap<String, f64>,
    /// The same for the busiest server process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busiest_cpu_us_per_operation: Option<f64>,
    /// Memory of all server processes, if any were named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_memory: Option<ResidentMemory>,
    /// Watches: operations are the events delivered, `clients` are the watches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watching: Option<WatchResults>,
}

/// Additional results for watches.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct WatchResults {
    /// The shape of the load.
    pub shape: WatchLoadShape,
    /// Puts acknowledged per second, warm-up included.
    pub puts_per_second: f64,
    /// Puts whose events were checked: every watch saw them once and in order.
    pub puts_checked: u64,
}

/// CPU time for each operation, in microseconds.
#[derive(Debug, Clone)]
pub(crate) struct CpuPerOp {
    /// This process.
    pub(crate) client: f64,
    pub(crate) servers: Option<f64>,
    pub(crate) busiest: Option<f64>,
    /// Groups of their threads.
    pub(crate) groups: BTreeMap<String, f64>,
}

impl CpuPerOp {
    pub(crate) fn new(used: &CpuTimes, operations: u64) -> Self {
        let each = |time: Duration| time.as_secs_f64() * 1e6 / operations.max(1) as f64;
        let groups = used.groups.iter().map(|(name, &time)| (name.clone(), each(time)));
        Self {
            client: each(used.client),
            servers: used.servers.map(each),
            busiest: used.busiest().map(each),
            groups: groups.collect(),
        }
    }
}

impl RunReport {
    pub(crate) fn new(plan: &RunPlan, measured: ThreadResults, used: &CpuTimes) -> Self {
        let mut all = Latencies::new();
        let operations = OpKind::ALL.iter().filter(|kind| kind.is_operation());
        operations.for_each(|&kind| all.merge(&measured.latencies[kind as usize]));
        let kinds = OpKind::ALL.iter().map(|&kind| (kind.name(), measured.latencies[kind as usize].summary()));
        let seconds = plan.duration.as_secs_f64();
        let cpu = CpuPerOp::new(used, measured.completed);
        Self {
            workload: plan.workload.to_string(),
            clients: plan.clients,
            connections: plan.layout().0,
            keys: plan.keys.count,
            value_bytes: plan.keys.value_bytes,
            rate: plan.rate,
            seconds,
            operations: measured.completed,
            operations_per_second: measured.completed as f64 / seconds,
            latency: all.summary(),
            kinds: kinds.filter(|(_, summary)| summary.count > 0).collect(),
            errors: measured.errors,
            unfinished: measured.unfinished,
            backlog: plan.rate.map(|_| measured.backlog),
            lateness: plan.rate.map(|_| measured.lateness.summary()),
            client_cpu_us_per_operation: cpu.client,
            server_cpu_us_per_operation: cpu.servers,
            server_cpu_us_by_threads: cpu.groups,
            busiest_cpu_us_per_operation: cpu.busiest,
            server_memory: None,
            watching: None,
        }
    }

    /// With a rate: whether the server kept up with the schedule. A backlog of less than 1% is a short delay near the end.
    pub fn kept_up(&self) -> bool {
        let scheduled = self.rate.map_or(0.0, |rate| rate * self.seconds);
        self.backlog.is_none_or(|backlog| backlog as f64 <= scheduled / 100.0)
    }

    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }
}

impl fmt::Display for RunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { workload, clients, connections, keys, value_bytes, seconds, .. } = self;
        let pace = self.rate.map_or_else(|| "closed loop".to_owned(), |rate| format!("{rate} operations/s scheduled"));
        match &self.watching {
            None => writeln!(f, "{workload}: {clients} clients on {connections} connections, {pace}, {seconds:.1} s")?,
            Some(WatchResults { shape, .. }) => {
                writeln!(f, "{workload}: {shape}, {}, {seconds:.1} s", watch::pace(shape, self.rate))?;
            }
        }
        writeln!(f, "{keys} keys, values of {value_bytes} bytes")?;
        writeln!(f)?;
        match &self.watching {
            None => writeln!(f, "operations      {} ({:.0}/s)", self.operations, self.operations_per_second)?,
            Some(WatchResults { puts_per_second, puts_checked, .. }) => {
                writeln!(f, "events          {} ({:.0}/s)", self.operations, self.operations_per_second)?;
                writeln!(f, "puts            {puts_per_second:.0}/s")?;
                writeln!(f, "checked         {puts_checked} puts: every watch saw its own once, in order")?;
            }
        }
        writeln!(f, "client CPU      {:.1} us per operation", self.client_cpu_us_per_operation)?;
        if let Some(cpu) = self.server_cpu_us_per_operation {
            writeln!(f, "server CPU      {cpu:.1} us per operation")?;
            let mut groups: Vec<_> = self.server_cpu_us_by_threads.iter().collect();
            groups.sort_by(|(_, a), (_, b)| b.total_cmp(a));
            for (name, cpu) in groups.into_iter().take(GROUPS_SHOWN) {
                writeln!(f, "  {name:<16}{cpu:>8.1}")?;
            }
        }
        if let Some(ResidentMemory { before_bytes, after_bytes }) = self.server_memory {
            let [before, after] = [before_bytes, after_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
            writeln!(f, "server memory   {before:.1} MiB before the clients came, {after:.1} MiB at the end")?;
        }
        writeln!(f)?;
        writeln!(f, "latency, ms       count      mean       p50       p90       p99     p99.9       max")?;
        for (name, summary) in &self.kinds {
            writeln!(f, "{name:<13}{}", row(summary))?;
        }
        if self.kinds.len() > 1 && self.watching.is_none() {
            writeln!(f, "{:<13}{}", "all", row(&self.latency))?;
        }
        if let Some(lateness) = self.lateness.as_ref().filter(|lateness| lateness.count > 0) {
            writeln!(f, "{:<13}{}", "client late", row(lateness))?;
        }
        if let (false, Some(backlog), Some(rate)) = (self.kept_up(), self.backlog, self.rate) {
            writeln!(
                f,
                "CANNOT KEEP UP  {rate} operations/s were scheduled, but only {:.0}/s done: at the end {backlog} \
                 still waited for a free client. The latencies are those of a growing queue: lower --rate, or raise \
                 --clients if the server was not busy",
                self.operations_per_second
            )?;
        }
        for (text, count) in &self.errors {
            writeln!(f, "FAILED          {count} x {text}")?;
        }
        if self.unfinished > 0 {
            writeln!(f, "UNFINISHED      {} clients still waited when the run was aborted", self.unfinished)?;
        }
        Ok(())
    }
}

/// How many groups of threads the text shows: the busiest.
const GROUPS_SHOWN: usize = 8;

fn row(summary: &LatencySummary) -> String {
    let mut text = format!("{:>10}", summary.count);
    let LatencySummary { mean_us, p50_us, p90_us, p99_us, p999_us, max_us, .. } = *summary;
    for micros in [mean_us, p50_us, p90_us, p99_us, p999_us, max_us] {
        write!(text, "{:>10.3}", micros / 1e3).expect("writing to a string never fails");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_of_more_than_one_in_a_hundred_is_told() {
        let of = |rate, backlog| RunReport { rate, backlog, seconds: 2.0, ..RunReport::default() };
        for (report, kept_up) in [
            (of(Some(500.0), Some(0)), true),
            (of(Some(500.0), Some(10)), true),
            (of(Some(500.0), Some(11)), false),
            (of(None, None), true),
        ] {
            assert_eq!(report.kept_up(), kept_up, "{report}");
            assert_eq!(report.to_string().contains("CANNOT KEEP UP"), !kept_up, "{report}");
        }
    }
}
