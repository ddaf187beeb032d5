//! One placement member: opens its raft host, follows changes of its role, and serves while it leads.

use std::any::Any;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use braid_auth::AuthStore;
use braid_common::generation::GenerationTracker;
use braid_common::version_tracker::VersionTracker;
use braid_control::pb::admin_server::AdminServer;
use braid_control::pb::backup_state_server::BackupStateServer;
use braid_control::pb::comparison_server::ComparisonServer;
use braid_control::pb::users_server::UsersServer;
use braid_host::config::{HostConfig, HostTiming};
use braid_host::transport::AddressBook;
use braid_host::{Host, Inbound, Transport};
use braid_planner::REPLICAS_MAX;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, PeerId, Term};
use braid_proto::pb::credentials_server::CredentialsServer;
use braid_proto::pb::insight_server::InsightServer;
use braid_proto::pb::members_server::MembersServer;
use braid_proto::pb::placement_server::PlacementServer;
use braid_proto::pb::sequencer_server::SequencerServer;
use braid_proto::pb::{Domain, LeaderCause, MemberList, Peer, ProxyMember, Region, RegionEpoch};
use braid_proto::service::InProcessSequencer;
use braid_world::world;
use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tonic::service::Routes;

use crate::backups::BackupService;
use crate::compaction::{self, AutoCompaction};
use crate::context::member_client::{GrpcMemberRpc, MemberRpc};
use crate::context::member_dir::MemberDir;
use crate::context::member_list::{MEMBERS_MAX, MemberConfig};
use crate::context::planning_thread::PlanningThread;
use crate::context::store_admin::{GrpcOrders, MESSAGE_BYTES_MAX, StoreOrders};
use crate::context::{PlacementContext, StartConfig};
use crate::diagnostics::event_recorder::{observe, replicate};
use crate::diagnostics::insight::InsightService;
use crate::diagnostics::last_hour::LastHour;
use crate::membership::error::PlacementError;
use crate::membership::service::MembersService;
use crate::membership::{self, InboundFilter, Participation, force_new_cluster, stale_member};
use crate::regions::bootstrap::BootstrapPlan;
use crate::regions::dispatch::{self, DispatchConfig};
use crate::regions::replica_check::schedule::CheckSchedule;
use crate::regions::replica_check::service::ComparisonService;
use crate::regions::{init_cluster, replica_check};
use crate::sequencer::service::SequencerService;
use crate::service::admin::audit::AuditedAdmin;
use crate::service::{AdminService, PlacementService, RelayService};
use crate::state::state_machine::{
    MEMTABLE_BYTES, PlacementReplica, PlacementRole, PlacementStateMachine, REGION, random_run_id,
};
use crate::users::auth_versions::Followers;
use crate::users::credentials::CredentialService;
use crate::users::service::UserService;
use crate::{unsafe_recovery, upgrade, users};

#[cfg(test)]
mod tests;

/// How often the leader does what depends on time.
const TICK: Duration = Duration::from_millis(200);
/// How long a leader that is stopping tries to record its last revision. That needs a majority.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader that is stopping tries to transfer leadership to each of the other members.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the store of a stopping server waits for the sequencer to move first.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How many regions a cluster can start with: their peers and ranges are one entry of the log.
const FIRST_REGIONS_MAX: usize = 20_000;
/// The block cache of a member's database. Small, because its state is small.
const CACHE_BYTES: usize = 8 << 20;
/// Members' logs are small too, and a new member should not need a snapshot after a busy minute.
const LOG_PURGE_BYTES: u64 = 64 << 20;

