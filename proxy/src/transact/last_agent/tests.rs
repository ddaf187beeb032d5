//! What a coordinator does when its last-agent commit meets other requests. Three regions give scripted responses, and record the requests.

use std::collections::VecDeque;

use braid_placement_client::PlacementClient;
use braid_proto::etcd::etcdserverpb::{PutResponse, ResponseOp, response_op};
use braid_proto::id::{ClusterId, RegionId};
use braid_proto::pb::{
    DecideRequest, DecideResponse, HoldResponse, LockRange, LockResponse, LockToken, Peer, Region, RegionEpoch,
    RegionRequest, RegionResponse, ReleaseResponse,
};
use braid_proto::service::{BoxFuture, RegionService};
use parking_lot::Mutex;

use super::*;

#[derive(Default)]
struct Script {
    /// The regions that respond to their next tried lock with a conflict, in this order.
    conflicts: VecDeque<u64>,
    /// How many decisions are aborted before one commits.
    aborts: usize,
    /// The region that has absorbed the one that is asked for its leader.
    merged_into: Option<u64>,
    requests: Vec<String>,
}

#[derive(Default)]
struct ScriptedStore(Mutex<Script>);

impl RegionService for ScriptedStore {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let (mut script, region) = (self.0.lock(), request.region_id);
        let token = |region_id| Some(LockToken { region_id, term: 4, seq: 1 });
        let result = match request.op.expect("an operation") {
            region_request::Op::Lock(lock) if !lock.compares.is_empty() => {
                script.requests.push(format!("r{region} wait until free"));
                region_response::Result::Lock(LockResponse { fails: true, ..LockResponse::default() })
            }
            region_request::Op::Lock(lock) => {
                script.requests.push(format!("r{region} {}", if lock.wait { "wait" } else { "try" }));
                let conflict = !lock.wait && script.conflicts.front() == Some(&region);
                if conflict {
                    script.conflicts.pop_front();
                }
                let token = token(region).filter(|_| !conflict);
                region_response::Result::Lock(LockResponse { conflict, token, ..LockResponse::default() })
            }
            region_request::Op::Release(_) => {
                script.requests.push(format!("r{region} release"));
                region_response::Result::Release(ReleaseResponse {})
            }
            region_request::Op::Hold(_) => {
                let leader = token(script.merged_into.unwrap_or(region));
                region_response::Result::Hold(HoldResponse { leader, ..HoldResponse::default() })
            }
            region_request::Op::Decide(DecideRequest { last_agent: Some(sent), .. }) => {
                let locks: Vec<u64> =
                    sent.participants.iter().map(|lock| lock.token.expect("a token").region_id).collect();
                script.requests.push(format!("r{region} decide with {locks:?}"));
                if script.aborts > 0 {
                    script.aborts -= 1;
                    region_response::Result::Decide(DecideResponse { over: true, revision: 0 })
                } else {
                    let put = ResponseOp { response: Some(response_op::Response::ResponsePut(PutResponse::default())) };
                    region_response::Result::Txn(TxnResponse { header: None, succeeded: true, responses: vec![put] })
                }
            }
            other => panic!("unexpected request {other:?}"),
        };
        Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
    }
}

struct Coordinator {
    regions: Arc<RegionClient>,
    hints: LockHints,
    store: Arc<ScriptedStore>,
}

impl Coordinator {
    fn new(script: Script) -> Self {
        let store = Arc::new(ScriptedStore(Mutex::new(script)));
        // Nothing listens there, and nothing needs to.
        let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".into()])));
        regions.add_local(StoreId(1), Arc::clone(&store) as Arc<dyn RegionService>);
        let region = |id, start: &'static str, end: &'static str| Region {
            id,
            start: start.into(),
            end: end.into(),
            epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![Peer::voter(id + 10, 1)],
        };
        regions.router.learn(vec![region(1, "", "m"), region(2, "m", "t"), region(3, "t", "")]);
        Self { regions, hints: LockHints::default(), store }
    }

    /// Runs a transaction that puts a key in each region. Returns why it has not committed.
    async fn commit(&self) -> Option<&'static str> {
        let part = |(region, key): (u64, &'static str)| {
            let KeyRange { start, end } = KeyRange::single(key.into());
            RegionLockSpec {
                region: RegionId(region),
                ranges: vec![LockRange { start, end, exclusive: true }],
                reads: Vec::new(),
                puts: true,
                attaches: Vec::new(),
                compares: Vec::new(),
                early: false,
                deferrable: false,
            }
        };
        let commit = LastAgentCommit {
            regions: &self.regions,
            hints: &self.hints,
            txn: &TxnRequest::default(),
            parts: &[(1, "a"), (2, "n"), (3, "u")].map(part),
            has_ranges: false,
            call: RequestContext::internal(Duration::from_secs(600)),
        };
        match commit.run().await {
            Ok(CommitEnd::Committed(_)) => None,
            Ok(CommitEnd::Declined(reason)) | Err(TxnAttemptError::Retry(reason)) => Some(reason),
            _ => panic!("neither committed nor declined"),
        }
    }

    fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.store.0.lock().requests)
    }
}

#[tokio::test(start_paused = true)]
async fn lock_conflict_is_waited_for_without_locking_the_last_agent() {
    let coordinator = Coordinator::new(Script { conflicts: [3].into(), ..Script::default() });
    assert_eq!(coordinator.commit().await, None);
    let expected = ["r2 try", "r3 try", "r2 release", "r3 wait", "r2 try", "r1 decide with [2, 3]"];
    assert_eq!(coordinator.requests(), expected);
}

#[tokio::test(start_paused = true)]
async fn aborted_transaction_returns_to_its_last_agent() {
    let coordinator = Coordinator::new(Script { aborts: 1, ..Script::default() });
    assert_eq!(coordinator.commit().await, None);
    let attempt = ["r2 try", "r3 try", "r1 decide with [2, 3]"];
    let expected = [&attempt[..], &["r2 release", "r3 release", "r1 wait until free"], &attempt].concat();
    assert_eq!(coordinator.requests(), expected);
}

#[tokio::test(start_paused = true)]
async fn transaction_with_a_contended_lock_continues_in_key_order_after_its_second_abort() {
    let coordinator = Coordinator::new(Script { conflicts: [2].into(), aborts: 2, ..Script::default() });
    assert_eq!(coordinator.commit().await, Some("contended"));
    let requests = coordinator.requests();
    let count = |request: &str| requests.iter().filter(|made| made.starts_with(request)).count();
    assert_eq!(["r1 decide", "r1 wait until free"].map(count), [2, 1], "{requests:?}");
    assert_eq!(coordinator.commit().await, Some("contended"));
    assert!(coordinator.requests().is_empty(), "the next transaction does not try a last agent");
}

#[tokio::test(start_paused = true)]
async fn transaction_is_planned_again_if_its_last_agent_was_merged_away() {
    let coordinator = Coordinator::new(Script::default());
    assert_eq!(coordinator.commit().await, None);
    *coordinator.store.0.lock() = Script { merged_into: Some(9), aborts: 1, ..Script::default() };
    assert_eq!(coordinator.commit().await, Some("split"));
}

#[tokio::test(start_paused = true)]
async fn transaction_that_is_always_aborted_falls_back() {
    let coordinator = Coordinator::new(Script { aborts: ATTEMPTS_MAX, ..Script::default() });
    assert_eq!(coordinator.commit().await, Some("aborted"));
}
