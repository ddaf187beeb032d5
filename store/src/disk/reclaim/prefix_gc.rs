//! Reclaims the dead rows of prefixes that are near or above their quotas.
//!
//! Other work waits until a good part of a store or a region is dead, which a small tenant never reaches. So such a prefix gets *rounds*,
//! which compact its history and its live records through all levels. Rewriting history in place would leave tombstones, which count too.
//!
//! - When the floor rises, a round begins if enough of the prefix is history. Every dead record has a row there.
//! - A blocked prefix gets one at once, and is checked with growing pauses. It gets another if its size has changed, because a large delete
//!   may outlast its compaction, or if the last one has freed something, because a snapshot may have kept more.
//!
//! Followers do the same, because any of them may lead next.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_host::DataRange;
use braid_proto::quota::key_range;
use braid_rows::DB;
use braid_world::backoff::Backoff;
use bytes::Bytes;
use tokio::time::Instant;

use super::rewrite::flush_families;
use super::{ReclaimError, ranges};
use crate::engine::{CompactionBoundary, HISTORY, LATEST, record_ranges};

/// A round is worth it if one part in this many is history. Less could not free the 5 % that lift a block.
const BLOCKED_SHARE: u64 = 64;
/// The same for a prefix that accepts puts.
const NEARLY_FULL_SHARE: u64 = 8;
/// After a round that has freed less than that, a prefix rests for so many times its duration. Meanwhile one that accepts puts gets no
/// round: its history is not compacted yet. Afterwards a blocked one gets a round for a new floor even without history, which RocksDB may
/// have dropped before it was measured.
const REST: u32 = 100;
/// The pause between checks of a blocked prefix. It grows while nothing is freed.
const RETRY: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(24 * 3_600));

/// A prefix whose space is needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FullPrefix {
    pub prefix: Bytes,
    /// Whether its puts are rejected.
    pub is_blocked: bool,
}

#[derive(Default)]
pub struct PrefixGc(BTreeMap<Bytes, PrefixState>);

struct PrefixState {
    /// Its history and its live records.
    ranges: [DataRange; 2],
    is_blocked: bool,
    /// The compaction boundary and its floor at the last check.
    checked: (i64, i64),
    /// Bytes of its history and of its live records, as last measured.
    sizes: [u64; 2],
    round: Option<Round>,
    /// The rest of that round; the last one is next.
    jobs: Vec<DataRange>,
    /// Its size after the last round, if that has freed nothing.
    settled_bytes: Option<u64>,
    /// `None`: at once.
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// See [`REST`].
    rests_until: Option<Instant>,
}

struct Round {
    begun: Instant,
    bytes_before: u64,
    /// It has replaced a round that a new floor has overtaken. It is not replaced itself, or a long one might never end.
    is_restart: bool,
}

impl PrefixGc {
    /// Replaces the prefixes. Those that stay keep their progress.
    pub fn set(&mut self, prefixes: Vec<FullPrefix>) {
        let mut before = std::mem::take(&mut self.0);
        for FullPrefix { prefix, is_blocked } in prefixes {
            let mut state = before.remove(&prefix).unwrap_or_else(|| PrefixState::new(&prefix));
            if is_blocked && !state.is_blocked {
                (state.retry_at, state.backoff) = (None, RETRY);
            }
            state.is_blocked = is_blocked;
            self.0.insert(prefix, state);
        }
    }

    /// Whether dropping history could help a prefix, so that backups which are not running must not hold it.
    pub fn has_much_history(&self) -> bool {
        self.0.values().any(PrefixState::has_much_history)
    }

    pub fn has_jobs(&self) -> bool {
        self.0.values().any(|state| !state.jobs.is_empty())
    }

    /// Whether puts wait for a job.
    pub fn puts_wait(&self) -> bool {
        self.0.values().any(|state| state.is_blocked && !state.jobs.is_empty())
    }

    /// The next range to compact. Blocked prefixes come first, and small ones do not wait for large ones.
    pub fn take_job(&mut self) -> Option<DataRange> {
        let busy = self.0.values_mut().filter(|state| !state.jobs.is_empty());
        busy.min_by_key(|state| (!state.is_blocked, state.jobs.len()))?.jobs.pop()
    }

