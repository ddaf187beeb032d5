//! Stores and members that placement reaches but others do not: a wrong address, a firewall, a cable.
//!
//! 1. Each store reports which stores it wants to reach but does not, and from which ones it wants to hear but does not. A link between
//!    stores that share a region is broken as soon as either end says so, as for `can-stop`. A silent or just restarted store is left out.
//! 2. A store that placement has found [unreachable](crate::regions::dispatch::reachability) explains all its links.
//! 3. Otherwise the store that most of the broken links have in common is reported, not those at their other ends. A single broken link between two
//!    stores that others reach is reported as such.
//! 4. A store that gets too little CPU answers late, too. If one is involved, that is named before the network.
//! 5. A store whose open connections work, but whose new ones fail, reports that itself.

use std::collections::{BTreeMap, BTreeSet};

use braid_control::pb::MemberState;
use braid_insight::vitals::LATE_WORKERS_MS;
use braid_planner::StoreView;
use braid_proto::id::StoreId;
use braid_proto::pb::StoreLink;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::regions::dispatch::reachability::FailedCheck;

/// The link from a store to another one.
type DirectedLink = (StoreId, StoreId);

/// A broken connection of a store.
#[derive(Debug, PartialEq)]
enum StorePartition {
    /// The store receives nothing from these others.
    Inbound(StoreId, Vec<StoreId>),
    /// These others receive nothing from the store.
    Outbound(StoreId, Vec<StoreId>),
    /// Both.
    Both(StoreId, Vec<StoreId>),
}

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let liveness = &cluster_view.leader_cache.liveness;
    let is_settled = |store: &StoreView| store.is_fresh() && !liveness.is_warming_up(store.id, cluster_view.now);
    let settled = cluster_view.map().stores().filter(|store| is_settled(store));
    let mut broken = broken_links(&settled.map(|store| (store.id, liveness.links(store.id))).collect());
    // A store that has just given up its last region with another one misses that store for a moment.
    broken.retain(|(from, to)| cluster_view.map().store(*from).is_some_and(|store| store.partners.contains_key(to)));
    let members = cluster_view.members.iter().filter(|member| {
        let stores = cluster_view.colocated(member);
        member.silent.is_empty() && (stores.is_empty() || stores.into_iter().any(is_settled))
    });
    for (one, other) in partitioned_members(&Vec::from_iter(members)) {
        // The finding about the stores in the same processes says it.
        let is_between = |(from, to): &DirectedLink| {
            let has = |member| [from, to].into_iter().any(|store| cluster_view.is_colocated(*store, member));
            has(one) && has(other)
        };
        if !broken.iter().any(is_between) {
            found.warning(Kind::LinkBroken, format!(
                "placement members {} and {} are partitioned in at least one direction, so they cannot elect a leader together: check \
                 the network and firewalls between {} and {}",
                one.name, other.name, one.peer_addr, other.peer_addr
            ));
        }
    }
    for store in cluster_view.map().stores().filter(|store| store.is_unreachable) {
        report_unreachable(cluster_view, store, &broken, found);
        broken.retain(|(from, to)| ![*from, *to].contains(&store.id));
    }
    for cut in find_partitions(broken) {
        let (StorePartition::Inbound(store, others)
        | StorePartition::Outbound(store, others)
        | StorePartition::Both(store, others)) = &cut;
        let names = cluster_view.names(others.iter().copied());
        let (what, check) = match cut {
            StorePartition::Inbound(..) => {
                let addr = cluster_view.context.store(*store).map(|store| store.peer_addr).unwrap_or_default();
                (
                    format!(
                        "cannot be reached by {names} at {addr}, although it can reach them: its replicas are missing writes;"
                    ),
                    "that it listens on that address, and the network and firewalls between them",
                )
            }
            StorePartition::Outbound(..) => (
                format!("cannot reach {names}, although they can reach it:"),
                "the network between them, and whether it can resolve their names",
            ),
            StorePartition::Both(..) => (format!("is partitioned from {names}, in both directions:"), "its network"),
        };
        let cpu = cpu_first(cluster_view, others.iter().chain([store]).copied());
        let text = format!("{} {what} {cpu}check {check}", cluster_view.name(*store));
        match others.len() {
            1 => found.warning(Kind::LinkBroken, text),
            _ => found.error(Kind::LinkBroken, text),
        }
    }
    for store in cluster_view.map().stores().filter(|store| store.is_up() && store.new_connections_fail) {
        let text = format!(
            "{} cannot make or accept new connections to other stores, so it transfers its leaders where possible: {}check its \
             peer certificate, its CA file, its address and its firewall; its log has the error",
            cluster_view.name(store.id),
            cpu_first(cluster_view, [store.id]),
        );
        found.warning(Kind::LinkBroken, text);
    }
}

