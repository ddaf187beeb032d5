//! Watches, and possible bugs of a server with them. Clients choose the ids, unless a stream has only one watch.
//!
//! Each stream has a task that reads the model's events from the position of each of its watches. This makes correct answers easy, and a
//! bug is one line.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_judges::ranges::covers;
use braid_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::watch_server::Watch;
use braid_proto::etcd::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use braid_proto::etcd::mvccpb::Event;
use braid_proto::etcd::mvccpb::event::EventType;
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::{MemoryServerState, header};

/// A bug with watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchFault {
    None,
    /// When a stream ends, another open watch loses its next event.
    TakesAlong,
    /// Sometimes an event is sent twice.
    Repeats,
    /// The events of one revision are sent one by one.
    Tears,
    /// A progress report names a revision whose events are sent later.
    RunsAhead,
    /// Past events come with the newest revision in their header.
    HeaderAhead,
    /// Deletes are sent without the previous record.
    Forgets,
    /// Sometimes a watch ends as compacted although it is up to date.
    Compacts,
    /// A watch also receives events of the next area.
    Overhears,
    /// All watches of a stream except the first receive their events only when the writes pause. A correct server may do this.
    Lags,
}

/// How long the writes must pause for `WatchFault::Lags`.
const LAG: Duration = Duration::from_millis(200);

/// The watch service.
#[derive(Clone)]
pub struct MemoryWatchService {
    state: Arc<Mutex<MemoryServerState>>,
    fault: WatchFault,
    /// An event is still to be lost; see `WatchFault::TakesAlong`.
    takes_along: Arc<AtomicBool>,
}

impl MemoryWatchService {
    pub fn new(state: Arc<Mutex<MemoryServerState>>, fault: WatchFault) -> Self {
        Self { state, fault, takes_along: Arc::default() }
    }
}

type Reply = Result<WatchResponse, Status>;

#[tonic::async_trait]
impl Watch for MemoryWatchService {
    type WatchStream = Pin<Box<dyn Stream<Item = Reply> + Send>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let (out, replies) = mpsc::channel(1_000);
        let line = MemoryWatchStream { service: self.clone(), watches: BTreeMap::new(), told: 0 };
        tokio::spawn(line.serve(request.into_inner(), out));
        Ok(Response::new(Box::pin(ReceiverStream::new(replies))))
    }
}

/// The ids of all watches.
const ALL: RangeInclusive<i64> = i64::MIN..=i64::MAX;

/// One stream.
struct MemoryWatchStream {
    service: MemoryWatchService,
    /// By id, each with the first revision that it has not received.
    watches: BTreeMap<i64, (WatchCreateRequest, i64)>,
    /// Number of responses with events.
    told: u64,
}

impl MemoryWatchStream {
    /// Serves the stream until either side closes it.
    async fn serve(mut self, mut requests: Streaming<WatchRequest>, out: mpsc::Sender<Reply>) {
        let mut changes = self.service.state.lock().await.changed.subscribe();
        let lags = self.service.fault == WatchFault::Lags;
        loop {
            let first = self.watches.keys().next().filter(|_| lags).map(|&id| id..=id);
            let replies = tokio::select! {
                request = requests.next() => match request {
                    Some(Ok(WatchRequest { request_union: Some(request) })) => self.request(request).await,
                    _ => break,
                },
                _ = changes.changed() => self.news(first.unwrap_or(ALL)).await.1,
                () = sleep(LAG), if lags => self.news(ALL).await.1,
                () = out.closed() => break,
            };
            for reply in replies {
                if out.send(Ok(reply)).await.is_err() {
                    break;
                }
            }
        }
        self.service.takes_along.store(self.service.fault == WatchFault::TakesAlong, Ordering::Relaxed);
    }

