//! Divides a proxy's watches among several hubs, so that they can use several cores. Each hub has its own lock and its own feeds from
//! stores.
//!
//! The hash of the watched range chooses the hub. So watches of the same range still share one group, and a store sends their events once.
//! Choosing by client would spread one popular range, too, but every hub would follow it.

use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;
use std::vec;

use braid_placement_client::RevisionClient;
use braid_proto::id::ClusterId;
use braid_store_client::RegionClient;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHasher};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

use super::batch::EventBatch;
use super::hub::WatchHub;
use super::merge::MergerLimits;
use super::{EventReceiver, EventSource, RegionsCharge, SubscriptionId, SubscriptionSpec, WatchDelay, WatchShortage};
use crate::auth::Auth;

/// Interval for checking which regions delay watches.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// All hubs of a proxy.
pub struct WatchShards {
    /// The hub of each shard; at least one.
    hubs: Vec<Arc<WatchHub>>,
    /// Divided by subscription id, so that no lock is shared by all. Unused with one hub.
    homes: Vec<ShardIndex>,
    checking: JoinHandle<()>,
}

/// The positions of subscriptions' hubs. No hub is called while this is locked.
type ShardIndex = Arc<Mutex<FxHashMap<SubscriptionId, usize>>>;

/// A question to a hub about several of its subscriptions.
type HubQuery<T> = fn(&WatchHub, &[SubscriptionId]) -> Vec<T>;

impl WatchShards {
    /// Starts `count` hubs, at least one, which divide the proxy's memory limits; each has enough for one full group.
    /// Must be called inside a tokio runtime.
    pub fn start(
        count: usize,
        regions: &Arc<RegionClient>,
        sequencer: &Arc<RevisionClient>,
        auth: &Arc<Auth>,
        cluster_id: ClusterId,
    ) -> Arc<Self> {
        let (count, whole) = (count.max(1), MergerLimits::within(regions.budget().limit()));
        let limits = MergerLimits {
            total_bytes: (whole.total_bytes / count).max(whole.group_bytes),
            backlogs_bytes: (whole.backlogs_bytes / count).max(2 * whole.backlog_bytes),
            ..whole
        };
        let start =
            |_| WatchHub::start(Arc::clone(regions), Arc::clone(sequencer), Arc::clone(auth), cluster_id, limits);
        let hubs: Vec<Arc<WatchHub>> = (0..count).map(start).collect();
        let checking = tokio::spawn(run_checks(hubs.clone()));
        Arc::new(Self { hubs, homes: (0..count).map(|_| ShardIndex::default()).collect(), checking })
    }

    /// Ends all connections and waits. Subscriptions receive nothing more.
    pub fn stop(&self) {
        self.checking.abort();
        self.hubs.iter().for_each(|hub| hub.stop());
    }

    /// The hub that has `id`, if any does.
    pub(super) fn hub_of(&self, id: SubscriptionId) -> Option<&Arc<WatchHub>> {
        self.position_of(id).map(|position| &self.hubs[position])
    }

    /// Asks each hub that has any of `ids` about its own, once. Returns the position of each id's hub, and the answers of all hubs.
    fn ask_hubs<T>(&self, ids: &[SubscriptionId], ask: HubQuery<T>) -> (Vec<Option<usize>>, Vec<vec::IntoIter<T>>) {
        let positions: Vec<Option<usize>> = ids.iter().map(|id| self.position_of(*id)).collect();
        let mut divided: Vec<Vec<SubscriptionId>> = vec![Vec::new(); self.hubs.len()];
        for (id, position) in ids.iter().zip(&positions) {
            if let Some(position) = position {
                divided[*position].push(*id);
            }
        }
        let answers =
            self.hubs.iter().zip(divided).map(|(hub, ids)| if ids.is_empty() { Vec::new() } else { ask(hub, &ids) });
        (positions, answers.map(Vec::into_iter).collect())
    }

