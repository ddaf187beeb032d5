//! One run of a simulated cluster, from its first start to the judges' verdict.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fmt, panic, thread};

use braid_host::memory_disk::unmount_all;
use braid_judges::serializability::WorkloadKeys;
use braid_judges::{HistoryRecorder, Violation};
use braid_proto::key::user_key;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::client::Book;
use crate::computers::{Computers, Outcome};
use crate::counters::Counters;
use crate::destructions::Destructions;
use crate::faults::{FaultScenario, Faults, Handicap, Struck};
use crate::identities::Identities;
use crate::leases::Leases;
use crate::scene::Scene;
use crate::server::{Folder, Machine, name};
use crate::setup::{MINUTE, Setup};
use crate::{chance, crash, holes, machine, memory, net, panics, work};

/// A cluster without faults has finished all requests by then. The final checks have as long again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// The same if messages to a server are late, or disks or threads are slow. A transaction over several regions then takes a second.
const FINISH_TIMEOUT_LATE: Duration = Duration::from_secs(120);
/// The same if the cluster [crawls](Book::crawls), or its disks are filled.
const FINISH_TIMEOUT_CRAWLING: Duration = Duration::from_secs(360);
/// Far more real time than one step of a simulation takes, even on a busy machine.
const ENDLESS: Duration = Duration::from_secs(60);
/// Faults end after this time, even if clients have not finished.
const TROUBLES: Duration = Duration::from_secs(15);

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    pub setup: Setup,
    /// What must not have happened.
    pub violations: Vec<Violation>,
    /// Why it did not finish.
    pub stuck: Option<String>,
    /// Its length in simulated time.
    pub lasted: Duration,
    /// The number of injected faults.
    pub faults: u32,
    /// A hash of everything that clients saw, and when. Equal seeds have equal hashes, each in a process of its own.
    pub trace: u64,
}

impl Report {
    /// Whether nothing is wrong.
    pub fn is_well(&self) -> bool {
        self.violations.is_empty() && self.stuck.is_none()
    }

    /// Describes what is wrong, each thing on new lines.
    pub fn findings(&self) -> String {
        let stuck = self.stuck.iter().map(|why| format!("  no progress: {why}\n"));
        self.violations.iter().map(|violation| format!("  {violation}\n")).chain(stuck).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {}: {:?} simulated, {} faults, trace {:016x}",
            self.setup.seed, self.lasted, self.faults, self.trace
        )?;
        if self.is_well() { Ok(()) } else { writeln!(f, "{}  {:?}", self.findings(), self.setup) }
    }
}

/// Runs what `setup` says.
///
/// # Panics
/// The machine has no room for small files, or for another thread.
pub fn run(setup: Setup) -> Report {
    let (sender, receiver) = mpsc::sync_channel(1);
    let turns = Arc::<AtomicU64>::default();
    let running = thread::spawn({
        let (setup, turns) = (setup.clone(), Arc::clone(&turns));
        move || _ = sender.send(run_here(setup, &turns))
    });
    let ended = loop {
        let before = turns.load(Ordering::Relaxed);
        match receiver.recv_timeout(ENDLESS) {
            Err(RecvTimeoutError::Timeout) if turns.load(Ordering::Relaxed) != before => {}
            ended => break ended,
        }
    };
    match ended {
        Ok(report) => report,
        Err(RecvTimeoutError::Disconnected) => panic::resume_unwind(running.join().expect_err("it has said nothing")),
        Err(RecvTimeoutError::Timeout) => Report {
            setup,
            violations: Vec::new(),
            stuck: Some("somebody works without end, and time stands still".to_owned()),
            lasted: Duration::ZERO,
            faults: 0,
            trace: 0,
        },
    }
}

