//! Connects the [merge](super::merge) with the stores. The hub has a task for each store's feed, a task that merges the feeds' messages,
//! and a task that *locates* pieces: it finds their regions and the stores that lead those.
//!
//! ```text
//!                                   ┌─ Follow, Unfollow, Nudge ─► feed_connection ─► inbox ─┐ events, frontiers
//!  subscribe, want ─► EventMerger ──┤                                                       ├───────────────────► EventMerger
//!                     (one lock)    └─ Locate ─► locate: pause, correct routes, look up ────┘ located pieces
//! ```
//!
//! Receivers are called while the lock is held, so [`EventReceiver::take`] must not call the hub, nor wait for code that does. The hub's
//! methods never call receivers on the caller's thread, so callers may hold locks that `take` does not need.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::budget::MemoryCharge;
use braid_common::pool::ReconnectBackoff;
use braid_placement_client::RevisionClient;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{FeedMessage, FrontierNudge, Unfollow, WatchOrder, feed_message, watch_order};
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::retry;
use braid_world::invariant::{Invariant, broken};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::feed_connection::{self, FeedConnectionState, FeedRoute};
use super::inbox::FeedInbox;
use super::merge::{EventMerger, MergerCounts, MergerEffect, MergerLimits, PieceRoute, RelocateReason};
use super::{EventReceiver, EventSource, SubscriptionId, SubscriptionSpec, WatchDelay};
use crate::auth::Auth;

/// Pieces that are located in parallel; the others wait in a queue. After the loss of a store, most only need a lookup in the route table.
const LOCATING_MAX: usize = 1_024;
/// The number of attempts after which a piece is located from a separate queue, so that the pieces of a lost region do not delay others.
const PATIENT: u32 = 3;
/// How long an attempt to locate a piece may wait for placement.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for checking whether followed stores still respond, if there are newer events.
const PROBE: Duration = Duration::from_millis(250);
/// Pause between two parts of delayed events.
const PART: Duration = Duration::from_millis(5);

/// Provides the events for the watches of one [shard](super::shards).
pub struct WatchHub {
    /// A reference to the hub itself, for the tasks that the hub starts.
    this: Weak<WatchHub>,
    regions: Arc<RegionClient>,
    sequencer: Arc<RevisionClient>,
    auth: Arc<Auth>,
    cluster_id: ClusterId,
    state: Mutex<WatchHubState>,
    inbox: FeedInbox,
    /// Notified when a deferred nudge is due before [`WatchHubState::nudge_at`].
    earlier_nudge: Notify,
    /// The jobs of the task that locates pieces. The queue needs no limit: each piece is queued at most once under its current id, and each
    /// subscription once for each time that its receiver was full.
    jobs: mpsc::UnboundedSender<HubJob>,
    stop: watch::Sender<bool>,
    gauges: HubGauges,
    begun: Instant,
}

struct WatchHubState {
    merge: EventMerger,
    /// The memory charge for the events that the merger holds.
    charge: MemoryCharge,
    /// The counts that this hub has last added to the gauges.
    reported: MergerCounts,
    /// Whether a task is delivering delayed events.
    is_pacing: bool,
    /// The time for which the timer of deferred nudges is set.
    nudge_at: Option<Duration>,
    connections: FxHashMap<StoreId, FeedConnectionState>,
    pauses: FxHashMap<StoreId, ReconnectBackoff>,
    waiters: FxHashMap<SubscriptionId, Vec<(i64, oneshot::Sender<()>)>>,
}

enum HubJob {
    Locate { piece: u64, range: KeyRange, attempt: u32, reason: RelocateReason },
    Resume(SubscriptionId),
}

struct HubGauges {
    groups: metrics::Gauge,
    /// By braid's name and by etcd's, like the next one.
    watches: [metrics::Gauge; 2],
    waiting_events: [metrics::Gauge; 2],
    refollows: metrics::Counter,
}

impl HubGauges {
    /// Adds the difference, because all hubs of a proxy share the gauges.
    fn change(&self, before: MergerCounts, now: MergerCounts) {
        let add = |gauge: &metrics::Gauge, before: usize, now: usize| {
            if before != now {
                gauge.increment(now as f64 - before as f64);
            }
        };
        add(&self.groups, before.groups, now.groups);
        self.watches.iter().for_each(|gauge| add(gauge, before.watches, now.watches));
        self.waiting_events.iter().for_each(|gauge| add(gauge, before.waiting_events, now.waiting_events));
        if now.refollows > before.refollows {
            self.refollows.increment(now.refollows - before.refollows);
        }
    }
}

