//! Drops compacted history, and what deletes have left in files, in the background.
//!
//! ```text
//!  heartbeat ─► look(compacted, drop_below, newest) ─► thread: 1. raise the boundary
//!                                                              2. after a while, or at once up to the revision that
//!                                                                 somebody waits for: raise the floor, durably (rule C1)
//!                                                              3. if it is worth it, or somebody waits: rewrite `history`
//!                                                                 and `events`, slice by slice
//!  heartbeat ◄─ dropped_below() ◄───────────────────────────── 4. record the floor for which that was done
//! ```
//!
//! A delete moves the record to history, where a compaction removes it. What is left in the files of live records could be dropped at any
//! time, but only if these files are rewritten. RocksDB does that when more is written, which may never happen. So these files are
//! rewritten here as well, once much of them belongs to deleted keys.
//!
//! The delay in step 2 is for open watches: if a region has just lost its leader, they have not received its latest events yet, and etcd
//! takes nothing away from an open watch. A backup in progress makes the delay longer. Both are ignored for a compaction whose disk space
//! somebody waits for.
//!
//! RocksDB drops what is below the floor whenever it compacts files anyway, through `engine/compaction_filter.rs`. That reaches only
//! files in ranges that are written to; a pass reaches the rest. It runs when at least a quarter of the history is below the floor. So the
//! disk holds at most a third more than it must, and a row that stays is rewritten a few times in its life, not at every compaction.
//!
//! Clients must not notice a pass. RocksDB compacts one slice of a few files at a time. Its own compactions run between two slices, where
//! the pass also rests longer than it worked. There are never two passes at once. All stores hear of a boundary in the same second, so each
//! waits for a different time before it begins: a write needs only a majority of the replicas, and is not delayed if one of them is busy.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use braid_proto::elections::Elections;
use braid_rows::DB;
use braid_world::world;
use parking_lot::{Condvar, Mutex};
use tokio::time::Instant;

use crate::engine::{Boundary, EVENTS, HISTORY, LATEST};

mod rewrite;
pub use rewrite::{AFTER_ALL_KEYS, End, rewrite, rewrite_dead, rewrite_file, rewriting_bytes};

/// A pass is worth it if at least one part in this many of the history is below the floor. The same holds for deleted records in the files
/// of live ones.
const SHARE_MIN: i64 = 4;
/// Minimum number of bytes that a pass must free. Less is left to RocksDB.
const FREED_BYTES_MIN: u64 = 32 << 20;
/// Rest after a slice, as a multiple of the time that it took.
const REST: u32 = 4;
/// The same while somebody waits for the pass.
const REST_AWAITED: u32 = 1;
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(30);
/// Time between two steps in a simulation, where there is no thread.
const STEP: Duration = Duration::from_millis(500);
/// Longest rest. If other work has delayed a slice, its time says nothing about its own cost.
const REST_MAX: Duration = Duration::from_secs(5);

/// How long events below a new boundary are kept with the default election timeout. See [`grace`].
pub const GRACE: Duration = Duration::from_secs(30);
/// Maximum number of boundaries that wait for the end of their time. If there are more, the newest ones wait together.
const WAITING_MAX: usize = 64;

