//! Reclaims the dead rows of prefixes that are near or above their quotas.
//!
//! Other work waits until a good part of a store or a region is dead, which a small tenant never reaches. So such a prefix gets *rounds*,
//! which compact its history and its live records through all levels. Rewriting history in place would leave tombstones, which count too.
//!
//! - When the floor rises, a round begins if enough of the prefix is history. Every dead record has a row there.
//! - A prefix that reaches its limit gets a round, after which it counts as *reclaimed*. Placement blocks it only if it is still that large.
//!   This round waits for history that is compacted already, and is only kept for watches.
//! - A blocked prefix is checked with growing pauses. It gets another round if its size has changed, because a large delete may outlast its
//!   compaction, or if the last round has freed something, because a snapshot may have kept more.
//! - If a prefix stays blocked after a round, and the holds of backup destinations keep much of its history, those holds end.
//!
//! Followers do the same, because any of them may lead next.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_host::DataRange;
use braid_proto::pb::EndedHolds;
use braid_proto::quota::key_range;
use braid_rows::{DB, IteratorMode};
use braid_world::backoff::Backoff;
use bytes::Bytes;
use tokio::time::Instant;

use super::rewrite::flush_families;
use super::{ReclaimError, ranges};
use crate::engine::{CompactionBoundary, FilterDecision, HISTORY, LATEST, filter_row, record_ranges};

/// A round is worth it if one part in this many is history. Less could not free the 5 % that lift a block.
const BLOCKED_SHARE: u64 = 64;
/// A round of a prefix that accepts puts is worth it if one part in this many is history.
const NEARLY_FULL_SHARE: u64 = 8;
/// After a round that has freed less than that, a prefix rests for so many times its duration. Meanwhile one that accepts puts gets no
/// round: its history is not compacted yet. Afterwards a blocked one gets a round for a new floor even without history, which RocksDB may
/// have dropped before it was measured.
///
/// A prefix's first round begins no rest. That round often precedes the compaction with which an operator reacts to the warning.
const REST: u32 = 100;
/// The pause between checks of a blocked prefix. It grows while nothing is freed.
const RETRY: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(24 * 3_600));

/// At most this much of a prefix's history is read to find out whether holds keep it. A longer history is assumed to be held.
const SCAN_BYTES_MAX: usize = 256 << 20;

/// A prefix whose space is needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FullPrefix {
    pub prefix: Bytes,
    /// When this store heard that the prefix has reached its limit. `None`: it is only nearly full.
    pub at_limit_since: Option<Instant>,
    /// Whether its puts are rejected.
    pub is_blocked: bool,
}

/// What heartbeats report of the rounds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PrefixProgress {
    /// The prefixes that are reclaimed, each with the [`FullPrefix::at_limit_since`] for which that holds.
    pub reclaimed: BTreeMap<Bytes, Instant>,
    /// Set before the floor passes those holds.
    pub ended_holds: Option<EndedHolds>,
}

/// How far the floor can rise towards the compaction boundary, once the grace for watches has passed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReachableFloor {
    /// With all holds.
    pub held: i64,
    /// With only the holds of running backups.
    pub unheld: i64,
}

#[derive(Default)]
pub struct PrefixGc {
    prefixes: BTreeMap<Bytes, PrefixState>,
    pub reachable: ReachableFloor,
    ended_holds: Option<EndedHolds>,
}

struct PrefixState {
    /// Its history and its live records.
    ranges: [DataRange; 2],
    is_blocked: bool,
    /// `None`: the prefix is only nearly full.
    at_limit: Option<AtLimit>,
    /// The [`ReachableFloor::unheld`] for which its history was last read. 0 after each round.
    scanned_for: i64,
    /// The compaction boundary and its floor at the last check.
    checked: (i64, i64),
    /// Whether the floor has risen during a round or a rest.
    has_new_floor: bool,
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
    has_had_round: bool,
}

struct AtLimit {
    since: Instant,
    /// The compaction boundary at that time. `None` until the next search for work.
    boundary: Option<i64>,
    stage: Reclamation,
}

/// The progress of the round that decides about a block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reclamation {
    /// The floor is about to rise.
    Waiting,
    Due,
    Running,
    Done,
}

struct Round {
    /// When its first job was taken, or now. The wait for the store's turn costs nothing, so it must not lengthen the rest.
    begun: Instant,
    has_taken_job: bool,
    bytes_before: u64,
    /// It has replaced a round that a new floor has overtaken. It is not replaced itself, or a long one might never end.
    is_restart: bool,
}

