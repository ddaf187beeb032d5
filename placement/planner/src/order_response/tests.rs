//! What the planner learns from the answers of stores.

use std::collections::BTreeMap;

use braid_proto::pb::{EpochMismatch, NotLeader, Peer, RegionEpoch};

use super::*;
use crate::{
    OperatorPlan, OperatorStep, PlanOrigin, PlanPriority, PlannerConfig, RegionView, ReportedRegion, SchedulerKind,
    SplitAt,
};

const ID: RegionId = RegionId(7);

/// The region on stores 1 to 3, with this version and range.
fn region(version: u64, start: &'static str, end: &'static str) -> Region {
    let epoch = Some(RegionEpoch { conf_ver: 1, version });
    let peers = (1..=3).map(|store| Peer::voter(70 + store, store)).collect();
    Region { id: ID.0, start: start.into(), end: end.into(), epoch, peers }
}

/// The region is led by store 1.
fn planner() -> Planner {
    let mut planner = Planner::new(PlannerConfig::default(), Vec::new()).unwrap();
    planner.feed_ids(1_000, 1_000);
    (1..=3).for_each(|id| planner.map_mut().put_store(StoreId(id), BTreeMap::new(), 1.0));
    let reported = ReportedRegion { region: region(1, "a", "z"), leader: PeerId(71), ..ReportedRegion::default() };
    assert_eq!(planner.on_region_report(reported, 0), None);
    planner
}

fn known(planner: &Planner) -> &RegionView {
    planner.map().region(ID).expect("it is reported")
}

/// Starts to split the region at `m`.
fn cut(planner: &mut Planner) -> OperatorOrder {
    let plan = OperatorPlan::split(known(planner), SplitAt::Key("m".into()));
    planner.start(plan, 0).unwrap().1.expect("nothing is in the way")
}

fn refused(reason: Reason) -> OrderResponse {
    OrderResponse::Rejected(Refusal { reason: Some(reason) })
}

fn led_by(store: u64) -> OrderResponse {
    refused(Reason::NotLeader(NotLeader { leader: Some(Peer::voter(70 + store, store)) }))
}

fn changed(region: Region) -> OrderResponse {
    refused(Reason::EpochMismatch(EpochMismatch { current: vec![region] }))
}

fn last_end(planner: &Planner) -> String {
    planner.operators().history().next().map(|ended| ended.outcome.to_string()).unwrap_or_default()
}

#[test]
fn what_a_refusal_teaches_is_ordered_at_once_but_not_without_end() {
    let mut planner = planner();
    let mut order = cut(&mut planner);
    for leader in [2, 3, 2, 3] {
        let mut orders = planner.on_order_response(&order, led_by(leader), 10);
        order = orders.pop().expect("another store leads");
        assert_eq!((order.leader, orders.len()), (StoreId(leader), 0));
    }
    assert_eq!(planner.on_order_response(&order, led_by(2), 10), [], "the stores keep naming each other");
    let operator = planner.operators().on(ID).expect("it is under way");
    assert_eq!(operator.waits_for(), "the leader of r7 has changed");
    let later = planner.tick(1_010);
    assert_eq!(later.iter().map(|order| order.leader).collect::<Vec<_>>(), [StoreId(2)]);
    assert_eq!(planner.on_order_response(&later[0], led_by(2), 1_020), [], "that is no news");
}

#[test]
fn a_cut_at_a_key_goes_on_as_long_as_the_region_has_the_key() {
    let mut planner = planner();
    let order = cut(&mut planner);
    let again = planner.on_order_response(&order, changed(region(2, "a", "p")), 10).remove(0);
    assert_eq!(again.region, region(2, "a", "p"));
    let OperatorStep::Split { child, child_peers, .. } = &again.step else { panic!("{again:?}") };
    let peers = child_peers.iter().zip(1..).map(|(peer, store)| Peer::voter(peer.0, store)).collect();
    let right = Region { id: child.0, peers, ..region(3, "m", "p") };
    assert_eq!(planner.on_order_response(&again, OrderResponse::Halves(region(3, "a", "m"), right), 20), []);
    assert_eq!(last_end(&planner), "done");
    assert_eq!(planner.map().region(*child).map(RegionView::leader_store), Some(StoreId(1)));

    // Another region has the key.
    let mut planner = self::planner();
    let order = cut(&mut planner);
    assert_eq!(planner.on_order_response(&order, changed(region(2, "a", "c")), 10), []);
    assert_eq!(last_end(&planner), "failed: r7 was split or merged concurrently");
}

