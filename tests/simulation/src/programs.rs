//! Runs random programs on a whole cluster, one request after another. Every field of every response must match a model of etcd
//! ([`braid_judges::differential`]), with any number of regions, and also while an administrator splits, merges and moves them.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fmt, panic, thread};

use braid_host::memory_disk;
use braid_judges::differential::{self, Agreement, DifferentialPlan, DifferentialSession, ProgramTarget, TargetLimits};
use braid_judges::model::Dialect;
use braid_judges::programs::{ProgramShape, universe};
use braid_judges::{HistoryRecorder, KvOpRequest, KvOpResponse};
use braid_proto::etcd::etcdserverpb::LeaseGrantRequest;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::key::user_key;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::client::{SimChannel, SimClients, call, connect_to};
use crate::computers::{ComputerExit, Computers};
use crate::server::{SimDataDir, SimMachine, name};
use crate::setup::MINUTE;
use crate::{machine, net, panics, seeded_random};

pub(crate) const SERVERS: u64 = 3;
/// The keys at which the first regions are split: into one, three and sixteen regions.
const CUTS: [&[&[u8]]; 3] = [
    &[],
    &[b"a0", b"d"],
    &[b"a/", b"a/a", b"a0", b"b", b"bb", b"c", b"c/2", b"d", b"f", b"k", b"m", b"p", b"s", b"x", b"\xff"],
];
/// Mean time between two changes of the regions.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a run lasts in simulated time.
const LEASE_SECONDS: i64 = 1_000_000;
/// Far more real time than a run takes.
const ENDLESS: Duration = Duration::from_secs(600);

/// The cluster and its programs.
#[derive(Clone, Debug)]
pub struct ProgramsSetup {
    /// Decides the programs, and what happens to the cluster.
    pub seed: u64,
    /// Keys at which the first regions are split.
    pub cuts: &'static [&'static [u8]],
    /// Whether an administrator changes the regions meanwhile.
    pub changes: bool,
    /// Programs are run until this many requests are answered.
    pub requests: u64,
    /// The rule of `docs/protocol.md` that the servers break, on purpose.
    pub broken: Option<&'static str>,
}

impl ProgramsSetup {
    /// What `seed` decides: six seeds in a row have every number of regions, with and without changes.
    pub fn of(seed: u64, requests: u64) -> Self {
        Self { seed, cuts: CUTS[(seed % 3) as usize], changes: seed / 3 % 2 == 1, requests, broken: None }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct ProgramsReport {
    pub setup: ProgramsSetup,
    /// On failure, the first response that differs from etcd's, or why there was none.
    pub outcome: Result<Agreement, String>,
}

impl fmt::Display for ProgramsReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProgramsSetup { seed, cuts, changes, .. } = &self.setup;
        let changing = if *changes { ", which change" } else { "" };
        write!(f, "seed {seed}, {} regions{changing}: ", cuts.len() + 1)?;
        match &self.outcome {
            Ok(agreement) => writeln!(f, "{} requests agree", agreement.requests),
            Err(why) => writeln!(f, "{why}"),
        }
    }
}

/// Runs what `setup` says.
///
/// # Panics
/// The machine has no room for small files, or for another thread.
pub fn run(setup: &ProgramsSetup) -> ProgramsReport {
    let (sender, receiver) = mpsc::sync_channel(1);
    let running = thread::spawn({
        let setup = setup.clone();
        move || _ = sender.send(run_here(setup))
    });
    match receiver.recv_timeout(ENDLESS) {
        Ok(report) => report,
        Err(RecvTimeoutError::Disconnected) => panic::resume_unwind(running.join().expect_err("it has said nothing")),
        Err(RecvTimeoutError::Timeout) => {
            ProgramsReport { setup: setup.clone(), outcome: Err("somebody works without end".to_owned()) }
        }
    }
}

fn run_here(setup: ProgramsSetup) -> ProgramsReport {
    // Before the seed applies: finding a free name may take random numbers.
    let dir = tempfile::tempdir().expect("a temporary folder");
    seeded_random::set_seed(setup.seed);
    let _machines = machine::enter(&crate::SimSetup { broken: setup.broken, ..world_of(setup.seed) });
    panics::listen();
    net::begin(setup.seed, 1, 1);
    let mut computers = Computers::new(setup.seed);
    let found = Rc::new(RefCell::new(Err("nobody has answered".to_owned())));
    let client = Cell::new(Some(run_programs(setup.clone(), Rc::clone(&found))));
    computers.add(move || client.take().expect("clients are started once"));
    for number in 1..=SERVERS {
        let machine = server(number, setup.cuts, dir.path());
        computers.add(move || Arc::clone(&machine).run());
    }
    let ended = loop {
        match computers.step() {
            Ok(false) => {}
            Ok(true) => break Ok(()),
            Err(why) => break Err(why),
        }
    };
    drop(computers);
    memory_disk::unmount_all();
    let found = Rc::into_inner(found).expect("all clients have gone").into_inner();
    let panics = panics::messages();
    let active_fault = ended.err().or_else(|| (!panics.is_empty()).then(|| panics.join("\n")));
    ProgramsReport { setup, outcome: active_fault.map_or(found, Err) }
}

