//! Up to which revision a replica has everything. Serializable reads depend on this (rules F1, Q3, Q4).
//!
//! Each replica knows its own frontier from what it has applied: the newest revision of the region, or less if a transaction over several
//! regions holds a lock. So a region without writes falls behind the rest of the cluster. A read brings a revision that its client knows of
//! ([`wait_until_covered`]). The region's leader can tell by itself whether it covers that. Another replica asks its leader, once for all
//! waiting reads.
//! The leader's answer names a log index, and counts once that index is applied here. The result is kept, so nobody asks again until a
//! newer revision is needed.
//!
//! That answer may take long, because a lock on any key holds back the frontier of the whole region. So a replica that has to wait also
//! asks a question that every leader answers at once ([`leader_responds`]). Only silence after that one means that the leader is gone.
//!
//! [`wait_for`] waits until a replica has everything up to a revision, however long that takes. A leader waits until nothing is in progress
//! that may be at or below it, another replica for its leader's answer and then for the index.

mod leader_query;

use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::{
    FrontierRequest, FrontierResponse, Refusal, RegionEpoch, RegionResponse, TxnEffect, refusal as refused,
    region_request, region_response,
};
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::regions::RegionCall;
use braid_store_client::retry;
use braid_store_core::pipeline::{busy, timed_out};
use braid_world::invariant::{self, Invariant};
use braid_world::sabotage;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::read_barrier::wait_for_earlier_writes;
use crate::region::{RegionPeer, refusal};
use crate::request_scope::RequestScope;
use leader_query::{LEADER_WAIT_MAX, LeaderQuery, RESPONSE_TIMEOUT, TermAndLeader};

pub use leader_query::FrontierCoverage;

/// How long a replica that finds no leader continues to look for one, after the read that started the search.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The first attempts follow each other without a pause, which is meant for writes. So this starts with a later one.
const FIRST_ATTEMPT: u32 = 2;

/// How long a replica waits for a confirmation before it asks whether its leader is there at all. Most come sooner.
const CONFIRMED_SOON: Duration = Duration::from_millis(10);
/// How long a leader that is busy is left alone.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// How long a leader or the sequencer may take to say whether everything is here. Both can tell at once.
pub const NEWEST_TIMEOUT: Duration = Duration::from_millis(100);

/// What a replica knows of its region's frontier, from the leader or as the leader.
#[derive(Default)]
pub struct ReplicaFrontier {
    /// The revision up to which all writes are applied here, and no more will come, except in a restore. Inclusive; never decreases.
    confirmed: AtomicI64,
    query: Mutex<LeaderQuery>,
    /// Notified when one of the two has changed.
    changed: Notify,
}

impl ReplicaFrontier {
    /// Checks changes that are about to be applied: none may be at or below what was promised. Restored ones may ([`crate::restore`]).
    pub fn check(&self, region: &RegionPeer, txns: &[TxnEffect]) {
        let counted = self.confirmed.load(Ordering::Relaxed);
        if let Some(late) = txns.iter().find(|txn| txn.revision <= counted) {
            let (id, revision) = (region.id(), late.revision);
            invariant::broken(
                Invariant::FrontierRead,
                format_args!("{id} applies a change of revision {revision}, and has served reads up to {counted}"),
            );
        }
    }

    fn on_leader_response(&self) {
        self.query.lock().on_response(Instant::now());
        self.changed.notify_waiters();
    }

    fn advance(&self, revision: i64) {
        self.confirmed.fetch_max(revision, Ordering::SeqCst);
    }
}

/// The frontier of this replica, as far as it knows without asking.
pub fn local_frontier(region: &RegionPeer) -> i64 {
    region.replica_frontier().confirmed.load(Ordering::SeqCst).max(region.data().frontier())
}

/// Whether this replica has everything up to `floor`, a revision that the sequencer has assigned, as far as it knows without asking.
pub fn covers(region: &RegionPeer, floor: i64) -> bool {
    region.replica_frontier().confirmed.load(Ordering::SeqCst) >= floor || region.data().has_all(floor)
}

