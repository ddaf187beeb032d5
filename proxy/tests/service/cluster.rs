//! Runs a proxy in front of a [`World`]: a placement server on loopback with routes, numbers and heartbeats, the stores
//! in the proxy's process or behind connections. Stalls of the machine do not advance the proxy's clock.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_common::budget::{MemoryBudget, MemoryCharge};
use braid_control::pb::admin_server::{Admin, AdminServer};
use braid_control::pb::backup_state_server::{BackupState, BackupStateServer};
use braid_control::pb::users_server::{Users, UsersServer};
use braid_control::pb::*;
use braid_placement_client::{PlacementClient, RevisionClient, RevisionClientConfig};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::MemberListRequest;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::members_server::{Members, MembersServer};
use braid_proto::pb::placement_server::{Placement, PlacementServer};
use braid_proto::pb::sequencer_server::{Sequencer, SequencerServer};
use braid_proto::pb::*;
use braid_proxy::config::CALL_BYTES;
use braid_proxy::port::serve::accept::ClientAcceptor;
use braid_proxy::{Proxy, ProxyConfig};
use braid_store_client::RegionClient;
use braid_store_client::stores::ConnectionPolicy;
use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};

use crate::client::Client;
use crate::feeds;
use crate::process::Process;
use crate::world::World;

pub const CLUSTER: ClusterId = ClusterId(77);
pub const MEMBER: u64 = 5;
pub const GRACE: Duration = Duration::from_secs(5);

/// A running proxy and its surroundings.
pub struct Cluster {
    pub world: Arc<World>,
    pub placement: Arc<FakePlacement>,
    pub proxy: Proxy,
    pub budget: MemoryBudget,
    pub address: SocketAddr,
    pub serving: JoinHandle<()>,
    placement_process: Process,
    _feeds: Option<Process>,
    pub numbers: Arc<RevisionClient>,
}

impl Cluster {
    /// All stores in the proxy's process. Waits for placement's first heartbeat, which sets the term in response headers.
    pub async fn local(cuts: &[&str]) -> Self {
        let cluster = Self::start(World::new(cuts), &[1, 2, 3], HashMap::new(), |_| {}).await;
        let mut members = ClusterClient::new(cluster.channel().await);
        members.member_list(MemberListRequest { linearizable: true }).await.expect("placement answers");
        cluster
    }

    /// All stores in the proxy's process, and watches hear from them.
    pub async fn watched(cuts: &[&str]) -> Self {
        let world = World::new(cuts);
        let feeds = feeds::serve(&world);
        // Stores of the proxy's process are not called there, but followed.
        let addresses = (1..=3).map(|store| (store, feeds.address.to_string())).collect();
        let mut cluster = Self::start(world, &[1, 2, 3], addresses, |_| {}).await;
        cluster._feeds = Some(feeds);
        cluster
    }

    /// All stores in the proxy's process; requests are tried only for `timeout`.
    pub async fn impatient(timeout: Duration) -> Self {
        let configure = |config: &mut ProxyConfig| config.request_timeout = timeout;
        Self::start(World::new(&[]), &[1, 2, 3], HashMap::new(), configure).await
    }

    /// Placement has never answered.
    pub async fn silent(world: Arc<World>, configure: impl FnOnce(&mut ProxyConfig)) -> Self {
        Self::begin(world, &[1, 2, 3], HashMap::new(), MemoryBudget::default(), configure, Process::kill).await
    }

    /// `local` stores in the proxy's process, the others at their addresses.
    pub async fn start(
        world: Arc<World>,
        local: &[u64],
        remote: HashMap<u64, String>,
        configure: impl FnOnce(&mut ProxyConfig),
    ) -> Self {
        Self::begin(world, local, remote, MemoryBudget::default(), configure, |_| {}).await
    }

    /// All stores in the proxy's process, which has memory for so many `calls` at a time, and for any number of connections.
    pub async fn with_room_for(calls: usize, world: Arc<World>) -> Self {
        let budget = MemoryBudget::with_total(calls * CALL_BYTES, MemoryBudget::default().total());
        Self::begin(world, &[1, 2, 3], HashMap::new(), budget, |_| {}, |_| {}).await
    }

