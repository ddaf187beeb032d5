//! Charges the calls, streams and watches of clients to the [memory budget](braid_common::budget), and gives each connection its share.
//!
//! A connection's streams and watches may take four fifths of the free memory above the [reserve](connections::reserved_bytes). So
//! connections that leak them leave something to each other, and leave the reserve to new connections. Only a connection's first few streams
//! and watches may use the reserve, unless connections take most of the memory. A connection's other calls are limited by their number.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_common::budget::{MemoryBudget, Overhead, OverheadCharge, wait_in};
pub use braid_proto::limits_reached::too_many;
use braid_proto::pb::ClientBound;
use braid_proto::{error, limits_reached};
use braid_world::world;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use crate::admission::FlowKey;
use crate::config::{CALL_BYTES, ProxyConfig};

pub mod connections;
mod flood;
mod unread;
pub(crate) mod unsent;

use flood::FloodScore;
use unread::UnreadResponses;
use unsent::UnsentTracker;

/// The memory of an idle stream or of a wait for a lock.
pub const STREAM_BYTES: usize = 4 << 10;
/// The memory of an idle watch of a range of its own, in proxy and store, without its keys.
const WATCH_BYTES: usize = 2_400;
/// The memory of following a watched range in one more region, in proxy and store.
const REGION_BYTES: usize = 600;
/// A connection's streams and watches may take this many times the memory that they leave above the reserve.
const SHARE_FACTOR: usize = 4;
/// The share of a connection is never less than this, so a connection that leaks keeps at most one other out.
const SHARE_BYTES_MIN: usize = connections::CONNECTION_BYTES;
/// A rejected connection is reported as a leak if it holds more than the limit for request data divided by this.
const LEAK_SHARE: usize = 32;
/// A connection is new until it has sent more requests than this.
const NEW_REQUESTS: usize = 16;

/// The calls and streams of all clients of a proxy.
#[derive(Clone, Debug)]
pub struct InFlight {
    budget: MemoryBudget,
    unread: Arc<UnreadResponses>,
}

/// The calls, streams and watches of one connection.
#[derive(Debug)]
pub struct ClientInFlight {
    budget: MemoryBudget,
    /// The number of calls that are in progress or queued, and its limit.
    requests: AtomicUsize,
    requests_max: usize,
    /// The memory of the connection's streams and watches.
    idle_bytes: AtomicUsize,
    /// How many requests the connection has sent, counted until it is no longer new.
    sent: AtomicUsize,
    /// The flow of the connection's requests that name no user.
    pub(crate) flow: FlowKey,
    pub(crate) unsent: Arc<UnsentTracker>,
    score: Mutex<FloodScore>,
}

/// Counts a call, a stream or a watch for its connection and in the budget, until the permit is dropped.
#[derive(Debug)]
pub struct ClientPermit {
    client: Arc<ClientInFlight>,
    is_idle: bool,
    charge: OverheadCharge,
}

impl InFlight {
    pub fn new(budget: MemoryBudget) -> Self {
        Self { unread: UnreadResponses::new(budget.clone()), budget }
    }

    /// Closes connections that do not read while memory is short, for as long as the proxy exists.
    pub fn close_unread(&self) -> impl Future<Output = ()> + use<> {
        UnreadResponses::run(Arc::downgrade(&self.unread))
    }

    /// Whether there is room for a call at any moment before `deadline`. That also holds under overload, where calls keep ending.
    pub async fn admits_calls(&self, deadline: Instant) -> bool {
        wait_in(&Arc::default(), deadline, || self.budget.room(Overhead::Call) >= CALL_BYTES).await.is_some()
    }

    /// Charges a task that may outlive the call that started it. Returns `None` if there is no room.
    pub fn begin(&self) -> Option<OverheadCharge> {
        self.budget.try_take_overhead(Overhead::Call, CALL_BYTES)
    }

    /// Charges a task that may outlive the wait for a lock that started it. Returns `None` if there is no room.
    pub fn begin_resting(&self) -> Option<OverheadCharge> {
        self.budget.try_take_overhead(Overhead::Stream, STREAM_BYTES)
    }

