//! Leases, as a store serves them: the calls around the pipeline's rules (`docs/decisions/leases.md`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_proto::election_timing::{self, ElectionTiming};
use braid_proto::id::Term;
use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::{
    KeepLeaseResponse, KeptLease, LeaseRange, LeaseStateRequest, LeaseStateResponse, ListLeasesResponse, RegionEpoch,
    RegionResponse, RegisterLeaseRequest, RevokeLeaseResponse, region_request, region_response,
};
use braid_proto::service::BoxFuture;
use braid_store_client::RequestContext;
use braid_store_client::deadline::in_time_for;
use braid_store_client::locks::LockHints;
use braid_store_client::read_revision;
use braid_store_client::regions::RegionCall;
use braid_store_core::pipeline::{
    LeaseCommand, Pipeline, RegisterOutcome, RenewOutcome, WakeReason, revocation_continues,
};
use futures::FutureExt as _;
use tokio::sync::{Semaphore, oneshot};

use crate::region::{RegionPeer, Requester, WakeSender, refusal};

pub mod revoke;

/// How long a lease's region may take to say whether the lease exists. After that, requests that wait for the answer are told to try again.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// See [`revoke_timeout`].
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of revocations over several regions that one store carries out at the same time. Further ones wait in a queue.
const REVOCATIONS_MAX: usize = 256;

/// How long a revocation may go without progress. This leaves time for the other regions after a wait for one that is lost.
fn revoke_timeout(elections: ElectionTiming) -> Duration {
    elections.plus_elections(REVOKE_TIMEOUT)
}

/// What a store's revocations share.
pub struct Revocations {
    permits: Semaphore,
    large: Semaphore,
    hints: LockHints,
}

impl Default for Revocations {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(REVOCATIONS_MAX),
            large: Semaphore::new(revoke::LARGE_MAX),
            hints: LockHints::default(),
        }
    }
}

/// The result of reading a lease.
enum LeaseLookup<T> {
    Ready(T),
    /// The lease is about to end. The receiver is notified when it is gone.
    Wait(oneshot::Receiver<WakeReason>),
    /// The lease has a stored remaining time, which must be cleared first.
    ClearCheckpoint,
}

/// Keeps a lease alive. The answer comes from memory.
pub async fn keep_alive(region: Arc<RegionPeer>, id: i64, epoch: RegionEpoch) -> RegionResponse {
    loop {
        let seen = with_lease(&region, id, epoch, |pipeline, wait| match pipeline.renew_lease(id) {
            RenewOutcome::Alive(ttl) => LeaseLookup::Ready(ttl),
            RenewOutcome::Gone => LeaseLookup::Ready(0),
            RenewOutcome::ClearCheckpoint => LeaseLookup::ClearCheckpoint,
            RenewOutcome::Wait => wait(pipeline),
        });
        let (term, ttl) = match seen {
            Ok((term, LeaseLookup::Ready(ttl))) => (term, ttl),
            Ok((_, LeaseLookup::Wait(woken))) => {
                _ = woken.await;
                continue;
            }
            Ok((_, LeaseLookup::ClearCheckpoint)) => {
                let (reply, written) = oneshot::channel();
                region.submit(LeaseCommand::ClearCheckpoint(id).into(), epoch, true, reply);
                match written.await.map(|response| response.result) {
                    Ok(Some(region_response::Result::KeepLease(_))) => continue,
                    Ok(other) => return RegionResponse { result: other, phases: None },
                    Err(_) => return region.reject_not_leader(),
                }
            }
            Err(rejected) => return *rejected,
        };
        let revision = region.context().sequencer.max_seen_revision().1;
        return renewed(&region, (term, epoch), KeepLeaseResponse { ttl, revision, kept: Vec::new() }).await;
    }
}

/// Renews those of the leases `ids` that need no waiting. The other leases are about to end, or have a stored remaining time.
pub async fn keep_alive_batch(region: Arc<RegionPeer>, ids: Vec<i64>, epoch: RegionEpoch) -> RegionResponse {
    let found = region.with_pipeline(|pipeline, _| {
        let term = pipeline.serving_term_for_leases(&ids, epoch)?;
        let keep = |id| match pipeline.renew_lease(id) {
            RenewOutcome::Alive(ttl) => Some(KeptLease { id, ttl }),
            RenewOutcome::Gone => Some(KeptLease { id, ttl: 0 }),
            RenewOutcome::ClearCheckpoint | RenewOutcome::Wait => None,
        };
        Ok((term, ids.into_iter().filter_map(keep).collect()))
    });
    let (term, kept) = match found {
        Ok(found) => found,
        Err(rejected) => return refusal(rejected),
    };
    let revision = region.context().sequencer.max_seen_revision().1;
    renewed(&region, (term, epoch), KeepLeaseResponse { kept, revision, ttl: 0 }).await
}

