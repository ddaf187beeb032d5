//! The surge: extra replicas while servers are added to a cluster in which every server has all data.
//!
//! etcd's tools replace a server by adding one, waiting until it is ready, and then removing another and deleting its data. Placement
//! cannot tell that from growth. So each added server first gets a replica of every region, also beyond the replication factor
//! ([`member_list::surge_voters`], [`member_list::learner_stores`]), and a removal then copies nothing. If none follows, the surge ends
//! and repair drops the surplus. A learner keeps its copy until it is promoted, removed or given up, however long that takes.
//!
//! Only the planner aims at the raised number. Settings, drains and health use the replication factor.

use std::time::Duration;

use braid_planner::{RegionMap, StoreView};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::MemberList;
use tokio::time::{Instant, timeout};

use crate::context::{PlacementContext, member_list};
use crate::regions::dispatch::OperatorDispatcher;
use crate::state::PlacementState;

/// How often it is checked whether a surge should end.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a surge for the member `new`, if there are so few other servers that each has all data.
pub fn maybe_start(context: &PlacementContext, term: Term, member_list: &mut MemberList, new: u64) {
    let leader_cache = context.leader_cache(term);
    let starts = context.replica.read(|state| {
        let others = member_list.members.iter().filter(|member| member.id != new && member_list::holds_copies(member));
        let servers = others.filter(|member| !member_list::stores_of(state, member).is_empty()).count();
        let default = member_list.replicas_max.max(member_list.grown_replicas);
        let wanted = member_list::replicas_set(state).unwrap_or(default as usize);
        (1..=wanted).contains(&servers) && obstacle(state, member_list, &leader_cache.dispatch).is_none()
    });
    member_list.surge |= starts;
}

/// Waits until there is a surge that should end, and returns the reason. A new leader starts the wait again.
pub async fn wait_for_end(context: &PlacementContext, term: Term) -> &'static str {
    let mut rolls = context.replica.member_list();
    _ = rolls.wait_for(|member_list| member_list.surge).await;
    let (wanted, mut idle_since) = (context.replica.read(member_list::replicas_wanted), Instant::now());
    loop {
        let has_changed = timeout(CHECK_INTERVAL, rolls.changed()).await.is_ok();
        let leader_cache = context.leader_cache(term);
        if let Some(why) = context.replica.read(|state| obstacle(state, state.member_list(), &leader_cache.dispatch)) {
            return why;
        }
        if context.replica.read(member_list::replicas_wanted) != wanted {
            return "the replication factor was changed";
        }
        let has_learner = context.replica.read(|state| has_learner(state, &leader_cache.dispatch));
        if has_changed || has_learner || is_copying(&leader_cache.dispatch) {
            idle_since = Instant::now();
        } else if idle_since.elapsed()
            >= Duration::from_millis(leader_cache.dispatch.settings().config.store_proven_ms_min)
        {
            return "the members have not changed for store-proven-seconds-min";
        }
    }
}

/// Whether a learner has a store that is not given up.
fn has_learner(state: &PlacementState, dispatch: &OperatorDispatcher) -> bool {
    let (planner, now_ms) = (dispatch.planner(), dispatch.now_ms());
    let mut stores = member_list::learner_stores(state).into_iter().filter_map(|id| planner.map().store(id));
    stores.any(|store| !planner.config().should_replace_store(store, now_ms))
}

/// Why not every store should hold all data.
fn obstacle(state: &PlacementState, member_list: &MemberList, dispatch: &OperatorDispatcher) -> Option<&'static str> {
    let (map, reserve) = (dispatch.planner().map(), dispatch.settings().config.space_reserve);
    let of_servers: Vec<StoreId> =
        member_list.members.iter().flat_map(|member| member_list::stores_of(state, member)).collect();
    state.present_stores().find_map(|record| {
        let id = StoreId(record.store.id);
        if !of_servers.contains(&id) {
            Some("a store is not part of a server")
        } else if record.drain.is_some() {
            Some("a store is being drained")
        } else {
            let is_short = map.store(id).is_some_and(|store| store.is_up() && !can_hold_all(map, store, reserve));
            is_short.then_some("a store is short of space")
        }
    })
}

/// Whether a store has space for all replicas that it lacks, and at least for the largest region.
fn can_hold_all(map: &RegionMap, store: &StoreView, reserve: f64) -> bool {
    let largest = map.index().by_bytes.last().map_or(0, |(bytes, _)| *bytes);
    let all: u64 = map.regions().map(|region| region.reported.bytes).sum();
    let missing = all.saturating_sub(store.held.reported_bytes.max(store.planned.reported_bytes));
    store.has_space(missing.max(largest), reserve)
}

/// Whether a running server still lacks replicas, or that is not known yet.
fn is_copying(dispatch: &OperatorDispatcher) -> bool {
    let (map, learning) = (dispatch.planner().map(), &dispatch.settings().config.learning);
    let receives = |store: &&StoreView| store.is_up() && (!store.draining || learning.contains(&store.id));
    let lacks = |store: &StoreView| store.receiving > 0 || store.replicas.len() < map.regions().len();
    dispatch.ready().is_err() || map.stores().filter(receives).any(lacks)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_planner::ReportedRegion;
    use braid_proto::id::PeerId;
    use braid_proto::pb::{Peer, Region, RegionEpoch};

    use super::*;

    #[test]
    fn small_server_is_short_of_space_before_anything_is_copied() {
        let mut map = RegionMap::new(Vec::new());
        for (id, available_gib) in [(1, 3), (2, 3), (3, 5)] {
            map.put_store(StoreId(id), BTreeMap::new(), 1.0);
            map.set_space(StoreId(id), 8 << 30, available_gib << 30);
        }
        for (id, start, end) in [(1, "", "m"), (2, "m", "")] {
            let (epoch, peers) = (Some(RegionEpoch { conf_ver: 1, version: 1 }), vec![Peer::voter(id, 1)]);
            let region = Region { id, start: start.into(), end: end.into(), epoch, peers };
            map.on_leader_report(
                ReportedRegion { leader: PeerId(id), region, bytes: 2 << 30, ..ReportedRegion::default() },
                0,
            );
        }
        let fits: Vec<bool> = map.stores().map(|store| can_hold_all(&map, store, 0.0)).collect();
        assert_eq!(fits, [true, false, true]);
    }
}
