//! Sends a request to a region, until it is answered, must not be repeated, or its time is up.
//!
//! 1. Find the region of the request's first key. If the request needs other regions, too, return [`CallError::Spread`].
//! 2. Ask the store that is believed to lead. A replica that is about to serve, or to know the leader, holds the request until then. A new
//!    hint or route is followed at once. While no leader is known, requests queue to try one replica after the other.
//! 3. An answer ends the request. After a refusal, [`crate::retry`] decides what to do. If a store becomes unresponsive, requests that may
//!    be repeated are sent to another one at once, while the answer of the unresponsive store still counts. Writes wait for their answer,
//!    the end of their connection, or their deadline.
//! 4. A region's route records for how long the region has not answered anyone ([`crate::region_health`]). After a while, requests that
//!    need several regions give up, and name the one that is lost. So do requests that could go to another region as well, such as grants
//!    of leases with random ids.
//!
//! Requests that wait for regions in trouble have a limit of their own, so that they do not use up the one for all others.
//!
//! The request is kept for the next attempt, so each attempt sends a copy. Its keys and values are shared, not copied.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_placement_client::{PlacementClient, RelayRoutes};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::frozen_text::LARGE_DELETE_RUNNING;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    FrontierRequest, NotLeader, Peer, Refusal, RefusalCause, Region, RegionNotFound, RegionRequest, RegionResponse,
    Saturation, Store, refusal, region_request, region_response,
};
use braid_proto::service::{BoxFuture, RegionService};
use braid_world::batch;
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use crate::RequestContext;
use crate::lost_region::lost;
use crate::operation::{OperationRule, rule};
use crate::read_revision::no_leader;
use crate::retry::{self, RetryClass, RetryDecision, RouteUpdate};
use crate::route_table::{PROBE_INTERVAL, Route};
use crate::router::{RouteError, Router};
use crate::stores::connection::StoreStreamError;
use crate::stores::{CheckedOver, ConnectionPolicy, PendingStoreResponse, StoreClients};
use crate::trace::{self, RequestPhase};

mod hedge;
mod stalled_leader;
#[cfg(test)]
mod tests;
use hedge::{HedgedRequest, PendingCall};

/// Time limit for placement to say where a region is.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a request waits for that if it already has a route, even a doubtful one.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// How many requests may wait for regions that do not answer: a third of what a proxy can have in progress. Further ones fail at once.
const STALLED_MAX: usize = 32_768;
/// If a region has not answered for this long, it counts as in trouble, and requests that run out of time name it.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(500);
/// How long a request tries a region that others have found to be lost.
const LOST_REGION_TRY_TIME: Duration = Duration::from_millis(200);
/// After this many attempts, a hint that replaces another hint does not skip the pause: replicas may name each other as the leader.
const REDIRECTS_MAX: u32 = 3;
/// After this many attempts, a store that rejects a watch as busy may have been replaced as the leader (rule V2).
const BUSY_ATTEMPTS_MAX: u32 = 3;

/// The way to the regions of a cluster: sends a request to its region, wherever that is.
pub struct RegionClient {
    me: Weak<Self>,
    pub router: Router,
    stores: Arc<StoreClients>,
    /// Limits the requests that wait for regions that do not answer.
    stalled: Semaphore,
}

pub struct RegionCall<'a, C> {
    /// An internal key in the region.
    pub anchor: &'a [u8],
    /// Whether a region with this range holds everything that the operation accesses.
    pub within: C,
    pub op: &'a region_request::Op,
}

#[derive(Debug)]
pub enum CallError {
    /// The operation needs several regions.
    Spread,
    /// It changes or reads more than a region can do at once.
    TooLarge,
    /// The error for the client.
    Failed(Status),
}

#[derive(Default)]
struct CallAttempts<'a> {
    count: u32,
    /// How often another replica had to be chosen.
    replica_switches: usize,
    /// The store that did not lead or could not be reached last time. It is skipped for one round.
    skipped_store: Option<StoreId>,
    /// Since when the region has had no leader that answers.
    leaderless_since: Option<Instant>,
    /// Its place among the requests that wait.
    stalled: Option<SemaphorePermit<'a>>,
    /// The answer that an unresponsive store may still send.
    pending_call: Option<PendingCall>,
}

