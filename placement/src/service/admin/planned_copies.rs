//! The replicas that an order would make the schedulers copy, for its dry run.

use std::collections::BTreeMap;

use braid_control::pb::dry_run_request::Order;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{DryRunResponse, PlannedCopies, RegionPlanRequest};
use braid_planner::StoreAvailability;
use braid_planner::forecast::Projection;
use braid_proto::byte_size::rounded;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::pb::StoreStats;
use braid_proto::text::counted;

use super::balance;
use crate::context::{AdminFailure, LeaderCache, PlacementContext};
use crate::membership::growth::REPLICAS_OF_THREE;
use crate::stores::room;

/// Most stores that one dry run adds.
const ADDED_MAX: u32 = 100;

/// Adds the copies to the `verdict` on `order`, and begins its effect with their number.
pub async fn add_to(
    mut verdict: DryRunResponse,
    context: &PlacementContext,
    term: Term,
    order: &Order,
) -> Result<DryRunResponse, AdminFailure> {
    if !verdict.failed.is_empty() || matches!(order, Order::Stop(_)) {
        return Ok(verdict);
    }
    let Some(projection) = project(&context.leader_cache(term), order, &mut verdict)? else { return Ok(verdict) };
    let names = BTreeMap::from_iter(projection.map.stores().map(|store| (store.id, store.name.clone())));
    let name = |id: &StoreId| names.get(id).cloned().unwrap_or_default();
    let forecast = balance::forecast(projection).await?;
    let copies = forecast.copies.iter().map(|((to, from), copies)| PlannedCopies {
        to: name(to),
        from: name(from),
        replicas: copies.replicas,
        bytes: copies.bytes,
    });
    verdict.copies = copies.collect();
    let total = forecast.total();
    let amount = format!("{} ({})", counted(total.replicas, "replica", "replicas"), rounded(total.bytes));
    let effect = match (order, forecast.estimated.replicas) {
        (Order::AddStores(_), _) if total.replicas == 0 => format!("No replica will be copied. {}", verdict.effect),
        _ if total.replicas == 0 => verdict.effect,
        (Order::RegionPlan(_), _) => format!("{} The schedulers will then copy {amount}.", verdict.effect),
        (_, 0) => format!("{amount} will be copied in all. {}", verdict.effect),
        (_, estimated) => {
            format!("{amount} will be copied in all; the last {estimated} are an estimate. {}", verdict.effect)
        }
    };
    Ok(DryRunResponse { effect: effect.trim().to_owned(), ..verdict })
}

/// The planner's state after `order`; `None` if the order's own effect says all that it copies.
fn project(
    leader_cache: &LeaderCache,
    order: &Order,
    verdict: &mut DryRunResponse,
) -> Result<Option<Projection>, AdminFailure> {
    let mut projection = leader_cache.dispatch.planner().project(leader_cache.dispatch.now_ms());
    match order {
        Order::Drain(drain) => {
            drain.store_ids.iter().for_each(|id| projection.map.store_mut(StoreId(*id)).draining = true)
        }
        Order::StoreRemove(remove) => {
            projection.map.store_mut(StoreId(remove.store_id)).state = StoreAvailability::Removed
        }
        Order::SetReplicas(set) => {
            (projection.config.replicas, projection.config.keeps_only_copies) = (set.replicas as usize, false);
        }
        Order::RegionPlan(RegionPlanRequest { plan: Some(Plan::MovePeer(peer)) }) => {
            projection.move_replica(RegionId(peer.region_id), StoreId(peer.from_store), StoreId(peer.to_store));
        }
        Order::AddStores(add) => add_stores(leader_cache, &mut projection, add.count, verdict)?,
        Order::RegionPlan(_) | Order::Stop(_) => return Ok(None),
    }
    Ok(Some(projection))
}

/// Adds `count` stores to the projection. The verdict gets what is assumed about them, and the room with them.
fn add_stores(
    leader_cache: &LeaderCache,
    projection: &mut Projection,
    count: u32,
    verdict: &mut DryRunResponse,
) -> Result<(), AdminFailure> {
    if count > ADDED_MAX {
        return Err(format!("a dry run adds at most {ADDED_MAX} stores, not {count}"));
    }
    let (mut added, mut models) = (BTreeMap::new(), Vec::new());
    for number in 1..=count {
        let (id, model) =
            projection.add_store(format!("new-{number}")).ok_or("every store is being drained or is lost")?;
        let store = projection.map.store_mut(id);
        let (capacity_bytes, available_bytes) = (store.capacity_bytes, store.available_bytes);
        added.insert(id, StoreStats { capacity_bytes, available_bytes, ..StoreStats::default() });
        models.push(format!("new-{number} like {}", projection.map.title(model)));
    }
    if count > 0 {
        verdict.effect = format!(
            "Each new store is assumed to have a disk of its own, and the size and zone of another: {}.",
            models.join(", ")
        );
    }
    let (map, config, now_ms) = (&projection.map, &mut projection.config, leader_cache.dispatch.now_ms());
    let may_grow = count > 0 && leader_cache.dispatch.has_default_replicas() && config.replicas < REPLICAS_OF_THREE;
    if may_grow && map.in_service().count() >= REPLICAS_OF_THREE {
        (config.replicas, config.keeps_only_copies) = (REPLICAS_OF_THREE, false);
        verdict.effect += " The replication factor rises to 3.";
    }
    let stats = |id: StoreId| added.get(&id).copied().or_else(|| leader_cache.liveness.stats(id));
    verdict.room = Some(room::of(map, config, stats, now_ms));
    Ok(())
}
