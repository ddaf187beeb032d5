//! A store in another process: a few connections, each with one bidirectional stream for requests. A stream is served by one task on either
//! side, so it can keep one core busy. Each works by itself:
//!
//! 1. A task connects, and opens the stream with an empty frame. The store's answer to that proves that it is the right store.
//! 2. The connection's own task then writes frames from the [`RequestOutbox`], and this task passes the answers on. Large answers arrive in
//!    pieces, so that small ones do not wait behind them.
//! 3. If the store owes answers and sends nothing, it is asked for a sign of life. If the pool then finds it unresponsive, callers are
//!    notified within half a second, and can send requests that may be repeated to other stores.
//! 4. If the connection ends, all requests in progress get an answer that says so. It also ends if HTTP/2 pings are not answered, or if the
//!    store stays unresponsive although they are. New requests are rejected at once until the next attempt to connect. If that takes long,
//!    requests that wait for it are rejected, too, because another store most likely leads by then.
//! 5. The pauses between attempts grow. They are much longer while there is nothing to send.
//! 6. A store that is unresponsive or cannot be reached may get a [detour](RelayRoutes). The connection follows when that begins or ends,
//!    without a pause.
//! 7. A store that shuts down says [which requests it has not begun](connection::drained), so that writes can go to another one.
//! 8. The task ends when the connection is no longer needed, and the next request starts another. A connection with a request in progress
//!    is never closed for that reason, and a request that comes later waits for the next connection.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_common::chunked_response;
use braid_common::pool::{Callee, MUTE, POLL_INTERVAL, PeerName, PoolPeer, ReconnectBackoff};
use braid_placement_client::RelayRoutes;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, RegionId, StoreId};
use braid_proto::pb::region_request::Op;
use braid_proto::pb::region_store_client::RegionStoreClient;
use braid_proto::pb::{RegionRequest, RegionResponse, RequestFrame, ResponseFrame, Saturation, Unknown, refusal};
use braid_world::backoff::Backoff;
use braid_world::world;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use super::connection::{self, StoreStreamError};
use super::demand::Demand;
use super::outbox::{FrameContents, IncomingResponse, RequestOutbox};
use super::{ConnectionPolicy, error_of, lost, refusal_of};
use crate::region_health::OutageTracker;

/// How long requests wait for an attempt to connect.
const CONNECT_WAIT_MAX: Duration = Duration::from_millis(500);
/// The same after a failure. A restarting process accepts connections before it serves them, and leads nothing.
const RECONNECT_WAIT_MAX: Duration = Duration::from_millis(40);
/// How long new requests are held back, so that those under way are answered before the connection takes another way.
const DRAIN: Duration = Duration::from_millis(200);
/// Pause between two attempts to leave a way that works.
const DRAIN_BACKOFF: Backoff = Backoff::new(DRAIN.saturating_mul(10), Duration::from_secs(60));
/// The longest pause between two attempts to connect while there is nothing to send.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A connection that is made on demand is closed after this long without a request.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);
/// A warm connection that cannot be made is given up after this long without a request: the store may have been removed.
const REDIAL_MAX: Duration = Duration::from_secs(150);
/// Pause between two checks of these limits.
pub(super) const IDLE_CHECK: Duration = Duration::from_secs(5);
/// So many reads in a row take the same connection, so that they still share frames.
const READS_IN_A_ROW: usize = 32;
/// How long a store's report of saturation holds if no further frame arrives.
const SATURATION_TTL: Duration = Duration::from_secs(1);

/// A store in another process. Dropping it closes the connections.
pub struct RemoteStore {
    /// At least one.
    connections: Vec<StoreConnection>,
    health: Arc<OutageTracker>,
    reads: AtomicUsize,
    /// Keeps the store's last DNS answer while there is no connection.
    name: OnceLock<PeerName>,
}

struct StoreConnection {
    state: Arc<StoreConnectionState>,
    /// Dropping it stops the task.
    alive: watch::Sender<()>,
}

struct StoreConnectionState {
    cluster_id: ClusterId,
    store_id: StoreId,
    address: String,
    outbox: RequestOutbox,
    is_warm: bool,
    demand: Demand,
    /// Why the last attempt to connect has failed; empty: it has not. Each reason is logged once, because a store may be down for days.
    failure: Mutex<String>,
    relays: Arc<RelayRoutes>,
    /// What the last frame on any connection reported, and when that expires.
    saturation: Arc<Mutex<Option<(Saturation, Instant)>>>,
}

