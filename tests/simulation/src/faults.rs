//! Injects faults into a simulated cluster. One server is down at a time, except in outages, which take down most of them. When the faults
//! end, everything is repaired, and the cluster must make progress.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_judges::Random;

use crate::addresses::{self, Dns};
use crate::client::SimClients;
use crate::computers::Computers;
use crate::crash::{self, CUES, CrashPoint};
use crate::fault_trigger::FaultTrigger;
use crate::machine::{self, DiskHang};
use crate::net::{self, ComputerId, NetPath};
use crate::server::{PLACEMENT_PORT, SimDataDir, SimMachine, name, store_port};
use crate::setup::SimSetup;

mod partial_failure;
mod scenario;

pub use partial_failure::PartialFailure;
pub use scenario::{FaultScenario, RequestedFault};

/// A fault that lasts for a while.
enum ActiveFault {
    Down(ComputerId),
    /// Nothing passes this way.
    Cut(NetPath),
    /// Every second connection from the first to the second is slow.
    Slow(ComputerId, ComputerId),
    /// Connections between the two break again and again.
    Flaps(ComputerId, ComputerId),
    /// The server runs with an empty directory. This is its real one.
    Without(ComputerId, SimDataDir),
    Frozen(ComputerId),
    /// The server is paused together with its clocks. Afterwards, what it has missed arrives within so many milliseconds.
    Paused(ComputerId, u64),
    /// The server's disk takes no rows.
    Stuck(ComputerId),
    /// The server was asked to stop, and has not done so yet.
    Stopping(ComputerId),
    /// The server's machine has vanished. It comes back at this address.
    Vanished(ComputerId, IpAddr),
    /// DNS does not know the server's new address.
    Stale(ComputerId),
    /// The others may still wait for the server at its old address.
    Missed(ComputerId),
    /// DNS is slow or dead.
    Dns,
    /// Some traffic comes late.
    Late,
    /// The server's store fails most puts.
    Failing(ComputerId),
    /// The server's store accepts no new connections.
    Refusing(ComputerId),
    /// The server leaves the cluster, and is never restarted.
    Retired(ComputerId),
}

impl ActiveFault {
    /// The server whose process it affects.
    fn server(&self) -> Option<ComputerId> {
        match self {
            Self::Down(server)
            | Self::Without(server, _)
            | Self::Frozen(server)
            | Self::Paused(server, _)
            | Self::Stuck(server)
            | Self::Stopping(server)
            | Self::Failing(server)
            | Self::Refusing(server)
            | Self::Retired(server)
            | Self::Vanished(server, _) => Some(*server),
            Self::Cut(_)
            | Self::Slow(..)
            | Self::Flaps(..)
            | Self::Stale(_)
            | Self::Missed(_)
            | Self::Dns
            | Self::Late => None,
        }
    }

    /// The servers whose processes or links it affects.
    fn servers(&self) -> Vec<ComputerId> {
        match self {
            Self::Cut(NetPath { from, to, .. }) | Self::Slow(from, to) | Self::Flaps(from, to) => vec![*from, *to],
            Self::Stale(server) | Self::Missed(server) => vec![*server],
            _ => self.server().into_iter().collect(),
        }
    }

    /// The links that it disturbs among so many `processes`. A fault of a process counts for the link from it to itself.
    fn links(&self, processes: u64) -> Vec<(ComputerId, ComputerId)> {
        match self.servers()[..] {
            [] => (1..=processes).map(|server| (server, server)).collect(),
            [server] => vec![(server, server)],
            [one, .., other] => vec![(one, other)],
        }
    }

    /// Whether it affects this server's process.
    fn affects(&self, server: ComputerId) -> bool {
        self.server() == Some(server)
    }

