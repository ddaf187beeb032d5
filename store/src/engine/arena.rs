//! Copies many short keys and values out of rows, without an allocation for each.

use bytes::{Bytes, BytesMut};

/// The first block is small, because most callers copy little. A block stays in memory as long as any copy in it.
const BLOCK_BYTES_MIN: usize = 64;
const BLOCK_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub struct BytesArena {
    /// The rest of the current block.
    free: BytesMut,
    block_bytes: usize,
}

impl BytesArena {
    pub fn copy(&mut self, bytes: &[u8]) -> Bytes {
        // The end of a block that such a copy would leave unused is not negligible.
        if bytes.len() > BLOCK_BYTES_MAX / 8 {
            return Bytes::copy_from_slice(bytes);
        }
        if self.free.capacity() < bytes.len() {
            self.block_bytes = (2 * self.block_bytes).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX).max(bytes.len());
            self.free = BytesMut::with_capacity(self.block_bytes);
        }
        self.free.extend_from_slice(bytes);
        self.free.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_keep_their_content_and_short_ones_share_blocks() {
        let mut arena = BytesArena::default();
        let (first, second) = (arena.copy(b"one"), arena.copy(b"two"));
        assert_eq!(first.as_ptr_range().end, second.as_ptr());
        let originals: Vec<Vec<u8>> = (0..300_usize).map(|at| vec![at as u8; at * 37 % 3_000]).collect();
        let copies: Vec<Bytes> = originals.iter().map(|original| arena.copy(original)).collect();
        assert_eq!(copies, originals);
    }
}
