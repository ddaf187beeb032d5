//! What a leader of placement leaves to the next one, because no report shows it. Without these notes, the next leader would undo moves.

use std::collections::BTreeSet;

use braid_control::pb::PlannerNote;
use braid_control::pb::planner_note::{self, Note};
use braid_proto::id::{RegionId, StoreId};

use super::map::{RegionMap, RegionView, TargetPlacement};
use super::{OperatorPlan, OperatorStep, PlanOrigin, PlanPriority, Planner, SchedulerKind};
use crate::schedulers::load::utilisation::{MEMORY_MS, STRENGTH_MIN};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HandoverNote {
    /// Load is spread. The stores' usage does not show that: it is low because of the spreading.
    Spreading,
    /// The store's capacity is this percentage of the others'.
    Strength { store: StoreId, percent: u32 },
    /// An administrator has made the store the leader of the region.
    Leader { region: RegionId, store: StoreId },
    /// The region is moving to `stores`. `by` names a scheduler, or the administrator.
    Move { region: RegionId, by: String, stores: Vec<StoreId>, leader: Option<StoreId> },
    /// The region's replicas differ, so schedulers leave it alone.
    Mismatch { region: RegionId },
    /// An administrator has split the region off, and it has never had a key, so it is not merged.
    PreSplit { region: RegionId },
}

impl HandoverNote {
    /// `None` if the note is of a kind that this release does not know.
    pub fn from_stored(stored: PlannerNote) -> Option<Self> {
        Some(match stored.note? {
            Note::Spreading(_) => Self::Spreading,
            Note::Strength(note) => Self::Strength { store: StoreId(note.store_id), percent: note.percent },
            Note::Leader(note) => Self::Leader { region: RegionId(note.region_id), store: StoreId(note.store_id) },
            Note::Move(note) => Self::Move {
                region: RegionId(note.region_id),
                by: note.by,
                stores: note.store_ids.into_iter().map(StoreId).collect(),
                leader: Some(StoreId(note.leader_store_id)).filter(|id| id.is_valid()),
            },
            Note::Mismatch(note) => Self::Mismatch { region: RegionId(note.region_id) },
            Note::PreSplit(note) => Self::PreSplit { region: RegionId(note.region_id) },
        })
    }

    pub fn to_stored(&self) -> PlannerNote {
        let note = match self {
            Self::Spreading => Note::Spreading(planner_note::Spreading {}),
            Self::Strength { store, percent } => {
                Note::Strength(planner_note::Strength { store_id: store.0, percent: *percent })
            }
            Self::Leader { region, store } => {
                Note::Leader(planner_note::Leader { region_id: region.0, store_id: store.0 })
            }
            Self::Move { region, by, stores, leader } => Note::Move(planner_note::Move {
                region_id: region.0,
                by: by.clone(),
                store_ids: stores.iter().map(|id| id.0).collect(),
                leader_store_id: leader.map_or(0, |id| id.0),
            }),
            Self::Mismatch { region } => Note::Mismatch(planner_note::Mismatch { region_id: region.0 }),
            Self::PreSplit { region } => Note::PreSplit(planner_note::PreSplit { region_id: region.0 }),
        };
        PlannerNote { note: Some(note) }
    }
}

/// The notes that hold now.
pub fn write(planner: &Planner) -> BTreeSet<HandoverNote> {
    let map = planner.map();
    let plans = planner.operators().active().map(|operator| &operator.plan);
    let running = plans.filter(|plan| plan.steps.iter().any(OperatorStep::changes_voters));
    let running = running.map(|plan| move_note(plan.region, &plan.by.to_string(), &plan.goal));
    let moves = running.chain(map.interrupted.iter().map(|(region, (by, goal))| move_note(*region, by, goal)));
    let spreading = map.balance.spreads().then_some(HandoverNote::Spreading);
    let weak = map.stores().filter(|store| store.utilisation.strength < 1.0).map(|store| HandoverNote::Strength {
        store: store.id,
        percent: (store.utilisation.strength * 100.0).round() as u32,
    });
    let chosen = map.chosen_leaders.iter().map(|(&region, &store)| HandoverNote::Leader { region, store });
    let mismatches = map.differing().iter().map(|&region| HandoverNote::Mismatch { region });
    let pre_splits = map.pre_splits().iter().map(|&region| HandoverNote::PreSplit { region });
    weak.chain(chosen).chain(spreading).chain(moves).chain(mismatches).chain(pre_splits).collect()
}

/// Takes over one note of an earlier leader.
pub fn read(map: &mut RegionMap, note: &HandoverNote, now_ms: u64) {
    match note.clone() {
        HandoverNote::Spreading => map.balance.spreads_until_ms = Some(now_ms + MEMORY_MS),
        HandoverNote::Strength { store: id, percent } => {
            let strength = (f64::from(percent) / 100.0).clamp(STRENGTH_MIN, 1.0);
            map.stores_mut().filter(|store| store.id == id).for_each(|store| store.utilisation.strength = strength);
        }
        HandoverNote::Leader { region, store } => map.choose_leader(region, store),
        HandoverNote::Move { region, by, stores, leader } => {
            map.interrupted.insert(region, (by, TargetPlacement { stores, leader }));
        }
        HandoverNote::Mismatch { region } => map.add_differing(region),
        HandoverNote::PreSplit { region } => map.add_pre_split(region),
    }
}

fn move_note(region: RegionId, by: &str, goal: &TargetPlacement) -> HandoverNote {
    HandoverNote::Move { region, by: by.to_owned(), stores: goal.stores.clone(), leader: goal.leader }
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
