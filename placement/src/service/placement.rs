//! What stores and proxies tell placement, and what they get from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_common::version_tracker::PeerRelease;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{AdmitStore, SetStore};
use braid_planner::map::RegionView;
use braid_proto::cluster_version::Gate;
use braid_proto::id::{ClusterId, Incarnation, RegionId, Revision, StoreId, Term};
use braid_proto::length_limits::{NAME_BYTES_MAX, check_labels, check_length};
use braid_proto::pb::placement_server::Placement;
use braid_proto::pb::{
    AwaitDroppedRequest, AwaitDroppedResponse, CompactRequest, CompactResponse, PlacementHeader, ProxyHeartbeatRequest,
    ProxyHeartbeatResponse, RegisterStoreRequest, RegisterStoreResponse, RouteRequest, RouteResponse, StatusRequest,
    StatusResponse, StoreHeartbeatRequest, StoreHeartbeatResponse,
};
use braid_world::world;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::compaction::{self, CompactionFailure};
use crate::context::{NO_MAJORITY, PlacementContext};
use crate::diagnostics::event_recorder::observe;
use crate::membership::{proxies, stale_member};
use crate::regions::init_cluster;
use crate::state::state_machine::ProposeError;
use crate::state::{PlacementApplyResult, PlacementState, StoreRecord, backup_state};
use crate::stores::lease_memory::LeaseMemory;
use crate::stores::liveness::{HeartbeatOutcome, IncarnationVerdict};
use crate::stores::release_reports::{ProxyCredential, ReleaseReport};
use crate::users::credentials::call_back;

/// How many routes one response contains at most.
const ROUTES_MAX: usize = 1_024;
/// How long a registration waits for placement's group. Then the store tries again.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A store registers with the name of another one. If that one still sends heartbeats after this time, it is alive.
const NAME_CONFLICT_GRACE: Duration = Duration::from_millis(1_500);
/// How often that is checked.
const SAME_NAME_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Why a store has to register again, with another member.
const LEADER_CHANGED: &str = "the placement leader has changed";

/// Registers stores, and answers heartbeats, requests for routes, and compactions.
pub struct PlacementService {
    context: Arc<PlacementContext>,
}

impl PlacementService {
    pub fn new(context: Arc<PlacementContext>) -> Self {
        Self { context }
    }

    /// Why the store `name` must not take part with its release. Records a refusal.
    fn release_refusal(&self, term: Term, name: &str, release: PeerRelease) -> Option<String> {
        let why = release.refusal(&format!("store {name}"), self.context.cluster_version())?;
        self.context.record_refusal(term, &why);
        Some(why)
    }

