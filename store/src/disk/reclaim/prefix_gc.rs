//! Reclaims the dead rows of prefixes that are near or above their quotas.
//!
//! Other work waits until a good part of a store or a region is dead, which a small tenant never reaches. So such a prefix gets *rounds*,
//! which compact its history and its live records through all levels. Rewriting history in place would leave tombstones, which count too.
//!
//! - When the floor rises, a round begins if enough of the prefix is history. Every dead record has a row there.
//! - A blocked prefix also gets rounds with growing pauses. A large delete may outlast its compaction, and a snapshot may keep rows.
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
use crate::engine::{HISTORY, LATEST, record_ranges};

/// A round is worth it if one part in this many is history. Less could not free the 5 % that lift a block.
const BLOCKED_SHARE: u64 = 64;
/// The same for a prefix that accepts puts. This bounds its write amplification.
const NEARLY_FULL_SHARE: u64 = 8;
/// A blocked prefix gets a round for a new floor in any case, if so many times the duration of its last one have passed. RocksDB may have
/// dropped the history before it was measured.
const REST: u32 = 100;
/// The pause between rounds without a new floor. It grows while they free nothing.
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
    /// The floor when a round was last considered.
    floor: i64,
    /// When the current round began, and the bytes then.
    round: Option<(Instant, u64)>,
    /// The rest of that round; the last one is next.
    jobs: Vec<DataRange>,
    /// `None`: at once.
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// See [`REST`].
    rested_at: Option<Instant>,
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

    pub fn has_blocked(&self) -> bool {
        self.0.values().any(|state| state.is_blocked)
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
    pub fn find_work(&mut self, db: &DB, floor: i64, now: Instant) -> Result<(), ReclaimError> {
        self.0.values_mut().for_each(|state| state.maybe_end_round(db, now));
        let is_due = |state: &&mut PrefixState| state.round.is_none() && (floor > state.floor || state.is_retry(now));
        let due: Vec<&mut PrefixState> = self.0.values_mut().filter(is_due).collect();
        if due.is_empty() || db.disk().is_none() {
            return Ok(());
        }
        flush_families(db, &[LATEST, HISTORY])?;
        let slices = ranges::job_slices(db, &[LATEST, HISTORY])?;
        for state in due {
            state.floor = floor;
            let [history, latest] = state.sizes(db);
            if state.is_worth_it(history, history + latest, now) {
                let parts = slices.iter().flat_map(|slice| state.ranges.iter().filter_map(|own| common(slice, own)));
                state.jobs = parts.filter(|part| ranges::bytes(db, part) > 0).collect();
                state.round = Some((now, history + latest));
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
            floor: 0,
            round: None,
            jobs: Vec::new(),
            retry_at: None,
            backoff: RETRY,
            rested_at: None,
        }
    }

    fn sizes(&self, db: &DB) -> [u64; 2] {
        self.ranges.each_ref().map(|range| ranges::bytes(db, range))
    }

    fn is_retry(&self, now: Instant) -> bool {
        self.is_blocked && self.retry_at.is_none_or(|at| at <= now)
    }

    fn is_worth_it(&self, history: u64, all: u64, now: Instant) -> bool {
        let share = if self.is_blocked { BLOCKED_SHARE } else { NEARLY_FULL_SHARE };
        let has_rested = self.is_blocked && self.rested_at.is_none_or(|at| at <= now);
        history > all / share || has_rested || self.is_retry(now)
    }

    fn maybe_end_round(&mut self, db: &DB, now: Instant) {
        let Some((begun, before)) = self.round.take_if(|_| self.jobs.is_empty()) else { return };
        if before.saturating_sub(self.sizes(db).iter().sum()) > before / BLOCKED_SHARE {
            self.backoff = RETRY;
        }
        let took = now.saturating_duration_since(begun);
        self.retry_at = Some(now + self.backoff.advance().max(took));
        self.rested_at = Some(now + took * REST);
    }
}

/// The keys that are in both ranges, whose ends are not empty.
fn common(one: &DataRange, other: &DataRange) -> Option<DataRange> {
    let (start, end) = ((&one.start).max(&other.start), (&one.end).min(&other.end));
    (one.cf == other.cf && start < end).then(|| DataRange { cf: one.cf, start: start.clone(), end: end.clone() })
}

#[cfg(test)]
mod tests;
