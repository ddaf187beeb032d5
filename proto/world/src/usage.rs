//! What this process uses of its machine, as Linux tells it. A simulation draws the use of CPU.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use procfs::process::{Process, Stat};
use procfs::{CpuTime, CurrentSI as _, KernelStats};

use crate::clocks::MonotonicTime;
use crate::{resource_limits, world};

/// The usual number of periods of a CPU quota in a second. The kernel counts only those in which the process runs.
const PERIODS_PER_SECOND: f64 = 10.0;

/// Measures from one call to the next.
pub struct UsageSampler(Option<KernelCounters>);

/// What was used between two calls. 100 per cent of CPU are one core.
#[derive(Debug, Default, PartialEq)]
pub struct ResourceUsage {
    /// Of all threads, including those that have ended; `None`: unknown.
    pub cpu_percent: Option<f64>,
    /// How many the process may use.
    pub cores: f64,
    /// The name of each thread, of at most 15 bytes, and its CPU.
    pub threads: Vec<(String, f64)>,
    /// What all processes use of all cores.
    pub machine_percent: u32,
    /// In how many of a hundred periods the process has used up its CPU quota.
    pub throttled_percent: u32,
    /// Read from disks, and written to them.
    pub disk_bytes_per_second: [u64; 2],
}

/// What the kernel has counted until a moment.
#[derive(Default)]
struct KernelCounters {
    at: MonotonicTime,
    process: Option<TaskCpu>,
    threads: BTreeMap<i32, TaskCpu>,
    /// The busy time and the whole time of all cores.
    machine: [u64; 2],
    /// See [`resource_limits::throttling`].
    throttling: [u64; 2],
    /// Read from disks, and changed in the page cache.
    disk_bytes: [u64; 2],
    /// See [`resource_limits::block_writes`].
    block_writes: Option<u64>,
}

/// A thread, or the whole process.
#[derive(Debug, PartialEq, Eq)]
struct TaskCpu {
    name: String,
    /// Its CPU time, in hundredths of a second.
    cpu_ticks: u64,
}

impl UsageSampler {
    /// Begins the first measurement.
    pub fn start() -> Self {
        Self((!world::is_simulated()).then(KernelCounters::now))
    }

    /// Ends a measurement and begins the next, unless it is younger than `at_least`.
    pub fn take(&mut self, at_least: Duration) -> Option<ResourceUsage> {
        let Some(last) = &mut self.0 else {
            let machine_percent = world::cpu_percent();
            let cpu_percent = (machine_percent > 0).then_some(f64::from(machine_percent));
            return Some(ResourceUsage { cpu_percent, cores: 1.0, machine_percent, ..ResourceUsage::default() });
        };
        if MonotonicTime::monotonic().since(last.at) < at_least {
            return None;
        }
        let before = std::mem::replace(last, KernelCounters::now());
        Some(last.since(&before, resource_limits::cores()))
    }

    /// The bytes of resident memory, and how many the process may have; 0: unknown.
    pub fn memory(&self) -> (u64, u64) {
        if self.0.is_none() {
            return (0, 0);
        }
        let resident =
            Process::myself().and_then(|own| own.statm()).map_or(0, |pages| pages.resident * procfs::page_size());
        (resident, resource_limits::memory(Path::new("/")).unwrap_or(0))
    }
}

impl KernelCounters {
    fn now() -> Self {
        let own = Process::myself().ok();
        let threads = own.iter().flat_map(Process::tasks).flatten().flatten();
        let io = own.as_ref().and_then(|own| own.io().ok());
        Self {
            at: MonotonicTime::monotonic(),
            process: own.as_ref().and_then(|own| own.stat().ok()).map(TaskCpu::from),
            threads: threads.filter_map(|thread| Some((thread.tid, thread.stat().ok()?.into()))).collect(),
            machine: KernelStats::current().map(|stats| busy_and_total(&stats.total)).unwrap_or_default(),
            throttling: resource_limits::throttling(Path::new("/")),
            disk_bytes: io.map(|io| [io.read_bytes, io.write_bytes]).unwrap_or_default(),
            block_writes: resource_limits::block_writes(Path::new("/")),
        }
    }

