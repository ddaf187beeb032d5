//! One [`TestRng`] for several tasks.

use std::sync::Arc;

use braid_scripts::rng::TestRng;
use parking_lot::Mutex;

/// Clones share the same sequence.
#[derive(Clone, Debug)]
pub struct SharedRng(Arc<Mutex<TestRng>>);

impl SharedRng {
    /// The sequence of `seed`.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(TestRng::new(seed))))
    }

    /// A new sequence that is independent of this one.
    pub fn fork(&self) -> Self {
        Self::new(self.draw())
    }

    /// Any number.
    pub fn draw(&self) -> u64 {
        self.0.lock().draw()
    }

    /// A number below `end`.
    pub fn below(&self, end: u64) -> u64 {
        self.draw() % end
    }

    /// True once in `times` on average.
    pub fn one_in(&self, times: u64) -> bool {
        self.below(times) == 0
    }
}
