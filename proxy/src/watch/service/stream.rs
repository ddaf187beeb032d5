//! Runs the session of a stream: passes on events and requests, carries out its orders, and sends its responses.
//!
//! This needs no task: the connection polls the stream when it can send. What the source offers goes into the session immediately, on the
//! source's thread, until there is no room. So a client that does not read only costs a bounded queue.
//!
//! The source is never called while the session is locked, because it may call back.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::WatchRequest;
use braid_store_client::read_revision::ReadBound;
use braid_world::world;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::task::AtomicWaker;
use futures::{FutureExt, Stream, StreamExt};
use metrics::Gauge;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tonic::{Code, Status};

use super::require_leader::LeaderWatch;
use super::stream_metrics::{SendTimer, WatchLoad};
use super::{WatchCluster, WatchServiceContext};
use crate::auth::watch_authorizer::WatchAuthorizer;
use crate::in_flight::ClientInFlight;
use crate::watch::batch::EventBatch;
use crate::watch::session::{SessionEffect, SessionResources, WaitPurpose, WatchSession};
use crate::watch::wire::{FRAME_BYTES, WatchFrame, WatchWireResponse};
use crate::watch::{EventReceiver, EventSource, RegionsCharge, SubscriptionId, WatchShortage};

/// Number of responses, and approximate bytes of events, that are taken out of the session at a time. In between, the client's messages are
/// processed.
const TAKE_RESPONSES: usize = 32;
const TAKE_BYTES: usize = 64 << 10;
/// How far the gauge of queued bytes may be off, per stream.
const GAUGE_SLACK: usize = 64 << 10;

/// Figures about a service's streams, for `/metrics`. The hub counts their watches.
#[derive(Clone)]
pub(super) struct WatchStreamGauges {
    streams: Gauge,
    queued_bytes: Gauge,
}

impl Default for WatchStreamGauges {
    fn default() -> Self {
        Self {
            streams: metrics::gauge!("braid_proxy_watch_streams"),
            queued_bytes: metrics::gauge!("braid_proxy_watch_queued_bytes"),
        }
    }
}

pub struct WatchStream {
    inner: Arc<WatchStreamInner>,
    source: Arc<dyn EventSource>,
    cluster: Arc<dyn WatchCluster>,
    /// Whether only the stores decide which history is gone.
    reads_held_history: bool,
    /// `None` after the client's last message. It still receives events.
    requests: Option<BoxStream<'static, Result<WatchRequest, Status>>>,
    work: FuturesUnordered<BoxFuture<'static, SessionEffectResult>>,
    /// Completes when the proxy stops or a restore begins, with the error for the client.
    over: BoxFuture<'static, Status>,
    /// `None` if the client does not want to know when there is no leader.
    leader: Option<LeaderWatch>,
    /// Notifies when the client's rights may have changed.
    rights: Option<BoxStream<'static, ()>>,
    notices: Pin<Box<Sleep>>,
    progress_interval: Duration,
    /// Whether any of the above may have something new.
    inputs: Arc<InputWaker>,
    taken: VecDeque<WatchWireResponse>,
    /// Size of the responses that were taken out together, until the first of them is sent.
    together: usize,
    timer: SendTimer,
    ended: bool,
}

/// Wakes the connection, and records that the reason was not a new event. Events are frequent, and checking the inputs of a stream takes
/// longer than they do.
struct InputWaker {
    changed: AtomicBool,
    connection: AtomicWaker,
}

impl Wake for InputWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.changed.store(true, Ordering::SeqCst);
        self.connection.wake();
    }
}

/// The part of a stream that the source calls.
struct WatchStreamInner {
    state: Mutex<WatchStreamState>,
    gauges: WatchStreamGauges,
    /// See [`SessionResources::client`].
    client: Option<Arc<ClientInFlight>>,
}

struct WatchStreamState {
    session: WatchSession,
    load: WatchLoad,
    waker: Option<Waker>,
    /// The value reported to the gauge.
    queued_bytes: usize,
}

