//! Decides where regions should be, and which orders bring them there: the region map, schedulers and operators. Pure: reports and the time
//! in milliseconds go in, orders come out. Placement's `dispatch` is the shell around it.
//!
//! ```text
//!  reports ──► RegionMap ──► schedulers ───► OperatorPlan ──► OperatorController ──► OperatorOrder ──► the region's leader
//!              indexes,      propose, or     steps            one operator per region,                    │
//!              sums          say why not     and goal         limits, history                             │
//!                 ▲                            ▲                                                          │
//!                 │          administrators ───┘                                                          │
//!                 └───────── reports, and what the answer reveals ◄───────────────────────────────────────┘
//! ```
//!
//! 1. `Planner::on_region_report` processes the report of a region's leader and advances the region's operator.
//!    `Planner::on_order_response` does the same with a store's answer to an order.
//! 2. `Planner::tick` advances all operators, even if nothing was reported, and then asks the schedulers, those that protect data first. A
//!    plan changes at once where its region counts, so the next plan takes it into account.
//! 3. A step of an operator is done when reports show it. A new placement leader resumes the moves in its predecessor's `handover_notes`,
//!    and repairs whatever else was left half done.
//!
//! Leaders follow the data, and data never follows the leaders: a replica is copied only if it is missing, leaving, badly isolated or on a
//! full or overloaded store, or if stores differ by more than the tolerance.
//!
//! Balancing always comes to an end: bytes, leaders and load move only if that reduces a sum of squares over all stores, replicas never
//! move closer together, and only `schedulers::load` moves hot regions. There are deliberately no clocks, randomness or I/O but logs.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{LeaderlessReplica, Region, StalePeer};

mod config;
mod estimate;
pub mod failure_domains;
pub mod forecast;
pub mod handover_notes;
pub mod locations;
pub mod map;
pub mod operator;
pub mod operators;
pub mod order_response;
pub mod plan;
mod priority;
pub mod replaced_stores;
pub mod risks;
mod scatter_state;
pub mod scheduler;
mod scheduler_kind;
pub mod schedulers;
pub mod select_store;
pub mod settings;
pub mod step;
mod store_condition;
mod store_removal;
#[cfg(test)]
mod tests;
pub mod tolerance;

pub use config::PlannerConfig;
pub use map::{
    CompleteMap, RegionMap, RegionMapChange, RegionView, ReportedLoad, ReportedRegion, StoreAvailability,
    StoreRemovalState, StoreView, TargetPlacement, UnreportedRange, UnreportedRanges,
};
pub use operator::{Operator, OperatorId, OperatorOrder};
pub use operators::{EndedOperator, OperatorController, OperatorOutcome, OperatorStats};
pub use order_response::OrderResponse;
pub use plan::{OperatorPlan, PlanOrigin, PlanPriority};
pub use scheduler::{SchedulerKind, SchedulerProposal};
pub use schedulers::scatter::ScatterOutcome;
pub use settings::{SchedulerSettings, SettingSpec};
pub use step::{OperatorStep, SplitAt};

/// The most replicas that a region can have. More would slow down writes without better protection.
pub const REPLICAS_MAX: usize = 7;

/// The last message of a scheduler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchedulerStatus {
    /// What it is doing, or why it does nothing.
    pub text: String,
    /// When it ran.
    pub at_ms: u64,
    /// Operators that it has started so far.
    pub started: u64,
}

/// Everything together. It exists while its member leads the placement group.
#[derive(Debug)]
pub struct Planner {
    map: RegionMap,
    config: PlannerConfig,
    operators: OperatorController,
    paused: BTreeSet<SchedulerKind>,
    statuses: BTreeMap<SchedulerKind, SchedulerStatus>,
    slow: schedulers::slow_stores::SlowStoreDetector,
}

impl Planner {
    /// Creates a planner that knows nothing yet.
    ///
    /// # Errors
    /// The configuration is invalid; the message says why.
    pub fn new(config: PlannerConfig, location_labels: Vec<String>) -> Result<Self, String> {
        config.check()?;
        let (operators, paused, statuses) = (OperatorController::default(), BTreeSet::new(), BTreeMap::new());
        let slow = schedulers::slow_stores::SlowStoreDetector::default();
        let mut map = RegionMap::new(location_labels);
        map.set_replicas(config.replicas);
        Ok(Self { map, config, operators, paused, statuses, slow })
    }

