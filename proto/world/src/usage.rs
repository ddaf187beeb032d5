//! What this process uses of its machine, as Linux tells it. Elsewhere nothing is known. A simulation draws the use of CPU.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use crate::clocks::MonotonicTime;
use crate::resource_limits::{self, read};
use crate::world;

const FOLDER: &str = "/proc/self";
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
    threads: BTreeMap<OsString, TaskCpu>,
    /// The busy time and the whole time of all cores.
    machine: [u64; 2],
    /// See [`resource_limits::throttling`].
    throttling: [u64; 2],
    disk_bytes: [u64; 2],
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
        let resident = resource_limits::field(&read(Path::new(FOLDER), "status"), "VmRSS:") << 10;
        (resident, resource_limits::memory(Path::new("/")).unwrap_or(0))
    }
}

impl KernelCounters {
    fn now() -> Self {
        let (own, task) = (Path::new(FOLDER), |dir: &Path| parse_task(&read(dir, "stat")));
        let folders = std::fs::read_dir(own.join("task")).into_iter().flatten().flatten();
        let io = read(own, "io");
        Self {
            at: MonotonicTime::monotonic(),
            process: task(own),
            threads: folders.filter_map(|dir| Some((dir.file_name(), task(&dir.path())?))).collect(),
            machine: parse_machine(&read(Path::new("/proc"), "stat")).unwrap_or_default(),
            throttling: resource_limits::throttling(Path::new("/")),
            disk_bytes: ["read_bytes:", "write_bytes:"].map(|name| resource_limits::field(&io, name)),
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
        let threads = self.threads.iter().map(|(id, task)| (task.name.clone(), cpu(task, before.threads.get(id))));
        ResourceUsage {
            cpu_percent: self.process.as_ref().map(|process| cpu(process, before.process.as_ref())),
            cores,
            threads: threads.collect(),
            machine_percent: (100.0 * busy / all.max(1.0)).min(100.0) as u32,
            throttled_percent: (100.0 * throttled / periods.max(PERIODS_PER_SECOND * seconds)).round() as u32,
            disk_bytes_per_second: grown(self.disk_bytes, before.disk_bytes).map(|bytes| (bytes / seconds) as u64),
        }
    }
}

fn parse_task(stat: &str) -> Option<TaskCpu> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let mut times = fields.split(' ').skip(11).map(|field| field.parse::<u64>().ok());
    Some(TaskCpu { name: name.to_owned(), cpu_ticks: times.next()?? + times.next()?? })
}

/// Waiting for a disk counts as idle.
fn parse_machine(stat: &str) -> Option<[u64; 2]> {
    let fields = stat.strip_prefix("cpu ")?.split_whitespace().take(8);
    let times: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    let all: u64 = times.iter().sum();
    Some([all - times.get(3)? - times.get(4)?, all])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_texts_are_parsed() {
        let task = parse_task("7 (a) b) S 1 7 7 0 -1 64 9 0 0 0 30 12 0 0 20");
        assert_eq!(task, Some(TaskCpu { name: "a) b".to_owned(), cpu_ticks: 42 }));
        let text = "cancelled_write_bytes: 1\nwrite_bytes: 2\nVmRSS:\t  3 kB";
        assert_eq!(["write_bytes:", "VmRSS:", "other:"].map(|name| resource_limits::field(text, name)), [2, 3, 0]);
        assert_eq!(parse_machine("cpu  50 1 9 30 5 0 2 3 7 0\ncpu0 1"), Some([65, 100]));
    }

    #[test]
    fn threads_may_come_and_go_and_a_quota_counts_also_while_it_is_unused() {
        let task = |name: &str, cpu_ticks: u64| TaskCpu { name: name.to_owned(), cpu_ticks };
        let before = KernelCounters {
            process: Some(task("braid", 1_000)),
            threads: BTreeMap::from([("1".into(), task("raft", 100)), ("2".into(), task("gone", 900))]),
            ..KernelCounters::default()
        };
        let after = KernelCounters {
            at: MonotonicTime(0).plus(Duration::from_secs(10)),
            process: Some(task("braid", 1_400)),
            threads: BTreeMap::from([("1".into(), task("raft", 400)), ("3".into(), task("new", 50))]),
            machine: [1_500, 2_000],
            throttling: [3, 4],
            disk_bytes: [0, 5_000],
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
    }
}
