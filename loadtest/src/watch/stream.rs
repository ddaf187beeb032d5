//! One watch stream. Its watches are created when it is opened, and its responses are returned without decoding them.

use std::fmt;

use anyhow::{Context, bail, ensure};
use braid_judges::watches::{ETCD_BATCH, HeaderChecker};
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use http::uri::PathAndQuery;
use prost::Message;
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::client::Grpc;

use super::wire::{RawWatchCodec, WatchMessage, WatchResponseHead};
use crate::client::AuthChannel;

/// The target of one watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedKeys {
    /// First key.
    pub key: Bytes,
    /// End of the range, exclusive; empty for one key.
    pub end: Bytes,
    /// First revision; 0 for a watch that starts now.
    pub start_revision: i64,
}

impl WatchedKeys {
    /// Every key, from now on.
    pub fn everything() -> Self {
        Self { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0"), start_revision: 0 }
    }

    /// One key, from now on.
    pub fn key(key: Bytes) -> Self {
        Self { key, end: Bytes::new(), start_revision: 0 }
    }
}

/// An open stream. Its watches are numbered from 0 in the order of their targets, and end when it is dropped.
pub struct RawWatchStream {
    responses: Streaming<WatchMessage>,
    /// One for each watch.
    headers: Vec<HeaderChecker>,
    /// Responses with events that arrived while other watches were still being created.
    early: Vec<WatchMessage>,
}

/// The error when the server has ended a watch, with its response.
#[derive(Debug)]
pub struct Cancelled(pub WatchResponse);

impl fmt::Display for Cancelled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WatchResponse { watch_id, cancel_reason, compact_revision, .. } = &self.0;
        write!(f, "the server cancelled watch {watch_id}: {cancel_reason:?}, compact revision {compact_revision}")
    }
}

impl RawWatchStream {
    /// Opens a stream with a watch on each target, and waits until all of them are created.
    pub async fn open(channel: AuthChannel, targets: Vec<WatchedKeys>) -> anyhow::Result<Self> {
        Self::open_as(channel, targets, |create| create).await
    }

    /// The same, with changes to the requests that create the watches. They must not ask for filters or fragments.
    pub async fn open_as(
        channel: AuthChannel,
        targets: Vec<WatchedKeys>,
        change: impl Fn(WatchCreateRequest) -> WatchCreateRequest + Send + 'static,
    ) -> anyhow::Result<Self> {
        let watches = targets.len();
        ensure!(watches > 0, "a watch stream needs a watch");
        // The ids are chosen here, starting at 1: with 0, the server would choose.
        let creates = targets.into_iter().zip(1..).map(move |(target, watch_id)| {
            let create = WatchCreateRequest {
                key: target.key,
                range_end: target.end,
                start_revision: target.start_revision,
                watch_id,
                ..WatchCreateRequest::default()
            };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(change(create))) }
        });
        // The request side stays open, because a server may end the watches when it is closed.
        let requests = tokio_stream::iter(creates).chain(tokio_stream::pending());
        let mut client = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        client.ready().await.context("the connection is lost")?;
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let responses = client.streaming(tonic::Request::new(requests), path, RawWatchCodec).await;
        let responses = responses.map_err(|status| anyhow::anyhow!("no watch stream: {}", status.message()))?;
        let headers = vec![HeaderChecker::allowing_etcd(None); watches];
        let mut stream = Self { responses: responses.into_inner(), headers, early: Vec::new() };
        let mut missing = watches;
        while missing > 0 {
            let (head, message) = stream.receive().await?;
            match head.created {
                true => missing -= 1,
                false => stream.early.push(message),
            }
        }
        stream.early.reverse();
        Ok(stream)
    }

    pub fn watches(&self) -> usize {
        self.headers.len()
    }

    /// The next response with the number of its watch. Fails with [`Cancelled`], with [`braid_judges::watches::HeaderAhead`], or because
    /// the stream broke.
    pub async fn next(&mut self) -> anyhow::Result<(usize, WatchMessage)> {
        let (head, message) = match self.early.pop() {
            Some(message) => (message.head().map_err(tonic::Status::from)?, message),
            None => self.receive().await?,
        };
        let number = usize::try_from(head.watch_id - 1).ok().filter(|&number| number < self.headers.len());
        let number = number.with_context(|| format!("a response for watch {}, which does not exist", head.watch_id))?;
        // The first event is enough, unless the revisions have to be counted.
        let events = message.events().take(if head.events < ETCD_BATCH { 1 } else { head.events });
        self.headers[number].check(head.revision, false, events.flatten().map(|event| event.revision))?;
        Ok((number, message))
    }

    async fn receive(&mut self) -> anyhow::Result<(WatchResponseHead, WatchMessage)> {
        let message = self.responses.message().await;
        let message = message.map_err(|status| anyhow::anyhow!("a watch stream broke: {}", status.message()))?;
        let message = message.context("the server ended a watch stream")?;
        let head = message.head().map_err(tonic::Status::from)?;
        if head.canceled {
            let whole = WatchResponse::decode(message.bytes().clone())?;
            bail!(Cancelled(whole));
        }
        Ok((head, message))
    }
}

impl fmt::Debug for RawWatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawWatchStream").field("watches", &self.headers.len()).finish_non_exhaustive()
    }
}
