//! What befalls the servers of a simulated cluster. One server is down at a time, but for outages, which take most of them.
//! Nothing is left broken when the faults end: then progress is demanded.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_judges::Random;

use crate::client::Book;
use crate::computers::Computers;
use crate::crash::{self, CUES, Last};
use crate::machine;
use crate::net::{self, Address, Way};
use crate::server::{Folder, Machine, PLACEMENT_PORT, STORE_PORT, name};
use crate::setup::Setup;

/// A fault that lasts, and when it ends.
enum Trouble {
    /// The server is down.
    Down(Address),
    /// Nothing passes this way.
    Cut(Way),
    /// Every second connection from the first to the second is slow.
    Slow(Address, Address),
    /// Connections between the two break again and again.
    Flaps(Address, Address),
    /// The server runs with an empty folder. This is the right one.
    Without(Address, Folder),
    /// The server stands still.
    Frozen(Address),
    /// The server's disk takes no rows.
    Stuck(Address),
    /// The server was asked to stop, and has not done so yet.
    Stopping(Address),
}

impl Trouble {
    /// The server whose process it concerns.
    fn server(&self) -> Option<Address> {
        match self {
            Self::Down(server)
            | Self::Without(server, _)
            | Self::Frozen(server)
            | Self::Stuck(server)
            | Self::Stopping(server) => Some(*server),
            Self::Cut(_) | Self::Slow(..) | Self::Flaps(..) => None,
        }
    }

    /// Whether it concerns this server's process.
    fn befalls(&self, server: Address) -> bool {
        self.server() == Some(server)
    }

    /// Whether a server is away for it.
    fn takes_one(&self) -> bool {
        matches!(self, Self::Down(_) | Self::Frozen(_) | Self::Stopping(_))
    }
}

/// What may befall a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Nothing gets from it to another one.
    Cut,
    /// It reaches at most one other server, and is reached by that alone.
    Isolate,
    /// Its store is cut off from the other stores, or its member from the rest of placement.
    Port,
    /// Its store hears nothing of the other stores, which hear it.
    Deaf,
    /// Its disk takes no rows, though its raft log goes on.
    Stuck,
    /// What it sends to another one takes long by some connections, and not by others.
    Slow,
    /// Its connections to another one break again and again.
    Reset,
    /// Its process ends, at rest.
    End,
    /// It loses its power, at rest.
    Power,
    /// It starts with an empty folder.
    Folder,
    /// It stands still.
    Freeze,
    /// Its process ends, or its power, between two writes.
    Midway,
    /// Its process ends, or it loses power, while its store installs a raft snapshot or destroys a peer.
    Interrupt,
    /// It is stopped as `braid server` is by a signal: it hands over what it leads. Only where there are no other faults.
    Stop,
}

/// Faults that no seed leaves out.
pub const ALWAYS: [Kind; 9] =
    [Kind::Cut, Kind::Isolate, Kind::Port, Kind::Deaf, Kind::Stuck, Kind::Slow, Kind::Reset, Kind::End, Kind::Power];

/// One moment in so many breaks the connections that flap.
const FLAPS: u64 = 40;

/// Several servers are down at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// How many stay.
    pub left: u64,
    /// From when on, after the first request of all was answered.
    pub from: Duration,
    /// How long the longest lasts.
    pub length: Duration,
}

/// A server that runs without its folder for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Away {
    /// Its number.
    pub server: Address,
    /// From when on, after the first request of all was answered.
    pub from: Duration,
    /// Until when.
    pub to: Duration,
}

/// Deals faults as the seed says.
pub struct Faults {
    random: Random,
    /// Mean time between two; `None`: only those that are planned.
    pause: Option<Duration>,
    next: Duration,
    /// Folders that will be away, by when.
    planned: Vec<Away>,
    /// Servers that start once more as they are, by when.
    restarts: Vec<(Duration, Address)>,
    /// When the first of all could have been.
    began: Option<Duration>,
    troubles: Vec<(Duration, Trouble)>,
    /// What is dealt.
    kinds: Vec<Kind>,
    /// The server that most of them hit.
    favourite: Option<Address>,
    outage: Option<Outage>,
    /// When the last server is back that an outage has taken.
    outage_ends: Duration,
    /// How many there were.
    pub dealt: u32,
}

