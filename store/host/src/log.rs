//! The raft log of all regions of a host: a trait, and its implementation with raft-engine.
//!
//! A [`LogWrite`] contains the writes of many regions. It becomes one record and, if requested, one fsync. The engine imposes these rules,
//! and this module follows them: a batch that failed is discarded; an append never leaves a hole; entries after a snapshot follow a
//! [`LogOp::Clean`] in the same batch; single keys are never deleted; `Engine::sync` does nothing and is never called; an empty write with
//! sync would do nothing either, and is rejected. [`file_system`] handles what the disk may do to the log.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use braid_world::durable;
use raft::eraftpb::Entry;
use raft_engine::{Command, Config, Engine, Error as EngineError, LogBatch, MessageExt, ReadableSize, RecoveryMode};
use thiserror::Error;

use crate::error::OpenError;
use crate::meta::{HOST_GROUP, NOTE_KEY, RAFT_STATE_KEY, RaftState, TOMBSTONE_PREFIX};
use crate::recovery::corruption::is_corruption;

mod file_system;
pub mod memory;
pub(crate) mod peer_storage;
pub(crate) mod retention;
mod sync_marks;

use file_system::LogFileSystem;

/// One step of a batch.
#[derive(Clone, Debug, PartialEq)]
pub enum LogOp {
    /// Deletes everything of the region, including its raft state, but not its tombstone.
    Clean,
    /// Appends entries. They replace any that they overlap, and everything after those.
    Append(Vec<Entry>),
    /// Replaces the raft state.
    State(RaftState),
    /// Replaces the note about the region, see [`crate::recovery::data_loss::peer_records`].
    PeerRecord(Vec<u8>),
    /// Replaces the note about the region's last destroyed peer. It is a key of [`HOST_GROUP`], because the engine needs kilobytes of
    /// memory for each group.
    Tombstone(Vec<u8>),
    /// Removes entries below this index.
    Compact(u64),
}

/// One atomic write to the log, for any number of regions.
#[derive(Clone, Default, Debug)]
pub struct LogWrite {
    ops: Vec<(u64, LogOp)>,
}

impl LogWrite {
    /// Adds a step. Steps of one region are applied in the order in which they were added.
    pub fn push(&mut self, region: u64, op: LogOp) {
        self.ops.push((region, op));
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// Why the log cannot be read or written. Retrying does not help; the caller ends the process.
#[derive(Debug, Error)]
#[error("raft log: {0}")]
pub struct LogError(pub String);

/// Stores raft entries and raft state.
pub trait LogStore: Send + Sync + 'static {
    /// Writes the batch. If this succeeds with `sync`, the batch survives a power failure.
    fn write(&self, write: LogWrite, sync: bool) -> Result<(), LogError>;

    /// Reads entries `[low, high)`, all of which must be in the log. Stops after the entry that reaches `bytes_max`.
    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>, LogError>;

    /// Raft state of the region, if it ever had one.
    fn raft_state(&self, region: u64) -> Result<Option<RaftState>, LogError>;

    fn peer_record(&self, region: u64) -> Option<Vec<u8>>;

    /// Every [`LogOp::Tombstone`], by region.
    fn tombstones(&self) -> Result<BTreeMap<u64, Vec<u8>>, LogError>;

    /// Lowest and highest index in the log; `None` if it has no entries.
    fn span(&self, region: u64) -> Option<(u64, u64)>;

    /// Regions with anything in the log.
    fn regions(&self) -> Vec<u64>;

    /// Frees disk space. Returns the regions whose old entries prevent it from freeing more; their logs should be truncated.
    fn purge(&self) -> Result<Vec<u64>, LogError>;

    /// Bytes on disk.
    fn used_bytes(&self) -> u64;

    /// The size in bytes above which [`Self::purge`] frees anything.
    fn purge_bytes(&self) -> u64;

    /// Called when the host has decided to continue with the log as it was found.
    fn trust(&self) -> std::io::Result<()> {
        Ok(())
    }

    /// Makes the marks of what was synced survive a power failure. Called from time to time, on a thread that nothing waits for.
    fn sync_marks(&self) -> Result<(), LogError> {
        Ok(())
    }
}

/// Why a log or a database was not opened.
#[derive(Debug)]
pub enum EngineOpenError {
    /// Something acknowledged is missing or cannot be read. Nothing was changed.
    Lost(String),
    Failed(OpenError),
}

impl From<OpenError> for EngineOpenError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Damaged { what, .. } if is_corruption(&what) => Self::Lost(what),
            error => Self::Failed(error),
        }
    }
}