/// `turns` counts the steps of simulated time.
fn run_here(setup: Setup, turns: &AtomicU64) -> Report {
    // Before the seed applies: finding a free name may take random numbers.
    let dir = tempfile::tempdir().expect("a temporary folder");
    chance::follows(setup.seed);
    let _machines = machine::enter(&setup);
    let counters = Counters::default();
    let _counted = metrics::set_default_local_recorder(&counters);
    panics::listen();
    work::begin();
    crash::begin();
    net::begin(setup.seed, setup.latency.as_millis() as u64, setup.step.as_millis() as u64);
    net::comes_late(setup.late);
    let mut computers = Computers::new(setup.seed);
    let book = start_clients(&mut computers, &setup);
    let machines = start_servers(&mut computers, &setup, dir.path());
    book.scene.set(machines.clone());
    for slow in setup.slow_disks.iter().map(|(slow, _)| *slow).chain(setup.late.map(|late| late.to)) {
        book.scene.history.borrow_mut().harm(slow, slow, Duration::MAX);
    }
    Faults::before_first_start(&setup, &machines);
    let (mut faults, mut leases, mut destructions) = (Faults::new(&setup), Leases::default(), Destructions::default());
    let troubles = TROUBLES
        + setup.outage.map_or(Duration::ZERO, |outage| outage.length)
        + setup.handicap.map_or(Duration::ZERO, |_| Handicap::LENGTH)
        + setup.scenario.map_or(Duration::ZERO, FaultScenario::length);
    let mut identities = Identities::default();
    let check = |computers: &Computers<'_>| {
        leases.check(computers, &machines);
        destructions.check(&book.scene);
        book.scene.note_leaders(computers.elapsed());
        identities.check(computers.elapsed(), &machines);
    };
    let finish_timeout = finish_timeout(&setup, &book);
    let ended = go_on((&mut computers, turns), &machines, &book, (&mut faults, troubles), finish_timeout, check);
    let (lasted, dealt) = (computers.elapsed(), faults.dealt);
    let kept = memory::judge(setup.processes());
    drop(computers);
    let (destroyed, has_ended) = (destructions.found(&book.scene), book.scene.has_ended());
    unmount_all();
    let mut record = Rc::into_inner(book.record).expect("all clients have gone").into_inner();
    counters.lost_regions().into_iter().for_each(|at| record.lost_region(at));
    let trace = trace(&record);
    let mut violations = book.untrue.take();
    violations.extend(panics::messages().into_iter().map(|text| Violation { property: "panic", text }));
    violations.extend(kept.into_iter().map(|text| Violation { property: "memory", text }));
    violations.extend(work::found().into_iter().map(|text| Violation { property: "held up", text }));
    violations.extend(leases.found().map(|text| Violation { property: "two leases", text }));
    violations.extend(identities.violations());
    violations.extend(crate::rejections::violation());
    let forgotten = crash::forgotten().into_iter();
    violations.extend(forgotten.map(|text| Violation { property: "forgotten boundary", text }));
    violations.extend(destroyed.into_iter().map(|text| Violation { property: "destroyed replica", text }));
    let mut report = Report { setup, violations, stuck: ended.err(), lasted, faults: dealt, trace };
    if report.stuck.is_none() {
        let hidden = holes::hidden(record.history());
        match record.judge() {
            Ok(verdict) => {
                report.violations.extend(verdict.violations);
                // A process that is killed cannot count the revisions that it was about to use.
                let uncounted = holes::uncounted(verdict.holes.saturating_sub(hidden), counters.holes());
                report.violations.extend(uncounted.filter(|_| !has_ended));
            }
            Err(error) => report.stuck = Some(format!("it cannot be judged: {error}")),
        }
    }
    report
}

fn finish_timeout(setup: &Setup, book: &Book) -> Duration {
    if book.crawls || !setup.disks.is_empty() {
        return FINISH_TIMEOUT_CRAWLING;
    }
    let is_slow = setup.late.is_some() || !setup.slow_disks.is_empty() || book.applies_late;
    if is_slow { FINISH_TIMEOUT_LATE } else { FINISH_TIMEOUT }
}

