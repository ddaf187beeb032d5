//! The vitals that every process has: CPU, memory, and the traffic of disks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_insight::vitals::LISTED_MAX;
use braid_proto::pb::{ProcessVitals, StoreFigures, StoreVitals, ThreadCpu};
use braid_world::usage::UsageSampler;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Between two samples of how late the workers wake up. It is prime, so that samples meet every part of the period of a CPU quota.
const SAMPLE_PAUSE: Duration = Duration::from_millis(937);

/// Measures a process that has no store. A store samples its workers more often, for other purposes.
pub struct ProcessSampler {
    role: &'static str,
    meter: UsageSampler,
    wakes: Arc<Mutex<WakeDelays>>,
}

/// How late the workers woke up in one step.
#[derive(Default)]
struct WakeDelays {
    count: u32,
    sum: Duration,
    longest: Duration,
}

impl ProcessSampler {
    /// Begins the first step. See `ProcessVitals::role`. Must be called inside a tokio runtime.
    pub fn start(role: &'static str) -> Self {
        let wakes: Arc<Mutex<WakeDelays>> = Arc::default();
        tokio::spawn(sample(Arc::downgrade(&wakes)));
        Self { role, meter: UsageSampler::start(), wakes }
    }

    /// Ends a step, and begins the next.
    pub fn take(&mut self) -> ProcessVitals {
        let WakeDelays { count, sum, longest } = std::mem::take(&mut *self.wakes.lock());
        // Without the longest, because one pause is no lack of CPU.
        let usual = (sum - longest).checked_div(count.saturating_sub(1)).unwrap_or_default();
        let wake_micros = u32::try_from(usual.as_micros()).unwrap_or(u32::MAX);
        let vitals = take_vitals(&mut self.meter, StoreFigures { wake_micros, ..StoreFigures::default() });
        let vitals = Some(StoreVitals { threads: Vec::new(), ..vitals });
        ProcessVitals { role: self.role.to_owned(), name: String::new(), vitals }
    }
}

/// Ends a step of `meter`, and adds what the process has used in it to `figures`.
pub fn take_vitals(meter: &mut UsageSampler, figures: StoreFigures) -> StoreVitals {
    let usage = meter.take(Duration::ZERO).unwrap_or_default();
    let (memory_bytes, memory_bytes_limit) = meter.memory();
    let figures = StoreFigures {
        cpu_percent: usage.cpu_percent.unwrap_or_default().round() as u32,
        throttled_percent: usage.throttled_percent,
        machine_percent: usage.machine_percent,
        memory_bytes,
        disk_read_bytes_per_second: usage.disk_bytes_per_second[0],
        disk_written_bytes_per_second: usage.disk_bytes_per_second[1],
        ..figures
    };
    StoreVitals {
        figures: Some(figures),
        cpu_percent_limit: (100.0 * usage.cores) as u32,
        memory_bytes_limit,
        threads: busiest(&usage.threads),
        ..StoreVitals::default()
    }
}

/// Ends with its meter.
async fn sample(wakes: Weak<Mutex<WakeDelays>>) {
    loop {
        let due = Instant::now() + SAMPLE_PAUSE;
        sleep_until(due).await;
        let Some(wakes) = wakes.upgrade() else { return };
        let (late, mut wakes) = (due.elapsed(), wakes.lock());
        *wakes = WakeDelays { count: wakes.count + 1, sum: wakes.sum + late, longest: wakes.longest.max(late) };
    }
}

/// Sums up threads by their names without numbers.
fn busiest(threads: &[(String, f64)]) -> Vec<ThreadCpu> {
    let mut by_name: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for (name, percent) in threads {
        let name = name.trim_end_matches(|last: char| last.is_ascii_digit() || last == '-');
        by_name.entry(name).or_default().push(*percent);
    }
    let groups = by_name.into_iter().map(|(name, percents)| ThreadCpu {
        name: name.to_owned(),
        threads: percents.len() as u32,
        cpu_percent: percents.iter().sum::<f64>().round() as u32,
        busiest_percent: percents.iter().copied().fold(0.0, f64::max).round() as u32,
    });
    let mut groups: Vec<ThreadCpu> = groups.collect();
    groups.sort_by_key(|group| Reverse(group.cpu_percent));
    groups.truncate(LISTED_MAX);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_summed_up_by_name() {
        let threads = [("raft-0", 30.0), ("new", 5.0), ("raft-1", 10.0)].map(|(name, cpu)| (name.to_owned(), cpu));
        let groups = busiest(&threads);
        let rows: Vec<_> =
            groups.iter().map(|of| (of.name.as_str(), of.threads, of.cpu_percent, of.busiest_percent)).collect();
        assert_eq!(rows, [("raft", 2, 40, 30), ("new", 1, 5, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn workers_that_are_late_again_and_again_show_and_one_pause_does_not() {
        let mut meter = ProcessSampler::start("proxy");
        for (late_ms, usual_ms) in [([0, 9_000, 0, 0], 0), ([60, 30, 90, 60], 50)] {
            for ms in late_ms {
                // The sampler begins to sleep, and then finds the clock beyond its time.
                tokio::task::yield_now().await;
                let count = meter.wakes.lock().count;
                tokio::time::advance(SAMPLE_PAUSE + Duration::from_millis(ms + 1)).await;
                while meter.wakes.lock().count == count {
                    tokio::task::yield_now().await;
                }
            }
            let figures = meter.take().vitals.unwrap().figures.unwrap();
            assert_eq!(figures.wake_micros, 1_000 * (usual_ms + 1));
            assert_eq!(figures.memory_bytes > 0, cfg!(target_os = "linux"));
        }
    }
}