    async fn admit(
        &self,
        term: Term,
        request: &RegisterStoreRequest,
        release: PeerRelease,
    ) -> Result<StoreId, RegisterFailure> {
        check_length("the name of the store", request.name.len(), NAME_BYTES_MAX)
            .and_then(|()| check_labels(&request.labels))
            .map_err(RegisterFailure::Rejected)?;
        let ours = self.context.cluster_id;
        if request.cluster_id != 0 && request.cluster_id != ours.0 {
            return Err(RegisterFailure::Rejected(format!(
                "the store's data directory belongs to cluster {}, this is cluster {ours}; point it at its own cluster's placement",
                ClusterId(request.cluster_id)
            )));
        }
        if request.name.is_empty() || request.peer_addr.is_empty() {
            let what = if request.name.is_empty() { "a name" } else { "an advertised address" };
            return Err(RegisterFailure::Rejected(format!("the store must have {what}")));
        }
        let check_release =
            || self.release_refusal(term, &request.name, release).map(RegisterFailure::Rejected).map_or(Ok(()), Err);
        check_release()?;
        let id = StoreId(request.store_id);
        if !id.is_valid() && !request.nonce.is_empty() {
            call_back(&request.peer_addr, request.nonce.clone()).await.map_err(RegisterFailure::Unreachable)?;
        }
        if let Some(removed) = self.context.record(id).filter(|record| record.removed.is_some()) {
            return self.readmit_removed(term, &removed, request).map(|id| self.joined(term, id));
        }
        if self.is_member(id) {
            let bound = tokio::time::timeout(ADMIT_TIMEOUT, self.context.bind_id(term, id)).await;
            let bound = bound.map_err(|_| RegisterFailure::Retry(NO_MAJORITY.to_owned()))?;
            bound.map_err(|error| RegisterFailure::Retry(error.to_string()))?;
        }
        let admit = AdmitStore {
            store_id: request.store_id,
            name: request.name.clone(),
            peer_addr: request.peer_addr.clone(),
            labels: request.labels.clone(),
            version: request.version.clone(),
            replaces: Vec::new(),
            kernel: if self.context.cluster_version().allows(Gate::Since0_8) { request.kernel } else { 0 },
        };
        if self.context.record(id).is_some_and(|known| known.store.peer_addr != request.peer_addr) && request.life != 0
        {
            self.wait_for_sole_process(term, id, request.life).await?;
        }
        // Held until this store counts as up.
        let turn = match self.context.record(id).is_some_and(|known| known.name == request.name) {
            true => None,
            false => Some(self.claim_name(term, &admit, request).await?),
        };
        // The version may have risen during the waits above.
        check_release()?;
        // Both stores use the same path on a disk, so only one of them can be there.
        for store in self.context.replica.read(|state| state.same_name_stores(&admit)) {
            self.context.leader_cache(term).liveness.forget_size(store);
        }
        if let Some(known) = self.context.replica.read(|state| state.is_known(&admit)) {
            // No entry of the log confirms this answer, and another member may have begun to lead during the waits above.
            if self.context.leader_term() != Some(term) {
                return Err(RegisterFailure::Retry(LEADER_CHANGED.to_owned()));
            }
            return Ok(self.joined(term, known));
        }
        let op = match self.is_forgotten(id, request.cluster_id) {
            true => Op::ReadmitStore(admit),
            false => Op::AdmitStore(admit),
        };
        self.commit_admission(term, id, op, turn).await
    }

    /// Whether a store has joined, and is not removed.
    fn is_member(&self, id: StoreId) -> bool {
        self.context.replica.read(|state| state.store(id).is_some_and(|record| record.removed.is_none()))
    }

    /// Whether a store of this cluster may have joined after the copy was made from which placement has continued.
    fn is_forgotten(&self, id: StoreId, cluster_id: u64) -> bool {
        let is_ours = id.is_valid() && cluster_id == self.context.cluster_id.0;
        is_ours && self.context.generation() > Generation::FIRST && self.context.record(id).is_none()
    }

    /// Has placement's group admit the store `id` by `op`. Then it counts as up. `turn` is that of its name.
    async fn commit_admission(
        &self,
        term: Term,
        id: StoreId,
        op: Op,
        turn: Option<OwnedMutexGuard<()>>,
    ) -> Result<StoreId, RegisterFailure> {
        let ours = self.context.cluster_id;
        let (sender, receiver) = oneshot::channel();
        // The turn comes back with the decision. If nobody waits for the decision any more, the turn ends with it, and not before: the next
        // store of this name must find this one.
        let decided = move |result| _ = sender.send((result, turn));
        self.context.replica.propose_then(term, op, Box::new(decided));
        let Ok(received) = tokio::time::timeout(ADMIT_TIMEOUT, receiver).await else {
            return Err(RegisterFailure::Retry(NO_MAJORITY.to_owned()));
        };
        let (decided, _turn) = received.unwrap_or((Err(ProposeError::Unknown), None));
        match decided {
            Ok(PlacementApplyResult::Store(id)) => Ok(self.joined(term, id)),
            // The store was removed at this very moment. The next attempt finds out whether it is still needed.
            Ok(PlacementApplyResult::Refused(why)) if self.context.record(id).is_some() => {
                Err(RegisterFailure::Retry(why))
            }
            Ok(PlacementApplyResult::Refused(_)) => Err(RegisterFailure::Rejected(format!(
                "cluster {ours} has no store {id}, although the store's data directory belongs to it: the placement data may be older than \
                 the directory, so keep the directory, and check whether the placement members have their newest data directories"
            ))),
            Ok(other) => Err(RegisterFailure::Retry(format!("the registration returned {other:?}"))),
            Err(error) => Err(RegisterFailure::Retry(error.to_string())),
        }
    }