    pub fn map(&self) -> &RegionMap {
        &self.map
    }

    /// For reports about stores, and for changes that do not affect operators.
    pub fn map_mut(&mut self) -> &mut RegionMap {
        &mut self.map
    }

    /// Operators in progress and ended ones.
    pub fn operators(&self) -> &OperatorController {
        &self.operators
    }

    pub fn config(&self) -> &PlannerConfig {
        &self.config
    }

    /// Changes the configuration.
    ///
    /// # Errors
    /// The configuration is invalid; the message says why.
    pub fn configure(&mut self, config: PlannerConfig) -> Result<(), String> {
        config.check()?;
        self.map.set_replicas(config.replicas);
        self.config = config;
        Ok(())
    }

    /// How many ids for new peers and regions to request, so that enough ids above all that are in use are in stock.
    pub fn ids_wanted(&self) -> u64 {
        self.operators.ids_wanted(self.map.newest_id())
    }

    /// Adds `count` ids from `first` on, which placement has assigned only once. Skips those that may be in use, however many they are.
    pub fn feed_ids(&mut self, first: u64, count: u64) {
        let used = count.min((self.map.newest_id() + 1).saturating_sub(first));
        self.operators.feed_ids(first + used, count - used);
    }

    /// Stops a scheduler from starting operators. Those in progress continue.
    pub fn pause(&mut self, kind: SchedulerKind) {
        self.paused.insert(kind);
    }

    /// Lets a scheduler start operators again.
    pub fn resume(&mut self, kind: SchedulerKind) {
        self.paused.remove(&kind);
    }

    pub fn is_paused(&self, kind: SchedulerKind) -> bool {
        self.paused.contains(&kind)
    }

