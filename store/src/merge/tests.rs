//! Which regions can be merged, and what their leaders' answers prove.

use std::sync::Arc;

use braid_host::PeerHandle;
use braid_proto::id::StoreId;
use braid_proto::pb::{AbsorbResponse, Peer, RegionRequest, RegionResponse, refusal, region_response};
use braid_proto::service::{BoxFuture, RegionService};
use tokio::sync::oneshot;

use super::*;
use crate::service::LocalRegions;
use crate::tests::{TestStore, until};

fn region(id: u64, start: &'static str, end: &'static str, (conf_ver, version): (u64, u64)) -> Region {
    Region {
        id,
        start: start.into(),
        end: end.into(),
        epoch: Some(RegionEpoch { conf_ver, version }),
        peers: (1..=3).map(|store| Peer::voter(10 * id + store, store)).collect(),
    }
}

#[test]
fn only_neighbours_on_the_same_voters_are_merged() {
    let (left, right) = (region(1, "", "m", (1, 2)), region(2, "m", "", (1, 2)));
    assert_eq!(check(&left, &right), Ok(()));
    assert_eq!(check(&right, &left), Ok(()));
    let wrong = |change: &dyn Fn(&mut Region)| {
        let mut other = right.clone();
        change(&mut other);
        check(&left, &other).unwrap_err()
    };
    assert!(wrong(&|other| other.id = 1).contains("with itself"));
    assert!(wrong(&|other| other.start = "n".into()).contains("not adjacent"));
    assert!(wrong(&|other| other.peers[2].learner = true).contains("learner"));
    assert!(wrong(&|other| other.peers[2].changing = true).contains("voter change"));
    assert!(wrong(&|other| other.peers[2].store_id = 4).contains("different stores"));
    // Both reach to the end of the key space: an empty end and an empty start are no common border.
    assert!(check(&region(1, "", "", (1, 2)), &region(2, "", "", (1, 2))).unwrap_err().contains("not adjacent"));
}

#[test]
fn only_a_newer_region_with_all_keys_has_taken_a_frozen_one() {
    let source = region(2, "m", "t", (1, 100));
    assert!(has_absorbed(&region(1, "", "t", (1, 101)), &source));
    assert!(has_absorbed(&region(9, "f", "", (1, 500)), &source), "the target may have been merged since");
    assert!(!has_absorbed(&region(1, "", "t", (1, 100)), &source), "from before the merge");
    assert!(!has_absorbed(&region(1, "", "s", (1, 101)), &source));
    assert!(!has_absorbed(&region(2, "m", "t", (1, 101)), &source), "itself, thawed");
}

async fn freeze(source: &PeerHandle, target: &PeerHandle) {
    let (sender, receiver) = oneshot::channel();
    source.propose_freeze(source.term(), (*target.region()).clone(), Box::new(move |ended| _ = sender.send(ended)));
    assert_eq!(receiver.await, Ok(Ok(())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merge_rolls_back_if_target_is_gone() {
    let test_store = TestStore::open(3);
    test_store.context.cluster.add_local(StoreId(1), Arc::new(LocalRegions::new(Arc::clone(&test_store.regions))));
    let peers = [1, 2, 3].map(|id| test_store.host.handle(RegionId(id)).expect("just created"));
    until("all regions have leaders", async || peers.iter().all(|peer| peer.has_quorum(peer.term()))).await;
    // As if the store that froze the first one did not know yet that the second one is frozen itself.
    freeze(&peers[1], &peers[2]).await;
    freeze(&peers[0], &peers[1]).await;
    let is_over = async || test_store.host.handle(RegionId(2)).is_none() && peers[0].frozen().is_none();
    until("the second region is gone and the first one thawed", is_over).await;
    test_store.close().await;
}

/// A target that has merged on other stores.
struct MergedElsewhere;

impl RegionService for MergedElsewhere {
    fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
        let absorbed = AbsorbResponse { absorbed: true };
        Box::pin(std::future::ready(RegionResponse {
            result: Some(region_response::Result::Absorb(absorbed)),
            phases: None,
        }))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_of_a_region_that_was_absorbed_elsewhere_sends_requests_away() {
    let test_store = TestStore::open(2);
    test_store.context.cluster.add_local(StoreId(1), Arc::new(MergedElsewhere));
    let peers = [1, 2].map(|id| test_store.host.handle(RegionId(id)).expect("just created"));
    until("both regions have leaders", async || peers.iter().all(|peer| peer.has_quorum(peer.term()))).await;
    let source = test_store.regions.get(RegionId(1)).expect("just created");
    until("the source serves", async || source.with_pipeline(|pipeline, _| pipeline.leading().is_some())).await;
    freeze(&peers[0], &peers[1]).await;
    let has_no_leader =
        async || source.with_pipeline(|pipeline, _| pipeline.leading().or(pipeline.frozen_term()).is_none());
    until("the source has no leader", has_no_leader).await;
    assert!(matches!(source.not_leader().reason, Some(refusal::Reason::NotLeader(_))));
    drop(source);
    test_store.close().await;
}
