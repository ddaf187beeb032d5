//! A host: opens its directory, and starts and stops its threads.
//!
//! | thread          | work                                                                            |
//! |-----------------|---------------------------------------------------------------------------------|
//! | `raft-N`        | raft groups of its share of the regions, log writes                             |
//! | `apply-N`       | committed entries of its share of the regions                                   |
//! | `spill`         | writes the database's buffer to RocksDB, and syncs it for regions that wait     |
//! | `raft-helper-N` | installs raft snapshots, deletes the data of destroyed peers                    |
//! | `raft-snapshot` | creates one raft snapshot, with low priority                                    |
//! | `log-gc`        | syncs RocksDB's WAL, truncates the log and purges its files, persists its marks |

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use braid_proto::id::{Incarnation, PeerId, RegionId, StoreId};
use braid_proto::pb::{Peer, RaftFrame, Region, RegionEpoch};
use braid_rows::{DB, WriteBatch};
use braid_world::rate_limiter::ByteRateLimiter;
use braid_world::world;
use crossbeam_channel::Receiver;
use parking_lot::{Condvar, Mutex};
use prost::Message as _;
use tokio::time::Instant;

use crate::apply::Applier;
use crate::buffer_spill::{AfterSync, Spiller};
use crate::config::{HostConfig, HostTiming, SNAPSHOT_BYTES_PER_SECOND, THREADS_MAX, lower_rate};
use crate::context::HostContext;
use crate::error::{AbortOnPanic, OpenError};
use crate::inbound::HostInbound;
use crate::liveness::rounds::{Round, Rounds, SendRound};
use crate::liveness::stall_detector::StallDetector;
use crate::liveness::store_liveness::{MonotonicTime, SupportTable};
use crate::log::retention::LogRetention;
use crate::log_purge::LogPurger;
use crate::mailbox::{NewPeer, PeerOrigin, TaskResult, WorkerMailbox};
use crate::meta::{ApplyState, HostKey, RegionState, StoredRegion};
use crate::open::{self, OpenedHostDir};
use crate::peer::{PeerContext, raft_logger};
use crate::peer_handle::{PeerHandle, WorkerSenders};
use crate::queue_delay::QueueDelays;
use crate::region_table::RegionTable;
use crate::rng::Rng;
use crate::sim_executor::{self, SimExecutor};
use crate::snapshot::{self};
use crate::snapshot_stream::SnapshotSendContext;
use crate::tasks::{ApplyDelegate, ApplyQueues, ApplyTask, HelperTask, LogPurgeTask};
use crate::wakeup::{self, Wakeup};
use crate::worker::RaftWorker;
use crate::{Inbound, StateMachine, Transport, metrics};

mod leaderless;
mod recover_ranges;

/// How many pieces of mail may wait for one worker.
const MAILBOX_CAPACITY: usize = 16 << 10;
/// The same in a simulation, which opens many hosts and has few clients.
const MAILBOX_CAPACITY_SIMULATED: usize = 256;
/// How long creating a region waits for a raft snapshot of that region that has arrived first.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Threads that install raft snapshots, and start those that create them.
const HELPERS: usize = 2;

/// Runs the raft groups of one process in one directory.
pub struct Host {
    core: Arc<HostContext>,
    inbound: Arc<HostInbound>,
    executor: Mutex<Option<HostExecutor>>,
    stopped: Arc<AtomicBool>,
}

/// What does the work of a host.
enum HostExecutor {
    Threads {
        workers: Vec<JoinHandle<()>>,
        apply: Vec<JoinHandle<()>>,
        helpers: Vec<JoinHandle<()>>,
        gc: JoinHandle<()>,
        spill: (JoinHandle<()>, Arc<Wakeup>),
    },
    /// One task, in a simulation.
    Task(Arc<Mutex<SimExecutor>>, tokio::task::JoinHandle<()>),
}

