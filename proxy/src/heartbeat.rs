//! This proxy's heartbeat to placement, and the response: the other proxies, and placement's leader.
//!
//! What clients see as "the cluster's raft group" is placement's: its leader, term and index.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use braid_common::peer_credential::CredentialTracker;
use braid_common::readiness::ReadinessState;
use braid_placement_client::{ClientError, PlacementClient};
use braid_proto::pb::readiness::Known;
use braid_proto::pb::{FullStore, ProxyHeartbeatRequest, ProxyHeartbeatResponse, ProxyMember, RaisedAlarm, StoresSize};
use braid_proto::{cert_expiry, election_timing, error, limits_reached};
use braid_store_client::RegionClient;
use braid_world::invariant;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout_at};
use tonic::Status;

use crate::admit::user_limits::UserLimits;
use crate::config::ProxyConfig;
use crate::context::quotas::Blocklist;
use crate::metrics::member_metrics::{self, LeaderChangeTracker};
use crate::request_recorder::quota_counters::QuotaCounters;
use closure::Closure;
use watch_delay::WatchDelay;

pub mod closure;
pub mod watch_delay;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a heartbeat looks for placement's leader.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time without a response, placement counts as having no leader.
const STALE: Duration = Duration::from_secs(5);
/// How long a server that has just started may wait for the others, because they may be starting as well.
const STARTING: Duration = Duration::from_secs(30);
/// After this many heartbeats in a row without a response, this server may be cut off. A single one may have failed because this process
/// was frozen meanwhile.
const UNANSWERED_MIN: u32 = 2;

/// Placement is told about a store that has answered nothing for this long. Restarts are shorter.
const UNANSWERED_FOR: Duration = Duration::from_secs(5);
/// How long heartbeats mention the start of a backup. Some of them may be lost.
const BACKUP_REPORTED_FOR: Duration = Duration::from_secs(10);

/// How long a new stream that requires a leader looks for one.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(500);
/// After this many checks without a leader, streams that require one end. As in etcd, there is one check in each election timeout.
const LEADER_MISSES_MAX: u32 = 3;

/// How long a Status waits for placement's current state. A leader that stops hands over in less time.
const STATUS_WAIT_MAX: Duration = Duration::from_millis(500);

/// The state of the cluster, by placement's last response.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// All proxies, by id.
    pub members: Vec<ProxyMember>,
    /// Placement's leader, by its id in the member list; 0 if there is none.
    pub leader_member: u64,
    /// Placement's raft term. Never 0, because clients would conclude that the member is not part of a cluster.
    pub raft_term: u64,
    /// Placement's applied index.
    pub raft_index: u64,
    /// The used and available space of all stores.
    pub stores: StoresSize,
    /// The size of one replica of all data, and the size to which that can grow. `None`: placement has not said.
    pub data: Option<StoresSize>,
    /// Stores that reject puts.
    pub full: Vec<FullStore>,
    /// Every region has a quorum outside of `full`, so all puts are accepted.
    pub has_space_for_all: bool,
    /// Prefixes that have reached their quotas.
    blocked: Blocklist,
    /// Alarms raised by clients.
    pub alarms: Vec<RaisedAlarm>,
    /// Why the cluster is closed. Before placement's first response it is `None`, although the cluster may be closed.
    pub closure: Option<Closure>,
    /// Whether a backup is being restored, or that was not completed. Until it is, reads find no keys, or only a part of them.
    pub restoring: bool,
    heard: Option<Instant>,
    /// How many heartbeats in a row have not been answered.
    unanswered: u32,
    /// When placement was asked for this state: it covers every change that was answered before.
    asked: Instant,
    /// Whether the list has more than this proxy.
    knows_others: bool,
    /// When this proxy started.
    begun: Instant,
    /// Whether its server has its data.
    readiness: ReadinessState,
}

/// Why placement has not carried out a change of its members.
#[derive(Debug)]
pub enum MemberChangeError {
    /// The error for the client.
    Rejected(Status),
    /// Placement did not respond in time.
    NoResponse(ClientError),
}

