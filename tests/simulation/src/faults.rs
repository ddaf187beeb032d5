//! Injects faults into a simulated cluster. One server is down at a time, except in outages, which take down most of them. When the faults
//! end, everything is repaired, and the cluster must make progress.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_judges::Random;

use crate::addresses::{self, Dns};
use crate::ambush::Ambush;
use crate::client::Book;
use crate::computers::Computers;
use crate::crash::{self, CUES, Last};
use crate::machine::{self, Stuck};
use crate::net::{self, Address, Way};
use crate::server::{Folder, Machine, PLACEMENT_PORT, name, store_port};
use crate::setup::Setup;

mod handicap;
mod scenario;

pub use handicap::Handicap;
pub use scenario::{Blow, FaultScenario};

/// A fault that lasts for a while.
enum Trouble {
    Down(Address),
    /// Nothing passes this way.
    Cut(Way),
    /// Every second connection from the first to the second is slow.
    Slow(Address, Address),
    /// Connections between the two break again and again.
    Flaps(Address, Address),
    /// The server runs with an empty folder. This is its real one.
    Without(Address, Folder),
    Frozen(Address),
    /// The server's disk takes no rows.
    Stuck(Address),
    /// The server was asked to stop, and has not done so yet.
    Stopping(Address),
    /// The server's machine has vanished. It comes back at this address.
    Vanished(Address, IpAddr),
    /// DNS does not know the server's new address.
    Stale(Address),
    /// The others may still wait for the server at its old address.
    Missed(Address),
    /// DNS is slow or dead.
    Dns,
    /// Some traffic comes late.
    Late,
    /// The server's store fails most puts.
    Failing(Address),
    /// The server leaves the cluster, and is never restarted.
    Retired(Address),
}

