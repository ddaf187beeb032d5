//! What is left of the data after a store is removed, or after the replication factor is changed.

use braid_control::pb::Risk;
use braid_proto::id::StoreId;
use braid_proto::key::strip_user;
use braid_proto::pb::Region;
use braid_proto::quota::escape;
use braid_proto::text::counted;
use bytes::Bytes;

use super::{ClusterLists, RiskKind, is_in_process_of, is_removed, is_up, listed, voters};

/// The effect and the risks of removing `store` for good.
pub(super) fn of_store(lists: &ClusterLists, store: StoreId) -> (String, Vec<Risk>) {
    let (mut degraded, mut stuck, mut lost) = (Vec::new(), Vec::new(), Vec::new());
    for (region, report) in lists.reports().filter(|(region, _)| region.peer_on(store).is_some()) {
        let others = || voters(region).filter(|peer| peer.store_id != store.0);
        let (healthy, all) = (others().filter(|peer| lists.is_healthy(report, peer)).count(), voters(region).count());
        if others().all(|peer| lists.stores.get(&StoreId(peer.store_id)).is_some_and(is_removed)) {
            lost.push(region);
        } else if healthy <= all / 2 {
            stuck.push(region);
        } else {
            degraded.push((healthy, all));
        }
    }
    let regions = |count: usize| counted(count, "region", "regions");
    let about = |count: usize, risk: Risk| Risk { regions: count as u32, ..risk };
    let mut risks = Vec::new();
    if !lost.is_empty() {
        let named = listed(lost.iter().map(|region| keys(region)), ", ");
        let text = format!("{} will be permanently lost, with all data: {named}.", regions(lost.len()));
        risks.push(about(lost.len(), RiskKind::DataLoss.error(text)));
    }
    if !stuck.is_empty() {
        let named = listed(stuck.iter().map(|region| region.region_id().to_string()), ", ");
        let text = format!(
            "{} ({named}) will lose quorum: their keys cannot be read or written until other stores that hold them are back.",
            regions(stuck.len())
        );
        risks.push(about(stuck.len(), RiskKind::Quorum.error(text)));
    }
    let usable = lists.in_use().filter(|(id, other)| *id != store && is_up(other)).count();
    if !degraded.is_empty() && usable < lists.replicas {
        let text = format!(
            "Only {} for {} replicas of each region, so the missing ones cannot be rebuilt until a store is added.",
            counted(usable, "other store is up", "other stores are up"),
            lists.replicas
        );
        risks.push(about(degraded.len(), RiskKind::TooFewStores.error(text)));
    }
    let unknown = lists.stores.get(&store).map(|state| &state.unknown).filter(|why| !why.is_empty());
    if let Some(why) = unknown {
        risks.push(RiskKind::UnknownRegions.error(format!("It may hold replicas unknown to placement: {why}.")));
    }
    let effect = match degraded.iter().min() {
        Some((healthy, all)) => format!(
            "{} will have {healthy} of {all} replicas until the missing ones are rebuilt elsewhere.",
            regions(degraded.len())
        ),
        None if risks.is_empty() => "It holds no replicas.".to_owned(),
        None => String::new(),
    };
    risks.extend(risk_to_server(lists, store));
    let never = "The store can never rejoin: once no region needs it, its data directory is rejected.";
    risks.push(RiskKind::Irreversible.error(never.to_owned()));
    (effect, risks)
}

/// A server cannot start once its store is removed. That is no risk if the server has another store, because it has lost its directory.
fn risk_to_server(lists: &ClusterLists, id: StoreId) -> Option<Risk> {
    let store = lists.stores.get(&id)?;
    let name = &lists.members.iter().find(|member| is_in_process_of(store, member) && member.name == store.name)?.name;
    let has_other = lists.stores.iter().any(|(other, state)| *other != id && state.name == *name && !is_removed(state));
    (!has_other).then(|| {
        RiskKind::Quorum.error(format!(
            "{name} is a server: it stays a voter of the placement group, but cannot start with its data directory again. To remove the \
             whole server, run `etcdctl member remove` instead."
        ))
    })
}

/// The effect and the risks of changing the replication factor to `replicas`.
pub(super) fn of_replicas(lists: &ClusterLists, replicas: usize) -> (String, Vec<Risk>) {
    let counts = || lists.reports().map(|(region, _)| voters(region).count());
    let deleted: usize = counts().map(|now| now.saturating_sub(replicas)).sum();
    // A region that no leader has reported may have more replicas.
    let knows_all = counts().count() == lists.regions.len();
    if replicas < lists.replicas && (deleted > 0 || !knows_all) {
        let regions = counts().filter(|now| *now > replicas).count();
        let effect = format!(
            "{} will keep {} each, and {} will be deleted within seconds.",
            counted(regions, "region", "regions"),
            counted(replicas, "replica", "replicas"),
            counted(deleted, "replica", "replicas"),
        );
        let risk = RiskKind::FewerReplicas.error(fault_tolerance(replicas));
        return (effect, vec![Risk { regions: regions as u32, ..risk }]);
    }
    let stores = lists.stores.values().filter(|store| !is_removed(store)).count();
    if replicas > lists.replicas && replicas > stores {
        let stores = counted(stores, "store", "stores");
        let text = format!("There are only {stores}: health reports a warning until more are added.");
        return (String::new(), vec![RiskKind::TooFewStores.warning(text)]);
    }
    (format!("Each region will have {}.", counted(replicas, "replica", "replicas")), Vec::new())
}

