//! Admission control: lets as many requests begin as can be answered soon, queues the others fairly, and refuses those whose turn would
//! come too late.
//!
//! ```text
//!            ┌─ there is a slot ───────────────────────────► in progress ─► `Slot::end` ─► `limit` learns
//!   enter ───┼─ its turn will come in time ─► `queue` ─ turn ──┘
//!            └─ otherwise: refused          └─ time is up: refused
//! ```
//!
//! A request that waits here has cost little and has changed nothing, so this is where long queues belong. Everything behind it is
//! first in, first out, and stays short. A proxy has one [`Admission`] for all that its clients send, and one for each store and kind of
//! work, so that a store which gets a small part of the requests cannot be flooded either (`docs/decisions/0009-flow-control.md`).

pub mod caller;
mod limit;
mod queue;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_world::batch;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

pub use limit::Outcome;
use limit::{Admitted, Limit};
pub use queue::Flow;
use queue::{FairQueue, Place};

/// How often a queue is checked while no request ends.
const TICK: Duration = Duration::from_millis(10);
/// While more requests are in progress than the limit allows, one begins for so many that are served. If none did, a light client would
/// wait until the whole excess is done.
const SERVED_FOR_ONE: u32 = 8;

/// See the module documentation.
pub struct Admission {
    state: Mutex<State>,
}

struct State {
    limit: Limit,
    queue: FairQueue<Waiter>,
    /// Requests that were served while others waited and none began.
    served: u32,
    /// Whether the task that checks the queue runs.
    is_ticking: bool,
}

struct Waiter {
    deadline: Instant,
    turn: oneshot::Sender<Admitted>,
}

/// The permission for a request to be in progress. Dropping it means [`Outcome::Unanswered`].
pub struct Slot {
    admission: Arc<Admission>,
    admitted: Admitted,
    outcome: Outcome,
}

/// A request in the queue. Dropping it takes the request out.
pub struct Waiting {
    admission: Arc<Admission>,
    /// `None` after its turn.
    place: Option<Place>,
    turn: oneshot::Receiver<Admitted>,
    until: Instant,
}

impl Admission {
    /// Admits so many requests that they take about `target`, unless they take longer even when they are few.
    pub fn new(target: Duration) -> Arc<Self> {
        let state = State {
            limit: Limit::new(target, Instant::now()),
            queue: FairQueue::default(),
            served: 0,
            is_ticking: false,
        };
        Arc::new(Self { state: Mutex::new(state) })
    }

    /// A slot, if one is free and no request waits.
    pub fn try_enter(self: &Arc<Self>, now: Instant, deadline: Instant) -> Option<Slot> {
        let mut state = self.state.lock();
        let is_free = state.queue.is_empty() && state.limit.has_room(now);
        is_free.then(|| self.slot(state.limit.begin(now, deadline)))
    }

    /// Queues a request of `flow`. `None`: its turn would come too late. If `is_crowded`, there is little memory left for requests, and only
    /// flows with few waiting ones get more.
    pub fn queue(self: &Arc<Self>, flow: Flow, now: Instant, deadline: Instant, is_crowded: bool) -> Option<Waiting> {
        let mut state = self.state.lock();
        state.limit.note_queued(deadline - now);
        let until = state.limit.last_start(now, deadline);
        let ahead = state.queue.ahead(flow, 0);
        let is_late = state.limit.is_saturated() && state.limit.is_too_many(ahead, now, deadline);
        if is_late || (is_crowded && 2 * ahead > state.queue.len()) {
            return None;
        }
        let (sender, turn) = oneshot::channel();
        let place = state.queue.push(flow, Waiter { deadline, turn: sender });
        state.admit(now, 0);
        if !std::mem::replace(&mut state.is_ticking, true) {
            tokio::spawn(tick(Arc::downgrade(self)));
        }
        Some(Waiting { admission: Arc::clone(self), place: Some(place), turn, until })
    }

    /// Whether a request of `flow` would begin soon, if so many others of that flow are queued before it. Queuing only such requests is
    /// enough to leave no slot unused. `stretch` allows that many times as many.
    pub fn is_near(&self, flow: Flow, others: usize, stretch: usize) -> bool {
        let state = self.state.lock();
        state.queue.ahead(flow, others) < state.limit.soon() * stretch
    }

    /// Whether so many requests could not begin in time, even if they had the queue to themselves.
    pub fn is_too_many(&self, requests: usize, now: Instant, deadline: Instant) -> bool {
        self.state.lock().limit.is_too_many(requests, now, deadline)
    }

    /// Whether requests have been waiting for so long that their waits can be foreseen.
    pub fn is_saturated(&self) -> bool {
        self.state.lock().limit.is_saturated()
    }

    /// The number of waiting requests.
    pub fn waiting(&self) -> usize {
        self.state.lock().queue.len()
    }

    fn slot(self: &Arc<Self>, admitted: Admitted) -> Slot {
        Slot { admission: Arc::clone(self), admitted, outcome: Outcome::Unanswered }
    }
}

impl State {
    /// Gives the free slots, and `extra` ones, to waiting requests.
    fn admit(&mut self, now: Instant, mut extra: usize) {
        while !self.queue.is_empty() {
            if !self.limit.has_room(now) {
                let Some(left) = extra.checked_sub(1) else { return };
                extra = left;
            }
            // One that is dropped is refused.
            if let Some(Waiter { deadline, turn }) =
                self.queue.pop().filter(|next| !self.limit.is_in_vain(now, next.deadline))
            {
                // The receiver lives until its request has left the queue.
                _ = turn.send(self.limit.begin(now, deadline));
            }
        }
        self.limit.note_empty_queue();
    }

    fn end(&mut self, admitted: Admitted, outcome: Outcome) {
        let now = batch::now();
        self.limit.end(admitted, outcome, now);
        let waiting = self.queue.len();
        self.served += u32::from(outcome == Outcome::Served);
        self.admit(now, 0);
        if self.served >= SERVED_FOR_ONE && self.queue.len() == waiting {
            self.admit(now, 1);
        }
        if waiting == 0 || self.queue.len() < waiting {
            self.served = 0;
        }
    }
}

/// Lets requests try their luck while those in progress are stuck.
async fn tick(admission: Weak<Admission>) {
    loop {
        sleep(TICK).await;
        let Some(admission) = admission.upgrade() else { return };
        let (mut state, now) = (admission.state.lock(), Instant::now());
        let probes = state.limit.probes(now);
        state.admit(now, probes);
        if state.queue.is_empty() {
            state.is_ticking = false;
            return;
        }
    }
}

impl Slot {
    /// Gives the slot back.
    pub fn end(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.admission.state.lock().end(self.admitted, self.outcome);
    }
}

impl Waiting {
    /// Waits for the request's turn. `None`: it has not come in time.
    pub async fn turn(mut self) -> Option<Slot> {
        let admitted = timeout_at(self.until, &mut self.turn).await.ok()?.ok()?;
        self.place = None;
        Some(self.admission.slot(admitted))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let Some(place) = self.place else { return };
        let mut state = self.admission.state.lock();
        if state.queue.remove(place).is_none()
            && let Ok(admitted) = self.turn.try_recv()
        {
            state.end(admitted, Outcome::Withdrawn);
        }
    }
}
