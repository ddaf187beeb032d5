//! Samples how long tasks wait for the threads that serve requests, for [`Host::note_wake`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_host::Host;
use braid_host::liveness::store_liveness::MonotonicTime;
use tokio::time::{Instant, sleep_until};

use crate::region::StoreContext;

/// Milliseconds between samples, in turn. Equal pauses would always meet the same part of the period in which a CPU limit is refilled.
const PAUSES_MS: [u64; 7] = [23, 97, 41, 109, 59, 31, 79];
/// The pause while there are no requests.
const IDLE_PAUSE_MS: u64 = 250;

pub async fn run(host: Arc<Host>, context: Arc<StoreContext>) {
    let waits = host.queue_delays();
    for pause in PAUSES_MS.into_iter().cycle() {
        let due = Instant::now() + Duration::from_millis(waits.of_request().map_or(IDLE_PAUSE_MS, |_| pause));
        sleep_until(due).await;
        let now = MonotonicTime::monotonic();
        if context.has_requests.swap(false, Ordering::Relaxed) {
            waits.record_work(now);
        }
        host.note_wake(due.elapsed(), now);
        context.commit_groups.note_cpu_wait(waits.of_request().unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::TestStore;

    #[tokio::test]
    async fn a_runtime_that_is_kept_busy_shows_for_as_long_as_there_are_requests() {
        let (store, begun) = (TestStore::open(1), Instant::now());
        let mut tasks = crate::tasks::StoreTasks::default();
        tasks.spawn("measure waits for a CPU", run(Arc::clone(&store.host), Arc::clone(&store.context)));
        for has_requests in [true, false] {
            while if has_requests { store.host.pace().wait_ms < 100 } else { store.host.pace().wait_ms > 0 } {
                if has_requests {
                    store.put(1, "k", 1).await;
                }
                // Other work on the runtime's only thread.
                std::thread::sleep(Duration::from_millis(150));
                tokio::task::yield_now().await;
                assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", store.host.pace());
            }
        }
        tasks.stop().await;
        store.close().await;
    }
}