    /// Whether it makes a server unavailable.
    fn takes_one(&self) -> bool {
        matches!(self, Self::Down(_) | Self::Frozen(_) | Self::Paused(..) | Self::Stopping(_) | Self::Vanished(..))
    }
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimFaultKind {
    /// Nothing that it sends reaches one other server.
    Cut,
    /// It is cut off from all other servers, except at most one.
    Isolate,
    /// Its store is cut off from the other stores, or its member from the rest of placement.
    Port,
    /// Its store receives nothing from the other stores, but they receive its messages.
    Deaf,
    /// Its disk takes no rows, though its raft log goes on.
    Stuck,
    /// Some of its connections to another server are slow, and others are not.
    Slow,
    /// Its connections to another one break again and again.
    Reset,
    /// Its process is killed while it is idle.
    End,
    /// It loses power while it is idle.
    Power,
    /// It starts with an empty directory.
    Folder,
    /// It freezes.
    Freeze,
    /// It is paused in the middle of its work, and none of its clocks notices, as in a live migration of a virtual machine.
    Pause,
    /// Its process ends, or it loses power, between two writes.
    Midway,
    /// Its process ends, or it loses power, while its store installs a raft snapshot or destroys a peer.
    Interrupt,
    /// Its process ends, or it loses power, before or after it syncs a small file.
    Sync,
    /// It is stopped like `braid server` by a signal, and hands over what it leads. Never combined with other faults.
    Stop,
    /// Its machine vanishes in silence, and comes back at any unused address. DNS learns of that late.
    Vanish,
    /// DNS is slow or dead, for all servers.
    Dns,
}

/// Faults that every setup allows.
pub const ALWAYS: [SimFaultKind; 9] = [
    SimFaultKind::Cut,
    SimFaultKind::Isolate,
    SimFaultKind::Port,
    SimFaultKind::Deaf,
    SimFaultKind::Stuck,
    SimFaultKind::Slow,
    SimFaultKind::Reset,
    SimFaultKind::End,
    SimFaultKind::Power,
];

/// Flapping connections break in one of this many steps.
const FLAPS: u64 = 40;
/// Faults that last are recorded again after this time, because they also hit watches and questions that have begun meanwhile.
pub(crate) const REMINDER: Duration = Duration::from_millis(20);

/// A pause begins within so many polls of the server's tasks, which are a few turns of a busy server.
const POLLS_BEFORE_PAUSE: u64 = 200;
/// After a pause, TCP retransmits within one of these times, in milliseconds.
const RETRANSMISSIONS: [u64; 4] = [0, 200, 800, 1_600];

/// Within this time, pings have found that a machine is gone, and its name was looked up again.
const NOTICED: Duration = Duration::from_secs(5);

/// Several servers are down at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// How many servers stay up.
    pub left: u64,
    /// When it begins, counted from the cluster's first response.
    pub from: Duration,
    /// The longest time that a server is down.
    pub length: Duration,
}

/// A server that runs without its directory for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingDataDir {
    /// Its number.
    pub server: ComputerId,
    /// When it begins, counted from the cluster's first response, or as soon after that as another member knows the cluster.
    pub from: Duration,
    /// When it ends.
    pub to: Duration,
}

/// Injects faults as the seed decides.
pub struct SimFaultInjector {
    random: Random,
    /// Mean time between two faults; `None`: there are only planned ones.
    pause: Option<Duration>,
    next: Duration,
    trigger: Option<FaultTrigger>,
    /// Planned losses of directories.
    planned: Vec<MissingDataDir>,
    /// Planned restarts: when, and which server.
    restarts: Vec<(Duration, ComputerId)>,
    restarts_move: bool,
    /// The time from which faults are possible.
    began: Option<Duration>,
    active_faults: Vec<(Duration, ActiveFault)>,
    /// The kinds that this run draws from.
    kinds: Vec<SimFaultKind>,
    /// The server that most of them hit.
    favourite: Option<ComputerId>,
    outage: Option<Outage>,
    handicap: Option<PartialFailure>,
    /// When the last server is back from an outage.
    outage_ends: Duration,
    /// The number of faults so far.
    pub injected: u32,
}

