//! Leaders gather on few of many stores, with default settings. Clients offer a load, and the stores report what it costs them.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StorePace;

use super::sim::{Sim, labels};
use crate::schedulers::load::gathering::DAY_MS;
use crate::schedulers::load::utilisation::MEMORY_MS;
use crate::{OperatorPlan, PlannerConfig, ReportedLoad, SchedulerKind, StoreAvailability};

const REGION_BYTES: u64 = 2 << 20;
/// Requests per second that a store could serve as a leader.
const STORE_CAPACITY: f64 = 20_000.0;
/// A follower's cost of a put, relative to the leader's.
const FOLLOWER_COST: f64 = 0.4;
/// A share of the cluster's capacity that is far above `gather-ops`, and that few stores can lead.
const MODERATE: f64 = 0.1;
/// One that is below half of `gather-ops`.
const LIGHT: f64 = 0.003;

struct Cluster {
    sim: Sim,
    /// The offered load, as a share of the capacity with balanced leaders.
    offered: f64,
    /// The requests are gets, which cost followers nothing.
    only_reads: bool,
    /// Only every so many regions get requests.
    busy_every: u64,
    /// Changes what a store reports, given the number of regions that it leads.
    distort: fn(usize, &mut StorePace),
    /// The share of the offered load that was served in the last second.
    served: f64,
}

/// Adds a store in the next of so many zones, or without labels.
fn add_store(sim: &mut Sim, id: u64, zones: Option<u64>) {
    let zone = zones.map(|zones| labels(&[("zone", format!("z{}", (id - 1) % zones))]));
    sim.add_store(id, zone.unwrap_or_default(), 1.0);
}

impl Cluster {
    /// Stores in so many zones, or without labels. Replicas are placed at random, apart from the zones, and then balanced.
    fn new(seed: u64, stores: u64, zones: Option<u64>, regions: usize) -> Self {
        let mut sim = Sim::new(PlannerConfig::default(), seed);
        (1..=stores).for_each(|id| add_store(&mut sim, id, zones));
        sim.add_regions(regions, |sim, _| {
            let (mut chosen, places) = (Vec::<u64>::new(), zones.unwrap_or(stores));
            while chosen.len() < 3 {
                let id = 1 + sim.dice.roll(stores as usize) as u64;
                chosen.extend(chosen.iter().all(|other| other % places != id % places).then_some(id));
            }
            (chosen, REGION_BYTES, ReportedLoad::default())
        });
        sim.run_to_rest(2_000);
        Self { sim, offered: 0.0, only_reads: false, busy_every: 1, distort: |_, _| {}, served: 1.0 }
    }

    /// Stores without labels, which have grown from three in one step.
    fn grown(seed: u64, stores: u64, regions: usize) -> Self {
        let mut cluster = Self::new(seed, 3, None, regions);
        cluster.sim.add_stores(4..=stores);
        cluster.sim.run_to_rest(2_000);
        cluster
    }

    /// Six stores without labels whose leaders have gathered on the first two.
    fn gathered(seed: u64) -> Self {
        let mut cluster = Self::grown(seed, 6, 48);
        cluster.run(MODERATE, 90);
        assert_eq!(cluster.leading(), [1, 2]);
        cluster
    }

    fn run(&mut self, offered: f64, seconds: u64) {
        self.offered = offered;
        (0..seconds).for_each(|_| self.second());
    }

