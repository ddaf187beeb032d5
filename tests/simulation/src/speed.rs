//! A store of finite speed. Work takes no time in a simulation, so each request waits for its share of the store's time instead, in order of
//! arrival. That time is spent also if its caller has left.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::pb::{RegionRequest, RegionResponse, WatchFeed, WatchOrder};
use braid_proto::service::{BoxFuture, RegionService};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Wraps `regions`, which then serve `rate` requests a second.
pub fn limit(regions: Arc<dyn RegionService>, rate: u32) -> Arc<dyn RegionService> {
    Arc::new(Finite { regions, cost: Duration::from_secs(1) / rate, free_at: Mutex::new(Instant::now()) })
}

struct Finite {
    regions: Arc<dyn RegionService>,
    cost: Duration,
    free_at: Mutex<Instant>,
}

impl RegionService for Finite {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        // A question for a sign of life needs no work.
        if request.op.is_none() {
            return self.regions.call(request);
        }
        let mut free_at = self.free_at.lock();
        *free_at = Instant::now().max(*free_at) + self.cost;
        let (turn, regions) = (*free_at, Arc::clone(&self.regions));
        Box::pin(async move {
            sleep_until(turn).await;
            regions.call(request).await
        })
    }

    fn can_be_followed(&self) -> bool {
        self.regions.can_be_followed()
    }

    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        self.regions.follow(orders)
    }
}