#[derive(Clone, Debug)]
pub struct PlacementConfig {
    pub dir: PathBuf,
    pub cluster_id: ClusterId,
    pub member_id: u64,
    /// All members: up to [`MEMBERS_MAX`], unless the cluster has more already.
    pub members: Vec<MemberConfig>,
    /// Whether this start may create the cluster, if no member has done so.
    pub new: bool,
    /// Whether the member was added to a running cluster, and this directory is its first.
    pub added: bool,
    /// Replicas of each region in a new cluster. If this is more than the default of 3, the cluster keeps it as its setting.
    pub replicas: usize,
    /// In a growing cluster, how many replicas each region gets once there are enough stores, unless it has a setting of its own.
    pub replicas_max: usize,
    /// Whether the operator has chosen these numbers. Otherwise the replication factor follows the cluster's growth.
    pub has_replicas_flag: bool,
    /// Whether peer URLs have `https://`.
    pub has_peer_tls: bool,
    /// The internal keys at which the key space is split when the cluster starts.
    pub split_keys: Vec<Bytes>,
    /// The version of a new cluster.
    pub first_version: ClusterVersion,
    /// What the process knows of the cluster version, and has saved in its data directory.
    pub versions: VersionTracker,
    pub auto_compaction: AutoCompaction,
    /// When to compare the replicas of all regions.
    pub replica_check: CheckSchedule,
}

/// Values that tests change in order to run faster.
#[derive(Clone, Copy, Debug)]
struct PlacementTuning {
    timing: HostTiming,
    /// How many log entries are kept for members that lag behind: on an idle cluster, the windows of some hours.
    log_keep_entries: u64,
    /// Changes the initial configuration of the schedulers.
    setup: fn(&mut DispatchConfig),
}

impl Default for PlacementTuning {
    fn default() -> Self {
        Self { timing: HostTiming::default(), log_keep_entries: 20_000, setup: |_| {} }
    }
}

/// A running placement member.
pub struct PlacementDriver {
    host: Arc<Host>,
    context: Arc<PlacementContext>,
    gate: Arc<InboundFilter>,
    participation: Arc<Participation>,
    followers: Arc<Followers>,
    insight: Arc<InsightService>,
    planning: PlanningThread,
    leader: JoinHandle<()>,
    /// Keeps the member in its group.
    keeping: JoinHandle<()>,
}

impl PlacementDriver {
    /// Opens the member's directory and takes part in its group: at once if the directory says that it does, otherwise in the background,
    /// as soon as it is known how (`membership`). The member's services must be served meanwhile, because the other members ask it.
    /// `addresses` has the other members' addresses, which may change, and `generations` what the process knows of recoveries.
    ///
    /// # Errors
    /// The directory belongs to another cluster or member, is in use, or is damaged; or the configuration is wrong.
    pub async fn open(
        config: PlacementConfig,
        transport: Arc<dyn Transport>,
        addresses: AddressBook,
        generations: GenerationTracker,
    ) -> Result<Self, PlacementError> {
        let others = Arc::new(GrpcMemberRpc::new(config.cluster_id, addresses));
        let (cluster_id, heard) = (config.cluster_id, generations.clone());
        let orders = |replica| Arc::new(GrpcOrders { cluster_id, replica, generations: heard }) as Arc<dyn StoreOrders>;
        Self::open_with(config, transport, orders, others, generations, PlacementTuning::default()).await
    }

