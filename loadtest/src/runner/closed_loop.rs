//! The closed loop: a fixed number of clients, each with one operation in flight.
//!
//! Every client runs `while let Some(turn) = closed.next().await { ... }`. Without a schedule, its next operation is due at once. With
//! one, any free client takes the next scheduled start. Latency counts from that start, so a stall shows in every operation that was due
//! meanwhile.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::time::sleep_until;

/// Start times at a fixed rate.
#[derive(Debug, Clone, Copy)]
pub struct RateSchedule {
    first: Instant,
    /// Never zero.
    interval: Duration,
}

impl RateSchedule {
    /// `rate` operations per second from `start` on.
    pub fn new(start: Instant, rate: f64) -> Self {
        Self { first: start, interval: Duration::from_secs_f64(1.0 / rate).max(Duration::from_nanos(1)) }
    }

    /// Every `count`-th start, beginning with start `number`.
    pub fn share(self, number: usize, count: usize) -> Self {
        Self { first: self.due(number as u64), interval: self.interval * count as u32 }
    }

    /// The number of starts before `moment`.
    pub fn count_before(self, moment: Instant) -> u64 {
        moment.saturating_duration_since(self.first).as_nanos().div_ceil(self.interval.as_nanos()) as u64
    }

    fn due(self, number: u64) -> Instant {
        self.first + Duration::from_nanos(self.interval.as_nanos() as u64 * number)
    }
}

/// The state that the clients of a loop share.
#[derive(Debug)]
pub struct ClosedLoop {
    schedule: Option<RateSchedule>,
    /// Exclusive. Clients that are behind schedule still get the operations that were due before it.
    end: Option<Instant>,
    taken: AtomicU64,
}

/// An operation that a client starts now.
#[derive(Debug, Clone, Copy)]
pub struct ScheduledOp {
    pub due: Instant,
    /// If the client was free before `due`: how late its timer woke it. The server is not the cause of this delay.
    pub lateness: Option<Duration>,
}

impl ScheduledOp {
    /// The due time, corrected for the timer's inaccuracy.
    pub fn start(self) -> Instant {
        self.due + self.lateness.unwrap_or_default()
    }
}

impl ClosedLoop {
    pub fn new(schedule: Option<RateSchedule>, end: Option<Instant>) -> Self {
        Self { schedule, end, taken: AtomicU64::new(0) }
    }

    /// Waits until the next operation is due. Returns `None` at the end.
    pub async fn next(&self) -> Option<ScheduledOp> {
        self.next_batch(1).await
    }

    /// The same for an operation that uses up `count` starts of the schedule.
    pub async fn next_batch(&self, count: u64) -> Option<ScheduledOp> {
        let now = Instant::now();
        let due = self.schedule.map_or(now, |schedule| schedule.due(self.taken.fetch_add(count, Ordering::Relaxed)));
        if self.end.is_some_and(|end| due >= end) {
            return None;
        }
        if due <= now {
            return Some(ScheduledOp { due, lateness: None });
        }
        sleep_until(due.into()).await;
        Some(ScheduledOp { due, lateness: Some(due.elapsed()) })
    }

    /// Scheduled operations that no client has taken.
    pub fn remaining(&self) -> u64 {
        let all = self.schedule.zip(self.end).map_or(0, |(schedule, end)| schedule.count_before(end));
        all.saturating_sub(self.taken.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_due_before_a_moment_are_counted_exactly() {
        let schedule = RateSchedule::new(Instant::now(), 3.0).share(1, 2);
        for number in 0..1_000 {
            assert_eq!(schedule.count_before(schedule.due(number)), number);
            assert_eq!(schedule.count_before(schedule.due(number) + Duration::from_nanos(1)), number + 1);
        }
    }

    #[tokio::test]
    async fn a_client_behind_schedule_gets_every_start_with_its_original_time() {
        let (end, ms) = (Instant::now(), Duration::from_millis);
        let closed = ClosedLoop::new(Some(RateSchedule::new(end - ms(4), 1_000.0)), Some(end));
        assert_eq!((closed.next_batch(3).await.unwrap().start(), closed.remaining()), (end - ms(4), 1));
        assert_eq!(closed.next().await.unwrap().start(), end - ms(1));
        assert!(closed.next().await.is_none() && closed.remaining() == 0);
    }
}