/// The result of an order.
enum SessionEffectResult {
    Bound(u64, ReadBound),
    Reached(WaitPurpose, i64, Vec<SubscriptionId>),
    Paused,
}

impl WatchStreamInner {
    /// Changes the session, and keeps the gauge approximately correct.
    fn with<T>(&self, change: impl FnOnce(&mut WatchSession) -> T) -> T {
        self.change(&mut self.state.lock(), change)
    }

    fn change<T>(&self, state: &mut WatchStreamState, change: impl FnOnce(&mut WatchSession) -> T) -> T {
        let result = change(&mut state.session);
        let bytes = state.session.queued_bytes();
        if bytes.abs_diff(state.queued_bytes) > if bytes == 0 { 0 } else { GAUGE_SLACK } {
            self.gauges.queued_bytes.increment(bytes as f64 - state.queued_bytes as f64);
            state.queued_bytes = bytes;
        }
        result
    }

    /// Takes out the session's orders and, into `responses`, the next responses. Later events wake the task.
    fn take(&self, responses: &mut VecDeque<WatchWireResponse>, waker: &Waker) -> Vec<SessionEffect> {
        let mut state = self.state.lock();
        if !state.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
            state.waker = Some(waker.clone());
        }
        self.change(&mut state, |session| {
            let mut bytes = 0;
            while responses.len() < TAKE_RESPONSES
                && bytes < TAKE_BYTES
                && let Some(response) = session.next_response()
            {
                bytes += response.events_len();
                responses.push_back(response);
            }
            session.take_effects()
        })
    }
}

impl EventReceiver for WatchStreamInner {
    fn take(&self, id: SubscriptionId, batch: &EventBatch, from: usize) -> usize {
        let mut state = self.state.lock();
        let taken = self.change(&mut state, |session| session.on_events(id, batch, from));
        let usage = state.session.take_usage();
        state.load.count(id, usage);
        let has_orders = state.session.has_effects();
        let waker = state.waker.take_if(|_| taken > from || has_orders);
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        taken
    }

    fn end(&self, id: SubscriptionId, begin: i64) -> bool {
        let mut state = self.state.lock();
        let taken = self.change(&mut state, |session| session.history_begins(id, begin));
        if taken {
            state.load.remove(id);
        }
        let waker = state.waker.take_if(|_| taken);
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        taken
    }

    fn lacks_memory(&self, id: SubscriptionId, shortage: WatchShortage) -> bool {
        let mut state = self.state.lock();
        state.session.lacks_memory(id, shortage);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        true
    }

    fn pay_for_regions(&self, regions: usize) -> Option<RegionsCharge> {
        match &self.client {
            Some(client) => Some(Box::new(client.follow_regions(regions)?)),
            None => Some(Box::new(())),
        }
    }
}

impl WatchStream {
    pub(super) fn new(
        parts: &WatchServiceContext,
        requests: BoxStream<'static, Result<WatchRequest, Status>>,
        viewer: Option<WatchAuthorizer>,
        require_leader: bool,
        reads_held_history: bool,
        client: Option<Arc<ClientInFlight>>,
    ) -> Self {
        let rights = viewer.as_ref().map(|viewer| changes(viewer.changes()).boxed());
        let viewer = viewer.map(Arc::new);
        let load = WatchLoad::new(viewer.clone());
        let session = WatchSession::new(parts.settings.limits, Arc::clone(&parts.names))
            .for_viewer(viewer)
            .within(SessionResources { client: client.clone(), ..parts.memory.clone() });
        let state = WatchStreamState { session, load, waker: None, queued_bytes: 0 };
        parts.gauges.streams.increment(1.0);
        let progress_interval = jittered(parts.settings.progress_interval);
        let inner = Arc::new(WatchStreamInner { state: Mutex::new(state), gauges: parts.gauges.clone(), client });
        let leader = require_leader.then(|| LeaderWatch::new(Arc::clone(&parts.source), Arc::clone(&parts.cluster)));
        Self {
            inner,
            source: Arc::clone(&parts.source),
            cluster: Arc::clone(&parts.cluster),
            requests: Some(requests),
            reads_held_history,
            work: FuturesUnordered::new(),
            over: wait_for_end(parts.stopped.clone(), parts.cluster.closed(reads_held_history)).boxed(),
            leader,
            rights,
            notices: Box::pin(tokio::time::sleep(progress_interval)),
            progress_interval,
            inputs: Arc::new(InputWaker { changed: AtomicBool::new(true), connection: AtomicWaker::new() }),
            taken: VecDeque::new(),
            together: 0,
            timer: SendTimer::default(),
            ended: false,
        }
    }

