//! Regions that cannot be used, because they have no quorum or no lasting leader; and keys on which there are no reports.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_planner::{Gaps, RegionMap, RegionView, StoreView};
use braid_proto::elections;
use braid_proto::id::{RegionId, StoreId};

use super::{Findings, Kind, Scene};
use crate::service::admin::texts::listed;

/// After a split or merge, reports may be missing for one or two heartbeats, which is less than this. After a failover, they are missing
/// until the region has another leader.
const GAP: Duration = Duration::from_secs(5);
/// A merge ends a frozen region, or lets it continue, within seconds.
const FROZEN: Duration = Duration::from_secs(30);

pub fn look(scene: &Scene<'_>, found: &mut Findings) {
    let map = scene.map();
    let stopped = without_quorum(map);
    if !stopped.is_empty() {
        let (count, names) = (stopped.len(), listed(stopped.iter()));
        let on = stopped.iter().filter_map(|id| map.region(*id)).flat_map(RegionView::voter_stores);
        let silent: BTreeSet<StoreId> = on.filter(|id| !map.store(*id).is_some_and(StoreView::is_up)).collect();
        let stores = match silent.is_empty() {
            true => "the stores of their replicas".to_owned(),
            false => listed(silent.into_iter().map(|id| scene.name(id))),
        };
        found.outage(Kind::NoQuorum, format!(
            "{count} regions have no quorum of healthy voters ({names}): their keys cannot be read or written; bring \
             {stores} back; if these are lost for good, `braid admin recover` continues with what is left"
        ));
    }
    let leaderless: BTreeSet<RegionId> = map.leaderless().filter(|id| !stopped.contains(id)).collect();
    if !leaderless.is_empty() {
        let (count, listed) = (leaderless.len(), listed(leaderless.iter()));
        found.outage(
            Kind::NoRegionLeader,
            format!(
                "{count} regions have no known leader ({listed}): a new one is elected within seconds if a \
             majority of their stores is up"
            ),
        );
    }
    let ill = &stopped | &leaderless;
    restless(scene, found);
    frozen(scene, &ill, found);
    if let Some(gaps) = gaps(scene, |id| ill.contains(&id)) {
        found.outage(Kind::NoQuorum, format!(
            "no store that is up has a replica of {gaps}, or knows who leads them: start the stores that are silent; if \
             these are lost for good, `braid admin recover` continues with what is left"
        ));
    }
}

/// Regions whose leaders do not last. In between, each has a leader for a moment.
fn restless(scene: &Scene<'_>, found: &mut Findings) {
    let now_ms = scene.dispatch().now_ms();
    let restless: Vec<&RegionView> =
        scene.map().regions().filter(|region| region.turnover.is_constant(now_ms)).collect();
    if restless.is_empty() {
        return;
    }
    let (count, ids) = (restless.len(), listed(restless.iter().map(|region| region.id())));
    let stores: BTreeSet<StoreId> = restless.iter().flat_map(|region| region.voter_stores()).collect();
    let stores = listed(stores.into_iter().map(|id| scene.name(id)));
    found.outage(Kind::LeadersUnstable, format!(
        "{count} regions ({ids}) lose their leaders every few seconds: requests for their keys fail or wait; look for the \
         reason in the logs of {stores}"
    ));
}

/// Regions that serve nothing because a merge has frozen them, although they have a quorum and a leader: those are not among the `ill`.
fn frozen(scene: &Scene<'_>, ill: &BTreeSet<RegionId>, found: &mut Findings) {
    let long = scene.map().frozen(elections::outlast(FROZEN).as_millis() as u64, scene.dispatch().now_ms());
    let frozen: Vec<&RegionView> = long.filter(|region| !ill.contains(&region.id())).collect();
    if frozen.is_empty() {
        return;
    }
    let (count, ids) = (frozen.len(), listed(frozen.iter().map(|region| region.id())));
    let leaders: BTreeSet<StoreId> = frozen.iter().map(|region| region.leader_store()).collect();
    let help = match ill.is_empty() {
        true => format!("restart {}, so that other stores lead them", scene.names(leaders)),
        false => "first bring the regions back that have no quorum or leader, because they may be the other halves"
            .to_owned(),
    };
    found.outage(
        Kind::MergeStuck,
        format!(
            "{count} regions ({ids}) wait for a merge that does not end: their keys cannot be read or written; {help}"
        ),
    );
}

/// Keys that no store that is up has reported for longer than a split, a merge or an election takes. Leaves out regions that are `known` to
/// be ill. Before the leader is ready, it returns nothing: see [`awaited`].
pub fn gaps(scene: &Scene<'_>, known: impl Fn(RegionId) -> bool) -> Option<Gaps> {
    let dispatch = scene.dispatch();
    let is_long = dispatch.ready().is_ok() && dispatch.unknown_for() >= elections::outlast(GAP);
    scene.map().gaps(|id| !known(id)).filter(|_| is_long)
}

/// Keys whose leaders have not reported to a new leader of placement yet. It takes every store for up at first, so it cannot tell a report
/// that is on its way from a region without a quorum. Even if the leader is ready, they are awaited until [`gaps`] names them.
pub fn awaited(scene: &Scene<'_>) -> Option<Gaps> {
    let dispatch = scene.dispatch();
    let is_new = dispatch.has_never_known_all() && dispatch.unknown_for() < elections::outlast(GAP);
    scene.map().gaps(|_| true).filter(|_| dispatch.ready().is_err() || is_new)
}

/// The regions that may have a problem, so that not all have to be checked.
pub fn looked_at(map: &RegionMap) -> impl Iterator<Item = &RegionView> {
    let mut ids: BTreeSet<RegionId> = map.index().unwell.clone();
    let silent = map.stores().filter(|store| !store.is_up());
    ids.extend(silent.flat_map(|store| store.replicas.iter().copied()));
    ids.into_iter().filter_map(|id| map.region(id))
}

/// Those with too few voters that respond for a quorum. A voter that lags does respond.
pub fn without_quorum(map: &RegionMap) -> BTreeSet<RegionId> {
    let stopped =
        |region: &&RegionView| region.voters().filter(|peer| region.responds(map, peer)).count() < region.quorum();
    looked_at(map).filter(stopped).map(RegionView::id).collect()
}
