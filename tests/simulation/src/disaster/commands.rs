//! Runs `braid backup` and `braid restore` from their command lines. Each runs on a computer of its own, so a kill ends all its tasks.

use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use braid_backup::args::backup::BackupArgs;
use braid_backup::args::restore::RestoreArgs;
use braid_backup::simulated::SimulatedCommandEnv;
use braid_backup::{CommandFuture, ProgramHooks};
use braid_command::stop::StopSignal;
use braid_proto::url::Url;
use clap::Parser;
use object_store::ObjectStore;
use tokio::sync::watch;

use super::bucket::SimBucket;
use super::{Outcome, within};
use crate::computers::{self, ComputerExit, Computers};
use crate::net::ComputerId;

/// A command that ends by itself does so within this time.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(420);

/// A computer for commands. It runs one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Terminal {
    BackupFollow,
    /// `backup create` and `backup prune`.
    BackupJob,
    RestoreFollow,
    /// A restore, a promotion or an import.
    Restore,
}

const TERMINALS: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    Success,
    /// With its error.
    Failure(String),
    Killed,
}

/// One run of a command.
pub struct Process {
    line: String,
    output: RefCell<String>,
    exit: RefCell<Option<Exit>>,
    signal: (watch::Sender<bool>, StopSignal),
}

pub struct Commands {
    /// The computer of the first terminal.
    first: ComputerId,
    bucket: SimBucket,
    /// What each terminal's computer runs, and what it is to run next.
    running: [RefCell<Option<Rc<Process>>>; TERMINALS],
    latest: [RefCell<Option<Rc<Process>>>; TERMINALS],
    /// A hash of all output, and its times.
    trace: Cell<u64>,
}

#[derive(Parser)]
enum CommandLine {
    Backup(Box<BackupArgs>),
    Restore(Box<RestoreArgs>),
}

impl Commands {
    pub fn new(first: ComputerId, bucket: SimBucket) -> Self {
        Self { first, bucket, running: Default::default(), latest: Default::default(), trace: Cell::new(0) }
    }

    pub fn add_to<'a>(&'a self, computers: &mut Computers<'a>) {
        for (running, computer) in self.running.iter().zip(self.first..) {
            computers.add(move || run(running.borrow().clone()));
            computers.kill(computer);
        }
    }

    /// Ends the computers whose process has ended, and starts those that have a new one.
    pub fn switch(&self, computers: &mut Computers<'_>) {
        for ((running, latest), computer) in self.running.iter().zip(&self.latest).zip(self.first..) {
            if running.borrow().as_ref().is_some_and(|process| process.exit().is_some()) {
                computers.kill(computer);
                running.take();
            }
            if running.borrow().is_none() && latest.borrow().as_ref().is_some_and(|process| process.exit().is_none()) {
                running.replace(latest.borrow().clone());
                computers.start(computer);
            }
        }
    }

    /// Starts `braid` with the arguments in `line`. Kills the terminal's previous command, if that still runs.
    pub fn start(&self, terminal: Terminal, line: String) -> Rc<Process> {
        self.kill(terminal);
        tracing::info!(at = ?computers::elapsed(), "$ braid {line}");
        let process = Rc::new(Process {
            line,
            output: RefCell::default(),
            exit: RefCell::default(),
            signal: StopSignal::manual(),
        });
        self.latest[terminal as usize].replace(Some(Rc::clone(&process)));
        process
    }

    pub fn latest(&self, terminal: Terminal) -> Option<Rc<Process>> {
        self.latest[terminal as usize].borrow().clone()
    }

    pub fn kill(&self, terminal: Terminal) {
        self.latest(terminal).inspect(|process| process.kill());
    }

    pub fn trace(&self) -> u64 {
        self.trace.get()
    }
}

impl SimulatedCommandEnv for Commands {
    fn bucket(&self, name: &str) -> Arc<dyn ObjectStore> {
        Arc::new(self.bucket.named(name))
    }

    fn print(&self, line: &str) {
        let computer = computers::current().expect("only commands print");
        let running = self.running[(computer - self.first) as usize].borrow();
        let process = running.as_ref().expect("its computer runs");
        tracing::info!(at = ?computers::elapsed(), "{}: {line}", process.name());
        process.output.borrow_mut().extend([line, "\n"]);
        let mut trace = DefaultHasher::new();
        (self.trace.get(), computers::elapsed(), line).hash(&mut trace);
        self.trace.set(trace.finish());
    }
}

async fn run(process: Option<Rc<Process>>) -> ComputerExit {
    let Some(process) = process else { return Ok(()) };
    let arguments = process.line.split_whitespace().map(|word| word.trim_matches('\''));
    let ended = match CommandLine::try_parse_from(["braid"].into_iter().chain(arguments))? {
        CommandLine::Backup(args) => braid_backup::run_backup(&*process, *args).await,
        CommandLine::Restore(args) => braid_backup::run_restore(&*process, *args).await,
    };
    process.end(ended.map_or_else(|error| Exit::Failure(format!("{error:#}")), |()| Exit::Success));
    Ok(())
}

impl Process {
    /// `None` while it runs.
    pub fn exit(&self) -> Option<Exit> {
        self.exit.borrow().clone()
    }

    pub fn output(&self) -> String {
        self.output.borrow().clone()
    }

    pub fn has_flag(&self, flag: &str) -> bool {
        self.line.split_whitespace().any(|word| word == flag)
    }

    pub async fn wait(&self) -> Outcome<Exit> {
        within(COMMAND_TIMEOUT, || self.exit().is_some()).await;
        self.exit().ok_or_else(|| format!("`braid {}` never ends: {}", self.line, self.output()))
    }

    pub fn kill(&self) {
        self.end(Exit::Killed);
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        tracing::info!(at = ?computers::elapsed(), "{} is asked to stop", self.name());
        self.signal.0.send_replace(true);
    }

    pub fn was_terminated(&self) -> bool {
        *self.signal.0.borrow()
    }

    fn end(&self, exit: Exit) {
        if self.exit().is_none() {
            tracing::info!(at = ?computers::elapsed(), "{} ends: {exit:?}", self.name());
            self.exit.replace(Some(exit));
        }
    }

    /// Its command line without the connection flags.
    fn name(&self) -> &str {
        self.line.split(" --endpoints").next().unwrap_or_default()
    }
}

impl ProgramHooks for Process {
    fn stop_on_signals(&self) -> io::Result<StopSignal> {
        Ok(self.signal.1.clone())
    }

    fn start_metrics<'a>(&self, _: &'a [Url], _: &'a StopSignal) -> CommandFuture<'a> {
        Box::pin(async { anyhow::bail!("the simulation serves no metrics") })
    }

    fn serve_cluster<'a>(&self, _: &'a Url, _: PathBuf) -> CommandFuture<'a> {
        Box::pin(async { anyhow::bail!("the simulation has no --branch") })
    }
}

/// The number that follows the last `words` in `text` that a number follows.
pub fn number_after(text: &str, words: &str) -> Option<i64> {
    let number =
        |(at, _): (usize, &str)| text[at + words.len()..].split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
    text.rmatch_indices(words).find_map(number)
}
