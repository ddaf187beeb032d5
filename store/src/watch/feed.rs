//! What is sent to one proxy: a limited queue of messages, and the proxy's follows.
//!
//! Lock order, outermost first: a region's [`super::region_follows::RegionFollows`]; a follow's `handover`; a feed's `follows`; a feed's
//! `queue`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::budget::{MemoryBudget, MemoryCharge, OverheadCharge, SMALL_BYTES};
use braid_proto::id::{RegionId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::{FeedMessage, Joined, Left, Refusal, RegionEvents, StoreFrontier, feed_message};
use braid_world::invariant::{Invariant, broken};
use braid_world::world;
use parking_lot::Mutex;
use prost::Message;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use super::catch_up_handover::CatchUpHandover;
use super::interval_tree::IntervalTree;
use super::pending_frontiers::PendingFrontiers;
use crate::engine::page_changes;
use crate::region::RegionPeer;

/// Bytes of events that can wait for one proxy, unless a quarter of the budget is less. Beyond that, or beyond [`messages_max`], the affected
/// follows end. Everything else in the queue is limited by the follows: one `Joined` and one `Left` for each, and one frontier after each
/// batch that was taken.
const BYTES_MAX: usize = 64 << 20;
/// The queue is counted in the budget in steps of this size.
const COUNTED_STEP: usize = 64 << 10;
/// The size of one message.
const BATCH_MESSAGES: usize = 1_024;
const BATCH_BYTES: usize = 1 << 20;
/// Follows of one proxy that can read their past at the same time.
const CATCH_UPS: usize = 4;
/// Time between two checks whether a follow that is waiting for room is still wanted.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Messages in the queue above which catching up waits.
fn past_messages_max() -> usize {
    world::limit(1 << 14)
}

/// Messages that can wait for one proxy. Pages of the past must leave room for new events.
fn messages_max() -> usize {
    4 * past_messages_max().max(page_changes())
}

/// The stream of events and frontiers to one connected proxy.
pub struct ProxyFeed {
    /// Identifies the feed in this process.
    pub id: u64,
    pub follows: Mutex<FeedFollows>,
    /// Permits to read the past.
    pub catch_ups: Semaphore,
    /// Permits to read the past, for follows that are nearly up to date, so that those do not wait behind long catch-ups.
    pub short_catch_ups: Semaphore,
    queue: Mutex<FeedQueue>,
    budget: MemoryBudget,
    filled: Notify,
    room: Notify,
    /// The frontiers that the proxy is waiting for.
    pub pending_frontiers: PendingFrontiers,
}

#[derive(Default)]
struct FeedQueue {
    messages: VecDeque<(FeedMessage, usize)>,
    /// How many of the messages can be sent. The others wait for a frontier.
    ready: usize,
    bytes: usize,
    charge: MemoryCharge,
    closed: bool,
    last_frontier: LastFrontier,
}

/// The last frontier, to check that no event at or below it follows.
#[derive(Default)]
struct LastFrontier {
    /// Number of frontiers that were queued.
    count: u64,
    frontier: StoreFrontier,
}

/// See [`ProxyFeed::follows`].
#[derive(Default)]
pub struct FeedFollows {
    pub by_id: FxHashMap<u64, Arc<Follow>>,
    /// Regions with follows.
    pub regions: FxHashMap<RegionId, FollowedRegion>,
    /// The follows that are reading their past events.
    pub catching_up: FxHashMap<u64, Arc<Follow>>,
    /// The last frontier that was sent.
    pub last_frontier: Option<StoreFrontier>,
    /// The highest number that was sent for the whole store. Later ones are no lower.
    pub sent_revision: i64,
}

/// What a proxy follows of one region.
pub struct FollowedRegion {
    pub region: Weak<RegionPeer>,
    /// Ids of follows, by their range.
    pub follows: IntervalTree<Vec<u64>>,
}

/// A range of a region that a proxy follows.
pub struct Follow {
    /// The feed on which the follow's events are sent.
    pub feed: Arc<ProxyFeed>,
    /// The proxy's id for the follow.
    pub id: u64,
    pub region: Weak<RegionPeer>,
    pub region_id: RegionId,
    /// The term of the region's leader when the follow began.
    pub term: Term,
    pub range: KeyRange,
    /// The follow wants only events above this revision.
    pub after: i64,
    pub prev_kv: bool,
    /// Number of frontiers that the feed had queued before the follow joined. They do not cover it (rule F2).
    pub since: AtomicU64,
    /// How far the follow has caught up.
    pub handover: CatchUpHandover<RegionEvents>,
    pub _charge: OverheadCharge,
}

/// Identifies a follow in the whole store: the id of its feed, and its own.
pub type FollowKey = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedFull;

impl ProxyFeed {
    pub fn new(id: u64, budget: MemoryBudget) -> Arc<Self> {
        Arc::new(Self {
            id,
            follows: Mutex::default(),
            catch_ups: Semaphore::new(CATCH_UPS),
            short_catch_ups: Semaphore::new(CATCH_UPS),
            queue: Mutex::default(),
            budget,
            filled: Notify::new(),
            room: Notify::new(),
            pending_frontiers: PendingFrontiers::default(),
        })
    }

    /// Queues past events of any size. The caller has [waited for room](Self::wait_for_room), which bounds them.
    pub fn push_past(&self, to: &Follow, events: RegionEvents) {
        let bytes = events.encoded_len();
        let mut queue = self.queue.lock();
        queue.last_frontier.check(std::iter::once(to), events.revision);
        self.push_events(&mut queue, events, bytes);
        self.release_queued(&mut queue);
    }

    /// Queues new events, if there is room. They are taken together with the frontier that follows at once, or after [`Self::flush`]. `to`
    /// are the follows that they are for, all in one region.
    pub fn push_live<'f>(&self, to: impl Iterator<Item = &'f Follow>, events: RegionEvents) -> Result<(), FeedFull> {
        let bytes = events.encoded_len();
        let mut queue = self.queue.lock();
        queue.last_frontier.check(to, events.revision);
        let full =
            queue.messages.len() >= messages_max() || (queue.bytes > 0 && queue.bytes + bytes > self.bytes_max());
        if full && !queue.closed {
            return Err(FeedFull);
        }
        self.push_events(&mut queue, events, bytes);
        Ok(())
    }

    fn push_events(&self, queue: &mut FeedQueue, events: RegionEvents, bytes: usize) {
        metrics::counter!("braid_watch_events_total").increment(events.events.len() as u64);
        if !queue.closed {
            self.pending_frontiers.sent(events.revision);
            queue.push(feed_message::News::Events(events), bytes);
            queue.count(&self.budget);
        }
    }

    /// Waits until there is room for past events. Returns false once `wanted` does, or if the proxy is gone.
    pub async fn wait_for_room(&self, wanted: impl Fn() -> bool) -> bool {
        // Called without the lock, because what it looks at is locked before the queue.
        while wanted() {
            // Before the check, so that no change in between is missed.
            let room = self.room.notified();
            {
                let queue = self.queue.lock();
                if queue.closed {
                    return false;
                }
                if queue.bytes <= self.past_bytes_max() && queue.messages.len() <= past_messages_max() {
                    return true;
                }
            }
            _ = timeout(ROOM_POLL_INTERVAL, room).await;
        }
        false
    }

    /// Queues the message that `follow` has joined. The feed's follows must be locked, so that no frontier comes in between.
    pub fn push_joined(&self, follow: &Follow) {
        follow.since.store(self.queue.lock().last_frontier.count, Ordering::Relaxed);
        let joined = Joined { id: follow.id, term: follow.term.0, frontier: follow.after };
        self.push_small(feed_message::News::Joined(joined));
    }

    pub fn push_left(&self, left: Left) {
        self.push_small(feed_message::News::Left(left));
    }

    /// Queues a frontier, for the next [`Self::flush`]. It replaces one that is still at the end of the queue, because the new one covers
    /// more.
    pub fn push_frontier(&self, frontier: StoreFrontier) {
        let mut queue = self.queue.lock();
        queue.last_frontier.count += 1;
        queue.last_frontier.frontier.clone_from(&frontier);
        if let Some((FeedMessage { news: Some(feed_message::News::Frontier(last)) }, bytes)) = queue.messages.back_mut()
        {
            let (before, now) = (*bytes, frontier.encoded_len());
            *last = frontier;
            *bytes = now;
            queue.bytes = queue.bytes - before + now;
            return;
        }
        if !queue.closed {
            let bytes = frontier.encoded_len();
            queue.push(feed_message::News::Frontier(frontier), bytes);
        }
    }

    /// Called when nothing is followed, with the follows locked. Nobody waits for a frontier any more, whatever was asked for.
    pub fn on_idle(&self) {
        self.pending_frontiers.clear();
        self.flush();
    }

    /// Releases everything that is queued.
    pub fn flush(&self) {
        self.release_queued(&mut self.queue.lock());
    }

    /// The next messages; `None` once the feed is closed.
    pub async fn take(&self) -> Option<Vec<FeedMessage>> {
        loop {
            let filled = self.filled.notified();
            {
                let mut queue = self.queue.lock();
                if queue.closed {
                    return None;
                }
                let mut batch = Vec::new();
                let mut taken = 0;
                while queue.ready > 0 && batch.len() < BATCH_MESSAGES && taken < BATCH_BYTES {
                    let Some((news, bytes)) = queue.messages.pop_front() else { break };
                    queue.ready -= 1;
                    taken += bytes;
                    queue.bytes -= bytes;
                    batch.push(news);
                }
                if !batch.is_empty() {
                    queue.count(&self.budget);
                    self.room.notify_waiters();
                    return Some(batch);
                }
            }
            filled.await;
        }
    }

    /// The proxy is gone. Ends everything that it follows.
    pub fn close(&self) {
        {
            let mut queue = self.queue.lock();
            *queue = FeedQueue { closed: true, ..FeedQueue::default() };
        }
        self.room.notify_waiters();
        self.filled.notify_one();
        let gone = {
            let mut follows = self.follows.lock();
            let gone: Vec<_> = follows.by_id.drain().map(|(_, follow)| follow).collect();
            *follows = FeedFollows::default();
            gone
        };
        for follow in gone {
            metrics::gauge!("braid_watch_follows").decrement(1.0);
            follow.end();
        }
    }

    pub fn unfollow(&self, id: u64) {
        let follow = self.follows.lock().by_id.get(&id).map(Arc::clone);
        if let Some(follow) = follow {
            follow.end();
            self.forget(&follow);
        }
    }

    /// Removes a follow that has ended from the list.
    pub fn forget(&self, follow: &Follow) {
        let mut follows = self.follows.lock();
        if follows.by_id.remove(&follow.id).is_none() {
            return;
        }
        metrics::gauge!("braid_watch_follows").decrement(1.0);
        follows.catching_up.remove(&follow.id);
        let Some(followed) = follows.regions.get_mut(&follow.region_id) else { return };
        if let Some(same) = followed.follows.get_mut(&follow.range) {
            same.retain(|id| *id != follow.id);
            if same.is_empty() {
                followed.follows.remove(&follow.range);
            }
        }
        if followed.follows.is_empty() {
            follows.regions.remove(&follow.region_id);
        }
    }

    fn bytes_max(&self) -> usize {
        BYTES_MAX.min(self.budget.limit() / 4)
    }

    /// Catching up may only use this part of the queue. The rest is for new events.
    fn past_bytes_max(&self) -> usize {
        if self.budget.is_tight() { SMALL_BYTES } else { self.bytes_max() / 4 }
    }

    fn push_small(&self, news: feed_message::News) {
        let mut queue = self.queue.lock();
        if !queue.closed {
            queue.push(news, 64);
            self.release_queued(&mut queue);
        }
    }

    fn release_queued(&self, queue: &mut FeedQueue) {
        if queue.ready < queue.messages.len() {
            queue.ready = queue.messages.len();
            self.filled.notify_one();
        }
    }
}

