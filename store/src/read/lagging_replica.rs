//! Serializable reads at a replica that lacks what their client may know of (rule Q4).
//!
//! The leader reads instead. It waits only for writes and locks on the keys of the read, while a replica's frontier waits for all of the
//! region. The read stays with the leader however long it takes, until one of these happens:
//!
//! - The replica catches up, and reads by itself.
//! - No leader answers any more. The replica returns what it has.
//! - The leader says that the keys wait for a party that is lost ([`is_stuck`]). The replica returns what it has.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::key::KeyRange;
use braid_proto::pb::{ReadRequest, RegionResponse, region_request};
use braid_proto::range::{Fetch, fetch};
use braid_store_client::RequestContext;
use braid_store_client::deadline::{in_time_for, request_timeout};
use braid_store_client::regions::RegionCall;
use braid_store_client::trace::{self, RequestPhase};
use braid_store_core::pipeline::timed_out;
use braid_world::backoff::Backoff;
use tokio::time::{Instant, sleep, timeout};

use crate::engine::QUICK_RECORDS_MAX;
use crate::frontier::{self, FrontierCoverage};
use crate::read_barrier::wait_for_earlier_writes;
use crate::region::{RegionPeer, etcd_error, refusal};
use crate::request_scope::RequestScope;

/// Pause between two checks whether a wait still makes sense.
const CHECK_BACKOFF: Backoff = Backoff::from_millis(100, 400);
/// A leader that has writes in progress, and applies nothing for this long, has lost the sequencer or its quorum.
const STALL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Called when this replica does not cover `floor`. Returns the response, or `None` if this replica is to read by itself.
pub async fn fall_back_to_leader(
    region: &Arc<RegionPeer>,
    range: &RangeRequest,
    floor: i64,
    asked: RequestScope<'_>,
    waits: Duration,
) -> Option<RegionResponse> {
    let _wait = trace::wait(RequestPhase::Replicas);
    // A longer time is for reading, not for waiting.
    let waits = waits.min(request_timeout());
    let call = RequestContext::internal(in_time_for(waits));
    // The rest of the time is for the read itself.
    let is_behind =
        || async { frontier::wait_until_covered(region, floor, waits / 2).await == FrontierCoverage::Behind };
    // The leader quickly returns a few keys. Larger reads give this replica a moment to catch up.
    let is_small = range.range_end.is_empty() || matches!(fetch(range), Fetch::First(..=QUICK_RECORDS_MAX));
    if !is_small && !is_behind().await {
        return None;
    }
    let without_leader = async {
        let mut checks = 0;
        while is_behind().await {
            if let Err(rejected) = region.admit(asked) {
                return Some(*rejected);
            }
            if call.timeouts.is_over() {
                return Some(refusal(timed_out("neither this replica nor its leader has the revision yet")));
            }
            sleep(CHECK_BACKOFF.after(checks).min(call.deadline() - Instant::now())).await;
            checks += 1;
        }
        None
    };
    tokio::select! {
        biased;
        rejected = without_leader => rejected,
        Some(response) = read_at_leader(region, range, floor, &asked.keys[0], call) => {
            (response != etcd_error(error::FUTURE_REVISION)).then_some(response)
        }
    }
}

/// Lets the region's leader read at `floor`; `None` if none does so in time.
async fn read_at_leader(
    region: &RegionPeer,
    range: &RangeRequest,
    floor: i64,
    span: &KeyRange,
    call: RequestContext,
) -> Option<RegionResponse> {
    let range = RangeRequest { serializable: false, ..range.clone() };
    let op = region_request::Op::Read(ReadRequest {
        range: Some(range),
        read_at: floor,
        unless_stuck: true,
        ..ReadRequest::default()
    });
    let holds = |range: &KeyRange| range.contains_range(span);
    let region_call = RegionCall { anchor: &span.start, within: holds, op: &op };
    let cluster = &region.context().cluster;
    if cluster.router.find_cached(&span.start).is_none() {
        // Placement may be the party that is lost.
        cluster.router.learn(vec![(*region.handle().region()).clone()]);
    }
    let response = cluster.call(region_call, call).await.ok()?;
    Some(RegionResponse { result: Some(response), phases: None })
}

/// The leader's side: waits for the writes that a read at `floor` needs. Returns true if that may never end, because a lock on its keys is
/// overdue, or the region makes no progress.
pub async fn is_stuck(region: &Arc<RegionPeer>, range: &RangeRequest, floor: i64, asked: RequestScope<'_>) -> bool {
    let Ok(term) = region.serving_term(asked) else { return false };
    let revision = if range.revision > 0 { range.revision.min(floor) } else { floor };
    let mut written = pin!(wait_for_earlier_writes(region, asked.keys, (revision, term), true));
    let (mut applied, mut since, mut checks) = (region.handle().applied_index(), Instant::now(), 0);
    while timeout(CHECK_BACKOFF.after(checks), &mut written).await.is_err() {
        if applied != region.handle().applied_index() {
            (applied, since) = (region.handle().applied_index(), Instant::now());
        }
        if since.elapsed() >= plus_round_trips(STALL_TIMEOUT) || region.pipeline().stalls_reads(&asked.keys[0]) {
            return true;
        }
        checks += 1;
    }
    false
}

#[cfg(test)]
mod tests {
    use braid_proto::id::{RegionId, StoreId};

    use super::*;
    use crate::service::LocalRegions;
    use crate::tests::TestStore;

    #[tokio::test]
    async fn a_replica_finds_its_leader_without_placement() {
        let store = TestStore::open(1);
        store.context.cluster.add_local(StoreId(1), Arc::new(LocalRegions::new(Arc::clone(&store.regions))));
        let region = store.regions.get(RegionId(1)).expect("created");
        let (range, span) = (RangeRequest { key: "k".into(), ..RangeRequest::default() }, KeyRange::user(b"k", b""));
        assert!(
            read_at_leader(&region, &range, 1, &span, RequestContext::internal(Duration::from_secs(60)))
                .await
                .is_some()
        );
        store.context.cluster.remove_local(StoreId(1));
        store.close().await;
    }
}