/// What faults act on.
pub struct FaultContext<'a, 'b> {
    pub computers: &'a mut Computers<'b>,
    pub machines: &'a [Arc<SimMachine>],
    /// Where faults are recorded.
    pub sim_clients: &'a SimClients,
}

impl SimFaultInjector {
    /// The faults of `setup`.
    pub fn new(setup: &SimSetup) -> Self {
        let kinds = [
            (SimFaultKind::Folder, setup.lost_folders),
            (SimFaultKind::Freeze, setup.freezes),
            (SimFaultKind::Midway, setup.crashes),
        ];
        let kinds = kinds.into_iter().filter(|(_, wanted)| *wanted).map(|(kind, _)| kind);
        let mut random = Random::new(setup.seed, 4_000);
        // A run with a few kinds reaches deeper states than one with all of them.
        let mut kinds: Vec<SimFaultKind> = ALWAYS.into_iter().chain(kinds).filter(|_| random.below(2) == 0).collect();
        if kinds.is_empty() {
            kinds.extend(ALWAYS);
        }
        kinds.extend(setup.pauses.then_some(SimFaultKind::Pause));
        kinds.extend(setup.interrupts.then_some(SimFaultKind::Interrupt));
        kinds.extend(setup.file_crashes.then_some(SimFaultKind::Sync));
        kinds.extend([SimFaultKind::Vanish, SimFaultKind::Dns].into_iter().filter(|_| setup.pods));
        if let Some(only) = setup.only {
            kinds = vec![only];
        }
        Self {
            random,
            pause: setup.faults,
            // Short simulations have some, too.
            next: setup.faults.map_or(Duration::ZERO, |pause| pause / 4),
            trigger: setup.ambush.map(FaultTrigger::new),
            planned: setup.away.clone(),
            restarts: setup.restarts.clone(),
            restarts_move: setup.restarts_move,
            began: None,
            active_faults: Vec::new(),
            kinds,
            favourite: setup.favourite,
            outage: setup.outage,
            handicap: setup.handicap,
            outage_ends: Duration::ZERO,
            injected: 0,
        }
    }

    /// Makes some servers crash while they write their first files, if `setup` has such crashes.
    pub fn before_first_start(setup: &SimSetup, machines: &[Arc<SimMachine>]) {
        let mut random = Random::new(setup.seed, 19_000);
        for machine in machines.iter().filter(|_| setup.file_crashes) {
            if random.below(2) == 0 {
                crash::arm(machine.number, machine.dir.lock().clone(), CrashPoint::of_files(&mut random));
            }
        }
    }

    /// Starts the servers again that have crashed before the cluster's first response.
    pub fn restart_early(&mut self, mut on: FaultContext<'_, '_>) {
        for server in crash::take_crashed() {
            self.injected += 1;
            on.clean_up(server);
            on.start(server);
        }
    }