    /// Those of `ids` that their hubs choose.
    fn select(&self, ids: &[SubscriptionId], choose: HubQuery<SubscriptionId>) -> Vec<SubscriptionId> {
        if let [only] = &self.hubs[..] {
            return choose(only, ids);
        }
        self.ask_hubs(ids, choose).1.into_iter().flatten().collect()
    }

    fn position_of(&self, id: SubscriptionId) -> Option<usize> {
        if self.hubs.len() == 1 { Some(0) } else { self.homes_of(id).lock().get(&id).copied() }
    }

    fn homes_of(&self, id: SubscriptionId) -> &ShardIndex {
        &self.homes[id.0 as usize % self.homes.len()]
    }
}

impl EventSource for WatchShards {
    fn subscribe(&self, id: SubscriptionId, wanted: SubscriptionSpec, receiver: Arc<dyn EventReceiver>) {
        if let [only] = &self.hubs[..] {
            return only.subscribe(id, wanted, receiver);
        }
        let mut hasher = FxHasher::default();
        wanted.range.hash(&mut hasher);
        let (position, homes) = (hasher.finish() as usize % self.hubs.len(), Arc::clone(self.homes_of(id)));
        homes.lock().insert(id, position);
        self.hubs[position].subscribe(id, wanted, Arc::new(IndexedReceiver { id, homes, receiver }));
    }

    fn unsubscribe(&self, id: SubscriptionId) {
        if let Some(hub) = self.hub_of(id) {
            hub.unsubscribe(id);
        }
    }

    fn resume(&self, id: SubscriptionId) {
        if let Some(hub) = self.hub_of(id) {
            hub.resume(id);
        }
    }

    fn frontiers(&self, ids: &[SubscriptionId]) -> Vec<Option<i64>> {
        if let [only] = &self.hubs[..] {
            return only.frontiers(ids);
        }
        let (positions, mut answers) = self.ask_hubs(ids, WatchHub::frontiers);
        positions.into_iter().map(|position| answers[position?].next().flatten()).collect()
    }

    fn representatives(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        self.select(ids, WatchHub::representatives)
    }

    fn wait_for(&self, id: SubscriptionId, revision: i64) -> BoxFuture<'static, ()> {
        match self.hub_of(id) {
            Some(hub) => hub.wait_for(id, revision),
            None => Box::pin(std::future::ready(())),
        }
    }

    fn leaderless(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        self.select(ids, WatchHub::leaderless)
    }

    fn held_back(&self) -> Option<WatchDelay> {
        longest_held(&self.hubs)
    }
}

/// A receiver that is listed in [`ShardIndex`] until its hub drops it. A subscription that a compaction ends is never unsubscribed.
struct IndexedReceiver {
    id: SubscriptionId,
    homes: ShardIndex,
    receiver: Arc<dyn EventReceiver>,
}

impl EventReceiver for IndexedReceiver {
    fn take(&self, id: SubscriptionId, batch: &EventBatch, from: usize) -> usize {
        self.receiver.take(id, batch, from)
    }

    fn end(&self, id: SubscriptionId, begin: i64) -> bool {
        self.receiver.end(id, begin)
    }

    fn lacks_memory(&self, id: SubscriptionId, shortage: WatchShortage) -> bool {
        self.receiver.lacks_memory(id, shortage)
    }

    fn pay_for_regions(&self, regions: usize) -> Option<RegionsCharge> {
        self.receiver.pay_for_regions(regions)
    }
}

impl Drop for IndexedReceiver {
    fn drop(&mut self) {
        self.homes.lock().remove(&self.id);
    }
}

/// Checks for ever which regions delay watches.
async fn run_checks(hubs: Vec<Arc<WatchHub>>) {
    let gauge = metrics::gauge!("braid_proxy_watch_held_back_seconds");
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        hubs.iter().for_each(|hub| hub.check());
        gauge.set(longest_held(&hubs).map_or(0.0, |held_back| held_back.held.as_secs_f64()));
    }
}

fn longest_held(hubs: &[Arc<WatchHub>]) -> Option<WatchDelay> {
    hubs.iter().filter_map(|hub| hub.held_back()).max_by_key(|held_back| held_back.held)
}
