//! The store's side of watches: sends proxies what happens in the regions that are led here (`docs/decisions/watches.md`).
//!
//! ```text
//!  proxy ─ WatchOrder ─► FeedHandle ─► begin_follow ┬─► catch_up          past events, from disk, on threads that may block
//!    ▲                                              ▼
//!    │                                        region_follows ◄── apply    new events, on the apply thread
//!    └── WatchFeed ◄── feed ◄───────────────────────┴── advance_frontier  frontiers, after the events that they cover
//! ```
//!
//! A *follow* is a proxy's order for the events of a key range in one region. A *feed* carries the events of all follows of one connection.
//!
//! Deliberately absent: merging regions and holding events back, which the proxy does; and deadlines. A proxy that does not read is left
//! alone until its queue is full; then its follows end.

mod advance_frontier;
mod catch_up;
mod catch_up_handover;
mod feed;
mod feed_frontier;
mod frontier_rounds;
mod interval_tree;
mod pending_frontiers;
mod promised_frontiers;
mod read_ahead;
pub mod region_follows;
mod revision_poll;
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use braid_common::budget::{MemoryBudget, Overhead, OverheadCharge};
use braid_host::Host;
use braid_placement_client::RevisionClient;
use braid_proto::frozen_text::TOO_MANY_FOLLOWS;
use braid_proto::id::{RegionId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    Follow as FollowOrder, Left, Refusal, RefusalCause, WatchFeed, WatchOrder, refusal, watch_order,
};
use braid_store_core::pipeline::{busy, not_found};
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::Notify;
use tokio_stream::StreamExt;

use crate::region::{DirtyRegions, RegionPeer};
use crate::regions::{AwaitedLeader, RegionRegistry};
use crate::request_scope::RequestScope;
use catch_up_handover::CatchUpHandover;
use feed::{Follow, ProxyFeed};
use read_ahead::ReadAheadCache;
use revision_poll::RevisionPoll;

pub use advance_frontier::run;
pub use service::RegionWatchService;

/// The memory of a follow in the store, without its keys.
const FOLLOW_BYTES: usize = 500;
/// The follows of one feed may take this many times the memory that they leave for other proxies and for clients.
const FEED_SHARE_FACTOR: usize = 4;

/// Sends events and frontiers to all proxies that follow regions of this store.
pub struct WatchPublisher {
    sequencer: Arc<RevisionClient>,
    budget: MemoryBudget,
    regions: OnceLock<Weak<RegionRegistry>>,
    /// The feeds by id, so that proxies are served in the order in which they connected.
    feeds: Mutex<BTreeMap<u64, Arc<ProxyFeed>>>,
    next: AtomicU64,
    flush_requested: Notify,
    /// The host whose rounds confirm the leaders.
    host: OnceLock<Weak<Host>>,
    /// Regions that flushes must look at, because their frontiers may be held back from now on ([`RegionPeer::mark_dirty`]).
    dirty_regions: Arc<DirtyRegions<RegionId>>,
    flushes: Mutex<advance_frontier::FrontierFlushState>,
    revision_poll: Mutex<RevisionPoll>,
    read_ahead: Mutex<ReadAheadCache>,
}

/// Why an order is rejected: the proxy violates the protocol.
#[derive(Debug, Error)]
pub enum BadFeedRequest {
    /// The order is empty, or of a kind that this version does not know.
    #[error("this version does not support the watch command")]
    Unknown,
    /// The id was already used for a follow on this stream.
    #[error("follow {0} was already used on this stream")]
    DuplicateId(u64),
}

impl WatchPublisher {
    /// Starts without proxies. `dirty_regions` has the regions that were marked dirty.
    pub fn new(
        sequencer: Arc<RevisionClient>,
        dirty_regions: Arc<DirtyRegions<RegionId>>,
        budget: MemoryBudget,
    ) -> Arc<Self> {
        Arc::new(Self {
            sequencer,
            read_ahead: Mutex::new(ReadAheadCache::new(budget.clone())),
            budget,
            regions: OnceLock::new(),
            feeds: Mutex::default(),
            next: AtomicU64::new(1),
            flush_requested: Notify::new(),
            host: OnceLock::new(),
            dirty_regions,
            flushes: Mutex::default(),
            revision_poll: Mutex::default(),
        })
    }