impl WatchHub {
    /// Starts a hub that follows nothing. Must be called inside a tokio runtime.
    pub fn start(
        regions: Arc<RegionClient>,
        numbers: Arc<RevisionClient>,
        auth: Arc<Auth>,
        cluster_id: ClusterId,
        limits: MergerLimits,
    ) -> Arc<Self> {
        let (jobs, queue) = mpsc::unbounded_channel();
        let state = WatchHubState {
            merge: EventMerger::new(limits),
            charge: MemoryCharge::default(),
            reported: MergerCounts::default(),
            is_pacing: false,
            nudge_at: None,
            connections: FxHashMap::default(),
            pauses: FxHashMap::default(),
            waiters: FxHashMap::default(),
        };
        let gauges = HubGauges {
            groups: metrics::gauge!("braid_proxy_watch_groups"),
            watches: [metrics::gauge!("braid_proxy_watches"), metrics::gauge!("etcd_debugging_mvcc_watcher_total")],
            waiting_events: [
                metrics::gauge!("braid_proxy_watch_waiting_events"),
                metrics::gauge!("etcd_debugging_mvcc_pending_events_total"),
            ],
            refollows: metrics::counter!("braid_proxy_watch_refollows_total"),
        };
        let stop = watch::Sender::new(false);
        let state = Mutex::new(state);
        let hub = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            regions,
            sequencer: numbers,
            auth,
            cluster_id,
            state,
            inbox: FeedInbox::default(),
            earlier_nudge: Notify::new(),
            jobs,
            stop,
            gauges,
            begun: Instant::now(),
        });
        let (worker, mut stopped) = (Arc::clone(&hub), hub.stop.subscribe());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = worker.send_deferred_nudges() => {}
                () = worker.run_jobs(queue) => {}
                () = worker.probe() => {}
                // The sender lives as long as the hub, which this task references.
                _ = stopped.wait_for(|stopped| *stopped) => {}
            }
        });
        let (merger, mut stopped) = (Arc::clone(&hub), hub.stop.subscribe());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = merger.inbox.run(|store, messages| merger.merge_messages(store, messages)) => {}
            }
        });
        hub
    }

    /// Ends all connections and waits. Subscriptions receive nothing more.
    pub fn stop(&self) {
        self.stop.send_replace(true);
        let mut state = self.lock();
        state.connections.clear();
        state.waiters.clear();
    }

    /// Locks the state, and tells the merge the time.
    fn lock(&self) -> MutexGuard<'_, WatchHubState> {
        let mut state = self.state.lock();
        state.merge.set_time(self.begun.elapsed());
        state
    }

    /// Changes the merge, and then carries out the effects.
    fn with<T>(&self, act: impl FnOnce(&mut EventMerger) -> T) -> T {
        let mut state = self.lock();
        let out = act(&mut state.merge);
        self.follow_up(&mut state);
        out
    }

    fn follow_up(&self, state: &mut WatchHubState) {
        let mut nudges: Vec<(StoreId, i64)> = Vec::new();
        loop {
            let effects = state.merge.effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                match effect {
                    MergerEffect::Locate { piece, range, attempt, reason } => {
                        // This fails only if the hub has stopped.
                        _ = self.jobs.send(HubJob::Locate { piece, range, attempt, reason });
                    }
                    MergerEffect::Follow { store, mut order } => {
                        if let Some(limit) = &mut order.limit {
                            limit.heard = self.newest();
                        }
                        let id = order.id;
                        if !self.send(state, store, watch_order::Order::Follow(order)) {
                            state.merge.on_left(store, id, RelocateReason::Lost(store));
                        }
                    }
                    MergerEffect::Unfollow { store, id } => {
                        // A store that cannot be reached has forgotten the follow.
                        send_if_up(state, store, watch_order::Order::Unfollow(Unfollow { id }));
                    }
                    MergerEffect::Nudge { store, revision } => {
                        match nudges.iter_mut().find(|(known, _)| *known == store) {
                            Some((_, wanted)) => *wanted = revision.max(*wanted),
                            None => nudges.push((store, revision)),
                        }
                    }
                    MergerEffect::Reached { id, revision } => wake(&mut state.waiters, id, revision),
                    MergerEffect::Broken { store, region, follow, revision, frontier } => broken(
                        Invariant::FrontierHeard,
                        format_args!(
                            "{store} sent follow {follow} an event of {region} at @{revision}, after it had \
                             promised that everything up to @{frontier} was sent"
                        ),
                    ),
                }
            }
        }
        let (heard_epoch, heard_revision) = self.sequencer.max_seen_revision();
        for (store, revision) in nudges {
            // If the connection is gone, the follows that need this are located again, and nudge the store when they have joined.
            send_if_up(
                state,
                store,
                watch_order::Order::Nudge(FrontierNudge { revision, heard_epoch, heard_revision }),
            );
        }
        if let Some(due) = state.merge.next_nudge_at()
            && state.nudge_at.is_none_or(|set| due < set)
        {
            state.nudge_at = Some(due);
            self.earlier_nudge.notify_one();
        }
        if state.merge.is_pacing() && !mem::replace(&mut state.is_pacing, true) {
            self.deliver_paced();
        }
        self.regions.budget().resize_anyway(&mut state.charge, state.merge.bytes() + self.inbox.queued_bytes());
        let counts = state.merge.counts();
        self.gauges.change(mem::replace(&mut state.reported, counts), counts);
    }

    /// Sends deferred nudges when they are due, for ever.
    async fn send_deferred_nudges(&self) {
        loop {
            let due = {
                let mut state = self.lock();
                state.merge.send_due_nudges();
                state.nudge_at = state.merge.next_nudge_at();
                self.follow_up(&mut state);
                state.nudge_at
            };
            match due {
                Some(due) => _ = tokio::time::timeout_at(self.begun + due, self.earlier_nudge.notified()).await,
                None => self.earlier_nudge.notified().await,
            }
        }
    }

    /// Delivers delayed events, part by part, until there are none left.
    fn deliver_paced(&self) {
        let Some(hub) = self.this.upgrade() else { return };
        tokio::spawn(async move {
            let goes_on = || {
                let mut state = hub.lock();
                state.merge.deliver_paced();
                let goes_on = state.merge.is_pacing();
                state.is_pacing = goes_on;
                hub.follow_up(&mut state);
                goes_on
            };
            loop {
                tokio::time::sleep(PART).await;
                if !goes_on() {
                    return;
                }
            }
        });
    }

    /// Checks which regions delay watches. Call this once a second.
    pub fn check(&self) {
        let heard = self.newest();
        self.forget_waits();
        self.with(|merge| merge.check(heard));
    }

    /// Makes sure, for ever, that every followed store owes a response, because only then does its silence mean anything.
    async fn probe(&self) {
        let mut ticks = tokio::time::interval(PROBE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let heard = self.newest();
            self.with(|merge| merge.probe(heard));
        }
    }

    /// Removes waits that were cancelled.
    fn forget_waits(&self) {
        let mut state = self.lock();
        let WatchHubState { merge, waiters, .. } = &mut *state;
        waiters.retain(|id, waiting| {
            let gone: Vec<_> = waiting.extract_if(.., |(_, waiter)| waiter.is_closed()).collect();
            for (revision, _) in gone {
                if !waiting.iter().any(|(wanted, _)| *wanted == revision) {
                    merge.give_up(*id, revision);
                }
            }
            !waiting.is_empty()
        });
    }

    /// Sends an order, and connects if necessary. Returns false if the store cannot be reached at the moment.
    fn send(&self, state: &mut WatchHubState, store: StoreId, order: watch_order::Order) -> bool {
        if *self.stop.borrow() {
            // After a stop, nothing is located either.
            return true;
        }
        state.connections.entry(store).or_insert_with(|| FeedConnectionState::Up(self.connect(store)));
        send_if_up(state, store, order)
    }

    fn connect(&self, store: StoreId) -> mpsc::UnboundedSender<WatchOrder> {
        let (sender, orders) = mpsc::unbounded_channel();
        let Some(hub) = self.this.upgrade() else { return sender };
        let way = match self.regions.local(store).filter(|service| service.can_be_followed()) {
            Some(service) => FeedRoute::Local(service),
            None => FeedRoute::Remote(self.regions.address(store), self.regions.relays()),
        };
        let mut stopped = self.stop.subscribe();
        let cluster_id = self.cluster_id;
        tokio::spawn(async move {
            let connection = async {
                let mut backoff = hub.state.lock().pauses.remove(&store).unwrap_or_default();
                let is_followed = || hub.state.lock().merge.follows_store(store);
                let pause = feed_connection::run(
                    (&hub.inbox, &*hub.auth),
                    is_followed,
                    cluster_id,
                    store,
                    &way,
                    orders,
                    &mut backoff,
                )
                .await;
                hub.state.lock().pauses.insert(store, backoff);
                hub.on_connection_lost(store);
                tokio::time::sleep(pause).await;
                hub.state.lock().connections.remove(&store);
            };
            tokio::select! {
                biased;
                () = way.rerouted() => hub.reroute(store),
                () = connection => {}
                _ = stopped.wait_for(|stopped| *stopped) => {}
            }
        });
        sender
    }

    async fn run_jobs(&self, mut queue: mpsc::UnboundedReceiver<HubJob>) {
        let (mut locating, mut patient) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut again = VecDeque::new();
        loop {
            while patient.len() < LOCATING_MAX
                && let Some((piece, range, attempt, reason)) = again.pop_front()
            {
                patient.push(self.locate(piece, range, attempt, reason));
            }
            tokio::select! {
                biased;
                Some(()) = locating.next(), if !locating.is_empty() => {}
                Some(()) = patient.next(), if !patient.is_empty() => {}
                job = queue.recv(), if locating.len() < LOCATING_MAX => match job {
                    Some(HubJob::Locate { piece, range, attempt, reason }) if attempt < PATIENT => {
                        locating.push(self.locate(piece, range, attempt, reason));
                    }
                    Some(HubJob::Locate { piece, range, attempt, reason }) => {
                        again.push_back((piece, range, attempt, reason));
                    }
                    Some(HubJob::Resume(id)) => {
                        let newest = self.newest();
                        self.with(|merge| merge.resume(id, newest));
                    }
                    None => return,
                },
            }
        }
    }

    /// Finds out where to follow a piece, taking into account why it is no longer followed.
    async fn locate(&self, piece: u64, range: KeyRange, attempt: u32, reason: RelocateReason) {
        let call = RequestContext::internal(plus_round_trips(LOCATE_TIMEOUT));
        let key = range.start.clone();
        let mut last = attempt.saturating_sub(1);
        if let RelocateReason::Rejected(store, _) | RelocateReason::Lost(store) = reason
            && last >= PATIENT
            && let Ok(route) = self.regions.find(&key, call).await
            && route.leader().is_some_and(|leader| leader != store)
        {
            // While this piece was waiting for its turn, the leader was found. No long pause is needed.
            last = PATIENT;
        }
        match reason {
            RelocateReason::None if attempt == 0 => {}
            RelocateReason::None => tokio::time::sleep(retry::pause(last)).await,
            RelocateReason::Rejected(store, why) => {
                tracing::debug!(%store, ?why, attempt, "store rejected a follow");
                self.regions.on_region_error(&key, store, Some(why), last, call).await;
            }
            RelocateReason::Lost(store) => self.regions.on_region_error(&key, store, None, last, call).await,
        }
        let call = RequestContext::internal(plus_round_trips(LOCATE_TIMEOUT));
        let pieces = match self.regions.split_by_region(&range, call).await {
            Ok(pieces) => pieces,
            Err(why) => {
                tracing::debug!(why = why.message(), attempt, "no route for a watch");
                return self.with(|merge| merge.not_located(piece));
            }
        };
        let tiles = pieces.into_iter().map(|(route, range)| PieceRoute {
            range,
            region: route.region,
            epoch: route.epoch,
            store: self.regions.likely_leader(&route, attempt),
        });
        let tiles: Vec<PieceRoute> = tiles.collect();
        self.with(|merge| merge.located(piece, tiles));
    }

    fn newest(&self) -> i64 {
        self.sequencer.max_seen_revision().1
    }

    /// The connection to `store` takes another way. The store has not failed, so it is followed again at once. What is left
    /// in the inbox is about follows that have ended, and its frontiers come before any new one joins (F2).
    fn reroute(&self, store: StoreId) {
        let mut state = self.lock();
        state.connections.remove(&store);
        state.merge.disconnected(store, &RelocateReason::None);
        self.follow_up(&mut state);
    }

    /// The connection to `store` has ended, with all orders on it.
    fn on_connection_lost(&self, store: StoreId) {
        let mut state = self.lock();
        state.connections.insert(store, FeedConnectionState::Down);
        state.merge.on_connection_lost(store);
        self.follow_up(&mut state);
    }

    fn merge_messages(&self, store: StoreId, messages: Vec<FeedMessage>) {
        let mut state = self.lock();
        for message in messages {
            let merge = &mut state.merge;
            match message.news {
                Some(feed_message::News::Joined(joined)) => merge.on_joined(store, joined.id, joined.frontier),
                Some(feed_message::News::Left(left)) if left.compacted > 0 => {
                    merge.left_compacted(store, left.id, left.compacted);
                }
                Some(feed_message::News::Left(left)) if left.next_revision > 0 => {
                    merge.left_at_limit(store, left.id, left.next_revision);
                }
                Some(feed_message::News::Left(left)) => {
                    let reason = RelocateReason::Rejected(store, left.refusal.unwrap_or_default());
                    merge.on_left(store, left.id, reason);
                }
                Some(feed_message::News::Events(events)) => merge.on_events(store, &events),
                Some(feed_message::News::Frontier(frontier)) => {
                    // Not the revisions of events: the sequencer may not have reached those of a restore.
                    self.sequencer.observe_revision(frontier.heard_epoch, frontier.revision);
                    merge.store_frontier(store, &frontier);
                }
                None => tracing::warn!(%store, "a store sent a message of an unknown type"),
            }
        }
        // On a busy proxy, the timer is late.
        state.merge.send_due_nudges();
        self.follow_up(&mut state);
    }
}