    /// Bytes of the events that wait for the client.
    pub(super) fn queued_bytes(&self) -> usize {
        self.inner.with(|session| session.queued_bytes())
            + self.taken.iter().map(WatchWireResponse::events_len).sum::<usize>()
    }

    /// See [`WatchLoad::count_unread`].
    pub(super) fn count_unread(&self, seconds: u64, bytes: usize) {
        self.inner.state.lock().load.count_unread(seconds, bytes);
    }

    fn next_frame(&mut self) -> Option<WatchFrame> {
        let response = self.taken.pop_front()?;
        self.timer.begin(&response);
        // One allocation for all responses that are sent together.
        let together = std::mem::take(&mut self.together);
        Some(WatchFrame { header: self.cluster.header(response.revision), response, together })
    }

    /// Processes all inputs.
    ///
    /// # Errors
    /// The stream has ended.
    fn poll_inputs(&mut self, context: &mut Context<'_>) -> Result<bool, Status> {
        if let Poll::Ready(why) = self.over.poll_unpin(context) {
            return Err(why);
        }
        let mut busy = false;
        while let Poll::Ready(Some(done)) = self.work.poll_next_unpin(context) {
            busy = true;
            self.inner.with(|session| match done {
                SessionEffectResult::Bound(request, bound) if self.reads_held_history => {
                    session.on_bound(request, ReadBound { compacted: 0, ..bound })
                }
                SessionEffectResult::Bound(request, bound) => session.on_bound(request, bound),
                SessionEffectResult::Reached(purpose, revision, reached) => {
                    session.reached(purpose, revision, &reached)
                }
                SessionEffectResult::Paused => session.paused(),
            });
        }
        while self.notices.poll_unpin(context).is_ready() {
            busy = true;
            self.notices.as_mut().reset(Instant::now() + self.progress_interval);
            self.inner.with(WatchSession::notices_due);
        }
        while let Some(rights) = &mut self.rights
            && let Poll::Ready(Some(())) = rights.poll_next_unpin(context)
        {
            busy = true;
            self.inner.with(WatchSession::recheck_permissions);
        }
        busy |= self.poll_leader(context)?;
        Ok(self.poll_requests(context)? || busy)
    }

    fn poll_leader(&mut self, context: &mut Context<'_>) -> Result<bool, Status> {
        let mut busy = false;
        while let Some(leader) = &mut self.leader
            && leader.poll_due(context).is_ready()
        {
            let leaderless = leader.check(&self.inner.with(|session| session.subscriptions()))?;
            busy |= !leaderless.is_empty();
            self.inner.with(|session| session.leaderless(&leaderless));
        }
        Ok(busy)
    }

