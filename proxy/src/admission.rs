//! Admission control: while a resource is saturated, limits the calls in progress that need it, queues the others fairly, and rejects those
//! that run out of time in the queue.
//!
//! ```text
//!            ┌─ below the `limit` ─────────► in progress ─► it ends or waits for a lock ─► its slot is free
//!   enter ───┴─ `fair_queue` ─┬─ its turn ──────┘
//!                             └─ its deadline nears: rejected
//! ```
//!
//! A *lane* is a concurrency limit with a fair queue. A proxy has one lane for each store and [`CallClass`], so a flooded store or a slow class
//! delays no other. A call in progress holds one of its lane's *slots*. A lane is *closed*, which means limited, only by measured
//! [`Saturation`], never by the latency of calls (`docs/decisions/admission-control.md`).
//!
//! A user with a request limit also has [lanes of its own](AdmissionLane::of_user), which its calls pass first. Their limit is fixed.

mod fair_queue;
mod limit;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;
use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::pb::Saturation;
use braid_store_client::trace;
use braid_world::batch;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

pub use fair_queue::FlowKey;
use fair_queue::{FairQueue, QueuePosition};
use limit::{CallOutcome, ConcurrencyLimit, LIMIT_MIN};
pub use limit::{OVERLOAD_MEMORY, PERIOD};

/// The number of concurrent gets or small writes that is no significant load for a store.
pub const BURST: usize = 256;
/// A queue or a socket's backlog counts as lasting once its age exceeds a call's timeout divided by this.
pub const BACKLOG_SHARE: u32 = 4;
/// The shortest queue of a flooding connection is the limit divided by this. A call that begins at once costs less CPU than one that is queued first.
const FLOOD_QUEUE_SHARE: usize = 4;
/// How often a lane with calls reads the saturation.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The kind of a call, which selects its lane. Calls of one class cost about the same, and need the same resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallClass {
    /// Small writes.
    Write,
    /// Writes that may have to wait for memory.
    LargeWrite,
    /// Reads of single keys.
    Get,
    /// Reads of ranges.
    Scan,
}

/// Why a lane has rejected a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// The lane serves calls, but cannot serve this call before its deadline.
    Overloaded,
    /// The lane has not served any call recently, which is an outage.
    Stalled,
}

type SaturationSource = Arc<dyn Fn(StoreId) -> Saturation + Send + Sync>;

/// All lanes of a proxy.
pub struct AdmissionControl {
    lanes: RwLock<BTreeMap<(StoreId, CallClass), Arc<AdmissionLane>>>,
    saturation: SaturationSource,
}

/// The concurrency limit and the queue for one class of calls to one store.
pub struct AdmissionLane {
    store: StoreId,
    class: CallClass,
    saturation: SaturationSource,
    state: Mutex<LaneState>,
}

struct LaneState {
    limit: ConcurrencyLimit,
    /// In a user's lane, the limit that an administrator has set. Such a lane is never saturated, so `limit` admits every call.
    fixed_limit: Option<usize>,
    /// The waiting calls. When its turn comes, a call is sent the number of the current period.
    queue: FairQueue<oneshot::Sender<u64>>,
    next_check: Instant,
    /// The store for which the last call waited longest. Multi-region calls and lease calls need other stores than that of their lane.
    last_store: StoreId,
    /// When the lane last served a call or was idle, and when a call was last rejected.
    served: Option<Instant>,
    rejected: Option<Instant>,
    /// Since when calls have been queued without a break. [`AdmissionLane::tick`] runs while this is set.
    queued_since: Option<Instant>,
}

/// The slot of an admitted call. Dropping the slot frees it, and reports the outcome of the call to its lane.
pub struct AdmissionSlot {
    lane: Arc<AdmissionLane>,
    key: SlotKey,
    /// `None` if the lane was open, where slots soon expire anyway.
    early_release: Option<Arc<EarlyRelease>>,
    begun: Instant,
    deadline: Instant,
    is_served: bool,
}

/// Where a slot is counted.
#[derive(Clone, Copy)]
struct SlotKey {
    /// The period in which the call began. `None` if the slot does not count against the limit.
    period: Option<u64>,
    /// The flow that holds the slot. `None` if the call was not queued.
    flow: Option<FlowKey>,
}

