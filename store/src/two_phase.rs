//! Calls between stores for transactions over several regions: a primary delivers its decisions, a participant asks for the outcome of a
//! transaction. The rules are in the pipeline.

use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::pb::{
    CommitRequest, HoldRequest, HoldResponse, LockToken, OutcomeRequest, OutcomeResponse, RegionEpoch, RegionResponse,
    TxnId, TxnShare, outcome_response, region_request, region_response,
};
use braid_store_client::RequestContext;
use braid_store_client::regions::RegionCall;
use braid_store_core::epoch;
use braid_store_core::pipeline::{CONFIRM_INTERVAL_MS, TxnOutcome};
use braid_world::backoff::Backoff;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;

use crate::region::{RegionPeer, StoreContext, refusal};
use crate::regions::RegionRegistry;
use crate::request_scope::RequestScope;

/// Time between two ticks of the locks: see [`braid_store_core::pipeline::UNRESPONSIVE_TICKS_MAX`].
pub const TICK: Duration = Duration::from_millis(500);
const _: () = assert!(TICK.as_millis() == CONFIRM_INTERVAL_MS as u128, "each tick confirms the clock of leases");
/// How long one attempt to deliver a share may take.
const DELIVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a question to a primary may take.
const TXN_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a failed attempt to deliver a share: its region had no leader for [`DELIVER_TIMEOUT`]. It stays short, because the share's
/// keys are locked until it is delivered.
const DELIVER_BACKOFF: Backoff = Backoff::from_millis(200, 2_000);
/// Pause before each question about a lock that blocks writes.
const POLL_BACKOFF: Backoff = Backoff::from_millis(10, 100);

/// Ticks every region that has locks or leases.
pub async fn tick(regions: Arc<RegionRegistry>, context: Arc<StoreContext>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        context.confirm_lease_clock().await;
        regions.ticking().iter().for_each(|region| region.tick());
    }
}

/// Delivers a share until it is done, or until this peer no longer leads. Then the next leader finds the record (rule M6).
pub async fn deliver(record: Weak<RegionPeer>, token: LockToken, txn: TxnId, revision: i64, share: TxnShare) {
    let (anchor, under) = (share.key.clone(), share.token.unwrap_or_default());
    let op = region_request::Op::Commit(CommitRequest { txn: Some(txn), revision, share: Some(share) });
    let mut backoff = DELIVER_BACKOFF;
    loop {
        let Some(region) = record.upgrade() else { return };
        let Some(term) = region.pipeline().leading() else { return };
        let cluster = Arc::clone(&region.context().cluster);
        drop(region);
        let region_call = RegionCall { anchor: &anchor, within: |_: &_| true, op: &op };
        let response = cluster.call(region_call, RequestContext::internal(plus_round_trips(DELIVER_TIMEOUT))).await;
        let Some(region) = record.upgrade() else { return };
        if region.pipeline().leading() != Some(term) {
            return;
        }
        match response {
            Ok(region_response::Result::Commit(_)) => {
                return region.with_pipeline(|pipeline, _| pipeline.on_share_delivered(token, under));
            }
            other => {
                tracing::warn!(?other, region = %region.id(), revision, "a transaction participant has not finished yet")
            }
        }
        drop(region);
        tokio::time::sleep(backoff.advance()).await;
    }
}

#[derive(Clone)]
pub struct TxnStatusQuery {
    pub token: LockToken,
    pub txn: TxnId,
    /// A key in the primary's region, which has the transaction's record.
    pub primary: Bytes,
    /// The revision of a read that waits for the answer; 0: there is none.
    pub read_at: i64,
}

