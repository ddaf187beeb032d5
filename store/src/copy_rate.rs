//! How fast replicas are copied if no flag says so: with what requests leave. Sender and receiver decide each for themselves, and the
//! slower one sets the pace.
//!
//! | The store | Its rate |
//! |---|---|
//! | has no requests | 32 MiB/s, and up to 256 while the raft log stays quick |
//! | has requests, and copies nothing | sinks to the lowest, so that the next copy begins gently |
//! | has requests that hardly wait | rises from there, as far as without them |
//! | has requests that wait long | falls, but not below the lowest, which takes a small part of its CPU |

use std::sync::Arc;
use std::time::Duration;

use braid_host::Host;
use braid_host::config::SNAPSHOT_BYTES_PER_SECOND as USUAL;
use braid_proto::pace::{NOTICED_MS, WAIT_FULL_MS, WAIT_TIGHT_MS};
use braid_proto::pb::StorePace;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

const INTERVAL: Duration = Duration::from_millis(250);
/// In bytes per second. Steps above the usual rate are small because a host takes three seconds to notice that its disk is slow.
const STEP: u64 = USUAL / 8;
const RATE_MAX: u64 = 8 * USUAL;
/// The lowest rate with a core or more, and with the smallest part of one.
const LOWEST: u64 = 8 << 20;
const LOWEST_MIN: u64 = 256 << 10;

/// Adapts the rate of `host` until `stop` is set.
pub async fn run(host: Arc<Host>, mut stop: watch::Receiver<bool>) {
    let (mut rate, mut last) = (USUAL, Instant::now());
    let lowest = lowest(braid_world::machine::cores());
    while timeout(INTERVAL, stop.changed()).await.is_err() {
        let copies = host.copies_since(std::mem::replace(&mut last, Instant::now()));
        let before = rate;
        rate = next(rate, copies, &host.pace(), host.waits().of_request().map(|_| lowest));
        // The stores of a process share their transport, so one that copies nothing must not set it back.
        if copies || rate != before {
            host.set_snapshot_rate(rate);
        }
    }
}

fn lowest(cores: f64) -> u64 {
    ((LOWEST as f64 * cores) as u64).clamp(LOWEST_MIN, LOWEST)
}

/// `lowest` is `None` for a store without requests.
fn next(rate: u64, copies: bool, pace: &StorePace, lowest: Option<u64>) -> u64 {
    let is_slow = pace.sync_ms.max(pace.late_ms).max(pace.round_trip_ms) >= NOTICED_MS;
    let wanted = match pace.wait_ms {
        WAIT_FULL_MS.. => rate / 2,
        _ if !copies && lowest.is_some() => rate - rate / 8,
        _ if is_slow && rate >= USUAL => USUAL.max(rate - rate / 6),
        _ if !copies => rate.saturating_sub(STEP / 4),
        WAIT_TIGHT_MS.. => rate + STEP.min(rate / 16),
        _ => rate + STEP.min(rate / 4),
    };
    wanted.clamp(lowest.unwrap_or(USUAL), RATE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(rate: &mut u64, seconds: u32, copies: bool, pace: StorePace, lowest: Option<u64>) -> u64 {
        (0..4 * seconds).for_each(|_| *rate = next(*rate, copies, &pace, lowest));
        *rate
    }

    #[test]
    fn copying_speeds_up_while_syncs_stay_fast() {
        let mut rate = USUAL;
        let mut after = |seconds, copies, sync_ms| {
            after(&mut rate, seconds, copies, StorePace { sync_ms, ..StorePace::default() }, None) >> 20
        };
        assert_eq!([after(2, true, 1), after(60, true, 1), after(1, true, 30)], [64, 256, 123]);
        assert_eq!([after(1, false, 1), after(60, false, 1), after(5, true, 30)], [119, 32, 32]);
    }

    #[test]
    fn a_store_with_requests_begins_low_gives_way_and_never_stops() {
        let (mut rate, small) = (USUAL, Some(lowest(0.04)));
        let mut after = |seconds, copies, wait_ms, lowest| {
            after(&mut rate, seconds, copies, StorePace { wait_ms, sync_ms: 30, ..StorePace::default() }, lowest) >> 10
        };
        assert_eq!(after(10, false, 0, small), 327);
        assert_eq!(after(1, true, 50, small), 417);
        assert_eq!(after(10, true, 0, small), 32 << 10, "a slow disk is no load");
        assert_eq!([after(1, true, 150, small), after(60, true, 150, small)], [2 << 10, 327]);
        assert_eq!(after(1, true, 0, None), 32 << 10, "the requests have ended");
        assert_eq!([lowest(0.001), lowest(64.0)], [LOWEST_MIN, LOWEST]);
    }
}
