//! The schedulers. Each checks the cluster and proposes plans, or says why it does nothing.

use std::collections::BTreeSet;

use braid_proto::id::RegionId;

use super::PlannerConfig;
use super::map::{RegionMap, RegionView, around};
use super::plan::{OperatorPlan, PlanOrigin, PlanPriority};
pub use super::scheduler_kind::SchedulerKind;
use super::step::OperatorStep;

/// Regions of a set that one pass checks, unless its scheduler has a reason for another number.
pub(super) const CHECKED_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq)]
pub struct SchedulerProposal {
    /// Plans to start. If there are none, `message` has the reason.
    pub plans: Vec<OperatorPlan>,
    /// There is something to do that cannot start now.
    pub waits: bool,
    /// Something is not as it should be, and as things are, nothing can be done about it.
    pub stays: bool,
    /// What it is doing, or why it does nothing. For administrators.
    pub message: String,
}

impl SchedulerProposal {
    /// No plans, for this reason.
    pub fn nothing(why: impl Into<String>) -> Self {
        Self { plans: Vec::new(), waits: false, stays: false, message: why.into() }
    }

    /// No plans, although there is something to do.
    pub fn waits(why: impl Into<String>) -> Self {
        Self { waits: true, ..Self::nothing(why) }
    }

    /// No plans, although not everything is as it should be: no possible change would help.
    pub fn stays(why: impl Into<String>) -> Self {
        Self { stays: true, ..Self::nothing(why) }
    }

    /// Whether there is something to do.
    pub fn has_work(&self) -> bool {
        self.waits || !self.plans.is_empty()
    }

    /// One plan, whose reason is also the message.
    pub fn one(plan: OperatorPlan) -> Self {
        Self { message: format!("{}: {}", plan.region, plan.why), waits: false, stays: false, plans: vec![plan] }
    }
}

/// The input of a scheduler.
#[derive(Clone, Copy)]
pub(super) struct SchedulerPass<'a> {
    pub map: &'a RegionMap,
    pub config: &'a PlannerConfig,
    pub now_ms: u64,
    pub kind: SchedulerKind,
}

impl<'a> SchedulerPass<'a> {
    /// Differs in each round, so that other regions are checked than the last time.
    pub fn seed(&self) -> u64 {
        // splitmix64's last step, which gives the same result on every machine.
        let mixed = self.now_ms ^ self.kind as u64;
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Some of these regions, and others in the next round.
    pub fn sample(self, ids: &'a BTreeSet<RegionId>) -> impl Iterator<Item = &'a RegionView> {
        around(ids, self.seed()).take(CHECKED_MAX).filter_map(move |id| self.map.region(id))
    }

    /// Whether this scheduler may start an operator on a region.
    pub fn is_free(&self, region: &RegionView) -> bool {
        region.is_free(self.kind, self.now_ms)
    }

    /// Why it may not; `None` if it may.
    pub fn blocked_reason(&self, region: &RegionView) -> Option<String> {
        region.blocked_reason(self.kind, self.now_ms)
    }

    /// Sets the origin and reason of a plan. Fails with a reason if the plan could not start now.
    pub fn ready(&self, plan: OperatorPlan, why: String) -> Result<OperatorPlan, String> {
        let plan = plan.with_reason(PlanOrigin::Scheduler(self.kind), self.kind.priority(), why);
        plan.may_start(self.map, self.config)?;
        let warming_up = plan.steps.iter().find_map(|step| match step {
            OperatorStep::AddLearner { store, .. } | OperatorStep::TransferLeader { store } => {
                self.map.store(*store).filter(|target| target.is_warming_up)
            }
            _ => None,
        });
        if let Some(target) = warming_up.filter(|_| plan.priority <= PlanPriority::Balance) {
            return Err(format!("{} has only just reconnected", target.title()));
        }
        let can_wait =
            self.kind != SchedulerKind::Full && matches!(plan.steps[..], [OperatorStep::TransferLeader { .. }, ..]);
        if can_wait
            && self.map.region(plan.region).is_some_and(|region| region.reported.copying && !region.all_peers_healthy())
        {
            return Err(format!("{} is sending a raft snapshot, which a leader transfer would restart", plan.region));
        }
        Ok(plan)
    }
}

/// A plan, or why it has to wait; `None` if there is nothing to do.
pub(super) type PlanCandidate = Option<Result<OperatorPlan, String>>;

/// The first plan that can start, or else what the first one waits for.
pub(super) fn first_ready(mut plans: impl Iterator<Item = Result<OperatorPlan, String>>) -> PlanCandidate {
    plans.next().map(|first| first.or_else(|why| plans.find_map(Result::ok).ok_or(why)))
}

/// Collects plans of a pass, and the first reason why something could not be done.
#[derive(Default)]
pub(super) struct PlanCollector {
    plans: Vec<OperatorPlan>,
    waits: Option<String>,
    waiting: usize,
}

impl PlanCollector {
    /// Adds a plan, or the reason why there is none. Returns whether there are `enough` plans.
    pub fn push(&mut self, found: Result<OperatorPlan, String>, enough: usize) -> bool {
        match found {
            Ok(plan) => self.plans.push(plan),
            Err(why) => {
                self.waiting += 1;
                self.waits.get_or_insert(why);
            }
        }
        self.plans.len() >= enough
    }

    /// The result of the pass. `what` is the word for one item, and `idle` says why there was nothing to do.
    pub fn proposal(self, what: &str, idle: impl FnOnce() -> String) -> SchedulerProposal {
        let waits = self.waits.is_some();
        let message = match (self.plans.first(), self.waits) {
            (Some(first), _) if self.plans.len() == 1 => format!("{}: {}", first.region, first.why),
            (Some(first), _) => format!("{} plans, the first for {}: {}", self.plans.len(), first.region, first.why),
            (None, Some(why)) if self.waiting == 1 => format!("1 {what} is waiting: {why}"),
            (None, Some(why)) => format!("{} {what}s are waiting, the first: {why}", self.waiting),
            (None, None) => idle(),
        };
        SchedulerProposal { plans: self.plans, waits, stays: false, message }
    }
}
