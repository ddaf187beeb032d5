//! Counts conflicts by key. The counts choose a transaction's last agent, and say whether its locks are worth trying. They are guesses: a
//! wrong one costs time, and nothing else.
//!
//! A key has a conflict when a lock request meets another request there, and when two transactions of this process write it at the same
//! time. So a hot key keeps its count while a last agent writes it without any lock. All counts halve every [`HALF_LIFE`].
//!
//! A transaction may write contended keys in several regions. If one key is far hotter than the others, its region is the last agent, and
//! the others are locked. Otherwise the keys are *ordered*: all their transactions wait in key order. Mixing both ways causes deadlocks, so
//! keys stay ordered for as long as lock requests wait for them, unless their counts move very far apart.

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
/// Keys do not stay ordered if the hottest one has over this many times the conflicts of another. They become ordered at a ratio of two.
const ORDERED_RATIO_MAX: u32 = 32;
/// The value of a flag that lasts for one or two half-lives.
const RECENT: u32 = 2;
/// The most keys of one transaction whose conflicts are counted.
const TXN_KEYS_MAX: usize = 256;
/// A table with more keys drops those that are neither hot nor being written.
const KEYS_MAX: usize = 4_096;

/// The recent conflicts of the transactions in this process, by key.
#[derive(Debug, Default)]
pub struct ConflictTable(Mutex<ConflictState>);

/// The keys that a transaction may write. Until the value is dropped, other transactions that write them count as conflicts.
pub struct WriteIntent<'a> {
    table: &'a ConflictTable,
    keys: Vec<KeyHash>,
}

/// How a transaction commits with a last agent. Regions are indexes of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastAgentChoice {
    /// The region that is not locked, and that evaluates and decides the transaction.
    pub agent: usize,
    /// Another region whose lock is probably taken, so it is waited for instead of tried.
    pub contended: Option<usize>,
    /// The transaction writes a hot key at its last agent.
    pub is_hot: bool,
    /// The transaction races others for the next version of a key at its last agent.
    pub is_racing: bool,
}

/// The hash that stands for a key, which may be long. Keys with the same hash share their counts.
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
    /// Whether a lock request has recently met another one at the key: above 0 for one or two half-lives.
    lock_conflicts: u32,
    /// Whether the key is ordered: above 0 for one or two half-lives after that was last confirmed.
    ordered: u32,
    lost_swaps: u32,
    /// The period for which the counts hold.
    period: u64,
    /// The [`ConflictState::sequence`] of the last conflict.
    sequence: u64,
}

impl ConflictTable {
    /// Registers a transaction that locks `ranges` as a writer of their keys.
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

    /// Whether a transaction with these keys and compares in one region races others for the next version of a key.
    pub fn is_racing(&self, ranges: &[LockRange], compares: &[Compare]) -> bool {
        self.lock().is_racing(ranges, compares)
    }

    /// Records that a lock request has met another one at the `contended` indexes of its `ranges`. If the store has named none, the conflict
    /// counts for every key that the request writes, or else for all its keys.
    pub(super) fn record_lock_conflict(&self, ranges: &[LockRange], contended: &[u32]) {
        let writes = ranges.iter().any(|range| range.exclusive);
        let is_suspect = |index: &u32, range: &LockRange| match contended {
            [] => range.exclusive || !writes,
            named => named.contains(index),
        };
        let mut state = self.lock();
        for (_, range) in (0_u32..).zip(ranges).filter(|(index, range)| is_suspect(index, range)).take(TXN_KEYS_MAX) {
            state.count(hash(&range.start)).lock_conflicts = RECENT;
        }
    }

    /// Records that a lock request has waited at one of the contended keys in `ranges`. The counts stay, because the conflict that made the
    /// request wait has been counted.
    pub(super) fn record_wait(&self, ranges: &[LockRange]) {
        let mut state = self.lock();
        for key in ranges.iter().take(TXN_KEYS_MAX).map(|range| hash(&range.start)) {
            if state.get(key).count > 0 {
                state.entry(key).lock_conflicts = RECENT;
            }
        }
    }

    /// Records that the last agent at index `agent` keeps aborting the transaction with these `parts`. If other parts have contended keys,
    /// the cause is probably a deadlock with transactions that wait in key order, so those keys become ordered.
    pub fn record_repeated_abort(&self, parts: &[RegionLockSpec], agent: usize) {
        let mut state = self.lock();
        let is_contended = |index: &usize| *index != agent && state.written(&parts[*index]).lock_conflicts > 0;
        let contended: Vec<usize> = (0..parts.len()).filter(is_contended).collect();
        if !contended.is_empty() {
            contended.into_iter().chain([agent]).for_each(|index| state.set_ordered(&parts[index]));
        }
    }

    /// Records that a lock was granted while other requests were writing the keys at the `contended` indexes of its `ranges`.
    pub(super) fn record_writers(&self, ranges: &[LockRange], contended: &[u32]) {
        for range in contended.iter().filter_map(|index| ranges.get(*index as usize)) {
            self.lock().count(hash(&range.start));
        }
    }