/// The receiving ends of a host's queues, and the wakeups of the threads that apply and spill.
struct HostReceivers {
    task_results: TaskResultReceivers,
    apply: (Vec<Receiver<ApplyTask>>, Vec<Arc<Wakeup>>),
    helpers: Receiver<HelperTask>,
    gc: Receiver<LogPurgeTask>,
    spill: (Receiver<AfterSync>, Arc<Wakeup>),
}

impl Host {
    /// Opens the directory, repairs what a crash left unfinished, and starts all regions in it. Blocks, so do not call it on a worker
    /// thread of an async runtime.
    pub fn open(
        config: HostConfig,
        machine: Arc<dyn StateMachine>,
        transport: Arc<dyn Transport>,
    ) -> Result<Host, OpenError> {
        Self::open_with(config, HostTiming::default(), machine, transport)
    }

    /// The same, with other timing.
    pub fn open_with(
        config: HostConfig,
        timing: HostTiming,
        machine: Arc<dyn StateMachine>,
        transport: Arc<dyn Transport>,
    ) -> Result<Host, OpenError> {
        if [config.workers, config.appliers].iter().any(|count| !(1..=THREADS_MAX).contains(count))
            || config.host_id == 0
        {
            let why = format!("a raft host needs 1 to {THREADS_MAX} threads of each kind, and an id other than 0");
            return Err(OpenError::Config(why));
        }
        let OpenedHostDir { lock, db, log, snap_dir, incarnation, regions, lost_peers: missed, fences } =
            open::open(&config, &*machine)?;
        // In a simulation one task does all the work, and all queues share its wakeup.
        let one = world::is_simulated().then(|| Arc::new(Wakeup::of_task()));
        let wakeup = || one.clone().unwrap_or_default();
        let apply_wakeups: Vec<_> = (0..config.appliers).map(|_| wakeup()).collect();
        let (apply, apply_tasks) = ApplyQueues::new(&apply_wakeups);
        let support = Arc::new(SupportTable::new(config.host_id, incarnation, timing.support).of(config.domain));
        let rounds = Arc::new(Rounds::new(Arc::clone(&support), round_sender(&config, incarnation, &transport)));
        let (task_results, posts) = worker_queues(config.workers, &wakeup, &apply, &rounds);
        // The helpers and the log-gc thread block on their queues. Their wakeups are needed only for that task.
        let (helpers, helper_tasks) = wakeup::queue(wakeup());
        let (gc, gc_tasks) = wakeup::queue(wakeup());
        let spill_wakeup = wakeup();
        let (after_sync, unsynced) = wakeup::queue(Arc::clone(&spill_wakeup));
        let spill = (unsynced, spill_wakeup);
        let queues = HostReceivers {
            task_results,
            apply: (apply_tasks, apply_wakeups),
            helpers: helper_tasks,
            gc: gc_tasks,
            spill,
        };
        let keep = LogRetention { entries: config.log_keep_entries, bytes: config.log_keep_bytes };
        let room = Arc::clone(support.disk_space());
        metrics::begin();
        let pace = || ByteRateLimiter::new(lower_rate(config.snapshot_bytes_per_second, SNAPSHOT_BYTES_PER_SECOND));
        let snapshot_pace = Arc::new(pace());
        let send_context = SnapshotSendContext { pace: pace(), ..SnapshotSendContext::default() };
        let core = Arc::new(HostContext {
            cluster_id: config.cluster_id,
            domain: config.domain,
            incarnation,
            env: PeerContext {
                host_id: config.host_id,
                timing,
                log_retention: keep,
                queues: config.queues,
                support,
                rng: Rng::from_entropy(),
                logger: raft_logger(),
                fences,
                snapshot_sends: Arc::new(send_context),
                kv: db.path().to_owned(),
            },
            db,
            log,
            machine,
            transport,
            rounds,
            table: Mutex::default(),
            uninitialised_peers: Mutex::default(),
            table_changed: Condvar::new(),
            lost_peers: Mutex::new(missed.into_iter().map(|(region, own)| (region.id, (region, own))).collect()),
            worker_senders: posts,
            snap_dir: snap_dir.clone(),
            snapshot_rate_max: config.snapshot_bytes_per_second,
            snapshot_pace: Arc::clone(&snapshot_pace),
            ticked: AtomicU64::new(0),
            disk_space: room,
            neighbours: ArcSwap::default(),
            apply,
            helpers,
            gc,
            after_sync,
            queue_delays: QueueDelays::default(),
            _lock: lock,
        });
        for found in regions {
            core.start(found)?;
        }
        core.refresh_neighbours();
        let stopped = Arc::default();
        let executor = match one {
            Some(wakeup) => start_task(&core, queues, wakeup),
            None => {
                start_threads(&core, queues, Arc::clone(&stopped)).map_err(|error| OpenError::io(&config.dir, error))?
            }
        };
        let inbound = Arc::new(HostInbound { core: Arc::downgrade(&core), snap_dir, snapshot_pace });
        let host = crate::transport::name(config.domain, config.host_id);
        tracing::info!(host, incarnation, dir = %config.dir.display(), "opened raft host");
        Ok(Host { core, inbound, executor: Mutex::new(Some(executor)), stopped })
    }

