//! Calls placement's leader, whichever member that is.
//!
//! A member that is frozen or cut off does not answer, but its connections may stay open. So when a member is unresponsive, the client asks
//! the others who leads ([`PlacementClient::successor`]). An address where no placement member answers, or one of another cluster, is
//! skipped like a member that has failed, and the error names it.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_common::generation::{Generation, MINIMUM_HEADER};
use braid_common::peer_credential::CredentialTracker;
use braid_common::pool::precheck::CLUSTER_KEY;
use braid_common::pool::{PeerChannel, PoolPeer, explain};
use braid_common::version_tracker::{PeerRelease, VersionState, VersionTracker};
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::ClusterId;
use braid_proto::pb::insight_client::InsightClient;
use braid_proto::pb::members_client::MembersClient;
use braid_proto::pb::placement_client::PlacementClient as Grpc;
use braid_proto::pb::{
    self, AwaitDroppedRequest, AwaitDroppedResponse, ChangeMembersRequest, ChangeMembersResponse, CompactRequest,
    CompactResponse, PlacementHeader, ProxyHeartbeatRequest, ProxyHeartbeatResponse, RegisterStoreRequest,
    RegisterStoreResponse, RouteRequest, RouteResponse, StatusRequest, StatusResponse, StoreHeartbeatRequest,
    StoreHeartbeatResponse,
};
use braid_world::backoff::Backoff;
use braid_world::world;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Code, ConnectError, Request, Response, Status};

use crate::member_ids::{MemberIds, PlacementLeaderHint};
use crate::member_selector::MemberSelector;
use crate::relay::RelayRoutes;

/// Time limit for one member's answer before another one is tried, or half of the remaining time if that is longer.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Pause after all members were tried.
const BACKOFF: Backoff = Backoff::from_millis(50, 500);
/// If a leader has not answered for this long, it may have been replaced.
const DOUBT: Duration = Duration::from_millis(300);
/// Pause between searches for the new leader. It is ten times as long after some seconds, when an election is no longer likely.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FAST_POLLS: u32 = 50;
/// Time limit for a member to say who leads.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Lists of routes and regions in large clusters exceed gRPC's default limit of 4 MiB.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Error)]
pub enum ClientError {
    /// No member answered as the leader before the deadline.
    #[error("no placement leader among {endpoints} responded in time ({last})")]
    Unreachable {
        /// The addresses that were tried.
        endpoints: String,
        /// The last failure.
        last: String,
    },
    /// The leader rejected the call, or it is unknown whether a call that must not be repeated was executed.
    #[error("the call to placement failed: {}", .0.message())]
    Refused(Status),
}

/// Whether a call may be repeated if its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallRetryPolicy {
    /// It may: executing it twice has the same effect as once.
    Freely,
    /// Only if it was certainly not executed. A second split, for example, would fail and hide that the first one succeeded.
    IfNotDone,
}

/// A client of placement. Cheap to share.
pub struct PlacementClient {
    state: Mutex<PlacementClientState>,
    relay_routes: Arc<RelayRoutes>,
    response_count: AtomicU64,
    /// The member that last answered as the leader.
    leader: watch::Sender<u64>,
    /// Identifies this start of the process. Every other start has another value, also that of a process with a copy of its directory.
    life: u64,
    /// Set when placement reports that another process runs this process's store.
    is_copy: watch::Sender<bool>,
    /// The address at which placement has this process's store; `None`: it has forgotten that store.
    listed_at: watch::Sender<Option<String>>,
    versions: VersionTracker,
}

struct PlacementClientState {
    members: MemberSelector,
    /// Which member has answered at which address.
    member_ids: MemberIds,
}

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($client:ident, $request:ty, $repeat:ident $(, $life:ident)?) -> $response:ty;)*) => {
        $($(#[$doc])* pub async fn $name(&self, request: $request, deadline: Instant) -> Result<$response, ClientError> {
            $(
                let mut request = request;
                request.$life = self.life;
            )?
            // Boxed to keep the futures of callers small: many of them may have to ask placement, but hardly ever do.
            Box::pin(self.call(CallRetryPolicy::$repeat, deadline, move |channel| {
                let request = self.signed(request.clone());
                async move { $client::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).$name(request).await }
            }, |response: &$response| response.header.as_ref())).await
        })*
    };
}

