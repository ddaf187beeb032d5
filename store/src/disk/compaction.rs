//! The thread that follows the compaction boundary, and frees disk space at a pace that clients do not notice.
//!
//! ```text
//!  heartbeat ─► notify(compacted, drop_below, newest) ─► thread: 1. raise the boundary
//!                                                              2. after a while, or at once up to the revision that
//!                                                                 somebody waits for: raise the floor, durably (rule C1)
//!                                                              3. make the next rewrite (`disk::reclaim`), and rest
//!  heartbeat ◄─ dropped_below() ◄───────────────────────────── 4. record the floor for which all history was rewritten
//! ```
//!
//! The delay in step 2 is for open watches: if a region has just lost its leader, they have not received its latest events yet, and etcd
//! takes nothing away from an open watch. Placement's holds make the delay longer. Both are ignored for a compaction whose disk space
//! somebody waits for, and in a full store. A hold for a backup that is not running is ignored as soon as space is short, or if it
//! keeps a prefix blocked by its quota.
//!
//! RocksDB's own compactions run between two rewrites, where the thread also rests longer than it worked. All stores hear of a boundary in
//! the same second, so each waits for a different time before it begins: a write needs only a majority of the replicas, and is not delayed
//! if one of them is busy.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use braid_common::task_monitor::TaskMonitor;
use braid_proto::election_timing::ElectionTiming;
use braid_proto::pb::{HeldRevisions, Shortage};
use braid_rows::DB;
use braid_world::world;
use parking_lot::{Condvar, Mutex};
use tokio::time::Instant;

use crate::disk::reclaim::{
    FullPrefix, PrefixProgress, ReachableFloor, ReclaimDemand, ReclaimError, Reclaimer, SpacePressure,
};
use crate::engine::CompactionBoundary;
use crate::regions::RegionRegistry;

/// Longest time between two checks for work. Heartbeats may fail, and a full disk cannot wait for them.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Rest after a rewrite, as a multiple of the time that it took.
const PAUSE: u32 = 4;
/// The same while somebody waits for it, or space is short. A full store does not rest.
const PAUSE_AWAITED: u32 = 1;
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(30);
/// Time between two steps in a simulation, where there is no thread.
const STEP: Duration = Duration::from_millis(500);
/// Longest rest. If other work has delayed a rewrite, its time says nothing about its own cost.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long events below a new boundary are kept with the default election timeout. See [`grace`].
pub const GRACE: Duration = Duration::from_secs(30);
/// Maximum number of boundaries that wait for the end of their time. If there are more, the newest ones wait together.
const WAITING_MAX: usize = 64;

/// How long events below a new boundary are kept: longer than a region needs to find another leader.
pub fn grace(elections: ElectionTiming) -> Duration {
    elections.plus_elections(GRACE)
}

/// What the store has heard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterRevisions {
    /// Newest compacted revision; 0: none.
    pub compacted: i64,
    /// Somebody waits until history below this is gone from the disk; 0: nobody.
    pub drop_below: i64,
    /// Newest revision of all.
    pub newest: i64,
}

