//! Setups that make a rare situation frequent. Ordinary seeds may draw the same settings.

use std::time::Duration;

use braid_judges::Random;

use crate::SimSetup;
use crate::client::FloodSetup;
pub use crate::client::{AdmissibleLoad, DelayCause};
use crate::faults::{FaultScenario, MissingDataDir, Outage, PartialFailure, SimFaultKind};
use crate::machine::CpuProfile;
use crate::net::DelayedTraffic;
use crate::server::{FREE_BYTES_MIN, PLACEMENT_PORT, STORE_PORT};
use crate::setup::{MINUTE, SHORT_MINUTE};

/// Turns a seed's setup into one in which a situation is frequent.
pub type Situation = fn(SimSetup) -> SimSetup;

/// Situations that a hundred ordinary seeds may miss, with the log messages that show that they were reached.
pub const RARE: [(Situation, &[&str]); 5] = [
    (
        saturated,
        &[
            "all leaders have gathered on one store",
            "leaders that had gathered are balanced again",
            "the load of a strained store is spread",
        ],
    ),
    (interrupted, &["finished installing a raft snapshot", "finished destroying a peer"]),
    (slow_snapshots, &["entries have waited behind a raft snapshot"]),
    (
        lost_server,
        &["placement lists a store as down", "store removed permanently", "the store of this server is refused"],
    ),
    (
        lost_data_dir,
        &[
            "replacing an unresponsive store with an empty one of the same name",
            "replacing an unresponsive store immediately, because another store has the same name",
        ],
    ),
];

/// A cluster with several regions and much to do, in which nothing fails.
fn busy(setup: SimSetup) -> SimSetup {
    let calm = SimSetup { servers: 3, faults: None, only: None, outage: None, rights: false, ..setup };
    let calm = SimSetup { lists: false, small: false, threads: Duration::ZERO, late: None, favourite: None, ..calm };
    let calm = SimSetup { slow_disks: Vec::new(), separate: false, file_crashes: false, ambush: None, ..calm };
    let calm = SimSetup {
        handicap: None,
        bulk: false,
        disks: Vec::new(),
        flood: None,
        scenario: None,
        reuses_ids: false,
        disaster: false,
        ..calm
    };
    SimSetup { clients: 4, requests: 60, rest: Duration::from_millis(20), cuts: vec!["b/", "c/", "x/"], ..calm }
}

/// Three to five disks of different sizes fill up. The first two are small, and the others larger by more than a store's reserve.
pub fn small_disks(setup: SimSetup) -> SimSetup {
    let mut random = Random::new(setup.seed, 23_000);
    let servers = 3 + setup.seed % 3;
    let eighths = |server| if server <= 2 { 12 } else { 24 } + random.below(3);
    let disks = (1..=servers).map(eighths).map(|eighths| FREE_BYTES_MIN / 8 * eighths).collect();
    let cuts = SimSetup::prefixes()[1..].to_vec();
    SimSetup {
        servers,
        disks,
        cuts,
        faults: setup.faults,
        orders: None,
        lost_folders: false,
        minute: MINUTE,
        ..busy(setup)
    }
}

/// Three or four servers have CPU to spare at first, and then none.
pub fn saturated(setup: SimSetup) -> SimSetup {
    let cpu = Some(CpuProfile { percent: 30, saturated_from: Some(Duration::from_secs(8)) });
    let quiet = SimSetup { clients: 2, watchers: 1, races: false, relays: false, leases: false, ..busy(setup) };
    let steady = SimSetup { orders: None, compactions: None, copies: false, minute: MINUTE, ..quiet };
    SimSetup { servers: 3 + steady.seed % 2, cpu, requests: 100, rest: Duration::from_millis(400), ..steady }
}

/// Stores of finite speed get more puts than they can serve. Nothing else is wrong.
pub fn flooded(setup: SimSetup) -> SimSetup {
    let mut random = Random::new(setup.seed, 25_000);
    let (rate, times) = [(200, 2), (100, 4), (100, 10)][random.below(3) as usize];
    let flood = Some(FloodSetup { rate, times, timeout: Duration::from_secs([1, 5][random.below(2) as usize]) });
    let calm =
        SimSetup { orders: None, threads: Duration::ZERO, small: false, copies: false, minute: MINUTE, ..busy(setup) };
    SimSetup { flood, latency: Duration::from_millis(3), cpu: None, ..calm }
}

