//! Which pairs occur in the transactions of programs: every type of compare with every type of operation that runs because of it, in one
//! region and across several. If a pair never occurs, the comparison does not test it.

use std::collections::BTreeSet;
use std::fmt;

use braid_proto::etcd::etcdserverpb::compare::CompareTarget;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use bytes::Bytes;

use super::shape;
use crate::model::{Dialect, EtcdModel, NEVER_COMPACTED, is_open_ended};
use crate::programs::{LEASES, ORIGIN, RequestProgram};
use crate::{KvOpRequest, KvOpResponse};

const TARGETS: [CompareTarget; 5] =
    [CompareTarget::Version, CompareTarget::Create, CompareTarget::Mod, CompareTarget::Value, CompareTarget::Lease];

/// Whether an operation is of a type.
type Is = fn(&Op) -> bool;

/// Types of operations. One operation may have several types.
const OPERATIONS: [(&str, Is); 17] = [
    ("get of a key", |op| matches!(op, Op::RequestRange(range) if range.range_end.is_empty())),
    ("range", |op| matches!(op, Op::RequestRange(range) if !range.range_end.is_empty())),
    ("range with a limit", |op| matches!(op, Op::RequestRange(range) if range.limit > 0)),
    ("range with an order", |op| matches!(op, Op::RequestRange(range) if range.sort_order != 0)),
    ("range with a filter", |op| matches!(op, Op::RequestRange(range) if has_filter(range))),
    ("range of keys alone", |op| matches!(op, Op::RequestRange(range) if range.keys_only)),
    ("count", |op| matches!(op, Op::RequestRange(range) if range.count_only)),
    ("range of the past", |op| matches!(op, Op::RequestRange(range) if range.revision > 0)),
    ("put", |op| matches!(op, Op::RequestPut(put) if !put.prev_kv)),
    ("put that tells what was there", |op| matches!(op, Op::RequestPut(put) if put.prev_kv)),
    ("put with a lease", |op| matches!(op, Op::RequestPut(put) if put.lease != 0)),
    ("put that keeps the value", |op| matches!(op, Op::RequestPut(put) if put.ignore_value)),
    ("put that keeps the lease", |op| matches!(op, Op::RequestPut(put) if put.ignore_lease)),
    ("delete of a key", |op| matches!(op, Op::RequestDeleteRange(delete) if delete.range_end.is_empty())),
    (
        "delete of a key that tells what was there",
        |op| matches!(op, Op::RequestDeleteRange(delete) if delete.range_end.is_empty() && delete.prev_kv),
    ),
    (
        "delete of a range",
        |op| matches!(op, Op::RequestDeleteRange(delete) if !delete.range_end.is_empty() && !delete.prev_kv),
    ),
    (
        "delete of a range that tells what was there",
        |op| matches!(op, Op::RequestDeleteRange(delete) if !delete.range_end.is_empty() && delete.prev_kv),
    ),
];

fn has_filter(range: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } = range;
    [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision].into_iter().any(|bound| *bound > 0)
}

/// A compare, and an operation that ran because of its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    target: CompareTarget,
    /// The compare is about a range.
    over_range: bool,
    operation: &'static str,
    /// Their keys are in several regions.
    apart: bool,
}

impl fmt::Display for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { target, over_range, operation, apart } = self;
        let (over, regions) =
            (if *over_range { "a range" } else { "a key" }, if *apart { "several regions" } else { "one region" });
        write!(f, "{target:?} of {over} and {operation} in {regions}")
    }
}

/// The pairs that occurred.
#[derive(Default)]
struct Pairs {
    seen: BTreeSet<Pair>,
}

impl Pairs {
    /// Records what a request did, in a cluster whose regions are split at `cuts`, in ascending order.
    fn note(&mut self, cuts: &[Bytes], request: &KvOpRequest, answer: &KvOpResponse) {
        if let (KvOpRequest::Txn(txn), KvOpResponse::Txn(done)) = (request, answer) {
            self.note_txn(cuts, txn, done, &mut Vec::new());
        }
    }