/// The answer to a keep-alive, if this peer still leads `term`. The deadlines were set before, so the next leader gives at least as much
/// time (rule L4).
async fn renewed(
    region: &RegionPeer,
    (term, epoch): (Term, RegionEpoch),
    response: KeepLeaseResponse,
) -> RegionResponse {
    region.response_if_leader(term, epoch, region_response::Result::KeepLease(response)).await
}

pub async fn state(region: Arc<RegionPeer>, id: i64, at_once: bool, epoch: RegionEpoch) -> RegionResponse {
    loop {
        let seen = with_lease(&region, id, epoch, |pipeline, wait| match pipeline.lease_is_ending(id) && !at_once {
            true => wait(pipeline),
            false => LeaseLookup::Ready(pipeline.lease_state(id)),
        });
        let (term, found) = match seen {
            Ok((term, LeaseLookup::Ready(found))) => (term, found),
            Ok((_, LeaseLookup::Wait(woken))) => {
                _ = woken.await;
                continue;
            }
            Ok((_, LeaseLookup::ClearCheckpoint)) => continue,
            Err(rejected) => return *rejected,
        };
        let revision = region.context().sequencer.max_seen_revision().1;
        let mut response = LeaseStateResponse { revision, ..LeaseStateResponse::default() };
        if let Some(found) = found {
            response.granted_ttl = found.row.ttl;
            // For clients, -1 means that the lease and its keys are gone.
            response.ttl = found.left_ms.max(0) / 1_000;
            response.ranges = found.row.ranges;
        }
        return region.response_if_leader(term, epoch, region_response::Result::LeaseState(response)).await;
    }
}

/// All leases whose records are in the region.
pub async fn list(region: Arc<RegionPeer>, epoch: RegionEpoch) -> RegionResponse {
    let found =
        region.with_pipeline(|pipeline, _| Ok((pipeline.serving_term_for_leases(&[], epoch)?, pipeline.list_leases())));
    let (term, leases) = match found {
        Ok(found) => found,
        Err(rejected) => return refusal(rejected),
    };
    let revision = region.context().sequencer.max_seen_revision().1;
    region
        .response_if_leader(term, epoch, region_response::Result::ListLeases(ListLeasesResponse { leases, revision }))
        .await
}

type LeaseLookupFn<'a, T> = &'a mut dyn FnMut(&mut Pipeline<Requester, WakeSender>) -> LeaseLookup<T>;

