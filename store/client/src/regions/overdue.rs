//! Handles stores that do not finish a request (rule V2).
//!
//! Such a store may be working, or wait for a lock. But its disk may also hang, and then it never learns that it was replaced. So while an
//! answer is overdue, the region's other replicas are asked whether they lead, once for all requests. If one does, the route changes, and
//! requests that can be made again continue as if the store had [fallen silent](super::silent).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::frozen_text::CONNECTION_LOST;
use braid_proto::id::StoreId;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{FrontierRequest, RegionResponse, Unknown, region_request, region_response};
use braid_world::sabotage;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::silent::Question;
use super::{NoAnswer, RegionClient, refusal_for};
use crate::deadline::Timeouts;
use crate::lost::lost;
use crate::operation::rule;
use crate::retry::Kind;
use crate::route::Route;
use crate::stores::Word;

/// An answer is overdue after this time. No other store can have been elected much sooner.
pub(super) const OVERDUE: Duration = Duration::from_secs(1);
/// The shortest pause between two checks of one region.
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// For how many checks a write waits at a store that is silent and replaced: about a second. One that was only busy answers by then.
const REPLACED_CHECKS_MAX: u32 = 3;

impl RegionClient {
    /// Waits on for an answer of `store` after `word`. Returns [`Word::Silence`] only for a request that can be made again elsewhere: one
    /// that may be repeated, a part of a restore, or one for a lock, whose transaction has other locks and can start again. Other
    /// writes end as with a lost connection if their store stays silent after it was replaced.
    ///
    /// # Errors
    /// The request is for a lock, and its region is lost.
    pub(super) async fn await_overdue(
        &self,
        mut word: Word,
        question: Question<'_>,
        store: StoreId,
        timeouts: Timeouts,
    ) -> Result<Word, NoAnswer> {
        let (is_read, is_lock) = (question.kind == Kind::Read, matches!(question.op, region_request::Op::Lock(_)));
        let can_leave = is_read || is_lock || matches!(question.op, region_request::Op::Restore(_));
        let (begun, mut was_replaced, mut replaced_checks) = (Instant::now(), false, 0);
        loop {
            let answering = match word {
                Word::Silence(rest) if !is_read => rest,
                Word::Overdue(rest) if was_replaced && can_leave => return Ok(Word::Silence(rest)),
                Word::Overdue(rest) => rest,
                word => return Ok(word),
            };
            // The replica in this process was not chosen for leading.
            if rule(question.op).any_replica && self.stores.is_local(store) {
                return Ok(answering.word(timeouts.deadline).await);
            }
            let (route, now) = (self.router.known(question.key), Instant::now());
            was_replaced = route.as_ref().and_then(|route| route.leader()).is_some_and(|leader| leader != store);
            if !was_replaced {
                self.doubt_leader(question.key, store);
            }
            if timeouts.is_over() {
                return Ok(Word::Overdue(answering));
            }
            replaced_checks = if was_replaced && self.stores.is_silent(store) { replaced_checks + 1 } else { 0 };
            if replaced_checks > REPLACED_CHECKS_MAX {
                let unknown = refusal_for(Reason::Unknown(Unknown { why: CONNECTION_LOST.to_owned() }));
                return Ok(Word::Answer(RegionResponse { result: Some(unknown), phases: None }));
            }
            if let Some(route) = route.filter(|_| is_lock && !was_replaced && self.stores.is_silent(store)) {
                route.trouble.unanswered(now);
                let is_lost = |lasts: &Duration| timeouts.lost_after.is_some_and(|after| *lasts >= after);
                if let Some(lasts) = route.trouble.lasts(now).filter(is_lost) {
                    return Err(NoAnswer::Failed(lost(&route, lasts)));
                }
            }
            // A leader that was replaced gets this time, too: after a handover, its answer is on its way.
            word = answering.word(timeouts.deadline.min(now + plus_round_trips(PAUSE_MIN) + (now - begun) / 8)).await;
        }
    }

    /// `store` has not finished a request for `key` in time. Finds out in the background whether another store leads.
    pub(super) fn doubt_leader(&self, key: &[u8], store: StoreId) {
        let (Some(regions), Some(route)) = (self.me.upgrade(), self.router.known(key)) else { return };
        sabotage!(V2, return);
        if route.is_checked.swap(true, Ordering::Relaxed) {
            return;
        }
        tokio::spawn(async move {
            let others = route.peers.iter().filter(|peer| peer.store_id != store.0);
            join_all(others.map(|peer| regions.check_lead(&route, StoreId(peer.store_id)))).await;
            drop(regions);
            sleep(PAUSE_MIN).await;
            route.is_checked.store(false, Ordering::Relaxed);
        });
    }

    /// Asks `store` whether it leads, and updates the route. Whom it names as the leader is not believed, because that may be old.
    async fn check_lead(&self, route: &Arc<Route>, store: StoreId) {
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let timeouts = Timeouts::within(plus_round_trips(OVERDUE));
        let reason = match self.ask_replica(route, store, &op, timeouts).await {
            Ok(region_response::Result::Refusal(refusal)) => refusal.reason,
            Ok(_) => return route.answered(store),
            Err(_) => return,
        };
        let has_moved = match reason {
            Some(Reason::EpochMismatch(mismatch)) => return self.router.learn(mismatch.current),
            Some(Reason::NotLeader(not)) => {
                not.leader.is_some_and(|named| route.peers.iter().all(|peer| peer.store_id != named.store_id))
            }
            Some(Reason::RegionNotFound(_)) => true,
            _ => false,
        };
        if has_moved && route.trouble.may_ask(Instant::now()) {
            drop(self.spawn_refresh(route, &route.range.start));
        }
    }
}
