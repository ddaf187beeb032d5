//! Sends a request to a region, until it is answered, must not be repeated, or its time is up.
//!
//! 1. Find the region of the request's first key. If the request needs other regions, too, return [`NoAnswer::Spread`].
//! 2. Ask the store that is believed to lead. A replica that is about to serve, or to know the leader, holds the request until then. A new
//!    hint or route is followed at once. While no leader is known, requests queue to try one replica after the other.
//! 3. An answer ends the request. After a refusal, [`crate::retry`] decides what to do. If a store falls silent, requests that may be
//!    repeated are sent to another one at once, while the answer of the silent store still counts. Writes wait for their answer, the end
//!    of their connection, or their deadline.
//! 4. A region's route records for how long the region has not answered anyone ([`crate::trouble`]). After a while, requests that need
//!    several regions give up, and name the one that is lost. So do requests that could go to another region as well, such as grants of
//!    leases with random ids.
//!
//! Requests that wait for regions in trouble have a limit of their own, so that they do not use up the one for all others.
//!
//! The request is kept for the next attempt, so each attempt sends a copy. Its keys and values are shared, not copied.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_placement_client::{Detours, PlacementClient};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::frozen_text::{LARGE_DELETE_RUNNING, WAITING_FOR_MEMORY};
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    FrontierRequest, NotLeader, Peer, Refusal, Region, RegionNotFound, RegionRequest, RegionResponse, Saturation,
    Store, refusal, region_request, region_response,
};
use braid_proto::service::{BoxFuture, RegionService};
use braid_world::batch;
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use crate::bound::no_leader;
use crate::deadline::Timeouts;
use crate::lost::lost;
use crate::operation::{Rule, rule};
use crate::retry::{self, Kind, RouteUpdate, Step};
use crate::route::{PROBE_INTERVAL, Route};
use crate::router::{NoRoute, Router};
use crate::stores::{Answering, Stores};
use crate::trace::{self, RequestPhase};

mod overdue;
mod silent;
use silent::{InHand, Question};

/// Time limit for placement to say where a region is.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a request waits for that if it already has a route, even a doubtful one.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// How many requests may wait for regions that do not answer: a third of what a proxy can have in progress. Further ones fail at once.
const STALLED_MAX: usize = 32_768;
/// If a region has not answered for this long, it counts as in trouble, and requests that run out of time name it.
const SILENT: Duration = Duration::from_millis(500);
/// How long a request tries a region that others have found to be lost.
const TRIED: Duration = Duration::from_millis(200);
/// After this many attempts, a hint that replaces another hint does not skip the pause: replicas may name each other as the leader.
const REDIRECTS_MAX: u32 = 3;

/// The way to the regions of a cluster: sends a request to its region, wherever that is.
pub struct RegionClient {
    me: Weak<Self>,
    pub router: Router,
    stores: Arc<Stores>,
    /// Limits the requests that wait for regions that do not answer.
    stalled: Semaphore,
}

pub struct Ask<'a, C> {
    /// An internal key in the region.
    pub anchor: &'a [u8],
    /// Whether a region with this range holds everything that the operation accesses.
    pub within: C,
    pub op: &'a region_request::Op,
}

#[derive(Debug)]
pub enum NoAnswer {
    /// The operation needs several regions.
    Spread,
    /// It changes or reads more than a region can do at once.
    TooLarge,
    /// The error for the client.
    Failed(Status),
}

#[derive(Default)]
struct Attempts<'a> {
    count: u32,
    /// How often another replica had to be chosen.
    turns: usize,
    /// The store that did not lead or could not be reached last time. It is skipped for one round.
    shunned: Option<StoreId>,
    /// Since when the region has had no leader that answers.
    refused: Option<Instant>,
    /// Its place among the requests that wait.
    stalled: Option<SemaphorePermit<'a>>,
    /// The answer that a silent store may still send.
    in_hand: Option<InHand>,
}

/// An attempt that `store` has refused, and what [`retry::decide`] makes of it.
struct Retry {
    store: StoreId,
    update: RouteUpdate,
    refresh: bool,
    pause: Duration,
    any_replica: bool,
}

impl RegionClient {
    /// The regions of `cluster_id`, found through `placement`, with two streams to each store and the default budget.
    pub fn connect(cluster_id: ClusterId, placement: Arc<PlacementClient>) -> Arc<Self> {
        Self::with_streams(cluster_id, placement, 2, MemoryBudget::default())
    }

