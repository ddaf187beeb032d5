//! Copies one key range of a full backup from the cluster into a file, page by page, and hashes it on the way.

use anyhow::{Context as _, Result};
use braid_archive::block::ArchiveWriter;
use braid_archive::hash::KeyHasher;
use braid_archive::manifest::{Part, PartCounts, unhex};
use braid_archive::name::BackupName;
use braid_archive::order::ChangeOrder;
use braid_archive::tail::{Tail, TailBuilder};
use braid_command::client::EndpointSession;
use braid_common::backup_versions::visible;
use braid_common::range_hash::RangeHash;
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::{ReadVersionsRequest, ReadVersionsResponse};
use braid_proto::pb::{BackupBlock, RestoredChange};
use braid_world::world;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::file_writer::BackupFileWriter;
use super::full::FullBackupContext;
use super::history_hold::must_be;
use crate::sort::VersionIter;

/// Compressed bytes per write.
const WRITE_BYTES: usize = 1 << 20;

/// A store has dropped history that the backup needs.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct HistoryDropped(String);

/// A part that has been written.
#[derive(Debug, Serialize, Deserialize)]
pub struct FinishedPart {
    pub part: Part,
    /// Versions that were replaced at or before this revision may be missing.
    pub floor: i64,
    pub tail: Tail,
    crc: u32,
    hashed_bytes: u64,
}

impl FinishedPart {
    pub fn hash(&self) -> RangeHash {
        RangeHash { crc: self.crc, bytes: self.hashed_bytes, ..RangeHash::default() }
    }
}

/// What the parts of one backup share.
pub struct PartCopier<'a> {
    pub context: &'a FullBackupContext,
    pub backup: BackupName,
    /// The compacted revision when the backup began.
    pub compacted: i64,
    /// Called with the size of each page.
    pub on_page: &'a dyn Fn(usize),
}

impl PartCopier<'_> {
    /// Each `turn` uses another endpoint, because servers read from their own replicas.
    pub async fn copy(&self, part: Part, turn: usize) -> Result<FinishedPart> {
        let copied = self.context.client.call_round_robin(turn, async |session| {
            match self.attempt(&session, &part).await.map_err(anyhow::Error::downcast::<Status>) {
                Ok(done) => Ok(Ok(done)),
                Err(Ok(status)) if status.code() == Code::OutOfRange => {
                    Ok(Err(HistoryDropped(status.message().to_owned()).into()))
                }
                Err(Ok(status)) => Err(status),
                Err(Err(local)) => Ok(Err(local)),
            }
        });
        copied.await?
    }

    /// Errors of the cluster are a [`Status`].
    async fn attempt(&self, session: &EndpointSession, part: &Part) -> Result<FinishedPart> {
        must_be(self.backup.cluster, session).await?;
        let (start, end) = (unhex(&part.from), unhex(&part.to));
        let request = ReadVersionsRequest {
            revision: self.backup.revision,
            start,
            end,
            // `Gate::Since0_8`.
            ordered: true,
            block_compacted: Some(self.compacted),
            sizes_only: false,
        };
        let mut archival = ArchivalClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut pages = archival.read_versions(session.request(request)).await?.into_inner();
        let mut file = self.context.destination.begin(self.backup, &part.name)?;
        let mut encoder = PartEncoder::new()?;
        let (compacted, mut last_floor) = (self.compacted, None);
        while let Some(page) = pages.message().await? {
            let bytes =
                page.block.as_ref().map_or_else(|| page.encoded_len(), |block| block.uncompressed_bytes as usize);
            (self.on_page)(bytes);
            self.context.note_read(bytes).await;
            let ReadVersionsResponse { versions, floor, block, .. } = page;
            last_floor = last_floor.max(floor);
            let versions = versions.into_iter().filter_map(move |version| visible(version, compacted));
            encoder = match block {
                Some(block) => encoder.write_block(block, &mut file).await?,
                None => encoder.write(Box::new(versions.map(Ok)), &mut file).await?,
            };
        }
        let floor = last_floor.ok_or_else(|| Status::unavailable("the response was truncated"))?;
        let (rest, seal) = encoder.writer.finish().context("cannot compress")?;
        file.add(rest.into()).await?;
        file.end().await?;
        let part = Part { bytes: seal.bytes, check: seal.check, by_key: Some(encoder.counts), ..part.clone() };
        let hash = encoder.hasher.hash();
        Ok(FinishedPart { part, floor, tail: encoder.tail.tail(), crc: hash.crc, hashed_bytes: hash.bytes })
    }
}

struct PartEncoder {
    writer: ArchiveWriter<Vec<u8>>,
    hasher: KeyHasher,
    tail: TailBuilder,
    counts: PartCounts,
}

impl PartEncoder {
    fn new() -> Result<Self> {
        let writer = ArchiveWriter::in_order(Vec::new(), ChangeOrder::Key)?;
        Ok(Self { writer, hasher: KeyHasher::default(), tail: TailBuilder::default(), counts: PartCounts::default() })
    }

    /// Encodes on another thread, so that parts use several cores.
    async fn write(mut self, mut versions: VersionIter, file: &mut BackupFileWriter) -> Result<Self> {
        loop {
            (self, versions) = world::off_thread(move || self.fill(&mut versions).map(|()| (self, versions))).await??;
            if !self.is_full() {
                return Ok(self);
            }
            file.add(std::mem::take(self.writer.out_mut()).into()).await?;
        }
    }

    async fn write_block(mut self, block: BackupBlock, file: &mut BackupFileWriter) -> Result<Self> {
        let add = move || {
            for txn in self.writer.compressed(&block.compressed, block.uncompressed_bytes as usize)?.txns {
                txn.changes.iter().for_each(|change| self.count(txn.revision, change));
            }
            anyhow::Ok(self)
        };
        let mut encoder = world::off_thread(add).await??;
        if encoder.is_full() {
            file.add(std::mem::take(encoder.writer.out_mut()).into()).await?;
        }
        Ok(encoder)
    }

    fn count(&mut self, revision: i64, change: &RestoredChange) {
        self.hasher.add(revision, change);
        self.tail.add(revision, change);
        self.counts.changes += 1;
        self.counts.deletes += u64::from(change.deleted);
        self.counts.leased += u64::from(change.kv.as_ref().is_some_and(|kv| kv.lease != 0));
    }

    fn is_full(&self) -> bool {
        self.writer.out().len() >= WRITE_BYTES
    }

    fn fill(&mut self, versions: &mut VersionIter) -> Result<()> {
        while !self.is_full()
            && let Some((revision, change)) = versions.next().transpose()?
        {
            self.count(revision, &change);
            self.writer.change(revision, change).context("cannot compress")?;
        }
        Ok(())
    }
}
