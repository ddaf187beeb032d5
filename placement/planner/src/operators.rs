//! All operators: at most one per region in progress, within limits, and a bounded history of those that have ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use braid_proto::frozen_text::TOO_EARLY;
use braid_proto::id::RegionId;

use super::PlannerConfig;
use super::map::{RegionMap, TargetPlacement};
use super::operator::{Operator, OperatorAction, OperatorId, OperatorOrder};
use super::plan::{OperatorPlan, PlanOrigin, PlanPriority};
use super::scheduler::SchedulerKind;
use super::step::{OperatorStep, SplitAt};

mod stats;
#[cfg(test)]
mod tests;

pub use stats::OperatorStats;

/// Ids kept in stock. When fewer than half of them are left, the shell gets new ones from the replicated counter.
pub const IDS_AT_HAND: u64 = 1_024;
/// A repair that has made no progress for this long no longer delays balancing.
const REPAIR_STALL_MS: u64 = 15_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorOutcome {
    Done,
    /// It could not continue. The text says why.
    Failed(String),
    /// It was no longer wanted. The text says why.
    Cancelled(String),
    /// A more urgent one replaced it. The text names that one.
    Replaced(String),
}

impl OperatorOutcome {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed(_) => "failed",
            Self::Cancelled(_) => "cancelled",
            Self::Replaced(_) => "replaced",
        }
    }
}

impl fmt::Display for OperatorOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => f.write_str("done"),
            Self::Failed(why) => write!(f, "failed: {why}"),
            Self::Cancelled(why) => write!(f, "cancelled: {why}"),
            Self::Replaced(why) => write!(f, "replaced: {why}"),
        }
    }
}

#[derive(Clone, Debug)]
pub struct EndedOperator {
    /// The operator when it ended.
    pub operator: Operator,
    pub outcome: OperatorOutcome,
    pub at_ms: u64,
}

/// Operators in progress and ended ones.
#[derive(Debug, Default)]
pub struct OperatorController {
    active: BTreeMap<RegionId, Operator>,
    history: VecDeque<EndedOperator>,
    last_id: u64,
    /// Ids that the placement group has assigned for this.
    ids: BTreeSet<u64>,
    stats: OperatorStats,
}

impl OperatorController {
    /// Operators in progress, by region.
    pub fn active(&self) -> impl ExactSizeIterator<Item = &Operator> {
        self.active.values()
    }

    pub fn on(&self, region: RegionId) -> Option<&Operator> {
        self.active.get(&region)
    }

    /// Ended operators, newest first.
    pub fn history(&self) -> impl ExactSizeIterator<Item = &EndedOperator> {
        self.history.iter().rev()
    }

    /// The operator with this id, if it is in progress.
    pub fn under_way(&self, id: OperatorId) -> Option<&Operator> {
        self.active.values().find(|operator| operator.id == id)
    }

    /// The operator with this id, if it has ended and is still remembered.
    pub fn ended(&self, id: OperatorId) -> Option<&EndedOperator> {
        self.history.iter().rev().find(|ended| ended.operator.id == id)
    }

    /// How many regions have more voters than `replicas` only until their operators end, as while a leader moves with its replica.
    pub fn with_extra_voters(&self, map: &RegionMap, replicas: usize) -> usize {
        let moving = self.active().filter(|operator| operator.plan.goal.stores.len() == replicas);
        let regions = moving.filter_map(|operator| map.region(operator.plan.region));
        regions.filter(|region| region.voters().count() > replicas).count()
    }

    /// Totals of what operators have done.
    pub fn stats(&self) -> &OperatorStats {
        &self.stats
    }

    /// How many ids to request, so that enough ids above `newest` are in stock.
    pub fn ids_wanted(&self, newest: u64) -> u64 {
        let left = self.ids.range(newest + 1..).count() as u64;
        if left < IDS_AT_HAND / 2 { IDS_AT_HAND - left } else { 0 }
    }

    /// Adds `count` ids from `first` on, which nothing else uses. The answers to two concurrent requests may arrive in either order.
    pub fn feed_ids(&mut self, first: u64, count: u64) {
        self.ids.extend(first..first + count);
    }

    /// Describes the operator that already works on a region, if there is one, so that an administrator can decide what to do about it.
    pub fn busy(&self, region: RegionId) -> Option<String> {
        let operator = self.on(region).or_else(|| self.active().find(|other| other.plan.with == Some(region)))?;
        Some(format!(
            "{} is in progress on {region} ({}); wait for it to finish or cancel it with `braid admin operator cancel`",
            operator.id, operator.plan.why
        ))
    }

