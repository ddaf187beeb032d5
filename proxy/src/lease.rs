//! etcd's Lease service. The state of a lease is in the region that holds its record, and in the memory of that region's leader
//! (`docs/decisions/leases.md`). Here, every operation becomes a request to that leader.
//!
//! | Call | Sent to |
//! |------|---------|
//! | LeaseGrant | the lease's region, once; a generated id is in a region that can take leases ([`grant`]) |
//! | LeaseRevoke | the lease's region, once |
//! | LeaseKeepAlive | the leases' regions, each for all of its waiting leases ([`keep_alive`]) |
//! | LeaseTimeToLive | the lease's region and, for the keys, all regions that may have some ([`keys`]) |
//! | LeaseLeases | all regions that hold records |
//!
//! If a call needs a region that is lost, the error names that region. Clients would take a timeout for a temporary problem, and repeat
//! reads for many minutes.

pub mod grant;
pub mod keep_alive;
pub mod keep_alive_auth;
pub mod keys;
pub mod list;
mod list_charge;
pub mod permissions;

use std::sync::Arc;

use braid_auth::Access;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::lease_server::Lease;
use braid_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use braid_proto::key::{KeyRange, TAG_LEASE};
use braid_proto::pb::{LeaseStateRequest, LeaseStateResponse, RevokeLeaseRequest, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::read_revision;
use braid_store_client::regions::{CallError, RegionCall};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::CallClass;
use crate::admit::CallDemand;
use crate::audit;
use crate::auth::{RightsAge, UserCredentials};
use crate::change::ClientChange;
use crate::context::ProxyContext;
use crate::context::retry::NoMemoryRetry;
use crate::store_response::unexpected;
use keep_alive::KeepAlives;
use keep_alive_auth::{AuthorizedKeepAlives, KeepAliveCaller};

pub struct LeaseService {
    context: Arc<ProxyContext>,
    stopped: watch::Receiver<bool>,
}

impl LeaseService {
    /// Creates the service. Its streams end when `stopped` becomes true.
    pub fn new(context: Arc<ProxyContext>, stopped: watch::Receiver<bool>) -> Self {
        Self { context, stopped }
    }

    async fn try_grant(
        &self,
        request: &Request<LeaseGrantRequest>,
        call: RequestContext,
    ) -> Result<LeaseGrantResponse, Status> {
        self.context.caller(request, RightsAge::Checked, call.timeouts).await?;
        let _changing = self.context.may_change(ClientChange::LeaseGrant, call.timeouts).await?;
        grant::grant(&self.context, *request.get_ref(), call).await
    }

    async fn try_time_to_live(
        &self,
        request: &Request<LeaseTimeToLiveRequest>,
        call: RequestContext,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let caller = self.context.caller(request, RightsAge::Checked, call.timeouts).await?;
        let reading = call.with_timeouts(call.timeouts.reading(request.metadata()));
        self.context.may_read(Some(call.timeouts)).await?;
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        let state = state(&self.context, id, false, call).await?;
        // The lease's region only knows the revisions that it was involved in; other regions may have returned newer ones (rule R5).
        let header = self.context.header(read_revision::take(&self.context.sequencer, call).await?.revision);
        if state.granted_ttl == 0 {
            return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, granted_ttl: 0, keys: Vec::new() });
        }
        let LeaseStateResponse { granted_ttl, ttl, ranges, .. } = state;
        let keys = match keys {
            true => keys::of_lease(&self.context, id, ranges, &[], reading).await?,
            false => Vec::new(),
        };
        caller.may_all(Access::Read, keys.iter().map(|key| &key[..]))?;
        Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_grant(
        &self,
        mut request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let admitted = self.context.admit(&mut request, CallDemand::of(CallClass::Write)).await?;
        let attempt = |call| self.try_grant(&request, call);
        let granted = self.context.retry(RightsAge::Checked, admitted.timeouts, &mut NoMemoryRetry, attempt).await?;
        admitted.finish();
        Ok(Response::new(granted))
    }

    async fn lease_revoke(
        &self,
        mut request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let admitted = self.context.admit(&mut request, CallDemand::of(CallClass::Write)).await?;
        let caller = self.context.caller(&request, RightsAge::Newest, admitted.timeouts).await?;
        let call = RequestContext::confirmed(admitted.timeouts).reporting_lost_regions();
        audit::with(|record| _ = record.text("lease", format!("{:016x}", request.get_ref().id)));
        let reading = call.with_timeouts(call.timeouts.reading(request.metadata()));
        permissions::may_all(&self.context, &caller, Access::Write, &[request.get_ref().id], reading).await?;
        let call = call.with_deadline(reading.renewed().deadline());
        let _changing = self.context.may_change(ClientChange::LeaseRevoke, call.timeouts).await?;
        let revision = revoke(&self.context, request.get_ref().id, call).await?;
        audit::write(|record| record.revision = Some(revision));
        admitted.finish();
        Ok(Response::new(LeaseRevokeResponse { header: self.context.header(revision) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let require_leader = self.context.timeouts(request.metadata()).require_leader;
        if require_leader && !self.context.heartbeater.has_leader().await {
            return Err(error::NO_LEADER.into());
        }
        self.context.may_read(None).await?;
        let caller = KeepAliveCaller::new(Arc::clone(&self.context), UserCredentials::of(&request));
        let requests = AuthorizedKeepAlives::new(request.into_inner(), Arc::clone(&caller));
        Ok(Response::new(keep_alive::open(&self.context, requests, caller, require_leader, self.stopped.clone())))
    }

    async fn lease_time_to_live(
        &self,
        mut request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let class = if request.get_ref().keys { CallClass::Scan } else { CallClass::Get };
        let admitted = self.context.admit(&mut request, CallDemand::of(class)).await?;
        let attempt = |call: RequestContext| self.try_time_to_live(&request, call.reporting_lost_regions());
        let response = self.context.retry(RightsAge::Checked, admitted.timeouts, &mut NoMemoryRetry, attempt).await?;
        admitted.finish();
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        mut request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let admitted = self.context.admit(&mut request, CallDemand::of(CallClass::Scan)).await?;
        let caller = self.context.caller(&request, RightsAge::Newest, admitted.timeouts).await?;
        let call = RequestContext::confirmed(admitted.timeouts).reporting_lost_regions();
        self.context.may_read(Some(call.timeouts)).await?;
        let list = list::list(&self.context, call).await?;
        if !caller.is_root() {
            let ids: Vec<i64> = list.leases.iter().map(|lease| lease.id).collect();
            permissions::may_all(
                &self.context,
                &caller,
                Access::Read,
                &ids,
                call.with_timeouts(call.timeouts.reading(request.metadata())),
            )
            .await?;
        }
        admitted.finish();
        Ok(Response::new(list))
    }
}

/// Revokes a lease. When this returns, the lease and all its keys are gone, at the returned revision if it had any keys.
///
/// A revocation with an unknown outcome is not retried. Otherwise the first request could arrive after the retry has succeeded, and hit a
/// lease that was granted again with the same id.
async fn revoke(context: &ProxyContext, id: i64, call: RequestContext) -> Result<i64, Status> {
    let op = region_request::Op::RevokeLease(RevokeLeaseRequest { id });
    match call_lease_region(context, id, &op, call).await? {
        region_response::Result::RevokeLease(response) => Ok(response.revision),
        other => Err(unexpected(other)),
    }
}

/// The state of lease `id`, from its region. With `at_once`, this does not wait for the end of a revocation.
///
/// # Errors
/// The region does not respond in time.
pub async fn state(
    context: &ProxyContext,
    id: i64,
    at_once: bool,
    call: RequestContext,
) -> Result<LeaseStateResponse, Status> {
    let op = region_request::Op::LeaseState(LeaseStateRequest { id, at_once });
    match call_lease_region(context, id, &op, call).await? {
        region_response::Result::LeaseState(state) => Ok(state),
        other => Err(unexpected(other)),
    }
}

/// Sends a request to the region that holds the record of lease `id`.
pub(crate) async fn call_lease_region(
    context: &ProxyContext,
    id: i64,
    op: &region_request::Op,
    call: RequestContext,
) -> Result<region_response::Result, Status> {
    let anchor = inline_lease_key(id);
    let region_call = RegionCall { anchor: &anchor, within: |_: &KeyRange| true, op };
    context.regions.call(region_call, call).await.map_err(|failed| match failed {
        CallError::Failed(status) => status,
        CallError::Spread | CallError::TooLarge => Status::internal("braid: a lease cannot belong to two regions"),
    })
}

/// [`braid_proto::key::lease_key`] without an allocation.
fn inline_lease_key(id: i64) -> [u8; 9] {
    let mut key = [TAG_LEASE; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

#[cfg(test)]
mod tests {
    use braid_proto::key::lease_key;

    use super::*;

    #[test]
    fn a_lease_is_asked_for_where_its_record_lies() {
        for id in [1, -1, i64::MAX, i64::MIN] {
            assert_eq!(inline_lease_key(id)[..], lease_key(id)[..]);
        }
    }
}
