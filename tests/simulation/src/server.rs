//! One server of a simulated cluster: the parts that `braid server` puts together, on simulated ports and disks.

use std::error::Error;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_host::memory::MemoryDisk;
use braid_host::transport::{AddressBook, GrpcTransport, LocalRegistry, RaftService, TransportConfig};
use braid_member::registration::{Registered, register};
use braid_placement::{AutoCompaction, MemberConfig, Placement, PlacementConfig};
use braid_placement_client::{Numbers, NumbersConfig, PlacementClient};
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_store_server::RegionStoreServer;
use braid_proto::pb::region_watch_server::RegionWatchServer;
use braid_proto::pb::{Domain, Region, RegisterStoreRequest};
use braid_proto::service::NumberService;
use braid_proxy::auth::config::AuthConfig;
use braid_proxy::port::serve::{CANCELLED_MAX, STRAY_FRAMES_MAX};
use braid_proxy::{Proxy, ProxyConfig};
use braid_store::{SpaceLimits, Store, StoreConfig};
use braid_store_client::RegionClient;
use braid_world::world;
use bytes::Bytes;
use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tonic::service::Routes;
use tonic::transport::Server as GrpcServer;

use crate::computers::Outcome;
use crate::net::{Address, Incoming};
use crate::planted::{self, Bug};
use crate::{files, machine, slow_disk, work};

/// Where placement's members listen.
pub const PLACEMENT_PORT: u16 = 2380;
/// Where stores listen.
pub const STORE_PORT: u16 = 2381;
/// Where clients are served.
pub const CLIENT_PORT: u16 = 2379;
/// A store refuses puts if its disk has fewer free bytes.
pub const FREE_BYTES_MIN: u64 = 512 << 10;
/// The lowest cost that bcrypt allows.
const BCRYPT_COST: u32 = 4;
const CLUSTER: ClusterId = ClusterId(0xb4a1d);

/// What outlives the processes of one server.
pub struct Machine {
    /// Its number, from 1 on.
    pub number: u64,
    /// The number of members of placement's group.
    pub servers: u64,
    /// Whether it has only its placement member.
    pub is_bare: bool,
    /// Internal keys at which the first regions are split.
    pub cuts: Vec<Bytes>,
    /// Its current folder.
    pub folder: Mutex<Folder>,
    /// How many microseconds its clock counts in a second, if it is wrong.
    pub clock: Option<u64>,
    /// The longest time that a write of its store's raft log takes, if its disk is slow.
    pub slow_disk: Option<Duration>,
    /// The size of its disk, if that can fill up.
    pub disk_bytes: Option<u64>,
    /// Its planted bug.
    pub bug: Option<Bug>,
    /// Its store was removed, and must stop.
    pub is_refused: AtomicBool,
    /// Asks its process to stop.
    pub stop: Mutex<Arc<Notify>>,
    /// The process has stopped as it was asked to.
    pub has_stopped: AtomicBool,
    /// Lists the regions for which its store has a leader lease.
    pub leases: Mutex<Option<ListLeases>>,
}

/// See [`Store::leases`].
type ListLeases = Box<dyn Fn() -> Vec<Arc<Region>> + Send + Sync>;

/// A server's folder.
#[derive(Clone)]
pub struct Folder {
    /// Small files.
    pub dir: PathBuf,
    /// Data of its placement member and of its store.
    pub disks: [MemoryDisk; 2],
    /// Its store's registration with placement.
    pub registered: Option<Registered>,
    /// The name of its store's part of the folder.
    store: String,
}

impl Folder {
    /// An empty one.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, disks: [MemoryDisk::default(), MemoryDisk::default()], registered: None, store: "store".to_owned() }
    }

    /// Replaces the store `before` with an empty one that placement does not know.
    pub fn lose_store(&mut self, before: StoreId) {
        (self.disks[1], self.registered) = (MemoryDisk::default(), None);
        self.store = format!("store-after-{before}");
    }
}

/// The name of a server.
pub fn name(number: Address) -> String {
    format!("n{number}")
}

/// The server of that name.
pub fn number(name: &str) -> Option<Address> {
    name.strip_prefix('n')?.parse().ok()
}

fn member_address(number: Address) -> String {
    format!("{}:{PLACEMENT_PORT}", name(number))
}