#[test]
fn a_cut_whose_answer_was_lost_is_done_when_the_region_ends_at_the_key() {
    let mut planner = planner();
    let order = cut(&mut planner);
    assert_eq!(
        planner.on_order_response(&order, OrderResponse::RetryLater("s1 does not answer: lost".to_owned()), 10),
        []
    );
    assert_eq!(planner.operators().on(ID).map(|operator| operator.waits_for()), Some("s1 does not answer: lost"));
    let left = ReportedRegion { region: region(2, "a", "m"), leader: PeerId(71), ..ReportedRegion::default() };
    assert_eq!(planner.on_region_report(left, 20), None);
    assert_eq!(last_end(&planner), "done");
}

/// A higher version alone may come from another split, and then the operator's right half never appears.
#[test]
fn a_cut_in_half_whose_answer_was_lost_is_done_when_both_halves_are_reported() {
    let begun = || {
        let mut planner = planner();
        let plan = OperatorPlan::split(known(&planner), SplitAt::Size);
        let order = planner.start(plan, 0).unwrap().1.expect("nothing is in the way");
        planner.on_order_response(&order, OrderResponse::RetryLater("s1 does not answer: lost".to_owned()), 10);
        let OperatorStep::Split { child, .. } = order.step else { panic!("{order:?}") };
        (planner, child)
    };
    let led =
        |region: Region| ReportedRegion { leader: PeerId(region.peers[0].id), region, ..ReportedRegion::default() };
    let right = |id: u64| {
        let peers = (1..=3).map(|store| Peer::voter(2_000 + store, store)).collect();
        led(Region { id, peers, ..region(2, "m", "z") })
    };
    let (mut planner, child) = begun();
    assert_eq!(planner.on_region_report(led(region(2, "a", "m")), 20), None);
    assert!(planner.operators().on(ID).is_some_and(|operator| operator.message.contains("right half")));
    assert_eq!(planner.on_region_report(right(child.0), 30), None);
    assert_eq!(last_end(&planner), "done");

    let (mut planner, child) = begun();
    assert_eq!(planner.on_region_report(right(child.0 + 500), 20), None);
    assert_eq!(planner.on_region_report(led(region(2, "a", "m")), 30), None);
    assert_eq!(last_end(&planner), "failed: r7 was split or merged concurrently");
}

#[test]
fn who_does_not_take_over_is_asked_again_only_for_an_administrator() {
    let mut planner = planner();
    let transfer = |planner: &Planner| OperatorPlan::transfer(known(planner), StoreId(2));
    let lags = || OrderResponse::TransferFailed("the target lags".to_owned());
    let order = planner.start(transfer(&planner), 0).unwrap().1.expect("ordered");
    assert_eq!(planner.on_order_response(&order, lags(), 100), []);
    assert_eq!(planner.tick(1_100), std::slice::from_ref(&order));
    planner.on_order_response(&order, lags(), 6_000);
    assert_eq!(last_end(&planner), "failed: the target lags");
    assert!(known(&planner).is_free(SchedulerKind::Leaders, 6_000), "this does not delay any scheduler");

    let plan = transfer(&planner).with_reason(
        PlanOrigin::Scheduler(SchedulerKind::Leaders),
        PlanPriority::Balance,
        String::new(),
    );
    let order = planner.start(plan, 6_000).unwrap().1.expect("ordered");
    planner.on_order_response(&order, lags(), 6_100);
    assert_eq!(
        (planner.operators().active().len(), known(&planner).is_free(SchedulerKind::Leaders, 6_100)),
        (0, false)
    );
    assert_eq!(last_end(&planner), "cancelled: the target lags", "its store may be restarting");
    for outcome in ["cancelled: the target lags", "failed: the target lags"] {
        let plan = transfer(&planner).with_reason(
            PlanOrigin::Scheduler(SchedulerKind::Leaders),
            PlanPriority::Balance,
            String::new(),
        );
        let order = planner.start(plan, 7_000).unwrap().1.expect("ordered");
        planner.on_order_response(&order, lags(), 7_000);
        assert_eq!(last_end(&planner), outcome);
    }
}

#[test]
fn an_indivisible_load_delays_no_split_by_size_and_fails_only_an_administrator() {
    let (mut planner, kind) = (planner(), SchedulerKind::Split);
    let mut ask = |by, priority| {
        let plan = OperatorPlan { by, priority, ..OperatorPlan::split(known(&planner), SplitAt::Load) };
        let order = planner.start(plan, 0).unwrap().1.expect("nothing is in the way");
        planner.on_order_response(&order, OrderResponse::IndivisibleLoad("sequential".to_owned()), 0);
        planner.operators().history().next().map(|ended| ended.outcome.clone())
    };
    let why = || "sequential".to_owned();
    assert_eq!(ask(PlanOrigin::Admin, PlanPriority::Admin), Some(OperatorOutcome::Failed(why())));
    assert_eq!(ask(PlanOrigin::Scheduler(kind), kind.priority()), Some(OperatorOutcome::Cancelled(why())));
    let allowed = [SplitAt::Size, SplitAt::Load].map(|at| known(&planner).may_be_split(&at, kind, 0));
    assert_eq!(allowed, [true, false]);
}