    /// The same with another number of streams, and the budget of the process.
    pub fn with_streams(
        cluster_id: ClusterId,
        placement: Arc<PlacementClient>,
        streams: usize,
        budget: MemoryBudget,
    ) -> Arc<Self> {
        let stores = Arc::new(Stores::new(cluster_id, Arc::clone(placement.detours()), streams, budget));
        let router = Router::new(placement, Arc::clone(&stores));
        let stalled = Semaphore::new(STALLED_MAX);
        Arc::new_cyclic(|me| Self { me: Weak::clone(me), router, stores, stalled })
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

    pub async fn ask<C: Fn(&KeyRange) -> bool>(
        &self,
        ask: Ask<'_, C>,
        timeouts: Timeouts,
    ) -> Result<region_response::Result, NoAnswer> {
        let mut timeouts = timeouts.for_next_step();
        let mut attempts = Attempts::default();
        let Rule { kind, any_replica } = rule(ask.op);
        loop {
            let route = match self.router.known(ask.anchor) {
                Some(route) => route,
                None => self.find(ask.anchor, timeouts).await.map_err(NoAnswer::Failed)?,
            };
            if !(ask.within)(&route.range) {
                return Err(NoAnswer::Spread);
            }
            let store = if !any_replica && route.leader().is_none() && route.trouble.any() {
                match Box::pin(self.await_probe(&route, &mut attempts, timeouts)).await? {
                    Some(store) => store,
                    None => continue,
                }
            } else {
                self.choose(&route, &attempts, any_replica)
            };
            let begun = batch::now();
            let question = Question { key: ask.anchor, op: ask.op, kind };
            let in_hand = &mut attempts.in_hand;
            let refusal = match self.attempt(&route, store, question, in_hand, timeouts).await {
                Ok((_, region_response::Result::Refusal(refusal))) => refusal,
                Ok((from, answer)) => {
                    if !any_replica {
                        route.answered(from);
                    }
                    return Ok(answer);
                }
                Err(silence) => return Err(self.silent(&route, store, begun, kind, timeouts).unwrap_or(silence)),
            };
            tracing::trace!(region = %route.region, %store, attempt = attempts.count, ?refusal, "refused");
            if !matches!(refusal.reason, Some(refusal::Reason::Unknown(_) | refusal::Reason::TimedOut(_))) {
                timeouts = timeouts.after_reading(begun.elapsed());
            }
            if matches!(refusal.reason, Some(refusal::Reason::TimedOut(_))) {
                self.doubt_leader(ask.anchor, store);
            }
            if matches!(&refusal.reason, Some(refusal::Reason::Busy(busy)) if busy.what == LARGE_DELETE_RUNNING) {
                if timeouts.restarts {
                    return Err(NoAnswer::Failed(Status::unavailable(LARGE_DELETE_RUNNING)));
                }
                timeouts = timeouts.prolonged();
                if any_replica && timeouts.left_ms() < retry::WIPING_REPORT_MS {
                    return Err(NoAnswer::Failed(retry::still_wiping(route.region)));
                }
            }
            // A last agent's decision is small, and its caller has locks: it is repeated here.
            if matches!(&refusal.reason, Some(refusal::Reason::Busy(busy)) if busy.what == WAITING_FOR_MEMORY)
                && !matches!(ask.op, region_request::Op::Decide(_))
            {
                if timeouts.reports_shortage {
                    return Ok(region_response::Result::Error(self.budget().shortage()));
                }
                // A timeout would hide the reason.
                if Instant::now() + 2 * retry::pause(attempts.count) >= timeouts.deadline {
                    return Ok(region_response::Result::Error(self.budget().rejection()));
                }
            }
            match retry::decide(kind, refusal, attempts.count) {
                Step::TooLarge => return Err(NoAnswer::TooLarge),
                Step::Fail(status) => return Err(NoAnswer::Failed(status.into())),
                Step::Again { update, refresh, pause, reason } => {
                    let _wait = trace::wait(RequestPhase::Retry);
                    metrics::counter!("braid_proxy_retries_total", "reason" => reason).increment(1);
                    let retry = Retry { store, update, refresh, pause, any_replica };
                    // Boxed, because few requests get here.
                    Box::pin(self.back_off(retry, &route, ask.anchor, &mut attempts, timeouts)).await?;
                }
            }
        }
    }

    /// Returns when a request that was refused may be sent again.
    async fn back_off<'a>(
        &'a self,
        retry: Retry,
        route: &Arc<Route>,
        key: &[u8],
        attempts: &mut Attempts<'a>,
        timeouts: Timeouts,
    ) -> Result<(), NoAnswer> {
        let (any_replica, leaderless) = (retry.any_replica, retry.update.is_about_leader());
        if leaderless {
            attempts.refused_by(route, any_replica);
        }
        // Before the route is examined, so that no answer to another request is missed.
        let changed = route.changed();
        let pause = self.update_route(retry, route, key, attempts, timeouts).await;
        let check = |attempts: &Attempts<'_>| match leaderless {
            true => attempts.check_leader_wait(route, any_replica, timeouts),
            false if timeouts.is_over() => Err(NoAnswer::Failed(error::TIMEOUT.into())),
            false => Ok(()),
        };
        check(attempts)?;
        if pause.is_zero() {
            return Ok(());
        }
        if leaderless {
            attempts.stall(&self.stalled)?;
        }
        let deadline = if leaderless { timeouts.leader_deadline() } else { timeouts.deadline };
        if timeout_at(deadline.min(Instant::now() + pause), changed).await.is_ok() {
            attempts.shunned = None;
        }
        if Instant::now() < deadline { Ok(()) } else { check(attempts) }
    }

    /// Updates the route after a refusal of a request or a watch. Returns the pause before the next attempt, which is zero if there is a
    /// newer route or another leader to try.
    async fn update_route(
        &self,
        retry: Retry,
        route: &Arc<Route>,
        key: &[u8],
        attempts: &mut Attempts<'_>,
        timeouts: Timeouts,
    ) -> Duration {
        let Retry { store, update, refresh, pause, any_replica } = retry;
        let leader = |attempts: &Attempts<'_>| {
            route.leader().filter(|leader| attempts.shunned != Some(*leader) && !self.stores.is_silent(*leader))
        };
        let (had_leader, turns) = (leader(attempts).is_some(), attempts.turns);
        let (leaderless, is_rerouted) = (update.is_about_leader(), matches!(update, RouteUpdate::Regions(_)));
        attempts.count = attempts.count.saturating_add(1);
        self.take_in(update, route, store, key, attempts);
        // Whatever keeps this replica from answering, the next one may be free of it.
        if any_replica && !is_rerouted && attempts.turns == turns {
            attempts.turn(&route.peers);
        }
        let has_new_leader = leaderless
            && !any_replica
            && leader(attempts).is_some_and(|leader| leader != store)
            && (!had_leader || route.is_confirmed() || attempts.count <= REDIRECTS_MAX);
        let has_news =
            || has_new_leader || self.router.known(key).is_some_and(|known| known.newness() > route.newness());
        if refresh && route.trouble.may_ask(Instant::now()) {
            let (changed, refreshed) = (route.changed(), self.spawn_refresh(route, key));
            if !has_news() {
                // Only briefly: placement may have no leader either, and meanwhile another replica may say who leads.
                tokio::select! {
                    biased;
                    () = changed => {}
                    _ = timeout_at(timeouts.deadline.min(Instant::now() + REFRESH_WAIT), refreshed) => {}
                }
                // Placement may still name the store that has just refused.
                if attempts.shunned == Some(store) && !route.is_confirmed() {
                    route.forget_leader(store);
                }
            }
        }
        // A silent store says nothing about an election. The pause follows the refusal of a voter that responds.
        let responds = |peer: &Peer| !peer.learner && !self.stores.is_silent(StoreId(peer.store_id));
        let tries_next = leaderless
            && !any_replica
            && route.leader().is_none()
            && self.stores.is_silent(store)
            && route.peers.iter().any(responds);
        if has_news() || tries_next { Duration::ZERO } else { pause }
    }

    /// Waits for this request's turn at a region without a known leader, and returns the store to try. `None`: look at the route again.
    async fn await_probe<'a>(
        &'a self,
        route: &Route,
        attempts: &mut Attempts<'a>,
        timeouts: Timeouts,
    ) -> Result<Option<StoreId>, NoAnswer> {
        let changed = route.changed();
        let mut probe = pin!(route.next_probe(attempts.shunned.take()));
        let store = match probe.as_mut().now_or_never() {
            Some(store) => store,
            None => {
                let (_wait, now) = (trace::wait(RequestPhase::Retry), Instant::now());
                attempts.refused.get_or_insert(now);
                attempts.stall(&self.stalled)?;
                // A request that gives up on a lost region has to check for that in between.
                let recheck =
                    timeouts.lost_after.map_or(timeouts.deadline, |after| now + after.clamp(PROBE_INTERVAL, TRIED));
                tokio::select! {
                    biased;
                    () = changed => return Ok(None),
                    () = sleep_until(recheck.min(timeouts.leader_deadline())) => {
                        return attempts.check_leader_wait(route, false, timeouts).map(|()| None);
                    }
                    store = probe => store,
                }
            }
        };
        Ok(Some(store.unwrap_or_else(|| self.choose(route, attempts, false))))
    }

    /// Has the replica in this process serve a linearizable range over `span`, if its region's leader is in another process and answers.
    /// `None`: there is no such replica, or it does not serve the range.
    pub fn try_follower_read(
        &self,
        span: &KeyRange,
        range: &RangeRequest,
        timeouts: Timeouts,
    ) -> Option<BoxFuture<RegionResponse>> {
        let route = self.router.known(&span.start)?;
        let here = |peer: &Peer| Some((StoreId(peer.store_id), self.stores.local(StoreId(peer.store_id))?));
        let (store, service) = route.peers.iter().find_map(here)?;
        let is_led_elsewhere = route.leader().is_some_and(|leader| leader != store);
        if !is_led_elsewhere || route.trouble.any() || !route.range.contains_range(span) {
            return None;
        }
        service.follower_read(route.region, route.epoch, range, Duration::from_millis(timeouts.left_ms().into()))
    }

    /// Returns when the region of `route` answers: at once, unless it is in trouble. This is for callers that would delay others while they
    /// wait for it.
    ///
    /// # Errors
    /// If it is lost, or does not answer in time.
    pub async fn ready(&self, route: &Route, timeouts: Timeouts) -> Result<(), Status> {
        if !route.trouble.any() {
            return Ok(());
        }
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let ask = Ask { anchor: &route.range.start, within: |_: &_| true, op: &op };
        match self.ask(ask, timeouts).await {
            Ok(_) | Err(NoAnswer::Spread | NoAnswer::TooLarge) => Ok(()),
            Err(NoAnswer::Failed(why)) => Err(why),
        }
    }

    /// The request's time is up, and the region has not answered since `begun`. Returns an error that names the region, if it is lost and
    /// the caller wants that. Writes keep the plain timeout, because they may have been executed.
    fn silent(
        &self,
        route: &Route,
        store: StoreId,
        begun: Instant,
        kind: Kind,
        timeouts: Timeouts,
    ) -> Option<NoAnswer> {
        let now = Instant::now();
        let silent = now - begun;
        if silent < SILENT {
            return None;
        }
        if !route.trouble.any() {
            // Most likely the whole store is silent, so this holds for all regions that it leads. Any answer ends it.
            self.router.led_by(store).iter().for_each(|route| route.trouble.unanswered(now));
        }
        route.trouble.unanswered(now);
        let lasts = route.trouble.lasts(now).filter(|_| timeouts.lost_after.is_some() && kind == Kind::Read);
        lasts.map(|lasts| NoAnswer::Failed(lost(route, lasts.max(silent))))
    }

    /// The regions of `range`, each with its part of it.
    ///
    /// # Errors
    /// If some are unknown, and placement does not answer in time.
    pub async fn pieces(&self, range: &KeyRange, timeouts: Timeouts) -> Result<Vec<(Arc<Route>, KeyRange)>, Status> {
        let timeouts = timeouts.for_next_step();
        self.persist(timeouts, || self.router.pieces(range, timeouts.leader_deadline())).await
    }

    /// The region of `key`, an internal key.
    ///
    /// # Errors
    /// If it is unknown, and placement does not answer in time.
    pub async fn find(&self, key: &[u8], timeouts: Timeouts) -> Result<Arc<Route>, Status> {
        let timeouts = timeouts.for_next_step();
        self.persist(timeouts, || self.router.find(key, timeouts.leader_deadline())).await
    }

    /// Stores in other processes that have answered nothing for at least `silence_min`, although they were asked.
    pub fn unanswering(&self, silence_min: Duration) -> Vec<StoreId> {
        self.stores.unanswering(silence_min)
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
        let route = self.router.known(key)?;
        if any_replica { Some(self.choose(&route, &Attempts::default(), true)) } else { route.leader() }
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
    pub fn detours(&self) -> Arc<Detours> {
        Arc::clone(&self.stores.detours)
    }

    /// The store that most likely leads a region: the one that is believed to, or else the replica whose turn it is. Stores that requests
    /// have found silent are passed over, unless all are.
    pub fn likely_leader(&self, route: &Route, attempt: u32) -> StoreId {
        let of_turn = |turns| next_peer(&route.peers, &Attempts { turns, ..Attempts::default() }, false);
        let turn = attempt as usize;
        let mut stores = route.leader().into_iter().chain((turn..).take(route.peers.len()).map(of_turn));
        stores.find(|store| !self.stores.is_silent(*store)).unwrap_or_else(|| of_turn(turn))
    }

    /// Updates the route of `key` after `store` has refused an order for this region on another stream. `refusal` is `None` if the store
    /// cannot be reached. Returns after the pause that belongs before attempt number `attempt` + 1.
    pub async fn heed(&self, key: &[u8], store: StoreId, refusal: Option<Refusal>, attempt: u32, timeouts: Timeouts) {
        let lost = Refusal { reason: Some(refusal::Reason::NotLeader(NotLeader { leader: None })) };
        let step = retry::decide(Kind::Read, refusal.unwrap_or(lost), attempt);
        let Step::Again { mut update, refresh, pause, .. } = step else { return };
        let Ok(route) = self.find(key, timeouts).await else { return };
        // The order was routed earlier. If a request has learned these regions since, that does not mean that the store lags.
        let is_known = |region: &Region| (region.region_id(), region.region_epoch()) == (route.region, route.epoch);
        if let RouteUpdate::Regions(regions) = &mut update
            && regions.iter().any(is_known)
        {
            self.router.learn(std::mem::take(regions));
            update = RouteUpdate::Nothing;
        }
        let refresh = refresh || (self.address(store).is_none() && !self.stores.is_local(store));
        let retry = Retry { store, update, refresh, pause, any_replica: false };
        let (changed, mut attempts) = (route.changed(), Attempts { count: attempt, ..Attempts::default() });
        let pause = self.update_route(retry, &route, key, &mut attempts, timeouts).await;
        if !pause.is_zero() {
            _ = timeout_at(timeouts.deadline.min(Instant::now() + pause), changed).await;
        }
    }

    /// Asks for routes until they are known or the time is up.
    async fn persist<T, F>(&self, timeouts: Timeouts, question: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, NoRoute>>,
    {
        let mut attempt = 2;
        loop {
            match question().await {
                Ok(routes) => return Ok(routes),
                Err(why) if timeouts.is_leader_overdue() => {
                    tracing::debug!(%why, "no route");
                    return Err(no_leader(timeouts).into());
                }
                Err(why) => {
                    tracing::debug!(%why, "no route yet");
                    let until = timeouts.leader_deadline().min(Instant::now() + retry::pause(attempt));
                    trace::sleep_until(RequestPhase::Retry, until).await;
                    attempt += 1;
                }
            }
        }
    }

    fn choose(&self, route: &Route, attempts: &Attempts<'_>, any_replica: bool) -> StoreId {
        if any_replica && attempts.turns == 0 {
            let local =
                route.peers.iter().map(|peer| StoreId(peer.store_id)).find(|store| self.stores.is_local(*store));
            if let Some(local) = local {
                return local;
            }
        }
        let usable = |hint: &StoreId| attempts.shunned != Some(*hint) && (!any_replica || attempts.turns == 0);
        let hint = route.leader().filter(usable);
        hint.unwrap_or_else(|| next_peer(&route.peers, attempts, any_replica))
    }

    /// `None`: the address of that store is unknown.
    fn send(&self, route: &Route, store: StoreId, op: &region_request::Op, timeouts: Timeouts) -> Option<Answering> {
        let request = RegionRequest {
            region_id: route.region.0,
            epoch: Some(route.epoch),
            timeout_ms: timeouts.left_ms(),
            op: Some(op.clone()),
            holds_locks: timeouts.holds_locks,
        };
        self.stores.call(store, request)
    }

    /// Sends a request to a region's replica on `store`, once. A refusal counts as an answer here.
    ///
    /// # Errors
    /// If it does not answer in time.
    pub async fn ask_replica(
        &self,
        route: &Route,
        store: StoreId,
        op: &region_request::Op,
        timeouts: Timeouts,
    ) -> Result<region_response::Result, NoAnswer> {
        let _wait = trace::wait_for_region(route.region, store, self.stores.is_local(store));
        match self.send(route, store, op, timeouts) {
            Some(answering) => result_of(answering.by(timeouts.deadline).await),
            None => Ok(unknown_store()),
        }
    }

    /// Sends a request to the replica of `region` on `store`, once, even if `region` is outdated. A refusal counts as an answer here.
    ///
    /// # Errors
    /// If it does not answer in time.
    pub async fn ask_store(
        &self,
        store: StoreId,
        region: &Region,
        op: &region_request::Op,
        timeouts: Timeouts,
    ) -> Result<region_response::Result, NoAnswer> {
        self.ask_replica(&Route::new(region.clone(), StoreId::INVALID), store, op, timeouts).await
    }

    fn take_in(
        &self,
        update: RouteUpdate,
        route: &Arc<Route>,
        store: StoreId,
        anchor: &[u8],
        attempts: &mut Attempts<'_>,
    ) {
        let not_this_store = match update {
            RouteUpdate::Nothing => false,
            RouteUpdate::NotThisStore => true,
            // Followers name a failed leader until they have elected another one.
            RouteUpdate::Leader(leader) if leader != store && self.stores.is_silent(leader) => true,
            RouteUpdate::Leader(leader) => {
                route.believe(leader);
                attempts.shunned = attempts.shunned.filter(|shunned| *shunned != leader);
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
            attempts.shunned = Some(store);
            attempts.turn(&route.peers);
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
            route.trouble.placement_answered(!matches!(refreshed, Err(NoRoute::Placement(_))));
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
fn result_of(answer: Option<RegionResponse>) -> Result<region_response::Result, NoAnswer> {
    let answer = answer.ok_or_else(|| NoAnswer::Failed(error::TIMEOUT.into()))?;
    trace::answered(answer.phases);
    Ok(answer.result.unwrap_or_else(|| region_response::Result::Refusal(Refusal::default())))
}

impl<'a> Attempts<'a> {
    /// Takes one of the `places` for requests that wait for a leader, unless it has one.
    fn stall(&mut self, places: &'a Semaphore) -> Result<(), NoAnswer> {
        if self.stalled.is_none() {
            let full = |_| NoAnswer::Failed(error::NO_LEADER.into());
            self.stalled = Some(places.try_acquire().map_err(full)?);
        }
        Ok(())
    }

    /// Records that the region of `route` has no leader that answers.
    fn refused_by(&mut self, route: &Route, any_replica: bool) {
        let now = Instant::now();
        self.refused.get_or_insert(now);
        if !any_replica {
            route.trouble.unanswered(now);
        }
    }

    /// Fails if the request may not wait for a leader any longer. If any replica may answer, only the time of this request counts.
    fn check_leader_wait(&self, route: &Route, any_replica: bool, timeouts: Timeouts) -> Result<(), NoAnswer> {
        let now = Instant::now();
        let lasts = if any_replica { self.refused.map(|since| now - since) } else { route.trouble.lasts(now) };
        match lasts.filter(|lasts| self.gives_up(*lasts, timeouts)) {
            Some(lasts) => Err(NoAnswer::Failed(lost(route, lasts))),
            None if timeouts.is_leader_overdue() => Err(NoAnswer::Failed(no_leader(timeouts).into())),
            None => Ok(()),
        }
    }

    /// Whether the request stops waiting for a region that has been in trouble for `lasts`. It tries for a moment itself first, because
    /// what other requests have seen may be over.
    fn gives_up(&self, lasts: Duration, timeouts: Timeouts) -> bool {
        let Some(after) = timeouts.lost_after else { return false };
        let tried = self.refused.map_or(Duration::ZERO, |since| since.elapsed());
        (lasts >= after && tried >= after.min(TRIED)) || (lasts >= SILENT && timeouts.is_over())
    }

    /// Moves on to the next replica. After each round, the skipped store may be asked again.
    fn turn(&mut self, peers: &[Peer]) {
        self.turns += 1;
        if self.turns.is_multiple_of(peers.len().max(1)) {
            self.shunned = None;
        }
    }
}

/// The replica whose turn it is, if no leader is known.
fn next_peer(peers: &[Peer], attempts: &Attempts<'_>, learners: bool) -> StoreId {
    let shunned = |store: u64| peers.len() > 1 && attempts.shunned == Some(StoreId(store));
    let mut candidates = peers.iter().filter(|peer| (learners || !peer.learner) && !shunned(peer.store_id));
    let count = candidates.clone().count().max(1);
    candidates.nth(attempts.turns % count).map_or(StoreId::INVALID, |peer| StoreId(peer.store_id))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::atomic::{AtomicU32, Ordering};

    use braid_proto::pb::{EpochMismatch, FrontierResponse, RegionEpoch};
    use braid_proto::service::BoxFuture;
    use futures::future::join_all;

    use super::*;

    /// A replica of a region without a leader. It still takes `believes` for the leader.
    struct Leaderless {
        believes: Option<Peer>,
        asked: Arc<AtomicU32>,
    }

    impl RegionService for Leaderless {
        fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
            let asked = self.asked.fetch_add(1, Ordering::Relaxed);
            assert!(asked < 100_000, "requests wake each other without end");
            let result = refusal_for(refusal::Reason::NotLeader(NotLeader { leader: self.believes }));
            Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
        }
    }

    /// Makes a region of three [`Leaderless`] replicas known. Returns how often they have been asked.
    fn add_leaderless(regions: &RegionClient) -> Arc<AtomicU32> {
        let asked = Arc::<AtomicU32>::default();
        for (store, believes) in [(1, Some(Peer::voter(2, 2))), (2, None), (3, None)] {
            let replica = Leaderless { believes, asked: Arc::clone(&asked) };
            regions.add_local(StoreId(store), Arc::new(replica));
        }
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        let peers = (1..=3).map(|store| Peer::voter(store, store)).collect();
        regions.router.learn(vec![Region { id: 7, epoch, peers, ..Region::default() }]);
        asked
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_that_is_cut_off_looks_for_leaders_only_for_a_moment() {
        // Placement accepts connections and says nothing.
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        let placement = silent.local_addr().expect("it has one").to_string();
        let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec![placement])));
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let ask = async |timeouts: Timeouts| {
            let begun = Instant::now();
            match regions.ask(Ask { anchor: b"k", within: |_: &_| true, op: &op }, timeouts).await {
                Err(NoAnswer::Failed(status)) => (status.message().to_owned(), begun.elapsed()),
                other => panic!("{other:?}"),
            }
        };
        let long = Duration::from_secs(7);
        let (why, took) = ask(Timeouts::within(long).cut_off()).await;
        assert!(why == error::NO_LEADER.message && took < long / 4, "without a route: {why} after {took:?}");
        add_leaderless(&regions);
        let (why, took) = ask(Timeouts::within(long).cut_off()).await;
        assert!(why == error::NO_LEADER.message && took < long / 4, "with a route: {why} after {took:?}");
        let (why, took) = ask(Timeouts::within(long)).await;
        assert!(why == error::TIMEOUT.message && took > long / 2, "{why} after {took:?}");
    }

    /// A replica that is elected after it was asked for the first time.
    #[derive(Default)]
    struct Elected(AtomicU32);

    impl RegionService for Elected {
        fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
            let result = match self.0.fetch_add(1, Ordering::Relaxed) {
                0 => refusal_for(refusal::Reason::NotLeader(NotLeader { leader: None })),
                _ => region_response::Result::Frontier(FrontierResponse::default()),
            };
            Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_step_of_a_request_that_was_cut_off_looks_for_its_leader_as_well() {
        let regions =
            RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
        regions.add_local(StoreId(1), Arc::new(Elected::default()));
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        regions.router.learn(vec![Region { id: 7, epoch, peers: vec![Peer::voter(1, 1)], ..Region::default() }]);
        let timeouts = Timeouts::within(Duration::from_secs(7)).cut_off();
        // The steps before have taken this long.
        tokio::time::advance(Duration::from_secs(2)).await;
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let answer = regions.ask(Ask { anchor: b"k", within: |_: &_| true, op: &op }, timeouts).await;
        assert!(matches!(answer, Ok(region_response::Result::Frontier(_))), "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_wait_for_a_leader_look_for_it_together() {
        let regions =
            RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
        let asked = add_leaderless(&regions);
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        // One after the other, so that some ask while others wait.
        let ask = async |number| {
            tokio::time::sleep(Duration::from_millis(number)).await;
            let ask = Ask { anchor: b"k", within: |_: &_| true, op: &op };
            regions.ask(ask, Timeouts::within(Duration::from_secs(2))).await
        };
        let answers = join_all((0..300).map(|number| ask(number % 50))).await;
        assert!(answers.iter().all(Result::is_err), "nobody leads");
        // Alone, each of them would ask some ten times.
        assert!(asked.load(Ordering::Relaxed) < 150, "{asked:?}");
    }

    /// A region of three [`Leaderless`] replicas, of which store 1 is believed to lead.
    fn led_by_first_store() -> (Arc<RegionClient>, Arc<Route>) {
        let regions =
            RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
        add_leaderless(&regions);
        let route = regions.router.known(b"k").expect("just learned");
        route.follow(StoreId(1));
        (regions, route)
    }

    #[tokio::test(start_paused = true)]
    async fn a_hint_is_followed_at_once_to_a_store_that_has_just_refused() {
        let (regions, _) = led_by_first_store();
        regions.add_local(StoreId(2), Arc::new(Elected::default()));
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        let ask = Ask { anchor: b"k", within: |_: &_| true, op: &op };
        let answer = regions.ask(ask, Timeouts::within(Duration::from_secs(7))).now_or_never();
        assert!(matches!(answer, Some(Ok(region_response::Result::Frontier(_)))), "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn watches_follow_a_new_hint_at_once_but_pause_between_replicas_that_name_each_other() {
        let (regions, route) = led_by_first_store();
        route.forget_leader(StoreId(1));
        let heed = |store, leader| {
            let reason = Some(refusal::Reason::NotLeader(NotLeader { leader: Some(Peer::voter(leader, leader)) }));
            regions.heed(b"k", StoreId(store), Some(Refusal { reason }), 8, Timeouts::within(retry::pause(8) / 4))
        };
        assert!(heed(2, 3).now_or_never().is_some());
        assert!(heed(3, 2).now_or_never().is_none());
        assert!(tokio::time::timeout(retry::pause(8) / 2, heed(2, 3)).await.is_ok(), "the deadline ends the pause");
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_learns_of_a_split_after_a_request_keeps_the_leader() {
        let (regions, route) = led_by_first_store();
        let current = vec![Region { id: 7, epoch: Some(route.epoch), peers: route.peers.clone(), ..Region::default() }];
        let reason = Some(refusal::Reason::EpochMismatch(EpochMismatch { current }));
        regions.heed(b"k", StoreId(1), Some(Refusal { reason }), 0, Timeouts::within(Duration::from_secs(1))).await;
        assert_eq!(route.leader(), Some(StoreId(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_of_the_leader_ends_the_wait_for_placement() {
        let (regions, route) = led_by_first_store();
        let refusal = Refusal { reason: Some(refusal::Reason::RegionNotFound(RegionNotFound {})) };
        let mut wait = pin!(regions.heed(b"k", StoreId(1), Some(refusal), 3, Timeouts::within(Duration::from_secs(1))));
        assert!(wait.as_mut().now_or_never().is_none());
        route.answered(StoreId(2));
        assert!(wait.now_or_never().is_some());
    }

    fn peer(store_id: u64, learner: bool) -> Peer {
        Peer { learner, ..Peer::voter(store_id, store_id) }
    }

    #[test]
    fn replicas_take_turns_and_learners_only_answer_stale_reads() {
        let peers = [peer(1, false), peer(2, true), peer(3, false)];
        let next = |turns, learners| next_peer(&peers, &Attempts { turns, ..Default::default() }, learners).0;
        let turns = |learners| (0..5).map(|turn| next(turn, learners)).collect::<Vec<_>>();
        assert_eq!(turns(false), [1, 3, 1, 3, 1]);
        assert_eq!(turns(true), [1, 2, 3, 1, 2]);
        assert_eq!(next_peer(&[], &Attempts::default(), true), StoreId::INVALID);
    }

    #[test]
    fn a_shunned_store_comes_back_after_a_round() {
        let peers = [peer(1, false), peer(2, false), peer(3, false)];
        let mut attempts = Attempts { shunned: Some(StoreId(2)), ..Default::default() };
        let mut asked = Vec::new();
        for _ in 0..6 {
            attempts.turn(&peers);
            asked.push(next_peer(&peers, &attempts, false).0);
        }
        assert!(!asked[..2].contains(&2), "{asked:?}");
        assert!(asked[2..].contains(&2), "{asked:?}");
        let alone = Attempts { shunned: Some(StoreId(1)), ..Default::default() };
        assert_eq!(next_peer(&peers[..1], &alone, false), StoreId(1));
    }
}
