//! Balance of bytes: moves replicas from full stores to empty ones, by data weight, until the stores differ by less than the tolerance.
//!
//! A replica moves only if afterwards the source is still at least as full as the target. So every move reduces the sum of squares over all
//! stores, and balancing comes to an end. A store that lacks leaders gets leaders with their replicas, and any other gets followers. Of
//! these, regions that prefer it by the ring go first. Hot regions go last, and not at all while the hot scheduler copies replicas, so
//! that the two do not move the same region back and forth. No replica moves to a slow store. Deletes cause no move:
//! sums leave out the growth that they cause, and a region with only history stays where it is.
//!
//! Before the ring, it counts whether a move suits the cover (`map::cover`). While leaders gather, a region loses its last replica there
//! only beyond an [`ImbalanceAllowance`].
//!
//! A small cluster with teams first tries the moves that lead into a team (`into_teams`). A large cluster finds its moves in another way
//! (`between_copysets`), and so does a small one with teams while leaders gather.

use std::collections::BTreeMap;

use braid_proto::id::StoreId;
use braid_proto::text::counted;

use crate::map::{REGION_BYTES_MIN, RegionView, StoreView, around};
use crate::scheduler::{PlanCandidate, SchedulerPass, SchedulerProposal, first_ready};
use crate::schedulers::balance_tolerance::BalanceTolerance;
use crate::schedulers::copysets::{ImbalanceAllowance, ReplicaMove, leaves_cover};
use crate::schedulers::load;
use crate::select_store;

mod between_copysets;
mod into_teams;

/// Full stores tried in one pass.
const SOURCES_MAX: usize = 16;
/// Empty stores tried for each of them.
const TARGETS_MAX: usize = 8;
/// Regions of a store checked in one pass.
const CHECKED_MAX: usize = 48;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, config) = (pass.map, pass.config);
    let mut stores: Vec<&StoreView> = map.in_service().collect();
    let spared = stores.extract_if(.., |store| config.spares(store)).count();
    if spared > 0 && stores.len() < 2 {
        return SchedulerProposal::stays(select_store::ONLY_COPIES);
    }
    stores.sort_by(|a, b| b.bytes_score().total_cmp(&a.bytes_score()).then(a.id.cmp(&b.id)));
    let [full, .., empty] = stores[..] else {
        return SchedulerProposal::nothing("fewer than two stores are in service");
    };
    let (tolerance, apart) = (BalanceTolerance::new(pass), full.bytes_score() - empty.bytes_score());
    // Sums count a minimum for each region. Figures from nothing but that would describe bytes that do not exist.
    let by_count = is_nearly_empty(full);
    let differ = match by_count {
        true => differ_by_count(full, empty),
        false => differ("bytes", full, empty, apart, tolerance.mean, config.balance_tolerance),
    };
    if apart <= tolerance.allowed {
        return SchedulerProposal::nothing(differ);
    }
    if sources(&stores, tolerance).all(|(_, targets)| targets.is_empty()) {
        return SchedulerProposal::nothing(format!(
            "{differ}, but sizes vary that much while leaders gather, and the fuller stores have no more replicas"
        ));
    }
    let teams_bind = map.copysets().exist() && (!map.copysets().are_around_cover() || map.gathering.shapes_copysets);
    // A move that does not cross the mean would be followed by a second copy, so it is no substitute for one that only has to wait.
    let singly = |crosses_mean: bool| {
        first_ready(sources(&stores, tolerance).flat_map(|(source, mut targets)| {
            let crosses =
                |target: &StoreView| target.bytes_score() < tolerance.mean && tolerance.mean < source.bytes_score();
            targets.retain(|target| crosses(target) == crosses_mean);
            let regions: Vec<&RegionView> = movable(pass, source).collect();
            targets.into_iter().filter_map(move |target| plan(pass, &regions, source, target))
        }))
    };
    let found = into_teams::plan(pass, &stores, tolerance).or_else(|| match teams_bind {
        true => between_copysets::plan(pass, &stores, tolerance),
        false => singly(true).or_else(|| singly(false)),
    });
    match found.or_else(|| temporary_obstacle(pass, &stores, tolerance).map(Err)) {
        Some(Ok(plan)) => SchedulerProposal::one(plan),
        Some(Err(why)) => SchedulerProposal::waits(format!("{differ}; waiting: {why}")),
        None if empty.replicas.is_empty() && (1..stores.len()).contains(&(map.regions().len() * config.replicas)) => {
            let regions = counted(map.regions().len(), "region", "regions");
            SchedulerProposal::stays(format!(
                "the cluster has only {regions}: {} gets data after a split",
                empty.title()
            ))
        }
        None if by_count && full.planned.replicas <= empty.planned.replicas + 1 => SchedulerProposal::nothing(differ),
        None if teams_bind => {
            SchedulerProposal::stays(format!("{differ}, and no move allowed by labels, space and teams helps"))
        }
        None => SchedulerProposal::stays(format!(
            "{differ}, and no move can change that: {}",
            why_no_move(pass, full, empty)
        )),
    }
}

