//! What the processes of a dilated cluster do between two moments, and whether the real machine had the cores for it.
//!
//! A sample only reads two files, so it does not disturb the servers.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use anyhow::Context;
use rustix::thread::sched_getaffinity;

use super::ModelConditions;
use crate::cluster::ProcessCluster;
use crate::scale::dilation::{CORES, Dilation, ThreadCounters};
use crate::scale::usage::ClusterActivity;

/// Above this share of the real cores, threads wait for one so often that they fall behind their clocks.
const BUSY_SHARE_MAX: f64 = 0.85;

/// A role, and the names of its counts in [`ClusterActivity::counts`].
pub struct RoleCounts {
    pub role: &'static str,
    /// As in "the stores' CPU".
    pub possessive: &'static str,
    pub socket_writes: &'static str,
    /// None for a role without a disk.
    pub syncs: Option<&'static str>,
}

pub const ROLES: [RoleCounts; 3] = [
    RoleCounts { role: "store", possessive: "stores'", socket_writes: "store_socket_writes", syncs: Some("syncs") },
    RoleCounts { role: "proxy", possessive: "proxies'", socket_writes: "proxy_socket_writes", syncs: None },
    RoleCounts {
        role: "placement",
        possessive: "placement's",
        socket_writes: "placement_socket_writes",
        syncs: Some("placement_syncs"),
    },
];

/// Measures a cluster while its dilation stays the same.
pub(super) struct Meter<'a> {
    dilation: &'a Dilation,
    factor: u32,
    /// The names of the processes, by their ids.
    processes: BTreeMap<u32, &'a str>,
}

/// The counters at one moment.
pub(super) struct Sample {
    at: Instant,
    threads: Vec<ThreadCounters>,
    machine: MachineTicks,
}

impl<'a> Meter<'a> {
    pub fn new(cluster: &'a ProcessCluster, dilation: &'a Dilation, factor: u32) -> Self {
        let processes = cluster.processes().map(|member| (member.process.pid(), member.name.as_str())).collect();
        Self { dilation, factor, processes }
    }

    pub fn sample(&self) -> anyhow::Result<Sample> {
        let (stat, allowed) =
            (fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?, sched_getaffinity(None)?);
        let machine = MachineTicks::parse(&stat, |core| allowed.is_set(core));
        Ok(Sample { at: Instant::now(), threads: self.dilation.threads()?, machine })
    }

    pub fn between(&self, before: &Sample, after: &Sample) -> (ClusterActivity, ModelConditions) {
        let seconds = (after.at - before.at).as_secs_f64() / f64::from(self.factor);
        let usage = activity(&self.processes, &before.threads, &after.threads, seconds);
        let real_cores = after.machine.busy_cores_since(before.machine);
        let invalid = why_invalid(&usage, real_cores, after.machine.cores);
        (usage, ModelConditions { dilation: self.factor, real_cores, invalid })
    }
}

/// Clock ticks of the cores that this process may use.
#[derive(Debug, Clone, Copy, Default)]
struct MachineTicks {
    cores: u32,
    idle: u64,
    all: u64,
}

impl MachineTicks {
    /// A core's line of `/proc/stat` has user, nice, system, idle, iowait, irq, softirq and steal, and then parts of those again.
    fn parse(stat: &str, is_allowed: impl Fn(usize) -> bool) -> Self {
        let mut sum = Self::default();
        for (core, fields) in stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' ')) {
            if core.parse::<usize>().is_ok_and(&is_allowed) {
                let ticks = fields.split(' ').filter_map(|field| field.parse::<u64>().ok());
                sum.cores += 1;
                sum.idle += ticks.clone().skip(3).take(2).sum::<u64>();
                sum.all += ticks.take(8).sum::<u64>();
            }
        }
        sum
    }

    fn busy_cores_since(self, before: Self) -> f64 {
        let (all, idle) = (self.all.saturating_sub(before.all), self.idle.saturating_sub(before.idle));
        f64::from(self.cores) * all.saturating_sub(idle) as f64 / all.max(1) as f64
    }
}

