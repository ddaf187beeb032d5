//! Events and frontiers: no event is at or below a frontier that was sent before it, and each is covered by a later frontier.

use braid_store_core::frontier::Frontier;

use crate::dirty_regions::{DirtyFlag, DirtyRegions};
use crate::pending_frontiers::PendingFrontiers;
use crate::promised_frontiers::PromisedFrontiers;
use crate::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use crate::sync::{Arc, Mutex};

/// A region with its write path, the sequencer, the publisher's list, and what a proxy gets.
struct Store {
    /// The newest revision that was assigned. Everybody hears of it at once.
    newest: AtomicI64,
    /// Whether a write of the region waits for its number or is not applied yet. This is what flushes look at.
    in_flight: Mutex<bool>,
    mark: Arc<DirtyFlag>,
    unrest: DirtyRegions<u8>,
    /// Events and frontiers, in the order in which the proxy gets them.
    sent: Mutex<Vec<FeedMsg>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FeedMsg {
    Event(i64),
    Frontier(i64),
}

const REGION: u8 = 7;

impl Store {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            newest: AtomicI64::new(1),
            in_flight: Mutex::new(false),
            mark: DirtyFlag::new(),
            unrest: DirtyRegions::new(),
            sent: Mutex::new(Vec::new()),
        })
    }

    /// A put, as `RegionPeer::with_pipeline` and the apply thread do it.
    fn put(&self) {
        {
            let mut in_flight = self.in_flight.lock();
            *in_flight = true;
            self.unrest.mark_dirty_locked(|| REGION, &self.mark);
        }
        let number = self.newest.fetch_add(1, Ordering::SeqCst) + 1;
        self.sent.lock().push(FeedMsg::Event(number));
        *self.in_flight.lock() = false;
    }

    /// A flush, as `WatchPublisher::flush` makes it.
    fn flush(&self, promises: &mut PromisedFrontiers<u8>) {
        let heard = self.newest.load(Ordering::SeqCst);
        promises.begin(heard, false, &self.unrest.take(), true);
        let mut frontier = Frontier::new(promises.promised_to_quiescent());
        if promises.is_dirty(REGION) {
            let quiescent = !*self.in_flight.lock();
            frontier = if quiescent { frontier } else { promises.promised_to_dirty(REGION) };
            promises.on_checked(REGION, frontier.clone(), quiescent);
        }
        assert!(!promises.is_unknown(REGION), "the region is on no list");
        self.sent.lock().push(FeedMsg::Frontier(frontier.revision));
    }

    fn check(&self) {
        let mut promised = 0;
        let sent = self.sent.lock();
        for news in &*sent {
            match *news {
                FeedMsg::Event(revision) => assert!(revision > promised, "{sent:?}"),
                FeedMsg::Frontier(revision) => {
                    assert!(revision >= promised, "a frontier goes back: {sent:?}");
                    promised = revision;
                }
            }
        }
    }
}

/// Makes a first flush, which finds the region quiescent.
fn followed(store: &Store) -> PromisedFrontiers<u8> {
    let mut promises = PromisedFrontiers::default();
    store.unrest.mark_dirty(REGION, &store.mark);
    store.flush(&mut promises);
    promises
}

#[test]
fn no_event_arrives_below_sent_frontier() {
    loom::model(|| {
        let store = Store::new();
        let mut promises = followed(&store);
        let writer = Arc::clone(&store);
        let writer = loom::thread::spawn(move || {
            writer.put();
            writer.put();
        });
        store.flush(&mut promises);
        store.flush(&mut promises);
        writer.join().expect("it ends");
        store.flush(&mut promises);
        store.check();
        assert_eq!(store.sent.lock().last(), Some(&FeedMsg::Frontier(3)), "nothing holds the frontier back for good");
    });
}

#[test]
fn a_dirty_mark_without_the_regions_lock_is_never_lost() {
    loom::model(|| {
        let store = Store::new();
        let mut promises = followed(&store);
        // The loss of its supporters does not go through the write path.
        let is_supported = Arc::new(AtomicBool::new(true));
        let (host, held) = (Arc::clone(&store), Arc::clone(&is_supported));
        let host = loom::thread::spawn(move || {
            held.store(false, Ordering::Release);
            host.unrest.mark_dirty(REGION, &host.mark);
        });
        let writer = Arc::clone(&store);
        let writer = loom::thread::spawn(move || writer.put());
        let check = |promises: &mut PromisedFrontiers<u8>| {
            promises.begin(store.newest.load(Ordering::SeqCst), false, &store.unrest.take(), true);
            if promises.is_dirty(REGION) {
                let quiescent = !*store.in_flight.lock() && is_supported.load(Ordering::Acquire);
                promises.on_checked(REGION, Frontier::default(), quiescent);
            }
        };
        check(&mut promises);
        host.join().expect("it ends");
        writer.join().expect("it ends");
        check(&mut promises);
        assert!(promises.is_dirty(REGION), "a region without supporters counts as quiescent");
    });
}

/// A proxy's queue, and what is still due.
struct TestFeed {
    news: Mutex<Vec<FeedMsg>>,
    dues: PendingFrontiers,
}

impl TestFeed {
    /// As `ProxyFeed::push_live` does it.
    fn event(&self, revision: i64) {
        let mut news = self.news.lock();
        self.dues.sent(revision);
        news.push(FeedMsg::Event(revision));
    }

    /// As `WatchPublisher::flush` does it.
    fn flush(&self, newest: &AtomicI64) {
        if self.dues.any() {
            let heard = newest.load(Ordering::SeqCst);
            self.news.lock().push(FeedMsg::Frontier(heard));
            self.dues.covered(heard);
        }
    }
}

#[test]
fn what_is_due_stays_due_until_a_frontier_covers_it() {
    loom::model(|| {
        let newest = Arc::new(AtomicI64::new(0));
        let feed = Arc::new(TestFeed { news: Mutex::new(Vec::new()), dues: PendingFrontiers::default() });
        let (writer, applied) = (Arc::clone(&feed), Arc::clone(&newest));
        let writer = loom::thread::spawn(move || {
            for revision in [1, 2] {
                writer.event(revision);
                // The pipeline learns of it afterwards. No frontier is beyond that.
                applied.store(revision, Ordering::SeqCst);
            }
        });
        let asks = Arc::clone(&feed);
        let asks = loom::thread::spawn(move || asks.dues.requested(2));
        feed.flush(&newest);
        writer.join().expect("it ends");
        asks.join().expect("it ends");
        // A flush that finds nothing due sends nothing.
        feed.flush(&newest);
        let news = feed.news.lock();
        assert_eq!(news.last(), Some(&FeedMsg::Frontier(2)), "{news:?}");
        assert!(!feed.dues.any(), "{news:?}");
    });
}
