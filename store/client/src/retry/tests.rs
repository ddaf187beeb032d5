use std::sync::Arc;

use braid_placement_client::PlacementClient;
use braid_proto::id::ClusterId;
use braid_proto::pb::{self, Peer, region_request, region_response};
use braid_proto::service::{BoxFuture, RegionService};
use tokio::time::{Instant, sleep};

use super::*;
use crate::RequestContext;
use crate::regions::{CallError, RegionCall, RegionClient};

fn refusal(reason: Reason) -> Refusal {
    Refusal { reason: Some(reason) }
}

fn not_leader(store_id: u64) -> Refusal {
    let leader = (store_id != 0).then_some(Peer::voter(9, store_id));
    refusal(Reason::NotLeader(pb::NotLeader { leader }))
}

fn busy(retry_after_ms: u32) -> Refusal {
    refusal(Reason::Busy(pb::Busy { what: "split".into(), retry_after_ms, ..Default::default() }))
}

fn unknown(why: &str) -> Refusal {
    refusal(Reason::Unknown(pb::Unknown { why: why.into(), ..Default::default() }))
}

fn again(reason: &'static str, update: RouteUpdate, refresh: bool, pause_ms: u64) -> RetryDecision {
    RetryDecision::Again { update, refresh, pause: Duration::from_millis(pause_ms), reason }
}

fn check(kind: RetryClass, attempt: u32, given: Refusal, expect: RetryDecision) {
    assert_eq!(decide(kind, given.clone(), attempt), expect, "{kind:?} attempt {attempt}: {given:?}");
}

#[test]
fn what_certainly_did_not_happen_is_tried_again() {
    let region = Region { id: 7, ..Default::default() };
    let mismatch = |current| refusal(Reason::EpochMismatch(pb::EpochMismatch { current }));
    for kind in [RetryClass::Read, RetryClass::Write] {
        check(kind, 0, not_leader(3), again("not_leader", RouteUpdate::Leader(StoreId(3)), false, 0));
        check(kind, 0, not_leader(0), again("no_leader", RouteUpdate::NotThisStore, false, 0));
        check(
            kind,
            0,
            mismatch(vec![region.clone()]),
            again("epoch", RouteUpdate::Regions(vec![region.clone()]), false, 0),
        );
        check(kind, 0, mismatch(vec![]), again("epoch", RouteUpdate::Nothing, true, 0));
        let not_found = refusal(Reason::RegionNotFound(pb::RegionNotFound {}));
        check(kind, 0, not_found, again("region_not_found", RouteUpdate::NotThisStore, true, 0));
        check(kind, 0, busy(25), again("busy", RouteUpdate::Nothing, false, 25));
        let timed_out = refusal(Reason::TimedOut(pb::TimedOut::default()));
        check(kind, 0, timed_out, again("timed_out", RouteUpdate::Nothing, false, 0));
    }
}

#[test]
fn a_write_that_may_have_happened_is_never_tried_again() {
    for attempt in [0, 1, 5, 1000] {
        check(
            RetryClass::Write,
            attempt,
            refusal(Reason::Unknown(pb::Unknown::connection_lost())),
            RetryDecision::Fail(error::TIMEOUT_CONNECTION_LOST),
        );
        check(RetryClass::Write, attempt, unknown("the peer is gone"), RetryDecision::Fail(error::TIMEOUT_LEADER_FAIL));
        check(RetryClass::Write, attempt, Refusal { reason: None }, RetryDecision::Fail(error::TIMEOUT_LEADER_FAIL));
    }
}

#[test]
fn a_read_is_always_tried_again() {
    for given in [
        refusal(Reason::Unknown(pb::Unknown::connection_lost())),
        unknown(""),
        refusal(Reason::DiskFull(pb::DiskFull {})),
        Refusal::default(),
    ] {
        check(RetryClass::Read, 0, given, again("unanswered", RouteUpdate::NotThisStore, false, 0));
    }
}

#[test]
fn a_full_disk_is_no_space_for_a_write() {
    check(RetryClass::Write, 0, refusal(Reason::DiskFull(pb::DiskFull {})), RetryDecision::Fail(error::NO_SPACE));
}

#[test]
fn pauses_grow_to_a_bound_and_placement_is_asked_now_and_then() {
    let pauses: Vec<u128> = (0..10).map(|attempt| pause(attempt).as_millis()).collect();
    assert_eq!(pauses, [0, 0, 10, 20, 40, 80, 160, 320, 320, 320]);
    assert_eq!(pause(u32::MAX), BACKOFF.longest());
    check(RetryClass::Write, 3, not_leader(0), again("no_leader", RouteUpdate::NotThisStore, true, 20));
    check(RetryClass::Write, 4, not_leader(0), again("no_leader", RouteUpdate::NotThisStore, false, 40));
    check(RetryClass::Write, 7, not_leader(1), again("not_leader", RouteUpdate::Leader(StoreId(1)), true, 320));
}

#[test]
fn a_store_cannot_ask_for_an_endless_pause() {
    check(RetryClass::Write, 0, busy(3_600_000), again("busy", RouteUpdate::Nothing, false, 320));
}

/// A replica that applies a large delete until then.
struct DeletingRangeUntil(Instant);

impl RegionService for DeletingRangeUntil {
    fn call(&self, _: pb::RegionRequest) -> BoxFuture<pb::RegionResponse> {
        let busy = Reason::Busy(pb::Busy {
            what: String::new(),
            retry_after_ms: 20,
            cause: pb::RefusalCause::LargeDelete.into(),
        });
        let result = Some(match Instant::now() < self.0 {
            true => region_response::Result::Refusal(refusal(busy)),
            false => region_response::Result::Versions(Default::default()),
        });
        Box::pin(async move {
            sleep(Duration::from_secs(1)).await;
            pb::RegionResponse { result, phases: None }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_read_outlasts_a_large_delete_or_names_it() {
    let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
    regions.add_local(StoreId(1), Arc::new(DeletingRangeUntil(Instant::now() + Duration::from_secs(300))));
    let epoch = Some(pb::RegionEpoch { conf_ver: 1, version: 1 });
    regions.router.learn(vec![Region { id: 7, epoch, peers: vec![Peer::voter(11, 1)], ..Region::default() }]);
    let op = region_request::Op::Versions(Default::default());
    let minute = || RequestContext::internal(Duration::from_secs(60)).reporting_lost_regions();
    match regions.call(RegionCall { anchor: b"k", within: |_: &_| true, op: &op }, minute()).await {
        Err(CallError::Failed(status)) => assert!(status.message().contains("r7 is still applying"), "{status}"),
        other => panic!("{other:?}"),
    }
    let page = regions
        .call(
            RegionCall { anchor: b"k", within: |_: &_| true, op: &op },
            minute().with_timeouts(minute().timeouts.prolongable()),
        )
        .await;
    assert!(matches!(page, Ok(region_response::Result::Versions(_))), "{page:?}");
}
