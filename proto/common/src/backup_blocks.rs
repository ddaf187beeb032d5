//! The compressed blocks of a full backup. Stores [`pack`] them, and a restore sends them back unchanged.
//!
//! The sender of a restore does not know which keys a block has. So it sends the next blocks with the first key that is not loaded yet. A
//! store takes as many keys as suit it ([`KeyCursor`]), and responds with the position at which the next request continues.

use braid_proto::pb::{BackupBlock, BackupBlockTxns, BackupKeys, BackupPosition, RestoredChange, RestoredTxn};
use braid_proto::validate::REQUEST_BYTES_MAX;
use bytes::Bytes;
use prost::encoding::{self, DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message as _};

/// The most uncompressed bytes of the blocks in one request.
pub const UNPACKED_BYTES_MAX: usize = 256 << 20;
/// The same for one block, which may end with the largest value.
pub const BLOCK_BYTES_MAX: usize = REQUEST_BYTES_MAX + (8 << 20);
/// Memory of a decoded change besides its key and value.
pub const CHANGE_BYTES: usize = 192;
const ZSTD_LEVEL: i32 = 1;

/// A change with its revision.
pub type RevisionedChange = (i64, RestoredChange);

pub fn key_of(change: &RestoredChange) -> &Bytes {
    static NO_KEY: Bytes = Bytes::new();
    change.kv.as_ref().map_or(&NO_KEY, |kv| &kv.key)
}

pub fn memory_of(change: &RestoredChange) -> usize {
    CHANGE_BYTES + change.kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len())
}

/// Compresses `versions` into one block. `None` if there are none.
pub fn pack(versions: impl IntoIterator<Item = RevisionedChange>) -> Option<BackupBlock> {
    let mut part = BackupBlockTxns::default();
    for (revision, change) in versions {
        match part.txns.last_mut().filter(|txn| txn.revision == revision) {
            Some(txn) => txn.changes.push(change),
            None => part.txns.push(RestoredTxn { revision, changes: vec![change] }),
        }
    }
    let encoded = Some(part.encode_to_vec()).filter(|encoded| !encoded.is_empty())?;
    let compressed = zstd::bulk::compress(&encoded, ZSTD_LEVEL).expect("zstd fails only without memory");
    Some(BackupBlock { compressed: compressed.into(), uncompressed_bytes: encoded.len() as u32 })
}

/// Decodes the versions in a block one at a time, because all of them together can take sixty times the block's memory.
#[derive(Default)]
pub struct BlockReader {
    /// What is left of the block, and of its current transaction.
    block: Bytes,
    txn: Bytes,
    revision: i64,
}

impl BlockReader {
    /// # Errors
    /// The block is too large, or does not decompress to its stated size. Like the other errors here, the text is for people.
    pub fn of(block: &BackupBlock) -> Result<Self, String> {
        let bytes = block.uncompressed_bytes as usize;
        if bytes > BLOCK_BYTES_MAX {
            return Err(format!("a block has {bytes} bytes, but the maximum is {BLOCK_BYTES_MAX}"));
        }
        match zstd::bulk::decompress(&block.compressed, bytes) {
            Ok(block) if block.len() == bytes => Ok(Self { block: block.into(), ..Self::default() }),
            _ => Err(format!("a block does not decompress to its {bytes} bytes")),
        }
    }

    /// The next version. Its key and value keep the whole block in memory.
    ///
    /// # Errors
    /// The block is no [`BackupBlockTxns`].
    pub fn next_version(&mut self) -> Result<Option<RevisionedChange>, String> {
        self.decode().map_err(|error| format!("a block cannot be decoded: {error}"))
    }

    fn decode(&mut self) -> Result<Option<RevisionedChange>, DecodeError> {
        loop {
            let (is_in_txn, context) = (!self.txn.is_empty(), DecodeContext::default());
            let rest = if is_in_txn { &mut self.txn } else { &mut self.block };
            if rest.is_empty() {
                return Ok(None);
            }
            match (is_in_txn, decode_key(rest)?) {
                (false, (1, wire_type)) => {
                    self.revision = 0;
                    encoding::bytes::merge(wire_type, &mut self.txn, &mut self.block, context)?;
                }
                (true, (1, wire_type)) => encoding::int64::merge(wire_type, &mut self.revision, rest, context)?,
                (true, (2, wire_type)) => {
                    let mut change = RestoredChange::default();
                    encoding::message::merge(wire_type, &mut change, rest, context)?;
                    return Ok(Some((self.revision, change)));
                }
                (_, (field, wire_type)) => skip_field(wire_type, field, rest, context)?,
            }
        }
    }
}

