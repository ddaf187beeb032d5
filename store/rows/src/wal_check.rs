//! One pass over the write-ahead logs of a closed RocksDB, which decides what it may replay.
//!
//! RocksDB must not read beyond the valid prefix of a log. It skips from a zeroed header to the next block without an error, and so applies
//! later writes without the lost ones. Some corrupt headers make it loop forever.
//!
//! 1. Parse the manifest and every log.
//! 2. Report corruption if a file that RocksDB needs is valid for less than was synced ([`SyncedLengths`]). Nothing is changed then.
//! 3. Truncate every log one byte after its valid prefix. RocksDB takes that byte for an interrupted write. It then replays later logs only
//!    if they continue the sequence numbers, and reports corruption if a flush has already gone beyond that point.
//!
//! A write that found the disk full is the exception, and is removed entirely. To resume, RocksDB starts a new log and flushes one column
//! family after the other. If the process ends in between, RocksDB would take the failed write for a lost one. But the new log has no
//! writes yet, and names the last successful one.

use std::io;
use std::path::{Path, PathBuf};

use crate::SyncedLengths;
use crate::synced_lengths::{TABLES, is_appended, manifest};
use crate::wal::{BLOCK_BYTES, PREDECESSOR_BYTES, ValidPrefix, first_needed_log, log_number, sequences};

/// The logs of a database that has all that was synced.
pub struct WalCheck {
    dir: PathBuf,
    /// Those that RocksDB needs, oldest first.
    logs: Vec<ParsedLog>,
}

struct ParsedLog {
    name: String,
    number: u64,
    /// Of the file, in bytes.
    length: u64,
    valid: ValidPrefix,
    /// The sequence numbers of the first and the last valid write; `None` and 0 if there is none.
    first_sequence: Option<u64>,
    last_sequence: u64,
    /// The sequence number after the last valid write, in this log or an earlier one.
    next_sequence: u64,
}

impl WalCheck {
    /// Steps 1 and 2. RocksDB checks only its table files, and would open without the rows of the others.
    ///
    /// # Errors
    /// If something is lost, which is reported as RocksDB reports corruption, or cannot be read.
    pub fn run(dir: &Path) -> Result<Self, String> {
        Self::run_with(dir, Self::find_loss)
    }

    /// Like [`Self::run`], for a database whose manifest is lost. Every log and every table file of the last sync must be there, so the
    /// database must have [recorded its tables](crate::DB::with_recorded_tables).
    ///
    /// # Errors
    /// If a file or a part of one may be lost, or cannot be read.
    pub fn run_without_manifest(dir: &Path) -> Result<Self, String> {
        Self::run_with(dir, |check| {
            let (synced, now) = (SyncedLengths::recorded(dir)?, SyncedLengths::measure(dir, |_| true)?);
            if !synced.0.contains_key(TABLES) {
                return Ok(Some("LENGTHS does not list the table files".to_owned()));
            }
            match synced.0.keys().filter(|name| name.ends_with(".sst")).find_map(|table| synced.loss(&now, table)) {
                Some(what) => Ok(Some(what)),
                None => check.find_loss_in_logs(&synced, now, 0),
            }
        })
    }

    /// Whether the manifest that `CURRENT` names exists, and is valid for all that was synced.
    ///
    /// # Errors
    /// If a file exists, but cannot be read.
    pub fn has_intact_manifest(dir: &Path) -> io::Result<bool> {
        let now = SyncedLengths::measure(dir, |name| name == "CURRENT" || is_appended(name))?;
        if !now.0.contains_key("CURRENT") {
            return Ok(false);
        }
        let name = manifest(dir)?;
        let Some(length) = now.0.get(&name).filter(|_| name.starts_with("MANIFEST-")) else { return Ok(false) };
        let valid = ValidPrefix::read(&dir.join(&name), |_| ())?;
        let synced = SyncedLengths::recorded(dir)?.0.get(&name).copied();
        Ok(match valid.precedes_corruption {
            true => synced.is_some_and(|synced| synced <= valid.bytes),
            false => valid.bytes > 0 && synced.is_none_or(|synced| synced <= *length),
        })
    }

