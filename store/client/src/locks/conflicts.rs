//! Counts conflicts by key. The counts choose a transaction's last agent, and say whether its locks are worth trying. They are guesses: a
//! wrong one costs time, and nothing else.
//!
//! A key has a conflict when a lock request meets another request there, and when two transactions of this process write it at the same
//! time. So a hot key keeps its count while a last agent writes it without any lock. All counts halve every [`HALF_LIFE`].

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::key::user_key;
use braid_proto::pb::LockRange;
use braid_world::batch;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::RegionLockSpec;

pub(super) const HALF_LIFE: Duration = Duration::from_secs(2);
/// A key with this many conflicts attracts the last agent. Its count never decays below this: as a last agent, it may have no more.
const REPEATED: u32 = 2;
/// A key with this many conflicts is hot.
const HOT: u32 = 4;
/// Compare-and-swaps of a key are racing after this many losses. Each win halves the count, so occasional failures never get there.
const RACING: u32 = 4;
/// Only the first keys of a large transaction are counted.
const TXN_KEYS_MAX: usize = 256;
/// A table with more keys drops those that are neither hot nor being written.
const KEYS_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub struct ConflictTable(Mutex<ConflictState>);

/// The keys that a transaction may write. Until this is dropped, other transactions that write them count as conflicts.
pub struct WriteIntent<'a> {
    table: &'a ConflictTable,
    keys: Vec<KeyHash>,
}

/// How a transaction commits with a last agent. Regions are indexes of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastAgentChoice {
    pub agent: usize,
    /// Another region whose lock is probably taken, so it is waited for instead of tried.
    pub contended: Option<usize>,
    /// The transaction writes a hot key at its last agent.
    pub is_hot: bool,
    /// It races others for the next version of a key there.
    pub is_racing: bool,
}

/// Keys may be long. If two have the same hash, they share their counts.
type KeyHash = u64;

#[derive(Debug, Default)]
struct ConflictState {
    keys: HashMap<KeyHash, KeyConflicts>,
    /// The number of keys that the last cleanup has left.
    kept: usize,
    origin: Option<Instant>,
    /// The half-lives since `origin`.
    period: u64,
    /// The number of conflicts so far.
    sequence: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct KeyConflicts {
    /// Transactions of this process that are writing the key.
    writers: u32,
    count: u32,
    /// Above 0 for one or two half-lives after a lock request has met another one.
    lock_conflicts: u32,
    lost_swaps: u32,
    /// The period for which the counts hold.
    period: u64,
    /// The [`ConflictState::sequence`] of the last conflict.
    sequence: u64,
}

impl ConflictTable {
    /// A transaction that locks `ranges` begins.
    pub fn begin<'a>(&self, ranges: impl IntoIterator<Item = &'a LockRange>) -> WriteIntent<'_> {
        let written = ranges.into_iter().filter(|range| range.exclusive);
        let keys: Vec<KeyHash> = written.take(TXN_KEYS_MAX).map(|range| hash(&range.start)).collect();
        let mut state = self.lock();
        for &key in &keys {
            let entry = state.entry(key);
            entry.writers += 1;
            if entry.writers > 1 {
                state.count(key);
            }
        }
        WriteIntent { table: self, keys }
    }

    /// Whether lock requests have recently met others at one of these keys.
    pub fn is_contended(&self, ranges: &[LockRange]) -> bool {
        let state = self.lock();
        ranges.iter().take(TXN_KEYS_MAX).any(|range| state.get(hash(&range.start)).lock_conflicts > 0)
    }

    /// Whether one of these keys has a conflict of any kind.
    pub fn has_conflicts(&self, ranges: &[LockRange]) -> bool {
        let state = self.lock();
        ranges.iter().take(TXN_KEYS_MAX).any(|range| state.get(hash(&range.start)).count > 0)
    }

    /// Whether a transaction with these keys and compares in one region races others for the next version of a key.
    pub fn is_racing(&self, ranges: &[LockRange], compares: &[Compare]) -> bool {
        self.lock().is_racing(ranges, compares)
    }

    /// A lock request has met another one at the `contended` indexes of its ranges. If the store has named none, it was at a key that the
    /// request writes, or else at any.
    pub(super) fn record_lock_conflict(&self, ranges: &[LockRange], contended: &[u32]) {
        let writes = ranges.iter().any(|range| range.exclusive);
        let is_suspect = |index: &u32, range: &LockRange| match contended {
            [] => range.exclusive || !writes,
            named => named.contains(index),
        };
        let mut state = self.lock();
        for (_, range) in (0_u32..).zip(ranges).filter(|(index, range)| is_suspect(index, range)).take(TXN_KEYS_MAX) {
            state.count(hash(&range.start)).lock_conflicts = 2;
        }
    }

    /// A lock was granted while others were writing the keys at the `contended` indexes of its ranges. They wait for it now.
    pub(super) fn record_writers(&self, ranges: &[LockRange], contended: &[u32]) {
        for range in contended.iter().filter_map(|index| ranges.get(*index as usize)) {
            self.lock().count(hash(&range.start));
        }
    }

    /// The compares of `part` have held, or one has failed. That concerns only the keys that it swaps.
    pub(super) fn record_compares(&self, part: &RegionLockSpec, have_held: bool) {
        for key in swapped_keys(&part.ranges, &part.compares) {
            let mut state = self.lock();
            let lost = &mut state.entry(key).lost_swaps;
            *lost = if have_held { *lost / 2 } else { lost.saturating_add(1) };
        }
    }

    /// Chooses the region of the hottest key that the transaction writes. Of two that are about equally hot, it is the higher one, so that
    /// all processes wait in key order. A key that is only compared counts if no written one does. `None`: more than two regions are hot.
    pub(super) fn choose(&self, parts: &[RegionLockSpec]) -> Option<LastAgentChoice> {
        let state = self.lock();
        let rank = |part: &RegionLockSpec, exclusive: bool| {
            let ranges = part.ranges.iter().filter(|range| range.exclusive == exclusive);
            let repeated = ranges.map(|range| state.get(hash(&range.start))).filter(|key| key.count >= REPEATED);
            repeated.map(|key| (key.count, key.sequence)).max().unwrap_or_default()
        };
        let ranks: Vec<_> = parts.iter().map(|part| (rank(part, true), rank(part, false))).collect();
        let written = |index: usize| ranks[index].0.0;
        let hottest = (0..parts.len()).rev().max_by_key(|index| ranks[*index])?;
        let hot_min = HOT.max(written(hottest) / 2);
        let hot: Vec<usize> = (0..parts.len()).filter(|index| written(*index) >= hot_min).collect();
        let is_racing = |index: &usize| state.is_racing(&parts[*index].ranges, &parts[*index].compares);
        let racing = (0..parts.len()).find(is_racing);
        let (agent, contended) = match hot[..] {
            [] => (racing.unwrap_or(hottest), None),
            [only] => (only, racing.filter(|racing| *racing != only)),
            [lower, higher] => (higher, Some(lower)),
            _ => return None,
        };
        Some(LastAgentChoice { agent, contended, is_hot: !hot.is_empty(), is_racing: is_racing(&agent) })
    }

    fn lock(&self) -> MutexGuard<'_, ConflictState> {
        let (now, mut state) = (batch::now(), self.0.lock());
        let age = now.saturating_duration_since(*state.origin.get_or_insert(now));
        state.period = state.period.max(age.as_secs() / HALF_LIFE.as_secs());
        state
    }
}