/// The fullest stores, each with the emptiest ones that hold clearly less. `stores`: from the fullest on.
fn sources<'a>(
    stores: &[&'a StoreView],
    tolerance: BalanceTolerance,
) -> impl Iterator<Item = (&'a StoreView, Vec<&'a StoreView>)> {
    stores.iter().take(SOURCES_MAX).map(move |&source| {
        let below = stores.iter().rev().filter(|target| tolerance.is_exceeded(source, target));
        (source, below.take(TARGETS_MAX).copied().collect())
    })
}

/// The move of the best of these regions from one store to another.
fn plan<'a>(
    pass: &SchedulerPass<'a>,
    regions: &[&'a RegionView],
    source: &StoreView,
    target: &StoreView,
) -> PlanCandidate {
    let (map, mean) = (pass.map, select_store::mean_led(pass.map));
    let lacks_leaders =
        target.may_lead() && target.leader_score() < mean && load::new_stores_first(pass, target).is_none();
    let passes_leader = lacks_leaders && source.leader_score() > mean && !map.gathering.is_on();
    let leads = |region: &RegionView| region.leader_store() == source.id;
    let fitting = regions.iter().copied().filter(|region| move_obstacle(pass, region, source, target).is_none());
    let region = fitting.max_by_key(|region| {
        let rank = |store| map.preference().rank(region.id(), store) as i64;
        let is_cool = !load::owns(map, pass.config, region);
        let misfit = |stores: Vec<StoreId>| map.copysets().cover_misfit(&stores);
        let suits_cover = misfit(region.voter_stores()) - misfit(region.voters_after(source.id, target.id));
        (is_cool, leads(region) == passes_leader, suits_cover, rank(source.id) - rank(target.id), region.reported.bytes)
    })?;
    if leads(region) && !passes_leader && pass.config.replicas > 1 && !source.replicas.is_disjoint(&map.index().moving)
    {
        return Some(Err(format!("{} keeps its leaders until its other moves have ended", source.title())));
    }
    let percent = (source.bytes_score() - target.bytes_score()) / select_store::mean_fill(map) * 100.0;
    let why = match is_nearly_empty(source) {
        true => differ_by_count(source, target),
        false => format!("{} is {percent:.0} % fuller than {}", source.title(), target.title()),
    };
    Some(ReplicaMove::new(pass, region, region.voters_after(source.id, target.id))?.plan(pass, why))
}

/// The temporary reason, if there is one, why a region that would make the stores more even does not move now.
fn temporary_obstacle(pass: &SchedulerPass, stores: &[&StoreView], tolerance: BalanceTolerance) -> Option<String> {
    for (source, below) in sources(stores, tolerance) {
        for region in pass.sample(&source.replicas).take(CHECKED_MAX) {
            let held = pass.blocked_reason(region).or_else(|| region.unhealthy_reason(pass.map, pass.config.replicas));
            for target in &below {
                match (move_obstacle(pass, region, source, target), &held) {
                    (None | Some(MoveObstacle::Unresponsive), Some(why)) => return Some(why.clone()),
                    (Some(MoveObstacle::Unresponsive), None) => return Some(select_store::unresponsive_reason(target)),
                    _ => {}
                }
            }
        }
    }
    None
}

/// Why no region moves from the fullest store to the emptiest one.
fn why_no_move(pass: &SchedulerPass, full: &StoreView, empty: &StoreView) -> String {
    let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
    for region in pass.sample(&full.replicas).take(CHECKED_MAX) {
        let reason = match move_obstacle(pass, region, full, empty) {
            Some(MoveObstacle::HasPeer) => format!("with a replica on {} already", empty.title()),
            Some(MoveObstacle::Large) if region.reported.bytes < REGION_BYTES_MIN => {
                "nearly empty and balanced by count".to_owned()
            }
            Some(MoveObstacle::Large) => "too large to reduce the difference".to_owned(),
            Some(MoveObstacle::OnlyHistory) => "with only deleted keys, which a compaction will drop".to_owned(),
            Some(MoveObstacle::Rejected(why)) => format!("without a target, as {why}"),
            Some(MoveObstacle::Crowds) => "constrained by location labels".to_owned(),
            Some(MoveObstacle::LeavesCover) => "needed there for gathering leaders".to_owned(),
            Some(MoveObstacle::Unresponsive) | None => "that is hot and left to the hot scheduler".to_owned(),
        };
        *reasons.entry(reason).or_default() += 1;
    }
    let all: usize = reasons.values().sum();
    let reasons: Vec<String> = reasons.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    format!("of {} examined on {}, {}", counted(all, "region", "regions"), full.title(), reasons.join(", "))
}