    /// The rounds with which this host confirms its leaders, for callers that confirm many at once.
    pub fn rounds(&self) -> &Rounds {
        &self.core.rounds
    }

    /// What this host and the others tell each other, including their disk space.
    pub fn support(&self) -> &Arc<SupportTable> {
        &self.core.env.support
    }

    /// How long work waits for the threads that serve requests.
    pub fn queue_delays(&self) -> &QueueDelays {
        &self.core.queue_delays
    }

    /// Limits the bytes of raft snapshots that this host sends, and those that it receives; 0: no limit but the host's own.
    pub fn set_move_rate(&self, bytes_per_second: u64) {
        let rate = lower_rate(self.core.snapshot_rate_max, bytes_per_second);
        self.core.snapshot_pace.reset(rate);
        self.core.env.snapshot_sends.pace.reset(rate);
    }

    /// Whether this host can do the work of a leader.
    pub fn stall_detector(&self) -> &StallDetector {
        self.core.env.support.stall_detector()
    }

    /// Tells the other hosts to transfer no more leaders here, because this one is about to shut down. Transfers that have already begun
    /// still succeed: ignoring them would block their regions for an election timeout.
    pub fn begin_drain(&self) {
        self.core.env.support.begin_drain();
        self.core.request_support(MonotonicTime::monotonic());
    }

    /// Whether the host `other` responds, and is neither stalled nor draining. False for this host.
    pub fn can_transfer_to(&self, other: u64) -> bool {
        let fitness = self.core.env.support.fitness_of(other, MonotonicTime::monotonic());
        fitness.is_some_and(|fitness| fitness != braid_proto::pb::Fitness::Unfit)
    }

    /// See [`SupportTable::fitness_of`].
    #[cfg(test)]
    pub fn fitness_of(&self, other: u64) -> Option<braid_proto::pb::Fitness> {
        self.core.env.support.fitness_of(other, MonotonicTime::monotonic())
    }

    /// A timer of the workers, which serve connections, has fired `late`.
    pub fn note_wake(&self, late: Duration, now: MonotonicTime) {
        self.core.queue_delays.record(crate::queue_delay::ThreadQueue::Runtime, late, now);
        self.core.env.support.latency().woke(late, now);
        self.stall_detector().note_wake(now);
    }

    /// How quickly this host has done its own work recently.
    pub fn pace(&self) -> braid_proto::pb::StorePace {
        let wait_ms = self.core.queue_delays.of_request().map_or(0, |wait| wait.as_millis() as u32);
        let now = MonotonicTime::monotonic();
        let apply_lag_ms = self.core.apply.lag(now).as_millis().try_into().unwrap_or(u32::MAX);
        braid_proto::pb::StorePace { wait_ms, apply_lag_ms, ..self.core.env.support.latency().pace(now) }
    }

