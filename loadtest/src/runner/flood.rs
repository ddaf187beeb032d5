//! The open loop, with deadlines: requests start on schedule, however many are unanswered. It runs on one thread, with the cheap client.
//!
//! Once in a `TICK`, it
//! 1. reads the responses that have arrived;
//! 2. gives up the requests whose deadline has passed, and cancels those that were sent;
//! 3. queues the requests that are due, and sends them on the connections in turn, as far as flow control allows. Each tells the server how
//!    much time it has left.
//!
//! Latency and the deadline count from the time when a request was due. No request is repeated. If a connection breaks, its requests fail,
//! and it is opened again. After the end, the loop waits until every request has an outcome.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use braid_world::backoff::Backoff;

use super::light_client::LightConnection;
use super::light_client::http2::{self, EndedCall};
use crate::client::EndpointAddress;
use crate::keys::{Distribution, KeyPicker, KeySpace};

mod handle;
mod request;
mod stats;

pub use handle::FloodHandle;
pub use request::FloodRequest;
use stats::FloodOutcome;
pub use stats::{FloodCounts, FloodPeriod, FloodStats};

/// What to send.
#[derive(Debug, Clone)]
pub struct FloodPlan {
    /// The endpoints, used in turn. They must have neither TLS nor users.
    pub endpoints: Vec<EndpointAddress>,
    /// TCP connections.
    pub connections: usize,
    /// The type of all requests.
    pub request: FloodRequest,
    /// Keys and value size.
    pub keys: KeySpace,
    /// Makes keys and values repeatable.
    pub seed: u64,
    /// When requests are due.
    pub pace: FloodPace,
    /// How long a client waits for an answer.
    pub deadline: Duration,
    /// Warm-up time before the window.
    pub warmup: Duration,
    /// Length of the window.
    pub duration: Duration,
}

/// When requests are due.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum FloodPace {
    /// This many in a second, at equal intervals.
    Rate(f64),
    /// Whenever fewer than this many are in progress: a closed loop, to find what the servers bear with the same requests.
    Clients(usize),
}

/// Sending and receiving in batches makes a request cheap. It is also the resolution of latencies.
const TICK: Duration = Duration::from_millis(1);

/// Before a connection is opened again.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);

impl FloodPlan {
    /// Runs it on this thread. No further request is due once `stop` is set.
    pub fn run(&self, stop: &AtomicBool) -> anyhow::Result<FloodStats> {
        self.run_with_progress(stop, drop)
    }

    /// The same; `tell` receives each second when it has passed.
    fn run_with_progress(&self, stop: &AtomicBool, mut tell: impl FnMut(FloodPeriod)) -> anyhow::Result<FloodStats> {
        let mut run = FloodRun::new(self)?;
        let (mut end, mut told) = (self.warmup + self.duration, 0);
        loop {
            let began = run.start.elapsed();
            if stop.load(Ordering::Relaxed) {
                end = end.min(began);
                run.tally.end_window(end);
            }
            while told < began.as_secs() {
                tell(std::mem::take(&mut run.tally.recent));
                told += 1;
            }
            run.receive();
            let now = run.start.elapsed();
            run.expire(now);
            run.offer(now, end);
            run.send(now);
            if now >= end && run.tally.whole.counts.in_progress() == 0 {
                return Ok(run.tally);
            }
            let done = run.start.elapsed();
            if done < began + TICK {
                // An open loop goes by the clock: waking up for answers would let the servers set its pace.
                thread::sleep(began + TICK - done);
                run.tally.add_idle_time(done..run.start.elapsed());
            }
        }
    }

    /// Opens the connection with this number.
    fn connect(&self, number: usize) -> anyhow::Result<LightConnection> {
        let mut line = LightConnection::open(&self.endpoints[number % self.endpoints.len()], self.request.path())?;
        line.http.is_streaming = self.request == FloodRequest::Watch;
        Ok(line)
    }
}

/// A flood in progress. All times count from `start`.
struct FloodRun<'a> {
    flood: &'a FloodPlan,
    start: Instant,
    picker: KeyPicker,
    links: Vec<FloodConnection>,
    /// The connection whose turn was last.
    turn: usize,
    /// When each request was due that has not been sent, in order.
    waiting: VecDeque<Duration>,
    tally: FloodStats,
}

/// A connection that is opened again if it breaks.
struct FloodConnection {
    /// None while it is broken.
    line: Option<LightConnection>,
    /// The deadline and the stream of each request that was sent on it, in order. Many have ended already.
    deadlines: VecDeque<(Duration, u32)>,
    reopen_at: Duration,
    backoff: Backoff,
}

