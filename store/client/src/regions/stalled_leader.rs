//! Handles stores that do not finish a request (rule V2).
//!
//! Such a store may be working, or wait for a lock. But its disk may also hang, and then it never learns that it was replaced. So while an
//! answer is overdue, the region's other replicas are asked whether they lead, once for all requests. If one does, the route changes, and
//! requests that can be made again continue as if the store had [become unresponsive](super::hedge).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::StoreId;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{FrontierRequest, RegionResponse, Unknown, region_request, region_response};
use braid_world::sabotage;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::hedge::HedgedRequest;
use super::{CallError, RegionClient, refusal_for};
use crate::RequestContext;
use crate::lost_region::lost;
use crate::operation::rule;
use crate::retry::RetryClass;
use crate::route_table::Route;
use crate::stores::CallEvent;

/// An answer is overdue after this time. No other store can have been elected much sooner.
pub(super) const OVERDUE: Duration = Duration::from_secs(1);
/// The shortest pause between two checks of one region.
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// For how many checks a write waits at a store that is unresponsive and replaced: about a second. One that was only busy answers by then.
const REPLACED_CHECKS_MAX: u32 = 3;

impl RegionClient {
    /// Waits on for an answer of `store` after `call_event`. Returns [`CallEvent::Unresponsive`] only for a request that can be made again
    /// elsewhere: one that may be repeated, a part of a restore, or one for a lock, whose transaction has other locks and can start again.
    /// Other writes end as with a lost connection if their store stays unresponsive after it was replaced.
    ///
    /// # Errors
    /// The request is for a lock, and its region is lost.
    pub(super) async fn await_overdue(
        &self,
        mut call_event: CallEvent,
        hedged_request: HedgedRequest<'_>,
        store: StoreId,
        call: RequestContext,
    ) -> Result<CallEvent, CallError> {
        let (is_read, is_lock) =
            (hedged_request.kind == RetryClass::Read, matches!(hedged_request.op, region_request::Op::Lock(_)));
        let can_leave = is_read || is_lock || matches!(hedged_request.op, region_request::Op::Restore(_));
        let (begun, mut was_replaced, mut replaced_checks) = (Instant::now(), false, 0);
        loop {
            let answering = match call_event {
                CallEvent::Unresponsive(rest) if !is_read => rest,
                CallEvent::Overdue(rest) if was_replaced && can_leave => return Ok(CallEvent::Unresponsive(rest)),
                CallEvent::Overdue(rest) => rest,
                call_event => return Ok(call_event),
            };
            // The replica in this process was not chosen for leading.
            if rule(hedged_request.op).any_replica && self.stores.is_local(store) {
                return Ok(answering.next_event(call.deadline()).await);
            }
            let (route, now) = (self.router.find_cached(hedged_request.key), Instant::now());
            was_replaced = route.as_ref().and_then(|route| route.leader()).is_some_and(|leader| leader != store);
            if !was_replaced {
                self.spawn_leader_check(hedged_request.key, store);
            }
            if call.timeouts.is_over() {
                return Ok(CallEvent::Overdue(answering));
            }
            replaced_checks = if was_replaced && self.stores.is_unresponsive(store) { replaced_checks + 1 } else { 0 };
            if replaced_checks > REPLACED_CHECKS_MAX {
                let unknown = refusal_for(Reason::Unknown(Unknown::connection_lost()));
                return Ok(CallEvent::Response(RegionResponse { result: Some(unknown), phases: None }));
            }
            if let Some(route) = route.filter(|_| is_lock && !was_replaced && self.stores.is_unresponsive(store)) {
                route.health.record_failure(now);
                let is_lost = |lasts: &Duration| call.lost_after.is_some_and(|after| *lasts >= after);
                if let Some(lasts) = route.health.outage_duration(now).filter(is_lost) {
                    return Err(CallError::Failed(lost(&route, lasts)));
                }
            }
            // A leader that was replaced gets this time, too: after a handover, its answer is on its way.
            call_event =
                answering.next_event(call.deadline().min(now + plus_round_trips(PAUSE_MIN) + (now - begun) / 8)).await;
        }
    }

    /// `store` has not finished a request for `key` in time, or keeps rejecting a watch as busy. Finds out in the background whether
    /// another store leads.
    pub(super) fn spawn_leader_check(&self, key: &[u8], store: StoreId) {
        let (Some(regions), Some(route)) = (self.me.upgrade(), self.router.find_cached(key)) else { return };
        sabotage!(V2, return);
        if route.is_checked.swap(true, Ordering::Relaxed) {
            return;
        }
        tokio::spawn(async move {
            let others = route.peers.iter().filter(|peer| peer.store_id != store.0);
            join_all(others.map(|peer| regions.probe_leadership(&route, StoreId(peer.store_id)))).await;
            drop(regions);
            sleep(PAUSE_MIN).await;
            route.is_checked.store(false, Ordering::Relaxed);
        });
    }

    /// Asks `store` whether it leads, and updates the route. Whom it names as the leader is not believed, because that may be old.
    async fn probe_leadership(&self, route: &Arc<Route>, store: StoreId) {
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let call = RequestContext::internal(plus_round_trips(OVERDUE));
        let reason = match self.call_replica(route, store, &op, call).await {
            Ok(region_response::Result::Refusal(refusal)) => refusal.reason,
            Ok(_) => return route.on_leader_response(store),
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
        if has_moved && route.health.may_refresh_route(Instant::now()) {
            drop(self.spawn_refresh(route, &route.range.start));
        }
    }
}
