//! One order of an operator: from the queue to the region's leader, and its answer back to the planner.

use std::time::Duration;

use braid_planner::{Answer, Order, SplitAt, Step};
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
use crate::store_admin::OrderError;

/// How long a store has to answer an order. Longer than the time after which it gives up itself.
const ATTEMPT: Duration = Duration::from_secs(12);

/// Sends an order, and passes the answer to the planner.
pub async fn send(shared: &PlacementContext, term: Term, order: Order) {
    let answer = call_store(shared, term, &order).await;
    {
        let mut leader_cache = shared.leader_cache(term);
        leader_cache.dispatch.on_order_response(&order, answer);
        log_result(&leader_cache.dispatch, &order);
    }
    shared.work.notify_one();
    shared.auth_notifiers.notify_waiters();
}

/// Logs the result of an order.
fn log_result(dispatch: &OperatorDispatcher, order: &Order) {
    let (operator, region, step) = (order.operator, order.region.region_id(), &order.step);
    let operators = dispatch.planner().operators();
    if let Some(under_way) = operators.on(region).filter(|other| other.id == operator) {
        tracing::debug!(%operator, %region, %step, said = under_way.waits_for(), "received command response");
    }
}

async fn call_store(shared: &PlacementContext, term: Term, order: &Order) -> Answer {
    // A removed store also leads regions, as long as they depend on it.
    let Some(leader) = shared.record(order.leader).map(|record| record.as_seen()) else {
        return Answer::Later(format!("{} is not a store of this cluster", order.leader));
    };
    let given = match &order.step {
        Step::AddLearner { store, peer } => {
            if let Err(why) = shared.bind_id(term, *store).await {
                return Answer::Later(why.to_string());
            }
            change_peers(shared, &leader, order, Change::AddLearner(Peer::learner(peer.0, store.0))).await
        }
        Step::ChangePeers { promote, demote } => {
            let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect();
            let voters = ChangeVoters { promote: ids(promote), demote: ids(demote) };
            change_peers(shared, &leader, order, Change::Voters(voters)).await
        }
        Step::RemovePeer { store } => change_peers(shared, &leader, order, Change::RemoveStore(store.0)).await,
        Step::TransferLeader { store } => transfer(shared, &leader, order, *store).await,
        Step::Split { at, child, child_peers } => {
            let request = split_request(&order.region, at, *child, child_peers);
            shared.orders.split_region(&leader, request, ATTEMPT).await.map(halves)
        }
        Step::Merge { .. } => {
            let (region_id, epoch, target) = (order.region.id, order.region.epoch, order.target.clone());
            let request = MergeRegionRequest { region_id, epoch, target };
            let answer = shared.orders.merge_region(&leader, request, ATTEMPT).await;
            answer.map(|answer| region(answer.refusal, answer.region, answer.failed))
        }
    };
    given.unwrap_or_else(|silence| match silence.unknown_order {
        true => Answer::Never(silence.to_string()),
        false => Answer::Later(silence.to_string()),
    })
}

async fn change_peers(
    shared: &PlacementContext,
    leader: &Store,
    order: &Order,
    change: Change,
) -> Result<Answer, OrderError> {
    let (region_id, epoch) = (order.region.id, order.region.epoch);
    let request = ChangePeersRequest { region_id, epoch, change: Some(change) };
    let answer = shared.orders.change_peers(leader, request, ATTEMPT).await?;
    Ok(region(answer.refusal, answer.region, answer.failed))
}

async fn transfer(shared: &PlacementContext, leader: &Store, order: &Order, to: StoreId) -> Result<Answer, OrderError> {
    let (region_id, epoch) = (order.region.id, order.region.epoch);
    let request = TransferLeaderRequest { region_id, epoch, to_store: to.0 };
    let answer = shared.orders.transfer_leader(leader, request, ATTEMPT).await?;
    Ok(match answer.refusal {
        Some(refusal) => Answer::Refused(refusal),
        None if answer.failed.is_empty() => Answer::Leads(to),
        None => Answer::NotTaken(answer.failed),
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

fn halves(answer: SplitRegionResponse) -> Answer {
    match answer {
        SplitRegionResponse { invalid, .. } if !invalid.is_empty() => Answer::Never(invalid),
        SplitRegionResponse { refusal: Some(refusal), .. } => Answer::Refused(refusal),
        SplitRegionResponse { left: Some(left), right: Some(right), .. } => {
            tracing::info!(left = %left.region_id(), right = %right.region_id(), "region split");
            Answer::Halves(left, right)
        }
        _ => Answer::Later("the store's response contains only one half".to_owned()),
    }
}

fn region(refusal: Option<Refusal>, region: Option<Region>, failed: String) -> Answer {
    match (refusal, region) {
        _ if !failed.is_empty() => Answer::Never(failed),
        (Some(refusal), _) => Answer::Refused(refusal),
        (None, Some(region)) => Answer::Region(region),
        (None, None) => Answer::Later("the store's response does not contain the region".to_owned()),
    }
}