    async fn open_with(
        config: PlacementConfig,
        transport: Arc<dyn Transport>,
        orders: impl FnOnce(Arc<PlacementReplica>) -> Arc<dyn StoreOrders>,
        others: Arc<dyn MemberRpc>,
        generations: GenerationTracker,
        tuning: PlacementTuning,
    ) -> Result<Self, PlacementError> {
        let plan = check(&config)?;
        let mut setup = DispatchConfig::new(config.replicas.min(config.replicas_max));
        setup.has_replicas_flag = config.has_replicas_flag;
        setup.replica_check = config.replica_check;
        setup.has_auto_compaction = config.auto_compaction != AutoCompaction::Off;
        (tuning.setup)(&mut setup);
        let replica = PlacementReplica::new(config.member_id, random_run_id());
        let member_dir = open_member_dir(&config).await?;
        let start = StartConfig {
            founders: config.members.clone(),
            replicas_max: config.replicas_max,
            has_peer_tls: config.has_peer_tls,
            plan,
            first_version: config.first_version,
            opened_ms: world::unix_ms(),
        };
        let context = Arc::new(PlacementContext::new(
            config.cluster_id,
            config.member_id,
            start,
            setup,
            Arc::clone(&replica),
            orders(Arc::clone(&replica)),
            member_dir,
            others,
            generations,
            config.versions.clone(),
        ));
        force_new_cluster::announce(&context)?;
        let observed = Arc::downgrade(&context);
        replica.set_observer(Box::new(move |role| {
            if let Some(context) = observed.upgrade() {
                observe(&context, role);
            }
        }));
        let host = Arc::new(open_host(&config, PlacementStateMachine(Arc::clone(&replica)), transport, tuning).await?);
        context.host.get_or_init(|| Arc::downgrade(&host));
        let founded = replica.read(|state| state.cluster_id());
        if founded.is_valid() && founded != config.cluster_id {
            return Err(PlacementError::Config(format!(
                "{} belongs to cluster {founded}, not to {}: start the member with its own data directory, or with an empty one",
                config.dir.display(),
                config.cluster_id
            )));
        }
        let gate = Arc::new(InboundFilter::new(host.inbound()));
        context.generations.observe(context.generation());
        let participation = Arc::default();
        let keeping = begin(&config, &context, &host, &gate, &participation).await?;
        let planning = PlanningThread::start();
        let leading = lead_when_elected(
            Arc::clone(&context),
            Arc::clone(&participation),
            planning.clone(),
            config.auto_compaction,
        );
        let leader = tokio::spawn(leading);
        let insight = Arc::new(InsightService { context: Arc::clone(&context), last_hour: LastHour::default() });
        Ok(Self { host, context, gate, participation, followers: Arc::default(), insight, planning, leader, keeping })
    }

    /// Makes the member the only one of its group, if that was requested ([`force_new_cluster::record_request`]). Its services must be
    /// served meanwhile, so that two members with such a request learn of each other. Breaks if `stop` has come in time to cancel the
    /// request.
    ///
    /// # Errors
    /// The request is rejected; the text says why.
    pub async fn maybe_force_new_cluster(
        &self,
        stop: impl Future<Output = ()>,
    ) -> Result<ControlFlow<()>, PlacementError> {
        force_new_cluster::execute_request(&self.context, &self.host, stop).await
    }

