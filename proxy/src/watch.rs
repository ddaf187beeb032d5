//! Watch: combines events of many regions into one ordered stream per client. `docs/decisions/watches.md` explains how it works, and
//! why.
//!
//! The service speaks etcd's protocol with clients and knows nothing about regions. The hub knows the regions and nothing about clients'
//! streams. [`EventSource`] is the interface between them. Each watch has a *subscription* at the hub, and the hub has *follows* at stores.

pub mod batch;
mod feed_connection;
pub mod hub;
mod inbox;
pub mod merge;
pub mod service;
pub mod session;
pub mod shards;
pub mod wire;

use std::sync::Arc;

use braid_proto::key::KeyRange;
use futures::future::BoxFuture;

pub use crate::heartbeat::watch_delay::{WatchDelay, WatchDelayReason};
use batch::EventBatch;

/// Identifies a subscription of one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SubscriptionId(pub u64);

/// What a client's stream subscribes to.
#[derive(Clone, Debug)]
pub struct SubscriptionSpec {
    /// Internal keys; not empty.
    pub range: KeyRange,
    /// The first revision. At most one above the newest; for later ones, the caller has to wait.
    pub start: i64,
    /// Whether events include the previous value.
    pub prev_kv: bool,
}

/// What a subscription lacks the memory for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchShortage {
    /// Its events, for the moment.
    Events,
    /// The events of this revision, which will never fit.
    Revision(i64),
    /// Following all regions of its range.
    Regions,
}

/// Pays for following a range in several regions, until it is dropped.
pub type RegionsCharge = Box<dyn Send + Sync>;

/// Receives the events of subscriptions: all events of a revision together, in revision order, without gaps. Must not block.
pub trait EventReceiver: Send + Sync + 'static {
    /// Accepts the moments of `batch` from index `from` on, which is within it. Returns the index of the first one that does not fit, or
    /// the batch's length if all do. The rest is offered again after [`EventSource::resume`], and nothing else until then.
    fn take(&self, id: SubscriptionId, batch: &EventBatch, from: usize) -> usize;

    /// The subscription has ended, because history that it needs is compacted: history starts at `begin`. Returns false if there is no
    /// room; then this is called again after [`EventSource::resume`].
    fn end(&self, id: SubscriptionId, begin: i64) -> bool;

    /// There is no memory for the subscription. If this returns true, nothing is offered until [`EventSource::resume`], and the events are
    /// then fetched again.
    fn lacks_memory(&self, _: SubscriptionId, _: WatchShortage) -> bool {
        false
    }

    /// Pays for following a range in this many regions, for all subscriptions that share the range. `None` if there is no memory.
    fn pay_for_regions(&self, _regions: usize) -> Option<RegionsCharge> {
        Some(Box::new(()))
    }
}

/// Provides events.
pub trait EventSource: Send + Sync + 'static {
    /// Starts sending the events of `wanted` to `receiver`. They may arrive before this returns.
    fn subscribe(&self, id: SubscriptionId, wanted: SubscriptionSpec, receiver: Arc<dyn EventReceiver>);

    /// Ends a subscription. After this returns, it receives nothing more.
    fn unsubscribe(&self, id: SubscriptionId);

    /// The receiver of `id` has room again.
    fn resume(&self, id: SubscriptionId);

    /// For each of `ids`, the revision up to which its receiver has accepted everything; nothing at or below it will follow. `None` if
    /// there is no such subscription.
    fn frontiers(&self, ids: &[SubscriptionId]) -> Vec<Option<i64>>;

    /// Some of `ids`. When these have reached a revision, the others most likely have too.
    fn representatives(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        ids.to_vec()
    }

    /// Completes when the frontier of `id` has reached `revision`, which the sequencer has assigned, or when the subscription no longer
    /// exists. Waits as long as necessary.
    fn wait_for(&self, id: SubscriptionId, revision: i64) -> BoxFuture<'static, ()>;

    /// The subscriptions among `_ids` with keys whose region has had no leader for longer than an election takes. A source without regions
    /// has none.
    fn leaderless(&self, _ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        Vec::new()
    }

    /// What delays subscriptions although there are newer events; if several regions do, the one that has done so for the longest time.
    /// `None` if nothing does.
    fn held_back(&self) -> Option<WatchDelay> {
        None
    }
}
