//! What a seed decides before the run begins. Fault rates differ widely between seeds, and some seeds have no faults, because a cluster
//! under constant faults gets little done.

use std::time::Duration;

use braid_judges::Random;

use crate::client::{AdmissibleLoad, FloodSetup};
use crate::disaster;
use crate::fault_trigger::TriggerEvent;
use crate::faults::{ALWAYS, FaultScenario, MissingDataDir, Outage, PartialFailure, SimFaultKind};
use crate::machine::CpuProfile;
use crate::net::{ComputerId, DelayedTraffic};
use crate::planted_bugs::PlantedBug;
use crate::presets::{
    any_hidden_pause, flooded, long_outage, long_work, partitioned_follower, reused_ids, scale_in, slow_move,
    small_disks, with_fault_scenario, with_partial_failure,
};
use crate::server::{PLACEMENT_PORT, STORE_PORT};

/// Prefixes of the keys that clients use; the last third are accounts.
const PREFIXES: [&str; 6] = ["a/", "b/", "c/", "d/", "x/", "y/"];

/// A cluster, its clients and its faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimSetup {
    pub seed: u64,
    /// The number of servers. Each region has three replicas.
    pub servers: u64,
    /// Keys at which the first regions are split.
    pub cuts: Vec<&'static str>,
    /// Clients that send all kinds of requests for a few keys.
    pub clients: u32,
    /// Requests per client.
    pub requests: u32,
    /// Longest time that a client rests between two requests.
    pub rest: Duration,
    /// Clients that watch.
    pub watchers: u32,
    /// Longest time that a message is in transit.
    pub latency: Duration,
    /// How long a server works on its input before it looks for more.
    pub step: Duration,
    /// Mean time between two faults; `None`: there are none at random times.
    pub faults: Option<Duration>,
    /// Further faults strike just when a server has applied such a change.
    pub ambush: Option<TriggerEvent>,
    /// The only kind of fault; `None`: several.
    pub only: Option<SimFaultKind>,
    /// Mean time between two changes of the regions that an administrator orders; `None`: there are none.
    pub orders: Option<Duration>,
    /// Whether a client uses leases.
    pub leases: bool,
    /// Mean time between two compactions; `None`: there are none.
    pub compactions: Option<Duration>,
    /// Whether the servers' clocks run at different speeds.
    pub drift: bool,
    /// Whether servers sometimes start without their directory, and get it back later.
    pub lost_folders: bool,
    /// Planned losses of directories, in addition to those.
    pub away: Vec<MissingDataDir>,
    /// Planned restarts: when, and which server.
    pub restarts: Vec<(Duration, ComputerId)>,
    /// Whether a planned restart gives the member another address.
    pub restarts_move: bool,
    /// Whether copies of a server's directory are started beside it.
    pub copies: bool,
    /// Whether servers sometimes freeze.
    pub freezes: bool,
    /// Whether servers are sometimes paused, and their clocks with them.
    pub pauses: bool,
    /// Whether processes sometimes crash between two writes.
    pub crashes: bool,
    /// Most servers are down at once for a while.
    pub outage: Option<Outage>,
    /// One server is alive but cannot do all its work, for a long time.
    pub handicap: Option<PartialFailure>,
    /// What the only client goes through.
    pub scenario: Option<FaultScenario>,
    /// Whether machines sometimes vanish and come back at another address, and DNS is stale, slow or dead.
    pub pods: bool,
    /// Whether the only client uses the ids of its leases again.
    pub reuses_ids: bool,
    /// Whether the run is one of [disaster recovery](crate::disaster), which draws its own clusters and faults.
    pub disaster: bool,
    /// Whether a client deletes hundreds of keys at once, by their prefix or their lease.
    pub bulk: bool,
    /// Longest time that work waits for another thread.
    pub threads: Duration,
    /// What the servers report of their CPU, by which placement gathers leaders and spreads load; `None`: nothing.
    pub cpu: Option<CpuProfile>,
    /// Whether limits that are in the thousands on real machines are small.
    pub small: bool,
    /// Whether a client has hundreds of keys, and reads a few of them at a time.
    pub lists: bool,
    /// Whether several clients ask for the same key at the same moment.
    pub races: bool,
    /// Whether a client splits a region between the keys of its own transactions.
    pub splits: bool,
    /// Whether a client reads at one server what it has just written at another.
    pub relays: bool,
    /// Traffic that is always slower than the rest.
    pub late: Option<DelayedTraffic>,
    /// The server that most clients use, and that most faults hit; `None`: both are spread evenly.
    pub favourite: Option<ComputerId>,
    /// The length of a minute in the timeouts after which something is given up or repaired.
    pub minute: Duration,
    /// Whether the only client changes a user's rights and checks that they apply.
    pub rights: bool,
    /// Whether processes crash while they install a raft snapshot or destroy a peer.
    pub interrupts: bool,
    /// Servers whose stores have slow disks, and the longest time that a write of the raft log takes there.
    pub slow_disks: Vec<(ComputerId, Duration)>,
    /// The sizes of the servers' disks, which the only client fills. Empty: they never fill up.
    pub disks: Vec<u64>,
    /// The stores have a finite speed, and the only clients are a flood and a light one.
    pub flood: Option<FloodSetup>,
    /// The only client sends load that admission control must not reject.
    pub workday: Option<AdmissibleLoad>,
    /// Whether there are two more processes: one with only a store, and one with only a proxy.
    pub separate: bool,
    /// Whether the last server then has only its placement member.
    pub bare: bool,
    /// Whether processes crash while they write small files, also at their first start.
    pub file_crashes: bool,
    /// Whether clients also compare ranges of keys in their transactions.
    pub range_compares: bool,
    /// The bug that is planted in the servers.
    pub bug: Option<PlantedBug>,
    /// The rule of `docs/protocol.md` that they break, on purpose.
    pub broken: Option<&'static str>,
}

