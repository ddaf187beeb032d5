//! Limits how fast each store reads for the comparison of replicas. Pure.
//!
//! A pass should take at most half of its period. While it is behind that plan, all pauses shrink, so the rate follows the amount of data
//! without knowing it.

use std::collections::BTreeMap;

use braid_world::rate_limiter::ByteRateLimiter;
use tokio::time::Instant;

/// What a store reads at most, on average, while the pass is on time.
const BYTES_PER_SECOND: u64 = 4 << 20;
/// What a request costs besides the bytes that it reads: 50 ms. This paces small regions.
const REQUEST_BYTES: u64 = BYTES_PER_SECOND / 20;
/// The rate doubles for each such share of its period that a pass is behind.
const DOUBLES_AFTER: f64 = 1.0 / 16.0;
/// How often it doubles at most: to 256 MiB a second.
const DOUBLINGS_MAX: u32 = 6;

#[derive(Debug, Default)]
pub struct CheckThrottle {
    stores: BTreeMap<u64, ByteRateLimiter>,
    doublings: u32,
}

impl CheckThrottle {
    /// A pass has used this share of its `period`, and compared this share of the `regions`.
    pub fn note_progress(&mut self, period: f64, regions: f64) {
        self.doublings = DOUBLINGS_MAX.min(((period - regions / 2.0) / DOUBLES_AFTER) as u32);
    }

    /// Books a request at each of `stores`.
    ///
    /// # Errors
    /// When to try again.
    pub fn reserve(&mut self, stores: &[u64], now: Instant) -> Result<(), Instant> {
        let free_at = stores.iter().filter_map(|store| self.stores.get(store)?.free_at()).max();
        if let Some(at) = free_at.filter(|at| *at > now) {
            return Err(at);
        }
        stores.iter().for_each(|store| self.charge(*store, REQUEST_BYTES, now));
        Ok(())
    }

    /// A store has read `bytes`. Its pause begins now, so a slow store is asked less often.
    pub fn charge(&mut self, store: u64, bytes: u64, now: Instant) {
        let pace = self.stores.entry(store).or_default();
        pace.set(BYTES_PER_SECOND << self.doublings);
        pace.charge(bytes as usize, now);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_store_pauses_for_what_it_has_read() {
        let (mut pace, now) = (CheckThrottle::default(), Instant::now());
        let cost = Duration::from_secs_f64(REQUEST_BYTES as f64 / BYTES_PER_SECOND as f64);
        assert_eq!(pace.reserve(&[1, 2], now), Ok(()));
        assert_eq!(pace.reserve(&[2, 3], now), Err(now + cost));
        pace.charge(2, 3 * BYTES_PER_SECOND, now);
        let later = now + cost + Duration::from_secs(3);
        assert_eq!(pace.reserve(&[1, 2], now), Err(later));
        assert_eq!(pace.reserve(&[3, 4], now), Ok(()));
        assert_eq!(pace.reserve(&[1, 2], later), Ok(()));
    }

    /// The hours that a daily pass takes over 1,000 regions of these sizes, in MiB, on a store that hashes 500 MiB a second.
    fn hours(size_of: impl Fn(u32) -> u32) -> u64 {
        let (mut pace, begun) = (CheckThrottle::default(), Instant::now());
        let mut now = begun;
        for region in 0..1_000 {
            pace.note_progress((now - begun).as_secs_f64() / 86_400.0, f64::from(region) / 1_000.0);
            for _ in 0..size_of(region) {
                while let Err(at) = pace.reserve(&[1], now) {
                    now = at;
                }
                now += Duration::from_millis(2);
                pace.charge(1, 1 << 20, now);
            }
        }
        (now - begun).as_secs() / 3_600
    }

    #[test]
    fn a_pass_hurries_only_as_much_as_its_period_demands() {
        assert_eq!(hours(|_| 100), 8, "100 GB need no hurry");
        for hours in [hours(|_| 500), hours(|_| 2_000), hours(|region| if region < 900 { 1 } else { 5_000 })] {
            assert!((12..24).contains(&hours), "{hours}");
        }
    }
}
