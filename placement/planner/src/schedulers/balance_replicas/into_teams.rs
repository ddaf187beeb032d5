//! Balance of bytes in a small cluster with teams: the moves that also bring a region into a team.
//!
//! Such a move counts only if each store that loses a replica has more than the mean, and each store that gets one has less. Balancing has
//! to make as many copies anyway. So three stores grow straight into their teams, and next to no replica has to move again when leaders
//! gather.

use super::{CHECKED_MAX, is_movable};
use crate::map::{RegionView, StoreView, around};
use crate::scheduler::{PlanCandidate, SchedulerPass, first_ready};
use crate::schedulers::balance_tolerance::BalanceTolerance;
use crate::schedulers::copysets::ReplicaMove;

/// The next such move, to the team of the emptiest store that has one. `stores` are ordered from the fullest on.
pub(super) fn plan(pass: &SchedulerPass, stores: &[&StoreView], tolerance: BalanceTolerance) -> PlanCandidate {
    let (map, teams) = (pass.map, pass.map.copysets());
    if !teams.are_around_cover() {
        return None;
    }
    let strays = around(teams.strays(), pass.seed()).filter_map(|id| map.region(id));
    // A leader transfer ends in a moment. Any other move that began meanwhile would take a region out of its team.
    let may_move = |region: &&RegionView| match &region.goal {
        Some(goal) => goal.stores.iter().all(|store| region.voter_stores().contains(store)),
        None => is_movable(pass, region),
    };
    let strays: Vec<&RegionView> =
        strays.filter(may_move).filter(|region| !region.has_only_history()).take(CHECKED_MAX).collect();
    first_ready(stores.iter().rev().flat_map(|target| {
        let goals = teams.of(target.id).flat_map(|team| strays.iter().map(move |region| (*region, team.clone())));
        let mut moves: Vec<ReplicaMove> = goals
            .filter(|(region, _)| !target.replicas.contains(&region.id()))
            .filter_map(|(region, team)| ReplicaMove::new(pass, region, team))
            .filter(|shift| shift.only_approaches(tolerance.mean))
            .collect();
        moves.sort_by(|a, b| a.to.len().cmp(&b.to.len()).then(b.balance_gain().total_cmp(&a.balance_gain())));
        moves.into_iter().filter_map(move |shift| {
            let source = shift.from.iter().find(|source| tolerance.is_exceeded(source, target))?;
            let why = format!("{} is fuller than {}", source.title(), target.title());
            Some(pass.blocked_reason(shift.region).map_or_else(|| shift.plan(pass, why), Err))
        })
    }))
}