    /// Sets the regions whose events the publisher sends.
    pub fn attach_regions(&self, regions: &Arc<RegionRegistry>) {
        _ = self.regions.set(Arc::downgrade(regions));
    }

    /// Sets the host whose rounds confirm the leaders. Until then, every flush looks at every region.
    pub fn attach_host(&self, host: &Arc<Host>) {
        _ = self.host.set(Arc::downgrade(host));
    }

    /// A region's frontier may have moved: requests a flush.
    pub fn request_flush(&self) {
        self.flush_requested.notify_one();
    }

    /// Makes sure that this process hears of `due`, the revision for which a frontier is wanted. When it has, there is a flush. `ticked`:
    /// some time has passed.
    fn poll_revision(self: &Arc<Self>, due: i64, ticked: bool) {
        if self.revision_poll.lock().should_poll(due, self.sequencer.max_seen_revision().1, ticked) {
            let publisher = Arc::clone(self);
            // A bound is at least as new as every number that was assigned before it was requested. If there is no answer, a later tick
            // asks again.
            self.sequencer.request(0, Box::new(move |response| _ = response.map(|_| publisher.on_applied())));
        }
    }

    /// Connects a proxy of another process.
    pub fn connect(self: &Arc<Self>) -> FeedHandle {
        self.connect_from(false)
    }

    fn connect_from(self: &Arc<Self>, is_local: bool) -> FeedHandle {
        let feed = ProxyFeed::new(self.next.fetch_add(1, Ordering::Relaxed), self.budget.clone());
        self.feeds.lock().insert(feed.id, Arc::clone(&feed));
        metrics::gauge!("braid_watch_feeds").increment(1.0);
        FeedHandle {
            connection: Arc::new(FeedConnection {
                publisher: Arc::clone(self),
                feed,
                is_local,
                held: Mutex::default(),
            }),
        }
    }

    /// Ends the connections of all proxies, which then look for the leaders of their regions again.
    pub fn disconnect_all(&self) {
        let feeds: Vec<Arc<ProxyFeed>> = self.feeds.lock().values().cloned().collect();
        feeds.iter().for_each(|feed| feed.close());
    }

    /// Serves a proxy in this process; see [`braid_proto::service::RegionService::follow`].
    pub fn serve_local(self: &Arc<Self>, mut orders: BoxStream<'static, WatchOrder>) -> BoxStream<'static, WatchFeed> {
        let handle = self.connect_from(true);
        let orders_handle = handle.clone();
        let orders_ended = async move {
            while let Some(order) = orders.next().await {
                if let Err(bad) = orders_handle.handle_request(order) {
                    tracing::error!(%bad, "a proxy in this process violates the watch protocol");
                    return;
                }
            }
        };
        let feed = stream::unfold(handle, |handle| async move { Some((handle.next().await?, handle)) });
        Box::pin(futures::StreamExt::take_until(feed, orders_ended))
    }

    fn missing(&self, id: u64) -> Refusal {
        let regions = self.regions.get().and_then(Weak::upgrade);
        regions.map_or_else(not_found, |regions| regions.missing(RegionId(id)))
    }

    fn region(&self, id: u64) -> Option<Arc<RegionPeer>> {
        self.regions.get()?.upgrade()?.get(RegionId(id))
    }
}

/// The handle of the feed to one connected proxy, in this or another process. The connection ends when all clones are dropped.
#[derive(Clone)]
pub struct FeedHandle {
    connection: Arc<FeedConnection>,
}

struct FeedConnection {
    publisher: Arc<WatchPublisher>,
    feed: Arc<ProxyFeed>,
    /// Whether the proxy is in this process. It has then charged its follows to the budget itself.
    is_local: bool,
    /// The ids of the follows that are [held](RegionRegistry::hold).
    held: Mutex<BTreeSet<u64>>,
}

impl FeedConnection {
    /// Charges the follow of `order`. Returns `None` if there is no room.
    fn pay_for(&self, order: &FollowOrder) -> Option<OverheadCharge> {
        let budget = &self.publisher.budget;
        if self.is_local {
            return Some(budget.take_overhead_anyway(Overhead::Watch, 0));
        }
        let own = self.feed.follows.lock().by_id.len() * FOLLOW_BYTES;
        // Not by the room of the moment, which large requests can take.
        (own < budget.idle_room().saturating_mul(FEED_SHARE_FACTOR))
            .then(|| budget.take_overhead_anyway(Overhead::Watch, FOLLOW_BYTES + order.start.len() + order.end.len()))
    }
}

impl Drop for FeedConnection {
    fn drop(&mut self) {
        self.publisher.feeds.lock().remove(&self.feed.id);
        self.feed.close();
        metrics::gauge!("braid_watch_feeds").decrement(1.0);
    }
}

impl FeedHandle {
    /// Carries out an order. The feed carries the result.
    ///
    /// # Errors
    /// The order violates the protocol.
    pub fn handle_request(&self, order: WatchOrder) -> Result<(), BadFeedRequest> {
        let FeedConnection { publisher, feed, held, .. } = &*self.connection;
        match order.order.ok_or(BadFeedRequest::Unknown)? {
            watch_order::Order::Follow(order) => self.hold_and_begin_follow(order)?,
            watch_order::Order::Unfollow(order) => {
                held.lock().remove(&order.id);
                feed.unfollow(order.id);
            }
            watch_order::Order::Nudge(nudge) => {
                publisher.sequencer.observe_revision(nudge.heard_epoch, nudge.heard_revision);
                on_nudge(publisher, feed, nudge.revision);
            }
        }
        Ok(())
    }

