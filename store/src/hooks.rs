//! The hooks of regions ([`RegionHooks`]): which modules run them, and the state that these modules keep.

use std::sync::Arc;

use braid_proto::key::KeyRange;
use braid_proto::pb::{LeaseRange, LockToken, Share, TxnId};
use bytes::Bytes;

use crate::frontier::Promise;
use crate::leases::{self, Revocations};
use crate::merge::Wheel;
use crate::multi;
use crate::read::follower_read::FollowerReads;
use crate::region::{RegionHooks, RegionPeer};
use crate::regions::Regions;
use crate::watch::Publisher;
use crate::watch::live::Live;

pub struct PerStore {
    /// Sends the events of its regions to watches.
    pub publisher: Arc<Publisher>,
    /// Shared by the revocations of leases over several regions.
    pub revocations: Arc<Revocations>,
}

#[derive(Default)]
pub struct PerRegion {
    live: Live,
    promise: Promise,
    follower_reads: FollowerReads,
    wheel: Wheel,
}

impl RegionPeer {
    /// The follows of this region, which receive what is applied.
    pub fn live(&self) -> &Live {
        &self.hooks().live
    }

    /// The region's frontier, as far as this replica has been told.
    pub fn promise(&self) -> &Promise {
        &self.hooks().promise
    }

    /// Reads that wait until the region's leader lets them read here.
    pub fn follower_reads(&self) -> &FollowerReads {
        &self.hooks().follower_reads
    }

    /// Held by the task that carries out the region's merge.
    pub fn wheel(&self) -> &Wheel {
        &self.hooks().wheel
    }
}

impl Regions {
    /// Sends the events of regions to watches.
    pub fn publisher(&self) -> &Arc<Publisher> {
        &self.shared().hooks.publisher
    }
}

impl RegionHooks for RegionPeer {
    type PerStore = PerStore;
    type PerRegion = PerRegion;

    fn deliver(&self, record: LockToken, txn: TxnId, revision: i64, share: Share) {
        self.shared().runtime.spawn(multi::deliver(self.weak(), record, txn, revision, share));
    }

    fn ask(&self, lock: LockToken, txn: TxnId, primary: Bytes) {
        let (me, question) = (self.weak(), multi::Question { token: lock, txn, primary, read_at: 0 });
        self.shared().runtime.spawn(async move {
            if let Some(region) = me.upgrade() {
                multi::ask(&region, question).await;
            }
        });
    }

    fn poll(&self, token: LockToken, txn: TxnId, primary: Bytes) {
        self.shared().runtime.spawn(multi::poll(self.weak(), multi::Question { token, txn, primary, read_at: 0 }));
    }

    fn register(&self, question: u64, lease: i64, range: KeyRange) {
        self.shared().runtime.spawn(leases::register(self.weak(), question, lease, range));
    }

    fn revoke(&self, lease: i64, ranges: Vec<LeaseRange>) {
        self.shared().runtime.spawn(leases::revoke(self.weak(), lease, ranges));
    }

    fn is_watched(&self) -> bool {
        self.live().any()
    }

    fn tell_numbered(&self) {
        if self.live().any() {
            self.shared().hooks.publisher.numbered();
        }
    }

    fn tell_frontier(&self) {
        if self.live().any() {
            self.shared().hooks.publisher.applied();
        }
    }
}