/// The background work of one store.
pub struct CompactionWorker {
    inner: Arc<CompactionInner>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct CompactionInner {
    boundary: Arc<CompactionBoundary>,
    /// See [`CompactionWorker::attach_regions`].
    regions: OnceLock<Weak<RegionRegistry>>,
    /// Boundaries that were raised and whose events are kept for a while, and when they were raised.
    waiting: Mutex<VecDeque<(Instant, i64)>>,
    state: Mutex<CompactionState>,
    changed: Condvar,
    /// How long rewrites are delayed if nobody waits for them.
    delay: Duration,
    /// How long events below a new boundary are kept.
    grace: Duration,
    /// Called when a pass over the history has ended.
    done: Box<dyn Fn() + Send + Sync>,
    monitors: CompactionMonitors,
}

/// One monitor for each step that can fail, so that the success of one step does not hide the failures of another.
struct CompactionMonitors {
    end_history: TaskMonitor,
    raise_boundary: TaskMonitor,
    find_work: TaskMonitor,
    rewrite: TaskMonitor,
}

#[derive(Default)]
struct CompactionState {
    revisions: ClusterRevisions,
    held: HeldRevisions,
    /// Set until the thread has taken them.
    full_prefixes: Option<Vec<FullPrefix>>,
    prefix_progress: PrefixProgress,
    notifications: u64,
    stopped: bool,
}

struct ReclaimProgress {
    reclaimer: Reclaimer,
    /// When puts were last rejected.
    full_at: Option<Instant>,
    /// Since when there is something to rewrite.
    due_since: Option<Instant>,
}

impl CompactionWorker {
    /// Starts the thread. Events below a new boundary are kept for `grace`, rewrites begin after `delay`, and `done` is called when a pass
    /// over the history has ended.
    ///
    /// # Errors
    /// The system cannot start another thread.
    #[allow(clippy::disallowed_methods, reason = "a simulation has a task instead")]
    pub fn start(
        db: Arc<DB>,
        boundary: Arc<CompactionBoundary>,
        grace: Duration,
        delay: Duration,
        done: impl Fn() + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let (waiting, state, changed, done) = (Mutex::default(), Mutex::default(), Condvar::new(), Box::new(done));
        let progress =
            ReclaimProgress { reclaimer: Reclaimer::new(db, Arc::clone(&boundary)), full_at: None, due_since: None };
        let inner = Arc::new(CompactionInner {
            boundary,
            regions: OnceLock::new(),
            waiting,
            state,
            changed,
            delay,
            grace,
            done,
            monitors: CompactionMonitors {
                end_history: TaskMonitor::new("store the compaction that a loss of writes requires"),
                raise_boundary: TaskMonitor::new("store the compacted revision"),
                find_work: TaskMonitor::new("look for compacted history in the database"),
                rewrite: TaskMonitor::new("drop compacted history from the database"),
            },
        });
        let worker = Arc::clone(&inner);
        if world::is_simulated() {
            tokio::spawn(worker.run_in_steps(progress));
            return Ok(Self { inner, thread: Mutex::default() });
        }
        let thread = std::thread::Builder::new().name("compaction".to_owned()).spawn(move || worker.run(progress))?;
        Ok(Self { inner, thread: Mutex::new(Some(thread)) })
    }

    /// From now on, it also follows the store's disk space, and what its `regions` delete.
    pub fn attach_regions(&self, regions: &Arc<RegionRegistry>) {
        _ = self.inner.regions.set(Arc::downgrade(regions));
    }

    /// Takes what the store has heard. Values that are lower than before are ignored. Returns at once.
    pub fn notify(&self, heard: ClusterRevisions) {
        let mut state = self.inner.state.lock();
        let known = state.revisions;
        state.revisions = ClusterRevisions {
            compacted: known.compacted.max(heard.compacted),
            drop_below: known.drop_below.max(heard.drop_below),
            newest: known.newest.max(heard.newest),
        };
        state.notifications += 1;
        self.inner.changed.notify_one();
    }

    /// Stops serving the history below the compacted revision `revision` before it returns, whatever holds that history. Returns false if
    /// the new floor cannot be stored; the caller then has to try again.
    #[must_use]
    pub fn end_history_below(&self, revision: i64) -> bool {
        if self.inner.boundary.raise_value(revision) {
            metrics::gauge!("braid_store_compaction_boundary").set(revision as f64);
        }
        self.inner.checked(&self.inner.monitors.end_history, self.inner.boundary.raise_floor(revision)).is_some()
    }

    /// Replaces the holds. Call it before [`Self::notify`] with the same response.
    pub fn set_held(&self, held: HeldRevisions) {
        self.inner.state.lock().held = held;
    }

    /// Replaces the prefixes that are near or above their quotas.
    pub fn set_full_prefixes(&self, prefixes: Vec<FullPrefix>) {
        self.inner.state.lock().full_prefixes = Some(prefixes);
    }

    /// What has become of the prefixes from [`Self::set_full_prefixes`].
    pub fn prefix_progress(&self) -> PrefixProgress {
        self.inner.state.lock().prefix_progress.clone()
    }

    /// The boundary below which all history has been dropped; 0: none.
    pub fn dropped_below(&self) -> i64 {
        self.inner.boundary.dropped()
    }

