//! The queues of the apply threads. All tasks of a region go to the same one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use braid_proto::id::RegionId;
use crossbeam_channel::Receiver;

use crate::bell::{self, Bell, Ringing};
use crate::support::Now;
use crate::tasks::{ApplyTask, Committed};

/// The writing ends, by thread.
#[derive(Clone)]
pub(crate) struct ApplyQueues(Arc<[Queue]>);

struct Queue {
    tasks: Ringing<ApplyTask>,
    /// Bytes of committed entries that were sent and are not applied yet.
    bytes: AtomicUsize,
    /// Set whenever the thread has finished entries, and cleared by ticks.
    has_moved: AtomicBool,
}

impl ApplyQueues {
    /// Queues for the threads with these bells, and their reading ends.
    pub fn new(bells: &[Arc<Bell>]) -> (Self, Vec<Receiver<ApplyTask>>) {
        let queue = |bell: &Arc<Bell>| {
            let (tasks, receiver) = bell::queue(Arc::clone(bell));
            (Queue { tasks, bytes: AtomicUsize::new(0), has_moved: AtomicBool::new(false) }, receiver)
        };
        let (queues, receivers): (Vec<_>, Vec<_>) = bells.iter().map(queue).unzip();
        (Self(queues.into()), receivers)
    }

    pub fn thread_of(&self, region: u64) -> usize {
        RegionId(region).spread_over(self.0.len())
    }

    /// Passes a task to the threads that it concerns.
    pub fn send(&self, task: ApplyTask) {
        let region = match task {
            ApplyTask::Committed(round, now) => return self.divide(round, now),
            ApplyTask::Stop => return self.0.iter().for_each(|queue| queue.tasks.send(ApplyTask::Stop)),
            ApplyTask::Register(ref delegate) => delegate.handle.id(),
            ApplyTask::Wanted(region)
            | ApplyTask::Bury { region, .. }
            | ApplyTask::Absorbed { region, .. }
            | ApplyTask::Damaged { region, .. } => region,
        };
        self.0[self.thread_of(region)].tasks.send(task);
    }

    /// Entries of `region` with so many bytes were applied or dropped.
    pub fn finished(&self, region: u64, bytes: usize) {
        let queue = &self.0[self.thread_of(region)];
        queue.bytes.fetch_sub(bytes, Ordering::AcqRel);
        queue.has_moved.store(true, Ordering::Relaxed);
    }

    /// Bytes of all entries that are not finished.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|queue| queue.bytes.load(Ordering::Acquire)).sum()
    }

    /// The threads that have finished entries since the last call, or have none.
    pub fn take_alive(&self) -> impl Iterator<Item = usize> {
        (0..self.0.len()).filter(move |thread| {
            let queue = &self.0[*thread];
            queue.has_moved.swap(false, Ordering::Relaxed) || queue.bytes.load(Ordering::Acquire) == 0
        })
    }

    fn divide(&self, mut round: Vec<Committed>, now: Now) {
        for (thread, queue) in self.0.iter().enumerate().skip(1) {
            queue.push(round.extract_if(.., |committed| self.thread_of(committed.region) == thread).collect(), now);
        }
        self.0[0].push(round, now);
    }
}

impl Queue {
    fn push(&self, round: Vec<Committed>, now: Now) {
        if round.is_empty() {
            return;
        }
        self.bytes.fetch_add(round.iter().map(|committed| committed.bytes).sum(), Ordering::AcqRel);
        match round.iter().all(|committed| committed.can_wait) {
            true => self.tasks.leave(ApplyTask::Committed(round, now)),
            false => self.tasks.send(ApplyTask::Committed(round, now)),
        }
    }
}