impl Machine {
    /// Runs the server until it is stopped or killed.
    ///
    /// # Errors
    /// It does not start.
    pub async fn run(self: Arc<Self>) -> Outcome {
        self.is_refused.store(false, Ordering::Relaxed);
        self.has_stopped.store(false, Ordering::Relaxed);
        let stop = Arc::<Notify>::default();
        *self.stop.lock() = Arc::clone(&stop);
        if let Some(rate) = self.clock {
            machine::has_clock(self.number, rate);
        }
        let own = self.number;
        let (registry, book) = (LocalRegistry::default(), AddressBook::default());
        for number in 1..=self.servers {
            book.set(Domain::Placement, number, &member_address(number));
        }
        let unlimited = TransportConfig { snapshot_bytes_per_second: 0 };
        let transport = GrpcTransport::new(Handle::current(), CLUSTER, book.clone(), registry.clone(), unlimited);
        let transport = Arc::new(transport);
        let raft = RaftService::new(CLUSTER, registry.clone());

        let folder = self.folder.lock().clone();
        if let Some(bytes) = self.disk_bytes {
            machine::set_disk(own, bytes, folder.disks[1].clone());
        }
        files::start(&folder.dir);
        let dirs = ["placement", &folder.store].map(|part| folder.dir.join(part));
        folder.disks.iter().zip(&dirs).for_each(|(disk, dir)| disk.mount(dir));
        let mut placement = None;
        if self.has_member() {
            let opened = Placement::open(self.member_config(dirs[0].clone()), transport.clone(), book.clone()).await?;
            registry.register(Domain::Placement, own, opened.inbound());
            serve(Incoming::at(own, PLACEMENT_PORT), opened.add_to(Routes::new(raft.clone().into_server())));
            placement = Some(opened);
        }

        let others = (1..=self.servers).filter(|number| *number != own);
        let endpoints = self.has_member().then_some(own).into_iter().chain(others).map(member_address).collect();
        let client = Arc::new(PlacementClient::new(endpoints));
        let registered = if self.has_store() { Some(self.register(&client).await?) } else { None };
        let drawn = NumbersConfig::new(world::draw().max(1), CLUSTER.0);
        let sequencer = placement.as_ref().map(|placement| self.sequencer(placement.number_service()));
        let numbers = Numbers::start(drawn, Arc::clone(&client), sequencer);
        let regions = RegionClient::connect(CLUSTER, Arc::clone(&client));
        let mut store = None;
        if let Some(registered) = registered {
            let config = store_config(dirs[1].clone(), registered);
            let (client, numbers, regions) = (Arc::clone(&client), Arc::clone(&numbers), Arc::clone(&regions));
            store = Some(Store::open(config, client, numbers, regions, transport, book).await?);
        }
        let _leaves = store.as_ref().map(|store| self.serve_store(store, &regions, &registry, raft));

        // With `beside_from: 1`, a few clients take the paths that otherwise need many.
        let auth = AuthConfig { bcrypt_cost: BCRYPT_COST, ..AuthConfig::default() };
        let config = ProxyConfig { beside_from: 1, watch_shards: 2, auth, ..ProxyConfig::new(CLUSTER, own, name(own)) };
        let proxy = self.has_proxy().then(|| Proxy::start(config, client, Arc::clone(&numbers), regions));
        let serving = async {
            let Some(proxy) = &proxy else { return pending().await };
            let mut clients = Incoming::at(own, CLIENT_PORT);
            while let Some(connection) = clients.try_next().await? {
                tokio::spawn(proxy.converse(connection));
            }
            Ok::<_, Box<dyn Error>>(())
        };
        tokio::select! {
            biased;
            served = serving => served?,
            () = stop.notified() => {}
            () = self.note_refusal(store.as_ref()) => {}
        }
        if let Some(proxy) = &proxy {
            proxy.stop();
        }
        if let Some(store) = store {
            store.shutdown().await;
        }
        numbers.stop();
        if let Some(placement) = placement {
            placement.shutdown().await;
        }
        self.has_stopped.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Whether it has a member of placement's group. The separate store and proxy have the numbers after these.
    pub fn has_member(&self) -> bool {
        self.number <= self.servers
    }

    fn has_store(&self) -> bool {
        !self.is_bare && self.number <= self.servers + 1
    }

    fn has_proxy(&self) -> bool {
        !self.is_bare && self.number != self.servers + 1
    }

    fn member_config(&self, dir: PathBuf) -> PlacementConfig {
        let member = |id| MemberConfig { id, name: name(id), peer_addr: member_address(id) };
        PlacementConfig {
            dir,
            cluster_id: CLUSTER,
            member_id: self.number,
            members: (1..=self.servers).map(member).collect(),
            added: false,
            replicas_max: 3,
            new: true,
            replicas: self.servers.min(3) as usize,
            split_keys: self.cuts.clone(),
            auto_compaction: AutoCompaction::Off,
            replica_check: Default::default(),
        }
    }

    /// Makes `store` reachable from this process and from others.
    fn serve_store(
        &self,
        store: &Store,
        regions: &Arc<RegionClient>,
        registry: &LocalRegistry,
        raft: RaftService,
    ) -> Leaves {
        *self.leases.lock() = Some(Box::new(store.leases()));
        let mut local = store.local();
        if let Some(bug) = self.bug {
            local = Arc::new(planted::Regions { real: local, bug, known: Arc::default() });
        }
        regions.add_local(store.store_id(), Arc::new(work::Regions(local)));
        let inbound = match self.slow_disk {
            Some(write) => slow_disk::before(store.inbound(), write),
            None => store.inbound(),
        };
        registry.register(Domain::Store, store.store_id().0, inbound);
        let routes = Routes::new(raft.into_server())
            .add_service(RegionStoreServer::new(store.service()))
            .add_service(RegionWatchServer::new(store.watch_service()));
        serve(Incoming::at(self.number, STORE_PORT), routes);
        Leaves(Arc::clone(regions), store.store_id())
    }

    /// Sets [`Self::is_refused`] when placement refuses `store`. Never returns: the faults replace such a process.
    async fn note_refusal(&self, store: Option<&Store>) {
        if let Some(store) = store {
            let why = store.refused().await;
            tracing::warn!(why, "the store of this server is refused");
            self.is_refused.store(true, Ordering::Relaxed);
        }
        pending().await
    }

    fn sequencer(&self, real: Arc<dyn NumberService>) -> Arc<dyn NumberService> {
        match self.bug {
            Some(bug) => Arc::new(planted::Sequencer { real, bug, last: Mutex::default() }),
            None => real,
        }
    }

    async fn register(&self, placement: &PlacementClient) -> Result<Registered, Box<dyn Error>> {
        if let Some(known) = self.folder.lock().registered {
            return Ok(known);
        }
        let mut request = RegisterStoreRequest {
            cluster_id: CLUSTER.0,
            peer_addr: format!("{}:{STORE_PORT}", name(self.number)),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: name(self.number),
            ..RegisterStoreRequest::default()
        };
        loop {
            match register(placement, request.clone()).await {
                Ok(offered) if request.store_id == 0 => request = offered.keeping(request),
                Ok(registered) => {
                    self.folder.lock().registered = Some(registered);
                    return Ok(registered);
                }
                Err(error) => tracing::debug!(%error, "not registered yet"),
            }
        }
    }
}

/// Removes a store from its process's region client when dropped. A killed process frees all its memory, but here the two would keep each
/// other alive.
struct Leaves(Arc<RegionClient>, StoreId);

impl Drop for Leaves {
    fn drop(&mut self) {
        self.0.remove_local(self.1);
    }
}

fn store_config(dir: PathBuf, registered: Registered) -> StoreConfig {
    StoreConfig {
        dir,
        cluster_id: registered.cluster_id,
        store_id: registered.store_id,
        workers: 2,
        appliers: 2,
        block_cache_bytes: 1 << 20,
        record_cache_bytes: 1 << 20,
        memtable_bytes: 1 << 20,
        more_open_files: 0,
        log_purge_bytes: 1 << 20,
        log_keep_entries: 50,
        log_keep_bytes: 1 << 20,
        snapshot_bytes_per_second: Some(0),
        space: SpaceLimits { quota_bytes: 0, free_bytes_min: FREE_BYTES_MIN },
    }
}

/// Serves `routes` with the limits of `braid server`: a server that was frozen finds many requests that were cancelled meanwhile.
fn serve(incoming: Incoming, routes: Routes) {
    let serving = GrpcServer::builder()
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_MAX))
        .http2_max_local_error_reset_streams(Some(STRAY_FRAMES_MAX))
        .add_routes(routes)
        .serve_with_incoming(incoming);
    tokio::spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "a port is served no more");
        }
    });
}
