//! What a process remembers about keys, leaders and its own transactions. These are guesses: a wrong one costs a round trip.

use std::collections::VecDeque;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{LockToken, TxnId};
use braid_world::batch;
use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::RegionLockSpec;
use super::conflicts::ConflictTable;

/// What the coordinators of one process know about contended keys, region leaders and recent decisions.
#[derive(Debug, Default)]
pub struct LockHints {
    pub conflicts: ConflictTable,
    leaders: DashMap<RegionId, KnownLeader>,
    /// When each store last responded as a last agent.
    responses: DashMap<StoreId, Instant>,
    /// The last transactions of this process that were decided. A client that was told so may return before all of their locks are gone.
    decided: Mutex<VecDeque<TxnId>>,
}

/// The leader of a region.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownLeader {
    /// The leader's term, and the newest seq that it has named.
    pub token: Option<LockToken>,
    /// When the leader last responded to a query for its term. `None`: it was never queried.
    pub asked_at: Option<Instant>,
}

/// How many transactions are remembered. Their locks are gone within milliseconds, and every lock that is tried names them all.
const DECIDED_TXNS_MAX: usize = 16;

impl LockHints {
    /// The newest known lock of the leader of `primary`, if `primary` may be locked at the same time as the other parts.
    pub(super) fn leader_for_parallel_locks(&self, primary: &RegionLockSpec) -> Option<LockToken> {
        self.leader(primary.region).token.filter(|_| !self.conflicts.is_contended(&primary.ranges))
    }

    /// What is known of the leader of `region`.
    pub fn leader(&self, region: RegionId) -> KnownLeader {
        self.leaders.get(&region).map(|known| *known).unwrap_or_default()
    }

    /// Records the term in which a primary has granted the lock `token`.
    pub(super) fn learn(&self, token: LockToken) {
        self.leaders.entry(RegionId(token.region_id)).or_default().token = Some(token);
    }

    /// Records `token`, with which a region's leader has responded to a query for its term.
    pub fn learn_leader(&self, token: LockToken) -> KnownLeader {
        let known = KnownLeader { token: Some(token), asked_at: Some(batch::now()) };
        self.leaders.insert(RegionId(token.region_id), known);
        known
    }

    /// Records that `store` has just responded as a last agent.
    pub fn record_response(&self, store: StoreId) {
        self.responses.insert(store, batch::now());
    }

    /// When `store` last responded as a last agent.
    pub fn last_response(&self, store: StoreId) -> Option<Instant> {
        self.responses.get(&store).map(|at| *at)
    }

    /// Records that `txn`, whose coordinator is in this process, was decided.
    pub fn decided(&self, txn: TxnId) {
        let mut happened = self.decided.lock();
        if happened.len() >= DECIDED_TXNS_MAX {
            happened.pop_front();
        }
        happened.push_back(txn);
    }

    /// The last transactions that were decided.
    pub(super) fn recently_decided(&self) -> Vec<TxnId> {
        self.decided.lock().iter().copied().collect()
    }
}