    /// From now on the store counts as up. Returns its id.
    fn joined(&self, term: Term, id: StoreId) -> StoreId {
        let mut leader_cache = self.context.leader_cache(term);
        leader_cache.liveness.store_joined(id, Instant::now());
        leader_cache.overview.invalidate();
        self.context.report_arrived.notify_waiters();
        id
    }

    /// Why a store is rejected forever: it was removed, and no region depends on it any more.
    fn permanent_rejection(&self, term: Term, id: StoreId) -> Option<String> {
        let why = self.context.record(id)?.removed?;
        if self.context.replica.read(|state| state.is_given_up(id)) {
            return Some(format!(
                "{id} was permanently removed and its regions were recovered from other replicas, so it can never rejoin; stop the \
                 process, and start it with another --data-dir to join as a new store"
            ));
        }
        (!self.context.leader_cache(term).dispatch.may_need(id)).then(|| {
            format!(
                "{id} has been removed from the cluster ({why}) and can never rejoin, because no region depends on its data; stop the \
                 process, and start it with another --data-dir to join as a new store"
            )
        })
    }

    /// A removed store is back. As long as regions may depend on it, it serves, and its replicas are moved elsewhere meanwhile.
    fn readmit_removed(
        &self,
        term: Term,
        removed: &StoreRecord,
        request: &RegisterStoreRequest,
    ) -> Result<StoreId, RegisterFailure> {
        let (id, addr) = (StoreId(removed.store.id), &removed.store.peer_addr);
        if let Some(why) = self.permanent_rejection(term, id) {
            return Err(RegisterFailure::Rejected(why));
        }
        if *addr != request.peer_addr {
            return Err(RegisterFailure::Rejected(format!(
                "{id} has been removed from the cluster, but regions still depend on it: they expect it at {addr}, so start it at that \
                 address until their replicas are on other stores"
            )));
        }
        tracing::warn!(store = %id, "removed store reconnected: it serves until no region depends on it");
        Ok(id)
    }

    /// Adds what the store `id`, which has this version of the addresses, is told about the cluster.
    fn describe(&self, term: Term, id: StoreId, stores_version: u64, answer: &mut StoreHeartbeatResponse) {
        let (mut leader_cache, now) = (self.context.leader_cache(term), Instant::now());
        self.context.replica.read(|state| {
            leader_cache.refresh_overview(state, now);
            answer.readiness = crate::membership::readiness::of_store(state, &leader_cache, id, now);
            (answer.stores, answer.stores_version) = leader_cache.stores_since(state, stores_version);
            // A store registers again if it finds itself at another address, so it always gets its own entry.
            if answer.stores.iter().all(|store| store.id != id.0) {
                answer.stores.extend(state.store(id).map(StoreRecord::as_seen));
            }
            answer.times = leader_cache.overview.next_store_times();
        });
    }

    /// Makes sure that no other store that responds has the name in `admit`. As long as the returned turn is held, no other one gets it.
    async fn claim_name(
        &self,
        term: Term,
        admit: &AdmitStore,
        request: &RegisterStoreRequest,
    ) -> Result<OwnedMutexGuard<()>, RegisterFailure> {
        let mut outlived = BTreeSet::new();
        loop {
            let turn = self.context.lock_changes().await.map_err(RegisterFailure::Retry)?;
            let same_name = self.context.replica.read(|state| state.same_name_stores(admit));
            // One that was unresponsive may have come back while this store waited for its turn.
            let is_up = |id| self.context.leader_cache(term).liveness.is_up(id, Instant::now());
            let next = same_name.into_iter().find(|id| !outlived.contains(id) || is_up(*id));
            let Some(next) = next else { return Ok(turn) };
            drop(turn);
            self.outlive(term, next, request).await?;
            outlived.insert(next);
        }
    }

