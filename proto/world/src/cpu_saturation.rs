//! Whether this process has run out of CPU, measured over the last tenth of a second. Admission control acts on it.
//!
//! | Measurement | Shows |
//! |---|---|
//! | The process's CPU time | Its cores or its cgroup quota are used up |
//! | The time in which a [registered](register_thread) thread runs or is runnable | That thread is the bottleneck |
//! | The time that such a thread waits in the kernel's run queue | Other threads or processes take the CPU |
//! | The time spent polling a [metered] task | That task is the bottleneck, although it moves between threads |
//!
//! Callers take the samples, so an idle process takes none. [`crate::usage`] is too coarse and too expensive for this interval.

use std::cell::Cell;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use procfs::FromRead as _;
use procfs::process::Schedstat;
use rustix::time::{ClockId, clock_gettime};

use crate::clocks::MonotonicTime;
use crate::{resource_limits, world};

/// The shortest measurement. It is also the usual period of a cgroup quota.
const INTERVAL: Duration = Duration::from_millis(100);
/// How often the quota is read again.
const QUOTA_INTERVAL: Duration = Duration::from_secs(10);
/// A process, thread or task that is busy for this share of the time is saturated.
const BUSY_SHARE: f64 = 0.85;
/// So is a thread that waits for a core for this share of the time.
const RUN_QUEUE_SHARE: f64 = 0.25;

/// `None` until a thread is registered.
static SAMPLER: Mutex<Option<Sampler>> = Mutex::new(None);
/// The last result, and the monotonic nanoseconds at which it expires.
static IS_SATURATED: AtomicBool = AtomicBool::new(false);
static EXPIRES_NANOS: AtomicU64 = AtomicU64::new(0);
/// Until when a metered task counts as saturated.
static TASK_BUSY_UNTIL_NANOS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_REGISTERED: Cell<bool> = const { Cell::new(false) };
}

/// Whether the process lacks CPU. Always false if it has never registered a thread.
pub fn is_saturated() -> bool {
    if world::is_simulated() {
        return f64::from(world::cpu_percent()) >= 100.0 * BUSY_SHARE;
    }
    let now = MonotonicTime::monotonic();
    let is_due = || now.0 >= EXPIRES_NANOS.load(Ordering::Relaxed);
    if is_due()
        && let Some(mut sampler) = SAMPLER.try_lock()
        && let Some(sampler) = sampler.as_mut().filter(|_| is_due())
    {
        EXPIRES_NANOS.store(now.plus(INTERVAL).0, Ordering::Relaxed);
        let is_task_busy = now.0 < TASK_BUSY_UNTIL_NANOS.load(Ordering::Relaxed);
        IS_SATURATED.store(sampler.sample(now) || is_task_busy, Ordering::Relaxed);
    }
    IS_SATURATED.load(Ordering::Relaxed)
}

/// Includes the calling thread in the measurement until it ends. For threads that requests wait for. Further calls do nothing.
pub fn register_thread() {
    static WARNING: Once = Once::new();
    if IS_REGISTERED.replace(true) {
        return;
    }
    let directory = std::fs::canonicalize("/proc/thread-self").ok();
    let thread = directory.and_then(|directory| Some((ThreadTimes::read(&directory)?, directory)));
    if thread.is_none() {
        WARNING.call_once(|| {
            tracing::warn!("the kernel has no scheduler statistics: admission control may miss a lack of CPU");
        });
    }
    SAMPLER.lock().get_or_insert_with(Sampler::new).threads.extend(thread);
}

/// Runs a task that serves many requests, and includes it in the measurement.
pub async fn metered<F: Future>(mut task: Pin<&mut F>) -> F::Output {
    let (mut since, mut busy) = (MonotonicTime::monotonic(), Duration::ZERO);
    poll_fn(|context| {
        let begun = MonotonicTime::monotonic();
        let polled = task.as_mut().poll(context);
        let now = MonotonicTime::monotonic();
        busy += now.since(begun);
        if now.since(since) >= INTERVAL {
            if busy.div_duration_f64(now.since(since)) >= BUSY_SHARE {
                TASK_BUSY_UNTIL_NANOS.store(now.plus(2 * INTERVAL).0, Ordering::Relaxed);
            }
            (since, busy) = (now, Duration::ZERO);
        }
        polled
    })
    .await
}

/// The counters of the last sample.
struct Sampler {
    sampled_at: MonotonicTime,
    process_time: Duration,
    /// With their directories in `/proc`.
    threads: Vec<(ThreadTimes, PathBuf)>,
    cores: f64,
    cores_read_at: MonotonicTime,
}

impl Sampler {
    fn new() -> Self {
        let (now, cores) = (MonotonicTime::monotonic(), resource_limits::cores());
        Self { sampled_at: now, process_time: process_time(), threads: Vec::new(), cores, cores_read_at: now }
    }

    /// Whether the CPU was saturated since the last call.
    fn sample(&mut self, now: MonotonicTime) -> bool {
        if now.since(self.cores_read_at) >= QUOTA_INTERVAL {
            (self.cores, self.cores_read_at) = (resource_limits::cores(), now);
        }
        let elapsed = now.since(std::mem::replace(&mut self.sampled_at, now)).max(INTERVAL);
        let before = std::mem::replace(&mut self.process_time, process_time());
        let used_cores = self.process_time.saturating_sub(before).div_duration_f64(elapsed);
        let mut is_saturated = used_cores >= self.cores * BUSY_SHARE;
        self.threads.retain_mut(|(before, directory)| {
            // A read also fails while the process has no free file descriptor.
            let Some(times) = ThreadTimes::read(directory) else { return directory.exists() };
            is_saturated |= times.is_saturated_since(std::mem::replace(before, times), elapsed);
            true
        });
        is_saturated
    }
}

/// The first two fields of a thread's `schedstat`.
#[derive(Clone, Copy, Default)]
struct ThreadTimes {
    running: Duration,
    in_run_queue: Duration,
}

impl ThreadTimes {
    fn read(directory: &Path) -> Option<Self> {
        let times = Schedstat::from_file(directory.join("schedstat")).ok()?;
        let [running, in_run_queue] = [times.sum_exec_runtime, times.run_delay].map(Duration::from_nanos);
        Some(Self { running, in_run_queue })
    }

    fn is_saturated_since(self, before: Self, elapsed: Duration) -> bool {
        let running = self.running.saturating_sub(before.running).div_duration_f64(elapsed);
        let waiting = self.in_run_queue.saturating_sub(before.in_run_queue).div_duration_f64(elapsed);
        running + waiting >= BUSY_SHARE || waiting >= RUN_QUEUE_SHARE
    }
}

fn process_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_is_saturated_if_it_is_always_runnable_or_often_lacks_a_core() {
        let is_saturated = |millis: [u64; 2]| {
            let [running, in_run_queue] = millis.map(Duration::from_millis);
            ThreadTimes { running, in_run_queue }.is_saturated_since(ThreadTimes::default(), INTERVAL)
        };
        assert_eq!([[0, 0], [60, 10], [90, 0], [70, 20], [5, 30]].map(is_saturated), [false, false, true, true, true]);
    }

    #[test]
    fn spinning_thread_saturates_the_process_until_it_sleeps() {
        register_thread();
        let begun = MonotonicTime::monotonic();
        let has_time = || MonotonicTime::monotonic().since(begun) < Duration::from_secs(60);
        while !is_saturated() {
            assert!(has_time(), "never saturated");
        }
        while is_saturated() {
            assert!(has_time(), "still saturated");
            std::thread::sleep(INTERVAL);
        }
    }
}
