//! Interprets the answers to orders. This is the only place that does.
//!
//! 1. If an answer contains the region's new state, that is used at once, so that the next step need not wait for a heartbeat.
//! 2. A refusal names the current leader, or the regions that have the keys now. If that is news, the order is repeated at once. Otherwise
//!    it is repeated a moment later, and so is an order without an answer: it may have been carried out.
//! 3. If the reason for a refusal is permanent, the operator ends.

use std::collections::BTreeSet;

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{Refusal, Region};

use super::{OperatorOrder, OperatorOutcome, PlanOrigin, Planner};

/// After this many rejected transfers of a region in a row, the next one counts as a failure.
const REFUSALS_MAX: u32 = 2;

#[derive(Clone, Debug, PartialEq)]
pub enum OrderResponse {
    /// It is done, and this is the region now. After a merge, this is the region that has absorbed it.
    Region(Region),
    /// The region was split into these two.
    Halves(Region, Region),
    /// This store leads the region now.
    Leads(StoreId),
    /// The store that was to lead has not taken over. The text says why.
    TransferFailed(String),
    /// The region has rejected the order.
    Rejected(Refusal),
    /// It was rejected with news that changes it, so it is repeated at once. The text says why.
    RetryNow(String),
    /// It cannot be done yet, or nobody knows whether it was done. The text says why.
    RetryLater(String),
    /// No key divides the region's present load. The text says why.
    IndivisibleLoad(String),
    /// It cannot be done. The text says why.
    Never(String),
}

impl Planner {
    /// Processes a store's answer to an order. Returns the next orders.
    pub fn on_order_response(
        &mut self,
        order: &OperatorOrder,
        answer: OrderResponse,
        now_ms: u64,
    ) -> Vec<OperatorOrder> {
        let mut changed = BTreeSet::from([order.region.region_id()]);
        let has_transferred = matches!(answer, OrderResponse::Leads(_));
        self.apply_response(order, answer, &mut changed, now_ms);
        let mut orders: Vec<OperatorOrder> =
            changed.into_iter().filter_map(|region| self.drive(region, now_ms)).collect();
        if has_transferred {
            orders.extend(self.continue_release(now_ms));
        }
        orders
    }

    /// Adds the regions that have changed to `changed`.
    fn apply_response(
        &mut self,
        order: &OperatorOrder,
        answer: OrderResponse,
        changed: &mut BTreeSet<RegionId>,
        now_ms: u64,
    ) {
        let id = order.region.region_id();
        match (answer, self.operators.operator_of_order(order)) {
            (OrderResponse::Region(region), _) => changed.extend(self.learn(region, now_ms)),
            (OrderResponse::Halves(left, right), _) => self.map.learn_split(left, right, now_ms),
            (OrderResponse::Leads(store), _) => {
                if let Some(peer) = order.region.peer_on(store) {
                    self.map.learn_leader(id, PeerId(peer.id), now_ms);
                }
            }
            (OrderResponse::Rejected(refusal), _) => {
                let lesson = self.learn_from_rejection(id, refusal, changed, now_ms);
                self.apply_response(order, lesson, changed, now_ms);
            }
            (_, None) => {}
            (OrderResponse::RetryNow(why), Some(operator)) => operator.retry_now(&why, &self.config, now_ms),
            (OrderResponse::TransferFailed(why), Some(operator)) if order.relieves => {
                operator.skip_relief(&why, &self.config, now_ms)
            }
            (OrderResponse::TransferFailed(why), Some(operator)) => {
                if !operator.on_rejected_transfer(&why, &self.config, now_ms) {
                    let by = operator.plan.by;
                    self.end_rejected_transfer(id, by, why, now_ms);
                }
            }
            (OrderResponse::RetryLater(why), Some(operator)) => operator.retry_later(&why, &self.config, now_ms),
            (OrderResponse::IndivisibleLoad(why), Some(operator)) => {
                let by = operator.plan.by;
                self.end_load_split(id, by, why, now_ms);
            }
            (OrderResponse::Never(why), _) => {
                self.operators.end(id, OperatorOutcome::Failed(why), &mut self.map, &self.config, now_ms);
            }
        }
    }

    /// Leaders reject a target that is stopping or has just started, before any report shows that. The scheduler plans again later.
    fn end_rejected_transfer(&mut self, id: RegionId, by: PlanOrigin, why: String, now_ms: u64) {
        let persists = self.map.region(id).is_some_and(|region| region.backoff.failures() >= REFUSALS_MAX);
        if !persists && let PlanOrigin::Scheduler(kind) = by {
            self.cancel(id, &why, now_ms);
            self.map.on_operator_failed(id, kind, self.config.failed_rest_ms, now_ms);
        } else {
            self.operators.end(id, OperatorOutcome::Failed(why), &mut self.map, &self.config, now_ms);
        }
    }

    /// The load can change at any time, so the scheduler soon asks again. Its attempts must not displace the history of other operators.
    fn end_load_split(&mut self, id: RegionId, by: PlanOrigin, why: String, now_ms: u64) {
        let PlanOrigin::Scheduler(kind) = by else {
            self.operators.end(id, OperatorOutcome::Failed(why), &mut self.map, &self.config, now_ms);
            return;
        };
        self.operators.forget_ended(id, &OperatorOutcome::Cancelled(why.clone()));
        self.cancel(id, &why, now_ms);
        self.map.on_indivisible_load(id, kind, self.config.failed_rest_ms, now_ms);
    }

    /// Learns from the refusal of an order for `id`. Returns what it means for the order.
    fn learn_from_rejection(
        &mut self,
        id: RegionId,
        refusal: Refusal,
        changed: &mut BTreeSet<RegionId>,
        now_ms: u64,
    ) -> OrderResponse {
        match refusal.reason {
            Some(Reason::NotLeader(not_leader)) => {
                let why = format!("the leader of {id} has changed");
                // If no leader is named, the known one is kept: leaders report changes themselves, and there may be no leader now.
                let leader = not_leader.leader.map(|leader| PeerId(leader.id));
                match leader.is_some_and(|leader| self.map.learn_leader(id, leader, now_ms)) {
                    true => OrderResponse::RetryNow(why),
                    false => OrderResponse::RetryLater(why),
                }
            }
            Some(Reason::EpochMismatch(mismatch)) => {
                let news: Vec<RegionId> =
                    mismatch.current.into_iter().filter_map(|region| self.learn(region, now_ms)).collect();
                let why = format!("{id} has changed");
                // Without news, the same order would be rejected again.
                let lesson =
                    if news.is_empty() { OrderResponse::RetryLater(why) } else { OrderResponse::RetryNow(why) };
                changed.extend(news);
                lesson
            }
            Some(Reason::RegionNotFound(_)) => OrderResponse::RetryLater(format!("the store has no peer of {id}")),
            Some(Reason::Busy(busy)) => OrderResponse::RetryLater(busy.what),
            Some(Reason::Unknown(unknown)) => OrderResponse::RetryLater(unknown.why),
            Some(Reason::TimedOut(timed_out)) => OrderResponse::RetryLater(timed_out.what),
            Some(Reason::DiskFull(_)) => {
                OrderResponse::Never("the store's disk is full; free some space on it first".to_owned())
            }
            // Orders are never too large.
            Some(Reason::TooLarge(_)) | None => {
                OrderResponse::RetryLater("the store rejected the command without a reason".to_owned())
            }
        }
    }
}

#[cfg(test)]
mod tests;
