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
use braid_proto::election_timing::{self, ElectionTiming};
use braid_proto::key::user_key;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::client::SimClients;
use crate::cluster_state::SimClusterState;
use crate::computers::{ComputerExit, Computers};
use crate::counters::CounterRecorder;
use crate::destroyed_replicas::DestroyChecker;
use crate::faults::{FaultContext, FaultScenario, PartialFailure, SimFaultInjector};
use crate::identities::IdentityChecker;
use crate::memory::MemoryAfterLoad;
use crate::server::{SimDataDir, SimMachine, name};
use crate::setup::{MINUTE, SimSetup};
use crate::{crash, machine, net, panics, planted_bugs, revision_holes, seeded_random, tally, yield_budget};

/// A cluster without faults has finished all requests by then. The final checks have as long again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// The same if messages to a server are late, or disks or threads are slow. A transaction over several regions then takes a second.
const FINISH_TIMEOUT_LATE: Duration = Duration::from_secs(120);
/// The same if the cluster [crawls](SimClients::crawls), or its disks are filled.
const FINISH_TIMEOUT_CRAWLING: Duration = Duration::from_secs(360);
/// Far more real time than one step of a simulation takes, even on a busy machine.
const ENDLESS: Duration = Duration::from_secs(60);
/// Faults end after this time, even if clients have not finished.
const TROUBLES: Duration = Duration::from_secs(15);

/// The result of a run.
#[derive(Debug)]
pub struct SimReport {
    pub setup: SimSetup,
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

impl SimReport {
    /// Whether nothing is wrong.
    pub fn is_ok(&self) -> bool {
        self.violations.is_empty() && self.stuck.is_none()
    }

    /// Describes what is wrong, each thing on new lines.
    pub fn findings(&self) -> String {
        let stuck = self.stuck.iter().map(|why| format!("  no progress: {why}\n"));
        self.violations.iter().map(|violation| format!("  {violation}\n")).chain(stuck).collect()
    }
}

impl fmt::Display for SimReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {}: {:?} simulated, {} faults, trace {:016x}",
            self.setup.seed, self.lasted, self.faults, self.trace
        )?;
        if self.is_ok() {
            return Ok(());
        }
        let kinds = Vec::from_iter(planted_bugs::found(self)).join(tally::SEPARATOR);
        writeln!(f, "{}  {:?}\n{}{kinds}", self.findings(), self.setup, tally::KINDS_LINE)
    }
}

