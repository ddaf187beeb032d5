//! What waits until a lease is gone: work that would create or revoke it again, clients that have revoked it, and readers.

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
    /// The leases in `revokers` whose mark is applied.
    marked: BTreeSet<i64>,
    readers: BTreeMap<i64, Vec<W>>,
    /// The amount of waiting work.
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

    /// The amount of waiting work.
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// `head` waits until `id` is gone.
    pub fn park(&mut self, id: i64, head: QueuedCommand<R>) {
        self.queued += 1;
        self.commands.entry(id).or_default().push(head);
    }

    /// `to` has revoked `id`, and gets its response when the keys are gone.
    pub fn revoke(&mut self, id: i64, to: Option<R>) {
        self.revokers.entry(id).or_default().extend(to);
    }

    /// The mark in the record of `id` is applied, so every later leader continues its revocation.
    pub fn mark(&mut self, id: i64) {
        self.marked.insert(id);
    }

    /// Tells the clients that have revoked `id` that this leader does not complete it.
    pub fn hand_over(&mut self, id: i64, effects: &mut Vec<Effect<R, W>>) {
        let is_marked = self.marked.contains(&id);
        let why = || if is_marked { revocation_continues() } else { unknown("the lease is being revoked") };
        effects.extend(self.revokers(id).into_iter().map(|to| reject(to, why())));
    }

    /// The same for all leases.
    pub fn hand_over_all(&mut self, effects: &mut Vec<Effect<R, W>>) {
        while let Some(id) = self.revokers.keys().next().copied() {
            self.hand_over(id, effects);
        }
    }

    /// `reader` waits until `id` is gone.
    pub fn wait(&mut self, id: i64, reader: W) {
        self.readers.entry(id).or_default().push(reader);
    }

    /// Takes out the clients that have revoked `id`.
    pub fn revokers(&mut self, id: i64) -> Vec<R> {
        self.marked.remove(&id);
        self.revokers.remove(&id).unwrap_or_default()
    }

    /// Answers the clients that have revoked `id`. Its last key was deleted at `revision`.
    pub fn respond_to_revokers(&mut self, id: i64, revision: i64, effects: &mut Vec<Effect<R, W>>) {
        let gone = |to| reply(to, region_response::Result::RevokeLease(RevokeLeaseResponse { revision }));
        effects.extend(self.revokers(id).into_iter().map(gone));
    }

    /// `id` is gone, or remains after all. Wakes readers, and returns the work that has waited for this.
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

    /// What still waits when the leadership ends: work and readers.
    pub fn into_parts(self) -> (impl Iterator<Item = QueuedCommand<R>>, impl Iterator<Item = W>) {
        let Self { commands: command, readers, .. } = self;
        (command.into_values().flatten(), readers.into_values().flatten())
    }
}
