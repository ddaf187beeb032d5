//! All work that reads the keys of leases shares one budget for each turn. Between two turns, other work is evaluated and the process
//! serves its connections. With a budget for each lease, a hundred leases that expire together would silence a store for seconds.
//!
//! A revocation takes a region for lost if a page does not come in time. So pages get smaller while many wait, and revocations and the
//! queries of clients go first in alternate turns.

use braid_world::world;

use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::Queued;
use crate::pipeline::reign::Reign;
use crate::pipeline::{Effect, LeaseWork, Work};

/// No more work starts in a turn in which so many keys were read. If they are not cached, that takes some 30 ms.
pub const TURN_KEYS: usize = 1_024;
/// A turn is divided among this many pages at most. Smaller ones would not be worth their requests.
const SHARES_MAX: usize = 16;

fn turn_keys() -> usize {
    world::limit(TURN_KEYS)
}

#[derive(Debug, Default)]
pub struct Turns {
    /// The keys that were read in this turn.
    read: usize,
    /// The id of the [`Effect::Resume`] that starts the next turn, if one is requested.
    next: Option<u64>,
    /// The ids of the work that is set aside until then, in order of arrival.
    waiting: Vec<u64>,
    /// Work that has had its turn, and is not done. It continues after the others.
    interrupted: Vec<u64>,
    /// How much work has waited for this turn.
    sharers: usize,
    /// Whether queries go before revocations in this turn.
    queries_first: bool,
}

impl Turns {
    /// So many more keys were read.
    pub fn count(&mut self, keys: usize) {
        self.read += keys;
    }

    /// How many keys a page may have in this turn.
    pub fn share(&self) -> usize {
        turn_keys().div_ceil(self.sharers.clamp(1, SHARES_MAX))
    }

    /// Whether no more keys may be read in this turn.
    pub fn is_over(&self) -> bool {
        self.next.is_some() || self.read >= turn_keys()
    }
}

impl<R, W> Evaluator<'_, R, W> {
    /// `head` has not started to read, and waits for the next turn.
    pub fn await_turn(&mut self, head: Queued<R>) {
        let id = self.set_aside_for_turn(head);
        self.reign.turns.waiting.push(id);
    }

    /// `head` has read as much as one turn allows, and continues in the next.
    pub fn interrupt(&mut self, head: Queued<R>) {
        let id = self.set_aside_for_turn(head);
        self.reign.turns.interrupted.push(id);
    }

    fn set_aside_for_turn(&mut self, head: Queued<R>) -> u64 {
        let id = self.lasting.next_id();
        self.reign.queue.set_aside(Queued { was_parked: false, ..head }, id);
        if self.reign.turns.next.is_none() {
            self.reign.turns.next = Some(id);
            self.effects.push(Effect::Resume { work: id });
        }
        id
    }
}

impl<R, W> Reign<R, W> {
    /// Starts the next turn, if this reign has requested it with the id `work`.
    pub fn next_turn(&mut self, work: u64) {
        if self.turns.next == Some(work) {
            let Turns { waiting, interrupted, queries_first, .. } = std::mem::take(&mut self.turns);
            let mut again: Vec<_> =
                waiting.into_iter().chain(interrupted).filter_map(|id| self.queue.take_aside(id)).collect();
            let is_query = |work: &Work| matches!(work, Work::Lease(LeaseWork::Keys { close: false, .. }));
            again.sort_by_key(|queued| is_query(&queued.work) == queries_first);
            (self.turns.sharers, self.turns.queries_first) = (again.len(), !queries_first);
            self.queue.put_first(again);
        }
    }
}
