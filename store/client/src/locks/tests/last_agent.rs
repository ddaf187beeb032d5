//! What a coordinator does when its last-agent commit meets other requests.

use braid_proto::etcd::etcdserverpb::{PutResponse, ResponseOp, TxnRequest, TxnResponse, response_op};

use super::ScriptedLockResponse::{Conflict, Fails, Locked};
use super::*;

const ABORTED: region_response::Result = region_response::Result::Decide(DecideResponse { over: true, revision: 0 });

fn committed() -> region_response::Result {
    let put = ResponseOp { response: Some(response_op::Response::ResponsePut(PutResponse::default())) };
    region_response::Result::Txn(TxnResponse { header: None, succeeded: true, responses: vec![put] })
}

impl World {
    /// Commits in all three regions, while the last agent gives these `responses`. Returns why it has not committed.
    async fn commit(&self, responses: Vec<region_response::Result>) -> Option<&'static str> {
        self.store.0.lock().last_agent = responses.into();
        let parts = [part(1, "a", &[]), part(2, "n", &[]), part(3, "u", &[])];
        let commit = LastAgentCommit {
            regions: &self.regions,
            hints: &self.hints,
            txn: &TxnRequest::default(),
            parts: &parts,
            has_ranges: false,
            timeouts: timeouts(),
        };
        match commit.run().await {
            Ok(LastAgentOutcome::Committed(_)) => None,
            Ok(LastAgentOutcome::Declined(reason)) | Err(AcquireLocksError::Again(reason)) => Some(reason),
            _ => panic!("neither committed nor declined"),
        }
    }
}

#[tokio::test]
async fn lock_conflict_is_waited_for_without_locking_the_last_agent() {
    let world = World::new([Locked, Conflict]);
    assert_eq!(world.commit(vec![committed()]).await, None);
    let expected = ["r2 lock", "r3 lock", "r2 release", "r3 lock wait", "r2 lock", "r1 decide in 4 with [2, 3]"];
    assert_eq!(world.asked(), expected);
}

#[tokio::test]
async fn aborted_transaction_returns_to_its_last_agent() {
    let world = World::new([Locked, Locked, Fails]);
    assert_eq!(world.commit(vec![ABORTED, committed()]).await, None);
    let attempt = ["r2 lock", "r3 lock", "r1 decide in 4 with [2, 3]"];
    assert_eq!(world.asked(), [&attempt[..], &["r2 release", "r3 release", "r1 lock wait"], &attempt].concat());
}

#[tokio::test]
async fn transaction_is_planned_again_if_its_last_agent_was_merged_away() {
    let world = World::new([]);
    assert_eq!(world.commit(vec![committed()]).await, None);
    world.store.0.lock().merged_into = Some(9);
    assert_eq!(world.commit(vec![ABORTED]).await, Some("split"));
}

#[tokio::test]
async fn transaction_that_is_always_aborted_falls_back() {
    let world = World::new((0..6).flat_map(|_| [Locked, Locked, Fails]));
    assert_eq!(world.commit(vec![ABORTED; 6]).await, Some("aborted"));
}