    /// Ends the faults that have lasted long enough. Unless faults are `over`, injects those that are due.
    pub fn step(&mut self, mut on: FaultContext<'_, '_>, over: bool) {
        let now = on.computers.elapsed();
        let began = *self.began.get_or_insert(now);
        let paused = (1..=on.machines.len() as u64).find(|server| on.computers.is_paused(*server));
        on.sim_clients.cluster_state.note_paused(paused);
        if over {
            crash::disarm();
        }
        for server in crash::take_crashed() {
            on.clean_up(server);
            let until = now + Duration::from_millis(self.random.below(2_000));
            self.add(until, ActiveFault::Down(server));
        }
        for (_, active_fault) in &mut self.active_faults {
            if let ActiveFault::Stopping(server) = *active_fault
                && on.clean_up_if_stopped(server)
            {
                *active_fault = ActiveFault::Down(server);
            }
        }
        if now.as_millis().is_multiple_of(REMINDER.as_millis()) {
            let servers = self.active_faults.iter().flat_map(|(_, active_fault)| active_fault.servers());
            servers.for_each(|server| on.sim_clients.record.borrow_mut().on_fault(&name(server)));
            for (one, other) in
                self.active_faults.iter().flat_map(|(_, active_fault)| active_fault.links(on.machines.len() as u64))
            {
                on.sim_clients.cluster_state.history.borrow_mut().record_fault(one, other, now);
            }
        }
        let is_affected = |server| self.active_faults.iter().any(|(_, active_fault)| active_fault.affects(server));
        on.replace_rejected(is_affected);
        let has_ended = |(until, _): &(Duration, ActiveFault)| *until <= now || over;
        let (ended, lasting) = std::mem::take(&mut self.active_faults).into_iter().partition(has_ended);
        self.active_faults = lasting;
        ended.into_iter().for_each(|(_, active_fault)| on.repair(active_fault));
        if over {
            return;
        }
        while let Some(due) =
            self.planned.iter().position(|away| began + away.from <= now && on.may_lose_data_dir(away.server))
        {
            let MissingDataDir { server, to, .. } = self.planned.remove(due);
            on.kill(server, None);
            let active_fault = on.lose_data_dir(server, self.injected);
            self.add(began + to, active_fault);
        }
        for (_, server) in self.restarts.extract_if(.., |(at, _)| began + *at <= now) {
            on.kill(server, None);
            on.machines[server as usize - 1].has_moved.store(self.restarts_move, Ordering::Relaxed);
            on.start(server);
        }
        if let Some(outage) = self.outage.take_if(|outage| began + outage.from <= now) {
            self.inject_outage(&mut on, outage);
        }
        if let Some(handicap) = self.handicap.take_if(|_| began + PartialFailure::FROM <= now) {
            self.inject_partial_failure(&mut on, handicap);
        }
        if let Some(requested_fault) = on.sim_clients.cluster_state.take_requested_fault() {
            self.inject_requested(&mut on, requested_fault);
        }
        for (_, active_fault) in &self.active_faults {
            if let ActiveFault::Flaps(one, other) = active_fault
                && self.random.below(FLAPS) == 0
            {
                net::reset(*one, *other);
            }
        }
        if let Some(pause) = self.pause.filter(|_| now >= self.next) {
            self.next = now + pause.mul_f64(0.2 + self.random.below(1_600) as f64 / 1_000.0);
            let any = 1 + self.random.below(on.machines.len() as u64);
            let server = self.favourite.filter(|_| self.random.below(3) > 0).unwrap_or(any);
            self.inject(&mut on, server);
        }
        if let Some(ahead) = self.trigger.as_mut().and_then(|trigger| trigger.take_due_server(now)) {
            let mut others: Vec<ComputerId> =
                (1..=on.machines.len() as u64).filter(|server| *server != ahead).collect();
            // Only the first one may be taken down.
            let first = self.random.below(others.len() as u64) as usize;
            others.rotate_left(first);
            let hit = match self.random.below(4) {
                0 => vec![ahead],
                1 => vec![others[0]],
                _ => others,
            };
            hit.into_iter().for_each(|server| self.inject(&mut on, server));
        }
    }

    /// Injects a fault at `server`, unless enough is broken already.
    fn inject(&mut self, on: &mut FaultContext<'_, '_>, server: ComputerId) {
        let lasts = 50 + self.random.below(3_000);
        if let Some(active_fault) = self.draw(on, server) {
            // It takes a while after a split until another store leads one of the parts.
            // And a pause matters only if it outlasts an election.
            let is_long = matches!(active_fault, ActiveFault::Stuck(_) | ActiveFault::Paused(..));
            let lasts = if is_long { 2 * lasts } else { lasts };
            self.add(on.computers.elapsed() + Duration::from_millis(lasts), active_fault);
        }
    }