impl From<MemberChangeError> for Status {
    fn from(why: MemberChangeError) -> Self {
        match why {
            MemberChangeError::Rejected(status) => status,
            MemberChangeError::NoResponse(why) => {
                tracing::debug!(%why, "placement did not confirm a change that a client has requested");
                error::TIMEOUT.into()
            }
        }
    }
}

/// Sends heartbeats and keeps the last response.
pub struct Heartbeater {
    placement: Arc<PlacementClient>,
    request: ProxyHeartbeatRequest,
    status: ArcSwap<ClusterStatus>,
    /// Whether this process has a store, which then sets etcd's metrics of size and quota.
    has_store: bool,
    held_back: OnceLock<Box<dyn Fn() -> Option<WatchDelay> + Send + Sync>>,
    lacks_users_for: OnceLock<Box<dyn Fn() -> Option<Duration> + Send + Sync>>,
    regions: Arc<RegionClient>,
    /// The revision of the last backup through this proxy, and when it began.
    last_backup: Mutex<Option<(i64, Instant)>>,
    /// Restores through this proxy.
    restores: AtomicUsize,
    /// Why the cluster is closed, by placement's last response.
    closure_signal: watch::Sender<Option<Closure>>,
    /// Locked while a client's request asks placement.
    asking: tokio::sync::Mutex<()>,
    /// When such a request last asked and got a response. Unlike a periodic heartbeat, that comes from a confirmed leader.
    confirmed: Mutex<Option<Instant>>,
    /// Identifies the lists that `user_limits` and `quota_counters` follow. Locked while they change.
    tenants_version: Mutex<u64>,
    pub(crate) user_limits: UserLimits,
    pub(crate) quota_counters: Arc<QuotaCounters>,
}

/// A restore through this proxy, until it is dropped.
pub struct RestoreGuard<'p>(&'p AtomicUsize);

impl Drop for RestoreGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Heartbeater {
    /// Creates the presence of the proxy described by `config`. Until placement answers, the members in `config` are used.
    pub fn new(placement: Arc<PlacementClient>, regions: Arc<RegionClient>, config: &ProxyConfig) -> Self {
        let request = ProxyHeartbeatRequest {
            cluster_id: config.cluster_id.0,
            member_id: config.member_id,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
            peer_urls: config.peer_urls.clone(),
            txn_ops_max: config.max_txn_ops as u64,
            request_bytes_max: config.max_request_bytes as u64,
            client_cert_auth: config
                .client_urls
                .iter()
                .any(|url| url.starts_with("https://"))
                .then_some(config.auth.by_certificate),
            ..Default::default()
        };
        let status = ClusterStatus::new(myself(&request), &config.members, Instant::now());
        Self {
            placement,
            request,
            status: ArcSwap::from_pointee(status),
            has_store: config.database.is_some(),
            held_back: OnceLock::new(),
            lacks_users_for: OnceLock::new(),
            regions,
            last_backup: Mutex::default(),
            restores: AtomicUsize::new(0),
            closure_signal: watch::Sender::new(None),
            asking: tokio::sync::Mutex::default(),
            confirmed: Mutex::default(),
            tenants_version: Mutex::default(),
            user_limits: UserLimits::default(),
            quota_counters: Arc::default(),
        }
    }

    /// Sets the function that reports which region delays watches here, if any. It is called for each heartbeat. Call this once.
    pub fn set_held_back(&self, source: impl Fn() -> Option<WatchDelay> + Send + Sync + 'static) {
        assert!(self.held_back.set(Box::new(source)).is_ok(), "the source is set once, where the proxy starts");
    }

    /// Sets the function that reports for how long this proxy has lacked users and roles. Call this once.
    pub fn set_lacks_users_for(&self, source: impl Fn() -> Option<Duration> + Send + Sync + 'static) {
        assert!(self.lacks_users_for.set(Box::new(source)).is_ok(), "the source is set once, where the proxy starts");
    }

    /// Records that a backup begins to read all keys at `revision`. Placement makes an event of it.
    pub fn begin_backup(&self, revision: i64) {
        *self.last_backup.lock() = Some((revision, Instant::now()));
    }