/// Reads the keys of one request in order, with one block decompressed at a time.
pub struct KeyCursor<'k> {
    keys: &'k BackupKeys,
    end: &'k [u8],
    /// How many blocks were decompressed, and the last of them.
    opened: usize,
    block: BlockReader,
    /// The next version that the request asks for; `None` after the last one.
    next: Option<RevisionedChange>,
    /// The last version that was decoded, in a form that rises.
    order: (Bytes, i64, u32),
    /// The memory of all versions since the first one that the request asks for.
    read_bytes: usize,
    /// Where the next request continues. Valid once [`Self::next_key`] has returned `None`.
    pub position: BackupPosition,
}

impl<'k> KeyCursor<'k> {
    /// Reads the keys before `end`, which is etcd's key. Empty: all keys.
    ///
    /// # Errors
    /// The blocks are too large, or cannot be read.
    pub fn new(keys: &'k BackupKeys, end: &'k [u8]) -> Result<Self, String> {
        let bytes: usize = keys.blocks.iter().map(|block| block.uncompressed_bytes as usize).sum();
        if bytes > UNPACKED_BYTES_MAX {
            return Err(format!("the blocks of a request have {bytes} bytes, but the maximum is {UNPACKED_BYTES_MAX}"));
        }
        let position = BackupPosition { next_key: keys.start.clone(), ..BackupPosition::default() };
        let (block, order) = Default::default();
        let mut cursor = Self { keys, end, opened: 0, block, next: None, order, read_bytes: 0, position };
        cursor.advance()?;
        cursor.read_bytes = 0;
        Ok(cursor)
    }

    /// The versions of the next key, oldest first. `None` ends the reading: no complete key is left, or the next one needs more than `room`
    /// bytes of memory. The first key may need more if it has only one version.
    ///
    /// # Errors
    /// A block cannot be read, or its versions are out of order.
    pub fn next_key(&mut self, room: usize) -> Result<Option<Vec<RevisionedChange>>, String> {
        let Some(key) = self.next.as_ref().map(|(_, change)| key_of(change).clone()) else {
            self.position.blocks = self.opened as u32;
            return Ok(None);
        };
        (self.position.next_key, self.position.blocks) = (key.clone(), self.opened as u32 - 1);
        if !self.end.is_empty() && &key[..] >= self.end {
            return Ok(None);
        }
        let (mut history, mut bytes, mut changes) = (Vec::with_capacity(1), 0, 0);
        while let Some(version) = self.next.take_if(|(_, change)| *key_of(change) == key) {
            if self.keys.keeps_history || history.is_empty() {
                bytes += memory_of(&version.1);
                history.push(version);
                if bytes > room && (self.position.changes > 0 || history.len() > 1) {
                    return Ok(None);
                }
            }
            changes += 1;
            self.advance()?;
        }
        if self.next.is_none() {
            // Older versions may follow in the next request's blocks.
            if self.keys.keeps_history && !self.keys.is_last {
                return Ok(None);
            }
            self.position.next_key = [&key[..], &[0]].concat().into();
        }
        self.position.changes += changes;
        history.reverse();
        Ok(Some(history))
    }

    /// Reads keys with about `bytes_max` of memory, as one transaction for each version, and ends the reading.
    ///
    /// # Errors
    /// As in [`Self::next_key`].
    pub fn transactions(&mut self, bytes_max: usize) -> Result<Vec<RestoredTxn>, String> {
        let mut txns = Vec::new();
        // Versions that are left out count too, because they share the memory of their block with those that are kept.
        while let Some(history) = self.next_key(bytes_max.saturating_sub(self.read_bytes))? {
            txns.extend(history.into_iter().map(|(revision, change)| RestoredTxn { revision, changes: vec![change] }));
        }
        Ok(txns)
    }

    fn advance(&mut self) -> Result<(), String> {
        loop {
            let Some((revision, change)) = self.block.next_version()? else {
                let Some(block) = self.keys.blocks.get(self.opened) else { return Ok(()) };
                (self.block, self.opened) = (BlockReader::of(block)?, self.opened + 1);
                continue;
            };
            let order = (key_of(&change).clone(), !revision, !change.sub);
            if order.0.is_empty() || revision <= 0 || order < self.order {
                return Err(format!("{:?} at @{revision} cannot follow {:?} in a backup", order.0, self.order.0));
            }
            self.order = order;
            self.read_bytes += memory_of(&change);
            if self.order.0 >= self.keys.start && self.keys.after < revision && revision <= self.keys.until {
                self.next = Some((revision, change));
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests;
