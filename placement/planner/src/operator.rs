//! An operator: a plan in progress on one region. It is a state machine whose input is the region's reports.
//!
//! 1. A step is done when the region's report shows it: exactly the peers that the step leads to, and a new one has caught up; the intended
//!    leader; both halves after a split. A merge is done when the region is gone.
//! 2. Until a step is done, its order is sent, and repeated after a while. An order contains the region as it was reported, so if it
//!    arrives late or twice, it is rejected because of the epoch.
//! 3. If the peers are neither those before nor those after the step, something else has changed them, and the operator fails. It also
//!    fails if the range has changed, unless the region is to be split at a key that it still contains, and if a step makes no progress
//!    for too long (`stall`). What an operator leaves behind, such as a learner or an extra voter, is repaired by the next plan.
//! 4. A move waits for stores that restart. An operator that has no finished copy to lose is cancelled if its target is unavailable. A merge
//!    ends if one of its stores is lost.
//!
//! An order is held back while it would leave the region without a quorum of healthy voters. The operator is cancelled if an order
//! would make the quorum depend on stores that are removed or leaving (`store_removal`).
//!
//! While an operator is in progress, nothing else moves the region's leader, and copying a replica takes minutes. So the operator itself
//! transfers leadership to another voter if the leader's store becomes full or slow: a full store rejects puts. If that voter
//! does not take over, the replica is copied from the present leader, and the transfer is tried again from time to time during the copy.

use std::fmt;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Region, RegionEpoch};

use super::map::{RegionMap, RegionView, StoreView};
use super::plan::{OperatorPlan, PlanOrigin, PlanPriority};
use super::step::{OperatorStep, PeerSet, SplitAt};
use super::{PlannerConfig, select_store, store_removal};

mod stall;
#[cfg(test)]
mod tests;

use stall::StepTimers;

/// The id of an operator. Ids count up within one term of placement's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperatorId(pub u64);

impl fmt::Display for OperatorId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "o{}", self.0)
    }
}

/// An order for the leader of a region.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorOrder {
    pub operator: OperatorId,
    /// The region as it was reported. The order is valid only for its epoch.
    pub region: Region,
    pub leader: StoreId,
    pub step: OperatorStep,
    /// The region to merge into, as it was reported.
    pub target: Option<Region>,
    /// Whether it only moves the leader off a full or slow store. The plan does not depend on it.
    pub relieves: bool,
}

/// What an operator needs next.
#[derive(Clone, Debug, PartialEq)]
pub enum OperatorAction {
    /// Nothing to order now. The text says what it is waiting for.
    Wait(String),
    /// Send this to the region's leader.
    Order(Box<OperatorOrder>),
    Done,
    /// It cannot continue. The text says why.
    Failed(String),
    /// Its target is unavailable or leaving, so its scheduler should plan again. The text says why.
    Cancelled(String),
}

/// When to repeat an order that could not be carried out yet. What it waits for, such as the last entries for a learner, takes about this
/// long.
const NOT_YET_MS: u64 = 1_000;
/// Later retries back off to the age of the step divided by this, up to `order_retry_ms`.
const BACKOFF_DIVISOR: u64 = 8;
/// How often the order of one step is repeated at once because a store has named another leader or another range. Stores that keep naming
/// each other must not keep an operator spinning.
const AT_ONCE_MAX: u32 = 4;
/// How long a leader may reject a successor that an administrator has chosen, or for which a replica was moved. The reasons are usually
/// temporary: it has led only for a moment and has not heard from that peer yet, or the peer has not applied its log. With the
/// last attempt, this must stay below the seven seconds for which a proxy waits.
const SETTLE_MS: u64 = 4_000;