impl EventSource for WatchHub {
    fn subscribe(&self, id: SubscriptionId, wanted: SubscriptionSpec, receiver: Arc<dyn EventReceiver>) {
        let newest = self.newest();
        self.with(|merge| merge.subscribe(id, wanted, receiver, newest));
    }

    fn unsubscribe(&self, id: SubscriptionId) {
        self.with(|merge| merge.unsubscribe(id));
    }

    fn resume(&self, id: SubscriptionId) {
        // This fails only if the hub has stopped.
        _ = self.jobs.send(HubJob::Resume(id));
    }

    fn frontiers(&self, ids: &[SubscriptionId]) -> Vec<Option<i64>> {
        let mut state = self.state.lock();
        ids.iter().map(|id| state.merge.frontier(*id)).collect()
    }

    fn representatives(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        self.state.lock().merge.representatives(ids)
    }

    fn wait_for(&self, id: SubscriptionId, revision: i64) -> BoxFuture<'static, ()> {
        let mut state = self.lock();
        if state.merge.want(id, revision) {
            return Box::pin(std::future::ready(()));
        }
        let (sender, receiver) = oneshot::channel();
        state.waiters.entry(id).or_default().push((revision, sender));
        self.follow_up(&mut state);
        Box::pin(async move { _ = receiver.await })
    }

    fn leaderless(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        self.lock().merge.leaderless(ids)
    }

    fn held_back(&self) -> Option<WatchDelay> {
        self.lock().merge.held_back()
    }
}

fn send_if_up(state: &WatchHubState, store: StoreId, order: watch_order::Order) -> bool {
    match state.connections.get(&store) {
        // If the connection has just ended, `on_connection_lost` is about to be called.
        Some(FeedConnectionState::Up(orders)) => {
            _ = orders.send(WatchOrder { order: Some(order), ..WatchOrder::default() });
            true
        }
        Some(FeedConnectionState::Down) | None => false,
    }
}

fn wake(waiters: &mut FxHashMap<SubscriptionId, Vec<(i64, oneshot::Sender<()>)>>, id: SubscriptionId, revision: i64) {
    let Some(waiting) = waiters.get_mut(&id) else { return };
    for (_, waiter) in waiting.extract_if(.., |(wanted, _)| *wanted <= revision) {
        // The waiting task may have ended.
        _ = waiter.send(());
    }
    if waiting.is_empty() {
        waiters.remove(&id);
    }
}

#[cfg(test)]
mod tests;
