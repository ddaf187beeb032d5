//! The failures of one scheduler do not keep a region on a store that it has to leave for another reason.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StoreStats;

use super::sim::Sim;
use crate::{
    OperatorPlan, OrderResponse, PlanOrigin, PlannerConfig, RegionView, ReportedLoad, SchedulerKind, StoreRemovalState,
};

const REGION: RegionId = RegionId(1);
/// Enough for a move, and less than the shortest rest.
const TICKS: usize = 20;

fn region(sim: &Sim) -> &RegionView {
    sim.planner.map().region(REGION).expect("it is reported")
}

/// Four stores, and one region on the first three, which s2 leads. Balancing and then `kind` have tried to make s1 its leader, but s1 could
/// not take over.
fn after_rejected_transfers(kind: SchedulerKind) -> Sim {
    let mut sim = Sim::new(PlannerConfig::default(), 1);
    sim.add_stores(1..=4);
    sim.add_regions(1, |_, _| (vec![2, 1, 3], 1 << 20, ReportedLoad::default()));
    for kind in [SchedulerKind::Leaders, kind] {
        let plan = OperatorPlan::transfer(region(&sim), StoreId(1));
        let plan = plan.with_reason(PlanOrigin::Scheduler(kind), kind.priority(), String::new());
        let order = sim.planner.start(plan, sim.now_ms).unwrap().1.expect("nothing is in the way");
        let response = OrderResponse::TransferFailed("the target cannot finish requests".to_owned());
        sim.planner.on_order_response(&order, response, sim.now_ms);
    }
    assert_eq!(region(&sim).backoff.failures(), 2);
    sim
}

/// The other schedulers with the priority of `kind`.
fn equally_urgent(kind: SchedulerKind) -> impl Iterator<Item = SchedulerKind> {
    SchedulerKind::ALL.into_iter().filter(move |other| *other != kind && other.priority() == kind.priority())
}

#[test]
fn removed_store_is_drained_while_another_scheduler_backs_off() {
    for failed in equally_urgent(SchedulerKind::Drain) {
        let mut sim = after_rejected_transfers(failed);
        let store = sim.planner.map_mut().store_mut(StoreId(1));
        (store.draining, store.removal) = (true, StoreRemovalState::Done);
        (0..TICKS).for_each(|_| sim.tick());
        let stores: Vec<u64> = region(&sim).stores().map(|store| store.0).collect();
        assert_eq!(stores, [2, 3, 4], "after {failed}: {}", sim.status(SchedulerKind::Drain));
    }
}

#[test]
fn leader_leaves_a_full_store_while_another_scheduler_backs_off() {
    for failed in equally_urgent(SchedulerKind::Full) {
        let mut sim = after_rejected_transfers(failed);
        sim.planner.map_mut().set_full(StoreId(2), &StoreStats { refuses_leaders: true, ..StoreStats::default() });
        (0..TICKS).for_each(|_| sim.tick());
        assert_ne!(region(&sim).leader_store(), StoreId(2), "after {failed}: {}", sim.status(SchedulerKind::Full));
    }
}