    /// Begins or rejects a follow, after a hold if its peer is about to serve or to know the leader.
    fn hold_and_begin_follow(&self, order: FollowOrder) -> Result<(), BadFeedRequest> {
        let FeedConnection { publisher, held, .. } = &*self.connection;
        let (region, epoch) = (RegionId(order.region_id), order.epoch.unwrap_or_default());
        let (awaited, bytes) =
            (AwaitedLeader { region, epoch, waits_for_merge: true }, order.start.len() + order.end.len());
        let regions = publisher.regions.get().and_then(Weak::upgrade);
        let Some(hold) = regions.and_then(|regions| regions.hold(awaited, bytes, Duration::MAX)) else {
            return begin_follow(&self.connection, order);
        };
        if !held.lock().insert(order.id) {
            return Err(BadFeedRequest::DuplicateId(order.id));
        }
        let connection = Arc::downgrade(&self.connection);
        tokio::spawn(async move {
            hold.await;
            let Some(connection) = connection.upgrade() else { return };
            // Locked throughout, so that an order to unfollow finds the follow either here or in the feed.
            let mut held = connection.held.lock();
            if held.remove(&order.id)
                && let Err(bad) = begin_follow(&connection, order)
            {
                tracing::warn!(%bad, "a proxy violates the watch protocol");
                connection.feed.close();
            }
        });
        Ok(())
    }

