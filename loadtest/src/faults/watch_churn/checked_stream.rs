//! One stream with some watches. Everything that they receive is passed to the judge.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_judges::watches::{WatchTermination, says_no_leader};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use super::context::ChurnContext;
use crate::client::AuthChannel;

/// How many requests may be queued; a client here never has more.
const REQUESTS: usize = 64;
/// Responses for all watches of a stream have this instead of an id.
const EVERY_WATCH: i64 = -1;

/// A stream. When it is dropped, its watches end, and the judge is told.
pub struct CheckedStream {
    churn_context: Arc<ChurnContext>,
    server: usize,
    /// See `FaultTracker::had_no_fault_since`.
    turns: u64,
    require_leader: bool,
    requests: mpsc::Sender<WatchRequest>,
    responses: ChurnResponses,
    /// The judge's numbers of the watches, by their ids on the stream, and whether they were created.
    watches: BTreeMap<i64, (u64, bool)>,
    /// Id of the last watch.
    last_id: i64,
    /// The newest revision that the server has shown here.
    shown: i64,
    /// Where the watches would resume that ended with the stream.
    left: BTreeMap<i64, i64>,
}

enum ChurnResponses {
    Opening(BoxFuture<'static, Result<Response<Streaming<WatchResponse>>, Status>>),
    Open(Box<Streaming<WatchResponse>>),
}

/// An event on a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChurnStreamEvent {
    /// A watch was created.
    Created,
    /// A progress report for all watches.
    Report,
    /// Events, or a progress notification.
    News,
    /// A watch has ended. Its client would resume at this revision.
    Ended(i64),
    /// The stream has ended; see `CheckedStream::leave`.
    Over,
}

impl CheckedStream {
    /// Opens a stream at a server, without watches. `turns`: the server's turns before anything was sent to it.
    pub fn open(
        churn_context: &Arc<ChurnContext>,
        server: usize,
        turns: u64,
        channel: AuthChannel,
        require_leader: bool,
    ) -> Self {
        let (requests, outgoing) = mpsc::channel(REQUESTS);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        if require_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        Self {
            churn_context: Arc::clone(churn_context),
            server,
            turns,
            require_leader,
            requests,
            responses: ChurnResponses::Opening(async move { client.watch(request).await }.boxed()),
            watches: BTreeMap::new(),
            last_id: 0,
            shown: 0,
            left: BTreeMap::new(),
        }
    }

    /// Requests one more watch; returns its id.
    pub fn create(&mut self, request: WatchCreateRequest) -> i64 {
        self.last_id += 1;
        let request = WatchCreateRequest { watch_id: self.last_id, ..request };
        let server = self.churn_context.endpoints[self.server].url();
        let number = self.churn_context.checker().open(server, request.clone(), self.require_leader, self.shown);
        self.watches.insert(self.last_id, (number, false));
        self.send(RequestUnion::CreateRequest(request));
        self.last_id
    }

    /// Cancels a watch.
    pub fn cancel(&mut self, watch_id: i64) {
        if let Some((number, _)) = self.watches.get(&watch_id) {
            self.churn_context.checker().on_cancel_request(*number);
            self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        }
    }

    /// Requests a progress report for all watches.
    pub fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// Ids of the watches that have not ended.
    pub fn watches(&self) -> Vec<i64> {
        self.watches.keys().copied().collect()
    }

    /// Whether the judge is still missing something for a watch up to a revision.
    pub fn is_behind(&self, revision: i64) -> bool {
        let checker = self.churn_context.checker();
        self.watches.values().any(|(number, _)| checker.is_behind(*number, revision))
    }

    /// Waits for the next response. It can be cancelled without losing anything.
    pub async fn next(&mut self) -> ChurnStreamEvent {
        loop {
            let response = match &mut self.responses {
                ChurnResponses::Opening(opening) => match opening.await {
                    Ok(response) => {
                        self.responses = ChurnResponses::Open(Box::new(response.into_inner()));
                        continue;
                    }
                    Err(status) => Err(status),
                },
                ChurnResponses::Open(responses) => responses.message().await,
            };
            return match response {
                Ok(Some(response)) => self.on_response(response),
                Ok(None) => self.on_closed(&Status::ok("the stream ended")),
                Err(status) => self.on_closed(&status),
            };
        }
    }

    /// Ends the stream. Returns for each watch the revision at which it would resume, by id, also if the stream had ended before.
    pub fn leave(mut self) -> BTreeMap<i64, i64> {
        self.end(&WatchTermination::Left);
        std::mem::take(&mut self.left)
    }

    fn send(&self, request: RequestUnion) {
        // If the stream has ended, the next read says so. If it accepts no requests, no more are sent.
        let _ = self.requests.try_send(WatchRequest { request_union: Some(request) });
    }

    fn on_response(&mut self, response: WatchResponse) -> ChurnStreamEvent {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.shown = self.shown.max(revision);
        let (created, canceled, watch_id) = (response.created, response.canceled, response.watch_id);
        let spared = self.had_no_fault();
        let (churn_context, now) = (Arc::clone(&self.churn_context), self.churn_context.now());
        let mut checker = churn_context.checker();
        if watch_id == EVERY_WATCH && !created && !canceled {
            let standing = self.watches.values().filter(|(_, is_created)| *is_created).map(|(number, _)| *number);
            checker.reported(standing, revision, now);
            return ChurnStreamEvent::Report;
        }
        // A refusal contains no watch id. Responses come in the order of the requests, so it belongs to the first watch that was not
        // created.
        let rejected = watch_id == EVERY_WATCH;
        let id = match self.watches.iter().find(|(_, (_, is_created))| rejected && !is_created) {
            Some((&id, _)) => id,
            None => watch_id,
        };
        let Some((number, is_created)) = self.watches.get_mut(&id) else {
            checker.on_stray_response(churn_context.endpoints[self.server].url(), &response, now);
            return ChurnStreamEvent::News;
        };
        let number = *number;
        *is_created |= created;
        let begin = response.compact_revision;
        let resume = checker.on_response(number, response, now, spared);
        if canceled {
            self.watches.remove(&id);
            return ChurnStreamEvent::Ended(resume.max(begin));
        }
        if created { ChurnStreamEvent::Created } else { ChurnStreamEvent::News }
    }

    fn on_closed(&mut self, status: &Status) -> ChurnStreamEvent {
        let no_leader = says_no_leader(status.message());
        let words = format!("{} ({:?})", status.message(), status.code());
        self.end(&WatchTermination::Broken { words, no_leader });
        ChurnStreamEvent::Over
    }

    fn end(&mut self, end: &WatchTermination) {
        let (spared, now) = (self.had_no_fault(), self.churn_context.now());
        let mut checker = self.churn_context.checker();
        for (id, (number, _)) in std::mem::take(&mut self.watches) {
            self.left.insert(id, checker.end(number, end, now, spared));
        }
    }

    fn had_no_fault(&self) -> bool {
        self.churn_context.fault_tracker.had_no_fault_since(self.server, self.turns)
    }
}

impl Drop for CheckedStream {
    fn drop(&mut self) {
        self.end(&WatchTermination::Left);
    }
}
