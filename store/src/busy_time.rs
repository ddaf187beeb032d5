//! How busy the serial parts of a store are that belong to no thread: a region's lock, and the task of a connection.
//!
//! Either can be saturated while each request thread is half idle. Each part adds up its own [`BusyTime`] and publishes the share now and
//! then, so idle parts cost nothing, and the heartbeat reads one number. Reads on other threads are measured too ([`ReadTime`]), because
//! they wait for the disk without using the CPU.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// The shortest time for which a share is published. The reader of [`BusyPeak`] must wait longer, or it may find none.
pub const WINDOW: Duration = Duration::from_millis(1_500);

/// The highest share that any part has published, in per cent.
#[derive(Default)]
pub struct BusyPeak(AtomicU32);

/// The time in which one part was in use, or was waited for.
pub struct BusyTime {
    window_start: Instant,
    /// The end of the last use.
    counted_until: Instant,
    busy: Duration,
}

/// The total time of reads from the disk and of long scans, in microseconds. Each read counts when it ends.
#[derive(Default)]
pub struct ReadTime(AtomicU64);

impl ReadTime {
    /// Runs `read`, and adds its time.
    pub fn measure<T>(&self, read: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let found = read();
        self.0.fetch_add(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
        found
    }

    /// The time since the last call as a share of `window`, in per cent. At 100, one read was in progress on average: slow disks
    /// allow little more.
    pub fn take_percent(&self, window: Duration) -> u32 {
        let micros = u128::from(self.0.swap(0, Ordering::Relaxed));
        (100 * micros / window.as_micros().max(1)).min(100) as u32
    }
}

impl BusyPeak {
    /// The highest share since the last call.
    pub fn take(&self) -> u32 {
        self.0.swap(0, Ordering::Relaxed)
    }

    /// Runs `task` as a part that is busy while it is polled.
    pub async fn measure<F: Future>(&self, mut task: Pin<&mut F>) -> F::Output {
        let mut time = BusyTime::new(Instant::now());
        poll_fn(|context| {
            let begun = Instant::now();
            let polled = task.as_mut().poll(context);
            time.add(begun, Instant::now(), self);
            polled
        })
        .await
    }
}

impl BusyTime {
    pub fn new(now: Instant) -> Self {
        Self { window_start: now, counted_until: now, busy: Duration::ZERO }
    }

    /// Adds a use. Uses are added in the order of their ends, and the time in which they overlap counts once.
    pub fn add(&mut self, begun: Instant, ended: Instant, peak: &BusyPeak) {
        self.busy += ended.saturating_duration_since(begun.max(self.counted_until));
        self.counted_until = ended;
        let window = ended.saturating_duration_since(self.window_start);
        if window >= WINDOW {
            peak.0.fetch_max((100.0 * self.busy.div_duration_f64(window)).round() as u32, Ordering::Relaxed);
            *self = Self::new(ended);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn overlapping_uses_count_once_and_the_busiest_part_is_reported() {
        let (start, peak) = (Instant::now(), BusyPeak::default());
        let part = |uses: &[(u64, u64)]| {
            let (mut time, at) = (BusyTime::new(start), |ms: u64| start + Duration::from_millis(ms));
            for (begun, ended) in uses {
                time.add(at(*begun), at(*ended), &peak);
            }
        };
        part(&[(0, 1_000)]);
        assert_eq!(peak.take(), 0, "a burst is not published");
        part(&[(0, 1_000), (10_000, 10_000)]);
        assert_eq!(peak.take(), 10);
        part(&[(0, 600), (100, 1_000), (1_400, 2_000)]);
        part(&[(1_000, 2_000)]);
        assert_eq!([peak.take(), peak.take()], [80, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_times_of_reads_add_up_to_at_most_the_window() {
        let (time, window) = (ReadTime::default(), Duration::from_secs(2));
        let read = |ms| time.measure(|| _ = tokio::time::advance(Duration::from_millis(ms)).now_or_never());
        [300, 500].into_iter().for_each(read);
        assert_eq!([time.take_percent(window), time.take_percent(window)], [40, 0]);
        read(9_000);
        assert_eq!(time.take_percent(window), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_busy_while_it_is_polled() {
        let peak = BusyPeak::default();
        let task = pin!(async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            // Moves the clock within one poll.
            _ = tokio::time::advance(Duration::from_secs(3)).now_or_never();
        });
        peak.measure(task).await;
        assert_eq!(peak.take(), 75);
    }
}
