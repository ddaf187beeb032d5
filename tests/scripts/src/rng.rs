//! Random numbers for tests, repeatable from a seed. Tests count on the situations that their seeds draw, so the sequence must not
//! change. `rand` does not promise that.

/// An xorshift generator. Its state must not be 0.
#[derive(Debug)]
pub struct TestRng(pub u64);

impl TestRng {
    /// Takes any seed, also 0.
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Any number but 0.
    pub fn draw(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound
    }

    /// Like [`Self::below`], for positions and counts.
    pub fn roll(&mut self, sides: usize) -> usize {
        self.below(sides as u64) as usize
    }

    /// True once in this many times; 0: never.
    pub fn one_in(&mut self, sides: usize) -> bool {
        sides > 0 && self.roll(sides) == 0
    }

    /// Bytes that cannot be compressed.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        std::iter::repeat_with(|| self.draw()).flat_map(u64::to_le_bytes).take(count).collect()
    }

    /// ASCII text that can hardly be compressed.
    pub fn text(&mut self, length: usize) -> String {
        self.bytes(length).into_iter().map(|byte| char::from(b'0' + byte % 64)).collect()
    }

    /// One of `choices`, which must not be empty.
    pub fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.roll(choices.len())]
    }

    /// One of these, if there are any.
    pub fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| of[self.roll(of.len())].clone())
    }
}