/// An attempt that `store` has rejected, and what [`retry::decide`] makes of it.
struct RetryPlan {
    store: StoreId,
    update: RouteUpdate,
    refresh: bool,
    pause: Duration,
    any_replica: bool,
}

impl RegionClient {
    /// The regions of `cluster_id`, found through `placement`, with two warm streams to each store and the default budget.
    pub fn connect(cluster_id: ClusterId, placement: Arc<PlacementClient>) -> Arc<Self> {
        Self::with_policy(cluster_id, placement, ConnectionPolicy::Warm(2), MemoryBudget::default())
    }

    /// The same with the policy and the budget of the process.
    pub fn with_policy(
        cluster_id: ClusterId,
        placement: Arc<PlacementClient>,
        policy: ConnectionPolicy,
        budget: MemoryBudget,
    ) -> Arc<Self> {
        let stores = Arc::new(StoreClients::new(cluster_id, Arc::clone(placement.relay_routes()), policy, budget));
        let router = Router::new(placement, Arc::clone(&stores));
        let stalled = Semaphore::new(STALLED_MAX);
        Arc::new_cyclic(|me| Self { me: Weak::clone(me), router, stores, stalled })
    }

    /// How many stores placement has named so far.
    pub fn store_count(&self) -> usize {
        self.stores.addresses().len()
    }

    /// The memory for requests. It is kept here because the proxy and the stores of a process share this client.
    pub fn budget(&self) -> &MemoryBudget {
        &self.stores.budget
    }

    /// From now on, `store` is called directly, because it runs in this process.
    pub fn add_local(&self, store: StoreId, service: Arc<dyn RegionService>) {
        self.stores.add_local(store, service);
    }

    /// `store` has stopped.
    pub fn remove_local(&self, store: StoreId) {
        self.stores.remove_local(store);
    }

