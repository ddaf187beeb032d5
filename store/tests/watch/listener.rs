//! A proxy's end of the feed: follows regions of one store, and checks with every message that the store keeps to the protocol.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use braid_proto::etcd::mvccpb::Event;
use braid_proto::pb::{
    FeedMessage, Follow, FrontierNudge, Left, RegionEpoch, StoreFrontier, WatchOrder, feed_message, refusal,
    watch_order,
};
use braid_store::FeedHandle;
use bytes::Bytes;
use tokio::time::{sleep, timeout};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before a busy leader is asked again.
const PAUSE: Duration = Duration::from_millis(20);

/// What a follow has received.
#[derive(Debug, Default)]
pub struct FollowState {
    region: u64,
    /// By revision and sub-revision.
    pub events: BTreeMap<(i64, u32), Event>,
    /// In the order in which they came.
    pub order: Vec<(i64, u32)>,
    /// Everything up to here has been received.
    pub frontier: i64,
    joined: bool,
    /// How it ended.
    pub left: Option<Left>,
}

pub struct Listener {
    following: FeedHandle,
    next_id: u64,
    /// By id.
    pub follows: HashMap<u64, FollowState>,
    /// How many messages had events, but no frontier that covers them.
    pub uncovered: usize,
}

impl Listener {
    pub fn new(following: FeedHandle) -> Self {
        Self { following, next_id: 1, follows: HashMap::new(), uncovered: 0 }
    }

    /// Follows a range of a region; returns the follow's id.
    pub fn follow(
        &mut self,
        (region, epoch): (u64, RegionEpoch),
        range: (Bytes, Bytes),
        after: i64,
        prev_kv: bool,
    ) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let (start, end) = range;
        let follow = Follow { id, region_id: region, epoch: Some(epoch), start, end, after, prev_kv, limit: None };
        self.follows.insert(id, FollowState { region, frontier: after, ..FollowState::default() });
        self.order(watch_order::Order::Follow(follow));
        id
    }

    /// Follows a range, and waits until the follow has begun: a new leader is busy until it has heard from a quorum.
    pub async fn join(&mut self, region: (u64, RegionEpoch), range: (Bytes, Bytes), after: i64, prev_kv: bool) -> u64 {
        loop {
            let id = self.follow(region, range.clone(), after, prev_kv);
            while !self.follows[&id].joined && self.follows[&id].left.is_none() {
                self.listen().await;
            }
            let refused = self.follows[&id].left.as_ref().and_then(|left| left.refusal.as_ref());
            match refused.and_then(|refusal| refusal.reason.as_ref()) {
                None => return id,
                Some(refusal::Reason::Busy(_)) => sleep(PAUSE).await,
                Some(other) => panic!("not followed: {other:?}"),
            }
        }
    }

    /// Asks for a frontier that reaches `revision`.
    pub fn nudge(&self, revision: i64) {
        self.order(watch_order::Order::Nudge(FrontierNudge { revision, ..FrontierNudge::default() }));
    }

    /// The same, as a proxy that has heard of `revision`.
    pub fn pass_on(&self, revision: i64) {
        self.order(watch_order::Order::Nudge(FrontierNudge { revision, heard_epoch: 1, heard_revision: revision }));
    }

    fn order(&self, order: watch_order::Order) {
        let order = WatchOrder { cluster_id: 0, to_store: 0, order: Some(order) };
        self.following.handle_request(order).expect("an order that the store knows");
    }

    /// Listens until the follow `id` has received everything up to `revision`. It must not end before.
    pub async fn wait_for(&mut self, id: u64, revision: i64) {
        self.nudge(revision);
        while self.follows[&id].frontier < revision {
            assert_eq!(self.follows[&id].left, None, "follow {id} ended");
            self.listen().await;
        }
    }

    /// Listens until the follow `id` has ended.
    pub async fn left(&mut self, id: u64) -> Left {
        loop {
            if let Some(left) = &self.follows[&id].left {
                return left.clone();
            }
            self.listen().await;
        }
    }

    /// Receives the next message, and checks it.
    pub async fn listen(&mut self) {
        let feed = timeout(WAIT_TIMEOUT, self.following.next()).await.expect("news in time").expect("an open feed");
        let mut newest = HashMap::new();
        for FeedMessage { news } in feed.news {
            match news.expect("news") {
                feed_message::News::Joined(joined) => {
                    let follow = self.follows.get_mut(&joined.id).expect("a follow");
                    assert!(!follow.joined && follow.left.is_none(), "{joined:?} after {follow:?}");
                    follow.joined = true;
                }
                feed_message::News::Left(left) => {
                    let follow = self.follows.get_mut(&left.id).expect("a follow");
                    assert!(follow.left.is_none(), "{left:?} comes twice");
                    follow.left = Some(left);
                }
                feed_message::News::Events(events) => {
                    for id in &events.ids {
                        newest.insert(*id, events.revision);
                        let follow = self.follows.get_mut(id).expect("a follow");
                        assert!(follow.joined && follow.left.is_none(), "events outside of a follow: {id}");
                        assert!(
                            events.revision > follow.frontier,
                            "@{} comes after frontier {} of {id}",
                            events.revision,
                            follow.frontier
                        );
                        for event in &events.events {
                            let place = (events.revision, event.sub);
                            let twice = follow.events.insert(place, event.event.clone().expect("an event"));
                            assert_eq!(twice, None, "{place:?} comes twice to {id}");
                            follow.order.push(place);
                        }
                    }
                }
                feed_message::News::Frontier(frontier) => self.advance(&frontier),
            }
        }
        self.uncovered += usize::from(newest.iter().any(|(id, revision)| self.follows[id].frontier < *revision));
    }

    fn advance(&mut self, frontier: &StoreFrontier) {
        for (id, follow) in self.follows.iter_mut().filter(|(_, follow)| follow.joined && follow.left.is_none()) {
            let of_region = frontier.lower.iter().find(|lower| lower.region_id == follow.region);
            let of_region = of_region.map_or(frontier.revision, |lower| lower.revision);
            let late = frontier.catching_up.iter().find(|late| late.id == *id);
            let reached = late.map_or(of_region, |late| of_region.min(late.revision));
            follow.frontier = follow.frontier.max(reached);
        }
    }
}