/// How long events below a new boundary are kept: longer than a region needs to find another leader.
pub fn grace(elections: Elections) -> Duration {
    elections.outlast(GRACE)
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
pub struct Compaction {
    inner: Arc<Inner>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Inner {
    db: Arc<DB>,
    boundary: Arc<Boundary>,
    /// Boundaries that were raised and whose events are kept for a while, and when they were raised.
    waiting: Mutex<VecDeque<(Instant, i64)>>,
    state: Mutex<State>,
    /// Notified when `state` changes.
    changed: Condvar,
    /// How long a pass is delayed if nobody waits for it.
    delay: Duration,
    /// How long events below a new boundary are kept.
    grace: Duration,
    /// Called when a pass over the history has ended.
    done: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct State {
    heard: ClusterRevisions,
    /// How often [`Compaction::look`] was called.
    looks: u64,
    stopped: bool,
}

impl Compaction {
    /// Starts the thread. Events below a new boundary are kept for `grace`, passes begin after `delay`, and `done` is called when one has
    /// ended.
    ///
    /// # Errors
    /// The system cannot start another thread.
    #[allow(clippy::disallowed_methods, reason = "a simulation has a task instead")]
    pub fn start(
        db: Arc<DB>,
        boundary: Arc<Boundary>,
        grace: Duration,
        delay: Duration,
        done: impl Fn() + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let (waiting, state, changed, done) = (Mutex::default(), Mutex::default(), Condvar::new(), Box::new(done));
        let inner = Arc::new(Inner { db, boundary, waiting, state, changed, delay, grace, done });
        let worker = Arc::clone(&inner);
        if world::is_simulated() {
            tokio::spawn(worker.run_in_steps());
            return Ok(Self { inner, thread: Mutex::default() });
        }
        let thread = std::thread::Builder::new().name("compaction".to_owned()).spawn(move || worker.run())?;
        Ok(Self { inner, thread: Mutex::new(Some(thread)) })
    }

    /// Takes what the store has heard. Values that are lower than before are ignored. Returns at once.
    pub fn look(&self, heard: ClusterRevisions) {
        let mut state = self.inner.state.lock();
        let known = state.heard;
        state.heard = ClusterRevisions {
            compacted: known.compacted.max(heard.compacted),
            drop_below: known.drop_below.max(heard.drop_below),
            newest: known.newest.max(heard.newest),
        };
        state.looks += 1;
        self.inner.changed.notify_one();
    }

    /// The boundary below which all history has been dropped; 0: none.
    pub fn dropped_below(&self) -> i64 {
        self.inner.boundary.dropped()
    }

    /// Ends the thread after its current slice.
    pub fn stop(&self) {
        self.inner.state.lock().stopped = true;
        self.inner.changed.notify_one();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that drops history has panicked");
        }
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Inner {
    fn run(&self) {
        let mut looks = 0;
        // The deleted bytes that had been counted when the files of live records were last rewritten.
        let mut swept = 0;
        let mut pause: Option<Instant> = None;
        let failed = |why: String| tracing::error!(why, "history could not be dropped; will try again");
        while let Some(heard) = self.next(&mut looks) {
            if let Err(why) = self.raise() {
                failed(why);
                self.rest(RETRY);
            } else if pause.is_none_or(|until| until <= Instant::now())
                && let Err(why) = self.drop_what_may_go(heard, &mut swept)
            {
                failed(why);
                // Boundaries are still raised, because that may be what frees space.
                pause = Some(Instant::now() + RETRY);
            }
        }
    }

    /// The same for a simulation, where no thread may wait and no delay is useful.
    async fn run_in_steps(self: Arc<Self>) {
        while !self.state.lock().stopped {
            let failed = |why: String| tracing::error!(why, "history could not be dropped; will try again");
            let dropped = self.boundary.dropped();
            let due =
                |()| is_awaited(self.state.lock().heard, self.boundary.get(), dropped) || self.floor_is_above(dropped);
            match self.raise().map(due) {
                Ok(true) => self.pass(0).unwrap_or_else(failed),
                Ok(false) => {}
                Err(why) => failed(why),
            }
            tokio::time::sleep(STEP).await;
        }
    }

    fn floor_is_above(&self, dropped: i64) -> bool {
        self.boundary.floor() > dropped
    }

    /// Waits for the next call of [`Compaction::look`], and returns what has been heard. `None`: stopped.
    fn next(&self, looks: &mut u64) -> Option<ClusterRevisions> {
        let mut state = self.state.lock();
        while !state.stopped && state.looks == *looks {
            self.changed.wait(&mut state);
        }
        *looks = state.looks;
        (!state.stopped).then_some(state.heard)
    }

    /// Raises the boundary to what has been heard. The floor follows when its time has come, or if somebody waits for that.
    fn raise(&self) -> Result<(), String> {
        let let_go = |boundary| self.boundary.let_go(boundary).map_err(|damage| damage.0);
        let (heard, now, mut waiting) = (self.state.lock().heard, Instant::now(), self.waiting.lock());
        if self.boundary.announce(heard.compacted) {
            metrics::gauge!("braid_store_compaction_boundary").set(self.boundary.get() as f64);
            if waiting.len() == WAITING_MAX {
                waiting.pop_back();
            }
            waiting.push_back((now, self.boundary.get()));
        }
        // Not up to the boundary: nobody waits for what was compacted later, and a large pass may take hours.
        if is_awaited(heard, self.boundary.get(), self.boundary.dropped()) {
            let_go(heard.drop_below)?;
        }
        while let Some((since, boundary)) = waiting.front().copied().filter(|(since, _)| now - *since >= self.grace) {
            let free = self.boundary.up_to_held(boundary, now);
            if free < boundary {
                let_go(free)?;
                break;
            }
            tracing::debug!(boundary, waited = ?(now - since), "events below the boundary may go");
            let_go(boundary)?;
            waiting.pop_front();
        }
        Ok(())
    }

    /// Rewrites the files from which enough can be dropped, or for which somebody waits.
    fn drop_what_may_go(&self, heard: ClusterRevisions, swept: &mut u64) -> Result<(), String> {
        let dropped = self.boundary.dropped();
        let is_awaited = is_awaited(heard, self.boundary.get(), dropped);
        let rest = if is_awaited { REST_AWAITED } else { REST };
        if self.is_littered(*swept) && self.put_off(dropped) {
            self.sweep(rest, swept)?;
        }
        let is_worth_it = || is_worth_it(self.bytes(&PAST), dropped, self.boundary.floor(), heard.newest);
        if (is_awaited || is_worth_it()) && self.put_off(dropped) {
            return self.pass(rest);
        }
        Ok(())
    }

    fn is_littered(&self, swept: u64) -> bool {
        is_littered(self.bytes(&[LATEST]), self.boundary.deleted_bytes() - swept)
    }

    /// Rewrites the files of live records once.
    fn sweep(&self, rest: u32, swept: &mut u64) -> Result<(), String> {
        let (deleted, before) = (self.boundary.deleted_bytes(), self.bytes(&[LATEST]));
        if self.go_through(&[LATEST], rest)? {
            *swept = deleted;
            tracing::info!(before, after = self.bytes(&[LATEST]), "dropped what deletes had left in files");
        }
        Ok(())
    }

    fn bytes(&self, families: &[&str]) -> u64 {
        let families = families.iter().filter_map(|family| self.db.cf_handle(family));
        let below = |family| SIZES.iter().filter_map(move |size| self.db.property_int_value_cf(family, size).ok()?);
        families.map(|family| self.db.buffered(family).bytes + below(family).sum::<u64>()).sum()
    }

    /// Rewrites all history once, unless it is stopped. Rests `rest` times as long as it works.
    fn pass(&self, rest: u32) -> Result<(), String> {
        let begin = Instant::now();
        // From here on, filters use at least this floor.
        let boundary = self.boundary.floor();
        let before = self.bytes(&PAST);
        if !self.go_through(&PAST, rest)? {
            return Ok(());
        }
        self.boundary.note_dropped(boundary).map_err(|damage| damage.0)?;
        let (spent, after) = (begin.elapsed(), self.bytes(&PAST));
        metrics::counter!("braid_history_passes_total").increment(1);
        metrics::histogram!("braid_history_pass_seconds").record(spent.as_secs_f64());
        metrics::gauge!("braid_store_dropped_below").set(boundary as f64);
        tracing::info!(boundary, before, after, ?spent, "history below the boundary is dropped");
        (self.done)();
        Ok(())
    }

    /// Rewrites all files of `families` from which something can be dropped. Rests `rest` times as long as it works. False: it was stopped.
    fn go_through(&self, families: &[&str], rest: u32) -> Result<bool, String> {
        let errors = self.engine_errors();
        for family in families {
            // A pass may take hours. A boundary that is heard meanwhile takes effect at once.
            let mut go_on = |worked: Duration| self.rest((worked * rest).min(REST_MAX)) && self.raise().is_ok();
            match rewrite(&self.db, family, self.boundary.floor(), &mut go_on).map_err(|error| error.to_string())? {
                End::Through => {}
                End::Stopped => return Ok(false),
                End::NoRoom => return Err(format!("the disk has no room to rewrite the files of {family}")),
            }
        }
        // RocksDB does not say how a compaction ended, but counts those that failed.
        if self.engine_errors() != errors {
            return Err("a compaction failed: the engine's LOG file in the kv folder says why".to_owned());
        }
        Ok(true)
    }

    /// Lets other stores go first, unless somebody waits for the pass. False: stopped.
    fn put_off(&self, dropped: i64) -> bool {
        let until = Instant::now() + self.delay;
        let mut state = self.state.lock();
        while !state.stopped
            && !is_awaited(state.heard, self.boundary.get(), dropped)
            && !self.changed.wait_until(&mut state, until.into_std()).timed_out()
        {}
        !state.stopped
    }

    /// Waits. False: stopped.
    fn rest(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        let mut state = self.state.lock();
        while !state.stopped && !self.changed.wait_until(&mut state, until.into_std()).timed_out() {}
        !state.stopped
    }

    fn engine_errors(&self) -> u64 {
        self.db.property_int_value("rocksdb.background-errors").ok().flatten().unwrap_or(0)
    }
}

/// The column families with history and events.
const PAST: [&str; 2] = [HISTORY, EVENTS];
/// The size of a column family, in files and in memory.
const SIZES: [&str; 2] = ["rocksdb.live-sst-files-size", "rocksdb.cur-size-all-mem-tables"];

/// Whether somebody waits for a pass that is possible now.
fn is_awaited(heard: ClusterRevisions, boundary: i64, dropped: i64) -> bool {
    dropped < heard.drop_below && heard.drop_below <= boundary
}

/// Whether enough of the history can be dropped. It is assumed to grow evenly with the revisions. So what can be dropped is estimated from
/// the revisions since the last pass: how many of them are below the floor.
fn is_worth_it(bytes: u64, dropped: i64, boundary: i64, newest: i64) -> bool {
    let (gone, all) = (boundary - dropped, newest.max(boundary) - dropped);
    if gone <= 0 || gone.saturating_mul(SHARE_MIN) < all {
        return false;
    }
    u128::from(bytes) * gone.unsigned_abs() as u128 / u128::from(all.unsigned_abs().max(1))
        >= u128::from(FREED_BYTES_MIN)
}

/// Whether deleted keys take enough of the files of live records. `latest`: bytes of these files and of what is still in memory; `deleted`:
/// bytes of the records that deletes have ended there.
fn is_littered(latest: u64, deleted: u64) -> bool {
    deleted >= FREED_BYTES_MIN && deleted.saturating_mul(SHARE_MIN.unsigned_abs()) >= latest
}

#[cfg(test)]
mod tests;
