//! Starts and stops a store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use braid_host::config::{HostConfig, RaftQueues};
use braid_host::transport::AddressBook;
use braid_host::{Host, Inbound, PeerHandle, Transport};
use braid_placement_client::{Numbers, PlacementClient, report_steps};
use braid_proto::election_timing;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::{Domain, InsightStep, Region, Reporter, StoreVitals};
use braid_proto::service::RegionService;
use braid_store_client::RegionClient;
use braid_world::clocks::MonotonicTime;
use braid_world::usage::UsageSampler;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch as signal};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;

use crate::compaction::{self, Compaction};
use crate::counts;
use crate::engine::{self, Boundary, EngineOptions};
use crate::fitness;
use crate::flow::{self, Flow};
use crate::heartbeat::{CpuMeter, Heartbeat, Times, Unled};
use crate::hooks::PerStore;
use crate::machine::Machine;
use crate::multi;
use crate::orders::Orders;
use crate::readers::Readers;
use crate::region::{Busy, Ended, Shared, StoreCommitGroups, Unrest, renew};
use crate::regions::Regions;
use crate::reports::Reports;
use crate::service::{LocalRegions, RegionStoreService};
use crate::space::{self, Space, SpaceLimits};
use crate::watch::{self, Following, Publisher, RegionWatchService};
use braid_world::world;

/// Stores drop history one after the other: each waits for this long, times its id modulo the number of turns.
const COMPACTION_STAGGER: Duration = Duration::from_secs(3);
const COMPACTION_TURNS: u64 = 5;

#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub dir: PathBuf,
    pub cluster_id: ClusterId,
    /// Its id, assigned by placement.
    pub store_id: StoreId,
    /// Raft workers; each region belongs to one.
    pub workers: usize,
    /// Apply threads; each region belongs to one.
    pub appliers: usize,
    pub block_cache_bytes: usize,
    /// Memory for the newest records, in bytes; 0: none.
    pub record_cache_bytes: usize,
    pub memtable_bytes: usize,
    /// The size up to which memtables grow with the data.
    pub memtable_bytes_max: usize,
    pub raft_queues: RaftQueues,
    /// Files that the database may keep open beyond its usual share of the process's limit. The caller has reserved them.
    pub more_open_files: u64,
    /// Bytes of raft log after which old files are purged.
    pub log_purge_bytes: u64,
    /// Log entries of a region that are kept for lagging followers. Beyond that, a follower needs a raft snapshot.
    pub log_keep_entries: u64,
    /// The same in bytes.
    pub log_keep_bytes: u64,
    /// This store's own ceiling for the cluster's `move-bytes-per-second`. `None` or 0: none.
    pub snapshot_bytes_per_second: Option<u64>,
    /// When puts are refused.
    pub space: SpaceLimits,
}

/// The condition of a store, as clients see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// Bytes of its data, in files and in memory: what the quota counts.
    pub data_bytes: u64,
    /// Bytes that it can hold: the size of its disk, or its quota if that is lower.
    pub capacity_bytes: u64,
    /// Regions whose data here cannot be read.
    pub damaged_regions: usize,
    /// Regions whose peer here knows no leader.
    pub leaderless_regions: usize,
    /// Why it cannot finish requests, if so.
    pub unfit: Option<&'static str>,
}

#[derive(Debug, Error)]
pub enum OpenError {
    /// The folder cannot be used.
    #[error(transparent)]
    Host(#[from] braid_host::OpenError),
    /// Opening the folder has ended in a panic, or with the runtime.
    #[error("failed to open the store's data directory; see the log for details: {0}")]
    Broken(#[from] JoinError),
    /// The system lets the process start no other thread.
    #[error(
        "the store cannot start another thread; raise the limit for this process (ulimit -u, or pids of its container): {0}"
    )]
    Thread(std::io::Error),
}

pub struct Store {
    config: StoreConfig,
    host: Arc<Host>,
    regions: Arc<Regions>,
    local: Arc<LocalRegions>,
    orders: Arc<Orders>,
    cluster: Arc<RegionClient>,
    compaction: Arc<Compaction>,
    addresses: AddressBook,
    /// Triggers a heartbeat.
    news: Arc<Notify>,
    stop: signal::Sender<bool>,
    refused: signal::Receiver<String>,
    /// The tasks that end after `stop`, in the order in which a stop waits for them.
    tasks: Vec<JoinHandle<()>>,
    publisher: Arc<Publisher>,
    space: Arc<Space>,
}

