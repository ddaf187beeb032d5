//! One server of a simulated cluster: the parts that `braid server` puts together, on simulated ports and disks. Its cluster and its ids
//! come from `braid_member`, as there.

use std::error::Error;
use std::fs;
use std::future::pending;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::Request;
use braid_common::budget::MemoryBudget;
use braid_common::pool::PoolPeer;
use braid_host::memory_disk::MemoryDisk;
use braid_member::cluster::{InitialCluster, Membership};
use braid_member::data_dir::identity::{DataDirRole, IDENTITY_FILE, IdentityClaim, TEMPORARY_FILE};
use braid_member::data_dir::{DataDir as DataFolder, PLACEMENT, STORE, generation, store_addresses, version_file};
use braid_member::raft_transport::RaftTransport;
use braid_member::registration::{self, StoreRegistration};
use braid_member::{InitialLayout, MemberSettings, PlacementMember, force_new_cluster, join};
use braid_placement::{AutoCompaction, CheckSchedule};
use braid_placement_client::{PlacementClient, RevisionClient, RevisionClientConfig};
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_store_server::RegionStoreServer;
use braid_proto::pb::region_watch_server::RegionWatchServer;
use braid_proto::pb::{Domain, RegisterStoreRequest};
use braid_proto::service::InProcessSequencer;
use braid_proto::url::Url;
use braid_proxy::auth::config::{AuthConfig, TokenKind};
use braid_proxy::auth::jwt::Jwt;
use braid_proxy::port::serve::{CANCELLED_MAX, STRAY_FRAMES_MAX};
use braid_proxy::{Proxy, ProxyConfig};
use braid_store::{SpaceLimits, Store, StoreConfig};
use braid_store_client::RegionClient;
use braid_store_client::stores::ConnectionPolicy;
use braid_world::{durable, world};
use bytes::Bytes;
use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server as GrpcServer;
use tower::{ServiceExt, service_fn};

use crate::computers::ComputerExit;
use crate::faults::FaultScenario;
use crate::net::{self, ComputerId, SimListener};
use crate::planted_bugs::{self, PlantedBug};
use crate::{addresses, failing_store, files, machine, slow_disk, store_capacity, yield_budget};

/// Where placement's members listen.
pub const PLACEMENT_PORT: u16 = 2380;
/// Where stores listen, unless they share their member's port.
pub const STORE_PORT: u16 = 2381;
/// Where a member listens after it has moved.
const MOVED_PORT: u16 = 2382;
/// Where clients are served.
pub const CLIENT_PORT: u16 = 2379;
/// A store rejects puts if its disk has fewer free bytes.
pub const FREE_BYTES_MIN: u64 = 512 << 10;
/// How often a peer port pings its callers, and how long it waits for them.
const PING_EVERY: Duration = Duration::from_secs(5);
const PING_WAIT: Duration = Duration::from_secs(10);
/// How often it is noted whether a member leads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A third of the time between two heartbeats of a store.
const STAGGER: Duration = Duration::from_millis(333);
/// The lowest cost that bcrypt allows.
const BCRYPT_COST: u32 = 4;
/// No JSON Web Token expires during a run.
const JWT_TTL: Duration = Duration::from_secs(86_400);

