//! Regions that cannot be used, because they have no quorum or no lasting leader; and keys on which there are no reports.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_planner::{RegionMap, RegionView, UnreportedRanges};
use braid_proto::election_timing;
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Peer;
use braid_proto::text::counted;
use braid_world::world;

use super::{ClusterView, HealthFindings, Kind};
use crate::regions::texts::{listed, regions_named};
use crate::stores::liveness::DOWN;

/// After a split or merge, reports may be missing for one or two heartbeats, which is less than this. After a failover, they are missing
/// until the region has another leader.
const GAP: Duration = Duration::from_secs(5);
/// A merge ends a frozen region, or lets it continue, within seconds.
const FROZEN: Duration = Duration::from_secs(30);
/// A leader that takes over as ordered reports itself within this time. Until then, its region seems to have none.
const HANDOVER: Duration = Duration::from_secs(1);
/// Advice for keys that have been out of reach for long. A restart takes less time, and a recovery cannot be undone.
const RECOVER: &str = "; if these are permanently lost, `braid admin recover` recovers from the surviving replicas";

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (stopped, leaderless) = (without_quorum(cluster_view), leaderless(cluster_view));
    no_quorum(cluster_view, &stopped, found);
    no_leader(cluster_view, &(&leaderless - &stopped), found);
    let ill = &stopped | &leaderless;
    leader_churn(cluster_view, found);
    frozen(cluster_view, &ill, found);
    if let Some(gaps) = gaps(cluster_view, |id| ill.contains(&id)) {
        let advice = if is_lasting(cluster_view, cluster_view.dispatch().unknown_for()) { RECOVER } else { "" };
        // A store that has just started may hold replicas of them: it reports those without a leader only after some seconds.
        let text = format!("no store has reported a leader for {gaps}: start the unresponsive stores{advice}");
        found.outage(Kind::NoQuorum, text);
    }
}

fn no_quorum(cluster_view: &ClusterView<'_>, stopped: &BTreeSet<RegionId>, found: &mut HealthFindings) {
    if stopped.is_empty() {
        return;
    }
    let regions = || stopped.iter().filter_map(|id| cluster_view.map().region(*id));
    let silent: BTreeSet<StoreId> =
        regions().flat_map(RegionView::voter_stores).filter(|id| cluster_view.is_unresponsive(*id)).collect();
    let stores = match silent.is_empty() {
        true => "the stores of their replicas".to_owned(),
        false => listed(silent.into_iter().map(|id| cluster_view.name(id))),
    };
    let has_lasted = regions().any(|region| lacks_quorum(region, |peer| !is_long_gone(cluster_view, region, peer)));
    found.outage(
        Kind::NoQuorum,
        format!(
            "{} no quorum of healthy voters ({}): their keys cannot be read or written; bring {stores} back{}",
            counted(stopped.len(), "region has", "regions have"),
            listed(stopped.iter()),
            if has_lasted { RECOVER } else { "" }
        ),
    );
}

/// Whether a peer has not responded for so long that it may be lost for good.
fn is_long_gone(cluster_view: &ClusterView<'_>, region: &RegionView, peer: &Peer) -> bool {
    let is_long =
        |(id, since_ms): &(PeerId, u64)| id.0 == peer.id && is_lasting(cluster_view, age(cluster_view, *since_ms));
    cluster_view.is_long_unresponsive(StoreId(peer.store_id)) || region.down_since.iter().any(is_long)
}

/// Whether this leader has observed a problem of this age for long enough to advise a recovery (rule K3).
fn is_lasting(cluster_view: &ClusterView<'_>, age: Duration) -> bool {
    age.min(cluster_view.leader_cache.liveness.running_for(cluster_view.now)) > world::span(DOWN)
}

/// Regions that have a quorum, but no known leader.
fn no_leader(cluster_view: &ClusterView<'_>, ids: &BTreeSet<RegionId>, found: &mut HealthFindings) {
    let is_awaited = |region: &RegionView| {
        !region.reported.leader.is_valid()
            && age(cluster_view, region.led_since_ms) < election_timing::plus_round_trips(HANDOVER)
    };
    let (awaited, unled): (Vec<RegionId>, Vec<RegionId>) =
        ids.iter().copied().partition(|id| cluster_view.map().region(*id).is_some_and(is_awaited));
    if !unled.is_empty() {
        found.outage(
            Kind::NoRegionLeader,
            format!(
                "{} no known leader ({}): a new one is elected within seconds if a majority of their stores is up",
                counted(unled.len(), "region has", "regions have"),
                listed(unled.iter())
            ),
        );
    }
    if !awaited.is_empty() {
        let regions = regions_named(awaited.iter());
        found.warning(
            Kind::NotKnownYet,
            format!("the current leaders of {regions} are not known yet: check again in a second"),
        );
    }
}