    /// Ends the thread after its current rewrite.
    pub fn stop(&self) {
        self.inner.state.lock().stopped = true;
        self.inner.changed.notify_one();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the history garbage collection thread panicked");
        }
    }
}

impl Drop for CompactionWorker {
    fn drop(&mut self) {
        self.stop();
    }
}

impl CompactionInner {
    fn run(&self, mut progress: ReclaimProgress) {
        let (mut notifications, mut resume) = (0, None);
        while self.wait(&mut notifications, resume) {
            // Also during a rest or after a failure, because that may be what frees space.
            let need = self.checked(&self.monitors.raise_boundary, self.raise_boundary(&mut progress));
            if need.is_none() {
                self.pause(RETRY);
            }
            if let Some(need) = need
                && resume.is_none_or(|resume| resume <= Instant::now())
            {
                resume = self.reclaim_step(&mut progress, need).map(|rest| Instant::now() + rest);
            }
        }
    }

    /// The same for a simulation, where no thread may wait and every pass is worth it.
    async fn run_in_steps(self: Arc<Self>, mut progress: ReclaimProgress) {
        while !self.state.lock().stopped {
            if let Some(need) = self.checked(&self.monitors.raise_boundary, self.raise_boundary(&mut progress)) {
                let is_awaited = self.boundary.floor() > self.boundary.dropped();
                self.reclaim_step(&mut progress, ReclaimDemand { is_awaited, ..need });
            }
            tokio::time::sleep(STEP).await;
        }
    }

    /// Waits for the next call of [`CompactionWorker::notify`], or until it is time to `resume` or to check again. False: stopped.
    fn wait(&self, notifications: &mut u64, resume: Option<Instant>) -> bool {
        let next_check = Instant::now() + CHECK_INTERVAL;
        let until = resume.map_or(next_check, |resume| resume.min(next_check)).into_std();
        let mut state = self.state.lock();
        while !state.stopped
            && state.notifications == *notifications
            && !self.changed.wait_until(&mut state, until).timed_out()
        {}
        *notifications = state.notifications;
        !state.stopped
    }

    fn regions(&self) -> Option<Arc<RegionRegistry>> {
        self.regions.get()?.upgrade()
    }

