//! Regions that serve, but have replicas that are unresponsive or behind, or too few or too many replicas.

use std::collections::{BTreeMap, BTreeSet};

use braid_planner::RegionView;
use braid_planner::map::LAGS_LONG_MS;
use braid_proto::id::{RegionId, StoreId};

use super::partitions::cpu_first;
use super::regions::{candidates, without_quorum};
use super::{ClusterView, HealthFindings, Kind};
use crate::context::member_list;
use crate::regions::texts::regions_named;

/// Whether a finding applies to a region.
type RegionPredicate<'a> = dyn Fn(&RegionView) -> bool + 'a;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (map, wanted) = (cluster_view.map(), cluster_view.settings().config.replicas);
    // It is higher during a surge.
    let most = cluster_view.dispatch().planner().config().replicas;
    let stopped = without_quorum(cluster_view);
    let leads = |region: &&RegionView| map.store(region.leader_store()).is_some_and(|store| store.is_up());
    let off = map.index().by_voters.iter().filter(|(voters, _)| **voters != wanted).flat_map(|(_, ids)| ids);
    let serving: BTreeMap<RegionId, &RegionView> = candidates(map)
        .chain(off.filter_map(|id| map.region(*id)))
        .filter(leads)
        .filter(|region| !stopped.contains(&region.id()))
        .map(|region| (region.id(), region))
        .collect();
    let ill = |region: &RegionView| region.voters().any(|peer| !cluster_view.responds(region, peer));
    let few = |region: &RegionView| !ill(region) && region.voters().count() < wanted;
    // A leader that moves with its replica has an extra voter for a moment.
    let moves = |region: &RegionView| region.goal.as_ref().is_some_and(|goal| goal.stores.len() == most);
    let many = |region: &RegionView| !ill(region) && !moves(region) && region.voters().count() > most;
    let classes: [(&RegionPredicate, Kind, &str); 3] = [
        (
            &ill,
            Kind::ReplicasSilent,
            "unresponsive replicas: one more failure may make them unavailable; see the findings about their stores",
        ),
        (&few, Kind::ReplicaCount, "too few replicas: the repair scheduler adds them if any store can accept them"),
        (&many, Kind::ReplicaCount, "too many replicas: the repair scheduler removes them"),
    ];
    for (holds, kind, what) in classes {
        let ids: Vec<RegionId> = serving.values().filter(|region| holds(region)).map(|region| region.id()).collect();
        if !ids.is_empty() {
            let have = if ids.len() == 1 { "has" } else { "have" };
            found.warning(kind, format!("{} {have} {what}", regions_named(ids.iter())));
        }
    }
    not_replaced(cluster_view, found);
    lagging(cluster_view, found);
    stuck(cluster_view, found);
}

/// Regions have one replica for each server, but the servers were lost, not removed.
fn not_replaced(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let copies = cluster_view.settings().config.replicas;
    let (has_lost, wanted) = cluster_view
        .context
        .replica
        .read(|state| (!state.recovery().lost.is_empty(), member_list::replicas_wanted(state)));
    if has_lost && copies < wanted {
        found.warning(
            Kind::ReplicaCount,
            format!(
                "regions have {copies} of {wanted} replicas, because servers were lost: add servers, or accept it with \
                 `braid admin scheduler set replicas={copies}`"
            ),
        );
    }
}

/// Replicas that need a raft snapshot but do not get it.
fn stuck(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let map = cluster_view.map();
    let mut on: BTreeMap<StoreId, (BTreeSet<RegionId>, &str)> = BTreeMap::new();
    for region in map.index().unhealthy.iter().filter_map(|id| map.region(*id)) {
        for (id, why) in &region.reported.failed_snapshots {
            if let Some(peer) = region.reported.region.peer(*id) {
                on.entry(StoreId(peer.store_id)).or_insert((BTreeSet::new(), why)).0.insert(region.id());
            }
        }
    }
    for (store, (regions, why)) in on {
        let (name, regions) = (cluster_view.name(store), regions_named(regions.iter()));
        found.warning(
            Kind::StoreLags,
            format!("{name} lacks the data of {regions}, and sending it has failed: {why}; retrying"),
        );
    }
}

/// Voters that respond, but have been lagging for long. Learners do not count: they take as long as they need to catch up.
fn lagging(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let mut on: BTreeMap<StoreId, (BTreeSet<RegionId>, u64)> = BTreeMap::new();
    for (region, peer, lasts_ms) in cluster_view.map().lagging(LAGS_LONG_MS, cluster_view.dispatch().now_ms()) {
        if let Some(voter) = region.reported.region.peer(peer).filter(|peer| !peer.learner) {
            let (regions, longest_ms) = on.entry(StoreId(voter.store_id)).or_default();
            regions.insert(region.id());
            *longest_ms = lasts_ms.max(*longest_ms);
        }
    }
    on.retain(|store, _| cluster_view.map().store(*store).is_some_and(|store| store.is_up()));
    for (store, (regions, longest_ms)) in on {
        found.warning(
            Kind::StoreLags,
            format!(
                "{} lags: its replicas of {} have been far behind for {} s; if they do not catch up, {}check whether its disk and network \
                 keep up",
                cluster_view.name(store),
                regions_named(regions.iter()),
                longest_ms / 1_000,
                cpu_first(cluster_view, [store])
            ),
        );
    }
}
