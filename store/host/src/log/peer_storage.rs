//! raft's view of one region's log: a cache of the newest entries on top of the shared log.
//!
//! ```text
//!        truncated            cache start         last
//! ───────────┼─────────────────────┼───────────────┤
//!   gone, its │  in the log store   │ in both; answered
//!   term known│  (cold reads)       │ from memory
//! ```

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use braid_proto::id::RegionId;
use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{GetEntriesContext, RaftState as InitialState, Storage, StorageError};

use crate::error::fatal;
use crate::log::{LogError, LogStore};
use crate::meta::{ApplyState, RaftState};
use crate::snapshot_stream::{SnapshotCancelGuard, SnapshotStream};

/// Bytes of entries that a leader keeps in memory for followers that lag. Entries that are not applied yet are kept in any case.
const CACHE_BYTES_MAX: usize = 1 << 20;

/// One region's log as raft reads it. Owned by the raft group, so by one thread.
pub struct PeerStorage {
    region_id: u64,
    log: Arc<dyn LogStore>,
    /// The configuration that raft starts with.
    conf_state: ConfState,
    /// The state that was written last, except that the commit index may be newer.
    pub state: RaftState,
    /// Index and term up to which entries may be gone; (0, 0) for a peer that has no data yet.
    truncated: (u64, u64),
    /// Index and term of the last entry. Equals `truncated` if there is none.
    last: (u64, u64),
    /// From this index on, entries have the term of the last one. raft asks for terms with every append, and the log would have to read
    /// the entries of all regions that were written together.
    last_term_from: u64,
    /// A contiguous run of entries that ends at `last`.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// Approximate bytes of the entries after `truncated`. Those from before the start are not counted.
    bytes: u64,
    /// Raft snapshots for followers. raft requests them through `&self`.
    pub snapshots: RefCell<SnapshotSlot>,
    /// Whether it has been logged that old entries cannot be read.
    logged_unreadable: Cell<bool>,
}

/// The raft snapshot that a leader creates for one follower; the next follower waits.
#[derive(Default)]
pub enum SnapshotSlot {
    /// No follower needs one.
    #[default]
    Idle,
    /// Requested by raft for this peer; the worker has not started it yet.
    Wanted(u64),
    /// A helper thread is opening it.
    Generating,
    /// raft takes it with its next message to the peer.
    Ready(Box<ReadySnapshot>),
    /// Being sent to this peer. Without a guard it is cancelled, and the transport has yet to report that.
    Sending(u64, Option<SnapshotCancelGuard>),
    /// It could not be sent to this peer; raft is told at the next opportunity.
    Failed(u64),
}

/// A raft snapshot that waits for raft to take it.
pub struct ReadySnapshot {
    /// The follower's peer.
    pub to: u64,
    pub snapshot: Snapshot,
    pub stream: SnapshotStream,
    pub guard: SnapshotCancelGuard,
    /// Ticks that it has waited for raft.
    pub age: u64,
}

impl SnapshotSlot {
    /// Called for each tick. Drops a snapshot that raft has not taken for `ticks_max` ticks, and with it the permit for it.
    pub fn tick(&mut self, ticks_max: u64) {
        if let Self::Ready(ready) = self {
            ready.age += 1;
            if ready.age > ticks_max {
                *self = Self::Idle;
            }
        }
    }

    /// Stops the snapshot, unless its receiver `is_wanted`. One that is being opened is dropped when it is ready.
    pub fn cancel_unless(&mut self, is_wanted: impl Fn(u64) -> bool) {
        match self {
            Self::Wanted(to) if !is_wanted(*to) => *self = Self::Idle,
            Self::Ready(ready) if !is_wanted(ready.to) => *self = Self::Idle,
            Self::Sending(to, guard) if !is_wanted(*to) => *guard = None,
            _ => {}
        }
    }
}

