//! Merges a small region into a small neighbour, after moving it to the neighbour's stores.
//!
//! Merged regions stay far below every limit from which regions are split, including the lower one for hot regions. A region whose range
//! has changed recently is not merged, nor is one that was pre-split and never used (`map::pre_splits`).
//!
//! Two schedulers share this. `schedulers::merge` takes all small regions, and starts out paused. `merge-empty` takes only regions that
//! have had no keys during the whole rest, and keeps the borders that the cluster started with.

use std::collections::BTreeSet;

use braid_proto::id::RegionId;
use braid_proto::text::counted;

use crate::map::{RegionView, StoreView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCollector, SchedulerKind, SchedulerPass, SchedulerProposal};
use crate::schedulers::balance_replicas::is_movable;
use crate::schedulers::load;

/// Small regions checked in one pass.
const CHECKED_MAX: usize = 256;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, config) = (pass.map, pass.config);
    let stores = map.in_service().count();
    let (regions, enough) = (map.regions().len(), stores * config.regions_per_store_min);
    if regions <= enough {
        return SchedulerProposal::nothing(format!(
            "{} on {} {} below the merge threshold; small regions are merged from {} upward",
            counted(regions, "region", "regions"),
            counted(stores, "store", "stores"),
            if regions == 1 { "is" } else { "are" },
            enough + 1
        ));
    }
    let only_empty = pass.kind == SchedulerKind::MergeEmpty;
    let smallest = if only_empty { empty(pass) } else { small(pass) };
    let any_small = !smallest.is_empty();
    let (mut found, mut used) = (PlanCollector::default(), BTreeSet::new());
    let at_once = config.plans_per_round.min(regions - enough);
    for id in smallest {
        let Some(source) = map.region(id).filter(|region| is_mergeable(pass, region)) else { continue };
        let neighbours = [map.previous(source), map.next(source)];
        let fitting = neighbours.into_iter().flatten().filter(|target| fits(pass, source, target));
        // The neighbour that needs fewer moves; if both need the same number, the smaller one.
        let moves = |target: &&RegionView| {
            let missing =
                target.voter_stores().iter().filter(|store| source.reported.region.peer_on(**store).is_none()).count();
            (missing, target.reported.bytes, target.id())
        };
        let Some(target) = fitting.min_by_key(moves) else { continue };
        if used.contains(&source.id()) || used.contains(&target.id()) {
            continue;
        }
        used.extend([source.id(), target.id()]);
        let why = match only_empty {
            true => format!("it is empty, and its neighbour {} is small", target.id()),
            false => format!("it is small, and so is its neighbour {}", target.id()),
        };
        if found.push(pass.ready(OperatorPlan::merge(source, target), why), at_once) {
            break;
        }
    }
    let spared = match map.pre_splits().len() {
        0 => String::new(),
        unused => format!("; {} until used", counted(unused, "pre-split region stays", "pre-split regions stay")),
    };
    found.proposal("region", || match any_small {
        true if only_empty => {
            format!("empty regions are initial regions, have no small neighbour, or have changed recently{spared}")
        }
        false if only_empty => "no region is empty".to_owned(),
        true => format!("small regions have no small neighbour, or their range has changed recently{spared}"),
        false => format!("no region is smaller than {} bytes", config.merge_bytes),
    })
}

/// Some small regions. There may be more than one pass can check, so each round starts at another place.
fn small(pass: &SchedulerPass) -> Vec<RegionId> {
    let small = pass.map.index().by_bytes.range(..=(pass.config.merge_bytes, RegionId(u64::MAX)));
    let skip = (pass.seed() % 8) as usize * CHECKED_MAX / 2;
    small.clone().skip(skip).chain(small).take(CHECKED_MAX).map(|(_, id)| *id).collect()
}

/// Some regions without keys.
fn empty(pass: &SchedulerPass) -> Vec<RegionId> {
    around(&pass.map.index().empty, pass.seed()).take(CHECKED_MAX).collect()
}

fn is_mergeable(pass: &SchedulerPass, region: &RegionView) -> bool {
    let (config, reported) = (pass.config, &region.reported);
    let since_ms =
        region.empty_since_ms.filter(|_| pass.kind == SchedulerKind::MergeEmpty).unwrap_or(region.range_since_ms);
    reported.bytes <= config.merge_bytes
        && reported.keys <= config.merge_keys
        && pass.now_ms.saturating_sub(since_ms) >= config.merge_rest_ms
        && !pass.map.pre_splits().contains(&region.id())
        && is_movable(pass, region)
}

/// Whether two neighbours together stay well below the limits for splits, even if they grow.
fn fits(pass: &SchedulerPass, source: &RegionView, target: &RegionView) -> bool {
    let config = pass.config;
    let (bytes, keys) = (source.reported.bytes + target.reported.bytes, source.reported.keys + target.reported.keys);
    let ops = source.reported.load.ops + target.reported.load.ops;
    let takes = |store: &StoreView| {
        let has_it = source.reported.region.peer_on(store.id).is_some();
        store.is_in_service() && (has_it || store.has_spare_space(source.reported.bytes, config.space_reserve))
    };
    let border = (&source.reported.region.start).max(&target.reported.region.start);
    let is_kept = pass.kind == SchedulerKind::MergeEmpty && pass.map.first_borders.contains(border);
    !is_kept
        && target.stores().all(|id| pass.map.store(id).is_some_and(takes))
        && is_mergeable(pass, target)
        && bytes <= config.split_bytes / 2
        && keys <= config.split_keys / 2
        && ops <= load::split_ops_min(config) / 2
}
