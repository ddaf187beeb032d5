//! Makes every connection between braid's processes, and knows whether each peer answers (rules P1 to P4).
//!
//! ```text
//!   PoolPeer: one per address ┬─ its name, which is looked up apart from connecting ([`PeerName`])
//!                             ├─ one connection that calls share, and one for each stream that carries much ([`PeerChannel`])
//!                             └─ its state, and its clock
//! ```
//!
//! A connection ends when it fails or misses a ping, and the next call makes a new one. It is also replaced when the process at its
//! other end is not the one that a call was for ([`precheck`]).

mod link;
pub mod precheck;
mod resolver;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::service::BoxFuture;
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use hyper_util::rt::TokioIo;
pub use link::PeerChannel;
use parking_lot::Mutex;
pub use precheck::Callee;
use resolver::NameResolver;
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint, Error, Uri};
use tower::{Service, service_fn};

/// Pause between two checks whether an answer has come. Checks are counted instead of time: if this process itself was suspended, it reads
/// what has arrived before the next one.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A peer that owes an answer and sends none for this long is unresponsive.
const SILENT_AFTER: Duration = Duration::from_millis(400);
/// A stream that stays silent for this long is broken, even if its peer answers otherwise.
pub const MUTE: Duration = Duration::from_secs(10);
/// A connection on which nothing arrives for this long is pinged.
const PING: Duration = Duration::from_secs(1);
/// Time limit for the answer to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two probes of a peer that nobody doubts.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// A peer that nobody holds or asks for during so many of these pauses is forgotten.
const UNUSED_MAX: u32 = 12;
/// Pause before another attempt to connect.
const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);
/// Added to the pause with each attempt, if attempts are made on demand.
const PAUSE_STEP: Duration = Duration::from_millis(2);
/// Bytes that a peer may send ahead: for one call on the shared connection, and for a stream with a connection of its own.
const CALL_WINDOW_BYTES: u32 = 2 << 20;
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The same for a whole connection. It is much larger, so that calls that are not read hold up no others.
const WINDOW_BYTES: u32 = 256 << 20;
/// The largest HTTP/2 frame between braid's processes. Each frame costs a system call on both sides, and the default is 16 KiB.
pub const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A runtime, the address of one of its peers, and that of the member through which the peer is called.
type PoolKey = (runtime::Id, String, Option<String>);
type NameKey = (runtime::Id, String);

/// A process has one runtime, and so has each computer of a simulation.
static PEERS: LazyLock<Mutex<HashMap<PoolKey, Weak<PoolPeerInner>>>> = LazyLock::new(Mutex::default);
static NAMES: LazyLock<Mutex<HashMap<NameKey, Weak<NameResolver>>>> = LazyLock::new(Mutex::default);

/// What is known of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHealth {
    /// It owes nothing, or keeps answering.
    Responsive,
    /// It owes an answer and sends none: it is frozen or cut off.
    Unresponsive,
    /// There is no connection to it, or somebody else has its address.
    Gone,
}

/// Another process. While it is held, there is a connection to it if there can be one.
#[derive(Clone)]
pub struct PoolPeer(Arc<PoolPeerInner>);

struct PoolPeerInner {
    name: PeerName,
    /// The placement member that passes calls on to it (rule V3).
    via: Option<PoolPeer>,
    channel: Mutex<Option<Channel>>,
    state: watch::Sender<PeerHealth>,
    /// How many answers it has sent.
    response_count: AtomicU64,
    probe_requested: Notify,
    unused: AtomicU32,
    /// Who it has last confirmed to be.
    who: Mutex<Option<Callee>>,
    /// By how many nanoseconds its clock is ahead.
    ahead: Mutex<Option<i64>>,
}

impl PoolPeer {
    /// The peer at `address` ("host:port").
    pub fn at(address: &str) -> Self {
        Self::through(address, None)
    }

