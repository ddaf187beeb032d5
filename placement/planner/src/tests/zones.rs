//! Leaders stay where an administrator wants them, as long as stores there can lead.

use braid_proto::id::StoreId;
use braid_proto::pb::StoreStats;

use super::sim::{Sim, config, labels};
use crate::{PlannerConfig, ReportedLoad, SchedulerKind};

/// One store in each of the zones 1, 2 and 3. The last one leads everything.
fn cluster(zones: &[&str]) -> Sim {
    let leader_zones = zones.iter().map(|zone| (*zone).to_owned()).collect();
    let mut sim = Sim::new(PlannerConfig { leader_zones, ..config() }, 1);
    (1..=3).for_each(|id| sim.add_store(id, labels(&[("zone", id.to_string())]), 1.0));
    sim.add_regions(12, |_, _| (vec![3, 2, 1], 20 << 20, ReportedLoad::default()));
    sim
}

fn led(sim: &mut Sim) -> Vec<usize> {
    sim.run_to_rest(300);
    assert_eq!(sim.counts.copies, 0);
    sim.planner.map().stores().map(|store| store.leaders.len()).collect()
}

#[test]
fn leaders_leave_their_zone_only_while_it_is_down_or_full() {
    assert_eq!(led(&mut cluster(&["1", "2"])), [6, 6, 0]);
    let mut sim = cluster(&["1"]);
    assert_eq!(led(&mut sim), [12, 0, 0]);
    sim.kill(1);
    assert_eq!(led(&mut sim)[0], 0);
    sim.revive(1);
    assert_eq!(led(&mut sim), [12, 0, 0]);
    sim.planner.map_mut().set_full(StoreId(1), &StoreStats { refuses_leaders: true, ..StoreStats::default() });
    assert_eq!(led(&mut sim), [0, 6, 6]);
}

#[test]
fn an_eviction_outranks_the_zone_and_leaders_stay_if_all_stores_evict() {
    let mut sim = cluster(&["3"]);
    for (id, expected) in [(3, [6, 6, 0]), (2, [12, 0, 0]), (1, [12, 0, 0])] {
        sim.planner.map_mut().store_mut(StoreId(id)).evicts_leaders = true;
        assert_eq!(led(&mut sim), expected);
    }
    assert!(sim.planner.propose(SchedulerKind::Zones, sim.now_ms).stays);
    sim.planner.pause(SchedulerKind::Zones);
    assert_eq!(led(&mut sim), [4, 4, 4]);
}
