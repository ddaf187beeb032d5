//! Limits how fast each store reads for the comparison of replicas. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// What a store reads at most, on average.
const BYTES_PER_SECOND: u64 = 4 << 20;
/// What a request costs besides its bytes. This paces small regions.
const REQUEST_COST: Duration = Duration::from_millis(50);

/// When each store may be asked again.
#[derive(Debug, Default)]
pub struct Pace(BTreeMap<u64, Instant>);

impl Pace {
    /// Books a request at each of `stores`.
    ///
    /// # Errors
    /// When to try again.
    pub fn book(&mut self, stores: &[u64], now: Instant) -> Result<(), Instant> {
        if let Some(at) = stores.iter().filter_map(|store| self.0.get(store)).max().filter(|at| **at > now) {
            return Err(*at);
        }
        self.0.extend(stores.iter().map(|store| (*store, now + REQUEST_COST)));
        Ok(())
    }

    /// A store has read `bytes`. Its pause begins now, so a slow store is asked less often.
    pub fn charge(&mut self, store: u64, bytes: u64, now: Instant) {
        let at = self.0.entry(store).or_insert(now);
        *at = now.max(*at) + Duration::from_millis(bytes.saturating_mul(1_000) / BYTES_PER_SECOND);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_store_pauses_for_what_it_has_read() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert_eq!(pace.book(&[1, 2], now), Ok(()));
        assert_eq!(pace.book(&[2, 3], now), Err(now + REQUEST_COST));
        pace.charge(2, 3 * BYTES_PER_SECOND, now);
        let later = now + REQUEST_COST + Duration::from_secs(3);
        assert_eq!(pace.book(&[1, 2], now), Err(later));
        assert_eq!(pace.book(&[3, 4], now), Ok(()));
        assert_eq!(pace.book(&[1, 2], later), Ok(()));
    }
}