impl Drop for WriteIntent<'_> {
    fn drop(&mut self) {
        let mut state = self.table.lock();
        for key in &self.keys {
            let entry = state.entry(*key);
            entry.writers -= 1;
            if (entry.writers, entry.count, entry.lock_conflicts, entry.lost_swaps) == (0, 0, 0, 0) {
                state.keys.remove(key);
            }
        }
    }
}

impl ConflictState {
    fn get(&self, key: KeyHash) -> KeyConflicts {
        self.keys.get(&key).map(|entry| entry.decayed(self.period)).unwrap_or_default()
    }

    fn entry(&mut self, key: KeyHash) -> &mut KeyConflicts {
        let period = self.period;
        if self.keys.len() >= self.kept + KEYS_MAX {
            self.keys.retain(|_, entry| entry.writers > 0 || entry.decayed(period).count >= HOT);
            self.kept = self.keys.len();
        }
        let entry = self.keys.entry(key).or_default();
        *entry = entry.decayed(period);
        entry
    }

    fn count(&mut self, key: KeyHash) -> &mut KeyConflicts {
        self.sequence += 1;
        let sequence = self.sequence;
        let entry = self.entry(key);
        entry.count = entry.count.saturating_add(1);
        entry.sequence = sequence;
        entry
    }

    fn is_racing(&self, ranges: &[LockRange], compares: &[Compare]) -> bool {
        swapped_keys(ranges, compares).any(|key| self.get(key).lost_swaps >= RACING)
    }
}

impl KeyConflicts {
    fn decayed(self, period: u64) -> Self {
        let halvings = (period - self.period).min(31);
        Self {
            count: (self.count >> halvings).max(if self.count >= REPEATED { REPEATED } else { 0 }),
            lock_conflicts: self.lock_conflicts >> halvings,
            lost_swaps: self.lost_swaps >> halvings,
            period,
            ..self
        }
    }
}

fn hash(key: &[u8]) -> KeyHash {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

/// The keys that are written, and must equal a version that exists.
fn swapped_keys(ranges: &[LockRange], compares: &[Compare]) -> impl Iterator<Item = KeyHash> {
    let names_version = |compare: &&Compare| {
        compare.result() == CompareResult::Equal
            && matches!(
                compare.target_union,
                Some(TargetUnion::ModRevision(1..) | TargetUnion::Version(1..) | TargetUnion::Value(_))
            )
    };
    compares.iter().take(TXN_KEYS_MAX).filter(names_version).filter_map(move |compare| {
        let key = user_key(&compare.key);
        let index = ranges.binary_search_by(|range| range.start.cmp(&key)).ok()?;
        ranges[index].exclusive.then(|| hash(&key))
    })
}

#[cfg(test)]
mod tests;