/// The length of a minute on real machines.
pub const MINUTE: Duration = Duration::from_secs(60);
/// A short minute, which is still longer than an election.
pub const SHORT_MINUTE: Duration = Duration::from_secs(3);
/// Tests depend on what happens with the seeds up to this one, so these keep the defaults of `SimSetup::draw_more`.
const PINNED_SEEDS: u64 = 60;
/// Tests derive their setups from the seeds up to this one. None of these is a disaster, which would ignore what they set.
const DERIVED_SEEDS: u64 = 1_000;
/// Multiples of this have a [`long_outage`]. No seed that tests had recorded without one is among them.
const LONG_OUTAGES: u64 = 11;

impl SimSetup {
    /// What `seed` decides, including the [kind of scenario](crate::kinds).
    pub fn of(seed: u64) -> Self {
        let mut setup = Self::draw(seed);
        if seed > PINNED_SEEDS {
            let mut random = setup.draw_more();
            setup.draw_kind(&mut random);
        }
        setup
    }

    /// Ordinary clients under a mix of faults, which `seed` decides. Every other kind of scenario is derived from this one.
    pub fn mixed(seed: u64) -> Self {
        let mut setup = Self::draw(seed);
        if seed > PINNED_SEEDS {
            setup.draw_more();
        }
        Self { rights: false, ..setup }
    }

