//! Balance of bytes in a small cluster with teams: the moves that also bring a region into a team.
//!
//! Such a move counts only if each store that loses a replica has more than the mean, and each store that gets one has less. Balancing has
//! to make as many copies anyway. So three stores grow to 6, 9 or 12 without a further copy, and next to no replica has to move again when
//! leaders gather.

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
    let strays: Vec<&RegionView> =
        strays.filter(|region| is_movable(pass, region) && !region.has_only_history()).take(CHECKED_MAX).collect();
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
            Some(shift.plan(pass, format!("{} is fuller than {}", source.title(), target.title())))
        })
    }))
}
