//! Random numbers for tests, repeatable from a seed.

/// An xorshift generator. Its state must not be 0.
pub struct Dice(pub u64);

impl Dice {
    /// Takes any seed, also 0.
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    /// Like [`Self::below`], for positions and counts.
    pub fn roll(&mut self, sides: usize) -> usize {
        self.below(sides as u64) as usize
    }

    /// True once in this many times; 0: never.
    pub fn one_in(&mut self, sides: usize) -> bool {
        sides > 0 && self.roll(sides) == 0
    }

    /// One of these, if there are any.
    pub fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| of[self.roll(of.len())].clone())
    }
}
