//! One thread of a run with a cheap client, for operations that are one request each (`workload::unary`).
//!
//! The client shares the machine with the servers that it measures, so its CPU time is missing there. Most of tonic's goes to tasks, header
//! maps and streams, which a load generator does not need.
//!
//! 1. The workers prepare with tonic, as in every run. Then their operations move to connections of this client.
//! 2. The thread waits for all its sockets at once. It reads everything that has arrived, and only then sends the next requests, all those of
//!    a connection in one write.
//!
//! A connection that breaks ends the run without a result.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::LocalSet;

use super::DRAIN;
use super::worker::{Measured, PAUSE_AFTER_ERROR, Share, Worker};
use crate::client::Address;
use crate::clock::Clock;
use crate::workload::Trouble;
use crate::workload::unary::Unary;

mod hpack;
pub(crate) mod http2;

use http2::{Connection, Ended};

/// Room for the responses that have arrived on a connection.
const INPUT_BYTES: usize = 4 * http2::FRAME_BYTES_MAX;

/// Runs a thread's share, like `Share::run`.
pub(super) fn run(
    share: Share<'_>,
    runtime: Runtime,
    mut start: watch::Receiver<Option<Clock>>,
    ready: mpsc::SyncSender<()>,
    done: &AtomicU64,
) -> anyhow::Result<Measured> {
    let workers = LocalSet::new().block_on(&runtime, share.prepare())?;
    let crew = Crew::new(share, workers)?;
    ready.send(()).context("the run was aborted")?;
    // If one thread fails, the others must notice at once.
    drop(ready);
    let clock = runtime.block_on(async { start.wait_for(Option::is_some).await.ok().and_then(|clock| *clock) });
    // This closes the connections of the preparation.
    drop(runtime);
    match clock {
        Some(clock) => crew.run(clock, done),
        None => Ok(Measured::default()),
    }
}

/// The workers of a thread, and their connections.
struct Crew {
    lines: Vec<Line>,
    workers: Vec<Caller>,
    /// Workers whose last operation failed, and when they continue.
    resting: VecDeque<(Instant, usize)>,
    /// Workers that have not finished.
    busy: usize,
    measured: Measured,
}

struct Caller {
    operations: Unary,
    line: usize,
    start: Instant,
}

impl Crew {
    fn new(share: Share<'_>, workers: Vec<Worker>) -> anyhow::Result<Self> {
        let mut lines = Vec::new();
        let mut callers = Vec::new();
        let mut connection = None;
        for worker in workers {
            let number = worker.client.number % share.connections;
            let operations = worker.driver.into_unary().context("this workload needs the usual client")?;
            if connection.replace(number) != Some(number) {
                let endpoints = &share.plan.endpoints;
                lines.push(Line::open(&endpoints[number % endpoints.len()], operations.path())?);
            }
            callers.push(Caller { operations, line: lines.len() - 1, start: Instant::now() });
        }
        let busy = callers.len();
        Ok(Self { lines, workers: callers, resting: VecDeque::new(), busy, measured: Measured::default() })
    }

    fn run(mut self, clock: Clock, done: &AtomicU64) -> anyhow::Result<Measured> {
        let mut ended = Vec::new();
        let mut now = Instant::now();
        (0..self.workers.len()).for_each(|worker| self.next(worker, now, clock));
        while self.busy > 0 && now < clock.end + DRAIN {
            for line in self.wait(clock.end + DRAIN)? {
                self.lines[line].receive(&mut ended)?;
                now = Instant::now();
                ended.drain(..).for_each(|call| self.end(&call, now, clock, done));
            }
            now = Instant::now();
            while self.resting.front().is_some_and(|(until, _)| *until <= now)
                && let Some((_, worker)) = self.resting.pop_front()
            {
                self.next(worker, now, clock);
            }
        }
        self.measured.unfinished = self.busy as u64;
        Ok(self.measured)
    }

    /// Starts a worker's next operation, unless the run is over.
    fn next(&mut self, worker: usize, now: Instant, clock: Clock) {
        if now >= clock.end {
            self.busy -= 1;
            return;
        }
        let caller = &mut self.workers[worker];
        caller.start = now;
        self.lines[caller.line].http.call(worker, http2::request(|out| caller.operations.write(out)));
    }

    /// Records the result of an operation.
    fn end(&mut self, call: &Ended, now: Instant, clock: Clock, done: &AtomicU64) {
        let caller = &mut self.workers[call.caller];
        let outcome = call.message().map_err(Trouble::from).and_then(|response| caller.operations.read(response));
        let (succeeded, counts) = (outcome.is_ok(), clock.counts(now));
        self.measured.record(outcome, now - caller.start, counts);
        if succeeded && counts {
            self.measured.complete(done);
        }
        match succeeded {
            true => self.next(call.caller, now, clock),
            false => self.resting.push_back((now + PAUSE_AFTER_ERROR, call.caller)),
        }
    }

