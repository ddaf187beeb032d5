//! With one replica by default, no further store gets data, but those that have some stay balanced.

use braid_proto::id::RegionId;

use super::sim::{Sim, config};
use crate::{PlannerConfig, ReportedLoad};

#[test]
fn only_copies_are_balanced_among_their_stores_and_reach_no_empty_one() {
    let mut sim = Sim::new(PlannerConfig { replicas: 1, keeps_only_copies: true, ..config() }, 1);
    sim.add_stores(1..=3);
    sim.add_regions(12, |_, at| (vec![if at == 0 { 2 } else { 1 }], 8 << 20, ReportedLoad::default()));
    assert!(sim.planner.scatter(&[RegionId(1)]).is_err());
    sim.run_to_rest(500);
    assert_eq!(Vec::from_iter(sim.planner.map().stores().map(|store| store.replicas.len())), [6, 6, 0]);
}
