//! What the cluster survives, and what will change to improve that once the cluster version rises.

use braid_control::pb::{FaultTolerance, MemberState};
use braid_planner::RegionMap;
use braid_planner::failure_domains::Labels;
use braid_planner::tolerance::{self, Process};
use braid_proto::byte_size::rounded as bytes;
use braid_proto::cluster_version::Gate;
use braid_proto::id::{StoreId, Term};
use braid_proto::text::counted;
use tokio::time::Instant;

use crate::context::{LeaderCache, PlacementContext};
use crate::membership::growth::{self, GrowthObstacle, PendingGrowth};
use crate::state::{PlacementState, StoreRecord};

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

/// The replicas that will be added or moved once the cluster version allows [`Gate::Since0_7`].
pub fn moves_after_rise(context: &PlacementContext, term: Term) -> Vec<String> {
    if context.replica.read(PlacementState::cluster_version).allows(Gate::Since0_7) {
        return Vec::new();
    }
    context.resync(term);
    let leader_cache = context.leader_cache(term);
    if let Err(why) = leader_cache.dispatch.complete_map() {
        return vec![format!("it is not known yet whether replicas will move: {why}")];
    }
    let added =
        growth::pending_replicas(context, &leader_cache.dispatch).map(|growth| describe_growth(&leader_cache, growth));
    added.into_iter().chain(describe_isolation(context, &leader_cache)).collect()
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

/// Counts the regions that can be isolated better, by the locations that schedulers will use.
fn describe_isolation(context: &PlacementContext, leader_cache: &LeaderCache) -> Option<String> {
    let (map, replicas) = (leader_cache.map(), leader_cache.dispatch.settings().config.replicas);
    let mut located = RegionMap::new(map.location_labels().to_vec());
    located.set_replicas(replicas);
    for record in present_stores(context) {
        let id = StoreId(record.store.id);
        located.put_store(id, leader_cache.dispatch.location_of(&record), record.weight);
        located.store_mut(id).draining = map.store(id).is_some_and(|store| store.draining);
    }
    let (best, mask) = (located.crowding_min(replicas), located.crowding_mask());
    let crowded = map.regions().filter(|region| located.crowding(&region.voter_stores()) & mask > best & mask);
    let (count, data) = crowded.fold((0_u64, 0), |(count, data), region| (count + 1, data + region.reported.bytes));
    (count > 0).then(|| {
        format!(
            "replicas of {} ({}) move apart, because they share a machine or may share a zone; `braid admin scheduler pause labels` delays that",
            counted(count, "region", "regions"),
            bytes(data)
        )
    })
}

fn present_stores(context: &PlacementContext) -> Vec<StoreRecord> {
    context.replica.read(|state| state.present_stores().cloned().collect())
}
