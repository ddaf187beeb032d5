//! The data read for a transaction leads to the same outcome as the whole state.

use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op,
};
use braid_proto::pb::{Change, region_response};
use braid_scripts::rng::TestRng;
use braid_store_core::eval::{self, EvalContext, EvalOutcome, EvalRequest, ReadBudget, deciding_keys};
use braid_store_core::overlay::Overlay;
use braid_store_core::view::OverlayView;

use super::super::delete_range::deletes;
use super::super::plan::{ReadKind, TxnPlan};
use super::*;

/// A key and, for a range, its end.
fn some_keys(random: &mut TestRng) -> (Bytes, Bytes) {
    let (a, b) = (b'a' + random.below(8) as u8, b'a' + random.below(9) as u8);
    match random.below(3) {
        0 => (vec![a].into(), Bytes::new()),
        _ => (vec![a.min(b)].into(), vec![a.max(b) + 1].into()),
    }
}

fn some_value(random: &mut TestRng) -> Bytes {
    ["", "x", "x", "y"][random.below(4) as usize].into()
}

fn some_compare(random: &mut TestRng) -> Compare {
    let (key, range_end) = some_keys(random);
    let (target, union) = match random.below(3) {
        0 => (0, TargetUnion::Version(random.below(3) as i64)),
        _ => (3, TargetUnion::Value(some_value(random))),
    };
    Compare { key, range_end, target, result: random.below(4) as i32, target_union: Some(union) }
}

fn some_op(random: &mut TestRng, depth: u64) -> RequestOp {
    let (key, range_end) = some_keys(random);
    let op = match random.below(4 + depth) {
        0 => Op::RequestPut(PutRequest {
            key,
            value: some_value(random),
            prev_kv: random.below(2) == 0,
            ignore_value: random.below(8) == 0,
            ..PutRequest::default()
        }),
        1 => Op::RequestRange(RangeRequest {
            key,
            keys_only: random.below(3) == 0,
            count_only: random.below(5) == 0,
            ..RangeRequest::default()
        }),
        2 | 3 => Op::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: random.below(3) == 0 }),
        _ => Op::RequestTxn(some_txn(random, depth - 1)),
    };
    RequestOp { request: Some(op) }
}

fn some_txn(random: &mut TestRng, depth: u64) -> TxnRequest {
    let compare = (0..random.below(3)).map(|_| some_compare(random)).collect();
    let [success, failure] = [(); 2].map(|()| (0..=random.below(2)).map(|_| some_op(random, depth)).collect());
    TxnRequest { compare, success, failure }
}

/// The complete state.
struct Whole(BTreeMap<Bytes, Record>);

impl Whole {
    fn of(kvs: &[KeyValue]) -> Self {
        Self(kvs.iter().map(|kv| (user_key(&kv.key), record(kv.clone()))).collect())
    }
}

impl BaseView for Whole {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        _ = within(&self.0, range).try_for_each(|(key, record)| visit(key, record));
        Ok(())
    }

    fn count(&self, range: &KeyRange, _: &[&[u8]]) -> Result<u64, Damaged> {
        Ok(within(&self.0, range).count() as u64)
    }

    fn scan_at(&self, range: &KeyRange, _: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        self.scan(range, visit)
    }

    fn count_at(&self, range: &KeyRange, _: i64) -> Result<u64, Damaged> {
        self.count(range, &[])
    }
}

fn evaluated(txn: &EvalRequest, state: &dyn BaseView) -> EvalOutcome {
    let context =
        EvalContext { max_seen_revision: 9, max_seen_is_fresh: true, defers_ranges: true, ..EvalContext::default() };
    let done = eval::evaluate(txn, &OverlayView { overlay: &Overlay::default(), base: state }, &context);
    done.unwrap_or_else(|why| panic!("{txn:?}: {why}"))
}