impl PrefixGc {
    /// Replaces the prefixes. Those that stay keep their progress.
    pub fn set(&mut self, prefixes: Vec<FullPrefix>) {
        let mut before = std::mem::take(&mut self.prefixes);
        for FullPrefix { prefix, at_limit_since, is_blocked } in prefixes {
            let mut state = before.remove(&prefix).unwrap_or_else(|| PrefixState::new(&prefix));
            if state.at_limit.as_ref().map(|at_limit| at_limit.since) != at_limit_since {
                state.at_limit =
                    at_limit_since.map(|since| AtLimit { since, boundary: None, stage: Reclamation::Waiting });
                (state.retry_at, state.backoff) = (None, RETRY);
            }
            state.is_blocked = is_blocked;
            self.prefixes.insert(prefix, state);
        }
    }

    pub fn progress(&self) -> PrefixProgress {
        let reclaimed = self.prefixes.iter().filter_map(|(prefix, state)| {
            let at_limit = state.at_limit.as_ref().filter(|at_limit| at_limit.stage == Reclamation::Done)?;
            Some((prefix.clone(), at_limit.since))
        });
        PrefixProgress { reclaimed: reclaimed.collect(), ended_holds: self.ended_holds.clone() }
    }

    /// The floor that a blocked prefix needs, whatever backup destinations hold. 0: none does.
    pub fn needed_floor(&self) -> i64 {
        let is_blocked = |ended: &&EndedHolds| self.prefixes.get(&ended.prefix).is_some_and(|state| state.is_blocked);
        self.ended_holds.as_ref().filter(is_blocked).map_or(0, |ended| ended.floor)
    }

    pub fn has_jobs(&self) -> bool {
        self.prefixes.values().any(|state| !state.jobs.is_empty())
    }

    /// Whether puts, or the decision about a block, wait for a job.
    pub fn is_awaited(&self) -> bool {
        self.prefixes.values().any(|state| state.at_limit.is_some() && !state.jobs.is_empty())
    }

    /// The next range to compact. Blocked prefixes come first, then those at their limits, and small ones do not wait for large ones.
    pub fn take_job(&mut self) -> Option<DataRange> {
        let busy = self.prefixes.values_mut().filter(|state| !state.jobs.is_empty());
        let state = busy.min_by_key(|state| (!state.is_blocked, state.at_limit.is_none(), state.jobs.len()))?;
        if let Some(round) = &mut state.round {
            round.has_taken_job = true;
        }
        state.jobs.pop()
    }

    /// Ends the rounds that are done, and begins those that are due. Blocks on the disk.
    pub fn find_work(&mut self, db: &DB, boundary: &CompactionBoundary, now: Instant) -> Result<(), ReclaimError> {
        for state in self.prefixes.values_mut() {
            if let Some(round) = state.round.as_mut().filter(|round| !round.has_taken_job) {
                round.begun = now;
            }
            state.maybe_end_round(db, now);
            state.maybe_end_waiting(boundary, self.reachable);
        }
        self.maybe_end_holds(db, boundary.floor())?;
        // A new boundary is checked too: a hold may keep the floor from following it.
        let current = (boundary.get(), boundary.floor());
        let mut due: Vec<_> = self.prefixes.values_mut().filter(|state| state.is_due(current, now)).collect();
        if db.disk().is_none() {
            // A database in memory keeps no dead rows.
            due.drain(..).for_each(|state| state.advance(Reclamation::Due, Reclamation::Done));
        }
        if due.is_empty() {
            return Ok(());
        }
        flush_families(db, &[LATEST, HISTORY])?;
        let slices = ranges::job_slices(db, &[LATEST, HISTORY])?;
        for state in due {
            state.has_new_floor |= std::mem::replace(&mut state.checked, current).1 < current.1;
            state.measure(db);
            if state.needs_round(now) {
                let parts = slices.iter().flat_map(|slice| state.ranges.iter().filter_map(|own| common(slice, own)));
                state.jobs = parts.filter(|part| ranges::bytes(db, part) > 0).collect();
                let (bytes_before, is_restart) = (state.bytes(), state.round.is_some());
                state.round = Some(Round { begun: now, has_taken_job: false, bytes_before, is_restart });
                state.has_new_floor = false;
                state.advance(Reclamation::Due, Reclamation::Running);
            } else if state.is_retry(now) {
                state.retry_at = Some(now + state.backoff.advance());
            }
            // A rise that meets a round or a rest gets its own round afterwards.
            state.has_new_floor &= !state.has_rested(now);
        }
        Ok(())
    }

