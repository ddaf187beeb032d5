//! A log in memory that behaves like one on disk: written data survives the end of a process, synced data also survives a power failure.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_rows::memory::WriteObserver;
use parking_lot::Mutex;
use raft::eraftpb::Entry;

use super::{LogError, LogOp, LogStore, LogWrite};
use crate::meta::RaftState;

/// [`LogStore`] without a disk. Clones refer to the same log.
#[derive(Clone, Default)]
pub struct MemoryLog {
    content: Arc<Mutex<MemoryLogState>>,
    /// Number of the opening that this value belongs to. Only the latest one can write.
    opening: u64,
}

#[derive(Default)]
struct MemoryLogState {
    witness: Option<WriteObserver>,
    regions: MemoryRegionLogs,
    /// What is certain to survive a power failure.
    synced: MemoryRegionLogs,
    /// Writes that were not synced, oldest first.
    unsynced: Vec<LogWrite>,
    openings: u64,
}

type MemoryRegionLogs = BTreeMap<u64, MemoryRegionLog>;

#[derive(Clone, Debug, Default)]
struct MemoryRegionLog {
    state: Option<RaftState>,
    note: Option<Vec<u8>>,
    tombstone: Option<Vec<u8>>,
    entries: BTreeMap<u64, Entry>,
}

impl MemoryLog {
    /// Opens the log as a new process would. Writes of earlier processes are ignored from now on.
    pub fn open(&self) -> Self {
        let mut content = self.content.lock();
        content.openings += 1;
        Self { content: Arc::clone(&self.content), opening: content.openings }
    }

    /// Another log with the same entries.
    #[must_use]
    pub fn copy(&self) -> Self {
        let regions = self.content.lock().regions.clone();
        let content = MemoryLogState { synced: regions.clone(), regions, ..MemoryLogState::default() };
        Self { content: Arc::new(Mutex::new(content)), opening: 0 }
    }

    /// Number of writes that a power failure could undo.
    pub fn unsynced(&self) -> usize {
        self.content.lock().unsynced.len()
    }

    /// From now on `witness` is called for every write, when it is done but its caller has not been told yet.
    pub fn watch(&self, witness: WriteObserver) {
        self.content.lock().witness = Some(witness);
    }

    /// Simulates a power failure. Only the oldest `kept` of the writes that were not synced survive.
    pub fn fail_power(&self, kept: usize) {
        let mut content = self.content.lock();
        content.openings += 1;
        for write in std::mem::take(&mut content.unsynced).into_iter().take(kept) {
            change(&mut content.synced, write);
        }
        content.regions = content.synced.clone();
    }
}

fn change(regions: &mut MemoryRegionLogs, write: LogWrite) {
    for (region, op) in write.ops {
        let group = regions.entry(region).or_default();
        match op {
            LogOp::Clean => {
                *group = MemoryRegionLog { tombstone: group.tombstone.take(), ..MemoryRegionLog::default() }
            }
            LogOp::State(state) => group.state = Some(state),
            LogOp::PeerRecord(note) => group.note = Some(note),
            LogOp::Tombstone(note) => group.tombstone = Some(note),
            LogOp::Compact(index) => group.entries = group.entries.split_off(&index),
            LogOp::Append(entries) => {
                let first = entries[0].index;
                if let Some((&last, _)) = group.entries.last_key_value() {
                    assert!(first <= last + 1, "hole in the log of r{region}");
                }
                group.entries.split_off(&first);
                group.entries.extend(entries.into_iter().map(|e| (e.index, e)));
            }
        }
    }
}

impl LogStore for MemoryLog {
    fn write(&self, write: LogWrite, sync: bool) -> Result<(), LogError> {
        let witness = {
            let mut content = self.content.lock();
            let content = &mut *content;
            if content.openings != self.opening {
                return Ok(());
            }
            change(&mut content.regions, write.clone());
            content.unsynced.push(write);
            if sync {
                content.unsynced.drain(..).for_each(|write| change(&mut content.synced, write));
            }
            content.witness.clone()
        };
        // It may end the process, so nothing must be locked.
        if let Some(witness) = witness {
            witness(sync);
        }
        Ok(())
    }

    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>, LogError> {
        let content = self.content.lock();
        let group = content.regions.get(&region).ok_or_else(|| LogError("no such region".into()))?;
        let mut bytes = 0;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = group.entries.get(&index).ok_or_else(|| LogError(format!("entry {index} is missing")))?;
            if bytes >= bytes_max && !entries.is_empty() {
                break;
            }
            bytes += entry.data.len();
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn raft_state(&self, region: u64) -> Result<Option<RaftState>, LogError> {
        Ok(self.content.lock().regions.get(&region).and_then(|group| group.state))
    }

    fn peer_record(&self, region: u64) -> Option<Vec<u8>> {
        self.content.lock().regions.get(&region)?.note.clone()
    }

    fn tombstones(&self) -> Result<BTreeMap<u64, Vec<u8>>, LogError> {
        let content = self.content.lock();
        Ok(content.regions.iter().filter_map(|(region, group)| Some((*region, group.tombstone.clone()?))).collect())
    }

    fn span(&self, region: u64) -> Option<(u64, u64)> {
        let content = self.content.lock();
        let entries = &content.regions.get(&region)?.entries;
        Some((*entries.first_key_value()?.0, *entries.last_key_value()?.0))
    }

    fn regions(&self) -> Vec<u64> {
        let content = self.content.lock();
        let anything = |(_, group): &(&u64, &MemoryRegionLog)| {
            group.state.is_some() || group.note.is_some() || !group.entries.is_empty()
        };
        content.regions.iter().filter(anything).map(|(region, _)| *region).collect()
    }

    fn purge(&self) -> Result<Vec<u64>, LogError> {
        Ok(Vec::new())
    }

    fn used_bytes(&self) -> u64 {
        0
    }

    fn purge_bytes(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_failure_takes_the_newest_of_what_was_not_synced() {
        let disk = MemoryLog::default();
        let log = disk.open();
        let append = |index, sync| {
            let mut write = LogWrite::default();
            write.push(1, LogOp::Append(vec![Entry { index, ..Entry::default() }]));
            log.write(write, sync).unwrap();
        };
        append(6, false);
        append(7, true);
        append(8, false);
        append(9, false);
        assert_eq!((disk.unsynced(), log.span(1)), (2, Some((6, 9))));
        disk.fail_power(1);
        append(10, true);
        assert_eq!(disk.open().span(1), Some((6, 8)), "and writes of the previous process are ignored");
    }
}
