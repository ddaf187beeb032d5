//! Dry runs of orders. An order first passes the same checks as when it is carried out, and [`braid_planner::risks`] then judges it.

use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DryRunRequest, DryRunResponse, RegionListRequest};
use braid_planner::risks::ClusterLists;
use braid_planner::risks::stop::REPORT_AGE;
use braid_proto::id::{StoreId, Term};
use tokio::time::sleep;

use super::{AdminFailure, members, planned_copies, regions, schedulers, stores};
use crate::context::PlacementContext;

pub async fn run(
    context: &PlacementContext,
    term: Term,
    request: DryRunRequest,
) -> Result<DryRunResponse, AdminFailure> {
    let order = request.order.ok_or("the request specifies no order that this version knows")?;
    let (mut member_states, mut wanted) = (Vec::new(), RegionListRequest::default());
    context.resync(term);
    match &order {
        Order::Stop(_) => {
            // The members' responses are then as recent as the stores' heartbeats, and a silent member does not delay the verdict.
            sleep(REPORT_AGE / 2).await;
            (member_states, ()) = tokio::join!(members::list(context), sleep(REPORT_AGE / 2));
        }
        Order::Drain(drain) => {
            stores::check_drains(context, term, &Vec::from_iter(drain.store_ids.iter().copied().map(StoreId)))?;
        }
        Order::StoreRemove(remove) => {
            stores::check_removal(context, term, StoreId(remove.store_id), remove.force)?;
            wanted.store_id = remove.store_id;
        }
        Order::RegionPlan(plan) => wanted.region_id = regions::check_plan(context, term, *plan).await?.0,
        Order::SetReplicas(set) => schedulers::check_replication_factor(context, term, set.replicas)?,
        Order::AddStores(_) => context.leader_cache(term).dispatch.ready()?,
    }
    if !context.leads(term) {
        return Err("the placement leader has changed; try again".to_owned());
    }
    let (stores, regions) = (stores::list(context, term), regions::list(context, term, &wanted));
    let verdict =
        ClusterLists::new(member_states, stores, regions, &schedulers::settings(context, term))?.judge(&order);
    planned_copies::add_to(verdict, context, term, &order).await
}