    /// A store registers with the name of another one, `old`. It may replace an unresponsive store, but not one that responds. Whether the
    /// old store is lost or comes back is decided later, and both are fine.
    async fn outlive(&self, term: Term, old: StoreId, request: &RegisterStoreRequest) -> Result<(), RegisterFailure> {
        let (came, name) = (Instant::now(), &request.name);
        if request.store_id != 0 {
            return Err(RegisterFailure::Rejected(format!(
                "the name {name} belongs to {old}; start {} with its own --name, or remove {old} if it is permanently lost",
                StoreId(request.store_id)
            )));
        }
        loop {
            let next_report = self.context.report_arrived.notified();
            let (heard_at, up) = {
                let leader_cache = self.context.leader_cache(term);
                (leader_cache.liveness.last_seen_at(old), leader_cache.liveness.is_up(old, Instant::now()))
            };
            // Heartbeats that were in transit when the new store registered may still arrive.
            if heard_at.is_some_and(|at| at > came + NAME_CONFLICT_GRACE) {
                return Err(RegisterFailure::Rejected(format!(
                    "{old} is up and has the name {name}; store names must be unique: start this one with another --name"
                )));
            }
            if !up {
                tracing::info!(store = %old, name, "replacing an unresponsive store with an empty one of the same name");
                return Ok(());
            }
            if self.context.leader_term() != Some(term) {
                return Err(RegisterFailure::Retry(LEADER_CHANGED.to_owned()));
            }
            // Within seconds it either responds again or counts as silent.
            _ = tokio::time::timeout(SAME_NAME_POLL_INTERVAL, next_report).await;
        }
    }

    /// A store, or a copy of it, has moved to another address. Others look for it there only once no other process speaks for it.
    async fn wait_for_sole_process(&self, term: Term, id: StoreId, life: u64) -> Result<(), RegisterFailure> {
        loop {
            let is_alone = self.context.leader_cache(term).liveness.is_sole_process(id, life, Instant::now());
            match is_alone {
                Some(true) => return Ok(()),
                Some(false) => return Err(RegisterFailure::Rejected(self.copy_of(id))),
                None if self.context.leader_term() != Some(term) => {
                    return Err(RegisterFailure::Retry(LEADER_CHANGED.to_owned()));
                }
                None => tokio::time::sleep(SAME_NAME_POLL_INTERVAL).await,
            }
        }
    }

    /// The error for a process whose directory is a copy of another one's.
    fn copy_of(&self, id: StoreId) -> String {
        let addr = self.context.record(id).map(|record| record.store.peer_addr).unwrap_or_default();
        format!(
            "another process is running {id} at {addr}, so this data directory is a copy; only one process may use a store's data \
             directory or a copy of it"
        )
    }

    /// Takes the heartbeat of a known store.
    fn on_store_heartbeat(
        &self,
        term: Term,
        mut beat: StoreHeartbeatRequest,
        release: PeerRelease,
        answer: &mut StoreHeartbeatResponse,
    ) {
        let (id, stats) = (StoreId(beat.store_id), beat.stats);
        let (mut leader_cache, now) = (self.context.leader_cache(term), Instant::now());
        match leader_cache.liveness.check_incarnation(&beat, now) {
            IncarnationVerdict::Accepted => {}
            IncarnationVerdict::Late => return,
            IncarnationVerdict::Replaced(newer) => {
                answer.failed = format!(
                    "{id} has a newer process ({newer}; this process is {}): two processes must not use one store's data directory or a \
                     copy of it",
                    Incarnation(beat.incarnation)
                );
                return;
            }
            IncarnationVerdict::Copy => {
                answer.failed = self.copy_of(id);
                answer.header.get_or_insert_default().copy = true;
                return;
            }
        }
        if let Some(stats) = stats {
            // Restores and migrations load keys before the sequencer moves beyond them.
            let is_closed = self.context.replica.read(|state| state.is_closed());
            let loads = is_closed || leader_cache.liveness.is_restoring(now);
            let held = if loads { 0 } else { stats.newest_revision };
            let followed = if beat.followed == 0 { self.context.generation() } else { Generation(beat.followed) };
            // Before the store counts as heard (rule G2).
            self.context.sequencer.on_store_revision(Revision(held.max(stats.heard_revision)), followed);
        }
        leader_cache.releases.stores.insert(id, (ReleaseReport::new(release, beat.min_release), now));
        leader_cache.is_used |= !beat.unused;
        leader_cache.dispatch.begin_heartbeat(&mut beat);
        answer.want_full = leader_cache.liveness.on_store_heartbeat(&beat, now) == HeartbeatOutcome::WantFull;
        answer.drop_below = leader_cache.drop_below;
        leader_cache.history_floor = leader_cache.history_floor.max(beat.history_floor);
        leader_cache.store_floors.insert(id, beat.history_floor);
        crate::unsafe_recovery::calls::on_heartbeat(&self.context, &mut leader_cache, &mut beat, answer);
        answer.quotas = beat.quotas.take().map(|report| leader_cache.quotas.on_store_report(id, report, now));
        answer.gone = leader_cache.dispatch.on_region_reports(beat);
        answer.doubted = leader_cache.dispatch.suspected_merged();
        answer.are_leases_full = LeaseMemory::of_fullest_store(leader_cache.map(), &leader_cache.liveness)
            .is_some_and(|memory| memory.is_full());
        answer.move_bytes_per_second = leader_cache.dispatch.move_rate();
        if leader_cache.dispatch.has_orders() {
            self.context.work.notify_one();
        }
        drop(leader_cache);
        self.context.report_arrived.notify_waiters();
    }
}

