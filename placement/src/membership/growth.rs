//! Raises the replication factor as the cluster grows, unless an operator has set it (docs/decisions/scheduling.md).
//!
//! 1. The factor becomes three once there are three stores, and five once there are five voting servers.
//! 2. It rises only if the stores have space for the new replicas, and if that puts no quorum on a further machine. It does not rise to five
//!    while there are stores beside the servers. `health` then says what to do.
//! 3. The leader commits it with the member list, so it does not fall when a store is lost. Five returns to three only when three members
//!    are left, because the replacement of one of five servers may pass through four.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_planner::failure_domains::HOST;
use braid_planner::{RegionMap, StoreView};
use braid_proto::id::Term;
use braid_proto::pb::{ListedMember, MemberList};
use tokio::time::sleep;

use super::change;
use crate::context::{LeaderCache, PlacementContext, member_list};
use crate::state::PlacementState;
use crate::stores::room::Shortfall;

pub mod findings;

/// The factor of a cluster with at least this many stores.
pub const REPLICAS_OF_THREE: usize = 3;
/// The factor of a cluster with at least this many voting servers.
pub const REPLICAS_OF_FIVE: usize = 5;
/// How often the leader checks whether the cluster has grown.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A higher default replication factor that the cluster's size calls for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingGrowth {
    pub replicas: usize,
    pub obstacle: Option<GrowthObstacle>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrowthObstacle {
    /// Some regions or the space of some stores are unknown, or too few stores are in service.
    Unavailable,
    Space(Shortfall),
    /// Stores were added for capacity, and five replicas would take two fifths of it away.
    AddedStores,
    /// All data is on one machine, and another machine would get the quorums. Then the loss of either would stop the cluster.
    Machines,
}

/// Follows the cluster's size for as long as it is polled.
pub async fn run(context: &PlacementContext, term: Term) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let before = context.replica.read(|state| stored(state.member_list()));
        if next(context, term) == before {
            continue;
        }
        let changed = change::edit(context, term, |member_list| {
            // Again, because the members may have changed during the wait for the turn.
            (member_list.grown_replicas, member_list.has_fixed_replicas) = next(context, term);
            Ok(())
        });
        if let Err(error) = changed.await {
            tracing::debug!(?error, "failed to change the default replication factor");
        }
    }
}

/// Whether this member's `--replicas` should bind later leaders too. Members that are added later rarely get the flag.
pub fn fixes_replicas(context: &PlacementContext) -> bool {
    context.setup.has_replicas_flag && context.config.replicas_max < REPLICAS_OF_FIVE
}

/// The rise of the default that is due.
pub fn pending(context: &PlacementContext, leader_cache: &LeaderCache) -> Option<PendingGrowth> {
    let (replicas, current) = context.replica.read(|state| {
        let list = state.member_list();
        let founded = context.setup.defaults.config.replicas;
        let base = if list.members.is_empty() { founded } else { list.replicas_max as usize };
        let is_fixed = context.setup.has_replicas_flag || member_list::has_fixed_replicas(list);
        (!is_fixed).then(|| (target(context, state), base.max(list.grown_replicas as usize)))
    })?;
    if replicas <= current {
        return None;
    }
    let (map, in_effect) = (leader_cache.map(), leader_cache.dispatch.settings().config.replicas);
    let obstacle = match leader_cache.dispatch.complete_map() {
        _ if in_effect >= replicas => None,
        _ if replicas == REPLICAS_OF_FIVE && has_added_stores(context) => Some(GrowthObstacle::AddedStores),
        Ok(_) if in_effect == 1 && lacks_machines(map) => Some(GrowthObstacle::Machines),
        Ok(_) if map.in_service().count() >= replicas => match leader_cache.shortfall(replicas, &[]) {
            Ok(shortfall) => shortfall.map(GrowthObstacle::Space),
            Err(_) => Some(GrowthObstacle::Unavailable),
        },
        _ => Some(GrowthObstacle::Unavailable),
    };
    Some(PendingGrowth { replicas, obstacle })
}

/// The same, if it would add replicas. A setting of the administrator overrides the default.
pub fn pending_replicas(context: &PlacementContext, leader_cache: &LeaderCache) -> Option<PendingGrowth> {
    pending(context, leader_cache).filter(|_| context.replica.read(member_list::replicas_set).is_none())
}

fn stored(member_list: &MemberList) -> (u32, bool) {
    (member_list.grown_replicas, member_list.has_fixed_replicas)
}

/// What should be [`stored`] now.
fn next(context: &PlacementContext, term: Term) -> (u32, bool) {
    let rise = pending(context, &context.leader_cache(term)).filter(|growth| growth.obstacle.is_none());
    let fixes = fixes_replicas(context);
    context.replica.read(|state| {
        let (grown, is_fixed) = stored(state.member_list());
        if is_fixed || (fixes && !state.member_list().members.is_empty()) {
            return (0, true);
        }
        let kept = if grown == 0 { 0 } else { grown.min(target(context, state) as u32) };
        (rise.map_or(kept, |growth| growth.replicas as u32), false)
    })
}