    /// Accepts the loss of what the newest synced log lacks, so that the database opens with a prefix of its writes. That would not hold
    /// for an older log, because some column families have flushed its writes.
    ///
    /// # Errors
    /// If the directory cannot be read or written.
    pub fn accept_loss_in_newest_log(dir: &Path) -> io::Result<()> {
        let mut synced = SyncedLengths::recorded(dir)?;
        let Some((_, name, _)) = logs_from(&synced, 0).pop() else { return Ok(()) };
        // RocksDB does not open without any log.
        std::fs::File::options().create(true).append(true).open(dir.join(&name))?;
        synced.0.insert(name, 0);
        synced.record(dir)
    }

    fn run_with(dir: &Path, find_loss: impl FnOnce(&mut Self) -> io::Result<Option<String>>) -> Result<Self, String> {
        let mut check = Self { dir: dir.to_owned(), logs: Vec::new() };
        match find_loss(&mut check) {
            Ok(None) => Ok(check),
            Ok(Some(what)) => Err(format!("Corruption: {}/{what}", dir.display())),
            Err(error) => Err(format!("{}: {error}", dir.display())),
        }
    }

    /// Step 3. Returns whether it has removed anything. Needs no free space.
    ///
    /// # Errors
    /// If a log cannot be truncated.
    pub fn truncate(self) -> io::Result<bool> {
        let mut has_truncated = false;
        let mut truncate = |log: &ParsedLog, bytes: u64| {
            has_truncated |= bytes < log.length;
            if bytes < log.length { SyncedLengths::truncate(&self.dir, &log.name, bytes) } else { Ok(()) }
        };
        for log in &self.logs {
            match self.logs.iter().find(|next| next.shows_failed_write_in(log)) {
                Some(next) if !log.valid.precedes_corruption => {
                    truncate(log, log.valid.bytes)?;
                    // CRASH: the next log still counts the failed write. Safe: the next start repeats both steps.
                    truncate(next, 0)?;
                }
                Some(next) => {
                    // Otherwise the next start would take the truncated record for a failed write.
                    truncate(next, 0)?;
                    truncate(log, log.interrupted_length())?;
                }
                None => truncate(log, log.interrupted_length())?,
            }
        }
        Ok(has_truncated)
    }

    /// For readers that cannot [truncate](Self::truncate).
    ///
    /// # Errors
    /// If RocksDB may skip a corrupt record and replay later ones.
    pub fn require_no_gap(&self) -> Result<(), String> {
        let has_gap = |(at, log): &(usize, &ParsedLog)| {
            let has_more_blocks = log.length > (log.valid.bytes + 1).next_multiple_of(BLOCK_BYTES as u64);
            let has_later_writes = self.logs[at + 1..].iter().any(|later| later.first_sequence.is_some());
            log.valid.precedes_corruption && (has_more_blocks || has_later_writes) && !self.is_continued(*at)
        };
        let Some((_, log)) = self.logs.iter().enumerate().find(has_gap) else { return Ok(()) };
        let path = self.dir.join(&log.name);
        Err(format!("{} has a corrupt record after byte {}; its rows may be missing", path.display(), log.valid.bytes))
    }

    /// Parses the files, and describes what they lack.
    fn find_loss(&mut self) -> io::Result<Option<String>> {
        if !self.dir.try_exists()? {
            return Ok(None);
        }
        let synced = SyncedLengths::recorded(&self.dir)?;
        let mut now = SyncedLengths::measure(&self.dir, is_appended)?;
        let mut first_needed = 0;
        if !synced.0.is_empty() {
            let name = manifest(&self.dir)?;
            if !now.0.contains_key(&name) {
                return Ok(synced.loss(&now, &name).or_else(|| Some("CURRENT names no existing manifest".to_owned())));
            }
            let note_edit = |edit: &[u8]| first_needed = first_needed.max(first_needed_log(edit).unwrap_or(0));
            let valid = self.parse(&name, note_edit)?;
            // Its recorded length may include an edit that has found the disk full.
            if valid.precedes_corruption {
                now.0.insert(name.clone(), valid.bytes);
            }
            if let Some(what) = synced.loss(&now, &name) {
                return Ok(Some(what));
            }
        }
        self.find_loss_in_logs(&synced, now, first_needed)
    }

