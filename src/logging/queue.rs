//! Passes log lines to stderr. Logging only puts a line into a queue; one thread does the writing.
//!
//! 1. The queue is bounded. If it is full, new lines are dropped: stderr is stuck, and logging must neither block the process nor fill its
//!    memory.
//! 2. The thread takes all lines in the queue, removes repetitions ([`RepeatSuppressor`]), and writes the rest at once. Lines that stderr
//!    does not accept are dropped.
//! 3. Dropped lines are counted, and reported as soon as stderr accepts lines again.
//! 4. A caller that is about to end the process waits until the queue is empty ([`LogLineQueue::drain`]), but only for a moment, and not at
//!    all if an earlier wait was in vain.
//!
//! `tracing-appender` cannot replace this. It bounds lines instead of bytes, does not count the lines that an output rejects, and flushes
//! only once, when its guard is dropped. Here every error is flushed, because the process may end right after it.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::mem;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::repeats::RepeatSuppressor;

/// Maximum bytes in the queue.
const WAITING_MAX: usize = 1 << 20;
/// How long to wait for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before retrying when stderr accepts nothing, which happens if another process has made the pipe non-blocking.
const PAUSE: Duration = Duration::from_millis(10);

/// A line, and where in the code it comes from if its repetitions are to be suppressed.
type QueuedLine = (Option<&'static str>, Vec<u8>);

pub struct LogLineQueue {
    state: Mutex<LogLineQueueState>,
    /// There are lines to write.
    filled: Condvar,
    /// Everything has been written or dropped.
    emptied: Condvar,
}

struct LogLineQueueState {
    runs: bool,
    waiting: VecDeque<QueuedLine>,
    bytes: usize,
    /// Lines that were dropped because the queue was full, since the thread last looked.
    crowded_out: u64,
    /// Whether the thread has taken lines that it has not written yet.
    writes: bool,
    /// Whether a wait was in vain and the thread has made no progress since.
    stuck: bool,
}

impl LogLineQueue {
    /// Creates an outlet without a thread. Until [`Self::start`], callers write their lines themselves.
    pub const fn new() -> Self {
        let waiting = VecDeque::new();
        let state = LogLineQueueState { runs: false, waiting, bytes: 0, crowded_out: 0, writes: false, stuck: false };
        Self { state: Mutex::new(state), filled: Condvar::new(), emptied: Condvar::new() }
    }

    /// Starts the thread, which writes to all of `outs`.
    pub fn start(&'static self, mut outs: Vec<LogSink<Box<dyn Write + Send>>>) -> io::Result<()> {
        let write = move || self.write_to(&mut outs);
        thread::Builder::new().name("log".to_owned()).spawn(write)?;
        self.lock().runs = true;
        Ok(())
    }

    /// Queues a whole line, with its newline. For `place` see [`RepeatSuppressor::on_line`]; lines with `None` are never suppressed.
    pub fn put(&self, place: Option<&'static str>, line: Vec<u8>) {
        let mut state = self.lock();
        if !state.runs {
            _ = io::stderr().write_all(&line);
            return;
        }
        if state.bytes + line.len() > WAITING_MAX {
            state.crowded_out += 1;
            return;
        }
        state.bytes += line.len();
        state.waiting.push_back((place, line));
        drop(state);
        self.filled.notify_one();
    }

    /// Waits until everything queued before has been written, but only for a moment.
    pub fn drain(&self) {
        let state = self.lock();
        let busy = |state: &mut LogLineQueueState| !state.stuck && (state.writes || !state.waiting.is_empty());
        let waited = self.emptied.wait_timeout_while(state, FLUSH_TIMEOUT, busy);
        let (mut state, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        state.stuck |= timeout.timed_out();
    }

    fn write_to(&self, outs: &mut [LogSink<impl Write>]) {
        let mut repeats = RepeatSuppressor::default();
        loop {
            let (lines, crowded_out) = self.take(repeats.until());
            let now = Instant::now();
            let mut text = repeats.sum_up(now).concat();
            for (place, line) in lines {
                match place {
                    Some(place) => text.extend(repeats.on_line(place, line, now).unwrap_or_default()),
                    None => text.extend(line),
                }
            }
            for out in &mut *outs {
                out.lose(crowded_out, "the output is too slow");
                out.write(&text);
            }
            self.written();
        }
    }

    /// Waits for lines, or until `until`.
    fn take(&self, until: Option<Instant>) -> (VecDeque<QueuedLine>, u64) {
        let mut state = self.lock();
        while state.waiting.is_empty() && until.is_none_or(|until| Instant::now() < until) {
            let left = until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
            state = self.filled.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        state.writes = true;
        state.bytes = 0;
        (mem::take(&mut state.waiting), mem::take(&mut state.crowded_out))
    }

    fn written(&self) {
        let mut state = self.lock();
        state.writes = false;
        state.stuck = false;
        if state.waiting.is_empty() {
            self.emptied.notify_all();
        }
    }

    /// No code panics while it holds the lock. If it did, logging should still work.
    fn lock(&self) -> MutexGuard<'_, LogLineQueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One destination of the log, and what it has not accepted.
pub struct LogSink<W> {
    out: W,
    name: String,
    /// Dropped lines that have not been reported yet.
    lost: u64,
    why: String,
    /// Whether the last line was cut off.
    torn: bool,
}

impl<W: Write> LogSink<W> {
    /// Creates a destination. `name` is for people.
    pub fn new(out: W, name: impl Into<String>) -> Self {
        Self { out, name: name.into(), lost: 0, why: String::new(), torn: false }
    }

    fn lose(&mut self, lines: u64, why: &str) {
        if lines > 0 {
            self.lost += lines;
            why.clone_into(&mut self.why);
            metrics::counter!("braid_log_lines_lost_total").increment(lines);
        }
    }

    /// Writes `text`, which consists of whole lines, as far as `out` accepts it. Once it accepts lines again, logs how many were dropped
    /// before.
    fn write(&mut self, text: &[u8]) {
        if text.is_empty() {
            return;
        }
        let begun = if self.torn { self.push(b"\n").map_err(|(why, _)| (why, text)) } else { Ok(()) };
        if let Err((why, left)) = begun.and_then(|()| self.push(text)) {
            let lines = left.iter().filter(|byte| **byte == b'\n').count();
            return self.lose(lines as u64, &why.to_string());
        }
        let lost = mem::take(&mut self.lost);
        if lost > 0 {
            tracing::warn!(
                lines = lost,
                why = self.why,
                "dropped log lines that could not be written to {}",
                self.name
            );
        }
    }

    /// Writes all of `left`, or returns the part that was not accepted.
    fn push<'a>(&mut self, mut left: &'a [u8]) -> Result<(), (io::Error, &'a [u8])> {
        while !left.is_empty() {
            match self.out.write(left) {
                Ok(0) => return Err((ErrorKind::WriteZero.into(), left)),
                Ok(taken) => {
                    self.torn = left[taken - 1] != b'\n';
                    left = &left[taken..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(PAUSE),
                Err(error) => return Err((error, left)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc;

    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    /// Accepts `room` bytes, then nothing.
    struct Disk {
        room: usize,
        taken: Vec<u8>,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let now = bytes.len().min(self.room);
            if now == 0 {
                return Err(ErrorKind::StorageFull.into());
            }
            self.room -= now;
            self.taken.extend_from_slice(&bytes[..now]);
            Ok(now)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The lines logged by `body`.
    fn logged(body: impl FnOnce()) -> String {
        #[derive(Clone, Default)]
        struct Kept(Arc<Mutex<Vec<u8>>>);
        impl Write for Kept {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.lock().unwrap().write(bytes)
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        impl MakeWriter<'_> for Kept {
            type Writer = Self;
            fn make_writer(&self) -> Self {
                self.clone()
            }
        }
        let kept = Kept::default();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(kept.clone()).finish();
        tracing::subscriber::with_default(lines, body);
        String::from_utf8(kept.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn a_full_disk_costs_lines_and_is_told_when_there_is_room_again() {
        let mut stderr = LogSink::new(Disk { room: 6, taken: Vec::new() }, "stderr");
        let silent = logged(|| {
            stderr.write(b"one\ntwo\nthree\n");
            stderr.write(b"four\n");
        });
        assert_eq!((silent.as_str(), stderr.lost), ("", 3), "two is cut off");
        stderr.out.room = 100;
        let line = logged(|| stderr.write(b"five\n"));
        assert_eq!(stderr.out.taken, b"one\ntw\nfive\n");
        assert!(line.contains("dropped log lines that could not be written to stderr lines=3"), "{line}");
        assert_eq!(logged(|| stderr.write(b"six\n")), "", "once");
    }

    /// Accepts nothing until it is released.
    struct Stuck(mpsc::Receiver<()>);

    impl Write for Stuck {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // The end of the test releases it for good.
            _ = self.0.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_stuck_reader_stops_nobody_and_fills_no_memory() {
        let outlet: &'static LogLineQueue = Box::leak(Box::new(LogLineQueue::new()));
        let (go, wait) = mpsc::channel();
        thread::spawn(move || outlet.write_to(&mut [LogSink::new(Stuck(wait), "stderr")]));
        outlet.lock().runs = true;
        let line = vec![b'x'; 1_000];
        outlet.put(None, line.clone());
        while !outlet.lock().writes {
            thread::yield_now();
        }
        for _ in 0..3 * WAITING_MAX / line.len() {
            outlet.put(None, line.clone());
        }
        outlet.drain();
        {
            let state = outlet.lock();
            assert!(state.stuck && state.bytes <= WAITING_MAX && state.crowded_out > 0);
        }
        // If each of these waited again, the test would not end.
        (0..1_000_000).for_each(|_| outlet.drain());
        drop(go);
        outlet.drain();
        while outlet.lock().stuck {
            thread::yield_now();
        }
        outlet.drain();
        assert!(outlet.lock().waiting.is_empty());
    }
}