    /// Whether a plan could start now, next to the operators in progress.
    ///
    /// # Errors
    /// Why not, for administrators.
    pub fn may_start(&self, plan: &OperatorPlan, map: &RegionMap, config: &PlannerConfig) -> Result<(), String> {
        let present = self.active.get(&plan.region).map(|present| (present.id, present.plan.priority));
        let merged_into = self.active.values().find(|other| other.plan.with == Some(plan.region));
        if let Some(other) = merged_into {
            return Err(format!("{} is being merged into {}", other.plan.region, plan.region));
        }
        if let Some((id, priority)) = present.filter(|(_, priority)| *priority >= plan.priority) {
            return Err(format!("{id} is in progress on {}, with priority {priority:?}", plan.region));
        }
        plan.may_start(map, config)?;
        if let Some(region) = self.competing_repair(plan, map) {
            return Err(format!("{region} is being repaired, and repairs go first"));
        }
        if present.is_some() { Ok(()) } else { self.has_place(plan.priority, config.operators_max) }
    }

    /// A region whose repair is copying data, if `plan` copies data too and can wait. Relieving an overloaded store cannot. Repairs that
    /// have stalled or failed before do not count: they might never end.
    fn competing_repair(&self, plan: &OperatorPlan, map: &RegionMap) -> Option<RegionId> {
        let can_wait = plan.priority <= PlanPriority::Balance
            && plan.by != PlanOrigin::Scheduler(SchedulerKind::Hot)
            && !map.interrupted.contains_key(&plan.region);
        if !can_wait || plan.receivers().next().is_none() || map.region(plan.region)?.has_no_data(map) {
            return None;
        }
        self.active().filter(|operator| operator.plan.priority == PlanPriority::Repair).find_map(|repair| {
            let region = map.region(repair.plan.region)?;
            let is_copying = repair.receivers(region, map).next().is_some();
            (is_copying && repair.stalled_ms() < REPAIR_STALL_MS && region.backoff.failures() == 0)
                .then_some(region.id())
        })
    }

    /// Whether one more operator of this priority may be in progress. Repair and all other work leave a quarter of the places to each
    /// other: after the loss of a store, repair is busy for hours, while other stores fill up and regions grow.
    fn has_place(&self, priority: PlanPriority, operators_max: usize) -> Result<(), String> {
        let repairs = priority == PlanPriority::Repair;
        let alike =
            self.active.values().filter(|other| (other.plan.priority == PlanPriority::Repair) == repairs).count();
        let part = if priority == PlanPriority::Admin { operators_max } else { (operators_max * 3 / 4).max(1) };
        if self.active.len() < operators_max && alike < part {
            return Ok(());
        }
        let kept = match (priority, repairs) {
            (PlanPriority::Admin, _) => "",
            (_, true) => ", partly reserved for other work",
            (_, false) => ", partly reserved for repair",
        };
        Err(format!(
            "{} operators are in progress, which is the limit (operators-max is {operators_max}{kept})",
            self.active.len()
        ))
    }