/// A server without faults, with its directory in `dir`.
pub(crate) fn server(number: u64, cuts: &[&[u8]], dir: &Path) -> Arc<SimMachine> {
    Arc::new(SimMachine {
        number,
        servers: SERVERS,
        cuts: cuts.iter().map(|key| user_key(key)).collect(),
        dir: Mutex::new(SimDataDir::new(dir.join(name(number)))),
        ..SimMachine::default()
    })
}

/// Some seeds have small limits, so that work is split over several entries, locks or pages.
pub(crate) fn world_of(seed: u64) -> crate::SimSetup {
    crate::SimSetup { threads: Duration::ZERO, minute: MINUTE, cpu: None, ..crate::SimSetup::of(seed) }
}

/// Runs the programs, with an administrator beside them if `setup` says so.
async fn run_programs(setup: ProgramsSetup, found: Rc<RefCell<Result<Agreement, String>>>) -> ComputerExit {
    let ProgramsSetup { seed, requests, changes, .. } = setup;
    let sim_clients = SimClients {
        record: Rc::new(RefCell::new(HistoryRecorder::new(1))),
        busy: Rc::new(RefCell::new(1)),
        beside: Rc::default(),
        begun: Rc::default(),
        healed: Rc::default(),
        servers: SERVERS,
        separate_proxy: None,
        bare: None,
        favourite: None,
        applies_late: false,
        locks_are_scarce: false,
        bulk_work: Rc::default(),
        crawls: false,
        cluster_state: Rc::default(),
        untrue: Rc::default(),
        bug: None,
    };
    let keys = universe().into_iter().filter_map(|key| String::from_utf8(key.into()).ok()).collect();
    let administrator = async {
        match changes {
            true => sim_clients.clone().order(seed, PAUSE, keys, false).await,
            false => Ok(()),
        }
    };
    let asker = async {
        let cluster = ClusterTarget::connect().await;
        *sim_clients.begun.borrow_mut() = true;
        let limits = TargetLimits { prefix: Bytes::new(), compactions: true };
        let mut sessions = [DifferentialSession::open("the cluster", cluster, Dialect::Braid, limits).await?];
        let shape = ProgramShape {
            length: 40,
            dialect: Dialect::Braid,
            unknown_sorts: true,
            leases: true,
            compactions: true,
            physical: true,
            serializable: true,
        };
        let outcome =
            differential::run(&DifferentialPlan { seed, first: 0, requests, shape }, &mut sessions, |_| ()).await?;
        *found.borrow_mut() = outcome.map_err(|failure| failure.to_string());
        *sim_clients.busy.borrow_mut() = 0;
        Ok(())
    };
    futures::try_join!(asker, administrator).map(|((), ())| ())
}

/// The cluster as a target for programs: each request goes to the next server.
struct ClusterTarget {
    servers: Vec<SimChannel>,
    next: usize,
}

impl ClusterTarget {
    /// Waits until every server answers.
    async fn connect() -> Self {
        let servers: Vec<SimChannel> = (1..=SERVERS).map(|number| connect_to(&name(number))).collect();
        for server in &servers {
            while call(server.clone(), KvOpRequest::get("is anybody there")).await.revision().is_none() {
                sleep(Duration::from_millis(50)).await;
            }
        }
        Self { servers, next: 0 }
    }
}

impl ProgramTarget for ClusterTarget {
    async fn respond(&mut self, request: &KvOpRequest) -> KvOpResponse {
        let server = self.servers[self.next % self.servers.len()].clone();
        self.next += 1;
        match timeout(REQUEST_TIMEOUT, call(server, request.clone())).await {
            Ok(answer) => answer,
            Err(_) => {
                KvOpResponse::rejected(&Status::deadline_exceeded(format!("no answer within {REQUEST_TIMEOUT:?}")))
            }
        }
    }

    async fn grant(&mut self, id: i64) -> anyhow::Result<bool> {
        let request = LeaseGrantRequest { id, ttl: LEASE_SECONDS };
        LeaseClient::new(self.servers[0].clone()).lease_grant(request).await?;
        Ok(true)
    }
}
