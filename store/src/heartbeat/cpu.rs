//! How much of its CPU the store's process uses. Placement gathers leaders on a store that has some to spare, and spreads the
//! load of one that has none.

use std::time::Duration;

use braid_world::usage::{ResourceUsage, UsageSampler};

/// Shorter times say little. The kernel counts in hundredths of a second.
const MEASURED_MIN: Duration = Duration::from_millis(1_900);

/// Keeps the last measurement.
pub struct CpuMeter {
    meter: UsageSampler,
    last: ResourceUsage,
}

impl Default for CpuMeter {
    fn default() -> Self {
        let mut meter = UsageSampler::start();
        Self { last: meter.take(Duration::ZERO).unwrap_or_default(), meter }
    }
}

impl CpuMeter {
    /// See `StorePace::busy_percent`. 0 where the system does not tell.
    pub fn busy_percent(&mut self) -> u32 {
        if let Some(usage) = self.meter.take(MEASURED_MIN) {
            self.last = usage;
        }
        busy_percent(&self.last)
    }

    /// See `StorePace::machine_percent`. It is measured by [`Self::busy_percent`].
    pub fn machine_percent(&self) -> u32 {
        self.last.machine_percent
    }
}

fn busy_percent(usage: &ResourceUsage) -> u32 {
    let Some(process) = usage.cpu_percent else { return 0 };
    // Copies and scans yield to requests. If they counted, one move would be the reason for the next.
    let yielding = usage.threads.iter().filter(|(name, _)| matches!(&name[..], "raft-snapshot" | "unhurried"));
    let process = process - yielding.map(|(_, percent)| percent).sum::<f64>();
    let leading = usage.threads.iter().filter(|(name, _)| works_for_leaders(name)).map(|(_, percent)| *percent);
    (leading.fold(process / usage.cores, f64::max) as u32).clamp(1, 100)
}

fn works_for_leaders(thread: &str) -> bool {
    let is_raft = thread.strip_prefix("raft-").is_some_and(|number| number.parse::<u32>().is_ok());
    is_raft || thread.starts_with("apply") || thread.starts_with("tokio")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_thread_counts_or_the_process_against_its_cores() {
        let of = |cpu_percent, thread, cores| {
            let threads = vec![("raft-0".to_owned(), thread), ("rocksdb:low".to_owned(), 99.0)];
            busy_percent(&ResourceUsage { cpu_percent, cores, threads, ..ResourceUsage::default() })
        };
        assert_eq!([of(Some(100.0), 70.0, 8.0), of(Some(45.0), 10.0, 0.5), of(Some(0.0), 0.0, 2.0)], [70, 90, 1]);
        let threads = vec![("raft-snapshot".to_owned(), 90.0)];
        assert_eq!(
            busy_percent(&ResourceUsage { cpu_percent: Some(100.0), cores: 1.0, threads, ..ResourceUsage::default() }),
            10
        );
        assert_eq!(of(None, 0.0, 2.0), 0);
    }
}
