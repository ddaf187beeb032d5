//! Admission control: limits the calls in progress, queues the others fairly, and rejects those that run out of time in the queue.
//!
//! ```text
//!            ┌─ below the limit ───────────► in progress ─► `Slot` is dropped ─► `limit` adapts
//!   enter ───┴─ `queue` ─┬─ its turn ───────────┘
//!                        └─ its deadline nears: rejected
//! ```
//!
//! Each store has a *lane* for each [`Class`] of calls, so a flooded store or a slow class delays no other. A lane rejects by prediction
//! only once its queue has lasted (`docs/decisions/0009-flow-control.md`).

mod limit;
mod queue;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::StoreId;
use braid_store_client::trace;
use braid_world::batch;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use limit::{LIMIT_MIN, Limit, Sample};
pub use limit::{OVERLOAD_MEMORY, TARGET};
pub use queue::Flow;
use queue::{FairQueue, Place};

/// How many gets or writes an idle lane begins at once.
pub const BURST: usize = 256;
/// A backlog is more than a burst once it is older than this part of a call's time.
pub const BACKLOG_SHARE: u32 = 4;
/// A flood's shortest queue is this part of the limit. A call that begins at once costs less CPU than one that is queued first.
const FLOOD_QUEUE_SHARE: usize = 4;

/// Calls of one class cost about the same, and wait for the same things.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    Write,
    /// Writes that may have to wait for memory.
    LargeWrite,
    /// Reads of single keys.
    Get,
    /// Reads of ranges.
    Scan,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    Overloaded,
    /// Its lane serves nothing, which is an outage.
    Stalled,
}

#[derive(Default)]
pub struct Admission(RwLock<BTreeMap<(StoreId, Class), Arc<Lane>>>);

pub struct Lane {
    class: Class,
    state: Mutex<State>,
}

struct State {
    limit: Limit,
    /// Each call is sent the period in which it begins.
    queue: FairQueue<oneshot::Sender<u64>>,
    /// When the lane last served a call or was idle, and when a call was last rejected.
    served: Option<Instant>,
    rejected: Option<Instant>,
    /// Since when calls have been queued, and [`Lane::tick`] has run.
    queued_since: Option<Instant>,
}

/// A call in progress. Dropping it reports the waits in the current [trace].
pub struct Slot {
    lane: Arc<Lane>,
    period: u64,
    begun: Instant,
    deadline: Instant,
    is_served: bool,
}

/// A call in the queue. Dropping it takes the call out.
struct Queued<'a> {
    lane: &'a Lane,
    place: Place,
    turn: oneshot::Receiver<u64>,
}

impl Admission {
    pub fn lane(&self, store: StoreId, class: Class) -> Arc<Lane> {
        let known = self.0.read().get(&(store, class)).cloned();
        known.unwrap_or_else(|| Arc::clone(self.0.write().entry((store, class)).or_insert_with(|| Lane::new(class))))
    }

    /// The number of queued calls.
    pub fn waiting(&self) -> usize {
        self.0.read().values().map(|lane| lane.state.lock().queue.len()).sum()
    }

    /// How many more calls of a flooding `flow` and of `class` fill the free slots, and a queue of `stretch` times the shortest length.
    pub fn room(&self, flow: Flow, stretch: usize, class: Class) -> usize {
        let (mut slots, mut free, mut ahead) = (0, 0, 0);
        for lane in self.0.read().values().filter(|lane| lane.class == class) {
            let state = lane.state.lock();
            if state.queued_since.is_some() {
                slots += state.limit.calls_max;
                free += state.limit.calls_max.saturating_sub(state.limit.running());
                ahead += state.queue.ahead(flow);
            }
        }
        let room = free + (slots / FLOOD_QUEUE_SHARE).max(LIMIT_MIN) * stretch;
        // While nothing is queued, a small limit must not hold back calls to other stores.
        if ahead == 0 { room.max(BURST * stretch) } else { room.saturating_sub(ahead) }
    }
}

impl Lane {
    fn new(class: Class) -> Arc<Self> {
        // One scan can cost as much as thousands of gets.
        let limit = Limit::new(if class == Class::Scan { LIMIT_MIN } else { BURST }, Instant::now());
        let state = State { limit, queue: FairQueue::default(), served: None, rejected: None, queued_since: None };
        Arc::new(Self { class, state: Mutex::new(state) })
    }