    /// Records that a restore begins. Other proxies learn of it from placement.
    pub fn restores(&self) -> RestoreGuard<'_> {
        self.restores.fetch_add(1, Ordering::Relaxed);
        RestoreGuard(&self.restores)
    }

    /// Placement's last response.
    pub fn status(&self) -> Arc<ClusterStatus> {
        self.status.load_full()
    }

    /// Runs `check` on the blocked prefixes. Unlike [`Self::status`], this changes no reference count that all threads share.
    pub fn with_blocked<T>(&self, check: impl FnOnce(&Blocklist) -> T) -> T {
        check(&self.status.load().blocked)
    }

    /// Whether placement has responded, and has said that the cluster is open.
    pub fn is_open(&self) -> bool {
        let status = self.status.load();
        status.has_response() && status.closure.is_none()
    }

    /// Resolves once the cluster is closed for a reason that `counts`.
    pub fn closed(&self, counts: fn(Closure) -> bool) -> impl Future<Output = Status> + use<> {
        let mut signal = self.closure_signal.subscribe();
        async move {
            let closure =
                signal.wait_for(|closure| closure.is_some_and(counts)).await.ok().and_then(|closure| *closure);
            match closure {
                Some(closure) => closure.error().into(),
                None => std::future::pending().await,
            }
        }
    }

    /// Placement's raft term, for headers.
    pub fn raft_term(&self) -> u64 {
        self.status.load().raft_term
    }

    /// Whether placement has been unresponsive for longer than an election takes, although it was asked. Most likely this server does not
    /// reach the others then.
    pub fn is_cut_off(&self) -> bool {
        self.status.load().is_cut_off()
    }

    /// The answer to a heartbeat that is sent after this call. It covers every change that was answered to any client before.
    ///
    /// # Errors
    /// Placement did not respond before the deadline.
    pub async fn fetch_status(&self, deadline: Instant) -> Result<Arc<ClusterStatus>, ClientError> {
        let called = Instant::now();
        self.fetch_status_unless(move |_| *self.confirmed.lock() > Some(called), deadline).await
    }

    /// Placement's last response, or the first one if there is none yet.
    ///
    /// # Errors
    /// Placement did not respond before the deadline.
    pub async fn wait_for_status(&self, deadline: Instant) -> Result<Arc<ClusterStatus>, ClientError> {
        self.fetch_status_unless(ClusterStatus::has_response, deadline).await
    }

    /// Sends a heartbeat unless what is known by then `is_enough`. One caller at a time does so, because there may be thousands, and the
    /// leader of placement has more important work.
    async fn fetch_status_unless(
        &self,
        is_enough: impl Fn(&ClusterStatus) -> bool,
        deadline: Instant,
    ) -> Result<Arc<ClusterStatus>, ClientError> {
        let turn = timeout_at(deadline, self.asking.lock()).await;
        let status = self.status();
        if is_enough(&status) {
            return Ok(status);
        }
        match turn {
            Ok(_asking) => self.send(true, deadline).await,
            Err(_) => Err(ClientError::Unreachable {
                endpoints: self.placement.endpoints().join(", "),
                last: "an earlier request is still pending".to_owned(),
            }),
        }
    }

    async fn send(&self, is_linearizable: bool, deadline: Instant) -> Result<Arc<ClusterStatus>, ClientError> {
        let (asked, request) = (Instant::now(), ProxyHeartbeatRequest { is_linearizable, ..self.beat() });
        let status = self.on_response(&self.placement.proxy_heartbeat(request, deadline).await?, asked);
        if is_linearizable {
            *self.confirmed.lock() = Some(asked);
        }
        Ok(status)
    }

    /// Placement's current state, or the last known one if it does not respond soon.
    pub async fn fresh_or_last_status(&self) -> Arc<ClusterStatus> {
        self.fetch_status(Instant::now() + election_timing::plus_round_trips(STATUS_WAIT_MAX))
            .await
            .unwrap_or_else(|_| self.status())
    }

    /// Transfers the leadership of the placement group to another member.
    pub async fn hand_over(&self, member_id: u64, deadline: Instant) -> Result<(), MemberChangeError> {
        let asked = Instant::now();
        let request = ProxyHeartbeatRequest { lead_member: member_id, ..self.beat() };
        let response =
            self.placement.proxy_heartbeat(request, deadline).await.map_err(MemberChangeError::NoResponse)?;
        self.on_response(&response, asked);
        match response.not_led {
            Some(why) => Err(MemberChangeError::Rejected(why.into())),
            None if response.leader_member != member_id => {
                Err(MemberChangeError::Rejected(error::TIMEOUT_LEADER_TRANSFER.into()))
            }
            None => Ok(()),
        }
    }

    fn beat(&self) -> ProxyHeartbeatRequest {
        let held_back = self.held_back.get().and_then(|source| source());
        let backup = self.last_backup.lock().filter(|(_, began)| began.elapsed() < BACKUP_REPORTED_FOR);
        ProxyHeartbeatRequest {
            backup_revision: backup.map_or(0, |(revision, _)| revision),
            broken_invariants: invariant::count(),
            tenants_version: Some(*self.tenants_version.lock()),
            lacks_users_ms: self.lacks_users_for.get().and_then(|source| source()).map(|time| time.as_millis() as u64),
            certificate: cert_expiry::status_at(self.placement.cluster_version()),
            held_back_region: held_back.map_or(0, |held_back| held_back.region.0),
            held_back_ms: held_back.map_or(0, |held_back| held_back.held.as_millis() as u64),
            bounds_reached: limits_reached::reached_lately().into_iter().map(Into::into).collect(),
            leaking_client: limits_reached::LEAKING_CLIENT.address().unwrap_or_default(),
            slowest_reader: limits_reached::SLOWEST_READER.address().unwrap_or_default(),
            is_credential_configured: CredentialTracker::of_process().map(CredentialTracker::presents_configured),
            drops_audit_records: braid_control::audit::has_dropped_recently(),
            restoring: self.restores.load(Ordering::Relaxed) > 0,
            unanswering_stores: self
                .regions
                .unresponsive_stores(UNANSWERED_FOR)
                .into_iter()
                .map(|store| store.0)
                .collect(),
            ..self.request.clone()
        }
    }

    fn on_response(&self, response: &ProxyHeartbeatResponse, asked: Instant) -> Arc<ClusterStatus> {
        let now = Instant::now();
        if let Some(tenants) = response.tenants.as_ref().filter(|_| asked >= self.status.load().asked) {
            let mut version = self.tenants_version.lock();
            self.user_limits.set(&tenants.limits);
            self.quota_counters.set(&tenants.quotas);
            *version = tenants.version;
        }
        self.placement.set_members(&response.placement);
        self.placement.generations().set_removed(response.given_up.clone());
        self.status
            .rcu(|status| status.after(response, asked, now).recheck_learner(status, response, self.request.member_id));
        self.closure_signal.send_if_modified(|signalled| {
            let closure = self.status.load().closure;
            std::mem::replace(signalled, closure) != closure
        });
        self.status()
    }

    /// Whether placement has a leader. If none is known, placement is queried.
    pub async fn has_leader(&self) -> bool {
        let has_leader = |status: &ClusterStatus| status.leader() != 0;
        if has_leader(&self.status()) {
            return true;
        }
        let asked = self
            .fetch_status_unless(has_leader, Instant::now() + election_timing::plus_round_trips(LEADER_WAIT_MAX))
            .await;
        asked.is_ok_and(|status| has_leader(&status))
    }

    /// Resolves when several checks in a row have found no leader. Streams of clients that require one then end.
    pub async fn leaderless(&self) {
        let mut ticks = tokio::time::interval(election_timing::current().timeout());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut misses = 0;
        while misses < LEADER_MISSES_MAX {
            ticks.tick().await;
            misses = if self.status().leader() != 0 { 0 } else { misses + 1 };
        }
    }

    /// Sends heartbeats until `stop` becomes true.
    pub async fn run(&self, mut stop: watch::Receiver<bool>) {
        let mut leaders = LeaderChangeTracker::default();
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                _ = stop.wait_for(|stop| *stop) => return,
            }
            if let Err(error) =
                self.send(false, Instant::now() + election_timing::plus_round_trips(HEARTBEAT_TIMEOUT)).await
            {
                tracing::warn!(%error, "placement did not accept the proxy's heartbeat");
                self.status.rcu(|status| status.after_no_response());
            }
            let status = self.status();
            let myself = self.request.member_id;
            leaders.observe(status.leader(), status.raft_term, myself);
            member_metrics::set_is_learner(status.is_learner(myself));
            if let Some(data) = status.data.filter(|_| !self.has_store) {
                member_metrics::set_size(data);
            }
        }
    }
}