    /// `outer`: the compares of the surrounding transactions.
    fn note_txn<'a>(&mut self, cuts: &[Bytes], txn: &'a TxnRequest, done: &TxnResponse, outer: &mut Vec<&'a Compare>) {
        let own = outer.len();
        outer.extend(&txn.compare);
        let branch = if done.succeeded { &txn.success } else { &txn.failure };
        for (op, response) in branch.iter().zip(&done.responses) {
            match (&op.request, &response.response) {
                (Some(Op::RequestTxn(nested)), Some(OpResponse::ResponseTxn(done))) => {
                    self.note_txn(cuts, nested, done, outer);
                }
                (Some(op), _) => outer.iter().for_each(|compare| self.note_pair(cuts, compare, op)),
                (None, _) => {}
            }
        }
        outer.truncate(own);
    }

    fn note_pair(&mut self, cuts: &[Bytes], compare: &Compare, op: &Op) {
        let (key, range_end) = match op {
            Op::RequestRange(range) => (&range.key, &range.range_end),
            Op::RequestPut(put) => (&put.key, &Bytes::new()),
            Op::RequestDeleteRange(delete) => (&delete.key, &delete.range_end),
            Op::RequestTxn(_) => return,
        };
        let both = (regions(cuts, &compare.key, &compare.range_end), regions(cuts, key, range_end));
        let (Some(compared), Some(touched)) = both else { return };
        let Ok(target) = CompareTarget::try_from(compare.target) else { return };
        let apart = compared != touched || compared.0 != compared.1;
        for (operation, _) in OPERATIONS.iter().filter(|(_, is)| is(op)) {
            self.seen.insert(Pair { target, over_range: !compare.range_end.is_empty(), operation, apart });
        }
    }

    /// Pairs that never occurred.
    fn missing(&self) -> Vec<Pair> {
        let kinds = TARGETS.into_iter().flat_map(|target| [(target, false), (target, true)]);
        let pairs = kinds.flat_map(|(target, over_range)| {
            let both = move |operation| [false, true].map(|apart| Pair { target, over_range, operation, apart });
            OPERATIONS.iter().flat_map(move |(operation, _)| both(*operation))
        });
        pairs.filter(|pair| !self.seen.contains(pair)).collect()
    }
}

/// The first and the last region of a range; none if the range is empty.
fn regions(cuts: &[Bytes], key: &Bytes, range_end: &Bytes) -> Option<(usize, usize)> {
    let first = cuts.partition_point(|cut| cut <= key);
    match &range_end[..] {
        [] => Some((first, first)),
        end if is_open_ended(end) => Some((first, cuts.len())),
        end => (key < range_end).then(|| (first, cuts.partition_point(|cut| cut < end))),
    }
}

/// The pairs of a transaction that compares the version of `compared` with 0, which is true, and then runs `op`.
fn seen(cuts: &[&'static str], compared: (&'static str, &'static str), op: Op) -> Vec<String> {
    let (key, range_end) = (compared.0.into(), compared.1.into());
    let compare = Compare { key, range_end, target: CompareTarget::Version.into(), ..Compare::default() };
    let inner = TxnRequest { success: vec![RequestOp { request: Some(op) }], ..TxnRequest::default() };
    let success = vec![RequestOp { request: Some(Op::RequestTxn(inner)) }];
    let request = KvOpRequest::Txn(TxnRequest { compare: vec![compare], success, failure: Vec::new() });
    let answer = KvOpResponse::of(EtcdModel::new(Dialect::Etcd).respond(&request));
    let (mut pairs, cuts) = (Pairs::default(), cuts.iter().map(|cut| Bytes::from(*cut)).collect::<Vec<_>>());
    pairs.note(&cuts, &request, &answer);
    pairs.seen.iter().map(ToString::to_string).collect()
}

#[test]
fn a_pair_has_what_was_compared_and_what_was_done_and_where() {
    let put = || Op::RequestPut(PutRequest { key: "c".into(), ..PutRequest::default() });
    assert_eq!(seen(&[], ("a", ""), put()), ["Version of a key and put in one region"]);
    assert_eq!(seen(&["b"], ("a", ""), put()), ["Version of a key and put in several regions"]);
    assert_eq!(seen(&["b", "d"], ("b", "d"), put()), ["Version of a range and put in one region"]);
    assert_eq!(seen(&["b", "d"], ("b", "\0"), put()), ["Version of a range and put in several regions"]);
    assert_eq!(seen(&["b"], ("d", "a"), put()), [""; 0], "a range without keys");
    let delete = |range_end: &'static str, prev_kv| {
        Op::RequestDeleteRange(DeleteRangeRequest { key: "a".into(), range_end: range_end.into(), prev_kv })
    };
    assert_eq!(seen(&["b"], ("a", ""), delete("b", false)), ["Version of a key and delete of a range in one region"]);
    let told = seen(&["b"], ("a", ""), delete("c", true));
    assert_eq!(told, ["Version of a key and delete of a range that tells what was there in several regions"]);
}

/// Checks the first 20,000 requests of a seed, in a cluster of three regions.
#[test]
fn every_compare_meets_every_operation() {
    let (mut pairs, mut requests) = (Pairs::default(), 0);
    let cuts = ["a0", "d"].map(Bytes::from);
    for number in 0.. {
        let mut model = EtcdModel::starting_at(Dialect::Etcd, ORIGIN, NEVER_COMPACTED);
        LEASES.into_iter().for_each(|lease| model.grant(lease));
        for request in RequestProgram::draw(4, number, &shape()).requests {
            let answer = KvOpResponse::of(model.respond(&request));
            pairs.note(&cuts, &request, &answer);
            requests += 1;
        }
        if requests >= 20_000 {
            break;
        }
    }
    let missing: Vec<String> = pairs.missing().iter().map(ToString::to_string).collect();
    assert!(missing.is_empty(), "never tried:\n{}", missing.join("\n"));
}