    pub async fn call<C: Fn(&KeyRange) -> bool>(
        &self,
        region_call: RegionCall<'_, C>,
        call: RequestContext,
    ) -> Result<region_response::Result, CallError> {
        let mut call = call.for_next_step();
        let mut attempts = CallAttempts::default();
        let OperationRule { kind, any_replica } = rule(region_call.op);
        loop {
            let route = match self.router.find_cached(region_call.anchor) {
                Some(route) => route,
                None => self.find(region_call.anchor, call).await.map_err(CallError::Failed)?,
            };
            if !(region_call.within)(&route.range) {
                return Err(CallError::Spread);
            }
            let store = if !any_replica && route.leader().is_none() && route.health.has_outage() {
                match Box::pin(self.await_probe(&route, &mut attempts, call)).await? {
                    Some(store) => store,
                    None => continue,
                }
            } else {
                self.choose_store(&route, &attempts, any_replica)
            };
            let begun = batch::now();
            let hedged_request = HedgedRequest { key: region_call.anchor, op: region_call.op, kind };
            let pending_call = &mut attempts.pending_call;
            let was_pending = pending_call.is_some();
            let is_resumed = self.is_still_reading(&route, store, region_call.op, pending_call.as_ref(), call);
            let outcome = match is_resumed {
                // Boxed, because few requests get here.
                true => Box::pin(self.resume(&route, store, region_call.anchor, pending_call)).await,
                false => self.attempt(&route, store, hedged_request, pending_call, call).await,
            };
            let refusal = match outcome {
                Ok((_, region_response::Result::Refusal(refusal))) => refusal,
                Ok((from, answer)) => {
                    if !any_replica {
                        route.on_leader_response(from);
                    }
                    return Ok(answer);
                }
                Err(silence) => {
                    return Err(self.on_region_timeout(&route, store, begun, kind, call).unwrap_or(silence));
                }
            };
            tracing::trace!(region = %route.region, %store, attempt = attempts.count, ?refusal, "refused");
            call.timeouts = match refusal.reason {
                _ if is_resumed => call.timeouts.renewed(),
                Some(refusal::Reason::TimedOut(_)) => call.timeouts,
                Some(refusal::Reason::Unknown(_)) if was_pending => call.timeouts,
                _ => call.timeouts.after_reading(begun.elapsed()),
            };
            if matches!(refusal.reason, Some(refusal::Reason::TimedOut(_))) {
                self.spawn_leader_check(region_call.anchor, store);
            }
            if refusal.cause() == RefusalCause::LargeDelete {
                if call.reports_large_deletes {
                    let status = RefusalCause::LargeDelete.attach_to(Status::unavailable(LARGE_DELETE_RUNNING));
                    return Err(CallError::Failed(status));
                }
                call.timeouts = call.timeouts.prolonged();
                if any_replica && call.timeouts.left_ms() < retry::DELETE_RANGE_REPORT_MS {
                    return Err(CallError::Failed(retry::delete_range_pending(route.region)));
                }
            }
            // A last agent's decision is small, and its caller has locks, so the decision is repeated here.
            if refusal.cause() == RefusalCause::MemoryInUse && !matches!(region_call.op, region_request::Op::Decide(_))
            {
                if call.reports_shortage {
                    return Ok(region_response::Result::Error(self.budget().shortage()));
                }
                // A timeout would hide the reason.
                if Instant::now() + 2 * retry::pause(attempts.count) >= call.deadline() {
                    return Ok(region_response::Result::Error(self.budget().rejection()));
                }
            }
            match retry::decide(kind, refusal, attempts.count) {
                RetryDecision::TooLarge => return Err(CallError::TooLarge),
                RetryDecision::Fail(status) => return Err(CallError::Failed(status.into())),
                RetryDecision::Again { update, refresh, pause, reason } => {
                    let _wait = trace::wait(RequestPhase::Retry);
                    metrics::counter!("braid_proxy_retries_total", "reason" => reason).increment(1);
                    let retry = RetryPlan { store, update, refresh, pause, any_replica };
                    // Boxed, because few requests get here.
                    Box::pin(self.back_off(retry, &route, region_call.anchor, &mut attempts, call)).await?;
                }
            }
        }
    }

