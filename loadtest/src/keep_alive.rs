//! A keep-alive stream with one request in flight.

use std::fmt;

use braid_proto::etcd::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::client::LeaseConnection;

/// An open stream.
pub struct KeepAliveClient {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAliveClient {
    /// Opens a stream with a request for lease `id`, and also returns its answer, because a server may send nothing at all before the first
    /// request.
    pub async fn open(leases: &mut LeaseConnection, id: i64) -> Result<(Self, LeaseKeepAliveResponse), Status> {
        let (requests, queue) = mpsc::channel(1);
        let sent = requests.send(LeaseKeepAliveRequest { id }).await;
        sent.map_err(|_| Status::internal("a new queue has no reader"))?;
        let responses = leases.lease_keep_alive(ReceiverStream::new(queue)).await?.into_inner();
        let mut stream = Self { requests, responses };
        let response = stream.next_response().await?;
        Ok((stream, response))
    }

    /// Sends a keep-alive for one lease, and waits for the answer. After an error the stream cannot be used any more.
    pub async fn renew(&mut self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let sent = self.requests.send(LeaseKeepAliveRequest { id }).await;
        sent.map_err(|_| Status::unavailable("the keep-alive stream is gone"))?;
        self.next_response().await
    }

    /// Ends the stream. Returns an answer without a request, if there is one.
    pub async fn end(self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        let Self { requests, mut responses } = self;
        drop(requests);
        responses.message().await
    }

    async fn next_response(&mut self) -> Result<LeaseKeepAliveResponse, Status> {
        let response = self.responses.message().await?;
        response.ok_or_else(|| Status::unavailable("the server ended the keep-alive stream"))
    }
}

impl fmt::Debug for KeepAliveClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeepAliveClient").finish_non_exhaustive()
    }
}
