//! A file: a first line, blocks, and an end.
//!
//! ```text
//!  "braid-backup-1\n" │ packed 4 │ bytes 4 │ check 4 │ zstd(RestorePart) │ ... │ 0 │ 0 │ check
//! ```
//!
//! Numbers are little endian: compressed size, uncompressed size, CRC-32C. Each checksum continues from the previous one, so a missing or
//! misplaced block is detected like a damaged one; the end repeats the checksum of the last block. Changes are in revision order in
//! format 1, and in key order in format 2. A transaction may continue in the next block.

use std::io::{self, Read, Write};

use braid_control::pb::RestorePart;
use braid_proto::pb::{BackupBlock, RestoredChange, RestoredTxn};
use bytes::Bytes;
use prost::Message as _;
use zstd::bulk::{Compressor, Decompressor};

use crate::ArchiveReadError;
use crate::order::ChangeOrder;

/// The first word of every file and manifest. The number is that of the format.
pub const FORMAT: &str = "braid-backup-1";
/// The same for files in key order, and for manifests that list any.
pub const FORMAT_2: &str = "braid-backup-2";
/// The same without the number.
const ANY_FORMAT: &str = "braid-backup-";
/// A block ends after this many uncompressed bytes. A restore holds one block of each file in memory.
const BLOCK_BYTES: usize = 512 << 10;
/// Maximum uncompressed bytes of a block. No value is longer, and this limits the memory that a damaged file can claim.
const BLOCK_BYTES_MAX: usize = 1 << 30;
/// zstd's level. With its default of 3, a backup of random values spent half of its time on compression.
const LEVEL: i32 = 1;
/// Bytes before each block.
const HEAD: usize = 12;

/// Identifies the content of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileDigest {
    /// Its length.
    pub bytes: u64,
    /// The checksum at its end.
    pub check: u32,
}

pub struct ArchiveWriter<W> {
    out: W,
    seal: FileDigest,
    packer: Compressor<'static>,
    /// The current block.
    part: RestorePart,
    part_bytes: usize,
}

impl<W: Write> ArchiveWriter<W> {
    /// Starts a file in revision order.
    pub fn begin(out: W) -> io::Result<Self> {
        Self::in_order(out, ChangeOrder::Revision)
    }

    pub fn in_order(mut out: W, order: ChangeOrder) -> io::Result<Self> {
        let first = format!("{}\n", format_of(order));
        out.write_all(first.as_bytes())?;
        let seal = FileDigest { bytes: first.len() as u64, check: 0 };
        Ok(Self { out, seal, packer: Compressor::new(LEVEL)?, part: RestorePart::default(), part_bytes: 0 })
    }

    /// Adds the next change in the file's order.
    pub fn change(&mut self, revision: i64, change: RestoredChange) -> io::Result<()> {
        self.part_bytes += change.encoded_len();
        match self.part.txns.last_mut().filter(|txn| txn.revision == revision) {
            Some(txn) => txn.changes.push(change),
            None => self.part.txns.push(RestoredTxn { revision, changes: vec![change] }),
        }
        if self.part_bytes >= BLOCK_BYTES { self.end_block() } else { Ok(()) }
    }

    /// Adds leases and users.
    pub fn add_metadata(&mut self, others: RestorePart) -> io::Result<()> {
        self.end_block()?;
        self.part = others;
        self.end_block()
    }

    /// Writes everything added so far.
    pub fn end_block(&mut self) -> io::Result<()> {
        let part = std::mem::take(&mut self.part).encode_to_vec();
        self.part_bytes = 0;
        if part.is_empty() {
            return Ok(());
        }
        if part.len() > BLOCK_BYTES_MAX {
            return Err(io::Error::other("a single change exceeds 1 GiB"));
        }
        let packed = self.packer.compress(&part)?;
        self.write_block(&packed, part.len())
    }

    /// Adds a block that a store has compressed from `bytes`. Returns its content, which is checked as a reader would.
    pub fn compressed(&mut self, packed: &[u8], bytes: usize) -> io::Result<RestorePart> {
        let part = unpack(&mut Decompressor::new()?, packed, bytes.min(BLOCK_BYTES_MAX));
        let part = part.ok_or_else(|| io::Error::other("a store has sent a block that cannot be decompressed"))?;
        self.end_block()?;
        self.write_block(packed, bytes)?;
        Ok(part)
    }

    fn write_block(&mut self, packed: &[u8], bytes: usize) -> io::Result<()> {
        self.seal.check = crc32c::crc32c_append(self.seal.check, packed);
        self.head(packed.len(), bytes)?;
        self.out.write_all(packed)?;
        self.seal.bytes += packed.len() as u64;
        Ok(())
    }

    fn head(&mut self, packed: usize, bytes: usize) -> io::Result<()> {
        let numbers = [packed as u32, bytes as u32, self.seal.check];
        self.seal.bytes += HEAD as u64;
        self.out.write_all(&numbers.map(u32::to_le_bytes).concat())
    }

    /// Completes the file.
    pub fn finish(mut self) -> io::Result<(W, FileDigest)> {
        self.end_block()?;
        self.head(0, 0)?;
        self.out.flush()?;
        Ok((self.out, self.seal))
    }
}

/// The bytes that complete a file whose blocks were written up to `seal`, and its seal with them.
pub fn end_of(seal: FileDigest) -> ([u8; HEAD], FileDigest) {
    let mut end = [0; HEAD];
    end[8..].copy_from_slice(&seal.check.to_le_bytes());
    (end, FileDigest { bytes: seal.bytes + HEAD as u64, ..seal })
}

