//! A scene of its own: placement's group loses its majority, and an operator recovers it, also wrongly and more than once.
//!
//! Any members are lost, any other one gets the flag, processes are killed at any moment, and the lost ones return at any time. Meanwhile a
//! client writes and reads at every proxy. It must never be served by an older placement (rule G3), nor get a revision twice (rule G2). No
//! recovery may lose a user or open a cluster if a member that ran knew better (rule G1), and one placement is left in the end (rule G4).
//! Its leases must outlast an outage before the loss (rule L6), and must end with the loss (rule L7).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use braid_control::alarm::UNFINISHED_MOVE;
use braid_host::memory_disk::unmount_all;
use braid_judges::{Random, Violation};
use braid_proto::etcd::authpb::UserAddOptions;
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{AlarmRequest, AuthUserAddRequest, PutRequest, RangeRequest};
use braid_proto::pb::ClosedBy;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use crate::client::{SimChannel, connect_to};
use crate::computers::{self, ComputerExit, Computers};
use crate::net::ComputerId;
use crate::server::{SimDataDir, SimMachine, name};
use crate::setup::MINUTE;
use crate::{SimReport, SimSetup, crash, machine, net, panics, seeded_random, yield_budget};

mod leases;

/// The user that is added while one member is off.
const USER: &str = "added-while-one-was-off";
/// How long the client waits for an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);
/// Pause between two of its requests, and between two checks of the operator.
const PAUSE: Duration = Duration::from_millis(100);
/// A cluster that can serve does so within this time, and a recovery ends.
const SOON: Duration = Duration::from_secs(40);
/// For this long, the flag may still be rejected because a member knows a leader that has lost its majority.
const LEADER_FORGOTTEN: Duration = Duration::from_secs(5);
/// Placements that reach each other have found that out by then.
const MET: Duration = Duration::from_secs(12);

/// Runs the recoveries of `seed`, with servers that break the rule `broken`.
///
/// # Panics
/// The machine has no room for small files.
pub fn run(seed: u64, broken: Option<&'static str>) -> SimReport {
    let servers = [1, 3, 3, 5][seed as usize % 4];
    let setup =
        SimSetup { servers, broken, threads: Duration::ZERO, small: false, minute: MINUTE, ..SimSetup::of(seed) };
    let setup = SimSetup { cpu: None, bulk: false, lists: false, ..setup };
    let dir = tempfile::tempdir().expect("a temporary folder");
    seeded_random::set_seed(seed);
    let _machines = machine::enter(&setup);
    panics::listen();
    yield_budget::begin();
    crash::begin();
    net::begin(seed, 3, 2);
    // Stores of their own outlive every member, so regions keep their majority.
    let stores = if seed % 4 == 1 || servers == 5 { 3 } else { 0 };
    let machine = |number| {
        let folder = Mutex::new(SimDataDir::new(dir.path().join(name(number))));
        Arc::new(SimMachine { number, servers, stores, has_one_port: true, dir: folder, ..SimMachine::default() })
    };
    let count = if stores > 0 { servers + stores + 1 } else { servers };
    let site = Rc::new(RecoveryScenario {
        machines: (1..=count).map(machine).collect(),
        servers,
        stores,
        ..RecoveryScenario::default()
    });
    let stuck = play(&site, seed).err();
    let lasted = computers::elapsed();
    unmount_all();
    let mut violations = site.violations.take();
    violations.extend(panics::messages().into_iter().map(|text| Violation { property: "panic", text }));
    SimReport { setup, violations, stuck, lasted, faults: site.recoveries.get(), trace: site.newest.get() as u64 }
}

/// Runs the computers, and starts and kills them as the operator wants.
fn play(site: &Rc<RecoveryScenario>, seed: u64) -> Result<(), String> {
    let mut computers = Computers::new(seed);
    computers.add(|| Rc::clone(site).operate(seed));
    for machine in &site.machines {
        site.running.borrow_mut().insert(machine.number);
        computers.add(move || {
            let (site, machine) = (Rc::clone(site), Arc::clone(machine));
            async move {
                let why = Arc::clone(&machine).run().await.err().map(|error| error.to_string()).unwrap_or_default();
                tracing::info!(why, "a process has ended");
                site.ends.borrow_mut().insert(machine.number, why);
                site.running.borrow_mut().remove(&machine.number);
                Ok(())
            }
        });
    }
    let (mut started, mut random) = (site.running.borrow().clone(), Random::new(seed, 30_000));
    while !computers.step()? && !panics::any() {
        let wanted = site.running.borrow().clone();
        for server in started.difference(&wanted) {
            let mut kept = |writes: usize| random.below(writes as u64 + 1) as usize;
            crash::end(*server, &site.machine(*server).dir.lock(), Some(&mut kept));
            computers.kill(*server);
        }
        wanted.difference(&started).for_each(|server| computers.start(*server));
        started = wanted;
    }
    Ok(())
}