fn report_unreachable(
    cluster_view: &ClusterView<'_>,
    store: &StoreView,
    broken: &BTreeSet<DirectedLink>,
    found: &mut HealthFindings,
) {
    let Some(FailedCheck { witness, why }) = cluster_view.dispatch().unreachable.get(&store.id) else { return };
    let callers = broken.iter().filter(|(_, to)| *to == store.id).map(|(from, _)| *from);
    let callers: BTreeSet<StoreId> = callers.chain(*witness).collect();
    let by = if callers.is_empty() { "the placement leader".to_owned() } else { cluster_view.names(callers) };
    let address = |id: StoreId| cluster_view.records.get(&id).map_or("", |record| record.store.peer_addr.as_str());
    let shares_address =
        |other: &&StoreView| other.id != store.id && other.is_up() && address(other.id) == address(store.id);
    let why = match cluster_view.map().stores().find(shares_address) {
        Some(other) => format!("{} advertises the same address", other.title()),
        None => why.clone(),
    };
    let severity = if store.replicas.is_empty() { FindingSeverity::Warning } else { FindingSeverity::Error };
    found.add(Kind::LinkBroken, severity, format!(
        "{} cannot be reached by {by} at {} ({why}), although it sends heartbeats, so it gets no replicas and adds no room: {}check that \
         it listens on the address that it advertises (a store's --advertise-peer-urls), its firewall and its peer certificate",
        store.title(),
        address(store.id),
        cpu_first(cluster_view, [store.id])
    ));
}

/// The pairs of members of which one reports a broken link to the other.
fn partitioned_members<'a>(members: &[&'a MemberState]) -> Vec<(&'a MemberState, &'a MemberState)> {
    let misses = |one: &MemberState, other: &MemberState| one.unreachable_members.contains(&other.member_id);
    let pairs =
        members.iter().enumerate().flat_map(|(at, one)| members[at + 1..].iter().map(move |other| (*one, *other)));
    pairs.filter(|(one, other)| misses(one, other) || misses(other, one)).collect()
}

/// The words to put before "check the network", if one of `stores` is short of CPU; otherwise none.
pub(super) fn cpu_first(cluster_view: &ClusterView<'_>, stores: impl IntoIterator<Item = StoreId>) -> String {
    let waits = stores.into_iter().map(|id| (cluster_view.leader_cache.liveness.pace(id).cpu_wait_ms(), id));
    let Some((ms, id)) = waits.max().filter(|(ms, _)| *ms >= LATE_WORKERS_MS) else { return String::new() };
    format!("{} waits {ms} ms for a CPU, so add CPU capacity first; if that does not help, ", cluster_view.name(id))
}

/// The links between these stores that either end reports as broken.
fn broken_links(links: &BTreeMap<StoreId, &[StoreLink]>) -> BTreeSet<DirectedLink> {
    let mut cut = BTreeSet::new();
    for (id, theirs) in links {
        for link in theirs.iter().filter(|link| links.contains_key(&StoreId(link.store_id))) {
            cut.extend((link.not_reached_seconds > 0).then_some((*id, StoreId(link.store_id))));
            cut.extend((link.not_heard_seconds > 0).then_some((StoreId(link.store_id), *id)));
        }
    }
    cut
}

