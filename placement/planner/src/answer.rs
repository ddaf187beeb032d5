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

use super::{Order, Planner};

/// The answer to an order.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// It is done, and this is the region now. After a merge, this is the region that has absorbed it.
    Region(Region),
    /// The region was split into these two.
    Halves(Region, Region),
    /// This store leads the region now.
    Leads(StoreId),
    /// The store that was to lead has not taken over. The text says why.
    NotTaken(String),
    /// The region has refused the order.
    Refused(Refusal),
    /// It cannot be done yet, or nobody knows whether it was done. The text says why.
    Later(String),
    /// It cannot be done. The text says why.
    Never(String),
}

/// What a refusal means for the order.
enum Lesson {
    /// There was news in it: repeat the order at once.
    Again(String),
    /// Repeat the order a moment later.
    Later(String),
    /// Repeating the order is useless.
    Never(String),
}

impl Planner {
    /// Processes a store's answer to an order. Returns the next orders.
    pub fn answered(&mut self, order: &Order, answer: Answer, now_ms: u64) -> Vec<Order> {
        let (operator, id) = (order.operator, order.region.region_id());
        let mut changed = BTreeSet::from([id]);
        match answer {
            Answer::Region(region) => changed.extend(self.learn(region, now_ms)),
            Answer::Halves(left, right) => self.map.learn_split(left, right, now_ms),
            Answer::Leads(store) => {
                if let Some(peer) = order.region.peer_on(store) {
                    self.map.learn_leader(id, PeerId(peer.id), now_ms);
                }
            }
            Answer::Refused(refusal) => match self.lesson(id, refusal, &mut changed, now_ms) {
                Lesson::Again(why) => self.operators.again(operator, &why, &self.config, now_ms),
                Lesson::Later(why) => self.operators.not_yet(operator, &why, &self.config, now_ms),
                Lesson::Never(why) => self.refused(order, &why, now_ms),
            },
            Answer::NotTaken(why) if order.relieves => {
                self.operators.skip_relief(operator, &why, &self.config, now_ms);
            }
            Answer::NotTaken(why) if self.operators.insists(operator, now_ms) => {
                self.operators.not_yet(operator, &why, &self.config, now_ms);
            }
            Answer::Later(why) => self.operators.not_yet(operator, &why, &self.config, now_ms),
            Answer::NotTaken(why) | Answer::Never(why) => self.refused(order, &why, now_ms),
        }
        changed.into_iter().filter_map(|region| self.drive(region, now_ms)).collect()
    }

    fn refused(&mut self, order: &Order, why: &str, now_ms: u64) {
        self.operators.refused(order.operator, why, &mut self.map, &self.config, now_ms);
    }

    /// Learns from the refusal of an order for `id`. Adds the regions that have changed to `changed`.
    fn lesson(&mut self, id: RegionId, refusal: Refusal, changed: &mut BTreeSet<RegionId>, now_ms: u64) -> Lesson {
        match refusal.reason {
            Some(Reason::NotLeader(not_leader)) => {
                let why = format!("the leader of {id} has changed");
                // If no leader is named, the known one is kept: leaders report changes themselves, and there may be no leader now.
                let leader = not_leader.leader.map(|leader| PeerId(leader.id));
                match leader.is_some_and(|leader| self.map.learn_leader(id, leader, now_ms)) {
                    true => Lesson::Again(why),
                    false => Lesson::Later(why),
                }
            }
            Some(Reason::EpochMismatch(mismatch)) => {
                let news: Vec<RegionId> =
                    mismatch.current.into_iter().filter_map(|region| self.learn(region, now_ms)).collect();
                let why = format!("{id} has changed");
                // Without news, the same order would be refused again.
                let lesson = if news.is_empty() { Lesson::Later(why) } else { Lesson::Again(why) };
                changed.extend(news);
                lesson
            }
            Some(Reason::RegionNotFound(_)) => Lesson::Later(format!("the store has no peer of {id}")),
            Some(Reason::Busy(busy)) => Lesson::Later(busy.what),
            Some(Reason::Unknown(unknown)) => Lesson::Later(unknown.why),
            Some(Reason::TimedOut(timed_out)) => Lesson::Later(timed_out.what),
            Some(Reason::DiskFull(_)) => {
                Lesson::Never("the store's disk is full; free some space on it first".to_owned())
            }
            // Orders are never too large.
            Some(Reason::TooLarge(_)) | None => Lesson::Later("the store has refused without a reason".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests;