    /// The same in more detail, since the last call; and the round trips to other hosts, the slowest first.
    pub fn take_timings(&self) -> (braid_proto::pb::StoreFigures, Vec<braid_proto::pb::RoundTrip>) {
        self.core.env.support.latency().take_timings(MonotonicTime::monotonic())
    }

    /// The longest election timeout of this host and of those that it has heard since it was opened.
    pub fn election_max(&self) -> Duration {
        let (timing, support) = (&self.core.env.timing, &self.core.env.support);
        timing.election() + support.grace_max().saturating_sub(timing.support.grace)
    }

    /// Whether the host `other` has answered this one just now.
    pub fn is_responsive(&self, other: u64) -> bool {
        self.core.env.support.holds(other, MonotonicTime::monotonic())
    }

    /// Distinguishes this start from earlier ones. It is higher than at the last start, and at least [`HostConfig::first_incarnation`].
    pub fn incarnation(&self) -> Incarnation {
        Incarnation(self.core.incarnation)
    }

    /// Creates this host's peers of new regions. Either all of them are created or none; regions that exist already stay as they are, so
    /// the call can be repeated. Durable on return. Blocks on the disk.
    pub fn create_regions(&self, regions: Vec<Region>) -> Result<(), String> {
        if self.stopped.load(Ordering::Acquire) {
            return Err("the host is stopping".to_owned());
        }
        let host = StoreId(self.core.env.host_id);
        for region in &regions {
            check_new(region, host)?;
        }
        // Locked until the write is done: two creations, or a creation and a split, must not both pass this check.
        let mut table = self.core.table.lock();
        // A raft snapshot may arrive before the request to create its region. If so, wait until its installation has succeeded or failed.
        let deadline = Instant::now() + INSTALL_TIMEOUT;
        let arriving = |table: &RegionTable, id: u64| table.get(id).is_none() && table.is_reserved(id);
        while let Some(busy) = regions.iter().find(|region| arriving(&table, region.id)) {
            if world::is_simulated() || self.core.table_changed.wait_until(&mut table, deadline.into_std()).timed_out()
            {
                return Err(format!("{} is being installed by a raft snapshot; try again", busy.region_id()));
            }
        }
        let new = self.core.yet_to_create(&table, regions)?;
        if new.is_empty() {
            return Ok(());
        }
        let mut batch = WriteBatch::new();
        for region in &new {
            let cf = self.core.cf_host();
            let state = RegionState::normal(region.clone(), &[]).encode_to_vec();
            batch.put_cf(cf, HostKey::RegionState(region.id).encode(), state);
            batch.put_cf(cf, HostKey::ApplyState(region.id).encode(), ApplyState::INITIAL.encode());
        }
        self.core.write_host(batch, true);
        // CRASH: the regions are durable, but nothing of their logs is. Safe: the next start treats them as regions without any writes.
        let handles: Vec<PeerHandle> =
            new.iter().map(|region| self.core.insert_region(&mut table, region, None)).collect();
        drop(table);
        for handle in handles {
            self.core.register_peer(handle, ApplyState::INITIAL, PeerOrigin::Created);
        }
        self.core.refresh_neighbours();
        Ok(())
    }

    pub fn handle(&self, region: RegionId) -> Option<PeerHandle> {
        self.core.table.lock().get(region.0).cloned()
    }

    /// All peers on this host, in key order.
    pub fn handles(&self) -> Vec<PeerHandle> {
        self.core.table.lock().handles().cloned().collect()
    }

    pub fn handle_at(&self, key: &[u8]) -> Option<PeerHandle> {
        self.core.table.lock().at(key).cloned()
    }

