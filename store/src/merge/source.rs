//! The source's leader: has its frozen region absorbed, or thaws it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_host::Frozen;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::{AbsorbRequest, AbsorbResponse, FrozenRequest, Region, region_request, region_response};
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::regions::RegionCall;
use braid_store_client::retry;
use braid_store_core::pipeline::timed_out;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::PROPOSAL_TIMEOUT;
use crate::region::{BarrierError, RegionPeer};
use crate::regions::RegionRegistry;

/// How long one attempt to have a region absorbed may take.
const ABSORB_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an absorbed source waits until its own store has applied the merge.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many attempts, the pauses do not get longer.
const LONG_PAUSES: u32 = 8;

/// How long the target's leader may take to say whether it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the leader of `target`, which has a peer here, whether it could absorb a region. This happens before that region is frozen: from
/// then on nobody serves its keys until the target has given up.
///
/// # Errors
/// Why it could not.
pub async fn is_ready(regions: &RegionRegistry, target: &Region) -> Result<(), BarrierError> {
    let into = target.region_id();
    let unanswered = |what: &str| Err(BarrierError::Rejected(timed_out(&format!("{into} {what}"))));
    let Some(peer) = regions.get(into) else { return unanswered("has no peer on this store") };
    let Some(leader) = peer.handle().leader() else { return unanswered("has no leader") };
    let op = region_request::Op::Frozen(FrozenRequest {});
    let cluster = &peer.context().cluster;
    let asked = cluster.call_store(
        StoreId(leader.store_id),
        target,
        &op,
        RequestContext::internal(plus_round_trips(READY_TIMEOUT)),
    );
    match asked.await {
        Ok(region_response::Result::Frozen(response)) if response.held.is_empty() => Ok(()),
        Ok(region_response::Result::Frozen(response)) => Err((response.held, response.lasts).into()),
        _ => unanswered("has an unresponsive leader"),
    }
}

/// Held by the task that carries out the merge of a frozen region.
#[derive(Default)]
pub struct MergeDriverLock(AtomicBool);

/// Starts the task that carries out the merge of a region, if the region is frozen, this peer leads it, and there is no such task yet.
pub fn spawn_driver(source: &RegionPeer) {
    if try_become_driver(source) {
        source.context().runtime.spawn(drive(source.weak()));
    }
}

/// Whether the caller carries out the merge from now on.
fn try_become_driver(source: &RegionPeer) -> bool {
    source.frozen_term().is_some() && !source.merge_driver().0.swap(true, Ordering::SeqCst)
}

/// Carries out the merge of a frozen region as long as this peer leads it, until it is absorbed or thawed.
async fn drive(source: Weak<RegionPeer>) {
    let mut attempt = 0;
    loop {
        let Some(peer) = source.upgrade() else { return };
        match (peer.frozen_term(), peer.handle().frozen()) {
            (Some(term), Some(frozen)) => {
                let cluster = Arc::clone(&peer.context().cluster);
                let region = (*peer.handle().region()).clone();
                let local = peer.neighbour(frozen.target).map(|target| (*target.handle().region()).clone());
                drop(peer);
                step(&source, &cluster, (term, frozen), region, local).await;
            }
            (Some(_), None) => drop(peer),
            (None, _) => {
                peer.merge_driver().0.store(false, Ordering::SeqCst);
                // This peer may have been elected since the check.
                if !try_become_driver(&peer) {
                    return;
                }
            }
        }
        tokio::time::sleep(retry::pause(attempt.min(LONG_PAUSES))).await;
        attempt += 1;
    }
}

/// One attempt. `local` is the target as this store knows it.
async fn step(
    source: &Weak<RegionPeer>,
    cluster: &RegionClient,
    (term, frozen): (Term, Frozen),
    region: Region,
    local: Option<Region>,
) {
    let call = RequestContext::internal(ABSORB_TIMEOUT);
    let (id, into) = (region.region_id(), frozen.target);
    match target_key(cluster, &region, &frozen, local.as_ref(), call).await {
        Some(anchor) => {
            let op = region_request::Op::Absorb(AbsorbRequest {
                source: Some(region),
                target_id: into.0,
                epoch: Some(frozen.epoch),
            });
            let region_call = RegionCall { anchor: &anchor, within: |_: &_| true, op: &op };
            match cluster.call(region_call, call).await {
                Ok(region_response::Result::Absorb(AbsorbResponse { absorbed: true })) => {
                    if let Some(peer) = source.upgrade()
                        && timeout(DESTROY_TIMEOUT, peer.destroyed()).await.is_err()
                    {
                        step_down(&peer, term);
                    }
                    return;
                }
                Ok(region_response::Result::Absorb(_)) => {}
                other => tracing::warn!(?other, source = %id, target = %into, "merge not committed yet"),
            }
        }
        // The target may have been merged itself, or it is about to get a peer here.
        None => tracing::warn!(source = %id, target = %into, "the merge target is not among the adjacent regions"),
    }
    let Some(peer) = source.upgrade() else { return };
    let (sender, receiver) = oneshot::channel();
    peer.handle().propose_thaw(term, Box::new(move |ended| _ = sender.send(ended)));
    drop(peer);
    match timeout(PROPOSAL_TIMEOUT, receiver).await {
        Ok(Ok(Ok(()))) => {
            tracing::info!(source = %id, target = %into, "merge rolled back; the region is serving again");
            metrics::counter!("braid_merges_total", "outcome" => "thawed").increment(1);
        }
        ended => tracing::info!(?ended, source = %id, "merge rollback is pending"),
    }
}

/// Stops leading a region that was absorbed, on a store that lags behind. Requests that are rejected as busy would return here until the
/// store has caught up; those that find no leader ask the other stores.
fn step_down(source: &RegionPeer, term: Term) {
    tracing::info!(source = %source.id(), "merge committed, but not yet applied on this store");
    source.with_pipeline(|pipeline, effects| {
        if pipeline.frozen_term() == Some(term) {
            pipeline.abandon_term(effects);
        }
    });
}

/// A key of the target.
async fn target_key(
    cluster: &RegionClient,
    source: &Region,
    frozen: &Frozen,
    local: Option<&Region>,
    call: RequestContext,
) -> Option<Bytes> {
    if let Some(target) = local {
        // If the target was just split off, this process may not know it yet.
        cluster.router.learn(vec![target.clone()]);
        return Some(target.start.clone());
    }
    // This store has no replica of the target any more, or not yet. The target is one of the neighbours.
    if !source.end.is_empty() && cluster.find(&source.end, call).await.is_ok_and(|r| r.region == frozen.target) {
        return Some(source.end.clone());
    }
    if source.start.is_empty() {
        return None;
    }
    let before = KeyRange { start: Bytes::new(), end: source.start.clone() };
    let (route, piece) = cluster.split_by_region(&before, call).await.ok()?.pop()?;
    (route.region == frozen.target).then_some(piece.start)
}
