//! The news of each store that waits for the merge, and whose turn it is. Pure.
//!
//! - The store with the lowest frontier goes first, because the events of the others wait for it. So the backlog of an overloaded proxy
//!   stays with the stores, instead of filling the groups with events that they cannot deliver.
//! - Now and then the store that has waited longest goes first, because some watches need no other.
//! - A frontier costs more than an event, and more with every store. So it is left out if only events separate it from the next one in its
//!   run.

use std::collections::VecDeque;

use braid_proto::id::StoreId;
use braid_proto::pb::FeedMessage;
use braid_proto::pb::feed_message::News;
use prost::Message as _;
use rustc_hash::FxHashMap;

/// What news counts in addition to its encoded size: more than the header of a response to a client.
const NEWS_BYTES: usize = 128;
/// One run in this many is taken from the store that has waited longest, instead of the store with the lowest frontier.
pub const FAIR_RUNS: u64 = 8;

pub struct SizedNews {
    news: FeedMessage,
    bytes: usize,
}

/// Consecutive news of one store.
pub struct FeedRun {
    pub store: StoreId,
    pub news: Vec<FeedMessage>,
    /// Includes frontiers that were left out.
    pub bytes: usize,
}

pub struct FeedQueues {
    /// A run ends with the news that reaches this size.
    run_bytes: usize,
    stores: FxHashMap<StoreId, StoreQueue>,
    /// The stores that have news, with their frontiers. The first has waited longest.
    waiting: VecDeque<(StoreId, i64)>,
    runs: u64,
    /// The size of all news that no run has taken yet.
    queued_bytes: usize,
}

#[derive(Default)]
struct StoreQueue {
    news: VecDeque<SizedNews>,
    /// Includes the run that is being merged.
    bytes: usize,
    /// The last frontier that has left the queue.
    frontier: i64,
}

impl From<FeedMessage> for SizedNews {
    fn from(news: FeedMessage) -> Self {
        Self { bytes: NEWS_BYTES + news.encoded_len(), news }
    }
}

impl FeedQueues {
    pub fn new(run_bytes: usize) -> Self {
        Self { run_bytes, stores: FxHashMap::default(), waiting: VecDeque::new(), runs: 0, queued_bytes: 0 }
    }

    /// The size of the news of `store` that is not merged yet.
    pub fn bytes(&self, store: StoreId) -> usize {
        self.stores.get(&store).map_or(0, |queue| queue.bytes)
    }

    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Appends news. Returns the new [`Self::bytes`].
    pub fn push(&mut self, store: StoreId, news: Vec<SizedNews>) -> usize {
        let queue = self.stores.entry(store).or_default();
        if queue.news.is_empty() && !news.is_empty() {
            self.waiting.push_back((store, queue.frontier));
        }
        let bytes = news.iter().map(|news| news.bytes).sum::<usize>();
        queue.bytes += bytes;
        self.queued_bytes += bytes;
        queue.news.extend(news);
        queue.bytes
    }

    /// Removes the run to merge next. It counts until [`Self::on_merged`].
    pub fn next_run(&mut self) -> Option<FeedRun> {
        let (lowest, _) = self.waiting.iter().enumerate().min_by_key(|(_, (_, frontier))| *frontier)?;
        self.runs += 1;
        let (store, _) = self.waiting.remove(if self.runs.is_multiple_of(FAIR_RUNS) { 0 } else { lowest })?;
        let queue = self.stores.get_mut(&store)?;
        let (news, bytes) = queue.take(self.run_bytes);
        self.queued_bytes -= bytes;
        if !queue.news.is_empty() {
            self.waiting.push_back((store, queue.frontier));
        }
        Some(FeedRun { store, news, bytes })
    }

    /// A run is merged. Returns the new [`Self::bytes`].
    pub fn on_merged(&mut self, store: StoreId, bytes: usize) -> usize {
        let queue = self.stores.entry(store).or_default();
        queue.bytes -= bytes;
        queue.bytes
    }
}

impl StoreQueue {
    fn take(&mut self, run_bytes: usize) -> (Vec<FeedMessage>, usize) {
        let (mut run, mut taken) = (Vec::new(), 0);
        // The position of a frontier that only events have followed.
        let mut superseded = None;
        while taken < run_bytes
            && let Some(SizedNews { news, bytes }) = self.news.pop_front()
        {
            match &news.news {
                Some(News::Events(_)) => {}
                Some(News::Frontier(frontier)) => {
                    if let Some(position) = superseded {
                        run.remove(position);
                    }
                    (superseded, self.frontier) = (Some(run.len()), frontier.revision);
                }
                // A follow that ends continues from the frontier before that (F4).
                Some(News::Joined(_) | News::Left(_)) | None => superseded = None,
            }
            run.push(news);
            taken += bytes;
        }
        (run, taken)
    }
}
