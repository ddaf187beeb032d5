//! The connection for one store's feed, which all follows at that store share. A store in this process is called directly, the others over
//! gRPC.
//!
//! 1. The first follow at a store starts a task. It connects and opens the stream. The first order names the cluster and the store. Until
//!    then, orders wait.
//! 2. After that, orders are sent as they arrive, and everything that the store sends goes into the hub's [`FeedInbox`], in order.
//! 3. When the connection ends, becomes unresponsive or cannot be made, the hub locates the pieces of all follows again. Until the pause
//!    before the next attempt is over, follows at this store are returned immediately, because another store most likely leads by then. The
//!    pauses grow until a connection has lasted for a while.
//! 4. While a store owes a response, the pool probes it, with growing pauses: a frozen process keeps its connections. The stream ends if
//!    the store is unresponsive.
//! 5. When a [detour](RelayRoutes) to the store begins or ends, the hub replaces the connection without a pause.
//!
//! The number of waiting orders is bounded: at most one follow and one unfollow for each piece that exists or has existed since the last
//! order was sent, and a few nudges, which [`super::merge::feed_state`] limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_common::pool::{Callee, MUTE, POLL_INTERVAL, PeerHealth, PoolPeer, ReconnectBackoff};
use braid_placement_client::RelayRoutes;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_watch_client::RegionWatchClient;
use braid_proto::pb::watch_order::Order;
use braid_proto::pb::{WatchFeed, WatchOrder, feed_message};
use braid_proto::service::RegionService;
use braid_store_client::stores::connection::{self, StoreStreamError};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::inbox::FeedInbox;
use crate::auth::Auth;

/// How long to pause after a store was unresponsive.
const REST: Duration = Duration::from_secs(1);

/// The state of the connection to a store. Without one, the next order connects.
pub enum FeedConnectionState {
    /// Connecting or connected. Orders are sent in this order.
    Up(mpsc::UnboundedSender<WatchOrder>),
    /// The connection has failed. Nothing is sent to the store until the pause before the next attempt is over.
    Down,
}

/// How to reach a store.
pub enum FeedRoute {
    /// The store is in this process.
    Local(Arc<dyn RegionService>),
    /// The store listens at this address; `None` if the address is unknown.
    Remote(Option<String>, Arc<RelayRoutes>),
}

impl FeedRoute {
    /// Resolves when a detour to the store begins or ends.
    pub async fn rerouted(&self) {
        match self {
            Self::Remote(Some(address), detours) => detours.changed(address, detours.via(address).as_deref()).await,
            Self::Remote(None, _) | Self::Local(_) => std::future::pending().await,
        }
    }
}

/// Runs one connection to `store`, from the first order until it has ended and its news is merged. Returns how long to pause after it.
/// The store answers every nudge only while it `is_followed`.
pub async fn run(
    (inbox, auth): (&FeedInbox, &Auth),
    is_followed: impl Fn() -> bool + Sync,
    cluster_id: ClusterId,
    store: StoreId,
    way: &FeedRoute,
    orders: mpsc::UnboundedReceiver<WatchOrder>,
    pause: &mut ReconnectBackoff,
) -> Duration {
    // Whether an order was sent since the store's last message.
    let owes = Arc::new(AtomicBool::new(false));
    let dialled = Instant::now();
    let opened = match way {
        FeedRoute::Local(service) => connect_local(&**service, orders).map(|feeds| (feeds, None)),
        FeedRoute::Remote(Some(address), detours) => {
            connect_remote(cluster_id, store, address, detours, orders, Arc::clone(&owes)).await
        }
        FeedRoute::Remote(None, _) => Err(StoreStreamError::Unknown),
    };
    // Follows wait for the whole attempt, so one that hangs is not repeated soon.
    let has_hung = opened.is_err() && dialled.elapsed() > plus_round_trips(POLL_INTERVAL);
    let (end, stood) = match opened {
        Ok((feeds, peer)) => {
            let begun = Instant::now();
            (serve((inbox, auth), &is_followed, store, feeds, &owes, peer).await, begun.elapsed())
        }
        Err(why) => (why, Duration::ZERO),
    };
    inbox.drain(store).await;
    let rest = if matches!(end, StoreStreamError::Mute) { REST } else { Duration::ZERO };
    tracing::info!(%store, why = %end, "the watch feed of a store is unavailable");
    if let FeedRoute::Remote(Some(address), detours) = way {
        detours.report_unreachable(address);
    }
    rest.max(if has_hung { pause.after(stood) } else { pause.linear_after(stood) })
}

