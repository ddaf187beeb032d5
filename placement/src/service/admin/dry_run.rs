//! Dry runs of orders. An order first passes the same checks as when it is carried out, and [`braid_planner::risks`] then judges it.

use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DryRunRequest, DryRunResponse, RegionListRequest, Risk};
use braid_planner::risks::stop::REPORT_AGE;
use braid_planner::risks::{ClusterLists, RiskKind};
use braid_proto::id::{StoreId, Term};
use tokio::time::sleep;

use super::{planned_copies, stores};
use crate::context::{AdminFailure, LeaderCache, PlacementContext};
use crate::membership::members;
use crate::regions::{calls as regions, schedulers};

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
            (wanted.store_id, member_states) = (remove.store_id, members::last_known(context, term).await);
        }
        Order::RegionPlan(plan) => wanted.region_id = regions::check_plan(context, term, *plan).await?.0,
        Order::SetReplicas(set) => schedulers::check_replication_factor(context, term, set.replicas)?,
        Order::AddStores(_) => context.leader_cache(term).dispatch.ready()?,
    }
    if !context.leads(term) {
        return Err("the placement leader has changed; try again".to_owned());
    }
    let (stores, regions) = (stores::list(context, term), regions::list(context, term, &wanted));
    let mut verdict =
        ClusterLists::new(member_states, stores, regions, &schedulers::settings(context, term))?.judge(&order);
    verdict.risks.extend(risk_to_space(&context.leader_cache(term), &order));
    planned_copies::add_to(verdict, context, term, &order).await
}

/// The risk that the data does not fit after `order`. What is unknown counts as fitting, because scripts run drains without `--yes`.
fn risk_to_space(leader_cache: &LeaderCache, order: &Order) -> Option<Risk> {
    let replicas = leader_cache.dispatch.settings().config.replicas;
    let shortfall = |replicas, leaving: &[StoreId]| leader_cache.shortfall(replicas, leaving).ok().flatten();
    let advice = "First add a store, raise their quota, or delete keys and compact.";
    match order {
        Order::Drain(drain) => {
            let after = shortfall(replicas, &Vec::from_iter(drain.store_ids.iter().copied().map(StoreId)))?;
            // The space may be short already, in another zone. And a command may repeat a drain, only to follow it.
            shortfall(replicas, &[]).is_none_or(|now| after.fitting_bytes < now.fitting_bytes).then(|| {
                RiskKind::Space.error(format!(
                    "The other stores lack the space: only {after}. The drain would fill them to their reserve, and then wait. {advice}"
                ))
            })
        }
        Order::SetReplicas(set) if set.replicas as usize > replicas => {
            let after = shortfall(set.replicas as usize, &[])?;
            Some(RiskKind::Space.warning(format!("The stores lack the space: only {after}. {advice}")))
        }
        _ => None,
    }
}