    /// The number of calls that are in progress or queued, without idle streams.
    pub fn count(&self) -> usize {
        self.budget.overhead(Overhead::Call) / CALL_BYTES
    }

    /// The number of idle streams and of waits for locks.
    pub fn resting(&self) -> usize {
        self.budget.overhead(Overhead::Stream) / STREAM_BYTES
    }

    /// Whether calls take more than half of the memory that they may take.
    pub fn is_half_full(&self) -> bool {
        self.count() > self.capacity() / 2
    }

    /// Whether the remaining memory for calls should be left to clients that have few.
    pub fn is_nearly_full(&self) -> bool {
        let capacity = self.capacity();
        self.count() > capacity - capacity / 4
    }

    /// The share of their memory that arriving and queued requests take, from 0 to 1.
    pub fn message_fill(&self) -> f64 {
        let held = self.budget.overhead(Overhead::Message);
        held as f64 / (held + self.budget.room(Overhead::Message)).max(1) as f64
    }

    fn capacity(&self) -> usize {
        self.count() + self.budget.room(Overhead::Call) / CALL_BYTES
    }
}

impl ClientInFlight {
    /// A connection from the address `from`, without requests.
    pub fn new(config: &ProxyConfig, all: &InFlight, from: String) -> Arc<Self> {
        Arc::new(Self {
            budget: all.budget.clone(),
            requests: AtomicUsize::new(0),
            requests_max: config.max_in_flight_of_client,
            idle_bytes: AtomicUsize::new(0),
            sent: AtomicUsize::new(0),
            flow: FlowKey::new(host_of(&from), world::random_u64()),
            unsent: UnsentTracker::new(&all.unread, from),
            score: Mutex::default(),
        })
    }

    /// The number of the connection's calls that are in progress or queued.
    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// Whether the connection has sent only a few requests so far.
    pub(crate) fn is_new(&self) -> bool {
        self.sent.load(Ordering::Relaxed) <= NEW_REQUESTS
    }

    /// Whether the connection has more than half of the calls that it may have.
    pub fn is_half_full(&self) -> bool {
        self.requests() > self.requests_max / 2
    }