    fn add(&mut self, until: Duration, active_fault: ActiveFault) {
        self.injected += 1;
        self.active_faults.push((until, active_fault));
    }

    /// Draws a fault for `server`, unless enough is broken already.
    fn draw(&mut self, on: &mut FaultContext<'_, '_>, server: ComputerId) -> Option<ActiveFault> {
        let down = self.active_faults.iter().any(|(_, active_fault)| active_fault.takes_one());
        let fault_context = self.active_faults.iter().any(|(_, active_fault)| active_fault.affects(server));
        let kind = self.kinds[self.random.below(self.kinds.len() as u64) as usize];
        if matches!(
            kind,
            SimFaultKind::Cut
                | SimFaultKind::Isolate
                | SimFaultKind::Port
                | SimFaultKind::Deaf
                | SimFaultKind::Slow
                | SimFaultKind::Reset
        ) {
            self.disconnect(on, server, kind);
            return None;
        }
        if kind == SimFaultKind::Dns {
            let dns =
                [Dns::Dead, Dns::Slow(Duration::from_millis(self.random.below(3_000)))][self.random.below(2) as usize];
            return self
                .active_faults
                .iter()
                .all(|(_, active_fault)| !matches!(active_fault, ActiveFault::Dns))
                .then(|| on.disturb_dns(dns));
        }
        if down || fault_context {
            return None;
        }
        if kind == SimFaultKind::Stuck {
            return Some(on.hang_disk(server, DiskHang::Rows));
        }
        let random = &mut self.random;
        // A crashed process loses no writes; a machine without power may lose those that were not synced.
        let kept = if random.below(2) == 0 { 1_000 } else { random.below(1_001) };
        match kind {
            SimFaultKind::Freeze => Some(on.freeze(server)),
            SimFaultKind::Pause => Some(on.pause(server, random)),
            SimFaultKind::Stop => Some(on.stop(server)),
            SimFaultKind::Vanish => {
                on.vanish(server);
                let unused = addresses::unused();
                let ip = unused[random.below(unused.len() as u64) as usize];
                let [away, stale] = [3_000, 5_000].map(|most| Duration::from_millis(random.below(most)));
                let at = on.computers.elapsed() + away;
                self.schedule_return(on, (server, ip), at, stale);
                None
            }
            SimFaultKind::Midway => {
                let (disk, writes, synced) = (random.below(2) as usize, 1 + random.below(30), random.below(2) == 0);
                crash::arm(server, on.data_dir(server), CrashPoint { disk, after: None, writes, synced, kept });
                self.injected += 1;
                None
            }
            SimFaultKind::Interrupt => {
                let (after, writes) = (Some(CUES[random.below(CUES.len() as u64) as usize]), 1 + random.below(4));
                crash::arm(server, on.data_dir(server), CrashPoint { disk: 1, after, writes, synced: false, kept });
                self.injected += 1;
                None
            }
            SimFaultKind::Sync => {
                crash::arm(server, on.data_dir(server), CrashPoint::of_files(random));
                self.injected += 1;
                None
            }
            _ => {
                let mut kept = |writes| random.below(writes as u64 + 1) as usize;
                on.kill(server, (kind == SimFaultKind::Power).then_some(&mut kept));
                let is_lost = kind == SimFaultKind::Folder && on.may_lose_data_dir(server);
                Some(if is_lost { on.lose_data_dir(server, self.injected) } else { ActiveFault::Down(server) })
            }
        }
    }

    /// Plans that a server which has vanished is back `at` that time, and that DNS is `stale` for a while then.
    fn schedule_return(
        &mut self,
        on: &FaultContext<'_, '_>,
        (server, ip): (ComputerId, IpAddr),
        at: Duration,
        stale: Duration,
    ) {
        on.disturb(server, server);
        self.add(at, ActiveFault::Vanished(server, ip));
        self.active_faults
            .extend([(at + stale, ActiveFault::Stale(server)), (at + stale + NOTICED, ActiveFault::Missed(server))]);
    }

