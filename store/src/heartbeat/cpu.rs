//! How much of its CPU the store's process uses, and how long its reads take. Placement gathers leaders on stores with capacity to spare,
//! and spreads the load of one that has none.

use std::time::Duration;

use braid_proto::pb::StorePace;
use braid_world::usage::{ResourceUsage, UsageSampler};
use tokio::time::Instant;

use crate::busy_time::{self, BusyPeak, ReadTime};

/// Shorter times say little. The kernel counts in hundredths of a second.
const MEASURED_MIN: Duration = Duration::from_millis(1_900);
const _: () = assert!(busy_time::WINDOW.as_millis() < MEASURED_MIN.as_millis());

/// Keeps the last measurement.
pub struct CpuMeter {
    meter: UsageSampler,
    last: ResourceUsage,
    /// Of the busiest region or connection, in the same time.
    peak_percent: u32,
    read_percent: u32,
    measured_at: Instant,
}

impl Default for CpuMeter {
    fn default() -> Self {
        let mut meter = UsageSampler::start();
        let last = meter.take(Duration::ZERO).unwrap_or_default();
        Self { meter, last, peak_percent: 0, read_percent: 0, measured_at: Instant::now() }
    }
}

impl CpuMeter {
    /// Returns `pace` with the figures for CPU and reads. They are 0 where the system does not tell.
    pub fn add_to(&mut self, pace: StorePace, peak: &BusyPeak, reads: &ReadTime) -> StorePace {
        if let Some(usage) = self.meter.take(MEASURED_MIN) {
            (self.last, self.peak_percent) = (usage, peak.take());
            (self.read_percent, self.measured_at) = (reads.take_percent(self.measured_at.elapsed()), Instant::now());
        }
        StorePace {
            busy_percent: busy_percent(&self.last, self.peak_percent),
            spill_percent: spill_percent(&self.last),
            read_percent: self.read_percent,
            machine_percent: self.last.machine_percent,
            ..pace
        }
    }
}

fn busy_percent(usage: &ResourceUsage, peak_percent: u32) -> u32 {
    let Some(process) = usage.cpu_percent else { return 0 };
    // Copies and scans yield to requests. If they counted, one move would be the reason for the next.
    let process = process - percents(usage, |name| matches!(name, "raft-snapshot" | "unhurried")).sum::<f64>();
    // The peak includes the time in which other processes had the cores. That is no limit of a region or a connection.
    let peak = percents(usage, serves_requests).sum::<f64>().min(f64::from(peak_percent));
    (percents(usage, works_for_leaders).fold(peak.max(process / usage.cores), f64::max) as u32).clamp(1, 100)
}

/// The thread's CPU time, not its wait for a core: its low priority makes it wait behind any burst of requests.
fn spill_percent(usage: &ResourceUsage) -> u32 {
    (percents(usage, |name| name == "spill").fold(0.0, f64::max) as u32).min(100)
}

fn percents(usage: &ResourceUsage, is_wanted: fn(&str) -> bool) -> impl Iterator<Item = f64> {
    usage.threads.iter().filter(move |(name, _)| is_wanted(name)).map(|(_, percent)| *percent)
}

fn serves_requests(thread: &str) -> bool {
    thread.starts_with("tokio")
}

fn works_for_leaders(thread: &str) -> bool {
    let is_raft = thread.strip_prefix("raft-").is_some_and(|number| number.parse::<u32>().is_ok());
    is_raft || thread.starts_with("apply") || serves_requests(thread)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_thread_counts_or_the_process_against_its_cores() {
        let of = |cpu_percent, thread, cores| {
            let threads = vec![("raft-0".to_owned(), thread), ("rocksdb:low".to_owned(), 99.0)];
            busy_percent(&ResourceUsage { cpu_percent, cores, threads, ..ResourceUsage::default() }, 0)
        };
        assert_eq!([of(Some(100.0), 70.0, 8.0), of(Some(45.0), 10.0, 0.5), of(Some(0.0), 0.0, 2.0)], [70, 90, 1]);
        let threads = vec![("raft-snapshot".to_owned(), 90.0)];
        assert_eq!(
            busy_percent(
                &ResourceUsage { cpu_percent: Some(100.0), cores: 1.0, threads, ..ResourceUsage::default() },
                0
            ),
            10
        );
        assert_eq!(of(None, 0.0, 2.0), 0);
    }

    /// Eight cores, with six request threads at `each` per cent.
    fn large(each: f64, spill: f64) -> ResourceUsage {
        let mut threads = vec![("tokio-runtime-w".to_owned(), each); 6];
        threads.push(("spill".to_owned(), spill));
        ResourceUsage { cpu_percent: Some(6.0 * each + spill), cores: 8.0, threads, ..ResourceUsage::default() }
    }

    #[test]
    fn a_saturated_region_counts_unless_its_threads_only_wait_for_cores() {
        let of = |each, peak_percent| busy_percent(&large(each, 0.0), peak_percent);
        assert_eq!([of(50.0, 95), of(50.0, 20), of(5.0, 95)], [95, 50, 30]);
    }

    #[test]
    fn the_spill_thread_is_reported_apart_from_the_work_of_leaders() {
        let usage = large(30.0, 96.0);
        assert_eq!((spill_percent(&usage), busy_percent(&usage, 0)), (96, 34));
    }
}