    /// Records whether the compares of `part` have held. The result counts only for keys that `part` both compares and writes.
    pub fn record_compares(&self, part: &RegionLockSpec, have_held: bool) {
        for key in swapped_keys(&part.ranges, &part.compares) {
            let mut state = self.lock();
            let lost = &mut state.entry(key).lost_swaps;
            *lost = if have_held { *lost / 2 } else { lost.saturating_add(1) };
        }
    }

    /// Chooses the last agent of a transaction with these `parts`. `None`: the transaction must lock all parts in key order.
    ///
    /// The last agent is the region of the hottest key that the transaction writes. A key that is only compared counts if no written one
    /// does. If the keys of several parts are ordered, only a transaction with exactly two parts keeps a last agent, which is the higher one.
    pub fn choose(&self, parts: &[RegionLockSpec]) -> Option<LastAgentChoice> {
        let mut state = self.lock();
        let rank = |part: &RegionLockSpec, exclusive: bool| {
            let ranges = part.ranges.iter().filter(|range| range.exclusive == exclusive);
            let repeated = ranges.map(|range| state.get(hash(&range.start))).filter(|key| key.count >= REPEATED);
            repeated.map(|key| (key.count, key.sequence)).max().unwrap_or_default()
        };
        let hottest =
            (0..parts.len()).rev().max_by_key(|index| (rank(&parts[*index], true), rank(&parts[*index], false)))?;
        let written: Vec<KeyConflicts> = parts.iter().map(|part| state.written(part)).collect();
        let ordered = state.ordered_parts(parts, &written, hottest);
        let is_racing = |index: &usize| state.is_racing(&parts[*index].ranges, &parts[*index].compares);
        let racing = (0..parts.len()).find(is_racing);
        let is_hot = written[hottest].count >= HOT;
        let (agent, contended) = match ordered[..] {
            [] if is_hot => (hottest, racing.filter(|racing| *racing != hottest)),
            [] => (racing.unwrap_or(hottest), None),
            [lower, higher] if parts.len() == 2 => (higher, Some(lower)),
            _ => return None,
        };
        Some(LastAgentChoice { agent, contended, is_hot, is_racing: is_racing(&agent) })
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
            if (entry.writers, entry.count, entry.lock_conflicts, entry.ordered, entry.lost_swaps) == (0, 0, 0, 0, 0) {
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

    /// The highest counts among the keys that `part` writes.
    fn written(&self, part: &RegionLockSpec) -> KeyConflicts {
        written_keys(part).map(|key| self.get(key)).fold(KeyConflicts::default(), |max, key| KeyConflicts {
            writers: max.writers.max(key.writers),
            count: max.count.max(key.count),
            lock_conflicts: max.lock_conflicts.max(key.lock_conflicts),
            ordered: max.ordered.max(key.ordered),
            ..max
        })
    }

    /// Makes the hottest keys that `part` writes ordered.
    fn set_ordered(&mut self, part: &RegionLockSpec) {
        let count_max = self.written(part).count;
        for key in written_keys(part) {
            if self.get(key).count == count_max {
                self.entry(key).ordered = RECENT;
            }
        }
    }

    /// The indexes of the parts that must be waited for in key order: none, or at least two. Keeps their keys ordered.
    fn ordered_parts(&mut self, parts: &[RegionLockSpec], written: &[KeyConflicts], hottest: usize) -> Vec<usize> {
        let hot = &written[hottest];
        let is_about_as_hot = |key: &KeyConflicts| key.count >= HOT.max(hot.count / 2);
        // Beside a third part, a key that is waited for stays locked for three commits, where locking all parts takes two. That matters
        // once most writers of the hottest key are queueing for this one.
        let is_bottleneck =
            |key: &KeyConflicts| parts.len() > 2 && key.writers >= HOT && 3 * key.writers > 2 * hot.writers;
        let is_rival = |index: usize| is_about_as_hot(&written[index]) || is_bottleneck(&written[index]);
        let has_rival = (0..parts.len()).any(|index| index != hottest && is_rival(index));
        let is_ordered =
            |index: &usize| written[*index].ordered > 0 || (has_rival && (*index == hottest || is_rival(*index)));
        let ordered: Vec<usize> = (0..parts.len()).filter(is_ordered).collect();
        if ordered.len() < 2 {
            return Vec::new();
        }
        let has_queue = ordered.iter().any(|index| written[*index].lock_conflicts > 0);
        // Otherwise a burst on a key that is usually cold would have its transactions lock the hot key for good.
        let is_warm = |index: &usize| written[*index].count >= hot.count / ORDERED_RATIO_MAX;
        if has_rival || (has_queue && ordered.iter().all(is_warm)) {
            ordered.iter().for_each(|index| self.set_ordered(&parts[*index]));
        }
        ordered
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
            ordered: self.ordered >> halvings,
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

fn written_keys(part: &RegionLockSpec) -> impl Iterator<Item = KeyHash> {
    part.ranges.iter().filter(|range| range.exclusive).take(TXN_KEYS_MAX).map(|range| hash(&range.start))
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
