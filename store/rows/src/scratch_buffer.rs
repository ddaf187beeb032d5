//! Byte buffers that a thread uses again. Those that it has just had are still in the processor's caches, and have grown already.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

/// Buffers that a thread keeps.
const SPARE_MAX: usize = 4;
/// A larger one is freed.
const SPARE_BYTES_MAX: usize = 256 << 10;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A buffer for a short time. It starts empty.
#[derive(Debug)]
pub struct ScratchBuffer(Vec<u8>);

impl Default for ScratchBuffer {
    fn default() -> Self {
        Self(SPARE.with_borrow_mut(Vec::pop).unwrap_or_default())
    }
}

impl From<&[u8]> for ScratchBuffer {
    fn from(bytes: &[u8]) -> Self {
        let mut copy = Self::default();
        copy.extend_from_slice(bytes);
        copy
    }
}

impl Drop for ScratchBuffer {
    fn drop(&mut self) {
        // A thread that is ending keeps nothing.
        _ = SPARE.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            if spare.len() < SPARE_MAX && self.capacity() <= SPARE_BYTES_MAX {
                self.clear();
                spare.push(std::mem::take(&mut self.0));
            }
        });
    }
}

impl Deref for ScratchBuffer {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for ScratchBuffer {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}

impl AsRef<[u8]> for ScratchBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_buffers_come_back_empty_and_large_ones_are_freed() {
        for (bytes, kept) in [(100, 100), (SPARE_BYTES_MAX + 1, 0)] {
            drop(ScratchBuffer::from(&vec![7; bytes][..]));
            let next = ScratchBuffer::default();
            assert_eq!((next.len(), next.capacity()), (0, kept));
        }
    }
}