/// What faults are about.
pub struct Struck<'a, 'b> {
    /// All computers.
    pub computers: &'a mut Computers<'b>,
    /// The servers.
    pub machines: &'a [Arc<Machine>],
    /// Where it is written down.
    pub book: &'a Book,
}

impl Faults {
    /// Those of `setup`.
    pub fn new(setup: &Setup) -> Self {
        let kinds = [(Kind::Folder, setup.lost_folders), (Kind::Freeze, setup.freezes), (Kind::Midway, setup.crashes)];
        let kinds = kinds.into_iter().filter(|(_, wanted)| *wanted).map(|(kind, _)| kind);
        let mut random = Random::new(setup.seed, 4_000);
        // Few kinds at a time come further than all of them together.
        let mut kinds: Vec<Kind> = ALWAYS.into_iter().chain(kinds).filter(|_| random.below(2) == 0).collect();
        if kinds.is_empty() {
            kinds.extend(ALWAYS);
        }
        kinds.extend(setup.interrupts.then_some(Kind::Interrupt));
        if let Some(only) = setup.only {
            kinds = vec![only];
        }
        Self {
            random,
            pause: setup.faults,
            // Short simulations have some, too.
            next: setup.faults.map_or(Duration::ZERO, |pause| pause / 4),
            planned: setup.away.clone(),
            restarts: setup.restarts.clone(),
            began: None,
            troubles: Vec::new(),
            kinds,
            favourite: setup.favourite,
            outage: setup.outage,
            outage_ends: Duration::ZERO,
            dealt: 0,
        }
    }

    /// Ends what has lasted long enough and, unless it is over, deals what is due.
    pub fn strike(&mut self, mut on: Struck<'_, '_>, over: bool) {
        let now = on.computers.elapsed();
        let began = *self.began.get_or_insert(now);
        if over {
            crash::disarm();
        }
        for server in crash::ended() {
            on.bury(server);
            let until = now + Duration::from_millis(self.random.below(2_000));
            self.suffer(until, Trouble::Down(server));
        }
        for (_, trouble) in &mut self.troubles {
            if let Trouble::Stopping(server) = *trouble
                && on.bury_stopped(server)
            {
                *trouble = Trouble::Down(server);
            }
        }
        let befallen = |server| self.troubles.iter().any(|(_, trouble)| trouble.befalls(server));
        on.replace_refused(befallen);
        let has_ended = |(until, _): &(Duration, Trouble)| *until <= now || over;
        let (ended, lasting) = std::mem::take(&mut self.troubles).into_iter().partition(has_ended);
        self.troubles = lasting;
        ended.into_iter().for_each(|(_, trouble)| on.mend(trouble));
        if over {
            return;
        }
        let (due, later) = std::mem::take(&mut self.planned).into_iter().partition(|away| began + away.from <= now);
        self.planned = later;
        for Away { server, to, .. } in due {
            on.kill(server, |writes| writes);
            let trouble = on.lose_folder(server, self.dealt);
            self.suffer(began + to, trouble);
        }
        for (_, server) in self.restarts.extract_if(.., |(at, _)| began + *at <= now) {
            on.kill(server, |writes| writes);
            on.start(server);
        }
        if let Some(outage) = self.outage.take_if(|outage| began + outage.from <= now) {
            self.deal_outage(&mut on, outage);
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
            let lasts = 50 + self.random.below(3_000);
            if let Some(trouble) = self.draw(&mut on, server) {
                // Others lead a part of a region only some time after it was split.
                let lasts = if matches!(trouble, Trouble::Stuck(_)) { 2 * lasts } else { lasts };
                self.suffer(now + Duration::from_millis(lasts), trouble);
            }
        }
    }

    fn suffer(&mut self, until: Duration, trouble: Trouble) {
        self.dealt += 1;
        self.troubles.push((until, trouble));
    }

