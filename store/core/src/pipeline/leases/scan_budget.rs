//! All commands that read the keys of leases share one budget of keys for each *turn*. Between two turns, other commands are evaluated and
//! the process serves its connections. With a budget for each lease, a hundred leases that expire together would make a store unresponsive
//! for seconds.
//!
//! A revocation takes a region for lost if a page does not come in time. So pages get smaller while many wait, and revocations and the
//! queries of clients go first in alternate turns.

use braid_world::world;

use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::leader_state::LeaderState;
use crate::pipeline::queue::QueuedCommand;
use crate::pipeline::{Command, Effect, LeaseCommand};

/// No further command starts in a turn that has read this many keys. If the keys are not cached, reading them takes about 30 ms.
pub const TURN_KEYS: usize = 1_024;
/// The maximum number of pages among which a turn is divided. Smaller pages would not be worth their requests.
const SHARES_MAX: usize = 16;

fn turn_keys() -> usize {
    world::limit(TURN_KEYS)
}

#[derive(Debug, Default)]
pub struct LeaseScanBudget {
    /// The number of keys that were read in this turn.
    read: usize,
    /// The id of the [`Effect::Resume`] that starts the next turn, if one is requested.
    next: Option<u64>,
    /// The ids of the commands that wait for the next turn, in order of arrival.
    waiting: Vec<u64>,
    /// The number of commands that have waited for this turn.
    sharers: usize,
    /// Whether queries go before revocations in this turn.
    queries_first: bool,
}

impl LeaseScanBudget {
    /// Counts `keys` more keys as read in this turn.
    pub fn count(&mut self, keys: usize) {
        self.read += keys;
    }

    /// How many keys a page may have in this turn.
    pub fn share(&self) -> usize {
        turn_keys().div_ceil(self.sharers.clamp(1, SHARES_MAX))
    }

    /// Whether several commands have waited for this turn.
    pub fn is_contended(&self) -> bool {
        self.sharers > 1
    }

    /// Whether no more keys may be read in this turn.
    pub fn is_over(&self) -> bool {
        self.next.is_some() || self.read >= turn_keys()
    }
}

impl<R, W> Evaluator<'_, R, W> {
    /// Parks the command `head`, which has not started to read, until the next turn.
    pub fn await_turn(&mut self, head: QueuedCommand<R>) {
        let id = self.cross_term.next_id();
        self.leader_state.queue.suspend(QueuedCommand { was_parked: false, ..head }, id);
        if self.leader_state.lease_scan_budget.next.is_none() {
            self.leader_state.lease_scan_budget.next = Some(id);
            self.effects.push(Effect::Resume { work: id });
        }
        self.leader_state.lease_scan_budget.waiting.push(id);
    }
}

impl<R, W> LeaderState<R, W> {
    /// Starts the next turn, if this leadership has requested it with the id `work`.
    pub fn next_turn(&mut self, work: u64) {
        if self.lease_scan_budget.next == Some(work) {
            let LeaseScanBudget { waiting, queries_first, .. } = std::mem::take(&mut self.lease_scan_budget);
            let mut again: Vec<_> = waiting.into_iter().filter_map(|id| self.queue.take_suspended(id)).collect();
            let is_query =
                |command: &Command| matches!(command, Command::Lease(LeaseCommand::Keys { close: false, .. }));
            again.sort_by_key(|queued| is_query(&queued.command) == queries_first);
            (self.lease_scan_budget.sharers, self.lease_scan_budget.queries_first) = (again.len(), !queries_first);
            self.queue.put_first(again);
        }
    }
}