    fn poll_requests(&mut self, context: &mut Context<'_>) -> Result<bool, Status> {
        let mut busy = false;
        while let Some(requests) = &mut self.requests
            && self.inner.with(|session| session.wants_messages())
        {
            match requests.poll_next_unpin(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(message))) => {
                    busy = true;
                    let heard = self.cluster.max_seen_revision();
                    self.inner.with(|session| session.on_message(message, heard));
                }
                Poll::Ready(Some(Err(status))) if status.code() == Code::Cancelled => {
                    return Err(Status::cancelled("etcdserver: watch canceled"));
                }
                Poll::Ready(Some(Err(status))) => return Err(status),
                Poll::Ready(None) => self.requests = None,
            }
        }
        if self.requests.is_some() && !self.inner.with(|session| session.wants_messages()) {
            // Nothing reports when the session wants messages again, so this is checked in the next poll.
            self.inputs.changed.store(true, Ordering::SeqCst);
        }
        Ok(busy)
    }

    /// Carries out the session's orders.
    fn run(&mut self, orders: Vec<SessionEffect>) {
        for order in orders {
            match order {
                SessionEffect::Bound { question: request, begins } => {
                    let bound = self.cluster.bound(begins);
                    self.work.push(bound.map(move |bound| SessionEffectResult::Bound(request, bound)).boxed());
                }
                SessionEffect::Subscribe(id, wanted) => {
                    self.inner.state.lock().load.insert(id, &wanted.range);
                    let receiver: Arc<WatchStreamInner> = Arc::clone(&self.inner);
                    self.source.subscribe(id, wanted, receiver);
                }
                SessionEffect::Unsubscribe(id) => {
                    self.inner.state.lock().load.remove(id);
                    self.source.unsubscribe(id);
                }
                SessionEffect::Resume(id) => self.source.resume(id),
                SessionEffect::Pause(time) => {
                    self.work.push(tokio::time::sleep(time).map(|()| SessionEffectResult::Paused).boxed())
                }
                SessionEffect::WaitFor(purpose, revision, ids) => {
                    self.work.push(wait_for(Arc::clone(&self.source), purpose, revision, ids).boxed());
                }
            }
        }
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchFrame, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        self.timer.end();
        self.inputs.connection.register(context.waker());
        let waker = Waker::from(Arc::clone(&self.inputs));
        loop {
            if let Some(frame) = self.next_frame() {
                return Poll::Ready(Some(Ok(frame)));
            }
            let Self { inner, taken, .. } = &mut *self;
            let orders = inner.take(taken, context.waker());
            self.together = self.taken.iter().map(|response| response.events_len() + FRAME_BYTES).sum();
            let mut happened = !orders.is_empty();
            self.run(orders);
            // New futures have to be polled once.
            if self.inputs.changed.swap(false, Ordering::SeqCst) || happened {
                match self.poll_inputs(&mut Context::from_waker(&waker)) {
                    Ok(more) => happened |= more,
                    Err(status) => {
                        self.ended = true;
                        return Poll::Ready(Some(Err(status)));
                    }
                }
            }
            if !happened && self.taken.is_empty() {
                return Poll::Pending;
            }
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        for id in self.inner.with(WatchSession::end) {
            self.source.unsubscribe(id);
        }
        self.inner.gauges.streams.decrement(1.0);
        self.inner.gauges.queued_bytes.decrement(self.inner.state.lock().queued_bytes as f64);
    }
}

/// Up to a tenth longer, so that streams that started together spread out.
fn jittered(interval: Duration) -> Duration {
    interval + interval.mul_f64(world::random_u64() as f64 / u64::MAX as f64 / 10.0)
}

/// Yields an item whenever something has changed.
fn changes(changed: watch::Receiver<()>) -> impl Stream<Item = ()> + Send {
    futures::stream::unfold(changed, |mut changed| async move {
        changed.changed().await.ok()?;
        Some(((), changed))
    })
}

/// Waits until the proxy stops, or the cluster is closed.
async fn wait_for_end(mut stopped: watch::Receiver<bool>, closed: BoxFuture<'static, Status>) -> Status {
    tokio::select! {
        biased;
        // An error means that the proxy no longer exists.
        _ = stopped.wait_for(|stopped| *stopped) => error::STOPPED.into(),
        why = closed => why,
    }
}

