//! What a store says about leases while it does not know those of their region.

use std::pin::pin;

use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use braid_proto::pb::Region;
use braid_store_client::deadline::lost_after;
use futures::poll;
use tokio::time::{Instant, timeout};

use super::*;
use crate::engine::LEASES;
use crate::tests::TestStore;

const LEASE: i64 = 7;

/// Otherwise nobody would get the lock of a dead client while another region is lost.
#[test]
fn a_revocation_has_time_left_after_it_has_waited_for_a_lost_region() {
    let usual = lost_after();
    for seconds in [1, 4, 50] {
        let elections = ElectionTiming::new(Duration::ZERO, Duration::from_secs(seconds));
        assert!(revoke_timeout(elections) >= elections.plus_elections(usual) + Duration::from_secs(5), "{elections:?}");
    }
}

/// The region of `test_store`, which has a leader and the lease.
async fn with_lease(test_store: &TestStore) -> Arc<RegionPeer> {
    let peer = test_store.regions.get(RegionId(1)).expect("just created");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !peer.leads() {
        assert!(Instant::now() < deadline, "the region has no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (reply, granted) = oneshot::channel();
    let epoch = peer.handle().region().region_epoch();
    peer.submit(LeaseCommand::Grant { id: LEASE, ttl: 60 }.into(), epoch, true, reply);
    assert!(matches!(granted.await.expect("an answer").result, Some(region_response::Result::GrantLease(_))));
    peer
}

fn is_refused(response: &RegionResponse) -> bool {
    matches!(response.result, Some(region_response::Result::Refusal(_)))
}

/// Otherwise its client would think that the lease has ended, step down, and stop renewing it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_cannot_be_read_is_not_called_gone() {
    let test_store = TestStore::open(1);
    let peer = with_lease(&test_store).await;
    let db = peer.data().database();
    let records = db.cf_handle(LEASES).expect("a family of the engine");
    db.put_cf(records, lease_key(LEASE + 1), [0xff]).expect("written");
    // After this, the leader knows only what it reads.
    peer.freeze();
    peer.thaw();
    let response = keep_alive(Arc::clone(&peer), LEASE, peer.handle().region().region_epoch()).await;
    assert!(is_refused(&response), "{response:?}");
    drop((peer, db));
    test_store.close().await;
}

/// The same, while its region is being merged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_not_reported_missing_during_merge() {
    let test_store = TestStore::open(1);
    let peer = with_lease(&test_store).await;
    let (whole, epoch) = ((*peer.handle().region()).clone(), peer.handle().region().region_epoch());
    // As in the middle of a merge: host and data have the new region, and the pipeline has the previous one, without the neighbour and its
    // leases.
    let before = RegionEpoch { version: epoch.version - 1, ..epoch };
    let narrow = Region { start: user_key(b"a"), epoch: Some(before), ..whole.clone() };
    peer.with_pipeline(|pipeline, effects| pipeline.on_region(narrow, effects));
    assert!(is_refused(&keep_alive(Arc::clone(&peer), LEASE, epoch).await));
    assert!(is_refused(&keep_alive_batch(Arc::clone(&peer), vec![LEASE], epoch).await));
    assert!(is_refused(&state(Arc::clone(&peer), LEASE, true, epoch).await));
    assert!(is_refused(&list(Arc::clone(&peer), epoch).await));

    let leases = peer.data().leases().expect("readable");
    peer.with_pipeline(|pipeline, effects| pipeline.absorb(whole, leases, effects));
    match keep_alive(Arc::clone(&peer), LEASE, epoch).await.result {
        Some(region_response::Result::KeepLease(kept)) => assert_eq!(kept.ttl, 60),
        other => panic!("{other:?}"),
    }
    drop(peer);
    test_store.close().await;
}

/// Otherwise it could delete the new keys of a lease that was granted again with the same id, because the next leader has ended it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_ends_when_its_leader_does_not_lead_any_more() {
    let test_store = TestStore::open(2);
    let peer = with_lease(&test_store).await;
    let epoch = peer.handle().region().region_epoch();
    let elsewhere = test_store.regions.get(RegionId(2)).expect("just created").handle().region().range();
    let (reply, registered) = oneshot::channel();
    peer.submit(LeaseCommand::Register { id: LEASE, range: elsewhere }.into(), epoch, true, reply);
    assert!(matches!(registered.await.expect("an answer").result, Some(region_response::Result::RegisterLease(_))));

    // No revocation gets its turn, so none can end by itself.
    let revocations = Arc::clone(&peer.context().hooks.revocations);
    let turns = revocations.permits.acquire_many(REVOCATIONS_MAX as u32).await.expect("never closed");
    assert!(!is_revoking(peer.weak(), LEASE).await, "it lives");
    let (reply, _revoked) = oneshot::channel();
    peer.submit(LeaseCommand::Revoke(LEASE).into(), epoch, true, reply);
    let marked = async {
        while !is_revoking(peer.weak(), LEASE).await {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(60), marked).await.expect("its record is marked");
    let mut revocation = pin!(revoke(peer.weak(), LEASE, Vec::new()));
    assert!(poll!(&mut revocation).is_pending());
    peer.freeze();
    timeout(Duration::from_secs(60), revocation).await.expect("it has ended");
    assert!(!is_revoking(peer.weak(), LEASE).await, "another peer may have ended it");
    drop((turns, peer));
    test_store.close().await;
}

/// For clients, -1 means that the lease and its keys are gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_overdue_has_no_negative_time() {
    let test_store = TestStore::open(1);
    let peer = with_lease(&test_store).await;
    for late_ms in [1, 1_500] {
        peer.with_pipeline(|pipeline, _| {
            pipeline.set_time(pipeline.leases().get(LEASE).expect("granted").deadline + late_ms)
        });
        match state(Arc::clone(&peer), LEASE, true, peer.handle().region().region_epoch()).await.result {
            Some(region_response::Result::LeaseState(state)) => assert_eq!((state.granted_ttl, state.ttl), (60, 0)),
            other => panic!("{other:?}"),
        }
    }
    drop(peer);
    test_store.close().await;
}