/// A plan in progress.
#[derive(Clone, Debug)]
pub struct Operator {
    pub id: OperatorId,
    pub plan: OperatorPlan,
    /// The index of the current step. Equal to the number of steps when all are done.
    pub at: usize,
    pub started_ms: u64,
    /// When the current step started.
    pub step_since_ms: u64,
    /// What it is waiting for, or what it has ordered. For administrators.
    pub message: String,
    stall: StepTimers,
    /// When its order may be repeated; `None` if it has not been sent yet.
    again_ms: Option<u64>,
    /// Why the last order had no effect.
    refusal: Option<String>,
    /// How often the order may still be repeated at once.
    at_once: u32,
    /// The store that was ordered to take over leadership before the current step can be ordered.
    handed_to: Option<StoreId>,
    /// When a store last failed to take over from a full or slow leader during the current step.
    relief_rejected_ms: Option<u64>,
    /// The peers before the current step.
    shape: PeerSet,
    /// The highest epoch reported.
    epoch: RegionEpoch,
    /// The version of the range that the step applies to.
    version: u64,
    /// The size of the region when the operator started.
    pub bytes: u64,
    /// Whether the region was frozen when the operator started, by a merge that was ordered earlier.
    was_frozen: bool,
}

impl Operator {
    /// Starts a plan on the region as it is. The steps already have their ids.
    pub fn new(id: OperatorId, plan: OperatorPlan, region: &RegionView, now_ms: u64) -> Self {
        Self {
            id,
            at: 0,
            started_ms: now_ms,
            step_since_ms: now_ms,
            message: String::new(),
            stall: StepTimers::new(region, now_ms),
            again_ms: None,
            refusal: None,
            at_once: AT_ONCE_MAX,
            handed_to: None,
            relief_rejected_ms: None,
            shape: PeerSet::of(region),
            epoch: plan.epoch,
            version: plan.epoch.version,
            bytes: region.reported.bytes,
            was_frozen: region.reported.frozen == Some(true),
            plan,
        }
    }

    /// Steps that are not done yet.
    pub fn remaining_steps(&self) -> &[OperatorStep] {
        &self.plan.steps[self.at..]
    }

    /// How long the current step has made no progress.
    pub(super) fn stalled_ms(&self) -> u64 {
        self.stall.stalled_ms()
    }

    /// The stores whose copies have not begun or not caught up.
    pub(super) fn receivers(&self, region: &RegionView, map: &RegionMap) -> impl Iterator<Item = StoreId> {
        let stores = self.plan.goal.stores.iter().copied();
        stores.filter(move |id| {
            self.remaining_steps().iter().any(|step| step.brings(*id)) && !has_caught_up(region, map, *id)
        })
    }

    /// The voters after a change that was ordered and is not reported as done. It may take effect at any time.
    pub fn ordered_voters(&self) -> Option<Vec<StoreId>> {
        self.next_voters().filter(|_| self.again_ms.is_some())
    }

    /// The voters after the next step, if it changes them.
    fn next_voters(&self) -> Option<Vec<StoreId>> {
        let PeerSet(peers) = self.shape.after(self.remaining_steps().first().filter(|step| step.changes_voters())?);
        Some(peers.iter().filter(|peer| !peer.learner).map(|peer| StoreId(peer.store_id)).collect())
    }

    /// Whether the next step splits the region.
    pub fn splits_next(&self) -> bool {
        matches!(self.remaining_steps(), [OperatorStep::Split { .. }, ..])
    }

    /// Whether the next step creates this region, by a split.
    pub fn creates(&self, region: RegionId) -> bool {
        matches!(self.remaining_steps(), [OperatorStep::Split { child, .. }, ..] if *child == region)
    }

    /// Whether all that is left is to merge the region into this one.
    pub fn only_merges_into(&self, region: RegionId) -> bool {
        self.remaining_steps() == [OperatorStep::Merge { target: region }]
    }

    /// What delays it, for callers that wait for it to end.
    pub fn waits_for(&self) -> &str {
        self.refusal.as_deref().unwrap_or(&self.message)
    }

