//! Sizes the chunks of a wipe, so that its rate does not depend on how long a commit takes.
//!
//! A wipe has one entry in flight. A few chunks of the smallest size measure the commit latency, and the next ones grow in proportion to
//! it. Large chunks are no measure: their own cost would make them grow further, and delay other regions on fast disks.

use super::{DELETE_CHUNK_KEYS, delete_chunk_keys};

/// Steps that measure the latency. The fastest counts.
const PROBES: u32 = 4;
/// The number of chunks after which the commit latency is measured again.
const CYCLE: u32 = 128;
/// The part of a probe, in milliseconds, that is spent on its keys.
const WORK_MS: u64 = 2;
/// The largest chunk, in smallest ones. It has as many changes as a transaction may have in one entry.
const SCALE_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct ChunkSizer {
    /// The position of the next step in the cycle.
    step: u32,
    last_step_ms: u64,
    fastest_ms: u64,
}

impl ChunkSizer {
    /// Returns the size of the chunk that begins at `now_ms`, in smallest ones: one for each millisecond of latency.
    pub fn begin_step(&mut self, now_ms: u64) -> usize {
        let (step, took_ms) = (self.step, now_ms.saturating_sub(self.last_step_ms));
        self.fastest_ms = if step == 0 { u64::MAX } else { self.fastest_ms.min(took_ms) };
        (self.step, self.last_step_ms) = ((step + 1) % CYCLE, now_ms);
        if step < PROBES {
            return 1;
        }
        // A simulation that shrinks chunks needs them to stay small.
        (self.fastest_ms.saturating_sub(WORK_MS) as usize)
            .min(SCALE_MAX * delete_chunk_keys() / DELETE_CHUNK_KEYS)
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_follow_the_latency_and_not_their_own_cost() {
        let (mut pace, mut now_ms) = (ChunkSizer::default(), 0);
        for (latency_ms, expected) in [(10, 10), (500, SCALE_MAX), (0, 1), (30, 30)] {
            let mut scale = 0;
            for _ in 0..CYCLE {
                scale = pace.begin_step(now_ms);
                now_ms += latency_ms + scale as u64 * WORK_MS;
            }
            assert_eq!(scale, expected);
        }
    }
}
