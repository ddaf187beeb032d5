//! Passes the news of all stores to a hub's one merging task, without starving the clients' connections.
//!
//! 1. The task of each [feed](super::feed_connection) decodes its store's messages and queues them. It waits while its queue is full.
//! 2. The merging task takes *runs* of news from the queues, the oldest first (`queues`). So a backlog occupies one thread, and no others
//!    wait for the hub's lock.
//! 3. After a *turn* of a few runs, all other tasks of its thread go first. A turn has no more events than a client's connection sends in
//!    one of its own turns (`port::connection_executor`).
//! 4. If those tasks took long, the proxy is busy. The next turn may then take as long, so that watches keep their share of the thread.
//! 5. While another thread is idle, those tasks are passed to it instead, so that the merge has a whole core.
//!
//! tokio's cooperative budget is not enough here: it counts messages, whatever their size, and a connection that has yielded continues only
//! when its thread runs out of other work.

mod queues;

use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::pb::{FeedMessage, WatchFeed};
use braid_world::world;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::{consume_budget, yield_now};
use tokio::time::Instant;

use self::queues::{FeedQueues, SizedNews};

/// The size of a run. A group may receive one of each store before it can deliver any of them.
const RUN_KIB: usize = 32;
/// The size of a turn, in runs. A full queue has twice as much, and is refilled when a turn is left.
const TURN_RUNS: usize = 4;
/// The longest turn on a busy proxy, as for a connection.
const TURN_TIME_MAX: Duration = Duration::from_millis(5);

/// The news that a hub has received and not merged yet.
pub struct FeedInbox {
    state: Mutex<InboxState>,
    filled: Notify,
    turn_bytes: usize,
}

struct InboxState {
    queues: FeedQueues,
    /// Feeds that wait until their queues have at most so many bytes.
    waiters: FxHashMap<StoreId, (usize, oneshot::Sender<()>)>,
}

impl Default for FeedInbox {
    fn default() -> Self {
        let run_bytes = world::limit(RUN_KIB) << 10;
        let state = InboxState { queues: FeedQueues::new(run_bytes), waiters: FxHashMap::default() };
        Self { state: Mutex::new(state), filled: Notify::new(), turn_bytes: TURN_RUNS * run_bytes }
    }
}

impl FeedInbox {
    /// Queues a message, and waits until there is room for the next. Only one caller for each store.
    pub async fn push(&self, store: StoreId, feed: WatchFeed) {
        let news: Vec<SizedNews> = feed.news.into_iter().map(SizedNews::from).collect();
        let bytes = self.state.lock().queues.push(store, news);
        self.filled.notify_one();
        if bytes >= 2 * self.turn_bytes {
            self.wait_until_at_most(store, self.turn_bytes).await;
        }
        // Another thread may merge as fast as this one reads, and reading from HTTP/2 never yields.
        consume_budget().await;
    }

    /// The size of the news that waits. The hub charges it to the memory budget after each run.
    pub fn queued_bytes(&self) -> usize {
        self.state.lock().queues.queued_bytes()
    }

    /// Waits until all news of `store` is merged.
    pub async fn drain(&self, store: StoreId) {
        self.wait_until_at_most(store, 0).await;
    }

    /// Calls `merge` with each run, for ever.
    pub async fn run(&self, mut merge: impl FnMut(StoreId, Vec<FeedMessage>)) {
        // A turn goes on across waits, because a feed's task and this task could otherwise wake each other without end.
        let (mut merged_bytes, mut turn_start, mut turn_time) = (0, Instant::now(), Duration::ZERO);
        loop {
            let next = self.state.lock().queues.next_run();
            let Some(run) = next else {
                self.filled.notified().await;
                continue;
            };
            merge(run.store, run.news);
            self.on_merged(run.store, run.bytes);
            merged_bytes += run.bytes;
            if merged_bytes < self.turn_bytes || turn_start.elapsed() < turn_time {
                continue;
            }
            merged_bytes = 0;
            // No other thread can take a task that has yielded on this one, so even a proxy with idle threads ends the turn.
            if !pass_on_woken_task() || turn_start.elapsed() >= TURN_TIME_MAX {
                let yielded_at = Instant::now();
                yield_now().await;
                (turn_start, turn_time) = (Instant::now(), yielded_at.elapsed().min(TURN_TIME_MAX));
            }
        }
    }

    fn on_merged(&self, store: StoreId, bytes: usize) {
        let mut state = self.state.lock();
        let left = state.queues.on_merged(store, bytes);
        if state.waiters.get(&store).is_some_and(|(bytes_max, _)| left <= *bytes_max) {
            // Dropping the sender ends the wait.
            state.waiters.remove(&store);
        }
    }

    async fn wait_until_at_most(&self, store: StoreId, bytes_max: usize) {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if state.queues.bytes(store) <= bytes_max {
                return;
            }
            state.waiters.insert(store, (bytes_max, sender));
        }
        _ = receiver.await;
    }
}

/// Lets an idle thread run the task that the caller has woken last. False if there is no such thread.
///
/// tokio keeps that task for the caller's thread, until a newer one takes its place.
fn pass_on_woken_task() -> bool {
    let runtime = Handle::current().metrics();
    // The count is odd while a thread is parked.
    let has_idle_thread = (0..runtime.num_workers()).any(|thread| runtime.worker_park_unpark_count(thread) % 2 == 1);
    if has_idle_thread {
        tokio::spawn(async {});
    }
    has_idle_thread
}

#[cfg(test)]
mod tests;
