//! Which limits have recently turned clients away. Heartbeats report that to placement, and `braid admin health` shows it.

use std::sync::atomic::{AtomicU64, Ordering};

use braid_world::world;
use tonic::Status;

use crate::error::TOO_MANY_REQUESTS;
use crate::pb::ClientBound;

/// How long it is reported that a limit was reached.
const NEWS_MS: u64 = 60_000;
/// All limits, in the order of their numbers.
const ALL: [ClientBound; 8] = [
    ClientBound::Requests,
    ClientBound::RequestsOfOne,
    ClientBound::Resting,
    ClientBound::RestingOfOne,
    ClientBound::Handshakes,
    ClientBound::Memory,
    ClientBound::Time,
    ClientBound::TimeAtStore,
];

/// When each limit last turned a client away, in milliseconds since 1970; 0: never.
static REACHED: [AtomicU64; ALL.len()] = [const { AtomicU64::new(0) }; ALL.len()];

/// Records that `bound` has turned a client away. Returns whether this has not happened for a while, so that it is worth a log line.
pub fn reached(bound: ClientBound) -> bool {
    metrics::counter!("braid_clients_turned_away_total", "bound" => bound.as_str_name().to_lowercase()).increment(1);
    let now = world::unix_ms();
    !is_news(REACHED[bound as usize].swap(now, Ordering::Relaxed), now)
}

/// Records that `bound`, a limit for all clients together, has turned one away. The first time in a minute is logged.
pub fn turned_away(bound: ClientBound) {
    if reached(bound) {
        tracing::warn!(bound = bound.as_str_name(), "rejecting client requests: a limit was reached");
    }
}

/// The same, and returns the error for the client.
pub fn too_many(bound: ClientBound) -> Status {
    turned_away(bound);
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
    fn setting_the_clock_back_makes_nothing_new() {
        let (then, hour) = (1_800_000_000_000, 3_600_000);
        assert!(is_news(then, then) && is_news(then, then + NEWS_MS));
        assert!(!is_news(then, then + hour) && !is_news(then, then - hour) && !is_news(0, then));
    }
}
