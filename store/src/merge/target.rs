//! The target's leader: absorbs a frozen neighbour, or leaves the epoch at which that could happen.

use std::sync::Arc;
use std::time::Duration;

use braid_host::ChangeRejected;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::pb::{
    AbsorbRequest, AbsorbResponse, FrozenRequest, Region, RegionEpoch, RegionResponse, refusal as refused,
    region_request, region_response,
};
use braid_store_client::RequestContext;
use braid_store_client::retry;
use braid_store_core::pipeline::{BarrierCondition, busy, unknown};
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::{PROPOSAL_TIMEOUT, check, has_absorbed, is_past};
use crate::region::{BarrierError, RegionPeer, refusal};

/// How long the target's leader waits until the source's replicas are frozen and its own writes have drained. Nobody serves the source's
/// keys meanwhile.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one replica may take to say whether it is frozen.
const FROZEN_TIMEOUT: Duration = Duration::from_millis(500);

/// Absorbs a frozen neighbour, or makes sure that this never happens.
pub async fn absorb(region: Arc<RegionPeer>, request: AbsorbRequest) -> RegionResponse {
    let source = request.source.unwrap_or_default();
    let epoch = request.epoch.unwrap_or_default();
    let response = || {
        let absorbed = has_absorbed(&region.handle().region(), &source);
        RegionResponse::from(region_response::Result::Absorb(AbsorbResponse { absorbed }))
    };
    let current = region.handle().region();
    // These are facts, whichever peer knows them. A replica that lags behind the epoch knows none.
    if has_absorbed(&current, &source) {
        return response();
    }
    if current.id != request.target_id {
        // This may be the source itself, if the sender's route is from before a split.
        return refusal(region.epoch_mismatch());
    }
    if is_past(&current, epoch) {
        return response();
    }
    let Some(term) = region.with_pipeline(|pipeline, _| pipeline.leading()) else { return region.reject_not_leader() };
    if current.region_epoch() != epoch {
        return refusal(busy("the region has not reached the epoch of the merge yet"));
    }
    if let Err(why) = ready_to_absorb(&region, &source, &current).await {
        return abort_merge(&region, &source, (term, epoch), &why, response).await;
    }
    let (term, barrier) =
        match region.barrier(Some(epoch), BarrierCondition::Empty, plus_round_trips(PREPARE_TIMEOUT)).await {
            Ok(drained) => drained,
            Err(BarrierError::BlockedByTxn(why)) => {
                return abort_merge(&region, &source, (term, epoch), &why, response).await;
            }
            Err(BarrierError::Rejected(rejected)) if rejected.reason.as_ref().is_some_and(is_slow) => {
                return abort_merge(&region, &source, (term, epoch), "timed out draining the target", response).await;
            }
            Err(BarrierError::Rejected(rejected)) if region.handle().region().region_epoch() == epoch => {
                return refusal(rejected);
            }
            Err(BarrierError::Rejected(_)) => return response(),
        };
    let (sender, receiver) = oneshot::channel();
    region.handle().propose_merge(term, source.clone(), Box::new(move |ended| _ = sender.send(ended)));
    match region.outcome(barrier, receiver, PROPOSAL_TIMEOUT).await {
        Some(Ok(())) => {
            metrics::counter!("braid_merges_total", "outcome" => "merged").increment(1);
            response()
        }
        Some(Err(ChangeRejected::Epoch)) => response(),
        Some(Err(ChangeRejected::NotLeader)) => region.reject_not_leader(),
        Some(Err(ChangeRejected::NotNow(why))) => refusal(busy(&why)),
        Some(Err(ChangeRejected::Invalid(why))) => abort_merge(&region, &source, (term, epoch), &why, response).await,
        Some(Err(ChangeRejected::Unknown)) | None => refusal(unknown("the merge was proposed, and may still commit")),
    }
}

/// Checks that `source` fits the target, which is `current` now, and waits until all its replicas are frozen for it.
async fn ready_to_absorb(region: &RegionPeer, source: &Region, current: &Region) -> Result<(), String> {
    check(source, current)?;
    let wanted = (current.region_id(), current.region_epoch());
    let stores = source.peers.iter().map(|peer| frozen_on(region, source, StoreId(peer.store_id), wanted));
    let frozen = join_all(stores).await.into_iter().zip(&source.peers);
    let missing: Vec<u64> = frozen.filter(|(frozen, _)| !frozen).map(|(_, peer)| peer.store_id).collect();
    if missing.is_empty() { Ok(()) } else { Err(format!("timed out freezing the source on stores {missing:?}")) }
}

/// Whether there was not enough time for the barrier.
fn is_slow(reason: &refused::Reason) -> bool {
    matches!(reason, refused::Reason::TimedOut(_))
}

/// Leaves the epoch at which the source could be absorbed.
async fn abort_merge(
    region: &RegionPeer,
    source: &Region,
    (term, epoch): (Term, RegionEpoch),
    why: &str,
    response: impl Fn() -> RegionResponse,
) -> RegionResponse {
    tracing::warn!(source = %source.region_id(), target = %region.id(), why, "merge cancelled");
    let (sender, receiver) = oneshot::channel();
    region.handle().propose_bump(term, epoch, Box::new(move |ended| _ = sender.send(ended)));
    match timeout(PROPOSAL_TIMEOUT, receiver).await {
        Ok(Ok(Ok(()) | Err(ChangeRejected::Epoch))) => response(),
        Ok(Ok(Err(ChangeRejected::NotLeader))) => region.reject_not_leader(),
        Ok(Ok(Err(ChangeRejected::NotNow(why) | ChangeRejected::Invalid(why)))) => refusal(busy(&why)),
        Ok(Ok(Err(ChangeRejected::Unknown)) | Err(_)) | Err(_) => {
            refusal(unknown("the merge is being cancelled, but the outcome is not known yet"))
        }
    }
}

/// Whether the source's replica on `store` confirms in time that it is frozen for `wanted`.
async fn frozen_on(target: &RegionPeer, source: &Region, store: StoreId, wanted: (RegionId, RegionEpoch)) -> bool {
    let deadline = Instant::now() + plus_round_trips(PREPARE_TIMEOUT);
    let op = region_request::Op::Frozen(FrozenRequest {});
    let mut attempt = 0;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        let call = RequestContext::internal(left.min(plus_round_trips(FROZEN_TIMEOUT)));
        let cluster = &target.context().cluster;
        match cluster.call_store(store, source, &op, call).await {
            Ok(region_response::Result::Frozen(response)) if response.frozen => {
                return (RegionId(response.target_id), response.epoch) == (wanted.0, Some(wanted.1));
            }
            other => tracing::debug!(?other, source = %source.region_id(), %store, "not frozen yet"),
        }
        tokio::time::sleep(retry::pause(attempt).min(left)).await;
        attempt += 1;
    }
}
