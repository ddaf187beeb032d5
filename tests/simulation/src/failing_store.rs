//! A store that fails four of five puts, while its raft groups, heartbeats and reads work. Only the outcomes of calls show that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use braid_proto::error;
use braid_proto::pb::{RegionRequest, RegionResponse, WatchFeed, WatchOrder, region_request, region_response};
use braid_proto::service::{BoxFuture, RegionService};
use futures::stream::BoxStream;

/// One of this many puts is served.
const SERVED: u64 = 5;

/// Wraps `regions`, which then fail while `is_on` is set.
pub fn wrap(regions: Arc<dyn RegionService>, is_on: Arc<AtomicBool>) -> Arc<dyn RegionService> {
    Arc::new(FailingRegions { regions, is_on, puts: AtomicU64::new(1) })
}

struct FailingRegions {
    regions: Arc<dyn RegionService>,
    is_on: Arc<AtomicBool>,
    puts: AtomicU64,
}

impl RegionService for FailingRegions {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let may_fail = self.is_on.load(Ordering::Relaxed) && matches!(request.op, Some(region_request::Op::Put(_)));
        if may_fail && !self.puts.fetch_add(1, Ordering::Relaxed).is_multiple_of(SERVED) {
            let result = Some(region_response::Result::Error(error::TIMEOUT.into()));
            return Box::pin(std::future::ready(RegionResponse { result, phases: None }));
        }
        self.regions.call(request)
    }

    fn can_be_followed(&self) -> bool {
        self.regions.can_be_followed()
    }

    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        self.regions.follow(orders)
    }
}
