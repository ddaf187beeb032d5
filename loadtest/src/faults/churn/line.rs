//! One stream with some watches. Everything that they receive is passed to the judge.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_judges::watches::{End, says_no_leader};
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

use super::scene::Scene;
use crate::client::Channel;

/// How many requests may be queued; a client here never has more.
const REQUESTS: usize = 64;
/// Responses for all watches of a stream have this instead of an id.
const EVERY_WATCH: i64 = -1;

/// A stream. When it is dropped, its watches end, and the judge is told.
pub struct Line {
    scene: Arc<Scene>,
    server: usize,
    /// See `Weather::spared`.
    turns: u64,
    require_leader: bool,
    requests: mpsc::Sender<WatchRequest>,
    responses: Responses,
    /// The judge's numbers of the watches, by their ids on the stream, and whether they were created.
    watches: BTreeMap<i64, (u64, bool)>,
    /// Id of the last watch.
    last_id: i64,
    /// The newest revision that the server has shown here.
    shown: i64,
    /// Where the watches would resume that ended with the stream.
    left: BTreeMap<i64, i64>,
}

enum Responses {
    Opening(BoxFuture<'static, Result<Response<Streaming<WatchResponse>>, Status>>),
    Open(Box<Streaming<WatchResponse>>),
}

/// An event on a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// A watch was created.
    Created,
    /// A progress report for all watches.
    Report,
    /// Events, or a progress notification.
    News,
    /// A watch has ended. Its client would resume at this revision.
    Ended(i64),
    /// The stream has ended; see `Line::leave`.
    Over,
}

impl Line {
    /// Opens a stream at a server, without watches. `turns`: the server's turns before anything was sent to it.
    pub fn open(scene: &Arc<Scene>, server: usize, turns: u64, channel: Channel, require_leader: bool) -> Self {
        let (requests, outgoing) = mpsc::channel(REQUESTS);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        if require_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        Self {
            scene: Arc::clone(scene),
            server,
            turns,
            require_leader,
            requests,
            responses: Responses::Opening(async move { client.watch(request).await }.boxed()),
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
        let server = self.scene.endpoints[self.server].url();
        let number = self.scene.court().open(server, request.clone(), self.require_leader, self.shown);
        self.watches.insert(self.last_id, (number, false));
        self.send(RequestUnion::CreateRequest(request));
        self.last_id
    }

    /// Cancels a watch.
    pub fn cancel(&mut self, watch_id: i64) {
        if let Some((number, _)) = self.watches.get(&watch_id) {
            self.scene.court().leaves(*number);
            self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        }
    }

    /// Requests a progress report for all watches.
    pub fn ask(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// Ids of the watches that have not ended.
    pub fn watches(&self) -> Vec<i64> {
        self.watches.keys().copied().collect()
    }

    /// Whether the judge is still missing something for a watch up to a revision.
    pub fn lacks(&self, revision: i64) -> bool {
        let court = self.scene.court();
        self.watches.values().any(|(number, _)| court.lacks(*number, revision))
    }

    /// Waits for the next response. It can be cancelled without losing anything.
    pub async fn next(&mut self) -> Heard {
        loop {
            let response = match &mut self.responses {
                Responses::Opening(opening) => match opening.await {
                    Ok(response) => {
                        self.responses = Responses::Open(Box::new(response.into_inner()));
                        continue;
                    }
                    Err(status) => Err(status),
                },
                Responses::Open(responses) => responses.message().await,
            };
            return match response {
                Ok(Some(response)) => self.hear(response),
                Ok(None) => self.over(&Status::ok("the stream ended")),
                Err(status) => self.over(&status),
            };
        }
    }

    /// Ends the stream. Returns for each watch the revision at which it would resume, by id, also if the stream had ended before.
    pub fn leave(mut self) -> BTreeMap<i64, i64> {
        self.end(&End::Left);
        std::mem::take(&mut self.left)
    }

    fn send(&self, request: RequestUnion) {
        // If the stream has ended, the next read says so. If it accepts no requests, no more are sent.
        let _ = self.requests.try_send(WatchRequest { request_union: Some(request) });
    }

    fn hear(&mut self, response: WatchResponse) -> Heard {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.shown = self.shown.max(revision);
        let (created, canceled, watch_id) = (response.created, response.canceled, response.watch_id);
        let spared = self.spared();
        let (scene, now) = (Arc::clone(&self.scene), self.scene.now());
        let mut court = scene.court();
        if watch_id == EVERY_WATCH && !created && !canceled {
            let standing = self.watches.values().filter(|(_, is_created)| *is_created).map(|(number, _)| *number);
            court.reported(standing, revision, now);
            return Heard::Report;
        }
        // A refusal contains no watch id. Responses come in the order of the requests, so it belongs to the first watch that was not
        // created.
        let refused = watch_id == EVERY_WATCH;
        let id = match self.watches.iter().find(|(_, (_, is_created))| refused && !is_created) {
            Some((&id, _)) => id,
            None => watch_id,
        };
        let Some((number, is_created)) = self.watches.get_mut(&id) else {
            court.stray(scene.endpoints[self.server].url(), &response, now);
            return Heard::News;
        };
        let number = *number;
        *is_created |= created;
        let begin = response.compact_revision;
        let resume = court.hear(number, response, now, spared);
        if canceled {
            self.watches.remove(&id);
            return Heard::Ended(resume.max(begin));
        }
        if created { Heard::Created } else { Heard::News }
    }

    fn over(&mut self, status: &Status) -> Heard {
        let no_leader = says_no_leader(status.message());
        let words = format!("{} ({:?})", status.message(), status.code());
        self.end(&End::Broken { words, no_leader });
        Heard::Over
    }

    fn end(&mut self, end: &End) {
        let (spared, now) = (self.spared(), self.scene.now());
        let mut court = self.scene.court();
        for (id, (number, _)) in std::mem::take(&mut self.watches) {
            self.left.insert(id, court.end(number, end, now, spared));
        }
    }

    fn spared(&self) -> bool {
        self.scene.weather.spared(self.server, self.turns)
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.end(&End::Left);
    }
}
