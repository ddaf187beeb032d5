//! How much of its CPU the store's process uses. Placement gathers leaders on a store that has some to spare, and spreads the
//! load of one that has none.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use tokio::time::Instant;

use crate::process;

/// Shorter times say little. The kernel counts in hundredths of a second.
const MEASURED_MIN: Duration = Duration::from_millis(1_900);

/// The CPU time of each thread, in hundredths of a second.
type Times = BTreeMap<OsString, u64>;

/// Measures from one call to a later one.
#[derive(Default)]
pub struct CpuMeter {
    last: Option<(Instant, Times)>,
    percent: u32,
    /// The busy time and the whole time of the machine's cores at the last measurement.
    machine_times: (u64, u64),
    machine_percent: u32,
}

impl CpuMeter {
    /// See `StorePace::busy_percent`. 0 where the system does not tell.
    pub fn busy_percent(&mut self) -> u32 {
        if let Some(percent) = braid_world::world::cpu_percent() {
            (self.percent, self.machine_percent) = (percent, percent);
            return percent;
        }
        let now = Instant::now();
        if self.last.as_ref().is_some_and(|(at, _)| now - *at < MEASURED_MIN) {
            return self.percent;
        }
        let times = times();
        if let Some((at, before)) = &self.last {
            self.percent = percent(before, &times, (now - *at).as_secs_f64(), braid_world::machine::cores());
        } else {
            self.percent = u32::from(!times.is_empty());
        }
        if let Some((busy, all)) = std::fs::read_to_string("/proc/stat").ok().as_deref().and_then(parse_machine) {
            let (busy_before, all_before) = std::mem::replace(&mut self.machine_times, (busy, all));
            self.machine_percent =
                (100 * busy.saturating_sub(busy_before) / all.saturating_sub(all_before).max(1)).min(100) as u32;
        }
        self.last = Some((now, times));
        self.percent
    }

    /// See `StorePace::machine_percent`. It is measured by [`Self::busy_percent`].
    pub fn machine_percent(&self) -> u32 {
        self.machine_percent
    }
}

/// The busy time and the whole time of all cores in `/proc/stat`. Waiting for a disk counts as idle.
fn parse_machine(stat: &str) -> Option<(u64, u64)> {
    let fields = stat.strip_prefix("cpu ")?.split_whitespace().take(8);
    let times: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    let all: u64 = times.iter().sum();
    Some((all - times.get(3)? - times.get(4)?, all))
}

/// The times of the threads that work more at a leader, and under the empty name that of the whole process.
fn times() -> Times {
    let leading = process::threads().into_iter().filter_map(|(id, process::Task { name, cpu_ticks })| {
        let is_raft = name.strip_prefix("raft-").is_some_and(|number| number.parse::<u32>().is_ok());
        (is_raft || name.starts_with("apply") || name.starts_with("tokio")).then_some((id, cpu_ticks))
    });
    leading.chain(process::cpu_ticks().map(|ticks| (OsString::new(), ticks))).collect()
}

fn percent(before: &Times, after: &Times, seconds: f64, cores: f64) -> u32 {
    let shares = after.iter().filter_map(|(name, time)| {
        let used = time.saturating_sub(*before.get(name)?) as f64;
        Some(used / seconds / if name.is_empty() { cores } else { 1.0 })
    });
    shares.map(|share| (share as u32).clamp(1, 100)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_thread_counts_or_the_process_against_its_cores() {
        let times = |process, thread| Times::from([(OsString::new(), process), ("7".into(), thread)]);
        let of = |after, cores| percent(&times(0, 0), &after, 2.0, cores);
        assert_eq!([of(times(200, 140), 8.0), of(times(90, 20), 0.5), of(times(0, 0), 2.0)], [70, 90, 1]);
        assert_eq!(of(Times::new(), 2.0), 0);
        assert_eq!(parse_machine("cpu  50 1 9 30 5 0 2 3 7 0\ncpu0 1"), Some((65, 100)));
    }
}
