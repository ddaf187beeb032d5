//! Every region peer of this store, by region.

use std::sync::Arc;

use braid_host::{PeerHandle, has_quorum_without, is_corruption};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Refusal, Region};
use braid_rows::DB;

use crate::engine::LeasePages;
use crate::region::{RegionPeer, RegionPeerMap, StoreContext};

mod leader_wait;

pub use leader_wait::AwaitedLeader;
use leader_wait::HeldRequests;

pub struct RegionRegistry {
    context: Arc<StoreContext>,
    peers: Arc<RegionPeerMap>,
    holds: HeldRequests,
    pub lease_pages: LeasePages,
}

impl RegionRegistry {
    pub fn new(context: Arc<StoreContext>) -> Self {
        Self { context, peers: Arc::default(), holds: HeldRequests::default(), lease_pages: LeasePages::default() }
    }

    /// Starts the repair of the store if `why`, the error of a background task, means that its database is damaged. Does nothing if a
    /// region has too few other replicas: the repair could not finish, and requests may never need the damaged block.
    pub fn repair_if_corrupt(&self, why: &str) {
        let is_spare = |region: &Arc<RegionPeer>| {
            has_quorum_without(&region.handle().region().peers, StoreId(region.handle().peer().store_id))
        };
        let all = self.all();
        // The repair replaces all replicas of the store, whichever of them reports the damage.
        if let Some(region) = all.iter().min_by_key(|region| region.id())
            && is_corruption(why)
            && all.iter().all(is_spare)
        {
            region.poison(why);
        }
    }

    pub fn context(&self) -> &Arc<StoreContext> {
        &self.context
    }

    /// Adds the peer behind `handle`. An earlier peer of the same region ends: a raft snapshot has replaced the data that it knows, and the
    /// requests that wait there must not continue with it.
    pub fn open(&self, db: Arc<DB>, handle: PeerHandle) -> Arc<RegionPeer> {
        let region = RegionPeer::open(db, handle, Arc::clone(&self.context), &self.peers);
        if self.holds.is_splitting_off(region.id()) {
            region.expect_first_leader();
        } else if region.handle().leader().is_some() {
            // It has received a raft snapshot.
            region.on_leader_change(true);
        }
        if let Some(before) = self.peers.insert(region.id(), Arc::clone(&region)) {
            before.end();
        }
        self.holds.on_opened(region.id());
        region
    }

    /// `child` is being split off, and is opened next. The refusals of `parent` may name it before that.
    pub fn before_split(&self, parent: RegionId, child: &Region) {
        self.holds.before_split(child.region_id());
        if let Some(parent) = self.get(parent) {
            parent.with_pipeline(|pipeline, _| pipeline.before_split(child.clone()));
        }
    }

    pub fn get(&self, region: RegionId) -> Option<Arc<RegionPeer>> {
        self.peers.get(&region).map(|peer| Arc::clone(&peer))
    }

    /// The refusal for a region without a peer here. If the region was merged into another one, it says where its keys are.
    pub fn missing(&self, region: RegionId) -> Refusal {
        self.context.merged_regions.refusal(&self.peers, region)
    }

    pub fn len(&self) -> usize {
        self.peers.len()
    }

    /// The peers that need a tick now. Those that need another one are listed again.
    pub fn ticking(&self) -> Vec<Arc<RegionPeer>> {
        self.context.active.ticking().into_iter().filter_map(|region| self.get(region)).collect()
    }

    /// All peers of this store, in no particular order.
    pub fn all(&self) -> Vec<Arc<RegionPeer>> {
        self.peers.iter().map(|peer| Arc::clone(&peer)).collect()
    }
}
