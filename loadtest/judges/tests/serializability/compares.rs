//! Compares of ranges. The simulated server shares the judge's model, so a table checks the model itself.

use braid_judges::serializability::{Op, OpOutcome, check};
use braid_judges::{KvOpRequest, KvOpResponse};
use braid_proto::etcd::etcdserverpb::compare::CompareResult::{Equal, Greater, Less, NotEqual};
use braid_proto::etcd::etcdserverpb::compare::TargetUnion::{CreateRevision, ModRevision, Value, Version};
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;

use super::simulate::{Options, Server, simulate};

/// A transaction that deletes a range if a compare of it holds.
pub fn delete_if(span: [&'static str; 2], result: CompareResult, with: TargetUnion) -> KvOpRequest {
    let [key, range_end] = span.map(Bytes::from);
    let target = match &with {
        Version(_) => CompareTarget::Version,
        CreateRevision(_) => CompareTarget::Create,
        ModRevision(_) => CompareTarget::Mod,
        Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    let delete = DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: false };
    let compare = Compare { result: result.into(), target: target.into(), key, range_end, target_union: Some(with) };
    let success = vec![RequestOp { request: Some(OpRequest::RequestDeleteRange(delete)) }];
    KvOpRequest::Txn(TxnRequest { compare: vec![compare], success, failure: Vec::new() })
}

/// Whether a compare of values held for two keys or more, which were then deleted without `prev_kv`.
fn swept(op: &Op) -> bool {
    let (KvOpRequest::Txn(txn), OpOutcome::Answered { answer: KvOpResponse::Txn(answer), .. }) =
        (&op.request, &op.outcome)
    else {
        return false;
    };
    let ([compare], [done]) = (&txn.compare[..], &answer.responses[..]) else { return false };
    let Some(OpResponse::ResponseDeleteRange(done)) = &done.response else { return false };
    matches!(compare.target_union, Some(Value(_))) && done.deleted > 1 && done.prev_kvs.is_empty()
}

#[test]
fn a_compare_holds_for_every_key_or_like_for_a_missing_one() {
    let mut server = Server::new();
    // a: created @2, changed @4, version 2. b: created @3, version 1.
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3")] {
        server.handle(&KvOpRequest::put(key, value));
    }
    let value = |text: &'static str| Value(Bytes::from(text));
    let cases = [
        (["a", "c"], Greater, Version(0), true),
        (["a", "c"], Equal, Version(2), false),
        (["a", "c"], NotEqual, Version(1), false),
        (["a", "b"], Equal, Version(2), true),
        (["a", "c"], Less, CreateRevision(4), true),
        (["a", "c"], Less, CreateRevision(3), false),
        (["a", "\0"], Greater, ModRevision(2), true),
        (["a", "\0"], Greater, ModRevision(3), false),
        (["a", "c"], Greater, value("1"), true),
        (["a", "c"], Greater, value("2"), false),
        (["c", "e"], Equal, Version(0), true),
        (["c", "e"], Greater, CreateRevision(0), false),
        (["c", "e"], Less, ModRevision(1), true),
        (["c", "e"], Equal, value(""), false),
        (["c", "e"], NotEqual, value("1"), false),
        (["b", "a"], Equal, Version(0), true),
    ];
    for (span, result, with, holds) in cases {
        let request = delete_if(span, result, with);
        let (_, KvOpResponse::Txn(answer)) = server.clone().handle(&request) else { panic!("no transaction") };
        assert_eq!(answer.succeeded, holds, "{request:?}");
    }
}

#[test]
fn right_histories_with_compares_of_ranges_are_accepted() {
    let mut sweeps = 0;
    for seed in 0..300 {
        let unanswered = if seed < 150 { 30 } else { 400 };
        let options = Options { requests: 200, unanswered, holes: 100, range_compares: true, ..Options::default() };
        let history = simulate(seed, &options, None).history;
        let verdict = check(&history).expect("it can be judged");
        assert!(verdict.violations.is_empty(), "seed {seed}: {}", verdict.violations[0]);
        sweeps += history.ops.iter().filter(|op| swept(op)).count();
    }
    assert!(sweeps > 200, "only {sweeps} compares of values were followed by a delete of several keys");
}

#[test]
fn ranges_are_compared_only_on_request() {
    for op in simulate(1, &Options::default(), None).history.ops {
        let KvOpRequest::Txn(txn) = op.request else { continue };
        assert!(txn.compare.iter().all(|compare| compare.range_end.is_empty()), "{txn:?}");
    }
}
