//! The rules for each operation on a region, in one table. A new operation needs a row here, and a function in the store.

use braid_proto::pb::region_request::Op;
use braid_proto::span::txn_writes;
use braid_world::sabotage;

use crate::retry::RetryClass;

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperationRule {
    /// Whether it may be repeated if its outcome is unknown.
    pub kind: RetryClass,
    /// Whether any replica may answer, not only the leader.
    pub any_replica: bool,
}

const ANYWHERE: OperationRule = OperationRule { kind: RetryClass::Read, any_replica: true };
/// A second copy does no harm, however late it arrives: the one that was sent first may come last, after anything else has happened.
const LEADER: OperationRule = OperationRule { kind: RetryClass::Read, any_replica: false };
const LEADER_ONCE: OperationRule = OperationRule { kind: RetryClass::Write, any_replica: false };

pub fn rule(op: &Op) -> OperationRule {
    match op {
        Op::Read(read) if read.range.as_ref().is_some_and(|range| range.serializable) => ANYWHERE,
        Op::Read(_) => LEADER,
        Op::Frontier(hedged_request) if !hedged_request.leader => ANYWHERE,
        Op::Frontier(_) => LEADER,
        Op::Hash(hash) if hash.at_leader => LEADER,
        Op::Hash(_) | Op::Versions(_) | Op::UsedLeases(_) => ANYWHERE,
        Op::Put(_) | Op::Restore(_) => LEADER_ONCE,
        // If the first one arrives late, it deletes keys that were put after the second (rule L5).
        Op::DeleteRange(_) => {
            sabotage!(L5, return LEADER);
            LEADER_ONCE
        }
        Op::Txn(txn) => {
            if txn_writes(txn) {
                LEADER_ONCE
            } else {
                LEADER
            }
        }
        // A second lock of the same transaction would wait for the first.
        Op::Lock(_) | Op::Decide(_) => LEADER_ONCE,
        // They name a token or a transaction, so they take effect only once.
        Op::Release(_) | Op::Commit(_) | Op::Outcome(_) | Op::Hold(_) => LEADER,
        // They name the target's epoch, so they take effect only once.
        Op::Absorb(_) | Op::Frozen(_) => LEADER,
        // If the first one arrives late, there may be a new lease with the same id (rule L5).
        Op::GrantLease(_) | Op::RevokeLease(_) => LEADER_ONCE,
        // A new lease with the same id only gets a range that it does not need, or a region asks once more whether it exists.
        Op::RegisterLease(_) | Op::AttachLease(_) | Op::AttachedKeys(_) => LEADER,
        // A late keep-alive only makes a lease end later.
        Op::KeepLease(_) | Op::LeaseState(_) | Op::ListLeases(_) => LEADER,
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
    use braid_proto::pb::ReadRequest;

    use super::*;

    #[test]
    fn what_a_client_may_have_done_twice_depends_on_what_it_does() {
        let read = |serializable| {
            let range = RangeRequest { serializable, ..RangeRequest::default() };
            Op::Read(ReadRequest { range: Some(range), ..ReadRequest::default() })
        };
        let txn = |request| {
            let op = RequestOp { request: Some(request) };
            Op::Txn(TxnRequest { failure: vec![op], ..TxnRequest::default() })
        };
        assert_eq!(rule(&read(true)), ANYWHERE);
        assert_eq!(rule(&read(false)), LEADER);
        assert_eq!(rule(&Op::Put(PutRequest::default())), LEADER_ONCE);
        assert_eq!(rule(&txn(request_op::Request::RequestPut(PutRequest::default()))), LEADER_ONCE);
        assert_eq!(rule(&txn(request_op::Request::RequestRange(RangeRequest::default()))), LEADER);
    }
}
