//! Splits regions that have become large, in bytes or keys, or that have too much load. Growth that deletes cause does not count.

use std::collections::BTreeSet;

use braid_proto::id::RegionId;

use crate::map::RegionView;
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCollector, SchedulerPass, SchedulerProposal};
use crate::step::SplitAt;

/// Regions checked in one pass, for each measure.
const CHECKED_MAX: usize = 64;
/// After its range has changed, a region is split by load only after this many times `load_settle_ms`. If clients write ever higher keys,
/// all load follows the right half, and splits would chase it.
const LOAD_SPLIT_REST: u64 = 3;
/// A region that is still written after it has had no keys for this long holds a queue. The write rate of a delete has decayed by then.
const QUEUE_MS: u64 = 60_000;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, config) = (pass.map, pass.config);
    let mut found = PlanCollector::default();
    let mut seen = BTreeSet::new();
    let measures = [
        (&map.index().by_bytes, config.split_bytes, SplitAt::Size, "bytes"),
        (&map.index().by_keys, config.split_keys, SplitAt::Size, "keys"),
        (&map.index().by_ops, config.split_ops, SplitAt::Load, "operations per second"),
    ];
    for (order, limit, at, unit) in measures {
        // Deleted regions may stay above the limit for long, and must not hide the others.
        let above = order.range((limit, RegionId::INVALID)..).rev();
        for (amount, id) in above.filter(|(_, id)| at == SplitAt::Load || is_too_large(pass, *id)).take(CHECKED_MAX) {
            let Some(region) = map.region(*id).filter(|region| is_splittable(pass, region, &at)) else { continue };
            if !seen.insert(*id) {
                continue;
            }
            let why = format!("{amount} {unit}, more than {limit}");
            if found.push(pass.ready(OperatorPlan::split(region, at.clone()), why), config.plans_per_round) {
                break;
            }
        }
    }
    found.proposal("region", || idle(pass))
}

fn idle(pass: &SchedulerPass) -> String {
    let (config, index) = (pass.config, pass.map.index());
    let largest = index.by_bytes.last().map_or(0, |(bytes, _)| *bytes);
    let fullest = index.by_keys.last().map_or(0, |(keys, _)| *keys);
    let busiest = index.by_ops.last().map_or(0, |(ops, _)| *ops);
    let uncut = index.by_bytes.range((config.split_bytes, RegionId::INVALID)..).rev().take(CHECKED_MAX);
    let mut uncut = uncut.filter_map(|(_, id)| pass.map.region(*id));
    if let Some(region) = uncut.find(|region| region.split_backoff.failures() > 0) {
        return format!(
            "{} is too large, but could not be split: see `braid admin operator list --ended`; if it holds many versions of one key, \
             compact",
            region.id()
        );
    }
    let is_deleted = |id: RegionId| !is_too_large(pass, id);
    if let Some((_, id)) = index.by_bytes.last().filter(|(bytes, id)| *bytes >= config.split_bytes && is_deleted(*id)) {
        return format!("{id} is too large only with its deleted keys, so it is not split");
    }
    if largest >= config.split_bytes || fullest >= config.split_keys || busiest >= config.split_ops {
        return "the regions that are too large were split recently, or operators or large deletes are in progress on them".to_owned();
    }
    format!(
        "no region is too large: the largest has {} of {} MiB, {fullest} of {} keys, {busiest} of {} operations per second",
        largest >> 20,
        config.split_bytes >> 20,
        config.split_keys,
        config.split_ops
    )
}

/// Whether a region has too many keys or bytes, apart from what deletes have left behind.
fn is_too_large(pass: &SchedulerPass, id: RegionId) -> bool {
    let Some(region) = pass.map.region(id) else { return false };
    let is_queue = |empty_since_ms: u64| {
        region.reported.load.written > 0 && pass.now_ms.saturating_sub(empty_since_ms) >= QUEUE_MS
    };
    region.reported.keys >= pass.config.split_keys
        || (region.lasting_bytes() >= pass.config.split_bytes && region.empty_since_ms.is_none_or(is_queue))
}

/// Whether it may be split now. After a split, size and load have to be measured again first.
fn is_splittable(pass: &SchedulerPass, region: &RegionView, at: &SplitAt) -> bool {
    let settling = pass.config.load_settle_ms;
    let rest = if *at == SplitAt::Load { settling * LOAD_SPLIT_REST } else { settling };
    let rested = pass.now_ms.saturating_sub(region.range_since_ms) >= rest;
    rested && region.may_be_split(at, pass.kind, pass.now_ms) && region.healthy_voters(pass.map) >= region.quorum()
}
