//! The second clock: the processor's cycle counter.
//!
//! After a pause, a virtual machine may find its clock unchanged: some hypervisors set it back when the machine continues. A leader would
//! then still trust its lease, although others have long elected another one. The cycle counter is not set back, and reading it takes only
//! some nanoseconds.
//!
//! The counter is only compared with itself. The number of cycles per second is measured with the machine's clock, between one reading and
//! the next. The median is used, so that a pause between two readings does not matter. It need not be exact, or the same on all processors,
//! because promises are renewed long before their end.
//!
//! This does not help if a machine resumes from a saved state or on another host, because the counter is then restored as well. And the
//! counter exists only on x86-64.

use std::collections::VecDeque;
use std::time::Duration;

use super::DualClockTime;

/// Readings that are used.
const SAMPLES: usize = 9;
/// With fewer readings there is no result.
const SAMPLES_MIN: usize = 3;
/// Shortest time between two readings, because reading two clocks takes a moment.
const APART: Duration = Duration::from_millis(50);
const SECOND_NANOS: u128 = 1_000_000_000;

/// The value of the counter; 0 if there is none.
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "the counter has no safe way to be read")]
#[inline]
pub fn now() -> u64 {
    if let Some(nanos) = crate::world::clock() {
        return nanos;
    }
    // SAFETY: every x86-64 processor has this instruction, which touches no memory.
    unsafe { core::arch::x86_64::_rdtsc() }
}

/// The value of the counter; 0 if there is none.
#[cfg(not(target_arch = "x86_64"))]
pub fn now() -> u64 {
    0
}

/// The number of cycles per second.
#[derive(Debug, Default)]
pub struct CycleRate {
    last: Option<DualClockTime>,
    /// Cycles per second, according to the last readings.
    found: VecDeque<u64>,
}

impl CycleRate {
    /// Takes a reading of both clocks. Call this regularly.
    pub fn sample(&mut self, now: DualClockTime) {
        let Some(last) = self.last else {
            self.last = Some(now);
            return;
        };
        let passed = now.at.since(last.at);
        if passed < APART && now.at >= last.at {
            return;
        }
        self.last = Some(now);
        // The counter or the clock was set back, so there is nothing to measure.
        let Some(count) = now.cycles.checked_sub(last.cycles).filter(|_| passed >= APART) else { return };
        if self.found.len() == SAMPLES {
            self.found.pop_front();
        }
        let in_a_second = u128::from(count) * SECOND_NANOS / passed.as_nanos();
        self.found.push_back(u64::try_from(in_a_second).unwrap_or(u64::MAX));
    }

    /// The number of cycles per second; `None`: unknown.
    fn in_a_second(&self) -> Option<u64> {
        let mut found: Vec<u64> = self.found.iter().copied().collect();
        found.sort_unstable();
        found.get(found.len() / 2).copied().filter(|rate| found.len() >= SAMPLES_MIN && *rate > 0)
    }

    /// The time between two moments, by the clock on which it was longer; `None`: the counter's rate is unknown.
    pub fn passed(&self, from: DualClockTime, to: DualClockTime) -> Option<Duration> {
        let counted = u128::from(to.cycles.saturating_sub(from.cycles));
        let nanos = counted * SECOND_NANOS / u128::from(self.in_a_second()?);
        Some(to.at.since(from.at).max(Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))))
    }

    /// The value of the counter `after` this long from the value `from`; `u64::MAX`: unknown.
    pub fn reaches(&self, from: u64, after: Duration) -> u64 {
        let Some(rate) = self.in_a_second() else { return u64::MAX };
        let cycles = u128::from(rate) * after.as_nanos() / SECOND_NANOS;
        from.saturating_add(u64::try_from(cycles).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::super::MonotonicTime;
    use super::*;

    fn moment(at_ms: u64, cycles: u64) -> DualClockTime {
        DualClockTime { at: MonotonicTime(at_ms * 1_000_000), cycles }
    }

    #[test]
    fn a_second_has_as_many_cycles_as_most_samples_say() {
        let mut rate = CycleRate::default();
        let second = |rate: &CycleRate| rate.reaches(7, Duration::from_secs(1));
        for step in 0..3 {
            assert_eq!(second(&rate), u64::MAX);
            rate.sample(moment(1_000 + step * 100, step * 300));
        }
        assert_eq!(second(&rate), u64::MAX, "three readings have two intervals between them");
        rate.sample(moment(1_300, 900));
        assert_eq!(second(&rate), 3_007);
        // The clock stands still for 50 s, then a reading follows right after another one; later the counter is set back.
        rate.sample(moment(1_400, 151_200));
        rate.sample(moment(1_401, 151_900));
        rate.sample(moment(1_500, 151_500));
        rate.sample(moment(1_600, 100));
        rate.sample(moment(1_700, 400));
        assert_eq!(second(&rate), 3_007);
    }

    #[test]
    fn without_a_counter_there_is_no_second_clock() {
        let mut rate = CycleRate::default();
        (0..9).for_each(|step| rate.sample(moment(step * 100, 0)));
        assert_eq!(rate.reaches(0, Duration::from_millis(780)), u64::MAX);
    }
}