/// The responses of regions split at `cuts` to a transaction that locks them and, if `late`, to the reads that they have left to the
/// coordinator.
fn locked(plan: &TxnPlan, kvs: &[KeyValue], cuts: &[&'static str], late: bool) -> TxnReadSet {
    let mut read = TxnReadSet::default();
    let cuts = cuts.iter().map(|key| user_key(key.as_bytes()));
    let bounds: Vec<Bytes> = [Bytes::new()].into_iter().chain(cuts).chain([Bytes::new()]).collect();
    for planned in &plan.reads {
        for bounds in bounds.windows(2) {
            let here = planned.span.intersect(&KeyRange { start: bounds[0].clone(), end: bounds[1].clone() });
            if here.is_empty() {
                continue;
            }
            let inside: Vec<_> = kvs.iter().filter(|kv| here.contains(&user_key(&kv.key))).cloned().collect();
            let count = inside.len() as i64;
            let found = match &planned.kind {
                ReadKind::Compare(compare) if late => {
                    read.add_compare_result(compare, &here, compare_keys(compare, inside));
                    continue;
                }
                ReadKind::Compare(compare) => {
                    let view = OverlayView { overlay: &Overlay::default(), base: &Whole::of(kvs) };
                    let found = deciding_keys(&view, compare, &here, &ReadBudget::new(100));
                    found.expect("all is known").expect("there are few keys")
                }
                ReadKind::Keys => inside.into_iter().map(|kv| KeyValue { value: Bytes::new(), ..kv }).collect(),
                ReadKind::Records => inside,
                ReadKind::Count => Vec::new(),
            };
            read.add(&PlannedRead { span: here, kind: planned.kind.clone() }, found, count);
        }
    }
    read
}

/// Replaces the stand-ins by the keys of their segments.
fn listed(evaluated: EvalOutcome, segments: &DeleteSegments, kvs: &[KeyValue]) -> EvalOutcome {
    let EvalOutcome::Write { changes, mut response, depends_on: rests_on } = evaluated else { return evaluated };
    let inside =
        |span: &KeyRange| kvs.iter().filter(|kv| span.contains(&user_key(&kv.key))).cloned().collect::<Vec<_>>();
    let writes = segments.expand(changes, &mut response).expect("few keys");
    let mut changes: BTreeMap<u32, Change> = writes.subs.into_iter().zip(writes.changes).collect();
    for wipe in writes.wipes {
        let delete = |kv: KeyValue| Change {
            key: user_key(&kv.key),
            supersedes: kv.mod_revision,
            delete: true,
            ..Change::default()
        };
        changes.extend(
            (wipe.first_sub..).zip(inside(&KeyRange { start: wipe.start, end: wipe.end }).into_iter().map(delete)),
        );
    }
    for (_, delete) in deletes(&mut response) {
        let keys = |kv: &KeyValue| segments.find(&user_key(&kv.key)).map_or_else(|| vec![kv.clone()], inside);
        delete.prev_kvs = delete.prev_kvs.iter().flat_map(keys).collect();
    }
    EvalOutcome::Write { changes: changes.into_values().collect(), response, depends_on: rests_on }
}

#[test]
fn what_locks_answer_decides_a_transaction_as_the_whole_state_does() {
    let mut random = TestRng::new(1);
    let mut taken = [0; 2];
    for _ in 0..20_000 {
        let mut kvs: Vec<KeyValue> = Vec::new();
        for key in b'a'..b'i' {
            let (version, value) = (1 + random.below(2) as i64, some_value(&mut random));
            let kv = KeyValue { key: vec![key].into(), value, create_revision: 2, mod_revision: 3, version, lease: 0 };
            kvs.extend((random.below(3) > 0).then_some(kv));
        }
        let txn = some_txn(&mut random, 2);
        let ranges = txn.compare.iter().any(|compare| compare.target == 3 && !compare.range_end.is_empty());
        let txn = EvalRequest::Txn(txn);
        let expected = evaluated(&txn, &Whole::of(&kvs));
        for (cuts, late) in [(&[][..], false), (&["c", "f"], false), (&["c", "f"], true)] {
            let read = locked(&TxnPlan::of(&txn), &kvs, cuts, late);
            assert_eq!(listed(evaluated(&txn, &read), &read.segments, &kvs), expected, "{txn:?} on {kvs:?}");
        }
        if let (true, EvalOutcome::Write { response: region_response::Result::Txn(answer), .. }) = (ranges, &expected) {
            taken[usize::from(answer.succeeded)] += 1;
        }
    }
    assert!(taken.iter().all(|branch| *branch > 500), "values of ranges were compared before {taken:?} writes");
}

#[test]
fn what_was_not_read_is_no_empty_answer() {
    let range = |start: &str, end: &str| KeyRange::user(start.as_bytes(), end.as_bytes());
    let compare = |key: &str, end: &str| Compare {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        target: 3,
        ..Compare::default()
    };
    let mut read = TxnReadSet::default();
    let reads = [
        (range("a", "c"), ReadKind::Records),
        // As two regions return it.
        (range("m", "p"), ReadKind::Count),
        (range("p", "t"), ReadKind::Count),
        (range("m", "p"), ReadKind::Compare(compare("m", "t"))),
    ];
    for (span, kind) in reads {
        read.add(&PlannedRead { span, kind }, Vec::new(), 1);
    }
    let on = &mut |_: &Bytes, _: &Record| std::ops::ControlFlow::Continue(());
    assert_eq!(read.get(&user_key(b"b")), Ok(None));
    assert_eq!(read.scan(&range("a", "c"), on), Ok(()));
    assert_eq!(read.scan(&range("m", "t"), on), Ok(()));
    for unread in [
        read.get(&user_key(b"c")).map(|_| ()),
        read.get(&user_key(b"n")).map(|_| ()),
        read.scan(&range("b", "d"), on),
        read.scan(&range("n", "u"), on),
        read.known_compare(&compare("m", "t")).map(|_| ()),
        read.known_compare(&compare("m", "p")).map(|_| ()),
    ] {
        assert!(unread.is_err());
    }
    read.add_compare_result(&compare("m", "t"), &range("p", "t"), RangeCompare::Holds);
    assert_eq!(read.known_compare(&compare("m", "t")), Ok(Some(RangeCompare::Holds)));
}