impl Store {
    /// Opens the folder, and starts its regions and the heartbeat. `cluster` is how this process reaches all regions; the store's own are
    /// added to it.
    ///
    /// # Errors
    /// The folder belongs to another store or cluster, is in use, damaged or full.
    pub async fn open(
        config: StoreConfig,
        placement: Arc<PlacementClient>,
        numbers: Arc<Numbers>,
        cluster: Arc<RegionClient>,
        transport: Arc<dyn Transport>,
        addresses: AddressBook,
    ) -> Result<Self, OpenError> {
        let shared = shared_state(&config, numbers, &cluster);
        let (space, publisher) = (Arc::clone(&shared.space), Arc::clone(&shared.hooks.publisher));
        let engine =
            EngineOptions { block_cache_bytes: config.block_cache_bytes, memtable_bytes: config.memtable_bytes };
        let regions = Arc::new(Regions::new(Arc::clone(&shared)));
        publisher.serve(&regions);
        let machine = Arc::new(Machine::new(Arc::clone(&regions), engine));
        let host_config = host_config(&config);
        let host = Arc::new(world::off_thread(move || Host::open(host_config, machine, transport)).await??);
        publisher.lean_on(&host);
        space.attach(&host);
        let orders = Arc::new(Orders::new(config.store_id, Arc::clone(&host), Arc::clone(&regions)));
        let local = Arc::new(LocalRegions::new(Arc::clone(&regions)));
        cluster.add_local(config.store_id, Arc::clone(&local) as Arc<dyn RegionService>);
        let news = Arc::new(Notify::new());
        let compaction = Arc::new(start_compaction(config.store_id, &host, &shared, Arc::clone(&news))?);
        compaction.serve(&regions);
        let (stop, stopped) = signal::channel(false);
        let flow = tokio::spawn(flow::run(Arc::clone(&host), Arc::clone(&shared.flow), stopped.clone()));
        let disk_check = tokio::spawn(space::keep(Arc::clone(&host), Arc::clone(&shared), stopped.clone()));
        tokio::spawn(renew::missed(Arc::downgrade(&host), Arc::clone(&shared), stopped.clone()));
        let fitness =
            tokio::spawn(fitness::run(Arc::clone(&host), Arc::clone(&shared), Arc::clone(&placement), stopped.clone()));
        let wait = tokio::spawn(crate::wait::run(Arc::clone(&host), Arc::clone(&shared), stopped.clone()));
        let (refuse, refused) = signal::channel(String::new());
        let heartbeat = Heartbeat {
            refused: refuse,
            cluster_id: config.cluster_id,
            store_id: config.store_id,
            host: Arc::clone(&host),
            regions: Arc::clone(&regions),
            shared,
            compaction: Arc::clone(&compaction),
            news: Arc::clone(&news),
            placement: Arc::clone(&placement),
            addresses: addresses.clone(),
            reports: Reports::default(),
            beats: 0,
            unled: Unled::default(),
            times: Times::default(),
            stores_version: 0,
            cpu: CpuMeter::default(),
        };
        let counts = tokio::spawn(counts::keep(Arc::clone(&host), Arc::clone(&regions), stopped.clone()));
        let ticker = tokio::spawn(multi::tick(Arc::clone(&regions), stopped.clone()));
        let flushes = tokio::spawn(watch::run(Arc::clone(&publisher), stopped.clone()));
        let heartbeat = tokio::spawn(heartbeat.run(stopped.clone()));
        let mut tasks = vec![heartbeat, ticker, flushes, flow, disk_check, fitness, counts, wait];
        tasks.push(follow_data(&config, &host, Arc::clone(&space), stopped));
        let mut store = Self {
            config,
            host,
            regions,
            local,
            orders,
            cluster,
            compaction,
            addresses,
            news,
            stop,
            refused,
            tasks,
            publisher,
            space,
        };
        store.report_vitals(placement);
        Ok(store)
    }