enum RegisterFailure {
    Rejected(String),
    Retry(String),
    /// A new store does not respond at the address that it advertises.
    Unreachable(String),
}

#[tonic::async_trait]
impl Placement for PlacementService {
    async fn register_store(
        &self,
        request: Request<RegisterStoreRequest>,
    ) -> Result<Response<RegisterStoreResponse>, Status> {
        let release = PeerRelease::of_request(&request);
        let request = request.into_inner();
        let (header, term) = self.context.confirmed_header().await;
        let Some(term) = term else {
            return Ok(Response::new(RegisterStoreResponse { header: Some(header), ..Default::default() }));
        };
        let mut answer = RegisterStoreResponse { header: Some(header), ..Default::default() };
        match self.admit(term, &request, release).await {
            Ok(id) => {
                observe::registered(&self.context, term, id, &request);
                answer.store_id = id.0;
            }
            Err(RegisterFailure::Rejected(failed)) => answer.failed = failed,
            Err(RegisterFailure::Retry(why)) => return Err(Status::unavailable(why)),
            Err(RegisterFailure::Unreachable(why)) => {
                answer.is_unreachable = true;
                answer.failed = format!(
                    "the placement leader cannot reach it at {} ({why}); set --advertise-peer-urls to an address that leads from all \
                     other processes to its --listen-peer-urls, and check firewalls and peer certificates",
                    request.peer_addr
                );
            }
        }
        Ok(Response::new(answer))
    }

