//! What will move, found by running the schedulers on a copy of the map in which every move ends at once.
//!
//! The real moves can differ in detail, because several are in progress together, and because sizes and loads change. Splits and merges
//! are not followed. Paused schedulers count as resumed, and unresponsive stores as back unless they are given up.

use std::collections::BTreeMap;

use braid_proto::id::{RegionId, StoreId};

use crate::failure_domains::{self, HOST};
use crate::map::{RegionMap, StoreView, TargetPlacement};
use crate::schedulers::{leader_zones, scatter};
use crate::{OperatorPlan, OperatorStep, Planner, PlannerConfig, SchedulerKind};

/// Bounds the time of a forecast. Each move costs a unit for every store, and [`MOVE_WORK`] for the regions that it compares. That allows
/// about 4,000 moves in a small cluster, and 450 with 1,000 stores.
const WORK_MAX: usize = 500_000;
const MOVE_WORK: usize = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCopies {
    pub replicas: u64,
    pub bytes: u64,
}

/// The moves that have not started yet.
#[derive(Clone, Debug, Default)]
pub struct Forecast {
    /// By the store that gets the replicas, and the store that gives them up. The latter is invalid for additional replicas.
    pub copies: BTreeMap<(StoreId, StoreId), ReplicaCopies>,
    /// What stores still lack for their shares, if there are too many moves to follow them all.
    pub estimated: ReplicaCopies,
    /// Operators of all kinds.
    pub operators: u64,
    /// Those that only transfer a leader.
    pub transfers: u64,
    /// The bytes that are copied for balance and for space.
    pub balancing_bytes: u64,
}

impl Forecast {
    pub fn total(&self) -> ReplicaCopies {
        self.copies.values().fold(self.estimated, |sum, one| ReplicaCopies {
            replicas: sum.replicas + one.replicas,
            bytes: sum.bytes + one.bytes,
        })
    }
}

/// A copy of the planner's state. Change it as an order would, then ask for the [`Self::forecast`].
#[derive(Debug)]
pub struct Projection {
    pub map: RegionMap,
    pub config: PlannerConfig,
    now_ms: u64,
}

impl Planner {
    /// The state after the operators in progress. This copies every region's record.
    pub fn project(&self, now_ms: u64) -> Projection {
        let config = PlannerConfig { plans_per_round: 1, load_settle_ms: 0, ..self.config.clone() };
        Projection { map: self.map.settled(&config, now_ms), config, now_ms }
    }
}

impl Projection {
    /// Adds an empty store in the zone and rack with the least data weight. Returns it, and the store whose labels and size it has.
    /// It gets a machine of its own, unless several stores all share one. `None` if there is no store to copy.
    pub fn add_store(&mut self, name: String) -> Option<(StoreId, StoreId)> {
        let map = &mut self.map;
        let staying: Vec<&StoreView> = map.stores().filter(|store| self.config.keeps(store, self.now_ms)).collect();
        let domains = |store: &StoreView| -> Vec<Vec<Option<String>>> {
            let labels = map.location_labels().iter().filter(|label| *label != HOST);
            let path = Vec::from_iter(labels.map(|label| store.labels.get(label).cloned()));
            (1..=path.len()).map(|depth| path[..depth].to_vec()).collect()
        };
        let mut weights = BTreeMap::<_, u64>::new();
        for store in &staying {
            domains(store)
                .into_iter()
                .for_each(|domain| *weights.entry(domain).or_default() += (store.data_weight * 100.0) as u64);
        }
        let weights_around = |store: &&StoreView| Vec::from_iter(domains(store).iter().map(|domain| weights[domain]));
        let model = staying.iter().copied().min_by_key(weights_around)?.clone();
        let mut labels = model.labels.clone();
        if staying.len() == 1 || failure_domains::distinguishes(HOST, staying.iter().map(|store| &store.labels)) {
            labels.insert(HOST.to_owned(), name.clone());
        }
        let id = StoreId(map.stores().last()?.id.0 + 1);
        map.put_store(id, labels, model.weight);
        map.set_space(
            id,
            model.capacity_bytes,
            model.capacity_bytes.min(model.available_bytes + model.held.reported_bytes),
        );
        map.store_mut(id).name = name;
        map.weigh();
        Some((id, model.id))
    }

    /// Moves a region's replica, as an administrator would.
    pub fn move_replica(&mut self, id: RegionId, from: StoreId, to: StoreId) {
        if let Some(stores) = self.map.region(id).map(|region| region.voters_after(from, to)) {
            self.map.settle(id, &TargetPlacement { stores, leader: None }, &self.config.learning);
        }
    }

    /// Runs the schedulers until none has a plan.
    pub fn forecast(mut self) -> Forecast {
        self.map.set_replicas(self.config.replicas);
        self.map.assign_shares(&self.config, self.now_ms);
        leader_zones::update_exclusions(&mut self.map, &self.config, false);
        let operators_max = (WORK_MAX / (MOVE_WORK + self.map.stores().count())) as u64;
        let mut forecast = Forecast::default();
        loop {
            let before = forecast.operators;
            scatter::begin_round(&mut self.map, &self.config);
            for kind in SchedulerKind::ALL {
                while let Some(plan) = self.next_move(kind) {
                    if forecast.operators == operators_max {
                        return self.estimate_rest(forecast);
                    }
                    self.apply(kind, &plan, &mut forecast);
                }
            }
            if forecast.operators == before {
                return forecast;
            }
        }
    }

    fn next_move(&mut self, kind: SchedulerKind) -> Option<OperatorPlan> {
        // The time selects the regions that a scheduler examines.
        self.now_ms += 1;
        let plan = kind.propose(&self.map, &self.config, self.now_ms).plans.pop()?;
        let changes_range =
            |step: &OperatorStep| matches!(step, OperatorStep::Split { .. } | OperatorStep::Merge { .. });
        (!plan.steps.iter().any(changes_range)).then_some(plan)
    }

    fn apply(&mut self, kind: SchedulerKind, plan: &OperatorPlan, forecast: &mut Forecast) {
        let region = self.map.region(plan.region).expect("a scheduler has just found it");
        let mut givers = Vec::from_iter(region.stores().filter(|store| !plan.goal.stores.contains(store)));
        for to in plan.receivers() {
            // Of several, the nearest store counts as the one that it replaces.
            givers.sort_by_key(|giver| self.map.crowding(&[*giver, to]));
            let copies = forecast.copies.entry((to, givers.pop().unwrap_or(StoreId::INVALID))).or_default();
            (copies.replicas, copies.bytes) = (copies.replicas + 1, copies.bytes + region.reported.bytes);
            if matches!(kind, SchedulerKind::Replicas | SchedulerKind::Room) {
                forecast.balancing_bytes += region.reported.bytes;
            }
        }
        forecast.operators += 1;
        forecast.transfers += u64::from(matches!(plan.steps[..], [OperatorStep::TransferLeader { .. }]));
        if let (SchedulerKind::Scatter, Some(leader)) = (kind, plan.goal.leader) {
            self.map.scatter.remove(&plan.region);
            self.map.choose_leader(plan.region, leader);
        }
        self.map.settle(plan.region, &plan.goal, &self.config.learning);
    }

    fn estimate_rest(&self, mut forecast: Forecast) -> Forecast {
        let bytes = self.map.stores().map(|store| (-self.map.excess(store)).max(0.0)).sum::<f64>() as u64;
        let mean_bytes = self.map.data_bytes() / self.map.regions().len() as u64;
        forecast.estimated = ReplicaCopies { replicas: bytes / mean_bytes, bytes };
        forecast.operators += forecast.estimated.replicas;
        forecast
    }
}
