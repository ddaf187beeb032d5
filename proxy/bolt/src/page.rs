//! The binary format of pages.
//!
//! ```text
//!  header           page 8, flags 2, count 2, pages that follow it and belong to it 4
//!  element, leaf    flags 4 (1: a bucket), distance from here to its key 4, bytes of the key 4, of the value 4
//!  element, branch  distance from here to its key 4, bytes of the key 4, page 8
//!  meta             magic 4, version 4, page size 4, flags 4, root bucket 16, freelist 8, pages 8, transaction 8, checksum 8
//!  bucket           its first page 8 (0: the page follows, instead of the number), sequence 8
//! ```

/// Size of a page's header, and of every element.
pub const HEADER: usize = 16;
/// See [`HEADER`].
pub const ELEMENT: usize = 16;
/// Size of a meta page after its header.
pub const META: usize = 64;
/// Size of a bucket before its inline page.
pub const BUCKET: usize = 16;

/// Kinds of pages.
pub const BRANCH: u16 = 0x01;
/// See [`BRANCH`].
pub const LEAF: u16 = 0x02;
/// See [`BRANCH`].
pub const META_PAGE: u16 = 0x04;
/// See [`BRANCH`].
pub const FREELIST: u16 = 0x10;
/// Flag of a leaf's element: its value is a bucket.
pub const IS_BUCKET: u32 = 0x01;

/// The start of every meta page.
pub const MAGIC: u32 = 0xed0c_daed;
pub const VERSION: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Number of the page.
    pub page: u64,
    /// Its type.
    pub flags: u16,
    /// Number of its elements.
    pub count: u16,
    /// Number of following pages that belong to it.
    pub overflow: u32,
}

impl Header {
    pub fn encode(self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        out[..8].copy_from_slice(&self.page.to_le_bytes());
        out[8..10].copy_from_slice(&self.flags.to_le_bytes());
        out[10..12].copy_from_slice(&self.count.to_le_bytes());
        out[12..].copy_from_slice(&self.overflow.to_le_bytes());
        out
    }

    /// Decodes the header at the start of `bytes`, if there are enough.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let short = |at: usize| Some(u16::from_le_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
        Some(Self { page: u64_at(bytes, 0)?, flags: short(8)?, count: short(10)?, overflow: u32_at(bytes, 12)? })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// Size of a page in bytes.
    pub page_size: u32,
    /// First page of the root bucket.
    pub root: u64,
    pub freelist: u64,
    /// Number of pages in the file.
    pub pages: u64,
    /// The transaction that wrote it. Of the two meta pages, the newer one is valid.
    pub transaction: u64,
}

impl Meta {
    /// Encodes the meta page, without the page's header.
    pub fn encode(self) -> [u8; META] {
        let mut out = [0; META];
        for (at, number) in [(0, MAGIC), (4, VERSION), (8, self.page_size)] {
            out[at..at + 4].copy_from_slice(&number.to_le_bytes());
        }
        for (at, number) in [(16, self.root), (32, self.freelist), (40, self.pages), (48, self.transaction)] {
            out[at..at + 8].copy_from_slice(&number.to_le_bytes());
        }
        let sum = checksum(&out[..56]);
        out[56..].copy_from_slice(&sum.to_le_bytes());
        out
    }

    /// Decodes the meta page after the header in `bytes`. Returns `Ok(None)` if there is none, and an error if it is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, &'static str> {
        let Some(meta) = bytes.get(HEADER..HEADER + META) else { return Ok(None) };
        let number = |at| u64_at(meta, at).unwrap_or_default();
        let small = |at| u32_at(meta, at).unwrap_or_default();
        if small(0) != MAGIC {
            return Ok(None);
        }
        if number(56) != checksum(&meta[..56]) {
            return Err("its checksum is wrong");
        }
        if small(4) != VERSION {
            return Err("its format version is not supported");
        }
        let (page_size, root, freelist) = (small(8), number(16), number(32));
        Ok(Some(Self { page_size, root, freelist, pages: number(40), transaction: number(48) }))
    }
}

/// FNV-1a of 64 bits.
pub fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// The number at position `at`, if there is one.
pub fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
}

/// See [`u64_at`].
pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}
