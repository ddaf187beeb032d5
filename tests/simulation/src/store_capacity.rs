//! A store of finite speed. Work takes no time in a simulation, so each request waits for its share of the store's time instead, in order of
//! arrival. That time is spent also if its caller has left.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::pb::{RegionRequest, RegionResponse, Saturation, WatchFeed, WatchOrder};
use braid_proto::service::{BoxFuture, RegionService};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Like a real store, it reports saturation once it has been busy for this long.
const MEASUREMENT: Duration = Duration::from_millis(100);

/// Wraps `regions`, which then serve `rate` requests a second.
pub fn limit(regions: Arc<dyn RegionService>, rate: u32) -> Arc<dyn RegionService> {
    Arc::new(RateLimitedRegions {
        regions,
        cost: Duration::from_secs(1) / rate,
        busy: Mutex::new(Instant::now()..Instant::now()),
    })
}

struct RateLimitedRegions {
    regions: Arc<dyn RegionService>,
    cost: Duration,
    /// From when it was last idle until it has served all requests.
    busy: Mutex<Range<Instant>>,
}

impl RegionService for RateLimitedRegions {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        // A question for a sign of life needs no work.
        if request.op.is_none() {
            return self.regions.call(request);
        }
        let (mut busy, now) = (self.busy.lock(), Instant::now());
        if now > busy.end {
            *busy = now..now;
        }
        busy.end += self.cost;
        if busy.end > busy.start + MEASUREMENT {
            crate::rejections::note_exhausted(busy.end - now);
        }
        let (turn, regions) = (busy.end, Arc::clone(&self.regions));
        Box::pin(async move {
            sleep_until(turn).await;
            regions.call(request).await
        })
    }

    fn saturation(&self) -> Saturation {
        let busy = self.busy.lock();
        Saturation { cpu: (busy.start + MEASUREMENT..busy.end).contains(&Instant::now()), ..self.regions.saturation() }
    }

    fn can_be_followed(&self) -> bool {
        self.regions.can_be_followed()
    }

    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        self.regions.follow(orders)
    }
}
