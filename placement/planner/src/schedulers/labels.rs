//! Placement by labels: keeps the replicas of a region in different zones if there are enough, then in different racks, then on different
//! hosts.
//!
//! An index has the regions by how crowded their replicas are, so regions that are as good as the stores allow are skipped. One replica
//! moves at a time, and only if the region is less crowded afterwards, so the moves come to an end.
//!
//! For a label that only some stores have, replicas move only if regions then survive the loss of such a domain, and not while stores are
//! being labelled. Until then, narrower labels wait too, except that no machine keeps a quorum.

use std::collections::BTreeSet;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::text::counted;

use crate::map::{RegionView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{CHECKED_MAX, PlanCollector, SchedulerPass, SchedulerProposal};
use crate::select_store;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, config) = (pass.map, pass.config);
    if map.location_labels().is_empty() {
        return SchedulerProposal::nothing("no location labels are configured");
    }
    let (best, mask) = (map.crowding_min(config.replicas), map.crowding_mask());
    let crowded =
        map.index().by_crowding.range(best + 1..).rev().filter(|(crowding, _)| *crowding & mask > best & mask);
    let seed = pass.seed();
    let candidates: Vec<RegionId> = crowded.flat_map(|(_, set)| around(set, seed)).take(CHECKED_MAX).collect();
    let mut found = PlanCollector::default();
    for id in &candidates {
        let Some(region) = map.region(*id) else { continue };
        let Some((from, to)) = better(pass, region, mask) else { continue };
        if let Some(why) = pass.blocked_reason(region).or_else(|| region.unhealthy_reason(map, config.replicas)) {
            // The operator in progress may be this very move.
            if region.goal.is_none() {
                found.push(Err(why), config.plans_per_round);
            }
            continue;
        }
        let Some(plan) = OperatorPlan::replace(region, from, to, None) else { continue };
        let why =
            format!("{} is less isolated from the other replicas than {} would be", map.title(from), map.title(to));
        if found.push(pass.ready(plan, why), config.plans_per_round) {
            break;
        }
    }
    let proposal = found.proposal("region", || idle(pass, &candidates));
    let crowded = candidates.iter().filter_map(|id| map.region(*id)).any(|region| region.goal.is_none());
    SchedulerProposal { stays: (crowded || map.partial_labels().next().is_some()) && !proposal.has_work(), ..proposal }
}

fn idle(pass: &SchedulerPass, crowded: &[RegionId]) -> String {
    let (map, labels) = (pass.map, pass.map.location_labels());
    let has = |label: &String| map.in_service().any(|store| store.labels.contains_key(label));
    let Some(widest) = labels.iter().find(|label| has(label)) else {
        return format!("no store has a label {}", labels.join(" or "));
    };
    if let Some(region) = crowded.iter().filter_map(|id| map.region(*id)).find(|region| region.goal.is_none()) {
        let refused = rejection_reason(pass, region).unwrap_or_else(|| "no single move helps".to_owned());
        return format!(
            "no store can accept a replica of {} insufficiently isolated: {refused}",
            counted(crowded.len(), "region that is", "regions that are")
        );
    }
    if let Some(partial) = map.held_label().or_else(|| map.partial_labels().next()) {
        return partial.to_string();
    }
    let places: BTreeSet<Option<&String>> = map.in_service().map(|store| store.labels.get(widest)).collect();
    let few = match places.len() < pass.config.replicas {
        true => {
            format!(
                " ({} by {widest} for {} replicas)",
                counted(places.len(), "location", "locations"),
                pass.config.replicas
            )
        }
        false => String::new(),
    };
    format!("replicas are as isolated by {} as stores allow{few}", labels.join(", "))
}

/// Why a store that would be a better place for one of the region's replicas does not take it.
fn rejection_reason(pass: &SchedulerPass, region: &RegionView) -> Option<String> {
    let (map, voters) = (pass.map, region.voter_stores());
    let helps = |to: StoreId| voters.iter().any(|from| map.crowding(&region.voters_after(*from, to)) < region.crowding);
    let mut better = map.in_service().filter(|to| region.reported.region.peer_on(to.id).is_none() && helps(to.id));
    better.find_map(|to| select_store::accepts(to, region.reported.bytes, pass.config).err())
}

/// The move of one replica that makes a region least crowded; `None` if none helps within `mask`.
fn better(pass: &SchedulerPass, region: &RegionView, mask: u64) -> Option<(StoreId, StoreId)> {
    let voters = region.voter_stores();
    let moves = voters.iter().filter_map(|from| {
        let staying: Vec<StoreId> = voters.iter().filter(|store| *store != from).copied().collect();
        let now = pass.map.crowding_added(&staying, *from);
        let to = select_store::target(pass.map, pass.config, region, &staying).ok()?;
        let then = pass.map.crowding_added(&staying, to);
        (then & mask < now & mask).then(|| (now - then, *from, to))
    });
    moves.max_by_key(|(gain, from, _)| (*gain, *from)).map(|(_, from, to)| (from, to))
}