fn age(cluster_view: &ClusterView<'_>, since_ms: u64) -> Duration {
    Duration::from_millis(cluster_view.dispatch().now_ms().saturating_sub(since_ms))
}

/// Regions whose leaders do not last. In between, each has a leader for a moment.
fn leader_churn(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let now_ms = cluster_view.dispatch().now_ms();
    let unstable: Vec<&RegionView> =
        cluster_view.map().regions().filter(|region| region.leader_churn.is_constant(now_ms)).collect();
    if unstable.is_empty() {
        return;
    }
    let regions = regions_named(unstable.iter().map(|region| region.id()));
    let stores: BTreeSet<StoreId> = unstable.iter().flat_map(|region| region.voter_stores()).collect();
    let stores = listed(stores.into_iter().map(|id| cluster_view.name(id)));
    found.outage(
        Kind::LeadersUnstable,
        format!(
            "the leaders of {regions} change every few seconds: requests for their keys fail or wait; check the logs of {stores}"
        ),
    );
}

/// Regions that serve nothing because a merge has frozen them, although they have a quorum and a leader: those are not among the `ill`.
fn frozen(cluster_view: &ClusterView<'_>, ill: &BTreeSet<RegionId>, found: &mut HealthFindings) {
    let long = cluster_view
        .map()
        .frozen(election_timing::plus_elections(FROZEN).as_millis() as u64, cluster_view.dispatch().now_ms());
    let frozen: Vec<&RegionView> = long.filter(|region| !ill.contains(&region.id())).collect();
    if frozen.is_empty() {
        return;
    }
    let regions = regions_named(frozen.iter().map(|region| region.id()));
    let leaders: BTreeSet<StoreId> = frozen.iter().map(|region| region.leader_store()).collect();
    let help = match ill.is_empty() {
        true => format!("restart {}, so that other stores lead them", cluster_view.names(leaders)),
        false => {
            "first restore the regions that have no quorum or leader, because they may be the other side of the merge"
                .to_owned()
        }
    };
    found.outage(
        Kind::MergeStuck,
        format!("a stuck merge is blocking {regions}: their keys cannot be read or written; {help}"),
    );
}

/// Keys that no store that is up has reported for longer than a split, a merge or an election takes. Leaves out regions that are `known` to
/// be ill. Before the leader is ready, it returns nothing: see [`awaited`].
pub fn gaps(cluster_view: &ClusterView<'_>, known: impl Fn(RegionId) -> bool) -> Option<UnreportedRanges> {
    let dispatch = cluster_view.dispatch();
    let is_long = dispatch.ready().is_ok() && dispatch.unknown_for() >= election_timing::plus_elections(GAP);
    cluster_view.map().gaps(|id| !known(id)).filter(|_| is_long)
}

/// Keys whose leaders have not reported to a new leader of placement yet. It takes every store for up at first, so it cannot tell a report
/// that is on its way from a region without a quorum. Even if the leader is ready, they are awaited until [`gaps`] names them.
pub fn awaited(cluster_view: &ClusterView<'_>) -> Option<UnreportedRanges> {
    let dispatch = cluster_view.dispatch();
    let is_new = dispatch.has_never_known_all() && dispatch.unknown_for() < election_timing::plus_elections(GAP);
    cluster_view.map().gaps(|_| true).filter(|_| dispatch.ready().is_err() || is_new)
}

/// The regions that may have a problem, so that not all have to be checked.
pub fn candidates(map: &RegionMap) -> impl Iterator<Item = &RegionView> {
    let mut ids: BTreeSet<RegionId> = map.index().unhealthy.clone();
    let silent = map.stores().filter(|store| !store.is_up());
    ids.extend(silent.flat_map(|store| store.replicas.iter().copied()));
    ids.into_iter().filter_map(|id| map.region(id))
}

/// Those with too few voters that respond for a quorum. A voter that lags does respond.
pub fn without_quorum(cluster_view: &ClusterView<'_>) -> BTreeSet<RegionId> {
    let stopped = |region: &&RegionView| lacks_quorum(region, |peer| cluster_view.responds(region, peer));
    candidates(cluster_view.map()).filter(stopped).map(RegionView::id).collect()
}

/// Those whose leader is unknown or unresponsive.
pub fn leaderless(cluster_view: &ClusterView<'_>) -> BTreeSet<RegionId> {
    let is_led =
        |region: &RegionView| region.reported.leader.is_valid() && !cluster_view.is_unresponsive(region.leader_store());
    cluster_view.map().leaderless().filter(|id| !cluster_view.map().region(*id).is_some_and(is_led)).collect()
}

pub fn lacks_quorum(region: &RegionView, counts: impl Fn(&Peer) -> bool) -> bool {
    region.voters().filter(|peer| counts(peer)).count() < region.quorum()
}