    /// Parses the logs from number `first_needed` on, and describes what they lack. `now` has their present lengths.
    fn find_loss_in_logs(
        &mut self,
        synced: &SyncedLengths,
        mut now: SyncedLengths,
        first_needed: u64,
    ) -> io::Result<Option<String>> {
        // RocksDB has flushed the rows of older logs, and may have deleted them since the last sync.
        for (number, name, length) in logs_from(&now, first_needed) {
            self.parse_log(number, name, length)?;
        }
        for (at, log) in self.logs.iter().enumerate() {
            if !self.is_continued(at) {
                now.0.insert(log.name.clone(), log.valid.bytes);
            }
        }
        // Newest first: if a log is lost, the one before it is no longer known to be continued.
        Ok(logs_from(synced, first_needed).iter().rev().find_map(|(_, name, _)| synced.loss(&now, name)))
    }

    fn parse(&self, name: &str, visit: impl FnMut(&[u8])) -> io::Result<ValidPrefix> {
        let parsed = ValidPrefix::read(&self.dir.join(name), visit);
        parsed.map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))
    }

    fn parse_log(&mut self, number: u64, name: String, length: u64) -> io::Result<()> {
        let (mut first_sequence, mut last_sequence) = (None, 0);
        let mut next_sequence = self.logs.last().map_or(0, |log| log.next_sequence);
        let valid = self.parse(&name, |batch| {
            let sequences = sequences(batch);
            first_sequence.get_or_insert(sequences.start);
            (last_sequence, next_sequence) = (sequences.start, sequences.end);
        })?;
        self.logs.push(ParsedLog { name, number, length, valid, first_sequence, last_sequence, next_sequence });
        Ok(())
    }

    /// Whether a later process has continued from the valid prefix of the log at this position. The rest was lost before that start, and is
    /// part of the recorded length only because RocksDB has kept the log.
    fn is_continued(&self, at: usize) -> bool {
        let starts = self.logs[at + 1..].iter().filter(|later| later.valid.predecessor.is_none());
        starts.filter_map(|start| start.first_sequence).any(|first| first <= self.logs[at].next_sequence)
    }
}

impl ParsedLog {
    /// Whether this log has no writes, and says that the rest of `earlier` was no successful write.
    fn shows_failed_write_in(&self, earlier: &Self) -> bool {
        self.length == PREDECESSOR_BYTES
            && self.valid.predecessor.is_some_and(|named| {
                (named.number, named.last_sequence) == (earlier.number, earlier.last_sequence)
                    && earlier.valid.bytes < named.bytes.max(earlier.length)
            })
    }

    /// The shortest length at which RocksDB finds an incomplete record after the valid prefix. It ignores the last bytes of a full block.
    fn interrupted_length(&self) -> u64 {
        let length = self.valid.bytes + 1;
        length + u64::from(length.is_multiple_of(BLOCK_BYTES as u64))
    }
}

/// The numbers, names and lengths of the logs among `files`, in order from number `first`.
fn logs_from(files: &SyncedLengths, first: u64) -> Vec<(u64, String, u64)> {
    let logs = files.0.iter().filter_map(|(name, length)| Some((log_number(name)?, name.clone(), *length)));
    let mut logs: Vec<_> = logs.filter(|(number, ..)| *number >= first).collect();
    logs.sort_unstable();
    logs
}

#[cfg(test)]
mod tests;