/// [`LogStore`] over raft-engine.
pub struct EngineLog {
    engine: Engine<LogFileSystem>,
    disk: LogFileSystem,
    /// Distinguishes the logs that this process has opened.
    opening: u64,
    purge_bytes: u64,
}

thread_local! {
    /// The `opening` of the log whose entries this thread reads; 0 if it has not read any.
    static READS_OPENING: Cell<u64> = const { Cell::new(0) };
}

/// Tells the engine the index of an entry.
struct EntryIndex;

impl MessageExt for EntryIndex {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// How often a read is tried if a purge removes the file at the same moment (raft-engine's issue 370).
const READ_TRIES: usize = 5;

/// Visits the entries of `region` after the index `applied`.
pub fn each_after(
    log: &dyn LogStore,
    region: u64,
    applied: u64,
    mut visit: impl FnMut(&Entry),
) -> Result<(), LogError> {
    let Some((first, last)) = log.span(region) else { return Ok(()) };
    let mut next = first.max(applied + 1);
    while next <= last {
        let entries = log.entries(region, next, last + 1, 4 << 20)?;
        next += entries.len().max(1) as u64;
        entries.iter().for_each(&mut visit);
    }
    Ok(())
}

impl EngineLog {
    /// Opens or creates the log in `dir` for inspection: nothing is written before [`LogStore::trust`]. A record at the very end that was
    /// torn and never acknowledged is ignored. With `lenient`, everything at the end that cannot be read is ignored.
    pub fn open(dir: &Path, purge_bytes: u64, lenient: bool) -> Result<Arc<Self>, EngineOpenError> {
        let io = |error| EngineOpenError::Failed(OpenError::io(dir, error));
        durable::create_dir(dir).map_err(io)?;
        let disk = LogFileSystem::new(dir, lenient).map_err(io)?;
        if let Some(what) = disk.shortened().map_err(io)?.or(disk.damaged_header().map_err(io)?) {
            return Err(EngineOpenError::Lost(what));
        }
        let target_file_size = (purge_bytes / 8).clamp(1 << 20, 64 << 20);
        let purge_bytes = purge_bytes.max(target_file_size);
        let config = Config {
            dir: dir.to_string_lossy().into_owned(),
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            purge_threshold: ReadableSize(purge_bytes),
            target_file_size: ReadableSize(target_file_size),
            // Etcd's values are often text that compresses well, but the fsync costs more than the bytes. So only large batches are
            // compressed.
            batch_compression_threshold: ReadableSize::kb(64),
            // LZ4's acceleration: commits wait for it, and the log is soon truncated.
            compression_level: Some(16),
            ..Config::default()
        };
        let engine = Engine::open_with_file_system(config, Arc::new(disk.clone()));
        let engine = engine.map_err(|error| match (disk.detected_loss(), error) {
            (Some(what), _) => EngineOpenError::Lost(what),
            (None, error @ (EngineError::Corruption(_) | EngineError::Codec(_) | EngineError::Protobuf(_))) => {
                EngineOpenError::Lost(error.to_string())
            }
            (None, error) => EngineOpenError::Failed(OpenError::engine(dir, error)),
        })?;
        if let Some(what) = disk.missing() {
            return Err(EngineOpenError::Lost(what));
        }
        static OPENINGS: AtomicU64 = AtomicU64::new(1);
        Ok(Arc::new(Self { engine, disk, opening: OPENINGS.fetch_add(1, Ordering::Relaxed), purge_bytes }))
    }

    /// Runs `read` on a thread that has not read entries of any other log. The engine keeps the last block it has read in a thread-local
    /// variable, and identifies it only by its position. So a thread that reads a second log would get entries of the first one where the
    /// positions are the same. Only recovery ever reads a second log; host threads read one.
    fn on_own_thread<T: Send>(&self, read: impl FnOnce() -> T + Send) -> T {
        let reads = READS_OPENING.get();
        if reads == 0 {
            READS_OPENING.set(self.opening);
        }
        if reads == 0 || reads == self.opening {
            return read();
        }
        thread::scope(|scope| scope.spawn(read).join()).expect("reading the raft log does not panic")
    }