    /// Ends the holds of backup destinations if a prefix is blocked after its round, and they keep enough of it to lift the block.
    fn maybe_end_holds(&mut self, db: &DB, floor: i64) -> Result<(), ReclaimError> {
        let ReachableFloor { held, unheld } = self.reachable;
        if unheld <= held.max(floor).max(self.needed_floor()) {
            return Ok(());
        }
        for (prefix, state) in &mut self.prefixes {
            let has_failed = state.is_blocked && state.round.is_none() && state.is_at(Reclamation::Done);
            if has_failed
                && std::mem::replace(&mut state.scanned_for, unheld) != unheld
                && state.has_history_between(db, held.max(floor), unheld)?
            {
                self.ended_holds = Some(EndedHolds { prefix: prefix.clone(), floor_before: floor, floor: unheld });
                break;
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
            at_limit: None,
            scanned_for: 0,
            checked: (0, 0),
            has_new_floor: false,
            sizes: [0; 2],
            round: None,
            jobs: Vec::new(),
            settled_bytes: None,
            retry_at: None,
            backoff: RETRY,
            rests_until: None,
            has_had_round: false,
        }
    }

    fn is_at(&self, stage: Reclamation) -> bool {
        self.at_limit.as_ref().is_some_and(|at_limit| at_limit.stage == stage)
    }

    fn advance(&mut self, from: Reclamation, to: Reclamation) {
        if let Some(at_limit) = self.at_limit.as_mut().filter(|at_limit| at_limit.stage == from) {
            at_limit.stage = to;
        }
    }

    /// Only the boundary from when the prefix reached its limit is awaited. Otherwise frequent compactions would postpone a block for ever.
    fn maybe_end_waiting(&mut self, boundary: &CompactionBoundary, reachable: ReachableFloor) {
        let Some(at_limit) = &mut self.at_limit else { return };
        if boundary.floor() >= reachable.held.min(*at_limit.boundary.get_or_insert(boundary.get())) {
            self.advance(Reclamation::Waiting, Reclamation::Due);
        }
    }

    /// Whether a rise of the floor from `low` to `high` would free enough to lift a block.
    fn has_history_between(&self, db: &DB, low: i64, high: i64) -> Result<bool, ReclaimError> {
        let (range, enough) = (&self.ranges[0], self.bytes() / BLOCKED_SHARE);
        let family = db.cf_handle(HISTORY).expect("a family of the engine");
        let (mut read, mut freed) = (0, 0);
        for row in db.iterator_cf(family, IteratorMode::From(&range.start)) {
            let (key, value) = row?;
            if key[..] >= range.end[..] {
                break;
            }
            let kept = |floor| match filter_row(HISTORY, &key, &value, floor) {
                FilterDecision::Keep => key.len() + value.len(),
                FilterDecision::Shrink(part) => key.len() + part.len(),
                FilterDecision::Remove => 0,
            };
            (read, freed) = (read + key.len() + value.len(), freed + kept(low) - kept(high));
            if read > SCAN_BYTES_MAX {
                return Ok(true);
            }
        }
        // The rows were read uncompressed, so only their share says how much of the files would be freed.
        Ok(self.sizes[0] as f64 * freed as f64 > enough as f64 * read as f64)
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

    fn has_rested(&self, now: Instant) -> bool {
        self.round.is_none() && self.rests_until.is_none_or(|until| until <= now)
    }

    fn is_due(&self, current: (i64, i64), now: Instant) -> bool {
        let may_begin = self.round.as_ref().is_none_or(|round| self.is_blocked && !round.is_restart);
        may_begin && self.checked != current
            || self.has_new_floor && self.has_rested(now)
            || self.is_retry(now)
            || self.is_at(Reclamation::Due)
    }

    fn needs_round(&self, now: Instant) -> bool {
        let has_changed = self.settled_bytes.is_none_or(|bytes| bytes.abs_diff(self.bytes()) > bytes / BLOCKED_SHARE);
        match self.is_blocked {
            _ if self.is_at(Reclamation::Due) => true,
            true => {
                self.has_new_floor && (self.has_much_history() || self.has_rested(now))
                    || self.is_retry(now) && has_changed
            }
            false => self.has_new_floor && self.has_much_history() && self.has_rested(now),
        }
    }

    fn maybe_end_round(&mut self, db: &DB, now: Instant) {
        let Some(Round { begun, bytes_before, .. }) = self.round.take_if(|_| self.jobs.is_empty()) else { return };
        self.measure(db);
        self.advance(Reclamation::Running, Reclamation::Done);
        self.scanned_for = 0;
        let (freed, took) = (bytes_before.saturating_sub(self.bytes()), now.saturating_duration_since(begun));
        self.settled_bytes = (freed <= bytes_before / BLOCKED_SHARE).then_some(self.bytes());
        if self.settled_bytes.is_none() {
            self.backoff = RETRY;
        }
        self.retry_at = Some(now + self.backoff.advance().max(took));
        let is_first = !std::mem::replace(&mut self.has_had_round, true);
        self.rests_until = (!is_first && freed <= bytes_before / NEARLY_FULL_SHARE).then(|| now + took * REST);
    }
}

/// The keys that are in both ranges, whose ends are not empty.
fn common(one: &DataRange, other: &DataRange) -> Option<DataRange> {
    let (start, end) = ((&one.start).max(&other.start), (&one.end).min(&other.end));
    (one.cf == other.cf && start < end).then(|| DataRange { cf: one.cf, start: start.clone(), end: end.clone() })
}

#[cfg(test)]
mod tests;