impl<'a> FloodRun<'a> {
    fn new(flood: &'a FloodPlan) -> anyhow::Result<Self> {
        anyhow::ensure!(!flood.endpoints.is_empty() && flood.connections > 0, "a flood needs a connection");
        flood.request.check_keys(&flood.keys)?;
        let link = |line| FloodConnection {
            line: Some(line),
            deadlines: VecDeque::new(),
            reopen_at: Duration::ZERO,
            backoff: BACKOFF,
        };
        Ok(Self {
            flood,
            links: (0..flood.connections).map(|number| flood.connect(number).map(link)).collect::<Result<_, _>>()?,
            picker: KeyPicker::new(&flood.keys, Distribution::Uniform, flood.seed, 0, 1),
            turn: 0,
            waiting: VecDeque::new(),
            tally: FloodStats::new(flood.warmup..flood.warmup + flood.duration),
            start: Instant::now(),
        })
    }

    fn receive(&mut self) {
        let mut ended = Vec::new();
        for link in &mut self.links {
            while let Some(line) = &mut link.line {
                let has_more = line.receive(&mut ended);
                let now = self.start.elapsed();
                for call in ended.drain(..) {
                    link.backoff = BACKOFF;
                    self.tally.end(now, outcome(self.flood, &call, now));
                }
                match has_more {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => link.lose(&error, now, &mut self.tally),
                }
            }
        }
    }

    fn expire(&mut self, now: Duration) {
        while self.waiting.front().is_some_and(|due| *due + self.flood.deadline <= now) {
            self.waiting.pop_front();
            self.tally.end(now, FloodOutcome::TimedOut);
        }
        for FloodConnection { line, deadlines, .. } in &mut self.links {
            while let Some(&(_, stream)) = deadlines.front().filter(|(deadline, _)| *deadline <= now) {
                deadlines.pop_front();
                if line.as_mut().is_some_and(|line| line.http.cancel(stream)) {
                    self.tally.end(now, FloodOutcome::TimedOut);
                }
            }
        }
    }

    /// Queues the requests that are due by now, and before `end`.
    fn offer(&mut self, now: Duration, end: Duration) {
        loop {
            let counts = &self.tally.whole.counts;
            let due = match self.flood.pace {
                FloodPace::Rate(rate) => Duration::try_from_secs_f64(counts.due as f64 / rate).ok(),
                FloodPace::Clients(clients) => (counts.in_progress() < clients as u64).then_some(now),
            };
            let Some(due) = due.filter(|due| *due <= now && *due < end) else { return };
            self.tally.offer(due, now);
            self.waiting.push_back(due);
        }
    }

    /// Sends until no request waits, or no connection takes any more.
    fn send(&mut self, now: Duration) {
        self.reopen(now);
        loop {
            self.dispatch(now);
            for link in &mut self.links {
                if let Some(Err(error)) = link.line.as_mut().map(LightConnection::send) {
                    link.lose(&error, now, &mut self.tally);
                }
            }
            let mut lines = self.links.iter().filter_map(|link| link.line.as_ref());
            if self.waiting.is_empty() || !lines.any(|line| line.http.has_room()) {
                return;
            }
        }
    }

    /// Gives waiting requests to the connections that have room, in turn. A call's `caller` is its due time in microseconds.
    fn dispatch(&mut self, now: Duration) {
        let mut skipped = 0;
        while skipped < self.links.len()
            && let Some(&due) = self.waiting.front()
        {
            self.turn = (self.turn + 1) % self.links.len();
            let FloodConnection { line, deadlines, .. } = &mut self.links[self.turn];
            let Some(line) = line.as_mut().filter(|line| line.http.has_room()) else {
                skipped += 1;
                continue;
            };
            let request = http2::request(|out| self.flood.request.write(&mut self.picker, out));
            let deadline = due + self.flood.deadline;
            let stream = line.http.start(due.as_micros() as usize, request, deadline.saturating_sub(now));
            deadlines.push_back((deadline, stream));
            self.waiting.pop_front();
            self.tally.send(now);
            skipped = 0;
        }
    }

    fn reopen(&mut self, now: Duration) {
        for (number, link) in self.links.iter_mut().enumerate() {
            if link.line.is_none() && link.reopen_at <= now {
                match self.flood.connect(number) {
                    Ok(line) => link.line = Some(line),
                    Err(error) => link.lose(&error, now, &mut self.tally),
                }
            }
        }
    }
}

impl FloodConnection {
    /// The connection has broken, or could not be opened.
    fn lose(&mut self, error: &anyhow::Error, now: Duration, tally: &mut FloodStats) {
        let calls = self.line.take().map_or(0, |line| line.http.calls());
        tally.lose(now, calls as u64, format!("{error:#}"));
        self.deadlines.clear();
        self.reopen_at = now + self.backoff.advance();
    }
}

/// What a response means that was read at `now`.
fn outcome(flood: &FloodPlan, call: &EndedCall, now: Duration) -> FloodOutcome {
    let latency = now.saturating_sub(Duration::from_micros(call.caller as u64));
    if latency >= flood.deadline {
        return FloodOutcome::TimedOut;
    }
    if let Some(status) = call.error() {
        return FloodOutcome::of(status);
    }
    match call.message().and_then(|response| flood.request.check(response)) {
        Ok(()) => FloodOutcome::Served(latency),
        Err(status) => FloodOutcome::of(&status),
    }
}
