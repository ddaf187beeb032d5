//! Starts and stops a store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use braid_host::config::{HostConfig, RaftQueues};
use braid_host::transport::AddressBook;
use braid_host::{Host, Inbound, Transport};
use braid_placement_client::{PlacementClient, RevisionClient, report_steps};
use braid_proto::election_timing;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::{Domain, InsightStep, Reporter, StoreVitals};
use braid_proto::service::RegionService;
use braid_store_client::RegionClient;
use braid_world::clocks::MonotonicTime;
use braid_world::usage::UsageSampler;
use braid_world::world;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch as signal};
use tokio::task::JoinError;
use tokio::time::Instant;

use crate::admin::AdminExecutor;
use crate::busy_time::{BusyPeak, ReadTime};
use crate::connection_check::ConnectionCheck;
use crate::disk::compaction::{self, CompactionWorker};
use crate::disk::space::{self, SpaceLimits, SpaceMonitor};
use crate::engine::tuning::{EngineMemory, run_tuner};
use crate::engine::{self, CompactionBoundary, EngineOptions};
use crate::flow_control::{self, FlowController};
use crate::health_check;
use crate::heartbeat::{CpuMeter, HeartbeatWorker, LeaderlessState, StoreDowntimes};
use crate::hooks::PerStore;
use crate::key_counts;
use crate::quota_meter::QuotaMeter;
use crate::read_pool::ReadPool;
use crate::region::{ActiveRegions, DirtyRegions, MergeRedirects, StoreCommitGroups, StoreContext, replace_peer};
use crate::regions::RegionRegistry;
use crate::reports::RegionReporter;
use crate::runtime_latency;
use crate::service::{LocalRegions, RegionStoreService};
use crate::state_machine::KvStateMachine;
use crate::tasks::StoreTasks;
use crate::two_phase;
use crate::watch::{self, FeedHandle, RegionWatchService, WatchPublisher};

/// Stores drop history one after the other: each waits for this long, times its id modulo the number of turns.
const COMPACTION_STAGGER: Duration = Duration::from_secs(3);
const COMPACTION_TURNS: u64 = 5;

#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub dir: PathBuf,
    pub cluster_id: ClusterId,
    /// The store's id, assigned by placement.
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
    /// Memory for leases. Beyond that, grants are rejected.
    pub lease_bytes_max: u64,
    /// Files that the database may keep open beyond its usual share of the process's limit. The caller has reserved them.
    pub more_open_files: u64,
    /// Bytes of raft log after which old files are purged.
    pub log_purge_bytes: u64,
    /// Log entries of a region that are kept for lagging followers. Beyond that, a follower needs a raft snapshot.
    pub log_keep_entries: u64,
    /// Bytes of a region's log entries that are kept for lagging followers.
    pub log_keep_bytes: u64,
    /// This store's own ceiling for the cluster's `move-bytes-per-second`. `None` or 0: none.
    pub snapshot_bytes_per_second: Option<u64>,
    /// When puts are rejected.
    pub space: SpaceLimits,
}

/// The condition of a store, as clients see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreCondition {
    /// Bytes of the store's data, in files and in memory: what the quota counts.
    pub data_bytes: u64,
    /// Bytes that the store can hold: the size of the disk, or the quota if that is lower.
    pub capacity_bytes: u64,
    /// Regions whose data here cannot be read.
    pub damaged_regions: usize,
    /// Regions whose peer here knows no leader.
    pub leaderless_regions: usize,
    /// Why the store cannot finish requests, if so.
    pub unfit: Option<&'static str>,
}