    /// Compares the region's last report with the plan, and returns what is needed next.
    pub fn step(
        &mut self,
        region: &RegionView,
        map: &RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> OperatorAction {
        self.stall.observe(region, map, now_ms);
        let progress = self.check_progress(region, map, config, now_ms);
        match &progress {
            OperatorAction::Wait(why) => self.message.clone_from(why),
            OperatorAction::Order(order) => self.message = format!("requested {}: {}", order.leader, order.step),
            OperatorAction::Done | OperatorAction::Failed(_) | OperatorAction::Cancelled(_) => {}
        }
        progress
    }

    /// The order cannot be carried out yet, according to its recipient. It is repeated soon.
    pub fn retry_later(&mut self, why: &str, config: &PlannerConfig, now_ms: u64) {
        if self.again_ms.is_some() {
            let pause_ms = NOT_YET_MS.max(now_ms.saturating_sub(self.step_since_ms) / BACKOFF_DIVISOR);
            self.again_ms = Some(now_ms + config.order_retry_ms.min(pause_ms));
            self.refusal = Some(why.to_owned());
        }
    }

    /// The order was rejected, with news that changes it. It is repeated at once.
    pub fn retry_now(&mut self, why: &str, config: &PlannerConfig, now_ms: u64) {
        self.retry_later(why, config, now_ms);
        if self.again_ms.is_some() && self.at_once > 0 {
            (self.again_ms, self.at_once) = (Some(now_ms), self.at_once - 1);
        }
    }

    /// No store has taken over from a full or slow leader. The current step continues without that.
    pub fn skip_relief(&mut self, why: &str, config: &PlannerConfig, now_ms: u64) {
        self.relief_rejected_ms = Some(now_ms);
        self.retry_later(why, config, now_ms);
    }

    /// A store has not taken over leadership. Returns whether the operator continues, by asking again or without the transfer.
    pub(super) fn on_rejected_transfer(&mut self, why: &str, config: &PlannerConfig, now_ms: u64) -> bool {
        self.retry_later(why, config, now_ms);
        let is_early = now_ms.saturating_sub(self.step_since_ms) < SETTLE_MS;
        (is_early && (self.plan.by == PlanOrigin::Admin || self.at > 0))
            || self.maybe_skip_transfer()
            || self.plan.steps.iter().any(OperatorStep::changes_voters)
    }

    /// Drops the current step if it is a transfer that the rest of a move does not need. Returns whether it did.
    fn maybe_skip_transfer(&mut self) -> bool {
        let is_optional = matches!(
            self.remaining_steps(),
            [OperatorStep::TransferLeader { .. }, OperatorStep::RemovePeer { .. }, ..]
        ) && self.plan.with.is_none();
        if is_optional {
            self.plan.steps.remove(self.at);
            (self.plan.goal.leader, self.again_ms) = (None, None);
        }
        is_optional
    }

    /// Why the target of a step is not worth waiting for.
    fn unavailable_target(&self, step: &OperatorStep, region: &RegionView, map: &RegionMap) -> Option<String> {
        let is_down = |id: &&StoreId| !map.store(**id).is_some_and(StoreView::may_come_back);
        let down = match step {
            OperatorStep::AddLearner { store, .. } => Some(store).filter(is_down),
            // Another copy restores redundancy sooner.
            OperatorStep::ChangePeers { promote, .. } if self.plan.priority == PlanPriority::Repair => {
                promote.iter().find(is_down)
            }
            OperatorStep::TransferLeader { store }
                if !self.remaining_steps().iter().any(OperatorStep::changes_voters) =>
            {
                if !map.store(*store).is_some_and(StoreView::is_up) {
                    return Some(format!("{} is not up and cannot take over leadership", map.title(*store)));
                }
                let lags = self.plan.by != PlanOrigin::Admin && self.at == 0 && !region.can_lead(map, *store);
                return lags.then(|| {
                    format!("the peer on {} has fallen behind and cannot take over leadership", map.title(*store))
                });
            }
            _ => None,
        };
        down.map(|store| format!("{} is down and cannot receive a replica", map.title(*store)))
    }

    fn check_progress(
        &mut self,
        region: &RegionView,
        map: &RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> OperatorAction {
        let epoch = region.reported.region.region_epoch();
        if (epoch.version, epoch.conf_ver) < (self.epoch.version, self.epoch.conf_ver) {
            return OperatorAction::Wait("the latest report predates the last change".to_owned());
        }
        let goes_on = region.reported.frozen == Some(false);
        if self.was_frozen && goes_on && epoch.version == self.version + 1 {
            // The earlier merge was cancelled: nothing else gives a frozen region another version without ending it.
            (self.version, self.was_frozen) = (epoch.version, false);
        }
        self.pass_done_steps(region, map, now_ms);
        let Some(step) = self.plan.steps.get(self.at) else { return OperatorAction::Done };
        if let OperatorStep::Split { at: SplitAt::Key(key), .. } = step
            && region.reported.region.start < *key
            && region.reported.region.range().contains(key)
        {
            self.version = epoch.version;
        }
        if let Some(so_far) = self.half_done(step, region, map) {
            let waited_ms = now_ms.saturating_sub(self.step_since_ms);
            return match waited_ms > config.step_ms_max {
                true => OperatorAction::Failed(format!(
                    "not done in {} s: {step} ({} {so_far})",
                    config.step_ms_max / 1_000,
                    self.plan.region
                )),
                false => OperatorAction::Wait(format!("{} {so_far}", self.plan.region)),
            };
        }
        if epoch.version != self.version {
            return OperatorAction::Failed(format!("{} was split or merged concurrently", self.plan.region));
        }
        self.epoch = epoch;
        if !self.is_expected(step, region) {
            return OperatorAction::Failed(format!("the peers of {} were changed concurrently", self.plan.region));
        }
        if let Some(timeout_ms) = self.stall.exceeded(&self.plan, step, self.bytes, config) {
            let waited = if self.message.is_empty() { String::new() } else { format!(" ({})", self.message) };
            return OperatorAction::Failed(format!("no progress for {} s: {step}{waited}", timeout_ms / 1_000));
        }
        let is_lost = |id: &StoreId| map.store(*id).is_none_or(|store| config.should_replace_store(store, now_ms));
        // A merge needs all replicas of its target. No repair can start on either region while it waits for them.
        if self.plan.with.is_some()
            && let Some(store) = self.plan.goal.stores.iter().copied().find(is_lost)
        {
            return self.abort(format!("{} was lost: merge the regions after their repair", map.title(store)));
        }
        let lost = self
            .plan
            .promoted()
            .find(is_lost)
            .filter(|_| self.remaining_steps().iter().any(OperatorStep::changes_voters));
        let unavailable = self.unavailable_target(step, region, map);
        if let Some(why) = unavailable.or_else(|| Some(format!("{} was lost, along with the new replica", lost?)))
            && !self.maybe_skip_transfer()
        {
            return self.abort(why);
        }
        self.order_if_due(region, map, config, now_ms)
    }

    /// Ends a plan that is outdated. Only a scheduler plans again.
    fn abort(&self, why: String) -> OperatorAction {
        if self.plan.by == PlanOrigin::Admin { OperatorAction::Failed(why) } else { OperatorAction::Cancelled(why) }
    }

    /// Orders the current step, unless its last order may still be under way.
    fn order_if_due(
        &mut self,
        region: &RegionView,
        map: &RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> OperatorAction {
        let step = &self.plan.steps[self.at];
        if self.handed_to.is_some_and(|store| store == region.leader_store()) {
            // The leader has changed as ordered, so the step itself can be ordered without delay.
            (self.handed_to, self.again_ms) = (None, None);
        }
        if self.again_ms.is_some_and(|again| now_ms < again) {
            return OperatorAction::Wait(match &self.refusal {
                Some(why) => format!("will retry: {step}: {why}"),
                None => format!("requested: {step}"),
            });
        }
        // Not before the last order has had its time: until then, removals must find it in `ordered_voters`.
        if let Some(voters) = self.next_voters()
            && let Err(why) = store_removal::check_voters(region, &voters, map, config, now_ms)
        {
            return self.abort(why);
        }
        match self.order(step, region, map, config, now_ms) {
            Ok(order) => {
                (self.again_ms, self.refusal) = (Some(now_ms + config.order_retry_ms), None);
                self.handed_to = match (&order.step, step) {
                    (_, OperatorStep::TransferLeader { .. }) => None,
                    (OperatorStep::TransferLeader { store }, _) => Some(*store),
                    _ => None,
                };
                OperatorAction::Order(Box::new(order))
            }
            Err(why) => OperatorAction::Wait(why),
        }
    }

    /// Continues with the first step that is not done yet.
    fn pass_done_steps(&mut self, region: &RegionView, map: &RegionMap, now_ms: u64) {
        while let Some(step) = self.plan.steps.get(self.at) {
            if !self.is_done(step, region, map) {
                return;
            }
            self.shape = self.shape.after(step);
            (self.at, self.step_since_ms, self.stall) = (self.at + 1, now_ms, StepTimers::new(region, now_ms));
            (self.again_ms, self.refusal, self.at_once, self.relief_rejected_ms) = (None, None, AT_ONCE_MAX, None);
        }
    }

    /// What a step has changed so far, if it gives the region its next version before it is done.
    fn half_done(&self, step: &OperatorStep, region: &RegionView, map: &RegionMap) -> Option<&'static str> {
        match step {
            _ if region.reported.region.region_epoch().version != self.version + 1 => None,
            // A merge first freezes the region, which gives it the next version, and then ends it.
            OperatorStep::Merge { .. } if region.reported.frozen != Some(false) => {
                Some("is frozen, and not merged yet")
            }
            OperatorStep::Split { at: SplitAt::Size | SplitAt::Load, .. } if is_split(region, map) => {
                Some("is split, and its right half has not been reported yet")
            }
            _ => None,
        }
    }

    fn is_done(&self, step: &OperatorStep, region: &RegionView, map: &RegionMap) -> bool {
        match step {
            OperatorStep::AddLearner { store, .. } => {
                has_caught_up(region, map, *store) && PeerSet::of(region) == self.shape.after(step)
            }
            OperatorStep::ChangePeers { .. } | OperatorStep::RemovePeer { .. } => {
                !region.reported.joint && PeerSet::of(region) == self.shape.after(step)
            }
            OperatorStep::TransferLeader { store } => region.leader_store() == *store,
            OperatorStep::Split { at, child, .. } => {
                let region = &region.reported.region;
                let is_there = match at {
                    SplitAt::Key(key) => region.end == *key,
                    // The version alone proves nothing: something else may have split or merged the region.
                    SplitAt::Size | SplitAt::Load => map.get(*child).is_some(),
                };
                is_there && region.region_epoch().version > self.version
            }
            OperatorStep::Merge { .. } => false,
        }
    }

    /// Whether the peers are those before or after the step, or are just being changed.
    fn is_expected(&self, step: &OperatorStep, region: &RegionView) -> bool {
        let shape = PeerSet::of(region);
        region.reported.joint || shape == self.shape || shape == self.shape.after(step)
    }

    /// Whether to try to move the leader off a full or slow store. After a refusal the copy has to begin first, so that further refusals
    /// cannot hold it up, however short the rest is.
    fn may_relieve(&self, region: &RegionView, config: &PlannerConfig, now_ms: u64) -> bool {
        self.relief_rejected_ms.is_none_or(|refused_ms| {
            let has_learner = region.peers().iter().any(|peer| peer.learner);
            has_learner && now_ms.saturating_sub(refused_ms) >= config.failed_rest_ms
        })
    }

    fn order(
        &self,
        step: &OperatorStep,
        region: &RegionView,
        map: &RegionMap,
        config: &PlannerConfig,
        now_ms: u64,
    ) -> Result<OperatorOrder, String> {
        let leader = region.leader_store();
        if !leader.is_valid() {
            return Err(format!("no leader of {} is known", region.id()));
        }
        let mut step = step.clone();
        let mut target = None;
        let copies = self.receivers(region, map).next().is_some();
        if let Some(store) = relief(region, map).filter(|_| copies && self.may_relieve(region, config, now_ms)) {
            return Ok(OperatorOrder {
                relieves: true,
                ..self.order_for(region, OperatorStep::TransferLeader { store }, None)
            });
        }
        match &step {
            OperatorStep::AddLearner { store, .. } => {
                if region.reported.region.peer_on(*store).is_some() {
                    return Err(format!("waiting for the peer on {} to catch up", map.title(*store)));
                }
            }
            OperatorStep::ChangePeers { promote, demote } => {
                // Also one that an earlier step has promoted: the old replica stays until the new one works.
                if let Some(store) = self.plan.promoted().find(|store| !has_caught_up(region, map, *store)) {
                    return Err(format!("waiting for the peer on {} to catch up", map.title(store)));
                }
                check_change(region, (map, config), promote, demote)?;
                if demote.contains(&leader) {
                    step = OperatorStep::TransferLeader { store: self.successor(region, map, demote)? };
                }
            }
            OperatorStep::RemovePeer { store } => {
                if region.reported.region.peer_on(*store).is_some_and(|peer| !peer.learner) {
                    return Err(format!("waiting for the peer on {} to be demoted", map.title(*store)));
                }
            }
            // If an administrator has chosen the store, it is always asked: the leader knows better than its last report who can lead.
            OperatorStep::TransferLeader { .. } if self.plan.by == PlanOrigin::Admin && self.at == 0 => {}
            OperatorStep::TransferLeader { store } => {
                if !region.can_lead(map, *store) {
                    return Err(format!("waiting for the peer on {} to become eligible as leader", map.title(*store)));
                }
            }
            OperatorStep::Split { .. } => {}
            OperatorStep::Merge { target: into } => {
                let into = map.region(*into).ok_or_else(|| format!("waiting for a heartbeat from {into}"))?;
                check_merge(region, into)?;
                target = Some(into.reported.region.clone());
            }
        }
        Ok(self.order_for(region, step, target))
    }

    fn order_for(&self, region: &RegionView, step: OperatorStep, target: Option<Region>) -> OperatorOrder {
        let leader = region.leader_store();
        OperatorOrder {
            operator: self.id,
            region: region.reported.region.clone(),
            leader,
            step,
            target,
            relieves: false,
        }
    }

    /// The store that takes over from a leader that is about to lose its vote. If the store that leads in the end has a vote already, it is
    /// that one, so that clients notice only one change. Otherwise it is the best of those that stay.
    fn successor(&self, region: &RegionView, map: &RegionMap, demote: &[StoreId]) -> Result<StoreId, String> {
        let able = |store: &StoreId| !demote.contains(store) && region.can_lead(map, *store);
        let staying = || region.voter_stores().into_iter().filter(able);
        let wanted = staying().find(|store| self.plan.goal.leader == Some(*store));
        let successor = wanted.or_else(|| select_store::least_leader(map, staying())).or_else(|| staying().next());
        successor.ok_or_else(|| "waiting for a remaining voter that can lead".to_owned())
    }
}

/// Whether the new peer on `store` can work.
fn has_caught_up(region: &RegionView, map: &RegionMap, store: StoreId) -> bool {
    let is_well = region.reported.region.peer_on(store).is_some_and(|peer| region.is_peer_healthy(map, peer));
    is_well && map.store(store).is_some_and(StoreView::is_fresh)
}

/// Whether the keys after a region belong to no known region.
fn is_split(region: &RegionView, map: &RegionMap) -> bool {
    let end = &region.reported.region.end;
    !end.is_empty() && map.at(end).is_none()
}

/// The store that takes over before or while a replica is copied, because the leader's store is full or slow.
fn relief(region: &RegionView, map: &RegionMap) -> Option<StoreId> {
    // A transfer restarts the copy. Only a full store is worth that, because it rejects puts.
    let must_leave = |store: &&StoreView| store.full || (store.slow.is_some() && !region.reported.copying);
    let leader = map.store(region.leader_store()).filter(must_leave)?;
    select_store::next_leader(map, region, leader.id)
}

/// Whether the voters may change. A quorum of the old voters and a quorum of the new ones must be healthy, and the region must not
/// come to depend on more stores that may disappear again.
fn check_change(
    region: &RegionView,
    (map, config): (&RegionMap, &PlannerConfig),
    promote: &[StoreId],
    demote: &[StoreId],
) -> Result<(), String> {
    if region.healthy_voters(map) < region.quorum() {
        return Err(format!("waiting for a quorum of {}'s voters", region.id()));
    }
    let stays = |store: &StoreId| !demote.contains(store);
    let staying: Vec<StoreId> = region.voter_stores().into_iter().filter(stays).collect();
    let well = staying.iter().filter(|store| region.can_lead(map, **store)).count() + promote.len();
    let voters = staying.len() + promote.len();
    if well < voters / 2 + 1 {
        return Err(format!("only {well} of {voters} voters would be healthy, which is not a quorum"));
    }
    // Since the plan was made, another store may have disappeared, and come back without its directory.
    config.replaced_stores.may_vote(region, &[&staying[..], promote].concat())
}

fn check_merge(source: &RegionView, target: &RegionView) -> Result<(), String> {
    let sorted = |region: &RegionView| {
        let mut stores = region.voter_stores();
        stores.sort_unstable();
        stores
    };
    if sorted(source) != sorted(target) {
        return Err(format!("waiting until {} and {} have their peers on the same stores", source.id(), target.id()));
    }
    if !target.is_healthy() || !source.is_healthy() {
        return Err(format!("waiting until all peers of {} and {} are healthy", source.id(), target.id()));
    }
    Ok(())
}
