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
use crate::engine::Effort;
use crate::read::at_length;
use crate::tests::TestStore;

const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };

async fn one_region() -> (TestStore, Arc<RegionPeer>) {
    let test_store = TestStore::open(1);
    let region = test_store.regions.get(RegionId(1)).expect("just created");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !region.handle().lease(region.handle().term()) {
        assert!(Instant::now() < deadline, "no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for key in ["a", "x"] {
        let answer = test_store.put(1, key, 10).await;
        assert!(matches!(answer.result, Some(region_response::Result::Put(_))), "{answer:?}");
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
async fn a_read_that_waits_for_a_thread_while_its_region_is_split_is_refused() {
    let (test_store, region) = one_region().await;
    let (arrived, here) = oneshot::channel();
    let (go, gone) = mpsc::channel::<()>();
    let waiting = parking_lot::Mutex::new(Some((arrived, gone)));
    let reader = Arc::clone(&region);
    let read = tokio::spawn(async move {
        let whole = [KeyRange::user(b"a", b"z")];
        let asked = RequestScope { epoch: EPOCH, keys: &whole };
        reader.admit(asked).expect("it holds all keys");
        at_length(&reader, asked, Duration::from_secs(60), move |view, keys, effort| {
            if matches!(effort, Effort::Quick) {
                return Err(Unread::TooMuch);
            }
            let (arrived, gone) = waiting.lock().take().expect("read once");
            _ = arrived.send(());
            _ = gone.recv();
            let range = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
            view.range(&range, &keys[0], i64::MAX, &[], effort)
        })
        .await
    });
    here.await.expect("it has a thread");
    split(&region).await;
    drop(go);
    let Err(Unanswered::Refused(answer)) = read.await.expect("read") else {
        panic!("half of the keys belong to the new region")
    };
    let Some(region_response::Result::Refusal(refused)) = answer.result else { panic!("{answer:?}") };
    assert!(matches!(refused.reason, Some(Reason::EpochMismatch(_))), "{refused:?}");
    test_store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_changes_during_a_read_gives_nothing() {
    let (test_store, region) = one_region().await;
    let (runtime, other) = (tokio::runtime::Handle::current(), Arc::clone(&region));
    let reading = tokio::task::spawn_blocking(move || {
        let key = [KeyRange::single(user_key(b"x"))];
        let asked = RequestScope { epoch: EPOCH, keys: &key };
        let get = RangeRequest { key: "x".into(), ..RangeRequest::default() };
        let read = |view: &ReadView<'_>| view.range(&get, &key[0], i64::MAX, &[], Effort::Quick);
        assert_eq!(other.with_read_view(asked, read).ok().map(|answer| answer.count), Some(1));
        // The data was read before the split or after it: nobody can tell.
        other.with_read_view(asked, |view| {
            runtime.block_on(split(&other));
            read(view)
        })
    });
    assert!(matches!(reading.await, Ok(Err(Unanswered::Refused(_)))));
    test_store.close().await;
}

/// A leader that applies a split late is still the leader, so its leadership is confirmed. Meanwhile another store may lead the half that
/// it is about to lose, and write to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_found_before_a_split_is_not_answered_after_it() {
    let (test_store, region) = one_region().await;
    let (term, ()) = region.lead(RequestScope { epoch: EPOCH, keys: &[] }, |_, _| ()).expect("it leads");
    let found = || region_response::Result::Frontier(FrontierResponse::default());
    assert_eq!(region.judged(term, EPOCH, found()).await.result, Some(found()));
    split(&region).await;
    let Some(region_response::Result::Refusal(refused)) = region.judged(term, EPOCH, found()).await.result else {
        panic!("others may have written since")
    };
    assert!(matches!(refused.reason, Some(Reason::EpochMismatch(_))), "{refused:?}");
    test_store.close().await;
}

/// What the first peer remembers of its data is no longer true.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_whose_data_was_replaced_answers_nothing() {
    let (test_store, region) = one_region().await;
    let asked = RequestScope { epoch: EPOCH, keys: &[] };
    assert!(region.admit(asked).is_ok());
    let next = test_store.regions.open(region.data().database(), region.handle().clone());
    assert!(next.admit(asked).is_ok());
    let refused = region.admit(asked).expect_err("another peer has taken its place");
    let Some(region_response::Result::Refusal(refused)) = refused.result else { panic!("{refused:?}") };
    assert!(matches!(refused.reason, Some(Reason::Busy(_))), "the caller should try again: {refused:?}");
    assert!(region.lead(asked, |_, _| ()).is_err());
    test_store.close().await;
}