/// What outlives the processes of one server.
#[derive(Default)]
pub struct SimMachine {
    /// Its number, from 1 on.
    pub number: u64,
    /// The number of machines before its cluster's first one.
    pub offset: u64,
    /// The number of members of placement's group.
    pub servers: u64,
    /// If not 0, the members have a proxy but no store, and so many machines after them have only a store.
    pub stores: u64,
    /// Whether it has only its placement member.
    pub is_bare: bool,
    /// See [`crate::SimSetup::has_one_port`].
    pub has_one_port: bool,
    /// Internal keys at which the first regions are split.
    pub cuts: Vec<Bytes>,
    /// The version of its cluster at the start; `None`: the program's.
    pub first_version: Option<ClusterVersion>,
    /// Its current directory.
    pub dir: Mutex<SimDataDir>,
    /// How many microseconds its clock counts in a second, if it is wrong.
    pub clock: Option<u64>,
    /// The longest time that a write of its store's raft log takes, if its disk is slow.
    pub slow_disk: Option<Duration>,
    /// The size of its disk, if that can fill up.
    pub disk_bytes: Option<u64>,
    /// How many requests its store serves in a second, if that is limited.
    pub speed: Option<u32>,
    /// Its proxy runs without admission control.
    pub admits_everything: bool,
    /// Its proxy issues JSON Web Tokens, with a key that all clusters share.
    pub has_jwt: bool,
    pub bug: Option<PlantedBug>,
    /// What its cluster goes through.
    pub scenario: Option<FaultScenario>,
    /// Its store fails most puts at the moment. Only in [`FaultScenario::FailingStore`].
    pub fails_puts: Arc<AtomicBool>,
    /// Its flags give its member another address than at first.
    pub has_moved: AtomicBool,
    /// Its flags have `--force-new-cluster`.
    pub is_forced: AtomicBool,
    /// Its member has led a moment ago.
    pub leads: AtomicBool,
    /// The member of its last process was opened, and has carried out that flag.
    pub is_member_open: AtomicBool,
    /// Its store was removed, and must stop.
    pub is_refused: AtomicBool,
    /// Asks its process to stop.
    pub stop: Mutex<Arc<Notify>>,
    /// The process has stopped as it was asked to.
    pub has_stopped: AtomicBool,
    /// See [`Store::leads_any`].
    pub leads_any: Mutex<Option<LeadsAny>>,
}

type LeadsAny = Box<dyn Fn() -> bool + Send + Sync>;

/// A server's directory.
#[derive(Clone, Default)]
pub struct SimDataDir {
    /// Small files.
    pub dir: PathBuf,
    /// Data of its placement member and of its store.
    pub disks: [MemoryDisk; 2],
    /// Its store's registration with placement.
    pub registered: Option<StoreRegistration>,
    /// The cluster that a process has run in with this directory.
    pub cluster: Option<ClusterId>,
    /// The id of its member; 0: it has none yet.
    pub member_id: u64,
    /// How many stores it has had before the current one.
    pub stores_lost: u32,
}

impl SimDataDir {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, ..Self::default() }
    }

    /// Deletes the store and its id, as the manual says. The process must have ended.
    pub fn lose_store(&mut self) {
        (self.disks[1], self.registered) = (MemoryDisk::default(), None);
        self.stores_lost += 1;
        files::start(&self.dir);
        fs::remove_dir_all(self.dir.join(STORE)).expect("it had a store");
        let identity = fs::read_to_string(self.dir.join(IDENTITY_FILE)).expect("it has an identity");
        let kept: String = identity.split_inclusive('\n').filter(|line| !line.starts_with("store-id")).collect();
        durable::replace(&self.dir, IDENTITY_FILE, TEMPORARY_FILE, kept.as_bytes()).expect("it can be written");
    }
}

/// The name of a server.
pub fn name(number: ComputerId) -> String {
    format!("n{number}")
}

/// The server of that name.
pub fn number(name: &str) -> Option<ComputerId> {
    name.strip_prefix('n')?.parse().ok()
}

/// Where stores listen.
pub fn store_port(has_one_port: bool) -> u16 {
    if has_one_port { PLACEMENT_PORT } else { STORE_PORT }
}

fn member_port(has_moved: bool) -> u16 {
    if has_moved { MOVED_PORT } else { PLACEMENT_PORT }
}

fn member_url(number: ComputerId, has_moved: bool) -> Url {
    Url::of_address(format!("{}:{}", name(number), member_port(has_moved)))
}

