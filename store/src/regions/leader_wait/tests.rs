//! Which requests a store holds, and what ends the hold.

use std::pin::pin;

use braid_host::RegionMachine;
use braid_proto::key::user_key;
use braid_proto::pb::feed_message::News;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::region_response::Result as Answer;
use braid_proto::pb::watch_order::Order;
use braid_proto::pb::{Follow, Peer, Region, Unfollow, WatchOrder};
use futures::poll;

use super::*;
use crate::tests::{TestStore, until};

const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };
const FIRST: AwaitedLeader = AwaitedLeader { region: RegionId(1), epoch: EPOCH, waits_for_merge: true };
const TIMEOUT: Duration = Duration::from_secs(5);

async fn leader() -> (TestStore, Arc<RegionPeer>) {
    let store = TestStore::open(1);
    until("it leads", async || matches!(store.put(1, "k", 1).await.result, Some(Answer::Put(_)))).await;
    let peer = store.regions.get(RegionId(1)).expect("just created");
    (store, peer)
}

#[tokio::test]
async fn a_new_leader_holds_requests_and_follows_until_it_serves() {
    let (store, peer) = leader().await;
    store.regions.publisher().attach_regions(&store.regions);
    let (following, term) = (store.regions.publisher().connect(), peer.handle().term());
    // raft leads and the pipeline does not, as before the first entry of a term is applied.
    peer.on_follower(term, None);
    let put = store.put(1, "k", 1);
    let follow = |id| Order::Follow(Follow { id, region_id: 1, epoch: Some(EPOCH), after: 1, ..Follow::default() });
    for order in [follow(1), follow(2), Order::Unfollow(Unfollow { id: 1 })] {
        following.handle_request(WatchOrder { order: Some(order), ..WatchOrder::default() }).expect("a good order");
    }
    {
        let mut wait = pin!(store.regions.await_leader(FIRST));
        assert!(poll!(&mut wait).is_pending());
        peer.on_leader(term);
        assert!(poll!(&mut wait).is_ready(), "the event ends the wait, not a timer");
    }
    assert!(matches!(put.await.result, Some(Answer::Put(_))));
    let news = following.next().await.expect("connected").news;
    assert!(matches!(&news[0].news, Some(News::Joined(joined)) if joined.id == 2), "{news:?}");
    drop((peer, following));
    store.close().await;
}

#[tokio::test]
async fn holds_at_a_frozen_region_are_bounded_and_spare_what_the_merge_needs() {
    let (store, peer) = leader().await;
    peer.freeze();
    let hold = |awaited, bytes| store.regions.hold(awaited, bytes, TIMEOUT);
    assert!(hold(AwaitedLeader { waits_for_merge: false, ..FIRST }, 0).is_none());
    assert!(hold(AwaitedLeader { epoch: RegionEpoch::default(), ..FIRST }, 0).is_none());
    let budget = store.regions.context().cluster.budget().clone();
    assert!(hold(FIRST, budget.limit()).is_none());
    let large = hold(FIRST, budget.limit() / 2).expect("it fits");
    assert!(hold(FIRST, 0).is_none(), "memory is tight");
    large.await;
    assert!(hold(FIRST, 0).is_some_and(|_small| budget.held() >= OVERHEAD_BYTES), "even a small one is charged");
    let put = store.put(1, "k", 1);
    peer.thaw();
    assert!(matches!(put.await.result, Some(Answer::Put(_))));
    drop(peer);
    store.close().await;
}

/// After a restart, the other replicas most likely have a leader.
#[tokio::test]
async fn a_peer_that_has_not_known_a_leader_holds_nothing() {
    let store = TestStore::open(0);
    let peers = vec![Peer::voter(1, 1), Peer::voter(2, 2)];
    store.host.create_regions(vec![Region { id: 1, epoch: Some(EPOCH), peers, ..Region::default() }]).expect("created");
    assert!(store.regions.hold(FIRST, 0, TIMEOUT).is_none());
    store.close().await;
}

#[tokio::test]
async fn a_former_leader_names_its_successor_before_that_is_elected() {
    let (store, peer) = leader().await;
    let successor = Peer::voter(2, 2);
    peer.on_leader_transferred(peer.handle().term(), successor);
    assert!(matches!(peer.not_leader().reason, Some(Reason::NotLeader(not)) if not.leader == Some(successor)));
    drop(peer);
    store.close().await;
}

#[tokio::test]
async fn the_child_of_a_split_is_named_and_awaited_before_it_is_open() {
    let (store, peer) = leader().await;
    let epoch = RegionEpoch { version: 2, ..EPOCH };
    let parent = Region { end: user_key(b"m"), epoch: Some(epoch), ..(*peer.handle().region()).clone() };
    let child = Region { id: 2, start: user_key(b"m"), epoch: Some(epoch), ..Region::default() };
    let awaited = AwaitedLeader { region: RegionId(2), epoch, ..FIRST };
    assert!(store.regions.hold(awaited, 0, TIMEOUT).is_none());
    store.regions.before_split(RegionId(1), &child);
    assert!(store.regions.hold(awaited, 0, TIMEOUT).is_some());
    peer.with_pipeline(|pipeline, effects| pipeline.on_region(parent.clone(), effects));
    let Some(Reason::EpochMismatch(mismatch)) = peer.epoch_mismatch().reason else { panic!("another refusal") };
    assert_eq!(mismatch.current, [parent, child]);
    drop(peer);
    store.close().await;
}
