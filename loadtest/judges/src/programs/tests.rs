//! Tests programs, their comparison and their shrinking without a server.

use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, ResponseHeader};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use super::{LEASES, ORIGIN, ProgramBase, ProgramShape, RequestProgram, compare, shrink};
use crate::model::{Dialect, EtcdModel, is_open_ended};
use crate::{KvOpRequest, KvOpResponse};

mod pairs;

fn shape() -> ProgramShape {
    ProgramShape {
        length: 40,
        dialect: Dialect::Etcd,
        unknown_sorts: true,
        leases: true,
        compactions: true,
        physical: true,
        serializable: true,
    }
}

#[test]
fn a_seed_names_its_programs() {
    assert_eq!(RequestProgram::draw(1, 2, &shape()), RequestProgram::draw(1, 2, &shape()));
    assert_ne!(RequestProgram::draw(1, 2, &shape()), RequestProgram::draw(1, 3, &shape()));
    assert_ne!(RequestProgram::draw(1, 2, &shape()), RequestProgram::draw(2, 2, &shape()));
}

/// Programs contain the interesting cases often enough, counted in the model's answers.
#[test]
fn programs_reach_what_they_shall_test() {
    use std::collections::BTreeMap;
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    let mut total = 0;
    for number in 0..300 {
        let mut model = EtcdModel::starting_at(Dialect::Etcd, ORIGIN, -1);
        LEASES.into_iter().for_each(|lease| model.grant(lease));
        for request in RequestProgram::draw(5, number, &shape()).requests {
            total += 1;
            if replaces_the_rest(&request) && model.clone().respond(&request).is_ok() {
                *seen.entry("put inside a delete without an end".into()).or_default() += 1;
            }
            let what = match KvOpResponse::of(model.respond(&request)) {
                KvOpResponse::Refused { message, .. } => message,
                KvOpResponse::Range(range) if range.more => "range cut".into(),
                KvOpResponse::Range(range) if !range.kvs.is_empty() => "range with keys".into(),
                KvOpResponse::Put(put) if put.prev_kv.is_some() => "put over something".into(),
                KvOpResponse::DeleteRange(delete) if delete.deleted > 1 => "delete of several".into(),
                KvOpResponse::Txn(txn) if txn.succeeded => "success".into(),
                KvOpResponse::Txn(_) => "failure".into(),
                KvOpResponse::Compact(_) => "compacted".into(),
                _ => continue,
            };
            *seen.entry(what).or_default() += 1;
        }
    }
    let share = |what: &str| seen.get(what).copied().unwrap_or(0) as f64 / f64::from(total);
    for (what, least) in [
        ("range cut", 0.01),
        ("range with keys", 0.08),
        ("put over something", 0.03),
        ("delete of several", 0.02),
        ("success", 0.06),
        ("failure", 0.06),
        ("put inside a delete without an end", 0.000_5),
        ("compacted", 0.005),
        ("etcdserver: key is not provided", 0.005),
        ("etcdserver: key not found", 0.002),
        ("etcdserver: value is provided", 0.001),
        ("etcdserver: lease is provided", 0.000_1),
        ("etcdserver: too many operations in txn request", 0.000_3),
        ("etcdserver: duplicate key given in txn request", 0.01),
        ("etcdserver: invalid sort option", 0.002),
        ("etcdserver: requested lease not found", 0.005),
        ("etcdserver: mvcc: required revision has been compacted", 0.002),
        ("etcdserver: mvcc: required revision is a future revision", 0.01),
    ] {
        assert!(share(what) >= least, "{what}: {} of {total}; all: {seen:#?}", share(what));
    }
}

/// Whether a transaction deletes everything from a key on and puts a key there.
fn replaces_the_rest(request: &KvOpRequest) -> bool {
    let KvOpRequest::Txn(txn) = request else { return false };
    let ops = || txn.success.iter().filter_map(|op| op.request.as_ref());
    let from = ops().find_map(|op| match op {
        Op::RequestDeleteRange(delete) if is_open_ended(&delete.range_end) => Some(&delete.key),
        _ => None,
    });
    ops().any(|op| matches!(op, Op::RequestPut(put) if from.is_some_and(|from| put.key >= *from)))
}