/// `after` continues `before`, with the threads that have started since.
fn activity(
    processes: &BTreeMap<u32, &str>,
    before: &[ThreadCounters],
    after: &[ThreadCounters],
    seconds: f64,
) -> ClusterActivity {
    let (mut usage, unborn) = (ClusterActivity { seconds, ..ClusterActivity::default() }, ThreadCounters::default());
    for (number, now) in after.iter().enumerate() {
        let Some(&process) = processes.get(&now.pid) else { continue };
        let Some(counts) = ROLES.iter().find(|counts| process.starts_with(counts.role)) else { continue };
        let then = before.get(number).unwrap_or(&unborn);
        let percent = 100.0 * now.cpu.saturating_sub(then.cpu).as_secs_f64() / seconds;
        *usage.cpu_percent.entry(process.to_owned()).or_default() += percent;
        let busiest = usage.busiest_threads.entry(counts.role.to_owned()).or_default();
        if percent > busiest.1 {
            *busiest = (now.name.clone(), percent);
        }
        *usage.counts.entry(counts.socket_writes).or_default() += now.socket_writes.saturating_sub(then.socket_writes);
        if let Some(syncs) = counts.syncs {
            *usage.counts.entry(syncs).or_default() += now.syncs.saturating_sub(then.syncs);
        }
    }
    usage
}

fn why_invalid(usage: &ClusterActivity, real_cores: f64, machine_cores: u32) -> Option<String> {
    if real_cores > BUSY_SHARE_MAX * f64::from(machine_cores) {
        return Some(format!(
            "the machine was saturated ({real_cores:.2} of {machine_cores} cores): stop other work, or raise the dilation"
        ));
    }
    let busiest = usage.busiest_cores("");
    (busiest > f64::from(CORES)).then(|| format!("a process used {busiest:.3} cores, but has only {CORES}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn threads_count_for_their_role_from_the_first_sample_or_their_start() {
        let thread = |pid, name: &str, count| ThreadCounters {
            pid,
            name: name.to_owned(),
            cpu: Duration::from_secs(count),
            socket_writes: 10 * count,
            syncs: count,
        };
        let processes = BTreeMap::from([(1, "store-1"), (2, "proxy-1")]);
        let before = [thread(9, "other", 1), thread(1, "raft", 50), thread(2, "worker", 7)];
        let after = [thread(9, "other", 5), thread(1, "raft", 51), thread(2, "worker", 9), thread(1, "spill", 3)];
        let usage = activity(&processes, &before, &after, 4.0);
        assert_eq!((usage.cores("store"), usage.cores("proxy"), usage.cores("")), (1.0, 0.5, 1.5));
        assert_eq!(usage.busiest_threads["store"], ("spill".to_owned(), 75.0));
        assert_eq!(usage.counts, [("store_socket_writes", 40), ("proxy_socket_writes", 20), ("syncs", 4)].into());
    }

    #[test]
    fn only_allowed_cores_count_and_waiting_for_a_disk_is_idle() {
        let ticks = |stat| MachineTicks::parse(stat, |core| core < 2);
        let before =
            ticks("cpu  9 9 9 9 9 9 9 9\ncpu0 0 0 0 0 0 0 0 0 0\ncpu1 0 0 0 0 0 0 0 0 0\ncpu2 0 0 0 0\nctxt 5");
        let after = ticks("cpu  9 9 9 9 9 9 9 9\ncpu0 60 0 30 0 0 0 0 10 7\ncpu1 50 0 0 25 25 0 0 0 0\ncpu2 0 0 0 99");
        assert_eq!(after.busy_cores_since(before), 1.5);
    }

    #[test]
    fn a_row_is_invalid_if_the_machine_or_a_process_has_too_few_cores() {
        let usage =
            |percent| ClusterActivity { cpu_percent: [("proxy-1".into(), percent)].into(), ..Default::default() };
        assert_eq!(why_invalid(&usage(770.0), 1.5, 2), None);
        assert!(why_invalid(&usage(770.0), 1.9, 2).unwrap().contains("saturated"));
        assert!(why_invalid(&usage(900.0), 1.5, 2).unwrap().contains("9.000 cores"));
    }
}