    /// At most `limit` peers that have not known a leader for a long time ([`HostTiming::leader_missing`]), with the epoch that they have
    /// applied (0.0 if they have no region state). They may have been removed while this host was away. Frozen peers are not included while
    /// they wait for their target. Peers that this host has given up ([`Self::lost_peers`]) come first.
    pub fn peers_missing_leader(&self, limit: usize) -> Vec<(RegionId, PeerId, RegionEpoch)> {
        let now = MonotonicTime::monotonic();
        let blanks: Vec<PeerHandle> = self.core.uninitialised_peers.lock().values().cloned().collect();
        let lonely = |handle: &PeerHandle| {
            handle.0.is_leader_missing(now, &self.core.env.timing) && !self.core.is_needed_for_merge(handle)
        };
        let entry =
            |handle: PeerHandle| (RegionId(handle.id()), PeerId(handle.0.peer.id), handle.region().region_epoch());
        let missed =
            self.lost_peers().into_iter().map(|(region, own)| (region.region_id(), own, region.region_epoch()));
        let lonely = self.handles().into_iter().chain(blanks).filter(lonely).map(entry);
        missed.chain(lonely).take(limit).collect()
    }

    /// Regions that may still count on a peer that this host has given up, because its log had lost entries or votes, or its data was
    /// damaged. Returns each region as it was then, and that peer. The regions must be asked to continue without it; after that, this host
    /// can get a new one.
    pub fn lost_peers(&self) -> Vec<(Region, PeerId)> {
        let mut missed = self.fenced();
        missed.extend(self.core.lost_peers.lock().values().map(|(region, own)| (region.clone(), PeerId(own.id))));
        missed
    }

    /// Those of [`Self::lost_peers`] that are here as copies, because a person has accepted their loss.
    pub fn fenced(&self) -> Vec<(Region, PeerId)> {
        let env = &self.core.env;
        let here = env.fences.regions.keys().filter_map(|id| self.handle(RegionId(*id)));
        here.filter(|it| env.is_fenced(it)).map(|it| ((*it.region()).clone(), PeerId(it.0.peer.id))).collect()
    }

    /// Call this before [`Self::destroy_peer`], with a configuration that lacks `peer`. If a recovery has led there, its data is set aside.
    pub fn keep_if_superseded(&self, region: RegionId, peer: PeerId, conf_ver: u64) {
        self.core.keep_if_superseded(region.0, peer.0, conf_ver);
        self.core.keep_lost_if_superseded(region.0, conf_ver);
    }

    /// Called when placement has found that `peer` was removed from `region` in a configuration after `known`. Returns whether the peer is
    /// being destroyed, which requires that it has applied nothing newer than `known`. If this host had already given it up, it only stops
    /// reporting it.
    pub fn destroy_peer(&self, region: RegionId, peer: PeerId, known: RegionEpoch) -> bool {
        let given_up =
            |(region, own): &(Region, Peer)| own.id == peer.0 && region.region_epoch().conf_ver <= known.conf_ver;
        if self.core.lost_peers.lock().get(&region.0).is_some_and(given_up) {
            self.core.schedule_helper(HelperTask::ForgetLostPeer { region: region.0 });
            return true;
        }
        let handle = self.handle(region).or_else(|| self.core.uninitialised_peers.lock().get(&region.0).cloned());
        let Some(handle) = handle.filter(|handle| handle.0.peer.id == peer.0) else { return false };
        let newer = handle.region().region_epoch().conf_ver > known.conf_ver;
        if newer || handle.0.view.load().leading || self.core.is_needed_for_merge(&handle) {
            return false;
        }
        let note = TaskResult::Destroy { region: region.0, peer: peer.0, conf_ver: known.conf_ver };
        self.core.notify_worker(region.0, note);
        true
    }

    /// Receives what the transport delivers.
    pub fn inbound(&self) -> Arc<dyn Inbound> {
        Arc::clone(&self.inbound) as Arc<dyn Inbound>
    }