    /// Adds the member's services to `routes`, which must be served on the peer port.
    pub fn add_to(&self, routes: Routes) -> Routes {
        let context = || Arc::clone(&self.context);
        let placement = PlacementServer::new(PlacementService::new(context()));
        let admin = AdminServer::new(AuditedAdmin(self.admin_service()));
        let backup_state = BackupStateServer::new(self.backup_service());
        let knows = context();
        routes
            .add_service(RelayService::new(move |address| knows.has_process_at(address)))
            .add_service(self.planning.serve(MembersServer::new(MembersService::new(context()))))
            .add_service(self.planning.serve(
                placement.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX),
            ))
            .add_service(self.insight.last_hour.thread().serve(InsightServer::from_arc(Arc::clone(&self.insight))))
            .add_service(self.planning.serve(ComparisonServer::new(ComparisonService { context: context() })))
            .add_service(self.planning.serve(backup_state.max_decoding_message_size(MESSAGE_BYTES_MAX)))
            .add_service(CredentialsServer::new(CredentialService { context: context() }))
            .add_service(SequencerServer::new(SequencerService::new(Arc::clone(&self.context.sequencer))))
            .add_service(self.planning.serve(UsersServer::new(self.user_service())))
            .add_service(self.planning.serve(admin.max_encoding_message_size(MESSAGE_BYTES_MAX)))
    }

    fn admin_service(&self) -> AdminService {
        AdminService { context: Arc::clone(&self.context), insight: Arc::clone(&self.insight) }
    }

    fn backup_service(&self) -> BackupService {
        BackupService { context: Arc::clone(&self.context), followers: Arc::clone(&self.followers) }
    }

    fn user_service(&self) -> UserService {
        UserService { context: Arc::clone(&self.context), followers: Arc::clone(&self.followers) }
    }

    /// The sequencer, for the store and proxy of the same process.
    pub fn revision_service(&self) -> Arc<dyn InProcessSequencer> {
        Arc::clone(&self.context.sequencer) as Arc<dyn InProcessSequencer>
    }

    /// The receiver of raft messages for this member.
    pub fn inbound(&self) -> Arc<dyn Inbound> {
        Arc::clone(&self.gate) as Arc<dyn Inbound>
    }

    /// The proxies in the clients' member list, as far as this member knows.
    pub fn proxies(&self) -> Vec<ProxyMember> {
        self.context.replica.read(|state| state.proxies().cloned().collect())
    }

    /// Users and roles, as far as this member knows.
    pub fn users(&self) -> AuthStore {
        self.context.replica.read(|state| state.users().clone())
    }

    /// The list of members, once it has been changed, and its later changes.
    pub fn member_list(&self) -> watch::Receiver<MemberList> {
        self.context.replica.member_list()
    }

    /// Resolves when the member has been removed from the cluster.
    pub fn removed(&self) -> impl Future<Output = ()> + Send + use<> {
        is_set(self.participation.removed.subscribe())
    }

    /// Resolves with the reason when the member has to end, because placement's group was recovered without it.
    pub fn left_behind(&self) -> impl Future<Output = &'static str> + Send + use<> {
        let mut why = self.participation.left_behind.subscribe();
        async move {
            let why = why.wait_for(Option::is_some).await.ok().and_then(|why| *why);
            match why {
                Some(why) => why,
                None => std::future::pending().await,
            }
        }
    }

    /// Says that the group has existed, even if the member's directory is empty. Then no other member creates it again. Must be called
    /// before the member's services are served.
    pub fn has_existed(&self) {
        self.context.member_dir.hears_of_group();
    }

    /// Tells whether the member knows that the group has been created.
    pub fn is_founded(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let context = Arc::downgrade(&self.context);
        move || context.upgrade().is_some_and(|context| context.member_dir.status().knows_group)
    }

    /// Resolves when the member takes part in the group, or has done so since it was opened.
    pub fn takes_part(&self) -> impl Future<Output = ()> + Send + use<> {
        is_set(self.participation.has_taken_part.subscribe())
    }

    pub fn leads(&self) -> bool {
        self.context.leader_term().is_some()
    }

    /// Prepares the shutdown of a server: transfers leadership, and accepts it no more. If no member takes over, the sequencer keeps
    /// running for the server's store. Returns the leader's peer address, so that the store's leaders can follow it.
    pub async fn drain(&self) -> Option<String> {
        self.host.begin_drain();
        let handle = self.host.handle(REGION)?;
        let role = *self.context.replica.role().borrow();
        if let PlacementRole::Leads(term) = role {
            let mut heirs = handle.region().peers.clone();
            heirs.retain(|peer| !peer.learner && self.host.can_transfer_to(peer.store_id));
            let deadline = tokio::time::Instant::now() + DRAIN_TIMEOUT;
            for successor in heirs {
                let peer = PeerId(successor.id);
                let given = self.context.sequencer.transfer_leader_with_cause(
                    LeaderCause::Stopping,
                    term,
                    peer,
                    Duration::ZERO,
                );
                match tokio::time::timeout_at(deadline, given).await {
                    // A slow transfer continues in the background.
                    Ok(Ok(Ok(()))) | Err(_) => return Some(self.context.addr_of(successor.store_id)),
                    Ok(ended) => tracing::debug!(?ended, %peer, "failed to transfer placement leadership to a member"),
                }
            }
        }
        handle.leader().map(|leader| self.context.addr_of(leader.store_id))
    }

    /// Stops: records the last revision, transfers leadership if possible, and closes the directory. Without a majority that could do the
    /// first two, it gives up after a moment and stops anyway.
    pub async fn shutdown(mut self) {
        let role = *self.context.replica.role().borrow();
        if let PlacementRole::Leads(term) = role {
            match tokio::time::timeout(plus_round_trips(RECORD_TIMEOUT), self.context.sequencer.hand_over()).await {
                Ok(()) => self.transfer_leadership(term).await,
                Err(_) => tracing::warn!(
                    "the placement group did not record the last revision; the next sequencer will skip some"
                ),
            }
        }
        self.end_tasks().await;
        let host = Arc::clone(&self.host);
        if let Err(error) = world::off_thread(move || host.shutdown()).await {
            tracing::error!(%error, "the placement raft host did not shut down cleanly");
        }
    }

    /// Returns when the member's tasks no longer use the host.
    async fn end_tasks(&mut self) {
        self.leader.abort();
        self.keeping.abort();
        // Aborting is the only way in which they end.
        _ = (&mut self.keeping).await;
        _ = (&mut self.leader).await;
        self.planning.settle().await;
    }

    async fn transfer_leadership(&self, term: Term) {
        let Some(handle) = self.host.handle(REGION) else { return };
        let region = handle.region();
        let silent = handle.report().map(|report| report.down_peers).unwrap_or_default();
        let others =
            region.peers.iter().filter(|peer| peer.store_id != self.context.member && !silent.contains(&peer.id));
        for other in others {
            let (sender, receiver) = oneshot::channel();
            handle.transfer_leader_with_cause(
                term,
                PeerId(other.id),
                LeaderCause::Stopping,
                Box::new(move |ended| _ = sender.send(ended)),
            );
            match tokio::time::timeout(plus_round_trips(HAND_OVER_TIMEOUT), receiver).await {
                Ok(Ok(Ok(()))) => return,
                ended => {
                    tracing::debug!(?ended, peer = %PeerId(other.id), "failed to transfer placement leadership to a member")
                }
            }
        }
    }
}

