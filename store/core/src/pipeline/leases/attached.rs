//! The leases that puts in this region may name. The leader of the lease's region knows whether the lease exists and has this region's
//! range in its record. It is asked once for all waiting requests, and its answer is valid until the leadership ends or the range changes.

use std::collections::{BTreeMap, HashSet};

use braid_world::sabotage;

use crate::pipeline::queue::QueuedCommand;

/// The maximum number of attached leases that a leader remembers. Beyond it, all are forgotten, and have to be asked for again.
const ATTACHED_MAX: usize = 1 << 18;

/// The answer to the question whether a lease can be attached, from the leader of the lease's region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOutcome {
    /// It exists, and its record contains the range.
    Found,
    /// It does not exist.
    Missing,
    NoResponse,
}

/// An open question about a lease, and the work that waits for the answer.
struct PendingRegistration<R> {
    /// The answer must name this.
    request_id: u64,
    /// Work that had arrived before the question was asked. If the lease is missing, it fails.
    earlier: Vec<QueuedCommand<R>>,
    /// Work that came later. If the lease is missing, it asks again.
    later: Vec<QueuedCommand<R>>,
    /// The lease was closed meanwhile, so the answer is void (L2).
    is_void: bool,
}

pub struct AttachedLeases<R> {
    known: HashSet<i64>,
    pending: BTreeMap<i64, PendingRegistration<R>>,
    /// The amount of work that waits for answers.
    queued: usize,
}

impl<R> AttachedLeases<R> {
    pub fn new() -> Self {
        Self { known: HashSet::new(), pending: BTreeMap::new(), queued: 0 }
    }

    pub fn known(&self) -> &HashSet<i64> {
        &self.known
    }

    /// The amount of work that waits for answers.
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// `head` waits until it is known whether puts may name `id`. Returns whether that has to be asked, under `name`.
    pub fn await_registration(&mut self, id: i64, head: QueuedCommand<R>, name: u64) -> bool {
        self.queued += 1;
        if let Some(question) = self.pending.get_mut(&id) {
            question.later.push(head);
            return false;
        }
        self.pending.insert(
            id,
            PendingRegistration { request_id: name, earlier: vec![head], later: Vec::new(), is_void: false },
        );
        true
    }

    /// The question `name` about `id` has been answered. Returns the work that has waited for it.
    pub fn on_response(&mut self, id: i64, name: u64, registered: RegisterOutcome) -> Vec<QueuedCommand<R>> {
        // The answer to a question of an earlier leadership does not know which leases were closed since.
        if self.pending.get(&id).is_none_or(|question| question.request_id != name) {
            return Vec::new();
        }
        let Some(PendingRegistration { earlier: mut asked, later, is_void, .. }) = self.pending.remove(&id) else {
            return Vec::new();
        };
        sabotage!(L2, let is_void = false);
        match registered {
            RegisterOutcome::Found if !is_void => self.insert(id),
            RegisterOutcome::Found | RegisterOutcome::NoResponse => {}
            RegisterOutcome::Missing => asked.iter_mut().for_each(|queued| queued.missing.push(id)),
        }
        asked.extend(later);
        self.queued -= asked.len();
        asked
    }

    /// From now on, puts may name `id`.
    pub fn insert(&mut self, id: i64) {
        if self.known.len() >= ATTACHED_MAX {
            self.known.clear();
        }
        self.known.insert(id);
    }

    /// From now on, no key can be attached to `id` here without asking again. Answers that are in transit are void.
    pub fn close(&mut self, id: i64) {
        sabotage!(L2, return);
        self.known.remove(&id);
        if let Some(question) = self.pending.get_mut(&id) {
            question.is_void = true;
        }
    }

    /// The region's range has changed. The leases were registered for the previous one.
    pub fn close_all(&mut self) {
        self.known.clear();
        self.pending.values_mut().for_each(|question| question.is_void = true);
    }

    /// See [`crate::pipeline::Pipeline::drop_cancelled`].
    pub fn drop_cancelled(&mut self, is_gone: &impl Fn(&R) -> bool) {
        self.queued = 0;
        for question in self.pending.values_mut() {
            for queue in [&mut question.earlier, &mut question.later] {
                queue.retain(|queued| !queued.to.as_ref().is_some_and(is_gone));
                self.queued += queue.len();
            }
        }
    }

    /// The work that still waits for answers when the leadership ends.
    pub fn into_commands(self) -> impl Iterator<Item = QueuedCommand<R>> {
        self.pending.into_values().flat_map(|question| question.earlier.into_iter().chain(question.later))
    }
}