    async fn begin(
        world: Arc<World>,
        local: &[u64],
        remote: HashMap<u64, String>,
        budget: MemoryBudget,
        configure: impl FnOnce(&mut ProxyConfig),
        before: impl FnOnce(&mut Process),
    ) -> Self {
        braid_test_clock::ignore_stalls();
        let placement = Arc::new(FakePlacement {
            world: Arc::clone(&world),
            remote,
            routes_asked: AtomicU64::new(0),
            heartbeats: AtomicU64::new(0),
            word: Mutex::new(word()),
            user_pages: Mutex::default(),
            held_revision: watch::Sender::new(0),
            bound_delay: Arc::default(),
            bounds_asked: watch::Sender::new(()),
        });
        let mut placement_process = serve_placement(Arc::clone(&placement));
        before(&mut placement_process);
        let client = Arc::new(PlacementClient::new(vec![placement_process.address.to_string()]));
        let numbers = RevisionClient::start(RevisionClientConfig::new(1, CLUSTER.0), Arc::clone(&client), None);
        let mut config = ProxyConfig { watch_shards: 2, ..ProxyConfig::new(CLUSTER, MEMBER, "p1") };
        config.client_urls = vec!["http://127.0.0.1:2379".to_owned()];
        config.peer_urls = vec!["http://127.0.0.1:2380".to_owned()];
        configure(&mut config);
        let regions =
            RegionClient::with_policy(CLUSTER, Arc::clone(&client), ConnectionPolicy::Warm(2), budget.clone());
        local.iter().for_each(|id| regions.add_local(StoreId(*id), world.store(*id)));
        let proxy = Proxy::start(config, client, Arc::clone(&numbers), regions);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let serving =
            tokio::spawn(proxy.serve(Box::pin(std::future::ready(ClientAcceptor::at(listener, None))), GRACE));
        Self { world, placement, proxy, budget, address, serving, placement_process, _feeds: None, numbers }
    }

    pub async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://{}", self.address)).expect("an address");
        endpoint.connect().await.expect("the proxy listens")
    }

    /// Takes all of the budget that large requests may use, but for `bytes`.
    pub fn leave_memory(&self, bytes: usize) -> MemoryCharge {
        self.budget.take_anyway(self.budget.limit() / 8 * 7 - bytes)
    }

    pub async fn client(&self) -> Client {
        Client::new(self.channel().await)
    }

    /// Ends placement; what was learned from it stays.
    pub fn kill_placement(&mut self) {
        self.placement_process.kill();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.proxy.stop();
        self.numbers.stop();
    }
}

fn serve_placement(placement: Arc<FakePlacement>) -> Process {
    let router = Server::builder()
        .add_service(PlacementServer::from_arc(Arc::clone(&placement)))
        .add_service(SequencerServer::from_arc(Arc::clone(&placement)))
        .add_service(MembersServer::from_arc(Arc::clone(&placement)))
        .add_service(UsersServer::from_arc(Arc::clone(&placement)))
        .add_service(BackupStateServer::from_arc(Arc::clone(&placement)))
        .add_service(AdminServer::from_arc(placement));
    Process::start("127.0.0.1:0", router)
}

/// Placement, sequencer and admin of a [`World`].
pub struct FakePlacement {
    world: Arc<World>,
    remote: HashMap<u64, String>,
    routes_asked: AtomicU64,
    heartbeats: AtomicU64,
    /// What proxies are told; they themselves are on the list anyway.
    pub word: Mutex<ProxyHeartbeatResponse>,
    /// If set, proxies have to read these rows of users and roles as a page.
    pub user_pages: Mutex<Option<Vec<UserRow>>>,
    /// The revision of the last hold on history.
    pub held_revision: watch::Sender<i64>,
    /// How long a request for a bound is under way before the sequencer answers it.
    pub bound_delay: Arc<Mutex<Duration>>,
    /// Changes when such a request is sent.
    pub bounds_asked: watch::Sender<()>,
}

/// Another proxy, which leads.
fn word() -> ProxyHeartbeatResponse {
    ProxyHeartbeatResponse {
        members: vec![ProxyMember {
            is_learner: false,
            member_id: 6,
            name: "p2".into(),
            client_urls: vec!["http://other:2379".into()],
            peer_urls: vec![],
        }],
        leader_member: 6,
        raft_term: 9,
        raft_index: 1234,
        ..Default::default()
    }
}

impl FakePlacement {
    /// How often routes were asked for.
    pub fn routes_asked(&self) -> u64 {
        self.routes_asked.load(Ordering::Relaxed)
    }

    /// How many heartbeats have arrived, answered or not.
    pub fn heartbeats(&self) -> u64 {
        self.heartbeats.load(Ordering::Relaxed)
    }

    fn header(&self) -> Option<PlacementHeader> {
        Some(PlacementHeader { cluster_id: CLUSTER.0, ..Default::default() })
    }
}