/// Resolves when `flag` is true; never if the member stops first.
async fn is_set(mut flag: watch::Receiver<bool>) {
    if flag.wait_for(|is_set| *is_set).await.is_err() {
        std::future::pending().await
    }
}

impl Drop for PlacementDriver {
    fn drop(&mut self) {
        self.leader.abort();
        self.keeping.abort();
    }
}

/// Checks the configuration, and derives the plan for the first regions.
fn check(config: &PlacementConfig) -> Result<BootstrapPlan, PlacementError> {
    let wrong = |why: String| Err(PlacementError::Config(why));
    let Some(me) = config.members.iter().find(|member| member.id == config.member_id) else {
        return wrong(format!("member {:016x} is not in the list of members", config.member_id));
    };
    let ids: BTreeSet<u64> = config.members.iter().map(|member| member.id).collect();
    if ids.len() != config.members.len() || ids.contains(&0) {
        return wrong("member ids must be unique and non-zero".to_owned());
    }
    // Builds before 0.1.0 let a running cluster grow further. Such a cluster has to start, so that members can be removed.
    if config.new && config.members.len() > MEMBERS_MAX {
        return wrong(format!(
            "there are {} placement members; 1 to {MEMBERS_MAX} are supported",
            config.members.len()
        ));
    }
    if !(1..=REPLICAS_MAX).contains(&config.replicas) {
        return wrong(format!("{} replicas of a region; 1 to {REPLICAS_MAX} are supported", config.replicas));
    }
    if config.split_keys.len() >= FIRST_REGIONS_MAX {
        return wrong(format!(
            "there are {} split keys; fewer than {FIRST_REGIONS_MAX} are supported",
            config.split_keys.len()
        ));
    }
    let in_order = config.split_keys.windows(2).all(|pair| pair[0] < pair[1]);
    if !in_order || config.split_keys.iter().any(Bytes::is_empty) {
        return wrong("split keys must not be empty, and each must be greater than the one before".to_owned());
    }
    let (split_keys, replicas) = (config.split_keys.clone(), config.replicas);
    Ok(BootstrapPlan { split_keys, replicas, own_addr: me.peer_addr.clone() })
}