/// Releases a slot when its call begins to wait for a lock.
struct EarlyRelease {
    lane: Arc<AdmissionLane>,
    key: SlotKey,
    is_released: AtomicBool,
}

/// A call in a lane's queue. Dropping this value removes the call from the queue.
struct QueuedCall<'a> {
    lane: &'a AdmissionLane,
    position: QueuePosition,
    turn: oneshot::Receiver<u64>,
}

impl CallClass {
    /// Whether a [`BURST`] of calls of this class is no significant load.
    fn is_light(self) -> bool {
        matches!(self, Self::Write | Self::Get)
    }

    /// Whether calls of this class need one of the `saturated` resources.
    fn needs(self, saturated: Saturation) -> bool {
        let own = match self {
            Self::Write | Self::LargeWrite => saturated.writes,
            Self::Scan => saturated.scans,
            Self::Get => false,
        };
        own || saturated.cpu || saturated.disk_reads
    }
}

impl AdmissionControl {
    /// Creates admission control without lanes. `saturation` returns the saturated resources of a store, and those of this process.
    pub fn new(saturation: impl Fn(StoreId) -> Saturation + Send + Sync + 'static) -> Self {
        Self { lanes: RwLock::default(), saturation: Arc::new(saturation) }
    }

    /// The lane for calls of `class` to `store`, which is created on first use.
    pub fn lane(&self, store: StoreId, class: CallClass) -> Arc<AdmissionLane> {
        let known = self.lanes.read().get(&(store, class)).cloned();
        let create = || AdmissionLane::new(store, class, Arc::clone(&self.saturation));
        known.unwrap_or_else(|| Arc::clone(self.lanes.write().entry((store, class)).or_insert_with(create)))
    }

    /// The number of queued calls.
    pub fn waiting(&self) -> usize {
        self.lanes.read().values().map(|lane| lane.state.lock().queue.len()).sum()
    }

    /// The number of lanes that limit their calls because of saturation.
    pub fn closed_lanes(&self) -> usize {
        let now = Instant::now();
        self.lanes.read().values().filter(|lane| lane.state.lock().limit.is_closed(now)).count()
    }

    /// How many more calls of a flooding `flow` and of `class` fill the free slots, and a queue of `stretch` times the shortest length.
    /// The caller rejects the rest, so full lanes count as overloaded.
    pub fn room(&self, flow: FlowKey, stretch: usize, class: CallClass) -> usize {
        let (mut slots, mut free, mut ahead, now) = (0, 0, 0, Instant::now());
        for lane in self.lanes.read().values().filter(|lane| lane.class == class) {
            let mut state = lane.state.lock();
            if state.queued_since.is_some() && state.limit.is_closed(now) {
                state.limit.on_overload(now);
                slots += state.limit.calls_max;
                free += state.limit.calls_max.saturating_sub(state.limit.occupied());
                ahead += state.queue.ahead(flow);
            }
        }
        let room = free + (slots / FLOOD_QUEUE_SHARE).max(LIMIT_MIN) * stretch;
        // While nothing is queued, a small limit must not hold back calls to other stores.
        if ahead == 0 { room.max(BURST * stretch) } else { room.saturating_sub(ahead) }
    }
}

impl AdmissionLane {
    fn new(store: StoreId, class: CallClass, saturation: SaturationSource) -> Arc<Self> {
        let now = batch::now();
        let state = LaneState {
            limit: ConcurrencyLimit::new(class, now),
            fixed_limit: None,
            queue: FairQueue::default(),
            next_check: now,
            last_store: store,
            served: None,
            rejected: None,
            queued_since: None,
        };
        Arc::new(Self { store, class, saturation, state: Mutex::new(state) })
    }

    /// A lane for the calls of one user. They must all [`enter`](Self::enter) it, with flows [of any host](FlowKey::of_any_host).
    pub fn of_user() -> Arc<Self> {
        Self::new(StoreId::INVALID, CallClass::Get, Arc::new(|_| Saturation::default()))
    }