    async fn store_heartbeat(
        &self,
        request: Request<StoreHeartbeatRequest>,
    ) -> Result<Response<StoreHeartbeatResponse>, Status> {
        let release = PeerRelease::of_request(&request);
        let beat = request.into_inner();
        if beat.cluster_id == self.context.cluster_id.0 && Generation(beat.generation) > self.context.generation() {
            stale_member::confirm(&self.context, StoreId(beat.store_id), Generation(beat.generation)).await;
            let header = Some(PlacementHeader { refused: true, ..self.context.header().0 });
            return Ok(Response::new(StoreHeartbeatResponse { header, ..Default::default() }));
        }
        let (header, term) = self.context.header();
        let mut answer = StoreHeartbeatResponse { header: Some(header), ..Default::default() };
        let Some(term) = term else { return Ok(Response::new(answer)) };
        let ours = self.context.cluster_id;
        let id = StoreId(beat.store_id);
        if let Some(why) = self.permanent_rejection(term, id).filter(|_| beat.cluster_id == ours.0) {
            answer.failed = why;
            return Ok(Response::new(answer));
        }
        if self.is_forgotten(id, beat.cluster_id) {
            answer.is_forgotten = true;
            answer.failed = format!(
                "{id} is missing from the older state that placement was recovered from; restart its process, so that it registers again"
            );
            return Ok(Response::new(answer));
        }
        let Some(record) = self.context.record(id).filter(|_| beat.cluster_id == ours.0) else {
            let theirs = ClusterId(beat.cluster_id);
            answer.failed = format!("{id} of cluster {theirs} is not a store of this cluster, {ours}");
            return Ok(Response::new(answer));
        };
        if let Some(why) = self.release_refusal(term, &record.name, release) {
            answer.failed = why;
            return Ok(Response::new(answer));
        }
        // Data of 0.1.0 (508803b) can have stores whose ids are not bound. If this fails, the next heartbeat repeats it.
        if let Some(binding) = self.context.binding(id).filter(|_| self.is_member(id)) {
            self.context.replica.propose_then(term, binding, Box::new(drop));
        }
        // A store that has registered before the rise. If this fails, the next heartbeat repeats it.
        let lacks_kernel = record.kernel == 0 && beat.kernel != 0 && record.removed.is_none();
        if lacks_kernel && self.context.cluster_version().allows(Gate::Since0_8) {
            let set = SetStore { store_id: id.0, kernel: beat.kernel, ..SetStore::default() };
            self.context.replica.propose_then(term, Op::SetStore(set), Box::new(drop));
        }
        let (stores_version, has_lost_writes) = (beat.stores_version, beat.has_lost_writes);
        let own_floor = beat.history_floor;
        self.on_store_heartbeat(term, beat, release, &mut answer);
        if has_lost_writes && answer.failed.is_empty() {
            let ended = crate::unsafe_recovery::calls::on_lost_writes(&self.context, term).await;
            let ended = ended.inspect_err(|why| tracing::debug!(why, "a store's loss is not made up for yet"));
            answer.has_ended_history = Some(ended.is_ok());
            answer.drop_below = answer.drop_below.max(ended.unwrap_or(0));
        }
        self.describe(term, id, stores_version, &mut answer);
        answer.placement = self.context.addresses();
        answer.given_up = self.context.given_up_addresses();
        let (floor, is_short, lacks_proxies) = {
            let leader_cache = self.context.leader_cache(term);
            let lacks_proxies = leader_cache.liveness.lacks_proxies(Instant::now());
            (leader_cache.history_floor, leader_cache.is_short_of_space(id), lacks_proxies)
        };
        self.context.replica.read(|state| {
            answer.header.get_or_insert_default().peer_access = Some(state.peer_access());
            answer.auth_version = state.users().version();
            answer.compacted = state.marks().boundary();
            answer.is_closed = state.is_closed() || lacks_proxies;
            answer.leases_ended_below = state.leases_ended_below();
            let mut held = backup_state::held_revisions(state.holds(), floor, own_floor, world::unix_ms());
            held.interrupted.take_if(|_| is_short);
            answer.held = Some(held);
        });
        Ok(Response::new(answer))
    }

    async fn proxy_heartbeat(
        &self,
        request: Request<ProxyHeartbeatRequest>,
    ) -> Result<Response<ProxyHeartbeatResponse>, Status> {
        let release = PeerRelease::of_request(&request);
        let credential = ProxyCredential::of(&request);
        let beat = request.into_inner();
        let (header, term) = match beat.is_linearizable {
            true => self.context.confirmed_header().await,
            false => self.context.header(),
        };
        let Some(term) = term else {
            return Ok(Response::new(ProxyHeartbeatResponse { header: Some(header), ..Default::default() }));
        };
        if beat.cluster_id != 0 && beat.cluster_id != self.context.cluster_id.0 {
            let (theirs, ours) = (ClusterId(beat.cluster_id), self.context.cluster_id);
            return Err(Status::failed_precondition(format!("the proxy belongs to cluster {theirs}, this is {ours}")));
        }
        self.context.leader_cache(term).releases.on_proxy_heartbeat(&beat, release, credential, Instant::now());
        if let Some(why) = release.refusal(&format!("proxy {}", beat.name), self.context.cluster_version()) {
            return Err(Status::failed_precondition(why));
        }
        let answer = proxies::on_heartbeat(&self.context, term, beat).await;
        let peer_access = Some(self.context.replica.read(|state| state.peer_access()));
        Ok(Response::new(ProxyHeartbeatResponse {
            // The request may have waited, so that another member leads by now.
            header: Some(PlacementHeader { peer_access, ..self.context.header().0 }),
            raft_term: term.0,
            raft_index: self.context.replica.handle().map_or(0, |handle| handle.applied_index()),
            ..answer
        }))
    }

