//! The file or standard stream of `--audit-log`.
//!
//! 1. Requests append their lines to a bounded buffer. They wake no thread, and never wait for the disk.
//! 2. A thread writes the buffer at a fixed interval. It reopens the path if the file was renamed or deleted.
//! 3. Lines that the buffer or the file does not accept are counted, and reported in the file once it accepts lines again.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;
use std::{mem, thread};

use anyhow::{Context as _, Result, bail, ensure};
use braid_control::audit::{self, AuditKind};
use braid_proto::user_input::likely_mistake;
use braid_world::world;
use metrics::Counter;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

/// A crash loses the records of this long.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// About 40,000 puts.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Additional space for administrative records, so that a flood of writes or denials cannot displace them.
const ADMIN_RESERVE_BYTES: usize = 1 << 20;
/// Time for logrotate to create the new file and set its owner, after it has renamed the old one.
const ROTATION_PAUSE: Duration = Duration::from_millis(50);
/// How long a process that ends waits for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static LOG: OnceLock<AuditLog> = OnceLock::new();

struct AuditLog {
    queue: Mutex<AuditQueue>,
    /// Has the thread write at once, and then drop the sender that it has received.
    flushes: SyncSender<SyncSender<()>>,
}

/// Opens the audit file, if there is one. Call it once, in a runtime, after metrics have started.
pub fn start(path: Option<&Path>, has_writes: bool) -> Result<()> {
    let Some(path) = path else {
        ensure!(!has_writes, "--audit-writes requires --audit-log");
        return Ok(());
    };
    let mut output = AuditFileWriter::open(path)?;
    // Rotation scripts commonly send SIGHUP, which would end the process. The handler outlives its stream.
    drop(signal(SignalKind::hangup()).context("cannot install signal handlers")?);
    let queue = Mutex::new(AuditQueue::new(metrics::counter!("braid_audit_records_dropped_total")));
    let (flushes, requested) = mpsc::sync_channel::<SyncSender<()>>(1);
    let log = LOG.get_or_init(|| AuditLog { queue, flushes });
    let write = move || {
        let mut batch = String::new();
        loop {
            let _flush = requested.recv_timeout(WRITE_INTERVAL);
            output.flush(&log.queue, &mut batch);
        }
    };
    thread::Builder::new().name("audit".to_owned()).spawn(write).context("cannot start the audit log's thread")?;
    audit::install(audit::AuditSink { append, has_writes });
    Ok(())
}

