//! The files of the raft log, as raft-engine uses them. This module handles what disks may do to files.
//!
//! 1. *What was synced is known.* After each sync, and before its caller is told, a mark records how far the sync reached ([`SyncMarks`]).
//!    If a start finds less than that, acknowledged data is lost. A torn end behind the mark was never acknowledged.
//! 2. *Nothing is changed before the host decides to continue.* raft-engine cuts off a broken end when it opens the log. Here this is only
//!    remembered, and done once the host continues with the log ([`LogFileSystem::trust`]).
//! 3. *A failed sync never counts as a sync.* After one, Linux marks the pages as clean nevertheless. The process ends, but the next one
//!    may read data from memory that is not on the disk, and another sync would not write it. So everything behind the mark is written
//!    again and synced before anything relies on it.
//! 4. *No file is deleted while something that replaces it is not synced.* For raft-engine, a write supersedes the older raft state or note
//!    at once, synced or not. A power failure could then take the new one after a purge has taken the old one. So the newest file is synced
//!    before any is deleted. raft-engine does that itself before it renames one for reuse.
//! 5. *The lengths of full files are recorded* ([`SyncedLengths`]). If one is cut between two records, raft-engine goes on with the next
//!    file, and misses entries or panics.
//! 6. *The header of a file is checked.* It has no checksum, and raft-engine allocates as many bytes as its alignment field says.
//! 7. *Purged files are deleted at a start.* raft-engine keeps some for reuse under their old names, and renames them only when it is
//!    closed. After a crash, it ignores all files before the last gap in their numbers, and never deletes them.
//!
//! RocksDB needs nothing like step 3: when it opens, it writes the contents of its own log and its manifest to new files. The exception is
//! a start on a disk that has no room for that.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use braid_common::task_monitor::TaskMonitor;
use braid_rows::{SyncedLengths, retry_while_disk_full};
use parking_lot::Mutex;
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

use super::sync_marks::{LogFileQueue, QUEUES, SyncMark, SyncMarks};
use crate::error::fatal;

type PlainFile = <DefaultFileSystem as FileSystem>::Handle;
type PlainReader = <DefaultFileSystem as FileSystem>::Reader;
type PlainWriter = <DefaultFileSystem as FileSystem>::Writer;

/// There is no broken end to cut off.
const WHOLE: u64 = u64::MAX;
/// How many bytes are rewritten at once.
const PIECE_BYTES: usize = 1 << 20;
/// The header of a file up to its alignment field: raft-engine's magic text, and the format version 2.
const HEADER_START: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5\0\0\0\0\0\0\0\x02";

/// The disk of one log. Clones refer to the same log.
#[derive(Clone)]
pub struct LogFileSystem(Arc<LogDirState>);

struct LogDirState {
    dir: PathBuf,
    marks: SyncMarks,
    /// The loss of synced data is accepted.
    lenient: bool,
    /// The host continues with this log.
    trusted: AtomicBool,
    /// Files that were opened before `trusted` was set.
    files: Mutex<BTreeMap<(LogFileQueue, u64), Arc<OpenLogFile>>>,
    /// The file that new records are appended to. All before it are synced.
    newest: Mutex<Option<Arc<OpenLogFile>>>,
    /// The first loss that raft-engine has encountered, as text.
    loss: Mutex<Option<String>>,
    lengths_monitor: TaskMonitor,
}

struct OpenLogFile {
    plain: Arc<PlainFile>,
    /// Queue and number of the log file. `None` for a file that is not in use yet.
    file_id: Option<(LogFileQueue, u64)>,
    /// It was the newest file of its queue when the log was opened, or was created later.
    writable: bool,
    /// Start of a broken end that is not cut off yet, or [`WHOLE`].
    cut: AtomicU64,
    /// End of the last write. A record is written at once, so this is never inside one.
    written: AtomicU64,
}

impl LogFileSystem {
    /// The disk of the log in `dir`, which must exist. With `lenient`, the loss of synced data is accepted.
    pub fn new(dir: &Path, lenient: bool) -> io::Result<Self> {
        let marks = SyncMarks::open(dir)?;
        let (trusted, files, loss) = (AtomicBool::new(false), Mutex::default(), Mutex::default());
        Ok(Self(Arc::new(LogDirState {
            dir: dir.to_owned(),
            marks,
            lenient,
            trusted,
            files,
            newest: Mutex::default(),
            loss,
            lengths_monitor: TaskMonitor::new(format!("record the lengths of the files in {}", dir.display())),
        })))
    }

