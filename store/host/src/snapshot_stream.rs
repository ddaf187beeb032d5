//! The data of an outgoing raft snapshot, on its way from the thread that reads the region to the transport.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use braid_proto::pb::SnapshotChunk;
use braid_world::rate_limiter::ByteRateLimiter;
use futures::executor::block_on;
use tokio::sync::{mpsc, watch};
use tokio::task::unconstrained;

/// Most raft snapshots that a host sends at a time.
const SNAPSHOTS_MAX: usize = 2;
const CANCELLED: &str = "the snapshot is no longer needed";

/// What the outgoing snapshots of a host share.
#[derive(Default)]
pub(crate) struct SnapshotSendContext {
    pub pace: ByteRateLimiter,
    /// Grows while any of them makes progress.
    pub progress: AtomicU64,
    pub running: AtomicUsize,
}

/// The right to send one raft snapshot; returned when dropped.
pub(crate) struct SnapshotSendPermit(Arc<SnapshotSendContext>);

impl SnapshotSendPermit {
    /// A permit, if one is left. There is one more for repairs.
    pub fn take(send_context: &Arc<SnapshotSendContext>, is_repair: bool) -> Option<Self> {
        let most = SNAPSHOTS_MAX + usize::from(is_repair);
        let taken =
            send_context.running.fetch_update(Ordering::AcqRel, Ordering::Acquire, |n| (n < most).then_some(n + 1));
        taken.is_ok().then(|| Self(Arc::clone(send_context)))
    }
}

impl Drop for SnapshotSendPermit {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Dropping it stops both ends of a stream.
pub(crate) type SnapshotCancelGuard = watch::Sender<()>;

/// The chunks of a snapshot's files in order, and then one with the manifest.
pub struct SnapshotStream {
    chunks: mpsc::Receiver<Result<SnapshotChunk, String>>,
    cancel: watch::Receiver<()>,
    permit: SnapshotSendPermit,
}

/// The writing end of a [`SnapshotStream`].
pub(crate) struct SnapshotSink {
    chunks: mpsc::Sender<Result<SnapshotChunk, String>>,
    cancel: watch::Receiver<()>,
}

/// A stream that buffers up to `chunks_max` chunks.
pub(crate) fn channel(
    permit: SnapshotSendPermit,
    chunks_max: usize,
) -> (SnapshotSink, SnapshotStream, SnapshotCancelGuard) {
    let ((sender, chunks), (guard, cancel)) = (mpsc::channel(chunks_max), watch::channel(()));
    (SnapshotSink { chunks: sender, cancel: cancel.clone() }, SnapshotStream { chunks, cancel, permit }, guard)
}

impl SnapshotSink {
    /// Blocks until there is room for `chunk`. Fails if nobody will read it.
    pub fn send(&mut self, chunk: Result<SnapshotChunk, String>) -> Result<(), String> {
        let is_sent = block_on(unconstrained(async {
            tokio::select! {
                biased;
                _ = self.cancel.changed() => false,
                sent = self.chunks.send(chunk) => sent.is_ok(),
            }
        }));
        if is_sent { Ok(()) } else { Err(CANCELLED.to_owned()) }
    }
}

impl SnapshotStream {
    /// The next chunk. None follows the one with the manifest.
    pub(crate) async fn next(&mut self) -> Result<SnapshotChunk, String> {
        self.send_context().progress.fetch_add(1, Ordering::Relaxed);
        self.chunks.recv().await.unwrap_or_else(|| Err(CANCELLED.to_owned()))
    }

    /// Completes, with an error message, once the leader has given the snapshot up.
    pub(crate) fn cancelled(&self) -> impl Future<Output = String> + use<> {
        let mut cancel = self.cancel.clone();
        async move {
            _ = cancel.changed().await;
            CANCELLED.to_owned()
        }
    }

    pub(crate) fn send_context(&self) -> &Arc<SnapshotSendContext> {
        &self.permit.0
    }
}