impl ClusterStatus {
    /// The state before placement has responded: this proxy and `others`.
    fn new(myself: ProxyMember, others: &[ProxyMember], now: Instant) -> Self {
        let mut members: Vec<ProxyMember> =
            others.iter().filter(|other| other.member_id != myself.member_id).cloned().collect();
        let knows_others = !others.is_empty();
        members.push(myself);
        members.sort_unstable_by_key(|member| member.member_id);
        Self {
            members,
            leader_member: 0,
            raft_term: 1,
            raft_index: 0,
            stores: StoresSize::default(),
            data: None,
            full: Vec::new(),
            has_space_for_all: true,
            blocked: Blocklist::default(),
            alarms: Vec::new(),
            closure: None,
            restoring: false,
            heard: None,
            unanswered: 0,
            asked: now,
            knows_others,
            begun: now,
            readiness: ReadinessState::default(),
        }
    }

    /// The state after `response` to a request sent at `asked`.
    fn after(&self, response: &ProxyHeartbeatResponse, asked: Instant, now: Instant) -> Self {
        if asked < self.asked {
            // Answers can overtake each other: this one may lack changes that the known state has.
            return self.clone();
        }
        let raft_term = response.raft_term.max(1);
        let (alarms, closed_by) = (response.alarms.clone(), response.closed_by.unwrap_or_default());
        Self {
            members: response.members.clone(),
            leader_member: response.leader_member,
            raft_term,
            raft_index: response.raft_index,
            stores: response.stores.unwrap_or(self.stores),
            data: match response.data {
                // A new leader has not heard from all stores yet.
                Some(data) if data.capacity_bytes == 0 => self.data,
                data => data,
            },
            full: self.still_full(response),
            // A new leader has not heard from all stores yet.
            has_space_for_all: if response.stores.is_some() {
                response.has_space_for_all
            } else {
                self.has_space_for_all
            },
            blocked: self.blocked.after(response.blocked.as_ref()),
            closure: Closure::of(closed_by, response.is_migration, &alarms),
            alarms,
            // A new leader may not have heard yet from the proxy that restores.
            restoring: response.restoring || closed_by.restore || self.restoring && raft_term != self.raft_term,
            heard: Some(now),
            unanswered: 0,
            asked,
            knows_others: true,
            begun: self.begun,
            readiness: self.readiness.after(response.readiness.as_ref(), now.saturating_duration_since(self.begun)),
        }
    }