    fn second(&mut self) {
        let (sim, follower_cost) = (&mut self.sim, if self.only_reads { 0.0 } else { FOLLOWER_COST });
        let busy: BTreeSet<RegionId> = sim.regions.keys().copied().filter(|id| id.0 % self.busy_every == 0).collect();
        let mut costs: BTreeMap<u64, f64> = sim.planner.map().stores().map(|store| (store.id.0, 0.0)).collect();
        let capacity = costs.len() as f64 * STORE_CAPACITY / (1.0 + 2.0 * follower_cost);
        let ops = self.offered * capacity / busy.len() as f64;
        for reported in busy.iter().map(|id| &sim.regions[id]) {
            for peer in &reported.region.peers {
                let cost = if peer.id == reported.leader.0 { 1.0 } else { follower_cost };
                *costs.entry(peer.store_id).or_default() += cost * ops / STORE_CAPACITY;
            }
        }
        self.served = 1.0 / costs.values().copied().fold(1.0, f64::max);
        for (id, cost) in costs {
            let (noise, store) = (0.9 + sim.dice.roll(21) as f64 / 100.0, sim.planner.map_mut().store_mut(StoreId(id)));
            // Stores measure their CPU for two seconds at a time.
            if sim.now_ms.is_multiple_of(2_000) {
                let busy_percent = ((100.0 * noise * cost * self.served) as u32).clamp(1, 100);
                store.pace = StorePace { busy_percent, ..StorePace::default() };
                (self.distort)(store.leaders.len(), &mut store.pace);
            }
        }
        let ops = (ops * self.served).round() as u64;
        let load = ReportedLoad { ops, written: if self.only_reads { 0 } else { ops * 300 } };
        for id in busy {
            if sim.regions[&id].load != load {
                sim.change(id, |reported| reported.load = load);
            }
        }
        sim.tick();
    }

    /// The stores that lead a region.
    fn leading(&self) -> Vec<u64> {
        self.sim.planner.map().stores().filter(|store| !store.leaders.is_empty()).map(|store| store.id.0).collect()
    }

    #[track_caller]
    fn assert_leaders_balanced(&self) {
        let led: Vec<usize> = self.sim.planner.map().stores().map(|store| store.leaders.len()).collect();
        let (least, most) = (*led.iter().min().unwrap(), *led.iter().max().unwrap());
        assert!(most <= least + 2.max(least / 10), "{led:?}: {}", self.sim.status(SchedulerKind::Leaders));
        assert_eq!(self.sim.planner.gathering(), None);
    }

    #[track_caller]
    fn assert_data_balanced(&self) {
        let held: Vec<usize> = self.sim.planner.map().stores().map(|store| store.replicas.len()).collect();
        let (least, most) = (*held.iter().min().unwrap(), *held.iter().max().unwrap());
        assert!(most <= least + 1.max(most / 20), "{held:?}: {}", self.sim.status(SchedulerKind::Replicas));
    }

    #[track_caller]
    fn assert_nothing_moves(&mut self, offered: f64, seconds: u64) {
        let before = self.sim.counts;
        self.run(offered, seconds);
        assert_eq!(self.sim.counts, before, "{}", self.sim.status(SchedulerKind::Leaders));
    }

    fn configure(&mut self, change: impl FnOnce(&mut PlannerConfig)) {
        let mut config = self.sim.planner.config().clone();
        change(&mut config);
        self.sim.planner.configure(config).unwrap();
    }

    /// Runs through a day, with these loads for equal parts of it. Returns the number of transfers.
    fn day(&mut self, loads: &[f64]) -> usize {
        let before = self.sim.counts.transfers;
        for offered in loads {
            self.run(*offered, 40);
            self.sim.now_ms += 24 * 3_600_000 / loads.len() as u64 - 80_000;
            self.run(*offered, 40);
        }
        self.sim.counts.transfers - before
    }
}

#[test]
fn with_three_zones_leaders_gather_in_one() {
    for (stores, regions, zone) in [(6, 48, vec![1, 4]), (12, 480, vec![1, 4, 7, 10])] {
        let mut cluster = Cluster::new(1, stores, Some(3), regions);
        let copies = cluster.sim.counts.copies;
        cluster.run(MODERATE, 40);
        assert_eq!((cluster.leading(), cluster.sim.counts.copies), (zone, copies));
        cluster.assert_nothing_moves(MODERATE, 30);
    }
}

