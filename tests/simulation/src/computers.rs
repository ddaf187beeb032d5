//! The computers of a simulation and their clocks. Each has a runtime of its own, whose time advances only during its turns. It gets a turn
//! when something arrives for it, and every few milliseconds for its timers.
//!
//! ```text
//!   ┌► the next moment at which something arrives, or the next patrol
//!   │    each computer that it concerns, in any order:
//!   │      its clock goes there, timer by timer ──► what has arrived ──► all its tasks, until none has anything to do
//!   └──────────────────────────────────────────────────────────────────────┘
//! ```

use std::cell::Cell;
use std::error::Error;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use braid_judges::Random;
use futures::FutureExt;
use futures::task::AtomicWaker;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, advance, sleep_until};

use crate::machine;
use crate::net::{self, ComputerId};

/// How a computer's program ends.
pub type ComputerExit = Result<(), Box<dyn Error>>;
type ComputerProgram = Pin<Box<dyn Future<Output = ComputerExit>>>;

/// The computer of all clients.
pub const CLIENTS: ComputerId = 0;
/// A computer gets a turn after this many milliseconds even if nothing has arrived. What its timers send meanwhile leaves then.
const PATROL: u64 = 5;

thread_local! {
    /// The computer whose turn it is.
    static HERE: Cell<Option<CurrentComputer>> = const { Cell::new(None) };
    /// Milliseconds that the simulation has lasted.
    static NOW: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone, Copy)]
struct CurrentComputer {
    computer: ComputerId,
    /// When it was started: in the simulation, plus its hidden pauses since, and by its own clock.
    begun: Duration,
    origin: Instant,
    /// For how long it has been paused, in all its starts. Its clocks have not counted that time.
    hidden: Duration,
}

/// The computer whose turn it is.
pub fn current() -> Option<ComputerId> {
    HERE.get().map(|here| here.computer)
}

/// How long the simulation has lasted, as the calling computer sees it.
pub fn elapsed() -> Duration {
    HERE.get().map_or(Duration::from_millis(NOW.get()), |here| here.begun + here.origin.elapsed())
}

/// The same without the pauses that were hidden from the calling computer's clocks.
pub fn counted() -> Duration {
    elapsed() - HERE.get().map_or(Duration::ZERO, |here| here.hidden)
}

/// All computers. 0 is the clients', the servers begin with 1.
pub struct Computers<'a> {
    computers: Vec<Computer<'a>>,
    random: Random,
    patrol: u64,
    /// See [`Self::allow_pauses`].
    allows_pauses: bool,
}

struct Computer<'a> {
    start: Box<dyn Fn() -> ComputerProgram + 'a>,
    running: Option<ComputerRuntime>,
    /// It runs no tasks, but its clock continues.
    frozen: bool,
    /// Since when it is frozen together with its clocks.
    paused_since: Option<Duration>,
    /// See [`CurrentComputer::hidden`].
    hidden: Duration,
}

impl<'a> Computers<'a> {
    /// Starts without computers. `seed` decides their order when several have work.
    pub fn new(seed: u64) -> Self {
        NOW.set(0);
        Self { computers: Vec::new(), random: Random::new(seed, 10_000), patrol: 0, allows_pauses: false }
    }

    /// Computers that start from now on can be [paused](Self::pause) between any two polls of their tasks. That is slower.
    pub fn allow_pauses(&mut self) {
        self.allows_pauses = true;
    }

