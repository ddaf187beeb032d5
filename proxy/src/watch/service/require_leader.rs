//! Clients that want to be told when there is no leader (`hasleader`).
//!
//! In etcd, all keys have the same leader, and a member without one ends all such streams. Here, each region has its own leader:
//!
//! - If the keys of a watch have no leader, that watch is cancelled, with etcd's text as the reason. The other watches of the stream
//!   continue.
//! - If none of a stream's watches has a leader, the stream ends. So do all streams while the cluster has no sequencer, because then
//!   nothing can be written.

use std::sync::Arc;
use std::task::{Context, Poll};

use braid_proto::{election_timing, error};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;

use super::WatchCluster;
use crate::watch::{EventSource, SubscriptionId};

/// After this many checks in a row without a leader in the cluster, a stream ends. As in etcd, there is one check in each election timeout.
const MISSES_MAX: u32 = 3;

/// Checks whether all keys that a stream watches have a leader.
pub struct LeaderWatch {
    source: Arc<dyn EventSource>,
    cluster: Arc<dyn WatchCluster>,
    ticks: Interval,
    misses: u32,
}

impl LeaderWatch {
    /// For a new stream. Must be called inside a tokio runtime.
    pub fn new(source: Arc<dyn EventSource>, outside: Arc<dyn WatchCluster>) -> Self {
        let pause = election_timing::current().timeout();
        let mut ticks = interval_at(Instant::now() + pause, pause);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { source, cluster: outside, ticks, misses: 0 }
    }

    pub fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.ticks.poll_tick(context).map(drop)
    }

    /// Returns the subscriptions of a stream that have no leader.
    ///
    /// # Errors
    /// None of them has one, or the cluster has none.
    pub fn check(&mut self, subscriptions: &[SubscriptionId]) -> Result<Vec<SubscriptionId>, Status> {
        self.misses = if self.cluster.has_leader() { 0 } else { self.misses + 1 };
        let leaderless = self.source.leaderless(subscriptions);
        let none = !subscriptions.is_empty() && leaderless.len() == subscriptions.len();
        if none || self.misses >= MISSES_MAX {
            return Err(error::NO_LEADER.into());
        }
        Ok(leaderless)
    }
}