    /// The score that tells whether the connection floods the proxy.
    pub(crate) fn score(&self) -> MutexGuard<'_, FloodScore> {
        self.score.lock()
    }

    /// Starts a call that is not mostly idle. `lacks_leader` says whether calls pile up because of an outage, rather than because of load.
    ///
    /// # Errors
    /// The connection has reached its limit, or the budget has no room.
    pub fn begin_call(self: &Arc<Self>, lacks_leader: impl FnOnce() -> bool) -> Result<ClientPermit, Status> {
        if self.is_new() {
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        if self.requests() >= self.requests_max {
            return Err(self.reject_call());
        }
        let Some(charge) = self.budget.try_take_overhead(Overhead::Call, CALL_BYTES) else {
            return Err(if lacks_leader() { error::NO_LEADER.into() } else { too_many(ClientBound::Requests) });
        };
        self.requests.fetch_add(1, Ordering::Relaxed);
        Ok(ClientPermit { client: Arc::clone(self), is_idle: false, charge })
    }

    /// Starts a call that is mostly idle.
    ///
    /// # Errors
    /// The connection has used up its share, or the budget has no room.
    pub fn begin_stream(self: &Arc<Self>) -> Result<ClientPermit, Status> {
        self.begin_idle(Overhead::Stream, STREAM_BYTES, None)
    }

    /// Starts a watch of `user`, whose start and end keys have `range_bytes`. Returns `None` if there is no room.
    pub fn begin_watch(self: &Arc<Self>, range_bytes: usize, user: Option<&str>) -> Option<ClientPermit> {
        // The range is kept in the proxy and at its store.
        self.begin_idle(Overhead::Watch, WATCH_BYTES + 2 * range_bytes, user).ok()
    }

    /// Charges following a watched range in this many `regions`. Returns `None` if there is no room.
    pub fn follow_regions(self: &Arc<Self>, regions: usize) -> Option<ClientPermit> {
        self.begin_idle(Overhead::Watch, regions * REGION_BYTES, None).ok()
    }

    /// Charges a buffer of `bytes` that the connection keeps until it ends. Returns `None` if there is no room.
    pub fn keep_buffer(self: &Arc<Self>, bytes: usize) -> Option<ClientPermit> {
        self.begin_idle(Overhead::Connection, bytes, None).ok()
    }

    fn begin_idle(self: &Arc<Self>, kind: Overhead, bytes: usize, user: Option<&str>) -> Result<ClientPermit, Status> {
        let (own, limit) = (self.idle_bytes.load(Ordering::Relaxed), self.budget.limit());
        let left = self.budget.idle_room().saturating_sub(connections::reserved_bytes(&self.budget) + bytes);
        let is_within_share = own + bytes <= left.saturating_mul(SHARE_FACTOR).max(self.share_min()).min(limit);
        if !is_within_share && own > limit / LEAK_SHARE {
            return Err(self.reject_leak(own, user));
        }
        let charge = is_within_share.then(|| self.budget.try_take_overhead(kind, bytes)).flatten();
        let charge = charge.ok_or_else(|| too_many(ClientBound::Resting))?;
        self.idle_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(ClientPermit { client: Arc::clone(self), is_idle: true, charge })
    }

    /// The share that may reach into the reserve. Connections alone can take all memory above the reserve. Then only a leak is kept out of
    /// it, or a host that leaks connections would stop the watches of all other clients.
    fn share_min(&self) -> usize {
        match self.budget.overhead(Overhead::Connection) > self.budget.idle_bytes_max() / 2 {
            true => SHARE_BYTES_MIN.max(self.budget.limit() / LEAK_SHARE),
            false => SHARE_BYTES_MIN,
        }
    }

    fn reject_call(&self) -> Status {
        self.score().note_rejected(Instant::now());
        let why = format!(
            "braid: this connection has reached its limit of {} requests in progress: wait for responses before sending more",
            self.requests_max
        );
        if limits_reached::reached(ClientBound::RequestsOfOne) {
            tracing::warn!(from = self.unsent.from, "{why}");
        }
        Status::resource_exhausted(why)
    }

    fn reject_leak(&self, bytes: usize, user: Option<&str>) -> Status {
        limits_reached::LEAKING_CLIENT.note(&self.unsent.from, bytes);
        if limits_reached::reached(ClientBound::RestingOfOne) {
            tracing::warn!(from = self.unsent.from, user, bytes, "a connection has too many watches or streams open");
        }
        Status::resource_exhausted(
            "braid: this connection has reached its limit of watches, keep-alives and lock waits: cancel those that are no longer needed",
        )
    }
}

impl ClientPermit {
    /// The connection.
    pub fn client(&self) -> &ClientInFlight {
        &self.client
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        match self.is_idle {
            true => self.client.idle_bytes.fetch_sub(self.charge.bytes(), Ordering::Relaxed),
            false => self.client.requests.fetch_sub(1, Ordering::Relaxed),
        };
    }
}

