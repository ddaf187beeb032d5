//! The queues of the apply threads. All tasks of a region go to the same one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::id::RegionId;
use crossbeam_channel::Receiver;
use parking_lot::Mutex;

use crate::liveness::store_liveness::MonotonicTime;
use crate::tasks::{ApplyTask, CommittedEntries};
use crate::wakeup::{self, Wakeup, WakingSender};

/// Limits [`ApplyQueue::marks`].
const MARKS_MAX: usize = 1_024;

/// The writing ends, by thread.
#[derive(Clone)]
pub(crate) struct ApplyQueues(Arc<[ApplyQueue]>);

struct ApplyQueue {
    tasks: WakingSender<ApplyTask>,
    /// Bytes of all committed entries that were sent, and of those that were applied or dropped since.
    sent: AtomicUsize,
    finished: AtomicUsize,
    /// How much had been sent at earlier calls of [`ApplyQueues::lag`], if that is not finished yet. The oldest is first.
    marks: Mutex<VecDeque<(MonotonicTime, usize)>>,
    /// Set whenever the thread has finished entries, and cleared by ticks.
    has_moved: AtomicBool,
}

impl ApplyQueues {
    /// Queues for the threads with these wakeups, and their reading ends.
    pub fn new(wakeups: &[Arc<Wakeup>]) -> (Self, Vec<Receiver<ApplyTask>>) {
        let queue = |wakeup: &Arc<Wakeup>| {
            let (tasks, receiver) = wakeup::queue(Arc::clone(wakeup));
            let (sent, finished, marks, has_moved) = Default::default();
            (ApplyQueue { tasks, sent, finished, marks, has_moved }, receiver)
        };
        let (queues, receivers): (Vec<_>, Vec<_>) = wakeups.iter().map(queue).unzip();
        (Self(queues.into()), receivers)
    }

    pub fn thread_of(&self, region: u64) -> usize {
        RegionId(region).spread_over(self.0.len())
    }

    /// Passes a task to the threads that it concerns.
    pub fn send(&self, task: ApplyTask) {
        match (task.region(), task) {
            (Some(region), task) => self.0[self.thread_of(region)].tasks.send(task),
            (None, ApplyTask::Committed(pass, now)) => self.divide(pass, now),
            (None, _) => self.0.iter().for_each(|queue| queue.tasks.send(ApplyTask::Stop)),
        }
    }

    /// Entries of `region` with so many bytes were applied or dropped.
    pub fn finished(&self, region: u64, bytes: usize) {
        let queue = &self.0[self.thread_of(region)];
        queue.finished.fetch_add(bytes, Ordering::AcqRel);
        queue.has_moved.store(true, Ordering::Relaxed);
    }

    /// Bytes of all entries that are not finished.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(ApplyQueue::bytes).sum()
    }

    /// For how long the oldest entry has waited, counted from the first call after it was sent. So single entries need no clock.
    pub fn lag(&self, now: MonotonicTime) -> Duration {
        self.0.iter().map(|queue| queue.lag(now)).max().unwrap_or_default()
    }

    /// The threads that have finished entries since the last call, or have none.
    pub fn take_alive(&self) -> impl Iterator<Item = usize> {
        (0..self.0.len()).filter(move |thread| {
            let queue = &self.0[*thread];
            queue.has_moved.swap(false, Ordering::Relaxed) || queue.bytes() == 0
        })
    }

    fn divide(&self, mut pass: Vec<CommittedEntries>, now: MonotonicTime) {
        for (thread, queue) in self.0.iter().enumerate().skip(1) {
            queue.push(pass.extract_if(.., |committed| self.thread_of(committed.region) == thread).collect(), now);
        }
        self.0[0].push(pass, now);
    }
}

impl ApplyQueue {
    fn bytes(&self) -> usize {
        // In this order, so that it is not more than was sent.
        let finished = self.finished.load(Ordering::Acquire);
        self.sent.load(Ordering::Acquire) - finished
    }

    fn lag(&self, now: MonotonicTime) -> Duration {
        let mut marks = self.marks.lock();
        if marks.len() < MARKS_MAX {
            marks.push_back((now, self.sent.load(Ordering::Acquire)));
        }
        let finished = self.finished.load(Ordering::Acquire);
        marks.retain(|(_, sent)| *sent > finished);
        marks.front().map_or(Duration::ZERO, |(since, _)| now.since(*since))
    }

    fn push(&self, pass: Vec<CommittedEntries>, now: MonotonicTime) {
        if pass.is_empty() {
            return;
        }
        self.sent.fetch_add(pass.iter().map(|committed| committed.bytes).sum(), Ordering::AcqRel);
        match pass.iter().all(|committed| committed.can_wait) {
            true => self.tasks.send_lazily(ApplyTask::Committed(pass, now)),
            false => self.tasks.send(ApplyTask::Committed(pass, now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_wait_of_the_oldest_entry_and_not_the_time_under_load() {
        let (queues, _tasks) = ApplyQueues::new(&[Arc::default()]);
        let mut now = MonotonicTime(1);
        // Each second, 100 bytes arrive.
        let mut second = |finished: usize| {
            now = now.plus(Duration::from_secs(1));
            queues.0[0].sent.fetch_add(100, Ordering::AcqRel);
            queues.finished(7, finished);
            queues.lag(now).as_secs()
        };
        assert_eq!([50, 100, 100, 100].map(&mut second), [0, 0, 0, 0]);
        assert_eq!([0, 0, 0, 100, 200, 300].map(&mut second), [1, 2, 3, 3, 2, 0]);
    }
}