    /// Tells `monitor` the result of a step, and returns its value. Damage starts the repair of the store only if the step has failed
    /// before: a single read may also fail because a replica's files are being deleted.
    fn checked<T>(&self, monitor: &TaskMonitor, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => monitor.clear(),
            Err(why) => {
                if monitor.fail(why) > 1
                    && let Some(regions) = self.regions()
                {
                    regions.repair_if_corrupt(&why.to_string());
                }
            }
        }
        result.ok()
    }

    /// How badly the store needs space, and whether it has reached its quota.
    fn space_pressure(&self, full_at: &mut Option<Instant>) -> (SpacePressure, bool) {
        let Some(regions) = self.regions() else { return (SpacePressure::Nothing, false) };
        let space = &regions.context().space;
        let admission = space.admission();
        let want = match admission.host.shortage {
            Shortage::Deletes => SpacePressure::Stuck,
            Shortage::Puts | Shortage::ReplicatedPuts => SpacePressure::Full,
            Shortage::None if full_at.is_some_and(|at| at.elapsed() < GRACE) => SpacePressure::WasFull,
            Shortage::None if admission.leaders => SpacePressure::Nothing,
            Shortage::None => SpacePressure::Short,
        };
        if want >= SpacePressure::Full {
            *full_at = Some(Instant::now());
        }
        (want, space.is_short())
    }

    /// Raises the boundary to what has been heard. The floor follows when its time has come, or if somebody waits for that. Returns what
    /// the store needs now.
    fn raise_boundary(&self, progress: &mut ReclaimProgress) -> Result<ReclaimDemand, ReclaimError> {
        let (want, is_at_quota) = self.space_pressure(&mut progress.full_at);
        if let Some(prefixes) = self.state.lock().full_prefixes.take() {
            progress.reclaimer.prefixes.set(prefixes);
        }
        let let_go = |boundary| self.boundary.raise_floor(boundary).map_err(|damage| damage.0);
        let (heard, now, mut waiting) = (self.state.lock().revisions, Instant::now(), self.waiting.lock());
        if self.boundary.raise_value(heard.compacted) {
            metrics::gauge!("braid_store_compaction_boundary").set(self.boundary.get() as f64);
            if waiting.len() == WAITING_MAX {
                waiting.pop_back();
            }
            waiting.push_back((now, self.boundary.get()));
        }
        // Not up to the boundary: nobody waits for what was compacted later, and a large pass may take hours.
        let is_awaited = is_awaited(heard, self.boundary.get(), self.boundary.dropped());
        if is_awaited {
            let_go(heard.drop_below)?;
        }
        if want >= SpacePressure::WasFull {
            let_go(self.boundary.get())?;
        }
        let (held, prefixes) = (self.state.lock().held, &mut progress.reclaimer.prefixes);
        let reachable = |want| self.boundary.up_to_held(self.boundary.get().min(floor_max(held, want)), now);
        prefixes.reachable = ReachableFloor { held: reachable(want), unheld: reachable(SpacePressure::Short) };
        let floor_max = floor_max(held, want).max(prefixes.needed_floor().min(prefixes.reachable.unheld));
        while let Some((since, boundary)) = waiting.front().copied().filter(|(since, _)| now - *since >= self.grace) {
            let free = self.boundary.up_to_held(boundary.min(floor_max), now);
            if free < boundary {
                let_go(free)?;
                break;
            }
            tracing::debug!(boundary, waited = ?(now - since), "events below the compaction boundary can now be dropped");
            let_go(boundary)?;
            waiting.pop_front();
        }
        Ok(ReclaimDemand { pressure: want, is_awaited, is_at_quota, newest: heard.newest })
    }

    /// Looks for work, and makes one rewrite if it is this store's turn. Returns how long to rest after it.
    fn reclaim_step(&self, progress: &mut ReclaimProgress, need: ReclaimDemand) -> Option<Duration> {
        let (reclaimer, now) = (&mut progress.reclaimer, Instant::now());
        let found = reclaimer.find_work(need, self.regions().as_deref(), now);
        let Some(has_ended) = self.checked(&self.monitors.find_work, found) else { return Some(RETRY) };
        if has_ended {
            (self.done)();
        }
        self.state.lock().prefix_progress = reclaimer.prefixes.progress();
        if reclaimer.is_idle() {
            progress.due_since = None;
            return None;
        }
        let has_turn = now >= *progress.due_since.get_or_insert(now) + self.delay;
        let rest = match need.pressure {
            SpacePressure::Full | SpacePressure::Stuck => 0,
            SpacePressure::Short | SpacePressure::WasFull => PAUSE_AWAITED,
            SpacePressure::Nothing if reclaimer.follows_restore() => 0,
            SpacePressure::Nothing if need.is_awaited || reclaimer.prefixes.is_awaited() => PAUSE_AWAITED,
            SpacePressure::Nothing if has_turn || reclaimer.reads_wait() => PAUSE,
            SpacePressure::Nothing => return None,
        };
        let took = self.checked(&self.monitors.rewrite, reclaimer.step(need));
        Some(took.map_or(RETRY, |took| PAUSE_MAX.min(took * rest)))
    }

    /// Waits, unless it is stopped.
    fn pause(&self, time: Duration) {
        let until = Instant::now() + time;
        let mut state = self.state.lock();
        while !state.stopped && !self.changed.wait_until(&mut state, until.into_std()).timed_out() {}
    }
}

/// The highest floor that placement's holds allow.
fn floor_max(held: HeldRevisions, want: SpacePressure) -> i64 {
    let interrupted = held.interrupted.filter(|_| want == SpacePressure::Nothing);
    held.active.into_iter().chain(interrupted).min().unwrap_or(i64::MAX)
}

/// Whether somebody waits for a pass that is possible now.
fn is_awaited(heard: ClusterRevisions, boundary: i64, dropped: i64) -> bool {
    dropped < heard.drop_below && heard.drop_below <= boundary
}

#[cfg(test)]
mod tests;