/// Whether the key and the value of a row of placement hold a certain thing.
type RowMatcher = fn(&[u8], &[u8]) -> bool;

fn has_user(key: &[u8], value: &[u8]) -> bool {
    [key, value].iter().any(|bytes| bytes.windows(USER.len()).any(|part| part == USER.as_bytes()))
}

/// See `placement/src/state/rows.rs`.
fn is_closed_by_migration(key: &[u8], value: &[u8]) -> bool {
    key.ends_with(b"f") && value == ClosedBy { migration: true, restore: false }.encode_to_vec()
}

/// The machines, and what the operator and the client know.
#[derive(Default)]
struct RecoveryScenario {
    machines: Vec<Arc<SimMachine>>,
    servers: u64,
    /// See [`SimMachine::stores`].
    stores: u64,
    /// The processes that should run.
    running: RefCell<BTreeSet<ComputerId>>,
    /// Why processes have ended by themselves since they were last started.
    ends: RefCell<BTreeMap<ComputerId, String>>,
    /// What no recovery may lose, and how to recognise its row, until one has had to.
    guarded: RefCell<Vec<(&'static str, RowMatcher)>>,
    recoveries: Cell<u32>,
    /// The newest revision that a put has got. Its key is the number of puts until then.
    newest: Cell<i64>,
    puts: Cell<u64>,
    violations: RefCell<Vec<Violation>>,
}

impl RecoveryScenario {
    async fn operate(self: Rc<Self>, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 31_000);
        let is_closed = self.servers > 1 && random.below(4) == 0;
        let steps = async {
            self.until("a first put", || self.newest.get() > 0).await?;
            self.check_lease_over_outage(seed).await?;
            let old_lease = self.grant(leases::LONG_TTL, "/old").await?;
            if self.servers == 1 {
                self.lose_log_tail().await?;
            } else {
                let behind = self.guard(&mut random, is_closed).await?;
                self.lose_and_recover(&mut random, behind).await?;
            }
            self.start_all_and_check(is_closed, old_lease).await
        };
        tokio::select! {
            biased;
            ended = steps => ended,
            () = self.put_and_read(seed) => Ok(()),
        }
    }

    /// The only member loses the end of its log, and gets the flag.
    async fn lose_log_tail(&self) -> ComputerExit {
        self.kill(1).await;
        let old = self.machine(1).dir.lock().disks[0].copy();
        for _ in 0..3 {
            self.start(1).await;
            self.serves().await?;
            self.kill(1).await;
        }
        self.machine(1).dir.lock().disks[0] = old;
        self.force_new_cluster(1).await.map(drop)
    }

