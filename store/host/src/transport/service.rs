//! The receiving side: frames and snapshots from other processes, for the hosts of this one.

use std::sync::Arc;
use std::time::Duration;

use ::metrics::Counter;
use braid_proto::id::ClusterId;
use braid_proto::pb::raft_server::{Raft, RaftServer};
use braid_proto::pb::{Domain, RaftDone, RaftFrame, SnapshotChunk};
use prost::Message as _;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::receive_snapshot::{PERMIT_TIMEOUT, RaftSnapshotReceiver};
use super::{LocalRegistry, MESSAGE_BYTES_MAX, SNAPSHOTS_AT_ONCE, name};
use crate::{Inbound, metrics};

/// A sender that is unresponsive for this long in the middle of a snapshot counts as gone. It may have to skip many deleted rows.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(300);

/// The gRPC service `braid.Raft`. Cheap to clone; clones share everything.
#[derive(Clone)]
pub struct RaftService {
    cluster: ClusterId,
    hosts: LocalRegistry,
    snapshot_permits: Arc<Semaphore>,
    stopping: Arc<watch::Sender<bool>>,
}

impl RaftService {
    /// A service for the hosts of cluster `cluster` that are, or will be, registered in `hosts`.
    pub fn new(cluster: ClusterId, hosts: LocalRegistry) -> Self {
        RaftService {
            cluster,
            hosts,
            snapshot_permits: Arc::new(Semaphore::new(SNAPSHOTS_AT_ONCE)),
            stopping: Arc::new(watch::Sender::new(false)),
        }
    }

    pub fn into_server(self) -> RaftServer<Self> {
        RaftServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Ends all calls and rejects new ones. Without this, a graceful stop of the server would wait forever, because streams of frames never
    /// end.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    fn host(&self, frame: &RaftFrame) -> Result<Arc<dyn Inbound>, Status> {
        if frame.cluster_id != self.cluster.0 {
            return Err(Status::failed_precondition(format!(
                "this process belongs to cluster {:x}, the sender to cluster {:x}: check the addresses of both",
                self.cluster.0, frame.cluster_id
            )));
        }
        let domain = Domain::try_from(frame.domain)
            .map_err(|_| Status::invalid_argument(format!("there is no raft domain {}", frame.domain)))?;
        self.hosts
            .get(domain, frame.to_host)
            .ok_or_else(|| Status::not_found(format!("{} is not running at this address", name(domain, frame.to_host))))
    }

    async fn until_stopped(&self) -> Status {
        // There would be an error if nobody could stop the service any more, which is impossible while `self` exists.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
        Status::unavailable("this process is stopping")
    }

    async fn frames(&self, mut frames: Streaming<RaftFrame>) -> Result<Response<RaftDone>, Status> {
        // All frames of a call have the same sender.
        let mut received = None;
        while let Some(frame) = frames.message().await? {
            let host = self.host(&frame)?;
            let received = received.get_or_insert_with(|| received_from(&frame));
            received.increment(frame.encoded_len() as u64);
            self.hosts.links().record_received(&frame);
            host.receive(frame);
        }
        Ok(Response::new(RaftDone {}))
    }

    async fn chunks(&self, mut chunks: Streaming<SnapshotChunk>) -> Result<Response<RaftDone>, Status> {
        let head = next(&mut chunks).await?.and_then(|chunk| chunk.head);
        let head = head.ok_or_else(|| Status::invalid_argument("a snapshot must begin with its frame"))?;
        let inbound = self.host(&head)?;
        let received = received_from(&head);
        let place = timeout(PERMIT_TIMEOUT, self.snapshot_permits.acquire()).await;
        let _place = place
            .map_err(|_| Status::resource_exhausted(format!("already receiving {SNAPSHOTS_AT_ONCE} snapshots")))?;
        let mut intake = RaftSnapshotReceiver::start(head, inbound)?;
        while let Some(chunk) = next(&mut chunks).await? {
            if chunk.head.is_some() {
                return Err(Status::invalid_argument("a snapshot must have exactly one frame"));
            }
            received.increment(chunk.data.len() as u64);
            if !intake.push_chunk(chunk).await {
                break;
            }
        }
        intake.finish().await?;
        Ok(Response::new(RaftDone {}))
    }
}

fn received_from(frame: &RaftFrame) -> Counter {
    metrics::received_from(frame.domain(), frame.from_host)
}

async fn next(chunks: &mut Streaming<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    match timeout(CHUNK_TIMEOUT, chunks.message()).await {
        Ok(chunk) => chunk,
        Err(_) => Err(Status::deadline_exceeded(format!("the sender sent nothing for {CHUNK_TIMEOUT:?}"))),
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn stream(&self, request: Request<Streaming<RaftFrame>>) -> Result<Response<RaftDone>, Status> {
        tokio::select! {
            biased;
            done = self.frames(request.into_inner()) => done,
            stopped = self.until_stopped() => Err(stopped),
        }
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> Result<Response<RaftDone>, Status> {
        tokio::select! {
            biased;
            done = self.chunks(request.into_inner()) => done,
            stopped = self.until_stopped() => Err(stopped),
        }
    }
}
