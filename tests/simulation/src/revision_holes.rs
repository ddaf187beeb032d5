//! Checks that servers count every revision that they leave unused (rule R3).

use braid_judges::serializability::{KvHistory, OpOutcome};
use braid_judges::{KvOpRequest, Violation};
use braid_proto::etcd::etcdserverpb::RequestOp;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;

/// A violation if more holes were `found` than the servers have `counted`.
pub fn uncounted(found: usize, counted: u64) -> Option<Violation> {
    let text = || format!("{found} revisions belong to nothing, and the servers have counted {counted}");
    (found as u64 > counted).then(|| Violation { property: "uncounted holes", text: text() })
}

/// How many revisions may look like holes although a write has them. The judges read only as many old revisions as it takes to explain the
/// keys. So they do not see a key that requests without an answer have created and deleted again.
pub fn hidden(history: &KvHistory) -> usize {
    let unanswered = history.ops.iter().filter(|op| op.outcome == OpOutcome::Unknown && op.request.may_mutate());
    let requests: Vec<&KvOpRequest> = unanswered.map(|op| &op.request).collect();
    // The end of a lease deletes keys too, and takes a revision.
    let leased = requests.iter().filter(|request| request.puts().iter().any(|put| put.lease != 0)).count();
    if requests.iter().any(|request| deletes(request)) { requests.len() + leased } else { 2 * leased }
}

fn deletes(request: &KvOpRequest) -> bool {
    let may_delete = |op: &RequestOp| matches!(op.request, Some(Op::RequestDeleteRange(_) | Op::RequestTxn(_)));
    match request {
        KvOpRequest::Txn(txn) => txn.success.iter().chain(&txn.failure).any(may_delete),
        other => matches!(other, KvOpRequest::DeleteRange(_)),
    }
}