/// Asks the primary for the outcome of a transaction, and tells the pipeline. Returns whether it has answered.
pub async fn check_txn_status(region: &RegionPeer, request: TxnStatusQuery) -> bool {
    let TxnStatusQuery { token, txn, primary, read_at } = request;
    let op = region_request::Op::Outcome(region.with_pipeline(|pipeline, _| OutcomeRequest {
        txn: Some(txn),
        read_at,
        region_id: pipeline.region().id,
        region_version: pipeline.region().region_epoch().version,
        expects_decision: pipeline.expects_decision(token),
        blocks_nothing: pipeline.blocks_nothing(token),
    }));
    let region_call = RegionCall { anchor: &primary, within: |_: &_| true, op: &op };
    let response = region
        .context()
        .cluster
        .call(region_call, RequestContext::internal(plus_round_trips(TXN_STATUS_TIMEOUT)))
        .await;
    let Ok(region_response::Result::Outcome(response)) = response else {
        tracing::debug!(region = %region.id(), answer = ?response, "the transaction's primary region is not responding");
        return false;
    };
    let outcome = match response.outcome() {
        outcome_response::Outcome::Over => TxnOutcome::Over,
        outcome_response::Outcome::Later => TxnOutcome::Undecided,
        outcome_response::Outcome::Committed => TxnOutcome::Committed(response.revision),
    };
    region.with_pipeline(|pipeline, _| pipeline.on_outcome(token, outcome, read_at));
    true
}

/// Repeats a question about a lock that blocks writes. Most locks are gone before the first one.
pub async fn poll_txn_status(region: Weak<RegionPeer>, request: TxnStatusQuery) {
    let mut backoff = POLL_BACKOFF;
    loop {
        tokio::time::sleep(backoff.advance()).await;
        let Some(region) = region.upgrade().filter(|region| region.pipeline().needs_polling(request.token)) else {
            return;
        };
        check_txn_status(&region, request.clone()).await;
    }
}

/// Answers such a question as the primary's leader. The state is sampled first, and leadership is checked last.
pub async fn outcome(region: Arc<RegionPeer>, request: OutcomeRequest, epoch: RegionEpoch) -> RegionResponse {
    loop {
        let asked = region.with_pipeline(|pipeline, effects| {
            // A frozen region answers the one that is yet to absorb it, which may wait for this. Others may ask about a record that the
            // merged region has created, before this peer has learned of the merge.
            let is_awaited = region.handle().frozen().is_some_and(|frozen| {
                frozen.target.0 == request.region_id && request.region_version <= frozen.epoch.version
            });
            let frozen = pipeline.frozen_term().filter(|_| is_awaited && epoch::serves(pipeline.region(), epoch));
            let term = frozen.map_or_else(|| pipeline.serving_term(epoch, |_| true), Ok)?;
            let outcome = pipeline.resolve(&request, effects);
            let waiting = match outcome {
                TxnOutcome::Wait(seq) => {
                    let (sender, receiver) = oneshot::channel();
                    pipeline.wait_applied(seq, sender, effects);
                    Some(receiver)
                }
                _ => None,
            };
            Ok((term, outcome, waiting))
        });
        let (term, outcome, waiting) = match asked {
            Ok(asked) => asked,
            Err(rejected) => return refusal(rejected),
        };
        let (outcome, revision) = match (outcome, waiting) {
            (TxnOutcome::Wait(_), Some(receiver)) => {
                _ = receiver.await;
                continue;
            }
            (TxnOutcome::Committed(revision), _) => (outcome_response::Outcome::Committed, revision),
            (TxnOutcome::Undecided, _) => (outcome_response::Outcome::Later, 0),
            (TxnOutcome::Over | TxnOutcome::Wait(_), _) => (outcome_response::Outcome::Over, 0),
        };
        let response = OutcomeResponse { outcome: outcome.into(), revision };
        return region.response_if_leader(term, epoch, region_response::Result::Outcome(response)).await;
    }
}

/// Records that a coordinator is still at work, and names this leader.
pub async fn txn_heartbeat(region: Arc<RegionPeer>, hold: HoldRequest, epoch: RegionEpoch) -> RegionResponse {
    let held = region.with_leader_state(RequestScope { epoch, keys: &[] }, |pipeline, _| HoldResponse {
        over: !pipeline.on_txn_heartbeat(hold.txn.unwrap_or_default()),
        leader: pipeline.leader_token(),
    });
    match held {
        Ok((term, held)) => region.response_if_leader(term, epoch, region_response::Result::Hold(held)).await,
        Err(rejected) => *rejected,
    }
}
