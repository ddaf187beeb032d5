//! What a store without free space answers, and which requests report a lock wait.

use std::sync::atomic::AtomicBool;
use std::task::Wake;

use braid_proto::error::{NO_SPACE, TOO_MANY_LEASES};
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op};
use braid_proto::key::user_key;
use braid_proto::pb::region_response::Result as Answer;
use braid_proto::pb::{
    KeepLeaseRequest, LockRange, Peer, Region, ReleaseRequest, RestoreRequest, RestoredTxn, RevokeLeaseRequest, TxnId,
};

use super::*;
use crate::disk::space::DataSize;
use crate::tests::{TestStore, until};

/// Records whether a request has reported a lock wait.
#[derive(Default)]
pub(super) struct LockWait(AtomicBool);

impl LockWait {
    /// Observes the request that `start` begins.
    pub(super) fn observe<T>(start: impl FnOnce() -> T) -> (Arc<Self>, T) {
        let wait = Arc::new(Self::default());
        (Arc::clone(&wait), trace::reporting_lock_wait(wait.into(), start))
    }

    pub(super) fn is_reported(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

impl Wake for LockWait {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// A request of each kind that may add something.
fn adding() -> Vec<region_request::Op> {
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put.clone())) }];
    let ranges = vec![LockRange { start: b"uk".to_vec().into(), end: b"ul".to_vec().into(), exclusive: true }];
    let txns = vec![RestoredTxn { revision: 1 << 40, changes: Vec::new() }];
    vec![
        region_request::Op::Put(put),
        region_request::Op::Txn(TxnRequest { success, ..TxnRequest::default() }),
        region_request::Op::Lock(LockRequest { ranges, puts: true, ..LockRequest::default() }),
        region_request::Op::GrantLease(GrantLeaseRequest { id: 7, ttl: 60, ..Default::default() }),
        region_request::Op::Restore(RestoreRequest { txns, ..RestoreRequest::default() }),
    ]
}

fn delete() -> region_request::Op {
    region_request::Op::DeleteRange(DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() })
}

fn says_who_leads(response: &RegionResponse) -> bool {
    matches!(&response.result, Some(Answer::Refusal(Refusal { reason: Some(Reason::NotLeader(_)) })))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_of_a_region_refuses_for_want_of_room() {
    let test_store = TestStore::open(0);
    let peers = vec![Peer::voter(1, 1), Peer::voter(2, 2)];
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    let region = Region { id: 1, epoch, peers, ..Region::default() };
    test_store.host.create_regions(vec![region]).expect("created");
    let leads = TestStore::open(1);
    until("it leads", async || matches!(leads.put(1, "k", 1).await.result, Some(Answer::Put(_)))).await;
    for store in [&test_store, &leads] {
        store.context.space.refresh(DataSize { headroom: 1 << 60, ..DataSize::default() });
        assert_eq!(store.context.space.sizes().1, 0, "nothing is available where puts are refused");
    }
    for op in adding() {
        let response = test_store.call(1, op.clone()).await;
        assert!(says_who_leads(&response), "{op:?}: {response:?}");
        let response = leads.call(1, op.clone()).await;
        assert_eq!(response.result, Some(Answer::Error(NO_SPACE.into())), "{op:?}");
    }
    assert!(matches!(leads.call(1, delete()).await.result, Some(Answer::DeleteRange(_))));

    for store in [&test_store, &leads] {
        store.context.space.refresh(DataSize { memory: 1 << 60, ..DataSize::default() });
    }
    assert!(says_who_leads(&test_store.call(1, delete()).await));
    let waits = leads.call(1, delete()).await.result;
    assert!(matches!(waits, Some(Answer::Refusal(Refusal { reason: Some(Reason::Busy(_)) }))), "{waits:?}");
    test_store.close().await;
    leads.close().await;
}

/// The store of these tests has memory for two leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_grants_of_clients_are_rejected_while_leases_fill_a_store() {
    use region_request::Op;
    let store = TestStore::open(1);
    until("it leads", async || matches!(store.put(1, "k", 1).await.result, Some(Answer::Put(_)))).await;
    let is_granted = async |id, has_ended| {
        let grant = GrantLeaseRequest { id, ttl: 600, has_ended, ranges: Vec::new() };
        match store.call(1, Op::GrantLease(grant)).await.result {
            Some(Answer::GrantLease(_)) => true,
            other => {
                assert_eq!(other, Some(Answer::Error(TOO_MANY_LEASES.into())));
                false
            }
        }
    };
    assert!(is_granted(1, false).await && is_granted(2, false).await && !is_granted(3, false).await);
    let repeated = store.call(1, Op::GrantLease(GrantLeaseRequest { id: 2, ttl: 600, ..Default::default() })).await;
    assert_eq!(repeated.result, Some(Answer::Error(error::LEASE_EXISTS.into())));
    let kept = store.call(1, Op::KeepLease(KeepLeaseRequest { id: 1, ..Default::default() })).await.result;
    assert!(matches!(&kept, Some(Answer::KeepLease(kept)) if kept.ttl == 600), "{kept:?}");
    let revoked = store.call(1, Op::RevokeLease(RevokeLeaseRequest { id: 1 })).await.result;
    assert!(matches!(revoked, Some(Answer::RevokeLease(_))), "{revoked:?}");

    until("the lease is gone", async || !store.context.rejects_grants()).await;
    store.context.are_leases_full.store(true, Ordering::Relaxed);
    assert!(!is_granted(3, false).await, "another store is full");
    assert!(is_granted(4, true).await, "the lease is restored");
    store.context.lease_clock.on_heartbeat(false, None);
    assert!(is_granted(5, false).await, "the cluster is closed, and being filled");
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_put_behind_a_lock_reports_a_lock_wait() {
    let store = TestStore::open(1);
    until("it leads", async || matches!(store.put(1, "k", 1).await.result, Some(Answer::Put(_)))).await;
    let KeyRange { start, end } = KeyRange::single(user_key(b"k"));
    let (txn, ranges) = (Some(TxnId { high: 1, low: 1 }), vec![LockRange { start, end, exclusive: true }]);
    let lock = LockRequest { txn, primary: user_key(b"k"), ranges, wait: true, ..LockRequest::default() };
    let locked = store.call(1, region_request::Op::Lock(lock)).await.result;
    assert!(matches!(locked, Some(Answer::Lock(_))), "{locked:?}");

    let put = |key: &str| LockWait::observe(|| tokio::spawn(store.put(1, key, 1)));
    // The writes of a batch reach their region at its end, when their traces are no longer current.
    let blocked = [put("k"), braid_world::batch::run(|| put("k"))];
    let (wait, free) = put("free");
    assert!(matches!(free.await.expect("no panic").result, Some(Answer::Put(_))));
    assert!(!wait.is_reported());
    until("both report their wait", async || blocked.iter().all(|(wait, _)| wait.is_reported())).await;

    store.call(1, region_request::Op::Release(ReleaseRequest { txn, token: None })).await;
    for (_, response) in blocked {
        assert!(matches!(response.await.expect("no panic").result, Some(Answer::Put(_))));
    }
    store.close().await;
}