    /// Forgets that the server is ready if its `member` was a learner `before` this `response`, and was promoted, because its replicas need
    /// their votes too, or lacks data again, because it could not be promoted now.
    fn recheck_learner(mut self, before: &Self, response: &ProxyHeartbeatResponse, member: u64) -> Self {
        if !before.is_learner(member) {
            return self;
        }
        if !self.is_learner(member) {
            self.readiness = ReadinessState::default();
        } else if let Some(lacks) = response.readiness.as_ref().filter(|word| word.known() == Known::Lacks) {
            self.readiness = ReadinessState::MissingData(lacks.why.clone(), self.begun.elapsed());
        }
        self
    }

    /// Stores that reject puts. Until a new leader of placement has heard from all stores, those that did so before still count: otherwise
    /// the alarm would end for a moment, and with it a script's wait for space.
    fn still_full(&self, response: &ProxyHeartbeatResponse) -> Vec<FullStore> {
        let is_said = |known: &&FullStore| response.full.iter().any(|store| store.store_id == known.store_id);
        let before = self.full.iter().filter(|known| response.stores.is_none() && !is_said(known));
        response.full.iter().chain(before).cloned().collect()
    }

    /// The state after a heartbeat that was not answered.
    fn after_no_response(&self) -> Self {
        Self { unanswered: self.unanswered.saturating_add(1), ..self.clone() }
    }

