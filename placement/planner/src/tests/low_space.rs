//! Disks of different sizes that fill up, and that free the space of a replica only some time after it has left.

use std::collections::BTreeMap;

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::StoreStats;
use braid_scripts::rng::TestRng;

use super::sim::{Sim, config, labels};
use crate::{PlannerConfig, ReportedLoad, SchedulerKind};

const MIB: u64 = 1 << 20;
/// How long a disk keeps a replica that has left.
const KEPT_MS: u64 = 40_000;

#[derive(Default)]
struct Disk {
    mib: u64,
    other_files_mib: u64,
    /// The store reports that it is full if no more than this is available.
    full_at_mib: u64,
    /// How many times its size a replica takes in addition.
    overhead: u64,
    /// What the disk reports as free; 0: nothing is reported.
    free_mib: u64,
    /// The size of each replica, and when it was last there.
    replicas: BTreeMap<RegionId, (u64, u64)>,
}

struct Cluster {
    sim: Sim,
    disks: Vec<Disk>,
}

impl Cluster {
    /// Stores with disks of these sizes in MiB. The regions are on the first three.
    fn new(disks: &[u64], regions: usize, region_mib: u64) -> Self {
        let sim = Sim::new(PlannerConfig { snapshots_receiving_max: 4, ..config() }, 1);
        let mut cluster = Self { sim, disks: Vec::new() };
        disks.iter().for_each(|mib| cluster.add_store(*mib));
        cluster.sim.add_regions(regions, |_, _| (vec![1, 2, 3], region_mib * MIB, ReportedLoad::default()));
        cluster
    }

    fn add_store(&mut self, mib: u64) {
        self.disks.push(Disk { mib, ..Disk::default() });
        self.sim.add_store(self.disks.len() as u64, BTreeMap::new(), 1.0);
    }

    fn tick(&mut self) {
        let now_ms = self.sim.now_ms;
        for (id, disk) in (1..).map(StoreId).zip(&mut self.disks) {
            for (region, reported) in &self.sim.regions {
                if reported.region.peer_on(id).is_some_and(|peer| !reported.catching_up.contains(&PeerId(peer.id))) {
                    disk.replicas.insert(*region, (reported.bytes * (1 + disk.overhead), now_ms));
                }
            }
            disk.replicas.retain(|_, (_, there_ms)| now_ms < *there_ms + KEPT_MS);
            let used = disk.replicas.values().map(|(bytes, _)| bytes).sum::<u64>() + disk.other_files_mib * MIB;
            let available_bytes = (disk.mib * MIB).saturating_sub(used);
            let refuses_leaders = available_bytes <= disk.full_at_mib * MIB;
            let disk_free_bytes = disk.free_mib * MIB;
            let map = self.sim.planner.map_mut();
            map.set_space(id, disk.mib * MIB, available_bytes);
            map.set_full(
                id,
                &StoreStats { available_bytes, refuses_leaders, disk_free_bytes, ..StoreStats::default() },
            );
        }
        self.sim.tick();
    }

    /// Runs until nothing has happened for longer than any scheduler waits for space.
    fn settle(&mut self) {
        let rests = (0..30).any(|_| {
            let before = self.sim.counts;
            (0..90).for_each(|_| self.tick());
            self.sim.counts == before
        });
        assert!(rests, "{:?}: {}", self.sim.counts, self.sim.status(SchedulerKind::Room));
        self.sim.check_whole();
        self.sim.check_replicas(3);
    }

    fn replicas(&self) -> Vec<usize> {
        self.sim.planner.map().stores().map(|store| store.replicas.len()).collect()
    }

    fn full(&self) -> usize {
        self.sim.planner.map().stores().filter(|store| store.full).count()
    }

    fn check_stays(&self, why: &str) {
        let proposal = self.sim.planner.propose(SchedulerKind::Room, self.sim.now_ms);
        assert!(proposal.stays && proposal.message.contains(why), "{proposal:?}");
    }
}

#[test]
fn stores_of_different_sizes_become_equally_full() {
    let mut cluster = Cluster::new(&[2_000, 2_000, 2_000, 8_000, 8_000, 8_000], 50, 20);
    cluster.settle();
    let replicas = cluster.replicas();
    assert!(replicas[..3].iter().all(|held| (9..=11).contains(held)), "{replicas:?}");
}

#[test]
fn nearly_equal_disks_move_nothing() {
    let mut cluster = Cluster::new(&[9_000; 4], 80, 20);
    cluster.settle();
    let before = cluster.sim.counts;
    (cluster.disks[0].mib, cluster.disks[1].mib) = (9_800, 9_300);
    cluster.settle();
    assert_eq!(cluster.sim.counts, before);
}

#[test]
fn a_store_that_shares_its_disk_gives_replicas_away_before_it_is_full() {
    let mut cluster = Cluster::new(&[2_000; 4], 40, 20);
    cluster.settle();
    for mib in 1_200..1_700 {
        cluster.disks[0].other_files_mib = mib;
        cluster.tick();
        assert_eq!(cluster.full(), 0, "with {mib} MiB of other files");
    }
    cluster.settle();
    assert!((4..=10).contains(&cluster.replicas()[0]), "{:?}", cluster.replicas());
}