/// The stores that are cut off, until they explain all broken links.
fn find_partitions(mut ways: BTreeSet<DirectedLink>) -> Vec<StorePartition> {
    let mut cuts = Vec::new();
    loop {
        let mut missed: BTreeMap<StoreId, BTreeSet<StoreId>> = BTreeMap::new();
        for (from, to) in &ways {
            missed.entry(*from).or_default().insert(*to);
            missed.entry(*to).or_default().insert(*from);
        }
        // If two stores miss only each other, the one that is not reached is the one whose address should be checked.
        let is_missed = |id: &StoreId| ways.iter().filter(|(_, to)| to == id).count();
        let Some((worst, others)) = missed.into_iter().max_by_key(|(id, others)| (others.len(), is_missed(id))) else {
            return cuts;
        };
        // Stores that it does not reach may themselves be cut off from all others. So a few broken links out of it mean little if there are
        // many into it.
        let ways_in = ways.iter().filter(|(_, to)| *to == worst).count();
        let ways_out = ways.iter().filter(|(from, _)| *from == worst).count();
        let others = others.into_iter().collect();
        cuts.push(if ways_in > 2 * ways_out {
            StorePartition::Inbound(worst, others)
        } else if ways_out > 2 * ways_in {
            StorePartition::Outbound(worst, others)
        } else {
            StorePartition::Both(worst, others)
        });
        ways.retain(|(from, to)| *from != worst && *to != worst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> Vec<StoreId> {
        ids.iter().copied().map(StoreId).collect()
    }

    fn judged(ways: &[(u64, u64)]) -> Vec<StorePartition> {
        find_partitions(ways.iter().map(|(from, to)| (StoreId(*from), StoreId(*to))).collect())
    }

    #[test]
    fn who_is_cut_off_is_named_and_not_those_who_miss_it() {
        assert_eq!(judged(&[]), []);
        assert_eq!(judged(&[(2, 1), (3, 1)]), [StorePartition::Inbound(StoreId(1), ids(&[2, 3]))]);
        assert_eq!(judged(&[(3, 1), (3, 2)]), [StorePartition::Outbound(StoreId(3), ids(&[1, 2]))]);
        let around_two = [(1, 2), (2, 1), (2, 3), (3, 2)];
        assert_eq!(judged(&around_two), [StorePartition::Both(StoreId(2), ids(&[1, 3]))]);
        let two_of_five = [(2, 1), (3, 1), (4, 1), (5, 1), (1, 5), (2, 5), (3, 5), (4, 5)];
        let expect = [
            StorePartition::Inbound(StoreId(5), ids(&[1, 2, 3, 4])),
            StorePartition::Inbound(StoreId(1), ids(&[2, 3, 4])),
        ];
        assert_eq!(judged(&two_of_five), expect);
    }

    #[test]
    fn members_are_partitioned_if_either_says_so() {
        let members = [(1, vec![2, 3]), (2, vec![1]), (3, vec![])].map(|(member_id, unreachable_members)| {
            MemberState { member_id, unreachable_members, ..MemberState::default() }
        });
        let pairs =
            partitioned_members(&members.each_ref()).into_iter().map(|(one, other)| (one.member_id, other.member_id));
        assert_eq!(pairs.collect::<Vec<_>>(), [(1, 2), (1, 3)]);
    }

    #[test]
    fn a_way_between_two_is_told_once() {
        assert_eq!(judged(&[(1, 2)]), [StorePartition::Inbound(StoreId(2), ids(&[1]))]);
        assert_eq!(judged(&[(2, 1)]), [StorePartition::Inbound(StoreId(1), ids(&[2]))]);
        assert_eq!(judged(&[(1, 2), (2, 1)]), [StorePartition::Both(StoreId(2), ids(&[1]))]);
    }

    #[test]
    fn a_way_is_cut_if_either_end_says_so() {
        let link = |store_id, not_reached_seconds, not_heard_seconds| StoreLink {
            store_id,
            not_reached_seconds,
            not_heard_seconds,
        };
        let ways = |of_one: &[StoreLink], of_two: &[StoreLink]| {
            let links = BTreeMap::from([(StoreId(1), of_one), (StoreId(2), of_two)]);
            broken_links(&links).into_iter().map(|(from, to)| (from.0, to.0)).collect::<Vec<_>>()
        };
        assert_eq!(ways(&[link(2, 0, 9)], &[link(1, 9, 0)]), [(2, 1)]);
        assert_eq!(ways(&[link(2, 9, 9)], &[link(1, 9, 9)]), [(1, 2), (2, 1)]);
        assert_eq!(ways(&[], &[link(1, 30, 0)]), [(2, 1)], "the other one expects to hear from nobody");
        assert_eq!(ways(&[link(2, 0, 9)], &[]), [(2, 1)]);
        assert_eq!(ways(&[link(3, 60, 60)], &[link(3, 60, 60)]), [], "a silent store is reported as such");
    }
}
