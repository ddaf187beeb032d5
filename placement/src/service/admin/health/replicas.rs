//! Regions that serve, but have replicas that are silent or behind, or too few or too many replicas.

use std::collections::{BTreeMap, BTreeSet};

use braid_planner::RegionView;
use braid_planner::map::LAGS_LONG_MS;
use braid_proto::id::{RegionId, StoreId};

use super::links::cpu_first;
use super::regions::{candidates, without_quorum};
use super::{Findings, Kind, Scene};
use crate::membership::roll;
use crate::service::admin::texts::regions_named;

/// Whether a finding applies to a region.
type Holds<'a> = dyn Fn(&RegionView) -> bool + 'a;

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    let (map, wanted) = (scene.map(), scene.settings().config.replicas);
    let stopped = without_quorum(scene);
    let leads = |region: &&RegionView| map.store(region.leader_store()).is_some_and(|store| store.is_up());
    let off = map.index().by_voters.iter().filter(|(voters, _)| **voters != wanted).flat_map(|(_, ids)| ids);
    let serving: BTreeMap<RegionId, &RegionView> = candidates(map)
        .chain(off.filter_map(|id| map.region(*id)))
        .filter(leads)
        .filter(|region| !stopped.contains(&region.id()))
        .map(|region| (region.id(), region))
        .collect();
    let ill = |region: &RegionView| region.voters().any(|peer| !scene.responds(region, peer));
    let few = |region: &RegionView| !ill(region) && region.voters().count() < wanted;
    // A leader that moves with its replica has an extra voter for a moment.
    let moves = |region: &RegionView| region.goal.as_ref().is_some_and(|goal| goal.stores.len() == wanted);
    let many = |region: &RegionView| !ill(region) && !moves(region) && region.voters().count() > wanted;
    let classes: [(&Holds, Kind, &str); 3] = [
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
    not_replaced(scene, found);
    lagging(scene, found);
    stuck(scene, found);
}

/// Regions have one replica for each server, but the servers were lost, not removed.
fn not_replaced(scene: &Scene<'_>, found: &mut Findings) {
    let copies = scene.settings().config.replicas;
    let (has_lost, wanted) =
        scene.shared.replica.read(|state| (!state.recovery().lost.is_empty(), roll::copies_wanted(state)));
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
fn stuck(scene: &Scene<'_>, found: &mut Findings) {
    let map = scene.map();
    let mut on: BTreeMap<StoreId, (BTreeSet<RegionId>, &str)> = BTreeMap::new();
    for region in map.index().unwell.iter().filter_map(|id| map.region(*id)) {
        for (id, why) in &region.news.failed_snapshots {
            if let Some(peer) = region.news.region.peer(*id) {
                on.entry(StoreId(peer.store_id)).or_insert((BTreeSet::new(), why)).0.insert(region.id());
            }
        }
    }
    for (store, (regions, why)) in on {
        let (name, regions) = (scene.name(store), regions_named(regions.iter()));
        found.warning(
            Kind::StoreLags,
            format!("{name} lacks the data of {regions}, and sending it has failed: {why}; retrying"),
        );
    }
}

/// Voters that respond, but have been lagging for long. Learners do not count: they take as long as they need to catch up.
fn lagging(scene: &Scene<'_>, found: &mut Findings) {
    let mut on: BTreeMap<StoreId, (BTreeSet<RegionId>, u64)> = BTreeMap::new();
    for (region, peer, lasts_ms) in scene.map().lagging(LAGS_LONG_MS, scene.dispatch().now_ms()) {
        if let Some(voter) = region.news.region.peer(peer).filter(|peer| !peer.learner) {
            let (regions, longest_ms) = on.entry(StoreId(voter.store_id)).or_default();
            regions.insert(region.id());
            *longest_ms = lasts_ms.max(*longest_ms);
        }
    }
    on.retain(|store, _| scene.map().store(*store).is_some_and(|store| store.is_up()));
    for (store, (regions, longest_ms)) in on {
        found.warning(
            Kind::StoreLags,
            format!(
                "{} lags: its replicas of {} have been far behind for {} s; if they do not catch up, {}check whether its disk and network \
                 keep up",
                scene.name(store),
                regions_named(regions.iter()),
                longest_ms / 1_000,
                cpu_first(scene, [store])
            ),
        );
    }
}