#[test]
fn a_full_store_gives_away_only_what_frees_its_reserve() {
    let mut cluster = Cluster::new(&[2_000; 4], 40, 20);
    cluster.sim.planner.pause(SchedulerKind::Replicas);
    cluster.disks[0].other_files_mib = 1_200;
    cluster.settle();
    assert_eq!(cluster.replicas(), [30, 40, 40, 10]);
}

#[test]
fn a_store_that_would_hold_the_only_replica_is_not_said_to_lack_space() {
    let mut cluster = Cluster::new(&[480], 0, 0);
    cluster.sim.add_regions(2, |_, _| (vec![1], 240 * MIB, ReportedLoad::default()));
    let config = PlannerConfig { replicas: 1, keeps_only_copies: true, ..cluster.sim.planner.config().clone() };
    cluster.sim.planner.configure(config).expect("a valid configuration");
    cluster.add_store(4_000);
    (0..90).for_each(|_| cluster.tick());
    let status = cluster.sim.status(SchedulerKind::Room);
    assert!(status.ends_with(crate::select_store::ONLY_COPIES), "{status}");
}

#[test]
fn one_new_store_relieves_three_full_ones_however_few_the_regions_are() {
    for regions in [1, 2, 3, 20] {
        let mut cluster = Cluster::new(&[480; 3], regions, 480 / regions as u64);
        cluster.settle();
        assert_eq!(cluster.full(), 3);
        cluster.check_stays(
            "s1 is short of space, and nothing can move, because no other store has free space: add a store",
        );
        cluster.add_store(4_000);
        cluster.settle();
        assert_eq!(cluster.sim.status(SchedulerKind::Room), "no store is short of space", "{regions} regions");
    }
}

#[test]
fn a_store_that_is_full_above_its_reserve_is_not_filled_again() {
    let mut cluster = Cluster::new(&[1_000; 4], 40, 20);
    cluster.disks[3].full_at_mib = 600;
    cluster.settle();
    assert_eq!(cluster.full(), 0);
}

#[test]
fn replicas_that_take_more_than_their_size_do_not_come_and_go_for_ever() {
    for overhead in [1, 2] {
        let mut cluster = Cluster::new(&[1_000; 4], 8, 100);
        (cluster.disks[3].other_files_mib, cluster.disks[3].overhead) = (400, overhead);
        cluster.settle();
        assert_eq!(cluster.full(), 0);
        assert!(cluster.replicas()[3] > 0 && cluster.sim.counts.copies < 20, "{:?}", cluster.sim.counts);
    }
}

#[test]
fn streamed_snapshot_needs_no_space_on_its_sender() {
    let mut cluster = Cluster::new(&[400, 400, 400, 4_000], 1, 400);
    cluster.disks.iter_mut().for_each(|disk| disk.free_mib = 120);
    (0..3).for_each(|_| cluster.tick());
    assert_eq!((cluster.sim.counts.copies, cluster.sim.counts.splits), (1, 0));
}

#[test]
fn a_full_zone_is_not_relieved_by_another_one() {
    let mut cluster = Cluster::new(&[400, 4_000, 4_000, 4_000], 20, 20);
    let label = |cluster: &mut Cluster, id, zone: &str| {
        cluster.sim.planner.map_mut().put_store(StoreId(id), labels(&[("zone", zone.to_owned())]), 1.0);
    };
    (1..).zip(["a", "b", "c", "c"]).for_each(|(id, zone)| label(&mut cluster, id, zone));
    cluster.settle();
    cluster.check_stays("location labels exclude the stores with free space");
    cluster.add_store(400);
    label(&mut cluster, 5, "a");
    cluster.settle();
    assert_eq!(cluster.full(), 0);
}

#[test]
fn any_disks_come_to_rest_and_none_stays_full_while_another_could_help() {
    for seed in 1..=16 {
        let mut dice = TestRng::new(seed);
        let disks: Vec<u64> = (0..4 + dice.roll(4)).map(|_| [600, 640, 1_000, 3_000][dice.roll(4)]).collect();
        let regions = 2 + dice.roll(20);
        let mut cluster = Cluster::new(&disks, regions, 600 / regions as u64);
        for disk in &mut cluster.disks {
            (disk.other_files_mib, disk.full_at_mib) = (dice.roll(400) as u64, [0, 20, 64][dice.roll(3)]);
        }
        cluster.settle();
        let map = cluster.sim.planner.map();
        for id in map.stores().filter(|store| store.full).flat_map(|store| &store.replicas) {
            let bytes = cluster.sim.regions[id].bytes;
            let helps = map.stores().any(|store| !store.replicas.contains(id) && store.has_space(bytes, 0.2));
            assert!(!helps, "seed {seed}: {}", cluster.sim.status(SchedulerKind::Room));
        }
    }
}

#[test]
fn replicas_that_arrive_are_no_growth_but_other_files_are() {
    let mut cluster = Cluster::new(&[2_000; 4], 60, 20);
    cluster.sim.planner.configure(PlannerConfig { snapshots_receiving_max: 1, ..config() }).expect("it is sound");
    cluster.sim.copy_ms_per_mib = 400;
    for mib in 0..300 {
        cluster.disks[0].other_files_mib = mib;
        cluster.tick();
    }
    let stores = cluster.sim.planner.map().stores();
    let fills: Vec<bool> = stores.map(|store| store.trend.forecast(store.available_bytes).is_some()).collect();
    assert!(cluster.replicas()[3] > 20);
    assert_eq!(fills, [true, false, false, false]);
}