async fn open_host(
    config: &PlacementConfig,
    machine: PlacementStateMachine,
    transport: Arc<dyn Transport>,
    tuning: PlacementTuning,
) -> Result<Host, PlacementError> {
    let mut host_config = HostConfig::new(config.dir.clone(), Domain::Placement, config.cluster_id, config.member_id);
    host_config.block_cache_bytes = CACHE_BYTES;
    host_config.memtable_bytes = MEMTABLE_BYTES;
    host_config.log_purge_bytes = LOG_PURGE_BYTES;
    host_config.log_keep_entries = tuning.log_keep_entries;
    // A member that has lost its directory keeps its id, so its incarnation must be higher than before. If the clock was set back, the
    // other members ignore it for some seconds, which does no other harm.
    host_config.first_incarnation = world::unix_ms().max(1);
    let opened = world::off_thread(move || Host::open_with(host_config, tuning.timing, Arc::new(machine), transport));
    match opened.await {
        Ok(opened) => Ok(opened?),
        Err(error) if error.is_panic() => Err(PlacementError::Data(panic_text(&*error.into_panic()))),
        Err(error) => Err(PlacementError::Create(error.to_string())),
    }
}

async fn open_member_dir(config: &PlacementConfig) -> Result<MemberDir, PlacementError> {
    let (dir, member) = (config.dir.clone(), config.member_id);
    let opened = world::off_thread(move || MemberDir::open(&dir, member, random_run_id())).await;
    let opened = opened.map_err(std::io::Error::other).flatten();
    opened.map_err(|error| own_file(config, &error))
}

fn own_file(config: &PlacementConfig, error: &std::io::Error) -> PlacementError {
    PlacementError::Data(format!("the file MEMBER in {} cannot be read or written: {error}", config.dir.display()))
}

/// Makes the member take part in its group: at once, if its directory says that it does or if it is the only member. Otherwise the returned
/// task does so. That task also keeps the member in the group.
async fn begin(
    config: &PlacementConfig,
    context: &Arc<PlacementContext>,
    host: &Arc<Host>,
    gate: &Arc<InboundFilter>,
    participation: &Arc<Participation>,
) -> Result<JoinHandle<()>, PlacementError> {
    let group = group(&config.members);
    let votes = || host.handle(REGION).is_some_and(|handle| !handle.peer().learner);
    let alone = config.members.len() == 1;
    if alone && !votes() && !config.new {
        return Err(PlacementError::Config(format!(
            "{} has never been part of a cluster, and there is no other member to join",
            config.dir.display()
        )));
    }
    if alone && !votes() {
        let (host, group) = (Arc::clone(host), group.clone());
        let created = world::off_thread(move || host.create_regions(vec![group])).await;
        created.unwrap_or_else(|error| Err(error.to_string())).map_err(PlacementError::Create)?;
    }
    let own = {
        let (context, host) = (Arc::clone(context), Arc::clone(host));
        let added = config.added;
        world::off_thread(move || match host.handle(REGION) {
            Some(_) => context.member_dir.mark_used(),
            None if added => context.member_dir.is_first(),
            None => context.member_dir.has_no_peer(random_run_id()),
        })
    };
    own.await.map_err(std::io::Error::other).flatten().map_err(|error| own_file(config, &error))?;
    if let Some(peer) = context.active_peer_id(host) {
        gate.open(peer);
    }
    if alone && let Some(handle) = host.handle(REGION) {
        // No other member can lead. Without this, the first election would wait for its timeout.
        handle.campaign();
    }
    let keep = membership::maintain(
        Arc::clone(context),
        Arc::clone(host),
        Arc::clone(gate),
        Arc::clone(participation),
        group,
        config.new,
    );
    Ok(tokio::spawn(keep))
}

/// The text of a panic. Loading the replicated state can only fail with a panic, see [`PlacementStateMachine`].
fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    text.unwrap_or_else(|| "the host could not be opened".to_owned())
}

/// Placement's group, with one peer for each member. The id of a peer is its member's position in the list sorted by id. So all members,
/// which have the same list, create the same group.
fn group(members: &[MemberConfig]) -> Region {
    let mut ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    let peers = ids.into_iter().zip(1..).map(|(store_id, id)| Peer::voter(id, store_id)).collect();
    Region { id: REGION.0, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), peers, ..Default::default() }
}