#[test]
fn leaders_gather_evenly_where_the_cover_has_a_replica_and_no_replica_moves() {
    for (stores, zones) in
        [(4, None), (5, None), (6, None), (7, None), (9, Some(3)), (10, Some(5)), (12, None), (18, None)]
    {
        let mut cluster = Cluster::new(1, stores, zones, 10 * stores as usize);
        let copies = cluster.sim.counts.copies;
        cluster.run(MODERATE, 90);
        cluster.assert_nothing_moves(MODERATE, 30);
        assert_eq!(cluster.sim.counts.copies, copies, "{stores} stores");
        let map = cluster.sim.planner.map();
        let led = |id: StoreId| map.store(id).unwrap().leaders.len();
        for region in map.regions() {
            for other in region.stores().filter(|id| map.cover().contains(id)) {
                let leader = region.leader_store();
                assert!(
                    map.cover().contains(&leader) && led(leader) <= led(other) + 1,
                    "{stores} stores: {}",
                    region.id()
                );
            }
        }
    }
}

#[test]
fn leaders_that_had_gathered_on_one_store_are_shared_with_the_rest_of_the_cover() {
    let mut cluster = Cluster::new(1, 3, None, 36);
    cluster.run(MODERATE, 30);
    cluster.sim.add_stores(4..=4);
    cluster.run(MODERATE, 120);
    assert_eq!(Vec::from_iter(cluster.sim.planner.map().stores().map(|store| store.leaders.len())), [18, 18, 0, 0]);
}

#[test]
fn leaders_are_released_from_a_busy_machine_only_if_another_is_clearly_less_busy() {
    let mut cluster = Cluster::gathered(1);
    cluster.distort = |_, pace| pace.machine_percent = 90;
    cluster.assert_nothing_moves(MODERATE, 30);
    cluster.distort = |led, pace| pace.machine_percent = if led > 16 { 70 } else { 30 };
    cluster.run(MODERATE, 20);
    cluster.assert_leaders_balanced();
}

#[test]
fn an_administrators_transfer_stays_in_an_idle_cluster_until_a_store_joins() {
    let mut cluster = Cluster::new(1, 5, None, 5);
    let map = cluster.sim.planner.map();
    let region = map.region(RegionId(1)).unwrap();
    let to = region.stores().find(|id| *id != region.leader_store()).unwrap();
    let (_, order) = cluster.sim.planner.start(OperatorPlan::transfer(region, to), cluster.sim.now_ms).unwrap();
    cluster.sim.at(10, order.unwrap());
    cluster.sim.run_to_rest(200);
    assert_eq!(cluster.sim.planner.map().region(RegionId(1)).unwrap().leader_store(), to);
    cluster.sim.add_stores(6..=6);
    cluster.sim.tick();
    assert!(cluster.sim.planner.map().chosen_leaders.is_empty());
}

#[test]
fn two_stores_that_share_their_regions_are_balanced_without_load() {
    let mut sim = Sim::new(PlannerConfig::default(), 1);
    sim.add_stores(1..=6);
    sim.add_regions(24, |_, number| {
        let stores = match number {
            0 => vec![1, 3, 5],
            1 => vec![2, 4, 5],
            2..=12 => vec![1, 3, 4],
            _ => vec![2, 5, 6],
        };
        (stores, REGION_BYTES, ReportedLoad::default())
    });
    sim.run_to_rest(2_000);
    let map = sim.planner.map();
    assert_eq!(map.stores().map(|store| store.replicas.len()).collect::<Vec<_>>(), [12; 6]);
}

#[test]
fn stores_that_join_leave_nearly_every_region_a_replica_on_the_cover() {
    for (stores, regions) in [(6, 48), (7, 70), (9, 90), (11, 480), (12, 480)] {
        let cluster = Cluster::grown(1, stores, regions);
        let map = cluster.sim.planner.map();
        let uncovered = map.regions().filter(|region| region.stores().all(|id| !map.cover().contains(&id)));
        // A random layout has 20 to 25 % of such regions.
        let uncovered = uncovered.count();
        assert!(uncovered <= regions / 20, "{stores} stores: {uncovered} regions");
    }
}