    /// Turns a plan into an operator.
    ///
    /// # Errors
    /// Why not, for administrators.
    pub fn start(
        &mut self,
        mut plan: OperatorPlan,
        map: &mut RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> Result<OperatorId, String> {
        self.may_start(&plan, map, config)?;
        let region = map.region(plan.region).ok_or_else(|| format!("there is no region {}", plan.region))?;
        plan.hand_over_directly(region, map);
        let peers = region.peers().len();
        let needed: u64 = plan.steps.iter().map(|step| step.ids_needed(peers)).sum();
        self.ids = self.ids.split_off(&(map.newest_id() + 1));
        if needed > self.ids.len() as u64 {
            return Err(format!("ids for new peers are still being fetched; {TOO_EARLY}"));
        }
        let mut next_id = || self.ids.pop_first().expect("enough ids are left");
        plan.steps.iter_mut().for_each(|step| step.assign_ids(peers, &mut next_id));
        self.last_id += 1;
        let id = OperatorId(self.last_id);
        let (goal, with) = (plan.goal.clone(), plan.with);
        let operator = Operator::new(id, plan, region, now_ms);
        let region = operator.plan.region;
        // A split at a key is a pre-split, unless a restore is about to load keys there.
        if let [OperatorStep::Split { at: SplitAt::Key(_), child, .. }] = operator.plan.steps[..]
            && !map.is_restoring
        {
            map.add_pre_split(region);
            map.add_pre_split(child);
        }
        let replaced = OperatorOutcome::Replaced(format!("preempted by {id}, which has higher priority"));
        self.end(region, replaced, map, config, now_ms);
        self.active.insert(region, operator);
        map.set_goal(region, Some(goal));
        if let Some(target) = with {
            hold(map, target);
        }
        self.count_copies(map);
        Ok(id)
    }

    /// Advances a region's operator. Call this when the region has been reported.
    pub fn drive(
        &mut self,
        region: RegionId,
        map: &mut RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> Option<OperatorOrder> {
        let operator = self.active.get_mut(&region)?;
        let outcome = match map.region(region).map(|known| operator.step(known, map, config, now_ms)) {
            Some(OperatorAction::Wait(_)) => return None,
            Some(OperatorAction::Order(order)) => return Some(*order),
            Some(OperatorAction::Done) => OperatorOutcome::Done,
            Some(OperatorAction::Failed(why)) => OperatorOutcome::Failed(why),
            Some(OperatorAction::Cancelled(why)) => {
                if let PlanOrigin::Scheduler(kind) = operator.plan.by {
                    map.on_operator_failed(region, kind, config.failed_rest_ms, now_ms);
                }
                OperatorOutcome::Cancelled(why)
            }
            None => OperatorOutcome::Failed("the region no longer exists".to_owned()),
        };
        self.end(region, outcome, map, config, now_ms);
        None
    }

    /// Advances all operators, and counts their copies by the latest reports. Call this regularly, for timeouts and for orders that had no
    /// effect.
    pub fn drive_all(&mut self, map: &mut RegionMap, config: &PlannerConfig, now_ms: u64) -> Vec<OperatorOrder> {
        let regions: Vec<RegionId> = self.active.keys().copied().collect();
        let orders = regions.into_iter().filter_map(|region| self.drive(region, map, config, now_ms)).collect();
        self.count_copies(map);
        orders
    }

    /// A region is gone: it was merged into `by`. If that was its operator's last step, this is success.
    pub fn on_region_merged(
        &mut self,
        region: RegionId,
        by: RegionId,
        map: &mut RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) {
        let outcome = match self.on(region).is_some_and(|operator| operator.only_merges_into(by)) {
            true => OperatorOutcome::Done,
            false => OperatorOutcome::Failed(format!("the region was merged into {by}")),
        };
        self.end(region, outcome, map, config, now_ms);
    }

    /// The operator that has given an order, if it is still in progress.
    pub(super) fn operator_of_order(&mut self, order: &OperatorOrder) -> Option<&mut Operator> {
        self.active.get_mut(&order.region.region_id()).filter(|operator| operator.id == order.operator)
    }

    /// Ends a region's operator at its current step. Returns whether there was one.
    pub fn end(
        &mut self,
        region: RegionId,
        outcome: OperatorOutcome,
        map: &mut RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> bool {
        let Some(operator) = self.active.remove(&region) else { return false };
        map.set_goal(region, None);
        if let Some(target) = operator.plan.with {
            map.set_goal(target, None);
        }
        self.stats.count(&operator, &outcome);
        tracing::info!(
            operator = %operator.id,
            %region,
            by = %operator.plan.by,
            cause = operator.plan.why,
            steps = operator.plan.steps.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
            bytes = operator.bytes * operator.plan.receivers().count().max(operator.plan.promoted().count()) as u64,
            seconds = now_ms.saturating_sub(operator.started_ms) as f64 / 1_000.0,
            outcome = outcome.to_string(),
            "operator ended"
        );
        if let (
            OperatorOutcome::Done,
            PlanOrigin::Admin | PlanOrigin::Scheduler(SchedulerKind::Scatter),
            Some(leader),
        ) = (&outcome, operator.plan.by, operator.plan.goal.leader)
        {
            map.choose_leader(region, leader);
        }
        match (&outcome, operator.plan.by) {
            (OperatorOutcome::Done, _) => map.on_operator_done(region),
            // A failed request of an administrator says nothing about the plans of schedulers.
            (OperatorOutcome::Failed(_), PlanOrigin::Scheduler(kind)) => {
                let fail =
                    if operator.splits_next() { RegionMap::on_split_failed } else { RegionMap::on_operator_failed };
                fail(map, region, kind, config.failed_rest_ms, now_ms);
            }
            (OperatorOutcome::Failed(_) | OperatorOutcome::Cancelled(_) | OperatorOutcome::Replaced(_), _) => {}
        }
        while self.history.len() >= config.history_max.max(1) {
            self.history.pop_front();
        }
        self.history.push_back(EndedOperator { operator, outcome, at_ms: now_ms });
        self.count_copies(map);
        true
    }

    /// Removes the operators of a region that had this outcome from the history.
    pub(super) fn forget_ended(&mut self, region: RegionId, outcome: &OperatorOutcome) {
        self.history.retain(|ended| ended.operator.plan.region != region || ended.outcome != *outcome);
    }

    /// Tells the stores in the map which copies they still have to send and to receive.
    fn count_copies(&self, map: &mut RegionMap) {
        for store in map.stores_mut() {
            (store.receiving, store.sending, store.receiving_bytes) = (0, 0, 0);
        }
        for operator in self.active.values() {
            let region = map.region(operator.plan.region).filter(|region| !region.has_no_data(map));
            let Some(region) = region else { continue };
            let (bytes, sender) = (region.reported.bytes, region.leader_store());
            let receivers: Vec<_> = operator.receivers(region, map).collect();
            if sender.is_valid() && !receivers.is_empty() {
                map.store_mut(sender).sending += 1;
            }
            for id in receivers {
                let store = map.store_mut(id);
                store.receiving += 1;
                store.receiving_bytes += bytes;
            }
        }
    }
}

/// Keeps a region where it is while another one is merged into it.
fn hold(map: &mut RegionMap, region: RegionId) {
    let goal = map.region(region).map(|known| TargetPlacement { stores: known.stores().collect(), leader: None });
    map.set_goal(region, goal);
}