    /// Sends what is to be sent, and waits for responses, for the next worker that continues, or until `end`. Returns the connections that
    /// are ready.
    fn wait(&mut self, end: Instant) -> anyhow::Result<Vec<usize>> {
        exchange(&mut self.lines, self.resting.front().map_or(end, |(until, _)| end.min(*until)))
    }
}

/// Sends what is to be sent, and waits for responses, at most until `until`. Returns the connections that are ready.
pub(crate) fn exchange(lines: &mut [Line], until: Instant) -> anyhow::Result<Vec<usize>> {
    lines.iter_mut().try_for_each(Line::send)?;
    let timeout = timespec(until.saturating_duration_since(Instant::now()));
    let mut sockets: Vec<_> = lines.iter().map(Line::awaited).collect();
    retry_on_intr(|| poll(&mut sockets, Some(&timeout))).context("cannot wait for the connections")?;
    let ready = sockets.iter().enumerate().filter(|(_, socket)| !socket.revents().is_empty());
    Ok(ready.map(|(line, _)| line).collect())
}

fn timespec(time: Duration) -> Timespec {
    Timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() }
}

/// One connection with its socket.
pub(crate) struct Line {
    /// The endpoint, for errors.
    name: String,
    socket: TcpStream,
    pub(crate) http: Connection,
    input: Vec<u8>,
    /// How many bytes of `input` have arrived but not been read.
    arrived: usize,
}

impl Line {
    pub(crate) fn open(address: &Address, path: &str) -> anyhow::Result<Self> {
        let host =
            address.open_host().with_context(|| format!("{address}: this client needs plain HTTP without users"))?;
        let socket = TcpStream::connect(host).with_context(|| format!("cannot connect to {address}"))?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let (http, input) = (Connection::new(path, host), vec![0; INPUT_BYTES]);
        Ok(Self { name: address.to_string(), socket, http, input, arrived: 0 })
    }

    /// What to wait for.
    fn awaited(&self) -> PollFd<'_> {
        let wants_room = if self.http.out.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
        PollFd::new(&self.socket, PollFlags::IN | wants_room)
    }

    /// Sends as much as the socket takes.
    pub(crate) fn send(&mut self) -> anyhow::Result<()> {
        while !self.http.out.is_empty() {
            match self.socket.write(&self.http.out) {
                Ok(bytes) => {
                    self.http.out.drain(..bytes);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error).with_context(|| format!("cannot send to {}", self.name)),
            }
        }
        Ok(())
    }

    /// Reads what has arrived, and adds the calls that have ended to `ended`. Returns whether more has arrived than there was room for.
    pub(crate) fn receive(&mut self, ended: &mut Vec<Ended>) -> anyhow::Result<bool> {
        match self.socket.read(&mut self.input[self.arrived..]) {
            Ok(0) => bail!("{} closed the connection", self.name),
            Ok(bytes) => self.arrived += bytes,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return Ok(false),
            Err(error) => return Err(error).with_context(|| format!("cannot read from {}", self.name)),
        }
        let is_full = self.arrived == self.input.len();
        let read = self.http.receive(&self.input[..self.arrived], ended).with_context(|| self.name.clone())?;
        self.input.copy_within(read..self.arrived, 0);
        self.arrived -= read;
        Ok(is_full)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener};

    use super::*;

    /// A connection, and the server's end of it.
    fn connected() -> (Line, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address: Address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let line = Line::open(&address, "/a/b").unwrap();
        (line, listener.accept().unwrap().0)
    }

    #[test]
    fn a_server_that_closes_a_connection_ends_the_run() {
        let (line, server) = connected();
        server.shutdown(Shutdown::Write).unwrap();
        let (resting, measured) = (VecDeque::new(), Measured::default());
        let crew = Crew { lines: vec![line], workers: Vec::new(), resting, busy: 1, measured };
        let clock = Clock::from_now(Duration::ZERO, Duration::from_secs(60));
        let error = crew.run(clock, &AtomicU64::new(0)).unwrap_err().to_string();
        assert!(error.contains("closed the connection"), "{error}");
    }

    #[test]
    fn bytes_that_have_been_sent_are_not_kept() {
        const BYTES: usize = 64 << 20;
        // The server does not read, so the socket takes only what fits into its buffers.
        let (mut line, _server) = connected();
        line.http.out = vec![0; BYTES];
        line.send().unwrap();
        assert!((1..BYTES).contains(&line.http.out.len()));
    }
}
