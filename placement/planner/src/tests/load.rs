//! Different kinds of load end up evenly spread: sequential keys, one hot prefix, uniform keys.

use std::sync::atomic::Ordering::Relaxed;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StoreStats;

use super::sim::{config, labels};
use super::*;
use crate::{OperatorStep, PlannerConfig, ReportedLoad, SchedulerKind, TargetPlacement};

fn ops(sim: &Sim) -> Vec<u64> {
    sim.planner.map().stores().map(|store| store.held.ops).collect()
}

/// The highest amount, as a multiple of the mean.
fn peak(amounts: &[u64]) -> f64 {
    let mean = amounts.iter().sum::<u64>() as f64 / amounts.len() as f64;
    amounts.iter().copied().max().unwrap_or(0) as f64 / mean
}

fn few(config: PlannerConfig, stores: u64, regions: usize, load: impl Fn(usize) -> ReportedLoad) -> Sim {
    let mut sim = Sim::new(config, 11);
    sim.add_stores(1..=stores);
    sim.add_regions(regions, |_, at| (vec![1, 2, 3], 10 << 20, load(at)));
    sim
}

fn set_usage(sim: &mut Sim, percent: u32) {
    sim.planner.map_mut().stores_mut().for_each(|store| store.pace.busy_percent = percent);
}

#[test]
fn idle_stores_copy_nothing_for_warm_regions_even_soon_after_strain() {
    for usage_before in [2, 80] {
        let mut sim = few(config(), 6, 30, |_| ReportedLoad { ops: 100, written: 0 });
        for usage in [usage_before, 2] {
            set_usage(&mut sim, usage);
            (0..120).for_each(|_| sim.tick());
        }
        assert_eq!(sim.planner.map().balance.spreads(), usage_before == 80);
        let copies = sim.counts.copies;
        for warm in 0..8 {
            let load = |id: u64| {
                if id / 2 == warm { ReportedLoad { ops: 250, written: 32_000 } } else { ReportedLoad::default() }
            };
            (1..=30).for_each(|id| sim.change(RegionId(id), |reported| reported.load = load(id)));
            (0..30).for_each(|_| sim.tick());
        }
        assert_eq!(sim.counts.copies, copies);
    }
}

#[test]
fn a_saturated_spill_thread_spreads_load_only_if_replicas_can_move() {
    for (stores, spreads) in [(3, false), (6, true)] {
        let mut sim = few(PlannerConfig::default(), stores, 8, |_| ReportedLoad { ops: 3_000, written: 900_000 });
        set_usage(&mut sim, 30);
        sim.planner.map_mut().stores_mut().take(3).for_each(|store| store.pace.spill_percent = 100);
        sim.planner.map_mut().set_colocated_with_leader(Some(StoreId(1)));
        (0..40).for_each(|_| sim.tick());
        let balance = sim.planner.map().balance;
        assert_eq!((balance.spreads(), balance.copies, sim.planner.gathering().is_none()), (spreads, spreads, spreads));
    }
}

#[test]
fn thin_load_can_strain_a_store() {
    for (thin_ops_per_second, spreads) in [(0, false), (3_000, true)] {
        let mut sim = few(config(), 4, 8, |_| ReportedLoad::default());
        set_usage(&mut sim, 80);
        sim.planner.map_mut().set_thin_load(|_| Some(StoreStats { thin_ops_per_second, ..StoreStats::default() }));
        (0..20).for_each(|_| sim.tick());
        assert_eq!(sim.planner.map().balance.spreads(), spreads);
    }
}

#[test]
fn scatter_leaves_a_balanced_cluster_as_it_is() {
    for stores in [4, 5, 6] {
        let mut sim = few(config(), stores, 24, |_| ReportedLoad::default());
        sim.run_to_rest(500);
        let all: Vec<RegionId> = sim.regions.keys().copied().collect();
        assert_eq!(sim.planner.scatter(&all).unwrap().moving, 0, "{stores} stores");
    }
}

