//! How a follow passes from its past events to new ones: none is left out, sent twice, or sent after the follow has ended.
//!
//! Three threads are involved. One reads the past, one applies entries and sends what they did, and one may end the follow. The first two
//! hold the region's lock ([`super::region_follows`]) when they call [`CatchUpHandover::join`], [`CatchUpHandover::go_live`] and
//! [`CatchUpHandover::on_event`]. So everything that is applied before the follow joins is in the snapshot taken at that moment. Everything
//! that is applied later waits here until the snapshot has been read.
//!
//! This module also knows up to which revision a follow has been sent everything. It is not enough to have read the past up to there: a
//! share of a transaction may be applied later and wait here, although its revision is far below what was read. So a page only counts up to
//! the revision at which its snapshot was final ([`CatchUpHandover::read`]).
//!
//! `tests/interleavings` runs through the interleavings.

use braid_world::world;

use crate::sync::Mutex;
use crate::sync::atomic::{AtomicI64, Ordering};

/// Events that can wait for a follow that is reading its past. In the end they must fit into its feed's queue.
const WAITING_MAX: usize = 1 << 14;
const WAITING_BYTES_MAX: usize = 16 << 20;

/// How far a follow is. `E`: events that belong together.
pub struct CatchUpHandover<E> {
    /// Locked while anything is queued for the follow.
    phase: Mutex<FollowPhase<E>>,
    /// The revision up to which the follow's events are queued. Inclusive; only increases. `i64::MAX` once the follow is live, and so is as
    /// far as its region.
    queued: AtomicI64,
}

enum FollowPhase<E> {
    /// The follow is reading its past events from disk, and will also find there the events that are applied meanwhile.
    Past,
    /// The follow is reading its last past events. Newer events wait here, in the order of the log.
    Joining {
        waiting: Vec<E>,
        bytes: usize,
    },
    /// The follow is sent new events as they are applied.
    Live,
    Over,
}

/// What to do with new events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventAction {
    /// The follow is live: queue the events now.
    Now,
    /// Nothing is to be done: the events are kept until the past is read, will be found on disk, or are no longer wanted.
    Settled,
    /// There is no room to keep the events until the past is read.
    NoRoom,
}

impl<E> CatchUpHandover<E> {
    /// Starts at the beginning of the past. Events above `after` are wanted.
    pub fn new(after: i64) -> Self {
        Self { phase: Mutex::new(FollowPhase::Past), queued: AtomicI64::new(after) }
    }

    /// The revision up to which the follow's events are queued, provided that its region has reached that revision.
    pub fn queued(&self) -> i64 {
        self.queued.load(Ordering::SeqCst)
    }

    /// Records that the events up to `revision` in an engine snapshot are queued. No event that was applied after that snapshot is at or
    /// below `frontier`.
    pub fn read(&self, revision: i64, frontier: i64) {
        self.queued.fetch_max(revision.min(frontier), Ordering::SeqCst);
    }

    pub fn is_over(&self) -> bool {
        matches!(*self.phase.lock(), FollowPhase::Over)
    }

    /// Queues past events by calling `tell`. Returns `None` if the follow has ended.
    pub fn send_past<T>(&self, tell: impl FnOnce() -> T) -> Option<T> {
        let phase = self.phase.lock();
        (!matches!(*phase, FollowPhase::Over)).then(tell)
    }

    /// New events are kept from now on. Returns false if the follow has ended.
    pub fn join(&self) -> bool {
        let mut phase = self.phase.lock();
        if matches!(*phase, FollowPhase::Over) {
            return false;
        }
        *phase = FollowPhase::Joining { waiting: Vec::new(), bytes: 0 };
        true
    }

    /// Makes the follow live once its past events are queued, unless it has ended. First queues the events that were kept meanwhile, by
    /// calling `tell`.
    pub fn go_live(&self, tell: impl FnMut(E)) {
        let mut phase = self.phase.lock();
        let FollowPhase::Joining { waiting, .. } = &mut *phase else { return };
        std::mem::take(waiting).into_iter().for_each(tell);
        *phase = FollowPhase::Live;
        self.queued.store(i64::MAX, Ordering::SeqCst);
    }

    /// Decides what to do with new events. If they have to be kept, `event` creates them and returns their size.
    pub fn on_event(&self, event: impl FnOnce() -> (E, usize)) -> EventAction {
        match &mut *self.phase.lock() {
            FollowPhase::Live => EventAction::Now,
            FollowPhase::Past | FollowPhase::Over => EventAction::Settled,
            FollowPhase::Joining { waiting, bytes } => {
                let (event, size) = event();
                *bytes += size;
                if waiting.len() >= world::limit(WAITING_MAX) || *bytes > WAITING_BYTES_MAX {
                    return EventAction::NoRoom;
                }
                waiting.push(event);
                EventAction::Settled
            }
        }
    }

    /// Ends the follow. `say` queues the message about it, and is not called if the follow had ended before.
    pub fn end(&self, say: impl FnOnce()) {
        let mut phase = self.phase.lock();
        if !matches!(*phase, FollowPhase::Over) {
            *phase = FollowPhase::Over;
            say();
        }
    }
}