    /// Adds a computer. Each time it is started, it runs the future that `start` returns.
    pub fn add<F: Future<Output = ComputerExit> + 'static>(&mut self, start: impl Fn() -> F + 'a) {
        // `panics` has already recorded a panic.
        let program = move || AssertUnwindSafe(start()).catch_unwind().map(|ended| ended.unwrap_or(Ok(())));
        self.computers.push(Computer {
            start: Box::new(move || Box::pin(program())),
            running: None,
            frozen: false,
            paused_since: None,
            hidden: Duration::ZERO,
        });
        self.start(self.computers.len() as ComputerId - 1);
    }

    /// Starts a computer that is down.
    pub fn start(&mut self, computer: ComputerId) {
        let Computer { start, running, frozen, paused_since, hidden } = &mut self.computers[computer as usize];
        assert!(running.is_none(), "computer {computer} runs");
        (*frozen, *paused_since) = (false, None);
        net::start(computer);
        *running = Some(ComputerRuntime::new(computer, start(), *hidden, self.allows_pauses));
    }

    /// Ends everything that runs on a computer.
    pub fn kill(&mut self, computer: ComputerId) {
        if let Some(running) = self.computers[computer as usize].running.take() {
            net::kill(computer);
            running.end();
        }
    }

    /// Freezes a computer, like a process that is suspended or a virtual machine that is moved.
    pub fn freeze(&mut self, computer: ComputerId) {
        self.computers[computer as usize].frozen = true;
    }

    /// Resumes a frozen computer, if it runs. For its tasks, the clock jumps.
    pub fn thaw(&mut self, computer: ComputerId) {
        let computer = &mut self.computers[computer as usize];
        if std::mem::take(&mut computer.frozen)
            && let Some(running) = &mut computer.running
        {
            running.jumps = true;
        }
    }

    /// Pauses a computer together with its clocks, after its tasks were polled so many more times. That is usually in the middle of a turn,
    /// between what one task has checked and what the next does. A pause within a poll would be no different, because no other computer
    /// could tell it from one before or after that poll.
    pub fn pause(&mut self, computer: ComputerId, polls: u64) {
        if let Some(running) = &mut self.computers[computer as usize].running {
            running.polls_until_pause = Some(polls);
        }
    }

    /// Whether the pause of a computer has begun.
    pub fn is_paused(&self, computer: ComputerId) -> bool {
        self.computers[computer as usize].paused_since.is_some()
    }

    /// Ends the pause of a computer. Its clocks continue where they have stopped.
    pub fn resume(&mut self, computer: ComputerId) {
        let now = self.elapsed();
        let Computer { running, frozen, paused_since, hidden, .. } = &mut self.computers[computer as usize];
        let length = paused_since.take().map_or(Duration::ZERO, |since| now - since);
        (*frozen, *hidden) = (false, *hidden + length);
        if let Some(running) = running {
            running.polls_until_pause = None;
            running.here = CurrentComputer { begun: running.here.begun + length, hidden: *hidden, ..running.here };
        }
    }

    /// How long it has lasted.
    pub fn elapsed(&self) -> Duration {
        Duration::from_millis(NOW.get())
    }

    /// Advances to the next moment at which a computer has work. Returns whether the clients have finished.
    ///
    /// # Errors
    /// A computer's program has failed.
    pub fn step(&mut self) -> Result<bool, String> {
        let awake = |computer: ComputerId| !self.computers[computer as usize].frozen;
        let now = net::next_arrival(awake).map_or(self.patrol, |at| at.min(self.patrol)).max(NOW.get());
        NOW.set(now);
        let mut due: Vec<ComputerId> = net::advance_to(now).into_iter().collect();
        if now == self.patrol {
            self.patrol += PATROL;
            due = (0..self.computers.len() as ComputerId).collect();
        }
        due.retain(|computer| !self.computers[*computer as usize].frozen);
        for last in (1..due.len()).rev() {
            due.swap(last, self.random.below(last as u64 + 1) as usize);
        }
        for computer in due {
            if let Computer { running: Some(running), frozen, paused_since, .. } =
                &mut self.computers[computer as usize]
            {
                running.step(now).map_err(|error| format!("computer {computer}: {error}"))?;
                if running.polls_until_pause == Some(0) {
                    (*frozen, *paused_since) = (true, Some(Duration::from_millis(now)));
                }
            } else {
                net::arrive(computer);
            }
        }
        Ok(self.computers[0].running.as_ref().is_none_or(|clients| clients.program.is_none()))
    }
}

