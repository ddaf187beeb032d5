//! Changes that are written together.

use crate::CfHandle;

/// Bytes before each change: its kind, its column family, and two lengths.
const HEAD_BYTES: usize = 10;
const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;
const CREATE: u8 = 3;

#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// Whether it is synced, so that it survives a power failure.
    pub sync: bool,
}

/// One change of the column family with the number `family`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriteBatchOp<'a> {
    /// Without a value, it is a delete.
    Row {
        family: usize,
        key: &'a [u8],
        value: Option<&'a [u8]>,
        /// See [`WriteBatch::create_cf`].
        is_new: bool,
    },
    DeleteRange {
        family: usize,
        start: &'a [u8],
        end: &'a [u8],
    },
}

/// Changes of one database's rows that are written together, in order.
#[derive(Default)]
pub struct WriteBatch {
    bytes: Vec<u8>,
    pub(crate) deletes_ranges: bool,
    pub(crate) stripe: usize,
}

impl WriteBatch {
    /// Starts without changes.
    pub fn new() -> Self {
        Self::default()
    }

    /// The same for one of several threads that write much, by its number ([`crate::DB::with_stripes`]). Only speed depends on that.
    pub fn in_stripe(stripe: usize) -> Self {
        Self { stripe, ..Self::default() }
    }

    pub fn put_cf(&mut self, family: CfHandle<'_>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.push(PUT, family, key.as_ref(), value.as_ref());
    }

    /// Puts a row that certainly did not exist before this batch. If it is deleted before the next spill, RocksDB may get neither the row
    /// nor a tombstone.
    pub fn create_cf(&mut self, family: CfHandle<'_>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.push(CREATE, family, key.as_ref(), value.as_ref());
    }

    pub fn delete_cf(&mut self, family: CfHandle<'_>, key: impl AsRef<[u8]>) {
        self.push(DELETE, family, key.as_ref(), &[]);
    }

    /// Deletes `[start, end)`.
    pub fn delete_range_cf(&mut self, family: CfHandle<'_>, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) {
        self.deletes_ranges = true;
        self.push(DELETE_RANGE, family, start.as_ref(), end.as_ref());
    }

    /// Deletes `[start, end)`, which is never read or written again. That needs no spill: its rows can be seen until the next one.
    pub fn discard_range_cf(&mut self, family: CfHandle<'_>, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) {
        self.push(DELETE_RANGE, family, start.as_ref(), end.as_ref());
    }

    pub fn size_in_bytes(&self) -> usize {
        self.bytes.len()
    }

    fn push(&mut self, kind: u8, family: CfHandle<'_>, first: &[u8], second: &[u8]) {
        self.bytes.reserve(HEAD_BYTES + first.len() + second.len());
        self.bytes.extend_from_slice(&[kind, family.number]);
        for part in [first, second] {
            let length = u32::try_from(part.len()).expect("a row is smaller than a request");
            self.bytes.extend_from_slice(&length.to_ne_bytes());
            self.bytes.extend_from_slice(part);
        }
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = WriteBatchOp<'_>> {
        fn part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (length, rest) = bytes.split_first_chunk()?;
            Some(rest.split_at(u32::from_ne_bytes(*length) as usize))
        }
        let mut left = &self.bytes[..];
        std::iter::from_fn(move || {
            let (&[kind, family], rest) = left.split_first_chunk()?;
            let (first, rest) = part(rest)?;
            let (second, rest) = part(rest)?;
            left = rest;
            Some(match (kind, usize::from(family)) {
                (DELETE_RANGE, family) => WriteBatchOp::DeleteRange { family, start: first, end: second },
                (kind, family) => WriteBatchOp::Row {
                    family,
                    key: first,
                    value: (kind != DELETE).then_some(second),
                    is_new: kind == CREATE,
                },
            })
        })
    }
}
