//! How long a request waits at this host for lack of CPU. Pure: time comes from the caller.
//!
//! The time that a request takes cannot tell, because it includes disks, distance and locks. So this measures how long work that is ready
//! waits for its thread, and adds that up along the way of a put:
//!
//! | Queue | Sample | Passed by a put |
//! |---|---|---|
//! | tasks of the runtime | how late a timer fires | four times: the request, its number, the followers' answers, the response |
//! | raft worker | how late a tick comes, without writes of the log | twice: the proposal, the followers' answers |
//! | apply thread | how long committed entries were queued | once |
//!
//! A follower's entries pass the same queues, so it shows whether that keeps up. No single request is measured.

use std::time::Duration;

use parking_lot::Mutex;

use crate::liveness::store_liveness::MonotonicTime;

/// Older samples count less: those of this age, about a third.
const DECAY_TIME: Duration = Duration::from_millis(700);
/// Work and samples are forgotten after this time. It is also the longest sample, so that one pause is soon forgotten.
const RECENT: Duration = Duration::from_secs(1);
/// Timers and wake-ups are this late on an idle machine.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// Where work waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadQueue {
    /// For the threads that serve connections. Its samples must never end: they are the clock by which everything else is forgotten.
    Runtime,
    /// For the raft worker with this index.
    Raft(usize),
    /// For the apply thread with this index.
    Apply(usize),
}

#[derive(Debug, Default)]
pub struct QueueDelays(Mutex<QueueDelayState>);

#[derive(Debug, Default)]
struct QueueDelayState {
    /// The smoothed wait of each queue, and the time of its last sample.
    queues: Vec<(ThreadQueue, Duration, MonotonicTime)>,
    /// When there last was work for clients.
    worked: Option<MonotonicTime>,
}

impl QueueDelays {
    pub fn record(&self, queue: ThreadQueue, waited: Duration, now: MonotonicTime) {
        let (queues, waited) = (&mut self.0.lock().queues, waited.saturating_sub(TIMER_SLACK).min(RECENT));
        let Some((_, wait, last)) = queues.iter_mut().find(|(known, ..)| *known == queue) else {
            return queues.push((queue, Duration::ZERO, now));
        };
        let kept = (-now.since(std::mem::replace(last, now)).div_duration_f64(DECAY_TIME)).exp();
        *wait = wait.mul_f64(kept) + waited.mul_f64(1.0 - kept);
    }

    /// A request has arrived, or entries of a region that is led elsewhere.
    pub fn record_work(&self, now: MonotonicTime) {
        self.0.lock().worked = Some(now);
    }

    /// How long a request waits. `None`: there are none, and so it does not matter how busy the threads are.
    pub fn of_request(&self) -> Option<Duration> {
        let state = self.0.lock();
        let &(_, runtime, now) = state.queues.iter().find(|(queue, ..)| *queue == ThreadQueue::Runtime)?;
        let longest = |is_of_kind: fn(&ThreadQueue) -> bool| {
            let recent = state.queues.iter().filter(|(queue, _, last)| is_of_kind(queue) && now.since(*last) < RECENT);
            recent.map(|(_, wait, _)| *wait).max().unwrap_or_default()
        };
        let (raft, apply) =
            (longest(|it| matches!(it, ThreadQueue::Raft(_))), longest(|it| matches!(it, ThreadQueue::Apply(_))));
        (now.since(state.worked?) < RECENT).then(|| 4 * runtime + 2 * raft + apply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples for one second, in milliseconds for each queue. Returns the wait at its end.
    fn second(waits: &QueueDelays, second: u64, has_work: bool, samples: &[(ThreadQueue, u64)]) -> Option<u128> {
        for step in 1..=10 {
            let now = MonotonicTime(0).plus(Duration::from_millis(1_000 * second + 100 * step));
            samples.iter().for_each(|(queue, ms)| waits.record(*queue, Duration::from_millis(*ms), now));
            if has_work {
                waits.record_work(now);
            }
        }
        waits.of_request().map(|wait| wait.as_millis())
    }

    #[test]
    fn the_wait_rises_within_a_second_and_ends_with_the_requests() {
        let waits = QueueDelays::default();
        let (roomy, busy) = (
            [(ThreadQueue::Runtime, 1), (ThreadQueue::Raft(0), 1)],
            [(ThreadQueue::Runtime, 32), (ThreadQueue::Raft(0), 12)],
        );
        assert_eq!(second(&waits, 0, true, &roomy), Some(0));
        assert_eq!([1, 2].map(|at| second(&waits, at, true, &busy)), [Some(106), Some(131)]);
        assert_eq!([3, 4].map(|at| second(&waits, at, true, &roomy)), [Some(31), Some(7)]);
        assert_eq!(second(&waits, 5, false, &busy), None, "whatever else keeps the threads busy");
    }

    #[test]
    fn one_apply_thread_that_is_behind_counts_until_it_has_nothing_to_do() {
        let waits = QueueDelays::default();
        let samples = [(ThreadQueue::Runtime, 0), (ThreadQueue::Apply(0), 0), (ThreadQueue::Apply(1), 302)];
        assert_eq!([0, 1].map(|at| second(&waits, at, true, &samples)), [Some(217), Some(280)]);
        assert_eq!(second(&waits, 2, true, &samples[..2]), Some(0));
    }
}