fn start_servers(computers: &mut Computers<'_>, setup: &Setup, dir: &Path) -> Vec<Arc<Machine>> {
    let server = |number| {
        Arc::new(Machine {
            number,
            servers: setup.servers,
            has_one_port: setup.has_one_port(),
            is_bare: setup.bare_server() == Some(number),
            cuts: setup.cuts.iter().map(|key| user_key(key.as_bytes())).collect(),
            folder: Mutex::new(Folder::new(dir.join(name(number)))),
            clock: setup.drift.then(|| machine::rate(setup.seed, number)),
            slow_disk: setup.slow_disks.iter().find(|(slow, _)| *slow == number).map(|(_, write)| *write),
            disk_bytes: setup.disks.get(number as usize - 1).copied(),
            speed: setup.flood.map(|flood| flood.rate).or(setup.workday.and_then(|day| day.delay.speed())),
            admits_everything: setup.workday.is_some_and(|day| !day.admission_control),
            bug: setup.bug,
            scenario: setup.scenario,
            ..Machine::default()
        })
    };
    let machines: Vec<Arc<Machine>> = (1..=setup.processes()).map(server).collect();
    for machine in &machines {
        let machine = Arc::clone(machine);
        computers.add(move || Arc::clone(&machine).run());
    }
    machines
}

/// Starts all clients, and a witness that reads at the end what the judges need.
fn start_clients(computers: &mut Computers<'_>, setup: &Setup) -> Book {
    let (seed, prefixes) = (setup.seed, Setup::prefixes().map(str::to_owned));
    let keys = WorkloadKeys::new(&prefixes, 3).expect("prefixes that differ");
    let mut record = HistoryRecorder::new(1);
    record.accounts(keys.accounts());
    let beside =
        [setup.leases, setup.compactions.is_some(), setup.lists, setup.races, setup.splits, setup.relays, setup.bulk]
            .map(u32::from)
            .iter()
            .sum::<u32>();
    let applies_late = setup.threads > Duration::from_millis(100);
    let book = Book {
        record: Rc::new(RefCell::new(record)),
        busy: Rc::new(RefCell::new(setup.clients)),
        // The auditor and the watch probe always run.
        beside: Rc::new(RefCell::new(2 + setup.watchers + beside)),
        begun: Rc::default(),
        healed: Rc::default(),
        servers: setup.servers,
        separate_proxy: setup.separate.then(|| setup.processes()),
        bare: setup.bare_server(),
        favourite: setup.favourite,
        applies_late,
        locks_are_scarce: setup.small,
        bulk_work: Rc::default(),
        crawls: applies_late && setup.small,
        scene: Rc::new(Scene::new(setup.late.map(|late| late.to).or(setup.slow_disks.first().map(|(slow, _)| *slow)))),
        untrue: Rc::default(),
        bug: setup.bug,
    };
    let clients = FuturesUnordered::<LocalBoxFuture<'static, Outcome>>::new();
    if let Some(only) = only_client(book.clone(), setup) {
        clients.push(only);
        start(computers, clients);
        return book;
    }
    for client in 1..=setup.clients {
        clients.push(Box::pin(book.clone().ask(keys.clone(), setup.clone(), client)));
    }
    let areas: Vec<Bytes> = prefixes.iter().map(|prefix| Bytes::copy_from_slice(prefix.as_bytes())).collect();
    for client in 1..=setup.watchers {
        clients.push(Box::pin(book.clone().watch(seed, client, areas.clone())));
    }
    if let Some(pause) = setup.orders {
        let keys = prefixes.iter().flat_map(|prefix| [prefix.clone(), format!("{prefix}01")]).collect();
        clients.push(Box::pin(book.clone().order(seed, pause, keys, setup.minute < MINUTE)));
    }
    if setup.leases {
        // Without the accounts, which are never deleted.
        let come_and_go = prefixes.iter().take(prefixes.len() * 2 / 3).cloned().collect();
        clients.push(Box::pin(book.clone().lease(seed, 300, come_and_go)));
    }
    if let Some(pause) = setup.compactions {
        clients.push(Box::pin(book.clone().compact(seed, pause)));
    }
    if setup.lists {
        clients.push(Box::pin(book.clone().list(seed)));
    }
    if setup.bulk {
        clients.push(Box::pin(book.clone().delete_in_bulk(seed)));
    }
    if setup.copies {
        clients.push(Box::pin(book.clone().start_copies(seed)));
    }
    if setup.races {
        clients.push(Box::pin(book.clone().race(seed)));
    }
    if setup.splits {
        clients.push(Box::pin(book.clone().split_locks(seed)));
    }
    if setup.relays {
        clients.push(Box::pin(book.clone().relay(seed)));
    }
    if let Some(cpu) = setup.cpu {
        clients.push(Box::pin(book.clone().follow_leaders(seed, cpu)));
    }
    clients.push(Box::pin(book.clone().audit(seed)));
    clients.push(Box::pin(book.clone().inspect(seed)));
    clients.push(Box::pin(book.clone().probe_watches(seed)));
    if finish_timeout(setup, &book) == FINISH_TIMEOUT {
        clients.push(Box::pin(book.clone().check_catch_up_after_faults()));
    }
    clients.push(Box::pin(book.clone().witness()));
    start(computers, clients);
    book
}

