//! Limits the requests in progress: for each client, so that none can lock out the others, and for all clients together.
//!
//! Active requests and idle streams are counted separately. A watch, a keep-alive stream or a wait for a lock only takes a few kilobytes of
//! memory while it exists. What requests hold beyond that is paid for in [`braid_common::budget`].
//!
//! The shared limits of idle streams and of watches have a reserve beyond them. A connection may use it while it has fewer than the reserve
//! has left. So one that leaks them locks out only itself, and each further one takes at most half of the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_common::budget::MemoryBudget;
use braid_proto::limits_reached;
pub use braid_proto::limits_reached::too_many;
use braid_proto::pb::ClientBound;
use braid_world::world;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use crate::admission::FlowKey;
use crate::config::ProxyConfig;

pub mod connections;
pub(crate) mod expiry;
mod flood;
pub(crate) mod unsent;

use expiry::ResponseExpiry;
use flood::FloodScore;
use unsent::UnsentTracker;

/// What an idle watch takes in proxy and store. All watches may take as much as the budget, besides it.
pub(crate) const WATCH_BYTES: usize = 1_400;
/// The reserve is the limit divided by this.
const RESERVE_SHARE: usize = 8;
/// A rejected client is reported as the cause if it has more than a shared limit divided by this.
const CAUSE_SHARE: usize = 32;
/// A connection is new until it has sent more requests than this.
const NEW_REQUESTS: usize = 16;

/// A counter of requests in progress, with a limit.
#[derive(Debug)]
pub struct InFlightLimit {
    count: AtomicUsize,
    max: usize,
}

/// One request in progress. It ends when this is dropped.
#[derive(Debug)]
pub struct InFlightPermit {
    of: Arc<InFlightLimit>,
}

impl InFlightLimit {
    /// Allows at most `max` at a time.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { count: AtomicUsize::new(0), max })
    }

    /// Starts one; `None` if there are too many.
    pub fn begin(self: &Arc<Self>) -> Option<InFlightPermit> {
        self.begin_below(self.max)
    }

    /// The same, but it may use the reserve. [`ClientInFlight::may_rest`] must have allowed it.
    pub fn begin_with_reserve(self: &Arc<Self>) -> Option<InFlightPermit> {
        self.begin_below(self.max_with_reserve())
    }

    fn max_with_reserve(&self) -> usize {
        self.max.saturating_add(self.max / RESERVE_SHARE)
    }

    fn begin_below(self: &Arc<Self>, max: usize) -> Option<InFlightPermit> {
        let ticket = InFlightPermit { of: Arc::clone(self) };
        // Dropping the ticket of a rejected request corrects the count.
        (self.count.fetch_add(1, Ordering::Relaxed) < max).then_some(ticket)
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub fn is_half_full(&self) -> bool {
        self.count() > self.max / 2
    }

    /// Whether the rest should be left to clients that have few requests.
    pub fn is_nearly_full(&self) -> bool {
        self.count() > self.max - self.max / 4
    }
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        self.of.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a watch for its connection and its proxy until it is dropped.
#[derive(Debug)]
pub struct WatchPermit {
    of: [Arc<InFlightLimit>; 2],
    weight: usize,
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        for watches in &self.of {
            watches.count.fetch_sub(self.weight, Ordering::Relaxed);
        }
    }
}

/// The requests in progress of one client, which is one connection.
#[derive(Debug)]
pub struct ClientInFlight {
    requests: Arc<InFlightLimit>,
    resting: Arc<InFlightLimit>,
    /// How many requests it has sent, counted until it is no longer new.
    sent: AtomicUsize,
    /// Its watches on all streams.
    watches: Arc<InFlightLimit>,
    /// Its address.
    pub(crate) from: String,
    /// Its requests without a user.
    pub(crate) flow: FlowKey,
    pub(crate) unsent: Arc<UnsentTracker>,
    pub(crate) expiry: Arc<ResponseExpiry>,
    score: Mutex<FloodScore>,
}

impl ClientInFlight {
    /// A client at `from`, without requests.
    pub fn new(config: &ProxyConfig, budget: &MemoryBudget, from: String) -> Arc<Self> {
        let requests = InFlightLimit::new(config.max_in_flight_of_client);
        let flow = FlowKey::new(host_of(&from), world::random_u64());
        let resting = InFlightLimit::new(config.max_resting_of_client);
        let (sent, watches) = (AtomicUsize::new(0), InFlightLimit::new(usize::MAX));
        let (unsent, expiry) = (UnsentTracker::new(budget.clone()), ResponseExpiry::new(budget.clone()));
        Arc::new(Self { requests, resting, sent, watches, from, flow, unsent, expiry, score: Mutex::default() })
    }

    /// The number of its requests that are in progress or wait.
    pub fn requests(&self) -> usize {
        self.requests.count()
    }

    /// Whether it has sent only a few requests so far.
    pub(crate) fn is_new(&self) -> bool {
        self.sent.load(Ordering::Relaxed) <= NEW_REQUESTS
    }