/// Calls wait for something other than overload.
pub fn delayed(workday: AdmissibleLoad, setup: SimSetup) -> SimSetup {
    let mut random = Random::new(setup.seed, 26_000);
    let calm = SimSetup { flood: None, workday: Some(workday), ..flooded(setup) };
    let mut millis = |least: u64| Duration::from_millis(least + random.below(least));
    match workday.delay {
        DelayCause::SlowSyncs => SimSetup { slow_disks: (1..=3).map(|server| (server, millis(200))).collect(), ..calm },
        DelayCause::LongRoundTrips => SimSetup { latency: millis(60), ..calm },
        _ => calm,
    }
}

/// Raft has no room for a second entry.
pub fn raft_backpressure(setup: SimSetup) -> SimSetup {
    SimSetup { small: true, lists: true, races: true, ..busy(setup) }
}

/// On connections to this port, one server gets messages late: from the next server, or from all others.
fn late(port: u16, from_next: bool, setup: SimSetup) -> SimSetup {
    let to = 1 + setup.seed % 3;
    let late = Some(DelayedTraffic { to, from: from_next.then_some(1 + to % 3), port, by: 300 });
    SimSetup { late, races: true, relays: true, ..busy(setup) }
}

/// Leaders learn late that they were replaced, and their successors have not asked them for anything yet.
pub fn deposed(setup: SimSetup) -> SimSetup {
    let quiet = SimSetup { clients: 1, rest: Duration::from_millis(100), ..late(STORE_PORT, false, setup) };
    let cuts = SimSetup::prefixes()[1..].to_vec();
    SimSetup { orders: Some(Duration::from_millis(100)), races: false, leases: false, cuts, ..quiet }
}

/// The disks of leaders are stuck while their regions are split.
pub fn stuck(setup: SimSetup) -> SimSetup {
    let quiet = SimSetup { clients: 1, rest: Duration::from_millis(100), ..busy(setup) };
    let faults = Some(Duration::from_millis(1_500));
    SimSetup {
        orders: faults,
        faults,
        only: Some(SimFaultKind::Stuck),
        relays: true,
        races: false,
        leases: false,
        ..quiet
    }
}

/// Leaders are cut off from the other stores, but not from the sequencer.
pub fn cut_off(setup: SimSetup) -> SimSetup {
    let faults = Some(Duration::from_millis(1_500));
    SimSetup { faults, only: Some(SimFaultKind::Port), relays: true, races: true, ..busy(setup) }
}

/// One server learns late of new revisions.
pub fn late_revisions(setup: SimSetup) -> SimSetup {
    SimSetup { watchers: 2, ..late(PLACEMENT_PORT, false, setup) }
}

/// Answers are lost.
pub fn broken_connections(setup: SimSetup) -> SimSetup {
    SimSetup { faults: Some(Duration::from_millis(400)), only: Some(SimFaultKind::Reset), races: true, ..busy(setup) }
}

/// Replicas apply late what is committed.
pub fn late_rows(setup: SimSetup) -> SimSetup {
    SimSetup { threads: Duration::from_millis(400), races: true, relays: true, ..busy(setup) }
}

/// Leaders crash in the middle of transactions.
pub fn crashes_during_txns(setup: SimSetup) -> SimSetup {
    SimSetup { faults: Some(Duration::from_millis(1_500)), only: Some(SimFaultKind::End), races: true, ..busy(setup) }
}

/// A region gets its share of a transaction late, and watches get later changes first.
pub fn late_shares(setup: SimSetup) -> SimSetup {
    SimSetup { watchers: 2, ..late(STORE_PORT, false, setup) }
}

/// Regions are split while writes are in flight and transactions lock keys on both sides.
pub fn cut_locks(setup: SimSetup) -> SimSetup {
    SimSetup { orders: Some(Duration::from_millis(100)), cuts: vec!["b/"], ..late(STORE_PORT, false, setup) }
}