impl FeedFollows {
    /// Adds a follow that is reading its past.
    pub fn add(&mut self, follow: &Arc<Follow>) {
        self.by_id.insert(follow.id, Arc::clone(follow));
        self.catching_up.insert(follow.id, Arc::clone(follow));
        let none = || FollowedRegion { region: Weak::clone(&follow.region), follows: IntervalTree::default() };
        let followed = &mut self.regions.entry(follow.region_id).or_insert_with(none).follows;
        match followed.get_mut(&follow.range) {
            Some(same) => same.push(follow.id),
            None => followed.insert(follow.range.clone(), vec![follow.id]),
        }
    }
}

impl FeedQueue {
    fn push(&mut self, news: feed_message::News, bytes: usize) {
        self.messages.push_back((FeedMessage { news: Some(news) }, bytes));
        self.bytes += bytes;
    }

    fn count(&mut self, budget: &MemoryBudget) {
        budget.resize_anyway(&mut self.charge, self.bytes / COUNTED_STEP * COUNTED_STEP);
    }
}

impl LastFrontier {
    /// The frontier that `follow` was promised.
    fn promised(&self, follow: &Follow) -> i64 {
        if self.count <= follow.since.load(Ordering::Relaxed) {
            return follow.after;
        }
        let StoreFrontier { revision, lower, catching_up, .. } = &self.frontier;
        let region = lower.binary_search_by_key(&follow.region_id.0, |lower| lower.region_id);
        let region = region.map_or(*revision, |at| lower[at].revision);
        let past = catching_up.binary_search_by_key(&follow.id, |late| late.id);
        past.map_or(region, |at| region.min(catching_up[at].revision)).max(follow.after)
    }

