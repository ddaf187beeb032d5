//! The cost of an evaluation does not grow with the number of keys in a range.

use std::cell::Cell;

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::{Compare, TxnRequest};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{Change, region_response};
use bytes::Bytes;

use super::script::request;
use crate::eval::{EvalContext, EvalOutcome, EvalRequest, ReadBudget, deciding_keys, evaluate};
use crate::overlay::Overlay;
use crate::record::Record;
use crate::view::tests::model::ModelView;
use crate::view::{BaseView, Damaged, FoundRecord, OverlayView, Visit};

/// Counts the records that are read.
struct CountingView<'a>(&'a ModelView, Cell<usize>);

impl CountingView<'_> {
    fn walk_counted(&self, visit: Visit<'_>, walk: &dyn Fn(Visit<'_>) -> Result<(), Damaged>) -> Result<(), Damaged> {
        walk(&mut |key, record| {
            self.1.set(self.1.get() + 1);
            visit(key, record)
        })
    }
}

impl BaseView for CountingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.1.set(self.1.get() + 1);
        self.0.get(key)
    }

    /// Counts as one.
    fn find_many(&self, keys: &[Bytes]) -> Result<Vec<Option<FoundRecord>>, Damaged> {
        self.1.set(self.1.get() + 1);
        keys.iter().map(|key| self.0.find(key)).collect()
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.walk_counted(visit, &|visit| self.0.scan(range, visit))
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        self.0.count(range, except)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        self.walk_counted(visit, &|visit| self.0.scan_at(range, revision, visit))
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        self.0.count_at(range, revision)
    }
}

fn filled(keys: i64) -> ModelView {
    let mut model = ModelView::default();
    let key = |n| user_key(format!("k{n:06}").as_bytes());
    let change = |n| Change { key: key(n), create_revision: 2, version: 1 + n % 3, ..Change::default() };
    model.apply(2, &(0..keys).map(change).collect::<Vec<_>>());
    model
}

#[test]
fn limits_and_counts_read_the_same_of_many_keys_as_of_few() {
    let records_read = |text: &str, keys: i64| {
        let model = filled(keys);
        let base = CountingView(&model, Cell::new(0));
        let context = EvalContext { max_seen_revision: 2, max_seen_is_fresh: true, ..EvalContext::default() };
        let done = evaluate(&request(text), &OverlayView { overlay: &Overlay::default(), base: &base }, &context);
        assert!(matches!(done, Ok(EvalOutcome::Read { .. } | EvalOutcome::Write { .. })), "{text}: {done:?}");
        base.1.get()
    };
    for (text, most) in [
        ("get .. limit=5", 6),
        ("get .. count", 0),
        ("get .. rev=2 limit=5", 6),
        ("txn { then put k 1 ; get .. limit=5 ; get .. count }", 7),
        ("txn { then put k 1 ; txn { then get .. limit=5 keys } }", 7),
        ("txn { then del k000000 ; get .. limit=5 }", 8),
    ] {
        let (few, many) = (records_read(text, 50), records_read(text, 5_000));
        assert!(few == many && many <= most, "{text}: {few} records of 50, {many} of 5000");
    }
}

#[test]
fn the_keys_that_a_transaction_changes_are_looked_up_together() {
    let (model, mut overlay) = (filled(64), Overlay::default());
    overlay.push(1, 2, &[Change { key: user_key(b"k000005"), delete: true, ..Change::default() }]);
    let ops: Vec<_> =
        (0..128).map(|n| if n % 2 == 0 { format!("del k{n:06}") } else { format!("put k{n:06} 1") }).collect();
    let txn = request(&format!("txn {{ then del a..b ; {} }}", ops.join(" ; ")));
    let base = CountingView(&model, Cell::new(0));
    let done = evaluate(
        &txn,
        &OverlayView { overlay: &overlay, base: &base },
        &EvalContext { max_seen_revision: 2, ..EvalContext::default() },
    );
    let Ok(EvalOutcome::Write { changes, depends_on, .. }) = done else { panic!("{done:?}") };
    let superseding = changes.iter().filter(|change| change.supersedes == 2).count();
    assert_eq!((base.1.get(), changes.len(), superseding, depends_on), (1, 96, 63, Some(1)));
}

