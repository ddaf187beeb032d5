//! Implements [`braid_world::world`] for simulated machines: their clock, randomness, look-ups and connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::panic::Location;
use std::rc::Rc;
use std::time::Duration;

use braid_host::memory_disk::MemoryDisk;
use braid_judges::Random;
use braid_proto::service::BoxFuture;
use braid_world::rules::Rule;
use braid_world::world::{self, ByteStream, DiskBytes, SimulatedEnv};
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};

use crate::net::{ComputerId, SimConnection, SocketBehaviour};
use crate::setup::{MINUTE, SimSetup};
use crate::{addresses, clock, computers, crash, files};

/// The time at which a simulation begins, in January 2027. After a loss, revisions continue from the time of day.
const BEGIN_NANOS: u64 = 1_800_000_000_000_000_000;

/// How many microseconds in a second a clock may be wrong.
const DRIFT_PPM: u64 = 10_000;

/// The longest time that work usually waits for another thread.
const USUAL_DELAY_MS: u64 = 8;

/// The maximum of a small limit.
const SMALL_MAX: u64 = 8;

/// The disk of a machine that has no small one: half of a terabyte is free.
const DISK: DiskBytes = DiskBytes { total: 1 << 40, free: 1 << 39, available: 1 << 39 };

/// How much of their CPU the servers use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuProfile {
    /// At first.
    pub percent: u32,
    /// From this time of the simulation on, they use all of it.
    pub saturated_from: Option<Duration>,
}

struct SimWorld {
    rng: RefCell<SmallRng>,
    seed: u64,
    threads: Duration,
    small: bool,
    lists: bool,
    minute: Duration,
    cpu: Option<CpuProfile>,
    broken: Option<&'static str>,
}

/// What a disk does not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskHang {
    /// Rows. The raft log goes on.
    Rows,
    /// Anything.
    All,
}