/// How long to wait for a purpose.
fn response_timeout(purpose: WaitPurpose) -> Duration {
    match purpose {
        // The next round comes in any case.
        WaitPurpose::Notices => Duration::from_secs(10),
        // Clients that need a response repeat the request.
        WaitPurpose::Report => Duration::from_secs(1),
        // Events are waiting in the meantime.
        WaitPurpose::HeldReport => Duration::from_millis(20),
    }
}

/// Waits until `ids` have reached `revision`, and returns those that did in time. Only a few of them get a wait of their own, and then the
/// ones that still lag, for example behind a lock.
async fn wait_for(
    source: Arc<dyn EventSource>,
    purpose: WaitPurpose,
    revision: i64,
    ids: Vec<SubscriptionId>,
) -> SessionEffectResult {
    let deadline = Instant::now() + response_timeout(purpose);
    let is_in_time = wait_for_each(&*source, source.representatives(&ids), revision, deadline).await;
    let mut frontiers = source.frontiers(&ids);
    let lagging = ids_with(&ids, &frontiers, |frontier| frontier < revision);
    if is_in_time && !lagging.is_empty() {
        wait_for_each(&*source, lagging, revision, deadline).await;
        frontiers = source.frontiers(&ids);
    }
    SessionEffectResult::Reached(purpose, revision, ids_with(&ids, &frontiers, |frontier| frontier >= revision))
}

/// Returns whether all waits have ended before the deadline.
async fn wait_for_each(source: &dyn EventSource, ids: Vec<SubscriptionId>, revision: i64, deadline: Instant) -> bool {
    // All begin before the first is awaited, so that their stores are asked together.
    let waits: Vec<_> = ids.into_iter().map(|id| source.wait_for(id, revision)).collect();
    let all = async move {
        for wait in waits {
            wait.await;
        }
    };
    tokio::time::timeout_at(deadline, all).await.is_ok()
}

/// Those of `ids` that still exist, and whose frontiers pass `test`.
fn ids_with(ids: &[SubscriptionId], frontiers: &[Option<i64>], test: impl Fn(i64) -> bool) -> Vec<SubscriptionId> {
    ids.iter().zip(frontiers).filter(|(_, frontier)| frontier.is_some_and(&test)).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::watch::SubscriptionSpec;

    /// A subscription whose frontier does not follow that of its representative.
    const LOCKED: SubscriptionId = SubscriptionId(7);

    /// The first subscription represents all. A wait ends at once, and is recorded with its revision.
    #[derive(Default)]
    struct OneRegion(Mutex<BTreeMap<SubscriptionId, i64>>);

    impl EventSource for OneRegion {
        fn subscribe(&self, _: SubscriptionId, _: SubscriptionSpec, _: Arc<dyn EventReceiver>) {}

        fn unsubscribe(&self, _: SubscriptionId) {}

        fn resume(&self, _: SubscriptionId) {}

        fn frontiers(&self, ids: &[SubscriptionId]) -> Vec<Option<i64>> {
            let waits = self.0.lock();
            let follows = |id: SubscriptionId| if id == LOCKED { id } else { SubscriptionId(0) };
            ids.iter().map(|id| Some(waits.get(&follows(*id)).copied().unwrap_or(0))).collect()
        }

        fn representatives(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
            ids[..1].to_vec()
        }

        fn wait_for(&self, id: SubscriptionId, revision: i64) -> BoxFuture<'static, ()> {
            self.0.lock().insert(id, revision);
            std::future::ready(()).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn report_waits_only_for_representatives_and_for_those_that_still_lag() {
        let source = Arc::new(OneRegion::default());
        let ids: Vec<_> = (0..1_000).map(SubscriptionId).collect();
        let result = wait_for(Arc::clone(&source) as Arc<dyn EventSource>, WaitPurpose::Report, 5, ids.clone()).await;
        assert!(matches!(result, SessionEffectResult::Reached(_, 5, reached) if reached == ids));
        assert_eq!(*source.0.lock(), BTreeMap::from([(SubscriptionId(0), 5), (LOCKED, 5)]));
    }
}
