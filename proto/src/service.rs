//! The traits through which services call each other, in one process or over a connection.
//!
//! The binary gives each service the implementations. A local one calls the other service directly, without encoding anything; a remote one
//! uses gRPC. Both follow the same contract.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures::stream::BoxStream;

use crate::etcd::etcdserverpb::RangeRequest;
use crate::id::RegionId;
use crate::pb::{
    MemberSupport, NumberRequest, NumberResponse, RegionEpoch, RegionRequest, RegionResponse, Saturation, WatchFeed,
    WatchOrder, region_response,
};

/// A future that owns what it needs.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + 'static>>;

impl From<region_response::Result> for RegionResponse {
    fn from(result: region_response::Result) -> Self {
        Self { result: Some(result), phases: None }
    }
}

/// The regions of one store. proxy -> store.
pub trait RegionService: Send + Sync + 'static {
    /// Serves one request. There is always a response: refusals, timeouts and lost connections are part of it, and a write whose outcome is
    /// unknown gets `Refusal::unknown`.
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse>;

    /// The store's resources that are exhausted at the moment. Cheap, and takes no region's lock.
    fn saturation(&self) -> Saturation {
        Saturation::default()
    }

    /// Has a replica that does not lead serve a linearizable range, if that costs less than a read at the leader; `None`: it does not. If
    /// it answers anything but a range, ask the leader.
    fn follower_read(
        &self,
        region: RegionId,
        epoch: RegionEpoch,
        range: &RangeRequest,
        timeout: Duration,
        auth_version: Option<u64>,
    ) -> Option<BoxFuture<RegionResponse>> {
        _ = (region, epoch, range, timeout, auth_version);
        None
    }

    /// Whether regions can be followed through this service. Otherwise it takes a connection to their store.
    fn can_be_followed(&self) -> bool {
        false
    }

    /// Follows ranges of the regions as `orders` say, and returns their events and frontiers. Ends with the orders, or at one that violates
    /// the protocol. `None`: regions cannot be followed here.
    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        _ = orders;
        None
    }
}

/// The sequencer of this process's placement member. store -> placement, proxy -> placement.
pub trait InProcessSequencer: Send + Sync + 'static {
    /// Responds with numbers, or with a refusal that says where to ask. The future is ready at once unless other members have to confirm
    /// that this one leads (rule N3). If it is dropped, a repetition of the request gets the same numbers.
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse>;

    /// This member's support for another one that leads, for a request that is about to be sent there.
    fn support(&self) -> Option<MemberSupport> {
        None
    }
}