#[test]
fn growing_copies_only_what_the_new_stores_keep() {
    for (old, stores, zones) in
        [(3, 6, None), (3, 6, Some(3)), (4, 6, None), (5, 6, None), (6, 9, Some(3)), (3, 12, None)]
    {
        let mut cluster = Cluster::new(1, old, zones, 240);
        let copies = cluster.sim.counts.copies;
        (old + 1..=stores).for_each(|id| add_store(&mut cluster.sim, id, zones));
        cluster.sim.run_to_rest(2_000);
        cluster.assert_data_balanced();
        let map = cluster.sim.planner.map();
        // Three partners lead all their regions, so the tolerances for data and for leaders add up.
        let led: Vec<usize> = map.stores().map(|store| store.leaders.len()).collect();
        assert!(led.iter().all(|count| count.abs_diff(240 / led.len()) <= 2), "from {old} to {stores} stores: {led:?}");
        let kept: usize = map.stores().filter(|store| store.id.0 > old).map(|store| store.replicas.len()).sum();
        assert_eq!(cluster.sim.counts.copies - copies, kept, "from {old} to {stores} stores");
    }
}

#[test]
fn all_stores_send_replicas_while_stores_join_or_leave_and_leaders_gather_again_afterwards() {
    let mut cluster = Cluster::new(1, 3, None, 48);
    for id in Vec::from_iter(cluster.sim.regions.keys().copied()) {
        cluster.sim.change(id, |reported| reported.bytes = 300 << 20);
    }
    cluster.sim.copy_ms_per_mib = 30;
    cluster.run(MODERATE, 30);
    assert_eq!(cluster.leading(), [1]);
    // The most stores that send at once.
    let senders = |cluster: &mut Cluster, seconds| {
        let second = |_| {
            cluster.run(MODERATE / 2.0, 1);
            cluster.sim.planner.map().stores().filter(|store| store.sending > 0).count()
        };
        (0..seconds).map(second).max().unwrap()
    };

    cluster.sim.add_stores(4..=6);
    assert!(senders(&mut cluster, 30) >= 3);
    let is_explained = |_| {
        cluster.run(MODERATE / 2.0, 1);
        cluster.sim.status(SchedulerKind::Leaders).contains("leaders do not gather while stores join or leave")
    };
    assert!((0..30).any(is_explained));
    let is_pending = |sim: &Sim| sim.planner.propose(SchedulerKind::Leaders, sim.now_ms).has_work();
    for _ in 0..400 {
        cluster.run(MODERATE / 2.0, 1);
        assert!(
            cluster.sim.planner.gathering().is_some() || is_pending(&cluster.sim),
            "`rebalance` would end too early"
        );
    }
    assert_eq!(cluster.leading(), [1, 2]);
    cluster.assert_data_balanced();
    cluster.assert_nothing_moves(MODERATE / 2.0, 60);

    cluster.sim.kill(6);
    cluster.sim.planner.map_mut().store_mut(StoreId(6)).state = StoreAvailability::Removed;
    assert_eq!(senders(&mut cluster, 30), 2, "both partners of the lost store");
    cluster.run(MODERATE / 2.0, 600);
    cluster.sim.check_replicas(3);
    assert_eq!(cluster.leading(), [1, 2]);
}

#[test]
fn three_stores_without_a_placement_member_gather_under_load_only() {
    let mut cluster = Cluster::new(1, 3, None, 24);
    cluster.assert_nothing_moves(LIGHT, 60);
    cluster.run(MODERATE, 20);
    assert_eq!(cluster.leading(), [1]);
}