    /// The database with the regions' data.
    pub fn db(&self) -> Arc<DB> {
        Arc::clone(&self.core.db)
    }

    /// What its threads share.
    #[cfg(test)]
    pub(crate) fn core(&self) -> &HostContext {
        &self.core
    }

    #[cfg(test)]
    pub fn log(&self) -> &dyn crate::log::LogStore {
        &*self.core.log
    }

    /// The lowest and the highest index in the log of a region; `None` if it has no entries.
    pub fn log_span(&self, region: RegionId) -> Option<(u64, u64)> {
        self.core.log.span(region.0)
    }

    /// Bytes on disk, of the log and the data.
    pub fn used_bytes(&self) -> u64 {
        self.data_bytes() + self.core.log.used_bytes()
    }

    /// Bytes of the data files only, which is what a quota counts. The log has its own limit, and its files are preallocated.
    pub fn data_bytes(&self) -> u64 {
        self.core.db.live_files().map_or(0, |files| files.iter().map(|file| file.size as u64).sum())
    }

    /// Stops all threads. Outstanding requests are answered with `Unknown`, or with `Dropped` where that is certain. Leadership is not
    /// transferred. The directory can be opened again once this host and everything opened from it are dropped.
    pub fn shutdown(&self) {
        self.stopped.store(true, Ordering::Release);
        self.core.rounds.close();
        let Some(executor) = self.executor.lock().take() else { return };
        for post in &self.core.worker_senders {
            post.task_results.send(TaskResult::Stop);
        }
        match executor {
            HostExecutor::Threads { workers, apply, helpers, gc, spill: (spill, spill_wakeup) } => {
                workers.into_iter().for_each(join);
                for _ in 0..HELPERS {
                    self.core.schedule_helper(HelperTask::Stop);
                }
                helpers.into_iter().for_each(join);
                self.core.schedule_apply(ApplyTask::Stop);
                apply.into_iter().for_each(join);
                self.core.gc.send(LogPurgeTask::Stop);
                join(gc);
                spill_wakeup.notify();
                join(spill);
            }
            HostExecutor::Task(steps, task) => {
                task.abort();
                steps.lock().finish();
            }
        }
        if let Err(error) = self.core.db.flush_wal(true) {
            tracing::error!(%error, "the data could not be synced during shutdown; it is still in the log");
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Dropping a simulated process means that it was killed.
        match world::is_simulated() {
            true => self.core.rounds.close(),
            false => self.shutdown(),
        }
    }
}

/// Sends the rounds of a host. Handles of peers outlive their host, so this does not keep the transport's connections open.
fn round_sender(config: &HostConfig, from_incarnation: u64, transport: &Arc<dyn Transport>) -> SendRound {
    let (cluster_id, domain, from_host) = (config.cluster_id.0, config.domain as i32, config.host_id);
    let transport = Arc::downgrade(transport);
    Box::new(move |to_host, Round(round)| {
        let frame =
            RaftFrame { cluster_id, domain, from_host, to_host, from_incarnation, round, ..RaftFrame::default() };
        transport.upgrade().is_some_and(|transport| transport.send(frame))
    })
}

fn join(thread: JoinHandle<()>) {
    // A panic in such a thread has already ended the process.
    _ = thread.join();
}

fn check_new(region: &Region, host: StoreId) -> Result<(), String> {
    let id = region.region_id();
    if !id.is_valid() || region.epoch.is_none() {
        return Err(format!("{id} needs an id and an epoch"));
    }
    if region.range().is_empty() {
        return Err(format!("{id} holds no keys"));
    }
    if region.peer_on(host).is_none() {
        return Err(format!("{id} has no peer on host {}", host.0));
    }
    let mut seen = HashMap::new();
    for peer in &region.peers {
        if peer.id == 0 || peer.store_id == 0 || seen.insert(peer.id, peer.store_id).is_some() {
            return Err(format!("{id} has peers without distinct ids"));
        }
    }
    if region.peers.iter().all(|peer| peer.learner) {
        return Err(format!("{id} has no voter"));
    }
    Ok(())
}

fn overlap(regions: &[Region]) -> Option<(RegionId, RegionId)> {
    let mut sorted: Vec<&Region> = regions.iter().collect();
    sorted.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    let mut neighbours = sorted.windows(2).map(|pair| (pair[0], pair[1]));
    let found = neighbours.find(|(one, other)| one.end.is_empty() || one.end > other.start);
    found.map(|(one, other)| (one.region_id(), other.region_id()))
}

type TaskResultReceivers = Vec<Receiver<TaskResult>>;

fn worker_queues(
    workers: usize,
    wakeup: &dyn Fn() -> Arc<Wakeup>,
    apply: &ApplyQueues,
    rounds: &Arc<Rounds>,
) -> (TaskResultReceivers, Vec<WorkerSenders>) {
    let posted_bytes = Arc::new(AtomicUsize::new(0));
    let post = |_| {
        let wakeup = wakeup();
        let room = if world::is_simulated() { MAILBOX_CAPACITY_SIMULATED } else { MAILBOX_CAPACITY };
        let mail = Arc::new(WorkerMailbox::new(room, Arc::clone(&wakeup)));
        let (task_results, noted) = wakeup::queue(wakeup);
        (
            noted,
            WorkerSenders {
                mailbox: mail,
                task_results,
                apply: apply.clone(),
                posted_bytes: Arc::clone(&posted_bytes),
                slow_log_us: Arc::default(),
                rounds: Arc::clone(rounds),
            },
        )
    };
    (0..workers).map(post).unzip()
}

impl HostContext {
    /// Those of `regions` that have no peer here and never had this one. Fails if one of them cannot be created.
    fn yet_to_create(&self, table: &RegionTable, regions: Vec<Region>) -> Result<Vec<Region>, String> {
        let mut new: Vec<Region> = Vec::new();
        let mut seen = HashSet::new();
        for region in regions {
            if table.get(region.id).is_some() || !seen.insert(region.id) {
                continue;
            }
            let own = region.peer_on(StoreId(self.env.host_id)).expect("checked").id;
            if self.lost_peers.lock().get(&region.id).is_some_and(|(_, lost)| lost.id >= own) {
                let id = region.region_id();
                return Err(format!(
                    "the local replica of {id} lost data and was permanently removed; it cannot rejoin"
                ));
            }
            if self.last_destroyed_peer(region.id).is_some_and(|tombstoned| tombstoned >= own) {
                tracing::info!(
                    region = %region.region_id(),
                    peer = %PeerId(own),
                    "not recreating the region: this replica was removed from it"
                );
                continue;
            }
            if let Some(other) = table.overlapping(&region.range(), region.id) {
                return Err(format!("{} would overlap r{other}", region.region_id()));
            }
            new.push(region);
        }
        if let Some((one, other)) = overlap(&new) {
            return Err(format!("{one} would overlap {other}"));
        }
        Ok(new)
    }

