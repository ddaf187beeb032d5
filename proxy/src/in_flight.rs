//! Limits the requests in progress: for each client, so that none can lock out the others, and for all clients together.
//!
//! Active requests and idle streams are counted separately. A watch, a keep-alive stream or a wait for a lock only takes a few kilobytes of
//! memory while it exists. What requests hold beyond that is paid for in [`braid_common::budget`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_common::budget::Budget;
use braid_proto::limits_reached;
pub use braid_proto::limits_reached::too_many;
use braid_proto::pb::ClientBound;
use braid_world::world;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use crate::admission::Flow;
use crate::config::ProxyConfig;

mod flood;
pub(crate) mod unsent;

use flood::FloodScore;
use unsent::Unsent;

/// A counter of requests in progress, with a limit.
#[derive(Debug)]
pub struct InFlight {
    count: AtomicUsize,
    max: usize,
}

/// One request in progress. It ends when this is dropped.
#[derive(Debug)]
pub struct Ticket {
    of: Arc<InFlight>,
}

impl InFlight {
    /// Allows at most `max` at a time.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { count: AtomicUsize::new(0), max })
    }

    /// Starts one; `None` if there are too many.
    pub fn begin(self: &Arc<Self>) -> Option<Ticket> {
        let ticket = Ticket { of: Arc::clone(self) };
        // Dropping the ticket of a refused request corrects the count.
        (self.count.fetch_add(1, Ordering::Relaxed) < self.max).then_some(ticket)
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

impl Drop for Ticket {
    fn drop(&mut self) {
        self.of.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The requests in progress of one client, which is one connection.
#[derive(Debug)]
pub struct Client {
    requests: Arc<InFlight>,
    resting: Arc<InFlight>,
    /// Its address, for the log.
    from: String,
    /// Its requests without a user.
    pub(crate) flow: Flow,
    pub(crate) unsent: Arc<Unsent>,
    score: Mutex<FloodScore>,
}

impl Client {
    /// A client at `from`, without requests.
    pub fn new(config: &ProxyConfig, budget: &Budget, from: String) -> Arc<Self> {
        let requests = InFlight::new(config.max_in_flight_of_client);
        let flow = Flow::new(from.rsplit_once(':').map_or(&from, |(host, _)| host), world::draw());
        let resting = InFlight::new(config.max_resting_of_client);
        Arc::new(Self { requests, resting, from, flow, unsent: Unsent::new(budget.clone()), score: Mutex::default() })
    }

    /// The number of its requests that are in progress or wait.
    pub fn requests(&self) -> usize {
        self.requests.count()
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
    pub fn begin(&self, rests: bool) -> Result<Ticket, Status> {
        let (own, bound) = match rests {
            true => (&self.resting, ClientBound::RestingOfOne),
            false => (&self.requests, ClientBound::RequestsOfOne),
        };
        own.begin().ok_or_else(|| self.refuses(bound, own.max))
    }

    fn refuses(&self, bound: ClientBound, max: usize) -> Status {
        if bound == ClientBound::RequestsOfOne {
            self.score().note_refused(Instant::now());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_refuses_beyond_the_bound() {
        let in_flight = InFlight::new(2);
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