impl PeerStorage {
    /// The log of a peer that was validated by `recover`, or that is new.
    pub fn new(
        region_id: u64,
        log: Arc<dyn LogStore>,
        conf_state: ConfState,
        state: RaftState,
        apply: Option<ApplyState>,
    ) -> Self {
        let truncated = apply.map_or((0, 0), |apply| (apply.truncated_index, apply.truncated_term));
        let mut storage = Self {
            region_id,
            log,
            conf_state,
            state,
            truncated,
            last: truncated,
            last_term_from: truncated.0,
            cache: VecDeque::new(),
            cache_bytes: 0,
            bytes: 0,
            snapshots: RefCell::default(),
            logged_unreadable: Cell::new(false),
        };
        if let Some((_, last)) = storage.log.span(region_id).filter(|(_, last)| *last > truncated.0) {
            let entry = storage.fetch(last, last + 1, usize::MAX).unwrap_or_else(|error| storage.unreadable(&error));
            storage.last = (last, entry[0].term);
            storage.last_term_from = last;
        }
        // `open::checks` describes the one case in which it is beyond the last entry.
        storage.state.commit = storage.state.commit.min(storage.last.0);
        storage
    }

    /// Whether the peer has its region's state.
    pub fn is_initialised(&self) -> bool {
        self.truncated.0 > 0
    }

    /// Highest index that may be gone.
    pub fn truncated(&self) -> u64 {
        self.truncated.0
    }

    /// Approximate bytes of the log.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds entries that are being written. They replace everything from the first one's index on.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.truncated.0 && first.index <= self.last.0 + 1,
            "r{}: entries from {} do not follow {} (truncated {})",
            self.region_id,
            first.index,
            self.last.0,
            self.truncated.0
        );
        while self.cache.back().is_some_and(|entry| entry.index >= first.index) {
            let dropped = self.cache.pop_back().expect("just seen");
            self.cache_bytes -= entry_bytes(&dropped);
        }
        self.cache.extend(entries.iter().cloned());
        let bytes = entries.iter().map(entry_bytes).sum::<usize>();
        self.cache_bytes += bytes;
        self.bytes += bytes as u64;
        let last = entries.last().expect("not empty");
        let same_from = entries[entries.partition_point(|entry| entry.term < last.term)].index;
        let continues = first.term == self.last.1 && last.term == self.last.1;
        self.last_term_from = if continues { self.last_term_from.min(same_from) } else { same_from };
        self.last = (last.index, last.term);
    }

    /// Drops cached entries up to `keep_after` while the cache is too large. An idle region keeps none of them.
    pub fn trim_cache(&mut self, keep_after: u64, idle: bool) {
        let bytes_max = if idle { 0 } else { CACHE_BYTES_MAX };
        while self.cache_bytes > bytes_max && self.cache.front().is_some_and(|entry| entry.index <= keep_after) {
            let dropped = self.cache.pop_front().expect("just seen");
            self.cache_bytes -= entry_bytes(&dropped);
        }
        if idle && self.cache.is_empty() {
            self.cache.shrink_to_fit();
        }
    }

    /// The log up to here has been truncated by an applied entry.
    pub fn truncate(&mut self, index: u64, term: u64) {
        if index <= self.truncated.0 {
            return;
        }
        assert!(index <= self.last.0, "r{}: truncated {index} beyond last {}", self.region_id, self.last.0);
        let (left, all) = (self.last.0 - index, self.last.0 - self.truncated.0);
        self.bytes = (u128::from(self.bytes) * u128::from(left) / u128::from(all)) as u64;
        self.truncated = (index, term);
        self.uncache(index);
    }

    /// Drops cached entries up to `index`. Each may keep the whole frame in memory in which it came.
    pub fn uncache(&mut self, index: u64) {
        while self.cache.front().is_some_and(|entry| entry.index <= index) {
            let dropped = self.cache.pop_front().expect("just seen");
            self.cache_bytes -= entry_bytes(&dropped);
        }
    }

    /// A raft snapshot replaces the log.
    pub fn reset(&mut self, index: u64, term: u64) {
        self.cache.clear();
        (self.cache_bytes, self.bytes) = (0, 0);
        self.truncated = (index, term);
        self.last = (index, term);
        self.last_term_from = index;
    }

    fn fetch(&self, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>, LogError> {
        self.log.entries(self.region_id, low, high, bytes_max)
    }

    fn unreadable(&self, error: &LogError) -> ! {
        fatal(format_args!("the raft log of r{} cannot be read: {error}", self.region_id))
    }

    /// Treats unreadable old entries as truncated: followers that need them get a raft snapshot.
    fn treat_as_truncated(&self, error: &LogError) -> raft::Error {
        if !self.logged_unreadable.replace(true) {
            metrics::counter!("braid_raft_log_unreadable_total").increment(1);
            let region = self.region_id;
            tracing::error!(region = %RegionId(region), %error, "old entries cannot be read: followers that need them get a raft snapshot");
        }
        StorageError::Compacted.into()
    }
}