    async fn request(&mut self, request: RequestUnion) -> Vec<WatchResponse> {
        let revision = self.service.state.lock().await.model.revision();
        match request {
            RequestUnion::CreateRequest(request) => {
                let (watch_id, start) = (request.watch_id, request.start_revision);
                self.watches.insert(watch_id, (request, if start == 0 { revision + 1 } else { start }));
                let (_, past) = self.news(watch_id..=watch_id).await;
                let created = WatchResponse { header: header(revision), watch_id, created: true, ..Default::default() };
                std::iter::once(created).chain(past).collect()
            }
            RequestUnion::CancelRequest(WatchCancelRequest { watch_id }) => {
                let was_there = self.watches.remove(&watch_id).is_some();
                let gone = WatchResponse { header: header(revision), watch_id, canceled: true, ..Default::default() };
                was_there.then_some(gone).into_iter().collect()
            }
            RequestUnion::ProgressRequest(_) => {
                let (newest, mut replies) = self.news(ALL).await;
                if !self.watches.is_empty() && self.watches.values().all(|(_, next)| *next == newest + 1) {
                    let reported = newest + i64::from(self.service.fault == WatchFault::RunsAhead);
                    replies.push(WatchResponse { header: header(reported), watch_id: -1, ..Default::default() });
                }
                replies
            }
        }
    }

    /// The newest revision, and what the watches with these ids have not received up to there, with one response for each revision.
    async fn news(&mut self, ids: RangeInclusive<i64>) -> (i64, Vec<WatchResponse>) {
        let oldest = self.watches.range(ids.clone()).map(|(_, (_, next))| *next).min().unwrap_or(i64::MAX);
        let (newest, compacted, log) = {
            let state = self.service.state.lock().await;
            (state.model.revision(), state.model.compacted(), state.told_from(oldest))
        };
        let (fault, mut replies, mut ended) = (self.service.fault, Vec::new(), Vec::new());
        for (&watch_id, (request, next)) in self.watches.range_mut(ids) {
            if *next < compacted || (fault == WatchFault::Compacts && self.told > 20) {
                let compact_revision = compacted.max(1);
                replies.push(WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() });
                ended.push(watch_id);
                continue;
            }
            for (revision, all) in log.iter().filter(|(revision, _)| *revision >= *next) {
                let events: Vec<Event> = all.iter().filter_map(|event| shown(request, event, fault)).collect();
                let has_begun = (1..*revision).contains(&request.start_revision);
                if events.is_empty() || (has_begun && self.service.takes_along.swap(false, Ordering::Relaxed)) {
                    continue;
                }
                let part = if fault == WatchFault::Tears { 1 } else { events.len() };
                for events in events.chunks(part).map(<[Event]>::to_vec) {
                    self.told += 1;
                    let header = header(if fault == WatchFault::HeaderAhead { newest } else { *revision });
                    let told = WatchResponse { header, watch_id, events, ..Default::default() };
                    let twice = fault == WatchFault::Repeats && self.told.is_multiple_of(50);
                    replies.extend(twice.then(|| told.clone()));
                    replies.push(told);
                }
            }
            *next = (*next).max(newest + 1);
        }
        ended.into_iter().for_each(|id| _ = self.watches.remove(&id));
        (newest, replies)
    }
}

/// An event as a watch receives it, if it does.
fn shown(request: &WatchCreateRequest, event: &Event, fault: WatchFault) -> Option<Event> {
    let (filter, forgets) = match event.r#type() {
        EventType::Put => (FilterType::Noput, false),
        EventType::Delete => (FilterType::Nodelete, fault == WatchFault::Forgets),
    };
    let key = &event.kv.as_ref().expect("every event has a key").key;
    let overheard = fault == WatchFault::Overhears && key.first() == request.key.first().map(|byte| byte + 1).as_ref();
    let inside = covers(&request.key, &request.range_end, key) || overheard;
    (inside && !request.filters.contains(&filter.into()))
        .then(|| Event { prev_kv: event.prev_kv.clone().filter(|_| request.prev_kv && !forgets), ..event.clone() })
}