impl Trouble {
    /// The server whose process it affects.
    fn server(&self) -> Option<Address> {
        match self {
            Self::Down(server)
            | Self::Without(server, _)
            | Self::Frozen(server)
            | Self::Stuck(server)
            | Self::Stopping(server)
            | Self::Failing(server)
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
    fn servers(&self) -> Vec<Address> {
        match self {
            Self::Cut(Way { from, to, .. }) | Self::Slow(from, to) | Self::Flaps(from, to) => vec![*from, *to],
            Self::Stale(server) | Self::Missed(server) => vec![*server],
            _ => self.server().into_iter().collect(),
        }
    }

    /// The links that it disturbs among so many `processes`. A fault of a process counts for the link from it to itself.
    fn links(&self, processes: u64) -> Vec<(Address, Address)> {
        match self.servers()[..] {
            [] => (1..=processes).map(|server| (server, server)).collect(),
            [server] => vec![(server, server)],
            [one, .., other] => vec![(one, other)],
        }
    }

    /// Whether it affects this server's process.
    fn affects(&self, server: Address) -> bool {
        self.server() == Some(server)
    }

    /// Whether it makes a server unavailable.
    fn takes_one(&self) -> bool {
        matches!(self, Self::Down(_) | Self::Frozen(_) | Self::Stopping(_) | Self::Vanished(..))
    }
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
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
    /// It starts with an empty folder.
    Folder,
    /// It freezes.
    Freeze,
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
pub const ALWAYS: [Kind; 9] =
    [Kind::Cut, Kind::Isolate, Kind::Port, Kind::Deaf, Kind::Stuck, Kind::Slow, Kind::Reset, Kind::End, Kind::Power];

/// Flapping connections break in one of this many steps.
const FLAPS: u64 = 40;
/// Faults that last are recorded again after this time, because they also hit watches and questions that have begun meanwhile.
pub(crate) const REMINDER: Duration = Duration::from_millis(20);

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

/// A server that runs without its folder for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Away {
    /// Its number.
    pub server: Address,
    /// When it begins, counted from the cluster's first response, or as soon after that as another member knows the cluster.
    pub from: Duration,
    /// When it ends.
    pub to: Duration,
}

/// Injects faults as the seed decides.
pub struct Faults {
    random: Random,
    /// Mean time between two faults; `None`: there are only planned ones.
    pause: Option<Duration>,
    next: Duration,
    ambush: Option<Ambush>,
    /// Planned losses of folders.
    planned: Vec<Away>,
    /// Planned restarts: when, and which server.
    restarts: Vec<(Duration, Address)>,
    restarts_move: bool,
    /// The time from which faults are possible.
    began: Option<Duration>,
    troubles: Vec<(Duration, Trouble)>,
    /// The kinds that this run draws from.
    kinds: Vec<Kind>,
    /// The server that most of them hit.
    favourite: Option<Address>,
    outage: Option<Outage>,
    handicap: Option<Handicap>,
    /// When the last server is back from an outage.
    outage_ends: Duration,
    /// The number of faults so far.
    pub dealt: u32,
}

/// What faults act on.
pub struct Struck<'a, 'b> {
    pub computers: &'a mut Computers<'b>,
    pub machines: &'a [Arc<Machine>],
    /// Where faults are recorded.
    pub book: &'a Book,
}

impl Faults {
    /// The faults of `setup`.
    pub fn new(setup: &Setup) -> Self {
        let kinds = [(Kind::Folder, setup.lost_folders), (Kind::Freeze, setup.freezes), (Kind::Midway, setup.crashes)];
        let kinds = kinds.into_iter().filter(|(_, wanted)| *wanted).map(|(kind, _)| kind);
        let mut random = Random::new(setup.seed, 4_000);
        // A run with a few kinds reaches deeper states than one with all of them.
        let mut kinds: Vec<Kind> = ALWAYS.into_iter().chain(kinds).filter(|_| random.below(2) == 0).collect();
        if kinds.is_empty() {
            kinds.extend(ALWAYS);
        }
        kinds.extend(setup.interrupts.then_some(Kind::Interrupt));
        kinds.extend(setup.file_crashes.then_some(Kind::Sync));
        kinds.extend([Kind::Vanish, Kind::Dns].into_iter().filter(|_| setup.pods));
        if let Some(only) = setup.only {
            kinds = vec![only];
        }
        Self {
            random,
            pause: setup.faults,
            // Short simulations have some, too.
            next: setup.faults.map_or(Duration::ZERO, |pause| pause / 4),
            ambush: setup.ambush.map(Ambush::new),
            planned: setup.away.clone(),
            restarts: setup.restarts.clone(),
            restarts_move: setup.restarts_move,
            began: None,
            troubles: Vec::new(),
            kinds,
            favourite: setup.favourite,
            outage: setup.outage,
            handicap: setup.handicap,
            outage_ends: Duration::ZERO,
            dealt: 0,
        }
    }

    /// Makes some servers crash while they write their first files, if `setup` has such crashes.
    pub fn before_first_start(setup: &Setup, machines: &[Arc<Machine>]) {
        let mut random = Random::new(setup.seed, 19_000);
        for machine in machines.iter().filter(|_| setup.file_crashes) {
            if random.below(2) == 0 {
                crash::arm(machine.number, machine.folder.lock().clone(), Last::of_files(&mut random));
            }
        }
    }

    /// Starts the servers again that have crashed before the cluster's first response.
    pub fn restart_early(&mut self, mut on: Struck<'_, '_>) {
        for server in crash::ended() {
            self.dealt += 1;
            on.bury(server);
            on.start(server);
        }
    }

    /// Ends the faults that have lasted long enough. Unless faults are `over`, injects those that are due.
    pub fn strike(&mut self, mut on: Struck<'_, '_>, over: bool) {
        let now = on.computers.elapsed();
        let began = *self.began.get_or_insert(now);
        if over {
            crash::disarm();
        }
        for server in crash::ended() {
            on.bury(server);
            let until = now + Duration::from_millis(self.random.below(2_000));
            self.add(until, Trouble::Down(server));
        }
        for (_, trouble) in &mut self.troubles {
            if let Trouble::Stopping(server) = *trouble
                && on.bury_stopped(server)
            {
                *trouble = Trouble::Down(server);
            }
        }
        if now.as_millis().is_multiple_of(REMINDER.as_millis()) {
            let servers = self.troubles.iter().flat_map(|(_, trouble)| trouble.servers());
            servers.for_each(|server| on.book.record.borrow_mut().on_fault(&name(server)));
            for (one, other) in self.troubles.iter().flat_map(|(_, trouble)| trouble.links(on.machines.len() as u64)) {
                on.book.scene.history.borrow_mut().harm(one, other, now);
            }
        }
        let is_affected = |server| self.troubles.iter().any(|(_, trouble)| trouble.affects(server));
        on.replace_refused(is_affected);
        let has_ended = |(until, _): &(Duration, Trouble)| *until <= now || over;
        let (ended, lasting) = std::mem::take(&mut self.troubles).into_iter().partition(has_ended);
        self.troubles = lasting;
        ended.into_iter().for_each(|(_, trouble)| on.mend(trouble));
        if over {
            return;
        }
        while let Some(due) =
            self.planned.iter().position(|away| began + away.from <= now && on.may_lose_folder(away.server))
        {
            let Away { server, to, .. } = self.planned.remove(due);
            on.kill(server, None);
            let trouble = on.lose_folder(server, self.dealt);
            self.add(began + to, trouble);
        }
        for (_, server) in self.restarts.extract_if(.., |(at, _)| began + *at <= now) {
            on.kill(server, None);
            on.machines[server as usize - 1].has_moved.store(self.restarts_move, Ordering::Relaxed);
            on.start(server);
        }
        if let Some(outage) = self.outage.take_if(|outage| began + outage.from <= now) {
            self.deal_outage(&mut on, outage);
        }
        if let Some(handicap) = self.handicap.take_if(|_| began + Handicap::FROM <= now) {
            self.deal_handicap(&mut on, handicap);
        }
        if let Some(blow) = on.book.scene.take_blow() {
            self.deal_blow(&mut on, blow);
        }
        for (_, trouble) in &self.troubles {
            if let Trouble::Flaps(one, other) = trouble
                && self.random.below(FLAPS) == 0
            {
                net::reset(*one, *other);
            }
        }
        if let Some(pause) = self.pause.filter(|_| now >= self.next) {
            self.next = now + pause.mul_f64(0.2 + self.random.below(1_600) as f64 / 1_000.0);
            let any = 1 + self.random.below(on.machines.len() as u64);
            let server = self.favourite.filter(|_| self.random.below(3) > 0).unwrap_or(any);
            self.deal(&mut on, server);
        }
        if let Some(ahead) = self.ambush.as_mut().and_then(|ambush| ambush.springs(now)) {
            let mut others: Vec<Address> = (1..=on.machines.len() as u64).filter(|server| *server != ahead).collect();
            // Only the first one may be taken down.
            let first = self.random.below(others.len() as u64) as usize;
            others.rotate_left(first);
            let hit = match self.random.below(4) {
                0 => vec![ahead],
                1 => vec![others[0]],
                _ => others,
            };
            hit.into_iter().for_each(|server| self.deal(&mut on, server));
        }
    }

    /// Injects a fault at `server`, unless enough is broken already.
    fn deal(&mut self, on: &mut Struck<'_, '_>, server: Address) {
        let lasts = 50 + self.random.below(3_000);
        if let Some(trouble) = self.draw(on, server) {
            // It takes a while after a split until another store leads one of the parts.
            let lasts = if matches!(trouble, Trouble::Stuck(_)) { 2 * lasts } else { lasts };
            self.add(on.computers.elapsed() + Duration::from_millis(lasts), trouble);
        }
    }

    fn add(&mut self, until: Duration, trouble: Trouble) {
        self.dealt += 1;
        self.troubles.push((until, trouble));
    }

    /// Draws a fault for `server`, unless enough is broken already.
    fn draw(&mut self, on: &mut Struck<'_, '_>, server: Address) -> Option<Trouble> {
        let down = self.troubles.iter().any(|(_, trouble)| trouble.takes_one());
        let struck = self.troubles.iter().any(|(_, trouble)| trouble.affects(server));
        let kind = self.kinds[self.random.below(self.kinds.len() as u64) as usize];
        if matches!(kind, Kind::Cut | Kind::Isolate | Kind::Port | Kind::Deaf | Kind::Slow | Kind::Reset) {
            self.disconnect(on, server, kind);
            return None;
        }
        if kind == Kind::Dns {
            let dns =
                [Dns::Dead, Dns::Slow(Duration::from_millis(self.random.below(3_000)))][self.random.below(2) as usize];
            return self
                .troubles
                .iter()
                .all(|(_, trouble)| !matches!(trouble, Trouble::Dns))
                .then(|| on.disturb_dns(dns));
        }
        if down || struck {
            return None;
        }
        if kind == Kind::Stuck {
            return Some(on.stick(server, Stuck::Rows));
        }
        let random = &mut self.random;
        // A crashed process loses no writes; a machine without power may lose those that were not synced.
        let kept = if random.below(2) == 0 { 1_000 } else { random.below(1_001) };
        match kind {
            Kind::Freeze => Some(on.freeze(server)),
            Kind::Stop => Some(on.stop(server)),
            Kind::Vanish => {
                on.vanish(server);
                let unused = addresses::unused();
                let ip = unused[random.below(unused.len() as u64) as usize];
                let [away, stale] = [3_000, 5_000].map(|most| Duration::from_millis(random.below(most)));
                let at = on.computers.elapsed() + away;
                self.comes_back(on, (server, ip), at, stale);
                None
            }
            Kind::Midway => {
                let (disk, writes, synced) = (random.below(2) as usize, 1 + random.below(30), random.below(2) == 0);
                crash::arm(server, on.folder(server), Last { disk, after: None, writes, synced, kept });
                self.dealt += 1;
                None
            }
            Kind::Interrupt => {
                let (after, writes) = (Some(CUES[random.below(CUES.len() as u64) as usize]), 1 + random.below(4));
                crash::arm(server, on.folder(server), Last { disk: 1, after, writes, synced: false, kept });
                self.dealt += 1;
                None
            }
            Kind::Sync => {
                crash::arm(server, on.folder(server), Last::of_files(random));
                self.dealt += 1;
                None
            }
            _ => {
                let mut kept = |writes| random.below(writes as u64 + 1) as usize;
                on.kill(server, (kind == Kind::Power).then_some(&mut kept));
                let is_lost = kind == Kind::Folder && on.may_lose_folder(server);
                Some(if is_lost { on.lose_folder(server, self.dealt) } else { Trouble::Down(server) })
            }
        }
    }

    /// Plans that a server which has vanished is back `at` that time, and that DNS is `stale` for a while then.
    fn comes_back(&mut self, on: &Struck<'_, '_>, (server, ip): (Address, IpAddr), at: Duration, stale: Duration) {
        on.disturb(server, server);
        self.add(at, Trouble::Vanished(server, ip));
        self.troubles.extend([(at + stale, Trouble::Stale(server)), (at + stale + NOTICED, Trouble::Missed(server))]);
    }

    /// Injects a network fault between `server` and others. There may be any number of these at once.
    fn disconnect(&mut self, on: &mut Struck<'_, '_>, server: Address, kind: Kind) {
        let servers = on.machines.len() as u64;
        let other = 1 + (server + self.random.below(servers - 1)) % servers;
        let spared = 1 + self.random.below(servers);
        // Other servers take over after about two seconds.
        let least = if matches!(kind, Kind::Port | Kind::Deaf) { 1_500 } else { 100 };
        let until = on.computers.elapsed() + Duration::from_millis(least + self.random.below(3_000));
        let others = (1..=servers).filter(|other| *other != server);
        let store_port = store_port(on.machines[0].has_one_port);
        let ways: Vec<Way> = match kind {
            Kind::Reset => {
                on.disturb(server, other);
                on.book.scene.slows_down(true);
                return self.add(until, Trouble::Flaps(server, other));
            }
            Kind::Slow => {
                let by = 50 + self.random.below(500);
                let is_slow = |known: &Trouble| matches!(known, Trouble::Slow(a, b) if (*a, *b) == (server, other));
                if !self.troubles.iter().any(|(_, known)| is_slow(known)) {
                    let trouble = on.slow_down(server, other, by);
                    self.add(until, trouble);
                }
                return;
            }
            Kind::Isolate => Way::around(server, others.filter(|other| *other != spared), None).collect(),
            Kind::Port => {
                let port = [PLACEMENT_PORT, store_port][self.random.below(2) as usize];
                on.book.scene.troubles(server);
                Way::around(server, others, Some(port)).collect()
            }
            Kind::Deaf => {
                on.book.scene.troubles(server);
                Way::around(server, others, Some(store_port)).filter(|way| way.to == server).collect()
            }
            _ => vec![Way::between(server, other)],
        };
        for way in ways {
            if !self.troubles.iter().any(|(_, known)| matches!(known, Trouble::Cut(known) if *known == way)) {
                let trouble = on.cut(way);
                self.add(until, trouble);
            }
        }
    }

    /// Kills all servers. A few restart at once; the others come back one by one.
    fn deal_outage(&mut self, on: &mut Struck<'_, '_>, outage: Outage) {
        let now = on.computers.elapsed();
        let servers = on.machines.len() as u64;
        let first = self.random.below(servers);
        for place in 0..servers {
            let server = 1 + (first + place) % servers;
            if self.troubles.iter().any(|(_, trouble)| trouble.affects(server)) {
                continue;
            }
            on.kill(server, None);
            let length = match place < outage.left {
                true => Duration::from_millis(self.random.below(500)),
                false => outage.length.mul_f64(0.5 + self.random.below(500) as f64 / 1_000.0),
            };
            self.outage_ends = self.outage_ends.max(now + length);
            self.add(now + length, Trouble::Down(server));
        }
    }

    /// Whether an outage or a handicap is planned or in progress.
    pub fn has_outage(&self, now: Duration) -> bool {
        self.outage.is_some() || self.handicap.is_some() || now < self.outage_ends
    }
}

impl Struck<'_, '_> {
    fn cut(&mut self, way: Way) -> Trouble {
        self.disturb(way.from, way.to);
        net::cut(way);
        Trouble::Cut(way)
    }

    fn slow_down(&mut self, from: Address, to: Address, by: u64) -> Trouble {
        self.disturb(from, to);
        self.book.scene.slows_down(true);
        net::slow_down(from, to, by);
        Trouble::Slow(from, to)
    }

    /// Records that the traffic between these two is disturbed.
    fn disturb(&self, one: Address, other: Address) {
        [one, other].iter().for_each(|server| self.book.record.borrow_mut().on_fault(&name(*server)));
        self.book.scene.history.borrow_mut().harm(one, other, self.computers.elapsed());
        self.book.scene.falls_silent(true, self.computers.elapsed());
    }

    fn folder(&self, server: Address) -> Folder {
        self.machines[server as usize - 1].folder.lock().clone()
    }

    fn freeze(&mut self, server: Address) -> Trouble {
        self.is_away(server);
        self.book.scene.falls_silent(true, self.computers.elapsed());
        self.computers.freeze(server);
        Trouble::Frozen(server)
    }

    fn stick(&mut self, server: Address, stuck: Stuck) -> Trouble {
        self.disturb(server, server);
        self.book.scene.troubles(server);
        machine::gets_stuck(server, Some(stuck));
        Trouble::Stuck(server)
    }

    fn vanish(&mut self, server: Address) {
        net::vanish(server);
        self.kill(server, None);
    }

    fn disturb_dns(&self, dns: Dns) -> Trouble {
        self.book.scene.falls_silent(true, self.computers.elapsed());
        addresses::set_dns(dns);
        Trouble::Dns
    }

    /// Asks a server to stop.
    fn stop(&mut self, server: Address) -> Trouble {
        self.is_away(server);
        self.machines[server as usize - 1].stop.lock().notify_one();
        Trouble::Stopping(server)
    }

    /// Cleans up after a server if it has stopped as requested. Returns whether it has.
    fn bury_stopped(&mut self, server: Address) -> bool {
        let has_stopped = self.machines[server as usize - 1].has_stopped.swap(false, Ordering::Relaxed);
        if has_stopped {
            crash::end(server, &self.folder(server), None);
            self.computers.kill(server);
        }
        has_stopped
    }

    /// Cleans up after a process that has ended.
    fn bury(&mut self, server: Address) {
        self.book.scene.ends();
        self.is_away(server);
        self.computers.kill(server);
    }

    fn is_away(&self, server: Address) {
        self.book.record.borrow_mut().on_fault(&name(server));
        self.book.scene.leaves(server, self.computers.elapsed());
    }

    /// Starts a server that is down.
    fn start(&mut self, server: Address) {
        self.book.scene.returns(server, self.computers.elapsed());
        self.computers.start(server);
    }

    /// Kills a server, or cuts its `power` (see [`crash::end`]).
    fn kill(&mut self, server: Address, power: Option<&mut dyn FnMut(usize) -> usize>) {
        crash::end(server, &self.folder(server), power);
        self.bury(server);
    }

    /// Whether another member knows the cluster. If all have empty folders at once, they rightly begin a new one.
    fn may_lose_folder(&self, server: Address) -> bool {
        let mut others = self.machines.iter().filter(|machine| machine.has_member() && machine.number != server);
        others.any(|machine| machine.folder.lock().cluster.is_some())
    }

    /// Starts a server that is down with an empty folder, whose name ends in `number`.
    fn lose_folder(&mut self, server: Address, number: u32) -> Trouble {
        crash::changes_folder(server);
        self.book.scene.changes_folder(server);
        let mut folder = self.machines[server as usize - 1].folder.lock();
        let empty = Folder::new(folder.dir.with_extension(number.to_string()));
        let right = std::mem::replace(&mut *folder, empty);
        drop(folder);
        self.start(server);
        Trouble::Without(server, right)
    }

    /// Restarts servers whose stores were removed, with empty stores. No region may depend on the old ones. Servers with another fault in
    /// progress have to wait.
    fn replace_refused(&mut self, is_busy: impl Fn(Address) -> bool) {
        let refused = |machine: &&Arc<Machine>| machine.is_refused.load(Ordering::Relaxed) && !is_busy(machine.number);
        for machine in self.machines.iter().filter(refused) {
            let Some(registered) = machine.folder.lock().registered else { continue };
            self.book.check_refusal(registered.store_id);
            self.kill(machine.number, None);
            crash::changes_folder(machine.number);
            machine.folder.lock().lose_store();
            self.start(machine.number);
        }
    }

    fn mend(&mut self, trouble: Trouble) {
        match trouble {
            Trouble::Down(server) => self.start(server),
            Trouble::Vanished(server, ip) => {
                addresses::give(server, Some(ip));
                self.start(server);
            }
            Trouble::Retired(_) => {}
            Trouble::Stale(server) => addresses::publish(server),
            Trouble::Missed(_) => self.book.scene.falls_silent(false, self.computers.elapsed()),
            Trouble::Late => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                net::comes_late(None);
            }
            Trouble::Dns => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                addresses::set_dns(Dns::Works);
            }
            Trouble::Stopping(server) => {
                self.kill(server, None);
                self.start(server);
            }
            Trouble::Cut(way) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                net::mend(way);
            }
            Trouble::Slow(from, to) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                self.book.scene.slows_down(false);
                net::slow_down(from, to, 0);
            }
            Trouble::Flaps(..) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                self.book.scene.slows_down(false);
            }
            Trouble::Stuck(server) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                machine::gets_stuck(server, None);
            }
            Trouble::Failing(server) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                self.machines[server as usize - 1].fails_puts.store(false, Ordering::Relaxed);
            }
            Trouble::Frozen(server) => {
                let now = self.computers.elapsed();
                self.book.scene.returns(server, now);
                self.book.scene.falls_silent(false, now);
                self.computers.thaw(server);
            }
            Trouble::Without(server, right) => {
                crash::changes_folder(server);
                self.book.scene.changes_folder(server);
                self.computers.kill(server);
                *self.machines[server as usize - 1].folder.lock() = right;
                self.start(server);
            }
        }
    }
}
