//! How fast replicas are copied if no flag says so: a step faster with each second in which the raft log stays quick, and half as fast when
//! it does not. Sender and receiver decide each for themselves, and the slower one sets the pace.

use std::sync::Arc;
use std::time::Duration;

use braid_host::Host;
use braid_host::config::SNAPSHOT_BYTES_PER_SECOND;
use braid_proto::pb::StorePace;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
/// In bytes per second. Steps are small because a host takes three seconds to notice that it is slow.
const STEP: u64 = SNAPSHOT_BYTES_PER_SECOND / 2;
const RATE_MAX: u64 = 8 * SNAPSHOT_BYTES_PER_SECOND;
/// Clients notice a sync, a late tick or a round trip of this many milliseconds.
const SLOW_MS: u32 = 10;

/// Adapts the rate of `host` until `stop` is set.
pub async fn run(host: Arc<Host>, mut stop: watch::Receiver<bool>) {
    let (mut rate, mut last) = (SNAPSHOT_BYTES_PER_SECOND, Instant::now());
    while timeout(INTERVAL, stop.changed()).await.is_err() {
        let copies = host.snapshot_pace().was_used_since(std::mem::replace(&mut last, Instant::now()));
        let before = rate;
        rate = next(rate, copies, &host.pace());
        // The stores of a process share their transport, so an idle one must not set it back.
        if copies || rate != before {
            host.set_snapshot_rate(rate);
        }
    }
}

fn next(rate: u64, copies: bool, pace: &StorePace) -> u64 {
    let is_slow = pace.sync_ms.max(pace.late_ms).max(pace.round_trip_ms) >= SLOW_MS;
    let wanted = match (is_slow, copies) {
        (true, _) => rate / 2,
        (false, true) => rate + STEP,
        (false, false) => rate - STEP / 4,
    };
    wanted.clamp(SNAPSHOT_BYTES_PER_SECOND, RATE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copying_speeds_up_while_syncs_stay_fast() {
        let mut rate = SNAPSHOT_BYTES_PER_SECOND;
        let mut after = |seconds, copies, sync_ms| {
            (0..seconds).for_each(|_| rate = next(rate, copies, &StorePace { sync_ms, ..StorePace::default() }));
            rate >> 20
        };
        assert_eq!([after(2, true, 1), after(60, true, 1), after(1, true, 30)], [64, 256, 128]);
        assert_eq!([after(1, false, 1), after(60, false, 1), after(5, true, 30)], [124, 32, 32]);
    }
}