    /// Adds a user, and perhaps closes the cluster, while one member is off. Returns that member.
    async fn guard(&self, random: &mut Random, closes: bool) -> Result<ComputerId, String> {
        let behind = 1 + random.below(self.servers);
        let other = 1 + behind % self.servers;
        self.kill(behind).await;
        self.guarded.borrow_mut().push(("a user", has_user));
        if closes {
            self.guarded.borrow_mut().push(("the alarm that closes the cluster", is_closed_by_migration));
        }
        let began = computers::elapsed();
        while self.known_by(other).len() < self.guarded.borrow().len() {
            let options = Some(UserAddOptions { no_password: true });
            let user = AuthUserAddRequest { name: USER.into(), options, ..Default::default() };
            _ = timeout(RESPONSE_TIMEOUT, AuthClient::new(connect_to(&name(other))).user_add(user)).await;
            // A closed cluster rejects the user.
            if closes && self.known_by(other).len() + 1 == self.guarded.borrow().len() {
                let (member_id, alarm) = (UNFINISHED_MOVE.member_id, UNFINISHED_MOVE.kind);
                let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm };
                _ = timeout(RESPONSE_TIMEOUT, MaintenanceClient::new(connect_to(&name(other))).alarm(raise)).await;
            }
            if computers::elapsed() > began + SOON {
                return Err("the user or the alarm is never added".to_owned());
            }
            sleep(PAUSE).await;
        }
        Ok(behind)
    }

    async fn lose_and_recover(&self, random: &mut Random, behind: ComputerId) -> ComputerExit {
        for round in 0..=random.below(2) {
            let first = round == 0 && random.below(2) == 0;
            let mut chosen = if first { behind } else { 1 + random.below(self.servers) };
            // With two more of five, the flag is rejected.
            let mut beside = (self.servers - 1) / 2 - 1;
            for member in (0..self.servers).map(|place| 1 + (chosen + place) % self.servers) {
                match member != chosen && beside > 0 {
                    true => {
                        beside -= 1;
                        self.start(member).await;
                    }
                    false => self.kill(member).await,
                }
            }
            // Until then, most followers still count on their leader.
            sleep(Duration::from_secs(2)).await;
            if random.below(3) == 0 {
                self.start_with(chosen, true).await;
                sleep(Duration::from_millis([random.below(6_000), 5_000 + random.below(200)][round as usize])).await;
                self.kill(chosen).await;
            }
            let began = computers::elapsed();
            while let Some(next) = self.force_new_cluster(chosen).await? {
                if next == chosen && computers::elapsed() > began + LEADER_FORGOTTEN {
                    return Err(format!("a minority keeps its leader: {:?}", self.ends.borrow()).into());
                }
                self.start(chosen).await;
                chosen = next;
            }
            for _ in 0..random.below(4) {
                sleep(Duration::from_millis(random.below(8_000))).await;
                self.disturb(random, chosen).await;
            }
        }
        Ok(())
    }

    /// Restarts a process, or has lost members return while the `recovered` one is off.
    async fn disturb(&self, random: &mut Random, recovered: ComputerId) {
        let any = 1 + random.below(self.machines.len() as u64);
        if random.below(2) == 0 {
            self.kill(any).await;
            return self.start(any).await;
        }
        self.kill(recovered).await;
        for member in (1..=self.servers).filter(|member| *member != recovered) {
            self.start(member).await;
        }
        sleep(Duration::from_millis(random.below(5_000))).await;
        self.start(recovered).await;
    }

    /// Restarts `member` with the flag. If that is rejected, returns the member to try next: one with a newer log, or the same one
    /// while another still knows the lost leader.
    async fn force_new_cluster(&self, member: ComputerId) -> Result<Option<ComputerId>, Box<dyn std::error::Error>> {
        self.kill(member).await;
        if self.recoveries.get() > 0 {
            // Otherwise the flag may be ignored.
            self.start(member).await;
            self.kill(member).await;
        }
        let running = || (1..=self.servers).filter(|other| self.runs(*other)).collect::<Vec<_>>();
        let before = running();
        let known: Vec<_> = before.iter().map(|other| (*other, self.known_by(*other))).collect();
        self.start_with(member, true).await;
        let is_open = || self.machine(member).is_member_open.load(Relaxed);
        self.until("a recovery", || is_open() || !self.runs(member)).await?;
        if !is_open() {
            let why = self.ends.borrow()[&member].clone();
            if self.recoveries.get() == 0 && why.contains("knows its leader") {
                return Ok(Some(member));
            }
            return Ok((1..=self.servers).find(|other| why.contains(&format!("{} has a newer log", name(*other)))));
        }
        self.recoveries.set(self.recoveries.get() + 1);
        let kept = self.known_by(member);
        for (other, things) in known.into_iter().filter(|(other, _)| running().contains(other)) {
            for thing in things.into_iter().filter(|thing| !kept.contains(thing)) {
                self.violated("lost guard", format!("n{member} has gone on without {thing}, which n{other} had"));
            }
        }
        self.guarded.borrow_mut().retain(|(thing, _)| kept.contains(thing));
        Ok(None)
    }

    /// Starts everything. Then only one placement may be left, and it serves if the stores that it needs are.
    async fn start_all_and_check(&self, is_closed: bool, old_lease: i64) -> ComputerExit {
        for machine in &self.machines {
            self.start(machine.number).await;
        }
        sleep(MET).await;
        let is_left = |machine: &&Arc<SimMachine>| self.runs(machine.number);
        let leads = |machine: &&Arc<SimMachine>| machine.leads.load(Relaxed);
        let leaders: Vec<_> = self.machines.iter().filter(is_left).filter(leads).map(|it| name(it.number)).collect();
        if leaders.len() > 1 {
            self.violated("two leaders", format!("{leaders:?} each lead a placement of their own"));
        }
        let has_stores = || self.stores > 0 || self.running.borrow().len() as u64 == self.servers;
        if !has_stores() || is_closed {
            return Ok(());
        }
        self.serves().await?;
        // Servers that cannot rejoin placement may exit meanwhile, and take their stores with them.
        self.check_leases_after_loss(old_lease).await.or_else(|why| if has_stores() { Err(why) } else { Ok(()) })
    }

    /// Puts a new key at one proxy, and reads the last one at another.
    async fn put_and_read(&self, seed: u64) {
        let mut random = Random::new(seed, 32_000);
        let proxies = self.proxies();
        let mut any = || -> SimChannel {
            let up: Vec<_> = proxies.iter().filter(|proxy| self.runs(**proxy)).collect();
            connect_to(&name(up.get(random.below(up.len().max(1) as u64) as usize).map_or(1, |proxy| **proxy)))
        };
        for count in 1.. {
            sleep(PAUSE).await;
            let (channel, newest) = (any(), self.newest.get());
            let (at, put) = (channel.server, PutRequest { key: count.to_string().into(), ..Default::default() });
            if let Ok(Ok(answer)) = timeout(RESPONSE_TIMEOUT, KvClient::new(channel).put(put)).await {
                let revision = answer.into_inner().header.unwrap_or_default().revision;
                if revision <= newest {
                    self.violated("repeated revision", format!("a put at n{at} has got @{revision} after @{newest}"));
                }
                self.newest.set(revision.max(newest));
                self.puts.set(count);
            }
            // A range over everything takes its bound from the proxy's own placement.
            let (channel, key) = (any(), self.puts.get().to_string());
            let at = channel.server;
            let get = RangeRequest { key: key.clone().into(), range_end: "\0".into(), limit: 1, ..Default::default() };
            if let Ok(Ok(answer)) = timeout(RESPONSE_TIMEOUT, KvClient::new(channel).range(get)).await
                && self.puts.get() > 0
                && answer.get_ref().kvs.first().is_none_or(|found| found.key != key)
            {
                self.violated("older placement", format!("a range at n{at} lacks the acknowledged key {key}"));
            }
        }
    }

    async fn serves(&self) -> ComputerExit {
        let before = self.puts.get();
        self.until("a put", || self.puts.get() > before + 1).await
    }

    async fn until(&self, what: &str, is_done: impl Fn() -> bool) -> ComputerExit {
        let began = computers::elapsed();
        while !is_done() {
            if computers::elapsed() > began + SOON {
                return Err(format!("{what} takes for ever; ended: {:?}", self.ends.borrow()).into());
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Which of the guarded things are in the rows of `member`.
    fn known_by(&self, member: ComputerId) -> Vec<&'static str> {
        let rows = self.machine(member).dir.lock().disks[0].rows("placement");
        let has = |matches: RowMatcher| rows.iter().any(|(key, value)| matches(key, value));
        self.guarded.borrow().iter().filter(|(_, matches)| has(*matches)).map(|(thing, _)| *thing).collect()
    }

    fn machine(&self, server: ComputerId) -> &SimMachine {
        &self.machines[server as usize - 1]
    }

    fn proxies(&self) -> Vec<ComputerId> {
        self.machines.iter().filter(|it| it.has_proxy()).map(|it| it.number).collect()
    }

    fn runs(&self, server: ComputerId) -> bool {
        self.running.borrow().contains(&server)
    }

    async fn start(&self, server: ComputerId) {
        self.start_with(server, false).await;
    }

    /// Does nothing if it runs.
    async fn start_with(&self, server: ComputerId, is_forced: bool) {
        if !self.runs(server) {
            // One that has just ended by itself is not buried yet.
            sleep(PAUSE).await;
            tracing::info!(server, is_forced, "the operator starts a process");
            self.machine(server).is_forced.store(is_forced, Relaxed);
            self.ends.borrow_mut().remove(&server);
            self.running.borrow_mut().insert(server);
            sleep(PAUSE).await;
        }
    }

    async fn kill(&self, server: ComputerId) {
        if self.running.borrow_mut().remove(&server) {
            tracing::info!(server, "the operator kills a process");
        }
        sleep(PAUSE).await;
    }

    fn violated(&self, property: &'static str, text: String) {
        self.violations
            .borrow_mut()
            .push(Violation { property, text: format!("{text}, at {:?}", computers::elapsed()) });
    }
}