    /// One that befalls `server`, unless enough is broken.
    fn draw(&mut self, on: &mut Struck<'_, '_>, server: Address) -> Option<Trouble> {
        let down = self.troubles.iter().any(|(_, trouble)| trouble.takes_one());
        let struck = self.troubles.iter().any(|(_, trouble)| trouble.befalls(server));
        let kind = self.kinds[self.random.below(self.kinds.len() as u64) as usize];
        if matches!(kind, Kind::Cut | Kind::Isolate | Kind::Port | Kind::Deaf | Kind::Slow | Kind::Reset) {
            self.disconnect(on, server, kind);
            return None;
        }
        if down || struck {
            return None;
        }
        if kind == Kind::Stuck {
            return Some(on.stick(server));
        }
        let random = &mut self.random;
        // A process that ends loses nothing; a machine may lose what was not synced.
        let kept = if random.below(2) == 0 { 1_000 } else { random.below(1_001) };
        match kind {
            Kind::Freeze => Some(on.freeze(server)),
            Kind::Stop => Some(on.stop(server)),
            Kind::Midway => {
                let (disk, writes, synced) = (random.below(2) as usize, 1 + random.below(30), random.below(2) == 0);
                crash::arm(server, &on.folder(server).disks, Last { disk, after: None, writes, synced, kept });
                self.dealt += 1;
                None
            }
            Kind::Interrupt => {
                let (after, writes) = (Some(CUES[random.below(CUES.len() as u64) as usize]), 1 + random.below(4));
                crash::arm(server, &on.folder(server).disks, Last { disk: 1, after, writes, synced: false, kept });
                self.dealt += 1;
                None
            }
            _ => {
                let power = kind == Kind::Power;
                on.kill(server, |writes| if power { random.below(writes as u64 + 1) as usize } else { writes });
                Some(if kind == Kind::Folder { on.lose_folder(server, self.dealt) } else { Trouble::Down(server) })
            }
        }
    }

    /// A fault between `server` and others. There may be any number of them.
    fn disconnect(&mut self, on: &mut Struck<'_, '_>, server: Address, kind: Kind) {
        let servers = on.machines.len() as u64;
        let other = 1 + (server + self.random.below(servers - 1)) % servers;
        let spared = 1 + self.random.below(servers);
        // Others lead after some two seconds.
        let least = if matches!(kind, Kind::Port | Kind::Deaf) { 1_500 } else { 100 };
        let until = on.computers.elapsed() + Duration::from_millis(least + self.random.below(3_000));
        let others = (1..=servers).filter(|other| *other != server);
        let ways: Vec<Way> = match kind {
            Kind::Reset => {
                on.hinder(server, other);
                return self.suffer(until, Trouble::Flaps(server, other));
            }
            Kind::Slow => {
                let by = 50 + self.random.below(500);
                let is_slow = |known: &Trouble| matches!(known, Trouble::Slow(a, b) if (*a, *b) == (server, other));
                if !self.troubles.iter().any(|(_, known)| is_slow(known)) {
                    let trouble = on.slow_down(server, other, by);
                    self.suffer(until, trouble);
                }
                return;
            }
            Kind::Isolate => Way::around(server, others.filter(|other| *other != spared), None).collect(),
            Kind::Port => {
                let port = [PLACEMENT_PORT, STORE_PORT][self.random.below(2) as usize];
                on.book.scene.troubles(server);
                Way::around(server, others, Some(port)).collect()
            }
            Kind::Deaf => {
                on.book.scene.troubles(server);
                Way::around(server, others, Some(STORE_PORT)).filter(|way| way.to == server).collect()
            }
            _ => vec![Way::between(server, other)],
        };
        for way in ways {
            if !self.troubles.iter().any(|(_, known)| matches!(known, Trouble::Cut(known) if *known == way)) {
                let trouble = on.cut(way);
                self.suffer(until, trouble);
            }
        }
    }

    /// Ends all servers but some, which start once more meanwhile. The others come back one by one.
    fn deal_outage(&mut self, on: &mut Struck<'_, '_>, outage: Outage) {
        let now = on.computers.elapsed();
        let servers = on.machines.len() as u64;
        let first = self.random.below(servers);
        for place in 0..servers {
            let server = 1 + (first + place) % servers;
            if self.troubles.iter().any(|(_, trouble)| trouble.befalls(server)) {
                continue;
            }
            on.kill(server, |writes| writes);
            let length = match place < outage.left {
                true => Duration::from_millis(self.random.below(500)),
                false => outage.length.mul_f64(0.5 + self.random.below(500) as f64 / 1_000.0),
            };
            self.outage_ends = self.outage_ends.max(now + length);
            self.suffer(now + length, Trouble::Down(server));
        }
    }

    /// Whether an outage is still to come, or lasts.
    pub fn has_outage(&self, now: Duration) -> bool {
        self.outage.is_some() || now < self.outage_ends
    }
}