/// Waits until this replica has everything up to `floor`, a revision that the sequencer has assigned. Gives up if that will not be soon,
/// and after `within` at the latest.
pub async fn wait_until_covered(region: &Arc<RegionPeer>, floor: i64, within: Duration) -> FrontierCoverage {
    if covers(region, floor) {
        return FrontierCoverage::Reached;
    }
    if let Some(near) = check_as_leader(region, floor) {
        return near;
    }
    let promise = region.replica_frontier();
    let deadline = Instant::now() + within;
    loop {
        // Before the check, so that no change in between is missed.
        let news = promise.changed.notified();
        if covers(region, floor) {
            return FrontierCoverage::Reached;
        }
        if region.is_destroyed() {
            // Here a question ends at once and wakes the readers, who would ask again and again.
            return FrontierCoverage::NoLeader;
        }
        let wait = promise.query.lock().join(floor, serving_leader(region), Instant::now());
        if wait.starts_query {
            region.context().runtime.spawn(run_query(Arc::clone(region)));
        }
        if timeout_at(wait.until.min(deadline), news).await.is_err() {
            return if covers(region, floor) { FrontierCoverage::Reached } else { wait.otherwise };
        }
    }
}

/// What the leader can say by itself. `None`: this peer does not lead, or has to confirm that first (rule F1).
fn check_as_leader(region: &RegionPeer, floor: i64) -> Option<FrontierCoverage> {
    // `floor` was assigned before, so everything that requests its number from now on gets a greater one.
    let (term, frontier) = region.leads_up_to(floor)?;
    if frontier < floor {
        return region.handle().has_quorum(term).then_some(FrontierCoverage::Behind);
    }
    if region.confirmed_revision(term) < floor && !region.handle().leads_alone(term) {
        return None;
    }
    region.replica_frontier().advance(floor);
    Some(FrontierCoverage::Reached)
}

/// Asks the leader until this replica has everything that readers need, or no leader has answered for [`QUERY_TIMEOUT`].
async fn run_query(region: Arc<RegionPeer>) {
    let promise = region.replica_frontier();
    let (mut begun, mut attempt) = (Instant::now(), FIRST_ATTEMPT);
    loop {
        // A leader that is elected while another one is asked has not been unresponsive yet.
        let asked = serving_leader(&region);
        let wanted = promise.query.lock().wanted();
        let reply = query_leader_with_probe(&region, wanted).await;
        if matches!(reply, LeaderReply::NotYet) {
            // Readers that are still waiting ask again.
            promise.query.lock().on_leader_behind();
            return promise.changed.notify_waiters();
        }
        let LeaderReply::Confirmed(confirmed) = reply else {
            let ends = begun.elapsed() > QUERY_TIMEOUT || region.is_destroyed();
            promise.query.lock().on_no_response(asked, Instant::now(), ends);
            promise.changed.notify_waiters();
            if ends {
                return;
            }
            sleep(retry::pause(attempt)).await;
            attempt += 1;
            continue;
        };
        promise.on_leader_response();
        tokio::select! {
            biased;
            () = region.destroyed() => return,
            () = region.handle().applied(confirmed.index) => {}
            () = wait_leader_unresponsive(&region) => {
                promise.query.lock().on_no_response(asked, Instant::now(), true);
                return promise.changed.notify_waiters();
            }
        }
        promise.advance(confirmed.revision);
        (begun, attempt) = (Instant::now(), FIRST_ATTEMPT);
        let goes_on = promise.query.lock().applied(local_frontier(&region), begun);
        promise.changed.notify_waiters();
        if !goes_on {
            return;
        }
    }
}

/// What a leader says about a revision.
enum LeaderReply {
    /// The leader's frontier covers the revision.
    Confirmed(FrontierResponse),
    /// The leader is there, but cannot confirm that yet.
    NotYet,
    /// No leader has answered.
    NoResponse,
}

