//! The thresholds on [`StorePace`] and on vitals that stores and placement share. All other thresholds stand beside their user.

use std::time::Duration;

use crate::pb::StorePace;

/// A disk with such syncs is tested while it is idle, so that its recovery becomes known.
pub const DOUBTFUL_SYNC_MS: u32 = 20;
/// A disk counts as fully used if many bytes are written to it, and a sync takes this long. The share of the time in which it syncs says
/// nothing: the next sync begins as soon as one write waits.
pub const SATURATED_SYNC_MS: u32 = 40;
const _: () = assert!(DOUBTFUL_SYNC_MS < SATURATED_SYNC_MS);

/// A link between two stores or members counts as broken after this long without contact. A restart or a reconnect takes less.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// A process that uses this much of its CPU, or of its memory, has none to spare.
pub const SATURATED_PERCENT: u32 = 90;

impl StorePace {
    /// How long a thread of the store waits for a CPU. The raft thread also waits for syncs, so their time is subtracted from its delay.
    pub fn cpu_wait_ms(&self) -> u32 {
        self.wake_ms.max(self.late_ms.saturating_sub(self.sync_ms.saturating_mul(2)))
    }
}
