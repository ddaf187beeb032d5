//! Balance of bytes in a cluster with teams.
//!
//! A single replica can move only to a partner of the region's other stores. If that were all, data would have to pass through many stores
//! on its way. So a region may also move to a team of an empty store as a whole. The move that gains most for each copy is chosen.
//!
//! With zones, a store's partners may be too small to match its share. If no move into a team helps, a region may therefore leave its team.

use braid_proto::id::StoreId;

use super::{crowds, movable, move_obstacle};
use crate::map::{RegionView, StoreView};
use crate::scheduler::{PlanCandidate, SchedulerPass, first_ready};
use crate::schedulers::balance_tolerance::BalanceTolerance;
use crate::schedulers::copysets::{ImbalanceAllowance, ReplicaMove, leaves_cover, successors};

/// A pass tries this many of the fullest and of the emptiest stores, and as many others: labels may keep the extremes from changing.
const EXTREMES_MAX: usize = 6;
/// Regions of a full store that are checked.
const GIVEN_MAX: usize = 16;
/// Regions that are checked on each partner of an empty store.
const TAKEN_MAX: usize = 8;
/// Empty stores whose teams are tried for a full one.
const TARGETS_MAX: usize = 4;
/// How many of the best moves are tried before the next stores get their turn.
const TRIED_MAX: usize = 8;

/// The next move between `stores`, which are ordered from the fullest on.
pub(super) fn plan<'a>(
    pass: &SchedulerPass<'a>,
    stores: &[&'a StoreView],
    tolerance: BalanceTolerance,
) -> PlanCandidate {
    plan_with(pass, stores, tolerance, None)
        .or_else(|| plan_with(pass, stores, tolerance, Some(ImbalanceAllowance::new(pass))))
}

fn plan_with<'a>(
    pass: &SchedulerPass<'a>,
    stores: &[&'a StoreView],
    tolerance: BalanceTolerance,
    leaving: Option<ImbalanceAllowance>,
) -> PlanCandidate {
    let other = (pass.seed() % stores.len() as u64) as usize;
    let ranks = (0..EXTREMES_MAX).chain(other..other + EXTREMES_MAX).map(|rank| rank % stores.len());
    let moves = ranks.flat_map(|rank| {
        let mut search = CopysetMoveSearch { pass: *pass, tolerance, leaving, found: Vec::new() };
        search.relieve(stores[rank], stores);
        if leaving.is_none() {
            search.fill(stores[stores.len() - 1 - rank]);
        }
        search.found.sort_by(|a, b| b.gain.total_cmp(&a.gain));
        search.found.into_iter().take(TRIED_MAX)
    });
    first_ready(moves.map(|one| one.shift.plan(pass, format!("{} is fuller than {}", one.source, one.target))))
}

struct CopysetMoveSearch<'a> {
    pass: SchedulerPass<'a>,
    tolerance: BalanceTolerance,
    /// Set if the search is for moves out of teams.
    leaving: Option<ImbalanceAllowance>,
    found: Vec<ScoredMove<'a>>,
}

/// A move that makes stores more even, and the two stores for whose sake it is made.
struct ScoredMove<'a> {
    shift: ReplicaMove<'a>,
    gain: f64,
    source: StoreId,
    target: StoreId,
}

impl<'a> CopysetMoveSearch<'a> {
    /// Finds moves away from a store.
    fn relieve(&mut self, source: &'a StoreView, stores: &[&'a StoreView]) {
        let (pass, map) = (self.pass, self.pass.map);
        let regions: Vec<&'a RegionView> = movable(&pass, source).take(GIVEN_MAX).collect();
        let Some(sample) = regions.first().copied() else { return };
        let below = stores.iter().rev().copied().filter(|target| self.tolerance.is_exceeded(source, target));
        let open = below.filter(|target| target.slow.is_none() && target.has_spare_space(0, pass.config.space_reserve));
        let targets: Vec<&StoreView> =
            open.filter(|target| !crowds(&pass, sample, source.id, target.id)).take(TARGETS_MAX).collect();
        for region in regions {
            let targets = targets.iter().filter(|target| move_obstacle(&pass, region, source, target).is_none());
            if self.leaving.is_some() {
                targets.for_each(|target| {
                    self.consider(region, region.voters_after(source.id, target.id), source, target)
                });
                continue;
            }
            for target in successors(&pass, region, source.id).into_iter().filter_map(|id| map.store(id)) {
                self.consider_single(region, source, target);
            }
            for target in targets {
                for copyset in map.copysets().of(target.id).filter(|copyset| !copyset.contains(&source.id)) {
                    self.consider(region, copyset.clone(), source, target);
                }
            }
        }
    }

    /// Finds moves of single replicas to a store.
    fn fill(&mut self, target: &StoreView) {
        let (pass, map) = (self.pass, self.pass.map);
        for partner in map.copysets().partners(target.id).filter_map(|id| map.store(id)) {
            for region in movable(&pass, partner).take(TAKEN_MAX) {
                for source in region.stores().filter_map(|id| map.store(id)) {
                    self.consider_single(region, source, target);
                }
            }
        }
    }

    fn consider_single(&mut self, region: &'a RegionView, source: &StoreView, target: &StoreView) {
        if self.tolerance.is_exceeded(source, target) && self.pass.map.copysets().keeps(region, source.id, target.id) {
            self.consider(region, region.voters_after(source.id, target.id), source, target);
        }
    }

    fn consider(&mut self, region: &'a RegionView, goal: Vec<StoreId>, source: &StoreView, target: &StoreView) {
        let cover_price = leaves_cover(self.pass.map, region, &goal).then(|| ImbalanceAllowance::new(&self.pass));
        let Some(shift) = ReplicaMove::new(&self.pass, region, goal) else { return };
        let half = |store: &StoreView| region.weight_bytes() as f64 / store.data_weight / 2.0;
        let fall =
            shift.balance_gain() - self.leaving.iter().chain(&cover_price).map(|price| price.of(region)).sum::<f64>();
        // As in a small cluster, where the source must remain at least as full as the target.
        if fall >= half(source) + half(target) {
            let gain = fall / shift.to.len() as f64;
            self.found.push(ScoredMove { shift, gain, source: source.id, target: target.id });
        }
    }
}