    /// Draws the choices that all seeds have.
    fn draw(seed: u64) -> Self {
        let mut random = Random::new(seed, 0);
        let mut rate = |none: u64, choices: [u64; 3]| {
            let choice = choices[random.below(3) as usize];
            (random.below(4) >= none).then(|| Duration::from_millis(choice))
        };
        let (faults, orders) = (rate(1, [400, 1_500, 4_000]), rate(1, [100, 500, 2_000]));
        let mut setup = Self {
            seed,
            servers: 3 + random.below(2),
            cuts: PREFIXES[1..].iter().filter(|_| random.below(2) == 0).copied().collect(),
            clients: 1 + random.below(6) as u32,
            rest: Duration::from_millis([0, 0, 20, 100][random.below(4) as usize]),
            // Most runs are short, so that more seeds can be run.
            requests: match random.below(4) {
                0 => 20 + random.below(60) as u32,
                _ => 5 + random.below(20) as u32,
            },
            watchers: random.below(3) as u32,
            latency: Duration::from_millis([1, 3, 20][random.below(3) as usize]),
            step: Duration::from_millis([1, 2, 5][random.below(3) as usize]),
            faults,
            ambush: None,
            only: None,
            orders,
            leases: random.below(3) == 0,
            compactions: (random.below(3) == 0).then(|| Duration::from_millis([300, 1_000][random.below(2) as usize])),
            drift: random.below(2) == 0,
            lost_folders: random.below(3) == 0,
            away: Vec::new(),
            restarts: Vec::new(),
            restarts_move: false,
            copies: seed.is_multiple_of(3),
            freezes: random.below(2) == 0,
            pauses: false,
            crashes: random.below(2) == 0,
            outage: None,
            handicap: None,
            scenario: None,
            pods: false,
            reuses_ids: false,
            disaster: false,
            bulk: false,
            threads: Duration::from_millis([0, 8, 400][random.below(3) as usize]),
            cpu: draw_cpu(seed),
            small: random.below(3) == 0,
            lists: false,
            races: random.below(2) == 0,
            splits: false,
            relays: false,
            late: None,
            favourite: None,
            minute: if random.below(2) == 0 { SHORT_MINUTE } else { MINUTE },
            rights: false,
            interrupts: false,
            slow_disks: Vec::new(),
            disks: Vec::new(),
            flood: None,
            workday: None,
            separate: false,
            bare: false,
            file_crashes: false,
            range_compares: false,
            bug: None,
            broken: None,
        };
        if setup.minute < MINUTE && random.below(3) == 0 {
            setup.servers += random.below(2);
            setup.outage = Some(Outage {
                left: 1 + random.below(setup.servers - 2),
                from: Duration::from_millis(500 + random.below(4_000)),
                length: setup.minute * [1, 3, 10][random.below(3) as usize],
            });
        }
        setup.favourite = (random.below(2) == 0).then(|| 1 + random.below(setup.servers));
        setup.rights = random.below(20) == 0;
        setup.lists = setup.small && random.below(2) == 0;
        setup.relays = random.below(3) == 0;
        if random.below(4) == 0 {
            let to = 1 + random.below(setup.servers);
            let other = 1 + (to + random.below(setup.servers - 1)) % setup.servers;
            let from = (random.below(2) == 0).then_some(other);
            let port = [STORE_PORT, PLACEMENT_PORT][random.below(2) as usize];
            setup.late = Some(DelayedTraffic { to, from, port, by: [100, 300][random.below(2) as usize] });
        }
        setup.only = match random.below(24) {
            0 => Some(SimFaultKind::Stop),
            1..3 => Some(ALWAYS[random.below(ALWAYS.len() as u64) as usize]),
            _ => None,
        };
        setup
    }

    /// Draws the choices that pinned seeds do not have, from a random stream of their own. Returns the rest of that stream.
    fn draw_more(&mut self) -> Random {
        let mut random = Random::new(self.seed, 17_000);
        self.interrupts = random.below(3) == 0;
        let slow = (1 + random.below(self.servers), Duration::from_millis([60, 300][random.below(2) as usize]));
        self.slow_disks.extend((random.below(5) == 0).then_some(slow));
        self.separate = random.below(5) == 0;
        self.bare = random.below(2) == 0;
        self.file_crashes = random.below(5) == 0;
        self.range_compares = random.below(2) == 0;
        self.ambush = TriggerEvent::ALL.get(random.below(8) as usize).copied().filter(|_| self.orders.is_some());
        self.pauses = Random::new(self.seed, 30_000).below(3) == 0;
        self.pods = Random::new(self.seed, 28_000).below(4) == 0;
        random
    }