impl Drop for Computers<'_> {
    fn drop(&mut self) {
        (0..self.computers.len() as ComputerId).for_each(|computer| self.kill(computer));
        net::end();
    }
}

/// What runs on a computer.
struct ComputerRuntime {
    runtime: Runtime,
    here: CurrentComputer,
    /// `None`: it has ended.
    program: Option<ComputerProgram>,
    rest: Arc<IdleSignal>,
    /// It was frozen, so its clock jumps at its next turn.
    jumps: bool,
    /// See [`Computers::pause`].
    polls_until_pause: Option<u64>,
}

/// Tells when no task has anything to do.
#[derive(Default)]
struct IdleSignal {
    wanted: AtomicBool,
    is_there: AtomicBool,
    waker: AtomicWaker,
}

impl IdleSignal {
    /// Called when the runtime is about to advance its time.
    fn on_idle(&self) {
        if self.wanted.load(Ordering::Relaxed) {
            self.is_there.store(true, Ordering::Relaxed);
            self.waker.wake();
        }
    }
}

impl ComputerRuntime {
    fn new(computer: ComputerId, program: ComputerProgram, hidden: Duration, allows_pauses: bool) -> Self {
        let rest = Arc::<IdleSignal>::default();
        let resting = Arc::clone(&rest);
        let mut runtime = Builder::new_current_thread();
        runtime.enable_time().start_paused(true).on_thread_park(move || resting.on_idle());
        if allows_pauses {
            // The future that `step` blocks on can then run after every task.
            runtime.event_interval(1);
        }
        let runtime = runtime.build().expect("a runtime without threads and files");
        let origin = runtime.block_on(async { Instant::now() });
        let here = CurrentComputer { computer, begun: Duration::from_millis(NOW.get()), origin, hidden };
        Self { runtime, here, program: Some(program), rest, jumps: false, polls_until_pause: None }
    }

    fn step(&mut self, now: u64) -> ComputerExit {
        HERE.set(Some(self.here));
        machine::set_time(Duration::from_millis(now) - self.here.hidden);
        let until = self.here.origin + Duration::from_millis(now).saturating_sub(self.here.begun);
        let Self { runtime, program, rest, jumps, polls_until_pause, .. } = self;
        if std::mem::take(jumps) {
            runtime.block_on(async { advance(until.saturating_duration_since(Instant::now())).await });
        }
        let mut outcome = Ok(());
        let mut go_on = |context: &mut Context<'_>| {
            if let Some(Poll::Ready(ended)) = program.as_mut().map(|running| running.as_mut().poll(context)) {
                *program = None;
                outcome = ended;
            }
        };
        runtime.block_on(async {
            let mut there = pin!(sleep_until(until));
            poll_fn(|context| {
                go_on(context);
                there.as_mut().poll(context)
            })
            .await;
        });
        net::arrive(self.here.computer);
        rest.wanted.store(true, Ordering::Relaxed);
        runtime.block_on(poll_fn(|context| {
            go_on(context);
            rest.waker.register(context.waker());
            if rest.is_there.swap(false, Ordering::Relaxed) || *polls_until_pause == Some(0) {
                return Poll::Ready(());
            }
            if let Some(polls) = polls_until_pause {
                *polls -= 1;
                context.waker().wake_by_ref();
            }
            Poll::Pending
        }));
        rest.wanted.store(false, Ordering::Relaxed);
        // The result of a process that has crashed during this turn is ignored.
        let is_heard = !net::is_muted();
        HERE.set(None);
        if is_heard { outcome } else { Ok(()) }
    }

    fn end(self) {
        let Self { runtime, here, program, .. } = self;
        HERE.set(Some(here));
        {
            let _in = runtime.enter();
            drop(program);
        }
        drop(runtime);
        HERE.set(None);
    }
}