    /// Ends the rounds that are done, and begins those that are due. Blocks on the disk.
    pub fn find_work(&mut self, db: &DB, boundary: &CompactionBoundary, now: Instant) -> Result<(), ReclaimError> {
        self.0.values_mut().for_each(|state| state.maybe_end_round(db, now));
        // A new boundary is checked too: a hold may keep the floor from following it.
        let current = (boundary.get(), boundary.floor());
        let due: Vec<&mut PrefixState> = self.0.values_mut().filter(|state| state.is_due(current, now)).collect();
        if due.is_empty() || db.disk().is_none() {
            return Ok(());
        }
        flush_families(db, &[LATEST, HISTORY])?;
        let slices = ranges::job_slices(db, &[LATEST, HISTORY])?;
        for state in due {
            let floor_rose = std::mem::replace(&mut state.checked, current).1 < current.1;
            state.measure(db);
            if state.needs_round(floor_rose, now) {
                let parts = slices.iter().flat_map(|slice| state.ranges.iter().filter_map(|own| common(slice, own)));
                state.jobs = parts.filter(|part| ranges::bytes(db, part) > 0).collect();
                state.round =
                    Some(Round { begun: now, bytes_before: state.bytes(), is_restart: state.round.is_some() });
            } else if state.is_retry(now) {
                state.retry_at = Some(now + state.backoff.advance());
            }
        }
        Ok(())
    }
}

impl PrefixState {
    fn new(prefix: &[u8]) -> Self {
        Self {
            ranges: record_ranges(&key_range(prefix)),
            is_blocked: false,
            checked: (0, 0),
            sizes: [0; 2],
            round: None,
            jobs: Vec::new(),
            settled_bytes: None,
            retry_at: None,
            backoff: RETRY,
            rests_until: None,
        }
    }

    fn measure(&mut self, db: &DB) {
        self.sizes = self.ranges.each_ref().map(|range| ranges::bytes(db, range));
    }

    fn bytes(&self) -> u64 {
        self.sizes.iter().sum()
    }

    fn has_much_history(&self) -> bool {
        self.sizes[0] > self.bytes() / if self.is_blocked { BLOCKED_SHARE } else { NEARLY_FULL_SHARE }
    }

    fn is_retry(&self, now: Instant) -> bool {
        self.is_blocked && self.round.is_none() && self.retry_at.is_none_or(|at| at <= now)
    }

    fn is_due(&self, current: (i64, i64), now: Instant) -> bool {
        let may_begin = self.round.as_ref().is_none_or(|round| self.is_blocked && !round.is_restart);
        may_begin && self.checked != current || self.is_retry(now)
    }

    fn needs_round(&self, floor_rose: bool, now: Instant) -> bool {
        let has_rested = self.round.is_none() && self.rests_until.is_none_or(|until| until <= now);
        let has_changed = self.settled_bytes.is_none_or(|bytes| bytes.abs_diff(self.bytes()) > bytes / BLOCKED_SHARE);
        match self.is_blocked {
            true => floor_rose && (self.has_much_history() || has_rested) || self.is_retry(now) && has_changed,
            false => floor_rose && self.has_much_history() && has_rested,
        }
    }

    fn maybe_end_round(&mut self, db: &DB, now: Instant) {
        let Some(Round { begun, bytes_before, .. }) = self.round.take_if(|_| self.jobs.is_empty()) else { return };
        self.measure(db);
        let (freed, took) = (bytes_before.saturating_sub(self.bytes()), now.saturating_duration_since(begun));
        self.settled_bytes = (freed <= bytes_before / BLOCKED_SHARE).then_some(self.bytes());
        if self.settled_bytes.is_none() {
            self.backoff = RETRY;
        }
        self.retry_at = Some(now + self.backoff.advance().max(took));
        self.rests_until = (freed <= bytes_before / NEARLY_FULL_SHARE).then(|| now + took * REST);
    }
}

/// The keys that are in both ranges, whose ends are not empty.
fn common(one: &DataRange, other: &DataRange) -> Option<DataRange> {
    let (start, end) = ((&one.start).max(&other.start), (&one.end).min(&other.end));
    (one.cf == other.cf && start < end).then(|| DataRange { cf: one.cf, start: start.clone(), end: end.clone() })
}

#[cfg(test)]
mod tests;
