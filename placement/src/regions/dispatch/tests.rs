//! What a leader takes from the replicated state, which stores it can spare, and when it sends orders.

use std::collections::HashMap;

use braid_control::pb::placement_command::Op;
use braid_control::pb::{FirstRegions, SetScheduling};
use braid_planner::OperatorStep;
use braid_proto::id::PeerId;
use braid_proto::pb::{Peer, RegionEpoch};

use super::*;

#[test]
fn a_setting_of_a_newer_version_does_not_undo_the_others() {
    let (mut state, setup, now) = (PlacementState::default(), DispatchConfig::new(3), Instant::now());
    let settings = [("replicas", "5"), ("location-labels", "dc"), ("of-a-newer-version", "7")];
    let settings = HashMap::from(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    state.apply(Op::SetScheduling(SetScheduling { settings, ..SetScheduling::default() }));
    let mut dispatch = OperatorDispatcher::new(&setup, [], now);
    dispatch.sync(&state, &LivenessTracker::new(now), &setup.defaults);
    assert_eq!(
        (dispatch.settings().config.replicas, dispatch.planner().map().location_labels()),
        (5, &["dc".to_owned()][..])
    );
}

#[test]
fn the_leader_that_has_founded_the_cluster_knows_its_first_borders() {
    let (mut state, setup, now) = (PlacementState::default(), DispatchConfig::new(3), Instant::now());
    let mut dispatch = OperatorDispatcher::new(&setup, [], now);
    dispatch.sync(&state, &LivenessTracker::new(now), &setup.defaults);
    let regions = vec![Region { id: 1, start: "m".into(), ..Region::default() }];
    state.apply(Op::FirstRegions(FirstRegions { regions }));
    dispatch.sync(&state, &LivenessTracker::new(now), &setup.defaults);
    assert!(dispatch.planner().map().first_borders.contains(&b"m"[..]));
}

/// A leader that knows the only region, which the first of these peers leads.
fn with_region(peers: Vec<Peer>) -> OperatorDispatcher {
    let mut dispatch = OperatorDispatcher::new(&DispatchConfig::new(3), [], Instant::now());
    for peer in &peers {
        dispatch.planner.map_mut().put_store(StoreId(peer.store_id), BTreeMap::new(), 1.0);
    }
    let (leader, joint) = (PeerId(peers[0].id), peers.iter().any(|peer| peer.changing));
    let region = Region { id: 9, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), peers, ..Region::default() };
    let now_ms = dispatch.now_ms();
    dispatch.planner.on_region_report(ReportedRegion { region, leader, joint, ..ReportedRegion::default() }, now_ms);
    dispatch.ready = true;
    dispatch
}

#[test]
fn store_is_needed_by_a_change_of_voters_that_is_already_ordered() {
    let mut dispatch = with_region(vec![Peer::voter(11, 1), Peer::voter(12, 2), Peer::voter(13, 3)]);
    let can_spare =
        |dispatch: &OperatorDispatcher| [1, 2].map(|id| dispatch.can_spare(&[StoreId(id)], &BTreeSet::new()).is_ok());
    assert_eq!(can_spare(&dispatch), [true, true]);
    let plan = OperatorPlan::towards(dispatch.planner.map().region(RegionId(9)).unwrap(), &[StoreId(1)], None);
    dispatch.start(plan.unwrap()).unwrap();
    assert_eq!(can_spare(&dispatch), [false, true]);
}

#[test]
fn store_is_needed_by_the_outgoing_voters_of_a_joint_configuration() {
    for changing in [true, false] {
        let [demoted, promoted] = [Peer::learner(13, 3), Peer::voter(14, 4)].map(|peer| Peer { changing, ..peer });
        let dispatch = with_region(vec![Peer::voter(11, 1), Peer::voter(12, 2), demoted, promoted]);
        assert_eq!(dispatch.can_spare(&[StoreId(2)], &[StoreId(3)].into()).is_err(), changing);
    }
}

#[test]
fn next_step_is_sent_at_once_if_a_report_overtakes_the_response() {
    let mut dispatch = with_region((1..=4).map(|store| Peer::voter(10 + store, store)).collect());
    let region = dispatch.planner.map().region(RegionId(9)).unwrap().clone();
    dispatch.start(OperatorPlan::towards(&region, &[1, 2, 3].map(StoreId), None).unwrap()).unwrap();
    let demotion = dispatch.next_order().unwrap();

    let (mut report, now_ms) = (region.reported, dispatch.now_ms());
    report.region.peers[3].learner = true;
    report.region.epoch = Some(RegionEpoch { conf_ver: 2, version: 1 });
    dispatch.queue.extend(dispatch.planner.on_region_report(report.clone(), now_ms));
    assert!(!dispatch.has_orders(), "an operator has one order in flight");
    dispatch.on_order_response(&demotion, OrderResponse::Region(report.region));
    assert_eq!(dispatch.next_order().map(|order| order.step), Some(OperatorStep::RemovePeer { store: StoreId(4) }));
}