/// Runs what `setup` says.
///
/// # Panics
/// The machine has no room for small files, or for another thread.
pub fn run(setup: SimSetup) -> SimReport {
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
        Err(RecvTimeoutError::Timeout) => SimReport {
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
fn run_here(setup: SimSetup, turns: &AtomicU64) -> SimReport {
    if setup.disaster {
        return crate::disaster::run(setup, turns);
    }
    // Before the seed applies: finding a free name may take random numbers.
    let dir = tempfile::tempdir().expect("a temporary folder");
    seeded_random::set_seed(setup.seed);
    let _machines = machine::enter(&setup);
    let counters = CounterRecorder::default();
    let _counted = metrics::set_default_local_recorder(&counters);
    panics::listen();
    yield_budget::begin();
    crash::begin();
    net::begin(setup.seed, setup.latency.as_millis() as u64, setup.step.as_millis() as u64);
    net::comes_late(setup.late);
    if setup.scenario == Some(FaultScenario::LongDistance) {
        move_apart(FaultScenario::LONG_ROUND_TRIP);
    }
    let mut computers = Computers::new(setup.seed);
    if setup.pauses {
        computers.allow_pauses();
    }
    let sim_clients = start_clients(&mut computers, &setup);
    let machines = start_servers(&mut computers, &setup, dir.path());
    sim_clients.cluster_state.set(machines.clone());
    for slow in setup.slow_disks.iter().map(|(slow, _)| *slow).chain(setup.late.map(|late| late.to)) {
        sim_clients.cluster_state.history.borrow_mut().record_fault(slow, slow, Duration::MAX);
    }
    SimFaultInjector::before_first_start(&setup, &machines);
    let (mut faults, mut destructions) = (SimFaultInjector::new(&setup), DestroyChecker::default());
    let troubles = TROUBLES
        + setup.outage.map_or(Duration::ZERO, |outage| outage.length)
        + setup.handicap.map_or(Duration::ZERO, |_| PartialFailure::LENGTH)
        + setup.scenario.map_or(Duration::ZERO, FaultScenario::length);
    let mut identities = IdentityChecker::default();
    let check = |computers: &Computers<'_>| {
        destructions.check(&sim_clients.cluster_state);
        sim_clients.cluster_state.note_leaders(computers.elapsed());
        identities.check(computers.elapsed(), &machines);
    };
    let finish_timeout = finish_timeout(&setup, &sim_clients);
    let ended = run_until_finished(
        (&mut computers, turns),
        &machines,
        &sim_clients,
        (&mut faults, troubles),
        finish_timeout,
        check,
    );
    let (lasted, dealt) = (computers.elapsed(), faults.injected);
    let memory = MemoryAfterLoad::measure();
    drop(computers);
    let (destroyed, has_ended) =
        (destructions.found(&sim_clients.cluster_state), sim_clients.cluster_state.has_ended());
    unmount_all();
    machines.iter().for_each(|machine| *machine.leads_any.lock() = None);
    let kept = memory.judge(setup.processes(), || machines.iter().for_each(|machine| machine.erase_disks()));
    let mut record = Rc::into_inner(sim_clients.record).expect("all clients have gone").into_inner();
    counters.lost_regions().into_iter().for_each(|at| record.lost_region(at));
    let trace = trace(&record);
    let mut violations = sim_clients.untrue.take();
    violations.extend(panics::messages().into_iter().map(|text| Violation { property: "panic", text }));
    violations.extend(kept.into_iter().map(|text| Violation { property: "memory", text }));
    violations.extend(yield_budget::found().into_iter().map(|text| Violation { property: "held up", text }));
    violations.extend(identities.violations());
    violations.extend(crate::rejections::violation());
    let forgotten = crash::forgotten().into_iter();
    violations.extend(forgotten.map(|text| Violation { property: "forgotten boundary", text }));
    violations.extend(destroyed.into_iter().map(|text| Violation { property: "destroyed replica", text }));
    let mut report = SimReport { setup, violations, stuck: ended.err(), lasted, faults: dealt, trace };
    if report.stuck.is_none() {
        let hidden = revision_holes::hidden(record.history());
        match record.judge() {
            Ok(verdict) => {
                report.violations.extend(verdict.violations);
                // A process that is killed cannot count the revisions that it was about to use.
                let uncounted = revision_holes::uncounted(verdict.holes.saturating_sub(hidden), counters.holes());
                report.violations.extend(uncounted.filter(|_| !has_ended));
            }
            Err(error) => report.stuck = Some(format!("it cannot be judged: {error}")),
        }
    }
    report
}

/// Puts the servers a `round_trip` apart, with the flags that the manual gives for that. The flags last until this process ends.
fn move_apart(round_trip: Duration) {
    let timing = ElectionTiming::new(round_trip, 10 * round_trip);
    election_timing::set(timing);
    assert_eq!(election_timing::current(), timing, "this scenario needs a process of its own");
    net::set_distance(round_trip.as_millis() as u64 / 2);
}

fn finish_timeout(setup: &SimSetup, sim_clients: &SimClients) -> Duration {
    if sim_clients.crawls || !setup.disks.is_empty() {
        return FINISH_TIMEOUT_CRAWLING;
    }
    let is_slow = setup.late.is_some() || !setup.slow_disks.is_empty() || sim_clients.applies_late;
    if is_slow { FINISH_TIMEOUT_LATE } else { FINISH_TIMEOUT }
}

fn start_servers(computers: &mut Computers<'_>, setup: &SimSetup, dir: &Path) -> Vec<Arc<SimMachine>> {
    let server = |number| {
        Arc::new(SimMachine {
            number,
            servers: setup.servers,
            has_one_port: setup.has_one_port(),
            is_bare: setup.bare_server() == Some(number),
            cuts: setup.cuts.iter().map(|key| user_key(key.as_bytes())).collect(),
            dir: Mutex::new(SimDataDir::new(dir.join(name(number)))),
            clock: setup.drift.then(|| machine::rate(setup.seed, number)),
            slow_disk: setup.slow_disks.iter().find(|(slow, _)| *slow == number).map(|(_, write)| *write),
            disk_bytes: setup.disks.get(number as usize - 1).copied(),
            speed: setup.flood.map(|flood| flood.rate).or(setup.workday.and_then(|day| day.delay.speed())),
            admits_everything: setup.workday.is_some_and(|day| !day.admission_control),
            bug: setup.bug,
            scenario: setup.scenario,
            first_version: Some(setup.first_version()),
            ..SimMachine::default()
        })
    };
    let machines: Vec<Arc<SimMachine>> = (1..=setup.processes()).map(server).collect();
    for machine in &machines {
        let machine = Arc::clone(machine);
        computers.add(move || Arc::clone(&machine).run());
    }
    machines
}

/// Starts all clients, and a witness that reads at the end what the judges need.
fn start_clients(computers: &mut Computers<'_>, setup: &SimSetup) -> SimClients {
    let (seed, prefixes) = (setup.seed, SimSetup::prefixes().map(str::to_owned));
    let keys = WorkloadKeys::new(&prefixes, 3).expect("prefixes that differ");
    let mut record = HistoryRecorder::new(1);
    record.accounts(keys.accounts());
    let beside =
        [setup.leases, setup.compactions.is_some(), setup.lists, setup.races, setup.splits, setup.relays, setup.bulk]
            .map(u32::from)
            .iter()
            .sum::<u32>();
    let applies_late = setup.threads > Duration::from_millis(100);
    let sim_clients = SimClients {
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
        cluster_state: Rc::new(SimClusterState::new(
            setup.late.map(|late| late.to).or(setup.slow_disks.first().map(|(slow, _)| *slow)),
        )),
        untrue: Rc::default(),
        bug: setup.bug,
    };
    let clients = FuturesUnordered::<LocalBoxFuture<'static, ComputerExit>>::new();
    if let Some(only) = only_client(sim_clients.clone(), setup) {
        clients.push(only);
        start(computers, clients);
        return sim_clients;
    }
    for client in 1..=setup.clients {
        clients.push(Box::pin(sim_clients.clone().run_kv_client(keys.clone(), setup.clone(), client)));
    }
    let areas: Vec<Bytes> = prefixes.iter().map(|prefix| Bytes::copy_from_slice(prefix.as_bytes())).collect();
    for client in 1..=setup.watchers {
        clients.push(Box::pin(sim_clients.clone().watch(seed, client, areas.clone())));
    }
    if let Some(pause) = setup.orders {
        let keys = prefixes.iter().flat_map(|prefix| [prefix.clone(), format!("{prefix}01")]).collect();
        clients.push(Box::pin(sim_clients.clone().order(seed, pause, keys, setup.minute < MINUTE)));
    }
    if setup.leases {
        // Without the accounts, which are never deleted.
        let come_and_go = prefixes.iter().take(prefixes.len() * 2 / 3).cloned().collect();
        clients.push(Box::pin(sim_clients.clone().lease(seed, 300, come_and_go)));
    }
    if let Some(pause) = setup.compactions {
        clients.push(Box::pin(sim_clients.clone().compact(seed, pause)));
    }
    if setup.lists {
        clients.push(Box::pin(sim_clients.clone().list(seed)));
    }
    if setup.bulk {
        clients.push(Box::pin(sim_clients.clone().delete_in_bulk(seed)));
    }
    if setup.copies {
        clients.push(Box::pin(sim_clients.clone().start_copies(seed)));
    }
    if setup.races {
        clients.push(Box::pin(sim_clients.clone().race(seed)));
    }
    if setup.splits {
        clients.push(Box::pin(sim_clients.clone().split_locks(seed)));
    }
    if setup.relays {
        clients.push(Box::pin(sim_clients.clone().read_after_write(seed)));
    }
    if setup.upgrades() {
        clients.push(Box::pin(sim_clients.clone().upgrade(setup.clone())));
    }
    if let Some(cpu) = setup.cpu {
        clients.push(Box::pin(sim_clients.clone().follow_leaders(seed, cpu)));
    }
    clients.push(Box::pin(sim_clients.clone().audit(seed)));
    clients.push(Box::pin(sim_clients.clone().inspect(seed)));
    clients.push(Box::pin(sim_clients.clone().probe_watches(seed)));
    if finish_timeout(setup, &sim_clients) == FINISH_TIMEOUT {
        clients.push(Box::pin(sim_clients.clone().check_catch_up_after_faults()));
    }
    clients.push(Box::pin(sim_clients.clone().run_final_checks()));
    start(computers, clients);
    sim_clients
}

/// The client that runs without any other, if `setup` has one.
fn only_client(sim_clients: SimClients, setup: &SimSetup) -> Option<LocalBoxFuture<'static, ComputerExit>> {
    let seed = setup.seed;
    match (setup.flood, setup.scenario) {
        _ if !setup.disks.is_empty() => Some(Box::pin(sim_clients.fill_disks(setup.clone()))),
        (Some(flood), _) => Some(Box::pin(sim_clients.flood(seed, flood))),
        (_, Some(scenario)) => Some(Box::pin(sim_clients.run_fault_scenario(seed, scenario))),
        _ if setup.rights => Some(Box::pin(sim_clients.change_permissions(seed))),
        _ if setup.reuses_ids => Some(Box::pin(sim_clients.reuse_lease_ids(seed))),
        _ => Some(Box::pin(sim_clients.work(seed, setup.workday?.delay))),
    }
}

