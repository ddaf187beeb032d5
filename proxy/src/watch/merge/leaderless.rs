//! Finds subscriptions with keys that have no leader.
//!
//! Only failed attempts to follow a region are evidence of that. Silence is not: a store's answer can wait behind the events of a large
//! delete for many seconds, at the store or in this process.
//!
//! Once a second, the regions that no store is reporting on are checked. A region has no leader if several checks have each found a new
//! failure, and no leader has answered in between: an election would be over by then. Checks are counted instead of time, because while this
//! process is frozen, it does not try anything either. The evidence is kept by region, because thousands of pieces take turns to try.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_proto::election_timing;
use braid_proto::id::RegionId;
use braid_proto::pb::refusal::Reason;

use super::range_pieces::WatchedPiece;
use super::{EventMerger, RelocateReason, SubscriptionLocation};
use crate::watch::{SubscriptionId, WatchDelayReason};

/// Longer than an election takes. A member of etcd ends streams that require a leader after three checks without one, one election timeout
/// apart, and it takes one to two of these to notice that the leader is gone.
const LEADERLESS: Duration = Duration::from_secs(5);

/// The regions whose leaders are being looked for. Pieces that have never had a route count as [`RegionId::INVALID`].
#[derive(Default)]
pub(super) struct LeaderSearches(BTreeMap<RegionId, LeaderSearch>);

#[derive(Default)]
struct LeaderSearch {
    /// The checks that have found a new failure since a leader last answered.
    failed_checks: u64,
    /// The strongest evidence since the last check.
    evidence: Option<LeaderEvidence>,
}

/// The outcome of an attempt that has not led to a follow, the weakest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LeaderEvidence {
    /// A replica has named a leader. That is a failure unless the leader answers too, because a learner may name one that is long gone.
    Redirected,
    /// A store has answered as a leader does.
    Answered,
    /// There is no route, the store cannot be reached, or it knows no leader. Stronger than [`Self::Answered`], because a damaged
    /// follower is busy too.
    Missing,
}

impl LeaderSearches {
    pub fn on_joined(&mut self, region: RegionId) {
        self.0.remove(&region);
    }

    pub fn on_left(&mut self, region: RegionId, reason: &RelocateReason) {
        let evidence = match reason {
            RelocateReason::None => return,
            RelocateReason::Lost(_) => LeaderEvidence::Missing,
            RelocateReason::Rejected(_, refusal) => match &refusal.reason {
                Some(Reason::NotLeader(not_leader)) if not_leader.leader.is_some() => LeaderEvidence::Redirected,
                Some(Reason::Busy(_) | Reason::EpochMismatch(_)) => LeaderEvidence::Answered,
                _ => LeaderEvidence::Missing,
            },
        };
        self.record(region, evidence);
    }

    pub fn on_no_route(&mut self, region: RegionId) {
        self.record(region, LeaderEvidence::Missing);
    }

    fn record(&mut self, region: RegionId, evidence: LeaderEvidence) {
        let search = self.0.entry(region).or_default();
        search.evidence = search.evidence.max(Some(evidence));
    }

    /// Counts the new evidence, and forgets the regions that are no longer `sought`.
    fn check(&mut self, sought: &BTreeSet<RegionId>) {
        self.0.retain(|region, _| sought.contains(region));
        for search in self.0.values_mut() {
            match search.evidence.take() {
                Some(LeaderEvidence::Redirected | LeaderEvidence::Missing) => search.failed_checks += 1,
                Some(LeaderEvidence::Answered) => search.failed_checks = 0,
                None => {}
            }
        }
    }

    fn failed_checks(&self, region: RegionId) -> u64 {
        self.0.get(&region).map_or(0, |search| search.failed_checks)
    }
}

impl EventMerger {
    /// Counts a check of the pieces that no store is reporting on.
    pub(super) fn check_leaders(&mut self) {
        let mut sought = BTreeSet::new();
        for name in &self.unresponsive {
            if let Some(group) = self.groups.get_mut(name) {
                group.tiling.count_check();
                sought.extend(group.tiling.unresponsive().map(|piece| piece.silence.region));
            }
        }
        self.leader_searches.check(&sought);
    }

    /// The subscriptions among `ids` with keys that have no leader.
    pub fn leaderless(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        let checks_min = election_timing::plus_elections(LEADERLESS).as_secs();
        let lacks_leader = |piece: &WatchedPiece| {
            u64::from(piece.silence.checks).min(self.leader_searches.failed_checks(piece.silence.region)) >= checks_min
        };
        let is_so = |id: &&SubscriptionId| match self.homes.get(*id) {
            Some(SubscriptionLocation::Group(name)) if self.unresponsive.contains(name) => {
                self.groups.get(name).is_some_and(|group| group.tiling.unresponsive().any(lacks_leader))
            }
            _ => false,
        };
        ids.iter().filter(is_so).copied().collect()
    }
}

impl RelocateReason {
    /// What the reason implies for the region's leader; `None` if nothing.
    pub(super) fn why(&self) -> Option<WatchDelayReason> {
        match self {
            RelocateReason::None => None,
            // If there is another leader, the other stores will report it.
            RelocateReason::Lost(_) => Some(WatchDelayReason::NoLeader),
            RelocateReason::Rejected(_, refusal) => Some(match &refusal.reason {
                Some(Reason::NotLeader(not_leader)) if not_leader.leader.is_none() => WatchDelayReason::NoLeader,
                Some(Reason::Busy(_)) => WatchDelayReason::LeaderBusy,
                _ => WatchDelayReason::Locating,
            }),
        }
    }
}