    /// A slot, if one is free. A connection with few `calls` in progress need not wait for the batch of a flood to end.
    pub fn try_enter(self: &Arc<Self>, calls: usize, deadline: Instant) -> Option<Slot> {
        let mut state = self.state.lock();
        let now = batch::now();
        if state.limit.running() == 0 {
            state.served = Some(now);
        }
        state.admit(now);
        let may_pass = |limit: &mut Limit| limit.has_room_within((deadline - now) / 2) || limit.take_extra();
        let has_room = state.limit.has_room() || (calls <= LIMIT_MIN && may_pass(&mut state.limit));
        has_room.then(|| self.slot(state.limit.begin(), deadline))
    }

    /// Waits for a slot. If the proxy `is_crowded`, its last places are kept for flows that have few calls queued.
    pub async fn enter(self: &Arc<Self>, flow: Flow, deadline: Instant, is_crowded: bool) -> Result<Slot, Rejected> {
        let (mut queued, last_start) = {
            let (mut state, now) = (self.state.lock(), Instant::now());
            let (ahead, last_start) = (state.queue.ahead(flow), state.limit.last_start(now, deadline));
            let (time, has_waited) = (deadline - now, state.queued_since.map_or(Duration::ZERO, |since| now - since));
            let is_late = match is_recent(state.rejected, now) {
                true => ahead > state.limit.served_within(last_start - now),
                // A burst arrives before the capacity is known.
                false => has_waited > time / BACKLOG_SHARE && state.limit.exceeds_capacity(ahead, time),
            };
            if (is_late && ahead > LIMIT_MIN) || (is_crowded && 2 * ahead > state.queue.len()) {
                return Err(state.reject(now));
            }
            let (sender, turn) = oneshot::channel();
            let place = state.queue.push(flow, deadline, sender);
            state.admit(now);
            if state.queued_since.is_none() {
                state.queued_since = Some(now);
                tokio::spawn(Arc::clone(self).tick());
            }
            (Queued { lane: self, place, turn }, last_start)
        };
        if let Ok(Ok(period)) = timeout_at(last_start, &mut queued.turn).await {
            return Ok(self.slot(period, deadline));
        }
        Err(self.state.lock().reject(Instant::now()))
    }

    /// Ends periods while calls are queued and none ends.
    async fn tick(self: Arc<Self>) {
        loop {
            sleep(TARGET).await;
            let mut state = self.state.lock();
            state.admit(Instant::now());
            if state.queue.is_empty() {
                state.queued_since = None;
                return;
            }
        }
    }

    fn slot(self: &Arc<Self>, period: u64, deadline: Instant) -> Slot {
        Slot { lane: Arc::clone(self), period, begun: batch::now(), deadline, is_served: false }
    }
}

impl State {
    /// Gives the free slots to queued calls.
    fn admit(&mut self, now: Instant) {
        self.limit.advance(now, is_recent(self.rejected, now));
        while self.limit.has_room()
            && let Some(turn) = self.queue.pop()
        {
            // The receiver lives until its call has left the queue.
            _ = turn.send(self.limit.begin());
        }
    }

    fn reject(&mut self, now: Instant) -> Rejected {
        self.rejected = Some(now);
        if is_recent(self.served, now) { Rejected::Overloaded } else { Rejected::Stalled }
    }
}

impl Slot {
    /// Ends a call that was answered.
    pub fn finish(mut self) {
        self.is_served = true;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let (now, micros) = (batch::now(), Duration::from_micros);
        let (latency, allowed) = (now - self.begun, self.deadline - self.begun);
        let mut sample = Sample { is_served: self.is_served, latency, allowed, ..Sample::default() };
        trace::with(|trace| {
            let phases = &trace.phases;
            // A scan computes while it reads; a get waits for the disk.
            let disk_us = phases.log_sync_us + if self.lane.class == Class::Scan { 0 } else { phases.read_us };
            sample.waiting = micros(disk_us + phases.replicas_us + phases.lock_us + phases.number_us + phases.retry_us);
            (sample.network, sample.round_trip) = (micros(phases.network_us), micros(trace.round_trip_us));
            sample.requests = trace.region_requests;
        });
        let mut state = self.lane.state.lock();
        if self.is_served {
            state.served = Some(now);
        }
        state.limit.end(self.period, sample);
        state.admit(now);
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut state = self.lane.state.lock();
        if state.queue.remove(self.place).is_none()
            && let Ok(period) = self.turn.try_recv()
        {
            state.limit.end(period, Sample::default());
            state.admit(Instant::now());
        }
    }
}

fn is_recent(then: Option<Instant>, now: Instant) -> bool {
    then.is_some_and(|then| now - then < OVERLOAD_MEMORY)
}
