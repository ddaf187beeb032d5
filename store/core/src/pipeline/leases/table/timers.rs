//! When to check leases next. Each lease has at most one timer here, and remembers when it fires. A timer that its lease does not remember
//! was set for an earlier lease with the same id, and is ignored.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

#[derive(Debug, Default)]
pub struct LeaseTimers(BinaryHeap<Reverse<(u64, i64)>>);

impl LeaseTimers {
    /// Sets a timer for the lease `id` at the time `at`, unless the lease has one already. The lease remembers the time in `alarm`.
    pub fn set(&mut self, id: i64, at: u64, alarm: &mut Option<u64>) {
        if alarm.is_none() {
            *alarm = Some(at);
            self.0.push(Reverse((at, id)));
        }
    }

    pub fn is_due(&self, now: u64) -> bool {
        self.0.peek().is_some_and(|Reverse((at, _))| *at <= now)
    }

    /// Removes the next timer that is due at `now`. Returns its time, and the id of its lease.
    pub fn take(&mut self, now: u64) -> Option<(u64, i64)> {
        if self.is_due(now) { self.0.pop().map(|Reverse(next)| next) } else { None }
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Keeps only the timers for whose time and lease id `keep` returns true.
    pub fn retain(&mut self, keep: impl Fn(u64, i64) -> bool) {
        self.0.retain(|Reverse((at, id))| keep(*at, *id));
    }
}