thread_local! {
    /// How many microseconds the clock of a computer counts in a second, if that is not a million.
    static RATES: RefCell<BTreeMap<ComputerId, u64>> = RefCell::default();
    /// Computers whose disk can fill up: its size, and what is on it.
    static SMALL_DISKS: RefCell<BTreeMap<ComputerId, (u64, MemoryDisk)>> = RefCell::default();
    /// Computers whose disk takes no rows at the moment.
    static STUCK: RefCell<BTreeMap<ComputerId, DiskHang>> = RefCell::default();
    /// How long the next install of a raft snapshot takes, on whichever computer. Empty once that has begun.
    pub(crate) static INSTALL_DELAY: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// How many microseconds the clock of a machine counts in a second, if clocks drift.
pub fn rate(seed: u64, machine: u64) -> u64 {
    1_000_000 - DRIFT_PPM + Random::new(seed, 7_000 + machine).below(2 * DRIFT_PPM + 1)
}

/// From now on, this computer's clock counts `rate` microseconds in a second.
pub fn has_clock(computer: ComputerId, rate: u64) {
    RATES.with_borrow_mut(|rates| _ = rates.insert(computer, rate));
}

/// From now on, this computer has room for so many bytes, which the rows on this disk use up. `None`: it never fills up.
pub fn set_disk(computer: ComputerId, small: Option<(u64, MemoryDisk)>) {
    SMALL_DISKS.with_borrow_mut(|disks| match small {
        Some(small) => disks.insert(computer, small),
        None => disks.remove(&computer),
    });
}

/// Makes the disk of this computer stop taking rows, or take them again.
pub fn gets_stuck(computer: ComputerId, stuck: Option<DiskHang>) {
    STUCK.with_borrow_mut(|all| match stuck {
        Some(stuck) => all.insert(computer, stuck),
        None => all.remove(&computer),
    });
}

/// Whether the disk of this computer takes no rows.
pub fn has_stuck_disk(computer: ComputerId) -> bool {
    STUCK.with_borrow(|all| all.contains_key(&computer))
}

/// Runs this thread in the simulation that `setup` describes, until the guard is dropped.
pub fn enter(setup: &SimSetup) -> SimWorldGuard {
    let SimSetup { seed, threads, small, minute, cpu, broken, .. } = *setup;
    let lists = setup.lists || setup.bulk;
    let rng = RefCell::new(SmallRng::seed_from_u64(seed));
    addresses::begin();
    RATES.take();
    STUCK.take();
    INSTALL_DELAY.take();
    SMALL_DISKS.take();
    world::simulate(Some(Rc::new(SimWorld { rng, seed, threads, small, lists, minute, cpu, broken })));
    set_time(Duration::ZERO);
    SimWorldGuard
}

/// Sets the time that libraries see, in a simulation that has lasted for `elapsed`.
pub fn set_time(elapsed: Duration) {
    clock::set(Some(Duration::from_nanos(BEGIN_NANOS) + elapsed));
}

/// See [`enter`].
pub struct SimWorldGuard;

impl Drop for SimWorldGuard {
    fn drop(&mut self) {
        world::simulate(None);
        clock::set(None);
    }
}

impl SimulatedEnv for SimWorld {
    fn clock(&self) -> u64 {
        let rate = computers::current().and_then(|computer| RATES.with_borrow(|rates| rates.get(&computer).copied()));
        let counted = computers::counted().as_nanos() * u128::from(rate.unwrap_or(1_000_000)) / 1_000_000;
        BEGIN_NANOS + counted as u64
    }

    fn random_u64(&self) -> u64 {
        self.rng.borrow_mut().next_u64()
    }

    fn look_up(&self, host: &str) -> BoxFuture<io::Result<Vec<IpAddr>>> {
        Box::pin(addresses::look_up(host.to_owned()))
    }

    /// The options of a socket are a part of the rules that they serve.
    fn dial(&self, to: SocketAddr) -> BoxFuture<io::Result<Box<dyn ByteStream>>> {
        let discards = !self.breaks(Rule::P4);
        let socket = SocketBehaviour { discards, times_out: discards && !self.breaks(Rule::P1) };
        let own = computers::current().expect("only computers connect");
        Box::pin(async move {
            let Some(computer) = addresses::owner(to.ip()) else { return pending().await };
            Ok(Box::new(SimConnection::to(own, computer, to.port(), socket).await?) as Box<dyn ByteStream>)
        })
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        crash::syncs_file();
        files::sync(file)?;
        crash::syncs_file();
        Ok(())
    }

    fn disk(&self) -> Option<DiskBytes> {
        let small =
            computers::current().and_then(|computer| SMALL_DISKS.with_borrow(|disks| disks.get(&computer).cloned()));
        Some(small.map_or(DISK, |(total, disk)| {
            let free = total.checked_sub(disk.row_bytes()).expect("a store writes no more than its disk holds");
            DiskBytes { total, free, available: free }
        }))
    }

    fn cpu_percent(&self) -> u32 {
        let is_saturated = |cpu: CpuProfile| cpu.saturated_from.is_some_and(|from| computers::elapsed() >= from);
        if self.cpu.is_some_and(is_saturated) {
            crate::rejections::note_exhausted(Duration::ZERO);
            return 100;
        }
        self.cpu.map_or(0, |cpu| cpu.percent)
    }

    /// Half of the time a thread is free at once. Occasionally the wait is long.
    fn delay(&self) -> Duration {
        if self.threads.is_zero() {
            return Duration::ZERO;
        }
        let longest = self.threads.as_millis() as u64;
        let draw = self.random_u64();
        Duration::from_millis(match draw % 8 {
            0..4 => 0,
            4..7 => (draw >> 8) % longest.min(USUAL_DELAY_MS),
            _ => (draw >> 8) % longest,
        })
    }

    fn is_stuck(&self) -> bool {
        computers::current().is_some_and(has_stuck_disk)
    }

    fn log_hangs(&self) -> bool {
        computers::current().is_some_and(|computer| STUCK.with_borrow(|all| all.get(&computer) == Some(&DiskHang::All)))
    }

    fn take_install_delay(&self) -> Option<Duration> {
        INSTALL_DELAY.take()
    }

    /// Each call site has its own limit, for the whole run. Half of them keep the usual one, unless a client has many keys.
    fn limit(&self, usual: usize, place: &Location<'_>) -> usize {
        if !self.small {
            return usual;
        }
        let place =
            place.file().bytes().fold(u64::from(place.line()), |sum, byte| sum.rotate_left(8) ^ u64::from(byte));
        let mut random = Random::new(self.seed, 11_000 + place % 1_000_003);
        match random.below(2) {
            0 if !self.lists => usual,
            _ => usual.min(1 + random.below(SMALL_MAX) as usize),
        }
    }

    fn breaks(&self, rule: Rule) -> bool {
        self.broken == Some(rule.name())
    }

    fn span(&self, usual: Duration) -> Duration {
        usual.mul_f64(self.minute.as_secs_f64() / MINUTE.as_secs_f64())
    }
}
