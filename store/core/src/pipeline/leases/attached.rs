//! The leases that puts in this region may name. The leader of a lease's region knows whether the lease exists, and whether its record has
//! this region's range. This region asks that leader once for all waiting requests. The answer is valid until this region's leadership ends
//! or its range changes.

use std::collections::{BTreeMap, HashSet};

use braid_world::sabotage;

use crate::pipeline::queue::QueuedCommand;

/// The maximum number of attached leases that a leader remembers. Beyond that, the leader forgets all of them, and registers each again.
const ATTACHED_MAX: usize = 1 << 18;

/// Whether a lease can be attached, according to the leader of the lease's region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOutcome {
    /// The lease exists, and its record contains the range.
    Found,
    /// The lease does not exist.
    Missing,
    NoResponse,
}

/// A registration in progress at a lease's region, and the commands that wait for its result.
struct PendingRegistration<R> {
    /// Identifies the registration. A response with another id is outdated.
    request_id: u64,
    /// Commands that had arrived before the registration was sent. They fail if the lease is missing.
    earlier: Vec<QueuedCommand<R>>,
    /// Commands that arrived after the registration was sent. If the lease is missing, they cause another registration.
    later: Vec<QueuedCommand<R>>,
    /// The lease was closed meanwhile, so the response is void (L2).
    is_void: bool,
}

pub struct AttachedLeases<R> {
    known: HashSet<i64>,
    pending: BTreeMap<i64, PendingRegistration<R>>,
    /// The number of commands that wait for registrations.
    queued: usize,
}

impl<R> AttachedLeases<R> {
    pub fn new() -> Self {
        Self { known: HashSet::new(), pending: BTreeMap::new(), queued: 0 }
    }

    pub fn known(&self) -> &HashSet<i64> {
        &self.known
    }

    /// The number of commands that wait for registrations.
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// Parks `head` until it is known whether puts may name the lease `id`. Returns whether a registration has to be sent, with the id
    /// `name`.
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

    /// Takes the result of the registration `name` of the lease `id`. Returns the commands that have waited for it.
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

    /// Lets puts name the lease `id` from now on.
    pub fn insert(&mut self, id: i64) {
        if self.known.len() >= ATTACHED_MAX {
            self.known.clear();
        }
        self.known.insert(id);
    }

    /// Requires another registration before a key of this region can be attached to the lease `id`. Responses in transit are void.
    pub fn close(&mut self, id: i64) {
        sabotage!(L2, return);
        self.known.remove(&id);
        if let Some(question) = self.pending.get_mut(&id) {
            question.is_void = true;
        }
    }

    /// Closes all leases, because the region's range has changed, and they were registered for the previous range.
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

    /// The commands that still wait for registrations when the leadership ends.
    pub fn into_commands(self) -> impl Iterator<Item = QueuedCommand<R>> {
        self.pending.into_values().flat_map(|question| question.earlier.into_iter().chain(question.later))
    }
}