#[test]
fn a_program_can_run_anywhere() {
    let place = ProgramBase { base: 50, prefix: Bytes::from_static(b"p/") };
    let request = RangeRequest {
        key: "a".into(),
        range_end: "\0".into(),
        revision: ORIGIN + 3,
        min_mod_revision: ORIGIN - 1,
        limit: 2,
        ..RangeRequest::default()
    };
    let KvOpRequest::Range(moved) = place.put(&KvOpRequest::Range(request.clone())) else { panic!("another kind") };
    assert_eq!((&moved.key[..], &moved.range_end[..]), (&b"p/a"[..], &b"p0"[..]));
    assert_eq!((moved.revision, moved.min_mod_revision, moved.limit), (53, 49, 2));
    let whole = ProgramBase { base: 50, prefix: Bytes::new() };
    let KvOpRequest::Range(moved) = whole.put(&KvOpRequest::Range(request)) else { panic!("another kind") };
    assert_eq!((&moved.key[..], &moved.range_end[..]), (&b"a"[..], &b"\0"[..]));
    assert_eq!(place.key(&Bytes::new()), Bytes::new());
}

/// Four keys of which two tie at each cut.
fn tied() -> (EtcdModel, KvOpRequest) {
    let mut model = EtcdModel::new(Dialect::Etcd);
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "2"), ("d", "3")] {
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        model.respond(&KvOpRequest::Put(put)).unwrap();
    }
    let range = RangeRequest {
        key: "a".into(),
        range_end: "\0".into(),
        limit: 2,
        sort_order: 1,
        sort_target: 4,
        ..RangeRequest::default()
    };
    (model, KvOpRequest::Range(range))
}

#[test]
fn ties_may_stand_in_any_order_and_be_cut_anywhere() {
    let (mut model, request) = tied();
    let expected = model.respond(&request);
    let get = |key: &str| model.get(key.as_bytes()).unwrap();
    let response = |kvs: Vec<KeyValue>| {
        let header = Some(ResponseHeader { revision: 5, ..ResponseHeader::default() });
        KvOpResponse::Range(RangeResponse { header, kvs, more: true, count: 4 })
    };
    assert_eq!(compare(&expected, &response(vec![get("a"), get("b")])), Ok(()));
    assert_eq!(compare(&expected, &response(vec![get("a"), get("c")])), Ok(()));
    for wrong in [vec!["a"], vec!["b", "a"], vec!["a", "d"], vec!["a", "a"], vec!["b", "c"]] {
        let kvs = wrong.iter().map(|key| get(key)).collect();
        assert!(compare(&expected, &response(kvs)).is_err(), "{wrong:?}");
    }
    let stale = KeyValue { version: 9, ..get("b") };
    let difference = compare(&expected, &response(vec![get("a"), stale])).unwrap_err();
    assert_eq!(difference.field, "kvs[1]");
}

#[test]
fn every_field_counts() {
    let (mut model, request) = tied();
    let expected = model.respond(&request);
    let KvOpResponse::Range(right) = KvOpResponse::of(expected.clone()) else { panic!("another kind") };
    let header = |revision| Some(ResponseHeader { revision, cluster_id: 9, member_id: 8, raft_term: 7 });
    let differs =
        |response: RangeResponse| compare(&expected, &KvOpResponse::Range(response)).err().map(|found| found.field);
    assert_eq!(differs(RangeResponse { header: header(5), ..right.clone() }), None, "ids are not compared");
    assert_eq!(differs(RangeResponse { header: header(4), ..right.clone() }), Some("header.revision".into()));
    assert_eq!(differs(RangeResponse { header: None, ..right.clone() }), Some("header.revision".into()));
    assert_eq!(differs(RangeResponse { more: false, ..right.clone() }), Some("more".into()));
    assert_eq!(differs(RangeResponse { count: 3, ..right.clone() }), Some("count".into()));
    let rejected = KvOpResponse::Refused { code: tonic::Code::Unavailable, message: "gone".into() };
    assert_eq!(compare(&expected, &rejected).unwrap_err().actual, "Unavailable \"gone\"");
}

#[test]
fn a_shrunk_program_holds_only_what_fails() {
    let program = RequestProgram::draw(3, 0, &ProgramShape { length: 200, ..shape() });
    let is_wanted = |request: &KvOpRequest| matches!(request, KvOpRequest::DeleteRange(delete) if delete.prev_kv);
    let fails = async |candidate: &RequestProgram| {
        let puts = candidate.requests.iter().filter(|request| matches!(request, KvOpRequest::Put(_))).count();
        Ok(puts >= 1 && candidate.requests.iter().any(is_wanted))
    };
    let (smallest, runs) = futures::executor::block_on(shrink(program, fails)).unwrap();
    let text = smallest.to_string();
    assert_eq!(smallest.requests.len(), 2, "{text}");
    assert!(runs < 300, "{runs} runs");
    assert!(smallest.requests.iter().any(is_wanted), "{text}");
    let put = smallest.requests.iter().find_map(|request| match request {
        KvOpRequest::Put(put) => Some(put),
        _ => None,
    });
    let put = put.expect("one put");
    let plain = PutRequest { key: put.key.clone(), value: put.value.clone(), ..PutRequest::default() };
    assert_eq!(*put, plain, "{text}");
}