/// The messages of a store.
type FeedStream = BoxStream<'static, Result<WatchFeed, Status>>;

fn connect_local(
    service: &dyn RegionService,
    mut orders: mpsc::UnboundedReceiver<WatchOrder>,
) -> Result<FeedStream, StoreStreamError> {
    let orders = stream::poll_fn(move |context| orders.poll_recv(context)).boxed();
    Ok(service.follow(orders).ok_or(StoreStreamError::Closed)?.map(Ok).boxed())
}

async fn connect_remote(
    cluster_id: ClusterId,
    store: StoreId,
    address: &str,
    detours: &Arc<RelayRoutes>,
    mut orders: mpsc::UnboundedReceiver<WatchOrder>,
    owes: Arc<AtomicBool>,
) -> Result<(FeedStream, Option<PoolPeer>), StoreStreamError> {
    let via = detours.via(address);
    let peer = PoolPeer::through(address, via.as_deref());
    let channel = peer.connect().await?.to(Callee::Store(cluster_id, store));
    let mut client = RegionWatchClient::new(detours.generations.sign(channel)).max_decoding_message_size(usize::MAX);
    let mut greeted = false;
    let orders = stream::poll_fn(move |context| {
        orders.poll_recv(context).map(|order| {
            order.map(|order| {
                if let Some(Order::Follow(_) | Order::Nudge(_)) = order.order {
                    owes.store(true, Ordering::Relaxed);
                }
                match std::mem::replace(&mut greeted, true) {
                    true => order,
                    false => WatchOrder { cluster_id: cluster_id.0, to_store: store.0, ..order },
                }
            })
        })
    });
    Ok((connection::opened(client.follow(orders)).await?.boxed(), Some(peer)))
}

/// Passes on the store's messages until the connection ends or becomes unresponsive. Returns the reason.
async fn serve(
    (inbox, auth): (&FeedInbox, &Auth),
    is_followed: &(dyn Fn() -> bool + Sync),
    store: StoreId,
    mut feeds: FeedStream,
    owes: &AtomicBool,
    peer: Option<PoolPeer>,
) -> StoreStreamError {
    let is_owed = || owes.load(Ordering::Relaxed) && is_followed();
    // Only a store that has joined a follow answers nudges.
    let mut has_joined = false;
    loop {
        let next = tokio::select! {
            // Reads everything that has arrived before concluding that nothing has.
            biased;
            next = feeds.next() => next,
            Some(()) = until_unresponsive(peer.as_ref(), is_owed), if has_joined => return StoreStreamError::Mute,
        };
        owes.store(false, Ordering::Relaxed);
        match next {
            Some(Ok(feed)) => {
                has_joined |= feed.news.iter().any(|news| matches!(news.news, Some(feed_message::News::Joined(_))));
                // Watches that have lost their permission end before they get what was written after that (rule A2).
                auth.wait_for_version(feed.auth_version).await;
                inbox.push(store, feed).await;
            }
            None => return StoreStreamError::Closed,
            Some(Err(status)) => return StoreStreamError::Refused(status),
        }
    }
}