impl PlacementClient {
    /// Creates a client of the members at `endpoints` (`host:port`, at least one).
    ///
    /// # Panics
    /// If `endpoints` is empty.
    pub fn new(endpoints: Vec<String>) -> Self {
        let state = PlacementClientState { members: MemberSelector::new(endpoints), member_ids: MemberIds::default() };
        Self {
            state: Mutex::new(state),
            relay_routes: Arc::default(),
            response_count: AtomicU64::new(0),
            leader: watch::Sender::new(0),
            life: world::random_u64().max(1),
            is_copy: watch::Sender::new(false),
            listed_at: watch::Sender::new(None),
            versions: VersionTracker::default(),
        }
    }

    /// Makes the client use the tracker that its process has already.
    #[must_use]
    pub fn with_versions(self, versions: VersionTracker) -> Self {
        Self { versions, ..self }
    }

    /// What this process knows of the cluster version. Every answer of placement updates it, once the cluster is known.
    pub fn versions(&self) -> &VersionTracker {
        &self.versions
    }

    /// The cluster version, for gates in stores and proxies. It may lag by a heartbeat, or until a new proxy has heard placement.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.versions.known().version
    }

    /// Sets the cluster of this process. From now on, answers from other clusters are ignored, and its members stay connected.
    pub fn set_cluster_id(&self, cluster: ClusterId) {
        self.relay_routes.set_members(&self.endpoints());
        self.state.lock().member_ids.cluster = cluster;
    }

    /// The clusters of all endpoints that answer now and belong to one.
    pub async fn clusters(&self) -> Vec<ClusterId> {
        let channels = self.endpoints().into_iter().map(|member| self.channel_to(&member));
        let asked: JoinSet<_> =
            channels.map(|channel| timeout(plus_round_trips(LEADER_QUERY_TIMEOUT), header_of(channel))).collect();
        let headers = asked.join_all().await.into_iter().filter_map(|header| header.ok().flatten());
        headers.map(|header| ClusterId(header.cluster_id)).filter(|cluster| cluster.is_valid()).collect()
    }

    /// Resolves when placement reports that another process runs this process's store. Then this process's directory is a copy.
    pub fn is_copy(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_copy = self.is_copy.subscribe();
        async move {
            if is_copy.wait_for(|is_copy| *is_copy).await.is_err() {
                // The client was dropped, so no report can arrive any more.
                std::future::pending().await
            }
        }
    }

    /// Notes the address at which placement has this process's store; `None`: it has forgotten that store.
    pub fn note_listed(&self, addr: Option<String>) {
        self.listed_at.send_replace(addr);
    }

    /// Resolves when placement next reports that it does not have this process's store at `addr`.
    pub async fn has_forgotten(&self, addr: &str) {
        let mut listed_at = self.listed_at.subscribe();
        while listed_at.changed().await.is_ok() && listed_at.borrow().as_deref() == Some(addr) {}
    }

    /// Makes a request of `message`, with the caller's cluster and its last recovery in the metadata, if they are known.
    pub fn signed<T>(&self, message: T) -> Request<T> {
        let (mut request, cluster) = (Request::new(message), self.state.lock().member_ids.cluster);
        if cluster.is_valid() {
            let name = MetadataValue::try_from(cluster.to_string()).expect("a cluster id is valid metadata");
            request.metadata_mut().insert(CLUSTER_KEY, name);
        }
        let generation = self.generations().newest();
        if generation > Generation::FIRST {
            request.metadata_mut().insert(MINIMUM_HEADER, generation.0.into());
        }
        request
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.state.lock().members.endpoints().to_vec()
    }

    /// The addresses of all members, as placement has last reported them; empty until then.
    pub fn reported_members(&self) -> Vec<String> {
        self.state.lock().members.reported.clone()
    }

    calls! {
        /// Registers a store.
        register_store(Grpc, RegisterStoreRequest, Freely, life) -> RegisterStoreResponse;
        /// Sends a store's report.
        store_heartbeat(Grpc, StoreHeartbeatRequest, Freely, life) -> StoreHeartbeatResponse;
        /// Sends a proxy's report.
        proxy_heartbeat(Grpc, ProxyHeartbeatRequest, Freely) -> ProxyHeartbeatResponse;
        /// Sends steps of the last hour.
        report(InsightClient, pb::InsightReportRequest, Freely) -> pb::InsightReportResponse;
        /// Returns regions, starting with the one that holds a key.
        get_routes(Grpc, RouteRequest, Freely) -> RouteResponse;
        /// Raises the compacted revision. Not repeated once it may have been executed, because the second time it is an error.
        compact(Grpc, CompactRequest, IfNotDone) -> CompactResponse;
        /// Waits until every live store has deleted the history that a compaction released.
        await_dropped(Grpc, AwaitDroppedRequest, Freely) -> AwaitDroppedResponse;
        /// Returns the state of placement.
        get_status(Grpc, StatusRequest, Freely) -> StatusResponse;
    }

    /// Changes members and alarms. Not repeated once it may have been executed, because the second time it is an error.
    ///
    /// Each member gets 95 % of the time that is left, so that it answers before the client gives up.
    pub async fn change_members(
        &self,
        request: ChangeMembersRequest,
        deadline: Instant,
    ) -> Result<ChangeMembersResponse, ClientError> {
        let send = move |channel| {
            let left = deadline.saturating_duration_since(Instant::now()) * 19 / 20;
            let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
            let request = self.signed(ChangeMembersRequest { patience_ms: timeout_ms, ..request.clone() });
            async move { MembersClient::new(channel).change_members(request).await }
        };
        Box::pin(self.call(CallRetryPolicy::IfNotDone, deadline, send, |response| response.header.as_ref())).await
    }

    /// The member to ask next, and a channel to it.
    pub(crate) fn channel(&self) -> (String, PeerChannel) {
        let target = self.state.lock().members.target().to_owned();
        let channel = self.channel_to(&target);
        (target, channel)
    }

    fn channel_to(&self, member: &str) -> PeerChannel {
        PoolPeer::through(member, self.relay_routes.via(member).as_deref()).link()
    }

    /// How this process gets around broken links.
    pub fn relay_routes(&self) -> &Arc<RelayRoutes> {
        &self.relay_routes
    }

    /// How many calls placement's leader has answered.
    pub fn response_count(&self) -> u64 {
        self.response_count.load(Ordering::Relaxed)
    }

    /// Notifies when another member answers as the leader.
    pub(crate) fn watch_leader(&self) -> watch::Receiver<u64> {
        self.leader.subscribe()
    }

    /// Updates the addresses of placement's members. An empty list means that they are not known, and changes nothing.
    pub fn set_members(&self, addresses: &[String]) {
        if !addresses.is_empty() {
            self.state.lock().members.set_members(addresses);
            self.relay_routes.set_members(&self.endpoints());
        }
    }

    /// Makes `leader` the next member to ask.
    pub(crate) fn learn_leader(&self, leader: &str) {
        self.state.lock().members.set_leader(leader);
    }

    /// `member` has rejected a call because it does not lead. It has named `leader`, which is empty if it does not know the leader.
    pub(crate) fn on_not_leader(&self, member: &str, leader: &str) {
        if leader == member {
            // Most likely the connection leads to a member that had the leader's IP address before.
            PoolPeer::at(member).reconnect();
        }
        self.state.lock().members.on_not_leader(member, leader);
    }

    /// `member` cannot be used now. Another one is asked next.
    pub(crate) fn on_member_failed(&self, member: &str) {
        self.state.lock().members.on_member_failed(member);
    }

    /// Records which member has answered at the address `member`.
    ///
    /// # Errors
    /// If it belongs to another cluster or to a placement that a recovery has replaced, or its release is refused.
    fn record_member(&self, member: &str, header: &PlacementHeader) -> Result<(), String> {
        self.state.lock().member_ids.record_member(member, header).inspect_err(|_| PoolPeer::at(member).reconnect())?;
        self.state.lock().member_ids.record_generation(member, header, self.generations())?;
        let cluster = self.state.lock().member_ids.cluster;
        if cluster.is_valid() && cluster.0 == header.cluster_id {
            // Before the version, so that a process which knows of the rise has the credential.
            if let Some((tracker, access)) = CredentialTracker::of_process().zip(header.peer_access.clone()) {
                tracker.observe(access);
            }
            self.versions.observe(VersionState::of_header(header));
            // It has started on a copy of its directory from before the rise.
            self.versions.refusal(member, PeerRelease::from_wire(header.release)).map_or(Ok(()), Err)?;
        }
        if !header.refused && header.leader != 0 {
            self.leader.send_if_modified(|known| std::mem::replace(known, header.leader) != header.leader);
        }
        if header.copy {
            self.is_copy.send_replace(true);
        }
        Ok(())
    }

    /// Asks the process at `member` who it is. Returns an error message if it belongs to another cluster.
    pub(crate) async fn check_foreign_cluster(&self, member: &str) -> Option<String> {
        let header =
            timeout(plus_round_trips(LEADER_QUERY_TIMEOUT), header_of(self.channel_to(member))).await.ok()??;
        self.record_member(member, &header).err()
    }

    /// Calls the leader. `send` makes one attempt at one member, with a [signed](Self::signed) request.
    ///
    /// # Errors
    /// If no leader responds before the deadline, or the leader rejects the call.
    pub async fn call<R, F>(
        &self,
        repeat: CallRetryPolicy,
        deadline: Instant,
        send: impl Fn(PeerChannel) -> F,
        header: impl Fn(&R) -> Option<&PlacementHeader>,
    ) -> Result<R, ClientError>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let mut backoff = BACKOFF;
        let mut tries = 0;
        loop {
            let (member, channel) = self.channel();
            let last = match self.attempt(repeat, deadline, &member, send(channel.clone().until(deadline))).await {
                Ok(response) => {
                    let header = header(&response);
                    if let Err(why) = header.map_or(Ok(()), |header| self.record_member(&member, header)) {
                        self.on_member_failed(&member);
                        why
                    } else if let Some(refused) = header.filter(|header| header.refused) {
                        self.on_not_leader(&member, &refused.not_leader);
                        format!("{member} is not the leader")
                    } else {
                        self.response_count.fetch_add(1, Ordering::Relaxed);
                        return Ok(response);
                    }
                }
                Err(status) if status.code() == Code::Unimplemented => match self.leads(&member, channel).await {
                    Ok(()) => return Err(ClientError::Refused(status)),
                    Err(why) => why,
                },
                Err(status) if may_try_again(repeat, &status) => {
                    self.relay_routes.report_unreachable(&member);
                    self.on_member_failed(&member);
                    format!("{member}: {}", explain(&status))
                }
                Err(status) if status.code() != Code::FailedPrecondition => return Err(ClientError::Refused(status)),
                Err(status) => match self.check_foreign_cluster(&member).await {
                    Some(why) => {
                        self.on_member_failed(&member);
                        why
                    }
                    None => return Err(ClientError::Refused(status)),
                },
            };
            tries += 1;
            let endpoints = self.endpoints();
            if Instant::now() + backoff.pause() >= deadline {
                return Err(ClientError::Unreachable { endpoints: endpoints.join(", "), last });
            }
            if tries % (endpoints.len() + 1) == 0 {
                tokio::time::sleep(backoff.advance()).await;
            }
        }
    }

    /// Checks that `member`, which does not support a call, leads. Only the leader's version decides what placement supports.
    /// If `member` does not lead, another one is asked next.
    ///
    /// # Errors
    /// It does not lead, or does not say so.
    async fn leads(&self, member: &str, channel: PeerChannel) -> Result<(), String> {
        let asked =
            timeout(plus_round_trips(LEADER_QUERY_TIMEOUT), Grpc::new(channel).get_status(StatusRequest {})).await;
        let why = match asked {
            Ok(Ok(answer)) => {
                let header = answer.into_inner().header.unwrap_or_default();
                match self.record_member(member, &header) {
                    Ok(()) if header.refused => {
                        self.on_not_leader(member, &header.not_leader);
                        return Err(format!("{member} is not the leader"));
                    }
                    Ok(()) => return Ok(()),
                    Err(why) => why,
                }
            }
            Ok(Err(status)) if status.code() == Code::Unimplemented => no_member(member),
            Ok(Err(status)) => format!("{member}: {}", explain(&status)),
            Err(_) => format!("{member} does not report whether it is the leader"),
        };
        self.on_member_failed(member);
        Err(why)
    }

    /// Sends a call to `member` once. If the call may be repeated, it is abandoned as soon as there is another way.
    async fn attempt<R>(
        &self,
        repeat: CallRetryPolicy,
        deadline: Instant,
        member: &str,
        call: impl Future<Output = Result<Response<R>, Status>>,
    ) -> Result<R, Status> {
        if repeat == CallRetryPolicy::IfNotDone {
            let late = |_| Err(Status::deadline_exceeded("no response in time; the request may have been executed"));
            return timeout_at(deadline, call).await.unwrap_or_else(late).map(Response::into_inner);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let until = deadline.min(Instant::now() + ATTEMPT.max(left / 2));
        let answer =
            self.await_response(member, until, call).await.map_err(|why| Status::unavailable(format!("it {why}")))?;
        answer.map(Response::into_inner)
    }

    /// Waits for `member`'s answer to a call that may be repeated.
    ///
    /// # Errors
    /// There is none `until` then, or it is late and there is another way.
    pub(crate) async fn await_response<T>(
        &self,
        member: &str,
        until: Instant,
        call: impl Future<Output = T>,
    ) -> Result<T, String> {
        let via = self.relay_routes.via(member);
        let other_way = async {
            tokio::time::sleep(DOUBT).await;
            self.relay_routes.report_unreachable(member);
            tokio::select! {
                biased;
                leader = self.successor(member) => format!("{leader} is now the leader"),
                () = self.relay_routes.bypassed(member, via.as_deref()) => "another member can reach it".to_owned(),
            }
        };
        tokio::select! {
            biased;
            answer = timeout_at(until, call) => answer.map_err(|_| "does not respond".to_owned()),
            way = other_way => Err(format!("does not respond, and {way}")),
        }
    }

    /// Returns as soon as another member names a leader that is not `silent`. That leader is asked next.
    async fn successor(&self, silent: &str) -> String {
        if !self.state.lock().member_ids.knows(silent) {
            // If it is only slow, it says who it is. That is needed because the other members may know it by another address.
            self.check_foreign_cluster(silent).await;
        }
        let mut polls = 0;
        loop {
            let mut asked = JoinSet::new();
            for member in self.endpoints().into_iter().filter(|member| member != silent) {
                let channel = self.channel_to(&member);
                asked.spawn(async move {
                    (member, timeout(plus_round_trips(LEADER_QUERY_TIMEOUT), header_of(channel)).await.ok().flatten())
                });
            }
            while let Some(answer) = asked.join_next().await {
                let Ok((member, Some(header))) = answer else { continue };
                if let Some(leader) = self.leader_by(member, header)
                    && !self.state.lock().member_ids.is_at(silent, &leader)
                {
                    self.learn_leader(&leader.address);
                    return leader.address;
                }
            }
            polls = FAST_POLLS.min(polls + 1);
            tokio::time::sleep(if polls < FAST_POLLS { POLL_INTERVAL } else { POLL_INTERVAL * 10 }).await;
        }
    }

    fn leader_by(&self, member: String, header: PlacementHeader) -> Option<PlacementLeaderHint> {
        self.record_member(&member, &header).ok()?;
        let address = if header.refused { header.not_leader } else { member };
        (!address.is_empty()).then_some(PlacementLeaderHint { address, id: header.leader })
    }
}

/// A member's header, which says who it is and who leads.
async fn header_of(channel: PeerChannel) -> Option<PlacementHeader> {
    Grpc::new(channel).get_status(StatusRequest {}).await.ok()?.into_inner().header
}

/// No placement member has answered at `address`: drops the connection, and returns the error.
pub(crate) fn no_member(address: &str) -> String {
    PoolPeer::at(address).reconnect();
    format!(
        "the process at {address} is not a placement member: use the peer addresses of placement members (their --listen-peer-urls), not \
         client addresses"
    )
}

fn may_try_again(repeat: CallRetryPolicy, status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => repeat == CallRetryPolicy::Freely || was_not_taken(status),
        Code::Cancelled | Code::Unknown | Code::DeadlineExceeded => repeat == CallRetryPolicy::Freely,
        _ => false,
    }
}

/// Whether a call was certainly not executed: the member said that it is not ready, or there was no connection. A call whose connection is
/// lost while it runs has the same status code.
fn was_not_taken(status: &Status) -> bool {
    let mut cause = status.source();
    let said_so = cause.is_none();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    said_so
}

#[cfg(test)]
mod tests;