#[test]
fn schedule_spreads_one_hot_prefix() {
    let hot = ReportedLoad { ops: config().split_ops * 6 / 5, written: 24 << 20 };
    let hot = |at| if at == 5 { hot } else { ReportedLoad { ops: 20, written: 9_000 } };
    let mut sim = few(config(), 6, 30, hot);
    set_usage(&mut sim, 80);
    sim.run_to_rest(2_000);
    sim.check_whole();
    sim.check_replicas(3);
    assert!(sim.counts.splits >= 4, "{:?}", sim.counts);
    assert!(peak(&ops(&sim)) < 1.35, "operations by store: {:?}", ops(&sim));
    let written: Vec<u64> = sim.planner.map().stores().map(|store| store.held.written).collect();
    assert!(peak(&written) < 1.5, "bytes written by store: {written:?}");
    assert!(sim.counts.copies < 250, "{:?}", sim.counts);
}

#[test]
fn schedule_splits_no_region_for_a_load_that_one_store_bears_well() {
    let warm = |ops| move |at| ReportedLoad { ops: if at == 5 { ops } else { 0 }, written: 0 };
    let splits = |ops| {
        let mut sim = few(config(), 6, 30, warm(ops));
        sim.run_to_rest(2_000);
        sim.counts.splits
    };
    let least = config().split_ops / 8;
    assert_eq!(splits(least - 1), 0);
    assert!(splits(least) > 0);
}

/// Two busy regions on three stores. The first store leads both of them, or each of the first two stores leads one.
fn busy(second_leader: u64) -> Sim {
    let mut sim = Sim::new(config(), 11);
    sim.add_stores(1..=3);
    sim.add_regions(8, |_, at| {
        let leader = if at == 1 { second_leader } else { 1 };
        let stores = [leader].into_iter().chain((1..=3).filter(|store| *store != leader)).collect();
        (stores, 10 << 20, ReportedLoad { ops: if at < 2 { 10_000 } else { 0 }, written: 0 })
    });
    sim.now_ms += config().load_settle_ms;
    sim
}

#[test]
fn schedule_splits_no_region_because_the_stores_that_could_lead_it_missed_a_heartbeat() {
    let mut sim = busy(1);
    let hear = |sim: &mut Sim, silent_ms| {
        [2, 3]
            .into_iter()
            .for_each(|store| sim.planner.map_mut().store_mut(StoreId(store)).unresponsive_ms = silent_ms);
        sim.planner.propose(SchedulerKind::Hot, sim.now_ms)
    };
    let waits = hear(&mut sim, 3_000);
    assert!(waits.plans.is_empty() && waits.message.contains("has sent no heartbeat for 3 s"), "{waits:?}");
    let moves = hear(&mut sim, 0).plans;
    assert!(matches!(moves[0].steps[..], [OperatorStep::TransferLeader { .. }]), "{moves:?}");
}

#[test]
fn schedule_splits_no_region_because_a_store_may_not_lead() {
    let mut sim = busy(2);
    let stats = StoreStats { refuses_leaders: true, ..StoreStats::default() };
    sim.planner.map_mut().set_full(StoreId(3), &stats);
    let proposal = sim.planner.propose(SchedulerKind::Hot, sim.now_ms);
    assert!(!proposal.has_work(), "half of a region could not go there either: {proposal:?}");
}

#[test]
fn schedule_moves_no_writes_to_a_slow_store() {
    let mut sim = few(config(), 5, 8, |at| ReportedLoad { ops: 0, written: if at < 2 { 4 << 20 } else { 0 } });
    sim.now_ms += config().load_settle_ms;
    sim.planner.map_mut().balance.copies = true;
    for (slow, other) in [(4, 5), (5, 4)] {
        sim.count_as_slow(slow);
        let proposal = sim.planner.propose(SchedulerKind::Hot, sim.now_ms);
        let receivers: Vec<StoreId> = proposal.plans.iter().flat_map(|plan| plan.receivers()).collect();
        assert_eq!(receivers, [StoreId(other)], "{proposal:?}");
    }
}

