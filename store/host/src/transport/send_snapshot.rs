//! Sends one raft snapshot: the frame, then its files in chunks, within the host's limit.

use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_common::pool::{PoolPeer, explain};
use braid_proto::id::RegionId;
use braid_proto::pb::raft_client::RaftClient;
use braid_proto::pb::{RaftFrame, SnapshotChunk};
use metrics::counter;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::receive_snapshot::{self, RaftSnapshotReceiver};
use super::snapshot_files::manifest;
use super::{AddressBook, LocalRegistry, MESSAGE_BYTES_MAX, name};
use crate::SnapshotStream;
use crate::metrics::SendMetrics;

/// If a receiver makes no progress for this long, sending fails. Longer than the time for which it may let a snapshot wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// It also gets the time in which so many bytes pass the rate limit: connections buffer them, so the sender sees no progress.
const BUFFERED_BYTES: u64 = 64 << 20;

const _: () = assert!(STALL_TIMEOUT.as_secs() > receive_snapshot::PERMIT_TIMEOUT.as_secs());

/// Reports the result of a snapshot exactly once, even if its task is dropped with the runtime.
pub(super) struct ReportOnce(Option<SnapshotSentCallback>);

type SnapshotSentCallback = Box<dyn FnOnce(Result<(), String>) + Send>;

impl ReportOnce {
    pub(super) fn new(done: SnapshotSentCallback) -> Self {
        ReportOnce(Some(done))
    }

    pub(super) fn report(mut self, result: Result<(), String>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for ReportOnce {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err("the process is stopping".into()));
        }
    }
}

pub(super) struct SendSnapshot {
    pub(super) frame: RaftFrame,
    pub(super) data: SnapshotStream,
    pub(super) book: AddressBook,
    pub(super) local: LocalRegistry,
}

impl SendSnapshot {
    pub(super) async fn run(self) -> Result<(), String> {
        let region = RegionId(self.frame.messages.first().map_or(0, |message| message.region_id));
        let (to, begun) = (name(self.frame.domain(), self.frame.to_host), Instant::now());
        let cancelled = self.data.cancelled();
        let bytes = tokio::select! {
            biased;
            why = cancelled => Err(why),
            sent = self.send() => sent,
        }?;
        tracing::info!(%region, to, bytes, took = ?begun.elapsed(), "sent a raft snapshot");
        Ok(())
    }

    /// Returns the bytes that were sent.
    async fn send(self) -> Result<u64, String> {
        let Self { frame, data, book, local } = self;
        let (domain, to, is_repair) = (frame.domain(), frame.to_host, manifest(&frame).map_err(text)?.is_repair);
        let mut chunks =
            ThrottledChunks { data, rest: SnapshotChunk::default(), is_repair, bytes: 0, has_ended: false };
        let Some(inbound) = local.get(domain, to) else {
            let address =
                book.get(domain, to).ok_or_else(|| format!("the address of {} is unknown", name(domain, to)))?;
            return over_the_network(&address, frame, chunks).await;
        };
        let mut intake = RaftSnapshotReceiver::start(frame, inbound).map_err(text)?;
        while let Some(chunk) = chunks.next().await?
            && intake.push_chunk(chunk).await
        {}
        intake.finish().await.map(|()| chunks.bytes).map_err(text)
    }
}

async fn over_the_network(address: &str, frame: RaftFrame, mut chunks: ThrottledChunks) -> Result<u64, String> {
    let channel = PoolPeer::at(address).connect().await.map_err(|error| explain(&error))?;
    let mut client = RaftClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let stalled = || format!("the snapshot transfer to {address} stalled");
    let (sender, body) = mpsc::channel(2);
    // Returns only if it fails. The receiver may then see an end too, which it rejects because the manifest does not match.
    let feed = async {
        let meters = SendMetrics::to(frame.domain(), frame.to_host);
        let mut next = Some(SnapshotChunk { head: Some(frame), ..SnapshotChunk::default() });
        while let Some(chunk) = next {
            counter!("braid_snapshot_sent_bytes_total").increment(chunk.data.len() as u64);
            meters.bytes.increment(chunk.data.len() as u64);
            next = match timeout(chunks.stall_timeout(), sender.send(chunk)).await.map_err(|_| stalled())? {
                Ok(()) => chunks.next().await?,
                // The call has ended, and its response says why.
                Err(_) => None,
            };
        }
        drop(sender);
        tokio::time::sleep(chunks.stall_timeout()).await;
        Err(stalled())
    };
    tokio::select! {
        biased;
        answer = client.snapshot(ReceiverStream::new(body)) => answer.map_err(text),
        failed = feed => failed,
    }?;
    Ok(chunks.bytes)
}

fn text(status: Status) -> String {
    match status.message() {
        "" => format!("{:?}", status.code()),
        message => message.to_owned(),
    }
}

/// A snapshot's chunks, at the rate that the host allows.
struct ThrottledChunks {
    data: SnapshotStream,
    /// What is left of the last chunk that was read.
    rest: SnapshotChunk,
    is_repair: bool,
    /// Returned so far.
    bytes: u64,
    has_ended: bool,
}

impl ThrottledChunks {
    async fn next(&mut self) -> Result<Option<SnapshotChunk>, String> {
        if self.has_ended {
            return Ok(None);
        }
        if self.rest.data.is_empty() {
            self.rest = self.data.next().await?;
        }
        let send_context = self.data.send_context();
        let data = self.rest.data.split_to(self.rest.data.len().min(send_context.pace.piece()));
        send_context.pace.take(data.len(), self.is_repair).await;
        send_context.progress.fetch_add(1, Ordering::Relaxed);
        (self.bytes, self.has_ended) = (self.bytes + data.len() as u64, self.rest.manifest.is_some());
        Ok(Some(SnapshotChunk { head: None, file: self.rest.file, data, manifest: self.rest.manifest.take() }))
    }

    fn stall_timeout(&self) -> Duration {
        STALL_TIMEOUT + self.data.send_context().pace.time_for(BUFFERED_BYTES)
    }
}