    /// Placement's leader, if placement has responded recently; 0 if there is none.
    pub fn leader(&self) -> u64 {
        let fresh = self.heard.is_some_and(|heard| heard.elapsed() < election_timing::plus_elections(STALE));
        if fresh { self.leader_member } else { 0 }
    }

    /// See [`Heartbeater::is_cut_off`].
    fn is_cut_off(&self) -> bool {
        let (since, usual) = self.heard.map_or((self.begun, STARTING), |heard| (heard, STALE));
        self.unanswered >= UNANSWERED_MIN && since.elapsed() >= election_timing::plus_elections(usual)
    }

    pub fn is_learner(&self, member: u64) -> bool {
        self.members.iter().any(|known| known.member_id == member && known.is_learner)
    }

    /// Whether the proxy's server has the data that regions depend on.
    ///
    /// # Errors
    /// What is missing, or that it is unknown.
    pub fn has_data(&self) -> Result<(), String> {
        self.readiness.check_ready(self.begun.elapsed())
    }

    /// Whether placement has responded since this proxy started.
    pub fn has_response(&self) -> bool {
        self.heard.is_some()
    }

    /// When this proxy started.
    pub fn begun(&self) -> Instant {
        self.begun
    }

    /// Whether the list has more than this proxy.
    pub fn knows_others(&self) -> bool {
        self.knows_others
    }
}