/// The region has a replica in each zone, and the idle store shares its zone with one of them. So it has to take that one, not the
/// leader's.
#[test]
fn schedule_moves_a_hot_leader_to_a_cool_store_in_another_zone() {
    let mut sim = Sim::new(config(), 11);
    for (id, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "c")] {
        sim.add_store(id, labels(&[("zone", zone.to_owned())]), 1.0);
    }
    // The hot region, and small ones: with them the first store has 13,000 operations per second, the next two have 6,000 each.
    sim.add_regions(16, |_, at| {
        let (stores, ops) = match at {
            0 => (vec![1, 2, 3], 10_000),
            1..4 => (vec![1, 2, 3], 1_000),
            4..10 => (vec![2, 1, 3], 1_000),
            _ => (vec![3, 1, 2], 1_000),
        };
        (stores, 10 << 20, ReportedLoad { ops, written: 0 })
    });
    sim.now_ms += config().load_settle_ms;
    sim.planner.map_mut().balance.copies = true;
    let plans = sim.planner.propose(SchedulerKind::Hot, sim.now_ms).plans;
    assert_eq!(plans.iter().map(|plan| plan.region).collect::<Vec<_>>(), [RegionId(1)]);
    assert_eq!(plans[0].goal, TargetPlacement { stores: [1, 2, 4].map(StoreId).to_vec(), leader: Some(StoreId(4)) });
}

#[test]
fn schedule_spreads_a_uniform_load() {
    let mut sim = few(config(), 6, 240, |_| ReportedLoad { ops: 300, written: 1 << 20 });
    sim.run_to_rest(1_500);
    sim.check_replicas(3);
    assert!(peak(&ops(&sim)) < 1.1, "operations by store: {:?}", ops(&sim));
    let held: Vec<u64> = sim.planner.map().stores().map(|store| store.held.bytes).collect();
    assert!(peak(&held) < 1.1, "bytes by store: {held:?}");
    assert_eq!(sim.counts.splits, 0);
    // Three of the six stores had everything, and half of that moves.
    assert!((300..=400).contains(&sim.counts.copies), "{:?}", sim.counts);
}

#[test]
fn schedule_spreads_sequential_keys() {
    let mut sim = few(config(), 5, 1, |_| ReportedLoad::default());
    let tail =
        |sim: &Sim| sim.regions.values().find(|reported| reported.region.end.is_empty()).unwrap().region.region_id();
    for _ in 0..800 {
        // Clients write 12 MiB per tick, all of it at the end of the key space.
        let id = tail(&sim);
        sim.change(id, |reported| {
            reported.bytes += 12 << 20;
            reported.keys += 12 << 10;
            reported.load = ReportedLoad { ops: 3_000, written: 12 << 20 };
        });
        sim.tick();
        let still: Vec<RegionId> = sim
            .regions
            .iter()
            .filter(|(other, reported)| **other != tail(&sim) && reported.load.ops > 0)
            .map(|(id, _)| *id)
            .collect();
        still.into_iter().for_each(|id| sim.change(id, |reported| reported.load = ReportedLoad::default()));
    }
    let id = tail(&sim);
    sim.change(id, |reported| reported.load = ReportedLoad::default());
    sim.run_to_rest(1_500);
    sim.check_whole();
    sim.check_replicas(3);
    assert!(sim.regions.len() > 30, "{} regions", sim.regions.len());
    assert!(sim.regions.values().all(|reported| reported.bytes < config().split_bytes));
    let held: Vec<u64> = sim.planner.map().stores().map(|store| store.held.bytes).collect();
    assert!(peak(&held) < 1.1, "bytes by store: {held:?}");
}