/// Like [`query_leader`], but tells a leader that waits from one that is gone. Readers hear of one that waits without delay.
async fn query_leader_with_probe(region: &Arc<RegionPeer>, wanted: i64) -> LeaderReply {
    let mut reply = pin!(query_leader(region, wanted));
    let probe = async {
        sleep(CONFIRMED_SOON).await;
        leader_responds(region).await
    };
    tokio::select! {
        biased;
        reply = &mut reply => {
            if matches!(reply, LeaderReply::NotYet) {
                region.replica_frontier().on_leader_response();
                sleep(BUSY_PAUSE).await;
            }
            reply
        }
        true = probe => {
            region.replica_frontier().on_leader_response();
            match reply.await {
                LeaderReply::NoResponse => LeaderReply::NotYet,
                reply => reply,
            }
        }
    }
}

/// Whether a leader answers. It need not wait for anything to confirm revision 0.
async fn leader_responds(region: &Arc<RegionPeer>) -> bool {
    !matches!(query_leader(region, 0).await, LeaderReply::NoResponse)
}

/// Returns once no leader answers. A replica without a vote would not notice that otherwise.
async fn wait_leader_unresponsive(region: &Arc<RegionPeer>) {
    loop {
        sleep(plus_round_trips(RESPONSE_TIMEOUT)).await;
        if !leader_responds(region).await {
            return;
        }
    }
}

/// The leader's confirmation that the frontier covers `wanted`, if that is true within [`RESPONSE_TIMEOUT`].
async fn query_leader(region: &Arc<RegionPeer>, wanted: i64) -> LeaderReply {
    let response = match (region.with_pipeline(|pipeline, _| pipeline.leading()), leader(region)) {
        (Some(term), _) => timeout(plus_round_trips(RESPONSE_TIMEOUT), promise_at(region, wanted, term))
            .await
            .ok()
            .and_then(|response| response.result),
        (None, (_, Some(leader))) => query_once(region, leader, wanted).await,
        // Behind a broken link raft knows no leader, although requests reach one.
        (None, (_, None)) => call_leader(region, wanted, RequestContext::internal(LEADER_WAIT_MAX)).await,
    };
    match response {
        Some(region_response::Result::Frontier(response)) => LeaderReply::Confirmed(response),
        Some(region_response::Result::Refusal(Refusal { reason: Some(refused::Reason::Busy(_)) })) => {
            LeaderReply::NotYet
        }
        _ => LeaderReply::NoResponse,
    }
}

async fn query_once(region: &RegionPeer, leader: StoreId, wanted: i64) -> Option<region_response::Result> {
    let (cluster, call) = (&region.context().cluster, RequestContext::internal(plus_round_trips(RESPONSE_TIMEOUT)));
    if cluster.local(leader).is_none() && cluster.address(leader).is_none() {
        // This process has not needed that store before. This way it learns the address.
        return call_leader(region, wanted, call).await;
    }
    match cluster.call_store(leader, &region.handle().region(), &frontier_request(region, wanted), call).await.ok()? {
        // This replica has missed a split, a merge or a handover. Without an answer, its readers would take it for cut off, and get old
        // data.
        region_response::Result::Refusal(Refusal { reason: Some(reason) }) if points_elsewhere(&reason) => {
            call_leader(region, wanted, call).await
        }
        response => Some(response),
    }
}

/// Whether a refusal shows that another region or store serves the keys now.
fn points_elsewhere(reason: &refused::Reason) -> bool {
    match reason {
        refused::Reason::NotLeader(not) => not.leader.is_some(),
        refused::Reason::EpochMismatch(_) | refused::Reason::RegionNotFound(_) => true,
        _ => false,
    }
}