/// One region is split again and again while a transaction has locked keys on both sides.
pub fn split_locks(setup: SimSetup) -> SimSetup {
    let quiet = SimSetup { clients: 1, rest: Duration::from_millis(300), orders: None, races: false, ..busy(setup) };
    SimSetup { splits: true, cuts: vec!["b/"], latency: Duration::from_millis(20), ..quiet }
}

/// Leases end while messages to a region that is about to use them are late.
pub fn late_leases(setup: SimSetup) -> SimSetup {
    SimSetup { leases: true, ..late(STORE_PORT, false, setup) }
}

/// One server gets messages from one neighbour later than from the other.
pub fn one_way(setup: SimSetup) -> SimSetup {
    late(STORE_PORT, true, setup)
}

/// Proxies are cut off from placement while a user's rights change.
pub fn changing_permissions(setup: SimSetup) -> SimSetup {
    SimSetup { rights: true, ..cut_off(setup) }
}

/// Leaders are cut off from the other stores while most clients ask them.
pub fn partitioned_leaders(setup: SimSetup) -> SimSetup {
    let orders = Some(Duration::from_millis(500));
    SimSetup { favourite: Some(1), cuts: Vec::new(), orders, ..cut_off(setup) }
}

/// Long reads wait for a thread while their regions are split.
pub fn long_reads(setup: SimSetup) -> SimSetup {
    let (threads, orders) = (Duration::from_millis(400), Some(Duration::from_millis(100)));
    SimSetup { small: true, lists: true, threads, orders, ..busy(setup) }
}

/// Compactions at the newest revision overtake reads over several regions.
pub fn compaction_during_reads(setup: SimSetup) -> SimSetup {
    SimSetup { compactions: Some(Duration::from_millis(300)), ..late(STORE_PORT, false, setup) }
}

/// Several clients want the same keys at the same moment.
pub fn contended_keys(setup: SimSetup) -> SimSetup {
    SimSetup { races: true, ..busy(setup) }
}

/// Two of five servers are down, and with them some regions.
pub fn outage(setup: SimSetup) -> SimSetup {
    let outage = Some(Outage { left: 3, from: Duration::from_secs(1), length: Duration::from_secs(30) });
    SimSetup { servers: 5, outage, minute: SHORT_MINUTE, orders: None, ..busy(setup) }
}

/// Two of five servers are down, nothing else fails, and clients keep asking. Waits are judged only after ten seconds like this. Before,
/// orders spread the regions, so that some lose their quorum and others do not.
pub fn long_outage(setup: SimSetup) -> SimSetup {
    let from = Duration::from_millis(2_000 + setup.seed % 3_000);
    let setup = SimSetup { orders: setup.orders.or(Some(Duration::from_millis(100))), ..setup };
    let outage = Some(Outage { left: 3, from, length: Duration::from_secs(40) });
    let steady = SimSetup { faults: None, ambush: None, late: None, slow_disks: Vec::new(), rights: false, ..setup };
    let steady = SimSetup { disks: Vec::new(), scenario: None, reuses_ids: false, disaster: false, ..steady };
    SimSetup { servers: 5, outage, separate: false, requests: 30, rest: Duration::from_millis(1_500), ..steady }
}

/// One server has this handicap, nothing else fails, and clients keep asking.
pub fn with_partial_failure(handicap: PartialFailure, setup: SimSetup) -> SimSetup {
    let SimSetup { servers, separate, .. } = setup;
    let steady = SimSetup { servers, separate, races: false, relays: false, ..busy(setup) };
    SimSetup { handicap: Some(handicap), requests: 25, rest: Duration::from_secs(2), ..steady }
}

/// The link between two servers is broken for long.
pub fn broken_link(setup: SimSetup) -> SimSetup {
    with_partial_failure(PartialFailure::BrokenLink, setup)
}

/// A leader's disk hangs for long.
pub fn hanging_disk(setup: SimSetup) -> SimSetup {
    with_partial_failure(PartialFailure::HangingDisk, setup)
}

/// A leader does not reach placement for long.
pub fn no_placement(setup: SimSetup) -> SimSetup {
    with_partial_failure(PartialFailure::NoPlacement, setup)
}

/// Three servers, each with one port, have this scenario, and nothing else fails.
pub fn with_fault_scenario(scenario: FaultScenario, setup: SimSetup) -> SimSetup {
    let cpu = Some(CpuProfile { percent: 30, saturated_from: None });
    SimSetup { scenario: Some(scenario), cuts: vec!["x/"], cpu, minute: MINUTE, ..busy(setup) }
}