/// Reads a lease, or queues up to wait until it is gone.
fn with_lease<T>(
    region: &RegionPeer,
    id: i64,
    epoch: RegionEpoch,
    see: impl FnOnce(&mut Pipeline<Requester, WakeSender>, LeaseLookupFn<'_, T>) -> LeaseLookup<T>,
) -> Result<(Term, LeaseLookup<T>), Box<RegionResponse>> {
    let result = region.with_pipeline(|pipeline, effects| {
        let term = pipeline.serving_term_for_leases(&[id], epoch)?;
        let mut wait = |pipeline: &mut Pipeline<Requester, WakeSender>| {
            let (wake, woken) = oneshot::channel();
            pipeline.wait_lease(id, wake, effects);
            LeaseLookup::Wait(woken)
        };
        Ok((term, see(pipeline, &mut wait)))
    });
    result.map_err(|rejected| refusal(rejected).into())
}

/// Asks the region of a lease's record to add `range` to the record. A put with a lease waits for this.
pub async fn register(region: Weak<RegionPeer>, request: u64, id: i64, range: KeyRange) {
    let Some(cluster) = region.upgrade().map(|region| Arc::clone(&region.context().cluster)) else { return };
    metrics::counter!("braid_lease_registrations_total").increment(1);
    let range = LeaseRange { start: range.start, end: range.end };
    let op = region_request::Op::RegisterLease(RegisterLeaseRequest { id, range: Some(range) });
    let anchor = lease_key(id);
    let region_call = RegionCall { anchor: &anchor, within: |_: &_| true, op: &op };
    let registered = match cluster
        .call(region_call, RequestContext::internal(election_timing::plus_elections(REGISTER_TIMEOUT)))
        .await
    {
        Ok(region_response::Result::RegisterLease(response)) if response.found => RegisterOutcome::Found,
        Ok(region_response::Result::RegisterLease(_)) => RegisterOutcome::Missing,
        other => {
            tracing::debug!(?other, lease = id, "the lease's region did not confirm whether the lease exists");
            RegisterOutcome::NoResponse
        }
    };
    if let Some(region) = region.upgrade() {
        region.with_pipeline(|pipeline, effects| pipeline.on_lease_registered(id, request, registered, effects));
    }
}

/// The response to a revocation, given the `response` of the pipeline. If another leader takes the revocation over, this function waits at
/// that leader until the lease is gone. So no transfer, split or merge fails a revocation. The revocation is not sent again, because it
/// could hit a new lease with the same id.
pub fn revoked(
    region: &RegionPeer,
    id: i64,
    response: BoxFuture<RegionResponse>,
    timeout: Duration,
) -> BoxFuture<RegionResponse> {
    let (cluster, sequencer) = (Arc::clone(&region.context().cluster), region.context().sequencer.clone());
    let call = RequestContext::internal(in_time_for(timeout));
    let gone = async move {
        let op = region_request::Op::LeaseState(LeaseStateRequest { id, at_once: false });
        let anchor = lease_key(id);
        let state = cluster.call(RegionCall { anchor: &anchor, within: |_: &_| true, op: &op }, call).await;
        // If the state is that of a living lease, it was granted since.
        let Ok(region_response::Result::LeaseState(_)) = state else { return None };
        let revision = read_revision::take(&sequencer, call).await.ok()?.revision;
        Some(region_response::Result::RevokeLease(RevokeLeaseResponse { revision }).into())
    };
    Box::pin(async move {
        let response = response.await;
        match &response.result {
            Some(region_response::Result::Refusal(why)) if *why == revocation_continues() => {
                gone.await.unwrap_or(response)
            }
            _ => response,
        }
    })
}

/// Tries to delete the keys of a lease that is being revoked, and tells the pipeline the result. The pipeline then removes the record, or
/// has this function called again. If this peer no longer leads, or the record has moved to another region, the next leader continues, and
/// this function ends: once the lease is gone, it may be granted again with the same id, and its new keys must stay.
pub async fn revoke(region: Weak<RegionPeer>, id: i64, ranges: Vec<LeaseRange>) {
    let Some(peer) = region.upgrade() else { return };
    let (wake, over) = oneshot::channel();
    let leader_state_id = peer.with_pipeline(|pipeline, effects| {
        pipeline.wait_lease(id, wake, effects);
        pipeline.leader_state_id()
    });
    let Some(leader_state_id) = leader_state_id else { return };
    let (cluster, context) = (Arc::clone(&peer.context().cluster), Arc::clone(&peer.context().hooks.revocations));
    drop(peer);
    let range = |range: LeaseRange| KeyRange { start: range.start, end: range.end };
    let ranges: Vec<KeyRange> = ranges.into_iter().map(range).collect();
    let carried_out = async {
        let _turn = context.permits.acquire().await;
        let call = RequestContext::internal(revoke_timeout(election_timing::current())).reporting_lost_regions();
        let confirm = || is_revoking(Weak::clone(&region), id).boxed();
        revoke::delete_lease_keys(&cluster, &context.hints, &context.large, id, &ranges, &confirm, call).await
    };
    let ended = tokio::select! {
        biased;
        _ = over => return,
        ended = carried_out => ended,
    };
    let Some(peer) = region.upgrade() else { return };
    peer.with_pipeline(|pipeline, effects| match ended {
        _ if pipeline.leader_state_id() != Some(leader_state_id) => {}
        Ok(revision) => pipeline.on_lease_keys_deleted(id, revision, effects),
        Err(why) => {
            tracing::debug!(%why, lease = id, region = %peer.id(), "the keys of a lease are not deleted yet");
            pipeline.on_revocation_failed(id);
        }
    });
}

/// Whether this peer has the lease marked as revoking, and still leads afterwards (rule L5).
async fn is_revoking(region: Weak<RegionPeer>, id: i64) -> bool {
    let Some(region) = region.upgrade() else { return false };
    let epoch = region.handle().region().region_epoch();
    let seen = with_lease(&region, id, epoch, |pipeline, _| {
        LeaseLookup::Ready(pipeline.leases().get(id).is_some_and(|lease| lease.row.revoking))
    });
    let Ok((term, LeaseLookup::Ready(true))) = seen else { return false };
    let judged = region
        .response_if_leader(term, epoch, region_response::Result::LeaseState(LeaseStateResponse::default()))
        .await;
    matches!(judged.result, Some(region_response::Result::LeaseState(_)))
}

#[cfg(test)]
mod tests;