#[derive(Debug, Error)]
pub enum OpenError {
    /// The directory cannot be used.
    #[error(transparent)]
    Host(#[from] braid_host::OpenError),
    /// Opening the directory has ended in a panic, or with the runtime.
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
    regions: Arc<RegionRegistry>,
    local: Arc<LocalRegions>,
    orders: Arc<AdminExecutor>,
    compaction: Arc<CompactionWorker>,
    addresses: AddressBook,
    /// Triggers a heartbeat.
    heartbeat_trigger: Arc<Notify>,
    /// Why placement rejects this store; empty if placement does not.
    rejected: signal::Sender<String>,
    tasks: StoreTasks,
}

impl Store {
    /// Opens the directory, and starts its regions and the heartbeat. `cluster` is how this process reaches all regions; the store's own
    /// regions are added to `cluster`.
    ///
    /// # Errors
    /// The directory belongs to another store or cluster, is in use, damaged or full.
    pub async fn open(
        config: StoreConfig,
        placement: Arc<PlacementClient>,
        sequencer: Arc<RevisionClient>,
        cluster: Arc<RegionClient>,
        transport: Arc<dyn Transport>,
        addresses: AddressBook,
    ) -> Result<Self, OpenError> {
        let space = SpaceMonitor::new(config.dir.clone(), config.space);
        let context = Arc::new(store_context(space, config.lease_bytes_max, sequencer, &cluster));
        let publisher = &context.hooks.publisher;
        let engine =
            EngineOptions { block_cache_bytes: config.block_cache_bytes, memtable_bytes: config.memtable_bytes };
        let regions = Arc::new(RegionRegistry::new(Arc::clone(&context)));
        publisher.attach_regions(&regions);
        let machine = Arc::new(KvStateMachine::new(Arc::clone(&regions), engine));
        let host_config = host_config(&config);
        let noted = crate::recovery::lost_writes::note(&config.dir);
        let has_lost_writes = noted.map_err(|error| braid_host::OpenError::Io { path: config.dir.clone(), error })?;
        context.has_lost_writes.store(has_lost_writes, std::sync::atomic::Ordering::Release);
        let host = Arc::new(world::off_thread(move || Host::open(host_config, machine, transport)).await??);
        publisher.attach_host(&host);
        context.space.attach(&host);
        let orders = Arc::new(AdminExecutor::new(config.store_id, Arc::clone(&host), Arc::clone(&regions)));
        let local = Arc::new(LocalRegions::new(Arc::clone(&regions)));
        cluster.add_local(config.store_id, Arc::clone(&local) as Arc<dyn RegionService>);
        let heartbeat_trigger = Arc::new(Notify::new());
        let compaction = Arc::new(start_compaction(config.store_id, &host, &context, Arc::clone(&heartbeat_trigger))?);
        compaction.attach_regions(&regions);
        metrics::counter!("braid_store_lock_waits_total").increment(0);
        let mut store = Self {
            config,
            host,
            regions,
            local,
            orders,
            compaction,
            addresses,
            heartbeat_trigger,
            rejected: signal::Sender::default(),
            tasks: StoreTasks::default(),
        };
        store.start_tasks(placement);
        Ok(store)
    }

    /// Starts all background tasks. Their order is fixed, because a simulation runs tasks in the order of their start.
    fn start_tasks(&mut self, placement: Arc<PlacementClient>) {
        let (heartbeat, mut vitals) = (self.heartbeat_worker(Arc::clone(&placement)), self.vitals());
        let Self { config, host, regions, heartbeat_trigger, tasks, .. } = self;
        let (store_id, context) = (config.store_id, regions.context());
        tasks.spawn("throttle puts", flow_control::run(host.clone(), context.flow.clone()));
        tasks.spawn_graceful("monitor disk space", |stop| space::run_monitor(host.clone(), context.clone(), stop));
        tasks.spawn("remove lost peers", replace_peer::remove_lost_peers(Arc::downgrade(host), context.clone()));
        let health = health_check::run(host.clone(), context.clone(), placement.clone(), heartbeat_trigger.clone());
        tasks.spawn("detect stalls", health);
        tasks.spawn("measure waits for a CPU", runtime_latency::run(host.clone(), context.clone()));
        tasks.spawn_graceful("count keys", |stop| key_counts::maintain(host.clone(), regions.clone(), stop));
        tasks.spawn("tick locks and leases", two_phase::tick(regions.clone(), context.clone()));
        tasks.spawn("flush watch feeds", watch::run(context.hooks.publisher.clone()));
        tasks.spawn_graceful("send heartbeats", |stop| heartbeat.run(stop));
        let connections = ConnectionCheck { store_id, host: host.clone(), cluster: context.cluster.clone() };
        tasks.spawn("check new connections", connections.run());
        let (memory, space) = (engine_memory(config), context.space.clone());
        tasks.spawn_graceful("tune RocksDB", |stop| run_tuner(host.db(), memory, move || space.sizes().1, stop));
        let reporter = Reporter { store_id: store_id.0, ..Reporter::default() };
        let step = move || InsightStep { vitals: vitals(), ..InsightStep::default() };
        tasks.spawn("report vitals", report_steps(placement, config.cluster_id, reporter, step));
    }