    /// The same, called through the placement member at `via` if there is one.
    pub fn through(address: &str, via: Option<&str>) -> Self {
        let key = (Handle::current().id(), address.to_owned(), via.map(str::to_owned));
        let via = via.map(Self::at);
        let mut peers = PEERS.lock();
        if let Some(known) = peers.get(&key).and_then(Weak::upgrade) {
            known.unused.store(0, Relaxed);
            return Self(known);
        }
        let shared = Arc::new(PoolPeerInner {
            name: PeerName::of(address),
            via,
            channel: Mutex::default(),
            state: watch::Sender::new(PeerHealth::Responsive),
            response_count: AtomicU64::default(),
            probe_requested: Notify::new(),
            unused: AtomicU32::default(),
            who: Mutex::default(),
            ahead: Mutex::default(),
        });
        peers.retain(|_, peer| peer.strong_count() > 0);
        peers.insert(key, Arc::downgrade(&shared));
        tokio::spawn(Self(Arc::clone(&shared)).monitor());
        Self(shared)
    }

    /// This process itself, which advertises `address`. While the result is held, it is reached where it listens.
    #[must_use]
    pub fn own(address: &str, listens: Vec<SocketAddr>) -> Self {
        let peer = Self::at(address);
        peer.0.name.0.fix(listens);
        peer
    }

    pub fn address(&self) -> &str {
        &self.0.name.0.address
    }

    /// For calls on the shared connection, which is made when it is needed.
    pub fn link(&self) -> PeerChannel {
        let dialled = self.dialled();
        let name = &dialled.0.name;
        let connect = || name.endpoint(CALL_WINDOW_BYTES).connect_with_connector_lazy(name.connector());
        let channel = dialled.0.channel.lock().get_or_insert_with(connect).clone();
        PeerChannel::new(self.clone(), channel, true)
    }

    /// Makes a connection for one stream. When that is dropped, so is whatever has not been delivered.
    ///
    /// # Errors
    /// If the peer cannot be reached in time.
    pub fn connect(&self) -> BoxFuture<Result<PeerChannel, Error>> {
        let (peer, connecting) = (self.clone(), self.dialled().0.name.connect());
        Box::pin(async move { Ok(PeerChannel::new(peer, connecting.await?, false)) })
    }

    /// Somebody else has answered on the shared connection: later calls get a new one.
    pub fn reconnect(&self) {
        sabotage!(P2, return);
        *self.0.channel.lock() = None;
    }

    /// What is known of it now.
    pub fn state(&self) -> PeerHealth {
        *self.0.state.borrow()
    }

    /// Resolves as soon as it is in `state`.
    pub async fn wait_for_state(&self, state: PeerHealth) {
        _ = self.0.state.subscribe().wait_for(|now| *now == state).await;
    }

    /// It has answered something. Messages that it sends unasked do not count, because a link may be broken in one direction.
    pub fn record_response(&self) {
        self.0.response_count.fetch_add(1, Relaxed);
        if self.state() != PeerHealth::Responsive {
            self.0.state.send_replace(PeerHealth::Responsive);
        }
    }

    /// Probes it now, in the background, and connects if that is needed.
    pub fn probe_now(&self) {
        self.0.probe_requested.notify_one();
    }

    /// Probes it, and says after `time` whether it has answered anything meanwhile.
    pub async fn responds_within(&self, time: Duration) -> bool {
        let heard = self.0.response_count.load(Relaxed);
        self.probe_now();
        sleep(time).await;
        self.0.response_count.load(Relaxed) != heard
    }

    /// For a caller that has asked something that even a busy process answers at once. Resolves when the peer is unresponsive. A peer that
    /// answers anybody else in this process is not.
    pub async fn until_unresponsive(&self) {
        let mut quiet = Duration::ZERO;
        while quiet < plus_round_trips(SILENT_AFTER) {
            let heard = self.0.response_count.load(Relaxed);
            sleep(POLL_INTERVAL).await;
            match (self.0.response_count.load(Relaxed) == heard, self.state()) {
                (false, _) => quiet = Duration::ZERO,
                (true, PeerHealth::Unresponsive) => return,
                (true, _) => quiet += POLL_INTERVAL,
            }
        }
        self.0.state.send_replace(PeerHealth::Unresponsive);
    }