/// Size of an entry, for limits.
pub fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 24
}

impl Storage for PeerStorage {
    fn initial_state(&self) -> raft::Result<InitialState> {
        Ok(InitialState::new(self.state.hard_state(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.0 {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last.0 + 1, "r{}: reading up to {high}, last is {}", self.region_id, self.last.0);
        let bytes_max = bytes_max.into().map_or(usize::MAX, |max| usize::try_from(max).unwrap_or(usize::MAX));
        let cached = self.cache.front().map_or(self.last.0 + 1, |entry| entry.index);
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut next = low;
        // The log store may return fewer entries than requested. raft needs a run without gaps, so the cache is used only after a complete
        // read.
        while next < high.min(cached) && (bytes < bytes_max || entries.is_empty()) {
            let more = match self.fetch(next, high.min(cached), bytes_max - bytes.min(bytes_max)) {
                Ok(more) => more,
                // For a follower. All other entries that raft reads are indispensable.
                Err(error) if context.can_async() => return Err(self.treat_as_truncated(&error)),
                Err(error) => self.unreadable(&error),
            };
            next += more.len() as u64;
            bytes += more.iter().map(entry_bytes).sum::<usize>();
            entries.extend(more);
        }
        let skip = next.saturating_sub(cached) as usize;
        for entry in self.cache.iter().skip(skip).take_while(|entry| entry.index < high && entry.index >= next) {
            bytes += entry_bytes(entry);
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        raft::util::limit_size(&mut entries, (bytes_max != usize::MAX).then_some(bytes_max as u64));
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.0 {
            return Ok(self.truncated.1);
        }
        if index < self.truncated.0 {
            return Err(StorageError::Compacted.into());
        }
        if index > self.last.0 {
            return Err(StorageError::Unavailable.into());
        }
        if index >= self.last_term_from {
            return Ok(self.last.1);
        }
        if let Some(first) = self.cache.front().filter(|first| index >= first.index) {
            return Ok(self.cache[(index - first.index) as usize].term);
        }
        let entries = self.fetch(index, index + 1, usize::MAX).map_err(|error| self.treat_as_truncated(&error))?;
        Ok(entries[0].term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.0)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut slot = self.snapshots.borrow_mut();
        match &*slot {
            SnapshotSlot::Ready(ready) if ready.to == to => {
                let index = ready.snapshot.get_metadata().index;
                if index >= request_index && index >= self.truncated.0 {
                    return Ok(ready.snapshot.clone());
                }
                *slot = SnapshotSlot::Wanted(to);
            }
            SnapshotSlot::Idle => *slot = SnapshotSlot::Wanted(to),
            _ => {}
        }
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::memory::MemoryLog;
    use crate::log::{LogOp, LogWrite};

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry { index, term: 5 + index / 10, data: vec![0; bytes].into(), ..Default::default() }
    }

    fn storage(entries: u64, bytes: usize) -> PeerStorage {
        let log = Arc::new(MemoryLog::default());
        let entries: Vec<Entry> = (6..6 + entries).map(|index| entry(index, bytes)).collect();
        let mut write = LogWrite::default();
        write.push(1, LogOp::Append(entries.clone()));
        log.write(write, true).unwrap();
        let apply = Some(ApplyState::INITIAL);
        let mut empty = PeerStorage::new(2, log.clone(), ConfState::default(), RaftState::default(), apply);
        empty.region_id = 1;
        empty.append(&entries);
        empty
    }

    fn indexes(storage: &PeerStorage, low: u64, high: u64, bytes_max: u64) -> Vec<u64> {
        let entries = storage.entries(low, high, Some(bytes_max), GetEntriesContext::empty(false)).unwrap();
        entries.iter().map(|entry| entry.index).collect()
    }

    #[test]
    fn cache_and_log_make_one_gapless_run() {
        let mut storage = storage(30, 100_000);
        storage.trim_cache(100, false);
        let cached = storage.cache.front().unwrap().index;
        assert!(cached > 10 && cached < 35, "{cached}");
        assert_eq!(indexes(&storage, 6, 36, u64::MAX), (6..36).collect::<Vec<_>>());
        assert_eq!(indexes(&storage, cached - 1, 36, 250_000), [cached - 1, cached]);
        assert_eq!(indexes(&storage, 7, 9, 0), [7]);
        assert_eq!(indexes(&storage, cached + 2, cached + 4, u64::MAX), [cached + 2, cached + 3]);
        assert_eq!((storage.term(5).unwrap(), storage.term(12).unwrap(), storage.term(35).unwrap()), (5, 6, 8));
    }

    #[test]
    fn entries_not_applied_stay_cached_and_a_conflict_overwrites() {
        let mut storage = storage(30, 100_000);
        storage.trim_cache(7, false);
        assert_eq!(storage.cache.front().unwrap().index, 8);
        storage.append(&[Entry { index: 20, term: 99, ..Default::default() }]);
        assert_eq!((storage.last_index().unwrap(), storage.term(20).unwrap()), (20, 99));
        assert!(storage.term(21).is_err());
    }

    #[test]
    fn a_follower_that_needs_what_cannot_be_read_gets_a_raft_snapshot() {
        let mut storage = storage(30, 100_000);
        storage.trim_cache(100, false);
        // Like a damaged record in the log: its entries are known, but cannot be read.
        let mut write = LogWrite::default();
        write.push(1, LogOp::Compact(10));
        storage.log.write(write, true).unwrap();
        let for_a_follower = |low| storage.entries(low, 36, Some(1_u64), GetEntriesContext::empty(true));
        let compacted = |error: raft::Error| error == raft::Error::from(StorageError::Compacted);
        assert!(for_a_follower(8).is_err_and(compacted) && storage.term(8).is_err_and(compacted));
        assert_eq!(for_a_follower(10).unwrap()[0].index, 10);
    }

    #[test]
    fn the_newest_term_is_known_without_the_log() {
        let mut storage = storage(30, 1);
        storage.log = Arc::new(MemoryLog::default());
        let mut terms_after = |index, term| {
            storage.append(&[Entry { index, term, ..Default::default() }]);
            storage.uncache(index);
            [29, 30, 33, 35].map(|index| storage.term(index).ok())
        };
        assert_eq!(terms_after(36, 8), [None, Some(8), Some(8), Some(8)]);
        assert_eq!(terms_after(33, 9), [None, None, Some(9), None]);
        assert_eq!(terms_after(30, 7), [None, Some(7), None, None]);
    }

    #[test]
    fn what_is_truncated_is_gone_but_for_its_last_term() {
        let mut storage = storage(10, 1);
        storage.truncate(12, 6);
        assert_eq!(storage.first_index().unwrap(), 13);
        assert_eq!(storage.term(12).unwrap(), 6);
        assert!(storage.term(11).is_err());
        assert!(storage.entries(12, 14, None, GetEntriesContext::empty(false)).is_err());
        assert!(matches!(*storage.snapshots.borrow(), SnapshotSlot::Idle));
        assert!(storage.snapshot(0, 9).is_err());
        assert!(matches!(*storage.snapshots.borrow(), SnapshotSlot::Wanted(9)));
    }
}