impl SimMachine {
    /// Runs the server until it is stopped or killed.
    ///
    /// # Errors
    /// It does not start.
    pub async fn run(self: Arc<Self>) -> ComputerExit {
        self.is_refused.store(false, Ordering::Relaxed);
        self.has_stopped.store(false, Ordering::Relaxed);
        let stop = Arc::<Notify>::default();
        *self.stop.lock() = Arc::clone(&stop);
        if let Some(rate) = self.clock {
            machine::has_clock(self.number, rate);
        }
        self.is_member_open.store(false, Ordering::Relaxed);
        self.leads.store(false, Ordering::Relaxed);
        let mut folder = self.open_data_dir()?;
        let SimProcessClients { cluster, id, member, own: _own, client, fabric, store_routes } =
            self.join_cluster(&mut folder).await?;
        let drawn = RevisionClientConfig::new(world::random_u64().max(1), cluster.0);
        let request = self.registration(cluster);
        let mut registered = None;
        if self.has_store() {
            let claim = IdentityClaim::new(self.role(), &request.name);
            registered = Some(registration::admit(&client, request.clone(), &mut folder, claim).await?);
            self.dir.lock().registered = registered;
        }
        let is_store = registered.is_some() && member.is_none();
        let _generation = is_store.then(|| generation::follow(&folder, &fabric.generations)).transpose()?;
        let _version = is_store.then(|| version_file::follow(&folder, &fabric.versions));
        let sequencer = member.as_ref().map(|member| self.sequencer(member.revision_service()));
        let numbers = RevisionClient::start(drawn, Arc::clone(&client), sequencer);
        let policy = if self.has_proxy() { ConnectionPolicy::Warm(2) } else { ConnectionPolicy::OnDemand };
        let regions = RegionClient::with_policy(cluster, Arc::clone(&client), policy, MemoryBudget::default());
        let mut store = None;
        if let Some(registered) = registered {
            if self.scenario == Some(FaultScenario::Handover) {
                // Simulated stores start together, so a new leader of placement would hear all of them at once.
                tokio::time::sleep(STAGGER * self.number as u32).await;
            }
            let (config, sim_clients) = (store_config(folder.subdir(STORE)?, registered), fabric.addresses.clone());
            store_addresses::load(folder.path(), &sim_clients);
            tokio::spawn(store_addresses::persist_changes(Arc::from(folder.path()), sim_clients.clone()));
            let (client, numbers, regions) = (Arc::clone(&client), Arc::clone(&numbers), Arc::clone(&regions));
            store = Some(Store::open(config, client, numbers, regions, fabric.transport(), sim_clients).await?);
        }
        let _leaves = store.as_ref().map(|store| self.serve_store(store, &regions, &fabric, &store_routes));

        // With `follower_reads_from: 1`, a few clients take the paths that otherwise need many.
        let auth = AuthConfig { bcrypt_cost: BCRYPT_COST, tokens: self.tokens(), ..AuthConfig::default() };
        let config = ProxyConfig {
            follower_reads_from: 1,
            watch_shards: 2,
            admission_control: !self.admits_everything,
            auth,
            ..ProxyConfig::new(cluster, id, name(self.number))
        };
        let proxy = self.has_proxy().then(|| Proxy::start(config, Arc::clone(&client), Arc::clone(&numbers), regions));
        let serving = async {
            let Some(proxy) = &proxy else { return pending().await };
            let mut clients = SimListener::at(self.number, CLIENT_PORT);
            while let Some(connection) = clients.try_next().await? {
                tokio::spawn(proxy.serve_connection(connection));
            }
            Ok::<_, Box<dyn Error>>(())
        };
        tokio::select! {
            biased;
            served = serving => served?,
            () = stop.notified() => {}
            error = registration::wait_for_duplicate(&client) => return Err(error.into()),
            error = self.watch_member(member.as_ref()) => return Err(error.into()),
            () = self.note_rejection(store.as_ref().zip(registered), &client, request) => {}
        }
        if let Some(proxy) = &proxy {
            proxy.stop();
        }
        if let Some(store) = store {
            let sequencer = match &member {
                Some(member) => member.drain().await,
                None => None,
            };
            store.drain(sequencer.as_deref()).await;
            store.close().await;
        }
        numbers.stop();
        if let Some(member) = member {
            member.shutdown().await;
        }
        self.has_stopped.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Frees the contents of its disks, after its last process has ended.
    pub fn erase_disks(&self) {
        machine::set_disk(self.number, None);
        self.dir.lock().disks = Default::default();
    }

    /// Whether it has a member of placement's group. The separate store and proxy have the numbers after these.
    pub fn has_member(&self) -> bool {
        self.number <= self.offset + self.servers
    }

    fn members(&self) -> RangeInclusive<ComputerId> {
        self.offset + 1..=self.offset + self.servers
    }

    fn tokens(&self) -> TokenKind {
        if !self.has_jwt {
            return TokenKind::Simple;
        }
        TokenKind::Jwt(Arc::new(Jwt::new("HS256", None, Some(b"a shared secret"), JWT_TTL).expect("a valid key")))
    }

    fn has_store(&self) -> bool {
        match self.stores {
            0 => !self.is_bare && self.number <= self.offset + self.servers + 1,
            stores => !self.has_member() && self.number <= self.offset + self.servers + stores,
        }
    }

    /// Whether it serves clients.
    pub fn has_proxy(&self) -> bool {
        !self.is_bare && (self.has_member() || !self.has_store())
    }

    fn role(&self) -> DataDirRole {
        match (self.has_member(), self.has_store()) {
            (true, true) => DataDirRole::Server,
            (true, false) => DataDirRole::Placement,
            (false, _) => DataDirRole::Store,
        }
    }

    fn open_data_dir(&self) -> anyhow::Result<DataFolder> {
        let SimDataDir { dir, disks, .. } = self.dir.lock().clone();
        files::start(&dir);
        disks.iter().zip([PLACEMENT, STORE]).for_each(|(disk, part)| disk.mount(&dir.join(part)));
        // A small disk here has less room than a real process needs to start.
        machine::set_disk(self.number, None);
        let folder = DataFolder::open_without_reserve(&dir)?;
        machine::set_disk(self.number, self.disk_bytes.map(|bytes| (bytes, disks[1].clone())));
        Ok(folder)
    }

    /// Finds the cluster of the process, and opens its member if it has one.
    async fn join_cluster(&self, folder: &mut DataFolder) -> anyhow::Result<SimProcessClients> {
        let links = |cluster, id, client: PlacementClient| {
            self.dir.lock().cluster = Some(cluster);
            client.set_cluster_id(cluster);
            let fabric = Arc::new(RaftTransport::new(cluster, client.generations().clone(), client.versions().clone()));
            SimProcessClients {
                cluster,
                id,
                member: None,
                own: None,
                client: Arc::new(client),
                fabric,
                store_routes: Arc::default(),
            }
        };
        if !self.has_member() {
            let endpoints: Vec<Url> = self.members().map(|number| member_url(number, false)).collect();
            let client = registration::placement_client(&endpoints)?;
            let cluster = match registration::known(folder) {
                Some(known) => known.cluster_id,
                None => registration::cluster_of(&client).await?,
            };
            return Ok(links(cluster, self.number, client));
        }
        let has_moved = self.has_moved.load(Ordering::Relaxed);
        let port = member_port(has_moved);
        let lend_port = async |routes| {
            let (_serving, ended) = oneshot::channel::<()>();
            serve(SimListener::at(self.number, port), routes, async { _ = ended.await });
            pending().await
        };
        let membership = self.resolve_membership(folder, has_moved, lend_port).await?;
        net::close(self.number, port);
        self.dir.lock().member_id = membership.me().id;
        let ip = addresses::of(self.number).expect("a machine that runs has an address");
        let own = PoolPeer::own(&membership.me().url.addr, vec![(ip, port).into()]);
        let links = links(membership.cluster_id, membership.me().id, PlacementClient::new(membership.endpoints()));
        let layout = InitialLayout {
            replicas: self.servers.max(self.stores).min(3) as usize,
            replicas_max: 3,
            // Five servers keep three replicas, so that regions have stores to move to.
            has_replicas_flag: true,
            split_keys: self.cuts.clone(),
            version: self.first_version.unwrap_or(ClusterVersion::CURRENT),
        };
        let (checks, fabric) = (CheckSchedule::default(), &links.fabric);
        let mut member =
            PlacementMember::open(&membership, true, layout, AutoCompaction::Off, checks, folder, fabric).await?;
        member.persist_addresses_in(folder.path(), membership.roster());
        let routes = with_store(member.add_to(fabric.routes()), Arc::clone(&links.store_routes));
        serve(SimListener::at(self.number, port), fabric.guard(routes), pending());
        _ = member.maybe_force_new_cluster(pending()).await?;
        self.is_member_open.store(true, Ordering::Relaxed);
        Ok(SimProcessClients { member: Some(member), own: Some(own), ..links })
    }

    /// Starts a second process of this server in `dir`, at the address that the first one does not have. It ends once it has its ids.
    ///
    /// # Errors
    /// It is rejected.
    pub async fn start_copy(&self, dir: &Path) -> anyhow::Result<Membership> {
        let mut folder = DataFolder::open_without_reserve(dir)?;
        self.resolve_membership(&mut folder, !self.has_moved.load(Ordering::Relaxed), async |_| pending().await).await
    }

    /// Its flags say that the cluster is new, and where the others were at first. `serve` must not return.
    async fn resolve_membership(
        &self,
        folder: &mut DataFolder,
        has_moved: bool,
        serve: impl AsyncFnOnce(Routes) -> anyhow::Result<()>,
    ) -> anyhow::Result<Membership> {
        let entry = |number| format!("{}={}", name(number), member_url(number, has_moved && number == self.number));
        let settings = MemberSettings {
            name: name(self.number),
            listen_peer_urls: vec![member_url(self.number, has_moved)],
            initial_cluster: Some(self.members().map(entry).collect::<Vec<_>>().join(",")),
            is_new: true,
            force_new_cluster: self.is_forced.load(Ordering::Relaxed),
            ..MemberSettings::default()
        };
        force_new_cluster::record_flag(&settings, folder)?;
        let settled =
            join::resolve_membership(&settings, self.role(), &InitialCluster::of(&settings)?, folder, serve).await?;
        Ok(settled.expect("the port is served for as long as it takes"))
    }

    /// Makes `store` reachable from this process and from others.
    fn serve_store(
        &self,
        store: &Store,
        regions: &Arc<RegionClient>,
        fabric: &RaftTransport,
        at_member: &OnceLock<Routes>,
    ) -> LocalStoreGuard {
        *self.leads_any.lock() = Some(Box::new(store.leads_any()));
        let real = store.local();
        let mut local = self.speed.map_or(Arc::clone(&real), |rate| store_capacity::limit(real, rate));
        if self.scenario == Some(FaultScenario::FailingStore) {
            local = failing_store::wrap(local, Arc::clone(&self.fails_puts));
        }
        let service = store.service().through(Arc::clone(&local));
        if let Some(bug) = self.bug {
            local = Arc::new(planted_bugs::BuggyRegions { real: local, bug, known: Arc::default() });
        }
        regions.add_local(store.store_id(), Arc::new(yield_budget::MeasuredRegions(local)));
        let inbound = match self.slow_disk {
            Some(write) => slow_disk::wrap(store.inbound(), write),
            None => store.inbound(),
        };
        fabric.registry.register(Domain::Store, store.store_id().0, inbound);
        let routes = fabric
            .routes()
            .add_service(RegionStoreServer::new(service))
            .add_service(RegionWatchServer::new(store.watch_service()));
        if self.has_one_port && self.has_member() {
            at_member.set(routes).expect("a process has one store");
        } else {
            serve(SimListener::at(self.number, store_port(self.has_one_port)), fabric.guard(routes), pending());
        }
        LocalStoreGuard(Arc::clone(regions), store.store_id())
    }

    /// Keeps [`Self::leads`] up to date, until placement has gone on without `member`.
    async fn watch_member(&self, member: Option<&PlacementMember>) -> anyhow::Error {
        let Some(member) = member else { return pending().await };
        loop {
            self.leads.store(member.leads(), Ordering::Relaxed);
            if let Ok(error) = tokio::time::timeout(POLL_INTERVAL, member.left_behind()).await {
                return error;
            }
        }
    }

    /// Sets [`Self::is_refused`] when placement rejects `store`. Never returns: the faults replace such a process.
    async fn note_rejection(
        &self,
        store: Option<(&Store, StoreRegistration)>,
        client: &PlacementClient,
        request: RegisterStoreRequest,
    ) {
        if let Some((store, registered)) = store {
            let why = tokio::select! {
                biased;
                why = store.rejected() => why,
                error = registration::wait_for_rejection(client, request, registered) => error.to_string(),
            };
            tracing::warn!(why, "the store of this server is refused");
            self.is_refused.store(true, Ordering::Relaxed);
        }
        pending().await
    }

    fn sequencer(&self, real: Arc<dyn InProcessSequencer>) -> Arc<dyn InProcessSequencer> {
        match self.bug {
            Some(bug) => {
                Arc::new(planted_bugs::BuggySequencer { real, bug, last: Arc::default(), reserved: Arc::default() })
            }
            None => real,
        }
    }

    fn registration(&self, cluster: ClusterId) -> RegisterStoreRequest {
        RegisterStoreRequest {
            cluster_id: cluster.0,
            peer_addr: format!("{}:{}", name(self.number), store_port(self.has_one_port)),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: name(self.number),
            ..RegisterStoreRequest::default()
        }
    }
}

/// What a process has once it knows its cluster.
struct SimProcessClients {
    cluster: ClusterId,
    /// Its id in the clients' member list.
    id: u64,
    member: Option<PlacementMember>,
    /// Its member, which it reaches without DNS.
    own: Option<PoolPeer>,
    client: Arc<PlacementClient>,
    fabric: Arc<RaftTransport>,
    /// The services of its store at its member's port, once that is open.
    store_routes: Arc<OnceLock<Routes>>,
}

/// Removes a store from its process's region client when dropped. A killed process frees all its memory, but here the two would keep each
/// other alive.
struct LocalStoreGuard(Arc<RegionClient>, StoreId);

impl Drop for LocalStoreGuard {
    fn drop(&mut self) {
        self.0.remove_local(self.1);
    }
}

fn store_config(dir: PathBuf, registered: StoreRegistration) -> StoreConfig {
    StoreConfig {
        dir,
        cluster_id: registered.cluster_id,
        store_id: registered.store_id,
        workers: 2,
        appliers: 2,
        block_cache_bytes: 1 << 20,
        record_cache_bytes: 1 << 20,
        memtable_bytes: 1 << 20,
        memtable_bytes_max: 1 << 20,
        raft_queues: braid_host::config::RaftQueues::default(),
        lease_bytes_max: 64 << 20,
        more_open_files: 0,
        log_purge_bytes: 1 << 20,
        log_keep_entries: 50,
        log_keep_bytes: 1 << 20,
        snapshot_bytes_per_second: Some(0),
        space: SpaceLimits { quota_bytes: 0, free_bytes_min: FREE_BYTES_MIN },
    }
}

/// Passes the calls that a member does not know on to a store, which can open only after the member serves.
fn with_store(member: Routes, store: Arc<OnceLock<Routes>>) -> Routes {
    let pass_on = service_fn(move |request: Request| {
        let store = store.get().cloned();
        async move {
            match store {
                Some(store) => store.oneshot(request).await,
                None => Ok(Status::unavailable("no store is open at this port").into_http()),
            }
        }
    });
    Routes::from(member.into_axum_router().fallback_service(pass_on))
}

/// Serves `routes` with the limits of `braid server`: a server that was frozen finds many requests that were cancelled meanwhile.
fn serve(incoming: SimListener, routes: Routes, until: impl Future<Output = ()> + Send + 'static) {
    let serving = GrpcServer::builder()
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_MAX))
        .http2_max_local_error_reset_streams(Some(STRAY_FRAMES_MAX))
        .http2_keepalive_interval(Some(PING_EVERY))
        .http2_keepalive_timeout(Some(PING_WAIT))
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, until);
    tokio::spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "a port is served no more");
        }
    });
}
