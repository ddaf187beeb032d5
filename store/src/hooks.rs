//! The hooks of regions ([`RegionHooks`]): which modules run them, and the state that these modules keep.

use std::sync::Arc;

use braid_proto::key::KeyRange;
use braid_proto::pb::{LeaseRange, LockToken, TxnId, TxnShare};
use bytes::Bytes;

use crate::frontier::ReplicaFrontier;
use crate::leases::{self, Revocations};
use crate::merge::MergeDriverLock;
use crate::read::follower_read::FollowerReads;
use crate::region::{RegionHooks, RegionPeer};
use crate::regions::RegionRegistry;
use crate::two_phase;
use crate::watch::WatchPublisher;
use crate::watch::region_follows::RegionFollows;

pub struct PerStore {
    /// Sends the events of its regions to watches.
    pub publisher: Arc<WatchPublisher>,
    /// Shared by the revocations of leases over several regions.
    pub revocations: Arc<Revocations>,
}

#[derive(Default)]
pub struct PerRegion {
    follows: RegionFollows,
    replica_frontier: ReplicaFrontier,
    follower_reads: FollowerReads,
    merge_driver: MergeDriverLock,
}

impl RegionPeer {
    /// The follows of this region, which receive what is applied.
    pub fn follows(&self) -> &RegionFollows {
        &self.hooks().follows
    }

    /// The region's frontier, as far as this replica has been told.
    pub fn replica_frontier(&self) -> &ReplicaFrontier {
        &self.hooks().replica_frontier
    }

    /// Reads that wait until the region's leader lets them read here.
    pub fn follower_reads(&self) -> &FollowerReads {
        &self.hooks().follower_reads
    }

    /// Held by the task that carries out the region's merge.
    pub fn merge_driver(&self) -> &MergeDriverLock {
        &self.hooks().merge_driver
    }
}

impl RegionRegistry {
    /// Sends the events of regions to watches.
    pub fn publisher(&self) -> &Arc<WatchPublisher> {
        &self.context().hooks.publisher
    }
}

impl RegionHooks for RegionPeer {
    type PerStore = PerStore;
    type PerRegion = PerRegion;

    fn deliver(&self, record: LockToken, txn: TxnId, revision: i64, share: TxnShare) {
        self.context().runtime.spawn(two_phase::deliver(self.weak(), record, txn, revision, share));
    }

    fn check_txn_status(&self, lock: LockToken, txn: TxnId, primary: Bytes) {
        let (me, request) = (self.weak(), two_phase::TxnStatusQuery { token: lock, txn, primary, read_at: 0 });
        self.context().runtime.spawn(async move {
            if let Some(region) = me.upgrade() {
                two_phase::check_txn_status(&region, request).await;
            }
        });
    }

    fn poll_txn_status(&self, token: LockToken, txn: TxnId, primary: Bytes) {
        self.context().runtime.spawn(two_phase::poll_txn_status(
            self.weak(),
            two_phase::TxnStatusQuery { token, txn, primary, read_at: 0 },
        ));
    }

    fn register(&self, request: u64, lease: i64, range: KeyRange) {
        self.context().runtime.spawn(leases::register(self.weak(), request, lease, range));
    }

    fn revoke(&self, lease: i64, ranges: Vec<LeaseRange>) {
        self.context().runtime.spawn(leases::revoke(self.weak(), lease, ranges));
    }

    fn is_watched(&self) -> bool {
        self.follows().any()
    }

    fn publish_after_revisions(&self) {
        if self.follows().any() {
            self.context().hooks.publisher.on_revisions();
        }
    }

    fn publish_frontier(&self) {
        if self.follows().any() {
            self.context().hooks.publisher.on_applied();
        }
    }
}