fn start(computers: &mut Computers<'_>, clients: FuturesUnordered<LocalBoxFuture<'static, ComputerExit>>) {
    let clients = Cell::new(Some(clients));
    computers.add(move || clients.take().expect("clients are started once").try_collect::<()>());
}

/// Advances until all clients have finished, and calls `check` after each step. An error says why they do not finish.
fn run_until_finished(
    (computers, turns): (&mut Computers<'_>, &AtomicU64),
    machines: &[Arc<SimMachine>],
    sim_clients: &SimClients,
    (faults, troubles): (&mut SimFaultInjector, Duration),
    finish_timeout: Duration,
    mut check: impl FnMut(&Computers<'_>),
) -> Result<(), String> {
    let (mut began, mut finished) = (None, None);
    while !computers.step()? {
        turns.fetch_add(1, Ordering::Relaxed);
        check(computers);
        if panics::any() {
            return Err("a server has panicked".to_owned());
        }
        finished = finished.or((*sim_clients.busy.borrow() == 0).then(|| computers.elapsed()));
        if computers.elapsed() > finish_timeout + troubles.max(finished.unwrap_or_default()) {
            return Err(format!("clients still wait after {:?}", computers.elapsed()));
        }
        began = began.or(sim_clients.begun.borrow().then(|| computers.elapsed()));
        let Some(began) = began else {
            faults.restart_early(FaultContext { computers, machines, sim_clients });
            continue;
        };
        let done = *sim_clients.busy.borrow() == 0 && !faults.has_outage(computers.elapsed());
        let over = done || computers.elapsed() > began + troubles;
        faults.step(FaultContext { computers, machines, sim_clients }, over);
        if over {
            *sim_clients.healed.borrow_mut() = true;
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
