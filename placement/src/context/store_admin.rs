//! Orders from placement to stores. Tests implement the trait with stores of their own.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use braid_common::generation::{GenerationLink, GenerationTracker};
use braid_common::pool::{Callee, PoolPeer, explain};
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::members_client::MembersClient;
use braid_proto::pb::region_store_client::RegionStoreClient;
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, CheckConnectionRequest, CreateRegionsRequest, CreateRegionsResponse,
    MemberRequest, MemberResponse, MergeRegionRequest, MergeRegionResponse, RegionRequest, RegionResponse,
    RequestFrame, SplitRegionRequest, SplitRegionResponse, Store, TaggedRequest, TransferLeaderRequest,
    TransferLeaderResponse,
};
use braid_proto::service::BoxFuture;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::state::PlacementState;
use crate::state::state_machine::PlacementReplica;

/// The first regions of a large cluster exceed gRPC's default of 4 MiB. So can a response with two regions whose boundaries are very long.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A store could not be reached, or has not answered. It may still have carried out the order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderError {
    pub store: StoreId,
    /// The error of the connection.
    pub why: String,
}

impl OrderError {
    pub fn new(store: StoreId, why: impl Into<String>) -> Self {
        Self { store, why: why.into() }
    }
}

impl fmt::Display for OrderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} does not respond: {}", self.store, self.why)
    }
}

/// A store's answer, or the reason why there is none.
pub type OrderResult<T> = BoxFuture<Result<T, OrderError>>;

/// Orders to stores. placement -> store.
pub trait StoreOrders: Send + Sync + 'static {
    /// Create the peers of first regions. Idempotent.
    fn create_regions(
        &self,
        store: &Store,
        request: CreateRegionsRequest,
        timeout: Duration,
    ) -> OrderResult<CreateRegionsResponse>;

    /// Split a region that the store leads.
    fn split_region(
        &self,
        store: &Store,
        request: SplitRegionRequest,
        timeout: Duration,
    ) -> OrderResult<SplitRegionResponse>;

    /// Hand over leadership of a region that the store leads.
    fn transfer_leader(
        &self,
        store: &Store,
        request: TransferLeaderRequest,
        timeout: Duration,
    ) -> OrderResult<TransferLeaderResponse>;

    /// Change the peers of a region that the store leads.
    fn change_peers(
        &self,
        store: &Store,
        request: ChangePeersRequest,
        timeout: Duration,
    ) -> OrderResult<ChangePeersResponse>;

    /// Merge a region that the store leads into its neighbour.
    fn merge_region(
        &self,
        store: &Store,
        request: MergeRegionRequest,
        timeout: Duration,
    ) -> OrderResult<MergeRegionResponse>;

    /// Serve one request at the store's replica, within the request's own time.
    fn query_replica(&self, store: &Store, cluster: ClusterId, request: RegionRequest) -> OrderResult<RegionResponse>;

    /// Makes a new connection to the store. With `onward`, the store then makes one to that other store.
    fn check_connection(&self, store: &Store, onward: Option<StoreId>, timeout: Duration) -> OrderResult<()>;

    /// Calls a store without an order. If it follows a newer placement, this process hears of that (rule G3). Returns what
    /// the member in the store's process says, if there is one.
    fn ping(&self, _: &Store, _timeout: Duration) -> BoxFuture<Option<MemberResponse>> {
        Box::pin(async { None })
    }
}

/// Orders over gRPC, to the stores of this cluster.
pub struct GrpcOrders {
    pub cluster_id: ClusterId,
    /// Orders state the generation of this state.
    pub replica: Arc<PlacementReplica>,
    /// Learns from their refusals.
    pub generations: GenerationTracker,
}

impl GrpcOrders {
    fn client(&self, store: &Store, timeout: Duration) -> RegionStoreClient<GenerationLink> {
        let link = PoolPeer::at(&store.peer_addr).link().to(Callee::Store(self.cluster_id, StoreId(store.id)));
        let generation = self.replica.read(PlacementState::generation);
        let client = RegionStoreClient::new(self.generations.sign_as(generation, link.until(Instant::now() + timeout)));
        client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

macro_rules! orders {
    ($($name:ident($request:ty) -> $response:ty;)*) => {
        $(fn $name(&self, store: &Store, request: $request, timeout: Duration) -> OrderResult<$response> {
            let (id, mut client) = (StoreId(store.id), self.client(store, timeout));
            Box::pin(async move { in_time(id, timeout, client.$name(request)).await })
        })*
    };
}

impl StoreOrders for GrpcOrders {
    orders! {
        create_regions(CreateRegionsRequest) -> CreateRegionsResponse;
        split_region(SplitRegionRequest) -> SplitRegionResponse;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
        change_peers(ChangePeersRequest) -> ChangePeersResponse;
        merge_region(MergeRegionRequest) -> MergeRegionResponse;
    }

    fn query_replica(&self, store: &Store, cluster: ClusterId, request: RegionRequest) -> OrderResult<RegionResponse> {
        let timeout = Duration::from_millis(request.timeout_ms.into());
        let (id, client) = (StoreId(store.id), self.client(store, timeout));
        let requests = vec![TaggedRequest { id: 1, request: Some(request) }];
        let frame = RequestFrame { cluster_id: cluster.0, to_store: id.0, requests, ..Default::default() };
        Box::pin(async move { in_time(id, timeout, serve_one(client, frame)).await })
    }

    fn check_connection(&self, store: &Store, onward: Option<StoreId>, timeout: Duration) -> OrderResult<()> {
        let (id, connecting) = (StoreId(store.id), PoolPeer::at(&store.peer_addr).connect());
        let callee = Callee::Store(self.cluster_id, id);
        let request = CheckConnectionRequest { call_back_store_id: onward.map_or(0, |onward| onward.0) };
        let call = async move {
            let channel = connecting.await.map_err(|error| Status::unavailable(explain(&error)))?;
            RegionStoreClient::new(channel.to(callee)).check_connection(request).await
        };
        Box::pin(async move { in_time(id, timeout, call).await.map(drop) })
    }

    fn ping(&self, store: &Store, timeout: Duration) -> BoxFuture<Option<MemberResponse>> {
        let request = RegionRequest { timeout_ms: timeout.as_millis() as u32, ..RegionRequest::default() };
        let answer = self.query_replica(store, self.cluster_id, request);
        let mut member = MembersClient::new(PoolPeer::at(&store.peer_addr).link());
        let (id, request) = (StoreId(store.id), MemberRequest { cluster_id: self.cluster_id.0 });
        Box::pin(async move { tokio::join!(answer, in_time(id, timeout, member.get_member(request))).1.ok() })
    }
}

/// Opens a stream for a frame with one request. Reads it to its end, so that it need not be reset.
async fn serve_one(
    mut client: RegionStoreClient<GenerationLink>,
    frame: RequestFrame,
) -> Result<Response<RegionResponse>, Status> {
    let mut frames = client.serve(futures::stream::iter([frame])).await?.into_inner();
    let mut response: Option<RegionResponse> = None;
    while let Some(frame) = frames.message().await? {
        response = response.or(frame.responses.into_iter().find_map(|tagged| tagged.response));
    }
    response.map(Response::new).ok_or_else(|| Status::unavailable("the stream has ended without a response"))
}

async fn in_time<T>(
    store: StoreId,
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, OrderError> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(OrderError::new(store, status.message())),
        Err(_) => Err(OrderError::new(store, format!("no response within {} s", timeout.as_secs()))),
    }
}
