//! How long moves will take, at the speed of the recent copies.

use std::collections::BTreeSet;

use super::map::REGION_BYTES_MIN;
use super::{EndedOperator, OperatorOutcome, Planner};

/// A finished copy counts towards the speed for this many milliseconds. A slow copy counts for [`COPIES_MIN`] times its own duration if
/// that is longer, because otherwise there would never be enough recent copies.
const RECENT_MS: u64 = 5 * 60_000;
/// An estimate needs this many recent copies. Fewer would not show the speed of copies that run in parallel.
const COPIES_MIN: usize = 3;
/// The time for the steps of a move apart from copying, and for the next round of the schedulers.
const STEPS_MS: u64 = 1_000;

impl Planner {
    /// Seconds for copying `bytes` of replicas; `None` if too few have been copied lately to know.
    pub fn seconds_for(&self, bytes: u64, now_ms: u64) -> Option<u64> {
        let is_recent = |ended: &&EndedOperator| {
            let took_ms = ended.at_ms.saturating_sub(ended.operator.started_ms);
            now_ms.saturating_sub(ended.at_ms) <= RECENT_MS.max(took_ms * COPIES_MIN as u64)
        };
        let recent =
            || self.operators.history().filter(is_recent).filter(|ended| ended.outcome == OperatorOutcome::Done);
        let copies = recent().map(|ended| {
            let bytes = ended.operator.bytes.max(REGION_BYTES_MIN) * ended.operator.plan.receivers().count() as u64;
            (ended.operator.started_ms.saturating_sub(STEPS_MS), ended.at_ms, bytes)
        });
        let copies: Vec<_> = copies.filter(|(_, _, bytes)| *bytes > 0).collect();
        let rate = rate(&copies).filter(|_| copies.len() >= COPIES_MIN)?;
        // The limit may just have been lowered.
        let receivers: BTreeSet<_> = recent().flat_map(|ended| ended.operator.plan.receivers()).collect();
        let rate = match self.config.move_bytes_per_second {
            0 => rate,
            limit => rate.min(limit.saturating_mul(receivers.len() as u64)),
        };
        Some(bytes.div_ceil(rate.max(1)))
    }
}

/// Bytes per second during the time in which any copy ran. Each copy has a start, an end and bytes. The last to end comes first.
fn rate(copies: &[(u64, u64, u64)]) -> Option<u64> {
    let (mut all_bytes, mut busy_ms, mut counted_from_ms) = (0_u64, 0, u64::MAX);
    for &(start_ms, end_ms, bytes) in copies {
        all_bytes += bytes;
        busy_ms += end_ms.min(counted_from_ms).saturating_sub(start_ms);
        counted_from_ms = counted_from_ms.min(start_ms);
    }
    all_bytes.saturating_mul(1_000).checked_div(busy_ms)
}