/// An address without its port.
fn host_of(from: &str) -> &str {
    from.rsplit_once(':').map_or(from, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use braid_proto::id::ClusterId;

    use super::*;

    fn client(budget: &MemoryBudget) -> Arc<ClientInFlight> {
        let config = ProxyConfig { max_in_flight_of_client: 3, ..ProxyConfig::new(ClusterId(1), 1, "p1") };
        ClientInFlight::new(&config, &InFlight::new(budget.clone()), String::new())
    }

    #[test]
    fn each_client_that_leaks_watches_leaves_some_for_the_next() {
        let budget = MemoryBudget::new(720 * WATCH_BYTES);
        let clients = [(); 3].map(|()| client(&budget));
        for (range_bytes, counts) in [(0, [720, 180, 36]), (2 * WATCH_BYTES, [144, 36, 7])] {
            let leak = |client: &Arc<ClientInFlight>| {
                std::iter::from_fn(|| client.begin_watch(range_bytes, None)).collect::<Vec<_>>()
            };
            let leaked = clients.each_ref().map(leak);
            assert_eq!(leaked.each_ref().map(Vec::len), counts);
            assert!(clients[0].begin_stream().is_err(), "streams and watches have one share");
            assert!(clients[0].begin_call(|| false).is_ok() && client(&budget).begin_stream().is_ok());
            drop(leaked);
            assert_eq!((budget.used(), clients[0].idle_bytes.load(Ordering::Relaxed)), (0, 0));
        }
    }

    #[tokio::test]
    async fn connections_that_leak_leave_room_for_new_connections_and_their_requests() {
        let budget = MemoryBudget::new(64 << 20);
        let limit = connections::ConnectionLimit::new(budget.clone());
        let origin = connections::ConnectionOrigin { from: "10.0.0.1:1", has_tls: false, is_local: false };
        let _fleet = budget.take_overhead_anyway(Overhead::Connection, 1_000 * connections::CONNECTION_BYTES);
        let mut permits = Vec::new();
        for leaks_streams in [false, true].repeat(10) {
            let leaking = client(&budget);
            let leak = || if leaks_streams { leaking.begin_stream().ok() } else { leaking.begin_watch(0, None) };
            permits.extend(std::iter::from_fn(leak));
        }
        let mut admitted = Vec::new();
        for _ in 0..100 {
            admitted.push(limit.admit(origin, Instant::now).await.expect("the reserve is free"));
            let new = client(&budget);
            permits.push(new.begin_stream().expect("its first stream"));
            permits.push(new.begin_watch(100, None).expect("its first watch"));
            permits.push(new.begin_call(|| false).expect("its first call"));
        }
        assert!(budget.try_take(8 << 20).is_some(), "requests have memory too");
    }

    #[tokio::test]
    async fn a_host_that_leaks_connections_leaves_open_ones_room_for_watches() {
        let budget = MemoryBudget::new(64 << 20);
        let limit = connections::ConnectionLimit::new(budget.clone());
        let origin = connections::ConnectionOrigin { from: "10.0.0.1:1", has_tls: false, is_local: false };
        let mut leaked = Vec::new();
        while let Some(permit) = limit.admit(origin, Instant::now).await {
            leaked.push(permit);
        }
        assert!(leaked.len() > 2_000 && budget.idle_room() < connections::reserved_bytes(&budget));
        let open = client(&budget);
        let watches: Vec<_> = std::iter::from_fn(|| open.begin_watch(0, None)).collect();
        assert_eq!(watches.len(), budget.limit() / LEAK_SHARE / WATCH_BYTES);
        let other_host = connections::ConnectionOrigin { from: "10.0.0.2:1", ..origin };
        assert!(limit.admit(other_host, Instant::now).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_proxy_whose_calls_do_not_end_admits_none() {
        let all = InFlight::new(MemoryBudget::new(1 << 20));
        let mut calls: Vec<_> = std::iter::from_fn(|| all.begin()).collect();
        let in_a_second = || Instant::now() + std::time::Duration::from_secs(1);
        assert!(!all.admits_calls(in_a_second()).await);
        calls.truncate(1);
        assert!(all.admits_calls(in_a_second()).await);
    }

    #[test]
    fn connection_is_new_for_its_first_requests() {
        let client = client(&MemoryBudget::default());
        let begin =
            |number: u32| if number.is_multiple_of(2) { client.begin_stream() } else { client.begin_call(|| false) };
        let new = (0..100).filter(|number| begin(*number).is_ok() && client.is_new());
        assert_eq!(new.count(), 2 * NEW_REQUESTS + 1);
    }

    #[test]
    fn calls_are_limited_for_each_connection_and_by_the_budget() {
        let budget = MemoryBudget::with_total(4 * CALL_BYTES, 1 << 30);
        let (all, clients) = (InFlight::new(budget.clone()), [client(&budget), client(&budget)]);
        let calls =
            clients.each_ref().map(|it| std::iter::from_fn(|| it.begin_call(|| false).ok()).collect::<Vec<_>>());
        assert_eq!((calls.each_ref().map(Vec::len), all.count(), all.is_nearly_full()), ([3, 1], 4, true));
        assert_eq!(clients[1].begin_call(|| true).expect_err("no room").message(), error::NO_LEADER.message);
        drop(calls);
        assert_eq!((all.count(), all.is_half_full(), clients[0].requests()), (0, false, 0));
    }
}
