//! What adding, moving or removing one replica does to a region, and what a merge does.

use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{AddPeer, MergeInto, MovePeer, RegionPlanRequest, RemovePeer, Risk};
use braid_proto::byte_size::rounded;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Region, RegionReport};

use super::removal::fault_tolerance;
use super::{ClusterLists, RiskKind, voters};
use crate::failure_domains::{self, HOST, Labels};

/// The effect and the risks of `request`. Fails if its region is unknown.
pub(super) fn judge(lists: &ClusterLists, request: &RegionPlanRequest) -> Result<(String, Vec<Risk>), String> {
    let plan = request.plan.ok_or("the request specifies no region operation")?;
    let (Plan::AddPeer(AddPeer { region_id, .. })
    | Plan::RemovePeer(RemovePeer { region_id, .. })
    | Plan::MovePeer(MovePeer { region_id, .. })
    | Plan::Merge(MergeInto { region_id, .. })) = plan;
    let id = RegionId(region_id);
    let (region, report) = lists
        .reports()
        .find(|(region, _)| region.id == region_id)
        .ok_or_else(|| format!("no region {id}; `braid admin region list` shows the regions"))?;
    let copy_to = |store: u64| {
        format!("{id} ({}) is copied to {}", rounded(report.approximate_bytes), lists.title(StoreId(store)))
    };
    Ok(match plan {
        Plan::AddPeer(AddPeer { store_id, .. }) => (format!("{}.", copy_to(store_id)), Vec::new()),
        Plan::RemovePeer(RemovePeer { store_id, .. }) => without_peer(lists, region, StoreId(store_id)),
        Plan::MovePeer(MovePeer { from_store, to_store, .. }) => {
            let (from, to) = (StoreId(from_store), StoreId(to_store));
            let effect = format!("{}, and then its replica on {} is deleted.", copy_to(to_store), lists.title(from));
            let risks = [risk_to_quorum(lists, region, report, from), risk_to_failure_domains(lists, region, from, to)];
            (effect, risks.into_iter().flatten().collect())
        }
        Plan::Merge(MergeInto { target_id, .. }) => {
            let target = RegionId(target_id);
            let effect =
                format!("{target} takes over the keys of {id}, whose replicas first move to the stores of {target}.");
            (effect, Vec::new())
        }
    })
}

fn without_peer(lists: &ClusterLists, region: &Region, store: StoreId) -> (String, Vec<Risk>) {
    let others = voters(region).filter(|peer| peer.store_id != store.0);
    let left: Vec<String> = others.map(|peer| lists.title(StoreId(peer.store_id))).collect();
    let (id, all) = (region.region_id(), voters(region).count());
    let effect = format!("{id} keeps {} of {all} replicas, on {}.", left.len(), left.join(" and "));
    (effect, vec![Risk { regions: 1, ..RiskKind::FewerReplicas.error(fault_tolerance(left.len())) }])
}

/// The move replaces a healthy replica although another one needs it more.
fn risk_to_quorum(lists: &ClusterLists, region: &Region, report: &RegionReport, from: StoreId) -> Option<Risk> {
    let unhealthy = voters(region).find(|peer| peer.store_id != from.0 && !lists.is_healthy(report, peer))?;
    Some(RiskKind::Quorum.warning(format!(
        "The replica on {} is unresponsive or lagging, and the move does not replace it.",
        lists.title(StoreId(unhealthy.store_id))
    )))
}

/// The region survives the loss of any zone, rack or machine before the move, but not afterwards.
fn risk_to_failure_domains(lists: &ClusterLists, region: &Region, from: StoreId, to: StoreId) -> Option<Risk> {
    let stores = || voters(region).map(|peer| StoreId(peer.store_id));
    let before: Vec<Labels> = stores().map(|id| lists.location(id)).collect();
    let after: Vec<Labels> = stores().map(|id| lists.location(if id == from { to } else { id })).collect();
    let (before, after) = (Vec::from_iter(&before), Vec::from_iter(&after));
    let mut paths = (1..=lists.location_labels.len()).map(|depth| &lists.location_labels[..depth]);
    let is_exposed = |path: &[String], voters: &[&Labels]| failure_domains::critical(path, voters).is_some();
    let label = paths.find(|path| !is_exposed(path, &before) && is_exposed(path, &after))?.last()?;
    Some(RiskKind::FailureDomain.warning(format!(
        "{} may have a majority of its replicas in one {}, and become unavailable if that is lost.",
        region.region_id(),
        if label == HOST { "machine" } else { label }
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::risks::fixture::kinds;

    fn judged(lists: &ClusterLists, plan: Plan) -> (String, Vec<Risk>) {
        judge(lists, &RegionPlanRequest { plan: Some(plan) }).unwrap()
    }

    #[test]
    fn the_stores_that_keep_a_replica_are_named() {
        let lists = ClusterLists::in_zones("aaa").with_region(5, &[1, 2, 3]);
        let (effect, risks) = judged(&lists, Plan::RemovePeer(RemovePeer { region_id: 5, store_id: 2 }));
        assert_eq!(effect, "r5 keeps 2 of 3 replicas, on n1 (s1) and n3 (s3).");
        assert_eq!(risks[0].text, "With two replicas, a region stops serving as soon as one of its stores is down.");
    }

    #[test]
    fn a_move_warns_of_a_crowded_zone_and_of_an_unhealthy_replica_that_stays() {
        let mut lists = ClusterLists::in_zones("abca").with_region(5, &[1, 2, 3]);
        let from = |lists: &ClusterLists, from_store| {
            judged(lists, Plan::MovePeer(MovePeer { region_id: 5, from_store, to_store: 4 }))
        };
        let (effect, risks) = from(&lists, 1);
        assert_eq!(effect, "r5 (100.0 MiB) is copied to n4 (s4), and then its replica on n1 (s1) is deleted.");
        assert_eq!(risks, []);
        assert_eq!(kinds(&from(&lists, 2).1), ["warning failure_domain"]);
        lists.store(1).state = "down".to_owned();
        assert_eq!(from(&lists, 1).1, [], "that move is the repair");
        assert_eq!(kinds(&from(&lists, 2).1), ["warning quorum", "warning failure_domain"]);
    }
}
