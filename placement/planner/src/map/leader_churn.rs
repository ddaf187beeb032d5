//! Regions that lose their leaders again and again. Pure.

use std::time::Duration;

use braid_proto::election_timing;

/// Changes of leader with less time between them follow each other.
const CLOSE: Duration = Duration::from_secs(15);
/// This many changes that follow each other mean that something is wrong: after a failure, or when regions are moved, there are fewer.
const MANY: u32 = 5;

/// The last changes of a region's leader that followed each other.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderChurn {
    changes: u32,
    last_ms: u64,
}

impl LeaderChurn {
    /// The region has a leader in a new term.
    pub fn change(&mut self, now_ms: u64) {
        self.changes = if self.is_recent(now_ms) { self.changes.saturating_add(1) } else { 1 };
        self.last_ms = now_ms;
    }

    /// An operator has succeeded, which may have changed the leader on purpose.
    pub fn discount_planned_change(&mut self) {
        self.changes = self.changes.saturating_sub(1);
    }

    /// Whether leaders do not last.
    pub fn is_constant(&self, now_ms: u64) -> bool {
        self.changes >= MANY && self.is_recent(now_ms)
    }

    fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_ms) < election_timing::plus_elections(CLOSE).as_millis() as u64
    }
}