#[test]
fn a_light_load_or_a_short_burst_leaves_leaders_balanced() {
    let mut cluster = Cluster::new(1, 6, None, 48);
    cluster.assert_nothing_moves(LIGHT, 120);
    cluster.assert_nothing_moves(MODERATE, 8);
    cluster.assert_nothing_moves(LIGHT, 120);
    cluster.assert_leaders_balanced();
}

#[test]
fn leaders_are_balanced_ten_minutes_after_the_load_or_as_soon_as_a_store_joins() {
    let mut cluster = Cluster::gathered(1);
    cluster.assert_nothing_moves(LIGHT, MEMORY_MS / 1_000 - 10);
    cluster.run(LIGHT, 30);
    cluster.assert_leaders_balanced();

    cluster.run(MODERATE, 30);
    cluster.run(LIGHT, 5);
    assert_eq!(cluster.leading(), [1, 2]);
    cluster.sim.add_stores(7..=7);
    cluster.run(LIGHT, 90);
    cluster.assert_leaders_balanced();
    cluster.assert_data_balanced();
}

#[test]
fn at_a_third_of_the_capacity_leaders_are_spread_whether_the_load_has_risen_or_fallen() {
    for only_reads in [false, true] {
        let mut cluster = Cluster { only_reads, ..Cluster::grown(1, 6, 48) };
        cluster.assert_nothing_moves(1.0 / 3.0, 120);
        cluster.run(MODERATE, 90);
        assert_eq!(cluster.leading(), [1, 2]);
        cluster.run(1.0 / 3.0, 60);
        cluster.assert_leaders_balanced();
    }
}

#[test]
fn a_load_that_jumps_to_the_capacity_is_served_within_15_seconds() {
    // The last cluster has so many regions that only the busy ones gather.
    for (stores, regions, only_reads, busy_every) in
        [(6, 48, false, 1), (6, 48, true, 1), (12, 480, false, 1), (12, 480, true, 1), (6, 900, true, 3)]
    {
        let mut cluster = Cluster { only_reads, busy_every, ..Cluster::new(1, stores, Some(3), regions) };
        cluster.run(MODERATE, 90);
        assert!(cluster.sim.planner.gathering().is_some());
        cluster.run(0.9, 1);
        assert!(cluster.served < 0.7, "the gathered leaders can serve {:.2}", cluster.served);
        cluster.run(0.9, 14);
        assert!(cluster.served > 0.99, "{stores} stores and {regions} regions serve {:.2}", cluster.served);
    }
}

#[test]
fn reads_from_the_disk_or_a_congested_link_release_the_leaders_and_they_gather_only_once_more() {
    let distortions: [fn(usize, &mut StorePace); 2] = [
        |led, pace| pace.read_percent = if led > 16 { 100 } else { 0 },
        |led, pace| pace.round_trip_ms = if led > 16 { 60 } else { 1 },
    ];
    for distort in distortions {
        let mut cluster = Cluster { distort, ..Cluster::gathered(1) };
        cluster.run(MODERATE, 15);
        cluster.assert_leaders_balanced();
        // The balanced stores show no sign of that limit.
        cluster.run(MODERATE, MEMORY_MS / 1_000 + 60);
        for _ in 0..4 {
            cluster.sim.now_ms += DAY_MS / 2;
            cluster.assert_nothing_moves(MODERATE, 30);
        }
        cluster.assert_leaders_balanced();
    }
}

#[test]
fn leaders_gather_again_after_occasional_scans_or_when_the_setting_is_reset() {
    let mut cluster = Cluster::gathered(1);
    let scan = |cluster: &mut Cluster| {
        cluster.run(MODERATE, 240);
        assert_eq!(cluster.leading(), [1, 2]);
        cluster.distort = |_, pace| pace.read_percent = 100;
        cluster.run(MODERATE, 12);
        cluster.distort = |_, _| {};
        cluster.run(MODERATE, 20);
        cluster.assert_leaders_balanced();
        assert!(cluster.sim.status(SchedulerKind::Leaders).starts_with("leaders do not gather for at least"));
    };
    scan(&mut cluster);
    cluster.run(MODERATE, MEMORY_MS / 1_000);
    scan(&mut cluster);
    for _ in 0..2 {
        cluster.sim.now_ms += DAY_MS / 2;
        cluster.run(MODERATE, 5);
    }
    scan(&mut cluster);
    cluster.configure(|config| config.gather_ops = 0);
    cluster.run(MODERATE, 1);
    cluster.configure(|config| config.gather_ops = 1_000);
    cluster.run(MODERATE, 60);
    assert_eq!(cluster.leading(), [1, 2]);
}

