//! Disaster recovery: the real `braid backup` and `braid restore`, between two clusters and a bucket.
//!
//! ```text
//!   writer ──► source ──► backup create, follow, prune ──► bucket ──► (its replica) ──► restore, --follow ──► target ◄── probes
//!      └──► the source's histories ──────────────────── compared once the target opens ─────────────────────────┘
//! ```
//!
//! The `operator` fills the target once or twice, and deals `faults` meanwhile. These things must hold:
//!
//! 1. A cluster that opens equals its source at the revision that the command has named (`opened`).
//! 2. A closed cluster gives no client any data (`probes`).
//! 3. No revision is reused, no revoked token works again, and no lease from before a loss is renewed (`opened`, `source_faults`).
//! 4. A watch never continues across lost writes (`watch`).
//! 5. Once the faults end, a standby catches up or says why it cannot, and its `health` is true (`standby`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_host::memory_disk::unmount_all;
use braid_judges::{Random, Violation};
use tokio::time::{Instant, sleep};

use crate::computers::{self, ComputerExit, Computers};
use crate::setup::MINUTE;
use crate::{SimReport, SimSetup, crash, machine, net, panics, seeded_random, yield_budget};

mod bucket;
mod commands;
mod faults;
mod history;
mod opened;
mod operator;
mod plan;
mod probes;
mod session;
mod site;
mod source_faults;
mod standby;
mod state;
mod watch;
mod writer;

use bucket::SimBucket;
use commands::Commands;
use history::Histories;
use plan::DisasterPlan;
use site::Site;
use writer::Writer;

/// Pause between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// No run takes this long, unless it is stuck.
const RUN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// An error says why the scenario cannot continue.
type Outcome<T = ()> = Result<T, String>;

/// The two sites, and all that the operator and the clients know.
struct Disaster {
    plan: DisasterPlan,
    random: RefCell<Random>,
    source: Site,
    target: Site,
    bucket: SimBucket,
    commands: Rc<Commands>,
    writer: Writer,
    histories: RefCell<Histories>,
    filling: RefCell<operator::Filling>,
    /// The highest revision that a client has seen in either site.
    highest: Cell<i64>,
    faults: Cell<u32>,
    violations: RefCell<Vec<Violation>>,
    /// The violations so far, without their times.
    reported: RefCell<BTreeSet<String>>,
}

/// Runs the scenario of `setup`'s seed in this thread. `turns` counts the steps of simulated time.
pub(crate) fn run(setup: SimSetup, turns: &AtomicU64) -> SimReport {
    let dir = tempfile::tempdir().expect("a temporary folder");
    seeded_random::set_seed(setup.seed);
    let _machines = machine::enter(&setup);
    panics::listen();
    yield_budget::begin();
    crash::begin();
    net::begin(setup.seed, setup.latency.as_millis() as u64, setup.step.as_millis() as u64);
    let disaster = Rc::new(Disaster::new(setup.seed, dir.path()));
    braid_backup::simulated::simulate(Some(Rc::clone(&disaster.commands) as _));
    let stuck = play(&disaster, setup.seed, turns).err();
    braid_backup::simulated::simulate(None);
    let lasted = computers::elapsed();
    unmount_all();
    let mut violations = disaster.violations.take();
    violations.extend(panics::messages().into_iter().map(|text| Violation { property: "panic", text }));
    SimReport { setup, violations, stuck, lasted, faults: disaster.faults.get(), trace: disaster.commands.trace() }
}

/// Turns a seed's setup into this scenario, whose servers have their usual limits and timeouts.
pub fn preset(setup: SimSetup) -> SimSetup {
    let threads = setup.threads.min(Duration::from_millis(8));
    SimSetup { disaster: true, rights: false, threads, small: false, lists: false, minute: MINUTE, cpu: None, ..setup }
}

/// Runs the computers, and starts and kills them as the operator wants.
fn play(disaster: &Rc<Disaster>, seed: u64, turns: &AtomicU64) -> Outcome {
    let mut computers = Computers::new(seed);
    computers.add(|| Rc::clone(disaster).run_clients());
    disaster.source.add_to(&mut computers);
    disaster.target.add_to(&mut computers);
    disaster.commands.add_to(&mut computers);
    while !computers.step()? && !panics::any() {
        turns.fetch_add(1, Ordering::Relaxed);
        disaster.source.switch(&mut computers);
        disaster.target.switch(&mut computers);
        disaster.commands.switch(&mut computers);
        if computers.elapsed() > RUN_TIMEOUT {
            return Err(format!("the operator still waits after {RUN_TIMEOUT:?}"));
        }
    }
    Ok(())
}

impl Disaster {
    fn new(seed: u64, dir: &Path) -> Self {
        let plan = DisasterPlan::of(seed);
        let source = Site::new("source", dir, 0, plan.source, plan.has_jwt);
        let target = Site::new("target", dir, source.last(), plan.target, plan.has_jwt);
        let bucket = SimBucket::new(seed);
        Self {
            commands: Rc::new(Commands::new(target.last() + 1, bucket.clone())),
            random: RefCell::new(Random::new(seed, 41_000)),
            plan,
            source,
            target,
            bucket,
            writer: Writer::default(),
            histories: RefCell::default(),
            filling: RefCell::default(),
            highest: Cell::new(0),
            faults: Cell::new(0),
            violations: RefCell::default(),
            reported: RefCell::default(),
        }
    }

    async fn run_clients(self: Rc<Self>) -> ComputerExit {
        tracing::info!(plan = ?self.plan, "the scenario begins");
        self.set_up_source().await?;
        tokio::select! {
            biased;
            ended = Box::pin(self.operate()) => ended?,
            ended = Box::pin(self.keep_writing()) => ended?,
            () = Box::pin(self.keep_leases_alive()) => {}
        }
        Ok(())
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Sleeps for less than so many milliseconds.
    async fn wait_up_to(&self, millis: u64) {
        sleep(Duration::from_millis(self.below(millis))).await;
    }

    /// Records a violation, unless it has the text of an earlier one.
    fn violated(&self, property: &'static str, text: String) {
        if self.reported.borrow_mut().insert(text.clone()) {
            tracing::warn!(property, text, "violation");
            let text = format!("{text}, at {:?}", computers::elapsed());
            self.violations.borrow_mut().push(Violation { property, text });
        }
    }
}

/// Waits for at most `limit` until `is_done`, and returns whether it is.
async fn within(limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let begun = Instant::now();
    while !is_done() && begun.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
    }
    is_done()
}
