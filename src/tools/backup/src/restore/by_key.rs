//! Loads one key range of a full backup as compressed blocks, which only the stores decode (`braid_common::backup_blocks`). They ingest the
//! keys as sorted files, several times faster than one transaction at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Error, Result};
use braid_archive::order::{ChangeOrder, key_of};
use braid_common::backup_blocks::{BlockReader, UNPACKED_BYTES_MAX, memory_of, pack};
use braid_control::pb::RestorePart;
use braid_proto::pb::BackupBlock;
use braid_world::world;
use bytes::Bytes;

use super::load::{ReadAhead, read_ahead};
use super::parts::PartBuilder;
use super::source::{BackupSource, LoadTask};
use crate::sort::{RUN_BYTES, Sorter, VersionIter};

/// Memory of the versions in a block that is made here.
const BLOCK_BYTES: usize = 1 << 20;

/// Receives blocks, until it fails.
pub type BlockSink<'t> = &'t mut dyn FnMut(BackupBlock) -> Result<()>;

/// Passes the versions from the key `start` on to `take`, for sources that have no blocks in key order.
pub fn pack_all(versions: VersionIter, start: &[u8], take: BlockSink<'_>) -> Result<()> {
    let (mut block, mut bytes) = (Vec::new(), 0);
    for version in versions.skip_while(|next| matches!(next, Ok((_, change)) if &key_of(change)[..] < start)) {
        let version = version?;
        bytes += memory_of(&version.1);
        block.push(version);
        if bytes >= BLOCK_BYTES {
            pack(block.drain(..)).map_or(Ok(()), &mut *take)?;
            bytes = 0;
        }
    }
    pack(block).map_or(Ok(()), take)
}

/// The blocks of a key range that were read, and may have keys that are not loaded yet.
pub struct BlockWindow {
    pub blocks: VecDeque<BackupBlock>,
    /// `None` once all blocks were read, and found to be complete.
    reader: Option<ReadAhead<Vec<BackupBlock>, Option<u64>>>,
    /// The result of [`BackupSource::read_task`] then.
    pub counted_keys: Option<u64>,
}

impl BlockWindow {
    /// Reads about `bytes_ahead` of compressed blocks while the cluster loads earlier ones.
    pub fn open(source: Arc<BackupSource>, task: LoadTask, bytes_ahead: usize) -> Self {
        let reader = read_ahead(move |take| {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            let counted_keys = source.read_task(&task, &mut |block| {
                bytes += block.compressed.len();
                batch.push(block);
                if bytes >= bytes_ahead / 2 {
                    take(std::mem::take(&mut batch))?;
                    bytes = 0;
                }
                Ok(())
            })?;
            take(batch).map(|()| counted_keys)
        });
        Self { blocks: VecDeque::new(), reader: Some(reader), counted_keys: None }
    }

    /// The first blocks, with at most `bytes_max` unless there is only one. They are all of [`Self::blocks`] only if no more follow.
    pub async fn first(&mut self, bytes_max: usize) -> Result<Vec<BackupBlock>> {
        loop {
            let (mut packed, mut unpacked) = (0, 0);
            let fits = |block: &&BackupBlock| {
                let is_first = packed == 0;
                (packed, unpacked) = (packed + block.compressed.len(), unpacked + block.uncompressed_bytes as usize);
                is_first || packed <= bytes_max && unpacked <= UNPACKED_BYTES_MAX
            };
            let first: Vec<BackupBlock> = self.blocks.iter().take_while(fits).cloned().collect();
            let Some(mut reader) = self.reader.take_if(|_| first.len() == self.blocks.len()) else { return Ok(first) };
            match reader.next().await {
                Some(more) => {
                    self.blocks.extend(more);
                    self.reader = Some(reader);
                }
                None => self.counted_keys = reader.end().await?,
            }
        }
    }

    /// Takes the versions of `key` up to the revision `until`, which are too many for one request, and passes them on as transactions.
    pub async fn take_history(&mut self, key: &Bytes, until: i64) -> Result<ReadAhead<RestorePart, ()>> {
        let (mut sorter, mut has_ended) = (Sorter::new(ChangeOrder::Revision, RUN_BYTES), false);
        while !has_ended && let Some(block) = self.first(0).await?.pop() {
            let key = key.clone();
            let add = move || {
                let mut versions = BlockReader::of(&block).map_err(Error::msg)?;
                while let Some((revision, change)) = versions.next_version().map_err(Error::msg)? {
                    if *key_of(&change) > key {
                        return Ok((sorter, true));
                    } else if *key_of(&change) == key && revision <= until {
                        sorter.add((revision, change))?;
                    }
                }
                anyhow::Ok((sorter, false))
            };
            (sorter, has_ended) = world::off_thread(add).await??;
            self.blocks.drain(..usize::from(!has_ended));
        }
        Ok(read_ahead(move |take| {
            let mut parts = PartBuilder::default();
            for version in sorter.finish()? {
                let (revision, change) = version?;
                parts.add(revision, change).map_or(Ok(()), &mut *take)?;
            }
            parts.rest().map_or(Ok(()), take)
        }))
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use crate::tests::put;

    /// The history of `b` begins in the first block, and ends in the third.
    fn versions() -> VersionIter {
        let all = [("a", 4), ("b", 9), ("b", 8), ("b", 6), ("b", 3), ("c", 7), ("d", 5)];
        Box::new(all.into_iter().map(|(key, revision)| Ok((revision, put(key, BLOCK_BYTES / 2)))))
    }

    /// One block arrives at a time.
    fn window_of(versions: VersionIter) -> BlockWindow {
        let reader = read_ahead(|take| pack_all(versions, b"", &mut |block| take(vec![block])).map(|()| Some(4)));
        BlockWindow { blocks: VecDeque::new(), reader: Some(reader), counted_keys: None }
    }

    #[tokio::test]
    async fn the_first_blocks_are_all_blocks_only_at_the_end() {
        let mut window = window_of(versions());
        assert_eq!((window.first(0).await.expect("readable").len(), window.blocks.len()), (1, 2));
        assert_eq!((window.first(usize::MAX).await.expect("readable").len(), window.blocks.len()), (4, 4));
        assert_eq!(window.counted_keys, Some(4));
    }

    #[tokio::test]
    async fn a_long_history_becomes_transactions_and_leaves_the_next_keys() {
        let mut window = window_of(versions());
        let mut parts = window.take_history(&"b".into(), 8).await.expect("readable");
        let part = parts.next().await.expect("one part");
        assert_eq!(part.txns.iter().map(|txn| txn.revision).collect::<Vec<_>>(), [3, 6, 8]);
        assert!(parts.next().await.is_none() && parts.end().await.is_ok());
        assert_eq!(window.first(usize::MAX).await.expect("readable").len(), 2);
    }

    #[tokio::test]
    async fn a_truncated_history_is_never_passed_on() {
        let truncated = || window_of(Box::new(versions().take(4).chain([Err(anyhow!("it is truncated"))])));
        assert!(truncated().first(usize::MAX).await.is_err());
        assert!(truncated().take_history(&"b".into(), 9).await.is_err());
    }

    #[test]
    fn keys_before_the_start_are_not_packed() {
        let mut blocks = Vec::new();
        pack_all(versions(), b"bb", &mut |block| {
            blocks.push(block);
            Ok(())
        })
        .expect("all is taken");
        let first = BlockReader::of(&blocks[0]).and_then(|mut block| block.next_version()).expect("sound");
        assert_eq!((blocks.len(), first.map(|(revision, _)| revision)), (1, Some(7)));
    }
}