    /// Checks that events of `revision` are above what their follows were promised (rule F1). If they are not, they are sent anyway: the
    /// proxy notices it, too, and may still be able to deliver them.
    fn check<'f>(&self, mut to: impl Iterator<Item = &'f Follow>, revision: i64) {
        // The usual case: newer than everything that was promised.
        if revision > self.frontier.revision {
            return;
        }
        if let Some(follow) = to.find(|follow| revision <= self.promised(follow)) {
            broken(
                Invariant::FrontierSaid,
                format_args!(
                    "an event of {} at revision {revision} goes to follow {} of feed {}, which was told that everything up to {} \
                     had been said (term {}, followed after {})",
                    follow.region_id,
                    follow.id,
                    follow.feed.id,
                    self.promised(follow),
                    follow.term.0,
                    follow.after,
                ),
            );
        }
    }
}

impl Follow {
    /// A follow for tests, of a region that is not on this store.
    #[cfg(test)]
    pub fn without_region(feed: &Arc<ProxyFeed>, id: u64) -> Arc<Self> {
        Arc::new(Self {
            feed: Arc::clone(feed),
            id,
            region: Weak::new(),
            region_id: RegionId(1),
            term: Term(1),
            range: KeyRange::default(),
            after: 0,
            prev_kv: false,
            since: AtomicU64::new(0),
            handover: CatchUpHandover::new(0),
            _charge: feed.budget.take_overhead_anyway(braid_common::budget::Overhead::Watch, 0),
        })
    }