    fn since(&self, before: &Self, cores: f64) -> ResourceUsage {
        // The kernel's counters are too coarse for less than a second.
        let seconds = self.at.since(before.at).as_secs_f64().max(1.0);
        let cpu = |task: &TaskCpu, earlier: Option<&TaskCpu>| {
            task.cpu_ticks.saturating_sub(earlier.map_or(0, |earlier| earlier.cpu_ticks)) as f64 / seconds
        };
        let grown = |now: [u64; 2], earlier: [u64; 2]| [0, 1].map(|at| now[at].saturating_sub(earlier[at]) as f64);
        let [busy, all] = grown(self.machine, before.machine);
        let [throttled, periods] = grown(self.throttling, before.throttling);
        let [read, dirtied] = grown(self.disk_bytes, before.disk_bytes);
        // Both are upper bounds: a small write counts as a whole folio of the page cache, and other processes may share the control group.
        let block_writes = self.block_writes.zip(before.block_writes).map(|(now, earlier)| now.saturating_sub(earlier));
        let written = block_writes.map_or(dirtied, |bytes| dirtied.min(bytes as f64));
        let threads = self.threads.iter().map(|(id, task)| (task.name.clone(), cpu(task, before.threads.get(id))));
        ResourceUsage {
            cpu_percent: self.process.as_ref().map(|process| cpu(process, before.process.as_ref())),
            cores,
            threads: threads.collect(),
            machine_percent: (100.0 * busy / all.max(1.0)).min(100.0) as u32,
            throttled_percent: (100.0 * throttled / periods.max(PERIODS_PER_SECOND * seconds)).round() as u32,
            disk_bytes_per_second: [read, written].map(|bytes| (bytes / seconds) as u64),
        }
    }
}

impl From<Stat> for TaskCpu {
    fn from(stat: Stat) -> Self {
        Self { name: stat.comm, cpu_ticks: stat.utime + stat.stime }
    }
}

/// Waiting for a disk counts as idle.
fn busy_and_total(time: &CpuTime) -> [u64; 2] {
    let busy =
        time.user + time.nice + time.system + [time.irq, time.softirq, time.steal].into_iter().flatten().sum::<u64>();
    [busy, busy + time.idle + time.iowait.unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_counts_this_process_its_threads_and_the_machine() {
        let named = std::thread::Builder::new().name("a) b".to_owned()).spawn(KernelCounters::now);
        let counters = named.unwrap().join().unwrap();
        assert!(counters.process.is_some());
        assert!(counters.threads.values().any(|thread| thread.name == "a) b"), "{:?}", counters.threads);
        let [busy, total] = counters.machine;
        assert!(0 < busy && busy < total, "{busy} of {total}");
        let (resident, limit) = UsageSampler::start().memory();
        assert!(1 << 20 < resident && resident < limit, "{resident} of {limit}");
    }

    #[test]
    fn threads_may_come_and_go_and_a_quota_counts_also_while_it_is_unused() {
        let task = |name: &str, cpu_ticks: u64| TaskCpu { name: name.to_owned(), cpu_ticks };
        let before = KernelCounters {
            process: Some(task("braid", 1_000)),
            threads: BTreeMap::from([(1, task("raft", 100)), (2, task("gone", 900))]),
            ..KernelCounters::default()
        };
        let after = KernelCounters {
            at: MonotonicTime(0).plus(Duration::from_secs(10)),
            process: Some(task("braid", 1_400)),
            threads: BTreeMap::from([(1, task("raft", 400)), (3, task("new", 50))]),
            machine: [1_500, 2_000],
            throttling: [3, 4],
            disk_bytes: [0, 5_000],
            block_writes: Some(1_000),
        };
        let expected = ResourceUsage {
            cpu_percent: Some(40.0),
            cores: 0.5,
            threads: vec![("raft".to_owned(), 30.0), ("new".to_owned(), 5.0)],
            machine_percent: 75,
            throttled_percent: 3,
            disk_bytes_per_second: [0, 500],
        };
        assert_eq!(after.since(&before, 0.5), expected);
        let before = KernelCounters { block_writes: Some(200), ..before };
        assert_eq!(after.since(&before, 0.5).disk_bytes_per_second, [0, 80], "the block layer has received less");
    }
}