    /// Returns when a request that was rejected may be sent again.
    async fn back_off<'a>(
        &'a self,
        retry: RetryPlan,
        route: &Arc<Route>,
        key: &[u8],
        attempts: &mut CallAttempts<'a>,
        call: RequestContext,
    ) -> Result<(), CallError> {
        let (any_replica, leaderless) = (retry.any_replica, retry.update.is_about_leader());
        if leaderless {
            attempts.record_no_leader(route, any_replica);
        }
        // Before the route is examined, so that no answer to another request is missed.
        let changed = route.changed();
        let pause = self.update_route(retry, route, key, attempts, call).await;
        let check = |attempts: &CallAttempts<'_>| match leaderless {
            true => attempts.check_leader_wait(route, any_replica, call),
            false if call.timeouts.is_over() => Err(CallError::Failed(error::TIMEOUT.into())),
            false => Ok(()),
        };
        check(attempts)?;
        if pause.is_zero() {
            return Ok(());
        }
        if leaderless {
            attempts.stall(&self.stalled)?;
        }
        let deadline = if leaderless { call.timeouts.leader_deadline() } else { call.deadline() };
        if timeout_at(deadline.min(Instant::now() + pause), changed).await.is_ok() {
            attempts.skipped_store = None;
        }
        if Instant::now() < deadline { Ok(()) } else { check(attempts) }
    }

    /// Updates the route after a refusal of a request or a watch. Returns the pause before the next attempt, which is zero if there is a
    /// newer route or another leader to try.
    async fn update_route(
        &self,
        retry: RetryPlan,
        route: &Arc<Route>,
        key: &[u8],
        attempts: &mut CallAttempts<'_>,
        call: RequestContext,
    ) -> Duration {
        let RetryPlan { store, update, refresh, pause, any_replica } = retry;
        let leader = |attempts: &CallAttempts<'_>| {
            route
                .leader()
                .filter(|leader| attempts.skipped_store != Some(*leader) && !self.stores.is_unresponsive(*leader))
        };
        let (had_leader, turns) = (leader(attempts).is_some(), attempts.replica_switches);
        let (leaderless, is_rerouted) = (update.is_about_leader(), matches!(update, RouteUpdate::Regions(_)));
        attempts.count = attempts.count.saturating_add(1);
        self.apply_route_update(update, route, store, key, attempts);
        // Whatever keeps this replica from answering, the next one may be free of it.
        if any_replica && !is_rerouted && attempts.replica_switches == turns {
            attempts.next_replica(&route.peers);
        }
        let has_new_leader = leaderless
            && !any_replica
            && leader(attempts).is_some_and(|leader| leader != store)
            && (!had_leader || route.is_confirmed() || attempts.count <= REDIRECTS_MAX);
        let has_news = || {
            has_new_leader
                || self.router.find_cached(key).is_some_and(|known| known.epoch_order() > route.epoch_order())
        };
        if refresh && route.health.may_refresh_route(Instant::now()) {
            let (changed, refreshed) = (route.changed(), self.spawn_refresh(route, key));
            if !has_news() {
                // Only briefly: placement may have no leader either, and meanwhile another replica may say who leads.
                tokio::select! {
                    biased;
                    () = changed => {}
                    _ = timeout_at(call.deadline().min(Instant::now() + REFRESH_WAIT), refreshed) => {}
                }
                // Placement may still name the store that has just rejected.
                if attempts.skipped_store == Some(store) && !route.is_confirmed() {
                    route.forget_leader(store);
                }
            }
        }
        // An unresponsive store says nothing about an election. The pause follows the refusal of a voter that responds.
        let responds = |peer: &Peer| !peer.learner && !self.stores.is_unresponsive(StoreId(peer.store_id));
        let tries_next = leaderless
            && !any_replica
            && route.leader().is_none()
            && self.stores.is_unresponsive(store)
            && route.peers.iter().any(responds);
        if has_news() || tries_next { Duration::ZERO } else { pause }
    }

    /// Waits for this request's turn at a region without a known leader, and returns the store to try. `None`: look at the route again.
    async fn await_probe<'a>(
        &'a self,
        route: &Route,
        attempts: &mut CallAttempts<'a>,
        call: RequestContext,
    ) -> Result<Option<StoreId>, CallError> {
        let changed = route.changed();
        let mut probe = pin!(route.next_probe(attempts.skipped_store.take()));
        let store = match probe.as_mut().now_or_never() {
            Some(store) => store,
            None => {
                let (_wait, now) = (trace::wait(RequestPhase::Retry), Instant::now());
                attempts.leaderless_since.get_or_insert(now);
                attempts.stall(&self.stalled)?;
                // A request that gives up on a lost region has to check for that in between.
                let recheck = call
                    .lost_after
                    .map_or(call.deadline(), |after| now + after.clamp(PROBE_INTERVAL, LOST_REGION_TRY_TIME));
                tokio::select! {
                    biased;
                    () = changed => return Ok(None),
                    () = sleep_until(recheck.min(call.timeouts.leader_deadline())) => {
                        return attempts.check_leader_wait(route, false, call).map(|()| None);
                    }
                    store = probe => store,
                }
            }
        };
        Ok(Some(store.unwrap_or_else(|| self.choose_store(route, attempts, false))))
    }

    /// Has the replica in this process serve a linearizable range over `span`, if its region's leader is in another process and answers.
    /// `None`: there is no such replica, or it does not serve the range.
    pub fn try_follower_read(
        &self,
        span: &KeyRange,
        range: &RangeRequest,
        call: RequestContext,
    ) -> Option<BoxFuture<RegionResponse>> {
        let route = self.router.find_cached(&span.start)?;
        let here = |peer: &Peer| Some((StoreId(peer.store_id), self.stores.local(StoreId(peer.store_id))?));
        let (store, service) = route.peers.iter().find_map(here)?;
        let is_led_elsewhere = route.leader().is_some_and(|leader| leader != store);
        if !is_led_elsewhere || route.health.has_outage() || !route.range.contains_range(span) {
            return None;
        }
        let timeout = Duration::from_millis(call.timeouts.left_ms().into());
        service.follower_read(route.region, route.epoch, range, timeout, call.auth_version())
    }

    /// Returns when the region of `route` answers: at once, unless it is in trouble. This is for callers that would delay others while they
    /// wait for it.
    ///
    /// # Errors
    /// If it is lost, or does not answer in time.
    pub async fn ready(&self, route: &Route, call: RequestContext) -> Result<(), Status> {
        if !route.health.has_outage() {
            return Ok(());
        }
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let region_call = RegionCall { anchor: &route.range.start, within: |_: &_| true, op: &op };
        match self.call(region_call, call).await {
            Ok(_) | Err(CallError::Spread | CallError::TooLarge) => Ok(()),
            Err(CallError::Failed(why)) => Err(why),
        }
    }

    /// The request's time is up, and the region has not answered since `begun`. Returns an error that names the region, if it is lost and
    /// the caller wants that. Writes keep the plain timeout, because they may have been executed.
    fn on_region_timeout(
        &self,
        route: &Route,
        store: StoreId,
        begun: Instant,
        kind: RetryClass,
        call: RequestContext,
    ) -> Option<CallError> {
        let now = Instant::now();
        let silent = now - begun;
        if silent < UNRESPONSIVE_AFTER {
            return None;
        }
        if !route.health.has_outage() {
            // Most likely the whole store is unresponsive, so this holds for all regions that it leads. Any answer ends it.
            self.router.led_by(store).iter().for_each(|route| route.health.record_failure(now));
        }
        route.health.record_failure(now);
        let lasts = route.health.outage_duration(now).filter(|_| call.lost_after.is_some() && kind == RetryClass::Read);
        lasts.map(|lasts| CallError::Failed(lost(route, lasts.max(silent))))
    }

    /// The regions of `range`, each with its part of it.
    ///
    /// # Errors
    /// If some are unknown, and placement does not answer in time.
    pub async fn split_by_region(
        &self,
        range: &KeyRange,
        call: RequestContext,
    ) -> Result<Vec<(Arc<Route>, KeyRange)>, Status> {
        let call = call.for_next_step();
        self.retry_route_lookup(call, || self.router.split_by_region(range, call.timeouts.leader_deadline())).await
    }

    /// The region of `key`, an internal key.
    ///
    /// # Errors
    /// If it is unknown, and placement does not answer in time.
    pub async fn find(&self, key: &[u8], call: RequestContext) -> Result<Arc<Route>, Status> {
        let call = call.for_next_step();
        self.retry_route_lookup(call, || self.router.find(key, call.timeouts.leader_deadline())).await
    }

    /// Stores in other processes that have answered nothing for at least `silence_min`, although they were asked.
    pub fn unresponsive_stores(&self, silence_min: Duration) -> Vec<StoreId> {
        self.stores.unresponsive_stores(silence_min)
    }

    /// Connects to all known stores, or keeps those connections for another minute. For a process that may soon be unable to connect.
    pub fn keep_connected(&self) {
        self.stores.keep_connected();
    }

    /// The address of `store`, if that is known and the store runs in another process.
    pub fn remote_address(&self, store: StoreId) -> Option<String> {
        self.stores.address(store).filter(|_| !self.stores.is_local(store))
    }

    /// See [`StoreClients::check_connection`].
    ///
    /// # Errors
    /// One of the connections or calls fails, or takes too long.
    pub async fn check_connection(
        &self,
        store: StoreId,
        over: CheckedOver,
        call_back: Option<StoreId>,
    ) -> Result<(), StoreStreamError> {
        Box::pin(self.stores.check_connection(store, over, call_back)).await
    }

    /// Learns addresses of stores that do not come with placement's routes.
    pub fn learn_stores(&self, stores: &[Store]) {
        self.stores.learn(stores);
    }

    /// The resources of `store` that are exhausted, as far as it has reported them.
    pub fn saturation(&self, store: StoreId) -> Saturation {
        self.stores.saturation(store)
    }

    /// The store that gets the first attempt of a request for `key`, if its route is known.
    pub fn first_store(&self, key: &[u8], any_replica: bool) -> Option<StoreId> {
        let route = self.router.find_cached(key)?;
        if any_replica { Some(self.choose_store(&route, &CallAttempts::default(), true)) } else { route.leader() }
    }

    /// Whether any store runs in this process.
    pub fn has_local(&self) -> bool {
        self.stores.has_local()
    }

    /// `store`, if it runs in this process.
    pub fn local(&self, store: StoreId) -> Option<Arc<dyn RegionService>> {
        self.stores.local(store)
    }

    /// The address of `store` ("host:port"), if it is known.
    pub fn address(&self, store: StoreId) -> Option<String> {
        self.stores.address(store)
    }

    /// The addresses of all stores that placement has reported.
    pub fn addresses(&self) -> Vec<(StoreId, String)> {
        self.stores.addresses()
    }

    /// The ways around broken links.
    pub fn relays(&self) -> Arc<RelayRoutes> {
        Arc::clone(&self.stores.relays)
    }

    /// The store that most likely leads a region: the one that is believed to, or else the replica whose turn it is. Stores that requests
    /// have found unresponsive are passed over, unless all are.
    pub fn likely_leader(&self, route: &Route, attempt: u32) -> StoreId {
        let of_turn = |turns| {
            next_peer(&route.peers, &CallAttempts { replica_switches: turns, ..CallAttempts::default() }, false)
        };
        let turn = attempt as usize;
        let mut stores = route.leader().into_iter().chain((turn..).take(route.peers.len()).map(of_turn));
        stores.find(|store| !self.stores.is_unresponsive(*store)).unwrap_or_else(|| of_turn(turn))
    }

    /// Updates the route of `key` after `store` has rejected an order for this region on another stream. `refusal` is `None` if the store
    /// cannot be reached. Returns after the pause that belongs before attempt number `attempt` + 1.
    pub async fn on_region_error(
        &self,
        key: &[u8],
        store: StoreId,
        refusal: Option<Refusal>,
        attempt: u32,
        call: RequestContext,
    ) {
        // A former leader whose log hangs, or whose data is damaged, stays busy for ever and names no successor.
        if attempt >= BUSY_ATTEMPTS_MAX && matches!(refusal, Some(Refusal { reason: Some(refusal::Reason::Busy(_)) })) {
            self.spawn_leader_check(key, store);
        }
        let lost = Refusal { reason: Some(refusal::Reason::NotLeader(NotLeader { leader: None })) };
        let step = retry::decide(RetryClass::Read, refusal.unwrap_or(lost), attempt);
        let RetryDecision::Again { mut update, refresh, pause, .. } = step else { return };
        let Ok(route) = self.find(key, call).await else { return };
        // The order was routed earlier. If a request has learned these regions since, that does not mean that the store lags.
        let is_known = |region: &Region| (region.region_id(), region.region_epoch()) == (route.region, route.epoch);
        if let RouteUpdate::Regions(regions) = &mut update
            && regions.iter().any(is_known)
        {
            self.router.learn(std::mem::take(regions));
            update = RouteUpdate::Nothing;
        }
        let refresh = refresh || (self.address(store).is_none() && !self.stores.is_local(store));
        let retry = RetryPlan { store, update, refresh, pause, any_replica: false };
        let (changed, mut attempts) = (route.changed(), CallAttempts { count: attempt, ..CallAttempts::default() });
        let pause = self.update_route(retry, &route, key, &mut attempts, call).await;
        if !pause.is_zero() {
            _ = timeout_at(call.deadline().min(Instant::now() + pause), changed).await;
        }
    }

    /// Asks for routes until they are known or the time is up.
    async fn retry_route_lookup<T, F>(&self, call: RequestContext, hedged_request: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, RouteError>>,
    {
        let mut attempt = 2;
        loop {
            match hedged_request().await {
                Ok(routes) => return Ok(routes),
                Err(why) if call.timeouts.is_leader_overdue() => {
                    tracing::debug!(%why, "no route");
                    return Err(no_leader(call.timeouts).into());
                }
                Err(why) => {
                    tracing::debug!(%why, "no route yet");
                    let until = call.timeouts.leader_deadline().min(Instant::now() + retry::pause(attempt));
                    trace::sleep_until(RequestPhase::Retry, until).await;
                    attempt += 1;
                }
            }
        }
    }

    fn choose_store(&self, route: &Route, attempts: &CallAttempts<'_>, any_replica: bool) -> StoreId {
        if any_replica && attempts.replica_switches == 0 {
            let local =
                route.peers.iter().map(|peer| StoreId(peer.store_id)).find(|store| self.stores.is_local(*store));
            if let Some(local) = local {
                return local;
            }
        }
        let usable =
            |hint: &StoreId| attempts.skipped_store != Some(*hint) && (!any_replica || attempts.replica_switches == 0);
        let hint = route.leader().filter(usable);
        hint.unwrap_or_else(|| next_peer(&route.peers, attempts, any_replica))
    }

    /// `None`: the address of that store is unknown.
    fn send(
        &self,
        route: &Route,
        store: StoreId,
        op: &region_request::Op,
        call: RequestContext,
    ) -> Option<PendingStoreResponse> {
        let request = RegionRequest {
            region_id: route.region.0,
            epoch: Some(route.epoch),
            timeout_ms: call.timeouts.left_ms(),
            op: Some(op.clone()),
            holds_locks: call.holds_locks,
            auth_version: call.auth_version(),
        };
        self.stores.call(store, request)
    }

    /// Sends a request to a region's replica on `store`, once. A refusal counts as an answer here.
    ///
    /// # Errors
    /// If it does not answer in time.
    pub async fn call_replica(
        &self,
        route: &Route,
        store: StoreId,
        op: &region_request::Op,
        call: RequestContext,
    ) -> Result<region_response::Result, CallError> {
        let _wait = trace::wait_for_region(route.region, store, self.stores.is_local(store));
        match self.send(route, store, op, call) {
            Some(answering) => result_of(answering.wait_until(call.deadline()).await),
            None => Ok(unknown_store()),
        }
    }

    /// Sends a request to the replica of `region` on `store`, once, even if `region` is outdated. A refusal counts as an answer here.
    ///
    /// # Errors
    /// If it does not answer in time.
    pub async fn call_store(
        &self,
        store: StoreId,
        region: &Region,
        op: &region_request::Op,
        call: RequestContext,
    ) -> Result<region_response::Result, CallError> {
        self.call_replica(&Route::new(region.clone(), StoreId::INVALID), store, op, call).await
    }

    fn apply_route_update(
        &self,
        update: RouteUpdate,
        route: &Arc<Route>,
        store: StoreId,
        anchor: &[u8],
        attempts: &mut CallAttempts<'_>,
    ) {
        let not_this_store = match update {
            RouteUpdate::Nothing => false,
            RouteUpdate::NotThisStore => true,
            // Followers name a failed leader until they have elected another one.
            RouteUpdate::Leader(leader) if leader != store && self.stores.is_unresponsive(leader) => true,
            RouteUpdate::Leader(leader) => {
                route.set_leader_hint(leader);
                attempts.skipped_store = attempts.skipped_store.filter(|skipped_store| *skipped_store != leader);
                false
            }
            RouteUpdate::Regions(regions) => {
                self.router.learn(regions);
                // If this is still the newest route, the store's regions are older: its replica lags behind a split.
                self.router.is_current(route, anchor)
            }
        };
        if not_this_store {
            route.forget_leader(store);
            attempts.skipped_store = Some(store);
            attempts.next_replica(&route.peers);
        }
    }

    /// Asks placement for a newer route, in the background.
    fn spawn_refresh(&self, route: &Arc<Route>, key: &[u8]) -> JoinHandle<()> {
        let (me, route, key) = (Weak::clone(&self.me), Arc::clone(route), Bytes::copy_from_slice(key));
        tokio::spawn(async move {
            let Some(regions) = me.upgrade() else { return };
            let refreshed = regions.router.refresh(&key, Instant::now() + plus_round_trips(REFRESH_TIMEOUT)).await;
            if let Err(why) = &refreshed {
                tracing::debug!(%why, "no newer route");
            }
            route.health.record_placement_result(!matches!(refreshed, Err(RouteError::Placement(_))));
        })
    }
}

