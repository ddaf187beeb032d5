//! When earlier processes on this one's data directory have stopped uncleanly. Heartbeats carry the count, so that `braid admin health` can
//! name a server that keeps crashing, whichever member leads placement.

use std::sync::OnceLock;
use std::time::Duration;

use crate::world;

/// How long a crash counts.
pub const RECENT: Duration = Duration::from_secs(600);

static CRASHES_MS: OnceLock<Vec<u64>> = OnceLock::new();

/// Sets the times of the crashes since the last orderly stop, in milliseconds since 1970. Only the first call counts.
pub fn set(crashes_ms: Vec<u64>) {
    CRASHES_MS.get_or_init(|| crashes_ms);
}

/// Whether the previous process has stopped uncleanly.
pub fn has_crashed() -> bool {
    CRASHES_MS.get().is_some_and(|crashes_ms| !crashes_ms.is_empty())
}

pub fn recent() -> u32 {
    let is_recent = |at_ms: &&u64| Duration::from_millis(world::unix_ms().abs_diff(**at_ms)) < RECENT;
    CRASHES_MS.get().map_or(0, |crashes_ms| crashes_ms.iter().filter(is_recent).count() as u32)
}
