//! No move brings replicas closer together to save time.

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::StoreStats;

use super::sim::{Sim, TICK_MS, config, labels};
use crate::map::RELABEL_WAIT_MS;
use crate::{ReportedLoad, SchedulerKind, StoreAvailability};

const REGIONS: usize = 6;

/// Zones a, b, c, c and a. All regions are on `stores`, and only `kind` runs.
fn cluster(kind: SchedulerKind, stores: &[u64]) -> Sim {
    let mut sim = Sim::new(config(), 1);
    (1..).zip("abcca".chars()).for_each(|(id, zone)| sim.add_store(id, labels(&[("zone", zone.to_string())]), 1.0));
    sim.add_regions(REGIONS, |_, _| (stores.to_vec(), 8 << 20, ReportedLoad::default()));
    SchedulerKind::ALL.into_iter().filter(|other| *other != kind).for_each(|other| sim.planner.pause(other));
    sim
}

fn held(sim: &Sim) -> [usize; 3] {
    [3, 4, 5].map(|id| sim.planner.map().store(StoreId(id)).map_or(0, |store| store.replicas.len()))
}

fn drain(sim: &mut Sim, store: u64) {
    sim.planner.map_mut().store_mut(StoreId(store)).draining = true;
}

fn silent(sim: &mut Sim, is_silent: bool) {
    sim.planner.map_mut().store_mut(StoreId(4)).unresponsive_ms = if is_silent { 3_000 } else { 0 };
}

fn down(sim: &mut Sim, is_down: bool) {
    if is_down { sim.kill(4) } else { sim.revive(4) }
}

fn full(sim: &mut Sim, is_full: bool) {
    sim.planner.map_mut().set_full(StoreId(4), &StoreStats { refuses_leaders: is_full, ..StoreStats::default() });
}

/// Sets whether s4 takes no replicas.
type Absence = fn(&mut Sim, bool);

#[test]
fn a_drain_waits_for_the_other_store_of_its_zone_and_says_so() {
    let absences: [(Absence, &str); 3] =
        [(silent, "s4 has sent no heartbeat for 3 s"), (down, "s4 is not up"), (full, "s4 is full")];
    for (absent, why) in absences {
        let mut sim = cluster(SchedulerKind::Drain, &[1, 2, 3]);
        absent(&mut sim, true);
        drain(&mut sim, 3);
        (0..20).for_each(|_| sim.tick());
        let said = sim.status(SchedulerKind::Drain);
        assert!(
            said.ends_with(&format!("with one on s5, and a better location may become available: {why}")),
            "{said}"
        );
        absent(&mut sim, false);
        sim.run_to_rest(100);
        assert_eq!(held(&sim), [0, REGIONS, 0]);
    }
}

#[test]
fn a_drain_does_not_wait_for_a_store_that_is_given_up_or_drained_too() {
    let ends: [fn(&mut Sim); 2] = [|sim| sim.kill(4), |sim| drain(sim, 4)];
    for end in ends {
        let mut sim = cluster(SchedulerKind::Drain, &[1, 2, 3]);
        end(&mut sim);
        drain(&mut sim, 3);
        (0..60).for_each(|_| sim.tick());
        assert_eq!(held(&sim), [0, 0, REGIONS]);
    }
}

#[test]
fn a_drain_does_not_wait_if_replicas_come_no_closer_than_they_are() {
    let mut sim = cluster(SchedulerKind::Drain, &[2, 3, 1]);
    silent(&mut sim, true);
    drain(&mut sim, 1);
    sim.run_to_rest(100);
    assert_eq!(held(&sim), [REGIONS, 0, REGIONS]);
}

#[test]
fn repair_waits_for_a_better_place_only_while_that_has_just_fallen_silent() {
    let absences: [(Absence, [usize; 3]); 3] =
        [(silent, [0, REGIONS, 0]), (down, [0, 0, REGIONS]), (full, [0, 0, REGIONS])];
    for (absent, expected) in absences {
        let mut sim = cluster(SchedulerKind::Repair, &[1, 2, 3]);
        absent(&mut sim, true);
        sim.kill(3);
        sim.planner.map_mut().store_mut(StoreId(3)).state = StoreAvailability::Removed;
        (0..20).for_each(|_| sim.tick());
        absent(&mut sim, false);
        sim.run_to_rest(100);
        assert_eq!(held(&sim), expected);
    }
}