impl RemoteStore {
    /// The store `store_id` at `address` ("host:port"). It is not connected yet.
    pub fn new(
        cluster_id: ClusterId,
        store_id: StoreId,
        address: &str,
        detours: &Arc<RelayRoutes>,
        policy: ConnectionPolicy,
        budget: &MemoryBudget,
    ) -> Self {
        let (health, saturation) = (Arc::new(OutageTracker::default()), Arc::default());
        let (streams, is_warm) = match policy {
            ConnectionPolicy::Warm(streams) => (streams.max(1), true),
            ConnectionPolicy::OnDemand | ConnectionPolicy::WarmUpTo { .. } => (1, false),
        };
        let connection = |_| {
            let (outbox, detours) = (RequestOutbox::new(Arc::clone(&health), budget.clone()), Arc::clone(detours));
            let state = Arc::new(StoreConnectionState {
                cluster_id,
                store_id,
                address: address.to_owned(),
                outbox,
                is_warm,
                demand: Demand::default(),
                failure: Mutex::default(),
                relays: detours,
                saturation: Arc::clone(&saturation),
            });
            StoreConnection { state, alive: watch::Sender::new(()) }
        };
        let connections = (0..streams).map(connection).collect();
        Self { connections, health, reads: AtomicUsize::new(0), name: OnceLock::new() }
    }

    /// Looks up its name and makes warm connections: by the first request, DNS may be down or a certificate may have expired.
    pub fn prepare(&self) {
        self.name().prefetch();
        self.connections.iter().filter(|it| it.state.is_warm).for_each(|it| self.record_use(it));
    }

    /// Connects, or keeps the connections for as long as after a request.
    pub fn keep_connected(&self) {
        self.connections.iter().for_each(|it| self.record_use(it));
    }

    pub fn address(&self) -> &str {
        &self.connections[0].state.address
    }

    /// How long it has answered nothing, although it was asked.
    pub fn unresponsive_for(&self) -> Option<Duration> {
        self.health.active_outage_duration(Instant::now())
    }

    pub fn saturation(&self) -> Saturation {
        match *self.connections[0].state.saturation.lock() {
            Some((saturation, expiry)) if Instant::now() < expiry => saturation,
            _ => Saturation::default(),
        }
    }

    /// Whether it is silent or cannot be reached.
    pub fn is_unresponsive(&self) -> bool {
        self.rejecting().is_some()
    }

    /// Sends a request. Its answer arrives at the receiver.
    pub fn call(&self, request: RegionRequest) -> oneshot::Receiver<IncomingResponse> {
        let connection = &self.connections[self.choose(&request)];
        // In this order, a task that stops either finds the request or has stopped before the use is recorded.
        let answer = connection.state.outbox.push(request);
        self.record_use(connection);
        answer
    }

    fn record_use(&self, connection: &StoreConnection) {
        if connection.state.demand.record_use() {
            // The name outlives the task.
            self.name();
            connection.start();
        }
    }

    fn name(&self) -> &PeerName {
        self.name.get_or_init(|| PeerName::of(self.address()))
    }

    /// Reads take turns, because a region serves many at once. Its other requests need its lock, and stay in order on one connection.
    fn choose(&self, request: &RegionRequest) -> usize {
        let count = self.connections.len();
        if count == 1 {
            return 0;
        }
        // What one connection has found holds for all: a write that is sent to an unresponsive store cannot be tried elsewhere.
        if self.health.has_outage()
            && let Some(refusing) = self.rejecting()
        {
            return refusing;
        }
        match request.op {
            Some(Op::Read(_)) => self.reads.fetch_add(1, Ordering::Relaxed) / READS_IN_A_ROW % count,
            _ => RegionId(request.region_id).spread_over(count),
        }
    }

    fn rejecting(&self) -> Option<usize> {
        self.connections.iter().position(|connection| connection.state.outbox.is_rejecting())
    }
}

impl StoreConnection {
    fn start(&self) {
        let (state, mut alive) = (Arc::clone(&self.state), self.alive.subscribe());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = state.run_while_needed() => {}
                _ = alive.changed() => state.outbox.close(),
            }
        });
    }
}