fn myself(request: &ProxyHeartbeatRequest) -> ProxyMember {
    let ProxyHeartbeatRequest { member_id, name, client_urls, peer_urls, .. } = request.clone();
    ProxyMember { member_id, name, client_urls, peer_urls, is_learner: false }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::ClusterId;

    use super::*;

    fn members(ids: &[u64]) -> Vec<ProxyMember> {
        ids.iter().map(|member_id| ProxyMember { member_id: *member_id, ..Default::default() }).collect()
    }

    fn answer(raft_term: u64, ids: &[u64]) -> ProxyHeartbeatResponse {
        ProxyHeartbeatResponse { raft_term, members: members(ids), ..Default::default() }
    }

    fn ids(status: &ClusterStatus) -> Vec<u64> {
        status.members.iter().map(|member| member.member_id).collect()
    }

    #[tokio::test]
    async fn an_answer_that_was_overtaken_brings_nobody_back() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let status = ClusterStatus::new(members(&[2]).remove(0), &members(&[1, 2, 3]), begun);
        let removed = status.after(&answer(5, &[1, 2]), at(2), at(3));
        let late = removed.after(&answer(5, &[1, 2, 3]), at(1), at(4));
        assert_eq!(ids(&late), [1, 2]);
        assert_eq!(ids(&late.after(&answer(5, &[1, 2, 4]), at(5), at(6))), [1, 2, 4]);
    }

    #[test]
    fn readiness_is_reset_by_a_promotion_and_by_a_learner_that_lacks_data() {
        let now = Instant::now();
        let has_data = |was_learner, is_learner, known: Known| {
            let myself = |is_learner| ProxyMember { member_id: 2, is_learner, ..Default::default() };
            let before = ClusterStatus::new(myself(was_learner), &[], now);
            let before = ClusterStatus { readiness: ReadinessState::Ready, ..before };
            let readiness = Some(braid_proto::pb::Readiness { known: known.into(), ..Default::default() });
            let response = ProxyHeartbeatResponse { members: vec![myself(is_learner)], readiness, ..answer(5, &[]) };
            before.after(&response, now, now).recheck_learner(&before, &response, 2).has_data().is_ok()
        };
        assert!(has_data(true, true, Known::Ready) && has_data(true, true, Known::Unknown));
        assert!(!has_data(true, false, Known::Unknown), "it was promoted");
        assert!(!has_data(true, true, Known::Lacks));
        assert!(has_data(false, false, Known::Lacks), "a voter stays ready");
    }

    #[tokio::test]
    async fn a_proxy_alone_knows_that_it_knows_nobody() {
        let now = Instant::now();
        let alone = ClusterStatus::new(members(&[2]).remove(0), &[], now);
        assert_eq!((ids(&alone), alone.knows_others()), (vec![2], false));
        assert!(alone.after(&answer(5, &[2]), now, now).knows_others(), "placement says that it is the only one");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_cut_off_when_placement_is_silent_for_longer_than_an_election() {
        let begun =
            ClusterStatus::new(members(&[2]).remove(0), &[], Instant::now()).after_no_response().after_no_response();
        tokio::time::advance(STALE).await;
        assert!(!begun.is_cut_off(), "the others may be starting as well");
        let now = Instant::now();
        let heard = begun.after(&answer(5, &[2]), now, now);
        let (once, twice) = (heard.after_no_response(), heard.after_no_response().after_no_response());
        assert!(!twice.is_cut_off(), "an election may take that long");
        tokio::time::advance(STARTING).await;
        assert!(begun.is_cut_off() && twice.is_cut_off());
        assert!(!heard.is_cut_off() && !once.is_cut_off(), "this process may have been frozen");
        assert!(!twice.after(&answer(5, &[2]), Instant::now(), Instant::now()).is_cut_off());
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_another_request_has_heard_of_is_known_to_all_that_wait() {
        let nobody = Arc::new(PlacementClient::new(vec!["no address".to_owned()]));
        let regions = RegionClient::connect(ClusterId(1), Arc::clone(&nobody));
        let heartbeater = Heartbeater::new(nobody, regions, &ProxyConfig::new(ClusterId(1), 2, "p"));
        let (asking, asked) = (heartbeater.asking.lock().await, Instant::now());
        let other = async {
            heartbeater.on_response(&ProxyHeartbeatResponse { leader_member: 2, ..answer(5, &[2]) }, asked);
            drop(asking);
        };
        let (has_leader, ()) = tokio::join!(heartbeater.has_leader(), other);
        assert!(has_leader);
    }

    #[tokio::test]
    async fn a_restore_goes_on_when_placement_changes_its_leader() {
        let now = Instant::now();
        let begun = ClusterStatus::new(members(&[2]).remove(0), &[], now);
        let restoring = ProxyHeartbeatResponse { restoring: true, ..answer(5, &[2]) };
        let changed = begun.after(&restoring, now, now).after(&answer(6, &[2]), now, now);
        assert!(changed.restoring);
        assert!(!changed.after(&answer(6, &[2]), now, now).restoring, "by then it has heard everybody");
    }

    #[tokio::test]
    async fn a_full_store_stays_full_until_a_new_leader_has_heard_from_all() {
        let now = Instant::now();
        let heard = |term, full: &[u64]| {
            let full = full.iter().map(|store_id| FullStore { store_id: *store_id, ..FullStore::default() }).collect();
            ProxyHeartbeatResponse { full, stores: Some(StoresSize::default()), ..answer(term, &[2]) }
        };
        let full = |status: &ClusterStatus| status.full.iter().map(|store| store.store_id).collect::<Vec<_>>();
        let status = ClusterStatus::new(members(&[2]).remove(0), &[], now).after(&heard(5, &[1, 3]), now, now);
        let young = ProxyHeartbeatResponse { stores: None, ..heard(6, &[3]) };
        let changed = status.after(&young, now, now);
        assert_eq!(full(&changed), [3, 1]);
        assert_eq!(full(&changed.after(&heard(6, &[3]), now, now)), [3]);
    }

    #[tokio::test]
    async fn size_of_the_data_stays_under_a_new_leader_but_not_under_one_that_never_sends_it() {
        let (now, size) = (Instant::now(), Some(StoresSize { used_bytes: 7, capacity_bytes: 9 }));
        let after =
            |status: &ClusterStatus, data| status.after(&ProxyHeartbeatResponse { data, ..answer(5, &[2]) }, now, now);
        let known = after(&ClusterStatus::new(members(&[2]).remove(0), &[], now), size);
        assert_eq!((after(&known, Some(StoresSize::default())).data, after(&known, None).data), (size, None));
    }

    #[tokio::test]
    async fn sizes_stay_until_a_new_leader_knows_them() {
        let now = Instant::now();
        let size = StoresSize { used_bytes: 7, capacity_bytes: 9 };
        let status = ClusterStatus::new(members(&[2]).remove(0), &[], now);
        let status = status.after(&ProxyHeartbeatResponse { stores: Some(size), ..answer(5, &[2]) }, now, now);
        assert_eq!(status.after(&answer(6, &[2]), now, now).stores, size);
    }
}