#[tonic::async_trait]
impl Placement for FakePlacement {
    async fn get_routes(&self, request: Request<RouteRequest>) -> Result<Response<RouteResponse>, Status> {
        self.routes_asked.fetch_add(1, Ordering::Relaxed);
        let request = request.into_inner();
        let not_ready = self.world.not_ready();
        if !not_ready.is_empty() {
            return Ok(Response::new(RouteResponse { header: self.header(), not_ready, ..Default::default() }));
        }
        let after = |region: &Region| region.end.is_empty() || region.end > request.key;
        let routes = self.world.routes().into_iter().filter(|(region, _)| after(region)).take(request.limit as usize);
        let routes = routes.map(|(region, leader)| Route { region: Some(region), leader_store: leader.0 }).collect();
        let store =
            |(id, peer_addr): (&u64, &String)| Store { id: *id, peer_addr: peer_addr.clone(), ..Default::default() };
        let stores = self.remote.iter().map(store).collect();
        Ok(Response::new(RouteResponse { header: self.header(), routes, stores, not_ready, stores_version: 0 }))
    }

    async fn proxy_heartbeat(
        &self,
        request: Request<ProxyHeartbeatRequest>,
    ) -> Result<Response<ProxyHeartbeatResponse>, Status> {
        self.heartbeats.fetch_add(1, Ordering::Relaxed);
        self.world.answers_heartbeats().await;
        let request = request.into_inner();
        let myself = ProxyMember {
            is_learner: false,
            member_id: request.member_id,
            name: request.name,
            client_urls: request.client_urls,
            peer_urls: request.peer_urls,
        };
        let mut word = self.word.lock();
        let mut members = word.members.clone();
        members.insert(0, myself);
        let can_lead = members.iter().any(|member| member.member_id == request.lead_member);
        if can_lead {
            word.leader_member = request.lead_member;
        }
        let not_led = (request.lead_member != 0 && !can_lead).then(|| error::BAD_LEADER_TRANSFEREE.into());
        Ok(Response::new(ProxyHeartbeatResponse { header: self.header(), members, not_led, ..word.clone() }))
    }

    async fn register_store(
        &self,
        _: Request<RegisterStoreRequest>,
    ) -> Result<Response<RegisterStoreResponse>, Status> {
        Err(Status::unimplemented("not for proxies"))
    }

    async fn store_heartbeat(
        &self,
        _: Request<StoreHeartbeatRequest>,
    ) -> Result<Response<StoreHeartbeatResponse>, Status> {
        Err(Status::unimplemented("not for proxies"))
    }

    async fn compact(&self, request: Request<CompactRequest>) -> Result<Response<CompactResponse>, Status> {
        let error = self.world.compact(request.into_inner().revision).err().map(Into::into);
        let (revision, _) = self.world.bound();
        Ok(Response::new(CompactResponse { header: self.header(), revision, error }))
    }

    async fn await_dropped(
        &self,
        request: Request<AwaitDroppedRequest>,
    ) -> Result<Response<AwaitDroppedResponse>, Status> {
        self.world.dropped(request.into_inner().revision).await;
        Ok(Response::new(AwaitDroppedResponse { header: self.header() }))
    }

    async fn get_status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let (compacted, before) = self.world.compactions();
        let status = StatusResponse { compacted, compacted_before: Some(before), ..Default::default() };
        Ok(Response::new(StatusResponse { header: self.header(), ..status }))
    }
}

#[tonic::async_trait]
impl Sequencer for FakePlacement {
    type NumberStream = BoxStream<'static, Result<NumberResponse, Status>>;

    async fn number(&self, request: Request<Streaming<NumberRequest>>) -> Result<Response<Self::NumberStream>, Status> {
        let (world, delay, asked) = (Arc::clone(&self.world), Arc::clone(&self.bound_delay), self.bounds_asked.clone());
        let responses = request.into_inner().then(move |request| {
            let (world, delay) = (Arc::clone(&world), *delay.lock());
            asked.send_replace(());
            async move {
                let request = request?;
                assert_eq!(request.count, 0, "a proxy only asks for bounds");
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                let (base, compacted) = world.bound();
                Ok(NumberResponse { seq: request.seq, epoch: 1, base, count: 0, compacted, ..Default::default() })
            }
        });
        Ok(Response::new(responses.boxed()))
    }
}