#[test]
fn making_room_and_scattering_leave_replicas_in_their_zone() {
    for kind in [SchedulerKind::Room, SchedulerKind::Scatter] {
        let mut sim = cluster(kind, &[1, 2, 3]);
        sim.kill(4);
        sim.planner.map_mut().set_space(StoreId(3), 1 << 40, 1 << 20);
        if kind == SchedulerKind::Scatter {
            drain(&mut sim, 3);
            sim.planner.scatter(&[RegionId(1)]).unwrap();
        }
        (0..20).for_each(|_| sim.tick());
        assert_eq!(held(&sim), [REGIONS, 0, 0], "{kind}");
    }
}

#[test]
fn a_surplus_voter_goes_from_the_crowded_zone_although_another_one_lags() {
    let mut sim = cluster(SchedulerKind::Repair, &[1, 2, 3, 4]);
    sim.change(RegionId(1), |reported| {
        reported.catching_up.push(PeerId(reported.region.peer_on(StoreId(2)).unwrap().id))
    });
    let plans = sim.planner.propose(SchedulerKind::Repair, sim.now_ms).plans;
    assert!(plans.iter().all(|plan| plan.region != RegionId(1)), "it waits for that one: {plans:?}");
    sim.change(RegionId(1), |reported| reported.catching_up.clear());
    let plans = sim.planner.propose(SchedulerKind::Repair, sim.now_ms).plans;
    assert!(plans.len() == REGIONS && plans.iter().all(|plan| plan.goal.stores.contains(&StoreId(2))), "{plans:?}");
}

#[test]
fn the_drain_of_a_dead_store_does_not_wait_for_a_full_one() {
    let mut sim = cluster(SchedulerKind::Drain, &[1, 2, 3]);
    full(&mut sim, true);
    sim.kill(3);
    drain(&mut sim, 3);
    (0..60).for_each(|_| sim.tick());
    assert_eq!(held(&sim), [0, 0, REGIONS]);
}

/// A balanced cluster without labels, and four regions for each store.
fn unlabelled(stores: u64) -> Sim {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=stores);
    let place = |at: usize| (0..3).map(|replica| (at as u64 + replica) % stores + 1).collect();
    sim.add_regions(4 * stores as usize, |_, at| (place(at), 8 << 20, ReportedLoad::default()));
    sim.run_to_rest(2_000);
    sim
}

#[test]
fn a_label_moves_nothing_while_stores_are_being_labelled() {
    for stores in [6, 15] {
        let mut sim = unlabelled(stores);
        let copies = sim.counts.copies;
        for id in 1..=stores {
            assert_eq!(sim.counts.copies, copies, "{id} of {stores} is not labelled yet");
            sim.add_store(id, labels(&[("zone", ((id - 1) * 3 / stores).to_string())]), 1.0);
            sim.run_to_rest(2_000);
        }
        assert!(sim.planner.map().regions().all(|region| region.crowding == 0));
    }
}

#[test]
fn a_store_that_stays_without_a_label_stops_counting_as_isolation() {
    let mut sim = unlabelled(4);
    (1..=3).for_each(|id| sim.add_store(id, labels(&[("zone", id.to_string())]), 1.0));
    sim.run_to_rest(100);
    assert_eq!(held(&sim)[1], 12, "more labels may follow");
    (0..RELABEL_WAIT_MS / TICK_MS).for_each(|_| sim.tick());
    sim.run_to_rest(100);
    assert_eq!(held(&sim)[1], 0);
}

#[test]
fn stores_that_join_with_two_zones_get_only_their_share() {
    let mut sim = unlabelled(10);
    (11..=12).for_each(|id| sim.add_store(id, labels(&[("zone", id.to_string())]), 1.0));
    (0..RELABEL_WAIT_MS / TICK_MS).for_each(|_| sim.tick());
    sim.run_to_rest(500);
    let fullest = sim.planner.map().stores().map(|store| store.replicas.len()).max();
    assert!(fullest <= Some(12), "{fullest:?} of 40 regions");
}

#[test]
fn the_only_store_with_a_label_is_not_preferred() {
    let mut sim = unlabelled(6);
    sim.add_store(4, labels(&[("zone", "b".to_owned())]), 1.0);
    drain(&mut sim, 1);
    sim.run_to_rest(500);
    assert!(held(&sim).iter().all(|replicas| (14..=15).contains(replicas)), "{:?}", held(&sim));
}

#[test]
fn a_partial_label_does_not_hold_up_moves_for_a_wider_one() {
    let mut sim = cluster(SchedulerKind::Labels, &[1, 3, 4]);
    sim.add_store(1, labels(&[("zone", "a".to_owned()), ("rack", "7".to_owned())]), 1.0);
    sim.run_to_rest(100);
    assert!(sim.planner.map().regions().all(|region| region.crowding == 0));
}