    fn heartbeat_worker(&self, placement: Arc<PlacementClient>) -> HeartbeatWorker {
        HeartbeatWorker {
            rejected: self.rejected.clone(),
            cluster_id: self.config.cluster_id,
            store_id: self.config.store_id,
            host: Arc::clone(&self.host),
            regions: Arc::clone(&self.regions),
            context: Arc::clone(self.regions.context()),
            compaction: Arc::clone(&self.compaction),
            trigger: Arc::clone(&self.heartbeat_trigger),
            placement,
            addresses: self.addresses.clone(),
            reports: RegionReporter::default(),
            quotas: QuotaMeter::default(),
            beats: 0,
            leaderless: LeaderlessState::default(),
            downtimes: StoreDowntimes::default(),
            stores_version: 0,
            cpu: CpuMeter::default(),
        }
    }

    pub fn store_id(&self) -> StoreId {
        self.config.store_id
    }

    /// Resolves with the reason when placement rejects this store: it was removed, or another process uses its directory or a copy of it.
    pub fn rejected(&self) -> impl Future<Output = String> + Send + use<> {
        let mut rejected = self.rejected.subscribe();
        async move {
            let why = rejected.wait_for(|why| !why.is_empty()).await.map(|why| why.clone());
            match why {
                Ok(why) => why,
                // The store is stopping.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// The store's regions, for callers in the same process.
    pub fn local(&self) -> Arc<dyn RegionService> {
        Arc::clone(&self.local) as Arc<dyn RegionService>
    }

    /// The store's regions, for other processes.
    pub fn service(&self) -> RegionStoreService {
        RegionStoreService::new(
            self.config.cluster_id,
            self.config.store_id,
            Arc::clone(&self.regions),
            Arc::clone(&self.local),
            Arc::clone(&self.orders),
            self.tasks.stop_signal(),
        )
    }

    /// The events of the store's regions, for proxies in other processes.
    pub fn watch_service(&self) -> RegionWatchService {
        RegionWatchService::new(self.config.cluster_id, self.config.store_id, Arc::clone(self.regions.publisher()))
    }

    /// The events of the store's regions, for a caller in the same process that gives orders one by one. A proxy uses [`Self::local`].
    pub fn watch(&self) -> FeedHandle {
        self.regions.publisher().connect()
    }

    /// Serves leases before placement has said that the cluster is open. For tests of stores without placement.
    pub fn assume_open(&self) {
        self.regions.context().lease_clock.on_heartbeat(true, None);
    }

    /// Receives the store's raft messages.
    pub fn inbound(&self) -> Arc<dyn Inbound> {
        self.host.inbound()
    }

    /// Returns a function that reads the store's condition, without keeping the store open. After a stop it returns the default.
    pub fn condition(&self) -> impl Fn() -> StoreCondition + Send + Sync + use<> {
        let (host, regions, space) =
            (Arc::downgrade(&self.host), Arc::downgrade(&self.regions), Arc::clone(&self.regions.context().space));
        move || {
            let (Some(host), Some(regions)) = (host.upgrade(), regions.upgrade()) else {
                return StoreCondition::default();
            };
            let all = regions.all();
            StoreCondition {
                data_bytes: space.measure(&host).total(),
                capacity_bytes: space.sizes().0,
                damaged_regions: all.iter().filter(|region| region.is_damaged()).count(),
                leaderless_regions: all.iter().filter(|region| region.handle().leader().is_none()).count(),
                unfit: host.stall_detector().stall_reason(MonotonicTime::monotonic()),
            }
        }
    }

    /// Returns a function that measures the store since its last call, without keeping the store open. After a stop it returns `None`.
    pub fn vitals(&self) -> impl FnMut() -> Option<StoreVitals> + Send + use<> {
        let (id, host, mut meter) = (self.config.store_id, Arc::downgrade(&self.host), UsageSampler::start());
        move || host.upgrade().map(|host| crate::console_stats::take(id, &host, &mut meter))
    }

    /// Returns a function that tells whether a peer here believes that it leads, without keeping the store open.
    pub fn leads_any(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let host = Arc::downgrade(&self.host);
        move || host.upgrade().is_some_and(|host| host.handles().iter().any(|handle| handle.has_quorum(handle.term())))
    }

    /// Rows of locks and of records of transactions over several regions that this store has applied; 0 if no such transaction is in
    /// progress.
    pub fn lock_rows(&self) -> usize {
        self.regions.all().iter().map(|region| region.data().locks().len()).sum()
    }

    /// Whether the store `other` has answered this one just now.
    pub fn is_in_contact_with(&self, other: StoreId) -> bool {
        self.host.is_responsive(other.0)
    }

    /// Transfers all leaders to other stores, within three seconds, and accepts no new ones. `sequencer` is the peer address of the
    /// placement leader, whose store gets them in a small cluster.
    pub async fn drain(&self, sequencer: Option<&str>) {
        self.host.begin_drain();
        self.heartbeat_trigger.notify_one();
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
        // The tasks use the host, so they end first.
        self.tasks.stop().await;
        self.regions.context().cluster.remove_local(self.config.store_id);
        let (host, compaction) = (self.host, self.compaction);
        let ended = world::off_thread(move || {
            // First, so that the data is synced even if the process does not wait for the rest.
            host.shutdown();
            crate::disk::reclaim::cancel_rewrites(&host.db());
            compaction.stop();
        });
        if let Err(error) = ended.await {
            tracing::error!(%error, "the store's raft host did not shut down cleanly");
        }
    }
}

/// The state that the regions of a store share, at the store's start.
pub(crate) fn store_context(
    space: SpaceMonitor,
    lease_bytes_max: u64,
    sequencer: Arc<RevisionClient>,
    cluster: &Arc<RegionClient>,
) -> StoreContext {
    let dirty_regions = Arc::new(DirtyRegions::new());
    let publisher = WatchPublisher::new(Arc::clone(&sequencer), Arc::clone(&dirty_regions), cluster.budget().clone());
    StoreContext {
        sequencer,
        runtime: Handle::current(),
        space: Arc::new(space),
        boundary: Arc::new(CompactionBoundary::default()),
        commit_groups: StoreCommitGroups::default(),
        cluster: Arc::clone(cluster),
        started: Instant::now(),
        lease_clock: Default::default(),
        lease_bytes_max,
        are_leases_full: false.into(),
        has_lost_writes: false.into(),
        active: ActiveRegions::default(),
        dirty_regions,
        merged_regions: MergeRedirects::default(),
        flow: Arc::new(FlowController::default()),
        busy_peak: BusyPeak::default(),
        read_time: ReadTime::default(),
        log_hangs: false.into(),
        reads_hit_tombstones: false.into(),
        read_pool: ReadPool::default(),
        cache_misses: 0.into(),
        has_requests: false.into(),
        hooks: PerStore { publisher, revocations: Arc::default() },
    }
}

/// Starts the thread that frees disk space. The end of each pass triggers a heartbeat.
fn start_compaction(
    store: StoreId,
    host: &Host,
    context: &StoreContext,
    trigger: Arc<Notify>,
) -> Result<CompactionWorker, OpenError> {
    let delay = COMPACTION_STAGGER * (store.0 % COMPACTION_TURNS) as u32;
    let grace = world::span(compaction::grace(election_timing::current()));
    let started =
        CompactionWorker::start(host.db(), Arc::clone(&context.boundary), grace, delay, move || trigger.notify_one());
    started.map_err(OpenError::Thread)
}

fn engine_memory(config: &StoreConfig) -> EngineMemory {
    EngineMemory {
        block_cache: config.block_cache_bytes as u64,
        memtable: config.memtable_bytes as u64,
        memtable_max: config.memtable_bytes_max as u64,
    }
}

fn host_config(config: &StoreConfig) -> HostConfig {
    HostConfig {
        dir: config.dir.clone(),
        domain: Domain::Store,
        cluster_id: config.cluster_id,
        host_id: config.store_id.0,
        // If this only continued the count in the directory, a store and a copy of it would have the same incarnation.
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
