//! Which limits have recently turned clients away. Heartbeats report that to placement, and `braid admin health` shows it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use braid_world::world;
use tonic::Status;

use crate::error::TOO_MANY_REQUESTS;
use crate::pb::ClientBound;

/// How long it is reported that a limit was reached.
const NEWS_MS: u64 = 60_000;
/// All limits, in the order of their numbers.
const ALL: [ClientBound; 9] = [
    ClientBound::Requests,
    ClientBound::RequestsOfOne,
    ClientBound::Resting,
    ClientBound::RestingOfOne,
    ClientBound::Handshakes,
    ClientBound::Memory,
    ClientBound::Time,
    ClientBound::TimeAtStore,
    ClientBound::Connections,
];

/// When each limit last turned a client away, in milliseconds since 1970; 0: never.
static REACHED: [AtomicU64; ALL.len()] = [const { AtomicU64::new(0) }; ALL.len()];

/// The connection with the most watches and idle streams, of those that were refused more.
pub static LEAKING_CLIENT: WorstClient = WorstClient(Mutex::new(None));
/// The connection with the most unsent responses while memory was short.
pub static SLOWEST_READER: WorstClient = WorstClient(Mutex::new(None));

/// The connection that has held the most memory of some kind in the last minute. Its user is left out, because the role `braid-admin` may
/// see `health`, but not the names of users.
pub struct WorstClient(Mutex<Option<NotedClient>>);

struct NotedClient {
    address: String,
    bytes: usize,
    /// In milliseconds since 1970.
    noted_at: u64,
}

impl WorstClient {
    /// Records that the connection from `address` holds `bytes`.
    pub fn note(&self, address: &str, bytes: usize) {
        let (mut worst, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), world::unix_ms());
        if worst.as_ref().is_none_or(|worst| bytes >= worst.bytes || !is_news(worst.noted_at, now)) {
            *worst = Some(NotedClient { address: address.to_owned(), bytes, noted_at: now });
        }
    }

    /// The address of the connection, if there is one.
    pub fn address(&self) -> Option<String> {
        let worst = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        worst.as_ref().filter(|worst| is_news(worst.noted_at, world::unix_ms())).map(|worst| worst.address.clone())
    }
}

/// Records that `bound` has turned a client away. Returns whether this has not happened for a while, so that it is worth a log line.
pub fn reached(bound: ClientBound) -> bool {
    metrics::counter!("braid_clients_turned_away_total", "bound" => bound.as_str_name().to_lowercase()).increment(1);
    let now = world::unix_ms();
    !is_news(REACHED[bound as usize].swap(now, Ordering::Relaxed), now)
}

/// Records that `bound`, a limit for all clients together, has turned one away. The first time in a minute is logged.
pub fn record_rejection(bound: ClientBound) {
    if reached(bound) {
        tracing::warn!(bound = bound.as_str_name(), "rejecting client requests: a limit was reached");
    }
}

/// The same, and returns the error for the client.
pub fn too_many(bound: ClientBound) -> Status {
    record_rejection(bound);
    TOO_MANY_REQUESTS.into()
}

/// The limits that have turned clients away in the last minute.
pub fn reached_lately() -> Vec<ClientBound> {
    let now = world::unix_ms();
    ALL.into_iter().filter(|bound| is_news(REACHED[*bound as usize].load(Ordering::Relaxed), now)).collect()
}

/// Whether `then` is in the last minute. A time far ahead of `now` is an old one: the clock was set back since.
fn is_news(then: u64, now: u64) -> bool {
    now.abs_diff(then) <= NEWS_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_that_is_reached_is_news_once() {
        assert!(ALL.iter().enumerate().all(|(i, bound)| *bound as usize == i));
        assert_eq!(reached_lately(), []);
        assert!(reached(ClientBound::Resting));
        assert!(!reached(ClientBound::Resting));
        assert_eq!(reached_lately(), [ClientBound::Resting]);
    }

    #[test]
    fn the_client_with_the_most_watches_is_named() {
        LEAKING_CLIENT.note("10.0.0.1:1", 10);
        LEAKING_CLIENT.note("10.0.0.2:2", 900);
        LEAKING_CLIENT.note("10.0.0.3:3", 20);
        assert_eq!(LEAKING_CLIENT.address().as_deref(), Some("10.0.0.2:2"));
    }

    #[test]
    fn setting_the_clock_back_makes_nothing_new() {
        let (then, hour) = (1_800_000_000_000, 3_600_000);
        assert!(is_news(then, then) && is_news(then, then + NEWS_MS));
        assert!(!is_news(then, then + hour) && !is_news(then, then - hour) && !is_news(0, then));
    }
}