/// The newest revision, if this replica has everything that was acknowledged before this call. The leader confirms that at once or not at
/// all, and only if `auth_version` is current (rule A1).
pub async fn confirm_newest(region: &RegionPeer, auth_version: Option<u64>) -> Option<i64> {
    let leader = leader(region).1?;
    let op = region_request::Op::Frontier(FrontierRequest { leader: true, newest: true, ..FrontierRequest::default() });
    let timeouts = Timeouts::within(NEWEST_TIMEOUT);
    let authorized = |version| RequestContext::authorized(timeouts, version);
    let call = auth_version.map_or_else(|| RequestContext::confirmed(timeouts), authorized);
    match region.context().cluster.call_store(leader, &region.handle().region(), &op, call).await {
        Ok(region_response::Result::Frontier(response)) => {
            let is_applied = response.index <= region.handle().applied_index();
            sabotage!(Q3, let is_applied = true);
            if is_applied {
                region.replica_frontier().advance(response.revision);
            }
            is_applied.then_some(response.revision)
        }
        _ => None,
    }
}

fn leader(region: &RegionPeer) -> TermAndLeader {
    let handle = region.handle();
    (handle.term(), handle.leader().map(|leader| StoreId(leader.store_id)))
}

/// The leader that raft knows, or else the one that answers the requests of this process.
fn serving_leader(region: &RegionPeer) -> TermAndLeader {
    let (term, known) = leader(region);
    let routed = || {
        let route = region.context().cluster.router.find_cached(&region.handle().region().start)?;
        route.leader().filter(|_| route.region == region.id() && !route.health.has_outage())
    };
    (term, known.or_else(routed))
}