#[tonic::async_trait]
impl Members for FakePlacement {
    async fn get_member(&self, _: Request<MemberRequest>) -> Result<Response<MemberResponse>, Status> {
        Err(Status::unimplemented("not for proxies"))
    }

    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(Status::unimplemented("not for proxies"))
    }

    async fn share_chronicle(&self, _: Request<EventLogCopy>) -> Result<Response<EventLogCopy>, Status> {
        Err(Status::unimplemented("not for proxies"))
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersResponse>, Status> {
        let mut word = self.word.lock();
        let error = match request.into_inner().change {
            Some(Change::Lower(alarm)) => {
                word.alarms.retain(|raised| *raised != alarm);
                None
            }
            Some(Change::Remove(id)) => {
                let listed = word.members.len();
                word.members.retain(|member| member.member_id != id);
                (word.members.len() == listed).then(|| error::MEMBER_NOT_FOUND.into())
            }
            _ => return Err(Status::unimplemented("not for these tests")),
        };
        Ok(Response::new(ChangeMembersResponse { header: self.header(), error, ..Default::default() }))
    }
}

/// There are no users, and authentication is off.
#[tonic::async_trait]
impl BackupState for FakePlacement {
    async fn hold_history(
        &self,
        request: Request<HoldHistoryRequest>,
    ) -> Result<Response<HoldHistoryResponse>, Status> {
        self.held_revision.send_replace(request.get_ref().revision);
        Ok(Response::new(HoldHistoryResponse { header: self.header() }))
    }

    async fn hold_for_destination(
        &self,
        _: Request<DestinationHoldRequest>,
    ) -> Result<Response<DestinationHoldResponse>, Status> {
        Err(Status::unimplemented("not for these tests"))
    }

    async fn checkpoint_restore(
        &self,
        _: Request<CheckpointRestoreRequest>,
    ) -> Result<Response<CheckpointRestoreResponse>, Status> {
        Err(Status::unimplemented("not for these tests"))
    }
}

#[tonic::async_trait]
impl Users for FakePlacement {
    async fn change_users(&self, _: Request<ChangeUsersRequest>) -> Result<Response<ChangeUsersResponse>, Status> {
        let error = Some(error::ROOT_USER_NOT_EXIST.into());
        Ok(Response::new(ChangeUsersResponse { header: self.header(), error }))
    }