    /// Sets the limit of a user's lane. `None` admits all calls.
    pub fn set_fixed_limit(&self, calls_max: Option<usize>) {
        let mut state = self.state.lock();
        state.fixed_limit = calls_max;
        state.admit();
    }

    /// Takes a slot without queueing, if one is free. A connection with few `calls` in progress may exceed the limit a little, so that it need not
    /// wait for a flood's calls to end.
    pub fn try_enter(self: &Arc<Self>, calls: usize, deadline: Instant) -> Option<AdmissionSlot> {
        let mut state = self.state.lock();
        let now = batch::now();
        if state.limit.running() == 0 {
            state.served = Some(now);
        }
        state.limit.on_arrival(deadline - now);
        self.advance(&mut state, now);
        let may_pass = |limit: &mut ConcurrencyLimit| limit.has_room_within((deadline - now) / 2) || limit.take_extra();
        let has_room = state.limit.has_room() || (calls <= LIMIT_MIN && may_pass(&mut state.limit));
        has_room.then(|| self.slot(Some(state.limit.begin()), None, deadline, state.limit.is_closed(now)))
    }

    /// Begins a get or a small write of a new connection beside the limit, unless timeouts are common.
    ///
    /// Many clients that connect at once saturate the CPU. Without this exception, the admitted clients would go on to their next calls, and
    /// starve the queued ones.
    pub fn try_bypass(self: &Arc<Self>, deadline: Instant) -> Option<AdmissionSlot> {
        let (state, now) = (self.state.lock(), batch::now());
        let may_pass = self.class.is_light() && !state.limit.has_timeouts(now);
        may_pass.then(|| self.slot(None, None, deadline, false))
    }

    /// Queues a call of `flow` until it gets a slot, or until its `deadline` is too near. If the proxy `is_crowded`, its remaining memory for
    /// calls is kept for flows that have few calls queued.
    pub async fn enter(
        self: &Arc<Self>,
        flow: FlowKey,
        deadline: Instant,
        is_crowded: bool,
    ) -> Result<AdmissionSlot, Rejected> {
        let (mut queued, arrived, mut last_start, is_fixed) = {
            let (mut state, now) = (self.state.lock(), Instant::now());
            state.limit.on_arrival(deadline - now);
            self.advance(&mut state, now);
            let (ahead, last_start) = (state.queue.ahead(flow), state.limit.last_start(now, deadline));
            let (time, has_waited) = (deadline - now, state.queued_since.map_or(Duration::ZERO, |since| now - since));
            let is_fixed = state.fixed_limit.is_some();
            let is_late = match is_recent(state.rejected, now) {
                // A user's calls are of all classes, so their throughput predicts nothing.
                _ if is_fixed => false,
                true => ahead > state.limit.served_within(last_start - now),
                // A burst arrives before the capacity is known.
                false => has_waited > time / BACKLOG_SHARE && state.limit.exceeds_capacity(ahead, time),
            };
            let is_excess = (is_late && ahead > LIMIT_MIN) || (is_crowded && 2 * ahead > state.queue.len());
            if is_excess && (is_fixed || state.limit.is_closed(now)) {
                return Err(state.reject(now));
            }
            let (sender, turn) = oneshot::channel();
            let place = state.queue.push(flow, deadline, sender);
            state.admit();
            if state.queued_since.is_none() && !state.queue.is_empty() {
                state.queued_since = Some(now);
                tokio::spawn(Arc::clone(self).tick());
            }
            (QueuedCall { lane: self, position: place, turn }, now, last_start, is_fixed)
        };
        loop {
            if let Ok(Ok(period)) = timeout_at(last_start, &mut queued.turn).await {
                return Ok(self.slot(Some(period), Some(flow), deadline, !is_fixed));
            }
            // The throughput may not have been known when the call arrived.
            last_start = self.state.lock().limit.last_start(arrived, deadline);
            if last_start <= Instant::now() {
                break;
            }
        }
        drop(queued);
        let (mut state, now) = (self.state.lock(), Instant::now());
        self.advance(&mut state, now);
        if is_fixed || state.limit.is_closed(now) {
            return Err(state.reject(now));
        }
        Ok(self.slot(Some(state.limit.begin()), None, deadline, false))
    }

