//! LeaseLeases: combines the lists of all regions that hold records, sorted by when the leases end.

use braid_proto::etcd::etcdserverpb::{LeaseLeasesResponse, LeaseStatus};
use braid_proto::key::{KeyRange, all_leases};
use braid_proto::pb::{ListLeasesRequest, ListLeasesResponse, ListedLease, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::read_revision;
use braid_store_client::regions::{CallError, RegionCall};
use futures::future::BoxFuture;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use super::inline_lease_key;
use super::list_charge::ListCharge;
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// The number of regions that are asked in parallel.
const FANOUT: usize = 16;
/// The memory that one lease takes until the response is encoded, in bytes.
const LEASE_BYTES: usize = 96;

/// Handles a LeaseLeases.
///
/// # Errors
/// A region does not respond in time, or there is no memory for the list.
pub async fn list(context: &ProxyContext, call: RequestContext) -> Result<LeaseLeasesResponse, Status> {
    // Taken first: if this fails, this proxy is cut off, and no region should be blamed.
    let bound = read_revision::take(&context.sequencer, call).await?;
    let responses = list_in(context, all_leases(), call).await?;
    let mut leases: Vec<ListedLease> = responses.into_iter().flat_map(|response| response.leases).collect();
    leases.sort_unstable_by_key(|lease| (lease.left_ms, lease.id));
    let leases = leases.into_iter().map(|lease| LeaseStatus { id: lease.id }).collect();
    Ok(LeaseLeasesResponse { header: context.header(bound.revision), leases })
}

/// The responses of all regions that overlap `span`.
pub fn list_in(
    context: &ProxyContext,
    span: KeyRange,
    call: RequestContext,
) -> BoxFuture<'_, Result<Vec<ListLeasesResponse>, Status>> {
    Box::pin(async move {
        let pieces = context.regions.split_by_region(&span, call).await?;
        let asked: Vec<_> = pieces.into_iter().map(|(_, piece)| list_piece(context, piece, call)).collect();
        let responses = futures::stream::iter(asked).buffer_unordered(FANOUT);
        let paid = &ListCharge::default();
        responses
            .try_fold(Vec::new(), |mut all, next| async move {
                paid.add(context, next.iter().map(|response| response.leases.len() * LEASE_BYTES).sum())?;
                all.extend(next);
                Ok(all)
            })
            .await
    })
}

/// The leases of `piece`, which was a single region when it was looked up.
async fn list_piece(
    context: &ProxyContext,
    piece: KeyRange,
    call: RequestContext,
) -> Result<Vec<ListLeasesResponse>, Status> {
    let op = region_request::Op::ListLeases(ListLeasesRequest {});
    let within = |range: &KeyRange| range.contains_range(&piece);
    let region_call = RegionCall { anchor: &piece.start, within, op: &op };
    match context.regions.call(region_call, call).await {
        Ok(region_response::Result::ListLeases(mut response)) => {
            // If the region has grown since, other regions return some of its leases too.
            response.leases.retain(|lease| piece.contains(&inline_lease_key(lease.id)));
            Ok(vec![response])
        }
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => list_in(context, piece, call).await,
    }
}
