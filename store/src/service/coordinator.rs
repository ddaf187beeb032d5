//! Ties locks to the connection that requested them, so that they do not outlast a coordinator that is killed (rule M4).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use braid_proto::pb::{RegionRequest, RegionResponse, Saturation, region_request};
use braid_proto::service::{BoxFuture, RegionService};

use crate::regions::RegionRegistry;

pub struct CoordinatorConnection {
    id: u64,
    has_locked: AtomicBool,
    local: Arc<dyn RegionService>,
}

impl CoordinatorConnection {
    pub fn new(local: Arc<dyn RegionService>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        Self { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), has_locked: AtomicBool::new(false), local }
    }

    /// Call this when the connection has ended, and its requests are dropped.
    pub fn abort_transactions(&self, regions: &RegionRegistry) {
        if self.has_locked.load(Ordering::Relaxed) {
            for region in regions.all().iter().filter(|region| region.leads()) {
                region.with_pipeline(|pipeline, effects| pipeline.on_disconnected(self.id, effects));
            }
        }
    }
}

impl RegionService for CoordinatorConnection {
    fn call(&self, mut request: RegionRequest) -> BoxFuture<RegionResponse> {
        // Without `early`, a coordinator relies on its locks for two seconds (rule M1).
        if let Some(region_request::Op::Lock(lock)) = &mut request.op
            && lock.early
        {
            lock.connection = self.id;
            self.has_locked.store(true, Ordering::Relaxed);
        }
        self.local.call(request)
    }

    fn saturation(&self) -> Saturation {
        self.local.saturation()
    }
}