    /// Adds a region to the table.
    fn insert_region(&self, table: &mut RegionTable, region: &Region, apply: Option<ApplyState>) -> PeerHandle {
        let own = *region.peer_on(StoreId(self.env.host_id)).expect("checked: the region has a peer here");
        let apply = Some(apply.unwrap_or(ApplyState::INITIAL));
        let handle = PeerHandle::new(region.clone(), own, apply, self.senders_of(region.id).clone());
        table.put(region.clone(), handle.clone());
        handle
    }

    fn start(&self, found: StoredRegion) -> Result<(), OpenError> {
        let StoredRegion { region, apply, frozen, absorbed } = found;
        if region.peer_on(StoreId(self.env.host_id)).is_none() {
            let what = format!("{} has no peer on this host", region.region_id());
            return Err(OpenError::damaged(&self.snap_dir, what));
        }
        let handle = self.insert_region(&mut self.table.lock(), &region, Some(apply));
        handle.0.frozen.store(frozen.map(Arc::new));
        handle.0.set_absorbed(absorbed);
        self.register_peer(handle, apply, PeerOrigin::Restarted);
        Ok(())
    }

    /// Opens the state machine and announces the peer to the threads.
    fn register_peer(&self, handle: PeerHandle, apply: ApplyState, origin: PeerOrigin) {
        let id = handle.id();
        let machine = self.machine.open_region(Arc::clone(&self.db), handle.clone());
        let delegate = ApplyDelegate { handle: handle.clone(), machine: Arc::clone(&machine), state: apply };
        self.schedule_apply(ApplyTask::Register(Box::new(delegate)));
        self.notify_worker(id, TaskResult::Create(Box::new(NewPeer { handle, machine, apply, origin })));
    }
}

fn workers_of(core: &Arc<HostContext>, task_results: TaskResultReceivers) -> impl Iterator<Item = RaftWorker> {
    task_results
        .into_iter()
        .enumerate()
        .map(|(index, task_results)| RaftWorker::new(index, Arc::clone(core), task_results))
}

fn start_task(core: &Arc<HostContext>, queues: HostReceivers, wakeup: Arc<Wakeup>) -> HostExecutor {
    let steps = Arc::new(Mutex::new(SimExecutor {
        core: Arc::clone(core),
        workers: workers_of(core, queues.task_results).collect(),
        appliers: Applier::all(core, queues.apply.0)
            .into_iter()
            .map(|applier| (applier, MonotonicTime::default()))
            .collect(),
        helpers: queues.helpers,
        log_purger: LogPurger::new(Arc::clone(core), queues.gc),
        spiller: Spiller::new(&core.db, queues.spill.0, &wakeup),
    }));
    HostExecutor::Task(Arc::clone(&steps), tokio::spawn(sim_executor::run(steps, wakeup)))
}

fn start_threads(
    core: &Arc<HostContext>,
    queues: HostReceivers,
    stopped: Arc<AtomicBool>,
) -> std::io::Result<HostExecutor> {
    let mut apply = Vec::new();
    for (index, (applier, wakeup)) in Applier::all(core, queues.apply.0).into_iter().zip(queues.apply.1).enumerate() {
        apply.push(spawn(format!("apply-{index}"), "apply", move || {
            braid_world::cpu_saturation::register_thread();
            applier.run(&wakeup);
        })?);
    }
    let mut workers = Vec::new();
    for (index, worker) in workers_of(core, queues.task_results).enumerate() {
        workers.push(spawn(format!("raft-{index}"), "raft worker", move || {
            braid_world::cpu_saturation::register_thread();
            worker.run();
        })?);
    }
    let mut helpers = Vec::new();
    for index in 0..HELPERS {
        let (core, tasks) = (Arc::clone(core), queues.helpers.clone());
        helpers.push(spawn(format!("raft-helper-{index}"), "raft helper", move || snapshot::run(&core, &tasks))?);
    }
    let log_purger = LogPurger::new(Arc::clone(core), queues.gc);
    let gc = spawn("log-gc".to_owned(), "log gc", move || log_purger.run())?;
    let (unsynced, wakeup) = queues.spill;
    let (spiller, heard) = (Spiller::new(&core.db, unsynced, &wakeup), Arc::clone(&wakeup));
    let spill = spawn("spill".to_owned(), "spill", move || spiller.run(&heard, &stopped))?;
    Ok(HostExecutor::Threads { workers, apply, helpers, gc, spill: (spill, wakeup) })
}

#[allow(clippy::disallowed_methods, reason = "a simulation has `start_task`")]
fn spawn(name: String, what: &'static str, body: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name).spawn(move || {
        let _guard = AbortOnPanic(what);
        body();
    })
}