/// The client that runs without any other, if `setup` has one.
fn only_client(book: Book, setup: &Setup) -> Option<LocalBoxFuture<'static, Outcome>> {
    let seed = setup.seed;
    match (setup.flood, setup.scenario) {
        _ if !setup.disks.is_empty() => Some(Box::pin(book.fill_disks(setup.clone()))),
        (Some(flood), _) => Some(Box::pin(book.flood(seed, flood))),
        (_, Some(scenario)) => Some(Box::pin(book.meet(seed, scenario))),
        _ if setup.rights => Some(Box::pin(book.change_rights(seed))),
        _ if setup.reuses_ids => Some(Box::pin(book.reuse_lease_ids(seed))),
        _ => Some(Box::pin(book.work(seed, setup.workday?.delay))),
    }
}

fn start(computers: &mut Computers<'_>, clients: FuturesUnordered<LocalBoxFuture<'static, Outcome>>) {
    let clients = Cell::new(Some(clients));
    computers.add(move || clients.take().expect("clients are started once").try_collect::<()>());
}

/// Advances until all clients have finished, and calls `check` after each step. An error says why they do not finish.
fn go_on(
    (computers, turns): (&mut Computers<'_>, &AtomicU64),
    machines: &[Arc<Machine>],
    book: &Book,
    (faults, troubles): (&mut Faults, Duration),
    finish_timeout: Duration,
    mut check: impl FnMut(&Computers<'_>),
) -> Result<(), String> {
    let (mut began, mut finished) = (None, None);
    while !computers.turn()? {
        turns.fetch_add(1, Ordering::Relaxed);
        check(computers);
        if panics::any() {
            return Err("a server has panicked".to_owned());
        }
        finished = finished.or((*book.busy.borrow() == 0).then(|| computers.elapsed()));
        if computers.elapsed() > finish_timeout + troubles.max(finished.unwrap_or_default()) {
            return Err(format!("clients still wait after {:?}", computers.elapsed()));
        }
        began = began.or(book.begun.borrow().then(|| computers.elapsed()));
        let Some(began) = began else {
            faults.restart_early(Struck { computers, machines, book });
            continue;
        };
        let done = *book.busy.borrow() == 0 && !faults.has_outage(computers.elapsed());
        let over = done || computers.elapsed() > began + troubles;
        faults.strike(Struck { computers, machines, book }, over);
        if over {
            *book.healed.borrow_mut() = true;
        }
    }
    Ok(())
}

/// FNV-1a over all requests with their times and answers.
fn trace(record: &HistoryRecorder) -> u64 {
    let text = record.history().ops.iter().map(|op| format!("{op:?}"));
    text.flat_map(String::into_bytes)
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