    /// Injects a network fault between `server` and others. There may be any number of these at once.
    fn disconnect(&mut self, on: &mut FaultContext<'_, '_>, server: ComputerId, kind: SimFaultKind) {
        let servers = on.machines.len() as u64;
        let other = 1 + (server + self.random.below(servers - 1)) % servers;
        let spared = 1 + self.random.below(servers);
        // Other servers take over after about two seconds.
        let least = if matches!(kind, SimFaultKind::Port | SimFaultKind::Deaf) { 1_500 } else { 100 };
        let until = on.computers.elapsed() + Duration::from_millis(least + self.random.below(3_000));
        let others = (1..=servers).filter(|other| *other != server);
        let store_port = store_port(on.machines[0].has_one_port);
        let ways: Vec<NetPath> = match kind {
            SimFaultKind::Reset => {
                on.disturb(server, other);
                on.sim_clients.cluster_state.mark_slow(true);
                return self.add(until, ActiveFault::Flaps(server, other));
            }
            SimFaultKind::Slow => {
                let by = 50 + self.random.below(500);
                let is_slow =
                    |known: &ActiveFault| matches!(known, ActiveFault::Slow(a, b) if (*a, *b) == (server, other));
                if !self.active_faults.iter().any(|(_, known)| is_slow(known)) {
                    let active_fault = on.slow_down(server, other, by);
                    self.add(until, active_fault);
                }
                return;
            }
            SimFaultKind::Isolate => NetPath::around(server, others.filter(|other| *other != spared), None).collect(),
            SimFaultKind::Port => {
                let port = [PLACEMENT_PORT, store_port][self.random.below(2) as usize];
                on.sim_clients.cluster_state.mark_faulty(server);
                NetPath::around(server, others, Some(port)).collect()
            }
            SimFaultKind::Deaf => {
                on.sim_clients.cluster_state.mark_faulty(server);
                NetPath::around(server, others, Some(store_port)).filter(|way| way.to == server).collect()
            }
            _ => vec![NetPath::between(server, other)],
        };
        for way in ways {
            if !self.active_faults.iter().any(|(_, known)| matches!(known, ActiveFault::Cut(known) if *known == way)) {
                let active_fault = on.cut(way);
                self.add(until, active_fault);
            }
        }
    }

    /// Kills all servers. A few restart at once; the others come back one by one.
    fn inject_outage(&mut self, on: &mut FaultContext<'_, '_>, outage: Outage) {
        let now = on.computers.elapsed();
        let servers = on.machines.len() as u64;
        let first = self.random.below(servers);
        for place in 0..servers {
            let server = 1 + (first + place) % servers;
            if self.active_faults.iter().any(|(_, active_fault)| active_fault.affects(server)) {
                continue;
            }
            on.kill(server, None);
            let length = match place < outage.left {
                true => Duration::from_millis(self.random.below(500)),
                false => outage.length.mul_f64(0.5 + self.random.below(500) as f64 / 1_000.0),
            };
            self.outage_ends = self.outage_ends.max(now + length);
            self.add(now + length, ActiveFault::Down(server));
        }
    }

    /// Whether an outage or a handicap is planned or in progress.
    pub fn has_outage(&self, now: Duration) -> bool {
        self.outage.is_some() || self.handicap.is_some() || now < self.outage_ends
    }
}

impl FaultContext<'_, '_> {
    fn cut(&mut self, way: NetPath) -> ActiveFault {
        self.disturb(way.from, way.to);
        net::cut(way);
        ActiveFault::Cut(way)
    }

    fn slow_down(&mut self, from: ComputerId, to: ComputerId, by: u64) -> ActiveFault {
        self.disturb(from, to);
        self.sim_clients.cluster_state.mark_slow(true);
        net::slow_down(from, to, by);
        ActiveFault::Slow(from, to)
    }