    /// Describes a full file that has lost its end. Must be called before raft-engine opens the log.
    pub fn shortened(&self) -> io::Result<Option<String>> {
        let (synced, now) = (SyncedLengths::recorded(&self.0.dir)?, self.0.full_files()?);
        Ok(now.0.keys().find_map(|name| synced.loss(&now, name)))
    }

    /// Describes a file whose alignment field is damaged: raft-engine always writes 0 there, and checks only the rest of the header. Must
    /// be called before raft-engine opens the log.
    pub fn damaged_header(&self) -> io::Result<Option<String>> {
        let files = SyncedLengths::measure(&self.0.dir, |name| parse_file_id(name.as_ref()).is_some())?;
        let ids: Vec<_> = files.0.keys().filter_map(|name| parse_file_id(name.as_ref())).collect();
        let purged = before_last_gap(&ids);
        for name in ids.iter().filter(|id| !purged.contains(id)).map(|(queue, file)| name(*queue, *file)) {
            let mut header = [0; HEADER_START.len() + size_of::<u64>()];
            // raft-engine meets a short or unreadable file too, and then `detected_loss` names it.
            let is_read = std::fs::File::open(self.0.dir.join(&name))?.read_exact_at(&mut header, 0).is_ok();
            if is_read && header.strip_prefix(HEADER_START).is_some_and(|alignment| alignment != [0; 8]) {
                return Ok(Some(format!("the header of {name} is damaged")));
            }
        }
        Ok(None)
    }

    /// If raft-engine could not open the log because synced data is unreadable: a description of that data.
    pub fn detected_loss(&self) -> Option<String> {
        self.0.loss.lock().clone()
    }

    /// Describes synced data that is missing. raft-engine does not notice such a loss, so this must be called after opening it.
    pub fn missing(&self) -> Option<String> {
        let state = &*self.0;
        QUEUES.into_iter().filter(|_| !state.lenient).find_map(|queue| state.missing(queue))
    }

    /// The host continues with this log: cuts off its broken end, writes and syncs data that may exist only in memory, and deletes files
    /// that were purged before a crash.
    pub fn trust(&self) -> io::Result<()> {
        let state = &*self.0;
        if state.lenient {
            state.marks.forget()?;
        }
        let files = std::mem::take(&mut *state.files.lock());
        for queue in QUEUES {
            let newest = files.range((queue, 0)..=(queue, u64::MAX)).next_back();
            if let Some(((_, number), file)) = newest {
                let end = file.rewrite_from(state.marks.end_in(queue, *number))?;
                state.marks.put(queue, SyncMark { file: *number, end })?;
            }
        }
        for (queue, file) in before_last_gap(&files.keys().copied().collect::<Vec<_>>()) {
            std::fs::remove_file(state.dir.join(name(queue, file)))?;
        }
        state.record_lengths();
        state.trusted.store(true, Ordering::Release);
        Ok(())
    }

    /// Makes the marks survive a power failure.
    pub fn sync_marks(&self) -> io::Result<()> {
        self.0.marks.sync()
    }

    fn watch(&self, plain: PlainFile, path: &Path, writable: bool) -> LogFile {
        let place = parse_file_id(path);
        let (cut, written) = (AtomicU64::new(WHOLE), AtomicU64::new(0));
        let open = Arc::new(OpenLogFile { plain: Arc::new(plain), file_id: place, writable, cut, written });
        if let Some(place) = place.filter(|_| !self.0.trusted.load(Ordering::Acquire)) {
            self.0.files.lock().insert(place, Arc::clone(&open));
        }
        LogFile { open, state: Arc::clone(&self.0) }
    }
}

impl LogDirState {
    /// All files but the newest of each queue. raft-engine syncs a file before it begins the next.
    fn full_files(&self) -> io::Result<SyncedLengths> {
        let files = SyncedLengths::measure(&self.dir, |name| parse_file_id(name.as_ref()).is_some())?;
        let newest: BTreeMap<LogFileQueue, u64> =
            files.0.keys().filter_map(|name| parse_file_id(name.as_ref())).collect();
        let is_full = |(queue, file)| newest.get(&queue).is_some_and(|newest| file < *newest);
        // Again, because the other queue may have cut the unused end off a file and begun the next one meanwhile.
        SyncedLengths::measure(&self.dir, |name| parse_file_id(name.as_ref()).is_some_and(is_full))
    }

