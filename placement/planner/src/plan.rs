//! A plan: a change of one region that a scheduler or an administrator wants, as steps and their result. A plan becomes an operator when
//! the limits allow it.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::RegionEpoch;
use braid_proto::text::counted;

use super::map::{RegionMap, RegionView, StoreRemovalState, TargetPlacement};
pub use super::priority::PlanPriority;
use super::scheduler::SchedulerKind;
use super::step::{OperatorStep, SplitAt};

/// The origin of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlanOrigin {
    Scheduler(SchedulerKind),
    Admin,
}

impl std::fmt::Display for PlanOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Scheduler(kind) => kind.fmt(f),
            Self::Admin => f.write_str("admin"),
        }
    }
}

/// A planned change of a region.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorPlan {
    pub region: RegionId,
    /// The region's epoch when the plan was made. At any other epoch, the plan does not start.
    pub epoch: RegionEpoch,
    pub by: PlanOrigin,
    pub priority: PlanPriority,
    /// The reason, for administrators.
    pub why: String,
    pub steps: Vec<OperatorStep>,
    /// Where the region will be.
    pub goal: TargetPlacement,
    /// The region that it is merged into. That one is left alone meanwhile.
    pub with: Option<RegionId>,
}

impl OperatorPlan {
    /// Plans to move a region's voters to exactly these stores, and its leader to one of them if `leader` is given. Stores without a peer
    /// get a learner first. Then a single change promotes the learners and demotes the voters that leave, whose peers are removed last.
    /// `None` if there is nothing to do.
    pub fn towards(region: &RegionView, stores: &[StoreId], leader: Option<StoreId>) -> Option<Self> {
        let has = |store: &StoreId| region.reported.region.peer_on(*store);
        let votes = |store: &StoreId| has(store).is_some_and(|peer| !peer.learner);
        let mut steps: Vec<OperatorStep> =
            stores.iter().filter(|store| has(store).is_none()).map(|s| OperatorStep::add(*s)).collect();
        let promote: Vec<StoreId> = stores.iter().filter(|store| !votes(store)).copied().collect();
        let demote: Vec<StoreId> = region.voter_stores().into_iter().filter(|s| !stores.contains(s)).collect();
        let stays = region.voter_stores().iter().any(|store| stores.contains(store));
        let transfer = leader
            .filter(|leader| region.leader_store() != *leader)
            .map(|store| OperatorStep::TransferLeader { store });
        if !promote.is_empty() && !demote.is_empty() && !stays {
            // None of the current voters stays to lead during the change. So the new voters are added first, and one of them takes over.
            let store = leader.unwrap_or(promote[0]);
            steps.push(OperatorStep::ChangePeers { promote, demote: Vec::new() });
            steps.push(OperatorStep::TransferLeader { store });
            steps.push(OperatorStep::ChangePeers { promote: Vec::new(), demote });
        } else {
            if !promote.is_empty() || !demote.is_empty() {
                steps.push(OperatorStep::ChangePeers { promote, demote });
            }
            steps.extend(transfer);
        }
        let goes = region.stores().filter(|store| !stores.contains(store));
        steps.extend(goes.map(|store| OperatorStep::RemovePeer { store }));
        (!steps.is_empty())
            .then(|| Self::with_steps(region, steps, TargetPlacement { stores: stores.to_vec(), leader }))
    }

    pub fn replace(region: &RegionView, from: StoreId, to: StoreId, leader: Option<StoreId>) -> Option<Self> {
        Self::towards(region, &region.voters_after(from, to), leader)
    }

    /// Plans a replica on `store` that gets no vote.
    pub fn add_learner(region: &RegionView, store: StoreId) -> Self {
        let goal = TargetPlacement { stores: region.stores().chain([store]).collect(), leader: None };
        Self::with_steps(region, vec![OperatorStep::add(store)], goal)
    }

    pub fn transfer(region: &RegionView, to: StoreId) -> Self {
        let goal = TargetPlacement { stores: region.stores().collect(), leader: Some(to) };
        Self::with_steps(region, vec![OperatorStep::TransferLeader { store: to }], goal)
    }

    pub fn split(region: &RegionView, at: SplitAt) -> Self {
        let goal = TargetPlacement { stores: region.stores().collect(), leader: None };
        Self::with_steps(region, vec![OperatorStep::split(at)], goal)
    }

    /// Plans to move a region to its neighbour's stores and leader, and then to merge it into the neighbour.
    pub fn merge(source: &RegionView, target: &RegionView) -> Self {
        let (stores, leader) = (target.voter_stores(), target.leader_store());
        let mut plan = Self::towards(source, &stores, Some(leader))
            .unwrap_or_else(|| Self::with_steps(source, Vec::new(), TargetPlacement { stores, leader: Some(leader) }));
        plan.steps.push(OperatorStep::Merge { target: target.id() });
        plan.with = Some(target.id());
        plan
    }

