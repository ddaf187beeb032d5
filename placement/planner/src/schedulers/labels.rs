//! Placement by labels: keeps the replicas of a region in different zones if there are enough, then in different racks, then on different
//! hosts.
//!
//! An index has the regions by how crowded their replicas are, so regions that are as good as the stores allow are skipped. One replica
//! moves at a time, and only if the region is less crowded afterwards, so the moves come to an end.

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
    let best = best_possible(pass);
    let crowded = map.index().by_crowding.range(best + 1..).rev();
    let seed = pass.seed();
    let candidates: Vec<RegionId> = crowded.flat_map(|(_, set)| around(set, seed)).take(CHECKED_MAX).collect();
    let mut found = PlanCollector::default();
    for id in &candidates {
        let Some(region) = map.region(*id) else { continue };
        let Some((from, to)) = better(pass, region) else { continue };
        if let Some(why) = pass.blocked_reason(region).or_else(|| region.unhealthy_reason(map, config.replicas)) {
            // The operator in progress may be this very move.
            if region.goal.is_none() {
                found.push(Err(why), config.plans_per_round);
            }
            continue;
        }
        let Some(plan) = OperatorPlan::replace(region, from, to, None) else { continue };
        let why = format!("{from} is less isolated from the other replicas than {to} would be");
        if found.push(pass.ready(plan, why), config.plans_per_round) {
            break;
        }
    }
    let proposal = found.proposal("region", || idle(pass, &candidates));
    let crowded = candidates.iter().filter_map(|id| map.region(*id)).any(|region| region.goal.is_none());
    SchedulerProposal { stays: crowded && !proposal.has_work(), ..proposal }
}

fn idle(pass: &SchedulerPass, crowded: &[RegionId]) -> String {
    let (map, labels) = (pass.map, pass.map.location_labels());
    let has = |label: &String| map.in_service().any(|store| store.labels.contains_key(label));
    let Some(widest) = labels.iter().find(|label| has(label)) else {
        return format!("no store has a label {}", labels.join(" or "));
    };
    let lacking: Vec<String> =
        map.in_service().filter(|store| !store.labels.contains_key(widest)).map(|store| store.id.to_string()).collect();
    let lacking = match lacking.is_empty() {
        true => String::new(),
        false => format!("; {} without a label {widest} count as one location", lacking.join(", ")),
    };
    if let Some(region) = crowded.iter().filter_map(|id| map.region(*id)).find(|region| region.goal.is_none()) {
        let refused = rejection_reason(pass, region).unwrap_or_else(|| "no single move helps".to_owned());
        return format!(
            "no store can accept a replica of {} insufficiently isolated: {refused}{lacking}",
            counted(crowded.len(), "region that is", "regions that are")
        );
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
    format!("replicas are as isolated by {} as stores allow{few}{lacking}", labels.join(", "))
}

/// Why a store that would be a better place for one of the region's replicas does not take it.
fn rejection_reason(pass: &SchedulerPass, region: &RegionView) -> Option<String> {
    let (map, voters) = (pass.map, region.voter_stores());
    let helps = |to: StoreId| voters.iter().any(|from| map.crowding(&region.voters_after(*from, to)) < region.crowding);
    let mut better = map.in_service().filter(|to| region.reported.region.peer_on(to.id).is_none() && helps(to.id));
    better.find_map(|to| select_store::accepts(to, region.reported.bytes, pass.config).err())
}

/// The move of one replica that makes a region least crowded; `None` if none helps.
fn better(pass: &SchedulerPass, region: &RegionView) -> Option<(StoreId, StoreId)> {
    let voters = region.voter_stores();
    let moves = voters.iter().filter_map(|from| {
        let staying: Vec<StoreId> = voters.iter().filter(|store| *store != from).copied().collect();
        let now = pass.map.crowding_added(&staying, *from);
        let to = select_store::target(pass.map, pass.config, region, &staying).ok()?;
        let then = pass.map.crowding_added(&staying, to);
        (then < now).then(|| (now - then, *from, to))
    });
    moves.max_by_key(|(gain, from, _)| (*gain, *from)).map(|(_, from, to)| (from, to))
}

/// The lowest crowding that the stores in service allow.
fn best_possible(pass: &SchedulerPass) -> u64 {
    let map = pass.map;
    let open: Vec<StoreId> = map.in_service().map(|store| store.id).collect();
    let mut chosen: Vec<StoreId> = Vec::new();
    while chosen.len() < pass.config.replicas.min(open.len()) {
        let left = open.iter().filter(|id| !chosen.contains(id));
        chosen.extend(left.min_by_key(|id| map.crowding_added(&chosen, **id)));
    }
    map.crowding(&chosen)
}