/// The whole answer, once it has started to arrive.
pub async fn complete_response(mut answer: Result<IncomingResponse, RecvError>) -> RegionResponse {
    let pieces = loop {
        match answer {
            Ok(IncomingResponse::Whole(answer)) => return answer,
            Ok(IncomingResponse::Pieces(pieces)) => break pieces.await,
            Ok(IncomingResponse::Late(late)) => answer = late.await,
            Err(_) => return lost(),
        }
    };
    let pieces = match pieces {
        Ok(Ok(pieces)) => pieces,
        Ok(Err(refused)) => return error_of(refused),
        Err(_) => return lost(),
    };
    // This would hold up the connection or the caller's thread for too long.
    let why = match world::off_thread(|| chunked_response::join(pieces)).await {
        Ok(Ok(answer)) => return answer,
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::error!(why, "cannot reassemble a store's chunked response");
    refusal_of(refusal::Reason::Unknown(Unknown {
        why: format!("cannot reassemble a chunked response: {why}"),
        ..Default::default()
    }))
}

impl StoreConnectionState {
    async fn run_while_needed(self: &Arc<Self>) {
        loop {
            tokio::select! {
                biased;
                () = self.run() => {}
                () = self.end_when_idle() => {}
            }
            if self.demand.try_stop() {
                tracing::debug!(store = %self.store_id, address = self.address, "closed an idle connection to a store");
                return;
            }
        }
    }

    /// Ends the connection once it is no longer needed. A warm one is needed for as long as it can be made.
    async fn end_when_idle(&self) {
        let limit = if self.is_warm { REDIAL_MAX } else { IDLE_MAX };
        let mut idle = Duration::ZERO;
        while idle < limit || !self.outbox.end_if_idle() {
            sleep(IDLE_CHECK).await;
            let is_needed = self.demand.take_used() || (self.is_warm && self.failure.lock().is_empty());
            idle = if is_needed { Duration::ZERO } else { idle + IDLE_CHECK };
        }
    }

    /// Keeps a connection until this is dropped.
    async fn run(self: &Arc<Self>) {
        let (mut pause, mut idle) = (ReconnectBackoff::default(), Duration::ZERO);
        // Clients do not wait long for a store that was down. Requests of stores have time for a handshake, however long ago that was.
        let was_down = self.is_warm && !self.failure.lock().is_empty();
        let mut wait_max = if was_down { RECONNECT_WAIT_MAX } else { CONNECT_WAIT_MAX };
        loop {
            let mut is_needed =
                timeout(idle, std::future::poll_fn(|context| self.outbox.poll_waiting(context))).await.is_ok();
            idle = (idle * 2).clamp(CONNECT_WAIT_MAX, IDLE_PAUSE_MAX);
            let mut stood = Duration::ZERO;
            let via = self.relays.via(&self.address);
            let via = via.as_deref();
            let peer = PoolPeer::through(&self.address, via);
            let connected = tokio::select! {
                biased;
                connected = self.connect_soon(&peer, wait_max) => connected,
                () = self.relays.changed(&self.address, via) => Err(StoreStreamError::Rerouted),
            };
            let end = match connected {
                Ok(answers) => {
                    self.failure.lock().clear();
                    let begun = Instant::now();
                    let end = tokio::select! {
                        // Answers that have arrived are read first. Only then can the store count as unresponsive.
                        biased;
                        end = self.serve(answers, &peer) => end,
                        end = self.monitor(&peer) => end,
                        () = self.await_reroute(via) => StoreStreamError::Rerouted,
                    };
                    tracing::info!(store = %self.store_id, address = self.address, why = %end, "lost the connection to a store");
                    (stood, idle, is_needed) = (begun.elapsed(), CONNECT_WAIT_MAX, true);
                    end
                }
                Err(end) => {
                    self.relays.report_unreachable(&self.address);
                    let why = end.to_string();
                    let before = std::mem::replace(&mut *self.failure.lock(), why.clone());
                    if why != before {
                        tracing::info!(store = %self.store_id, address = self.address, why, "cannot reach a store");
                    }
                    end
                }
            };
            if matches!(end, StoreStreamError::Rerouted) {
                self.outbox.reroute();
                (idle, wait_max) = (Duration::ZERO, CONNECT_WAIT_MAX);
                continue;
            }
            metrics::counter!("braid_proxy_store_disconnects_total").increment(is_needed.into());
            self.outbox.close_after(end.last_begun_id());
            wait_max = RECONNECT_WAIT_MAX;
            _ = timeout(pause.linear_after(stood), self.relays.changed(&self.address, via)).await;
            self.outbox.wait();
        }
    }

    /// Connects. If this takes long, requests stop waiting, because the machine of a frozen process still accepts connections.
    async fn connect_soon(
        self: &Arc<Self>,
        peer: &PoolPeer,
        wait_max: Duration,
    ) -> Result<Streaming<ResponseFrame>, StoreStreamError> {
        let mut connecting = pin!(self.connect(peer));
        match timeout(plus_round_trips(wait_max), &mut connecting).await {
            Ok(connected) => connected,
            Err(_) => {
                self.outbox.reject();
                self.relays.report_unreachable(&self.address);
                connecting.await
            }
        }
    }

    /// Notices when callers leave, and when the store becomes unresponsive. Returns when it has been silent for too long.
    async fn monitor(&self, peer: &PoolPeer) -> StoreStreamError {
        let is_quiet = || async move {
            sleep(POLL_INTERVAL).await;
            self.outbox.find_abandoned();
            self.outbox.is_quiet()
        };
        loop {
            std::future::poll_fn(|context| self.outbox.poll_outstanding(context)).await;
            if !is_quiet().await {
                continue;
            }
            self.outbox.request_ping();
            let silence = async {
                peer.until_unresponsive().await;
                self.outbox.reject();
                self.relays.report_unreachable(&self.address);
                metrics::counter!("braid_proxy_store_silences_total").increment(1);
                tracing::info!(store = %self.store_id, address = self.address, "store is unresponsive; routing requests to other stores");
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = async { while is_quiet().await {} } => {}
                _ = timeout(plus_round_trips(MUTE), silence) => return StoreStreamError::Mute,
            }
        }
    }

    /// Returns when the connection through `via` has to make room for one that takes another way. A way that still works is left only when
    /// nothing is under way on it, so that no request fails because a link has recovered, or a busy store has missed a probe.
    async fn await_reroute(&self, via: Option<&str>) {
        let drained = || std::future::poll_fn(move |context| self.outbox.poll_drained(context));
        for attempt in 0.. {
            self.relays.changed(&self.address, via).await;
            if self.outbox.is_rejecting() {
                return;
            }
            self.outbox.wait();
            if timeout(plus_round_trips(DRAIN), drained()).await.is_ok() {
                return;
            }
            self.outbox.open();
            _ = timeout(DRAIN_BACKOFF.after(attempt), drained()).await;
        }
    }

    async fn connect(self: &Arc<Self>, peer: &PoolPeer) -> Result<Streaming<ResponseFrame>, StoreStreamError> {
        let channel = peer.connect().await?.to(Callee::Store(self.cluster_id, self.store_id));
        let signed = self.relays.generations.sign(channel);
        let mut client = RegionStoreClient::new(signed).max_decoding_message_size(usize::MAX);
        let frames = RequestFrameStream {
            state: Arc::clone(self),
            peer: peer.clone(),
            connection: self.outbox.ended(),
            greeted: false,
        };
        connection::opened(client.serve(frames)).await
    }

    /// Passes on answers until the connection ends. Returns why it did.
    async fn serve(&self, mut answers: Streaming<ResponseFrame>, peer: &PoolPeer) -> StoreStreamError {
        self.outbox.open();
        loop {
            match answers.message().await {
                Ok(Some(frame)) => {
                    peer.record_response();
                    *self.saturation.lock() = frame.saturation.map(|it| (it, Instant::now() + SATURATION_TTL));
                    frame.lock_waits.into_iter().for_each(|id| self.outbox.on_lock_wait(id));
                    self.outbox.on_responses(frame.responses);
                }
                Ok(None) => return StoreStreamError::Closed,
                Err(status) => return StoreStreamError::Refused(status),
            }
        }
    }
}

/// The frames to send: first an empty one, which opens the stream, then those of the outbox.
struct RequestFrameStream {
    state: Arc<StoreConnectionState>,
    peer: PoolPeer,
    /// The outbox's number for this connection.
    connection: u64,
    greeted: bool,
}

impl Stream for RequestFrameStream {
    type Item = RequestFrame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<RequestFrame>> {
        let next = match self.greeted {
            true => std::task::ready!(self.state.outbox.poll_frame(self.connection, context)),
            false => Some(FrameContents::default()),
        };
        let Some(FrameContents { requests, unwanted, abandoned, reports_lock_waits }) = next else {
            return Poll::Ready(None);
        };
        let takes_pieces = !std::mem::replace(&mut self.greeted, true);
        let (cluster_id, to_store) = (self.state.cluster_id.0, self.state.store_id.0);
        let sent_nanos = self.peer.clock().unwrap_or_default().0;
        let frame = RequestFrame {
            cluster_id,
            to_store,
            requests,
            takes_pieces,
            unwanted,
            abandoned,
            sent_nanos,
            reports_lock_waits,
        };
        Poll::Ready(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use braid_proto::pb::{ReadRequest, TaggedResponse};

    use super::*;

    #[test]
    fn requests_use_all_connections_until_one_finds_the_store_silent() {
        let policy = ConnectionPolicy::Warm(2);
        let remote = RemoteStore::new(ClusterId(1), StoreId(1), "", &Arc::default(), policy, &MemoryBudget::default());
        let of_region = |region_id| remote.choose(&RegionRequest { region_id, ..RegionRequest::default() });
        assert_eq!([1, 2, 1, 2].map(of_region), [1, 0, 1, 0]);
        let read =
            RegionRequest { region_id: 1, op: Some(Op::Read(ReadRequest::default())), ..RegionRequest::default() };
        assert_eq!((0..2 * READS_IN_A_ROW).filter(|_| remote.choose(&read) == 0).count(), READS_IN_A_ROW);

        let outbox = &remote.connections[1].state.outbox;
        outbox.open();
        let _answer = outbox.push(read);
        assert!(outbox.poll_frame(0, &mut Context::from_waker(Waker::noop())).is_ready());
        outbox.reject();
        assert_eq!((remote.is_unresponsive(), [1, 2].map(of_region)), (true, [1, 1]));
        outbox.on_responses(Vec::new());
        assert_eq!((remote.is_unresponsive(), [1, 2].map(of_region)), (false, [1, 0]));
    }

    /// A connection on which one request has been sent.
    fn asked() -> (StoreConnectionState, oneshot::Receiver<IncomingResponse>) {
        let (cluster_id, store_id, address) = (ClusterId(1), StoreId(1), String::new());
        let state = StoreConnectionState {
            cluster_id,
            store_id,
            address,
            outbox: RequestOutbox::default(),
            is_warm: false,
            demand: Demand::default(),
            failure: Mutex::default(),
            relays: Arc::default(),
            saturation: Arc::default(),
        };
        state.outbox.open();
        let answer = state.outbox.push(RegionRequest::default());
        let sent = state.outbox.poll_frame(0, &mut Context::from_waker(Waker::noop()));
        assert!(matches!(sent, Poll::Ready(Some(_))));
        (state, answer)
    }

    #[test]
    fn idle_close_spares_requests_in_progress_and_keeps_later_ones() {
        let (StoreConnectionState { outbox, .. }, _answer) = asked();
        let frame = |connection| outbox.poll_frame(connection, &mut Context::from_waker(Waker::noop()));
        let answer = |id| outbox.on_responses(vec![TaggedResponse { id, ..TaggedResponse::default() }]);
        assert!(!outbox.end_if_idle(), "a request was sent");
        answer(1);
        let _waiting = outbox.push(RegionRequest::default());
        assert!(!outbox.end_if_idle(), "a request waits");
        assert!(frame(0).is_ready());
        answer(2);
        assert!(outbox.end_if_idle());
        let mut later = outbox.push(RegionRequest::default());
        assert_eq!(frame(0), Poll::Ready(None));
        outbox.open();
        assert!(matches!(frame(1), Poll::Ready(Some(frame)) if frame.requests.len() == 1));
        assert!(matches!(later.try_recv(), Err(oneshot::error::TryRecvError::Empty)), "it was not rejected");
    }

    #[tokio::test(start_paused = true)]
    async fn a_detour_that_works_is_left_with_its_last_answer() {
        let (state, _answer) = asked();
        let mut leaving = pin!(state.await_reroute(Some("a member")));
        // Into the second attempt.
        assert!(timeout(DRAIN * 11 + DRAIN / 2, &mut leaving).await.is_err());
        let begun = Instant::now();
        let answering =
            async { state.outbox.on_responses(vec![TaggedResponse { id: 1, ..TaggedResponse::default() }]) };
        tokio::join!(leaving, answering);
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_stays_silent_loses_its_connection() {
        let (state, _answer) = asked();
        let end = timeout(Duration::from_secs(60), state.monitor(&PoolPeer::at("127.0.0.1:1"))).await;
        assert!(matches!(end, Ok(StoreStreamError::Mute)));
    }
}