#[test]
fn leaders_gather_in_the_zone_of_the_sequencer() {
    let mut cluster = Cluster::new(1, 6, Some(3), 48);
    cluster.sim.planner.map_mut().set_colocated_with_leader(Some(StoreId(5)));
    cluster.run(MODERATE, 40);
    assert_eq!(cluster.leading(), [2, 5]);
}

#[test]
fn a_steady_load_of_any_height_comes_to_rest() {
    for offered in [0.008, 0.015, 0.2, 0.24, 0.28, 0.32, 0.5] {
        let mut cluster = Cluster::gathered(1);
        // Just below the limit, noise releases the leaders once, after some minutes.
        cluster.run(offered, 600);
        cluster.assert_nothing_moves(offered, 2 * MEMORY_MS / 1_000);
    }
}

#[test]
fn sizes_that_swing_with_the_flushes_of_each_leading_store_move_nothing() {
    let resize = |cluster: &mut Cluster, leader: u64, bytes: u64| {
        for id in cluster.sim.planner.map().store(StoreId(leader)).unwrap().leaders.clone() {
            cluster.sim.change(id, |reported| reported.bytes = bytes);
        }
    };
    for stores in [5, 6] {
        let mut cluster = Cluster::grown(1, stores, 48);
        cluster.run(MODERATE, 120);
        let before = cluster.sim.counts;
        for flushing in [1, 2, 1, 2] {
            resize(&mut cluster, flushing, REGION_BYTES);
            resize(&mut cluster, 3 - flushing, REGION_BYTES * 7 / 5);
            cluster.run(MODERATE, 10);
        }
        assert_eq!(cluster.sim.counts, before, "{stores} stores");
        let status = cluster.sim.status(SchedulerKind::Replicas);
        assert!(status.contains("sizes vary that much"), "{status}");

        // A larger difference is real, and so is one that outlasts the load.
        let difference = |cluster: &Cluster| {
            let bytes = || cluster.sim.planner.map().stores().map(|store| store.held.bytes);
            (bytes().max().unwrap() - bytes().min().unwrap()) as f64 * stores as f64 / bytes().sum::<u64>() as f64
        };
        resize(&mut cluster, 1, 4 * REGION_BYTES);
        assert!(difference(&cluster) > 0.55);
        cluster.run(MODERATE, 60);
        assert!(difference(&cluster) <= 0.55, "{stores} stores: {}", difference(&cluster));
        cluster.run(LIGHT, MEMORY_MS / 1_000 + 60);
        assert!(difference(&cluster) <= 0.1, "{stores} stores: {}", difference(&cluster));
    }
}

#[test]
fn a_daily_cycle_moves_no_leaders_from_its_third_day_on() {
    for (peak, leading) in [(MODERATE, 2), (0.5, 6)] {
        let mut cluster = Cluster::new(1, 6, Some(3), 48);
        let transfers = [0; 5].map(|_| cluster.day(&[LIGHT, MODERATE, peak, MODERATE]));
        assert!(transfers[0] > 0 && transfers[2..] == [0; 3], "{transfers:?}");
        assert_eq!(cluster.leading().len(), leading);
        // When the cycle has ended, it is forgotten.
        (0..2).for_each(|_| _ = cluster.day(&[LIGHT]));
        cluster.assert_leaders_balanced();
    }
}