fn target(context: &PlacementContext, state: &PlacementState) -> usize {
    if !state.member_list().members.is_empty() {
        return target_for(state, &state.member_list().members);
    }
    let founders = context.config.founders.iter().map(|founder| ListedMember {
        id: founder.id,
        name: founder.name.clone(),
        peer_urls: vec![founder.peer_addr.clone()],
        ..ListedMember::default()
    });
    target_for(state, &Vec::from_iter(founders))
}

/// The factor for a cluster with these members; 0 if it is too small to need more than it was founded with.
fn target_for(state: &PlacementState, members: &[ListedMember]) -> usize {
    let voting = || members.iter().filter(|member| member_list::holds_copies(member));
    let is_server =
        |member: &&ListedMember| member_list::is_started(member) && !member_list::stores_of(state, member).is_empty();
    let grown = state.member_list().grown_replicas as usize;
    let keeps_five = grown == REPLICAS_OF_FIVE && voting().count() > REPLICAS_OF_THREE;
    if keeps_five || (members.len() >= REPLICAS_OF_FIVE && voting().filter(is_server).count() >= REPLICAS_OF_FIVE) {
        REPLICAS_OF_FIVE
    } else if grown > 0 || member_list::voter_slots(state) >= REPLICAS_OF_THREE {
        REPLICAS_OF_THREE
    } else {
        0
    }
}

/// Whether some store is not that of a server.
fn has_added_stores(context: &PlacementContext) -> bool {
    let members = context.members();
    context
        .replica
        .read(|state| state.present_stores().any(|store| members.iter().all(|member| member.name != store.name)))
}

/// See [`GrowthObstacle::Machines`].
fn lacks_machines(map: &RegionMap) -> bool {
    let machine = |store: &StoreView| store.labels.get(HOST).cloned();
    let holding: BTreeSet<_> = map.stores().filter(|store| !store.replicas.is_empty()).map(machine).collect();
    let (own, others): (Vec<_>, Vec<_>) = map.in_service().map(machine).partition(|host| holding.contains(host));
    let (stores, other_machines) = (own.len() + others.len(), BTreeSet::from_iter(others).len());
    holding.len() == 1 && stores >= REPLICAS_OF_THREE && own.len() + other_machines < REPLICAS_OF_THREE
}

#[cfg(test)]
mod tests {
    use braid_control::pb::AdmitStore;
    use braid_control::pb::placement_command::Op;
    use braid_planner::ReportedRegion;
    use braid_proto::id::{PeerId, StoreId};
    use braid_proto::pb::{Peer, Region};

    use super::*;

    /// One letter for each process: `v` is a voting server, `l` a learner, `x` a leaving server, `p` a member without a store, and `s` a
    /// store without a member.
    fn target_of(processes: &str, grown_replicas: u32) -> usize {
        let (mut state, mut members) = (PlacementState::default(), Vec::new());
        for (id, kind) in (1..).zip(processes.chars()) {
            let (name, peer_addr) = (format!("n{id}"), format!("h{id}:1"));
            if kind != 's' {
                let (name, peer_urls) = (name.clone(), vec![peer_addr.clone()]);
                let (learner, leaves) = (kind == 'l', kind == 'x');
                members.push(ListedMember { id, name, peer_urls, learner, leaves, ..ListedMember::default() });
            }
            if kind != 'p' {
                state.apply(Op::AdmitStore(AdmitStore { name, peer_addr, ..AdmitStore::default() }));
            }
        }
        state.apply(Op::SetMembers(MemberList { members: members.clone(), grown_replicas, ..MemberList::default() }));
        target_for(&state, &members)
    }

    #[test]
    fn the_factor_follows_growth_but_not_a_replacement_or_a_lost_store() {
        for (processes, grown, expected) in [
            ("vs", 0, 0),
            ("vss", 0, 3),
            ("vs", 3, 3),
            ("vvvv", 0, 3),
            ("vvvssss", 0, 3),
            ("vvvvl", 0, 3),
            ("vvvvx", 0, 3),
            ("pppppsssss", 0, 3),
            ("vvvvv", 0, 5),
            ("vvvvvvv", 5, 5),
            ("vvvv", 5, 5),
            ("vvvxss", 5, 3),
        ] {
            assert_eq!(target_of(processes, grown), expected, "{processes}, grown to {grown}");
        }
    }

    #[test]
    fn the_quorum_of_a_single_replica_does_not_move_to_one_other_machine() {
        for (machines, lacks) in [("abb", true), ("abbb", true), ("aaa", false), ("aab", false), ("abc", false)] {
            let mut map = RegionMap::new(vec![HOST.to_owned()]);
            for (id, machine) in (1..).map(StoreId).zip(machines.chars()) {
                map.put_store(id, [(HOST.to_owned(), machine.to_string())].into(), 1.0);
            }
            let region = Region { id: 1, peers: vec![Peer::voter(1, 1)], ..Region::default() };
            map.on_leader_report(ReportedRegion { leader: PeerId(1), region, ..Default::default() }, 0);
            assert_eq!(lacks_machines(&map), lacks, "{machines}");
        }
    }
}