/// See [`FaultScenario::SlowMove`]. Long steps make its minutes cheap.
pub fn slow_move(setup: SimSetup) -> SimSetup {
    SimSetup {
        servers: 4,
        cuts: Vec::new(),
        step: Duration::from_millis(5),
        ..with_fault_scenario(FaultScenario::SlowMove, setup)
    }
}

/// See [`FaultScenario::Partition`]. Puts are fast enough to fill raft's window before the connection times out.
pub fn partitioned_follower(setup: SimSetup) -> SimSetup {
    let fast = Duration::from_millis(1);
    SimSetup { latency: fast, step: fast, ..with_fault_scenario(FaultScenario::Partition, setup) }
}

/// See [`FaultScenario::ScaleIn`].
pub fn scale_in(setup: SimSetup) -> SimSetup {
    let (servers, cuts) = (4 + setup.seed % 2, SimSetup::prefixes()[1..].to_vec());
    SimSetup { servers, cuts, step: Duration::from_millis(5), ..with_fault_scenario(FaultScenario::ScaleIn, setup) }
}

/// One of the scenarios in which no clock can tell a server that it is out of date.
pub fn with_clockless_scenario(scenario: FaultScenario, setup: SimSetup) -> SimSetup {
    // With two ports, a server's store and its member have connections of their own.
    let cpu = setup.cpu.map(|_| CpuProfile { percent: 30, saturated_from: None });
    let setup = SimSetup { cpu, pauses: true, copies: false, ..with_fault_scenario(scenario, setup) };
    match scenario {
        FaultScenario::PausedSequencer => SimSetup { cuts: SimSetup::prefixes()[1..].to_vec(), ..setup },
        FaultScenario::CutOffProxy => SimSetup { separate: true, bare: false, cpu: None, ..setup },
        _ => setup,
    }
}

/// Servers are paused at random points of their work, unknown to their clocks. Clients read, watch and renew leases at all of them.
pub fn hidden_pauses(setup: SimSetup) -> SimSetup {
    let (faults, only) = (Some(Duration::from_millis(1_500)), Some(SimFaultKind::Pause));
    let loaded = SimSetup { relays: true, watchers: 2, leases: true, rest: Duration::from_millis(300), ..busy(setup) };
    SimSetup { faults, only, pauses: true, requests: 40, ..loaded }
}

/// Consecutive seeds get each scenario that aims a hidden pause, and then random pauses under load and while permissions change.
pub fn any_hidden_pause(setup: SimSetup) -> SimSetup {
    match setup.seed % 6 {
        0 => with_clockless_scenario(FaultScenario::PausedRegionLeader, setup),
        1 => with_clockless_scenario(FaultScenario::PausedSequencer, setup),
        2 => with_clockless_scenario(FaultScenario::PausedProxy, setup),
        3 => with_clockless_scenario(FaultScenario::CutOffProxy, setup),
        4 => hidden_pauses(setup),
        _ => SimSetup { rights: true, ..hidden_pauses(setup) },
    }
}

/// The ids of leases are used again, under the faults of the seed.
pub fn reused_ids(setup: SimSetup) -> SimSetup {
    SimSetup { reuses_ids: true, faults: setup.faults.or(Some(Duration::from_millis(1_500))), ..busy(setup) }
}

/// Machines vanish, and come back at each other's addresses.
pub fn moving_pods(setup: SimSetup) -> SimSetup {
    let few = SimSetup { clients: 2, requests: 20, rest: Duration::from_millis(700), races: false, ..busy(setup) };
    SimSetup { faults: Some(Duration::from_millis(1_500)), only: Some(SimFaultKind::Vanish), relays: false, ..few }
}

/// Deletes and revocations take several seconds, because they are large, are done in tiny steps, and each step takes a long round trip.
pub fn long_work(setup: SimSetup) -> SimSetup {
    let slow = SimSetup { small: true, latency: Duration::from_millis(20), races: false, relays: false, ..busy(setup) };
    SimSetup { bulk: true, clients: 2, requests: 20, rest: Duration::from_secs(1), ..slow }
}

