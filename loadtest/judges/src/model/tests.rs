//! Compares the model with answers written by hand, based on etcd's documentation and behaviour.

use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::range_request::SortTarget;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use super::etcd_error::{
    COMPACTED, DUPLICATE_KEY, EMPTY_KEY, FUTURE, INVALID_SORT, KEY_NOT_FOUND, LEASE_NOT_FOUND, LEASE_PROVIDED,
    TOO_MANY_OPS, VALUE_PROVIDED,
};
use super::{Dialect, EtcdModel, ModelError, ModelReply, RangeReply, TxnReply};
use crate::KvOpRequest;

const VERSION: i32 = 0;
const CREATE: i32 = 1;
const MOD: i32 = 2;
const VALUE: i32 = 3;
const LEASE: i32 = 4;
const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;
const NOT_EQUAL: i32 = 3;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn get(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..RangeRequest::default() }
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false }
}

fn get_op(key: &str) -> RequestOp {
    RequestOp { request: Some(Op::RequestRange(get(key, ""))) }
}

fn put_op(key: &str, value: &str) -> RequestOp {
    RequestOp { request: Some(Op::RequestPut(put(key, value))) }
}

fn delete_op(key: &str, range_end: &str) -> RequestOp {
    RequestOp { request: Some(Op::RequestDeleteRange(delete(key, range_end))) }
}

fn nested(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    RequestOp { request: Some(Op::RequestTxn(TxnRequest { compare, success, failure })) }
}