#[test]
fn a_few_keys_decide_a_compare_like_all_of_them() {
    let model = filled(30);
    let key = |n: i64| user_key(format!("k{n:06}").as_bytes());
    let holds = |model: &ModelView, compare: &Compare| {
        let txn = EvalRequest::Txn(TxnRequest { compare: vec![compare.clone()], ..TxnRequest::default() });
        let view = OverlayView { overlay: &Overlay::default(), base: model };
        let Ok(EvalOutcome::Read { response: region_response::Result::Txn(answer), .. }) =
            evaluate(&txn, &view, &EvalContext::default())
        else {
            panic!("{compare:?} is decided")
        };
        answer.succeeded
    };
    let mut outcomes = [0; 2];
    for (start, end) in [(0, 30), (3, 4), (4, 6), (11, 25), (40, 50)] {
        for result in [CompareResult::Equal, CompareResult::NotEqual, CompareResult::Greater, CompareResult::Less] {
            for version in 0..5 {
                let compare = Compare {
                    result: result.into(),
                    target: CompareTarget::Version.into(),
                    key: Bytes::from(format!("k{start:06}")),
                    range_end: Bytes::from(format!("k{end:06}")),
                    target_union: Some(TargetUnion::Version(version)),
                };
                // As if the range belonged to two regions.
                let mut few = ModelView::default();
                for (start, end) in [(start, end.min(14)), (start.max(14), end)] {
                    let part = KeyRange { start: key(start), end: key(end) };
                    let view = OverlayView { overlay: &Overlay::default(), base: &model };
                    let found =
                        deciding_keys(&view, &compare, &part, &ReadBudget::new(40)).expect("readable").expect("few");
                    assert!(found.len() <= 1, "{found:?}");
                    for kv in found {
                        let key = user_key(&kv.key);
                        few.keys.insert(key.clone(), model.keys[&key].clone());
                    }
                }
                let expected = holds(&model, &compare);
                assert_eq!(holds(&few, &compare), expected, "{compare:?}");
                outcomes[usize::from(expected)] += 1;
            }
        }
    }
    assert!(outcomes.iter().all(|count| *count > 10), "{outcomes:?}");
}

/// The budget for a transaction that puts `writes` keys and then runs `each` with a range around each of them, rounded up to a power of
/// two.
fn budget_needed(writes: usize, each: &str) -> usize {
    let puts = (0..writes).map(|n| format!("put w{n:05} 1"));
    let reads = (0..writes).map(|n| format!("{} ; ", each.replace('#', &format!("w{n:05}"))));
    let text =
        format!("txn {{ then {} ; {} put z 1 }}", puts.collect::<Vec<_>>().join(" ; "), reads.collect::<String>());
    let (request, model) = (request(&text), filled(10));
    let view = OverlayView { overlay: &Overlay::default(), base: &model };
    let fits = |records_read_max: &usize| {
        let context = EvalContext {
            max_seen_revision: 2,
            max_seen_is_fresh: true,
            records_read_max: *records_read_max,
            ..EvalContext::default()
        };
        matches!(evaluate(&request, &view, &context), Ok(EvalOutcome::Write { .. }))
    };
    (0..24).map(|power| 1 << power).find(fits).expect("one of them is enough")
}

#[test]
fn a_range_of_a_transaction_looks_at_what_was_written_there_and_not_elsewhere() {
    for each in ["get #..#~", "get #..#~ limit=1", "del #..#~"] {
        let (few, many) = (budget_needed(40, each), budget_needed(640, each));
        assert!(many <= 16 * few, "{each}: {few} records for 40 keys, {many} for 640");
    }
    let (few, many) = (budget_needed(40, "get w..x"), budget_needed(160, "get w..x"));
    assert!(many >= 16 * few, "each range reads all of them: {few}, {many}");
}

#[test]
fn evaluation_over_read_budget_is_too_large() {
    let model = filled(50);
    let outcome = |text: &str, records_read_max| {
        let view = OverlayView { overlay: &Overlay::default(), base: &model };
        let context =
            EvalContext { max_seen_revision: 2, max_seen_is_fresh: true, records_read_max, ..EvalContext::default() };
        evaluate(&request(text), &view, &context).expect("readable")
    };
    for text in [
        "txn { then put a 1 ; get k..l }",
        "txn { then put a 1 ; get k..l sort=mod:desc limit=1 }",
        "txn { if ver(k..l)!=9 then put a 1 }",
        "txn { then put a 1 ; txn { then get k..l } }",
    ] {
        assert_eq!(outcome(text, 49), EvalOutcome::TooLarge, "{text}");
        assert!(matches!(outcome(text, 52), EvalOutcome::Write { .. }), "{text}");
    }
    // Nobody knows how much history has to be skipped.
    assert_eq!(outcome("txn { then put a 1 ; get k..l rev=2 }", 1_000_000), EvalOutcome::TooLarge);
    assert!(matches!(outcome("txn { then put a 1 ; get k000001 rev=2 }", 10), EvalOutcome::Write { .. }));
}
