//! Random numbers for a raft host: they decide when a peer that has lost its leader asks for votes.
//!
//! The generator is splitmix64: a counter that increases in large odd steps, with its bits well mixed. The seed and the number of calls
//! determine all results, as a simulation needs it.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_world::world;

/// The step of the counter.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Random numbers for all threads of a host.
pub struct Rng(AtomicU64);

impl Rng {
    /// Random numbers with an unpredictable seed.
    pub fn from_entropy() -> Self {
        Self::from_seed(world::random_u64())
    }

    /// Random numbers that are the same for the same seed.
    pub fn from_seed(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// A number from `numbers`, each with the same probability. The range must not be empty.
    pub fn in_range(&self, numbers: Range<usize>) -> usize {
        let mut bits = self.0.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^= bits >> 31;
        numbers.start + (bits % numbers.len() as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_fall_alike_and_every_number_falls() {
        let throws = |rng: Rng| (0..200).map(|_| rng.in_range(10..20)).collect::<Vec<_>>();
        let seen = throws(Rng::from_seed(7));
        assert_eq!(seen, throws(Rng::from_seed(7)));
        assert_ne!(seen, throws(Rng::from_seed(8)));
        assert_ne!(throws(Rng::from_entropy()), throws(Rng::from_entropy()));
        let mut numbers = seen;
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers, (10..20).collect::<Vec<_>>());
    }
}
