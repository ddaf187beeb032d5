//! What the cluster survives, and how a higher replication factor will improve that.

use braid_control::pb::{FaultTolerance, MemberState};
use braid_planner::failure_domains::Labels;
use braid_planner::tolerance::{self, Process};
use braid_proto::byte_size::rounded as bytes;
use braid_proto::cluster_version::Gate;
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
        let is_up = leader_cache.liveness.is_up(id, now) && !dispatch.unreachable.contains_key(&id);
        (id, Process::new(id.with_name(&record.name), dispatch.location_of(record), is_up))
    };
    let mut machines = dispatch.machines().clone();
    if context.cluster_version().allows(Gate::Since0_8) {
        members.iter().for_each(|member| machines.add_process(&member.peer_addr, member.kernel));
    }
    let member = |member: &MemberState| {
        let own_store = records.iter().rfind(|record| record.store.peer_addr == member.peer_addr);
        let location = machines.locate(&member.peer_addr, own_store.map_or_else(Labels::new, StoreRecord::labels));
        let is_up = member.silent.is_empty() && member.votes && !cannot_restart(context, leader_cache, member);
        Process::new(member.name.clone(), location, is_up)
    };
    let voters: Vec<Process> = members.iter().filter(|member| !member.learns).map(member).collect();
    Some(tolerance::evaluate(leader_cache.map(), &records.iter().map(store).collect(), &voters))
}

/// Whether `member` runs in a server whose store was removed. Such a server exits at its next start.
pub fn cannot_restart(context: &PlacementContext, leader_cache: &LeaderCache, member: &MemberState) -> bool {
    let has_only_removed = context.replica.read(|state| {
        let own = || state.stores().filter(|record| record.name == member.name);
        own().next().is_some() && own().all(|record| record.removed.is_some())
    });
    // A server's proxy has the id of its member.
    has_only_removed
        && leader_cache.liveness.proxies(Instant::now()).iter().any(|proxy| proxy.member.member_id == member.member_id)
}

/// Says by how much the replication factor rises, or why it cannot.
pub fn describe_growth(leader_cache: &LeaderCache, PendingGrowth { replicas, obstacle }: PendingGrowth) -> String {
    let (map, current) = (leader_cache.map(), leader_cache.dispatch.settings().config.replicas);
    let keep = format!("`braid admin scheduler set replicas={current}` keeps it");
    let copied =
        bytes(map.regions().map(|region| region.reported.bytes).sum::<u64>() * replicas.saturating_sub(current) as u64);
    match obstacle {
        Some(GrowthObstacle::Machines) => format!(
            "the replication factor cannot rise from {current} to {replicas}, and the added stores get no data, because their one machine \
             would hold every quorum: add a store on another machine; {keep}"
        ),
        Some(GrowthObstacle::Space(shortfall)) => format!(
            "the replication factor cannot rise from {current} to {replicas}, because only {shortfall}: add stores or space; {keep}, and \
             `replicas={replicas}` raises it anyway"
        ),
        Some(GrowthObstacle::AddedStores) => {
            let (before, after) = (leader_cache.room(), leader_cache.room_with(replicas));
            let room = match before.unknown.is_empty() {
                true => format!("{} of the {}", bytes(after.available_bytes), bytes(before.available_bytes)),
                false => "less".to_owned(),
            };
            format!(
                "the replication factor stays {current} with five servers, because stores were added: {keep}, and `replicas={replicas}` \
                 lets regions survive two failures, which copies {copied} and leaves {room} room for new data"
            )
        }
        None | Some(GrowthObstacle::Unavailable) => format!(
            "the replication factor rises from {current} to {replicas}, which copies {copied} for {}; {keep}",
            counted(map.regions().len(), "region", "regions")
        ),
    }
}

fn present_stores(context: &PlacementContext) -> Vec<StoreRecord> {
    context.replica.read(|state| state.present_stores().cloned().collect())
}