/// Why a region cannot move from one store to another, whatever state the region is in.
enum MoveObstacle {
    /// It already has a peer there.
    HasPeer,
    /// It is so large that the stores would be no more even afterwards.
    Large,
    /// It has no keys, so a move would copy only history.
    OnlyHistory,
    /// The store has missed heartbeats.
    Unresponsive,
    /// The store does not accept it. The text says why.
    Rejected(String),
    /// Its replicas would be closer together.
    Crowds,
    /// Its leader could no longer gather, and the stores differ too little for that price.
    LeavesCover,
}

fn move_obstacle(
    pass: &SchedulerPass,
    region: &RegionView,
    source: &StoreView,
    target: &StoreView,
) -> Option<MoveObstacle> {
    if region.has_only_history() {
        return Some(MoveObstacle::OnlyHistory);
    }
    let bytes = region.weight_bytes() as f64;
    if source.bytes_score() - target.bytes_score() < bytes / source.data_weight + bytes / target.data_weight {
        return Some(MoveObstacle::Large);
    }
    if region.reported.region.peer_on(target.id).is_some() {
        return Some(MoveObstacle::HasPeer);
    }
    if crowds(pass, region, source.id, target.id) {
        return Some(MoveObstacle::Crowds);
    }
    if leaves_cover(pass.map, region, &region.voters_after(source.id, target.id)) {
        let halfway = (bytes / source.data_weight).midpoint(bytes / target.data_weight);
        if source.bytes_score() - target.bytes_score() - halfway <= ImbalanceAllowance::new(pass).of(region) {
            return Some(MoveObstacle::LeavesCover);
        }
    }
    if !target.is_fresh() {
        return Some(MoveObstacle::Unresponsive);
    }
    select_store::accepts_for_balance(target, region.reported.bytes, pass.config).err().map(MoveObstacle::Rejected)
}

/// Whether a store's regions hold less than half of what they count for.
fn is_nearly_empty(store: &StoreView) -> bool {
    store.held.reported_bytes < store.held.bytes / 2
}

fn differ_by_count(more: &StoreView, less: &StoreView) -> String {
    let replicas = counted(more.planned.replicas, "replica", "replicas");
    let (more, less, others) = (more.title(), less.title(), less.planned.replicas);
    format!("regions are nearly empty, and balanced by count: {more} has {replicas}, and {less} has {others}")
}

/// Describes how far apart two stores are.
pub(crate) fn differ(what: &str, more: &StoreView, less: &StoreView, apart: f64, mean: f64, tolerance: f64) -> String {
    let (percent, tolerance_percent) = (if mean > 0.0 { apart / mean * 100.0 } else { 0.0 }, tolerance * 100.0);
    let compared = if percent <= tolerance_percent { "less" } else { "more" };
    let (more, less) = (more.title(), less.title());
    format!(
        "{more} and {less} differ by {percent:.1} % in {what}, {compared} than the {tolerance_percent:.0} % tolerance"
    )
}

/// Regions with a voter on `source` that may move.
fn movable<'a>(pass: &SchedulerPass<'a>, source: &'a StoreView) -> impl Iterator<Item = &'a RegionView> {
    let pass = *pass;
    let regions = around(&source.replicas, pass.seed()).filter_map(move |id| pass.map.region(id));
    regions.filter(move |region| is_movable(&pass, region) && !region.has_only_history()).take(CHECKED_MAX)
}

/// Whether a region is free, needs no repair, and is not placed by its work.
pub(crate) fn is_movable(pass: &SchedulerPass, region: &RegionView) -> bool {
    pass.is_free(region)
        && region.unhealthy_reason(pass.map, pass.config.replicas).is_none()
        && !(pass.map.balance.copies && load::owns(pass.map, pass.config, region))
}

/// Whether a move would bring the region's replicas closer together.
pub(crate) fn crowds(pass: &SchedulerPass, region: &RegionView, from: StoreId, to: StoreId) -> bool {
    let staying: Vec<StoreId> = region.voter_stores().into_iter().filter(|store| *store != from).collect();
    pass.map.crowding_added(&staying, to) > pass.map.crowding_added(&staying, from)
}