    /// The key that identifies the follow, and by which follows are sorted.
    pub fn key(&self) -> FollowKey {
        (self.feed.id, self.id)
    }

    pub fn is_gone(&self) -> bool {
        self.handover.is_over()
    }

    /// Queues past events. Returns false if the follow has ended.
    pub fn send_past(&self, events: RegionEvents) -> bool {
        self.handover.send_past(|| self.feed.push_past(self, events)).is_some()
    }

    /// Ends the follow with a message to the proxy, unless it has ended already. The caller removes the follow from the lists of the region
    /// and the feed.
    pub fn leave(&self, refusal: Option<Refusal>, compacted: i64) {
        self.handover.end(|| self.feed.push_left(Left { id: self.id, refusal, compacted, next_revision: 0 }));
    }

    /// Ends the follow because its page is full. All events below `next_revision` are queued.
    pub fn end_at_limit(&self, next_revision: i64) {
        self.handover.end(|| self.feed.push_left(Left { id: self.id, next_revision, ..Left::default() }));
        self.end();
        self.feed.forget(self);
    }

    /// Ends the follow without a message, and removes it from its region's list.
    pub fn end(&self) {
        self.handover.end(|| {});
        if let Some(region) = self.region.upgrade() {
            region.follows().remove(self);
        }
    }

    /// Ends the follow with a message to the proxy, and removes it from all lists.
    pub fn end_with(&self, refusal: Option<Refusal>, compacted: i64) {
        self.leave(refusal, compacted);
        self.end();
        self.feed.forget(self);
    }
}