impl<W: Write> ArchiveWriter<W> {
    /// Writes everything added so far. What is written is a complete file if the bytes from [`end_of`] are appended, while this one keeps
    /// growing.
    pub fn pause(&mut self) -> io::Result<FileDigest> {
        self.end_block()?;
        self.out.flush()?;
        Ok(self.seal)
    }

    /// What has been written so far.
    pub fn seal(&self) -> FileDigest {
        self.seal
    }

    pub fn out(&self) -> &W {
        &self.out
    }

    pub fn out_mut(&mut self) -> &mut W {
        &mut self.out
    }
}

pub struct ArchiveReader<R> {
    from: R,
    order: ChangeOrder,
    seal: FileDigest,
    unpacker: Decompressor<'static>,
    ended: bool,
}

impl<R: Read> ArchiveReader<R> {
    /// Starts reading.
    ///
    /// # Errors
    /// It is not a file of braid's, or has a newer format.
    pub fn begin(mut from: R) -> Result<Self, ArchiveReadError> {
        let mut first = [0; FORMAT.len() + 1];
        let mut read = 0;
        while read < first.len() {
            match from.read(&mut first[read..])? {
                0 => return Err(ArchiveReadError::Foreign),
                bytes => read += bytes,
            }
        }
        let order = must_be_known(&first)?;
        let seal = FileDigest { bytes: first.len() as u64, check: 0 };
        Ok(Self { from, order, seal, unpacker: Decompressor::new()?, ended: false })
    }

    pub fn order(&self) -> ChangeOrder {
        self.order
    }

    /// The next block; `None` if the file is complete. Its keys and values share one buffer, so copy those that are kept for long.
    ///
    /// # Errors
    /// It has changed since it was written, or reading failed.
    pub fn next_part(&mut self) -> Result<Option<RestorePart>, ArchiveReadError> {
        let at = self.seal.bytes + HEAD as u64;
        let Some(block) = self.next_block()? else { return Ok(None) };
        let part = unpack(&mut self.unpacker, &block.compressed, block.uncompressed_bytes as usize);
        part.map(Some)
            .ok_or_else(|| ArchiveReadError::Damaged(format!("a block that cannot be decompressed at byte {at}")))
    }

    /// The same without decompressing it.
    ///
    /// # Errors
    /// It has changed since it was written, or reading failed.
    pub fn next_block(&mut self) -> Result<Option<BackupBlock>, ArchiveReadError> {
        if self.ended {
            return Ok(None);
        }
        let mut head = [0; HEAD];
        self.from.read_exact(&mut head)?;
        let number = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| head[at + byte]));
        let (length, bytes, check) = (number(0) as usize, number(4) as usize, number(8));
        self.seal.bytes += HEAD as u64;
        let damaged = |what: &str| ArchiveReadError::Damaged(format!("{what} at byte {}", self.seal.bytes));
        if length == 0 {
            if (bytes, check) != (0, self.seal.check) {
                return Err(damaged("invalid end marker"));
            }
            self.ended = true;
            return if self.from.read(&mut [0])? == 0 { Ok(None) } else { Err(damaged("trailing data")) };
        }
        if bytes > BLOCK_BYTES_MAX || length > zstd::zstd_safe::compress_bound(bytes) {
            return Err(damaged("invalid length"));
        }
        // Grows as bytes arrive, so that a damaged length does not allocate memory at once.
        let mut packed = Vec::with_capacity(length.min(BLOCK_BYTES));
        if self.from.by_ref().take(length as u64).read_to_end(&mut packed)? < length {
            return Err(ArchiveReadError::CutOff);
        }
        if crc32c::crc32c_append(self.seal.check, &packed) != check {
            return Err(damaged("checksum mismatch"));
        }
        self.seal = FileDigest { bytes: self.seal.bytes + length as u64, check };
        Ok(Some(BackupBlock { compressed: packed.into(), uncompressed_bytes: bytes as u32 }))
    }

    /// Checks at the end that this is the file with the manifest's `seal`.
    ///
    /// # Errors
    /// It is another file.
    pub fn must_match(&self, seal: FileDigest) -> Result<(), ArchiveReadError> {
        match self.seal == seal {
            true => Ok(()),
            false => Err(ArchiveReadError::Damaged("it is not the file that the manifest lists".to_owned())),
        }
    }

    /// What has been read so far. At the end, it must match the file's entry in the manifest.
    pub fn seal(&self) -> FileDigest {
        self.seal
    }
}

fn unpack(unpacker: &mut Decompressor<'_>, packed: &[u8], bytes: usize) -> Option<RestorePart> {
    let part = unpacker.decompress(packed, bytes).ok().filter(|part| part.len() == bytes)?;
    RestorePart::decode(Bytes::from(part)).ok()
}

pub(crate) fn format_of(order: ChangeOrder) -> &'static str {
    match order {
        ChangeOrder::Revision => FORMAT,
        ChangeOrder::Key => FORMAT_2,
    }
}

/// Checks that `first`, the start of a file, has a supported format. Returns the order of that format.
///
/// # Errors
/// It does not.
pub fn must_be_known(first: &[u8]) -> Result<ChangeOrder, ArchiveReadError> {
    for order in [ChangeOrder::Revision, ChangeOrder::Key] {
        if let Some([b' ' | b'\n', ..]) = first.strip_prefix(format_of(order).as_bytes()) {
            return Ok(order);
        }
    }
    if !is_ours(first) {
        return Err(ArchiveReadError::Foreign);
    }
    let word = first.split(u8::is_ascii_whitespace).next().unwrap_or_default();
    Err(ArchiveReadError::Later(String::from_utf8_lossy(word).into_owned()))
}

/// Whether a file with this start belongs to a backup of any version of braid.
pub fn is_ours(first: &[u8]) -> bool {
    first.starts_with(ANY_FORMAT.as_bytes())
}

#[cfg(test)]
mod tests;