/// The regions with the records of leases get new leaders.
pub fn inherited_leases(setup: SimSetup) -> SimSetup {
    SimSetup { faults: Some(Duration::from_millis(1_500)), only: Some(SimFaultKind::Stop), ..leases(setup) }
}

/// A client uses leases for a long time.
pub fn leases(setup: SimSetup) -> SimSetup {
    SimSetup { leases: true, rest: Duration::from_millis(100), ..busy(setup) }
}

/// Power fails often, and compacted history is dropped soon.
pub fn power_cuts(setup: SimSetup) -> SimSetup {
    let often = Some(Duration::from_millis(400));
    let slow = SimSetup { rest: Duration::from_millis(100), minute: SHORT_MINUTE, ..busy(setup) };
    SimSetup { faults: often, only: Some(SimFaultKind::Power), compactions: often, ..slow }
}

/// Servers are stopped and started again, one at a time.
pub fn restarts(setup: SimSetup) -> SimSetup {
    SimSetup { faults: Some(Duration::from_millis(1_500)), only: Some(SimFaultKind::Stop), ..busy(setup) }
}

/// Replicas move between four stores all the time.
fn moves(setup: SimSetup) -> SimSetup {
    SimSetup { servers: 4, orders: Some(Duration::from_millis(100)), rest: Duration::from_millis(100), ..busy(setup) }
}

/// Stores crash while they install raft snapshots and destroy peers.
fn interrupted(setup: SimSetup) -> SimSetup {
    SimSetup { faults: Some(Duration::from_millis(400)), only: Some(SimFaultKind::Interrupt), ..moves(setup) }
}

/// All disks are slow while raft snapshots are sent. A leader sends the entries after a snapshot only when it gets a heartbeat response. So
/// they reach the follower in the same pass only if that response has waited at the leader.
fn slow_snapshots(setup: SimSetup) -> SimSetup {
    let slow_disks = (1..=4).map(|server| (server, Duration::from_millis(150))).collect();
    SimSetup { slow_disks, requests: 25, races: false, leases: false, ..moves(setup) }
}

/// A single client sends few requests over about twenty seconds.
fn sparse_requests(setup: SimSetup) -> SimSetup {
    let quiet = SimSetup { clients: 1, watchers: 0, races: false, relays: false, leases: false, ..busy(setup) };
    SimSetup { servers: 4, rest: Duration::from_millis(700), minute: SHORT_MINUTE, ..quiet }
}

/// A server moves to another address, and copies of its directory are started before and after that.
pub fn moved_server(setup: SimSetup) -> SimSetup {
    let server = 1 + setup.seed % 3;
    let moved =
        SimSetup { restarts: vec![(Duration::from_secs(1), server)], restarts_move: true, ..sparse_requests(setup) };
    SimSetup { servers: 3, favourite: Some(server), copies: true, orders: None, requests: 25, ..moved }
}

/// All directories are away. The last one goes as soon as an empty one has learned the cluster's id, and nothing else.
pub fn no_data_dirs(setup: SimSetup) -> SimSetup {
    let away =
        (1..=3).map(|server| MissingDataDir { server, from: Duration::from_millis(300), to: Duration::from_secs(4) });
    SimSetup { servers: 3, away: away.collect(), orders: None, requests: 15, ..sparse_requests(setup) }
}

/// Servers crash while they write their first files.
pub fn crashed_founders(setup: SimSetup) -> SimSetup {
    SimSetup { file_crashes: true, orders: None, requests: 1, ..sparse_requests(setup) }
}

/// One of four servers is down for so long that its store is removed.
fn lost_server(setup: SimSetup) -> SimSetup {
    let outage = Some(Outage { left: 3, from: Duration::from_secs(1), length: Duration::from_secs(30) });
    SimSetup { outage, orders: Some(Duration::from_secs(2)), ..sparse_requests(setup) }
}

/// One of four servers runs with an empty directory for so long that a new store replaces its old one.
fn lost_data_dir(setup: SimSetup) -> SimSetup {
    let away =
        vec![MissingDataDir { server: 1 + setup.seed % 4, from: Duration::from_secs(1), to: Duration::from_secs(14) }];
    SimSetup { away, orders: Some(Duration::from_secs(2)), ..sparse_requests(setup) }
}