pub async fn serve(
    region: Arc<RegionPeer>,
    request: FrontierRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> RegionResponse {
    if let Err(rejected) = region.admit(RequestScope { epoch, keys: &[] }) {
        return *rejected;
    }
    let leads = region.with_pipeline(|pipeline, _| pipeline.leading());
    let wanted = request.at_least;
    match leads {
        Some(_) if request.newest => promise_newest(&region, epoch).await,
        Some(_) if wanted <= 0 => promise(&region, epoch).await,
        Some(term) => match timeout_at(Instant::now() + timeout, promise_at(&region, wanted, term)).await {
            Ok(promised) => {
                broadcast_commit_index(&region, request.applied, &promised, term);
                promised
            }
            Err(_) => refusal(timed_out("writes at or below the revision are still in progress")),
        },
        None if request.leader => region.reject_not_leader(),
        None if wanted > 0 => match wait_for(&region, wanted, RequestContext::internal(timeout)).await {
            true => frontier_response(local_frontier(&region), 0),
            false if region.is_destroyed() => refusal(region.destroyed_refusal()),
            false => refusal(timed_out("this replica has not caught up to the revision yet")),
        },
        None => {
            let max_seen_revision = region.context().sequencer.max_seen_revision().1;
            wait_until_covered(&region, max_seen_revision, timeout / 2).await;
            if region.is_destroyed() {
                refusal(region.destroyed_refusal())
            } else {
                frontier_response(local_frontier(&region), 0)
            }
        }
    }
}

/// The leader's frontier. It is sampled first, and leadership is checked last (rule F1).
async fn promise(region: &RegionPeer, epoch: RegionEpoch) -> RegionResponse {
    let max_seen_revision = region.context().sequencer.max_seen_revision().1;
    let Some((term, revision)) =
        region.with_pipeline(|pipeline, _| Some((pipeline.leading()?, pipeline.frontier(max_seen_revision))))
    else {
        return region.reject_not_leader();
    };
    let index = region.handle().applied_index();
    let frontier = FrontierResponse { revision, index };
    region.response_if_leader(term, epoch, region_response::Result::Frontier(frontier)).await
}

/// The leader's confirmation that everything acknowledged before is applied. This does not wait for writes in progress, but refuses.
async fn promise_newest(region: &RegionPeer, epoch: RegionEpoch) -> RegionResponse {
    let revision = match region.bound().await {
        Ok(bound) => bound.revision,
        Err(rejected) => return rejected,
    };
    let Some((term, frontier)) = region.leads_up_to(revision) else { return region.reject_not_leader() };
    if frontier < revision {
        return refusal(busy("writes are in progress"));
    }
    let index = region.handle().applied_index();
    let frontier = FrontierResponse { revision, index };
    region.response_at(term, epoch, (revision, false), region_response::Result::Frontier(frontier)).await
}

/// The leader's confirmation that its frontier covers `wanted`, a revision that the sequencer has assigned. Waits until that is true.
async fn promise_at(region: &Arc<RegionPeer>, wanted: i64, term: Term) -> RegionResponse {
    // Later writes request their numbers after `wanted` was assigned, so these are greater.
    let current = region.handle().region();
    if wait_for_earlier_writes(region, slice::from_ref(&current.range()), (wanted, term), false).await.is_none() {
        return region.reject_not_leader();
    }
    let index = region.handle().applied_index();
    let frontier = FrontierResponse { revision: wanted, index };
    region.response_if_leader(term, current.region_epoch(), region_response::Result::Frontier(frontier)).await
}

/// Followers learn from the next entries what is committed, or a moment later if there are none. A replica that has applied less than
/// `promised` names, and has readers waiting for it, is told at once: a message that asks the quorum for confirmation contains that too.
fn broadcast_commit_index(region: &RegionPeer, applied: u64, promised: &RegionResponse, term: Term) {
    if let Some(region_response::Result::Frontier(response)) = &promised.result
        && (1..response.index).contains(&applied)
    {
        region.handle().confirm_by_read_index(term, Box::new(|_| {}));
    }
}

/// Waits until this replica has everything up to `wanted`, a revision that the sequencer has assigned. False: not in time, or the replica
/// is destroyed.
pub async fn wait_for(region: &Arc<RegionPeer>, wanted: i64, call: RequestContext) -> bool {
    let reached = async {
        let mut attempt = 0;
        while !covers(region, wanted) {
            let response = match region.with_pipeline(|pipeline, _| pipeline.leading()) {
                Some(term) => promise_at(region, wanted, term).await.result,
                None => call_leader(region, wanted, call).await,
            };
            let Some(region_response::Result::Frontier(response)) = response else {
                // The leader has changed, or there is none at the moment.
                sleep(retry::pause(attempt)).await;
                attempt += 1;
                continue;
            };
            region.handle().applied(response.index).await;
            region.replica_frontier().advance(response.revision);
        }
    };
    tokio::select! {
        biased;
        () = region.destroyed() => false,
        reached = timeout_at(call.deadline(), reached) => reached.is_ok(),
    }
}

/// Asks the region's leader, wherever it is now. `None` if it does not answer in time, or the region was merged into another one.
async fn call_leader(region: &RegionPeer, at_least: i64, call: RequestContext) -> Option<region_response::Result> {
    let anchor = region.handle().region().start.clone();
    let op = frontier_request(region, at_least);
    let region_call = RegionCall { anchor: &anchor, within: |_: &_| true, op: &op };
    let cluster = &region.context().cluster;
    let response = cluster.call(region_call, call).await.ok()?;
    // A replica that was removed before a merge may not know of either. The index in the answer is one of another log then, and may be
    // lower than what is applied here.
    let answered = cluster.router.find_cached(&anchor)?;
    (answered.region == region.id()).then_some(response)
}

fn frontier_request(region: &RegionPeer, at_least: i64) -> region_request::Op {
    let applied = region.handle().applied_index();
    region_request::Op::Frontier(FrontierRequest { leader: true, at_least, applied, newest: false })
}

fn frontier_response(revision: i64, index: u64) -> RegionResponse {
    let frontier = FrontierResponse { revision, index };
    RegionResponse::from(region_response::Result::Frontier(frontier))
}

#[cfg(test)]
mod tests {
    use braid_host::RegionMachine as _;
    use braid_proto::id::RegionId;
    use braid_proto::pb::{EpochMismatch, LoadedRows, NotLeader, Peer, Region, RegionRequest};
    use braid_proto::service::{BoxFuture, RegionService};
    use futures::FutureExt as _;

    use super::*;
    use crate::tests::TestStore;

    const WANTED: i64 = 1_000;

    /// The leader of a region that is at version 2. Whoever asks for another version is rejected.
    struct LeaderAtVersion2;

    impl RegionService for LeaderAtVersion2 {
        fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
            let mismatch = refused::Reason::EpochMismatch(EpochMismatch::default());
            Box::pin(std::future::ready(match request.epoch {
                Some(RegionEpoch { version: 2, .. }) => frontier_response(WANTED, 1),
                _ => refusal(Refusal { reason: Some(mismatch) }),
            }))
        }
    }

    /// A store with region 1 at version 1. The rest of the cluster knows that its keys are in region `id` at version 2, led by store 2.
    fn behind(id: u64) -> TestStore {
        let test_store = TestStore::open(1);
        let cluster = &test_store.context.cluster;
        cluster.add_local(StoreId(2), Arc::new(LeaderAtVersion2));
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
        cluster.router.learn(vec![Region { id, epoch, peers: vec![Peer::voter(9, 2)], ..Region::default() }]);
        test_store
    }

    #[tokio::test]
    async fn a_replica_behind_a_split_hears_from_its_leader() {
        let test_store = behind(1);
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        let max_seen_revision = query_once(&region, StoreId(2), WANTED).await;
        assert!(matches!(max_seen_revision, Some(region_response::Result::Frontier(_))), "{max_seen_revision:?}");
        test_store.close().await;
    }

    /// A store that has handed over to store 2.
    struct FormerLeader;

    impl RegionService for FormerLeader {
        fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
            let reason = refused::Reason::NotLeader(NotLeader { leader: Some(Peer::voter(9, 2)) });
            Box::pin(std::future::ready(refusal(Refusal { reason: Some(reason) })))
        }
    }

    #[tokio::test]
    async fn a_replica_that_has_missed_a_handover_hears_from_the_new_leader() {
        let test_store = behind(1);
        test_store.context.cluster.add_local(StoreId(3), Arc::new(FormerLeader));
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        let max_seen_revision = query_once(&region, StoreId(3), WANTED).await;
        assert!(matches!(max_seen_revision, Some(region_response::Result::Frontier(_))), "{max_seen_revision:?}");
        test_store.close().await;
    }

    #[tokio::test]
    async fn the_log_of_another_region_proves_nothing() {
        let test_store = behind(7);
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        let max_seen_revision = call_leader(&region, WANTED, RequestContext::internal(Duration::from_secs(60))).await;
        assert!(max_seen_revision.is_none(), "{max_seen_revision:?}");
        test_store.close().await;
    }

    #[tokio::test]
    async fn partial_restore_does_not_cover_its_newest_revision() {
        let test_store = TestStore::open(1);
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        assert!(covers(&region, 1), "nothing has happened yet");
        region.data().ingest(&LoadedRows { oldest: 5, newest: 9, ..LoadedRows::default() }).expect("loaded");
        assert_eq!((local_frontier(&region), covers(&region, 9)), (9, false), "other parts may follow");
        region.replica_frontier().advance(9);
        assert!(covers(&region, 9), "the leader has said that none does");
        test_store.close().await;
    }

    #[tokio::test]
    async fn nobody_waits_at_a_peer_that_is_gone() {
        let test_store = TestStore::open(1);
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        region.on_destroyed();
        assert_eq!(
            wait_until_covered(&region, 1_000, Duration::from_secs(60)).now_or_never(),
            Some(FrontierCoverage::NoLeader)
        );
        let rejected =
            serve(region, FrontierRequest::default(), RegionEpoch { conf_ver: 1, version: 1 }, Duration::ZERO);
        assert!(matches!(rejected.await.result, Some(region_response::Result::Refusal(_))));
        test_store.close().await;
    }
}
