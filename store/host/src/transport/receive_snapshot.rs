//! Receives one raft snapshot: its files are written to a new directory, which the host gets only if all of them are right.
//!
//! 1. The manifest in the first frame's message has their size, or an estimate. If there is no room for them, the snapshot is rejected,
//!    and the sender is told why.
//! 2. A thread with low priority writes the files, no faster than the host allows; meanwhile the sender waits.
//! 3. At the end lengths and checksums are compared with the final manifest, and the host gets the synced directory.
//! 4. On any error, or if the sender disconnects before the end, the directory is removed.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::pb::{RaftFrame, SnapshotChunk};
use braid_world::rate_limiter::ByteRateLimiter;
use braid_world::world;
use futures::executor::block_on;
use metrics::counter;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Status;

use super::name;
use super::snapshot_files::{SnapshotFiles, failed, manifest};
use crate::{Inbound, at_low_priority};

/// How long a snapshot waits until this process can receive it.
pub(super) const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Chunks that wait between the connection and the thread that writes.
const CHUNKS_WAITING: usize = 32;

/// A snapshot that is being received. If it is dropped before [`RaftSnapshotReceiver::finish`], its files are removed.
pub(super) struct RaftSnapshotReceiver {
    /// `None` is the end.
    chunks: mpsc::Sender<Option<SnapshotChunk>>,
    writer: JoinHandle<Result<(), Status>>,
    /// The host's limit for writing snapshots.
    pace: Arc<ByteRateLimiter>,
    is_repair: bool,
}

impl RaftSnapshotReceiver {
    /// Reads the manifest and starts the writer. Must be called inside a tokio runtime.
    pub(super) fn start(frame: RaftFrame, inbound: Arc<dyn Inbound>) -> Result<Self, Status> {
        let (chunks, mut waiting) = mpsc::channel(CHUNKS_WAITING);
        let (pace, manifest) = (inbound.snapshot_pace(), manifest(&frame)?);
        let write = async move {
            let receiver = name(frame.domain(), frame.to_host);
            let claim = |bytes| {
                inbound
                    .reserve_snapshot_space(bytes)
                    .map_err(|why| format!("{receiver} rejected the raft snapshot: {why}"))
            };
            let mut files = SnapshotFiles::new(frame, inbound.snapshot_dir(), &claim)?;
            let gone = || Status::aborted("the sender disconnected during the snapshot");
            while let Some(chunk) = waiting.recv().await.ok_or_else(gone)? {
                files.write(chunk, !waiting.is_empty())?;
            }
            let (frame, dir) = files.finish()?;
            // The directory's own path is absolute, even if the host's is not.
            let dir = inbound.snapshot_dir().join(dir.keep().file_name().unwrap_or_default());
            inbound.receive_snapshot(frame, dir);
            Ok(())
        };
        let writer = match world::is_simulated() {
            true => tokio::spawn(write),
            false => tokio::spawn(async { at_low_priority(|| block_on(write)).await.map_err(failed)? }),
        };
        Ok(RaftSnapshotReceiver { chunks, writer, pace, is_repair: manifest.is_repair })
    }

    /// Queues a chunk as soon as the limit permits. False: writing has failed, and [`RaftSnapshotReceiver::finish`] says why.
    pub(super) async fn push_chunk(&mut self, chunk: SnapshotChunk) -> bool {
        self.pace.take(chunk.data.len(), self.is_repair).await;
        // A busy runtime polls its sockets only every 61 tasks, and a snapshot's tasks each take megabytes. Without this, raft messages and
        // requests would wait for most of a region whenever chunks arrive faster than this thread takes them.
        tokio::task::yield_now().await;
        counter!("braid_snapshot_received_bytes_total").increment(chunk.data.len() as u64);
        self.chunks.send(Some(chunk)).await.is_ok()
    }

    /// Call this after the last bytes: checks and syncs everything, and gives it to the host.
    pub(super) async fn finish(self) -> Result<(), Status> {
        // If the writer has already ended, its result says why.
        let _ = self.chunks.send(None).await;
        self.writer.await.map_err(|error| Status::internal(format!("receiving the snapshot failed: {error}")))?
    }
}
