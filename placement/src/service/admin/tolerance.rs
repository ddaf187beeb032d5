//! What the cluster survives, and how a higher replication factor will improve that.

use braid_control::pb::{FaultTolerance, MemberState};
use braid_planner::failure_domains::Labels;
use braid_planner::tolerance::{self, Process};
use braid_proto::byte_size::rounded as bytes;
use braid_proto::id::StoreId;
use braid_proto::text::counted;
use tokio::time::Instant;

use crate::context::{LeaderCache, PlacementContext};
use crate::membership::growth::{GrowthObstacle, PendingGrowth};
use crate::state::StoreRecord;

/// `None` while some regions are unknown. `members` has the current state of placement's members.
pub fn evaluate(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    members: &[MemberState],
) -> Option<FaultTolerance> {
    let (dispatch, now) = (&leader_cache.dispatch, Instant::now());
    dispatch.complete_map().ok()?;
    let records = present_stores(context);
    let store = |record: &StoreRecord| {
        let id = StoreId(record.store.id);
        let is_up = leader_cache.liveness.is_up(id, now);
        (id, Process::new(id.with_name(&record.name), dispatch.location_of(record), is_up))
    };
    let member = |member: &MemberState| {
        let own_store = records.iter().rfind(|record| record.store.peer_addr == member.peer_addr);
        let location =
            dispatch.machines().locate(&member.peer_addr, own_store.map_or_else(Labels::new, StoreRecord::labels));
        Process::new(member.name.clone(), location, member.silent.is_empty() && member.votes)
    };
    let voters: Vec<Process> = members.iter().filter(|member| !member.learns).map(member).collect();
    Some(tolerance::evaluate(leader_cache.map(), &records.iter().map(store).collect(), &voters))
}

/// Says by how much the replication factor rises, or why it cannot.
pub fn describe_growth(leader_cache: &LeaderCache, PendingGrowth { replicas, obstacle }: PendingGrowth) -> String {
    let (map, current) = (leader_cache.map(), leader_cache.dispatch.settings().config.replicas);
    let keep = format!("`braid admin scheduler set replicas={current}` keeps it");
    if obstacle == Some(GrowthObstacle::Machines) {
        return format!(
            "the replication factor cannot rise from {current} to {replicas}, and the added stores get no data, because their one machine \
             would hold every quorum: add a store on another machine; {keep}"
        );
    }
    if let Some(GrowthObstacle::Space(missing)) = obstacle {
        return format!(
            "the replication factor cannot rise from {current} to {replicas}, because the stores lack {} above their reserve: add stores or \
             space; {keep}, and `replicas={replicas}` raises it anyway",
            bytes(missing)
        );
    }
    let data: u64 = map.regions().map(|region| region.reported.bytes).sum();
    format!(
        "the replication factor rises from {current} to {replicas}, which copies {} for {}; {keep}",
        bytes(data * replicas.saturating_sub(current) as u64),
        counted(map.regions().len(), "region", "regions")
    )
}

fn present_stores(context: &PlacementContext) -> Vec<StoreRecord> {
    context.replica.read(|state| state.present_stores().cloned().collect())
}