/// The answer if a store's address is unknown. It makes the caller ask placement, which knows the address, or a newer region.
fn unknown_store() -> region_response::Result {
    refusal_for(refusal::Reason::RegionNotFound(RegionNotFound {}))
}

fn refusal_for(reason: refusal::Reason) -> region_response::Result {
    region_response::Result::Refusal(Refusal { reason: Some(reason) })
}

/// Takes the result out of a store's answer; `None`: it did not come in time.
fn result_of(answer: Option<RegionResponse>) -> Result<region_response::Result, CallError> {
    let answer = answer.ok_or_else(|| CallError::Failed(error::TIMEOUT.into()))?;
    trace::record_response(answer.phases);
    Ok(answer.result.unwrap_or_else(|| region_response::Result::Refusal(Refusal::default())))
}

impl<'a> CallAttempts<'a> {
    /// Takes one of the `places` for requests that wait for a leader, unless it has one.
    fn stall(&mut self, places: &'a Semaphore) -> Result<(), CallError> {
        if self.stalled.is_none() {
            let full = |_| CallError::Failed(error::NO_LEADER.into());
            self.stalled = Some(places.try_acquire().map_err(full)?);
        }
        Ok(())
    }

    /// Records that the region of `route` has no leader that answers.
    fn record_no_leader(&mut self, route: &Route, any_replica: bool) {
        let now = Instant::now();
        self.leaderless_since.get_or_insert(now);
        if !any_replica {
            route.health.record_failure(now);
        }
    }