    /// Advances the lane while calls are queued and none ends.
    async fn tick(self: Arc<Self>) {
        loop {
            sleep(PERIOD).await;
            let (mut state, now) = (self.state.lock(), Instant::now());
            self.advance(&mut state, now);
            if state.queue.is_empty() {
                state.queued_since = None;
                return;
            }
            state.limit.on_queued(now);
        }
    }

    /// Updates the limit, and gives the free slots to queued calls.
    fn advance(&self, state: &mut LaneState, now: Instant) {
        if now >= state.next_check {
            state.next_check = now + CHECK_INTERVAL;
            if [self.store, state.last_store].into_iter().any(|store| self.class.needs((self.saturation)(store))) {
                state.limit.on_saturated(now);
            }
            state.limit.advance(now);
        }
        state.admit();
    }

    fn slot(
        self: &Arc<Self>,
        period: Option<u64>,
        flow: Option<FlowKey>,
        deadline: Instant,
        is_scarce: bool,
    ) -> AdmissionSlot {
        let key = SlotKey { period, flow };
        let early_release = is_scarce.then(|| {
            let release = Arc::new(EarlyRelease { lane: Arc::clone(self), key, is_released: false.into() });
            trace::with(|trace| trace.on_lock_wait = Some(Arc::clone(&release).into()));
            release
        });
        AdmissionSlot { lane: Arc::clone(self), key, early_release, begun: batch::now(), deadline, is_served: false }
    }
}

impl LaneState {
    /// Gives the free slots to queued calls.
    fn admit(&mut self) {
        let fixed_limit = self.fixed_limit.unwrap_or(usize::MAX);
        while let Some(turn) = self.queue.pop_if(|held| held < fixed_limit && self.limit.has_room_for(held)) {
            // The receiver lives until its call has left the queue.
            _ = turn.send(self.limit.begin());
        }
    }

    fn release(&mut self, SlotKey { period, flow }: SlotKey) {
        if let Some(period) = period {
            self.limit.release(period);
        }
        if let Some(flow) = flow {
            self.queue.release(flow);
        }
    }

    fn reject(&mut self, now: Instant) -> Rejected {
        self.limit.on_overload(now);
        self.rejected = Some(now);
        if is_recent(self.served, now) { Rejected::Overloaded } else { Rejected::Stalled }
    }
}

impl AdmissionSlot {
    /// Frees the slot of a call that was answered, which counts towards the throughput.
    pub fn finish(mut self) {
        self.is_served = true;
    }
}

impl Drop for AdmissionSlot {
    fn drop(&mut self) {
        let (now, allowed) = (batch::now(), self.deadline - self.begun);
        let is_released = self.early_release.as_ref().is_some_and(|it| it.is_released.swap(true, Ordering::Relaxed));
        let outcome = match self.is_served {
            true => CallOutcome::Served(now - self.begun),
            // Stores and clients give up somewhat before the deadline.
            false if !is_released && now >= self.deadline - allowed / 4 => CallOutcome::TimedOut,
            false => CallOutcome::Failed,
        };
        let longest = trace::with(|trace| trace.longest).flatten();
        let mut state = self.lane.state.lock();
        if let Some((_, _, store)) = longest {
            state.last_store = store;
        }
        if self.is_served {
            state.served = Some(now);
        }
        if !is_released {
            state.release(self.key);
        }
        state.limit.record(self.key.period, outcome, allowed, now);
        self.lane.advance(&mut state, now);
    }
}

impl Wake for EarlyRelease {
    fn wake(self: Arc<Self>) {
        if !self.is_released.swap(true, Ordering::Relaxed) {
            let mut state = self.lane.state.lock();
            state.release(self.key);
            state.admit();
        }
    }
}

impl Drop for QueuedCall<'_> {
    fn drop(&mut self) {
        let mut state = self.lane.state.lock();
        if state.queue.remove(self.position).is_none()
            && let Ok(period) = self.turn.try_recv()
        {
            state.release(SlotKey { period: Some(period), flow: Some(self.position.flow) });
            state.admit();
        }
    }
}

fn is_recent(then: Option<Instant>, now: Instant) -> bool {
    then.is_some_and(|then| now - then < OVERLOAD_MEMORY)
}
