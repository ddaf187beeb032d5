//! Clocks for promises of other servers that end after a certain time. They also count the time for which this machine stood still, which
//! the clock of `tokio::time` does not.
//!
//! | clock | the machine was suspended | its hypervisor has paused it |
//! |---|---|---|
//! | [`MonotonicTime`] | has continued | may have been set back |
//! | [`cycles`] | may have started again | has continued |
//!
//! So whoever relies on a promise uses both, and it ends as soon as either says so. A server that has given a promise needs only one: if
//! that stood still, the promise is kept for longer, which does no harm.

use std::time::Duration;

use crate::world;

pub mod cycles;

use cycles::CycleRate;

/// A moment on this machine's monotonic clock, in nanoseconds. It has no meaning on other machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonotonicTime(pub u64);

impl MonotonicTime {
    /// The current time. The clock continues while the machine is suspended.
    #[cfg(target_os = "linux")]
    #[inline]
    pub fn monotonic() -> MonotonicTime {
        if let Some(nanos) = world::clock() {
            return MonotonicTime(nanos);
        }
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        MonotonicTime(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
    }

    /// The current time.
    #[cfg(not(target_os = "linux"))]
    #[allow(clippy::disallowed_methods, reason = "a simulation is asked first")]
    pub fn monotonic() -> MonotonicTime {
        if let Some(nanos) = world::clock() {
            return MonotonicTime(nanos);
        }
        static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
        MonotonicTime(START.get_or_init(std::time::Instant::now).elapsed().as_nanos() as u64 + 1)
    }

    #[inline]
    pub fn plus(self, duration: Duration) -> MonotonicTime {
        MonotonicTime(self.0.saturating_add(duration.as_nanos() as u64))
    }

    /// The moment `duration` earlier, but not before the clock's start.
    #[inline]
    pub fn minus(self, duration: Duration) -> MonotonicTime {
        MonotonicTime(self.0.saturating_sub(duration.as_nanos() as u64))
    }

    /// Time from `earlier` to this moment; zero if `earlier` is later.
    #[inline]
    pub fn since(self, earlier: MonotonicTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A moment on both clocks.
#[derive(Clone, Copy, Debug)]
pub struct DualClockTime {
    /// On the machine's clock.
    pub at: MonotonicTime,
    /// The value of the cycle counter.
    pub cycles: u64,
}

impl DualClockTime {
    pub fn now() -> Self {
        Self { at: MonotonicTime::monotonic(), cycles: cycles::now() }
    }

    /// When a promise ends that lasts so long from this moment. `rate`: of the cycle counter.
    pub fn plus(self, lasts: Duration, rate: &CycleRate) -> Self {
        Self { at: self.at.plus(lasts), cycles: rate.reaches(self.cycles, lasts) }
    }

    /// Whether either clock has reached it.
    pub fn is_reached(self) -> bool {
        self.is_reached_at(Self::now())
    }

    fn is_reached_at(self, now: Self) -> bool {
        now.at >= self.at || now.cycles >= self.cycles
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The cycle counter goes 300 times in a second. The machine's clock has stood still for so many seconds.
    fn moment(seconds: u64, stood: u64) -> DualClockTime {
        DualClockTime { at: MonotonicTime((seconds - stood) * 1_000_000_000), cycles: seconds * 300 }
    }

    #[test]
    fn a_promise_ends_as_soon_as_either_clock_says_so() {
        let mut rate = CycleRate::default();
        let end = |rate: &CycleRate| moment(10, 0).plus(3 * SECOND, rate);
        assert!(
            end(&rate).is_reached_at(moment(13, 0)) && !end(&rate).is_reached_at(moment(99, 97)),
            "nothing is known yet"
        );
        assert_eq!(rate.passed(moment(10, 0), moment(11, 0)), None);
        (1..=10).for_each(|seconds| rate.sample(moment(seconds, 0)));
        assert!(!end(&rate).is_reached_at(moment(12, 0)));
        assert!(end(&rate).is_reached_at(moment(13, 0)) && end(&rate).is_reached_at(moment(13, 3)));
        assert_eq!(rate.passed(moment(10, 0), moment(12, 1)), Some(2 * SECOND));
        let restarted = DualClockTime { cycles: 0, ..moment(14, 0) };
        assert!(end(&rate).is_reached_at(restarted));
        assert_eq!(rate.passed(moment(10, 0), restarted), Some(4 * SECOND));
    }
}