    /// Probes the peer when it is doubted, and regularly while it is held.
    async fn monitor(self) {
        loop {
            if timeout(PROBE_EVERY, self.0.probe_requested.notified()).await.is_err() {
                let _peers = PEERS.lock();
                if Arc::strong_count(&self.0) == 1 {
                    if self.0.unused.fetch_add(1, Relaxed) == UNUSED_MAX {
                        // Under the lock, so that nobody finds it now.
                        return drop(self);
                    }
                    continue;
                }
            }
            let heard = self.0.response_count.load(Relaxed);
            let silence = async {
                self.until_unresponsive().await;
                std::future::pending().await
            };
            tokio::select! {
                biased;
                _ = self.link().responds() => {}
                () = silence => {}
            }
            if self.0.response_count.load(Relaxed) == heard {
                self.0.state.send_replace(PeerHealth::Gone);
            }
        }
    }

    /// The peer at the other end of its connections.
    fn dialled(&self) -> &Self {
        self.0.via.as_ref().unwrap_or(self)
    }
}

/// The name of another process. While it is held, the last answer about it is kept (rule P3). Unlike a [`PoolPeer`], it has no task and
/// no shared connection, and is not probed.
pub struct PeerName(Arc<NameResolver>);

impl PeerName {
    /// The name in `address` ("host:port").
    pub fn of(address: &str) -> Self {
        let key = (Handle::current().id(), address.to_owned());
        let mut names = NAMES.lock();
        if let Some(known) = names.get(&key).and_then(Weak::upgrade) {
            return Self(known);
        }
        let name = Arc::new(NameResolver::new(address));
        names.retain(|_, name| name.strong_count() > 0);
        names.insert(key, Arc::downgrade(&name));
        Self(name)
    }

    /// Looks it up in the background if it has no answer yet, so that it can be dialled while DNS is down.
    pub fn prefetch(&self) {
        self.0.prefetch();
    }

    /// Like [`PoolPeer::connect`], for a stream that needs neither the peer's state nor its clock.
    ///
    /// # Errors
    /// If the peer cannot be reached in time.
    pub fn connect(&self) -> BoxFuture<Result<Channel, Error>> {
        let (endpoint, connector) = (self.endpoint(STREAM_WINDOW_BYTES), self.connector());
        // Boxed, so that HTTP/2 is compiled here and not in every crate that awaits it.
        Box::pin(async move { endpoint.connect_with_connector(connector).await })
    }

    fn endpoint(&self, window_bytes: u32) -> Endpoint {
        // If it is not an address, the look-up says so.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.0.address))
            .unwrap_or_else(|_| Endpoint::from_static("http://invalid"))
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(WINDOW_BYTES);
        sabotage!(P1, return endpoint);
        endpoint
            .http2_keep_alive_interval(PING)
            .keep_alive_timeout(plus_round_trips(PING_TIMEOUT))
            .keep_alive_while_idle(true)
    }

    fn connector(
        &self,
    ) -> impl Service<Uri, Response = resolver::BoxedConnection, Error = io::Error, Future: Send> + Send + use<> {
        let name = Arc::clone(&self.0);
        service_fn(move |uri| {
            let dialling = Arc::clone(&name).dial(uri, PING + plus_round_trips(PING_TIMEOUT));
            async move { dialling.await.map(TokioIo::new) }
        })
    }
}

/// Pauses between attempts to keep a stream to one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReconnectBackoff(u32);

impl ReconnectBackoff {
    /// The pause after a stream that lasted for `stood`. It doubles until one has lasted for a while.
    pub fn after(&mut self, stood: Duration) -> Duration {
        self.0 = if stood > BACKOFF.longest() { 1 } else { self.0.saturating_add(1) };
        BACKOFF.after(self.0 - 1)
    }

    /// The same for a stream that is opened on demand, and whose users are rejected during the pause. It grows linearly, so that it is
    /// over before a restarted store leads again.
    pub fn linear_after(&mut self, stood: Duration) -> Duration {
        self.after(stood).min(PAUSE_STEP * self.0)
    }
}

/// An error with all its causes, on one line. If a connection fails, tonic's own text says only that there was an error.
pub fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    let status = error.downcast_ref::<tonic::Status>();
    let mut text = status.map_or_else(|| error.to_string(), |status| status.message().to_owned());
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests;
