//! Moves placement's leadership away from a slow server: the leader writes to the same disk, and uses the same network, as the store in its
//! process. If that store counts as slow, another member whose store is healthy takes over. Members without a store in their process never
//! take over like this, because nothing is known about their speed.
//!
//! Leadership also moves to a member of the setting `leader-members`, or else to one whose store is where leaders are wanted (`zones`).

use std::cmp::Reverse;

use braid_planner::{RegionMap, SchedulerKind, StoreView};
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::pb::{Peer, Store};

use crate::context::PlacementContext;

/// Hands over if another member is in a better position. Must be called repeatedly: a failed handover is repeated after a pause.
pub fn check(context: &PlacementContext, term: Term) {
    let Some(handle) = context.replica.handle() else { return };
    let Some(report) = handle.report() else { return };
    let mut peers = handle.region().peers.clone();
    peers.retain(|peer| !report.down_peers.contains(&peer.id) && !report.catching_up.contains(&peer.id));
    let members = context.members();
    let stores = context.stores();
    let successor = {
        let leader_cache = context.leader_cache(term);
        let map = leader_cache.map();
        let colocated = |member| map.store(at(&context.addr_of(member), &stores, map)?);
        let planner = leader_cache.dispatch.planner();
        let named = members.iter().filter(|member| planner.config().leader_members.contains(&member.name));
        let named: Vec<u64> =
            named.filter(|_| !planner.is_paused(SchedulerKind::Zones)).map(|member| member.id).collect();
        choose_successor(&peers, context.member, &named, colocated).map(|peer| peer.id)
    };
    if let Some(successor) = successor {
        context.sequencer.offer_leadership(term, PeerId(successor));
    }
}

/// The store in the process of this leader, if there is one.
pub fn colocated_store(context: &PlacementContext, map: &RegionMap) -> Option<StoreId> {
    at(&context.addr_of(context.member), &context.stores(), map)
}

/// The store in the process that listens at `addr`, if there is one. A server that has lost its directory has a new store at the address of
/// its old one. The store that was heard last is the one that runs, whichever directory that is.
fn at(addr: &str, stores: &[Store], map: &RegionMap) -> Option<StoreId> {
    let there = stores.iter().filter(|store| store.peer_addr == addr).map(|store| StoreId(store.id));
    // Of several stores in one process, it is always the same one, or leaders would gather on each in turn.
    let silence = |known: &StoreView| if known.is_fresh() { 0 } else { known.unresponsive_ms };
    there.min_by_key(|id| (map.store(*id).map_or(u64::MAX, silence), Reverse(*id)))
}

/// The member that should lead instead of `own`. `named`: the preferred members. `colocated` returns the store colocated with each member.
fn choose_successor<'a, 'p>(
    peers: &'p [Peer],
    own: u64,
    named: &[u64],
    colocated: impl Fn(u64) -> Option<&'a StoreView>,
) -> Option<&'p Peer> {
    let drawbacks = |member: u64| {
        let store = colocated(member);
        (
            store.is_some_and(|store| store.slow.is_some()),
            !named.contains(&member),
            store.and_then(|store| store.leader_exclusion),
        )
    };
    let is_well = |member: u64| {
        colocated(member).map_or(named.contains(&member), |store| store.is_fit_to_lead() && store.is_fresh())
    };
    let better = peers
        .iter()
        .filter(|peer| !peer.learner && is_well(peer.store_id) && drawbacks(peer.store_id) < drawbacks(own));
    better.min_by_key(|peer| drawbacks(peer.store_id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_planner::schedulers::slow_stores::SlowStoreDetector;
    use braid_proto::pb::StorePace;

    use super::*;

    #[test]
    fn a_server_with_a_new_folder_has_the_store_that_speaks() {
        let store = |id, addr: &str| Store { id, peer_addr: addr.to_owned(), ..Store::default() };
        let stores = [store(1, "a:1"), store(2, "b:1"), store(4, "a:1"), store(5, "c:1")];
        let mut map = RegionMap::new(Vec::new());
        [1, 2, 4].into_iter().for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
        assert_eq!(at("a:1", &stores, &map), Some(StoreId(4)), "none was heard, and this one is newer");
        map.store_mut(StoreId(1)).unresponsive_ms = 90_000;
        assert_eq!(at("a:1", &stores, &map), Some(StoreId(4)));
        map.store_mut(StoreId(4)).unresponsive_ms = 95_000;
        assert_eq!(at("a:1", &stores, &map), Some(StoreId(1)), "the old folder is back");
        assert_eq!(at("c:1", &stores, &map), Some(StoreId(5)), "the schedulers do not know it yet");
        assert_eq!(at("d:1", &stores, &map), None);
    }

    #[test]
    fn stopping_server_is_not_chosen_until_it_has_restarted() {
        let mut map = RegionMap::new(Vec::new());
        (1..=2).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
        let peers = [Peer::voter(1, 1), Peer::voter(2, 2)];
        for is_stopping in [true, false] {
            map.set_full(StoreId(2), &braid_proto::pb::StoreStats { is_stopping, ..Default::default() });
            assert_eq!(choose_successor(&peers, 1, &[2], |member| map.store(StoreId(member))).is_none(), is_stopping);
        }
    }

    #[test]
    fn only_a_slow_leader_gives_way_and_only_to_a_member_that_is_well() {
        let mut map = RegionMap::new(Vec::new());
        (1..=3).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
        // Each member's id is that of its store plus ten.
        let peers: Vec<Peer> = (1..=3).map(|id| Peer::voter(id, 10 + id)).collect();
        let successor = |map: &RegionMap, own: u64| {
            choose_successor(&peers, own, &[], |member| map.store(StoreId(member - 10))).map(|peer| peer.id)
        };
        assert_eq!(successor(&map, 11), None);
        map.store_mut(StoreId(1)).pace = StorePace { sync_ms: 300, ..StorePace::default() };
        let mut judge = SlowStoreDetector::default();
        for now_ms in [0, 5_000] {
            let slow = judge.check(&map, now_ms);
            map.set_slow(&slow);
        }
        assert_eq!((successor(&map, 11), successor(&map, 12)), (Some(2), None));
        map.store_mut(StoreId(2)).unresponsive_ms = 4_000;
        assert_eq!(successor(&map, 11), Some(3));
        map.store_mut(StoreId(3)).draining = true;
        assert_eq!(successor(&map, 11), None);
    }
}
