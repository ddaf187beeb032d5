//! The clock of timeouts between servers. Unlike the clock of `tokio::time`, it continues while the machine is suspended.
//!
//! A hypervisor can hide a pause from every clock. So time only decides when to give up on something, never whether an answer is right.

use std::time::Duration;

use crate::world;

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