    /// Turns about a third of the setups into another kind of scenario.
    fn draw_kind(&mut self, random: &mut Random) {
        if self.seed.is_multiple_of(LONG_OUTAGES) {
            *self = long_outage(self.clone());
        } else if let Some(handicap) = PartialFailure::ALL.get(random.below(48) as usize) {
            *self = with_partial_failure(*handicap, self.clone());
        } else if random.below(25) == 0 {
            *self = long_work(self.clone());
        } else if random.below(40) == 0 {
            *self = small_disks(self.clone());
        } else if random.below(30) == 0 {
            *self = flooded(self.clone());
        } else if let Some(scenario) = FaultScenario::ALL.get(random.below(120) as usize) {
            *self = with_fault_scenario(*scenario, self.clone());
        } else if random.below(30) == 0 {
            *self = reused_ids(self.clone());
        } else if random.below(60) == 0 {
            *self = slow_move(self.clone());
        } else if random.below(60) == 0 {
            *self = partitioned_follower(self.clone());
        } else if random.below(40) == 0 {
            *self = scale_in(self.clone());
        } else if random.below(15) == 0 {
            *self = any_hidden_pause(self.clone());
        } else if self.seed > DERIVED_SEEDS && random.below(12) == 0 {
            *self = disaster::preset(self.clone());
        }
    }

    /// The server that has only its placement member, if there is one.
    pub fn bare_server(&self) -> Option<ComputerId> {
        (self.separate && self.bare).then_some(self.servers)
    }

    /// Whether a server's store shares the port of its member, as in `braid server`. Only then does placement know which store is beside
    /// its leader, and gather leaders there. Faults that hit only one of the two need two ports.
    pub fn has_one_port(&self) -> bool {
        let needs_two = self.late.is_some()
            || self.restarts_move
            || matches!(self.only, Some(SimFaultKind::Port | SimFaultKind::Deaf))
            || matches!(
                self.handicap,
                Some(PartialFailure::NoPlacement | PartialFailure::NoStores | PartialFailure::NoNewConnections)
            );
        self.cpu.is_some() && !needs_two
    }

    /// The number of processes, including the separate store and proxy.
    pub fn processes(&self) -> u64 {
        self.servers + if self.separate { 2 } else { 0 }
    }

    /// A cluster with a planted bug, and no faults except an outage that the bug needs. `seed` decides the rest.
    pub fn with(bug: PlantedBug, seed: u64) -> Self {
        let calm = Self { clients: 4, requests: 60, watchers: 2, latency: Duration::from_millis(3), ..Self::of(seed) };
        let calm = Self { servers: 3, faults: None, orders: None, leases: false, compactions: None, ..calm };
        let calm = Self { outage: None, threads: Duration::ZERO, small: false, lists: false, rights: false, ..calm };
        let calm = Self { races: false, relays: false, late: None, favourite: None, rest: Duration::ZERO, ..calm };
        let calm =
            Self { ambush: None, handicap: None, bulk: false, disks: Vec::new(), cpu: None, flood: None, ..calm };
        let calm = Self { minute: MINUTE, slow_disks: Vec::new(), separate: false, file_crashes: false, ..calm };
        let calm = Self { scenario: None, reuses_ids: false, disaster: false, ..calm };
        Self { bug: Some(bug), ..if bug.needs_outage() { long_outage(calm) } else { calm } }
    }

    /// Prefixes of the keys that clients use.
    pub fn prefixes() -> [&'static str; 6] {
        PREFIXES
    }
}

/// Most servers have CPU to spare, as real ones do. At 80 %, leaders neither come nor go.
fn draw_cpu(seed: u64) -> Option<CpuProfile> {
    let mut random = Random::new(seed, 24_000);
    let percent = [5, 30, 60, 80][random.below(4) as usize];
    let saturated_from = (random.below(3) == 0).then(|| Duration::from_millis(random.below(8_000)));
    (random.below(4) > 0).then_some(CpuProfile { percent, saturated_from })
}
