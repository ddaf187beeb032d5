//! Requests that wait while their region changes.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use braid_host::SplitSpec;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{FrontierResponse, region_response};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::*;
use crate::engine::ScanLimit;
use crate::read::read_or_offload;
use crate::tests::TestStore;

const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };

async fn one_region() -> (TestStore, Arc<RegionPeer>) {
    let test_store = TestStore::open(1);
    let region = test_store.regions.get(RegionId(1)).expect("just created");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !region.handle().has_quorum(region.handle().term()) {
        assert!(Instant::now() < deadline, "no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for key in ["a", "x"] {
        let response = test_store.put(1, key, 10).await;
        assert!(matches!(response.result, Some(region_response::Result::Put(_))), "{response:?}");
    }
    (test_store, region)
}

async fn split(region: &RegionPeer) {
    let (sender, receiver) = oneshot::channel();
    let spec = SplitSpec { key: user_key(b"m"), child_id: RegionId(2), child_peer_ids: vec![2_000] };
    region.handle().propose_split(region.handle().term(), spec, Box::new(move |ended| _ = sender.send(ended)));
    receiver.await.expect("an outcome");
}

/// The new region gets a leader at once, which writes to the same database. The old region must not show those keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_read_is_rejected_after_split() {
    let (test_store, region) = one_region().await;
    let (arrived, here) = oneshot::channel();
    let (go, gone) = mpsc::channel::<()>();
    let waiting = parking_lot::Mutex::new(Some((arrived, gone)));
    let reader = Arc::clone(&region);
    let read = tokio::spawn(async move {
        let whole = [KeyRange::user(b"a", b"z")];
        let asked = RequestScope { epoch: EPOCH, keys: &whole };
        reader.admit(asked).expect("it holds all keys");
        read_or_offload(&reader, asked, Duration::from_secs(60), move |view, keys, scan_limit| {
            if matches!(scan_limit, ScanLimit::Quick) {
                return Err(EngineReadError::LimitExceeded);
            }
            let (arrived, gone) = waiting.lock().take().expect("read once");
            _ = arrived.send(());
            _ = gone.recv();
            let range = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
            view.range(&range, &keys[0], i64::MAX, &[], scan_limit)
        })
        .await
    });
    here.await.expect("it has a thread");
    split(&region).await;
    drop(go);
    let Err(ScopedReadError::Rejected(response)) = read.await.expect("read") else {
        panic!("half of the keys belong to the new region")
    };
    let Some(region_response::Result::Refusal(rejected)) = response.result else { panic!("{response:?}") };
    assert!(matches!(rejected.reason, Some(Reason::EpochMismatch(_))), "{rejected:?}");
    test_store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_change_during_read_discards_result() {
    let (test_store, region) = one_region().await;
    let (runtime, other) = (tokio::runtime::Handle::current(), Arc::clone(&region));
    let reading = tokio::task::spawn_blocking(move || {
        let key = [KeyRange::single(user_key(b"x"))];
        let asked = RequestScope { epoch: EPOCH, keys: &key };
        let get = RangeRequest { key: "x".into(), ..RangeRequest::default() };
        let read = |view: &ReadView<'_>| view.range(&get, &key[0], i64::MAX, &[], ScanLimit::Quick);
        assert_eq!(other.with_read_view(asked, read).ok().map(|response| response.count), Some(1));
        // The data was read before the split or after it: nobody can tell.
        other.with_read_view(asked, |view| {
            runtime.block_on(split(&other));
            read(view)
        })
    });
    assert!(matches!(reading.await, Ok(Err(ScopedReadError::Rejected(_)))));
    test_store.close().await;
}

/// A leader that applies a split late is still the leader, so its leadership is confirmed. Meanwhile another store may lead the half that
/// it is about to lose, and write to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn result_read_before_split_is_not_returned_after_it() {
    let (test_store, region) = one_region().await;
    let (term, ()) = region.with_leader_state(RequestScope { epoch: EPOCH, keys: &[] }, |_, _| ()).expect("it leads");
    let found = || region_response::Result::Frontier(FrontierResponse::default());
    assert_eq!(region.response_if_leader(term, EPOCH, found()).await.result, Some(found()));
    split(&region).await;
    let Some(region_response::Result::Refusal(rejected)) = region.response_if_leader(term, EPOCH, found()).await.result
    else {
        panic!("others may have written since")
    };
    assert!(matches!(rejected.reason, Some(Reason::EpochMismatch(_))), "{rejected:?}");
    test_store.close().await;
}

/// What the first peer remembers of its data is no longer true.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_replaced_data_serves_nothing() {
    let (test_store, region) = one_region().await;
    let asked = RequestScope { epoch: EPOCH, keys: &[] };
    assert!(region.admit(asked).is_ok());
    let next = test_store.regions.open(region.data().database(), region.handle().clone());
    assert!(next.admit(asked).is_ok());
    let rejected = region.admit(asked).expect_err("another peer has taken its place");
    let Some(region_response::Result::Refusal(rejected)) = rejected.result else { panic!("{rejected:?}") };
    assert!(matches!(rejected.reason, Some(Reason::Busy(_))), "the caller should try again: {rejected:?}");
    assert!(region.with_leader_state(asked, |_, _| ()).is_err());
    test_store.close().await;
}