/// Resolves when the store owes a response, and is unresponsive or has owed it for too long. `None`: it is in this process.
async fn until_unresponsive(peer: Option<&PoolPeer>, is_owed: impl Fn() -> bool) -> Option<()> {
    let (peer, mut quiet) = (peer?, Duration::ZERO);
    while quiet < MUTE {
        let pause = quiet.clamp(POLL_INTERVAL, MUTE / 5);
        if quiet > POLL_INTERVAL {
            peer.probe_now();
            if timeout(pause, peer.wait_for_state(PeerHealth::Unresponsive)).await.is_ok() {
                break;
            }
        } else {
            sleep(pause).await;
        }
        quiet = if is_owed() { quiet + pause } else { Duration::ZERO };
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;
    use std::net::SocketAddr;
    use std::rc::Rc;

    use braid_proto::pb::{
        FeedMessage, Joined, RegionRequest, RegionResponse, StoreFrontier, feed_message, watch_order,
    };
    use braid_proto::service::BoxFuture;
    use braid_world::world::{self, ByteStream, SimulatedEnv};

    use super::*;

    /// Answers every nudge with the requested frontier.
    struct Echo;

    impl RegionService for Echo {
        fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
            unreachable!("nothing is asked here")
        }

        fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
            let feed = |order: WatchOrder| {
                let Some(watch_order::Order::Nudge(nudge)) = order.order else { panic!("{order:?}") };
                let frontier = StoreFrontier { revision: nudge.revision, ..StoreFrontier::default() };
                WatchFeed {
                    news: vec![FeedMessage { news: Some(feed_message::News::Frontier(frontier)) }],
                    auth_version: 0,
                }
            };
            Some(orders.map(feed).boxed())
        }
    }

    #[tokio::test]
    async fn a_store_of_this_process_is_called_until_its_stream_ends() {
        let (inbox, auth, mut heard) = (FeedInbox::default(), Auth::new(&Default::default()), Vec::new());
        let (say, orders) = mpsc::unbounded_channel();
        for revision in [7, 9] {
            let order =
                Some(watch_order::Order::Nudge(braid_proto::pb::FrontierNudge { revision, ..Default::default() }));
            say.send(WatchOrder { order, ..WatchOrder::default() }).expect("somebody listens");
        }
        drop(say);
        let merge = |store: StoreId, run: Vec<FeedMessage>| {
            for news in run {
                let Some(feed_message::News::Frontier(frontier)) = news.news else { panic!("{news:?}") };
                heard.push(format!("{store} is at {}", frontier.revision));
            }
        };
        let (way, mut backoff) = (FeedRoute::Local(Arc::new(Echo)), ReconnectBackoff::default());
        let pause = tokio::select! {
            biased;
            pause = run((&inbox, &*auth), || true, ClusterId(1), StoreId(3), &way, orders, &mut backoff) => pause,
            () = inbox.run(merge) => unreachable!("it runs for ever"),
        };
        assert_eq!(heard, ["s3 is at 9"], "the second frontier supersedes the first");
        assert_eq!(pause, ReconnectBackoff::default().linear_after(Duration::ZERO), "it was not silent");
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_owes_an_answer_and_says_nothing_is_given_up_soon() {
        let joined = |has_joined: bool| {
            let news = has_joined.then(|| feed_message::News::Joined(Joined::default()));
            WatchFeed { news: vec![FeedMessage { news }], auth_version: 0 }
        };
        let (inbox, auth) = (FeedInbox::default(), Auth::new(&Default::default()));
        for (has_joined, owes_it, is_silent) in [(true, true, true), (true, false, false), (false, true, false)] {
            let owes = Arc::new(AtomicBool::new(false));
            let asks = Arc::clone(&owes);
            let first = stream::once(async move { Ok(joined(has_joined)) });
            // It owes a response after the first message; then the process freezes.
            let frozen = stream::once(async move {
                asks.store(owes_it, Ordering::Relaxed);
                std::future::pending().await
            });
            // Its machine still accepts connections.
            let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
            let peer = PoolPeer::at(&port.local_addr().expect("bound").to_string());
            let serving = serve((&inbox, &*auth), &|| true, StoreId(3), first.chain(frozen).boxed(), &owes, Some(peer));
            let end = tokio::time::timeout(Duration::from_secs(1), serving).await;
            assert_eq!(matches!(end, Ok(StoreStreamError::Mute)), is_silent, "joined {has_joined}, owes {owes_it}");
        }
    }

    /// Counts connections, and rejects them. So every probe ends at once, and the store never counts as unresponsive.
    struct Refusing(Cell<u32>);

    impl SimulatedEnv for Refusing {
        fn clock(&self) -> u64 {
            1
        }

        fn random_u64(&self) -> u64 {
            1
        }

        fn dial(&self, _: SocketAddr) -> BoxFuture<io::Result<Box<dyn ByteStream>>> {
            self.0.set(self.0.get() + 1);
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reconnect_backoff_stays_short_while_a_store_restarts() {
        world::simulate(Some(Rc::new(Refusing(Cell::new(0)))));
        let (way, mut pause) =
            (FeedRoute::Remote(Some("127.0.0.1:1".to_owned()), Arc::default()), ReconnectBackoff::default());
        for _ in 0..20 {
            let orders = mpsc::unbounded_channel().1;
            let (inbox, auth) = (FeedInbox::default(), Auth::new(&Default::default()));
            assert!(
                run((&inbox, &*auth), || true, ClusterId(1), StoreId(3), &way, orders, &mut pause).await
                    < POLL_INTERVAL
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_keeps_owing_is_probed_less_and_less_until_it_is_given_up() {
        let (probes, begun) = (Rc::new(Refusing(Cell::new(0))), Instant::now());
        world::simulate(Some(probes.clone()));
        assert_eq!(
            timeout(2 * MUTE, until_unresponsive(Some(&PoolPeer::at("127.0.0.1:1")), || true)).await,
            Ok(Some(()))
        );
        assert!(begun.elapsed() >= MUTE);
        assert!((5..15).contains(&probes.0.get()), "{} probes", probes.0.get());
    }
}