    fn read<T>(&self, mut read: impl FnMut() -> raft_engine::Result<T>) -> Result<T, LogError> {
        let mut tries = 1;
        loop {
            match read() {
                Ok(value) => return Ok(value),
                Err(error) if tries < READ_TRIES && error.to_string().contains("file seqno out of range") => {
                    metrics::counter!("braid_raft_log_read_retries_total").increment(1);
                    tries += 1;
                }
                Err(error) => return Err(LogError(error.to_string())),
            }
        }
    }
}

impl LogStore for EngineLog {
    fn write(&self, write: LogWrite, sync: bool) -> Result<(), LogError> {
        assert!(!(sync && write.is_empty()), "raft-engine does not sync an empty batch");
        let mut batch = LogBatch::with_capacity(write.ops.len());
        let refuse = |error: EngineError| LogError(error.to_string());
        for (region, op) in write.ops {
            match op {
                LogOp::Clean => batch.add_command(region, Command::Clean),
                LogOp::Append(entries) => batch.add_entries::<EntryIndex>(region, &entries).map_err(refuse)?,
                LogOp::State(state) => {
                    batch.put(region, RAFT_STATE_KEY.to_vec(), state.encode().to_vec()).map_err(refuse)?;
                }
                LogOp::PeerRecord(note) => batch.put(region, NOTE_KEY.to_vec(), note).map_err(refuse)?,
                LogOp::Tombstone(note) => {
                    batch.put(HOST_GROUP, [TOMBSTONE_PREFIX, &region.to_be_bytes()].concat(), note).map_err(refuse)?;
                }
                LogOp::Compact(index) => batch.add_command(region, Command::Compact { index }),
            }
        }
        self.engine.write(&mut batch, sync).map_err(refuse)?;
        Ok(())
    }

    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>, LogError> {
        assert!(low <= high, "raft log of r{region}: reading {low} to {high}");
        let fetch = || {
            // Limited, because the engine reserves memory for all indexes in advance.
            let mut entries = Vec::new();
            let high = high.min(low + 4096);
            self.engine.fetch_entries_to::<EntryIndex>(region, low, high, Some(bytes_max), &mut entries)?;
            Ok(entries)
        };
        let entries = self.on_own_thread(|| self.read(fetch))?;
        match entries.first() {
            Some(first) if first.index == low => Ok(entries),
            None if low == high => Ok(entries),
            _ => Err(LogError(format!("entry {low} of r{region} is missing"))),
        }
    }

    fn raft_state(&self, region: u64) -> Result<Option<RaftState>, LogError> {
        let Some(bytes) = self.engine.get(region, RAFT_STATE_KEY) else { return Ok(None) };
        let state = RaftState::decode(&bytes).ok_or_else(|| LogError(format!("raft state of r{region} is damaged")))?;
        Ok(Some(state))
    }

    fn peer_record(&self, region: u64) -> Option<Vec<u8>> {
        self.engine.get(region, NOTE_KEY)
    }

    fn tombstones(&self) -> Result<BTreeMap<u64, Vec<u8>>, LogError> {
        let mut notes = BTreeMap::new();
        let scanned = self.engine.scan_raw_messages(HOST_GROUP, None, None, false, |key, note| {
            if let Some(region) = key.strip_prefix(TOMBSTONE_PREFIX).and_then(|id| id.try_into().ok()) {
                notes.insert(u64::from_be_bytes(region), note.to_vec());
            }
            true
        });
        scanned.map(|()| notes).map_err(|error| LogError(error.to_string()))
    }

    fn span(&self, region: u64) -> Option<(u64, u64)> {
        self.engine.first_index(region).zip(self.engine.last_index(region))
    }

    fn regions(&self) -> Vec<u64> {
        self.engine.raft_groups()
    }

    fn purge(&self) -> Result<Vec<u64>, LogError> {
        self.engine.purge_expired_files().map_err(|error| LogError(error.to_string()))
    }

    fn used_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }

    fn purge_bytes(&self) -> u64 {
        self.purge_bytes
    }

    fn trust(&self) -> std::io::Result<()> {
        self.disk.trust()
    }

    fn sync_marks(&self) -> Result<(), LogError> {
        self.disk.sync_marks().map_err(|error| LogError(format!("cannot record the synced offset: {error}")))
    }
}

#[cfg(test)]
mod tests;
