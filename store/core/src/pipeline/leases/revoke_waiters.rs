//! What waits until a lease is gone: commands that would create or revoke the lease again, the clients that have revoked it, and readers.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::pb::{Refusal, RevokeLeaseResponse, region_response};

use crate::pipeline::queue::QueuedCommand;
use crate::pipeline::responses::{reject, reply, unknown};
use crate::pipeline::{Effect, WakeReason};

/// Refusal of a revocation that is certain to be completed, but by another leader.
pub fn revocation_continues() -> Refusal {
    unknown("another leader is completing the lease revocation")
}

pub struct RevokeWaiters<R, W> {
    commands: BTreeMap<i64, Vec<QueuedCommand<R>>>,
    revokers: BTreeMap<i64, Vec<R>>,
    /// The leases in `revokers` whose records are marked as revoking by an applied entry.
    marked: BTreeSet<i64>,
    readers: BTreeMap<i64, Vec<W>>,
    /// The number of waiting commands.
    queued: usize,
}

impl<R, W> RevokeWaiters<R, W> {
    pub fn new() -> Self {
        Self {
            commands: BTreeMap::new(),
            revokers: BTreeMap::new(),
            marked: BTreeSet::new(),
            readers: BTreeMap::new(),
            queued: 0,
        }
    }

    /// The number of waiting commands.
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// Parks the command `head` until the lease `id` is gone.
    pub fn park(&mut self, id: i64, head: QueuedCommand<R>) {
        self.queued += 1;
        self.commands.entry(id).or_default().push(head);
    }

    /// Notes that the client `to` has revoked the lease `id`. The client gets its response when the keys are gone.
    pub fn revoke(&mut self, id: i64, to: Option<R>) {
        self.revokers.entry(id).or_default().extend(to);
    }

    /// Notes that the record of the lease `id` is marked as revoking by an applied entry, so every later leader continues the revocation.
    pub fn mark(&mut self, id: i64) {
        self.marked.insert(id);
    }

    /// Tells the clients that have revoked the lease `id` that this leader does not complete the revocation.
    pub fn hand_over(&mut self, id: i64, effects: &mut Vec<Effect<R, W>>) {
        let is_marked = self.marked.contains(&id);
        let why = || if is_marked { revocation_continues() } else { unknown("the lease is being revoked") };
        effects.extend(self.revokers(id).into_iter().map(|to| reject(to, why())));
    }

    /// Tells all clients that have revoked a lease that this leader does not complete the revocation.
    pub fn hand_over_all(&mut self, effects: &mut Vec<Effect<R, W>>) {
        while let Some(id) = self.revokers.keys().next().copied() {
            self.hand_over(id, effects);
        }
    }

    /// Parks `reader` until the lease `id` is gone.
    pub fn wait(&mut self, id: i64, reader: W) {
        self.readers.entry(id).or_default().push(reader);
    }

    /// Removes and returns the clients that have revoked the lease `id`.
    pub fn revokers(&mut self, id: i64) -> Vec<R> {
        self.marked.remove(&id);
        self.revokers.remove(&id).unwrap_or_default()
    }

    /// Responds to the clients that have revoked the lease `id`, whose last key was deleted at `revision`.
    pub fn respond_to_revokers(&mut self, id: i64, revision: i64, effects: &mut Vec<Effect<R, W>>) {
        let gone = |to| reply(to, region_response::Result::RevokeLease(RevokeLeaseResponse { revision }));
        effects.extend(self.revokers(id).into_iter().map(gone));
    }

    /// Wakes the readers of the lease `id`, which is gone or certain to remain. Returns the commands that have waited for it.
    pub fn wake(&mut self, id: i64, effects: &mut Vec<Effect<R, W>>) -> Vec<QueuedCommand<R>> {
        let readers = self.readers.remove(&id).into_iter().flatten();
        effects.extend(readers.map(|reader| Effect::Wake { reader, woken: WakeReason::Retry }));
        let command = self.commands.remove(&id).unwrap_or_default();
        self.queued -= command.len();
        command
    }

    /// See [`crate::pipeline::Pipeline::drop_cancelled`].
    pub fn drop_cancelled(&mut self, asker_is_gone: &impl Fn(&R) -> bool, reader_is_gone: &impl Fn(&W) -> bool) {
        self.queued = 0;
        self.commands.retain(|_, command| {
            command.retain(|queued| !queued.to.as_ref().is_some_and(asker_is_gone));
            self.queued += command.len();
            !command.is_empty()
        });
        self.revokers.values_mut().for_each(|revokers| revokers.retain(|revoker| !asker_is_gone(revoker)));
        self.readers.retain(|_, readers| {
            readers.retain(|reader| !reader_is_gone(reader));
            !readers.is_empty()
        });
    }

    /// The commands and the readers that still wait when the leadership ends.
    pub fn into_parts(self) -> (impl Iterator<Item = QueuedCommand<R>>, impl Iterator<Item = W>) {
        let Self { commands: command, readers, .. } = self;
        (command.into_values().flatten(), readers.into_values().flatten())
    }
}