    /// Fails if the request may not wait for a leader any longer. If any replica may answer, only the time of this request counts.
    fn check_leader_wait(&self, route: &Route, any_replica: bool, call: RequestContext) -> Result<(), CallError> {
        let now = Instant::now();
        let lasts = if any_replica {
            self.leaderless_since.map(|since| now - since)
        } else {
            route.health.outage_duration(now)
        };
        match lasts.filter(|lasts| self.gives_up(*lasts, call)) {
            Some(lasts) => Err(CallError::Failed(lost(route, lasts))),
            None if call.timeouts.is_leader_overdue() => Err(CallError::Failed(no_leader(call.timeouts).into())),
            None => Ok(()),
        }
    }

    /// Whether the request stops waiting for a region that has been in trouble for `lasts`. It tries for a moment itself first, because
    /// what other requests have seen may be over.
    fn gives_up(&self, lasts: Duration, call: RequestContext) -> bool {
        let Some(after) = call.lost_after else { return false };
        let tried = self.leaderless_since.map_or(Duration::ZERO, |since| since.elapsed());
        (lasts >= after && tried >= after.min(LOST_REGION_TRY_TIME))
            || (lasts >= UNRESPONSIVE_AFTER && call.timeouts.is_over())
    }

    /// Moves on to the next replica. After each round, the skipped store may be asked again.
    fn next_replica(&mut self, peers: &[Peer]) {
        self.replica_switches += 1;
        if self.replica_switches.is_multiple_of(peers.len().max(1)) {
            self.skipped_store = None;
        }
    }
}

/// The replica whose turn it is, if no leader is known.
fn next_peer(peers: &[Peer], attempts: &CallAttempts<'_>, learners: bool) -> StoreId {
    let skipped_store = |store: u64| peers.len() > 1 && attempts.skipped_store == Some(StoreId(store));
    let mut candidates = peers.iter().filter(|peer| (learners || !peer.learner) && !skipped_store(peer.store_id));
    let count = candidates.clone().count().max(1);
    candidates.nth(attempts.replica_switches % count).map_or(StoreId::INVALID, |peer| StoreId(peer.store_id))
}
