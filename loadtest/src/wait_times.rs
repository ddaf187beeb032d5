//! How long clients wait for answers, from their point of view: if a request is rejected and retried, the wait started with the first
//! attempt.
//!
//! Only time at healthy servers counts, because a client of a broken one could have used another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Records the waits of every request. Clones share the same records.
#[derive(Debug, Clone, Default)]
pub struct WaitRecorder(Arc<Mutex<WaitRecorderState>>);

/// One client, which has one request in flight.
#[derive(Debug)]
pub struct WaitClient {
    waits: WaitRecorder,
    number: u64,
}

#[derive(Debug, Default)]
struct WaitRecorderState {
    /// Servers that are broken, by their index in the endpoints.
    broken: BTreeSet<usize>,
    clients: BTreeMap<u64, ClientWait>,
    /// Number of the next client.
    next: u64,
    /// The longest wait since the last reset.
    longest: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
struct ClientWait {
    /// How long its current series of unanswered requests has taken so far.
    before: Duration,
    /// The server of its current request, and when that was sent; none if it does not count.
    asks: Option<(usize, Instant)>,
}

impl WaitRecorder {
    /// Adds a client.
    pub fn client(&self) -> WaitClient {
        let number = self.with(|state, _| {
            state.next += 1;
            state.next
        });
        WaitClient { waits: self.clone(), number }
    }

    /// Resets the longest wait.
    pub fn begin(&self) {
        self.with(WaitRecorderState::begin);
    }

    /// A server is about to be broken.
    pub fn on_server_fault(&self, server: usize) {
        self.with(|state, _| state.on_server_fault(server));
    }

    /// A server is healthy again.
    pub fn on_server_recovered(&self, server: usize) {
        self.with(|state, _| state.broken.remove(&server));
    }

    /// The longest wait since `begin`, including waits that have not ended.
    pub fn longest(&self) -> Duration {
        self.with(|state, now| state.longest(now))
    }

    fn with<T>(&self, act: impl FnOnce(&mut WaitRecorderState, Instant) -> T) -> T {
        // No code panics in the middle of a change.
        act(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now())
    }
}

impl WaitClient {
    /// Waits for the answer to a request that goes to `server`.
    pub async fn answer<T, E>(&self, server: usize, request: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.waits.with(|state, now| state.on_request(self.number, server, now));
        let response = request.await;
        self.waits.with(|state, now| state.on_outcome(self.number, response.is_ok(), now));
        response
    }
}

impl Drop for WaitClient {
    fn drop(&mut self) {
        self.waits.with(|state, _| state.clients.remove(&self.number));
    }
}

impl WaitRecorderState {
    fn begin(&mut self, now: Instant) {
        self.longest = Duration::ZERO;
        for waiting in self.clients.values_mut() {
            *waiting = ClientWait { before: Duration::ZERO, asks: waiting.asks.map(|(server, _)| (server, now)) };
        }
    }

    fn on_server_fault(&mut self, server: usize) {
        self.broken.insert(server);
        for waiting in self.clients.values_mut() {
            waiting.asks = waiting.asks.filter(|(asked, _)| *asked != server);
        }
    }

    fn on_request(&mut self, client: u64, server: usize, now: Instant) {
        let counts = !self.broken.contains(&server);
        self.clients.entry(client).or_default().asks = counts.then_some((server, now));
    }

    fn on_outcome(&mut self, client: u64, answered: bool, now: Instant) {
        let waiting = self.clients.entry(client).or_default();
        waiting.before += waiting.asks.take().map_or(Duration::ZERO, |(_, since)| now - since);
        self.longest = self.longest.max(waiting.before);
        if answered {
            waiting.before = Duration::ZERO;
        }
    }

    fn longest(&self, now: Instant) -> Duration {
        let waiting = self.clients.values().filter_map(|waiting| Some(waiting.before + (now - waiting.asks?.1)));
        waiting.fold(self.longest, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_lasts_until_somebody_answers() {
        let (mut state, begin) = (WaitRecorderState::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        state.on_request(1, 0, at(0));
        state.on_outcome(1, false, at(2));
        state.on_request(1, 1, at(5));
        assert_eq!(
            state.longest(at(6)),
            Duration::from_secs(3),
            "it still waits; what it did in between does not count"
        );
        state.on_outcome(1, true, at(6));
        state.on_request(1, 1, at(6));
        state.on_outcome(1, true, at(8));
        assert_eq!(state.longest(at(9)), Duration::from_secs(3));
        state.begin(at(9));
        assert_eq!(state.longest(at(9)), Duration::ZERO);
    }

    #[test]
    fn time_at_a_broken_server_does_not_count() {
        let (mut state, begin) = (WaitRecorderState::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        state.on_request(1, 0, at(0));
        state.on_request(2, 1, at(0));
        state.on_server_fault(0);
        state.on_outcome(1, false, at(4));
        state.on_request(1, 0, at(4));
        assert_eq!(state.longest(at(5)), Duration::from_secs(5), "the other one waits elsewhere");
        state.on_outcome(2, true, at(5));
        state.on_outcome(1, false, at(9));
        assert_eq!(state.longest(at(9)), Duration::from_secs(5));
    }

    #[tokio::test]
    async fn a_client_that_is_gone_does_not_wait() {
        let waits = WaitRecorder::default();
        let client = waits.client();
        assert_eq!(client.answer(0, async { Err::<(), _>("no") }).await, Err("no"));
        let hangs =
            tokio::time::timeout(Duration::from_millis(1), client.answer(0, std::future::pending::<Result<(), ()>>()));
        assert!(hangs.await.is_err());
        assert!(waits.longest() > Duration::ZERO);
        drop(client);
        waits.begin();
        assert_eq!(waits.longest(), Duration::ZERO);
    }
}
