//! One order of an operator: from the queue to the region's leader, and its answer back to the planner.

use std::time::Duration;

use braid_planner::{OperatorOrder, OperatorStep, OrderResponse, RegionView, SplitAt};
use braid_proto::id::{PeerId, RegionId, StoreId, Term};
use braid_proto::pb::change_peers_request::Change;
use braid_proto::pb::split_region_request::By as SplitBy;
use braid_proto::pb::{
    ChangePeersRequest, ChangeVoters, MergeRegionRequest, Peer, Refusal, Region, SplitRegionRequest,
    SplitRegionResponse, Store, TransferLeaderRequest,
};
use bytes::Bytes;

use super::OperatorDispatcher;
use crate::context::PlacementContext;
use crate::context::store_admin::OrderError;

/// How long a store has to answer an order. Longer than the time after which it gives up itself.
const ATTEMPT: Duration = Duration::from_secs(12);
/// How often an unanswered order checks whether its recipient still leads the region.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Sends an order, and passes the answer to the planner.
pub async fn send(context: &PlacementContext, term: Term, order: OperatorOrder) {
    let answer = tokio::select! {
        biased;
        answer = call_store(context, term, &order) => answer,
        why = leader_change(context, term, &order) => OrderResponse::RetryNow(why),
    };
    {
        let mut leader_cache = context.leader_cache(term);
        leader_cache.dispatch.on_order_response(&order, answer);
        log_result(&leader_cache.dispatch, &order);
    }
    context.work.notify_one();
    context.report_arrived.notify_waiters();
}

/// Waits until another store leads the order's region. A hung leader would otherwise block the operator until its connection fails.
async fn leader_change(context: &PlacementContext, term: Term, order: &OperatorOrder) -> String {
    let id = order.region.region_id();
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        let leader = context.leader_cache(term).map().region(id).map(RegionView::leader_store);
        if leader.is_some_and(|leader| leader.is_valid() && leader != order.leader) {
            return format!("the leader of {id} has changed");
        }
    }
}

/// Logs the result of an order.
fn log_result(dispatch: &OperatorDispatcher, order: &OperatorOrder) {
    let (operator, region, step) = (order.operator, order.region.region_id(), &order.step);
    let operators = dispatch.planner().operators();
    if let Some(under_way) = operators.on(region).filter(|other| other.id == operator) {
        tracing::debug!(%operator, %region, %step, said = under_way.waits_for(), "received command response");
    }
}

async fn call_store(context: &PlacementContext, term: Term, order: &OperatorOrder) -> OrderResponse {
    // A removed store also leads regions, as long as they depend on it.
    let Some(leader) = context.record(order.leader).map(|record| record.as_seen()) else {
        return OrderResponse::RetryLater(format!("{} is not a store of this cluster", order.leader));
    };
    let given = match &order.step {
        OperatorStep::AddLearner { store, peer } => {
            if let Err(why) = context.bind_id(term, *store).await {
                return OrderResponse::RetryLater(why.to_string());
            }
            change_peers(context, &leader, order, Change::AddLearner(Peer::learner(peer.0, store.0))).await
        }
        OperatorStep::ChangePeers { promote, demote } => {
            let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect();
            let voters = ChangeVoters { promote: ids(promote), demote: ids(demote) };
            change_peers(context, &leader, order, Change::Voters(voters)).await
        }
        OperatorStep::RemovePeer { store } => change_peers(context, &leader, order, Change::RemoveStore(store.0)).await,
        OperatorStep::TransferLeader { store } => transfer(context, &leader, order, *store).await,
        OperatorStep::Split { at, child, child_peers } => {
            let request = split_request(&order.region, at, *child, child_peers);
            context.orders.split_region(&leader, request, ATTEMPT).await.map(halves)
        }
        OperatorStep::Merge { .. } => {
            let (region_id, epoch, target) = (order.region.id, order.region.epoch, order.target.clone());
            let request = MergeRegionRequest { region_id, epoch, target };
            let answer = context.orders.merge_region(&leader, request, ATTEMPT).await;
            answer.map(|answer| region(answer.refusal, answer.region, answer.failed))
        }
    };
    given.unwrap_or_else(|silence| OrderResponse::RetryLater(silence.to_string()))
}

async fn change_peers(
    context: &PlacementContext,
    leader: &Store,
    order: &OperatorOrder,
    change: Change,
) -> Result<OrderResponse, OrderError> {
    let (region_id, epoch) = (order.region.id, order.region.epoch);
    let request = ChangePeersRequest { region_id, epoch, change: Some(change) };
    let answer = context.orders.change_peers(leader, request, ATTEMPT).await?;
    Ok(region(answer.refusal, answer.region, answer.failed))
}

async fn transfer(
    context: &PlacementContext,
    leader: &Store,
    order: &OperatorOrder,
    to: StoreId,
) -> Result<OrderResponse, OrderError> {
    let (region_id, epoch) = (order.region.id, order.region.epoch);
    let request = TransferLeaderRequest { region_id, epoch, to_store: to.0 };
    let answer = context.orders.transfer_leader(leader, request, ATTEMPT).await?;
    Ok(match answer.refusal {
        Some(refusal) => OrderResponse::Rejected(refusal),
        None if answer.failed.is_empty() => OrderResponse::Leads(to),
        None => OrderResponse::TransferFailed(answer.failed),
    })
}

fn split_request(region: &Region, at: &SplitAt, child: RegionId, child_peers: &[PeerId]) -> SplitRegionRequest {
    let (split_key, by) = match at {
        SplitAt::Key(key) => (key.clone(), SplitBy::Size),
        SplitAt::Size => (Bytes::new(), SplitBy::Size),
        SplitAt::Load => (Bytes::new(), SplitBy::Load),
    };
    SplitRegionRequest {
        region_id: region.id,
        epoch: region.epoch,
        split_key,
        by: by as i32,
        child_id: child.0,
        child_peer_ids: child_peers.iter().map(|peer| peer.0).collect(),
    }
}

fn halves(answer: SplitRegionResponse) -> OrderResponse {
    match answer {
        SplitRegionResponse { invalid, load_is_indivisible: true, .. } => OrderResponse::IndivisibleLoad(invalid),
        SplitRegionResponse { invalid, .. } if !invalid.is_empty() => OrderResponse::Never(invalid),
        SplitRegionResponse { refusal: Some(refusal), .. } => OrderResponse::Rejected(refusal),
        SplitRegionResponse { left: Some(left), right: Some(right), .. } => {
            tracing::info!(left = %left.region_id(), right = %right.region_id(), "region split");
            OrderResponse::Halves(left, right)
        }
        _ => OrderResponse::RetryLater("the store's response contains only one half".to_owned()),
    }
}

fn region(refusal: Option<Refusal>, region: Option<Region>, failed: String) -> OrderResponse {
    match (refusal, region) {
        _ if !failed.is_empty() => OrderResponse::Never(failed),
        (Some(refusal), _) => OrderResponse::Rejected(refusal),
        (None, Some(region)) => OrderResponse::Region(region),
        (None, None) => OrderResponse::RetryLater("the store's response does not contain the region".to_owned()),
    }
}