    /// Lets a leader that moves with its replica go directly to the new store: promote, transfer, then demote. A leader cannot be demoted,
    /// so a single change of voters takes it through another old store first.
    ///
    /// The region has the old and the new voters meanwhile. If it would then stop with the loss of a place that it survives now, the plan
    /// stays as it is.
    pub(super) fn hand_over_directly(&mut self, region: &RegionView, map: &RegionMap) {
        let Some(at) = self.steps.iter().position(|step| step.demotes(region.leader_store())) else { return };
        let [OperatorStep::ChangePeers { promote, demote }, OperatorStep::TransferLeader { store }, ..] =
            &self.steps[at..]
        else {
            return;
        };
        let before = region.voter_stores();
        let meanwhile = [&before[..], &promote[..]].concat();
        let is_riskier = |label: &String| {
            let place = |id: &StoreId| map.store(*id).and_then(|store| store.labels.get(label));
            let stops = |voters: &[StoreId], lost: &StoreId| {
                let may_be_lost = |voter: &&StoreId| place(voter).is_none() || place(voter) == place(lost);
                2 * voters.iter().filter(may_be_lost).count() >= voters.len()
            };
            meanwhile.iter().any(|lost| stops(&meanwhile, lost) && !stops(&before, lost))
        };
        if !promote.contains(store) || map.location_labels().iter().any(is_riskier) {
            return;
        }
        let demotion = OperatorStep::ChangePeers { promote: Vec::new(), demote: demote.clone() };
        self.steps[at] = OperatorStep::ChangePeers { promote: promote.clone(), demote: Vec::new() };
        self.steps.insert(at + 2, demotion);
    }

    /// Sets the origin, the priority and the reason.
    pub fn with_reason(mut self, by: PlanOrigin, priority: PlanPriority, why: String) -> Self {
        (self.by, self.priority, self.why) = (by, priority, why);
        self
    }

    fn with_steps(region: &RegionView, steps: Vec<OperatorStep>, goal: TargetPlacement) -> Self {
        let epoch = region.reported.region.region_epoch();
        let (by, priority, why) = (PlanOrigin::Admin, PlanPriority::Admin, String::new());
        Self { region: region.id(), epoch, by, priority, why, steps, goal, with: None }
    }

    /// Stores that get a copy of the region.
    pub fn receivers(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.steps.iter().filter_map(|step| match step {
            OperatorStep::AddLearner { store, .. } => Some(*store),
            _ => None,
        })
    }

    /// Stores whose peers get a vote.
    pub fn promoted(&self) -> impl Iterator<Item = StoreId> + '_ {
        let is_promoted = |id: &StoreId| self.steps.iter().any(|step| step.changes_voters() && step.brings(*id));
        self.goal.stores.iter().copied().filter(is_promoted)
    }

    /// Why it may not run, if the replicas of one of its regions differ. An administrator's plan may. So may the repair of a replica on a
    /// store that an administrator has removed, if it drops no other voter.
    pub(super) fn mismatch_reason(&self, map: &RegionMap) -> Option<String> {
        let mut regions = [self.region].into_iter().chain(self.with).filter_map(|id| map.region(id));
        let region = regions.find(|region| region.replicas_differ)?;
        let is_removed = |id: StoreId| map.store(id).is_some_and(|store| store.removal == StoreRemovalState::Done);
        let mut dropped = self.steps.iter().flat_map(|step| match step {
            OperatorStep::ChangePeers { demote, .. } => &demote[..],
            _ => &[],
        });
        let replaces_removed = dropped.next().is_some_and(|id| is_removed(*id)) && dropped.all(|id| is_removed(*id));
        let may_run = self.by == PlanOrigin::Admin || (self.priority == PlanPriority::Repair && replaces_removed);
        region.mismatch_reason().filter(|_| !may_run)
    }

    /// Whether it could start now: the region has not changed since the plan was made, and the limits allow it.
    ///
    /// # Errors
    /// Why not, for administrators.
    pub fn may_start(&self, map: &RegionMap, config: &super::PlannerConfig) -> Result<(), String> {
        let region = map.region(self.region).ok_or_else(|| format!("there is no region {}", self.region))?;
        let epoch = region.reported.region.region_epoch();
        if epoch != self.epoch {
            return Err(format!(
                "{} has changed: the plan is for {}, and it is at {epoch} now",
                self.region, self.epoch
            ));
        }
        self.mismatch_reason(map).map_or(Ok(()), Err)?;
        if let Some(target) = self.with {
            let target = map.region(target).ok_or_else(|| format!("there is no region {target}"))?;
            if target.goal.is_some() {
                return Err(format!("an operator is in progress on {}", target.id()));
            }
        }
        if self.steps.iter().any(OperatorStep::changes_voters) {
            config.replaced_stores.may_vote(region, &self.goal.stores)?;
        }
        // A move that is resumed has passed the limits before.
        let is_resumed = map.interrupted.contains_key(&self.region);
        if !self.receivers().any(|_| true) || region.has_no_data(map) || is_resumed {
            return Ok(());
        }
        let urgent = self.priority >= PlanPriority::Repair;
        let receiving_max = config.snapshots_receiving_max;
        let receiving_max = if urgent { receiving_max } else { (receiving_max - 1).max(1) };
        let sender = map.store(region.leader_store());
        if let Some(sender) = sender.filter(|sender| sender.sending >= config.snapshots_sending_max) {
            return Err(format!(
                "{} is sending {}, which is the limit (snapshots-sending-max)",
                sender.title(),
                counted(sender.sending, "replica", "replicas")
            ));
        }
        for id in self.receivers() {
            let store = map.store(id).ok_or_else(|| format!("there is no store {id}"))?;
            if store.receiving >= receiving_max {
                return Err(format!(
                    "{} is receiving {}, which is the limit (snapshots-receiving-max)",
                    store.title(),
                    counted(store.receiving, "replica", "replicas")
                ));
            }
        }
        Ok(())
    }
}
