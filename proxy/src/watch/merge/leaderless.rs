//! Finds subscriptions with keys that have no leader.
//!
//! Once a second, the pieces that no store is reporting on are checked. A piece that is found so several times in a row has no leader: an
//! election would be over by then, and a new watch would have joined its regions. Checks are counted instead of time, because while this
//! process is frozen, it does not try anything either.

use std::time::Duration;

use braid_proto::election_timing;
use braid_proto::pb::refusal::Reason;

use super::{EventMerger, RelocateReason, SubscriptionLocation};
use crate::watch::{SubscriptionId, WatchDelayReason};

/// Longer than an election takes. A member of etcd ends streams that require a leader after three checks without one, one election timeout
/// apart, and it takes one to two of these to notice that the leader is gone.
const LEADERLESS: Duration = Duration::from_secs(5);

impl EventMerger {
    /// Counts a check of the pieces that no store is reporting on.
    pub(super) fn check_leaders(&mut self) {
        for name in &self.unresponsive {
            if let Some(group) = self.groups.get_mut(name) {
                group.tiling.count_check();
            }
        }
    }

    /// The subscriptions among `ids` with keys that have no leader.
    pub fn leaderless(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        let checks_min = election_timing::plus_elections(LEADERLESS).as_secs();
        let is_so = |id: &&SubscriptionId| match self.homes.get(*id) {
            Some(SubscriptionLocation::Group(name)) if self.unresponsive.contains(name) => {
                self.groups.get(name).is_some_and(|group| {
                    // A store that rejects a subscription because it has no lease is the leader.
                    let mut silent = group.tiling.unresponsive().map(|piece| piece.silence);
                    silent.any(|silence| {
                        u64::from(silence.checks) >= checks_min && silence.why != WatchDelayReason::NoLease
                    })
                })
            }
            _ => false,
        };
        ids.iter().filter(is_so).copied().collect()
    }
}

impl RelocateReason {
    /// What the trouble implies for the region's leader; `None` if nothing.
    pub(super) fn why(&self) -> Option<WatchDelayReason> {
        match self {
            RelocateReason::None => None,
            // If there is another leader, the other stores will report it.
            RelocateReason::Lost(_) => Some(WatchDelayReason::NoLeader),
            RelocateReason::Rejected(_, refusal) => Some(match &refusal.reason {
                Some(Reason::NotLeader(not_leader)) if not_leader.leader.is_none() => WatchDelayReason::NoLeader,
                Some(Reason::Busy(_)) => WatchDelayReason::NoLease,
                _ => WatchDelayReason::Sought,
            }),
        }
    }
}