impl Struck<'_, '_> {
    fn cut(&mut self, way: Way) -> Trouble {
        self.hinder(way.from, way.to);
        net::cut(way);
        Trouble::Cut(way)
    }

    fn slow_down(&mut self, from: Address, to: Address, by: u64) -> Trouble {
        self.hinder(from, to);
        net::slow_down(from, to, by);
        Trouble::Slow(from, to)
    }

    /// Something happens to what these two send each other.
    fn hinder(&self, one: Address, other: Address) {
        [one, other].iter().for_each(|server| self.book.record.borrow_mut().struck(&name(*server)));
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

    fn stick(&mut self, server: Address) -> Trouble {
        self.hinder(server, server);
        self.book.scene.troubles(server);
        machine::gets_stuck(server, true);
        Trouble::Stuck(server)
    }

    /// Asks a server to stop.
    fn stop(&mut self, server: Address) -> Trouble {
        self.is_away(server);
        self.machines[server as usize - 1].stop.lock().notify_one();
        Trouble::Stopping(server)
    }

    /// Clears away what is left of a server if it has stopped as it was asked to. Returns whether it has.
    fn bury_stopped(&mut self, server: Address) -> bool {
        let has_stopped = self.machines[server as usize - 1].has_stopped.swap(false, Ordering::Relaxed);
        if has_stopped {
            crash::end(server, &self.folder(server).disks, &mut |writes| writes);
            self.computers.kill(server);
        }
        has_stopped
    }

    /// Clears away what is left of a process that has ended.
    fn bury(&mut self, server: Address) {
        self.book.scene.ends();
        self.is_away(server);
        self.computers.kill(server);
    }

    fn is_away(&self, server: Address) {
        self.book.record.borrow_mut().struck(&name(server));
        self.book.scene.leaves(server, self.computers.elapsed());
    }

    /// Starts a server that is down.
    fn start(&mut self, server: Address) {
        self.book.scene.returns(server, self.computers.elapsed());
        self.computers.start(server);
    }

    /// Ends a server. Of so many writes that were not synced `kept` stay.
    fn kill(&mut self, server: Address, mut kept: impl FnMut(usize) -> usize) {
        crash::end(server, &self.folder(server).disks, &mut kept);
        self.bury(server);
    }

    /// Starts a server that has ended with an empty folder: the one of this `number`.
    fn lose_folder(&mut self, server: Address, number: u32) -> Trouble {
        let mut folder = self.machines[server as usize - 1].folder.lock();
        let empty = Folder::new(folder.dir.with_extension(number.to_string()));
        let right = std::mem::replace(&mut *folder, empty);
        drop(folder);
        self.start(server);
        Trouble::Without(server, right)
    }

    /// Servers whose stores were removed begin anew with empty ones. Nothing may be left there that anybody needs. Those that are busy with a
    /// fault have to wait.
    fn replace_refused(&mut self, is_busy: impl Fn(Address) -> bool) {
        let refused = |machine: &&Arc<Machine>| machine.is_refused.load(Ordering::Relaxed) && !is_busy(machine.number);
        for machine in self.machines.iter().filter(refused) {
            let Some(registered) = machine.folder.lock().registered else { continue };
            self.book.hear_refusal(registered.store_id);
            self.kill(machine.number, |writes| writes);
            let mut folder = machine.folder.lock();
            folder.lose_store(registered.store_id);
            drop(folder);
            self.start(machine.number);
        }
    }

    fn mend(&mut self, trouble: Trouble) {
        match trouble {
            Trouble::Down(server) => self.start(server),
            Trouble::Stopping(server) => {
                self.kill(server, |writes| writes);
                self.start(server);
            }
            Trouble::Cut(way) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                net::mend(way);
            }
            Trouble::Slow(from, to) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                net::slow_down(from, to, 0);
            }
            Trouble::Flaps(..) => self.book.scene.falls_silent(false, self.computers.elapsed()),
            Trouble::Stuck(server) => {
                self.book.scene.falls_silent(false, self.computers.elapsed());
                machine::gets_stuck(server, false);
            }
            Trouble::Frozen(server) => {
                let now = self.computers.elapsed();
                self.book.scene.returns(server, now);
                self.book.scene.falls_silent(false, now);
                self.computers.thaw(server);
            }
            Trouble::Without(server, right) => {
                self.computers.kill(server);
                *self.machines[server as usize - 1].folder.lock() = right;
                self.start(server);
            }
        }
    }
}