fn then(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

fn key_value(key: &str, value: &str, create: i64, modified: i64, version: i64) -> KeyValue {
    KeyValue {
        key: bytes(key),
        value: bytes(value),
        create_revision: create,
        mod_revision: modified,
        version,
        lease: 0,
    }
}

/// A store at revision 1, with short functions for requests.
struct Store(EtcdModel);

impl Store {
    fn new() -> Self {
        Self(EtcdModel::new(Dialect::Etcd))
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        match self.try_put(put(key, value)) {
            Ok((revision, _)) => revision,
            Err(refusal) => panic!("{refusal:?}"),
        }
    }

    fn try_put(&mut self, request: PutRequest) -> Result<(i64, Option<KeyValue>), ModelError> {
        match self.0.respond(&KvOpRequest::Put(request))? {
            ModelReply::Put { revision, prev_kv } => Ok((revision, prev_kv)),
            other => panic!("{other:?}"),
        }
    }

    fn delete(&mut self, request: DeleteRangeRequest) -> (i64, i64, Vec<KeyValue>) {
        match self.0.respond(&KvOpRequest::DeleteRange(request)) {
            Ok(ModelReply::DeleteRange { revision, deleted, prev_kvs }) => (revision, deleted, prev_kvs),
            other => panic!("{other:?}"),
        }
    }

    fn try_get(&mut self, request: RangeRequest) -> Result<RangeReply, ModelError> {
        match self.0.respond(&KvOpRequest::Range(request))? {
            ModelReply::Range(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    fn get(&mut self, request: RangeRequest) -> RangeReply {
        self.try_get(request).unwrap_or_else(|refusal| panic!("{refusal:?}"))
    }

    /// Keys of an answer, and whether there are more.
    fn keys(&mut self, request: RangeRequest) -> (String, bool) {
        let reply = self.get(request);
        let keys = (0..reply.returned).map(|at| String::from_utf8(reply.shown(at).key.to_vec()).unwrap());
        (keys.collect::<Vec<_>>().join(" "), reply.more)
    }

    fn try_txn(&mut self, request: TxnRequest) -> Result<TxnReply, ModelError> {
        match self.0.respond(&KvOpRequest::Txn(request))? {
            ModelReply::Txn(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    fn txn(&mut self, request: TxnRequest) -> TxnReply {
        self.try_txn(request).unwrap_or_else(|refusal| panic!("{refusal:?}"))
    }

    fn compact(&mut self, revision: i64) -> Result<i64, ModelError> {
        match self.0.respond(&KvOpRequest::Compact(CompactionRequest { revision, physical: false }))? {
            ModelReply::Compact { revision } => Ok(revision),
            other => panic!("{other:?}"),
        }
    }

    fn holds(&mut self, key: &str, range_end: &str, target: i32, result: i32, union: TargetUnion) -> bool {
        let (key, range_end) = (bytes(key), bytes(range_end));
        let compare = Compare { result, target, key, range_end, target_union: Some(union) };
        self.txn(TxnRequest { compare: vec![compare], ..TxnRequest::default() }).succeeded
    }
}

#[test]
fn a_key_counts_its_changes_within_one_life() {
    let mut store = Store::new();
    assert_eq!(store.get(get("a", "")).revision, 1);
    assert_eq!([store.put("a", "x"), store.put("b", ""), store.put("a", "x")], [2, 3, 4]);
    assert_eq!(store.0.get(b"a"), Some(key_value("a", "x", 2, 4, 2)));

    assert_eq!(store.delete(delete("a", "")), (5, 1, vec![]));
    assert_eq!(store.0.get(b"a"), None);
    store.put("a", "y");
    assert_eq!(store.0.get(b"a"), Some(key_value("a", "y", 6, 6, 1)));
    let before = RangeRequest { revision: 4, ..get("a", "") };
    assert_eq!(store.get(before).shown(0), key_value("a", "x", 2, 4, 2));
    let between = RangeRequest { revision: 5, ..get("a", "") };
    let reply = store.get(between);
    assert_eq!((reply.revision, reply.count, reply.returned), (6, 0, 0));
}

#[test]
fn put_shows_and_keeps_what_was_before() {
    let mut store = Store::new();
    store.0.grant(7);
    assert_eq!(store.try_put(PutRequest { prev_kv: true, ..put("a", "x") }), Ok((2, None)));
    assert_eq!(store.try_put(PutRequest { lease: 7, ..put("a", "y") }), Ok((3, None)));
    let kept = PutRequest { ignore_value: true, ignore_lease: true, prev_kv: true, ..put("a", "") };
    let before = KeyValue { lease: 7, ..key_value("a", "y", 2, 3, 2) };
    assert_eq!(store.try_put(kept), Ok((4, Some(before))));
    assert_eq!(store.0.get(b"a"), Some(KeyValue { lease: 7, ..key_value("a", "y", 2, 4, 3) }));
    store.try_put(PutRequest { ignore_value: true, ..put("a", "") }).unwrap();
    assert_eq!(store.0.get(b"a"), Some(key_value("a", "y", 2, 5, 4)), "the lease is gone");

    for (request, refusal) in [
        (put("", ""), EMPTY_KEY),
        (PutRequest { ignore_value: true, ..put("a", "v") }, VALUE_PROVIDED),
        (PutRequest { ignore_lease: true, lease: 7, ..put("a", "v") }, LEASE_PROVIDED),
        (PutRequest { lease: 8, ..put("a", "v") }, LEASE_NOT_FOUND),
        (PutRequest { ignore_value: true, ..put("b", "") }, KEY_NOT_FOUND),
        (PutRequest { ignore_lease: true, ..put("b", "") }, KEY_NOT_FOUND),
        (PutRequest { ignore_value: true, lease: 8, ..put("b", "") }, LEASE_NOT_FOUND),
    ] {
        assert_eq!(store.try_put(request.clone()), Err(refusal), "{request:?}");
    }
    assert_eq!(store.0.revision(), 5);
}

#[test]
fn a_delete_takes_one_revision_if_it_finds_anything() {
    let mut store = Store::new();
    for key in ["a", "b", "c", "d"] {
        store.put(key, key);
    }
    assert_eq!(store.delete(delete("x", "")), (5, 0, vec![]));
    assert_eq!(store.delete(delete("c", "b")), (5, 0, vec![]), "the range is empty");
    let prev_kvs = vec![key_value("b", "b", 3, 3, 1), key_value("c", "c", 4, 4, 1)];
    assert_eq!(store.delete(DeleteRangeRequest { prev_kv: true, ..delete("b", "d") }), (6, 2, prev_kvs));
    assert_eq!(store.delete(delete("a", "\0")), (7, 2, vec![]));
    assert_eq!(store.get(get("\0", "\0")).count, 0);
}

#[test]
fn ranges_are_counted_whole_filtered_sorted_and_cut() {
    let mut store = Store::new();
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("d", "1"), ("b", "1")] {
        store.put(key, value);
    }
    let all = || get("\0", "\0");
    assert_eq!(store.keys(all()), ("a b c d".into(), false));
    assert_eq!(store.keys(get("b", "d")), ("b c".into(), false));
    assert_eq!(store.keys(get("b", "\0")), ("b c d".into(), false));
    assert_eq!(store.keys(RangeRequest { limit: 2, ..all() }), ("a b".into(), true));
    assert_eq!(store.get(RangeRequest { limit: 2, ..all() }).count, 4);
    assert_eq!(store.keys(RangeRequest { limit: 4, ..all() }), ("a b c d".into(), false));
    assert_eq!(store.keys(RangeRequest { limit: -1, ..all() }), ("a b c d".into(), false));
    assert_eq!(store.keys(RangeRequest { sort_order: 2, ..all() }), ("d c b a".into(), false));
    assert_eq!(store.keys(RangeRequest { sort_order: 1, sort_target: MOD + 1, ..all() }), ("a c d b".into(), false));
    let newest = RangeRequest { sort_order: 2, sort_target: 3, limit: 1, ..all() };
    assert_eq!(store.keys(newest), ("b".into(), true), "the whole range is sorted before the cut");
    let unordered = RangeRequest { sort_order: 0, sort_target: 4, limit: 1, ..all() };
    assert_eq!(store.keys(unordered), ("b".into(), true), "only limit + 1 keys are sorted");
    let unordered = RangeRequest { sort_order: 0, sort_target: 3, limit: 1, ..all() };
    assert_eq!(store.keys(unordered), ("a".into(), true));

    let reply = store.get(RangeRequest { sort_order: 1, sort_target: 4, limit: 1, ..all() });
    assert_eq!(reply.ties(), [0..2, 2..3, 3..4], "either of b and d may be returned");
    assert_eq!((reply.returned, reply.more, reply.count), (1, true, 4));

    let filtered = RangeRequest { min_mod_revision: 3, max_mod_revision: 5, ..all() };
    assert_eq!(store.keys(filtered.clone()), ("c d".into(), false));
    assert_eq!(store.get(filtered).count, 4, "filters do not count");
    assert_eq!(store.keys(RangeRequest { min_create_revision: 3, max_create_revision: 3, ..all() }).0, "b");
    let reply = store.get(RangeRequest { count_only: true, limit: 1, ..all() });
    assert_eq!((reply.count, reply.more, reply.returned), (4, false, 0));
    let keys = store.get(RangeRequest { keys_only: true, ..get("b", "") });
    assert_eq!(keys.shown(0), key_value("b", "", 3, 6, 2));

    for (request, refusal) in [
        (get("", ""), EMPTY_KEY),
        (RangeRequest { sort_order: 3, ..all() }, INVALID_SORT),
        (RangeRequest { sort_target: 5, ..all() }, INVALID_SORT),
        (RangeRequest { revision: 7, ..all() }, FUTURE),
    ] {
        assert_eq!(store.try_get(request.clone()), Err(refusal), "{request:?}");
    }
}

#[test]
fn compaction_moves_one_boundary_up() {
    let mut store = Store::new();
    for value in ["1", "2", "3"] {
        store.put("a", value);
    }
    assert_eq!(store.compact(0), Ok(4), "a store that was never compacted is at -1");
    assert_eq!(store.compact(0), Err(COMPACTED));
    assert_eq!(store.compact(5), Err(FUTURE));
    assert_eq!(store.compact(3), Ok(4));
    assert_eq!(store.compact(3), Err(COMPACTED));
    assert_eq!(store.try_get(RangeRequest { revision: 2, ..get("a", "") }), Err(COMPACTED));
    assert_eq!(store.get(RangeRequest { revision: 3, ..get("a", "") }).shown(0), key_value("a", "2", 2, 3, 2));
    assert_eq!(store.get(RangeRequest { revision: -5, ..get("a", "") }).shown(0).mod_revision, 4);
    assert_eq!(store.compact(4), Ok(4));
}

#[test]
fn a_transaction_sees_itself_and_takes_one_revision() {
    let mut store = Store::new();
    store.put("a", "1");
    let reply = store.txn(then(vec![
        get_op("a"),
        delete_op("x", ""),
        put_op("b", "2"),
        delete_op("a", ""),
        get_op("a"),
        get_op("b"),
        RequestOp { request: Some(Op::RequestRange(RangeRequest { revision: 2, ..get("a", "\0") })) },
    ]));
    assert_eq!((reply.revision, reply.succeeded), (3, true));
    let shown = |at: usize| match &reply.replies[at] {
        ModelReply::Range(range) => (range.revision, range.sorted.clone()),
        other => panic!("{other:?}"),
    };
    assert_eq!(shown(0), (2, vec![key_value("a", "1", 2, 2, 1)]));
    assert_eq!(reply.replies[1], ModelReply::DeleteRange { revision: 2, deleted: 0, prev_kvs: vec![] });
    assert_eq!(reply.replies[2], ModelReply::Put { revision: 3, prev_kv: None });
    assert_eq!(reply.replies[3], ModelReply::DeleteRange { revision: 3, deleted: 1, prev_kvs: vec![] });
    assert_eq!(shown(4), (3, vec![]));
    assert_eq!(shown(5), (3, vec![key_value("b", "2", 3, 3, 1)]));
    assert_eq!(shown(6), (3, vec![key_value("a", "1", 2, 2, 1)]), "an explicit revision sees only that one");

    let reply = store.txn(then(vec![delete_op("x", ""), get_op("b")]));
    assert_eq!(reply.revision, 3, "nothing changed");
}

#[test]
fn comparisons_read_the_state_before_the_transaction() {
    let mut store = Store::new();
    let is_new = |key: &str| Compare {
        result: EQUAL,
        target: VERSION,
        key: bytes(key),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    let inner = nested(vec![is_new("a")], vec![put_op("b", "new")], vec![put_op("b", "old")]);
    let reply = store.txn(then(vec![put_op("a", ""), inner]));
    assert_eq!(store.0.get(b"b").unwrap().value[..], b"new"[..]);
    let ModelReply::Txn(inner) = &reply.replies[1] else { panic!("{reply:?}") };
    assert_eq!((inner.revision, inner.succeeded), (0, true));
    assert_eq!(inner.replies, [ModelReply::Put { revision: 2, prev_kv: None }]);

    let failed = TxnRequest { compare: vec![is_new("a")], success: vec![put_op("c", "")], failure: vec![get_op("a")] };
    let reply = store.txn(failed);
    assert_eq!((reply.revision, reply.succeeded), (2, false));
}

#[test]
fn every_target_and_result_compares() {
    let mut store = Store::new();
    store.0.grant(7);
    store.put("a", "m");
    store.put("a", "n");
    store.try_put(PutRequest { lease: 7, ..put("b", "n") }).unwrap();
    let value = |text: &str| TargetUnion::Value(bytes(text));
    for (key, end, target, result, union, expected) in [
        ("a", "", VERSION, EQUAL, TargetUnion::Version(2), true),
        ("a", "", VERSION, NOT_EQUAL, TargetUnion::Version(2), false),
        ("a", "", CREATE, EQUAL, TargetUnion::CreateRevision(2), true),
        ("a", "", MOD, GREATER, TargetUnion::ModRevision(2), true),
        ("a", "", MOD, LESS, TargetUnion::ModRevision(3), false),
        ("a", "", VALUE, LESS, value("o"), true),
        ("a", "", VALUE, EQUAL, value("n"), true),
        ("b", "", LEASE, EQUAL, TargetUnion::Lease(7), true),
        ("a", "", LEASE, EQUAL, TargetUnion::Lease(0), true),
        ("a", "c", VALUE, EQUAL, value("n"), true),
        ("a", "c", VERSION, EQUAL, TargetUnion::Version(2), false),
        ("a", "\0", CREATE, GREATER, TargetUnion::CreateRevision(1), true),
        // A missing key.
        ("x", "", VERSION, EQUAL, TargetUnion::Version(0), true),
        ("x", "", MOD, LESS, TargetUnion::ModRevision(1), true),
        ("x", "z", CREATE, EQUAL, TargetUnion::CreateRevision(0), true),
        ("x", "", VALUE, EQUAL, value(""), false),
        ("x", "", VALUE, NOT_EQUAL, value("v"), false),
        // What etcd does with values that it does not know.
        ("a", "", MOD, GREATER, TargetUnion::Version(9), true),
        ("a", "", MOD, 4, TargetUnion::ModRevision(9), true),
        ("a", "", 5, EQUAL, TargetUnion::ModRevision(9), true),
        ("a", "", 5, GREATER, TargetUnion::ModRevision(0), false),
    ] {
        assert_eq!(store.holds(key, end, target, result, union.clone()), expected, "{key} {target} {result} {union:?}");
    }
}

#[test]
fn a_transaction_is_refused_as_a_whole() {
    let mut store = Store::new();
    store.put("a", "1");
    store.compact(2).unwrap();
    let range = |revision| RequestOp { request: Some(Op::RequestRange(RangeRequest { revision, ..get("a", "") })) };
    let keep = |key: &str, lease| RequestOp {
        request: Some(Op::RequestPut(PutRequest { ignore_value: true, lease, ..put(key, "") })),
    };
    let many = |count| vec![get_op("a"); count];
    for (ops, refusal) in [
        (vec![put_op("b", ""), range(3)], FUTURE),
        (vec![put_op("b", ""), range(1)], COMPACTED),
        (vec![put_op("b", ""), range(-1)], COMPACTED),
        (vec![put_op("b", ""), keep("c", 0)], KEY_NOT_FOUND),
        (vec![range(3), keep("c", 0)], FUTURE),
        (vec![keep("c", 0), range(3)], KEY_NOT_FOUND),
        (vec![keep("c", 9)], LEASE_NOT_FOUND),
        (vec![keep("a", 9)], LEASE_NOT_FOUND),
        (vec![nested(vec![], vec![range(3)], vec![])], FUTURE),
        (vec![get_op("")], EMPTY_KEY),
        (vec![RequestOp { request: None }], KEY_NOT_FOUND),
        (many(129), TOO_MANY_OPS),
        ([vec![nested(vec![], many(2), vec![])], many(126)].concat(), TOO_MANY_OPS),
        (vec![put_op("b", ""), put_op("b", "")], DUPLICATE_KEY),
        (vec![delete_op("a", "c"), put_op("b", "")], DUPLICATE_KEY),
        (vec![put_op("b", ""), delete_op("b", "")], DUPLICATE_KEY),
        (vec![nested(vec![], vec![put_op("b", "")], vec![]), put_op("b", "")], DUPLICATE_KEY),
        (vec![nested(vec![], vec![], vec![delete_op("b", "")]), put_op("b", "")], DUPLICATE_KEY),
    ] {
        assert_eq!(store.try_txn(then(ops.clone())), Err(refusal), "{ops:?}");
    }
    assert_eq!((store.0.revision(), store.0.get(b"b")), (2, None));
    let untaken = TxnRequest { failure: vec![range(9)], ..then(vec![]) };
    assert_eq!(store.txn(untaken).revision, 2, "only the branch that runs reads");
    let untaken = TxnRequest { failure: vec![put_op("", "")], ..then(vec![]) };
    assert_eq!(store.try_txn(untaken), Err(EMPTY_KEY), "both branches are checked");
    let budget = [vec![nested(vec![], many(2), vec![])], many(125)].concat();
    assert_eq!(store.txn(then(budget)).replies.len(), 126);
}

#[test]
fn keys_that_are_not_changed_twice_pass() {
    let mut store = Store::new();
    store.put("a", "1");
    for ops in [
        vec![delete_op("a", "c"), delete_op("b", "d")],
        vec![delete_op("c", "a"), put_op("b", "")],
        vec![nested(vec![], vec![put_op("a", "")], vec![put_op("a", "")])],
        vec![nested(vec![], vec![put_op("a", "")], vec![delete_op("a", "")])],
        // etcd misses this: the delete is in a later nested transaction.
        vec![nested(vec![], vec![put_op("a", "")], vec![]), nested(vec![], vec![delete_op("a", "")], vec![])],
    ] {
        assert!(store.try_txn(then(ops.clone())).is_ok(), "{ops:?}");
    }
    assert_eq!(store.0.get(b"a"), None);
}

#[test]
fn an_old_etcd_checks_puts_first_and_shows_leases_with_keys() {
    let keep = PutRequest { ignore_value: true, lease: 9, ..put("absent", "") };
    let ops = [RangeRequest { revision: 9, ..get("a", "") }].map(Op::RequestRange);
    let ops = ops.into_iter().chain([Op::RequestPut(keep)]).map(|op| RequestOp { request: Some(op) });
    let request = then(ops.collect());
    for (dialect, refusal, lease) in
        [(Dialect::Braid, FUTURE, 7), (Dialect::Etcd, FUTURE, 0), (Dialect::OldEtcd, KEY_NOT_FOUND, 7)]
    {
        let mut store = Store(EtcdModel::new(dialect));
        store.0.grant(7);
        store.0.respond(&KvOpRequest::Put(PutRequest { lease: 7, ..put("a", "1") })).unwrap();
        assert_eq!(store.try_txn(request.clone()), Err(refusal), "{dialect:?}");
        let keys = RangeRequest { keys_only: true, ..get("a", "") };
        assert_eq!(store.get(keys.clone()).shown(0).lease, lease, "{dialect:?}");
        let sorted = RangeRequest { sort_target: SortTarget::Value.into(), ..keys };
        assert_eq!(store.get(sorted).shown(0).lease, 7, "{dialect:?}");
    }
}

#[test]
fn a_delete_without_an_end_may_meet_a_put() {
    let mut store = Store::new();
    store.put("b", "1");
    assert_eq!(store.txn(then(vec![delete_op("a", "\0"), put_op("b", "2")])).revision, 3);
    assert_eq!(store.0.get(b"b"), Some(key_value("b", "2", 3, 3, 1)));
    assert_eq!(store.try_txn(then(vec![delete_op("a", "c"), put_op("b", "2")])), Err(DUPLICATE_KEY));
}

#[test]
fn an_older_view_answers_as_the_store_did_then() {
    let mut store = Store::new();
    store.put("a", "1");
    store.put("a", "2");
    let mut then = Store(store.0.as_of(2));
    assert_eq!(then.get(get("a", "")).shown(0), key_value("a", "1", 2, 2, 1));
    assert_eq!(then.get(get("a", "")).revision, 2);
}

#[test]
fn a_put_keeps_nothing_of_a_key_that_its_transaction_has_deleted() {
    let mut store = Store::new();
    store.put("a", "1");
    let keep = RequestOp { request: Some(Op::RequestPut(PutRequest { ignore_value: true, ..put("a", "") })) };
    assert_eq!(store.try_txn(then(vec![delete_op("a", "\0"), keep])), Err(KEY_NOT_FOUND));
    assert_eq!(store.0.get(b"a"), Some(key_value("a", "1", 2, 2, 1)));
}

#[test]
fn events_follow_the_operations_also_if_a_key_changes_twice() {
    let mut model = EtcdModel::new(Dialect::Etcd);
    model.advance_to(9);
    let twice = KvOpRequest::Txn(then(vec![put_op("b", "1"), put_op("a", "1"), put_op("b", "2")]));
    assert_eq!(model.respond(&twice), Err(DUPLICATE_KEY));
    model.execute(&twice).unwrap();
    let events: Vec<_> = model.events(10).into_iter().map(|event| (event.prev_kv, event.kv.unwrap())).collect();
    let (a, b) = (key_value("a", "1", 10, 10, 1), key_value("b", "1", 10, 10, 1));
    assert_eq!(events, [(None, b.clone()), (None, a), (Some(b), key_value("b", "2", 10, 10, 2))]);
    assert!(model.events(9).is_empty());
}