    /// Records that the traffic between these two is disturbed.
    fn disturb(&self, one: ComputerId, other: ComputerId) {
        [one, other].iter().for_each(|server| self.sim_clients.record.borrow_mut().on_fault(&name(*server)));
        self.sim_clients.cluster_state.history.borrow_mut().record_fault(one, other, self.computers.elapsed());
        self.sim_clients.cluster_state.mark_unresponsive(true, self.computers.elapsed());
    }

    fn data_dir(&self, server: ComputerId) -> SimDataDir {
        self.machines[server as usize - 1].dir.lock().clone()
    }

    fn freeze(&mut self, server: ComputerId) -> ActiveFault {
        self.is_away(server);
        self.sim_clients.cluster_state.mark_unresponsive(true, self.computers.elapsed());
        self.computers.freeze(server);
        ActiveFault::Frozen(server)
    }

    fn pause(&mut self, server: ComputerId, random: &mut Random) -> ActiveFault {
        self.is_away(server);
        self.sim_clients.cluster_state.mark_unresponsive(true, self.computers.elapsed());
        self.sim_clients.cluster_state.mark_faulty(server);
        self.computers.pause(server, random.below(POLLS_BEFORE_PAUSE));
        ActiveFault::Paused(server, RETRANSMISSIONS[random.below(RETRANSMISSIONS.len() as u64) as usize])
    }

    fn hang_disk(&mut self, server: ComputerId, stuck: DiskHang) -> ActiveFault {
        self.disturb(server, server);
        self.sim_clients.cluster_state.mark_faulty(server);
        machine::gets_stuck(server, Some(stuck));
        ActiveFault::Stuck(server)
    }

    fn vanish(&mut self, server: ComputerId) {
        net::vanish(server);
        self.kill(server, None);
    }

    fn disturb_dns(&self, dns: Dns) -> ActiveFault {
        self.sim_clients.cluster_state.mark_unresponsive(true, self.computers.elapsed());
        addresses::set_dns(dns);
        ActiveFault::Dns
    }

    /// Asks a server to stop.
    fn stop(&mut self, server: ComputerId) -> ActiveFault {
        self.is_away(server);
        self.machines[server as usize - 1].stop.lock().notify_one();
        ActiveFault::Stopping(server)
    }

    /// Cleans up after a server if it has stopped as requested. Returns whether it has.
    fn clean_up_if_stopped(&mut self, server: ComputerId) -> bool {
        let has_stopped = self.machines[server as usize - 1].has_stopped.swap(false, Ordering::Relaxed);
        if has_stopped {
            crash::end(server, &self.data_dir(server), None);
            self.computers.kill(server);
        }
        has_stopped
    }

    /// Cleans up after a process that has ended.
    fn clean_up(&mut self, server: ComputerId) {
        self.sim_clients.cluster_state.ends();
        self.is_away(server);
        self.computers.kill(server);
    }

    fn is_away(&self, server: ComputerId) {
        self.sim_clients.record.borrow_mut().on_fault(&name(server));
        self.sim_clients.cluster_state.mark_unavailable(server, self.computers.elapsed());
    }

    /// Starts a server that is down.
    fn start(&mut self, server: ComputerId) {
        self.sim_clients.cluster_state.mark_available(server, self.computers.elapsed());
        self.computers.start(server);
    }

    /// Kills a server, or cuts its `power` (see [`crash::end`]).
    fn kill(&mut self, server: ComputerId, power: Option<&mut dyn FnMut(usize) -> usize>) {
        crash::end(server, &self.data_dir(server), power);
        self.clean_up(server);
    }

    /// Whether another member knows the cluster. If all have empty directories at once, they rightly begin a new one.
    fn may_lose_data_dir(&self, server: ComputerId) -> bool {
        let mut others = self.machines.iter().filter(|machine| machine.has_member() && machine.number != server);
        others.any(|machine| machine.dir.lock().cluster.is_some())
    }