/// Reacts to a new role of this member, on the thread that learns of it, so that nothing can happen in between.
fn observe(context: &PlacementContext, role: PlacementRole) {
    match role {
        PlacementRole::Leads(term) if context.may_lead() => context.sequencer.begin(term),
        PlacementRole::Leads(_) => {}
        PlacementRole::Follows(term, leader) => {
            let addr = leader.filter(|leader| *leader != context.member).map(|leader| context.addr_of(leader));
            context.sequencer.step_down(term, addr.unwrap_or_default());
        }
    }
}

/// Does a leader's work while this member leads, and stops in the middle of it when it no longer does. Follows the cluster version in
/// every role.
async fn lead_when_elected(
    context: Arc<PlacementContext>,
    participation: Arc<Participation>,
    planning: PlanningThread,
    auto: AutoCompaction,
) {
    tokio::select! {
        biased;
        () = tick_sequencer(&context) => {}
        () = upgrade::follow_state(&context) => {}
        _ = planning.run::<()>(Box::pin(plan_when_elected(Arc::clone(&context), participation, auto))) => {}
    }
}

/// The part of a leader's work that must not wait for planning.
async fn tick_sequencer(context: &PlacementContext) {
    let mut roles = context.replica.role();
    while roles.wait_for(|role| matches!(role, PlacementRole::Leads(_))).await.is_ok() {
        context.sequencer.tick();
        tokio::time::sleep(TICK).await;
    }
}

async fn plan_when_elected(context: Arc<PlacementContext>, participation: Arc<Participation>, auto: AutoCompaction) {
    tokio::select! {
        biased;
        () = take_roles(&context, &participation) => {}
        () = compaction::run_auto_compaction(&context, auto, TICK) => unreachable!("automatic compaction never returns"),
    }
}

async fn take_roles(context: &PlacementContext, participation: &Participation) {
    let mut roles = context.replica.role();
    let leads = metrics::gauge!("braid_placement_is_leader");
    loop {
        let role = *roles.borrow_and_update();
        leads.set(if matches!(role, PlacementRole::Leads(_)) { 1.0 } else { 0.0 });
        let changed = match role {
            PlacementRole::Leads(term) => {
                tracing::info!(%term, "became placement leader");
                tokio::select! {
                    // When its term has ended, a leader must not do anything else.
                    biased;
                    changed = roles.changed() => changed,
                    () = lead(context, participation, term) => unreachable!("a leader works until its term ends"),
                }
            }
            PlacementRole::Follows(term, leader) => {
                let fetch = async move {
                    tokio::join!(replicate::follow(context, leader), force_new_cluster::report_loss(context, leader))
                };
                let leader = leader.map(|leader| format!("{leader:016x}"));
                tracing::info!(%term, leader, "became placement follower");
                tokio::select! {
                    biased;
                    changed = roles.changed() => changed,
                    _ = fetch => unreachable!("a follower waits until its role changes"),
                }
            }
        };
        if changed.is_err() {
            return;
        }
    }
}

async fn lead(context: &PlacementContext, participation: &Participation, term: Term) {
    force_new_cluster::compensate_loss(context, term).await;
    tokio::join!(
        force_new_cluster::keep_compensating(context, term),
        stale_member::probe_stores(context, participation, term),
        maintain_event_log(context, term),
        init_cluster::run(context, term),
        dispatch::run::run(context, term),
        compaction::cursor_scan::keep_reported(context, term),
        membership::leave::run(context, term),
        membership::change::end_surges(context, term),
        membership::growth::run(context, term),
        unsafe_recovery::calls::run_unattended(context, term),
        upgrade::run(context, term),
        users::renew_keys(context, term)
    );
}

async fn maintain_event_log(context: &PlacementContext, term: Term) {
    observe::elected(context, term);
    let continued = async {
        // Another member may know more of the previous leader's work.
        let mut copies = replicate::EventLogReplicator::default();
        copies.update(context).await;
        tokio::join!(copies.keep_updated(context), replica_check::run(context, term));
    };
    tokio::join!(observe::run(context, term), continued);
}