/// Waits until the queued lines are written, but only for a moment.
pub(super) fn finish() {
    let (flush, done) = mpsc::sync_channel(1);
    if LOG.get().is_some_and(|log| log.flushes.try_send(flush).is_ok()) {
        _ = done.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn append(kind: AuditKind, members: &str) {
    if let Some(log) = LOG.get() {
        log.queue.lock().push(kind, members);
    }
}

struct AuditQueue {
    lines: String,
    clock: TimestampCache,
    /// Dropped records that the file does not report yet.
    dropped: u64,
    dropped_total: Counter,
}

impl AuditQueue {
    fn new(dropped_total: Counter) -> Self {
        Self { lines: String::new(), clock: TimestampCache::default(), dropped: 0, dropped_total }
    }

    fn push(&mut self, kind: AuditKind, members: &str) {
        let reserve = if kind == AuditKind::Admin { ADMIN_RESERVE_BYTES } else { 0 };
        if self.lines.len() + members.len() > QUEUE_BYTES_MAX + reserve {
            return self.count_dropped(1);
        }
        self.lines.extend(["{\"time\":\"", self.clock.now(), "\",", members, "}\n"]);
    }

    fn count_dropped(&mut self, records: u64) {
        self.dropped += records;
        if records > 0 {
            audit::note_dropped();
        }
        self.dropped_total.increment(records);
    }
}

/// Formats the time at most once per millisecond.
#[derive(Default)]
struct TimestampCache {
    unix_ms: u64,
    text: String,
}

impl TimestampCache {
    fn now(&mut self) -> &str {
        let unix_ms = world::unix_ms();
        if mem::replace(&mut self.unix_ms, unix_ms) != unix_ms {
            self.text.clear();
            // Writing to a String cannot fail.
            _ = SystemTime.format_time(&mut Writer::new(&mut self.text));
        }
        &self.text
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StandardStream {
    Stdout,
    Stderr,
}

impl StandardStream {
    /// By kube-apiserver's name for it, or that of `--log-outputs`.
    fn named(path: &Path) -> Option<Self> {
        match path.to_str()? {
            "-" | "stdout" | "/dev/stdout" => Some(Self::Stdout),
            "stderr" | "/dev/stderr" => Some(Self::Stderr),
            _ => None,
        }
    }

    /// Unbuffered, so that a failed write tells which lines are lost.
    fn file(self) -> io::Result<File> {
        let duplicate = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from);
        match self {
            Self::Stdout => duplicate(io::stdout().as_fd()),
            Self::Stderr => duplicate(io::stderr().as_fd()),
        }
    }
}

struct AuditFileWriter {
    path: PathBuf,
    /// Set if `path` only names that.
    stream: Option<StandardStream>,
    file: File,
    /// Whether the last write failed. Only the first failure is logged.
    has_failed: bool,
}

impl AuditFileWriter {
    fn open(path: &Path) -> Result<Self> {
        if let Some(mistake) = path.to_str().and_then(likely_mistake).filter(|_| !path.exists()) {
            bail!("--audit-log: {path:?} {mistake}; correct it, or create the file first");
        }
        let stream = StandardStream::named(path);
        let file = stream.map_or_else(|| open_for_append(path), StandardStream::file);
        let file = file.with_context(|| format!("--audit-log: cannot write to {}", path.display()))?;
        Ok(Self { path: path.to_owned(), stream, file, has_failed: false })
    }

    /// Writes what is queued. `batch` is an empty buffer, which is exchanged with the queue's.
    fn flush(&mut self, queue: &Mutex<AuditQueue>, batch: &mut String) {
        let dropped = {
            let mut queue = queue.lock();
            mem::swap(&mut queue.lines, batch);
            queue.dropped
        };
        if batch.is_empty() && dropped == 0 {
            return;
        }
        let mut unwritten = batch.as_bytes();
        let result = self.write(&mut unwritten, dropped);
        match &result {
            Ok(()) => queue.lock().dropped -= dropped,
            Err(error) => {
                let lines = unwritten.iter().filter(|byte| **byte == b'\n').count();
                queue.lock().count_dropped(lines as u64);
                if !self.has_failed {
                    tracing::warn!(path = %self.path.display(), %error, "cannot write the audit log; dropping records");
                }
            }
        }
        self.has_failed = result.is_err();
        batch.clear();
    }

    /// Writes `lines`, and then reports `dropped`. Leaves in `lines` what the file has not accepted.
    fn write(&mut self, lines: &mut &[u8], dropped: u64) -> io::Result<()> {
        // The process's log may use the same stream, and its lines must not end up inside a record.
        let _stdout = (self.stream == Some(StandardStream::Stdout)).then(|| io::stdout().lock());
        let _stderr = (self.stream == Some(StandardStream::Stderr)).then(|| io::stderr().lock());
        if self.stream.is_none() && self.is_rotated()? {
            thread::sleep(ROTATION_PAUSE);
            self.file = open_for_append(&self.path)?;
        }
        if self.ends_in_partial_line() {
            self.file.write_all(b"\n")?;
        }
        while !lines.is_empty() {
            match self.file.write(lines) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => *lines = &lines[written..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if dropped > 0 {
            let line = format!("{{\"time\":\"{}\",\"dropped\":{dropped}}}\n", TimestampCache::default().now());
            self.file.write_all(line.as_bytes())?;
        }
        Ok(())
    }

    fn is_rotated(&self) -> io::Result<bool> {
        let open = self.file.metadata()?;
        Ok(!fs::metadata(&self.path).is_ok_and(|named| (named.dev(), named.ino()) == (open.dev(), open.ino())))
    }

    /// A full disk or a crash can leave one. Asks the file, because it may have been truncated since. A stream cannot be asked.
    fn ends_in_partial_line(&self) -> bool {
        if self.stream.is_some() {
            return self.has_failed;
        }
        let length = self.file.metadata().ok().filter(fs::Metadata::is_file).map_or(0, |file| file.len());
        let mut last = [0];
        length > 0
            && File::open(&self.path).and_then(|file| file.read_exact_at(&mut last, length - 1)).is_ok()
            && last[0] != b'\n'
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// The lines of a file, without their times.
    fn lines(path: &Path) -> Vec<String> {
        let text = fs::read_to_string(path).unwrap();
        text.lines().map(|line| line.split_once("Z\",").map_or(line, |(_, rest)| rest).to_owned()).collect()
    }

    fn write(output: &mut AuditFileWriter, queue: &Mutex<AuditQueue>, members: &str) {
        queue.lock().push(AuditKind::Admin, members);
        output.flush(queue, &mut String::new());
    }

    #[test]
    fn audit_file_follows_rename_create_and_copytruncate() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("audit"), dir.path().join("audit.1"));
        let (mut output, queue) = (AuditFileWriter::open(&path).unwrap(), Mutex::new(AuditQueue::new(Counter::noop())));
        write(&mut output, &queue, "a");
        fs::rename(&path, &old).unwrap();
        write(&mut output, &queue, "b");
        assert_eq!([lines(&old), lines(&path)], [["a}"], ["b}"]]);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);

        fs::rename(&path, &old).unwrap();
        fs::write(&path, "partial").unwrap();
        write(&mut output, &queue, "c");
        assert_eq!(lines(&path), ["partial", "c}"]);

        fs::write(&path, "").unwrap();
        write(&mut output, &queue, "d");
        assert_eq!(lines(&path), ["d}"]);
        assert!(fs::read(&path).unwrap().starts_with(b"{"), "no hole");
    }

    #[test]
    fn audit_log_creates_no_file_for_a_stream_or_a_misquoted_path() {
        let identity = |file: &File| file.metadata().map(|file| (file.dev(), file.ino())).unwrap();
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().unwrap());
        for name in ["-", "stdout"].map(Path::new) {
            assert_eq!(identity(&AuditFileWriter::open(name).unwrap().file), identity(&stdout));
            assert!(!name.exists());
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit\"");
        let error = AuditFileWriter::open(&path).err().expect("it is refused").to_string();
        assert!(error.contains("ends with a quote") && !path.exists(), "{error}");
        // An earlier version may have created it.
        fs::write(&path, "").unwrap();
        AuditFileWriter::open(&path).unwrap();
    }

    #[test]
    fn dropped_audit_records_are_counted_in_metric_and_file() {
        let (dir, total) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(0)));
        let path = dir.path().join("audit");
        let mut output = AuditFileWriter::open(&path).unwrap();
        let queue = Mutex::new(AuditQueue::new(Counter::from_arc(Arc::clone(&total))));
        // The disk blocks, so nothing empties the queue.
        queue.lock().push(AuditKind::Access, &"x".repeat(QUEUE_BYTES_MAX));
        queue.lock().push(AuditKind::Access, "dropped");
        queue.lock().push(AuditKind::Admin, "in the reserve");
        assert_eq!(total.load(Ordering::Relaxed), 1);
        assert!(audit::has_dropped_recently());

        let writable = mem::replace(&mut output.file, File::open(&path).unwrap());
        write(&mut output, &queue, "rejected");
        output.file = writable;
        write(&mut output, &queue, "a");
        write(&mut output, &queue, "b");
        assert_eq!(lines(&path), ["a}", "\"dropped\":4}", "b}"]);
        assert_eq!(total.load(Ordering::Relaxed), 4);
    }
}