    /// Starts a server that is down with an empty directory, whose name ends in `number`.
    fn lose_data_dir(&mut self, server: ComputerId, number: u32) -> ActiveFault {
        crash::changes_dir(server);
        self.sim_clients.cluster_state.mark_data_dir_changed(server);
        let mut folder = self.machines[server as usize - 1].dir.lock();
        let empty = SimDataDir::new(folder.dir.with_extension(number.to_string()));
        let right = std::mem::replace(&mut *folder, empty);
        drop(folder);
        self.start(server);
        ActiveFault::Without(server, right)
    }

    /// Restarts servers whose stores were removed, with empty stores. No region may depend on the old ones. Servers with another fault in
    /// progress have to wait.
    fn replace_rejected(&mut self, is_busy: impl Fn(ComputerId) -> bool) {
        let rejected =
            |machine: &&Arc<SimMachine>| machine.is_refused.load(Ordering::Relaxed) && !is_busy(machine.number);
        for machine in self.machines.iter().filter(rejected) {
            let Some(registered) = machine.dir.lock().registered else { continue };
            self.sim_clients.check_rejection(registered.store_id);
            self.kill(machine.number, None);
            crash::changes_dir(machine.number);
            machine.dir.lock().lose_store();
            self.start(machine.number);
        }
    }

    fn repair(&mut self, active_fault: ActiveFault) {
        match active_fault {
            ActiveFault::Down(server) => self.start(server),
            ActiveFault::Vanished(server, ip) => {
                addresses::give(server, Some(ip));
                self.start(server);
            }
            ActiveFault::Retired(_) => {}
            ActiveFault::Stale(server) => addresses::publish(server),
            ActiveFault::Missed(_) => self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed()),
            ActiveFault::Late => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                net::comes_late(None);
            }
            ActiveFault::Dns => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                addresses::set_dns(Dns::Works);
            }
            ActiveFault::Stopping(server) => {
                self.kill(server, None);
                self.start(server);
            }
            ActiveFault::Cut(way) => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                net::heal(way);
            }
            ActiveFault::Slow(from, to) => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                self.sim_clients.cluster_state.mark_slow(false);
                net::slow_down(from, to, 0);
            }
            ActiveFault::Flaps(..) => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                self.sim_clients.cluster_state.mark_slow(false);
            }
            ActiveFault::Stuck(server) => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                machine::gets_stuck(server, None);
            }
            ActiveFault::Refusing(server) => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                net::set_refusing(server, crate::server::STORE_PORT, false);
            }
            ActiveFault::Failing(server) => {
                self.sim_clients.cluster_state.mark_unresponsive(false, self.computers.elapsed());
                self.machines[server as usize - 1].fails_puts.store(false, Ordering::Relaxed);
            }
            ActiveFault::Frozen(server) => {
                let now = self.computers.elapsed();
                self.sim_clients.cluster_state.mark_available(server, now);
                self.sim_clients.cluster_state.mark_unresponsive(false, now);
                self.computers.thaw(server);
            }
            ActiveFault::Paused(server, retransmitted) => {
                tracing::info!(server, "a server resumes, and its clocks have not noticed the pause");
                let now = self.computers.elapsed();
                self.sim_clients.cluster_state.mark_available(server, now);
                self.sim_clients.cluster_state.mark_unresponsive(false, now);
                let heard = now + Duration::from_millis(retransmitted);
                self.sim_clients.cluster_state.history.borrow_mut().record_fault(server, server, heard);
                net::retransmit_to(server, retransmitted);
                self.computers.resume(server);
            }
            ActiveFault::Without(server, right) => {
                crash::changes_dir(server);
                self.sim_clients.cluster_state.mark_data_dir_changed(server);
                self.computers.kill(server);
                *self.machines[server as usize - 1].dir.lock() = right;
                self.start(server);
            }
        }
    }
}