    async fn follow_users(
        &self,
        request: Request<FollowUsersRequest>,
    ) -> Result<Response<FollowUsersResponse>, Status> {
        let request = request.into_inner();
        if request.version.is_some() && !request.at_once {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let needs_pages = self.user_pages.lock().is_some();
        Ok(Response::new(FollowUsersResponse { header: self.header(), whole: true, needs_pages, ..Default::default() }))
    }

    async fn read_users(&self, _: Request<ReadUsersRequest>) -> Result<Response<ReadUsersResponse>, Status> {
        let rows = self.user_pages.lock().clone().unwrap_or_default();
        Ok(Response::new(ReadUsersResponse { header: self.header(), rows, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Admin for FakePlacement {
    async fn store_list(&self, _: Request<StoreListRequest>) -> Result<Response<StoreListResponse>, Status> {
        let state = StoreState { state: "up".into(), ..Default::default() };
        Ok(Response::new(StoreListResponse { header: self.header(), stores: vec![state], ..Default::default() }))
    }

    async fn region_list(&self, request: Request<RegionListRequest>) -> Result<Response<RegionListResponse>, Status> {
        if request.get_ref().end < request.get_ref().start {
            return Err(Status::invalid_argument("no such range"));
        }
        let state = |(region, leader): (Region, StoreId)| RegionState {
            report: Some(RegionReport { region: Some(region), ..Default::default() }),
            leader_store: leader.0,
            operator: None,
        };
        let regions = self.world.routes().into_iter().map(state).collect();
        Ok(Response::new(RegionListResponse { header: self.header(), regions }))
    }

    async fn region_split(&self, request: Request<AdminSplitRequest>) -> Result<Response<AdminSplitResponse>, Status> {
        let failed = format!("cannot split at {:?}", request.into_inner().key);
        Ok(Response::new(AdminSplitResponse { header: self.header(), failed, ..Default::default() }))
    }

    async fn region_transfer_leader(
        &self,
        request: Request<AdminTransferLeaderRequest>,
    ) -> Result<Response<AdminTransferLeaderResponse>, Status> {
        let request = request.into_inner();
        self.world.lead(request.region_id, request.to_store);
        Ok(Response::new(AdminTransferLeaderResponse { header: self.header(), failed: String::new() }))
    }

    async fn recover(&self, _: Request<RecoverRequest>) -> Result<Response<RecoverResponse>, Status> {
        Ok(Response::new(RecoverResponse { header: self.header(), ..Default::default() }))
    }

    async fn store_set(&self, _: Request<StoreSetRequest>) -> Result<Response<StoreSetResponse>, Status> {
        Ok(Response::new(StoreSetResponse { header: self.header(), ..Default::default() }))
    }

    async fn store_remove(&self, _: Request<StoreRemoveRequest>) -> Result<Response<StoreRemoveResponse>, Status> {
        Ok(Response::new(StoreRemoveResponse { header: self.header(), ..Default::default() }))
    }

    async fn region_plan(&self, _: Request<RegionPlanRequest>) -> Result<Response<RegionPlanResponse>, Status> {
        Ok(Response::new(RegionPlanResponse { header: self.header(), ..Default::default() }))
    }

    async fn dry_run(&self, _: Request<DryRunRequest>) -> Result<Response<DryRunResponse>, Status> {
        Ok(Response::new(DryRunResponse { header: self.header(), ..Default::default() }))
    }

    async fn scatter(&self, _: Request<ScatterRequest>) -> Result<Response<ScatterResponse>, Status> {
        Ok(Response::new(ScatterResponse { header: self.header(), ..Default::default() }))
    }

    async fn scheduler_list(
        &self,
        _: Request<SchedulerListRequest>,
    ) -> Result<Response<SchedulerListResponse>, Status> {
        Ok(Response::new(SchedulerListResponse { header: self.header(), ..Default::default() }))
    }

    async fn scheduler_set(&self, _: Request<SchedulerSetRequest>) -> Result<Response<SchedulerSetResponse>, Status> {
        Ok(Response::new(SchedulerSetResponse { header: self.header(), ..Default::default() }))
    }

    async fn quota_list(&self, _: Request<QuotaListRequest>) -> Result<Response<QuotaListResponse>, Status> {
        Ok(Response::new(QuotaListResponse { header: self.header(), ..Default::default() }))
    }

    async fn upgrade_status(
        &self,
        _: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatusResponse>, Status> {
        Ok(Response::new(UpgradeStatusResponse { header: self.header(), ..Default::default() }))
    }

    async fn peer_credential(
        &self,
        _: Request<braid_control::pb::PeerCredentialRequest>,
    ) -> Result<Response<braid_control::pb::PeerCredentialResponse>, Status> {
        Ok(Response::new(braid_control::pb::PeerCredentialResponse { header: self.header(), ..Default::default() }))
    }

    async fn upgrade_hold(&self, _: Request<UpgradeHoldRequest>) -> Result<Response<UpgradeHoldResponse>, Status> {
        Ok(Response::new(UpgradeHoldResponse { header: self.header(), ..Default::default() }))
    }

    async fn upgrade_finalize(
        &self,
        _: Request<UpgradeFinalizeRequest>,
    ) -> Result<Response<UpgradeFinalizeResponse>, Status> {
        Ok(Response::new(UpgradeFinalizeResponse { header: self.header(), ..Default::default() }))
    }

    async fn operator_list(&self, _: Request<OperatorListRequest>) -> Result<Response<OperatorListResponse>, Status> {
        Ok(Response::new(OperatorListResponse { header: self.header(), ..Default::default() }))
    }

    async fn operator_cancel(
        &self,
        _: Request<OperatorCancelRequest>,
    ) -> Result<Response<OperatorCancelResponse>, Status> {
        Ok(Response::new(OperatorCancelResponse { header: self.header(), ..Default::default() }))
    }

    async fn balance(&self, _: Request<BalanceRequest>) -> Result<Response<BalanceResponse>, Status> {
        Ok(Response::new(BalanceResponse { header: self.header(), ..Default::default() }))
    }

    async fn calls(&self, _: Request<CallsRequest>) -> Result<Response<CallsResponse>, Status> {
        Err(Status::unimplemented("no such call"))
    }

    async fn slow_requests(&self, _: Request<SlowRequestsRequest>) -> Result<Response<SlowRequestsResponse>, Status> {
        Err(Status::unimplemented("no such call"))
    }

    async fn load(&self, _: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        Err(Status::unimplemented("no such call"))
    }

    async fn events(&self, _: Request<EventsRequest>) -> Result<Response<EventsResponse>, Status> {
        Err(Status::unimplemented("no such call"))
    }

    async fn vitals(&self, _: Request<VitalsRequest>) -> Result<Response<VitalsResponse>, Status> {
        Err(Status::unimplemented("no such call"))
    }

    async fn heat(&self, _: Request<HeatRequest>) -> Result<Response<HeatResponse>, Status> {
        Ok(Response::new(HeatResponse { header: self.header(), ..Default::default() }))
    }

    async fn health(&self, _: Request<HealthRequest>) -> Result<Response<HealthResponse>, Status> {
        Ok(Response::new(HealthResponse { header: self.header(), ..Default::default() }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(StatusResponse { header: self.header(), bootstrapped: true, ..Default::default() }))
    }
}