#[test]
fn a_new_placement_leader_leaves_the_leaders_gathered() {
    let mut cluster = Cluster::gathered(1);
    cluster.run(0.28, 30);
    cluster.sim.change_leader();
    cluster.assert_nothing_moves(0.28, 60);
    assert_eq!(cluster.leading(), [1, 2]);
}

#[test]
fn a_restart_of_a_leading_store_moves_no_data_and_no_other_leaders() {
    let mut cluster = Cluster::gathered(1);
    cluster.sim.kill(1);
    cluster.assert_nothing_moves(MODERATE, 60);
    let before = cluster.sim.counts;
    cluster.sim.revive(1);
    cluster.run(MODERATE, 10);
    assert_eq!((cluster.leading(), cluster.sim.counts.copies), (vec![1, 2], before.copies));
}

#[test]
fn leader_zones_and_evictions_choose_where_leaders_gather_and_move_no_data() {
    let mut cluster = Cluster::new(1, 6, Some(3), 48);
    cluster.run(MODERATE, 60);
    let copies = cluster.sim.counts.copies;
    cluster.configure(|config| config.leader_zones = vec!["z1".to_owned(), "z2".to_owned()]);
    cluster.run(MODERATE, 20);
    assert_eq!(cluster.leading(), [2, 5]);
    cluster.sim.planner.map_mut().store_mut(StoreId(5)).evicts_leaders = true;
    cluster.run(MODERATE, 20);
    assert_eq!((cluster.leading(), cluster.sim.counts.copies), (vec![3, 6], copies));
    cluster.assert_nothing_moves(MODERATE, 30);

    let mut unlabelled = Cluster::gathered(1);
    let copies = unlabelled.sim.counts.copies;
    unlabelled.sim.planner.map_mut().store_mut(StoreId(1)).evicts_leaders = true;
    unlabelled.run(MODERATE, 30);
    assert!(!unlabelled.leading().contains(&1));
    assert_eq!(unlabelled.sim.counts.copies, copies);
    unlabelled.assert_nothing_moves(MODERATE, 30);
}

#[test]
fn transfers_weights_and_the_setting_win_over_gathering() {
    let mut cluster = Cluster::gathered(1);
    let map = cluster.sim.planner.map();
    let region = map.region(*map.store(StoreId(6)).unwrap().replicas.first().unwrap()).unwrap();
    let plan = OperatorPlan::transfer(region, StoreId(6));
    let (_, order) = cluster.sim.planner.start(plan, cluster.sim.now_ms).unwrap();
    cluster.sim.at(10, order.unwrap());
    cluster.run(MODERATE, 60);
    assert_eq!(cluster.leading(), [1, 2, 6]);

    cluster.configure(|config| config.gather_ops = 0);
    cluster.run(MODERATE, 20);
    cluster.assert_leaders_balanced();

    let mut weighed = Cluster::gathered(1);
    weighed.sim.add_store(6, BTreeMap::new(), 2.0);
    weighed.run(MODERATE, 120);
    let led = |id| weighed.sim.planner.map().store(StoreId(id)).unwrap().leaders.len();
    assert!(led(6) >= 12 && led(1) <= 8, "{} and {}", led(6), led(1));
}

#[test]
fn the_planner_says_where_leaders_are_gathered_and_why() {
    let mut cluster = Cluster::gathered(1);
    cluster.distort = |_, pace| pace.busy_percent = 20;
    cluster.run(MODERATE, 20);
    let text = "leaders are gathered on s1, s2, which saves CPU and syncs: at 6672 operations per second, the busiest of these stores is \
                20 % utilised (setting gather-ops)";
    assert_eq!(cluster.sim.planner.gathering().as_deref(), Some(text));
    assert_eq!(cluster.sim.status(SchedulerKind::Leaders), text);
    assert_eq!(cluster.sim.planner.project(cluster.sim.now_ms).forecast().operators, 0);
}