/// What losing stores means for a region with this many replicas.
pub(super) fn fault_tolerance(replicas: usize) -> String {
    match replicas {
        0 | 1 => "With one replica, losing a store loses its data.".to_owned(),
        2 => "With two replicas, a region stops serving as soon as one of its stores is down.".to_owned(),
        more => format!("With {more} replicas, a region tolerates the loss of {} of its stores.", (more - 1) / 2),
    }
}

/// `r5 (keys from "a" to "m")`.
fn keys(region: &Region) -> String {
    let bound =
        |bound: &Bytes| strip_user(bound).filter(|key| !key.is_empty()).map(|key| format!("\"{}\"", escape(&key)));
    let keys = match (bound(&region.start), bound(&region.end)) {
        (None, None) => "all keys".to_owned(),
        (Some(start), None) => format!("keys from {start} on"),
        (None, Some(end)) => format!("keys below {end}"),
        (Some(start), Some(end)) => format!("keys from {start} to {end}"),
    };
    format!("{} ({keys})", region.region_id())
}

#[cfg(test)]
mod tests {
    use braid_control::pb::{MemberState, RegionState};

    use super::*;
    use crate::risks::fixture::kinds;

    #[test]
    fn replicas_are_counted_before_they_are_deleted() {
        let lists = ClusterLists::in_zones("aaa").with_region(5, &[1, 2, 3]).with_region(6, &[1, 2, 3]);
        let mut lists = lists.with_region(7, &[1]);
        let (effect, risks) = of_replicas(&lists, 1);
        assert_eq!(effect, "2 regions will keep 1 replica each, and 4 replicas will be deleted within seconds.");
        assert_eq!(risks[0].text, "With one replica, losing a store loses its data.");
        assert_eq!(kinds(&of_replicas(&lists, 5).1), ["warning too_few_stores"]);
        lists.replicas = 5;
        assert_eq!(of_replicas(&lists, 3).1, [], "no region has more");
        lists.regions.push(RegionState::default());
        assert_eq!(kinds(&of_replicas(&lists, 3).1), ["error fewer_replicas"], "an unreported region may have more");
    }

    /// n3 and n5 are down, n4 is removed, and n6 has room for the replicas of n3.
    fn cluster() -> ClusterLists {
        let mut lists = ClusterLists::in_zones("aaaaaa");
        for (id, state) in [(3, "down"), (4, "removed"), (5, "down")] {
            lists.store(id).state = state.to_owned();
        }
        lists
    }

    #[test]
    fn a_removal_says_whether_the_replicas_can_be_rebuilt() {
        assert_eq!(of_store(&cluster(), StoreId(3)).0, "It holds no replicas.");
        let mut lists = cluster().with_region(5, &[1, 2, 3]).with_region(6, &[1, 2, 3]).with_region(7, &[1, 2, 6]);
        let (effect, risks) = of_store(&lists, StoreId(3));
        assert_eq!(effect, "2 regions will have 2 of 3 replicas until the missing ones are rebuilt elsewhere.");
        assert_eq!(kinds(&risks), ["error irreversible"]);
        lists.store(6).state = "disconnected".to_owned();
        assert_eq!(kinds(&of_store(&lists, StoreId(3)).1), ["error too_few_stores", "error irreversible"]);
    }

    #[test]
    fn removing_the_only_store_of_a_server_names_member_remove() {
        let mut lists = cluster();
        lists.members.push(MemberState {
            name: "n3".to_owned(),
            peer_addr: "h3:1".to_owned(),
            ..MemberState::default()
        });
        let risks = of_store(&lists, StoreId(3)).1;
        assert_eq!(kinds(&risks), ["error quorum", "error irreversible"]);
        assert!(risks[0].text.starts_with("n3 is a server") && risks[0].text.contains("`etcdctl member remove`"));
        assert_eq!(kinds(&of_store(&lists, StoreId(5)).1), ["error irreversible"]);
        lists.store(6).name = "n3".to_owned();
        assert_eq!(kinds(&of_store(&lists, StoreId(3)).1), ["error irreversible"], "the server has a new store");
    }

    #[test]
    fn a_removal_names_the_regions_that_it_stops_or_loses() {
        let first = |lists: &ClusterLists| of_store(lists, StoreId(3)).1.remove(0).text;
        assert!(first(&cluster().with_region(6, &[1, 3, 5])).starts_with("1 region (r6) will lose quorum"));
        assert_eq!(
            first(&cluster().with_region(7, &[3]).with_region(8, &[3, 4])),
            "2 regions will be permanently lost, with all data: r7 (keys from \"7\" to \"8\"), r8 (keys from \"8\" to \"9\").",
            "a replica on a store that was removed earlier does not count"
        );
        let mut behind = cluster().with_region(5, &[1, 2, 3]);
        behind.last_report().catching_up = vec![1];
        assert!(first(&behind).starts_with("1 region (r5) will lose quorum"));
        let mut unsure = cluster();
        unsure.store(3).unknown = "the leader is new".to_owned();
        let (effect, risks) = of_store(&unsure, StoreId(3));
        assert_eq!((effect.as_str(), risks[0].kind.as_str()), ("", "unknown_regions"));
    }
}