    /// The last message of each scheduler.
    pub fn statuses(&self) -> impl Iterator<Item = (SchedulerKind, SchedulerStatus)> + '_ {
        SchedulerKind::ALL.into_iter().map(|kind| (kind, self.statuses.get(&kind).cloned().unwrap_or_default()))
    }

    /// Processes the report of a region's leader. Returns the next order if there is one.
    pub fn on_region_report(&mut self, reported: ReportedRegion, now_ms: u64) -> Option<OperatorOrder> {
        let id = reported.region.region_id();
        let was_reported = self.map.region(id).is_some() && !self.map.index().unconfirmed.contains(&id);
        let covered = self.map.on_leader_report(reported, now_ms)?;
        self.end_covered_operators(&covered, id, now_ms);
        if self.operators.active().len() == 0 {
            return None;
        }
        if was_reported {
            return self.drive(id, now_ms);
        }
        // If it is the right half of a region that is being split, that operator may be done.
        let left = self.map.get(id).and_then(|region| self.map.previous(region)).map(RegionView::id);
        let left = left.filter(|left| self.operators.on(*left).is_some_and(|operator| operator.creates(id)));
        self.drive(id, now_ms).or_else(|| self.drive(left?, now_ms))
    }

    /// Processes what a store that does not lead a region says about it. Returns the region's id if that was news. The caller then has to
    /// advance its operator.
    pub fn learn(&mut self, region: Region, now_ms: u64) -> Option<RegionId> {
        let id = region.region_id();
        let covered = self.map.learn(region, now_ms)?;
        self.end_covered_operators(&covered, id, now_ms);
        Some(id)
    }

    /// Processes the report of a replica on `store` that knows no leader.
    pub fn on_leaderless_replica(&mut self, replica: LeaderlessReplica, now_ms: u64) {
        let id = replica.region.as_ref().map(Region::region_id).unwrap_or_default();
        let covered = self.map.on_leaderless_replica(replica, now_ms).unwrap_or_default();
        self.end_covered_operators(&covered, id, now_ms);
    }

    /// A region was merged into another one, according to a replica of the latter.
    pub fn on_region_merged(&mut self, region: RegionId, into: RegionId, now_ms: u64) {
        if self.map.on_merged(region, into) {
            self.end_covered_operators(&[region], into, now_ms);
        }
    }

    /// Checks a peer that knows no leader. Returns it with the proof that it no longer belongs to any region, if there is one. Otherwise,
    /// unless the leader of its region has reported, the stores are asked about that region. A peer that an operator is just adding is left
    /// alone.
    pub fn check_stale_peer(&mut self, peer: &StalePeer, now_ms: u64) -> Option<StalePeer> {
        let operator = self.operators.on(RegionId(peer.region_id));
        let brings = |step: &OperatorStep| matches!(step, OperatorStep::AddLearner { peer: added, .. } if added.0 == peer.peer_id);
        if operator.is_some_and(|operator| operator.plan.steps.iter().any(brings)) {
            return None;
        }
        let gone = self.map.prove_gone(peer);
        if gone.is_none() {
            self.map.suspect_merged(peer, now_ms);
        }
        gone
    }

    /// Ends the operators of regions whose keys all belong to `id` now.
    fn end_covered_operators(&mut self, covered: &[RegionId], id: RegionId, now_ms: u64) {
        covered
            .iter()
            .for_each(|region| self.operators.on_region_merged(*region, id, &mut self.map, &self.config, now_ms));
    }

    /// Advances a region's operator.
    fn drive(&mut self, region: RegionId, now_ms: u64) -> Option<OperatorOrder> {
        self.operators.drive(region, &mut self.map, &self.config, now_ms)
    }

    /// Does the periodic work. Call it about once a second.
    pub fn tick(&mut self, now_ms: u64) -> Vec<OperatorOrder> {
        self.detect_slow_stores(now_ms);
        schedulers::leader_zones::update_exclusions(
            &mut self.map,
            &self.config,
            self.paused.contains(&SchedulerKind::Zones),
        );
        schedulers::load::utilisation::update(&mut self.map, &self.config, now_ms);
        self.map.forget_lost_choices();
        self.map.notice_joins(now_ms);
        self.map.expire_relabelling(now_ms);
        self.map.assign_shares(&self.config, now_ms);
        self.map.ignores_partners = self.is_paused(SchedulerKind::Teams);
        schedulers::load::gathering::update(
            &mut self.map,
            &self.config,
            self.paused.contains(&SchedulerKind::Leaders),
            now_ms,
        );
        schedulers::low_space::update_limits(&mut self.map, &self.config, now_ms);
        self.resume_moves(now_ms);
        let mut orders = self.operators.drive_all(&mut self.map, &self.config, now_ms);
        for kind in SchedulerKind::ALL {
            if self.is_paused(kind) {
                self.set_status(kind, "paused".to_owned(), 0, now_ms);
                continue;
            }
            orders.extend(self.run(kind, self.config.plans_per_round, now_ms));
        }
        orders
    }

    /// The regions whose voter on a leaving store should be removed before the store is powered off: that copies nothing, and preserves
    /// their fault tolerance. None while repair is paused.
    pub fn voter_removals_due(&self, store: StoreId, now_ms: u64) -> Vec<RegionId> {
        let kind = SchedulerKind::Repair;
        if self.is_paused(kind) {
            return Vec::new();
        }
        let pass = scheduler::SchedulerPass { map: &self.map, config: &self.config, now_ms, kind };
        self.map.known_to_need(&[store], |region| {
            schedulers::repair::is_voter_removal_due(&pass, region, store, self.operators.on(region.id()))
        })
    }

    /// Runs repair between ticks, up to the limit of operators in progress.
    pub fn repair_now(&mut self, now_ms: u64) -> Vec<OperatorOrder> {
        self.map.assign_shares(&self.config, now_ms);
        self.run(SchedulerKind::Repair, self.config.operators_max, now_ms)
    }

    /// Starts further transfers while leaders are being released. One tick starts too few for a store with hundreds of leaders.
    fn continue_release(&mut self, now_ms: u64) -> Vec<OperatorOrder> {
        let mut orders = Vec::new();
        for kind in [SchedulerKind::Hot, SchedulerKind::Leaders] {
            if self.map.gathering.is_releasing(now_ms) && !self.is_paused(kind) {
                // Two for each completed transfer, so that their number grows to `operators_max`.
                orders.extend(self.run(kind, 2, now_ms));
            }
        }
        orders
    }

    /// On which stores leaders are gathered, and why; `None` if they are not.
    pub fn gathering(&self) -> Option<String> {
        schedulers::load::gathering::describe(&self.map)
    }

    /// Finds out which stores are slow. While the scheduler that moves leaders off slow stores is paused, no store counts as slow.
    fn detect_slow_stores(&mut self, now_ms: u64) {
        if self.is_paused(SchedulerKind::Slow) {
            self.slow = schedulers::slow_stores::SlowStoreDetector::default();
            self.map.set_slow(&BTreeMap::new());
        } else {
            let slow = self.slow.check(&self.map, now_ms);
            self.map.set_slow(&slow);
        }
    }

    /// Starts an administrator's plan.
    ///
    /// # Errors
    /// Why it cannot start.
    pub fn start(&mut self, plan: OperatorPlan, now_ms: u64) -> Result<(OperatorId, Option<OperatorOrder>), String> {
        let region = plan.region;
        let id = self.operators.start(plan, &mut self.map, &self.config, now_ms)?;
        Ok((id, self.drive(region, now_ms)))
    }

    /// Cancels a region's operator at its current step. Returns whether there was one.
    pub fn cancel(&mut self, region: RegionId, why: &str, now_ms: u64) -> bool {
        self.operators.end(region, OperatorOutcome::Cancelled(why.to_owned()), &mut self.map, &self.config, now_ms)
    }

    /// Sets the regions whose replicas differ, and cancels the operators that may no longer run on them.
    pub fn set_differing(&mut self, regions: BTreeSet<RegionId>, now_ms: u64) {
        self.map.set_differing(regions);
        let held = |operator: &Operator| Some((operator.plan.region, operator.plan.mismatch_reason(&self.map)?));
        let held: Vec<(RegionId, String)> = self.operators.active().filter_map(held).collect();
        held.into_iter().for_each(|(region, why)| _ = self.cancel(region, &why, now_ms));
    }

    /// What a scheduler would start now.
    pub fn propose(&self, kind: SchedulerKind, now_ms: u64) -> SchedulerProposal {
        kind.propose(&self.map, &self.config, now_ms)
    }

    /// Why none of these plans can start now; `None` if one can, or if there are none.
    pub fn rejection_reason(&self, plans: &[OperatorPlan]) -> Option<String> {
        let mut refusals = plans.iter().map(|plan| self.operators.may_start(plan, &self.map, &self.config).err());
        refusals.next()?.filter(|_| refusals.all(|why| why.is_some()))
    }

    /// Requests that these regions are scattered.
    ///
    /// # Errors
    /// Why they cannot be.
    pub fn scatter(&mut self, regions: &[RegionId]) -> Result<ScatterOutcome, String> {
        if self.map.in_service().any(|store| self.config.spares(store)) {
            return Err(select_store::ONLY_COPIES.to_owned());
        }
        schedulers::scatter::request(&mut self.map, &self.config, regions)
    }

    /// Lets a scheduler start operators until none of its plans can start, or until it has reached `limit`.
    fn run(&mut self, kind: SchedulerKind, limit: usize, now_ms: u64) -> Vec<OperatorOrder> {
        if kind == SchedulerKind::Scatter {
            schedulers::scatter::begin_round(&mut self.map, &self.config);
        }
        let (mut orders, mut started, mut text, mut waits) = (Vec::new(), 0, String::new(), None);
        while started < limit {
            let proposal = kind.propose(&self.map, &self.config, now_ms);
            if started == 0 {
                text = proposal.message;
            }
            let before = started;
            let mut receivers = BTreeSet::new();
            for plan in proposal.plans {
                let (region, receiving) = (plan.region, BTreeSet::from_iter(plan.receivers()));
                // The plan chose its store before that got another replica, and the next proposal may choose a better one.
                if !receivers.is_disjoint(&receiving) {
                    continue;
                }
                match self.operators.start(plan, &mut self.map, &self.config, now_ms) {
                    Ok(_) => {
                        started += 1;
                        receivers.extend(receiving);
                        if kind == SchedulerKind::Scatter {
                            self.map.scatter.remove(&region);
                        }
                        orders.extend(self.drive(region, now_ms));
                    }
                    Err(why) if started == 0 => _ = waits.get_or_insert(why),
                    Err(_) => {}
                }
            }
            if started == before {
                break;
            }
        }
        let text = match (waits, started) {
            (None, _) => text,
            (Some(why), 0) => format!("waiting: {why}"),
            (Some(why), _) => format!("{text}; the first is waiting: {why}"),
        };
        self.set_status(kind, text, started as u64, now_ms);
        orders
    }

    fn set_status(&mut self, kind: SchedulerKind, text: String, started: u64, now_ms: u64) {
        let status = self.statuses.entry(kind).or_default();
        (status.text, status.at_ms, status.started) = (text, now_ms, status.started + started);
    }
}
