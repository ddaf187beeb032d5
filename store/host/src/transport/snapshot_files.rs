//! Writes the chunks of a raft snapshot to files, and verifies them against its manifest.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use braid_proto::pb::{RaftFrame, SnapshotChunk, SnapshotManifest};
use braid_world::durable::{BYTES_PER_SYNC, sync_dir};
use braid_world::world;
use futures::executor::block_on;
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tempfile::TempDir;
use tokio::task::unconstrained;
use tonic::Status;

use crate::{SnapshotStream, SpaceReservation, parse};

/// Most dirty bytes: the raft log is on the same disk, and its next sync waits for whatever is written at once.
const DIRTY_BYTES_MAX: u64 = 4 << 20;

/// Reserves so many bytes of the disk, or says why not.
type ReserveSpace<'a> = &'a (dyn Fn(u64) -> Result<SpaceReservation, String> + Sync);

/// A directory with `0.sst`, `1.sst` and so on. It is removed unless it is finished and kept.
pub(super) struct SnapshotFiles<'a> {
    frame: RaftFrame,
    manifest: SnapshotManifest,
    dir: TempDir,
    /// Length and checksum of each file so far.
    written: Vec<(u64, crc32fast::Hasher)>,
    /// The last of them.
    open: Option<File>,
    dirty: u64,
    claim: ReserveSpace<'a>,
    claims: Vec<SpaceReservation>,
    /// Bytes of the claims that are not written yet.
    unused: u64,
}

impl<'a> SnapshotFiles<'a> {
    /// Reserves the space that the manifest in `frame` announces, and creates the directory in `parent`.
    pub fn new(frame: RaftFrame, parent: &Path, claim: ReserveSpace<'a>) -> Result<Self, Status> {
        let manifest = manifest(&frame)?;
        let unused = manifest.files.iter().fold(0, |sum: u64, file| sum.saturating_add(file.bytes));
        let claims = vec![claim(unused).map_err(Status::resource_exhausted)?];
        let dir = fs::create_dir_all(parent).and_then(|()| TempDir::with_prefix_in("recv-", parent)).map_err(failed)?;
        Ok(Self { frame, manifest, dir, written: Vec::new(), open: None, dirty: 0, claim, claims, unused })
    }

    /// While the writer `is_behind`, more bytes share a sync, so that slow syncs do not limit its rate.
    pub fn write(&mut self, chunk: SnapshotChunk, is_behind: bool) -> Result<(), Status> {
        if let Some(manifest) = chunk.manifest {
            self.manifest = manifest;
            return Ok(());
        }
        let (index, length) = (chunk.file as usize, chunk.data.len() as u64);
        if index == self.written.len() {
            self.close().map_err(failed)?;
            self.open = Some(File::create_new(self.dir.path().join(format!("{index}.sst"))).map_err(failed)?);
            self.written.push(Default::default());
        }
        let (Some(file), Some([(bytes, sum)])) = (&mut self.open, self.written.get_mut(index..)) else {
            return Err(Status::invalid_argument(format!("bytes for file {index} are out of order")));
        };
        if length > self.unused {
            self.claims.push((self.claim)(length - self.unused).map_err(Status::resource_exhausted)?);
        }
        self.unused = self.unused.saturating_sub(length);
        file.write_all(&chunk.data).map_err(failed)?;
        self.dirty += length;
        if self.dirty >= if is_behind { DIRTY_BYTES_MAX } else { BYTES_PER_SYNC as u64 } {
            world::sync(file).map_err(failed)?;
            self.dirty = 0;
        }
        *bytes += length;
        sum.update(&chunk.data);
        Ok(())
    }

    fn close(&mut self) -> io::Result<()> {
        self.open.take().map_or(Ok(()), |file| world::sync(&file))
    }

    /// Verifies and syncs the files. Returns the frame with the final manifest.
    pub fn finish(mut self) -> Result<(RaftFrame, TempDir), Status> {
        let (files, listed) = (self.written.len(), self.manifest.files.len());
        if files != listed {
            return Err(Status::data_loss(format!("{files} files have arrived; the manifest has {listed} files")));
        }
        for (index, ((bytes, sum), expected)) in self.written.drain(..).zip(&self.manifest.files).enumerate() {
            let (sum, crc32) = (sum.finalize(), expected.crc32);
            if bytes != expected.bytes {
                return Err(Status::data_loss(format!("file {index} has {bytes} of {} bytes", expected.bytes)));
            }
            if sum != crc32 {
                return Err(Status::data_loss(format!(
                    "file {index} has checksum {sum:08x}, but the manifest has {crc32:08x}"
                )));
            }
        }
        self.close().and_then(|()| self.dir.path().ancestors().take(2).try_for_each(sync_dir)).map_err(failed)?;
        let mut raft = raft_message(&self.frame)?;
        raft.mut_snapshot().data = self.manifest.encode_to_vec().into();
        self.frame.messages[0].message = raft.write_to_bytes().expect("a raft message has no required fields").into();
        Ok((self.frame, self.dir))
    }
}

impl SnapshotStream {
    /// Writes all files to a new directory in `parent`, as a receiver does, for the transports of tests. Returns `frame` with the final
    /// manifest. Blocks.
    ///
    /// # Errors
    /// The region cannot be read, or the files cannot be written.
    pub fn save(&mut self, frame: RaftFrame, parent: &Path) -> Result<(RaftFrame, TempDir), String> {
        let text = |status: Status| status.message().to_owned();
        let claim = |_| Ok(SpaceReservation::default());
        let mut files = SnapshotFiles::new(frame, parent, &claim).map_err(text)?;
        loop {
            let chunk = block_on(unconstrained(self.next()))?;
            let is_last = chunk.manifest.is_some();
            files.write(chunk, false).map_err(text)?;
            if is_last {
                return files.finish().map_err(text);
            }
        }
    }
}

/// The manifest in the frame's only message.
pub(super) fn manifest(frame: &RaftFrame) -> Result<SnapshotManifest, Status> {
    SnapshotManifest::decode(raft_message(frame)?.get_snapshot().get_data())
        .map_err(|error| Status::invalid_argument(format!("the snapshot's manifest is damaged: {error}")))
}

fn raft_message(frame: &RaftFrame) -> Result<Message, Status> {
    let [message] = &frame.messages[..] else {
        return Err(Status::invalid_argument(format!("a snapshot has one message, not {}", frame.messages.len())));
    };
    let raft = parse::bounded::<Message>(&message.message)
        .map_err(|error| Status::invalid_argument(format!("the snapshot's raft message is damaged: {error}")))?;
    match raft.get_msg_type() {
        MessageType::MsgSnapshot => Ok(raft),
        other => Err(Status::invalid_argument(format!("{other:?} is not a snapshot"))),
    }
}

pub(super) fn failed(error: io::Error) -> Status {
    Status::internal(format!("the snapshot cannot be stored: {error}"))
}