    async fn get_routes(&self, request: Request<RouteRequest>) -> Result<Response<RouteResponse>, Status> {
        let request = request.into_inner();
        let (header, term) = self.context.header();
        let mut answer = RouteResponse { header: Some(header), ..Default::default() };
        let Some(term) = term else { return Ok(Response::new(answer)) };
        let limit = (request.limit.max(1) as usize).min(ROUTES_MAX);
        answer.routes = match request.region_id {
            0 => self.context.leader_cache(term).map().routes(&request.key, limit),
            id => Vec::from_iter(self.context.leader_cache(term).map().get(RegionId(id)).map(RegionView::route)),
        };
        (answer.stores, answer.stores_version) = {
            let mut leader_cache = self.context.leader_cache(term);
            self.context.replica.read(|state| {
                leader_cache.refresh_overview(state, Instant::now());
                leader_cache.stores_since(state, request.stores_version)
            })
        };
        answer.not_ready = init_cluster::waiting_for(&self.context, term);
        Ok(Response::new(answer))
    }

    async fn compact(&self, request: Request<CompactRequest>) -> Result<Response<CompactResponse>, Status> {
        let revision = Revision(request.into_inner().revision);
        let (header, term) = self.context.header();
        let mut answer = CompactResponse { header: Some(header), ..Default::default() };
        let Some(term) = term else { return Ok(Response::new(answer)) };
        match compaction::compact(&self.context, term, revision).await {
            Ok(newest) => answer.revision = newest.0,
            Err(CompactionFailure::Judged { newest, error }) => {
                (answer.revision, answer.error) = (newest.0, Some(error.into()))
            }
            Err(CompactionFailure::NotLeader) => {
                let not_leader = self.context.leader_addr();
                answer.header = Some(PlacementHeader { not_leader, refused: true, ..Default::default() });
            }
            Err(CompactionFailure::NotYet(why)) => return Err(Status::unavailable(why)),
            Err(CompactionFailure::Unknown(why)) => return Err(Status::deadline_exceeded(why)),
        }
        Ok(Response::new(answer))
    }

    async fn await_dropped(
        &self,
        request: Request<AwaitDroppedRequest>,
    ) -> Result<Response<AwaitDroppedResponse>, Status> {
        let revision = Revision(request.into_inner().revision);
        let (mut header, term) = self.context.header();
        if let Some(term) = term
            && !compaction::await_dropped(&self.context, term, revision).await
        {
            header = self.context.header().0;
            header.refused = true;
        }
        Ok(Response::new(AwaitDroppedResponse { header: Some(header) }))
    }

    async fn get_status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(status(&self.context)))
    }
}

/// The state of placement as its leader sees it.
pub fn status(context: &PlacementContext) -> StatusResponse {
    let (header, term) = context.header();
    let Some(term) = term else {
        return StatusResponse { header: Some(header), ..Default::default() };
    };
    let sequencer = context.sequencer.status();
    let waiting_for = match &sequencer.behind {
        Some(why) => why.clone(),
        None => init_cluster::waiting_for(context, term),
    };
    StatusResponse {
        header: Some(header),
        bootstrapped: context.replica.read(PlacementState::regions_started),
        leader_member: context.member,
        leader_name: context
            .members()
            .into_iter()
            .find(|me| me.id == context.member)
            .map(|me| me.name)
            .unwrap_or_default(),
        term: term.0,
        applied_index: context.replica.handle().map_or(0, |handle| handle.applied_index()),
        revision: sequencer.revision.0,
        window_end: sequencer.window_end.0,
        sequencer_epoch: sequencer.epoch.0,
        compacted: context.replica.read(|state| state.marks().boundary()),
        compacted_before: context.replica.read(PlacementState::compacted_before),
        waiting_for,
    }
}