    /// Starts the task that reports the store's last hour.
    fn report_vitals(&mut self, placement: Arc<PlacementClient>) {
        let (mut vitals, mut stopped) = (self.vitals(), self.stop.subscribe());
        let reporter = Reporter { store_id: self.config.store_id.0, ..Reporter::default() };
        let take = move || InsightStep { vitals: vitals(), ..InsightStep::default() };
        let reports = report_steps(placement, self.config.cluster_id, reporter, take);
        self.tasks.push(tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stopped.changed() => {}
                () = reports => {}
            }
        }));
    }

    pub fn store_id(&self) -> StoreId {
        self.config.store_id
    }

    /// Resolves with the reason when placement refuses this store: it was removed, or another process uses its folder or a copy of it.
    pub fn refused(&self) -> impl Future<Output = String> + Send + use<> {
        let mut refused = self.refused.clone();
        async move {
            let why = refused.wait_for(|why| !why.is_empty()).await.map(|why| why.clone());
            match why {
                Ok(why) => why,
                // The store is stopping.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Its regions, for callers in the same process.
    pub fn local(&self) -> Arc<dyn RegionService> {
        Arc::clone(&self.local) as Arc<dyn RegionService>
    }

    /// Its regions, for other processes.
    pub fn service(&self) -> RegionStoreService {
        RegionStoreService::new(
            self.config.cluster_id,
            self.config.store_id,
            Arc::clone(&self.regions),
            Arc::clone(&self.local),
            Arc::clone(&self.orders),
            self.stop.subscribe(),
        )
    }

    /// The events of its regions, for proxies in other processes.
    pub fn watch_service(&self) -> RegionWatchService {
        RegionWatchService::new(self.config.cluster_id, self.config.store_id, Arc::clone(&self.publisher))
    }

    /// The events of its regions, for a caller in the same process that gives its orders one by one. A proxy uses [`Self::local`].
    pub fn watch(&self) -> Following {
        self.publisher.connect()
    }

    /// Receives its raft messages.
    pub fn inbound(&self) -> Arc<dyn Inbound> {
        self.host.inbound()
    }

    /// Returns a function that reads the store's condition, without keeping the store open. After a stop it returns the default.
    pub fn condition(&self) -> impl Fn() -> Condition + Send + Sync + use<> {
        let (host, regions, space) =
            (Arc::downgrade(&self.host), Arc::downgrade(&self.regions), Arc::clone(&self.space));
        move || {
            let (Some(host), Some(regions)) = (host.upgrade(), regions.upgrade()) else { return Condition::default() };
            let all = regions.all();
            Condition {
                data_bytes: space.measure(&host).total(),
                capacity_bytes: space.sizes().0,
                damaged_regions: all.iter().filter(|region| region.is_damaged()).count(),
                leaderless_regions: all.iter().filter(|region| region.handle().leader().is_none()).count(),
                unfit: host.vitals().complaint(MonotonicTime::monotonic()),
            }
        }
    }

    /// Returns a function that measures the store since its last call, without keeping the store open. After a stop it returns `None`.
    pub fn vitals(&self) -> impl FnMut() -> Option<StoreVitals> + Send + use<> {
        let (id, host, mut meter) = (self.config.store_id, Arc::downgrade(&self.host), UsageSampler::start());
        move || host.upgrade().map(|host| crate::vitals::take(id, &host, &mut meter))
    }

    /// Returns a function that lists the regions of which the peer here has a leader lease, without keeping the store open. No other store may
    /// have one for any of their keys.
    pub fn leases(&self) -> impl Fn() -> Vec<Arc<Region>> + Send + Sync + use<> {
        let host = Arc::downgrade(&self.host);
        move || {
            let handles = host.upgrade().map(|host| host.handles()).unwrap_or_default();
            handles.iter().filter(|handle| handle.lease(handle.term())).map(PeerHandle::region).collect()
        }
    }

    /// Rows of locks and of records of transactions over several regions that this store has applied; 0 if no such transaction is in
    /// progress.
    pub fn lock_rows(&self) -> usize {
        self.regions.all().iter().map(|region| region.data().locks().len()).sum()
    }

    /// Whether the store `other` has answered this one just now.
    pub fn hears(&self, other: StoreId) -> bool {
        self.host.hears(other.0)
    }

    /// Transfers all leaders to other stores, within three seconds, and accepts no new ones. `sequencer` is the peer address of the
    /// placement leader, whose store gets them in a small cluster.
    pub async fn drain(&self, sequencer: Option<&str>) {
        self.host.begin_drain();
        self.news.notify_one();
        let stores = self.addresses.all(Domain::Store);
        let colocated: Vec<u64> =
            stores.iter().filter(|(_, address)| Some(&**address) == sequencer).map(|(id, _)| *id).collect();
        self.orders.drain(&colocated).await;
    }

    /// Stops the store: hands over its leaders, ends the heartbeats, writes logs and data, and joins the threads.
    pub async fn shutdown(self) {
        self.drain(None).await;
        self.close().await;
    }

    /// Stops without handing over leaders. For a cluster that stops as a whole, where no other store could take them.
    pub async fn close(self) {
        _ = self.stop.send(true);
        for task in self.tasks {
            _ = task.await;
        }
        self.cluster.remove_local(self.config.store_id);
        let (host, compaction) = (self.host, self.compaction);
        let ended = world::off_thread(move || {
            // First, so that the data is synced even if the process does not wait for the rest.
            host.shutdown();
            crate::reclaim::cancel_rewrites(&host.db());
            compaction.stop();
        });
        if let Err(error) = ended.await {
            tracing::error!(%error, "the store's raft host did not shut down cleanly");
        }
    }
}

fn shared_state(config: &StoreConfig, numbers: Arc<Numbers>, cluster: &Arc<RegionClient>) -> Arc<Shared> {
    let space = Arc::new(Space::new(config.dir.clone(), config.space));
    let boundary = Arc::new(Boundary::default());
    let unrest = Arc::new(Unrest::new());
    let publisher = Publisher::new(Arc::clone(&numbers), Arc::clone(&unrest), cluster.budget().clone());
    Arc::new(Shared {
        numbers,
        runtime: Handle::current(),
        space,
        boundary,
        commit_groups: StoreCommitGroups::default(),
        cluster: Arc::clone(cluster),
        started: Instant::now(),
        busy: Busy::default(),
        unrest,
        ended: Ended::default(),
        flow: Arc::new(Flow::default()),
        log_hangs: false.into(),
        reads_stumble: false.into(),
        readers: Readers::default(),
        cache_misses: 0.into(),
        is_asked: false.into(),
        hooks: PerStore { publisher, revocations: Arc::default() },
    })
}

/// Starts the thread that frees disk space. It notifies `news` when a pass has ended.
fn start_compaction(store: StoreId, host: &Host, shared: &Shared, news: Arc<Notify>) -> Result<Compaction, OpenError> {
    let delay = COMPACTION_STAGGER * (store.0 % COMPACTION_TURNS) as u32;
    let grace = world::span(compaction::grace(election_timing::current()));
    let started = Compaction::start(host.db(), Arc::clone(&shared.boundary), grace, delay, move || news.notify_one());
    started.map_err(OpenError::Thread)
}

/// Starts the task that adapts RocksDB's settings to the size of the data.
fn follow_data(config: &StoreConfig, host: &Host, space: Arc<Space>, stop: signal::Receiver<bool>) -> JoinHandle<()> {
    let memory = engine::shape::Memory {
        block_cache: config.block_cache_bytes as u64,
        memtable: config.memtable_bytes as u64,
        memtable_max: config.memtable_bytes_max as u64,
    };
    tokio::spawn(engine::shape::follow(host.db(), memory, move || space.sizes().1, stop))
}

fn host_config(config: &StoreConfig) -> HostConfig {
    HostConfig {
        dir: config.dir.clone(),
        domain: Domain::Store,
        cluster_id: config.cluster_id,
        host_id: config.store_id.0,
        // If this only continued the count in the folder, a store and a copy of it would have the same incarnation.
        first_incarnation: world::unix_ms().max(1),
        workers: config.workers,
        appliers: config.appliers,
        block_cache_bytes: config.block_cache_bytes,
        memtable_bytes: config.memtable_bytes,
        buffer: engine::buffer(config.memtable_bytes, config.record_cache_bytes),
        queues: config.raft_queues,
        more_open_files: config.more_open_files,
        log_purge_bytes: config.log_purge_bytes,
        log_keep_entries: config.log_keep_entries,
        log_keep_bytes: config.log_keep_bytes,
        snapshot_bytes_per_second: config.snapshot_bytes_per_second.unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failure_of_this_process_is_not_called_a_refusal_by_placement() {
        let panicked = world::off_thread::<()>(|| panic!("as a test wants")).await;
        let broken = OpenError::from(panicked.expect_err("it has panicked"));
        let thread = OpenError::Thread(std::io::Error::other("no more threads"));
        for (error, cause) in [(broken, "panic"), (thread, "no more threads")] {
            let message = error.to_string();
            assert!(message.contains(cause) && !message.contains("placement"), "{message}");
        }
    }
}