#[test]
fn schedule_merges_small_neighbours_from_different_stores_and_does_not_split_them_again() {
    let mut sim = Sim::new(config(), 12);
    sim.add_stores(1..=5);
    sim.add_regions(300, |sim, _| {
        let first = sim.dice.roll(5) as u64;
        let second = (first + 1 + sim.dice.roll(2) as u64) % 5;
        let third = (second + 1) % 5;
        let third = if third == first { (second + 2) % 5 } else { third };
        (vec![first + 1, second + 1, third + 1], 1 << 20, ReportedLoad::default())
    });
    sim.run_to_rest(6_000);
    sim.check_whole();
    sim.check_replicas(3);
    assert!(sim.regions.len() <= 60, "{} regions are left; {}", sim.regions.len(), sim.status(SchedulerKind::Merge));
    assert_eq!(sim.counts.merges, 300 - sim.regions.len());
    assert_eq!(sim.counts.splits, 0);
    assert_eq!(sim.regions.values().map(|reported| reported.bytes).sum::<u64>(), 300 << 20, "nothing lost or doubled");
}

#[test]
fn schedule_scatters_the_regions_that_an_administrator_names() {
    let mut sim = few(config(), 6, 60, |_| ReportedLoad::default());
    // With balancing paused, only the request moves regions. All of them are on three stores.
    [SchedulerKind::Replicas, SchedulerKind::Leaders].into_iter().for_each(|kind| sim.planner.pause(kind));
    let named: Vec<RegionId> = (1..=24).map(RegionId).collect();
    let moves = sim.planner.scatter(&named).unwrap().moving;
    assert!(moves >= 16, "{moves} regions are to move");
    sim.run_to_rest(500);
    assert_eq!(sim.status(SchedulerKind::Scatter), "no regions have to be scattered");
    for store in 1..=6 {
        let store = sim.planner.map().store(StoreId(store)).unwrap();
        let held = named.iter().filter(|id| store.replicas.contains(id)).count();
        let led = named.iter().filter(|id| store.leaders.contains(id)).count();
        assert!((11..=13).contains(&held) && (3..=5).contains(&led), "{} holds {held} and leads {led}", store.id);
    }
    assert!(sim.planner.scatter(&[RegionId(4_711)]).is_err());
}

#[test]
fn schedule_works_through_many_wishes_in_parts() {
    let (plans_per_round, operators_max) = (4, 16);
    let mut sim =
        few(PlannerConfig { plans_per_round, operators_max, ..config() }, 6, 5_000, |_| ReportedLoad::default());
    SchedulerKind::ALL
        .into_iter()
        .filter(|kind| *kind != SchedulerKind::Scatter)
        .for_each(|kind| sim.planner.pause(kind));
    let all: Vec<RegionId> = (1..=5_000).map(RegionId).collect();
    let lookups = |sim: &Sim| sim.planner.map().lookups.load(Relaxed);
    let scattered = sim.planner.scatter(&all).unwrap();
    assert!(scattered.moving > 4_500 && scattered.message.ends_with("; 4000 more will be examined while these move"));
    let count_lookups = |sim: &mut Sim| {
        let before = lookups(sim);
        sim.tick();
        lookups(sim) - before
    };
    let rounds: Vec<u64> = (0..10).map(|_| count_lookups(&mut sim)).collect();
    assert!(rounds.iter().all(|count| *count < 3_000), "lookups of regions: {rounds:?}");
    assert!(sim.counts.copies > 20, "{:?}", sim.counts);
}

#[test]
fn schedule_moves_a_region_that_cannot_be_cut_as_soon_as_its_store_is_to_be_emptied() {
    let mut sim =
        few(config(), 4, 6, |at| ReportedLoad { ops: if at == 5 { config().split_ops / 4 } else { 20 }, written: 0 });
    sim.one_key_each = true;
    let one_key = RegionId(6);
    let region = |sim: &Sim| sim.planner.map().region(one_key).unwrap().clone();
    while region(&sim).split_backoff.failures() < 6 {
        sim.tick();
    }
    let store = region(&sim).leader_store();
    sim.planner.map_mut().store_mut(store).draining = true;
    (0..5).for_each(|_| sim.tick());
    assert_ne!(region(&sim).leader_store(), store, "{}", sim.status(SchedulerKind::Drain));
    (0..20).for_each(|_| sim.tick());
    assert!(region(&sim).reported.region.peer_on(store).is_none(), "{}", sim.status(SchedulerKind::Drain));
}