    fn record_lengths(&self) {
        self.lengths_monitor.record(self.full_files().and_then(|files| files.record(&self.dir)));
    }

    /// Syncs a file, and marks how far.
    fn sync(&self, open: &OpenLogFile) -> io::Result<()> {
        if !self.trusted.load(Ordering::Acquire) {
            // Nothing written before the host continues has to be durable.
            return Ok(());
        }
        let end = open.written.load(Ordering::Acquire);
        Handle::sync(&*open.plain)?;
        match open.file_id {
            Some((queue, file)) => self.marks.put(queue, SyncMark { file, end }),
            None => Ok(()),
        }
    }

    /// Describes the loss if a queue ends before its mark.
    fn missing(&self, queue: LogFileQueue) -> Option<String> {
        let SyncMark { file, end } = self.marks.get(queue);
        let files = self.files.lock();
        let Some(open) = files.get(&(queue, file)) else {
            // Old files are deleted once newer ones contain what is still needed of them.
            let purged = file == 0 || files.range((queue, file)..=(queue, u64::MAX)).next().is_some();
            return (!purged).then(|| format!("{} is missing", name(queue, file)));
        };
        let size = open.size().unwrap_or(0);
        (size < end).then(|| format!("{} ends at byte {size}, but was synced up to {end}", name(queue, file)))
    }

    /// Called when raft-engine cannot read the end of a file and wants to cut it off at `offset`. Fails if that end was synced.
    fn check_truncation(&self, open: &OpenLogFile, offset: u64) -> io::Result<()> {
        let Some((queue, file)) = open.file_id else { return Ok(()) };
        // If another file followed, this one was complete.
        let synced = if open.writable { self.marks.end_in(queue, file) } else { u64::MAX };
        if offset >= synced || (self.lenient && open.writable) {
            return Ok(());
        }
        let what = format!("the record at byte {offset} of {} was synced and is damaged", name(queue, file));
        let error = io::Error::other(what.clone());
        self.loss.lock().get_or_insert(what);
        Err(error)
    }
}

impl OpenLogFile {
    fn size(&self) -> io::Result<u64> {
        match self.cut.load(Ordering::Acquire) {
            WHOLE => Ok(self.plain.file_size()? as u64),
            cut => Ok(cut),
        }
    }

    /// Cuts off the broken end, if that is still to be done.
    fn truncate_torn_tail(&self) -> io::Result<()> {
        let cut = self.cut.load(Ordering::Acquire);
        if cut != WHOLE {
            Handle::truncate(&*self.plain, cut as usize)?;
            self.cut.store(WHOLE, Ordering::Release);
        }
        Ok(())
    }

    /// Writes everything after `from` again, and syncs the file. Returns its size.
    fn rewrite_from(&self, from: u64) -> io::Result<u64> {
        let was_cut = self.cut.load(Ordering::Acquire) != WHOLE;
        self.truncate_torn_tail()?;
        let end = self.size()?;
        let from = from.min(end);
        if from == end && !was_cut {
            return Ok(end);
        }
        let mut reader = DefaultFileSystem.new_reader(Arc::clone(&self.plain))?;
        let mut writer = DefaultFileSystem.new_writer(Arc::clone(&self.plain))?;
        reader.seek(SeekFrom::Start(from))?;
        writer.seek(SeekFrom::Start(from))?;
        let mut left = (end - from) as usize;
        let mut piece = vec![0; left.min(PIECE_BYTES)];
        while left > 0 {
            let part = &mut piece[..left.min(PIECE_BYTES)];
            reader.read_exact(part)?;
            writer.write_all(part)?;
            left -= part.len();
        }
        Handle::sync(&*self.plain)?;
        Ok(end)
    }
}