    /// Whether it has half of the requests that it may have.
    pub fn is_half_full(&self) -> bool {
        self.requests.is_half_full()
    }

    /// Whether it floods.
    pub(crate) fn score(&self) -> MutexGuard<'_, FloodScore> {
        self.score.lock()
    }

    /// Starts a call. `rests` says whether it is mostly idle.
    ///
    /// # Errors
    /// The client has reached its limit.
    pub fn begin(&self, rests: bool) -> Result<InFlightPermit, Status> {
        if !rests && self.is_new() {
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        let (own, bound) = match rests {
            true => (&self.resting, ClientBound::RestingOfOne),
            false => (&self.requests, ClientBound::RequestsOfOne),
        };
        own.begin().ok_or_else(|| self.rejects(bound, own.max))
    }

    /// Whether it may add an idle stream to `all`. Records a rejection.
    pub fn may_rest(&self, all: &InFlightLimit) -> bool {
        self.may_add(1, self.resting.count(), all, ClientBound::Resting, None)
    }

    /// Counts a watch of `user` here and in `all`, or records a rejection. A watch with long keys counts as several. Concurrent calls can
    /// exceed the limit by one watch per thread.
    pub fn begin_watch(&self, all: &Arc<InFlightLimit>, range_bytes: usize, user: Option<&str>) -> Option<WatchPermit> {
        // The range is kept in the proxy and at its source.
        let weight = 1 + 2 * range_bytes / WATCH_BYTES;
        if !self.may_add(weight, self.watches.count(), all, ClientBound::Memory, user) {
            return None;
        }
        let of = [Arc::clone(all), Arc::clone(&self.watches)];
        for watches in &of {
            watches.count.fetch_add(weight, Ordering::Relaxed);
        }
        Some(WatchPermit { of, weight })
    }

    /// Whether it may add `more` to its `own` of `all`. A rejection that it has not caused is recorded as `bound`.
    fn may_add(&self, more: usize, own: usize, all: &InFlightLimit, bound: ClientBound, user: Option<&str>) -> bool {
        let count = all.count() + more;
        if count <= all.max || count + own <= all.max_with_reserve() {
            return true;
        }
        if own <= all.max / CAUSE_SHARE {
            limits_reached::record_rejection(bound);
            return false;
        }
        limits_reached::note_leaking_client(&self.from, own);
        if limits_reached::reached(ClientBound::RestingOfOne) {
            tracing::warn!(from = self.from, user, open = own, "a connection has too many watches or streams open");
        }
        false
    }

    fn rejects(&self, bound: ClientBound, max: usize) -> Status {
        if bound == ClientBound::RequestsOfOne {
            self.score().note_rejected(Instant::now());
        } else {
            limits_reached::note_leaking_client(&self.from, max);
        }
        let has = match bound {
            ClientBound::RestingOfOne => "watches, keep-alives and lock waits: cancel those that are no longer needed",
            _ => "requests in progress: wait for responses before sending more",
        };
        let why = format!("braid: this connection has reached its limit of {max} {has}");
        if limits_reached::reached(bound) {
            tracing::warn!(from = self.from, "{why}");
        }
        Status::resource_exhausted(why)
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

    #[test]
    fn each_client_that_leaks_watches_leaves_some_for_the_next() {
        let (config, all) = (ProxyConfig::new(ClusterId(1), 1, "p1"), InFlightLimit::new(800));
        let clients = [(); 3].map(|()| ClientInFlight::new(&config, &MemoryBudget::default(), String::new()));
        for (range_bytes, counts) in [(10, [800, 50, 25]), (2 * WATCH_BYTES, [160, 10, 5])] {
            let leak = |client: &Arc<ClientInFlight>| {
                std::iter::from_fn(|| client.begin_watch(&all, range_bytes, None)).collect::<Vec<_>>()
            };
            let leaked = clients.each_ref().map(leak);
            assert_eq!(leaked.each_ref().map(Vec::len), counts);
            drop(leaked);
            assert_eq!((all.count(), clients[0].watches.count()), (0, 0));
        }
    }

    #[test]
    fn connection_is_new_for_its_first_requests() {
        let config = ProxyConfig::new(ClusterId(1), 1, "p1");
        let client = ClientInFlight::new(&config, &MemoryBudget::default(), String::new());
        let new = (0..100).filter(|number| client.begin(number % 2 == 0).is_ok() && client.is_new());
        assert_eq!(new.count(), 2 * NEW_REQUESTS + 1);
    }

    #[test]
    fn counts_and_refuses_beyond_the_bound() {
        let in_flight = InFlightLimit::new(2);
        let first = in_flight.begin();
        let second = in_flight.begin();
        assert!(first.is_some() && second.is_some());
        assert!(in_flight.begin().is_none());
        assert_eq!(in_flight.count(), 2);
        drop(first);
        assert!(in_flight.begin().is_some());
        drop(second);
        assert_eq!(in_flight.count(), 0);
    }
}
