//! What etcd makes of the transactions.

use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::{ResponseHeader, TxnResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::validate;
use parking_lot::Mutex;
use tonic::Status;
use tonic::service::Routes;

use super::*;
use crate::tests::{FakeKv, serve_kv};

/// An etcd that only takes puts of [`VOID`].
#[derive(Clone)]
struct Etcd(Arc<Mutex<Contents>>);

struct Contents {
    newest: i64,
    /// The revisions of the key.
    voids: Vec<i64>,
}

impl Contents {
    fn put_void(&mut self) {
        self.newest += 1;
        self.voids.push(self.newest);
    }
}

impl FakeKv for Etcd {
    fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let revision = request.revision;
        let held = self.0.lock();
        let version = held.voids.iter().filter(|at| revision == 0 || **at <= revision).count() as i64;
        let kvs = (version > 0).then(|| KeyValue { version, ..KeyValue::default() }).into_iter().collect();
        Ok(RangeResponse { kvs, ..RangeResponse::default() })
    }

    fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let compare = request.compare.into_iter().next();
        let Some(TargetUnion::ModRevision(last)) = compare.and_then(|compare| compare.target_union) else {
            return Err(Status::unimplemented("only puts of one key"));
        };
        let mut held = self.0.lock();
        if held.voids.last().is_none_or(|at| *at < last) {
            held.put_void();
        }
        let header = Some(ResponseHeader { revision: held.newest, ..ResponseHeader::default() });
        Ok(TxnResponse { header, ..TxnResponse::default() })
    }
}

#[tokio::test]
async fn revisions_are_used_up_exactly_and_a_foreign_write_is_noticed() {
    let etcd = Etcd(Arc::new(Mutex::new(Contents { newest: 10, voids: Vec::new() })));
    let old = serve_kv(etcd.clone());
    void(&old, 10, 1_000).await.expect("nobody else writes");
    assert_eq!(etcd.0.lock().newest, 1_000);
    // From an attempt that was given up.
    etcd.0.lock().put_void();
    void(&old, 1_000, 1_010).await.expect("nobody else writes");
    assert_eq!(etcd.0.lock().newest, 1_010);
    etcd.0.lock().newest += 1;
    let why = void(&old, 1_010, 1_020).await.expect_err("somebody else has written");
    assert!(why.to_string().contains("something else has written"), "{why}");
}

/// Checks each transaction like etcd, and returns the number of operations in all of them.
fn accepted(ops: &[Request], max: usize) -> usize {
    assert!(ops.len() <= max, "{} operations, of {max}", ops.len());
    let within = |op: &Request| match op {
        Request::RequestTxn(txn) => {
            let inner: Vec<Request> = txn.success.iter().filter_map(|op| op.request.clone()).collect();
            accepted(&inner, max - ops.len())
        }
        _ => 1,
    };
    ops.iter().map(within).sum()
}

#[test]
fn any_number_of_operations_fits_into_one_transaction() {
    for count in [1, 128, 129, 1_000, 42 * 42 + 1, 42 * 42 * 42] {
        let ops = (0..count).map(|key: usize| delete(key.to_string().into(), Bytes::new())).collect();
        assert_eq!(accepted(&nested(ops), OPS_MAX), count);
    }
}

/// The operations in the order in which they are done.
fn shown(ops: &[Request]) -> Vec<String> {
    let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
    let of = |op: &Request| match op {
        Request::RequestPut(put) => vec![format!("put {}", text(&put.key))],
        Request::RequestDeleteRange(delete) if delete.range_end[..] == [0] => {
            vec![format!("del {}..", text(&delete.key))]
        }
        Request::RequestDeleteRange(delete) => vec![format!("del {}", text(&delete.key))],
        Request::RequestTxn(txn) => shown(&txn.success.iter().filter_map(|op| op.request.clone()).collect::<Vec<_>>()),
        Request::RequestRange(_) => unreachable!("nothing is read"),
    };
    ops.iter().flat_map(of).collect()
}

#[tokio::test]
async fn keys_that_were_changed_twice_are_changed_again_as_etcd_accepts_it() {
    let old = crate::tests::serve(Routes::default());
    let change = |(key, deleted): (&'static str, bool)| {
        let kv = Some(KeyValue { key: key.into(), version: 1, ..KeyValue::default() });
        RestoredChange { kv, deleted, ..RestoredChange::default() }
    };
    let asked = async |changes: &[(&'static str, bool)]| {
        let changes: Vec<_> = changes.iter().copied().map(change).collect();
        let ops = ops(&old, &changes, RepeatedKeys::of(&changes)).await.expect("the old side is not asked");
        let success = ops.iter().map(|op| RequestOp { request: Some(op.clone()) }).collect();
        assert_eq!(validate::txn(&TxnRequest { success, ..TxnRequest::default() }, OPS_MAX), Ok(()));
        shown(&ops)
    };
    let replaced = [("a", true), ("c", true), ("d", true), ("c", false), ("e", false)];
    assert_eq!(asked(&replaced).await, ["del a", "del c..", "put c", "put e"]);
    let undone = [("x", false), ("b", false), ("x", true)];
    assert_eq!(asked(&undone).await, ["put x", "del x", "put b"]);
}

#[tokio::test]
async fn keys_that_were_changed_twice_are_not_changed_again_after_a_lost_response() {
    let etcd = Etcd(Arc::new(Mutex::new(Contents { newest: 10, voids: Vec::new() })));
    let old = serve_kv(etcd.clone());
    let change = |deleted| RestoredChange {
        kv: Some(KeyValue { key: "a".into(), version: 1, ..KeyValue::default() }),
        deleted,
        ..RestoredChange::default()
    };
    for (revision, changes) in [(11, [true, false]), (12, [false, true])] {
        let txn = RestoredTxn { revision, changes: changes.map(change).into() };
        replay(&old, &txn).await.expect("it is the next revision");
        replay(&old, &txn).await.expect("it was done already");
        assert_eq!(etcd.0.lock().newest, revision);
    }
}
