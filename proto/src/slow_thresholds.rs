//! From which figures on a store or a process counts as slow or busy: all thresholds on [`StorePace`] and on vitals, and their order.
//!
//! Cheap reactions come first. Leaders leave a store last.

use std::time::Duration;

use crate::pb::StorePace;

/// A disk with such syncs is tested while it is idle, so that its recovery becomes known.
pub const DOUBTFUL_SYNC_MS: u32 = 20;
/// A disk counts as fully used if many bytes are written to it, and a sync takes this long. The share of the time in which it syncs says
/// nothing: the next sync begins as soon as one write waits.
pub const SATURATED_SYNC_MS: u32 = 40;
/// A store with such syncs is slow if they last, and if stores that write as much sync much faster.
pub const DEGRADED_SYNC_MS: u32 = 40;
/// A store with such syncs, or whose raft thread wakes up this late, is slow.
pub const SLOW_MS: u32 = 100;
/// The same for round trips. Stores at most distant sites answer sooner.
pub const SLOW_ROUND_TRIP_MS: u32 = 150;
const _: () = assert!(DOUBTFUL_SYNC_MS < SATURATED_SYNC_MS);
// A slow store has recovered at half of the limit. Its disk must be tested until then.
const _: () = assert!(DOUBTFUL_SYNC_MS <= DEGRADED_SYNC_MS / 2 && DEGRADED_SYNC_MS < SLOW_MS);
const _: () = assert!(SATURATED_SYNC_MS < SLOW_MS / 2 && SLOW_MS <= SLOW_ROUND_TRIP_MS);

/// A disk whose syncs take this long is stalled: no quorum can rely on it.
pub const STALLED_SYNC_MS: u32 = 1_000;
/// A store that needs this long to apply an entry lags. A burst of writes takes less.
pub const LAGGING_APPLY_MS: u32 = 5_000;
const _: () = assert!(SLOW_MS < STALLED_SYNC_MS);
/// A link between two stores or members counts as broken after this long without contact. A restart or a reconnect takes less.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// A process whose workers wake up this late is short of CPU.
pub const LATE_WORKERS_MS: u32 = 20;
/// So is one that uses up its CPU quota in this many of a hundred periods.
pub const THROTTLED_PERCENT: u32 = 25;

/// A store that uses this much of its CPU cannot take all the leaders of a busy one.
pub const OCCUPIED_PERCENT: u32 = 35;
/// From this usage on, a store delays its own work.
pub const BUSY_PERCENT: u32 = 60;
/// A process that uses this much of its CPU, or of its memory, has none to spare.
pub const SATURATED_PERCENT: u32 = 90;
const _: () = assert!(OCCUPIED_PERCENT < BUSY_PERCENT);
const _: () = assert!(BUSY_PERCENT < SATURATED_PERCENT);

impl StorePace {
    /// How long a thread of the store waits for a CPU. The raft thread also waits for syncs, so their time is subtracted from its delay.
    pub fn cpu_wait_ms(&self) -> u32 {
        self.wake_ms.max(self.late_ms.saturating_sub(self.sync_ms.saturating_mul(2)))
    }
}