impl FileSystem for LogFileSystem {
    type Handle = LogFile;
    type Reader = LogFileReader;
    type Writer = LogFileWriter;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<LogFile> {
        let path = path.as_ref();
        Ok(self.watch(DefaultFileSystem.create(path)?, path, true))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<LogFile> {
        let path = path.as_ref();
        let plain = DefaultFileSystem.open(path, permission)?;
        Ok(self.watch(plain, path, permission == Permission::ReadWrite))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        let newest = self.0.newest.lock().clone();
        if let Some(Err(error)) = newest.map(|newest| self.0.sync(&newest)) {
            // Not returned: a purge is tried again, and the next sync would succeed without writing anything.
            fatal(format_args!("the raft log cannot be synced: {error}"));
        }
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, file: Arc<LogFile>) -> io::Result<LogFileReader> {
        let plain = DefaultFileSystem.new_reader(Arc::clone(&file.open.plain))?;
        Ok(LogFileReader { plain, file })
    }

    fn new_writer(&self, file: Arc<LogFile>) -> io::Result<LogFileWriter> {
        let plain = DefaultFileSystem.new_writer(Arc::clone(&file.open.plain))?;
        if let Some((LogFileQueue::Append, _)) = file.open.file_id {
            *self.0.newest.lock() = Some(Arc::clone(&file.open));
        }
        if self.0.trusted.load(Ordering::Acquire) {
            self.0.record_lengths();
        }
        Ok(LogFileWriter { plain, file, at: 0 })
    }
}

/// A file of the log, as raft-engine uses it.
pub struct LogFile {
    open: Arc<OpenLogFile>,
    state: Arc<LogDirState>,
}

impl Handle for LogFile {
    /// raft-engine calls this only while it opens, for broken ends.
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.state.check_truncation(&self.open, offset as u64)?;
        self.open.cut.store(offset as u64, Ordering::Release);
        Ok(())
    }

    fn file_size(&self) -> io::Result<usize> {
        self.open.size().map(|size| size as usize)
    }

    fn sync(&self) -> io::Result<()> {
        self.state.sync(&self.open)
    }
}

pub struct LogFileReader {
    plain: PlainReader,
    file: Arc<LogFile>,
}

impl Read for LogFileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.plain.read(buffer);
        if let (Err(error), Some((queue, number))) = (&read, self.file.open.file_id) {
            let what = format!("{} cannot be read: {error}", name(queue, number));
            self.file.state.loss.lock().get_or_insert(what);
        }
        read
    }
}

impl Seek for LogFileReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.plain.seek(to)
    }
}

/// Writes a file of the log. Each file has only one writer.
pub struct LogFileWriter {
    plain: PlainWriter,
    file: Arc<LogFile>,
    at: u64,
}

impl LogFileWriter {
    fn is_at(&mut self, at: u64) {
        self.at = at;
        self.file.open.written.store(at, Ordering::Release);
    }
}

impl Write for LogFileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.open.truncate_torn_tail()?;
        let written = retry_while_disk_full(|| self.plain.write(bytes).map_err(name_quota))?;
        self.is_at(self.at + written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.plain.flush()
    }
}

impl Seek for LogFileWriter {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = self.plain.seek(to)?;
        self.is_at(at);
        Ok(at)
    }
}

impl WriteExt for LogFileWriter {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.file.open.truncate_torn_tail()?;
        self.plain.truncate(offset)?;
        self.is_at(offset as u64);
        Ok(())
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.file.open.truncate_torn_tail()?;
        self.plain.allocate(offset, size)
    }
}

/// raft-engine replaces the system's text for a quota that is used up.
fn name_quota(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::QuotaExceeded { rustix::io::Errno::DQUOT.into() } else { error }
}

/// Those of `files` that raft-engine ignores, because a later number of their queue is missing. Each queue's files must be in order.
fn before_last_gap(files: &[(LogFileQueue, u64)]) -> Vec<(LogFileQueue, u64)> {
    let of_queue = |queue: LogFileQueue| {
        let mut files: Vec<_> = files.iter().copied().filter(|(own, _)| *own == queue).collect();
        let gap = files.windows(2).rposition(|pair| pair[0].1 + 1 != pair[1].1);
        files.truncate(gap.map_or(0, |before| before + 1));
        files
    };
    QUEUES.into_iter().flat_map(of_queue).collect()
}

/// Queue and number of the log file at `path`.
fn parse_file_id(path: &Path) -> Option<(LogFileQueue, u64)> {
    let (number, kind) = path.file_name()?.to_str()?.split_once('.')?;
    let queue = match kind {
        "raftlog" => LogFileQueue::Append,
        "rewrite" => LogFileQueue::Rewrite,
        _ => return None,
    };
    Some((queue, number.parse().ok()?))
}

fn name(queue: LogFileQueue, file: u64) -> String {
    let kind = match queue {
        LogFileQueue::Append => "raftlog",
        LogFileQueue::Rewrite => "rewrite",
    };
    format!("{file:016}.{kind}")
}

#[cfg(test)]
mod tests;