    /// Returns the feed's next messages. Only one caller at a time.
    pub async fn next(&self) -> Option<WatchFeed> {
        let news = self.connection.feed.take().await?;
        Some(WatchFeed { news, auth_version: self.connection.publisher.sequencer.auth_version() })
    }
}

/// The proxy has nudged for a frontier that reaches `revision`.
fn on_nudge(publisher: &Arc<WatchPublisher>, feed: &Arc<ProxyFeed>, revision: i64) {
    feed.pending_frontiers.requested(revision);
    // The proxy gets a frontier even if the frontier is unchanged, because the proxy does not nudge again before that.
    feed.follows.lock().last_frontier = None;
    if publisher.sequencer.max_seen_revision().1 >= revision {
        return publisher.on_applied();
    }
    publisher.poll_revision(revision, false);
}

fn begin_follow(connection: &FeedConnection, order: FollowOrder) -> Result<(), BadFeedRequest> {
    let FeedConnection { publisher, feed, .. } = connection;
    let left = |refusal, compacted| feed.push_left(Left { id: order.id, refusal, compacted, next_revision: 0 });
    let Some(region) = publisher.region(order.region_id) else {
        left(Some(publisher.missing(order.region_id)), 0);
        return Ok(());
    };
    let range = KeyRange { start: order.start.clone(), end: order.end.clone() };
    let asked = RequestScope { epoch: order.epoch.unwrap_or_default(), keys: slice::from_ref(&range) };
    let term = match may_follow(&region, asked) {
        Ok(term) => term,
        Err(refusal) => {
            left(Some(refusal), 0);
            return Ok(());
        }
    };
    // The proxy has already checked whether a new watch may begin there. This watch may have been under way for long.
    let floor = region.data().floor();
    if order.after < floor - 1 {
        left(None, floor);
        return Ok(());
    }
    let Some(charge) = connection.pay_for(&order) else {
        left(Some(Refusal::busy(RefusalCause::WatchLimit, TOO_MANY_FOLLOWS)), 0);
        return Ok(());
    };
    let follow = Arc::new(Follow {
        feed: Arc::clone(feed),
        id: order.id,
        region: Arc::downgrade(&region),
        region_id: region.id(),
        term,
        range: range.clone(),
        after: order.after,
        prev_kv: order.prev_kv,
        since: AtomicU64::new(0),
        handover: CatchUpHandover::new(order.after),
        _charge: charge,
    });
    join(feed, &region, &follow)?;
    region.follows().lock().add(Arc::clone(&follow));
    // When this peer stops leading, all follows on the region's list are ended. This one may have been added too late for that.
    let still = region.serving_term(asked).and_then(|led| if led == term { Ok(()) } else { Err(region.not_leader()) });
    if let Err(refusal) = still {
        follow.end_with(Some(refusal), 0);
        return Ok(());
    }
    if catch_up::try_go_live(&region, &follow) {
        publisher.request_flush();
        return Ok(());
    }
    tokio::spawn(catch_up::run(Arc::clone(publisher), region, follow, order.limit));
    Ok(())
}

/// Adds a follow to its feed, and tells the proxy.
fn join(feed: &Arc<ProxyFeed>, region: &Arc<RegionPeer>, follow: &Arc<Follow>) -> Result<(), BadFeedRequest> {
    // Under one lock, because no frontier that covers the region may come between the two.
    let mut follows = feed.follows.lock();
    if follows.by_id.contains_key(&follow.id) {
        return Err(BadFeedRequest::DuplicateId(follow.id));
    }
    follows.add(follow);
    region.mark_dirty();
    // Earlier frontiers do not cover this follow.
    follows.last_frontier = None;
    metrics::gauge!("braid_watch_follows").increment(1.0);
    feed.push_joined(follow);
    Ok(())
}

/// The term in which this peer leads the region, if the region can be followed as requested.
fn may_follow(region: &RegionPeer, asked: RequestScope<'_>) -> Result<Term, Refusal> {
    if region.is_damaged() {
        return Err(busy("the region's data is damaged here"));
    }
    if region.context().has_lost_writes.load(Ordering::Acquire) {
        return Err(busy("the store has lost writes, and watches from before that have not been ended yet"));
    }
    let handle = region.handle();
    let term = region.serving_term(asked).map_err(|rejected| match rejected.reason {
        // A new leader serves only after it has applied its log, which can take long. The proxy must not conclude that there is none.
        Some(refusal::Reason::NotLeader(_)) if handle.is_leader(handle.term()) => {
            busy("the region's new leader is applying its log")
        }
        _ => rejected,
    })?;
    if !handle.has_quorum(term) {
        return Err(busy("the region's leader has not heard from a quorum recently"));
    }
    Ok(term)
}

#[cfg(test)]
mod tests {
    use braid_host::RegionMachine;

    use super::*;
    use crate::tests::{TestStore, until};

    #[tokio::test]
    async fn follows_of_other_processes_are_charged_and_rejected_without_room() {
        let store = TestStore::open(1);
        let (publisher, order) = (store.regions.publisher(), FollowOrder::default());
        let [remote, local] = [false, true].map(|is_local| publisher.connect_from(is_local).connection);
        let charged = || [&remote, &local].map(|connection| connection.pay_for(&order).map(|charge| charge.bytes()));
        assert_eq!(charged(), [Some(FOLLOW_BYTES), Some(0)]);
        let _clients = publisher.budget.take_overhead_anyway(Overhead::Watch, publisher.budget.total());
        assert_eq!(charged(), [None, Some(0)]);
        drop((remote, local));
        store.close().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn elected_leader_that_does_not_serve_yet_is_busy() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        until("it leads", async || region.leads()).await;
        // Raft still leads, but the pipeline does not, as before the first entry of a term is applied.
        region.on_follower(region.handle().term(), None);
        let asked = RequestScope { epoch: region.handle().region().region_epoch(), keys: &[] };
        let refusal = may_follow(&region, asked).expect_err("it does not serve");
        assert!(matches!(refusal.reason, Some(refusal::Reason::Busy(_))), "{refusal:?}");
        drop(region);
        store.close().await;
    }
}
