//! What a leader of placement leaves to the next one, because no report shows it. Without it, the next one would undo moves.
//!
//! | Note | Says |
//! |---|---|
//! | `note spreading` | Load is spread. The stores' usage does not show that: it is low because of the spreading |
//! | `note strength 2 0.64` | Store 2 bears that much of what the others do |
//! | `note leader 7 3` | An administrator has made store 3 the leader of region 7 |
//! | `note move 7 drain 1,2,4 0` | `schedulers::drain` is moving region 7 to these stores. The last figure is the store that should lead; 0: any |

use std::collections::BTreeSet;

use braid_proto::frozen_text::NOTE_PREFIX;
use braid_proto::id::{RegionId, StoreId};

use super::map::{RegionMap, RegionView, TargetPlacement};
use super::{OperatorPlan, OperatorStep, PlanOrigin, PlanPriority, Planner, SchedulerKind};
use crate::schedulers::load::utilisation::{MEMORY_MS, STRENGTH_MIN};

/// The notes that hold now.
pub fn write(planner: &Planner) -> BTreeSet<String> {
    let map = planner.map();
    let plans = planner.operators().active().map(|operator| &operator.plan);
    let running = plans.filter(|plan| plan.steps.iter().any(OperatorStep::changes_voters));
    let running = running.map(|plan| move_note(plan.region, &plan.by.to_string(), &plan.goal));
    let moves = running.chain(map.interrupted.iter().map(|(region, (by, goal))| move_note(*region, by, goal)));
    let spreading = map.balance.spreads().then(|| format!("{NOTE_PREFIX}spreading"));
    let weak = map.stores().filter(|store| store.utilisation.strength < 1.0);
    let weak = weak.map(|store| format!("{NOTE_PREFIX}strength {} {:.2}", store.id.0, store.utilisation.strength));
    let chosen =
        map.chosen_leaders.iter().map(|(region, store)| format!("{NOTE_PREFIX}leader {} {}", region.0, store.0));
    weak.chain(chosen).chain(spreading).chain(moves).collect()
}

/// Takes over one note of an earlier leader. Returns `None` if this version does not know it.
pub fn read(map: &mut RegionMap, note: &str, now_ms: u64) -> Option<()> {
    match note.strip_prefix(NOTE_PREFIX)?.split(' ').collect::<Vec<_>>()[..] {
        ["spreading"] => map.balance.spreads_until_ms = Some(now_ms + MEMORY_MS),
        ["strength", store, strength] => {
            let id = StoreId(store.parse().ok()?);
            let strength = strength.parse().ok().filter(|strength| (STRENGTH_MIN..=1.0).contains(strength))?;
            map.stores_mut().filter(|store| store.id == id).for_each(|store| store.utilisation.strength = strength);
        }
        ["leader", region, store] => map.choose_leader(RegionId(region.parse().ok()?), StoreId(store.parse().ok()?)),
        ["move", region, by, stores, leader] => {
            let stores = stores.split(',').map(|id| id.parse().ok().map(StoreId)).collect::<Option<_>>()?;
            let leader = Some(StoreId(leader.parse().ok()?)).filter(|id| id.is_valid());
            map.interrupted.insert(RegionId(region.parse().ok()?), (by.to_owned(), TargetPlacement { stores, leader }));
        }
        _ => return None,
    }
    Some(())
}

fn move_note(region: RegionId, by: &str, goal: &TargetPlacement) -> String {
    let stores: Vec<String> = goal.stores.iter().map(|id| id.0.to_string()).collect();
    format!("{NOTE_PREFIX}move {} {by} {} {}", region.0, stores.join(","), goal.leader.map_or(0, |id| id.0))
}

impl Planner {
    /// Resumes the moves of an earlier leader, before repair would remove their new peers.
    pub(super) fn resume_moves(&mut self, now_ms: u64) {
        for (id, (by, goal)) in self.map.interrupted.clone() {
            let plan = match self.map.region(id) {
                None if self.map.complete_map().is_err() => continue,
                Some(region) if region.reported.joint || !region.reported.leader.is_valid() => continue,
                region => region.and_then(|region| self.rest_of_move(region, SchedulerKind::named(&by), &goal)),
            };
            if let Some(Err(why)) = plan.map(|plan| self.operators.start(plan, &mut self.map, &self.config, now_ms)) {
                tracing::info!(region = %id, why, "cannot resume a move of the previous placement leader");
            }
            self.map.interrupted.remove(&id);
        }
    }

    /// The remaining steps of a move; `None` if it has not begun, has ended, or is no longer needed. Without a `kind`, it is an
    /// administrator's.
    fn rest_of_move(
        &self,
        region: &RegionView,
        kind: Option<SchedulerKind>,
        goal: &TargetPlacement,
    ) -> Option<OperatorPlan> {
        let peers: Vec<_> = goal.stores.iter().filter_map(|id| region.reported.region.peer_on(*id)).collect();
        let has_surplus = peers.len() == goal.stores.len() && peers.len() < region.peers().len();
        let is_needless =
            kind == Some(SchedulerKind::Repair) && region.healthy_voters(&self.map) >= self.config.replicas;
        if is_needless || !(has_surplus || peers.iter().any(|peer| peer.learner)) {
            return None;
        }
        let (by, priority) = kind
            .map_or((PlanOrigin::Admin, PlanPriority::Admin), |kind| (PlanOrigin::Scheduler(kind), kind.priority()));
        let why = "resumed after a placement leader change".to_owned();
        Some(OperatorPlan::towards(region, &goal.stores, goal.leader)?.with_reason(by, priority, why))
    }
}
