//! Reads the past events of a follow from disk, page by page, until new events can take over.
//!
//! 1. Each page is read from a snapshot of its own, up to the revision that no later change can be at or below. Changes that are applied
//!    late are found by a later page. Nothing waits meanwhile.
//! 2. Once little is left, one more snapshot is taken, under the region's lock. From that moment on, new events are kept in memory. The
//!    rest of the past, now without a limit, is queued, and then the events that were kept.
//!
//! If the proxy's limit is reached in step 1, the follow ends, and the proxy starts another when it has room (rule F5).
//!
//! A page only counts as a promise up to the revision at which its snapshot was final ([`super::catch_up_handover`]).
//!
//! Pages are read on threads that may block. Between two pages, the follow waits until its proxy has taken what it was sent, and lets
//! others read: only some follows of a proxy can read at the same time, and one with a long past must not keep the others from the few
//! events that they have missed. Pages whose changes were found together are read in one turn, so only some follows keep such changes in
//! memory.

use std::sync::Arc;

use braid_proto::pb::{HistoryLimit, RegionEvent, RegionEvents};
use braid_store_core::pipeline::busy;
use braid_store_core::view::Damaged;

use super::WatchPublisher;
use super::feed::Follow;
use crate::engine::{
    ChangeReadAhead, EventCursor, EventPage, FrontierSnapshot, HistoryQuota, PastEvent, covered_revision,
};
use crate::region::RegionPeer;
use braid_world::world;

enum CatchUpStep {
    /// All past events of the follow are queued.
    Done,
    More,
    /// The follow's page is full.
    Limited {
        next_revision: i64,
    },
    /// The follow has ended.
    Over,
}

/// The part of the past that is still to be read.
struct CatchUpScan {
    publisher: Arc<WatchPublisher>,
    region: Arc<RegionPeer>,
    follow: Arc<Follow>,
    progress: CatchUpProgress,
    /// The last snapshot, once new events are being kept.
    last: Option<FrontierSnapshot>,
}

#[derive(Default)]
struct CatchUpProgress {
    /// The position up to which the past events are queued.
    cursor: EventCursor,
    /// The changes that were already found beyond the cursor.
    ahead: ChangeReadAhead,
    quota: HistoryQuota,
}

/// Reads the past of `follow` and then lets it go live, or ends it.
pub async fn run(
    publisher: Arc<WatchPublisher>,
    region: Arc<RegionPeer>,
    follow: Arc<Follow>,
    limit: Option<HistoryLimit>,
) {
    metrics::counter!("braid_watch_catch_ups_total").increment(1);
    let limit =
        limit.map(|limit| HistoryLimit { heard: limit.heard.max(publisher.sequencer.max_seen_revision().1), ..limit });
    let ahead = publisher.read_ahead.lock().take(&follow.range, follow.after);
    let progress =
        CatchUpProgress { cursor: (follow.after, u32::MAX), ahead, quota: HistoryQuota { limit, exceeded_at: None } };
    let is_short = region.data().has_changes_in_memory(follow.after);
    let past =
        CatchUpScan { publisher: Arc::clone(&publisher), region, follow: Arc::clone(&follow), progress, last: None };
    // Boxed, because the task would have room for several copies, and a hundred thousand follows can wait for their turns.
    page_by_page(&follow, is_short, Box::new(past), |past| past.read_on()).await;
    publisher.request_flush();
}

/// When the next page is read.
enum NextPage {
    /// The next page is read after other follows have had their turn.
    Later,
    /// At once, because something is waiting in memory: new events, or the changes of the next page.
    Now,
    /// There is no next page.
    Never,
}

/// Calls `read_on` until there is no more to read, each time after waiting for the follow's turn and for room in the proxy's queue.
/// The first turn of a past that `is_short` comes from a queue of its own.
async fn page_by_page<P: Send + 'static>(
    follow: &Arc<Follow>,
    mut is_short: bool,
    mut past: P,
    read_on: fn(&mut P) -> NextPage,
) {
    let mut turn = None;
    loop {
        if turn.is_none() {
            let turns =
                if std::mem::take(&mut is_short) { &follow.feed.short_catch_ups } else { &follow.feed.catch_ups };
            turn = turns.acquire().await.ok();
        }
        // With the turn, so that only a few pages can exceed the room.
        if !Box::pin(follow.feed.wait_for_room(|| !follow.is_gone())).await {
            return;
        }
        let read = world::off_thread(move || {
            let next = read_on(&mut past);
            (past, next)
        });
        match read.await {
            Ok((rest, NextPage::Now)) => past = rest,
            Ok((rest, NextPage::Later)) => (past, turn) = (rest, None),
            Ok((_, NextPage::Never)) => return,
            Err(error) => {
                tracing::error!(%error, "watch catch-up failed");
                return follow.end_with(Some(busy("failed to read the watch history")), 0);
            }
        }
    }
}

/// Makes the follow live at once if its region has no event above `after`. Returns false if past events have to be read.
pub fn try_go_live(region: &RegionPeer, follow: &Arc<Follow>) -> bool {
    let mut live = region.follows().lock();
    if region.data().max_applied() > follow.after {
        return false;
    }
    match live.join(follow, region.data()) {
        Ok(Some(_)) => {
            live.go_live(follow);
            true
        }
        Ok(None) => true,
        // Reading the past will report the damage.
        Err(_) => false,
    }
}

impl CatchUpScan {
    /// Queues the next page of the follow's past events.
    fn read_on(&mut self) -> NextPage {
        match self.next_page() {
            Ok(CatchUpStep::Limited { next_revision }) => self.end_at_limit(next_revision),
            Ok(CatchUpStep::More) if self.last.is_some() || !self.progress.ahead.is_empty() => return NextPage::Now,
            Ok(CatchUpStep::More) => return NextPage::Later,
            Ok(CatchUpStep::Done | CatchUpStep::Over) => {}
            Err(damage) => {
                self.region.poison(&damage.0);
                let why = self.region.without_data().unwrap_or_else(|| busy("the region's data is damaged"));
                self.follow.end_with(Some(why), 0);
            }
        }
        NextPage::Never
    }

    fn end_at_limit(&mut self, next_revision: i64) {
        let max_seen_revision = self
            .progress
            .quota
            .limit
            .map_or(0, |limit| limit.heard)
            .max(self.publisher.sequencer.max_seen_revision().1);
        // Changes above what was heard may be from a restore, which can still add lower ones.
        if self.region.data().max_applied() <= max_seen_revision {
            let ahead = std::mem::take(&mut self.progress.ahead);
            self.publisher.read_ahead.lock().insert(&self.follow.range, next_revision - 1, ahead);
        }
        self.follow.end_at_limit(next_revision);
    }

    fn next_page(&mut self) -> Result<CatchUpStep, Damaged> {
        let (region, follow) = (&self.region, &self.follow);
        if let Some(last) = &self.last {
            let step = page(region, last, follow, &mut self.progress, i64::MAX)?;
            if let CatchUpStep::Done = step {
                region.follows().lock().go_live(follow);
            }
            return Ok(step);
        }
        let moment = region.data().frontier_snapshot(&follow.range, follow.after)?;
        if moment.frontier > self.progress.cursor.0 {
            match page(region, &moment, follow, &mut self.progress, moment.frontier)? {
                CatchUpStep::Done => {}
                unfinished => return Ok(unfinished),
            }
        }
        // The rest is not final, so another follow could not continue within it.
        self.progress.quota.limit = None;
        self.last = region.follows().lock().join(follow, region.data())?;
        Ok(if self.last.is_some() { CatchUpStep::More } else { CatchUpStep::Over })
    }
}

/// Queues the next page up to `upto`, and moves `cursor` to its end.
fn page(
    region: &RegionPeer,
    moment: &FrontierSnapshot,
    follow: &Arc<Follow>,
    CatchUpProgress { cursor, ahead, quota }: &mut CatchUpProgress,
    upto: i64,
) -> Result<CatchUpStep, Damaged> {
    if !moment.snapshot.range().contains_range(&follow.range) {
        // The region has just lost some of these keys, and with them their past and their locks. So this would be a promise about keys that
        // were not read. The follow is about to be ended.
        return Ok(CatchUpStep::Over);
    }
    let read = moment.snapshot.past_events_within(&follow.range, *cursor, upto, follow.prev_kv, ahead, quota);
    if let Some(why) = region.without_data() {
        // Another peer leads by now, and this data was deleted or replaced while it was read. So events may be missing.
        follow.end_with(Some(why), 0);
        return Ok(CatchUpStep::Over);
    }
    let (events, next) = match read? {
        EventPage::Events { events, next } => (events, next),
        EventPage::Compacted(boundary) => {
            follow.end_with(None, boundary);
            return Ok(CatchUpStep::Over);
        }
    };
    for events in by_revision(follow.id, events) {
        if !follow.send_past(events) {
            return Ok(CatchUpStep::Over);
        }
    }
    *cursor = next.unwrap_or((upto, u32::MAX));
    follow.handover.read(covered_revision(*cursor), moment.frontier);
    Ok(match quota.exceeded_at {
        Some(next_revision) => CatchUpStep::Limited { next_revision },
        None if next.is_some() => CatchUpStep::More,
        None => CatchUpStep::Done,
    })
}

fn by_revision(id: u64, events: Vec<PastEvent>) -> Vec<RegionEvents> {
    let mut messages: Vec<RegionEvents> = Vec::new();
    for PastEvent { revision, sub, event } in events {
        let event = RegionEvent { sub, event: Some(event) };
        match messages.last_mut().filter(|last| last.revision == revision) {
            Some(last) => last.events.push(event),
            None => messages.push(RegionEvents { ids: vec![id], revision, events: vec![event] }),
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use braid_common::budget::MemoryBudget;
    use braid_proto::id::RegionId;
    use braid_proto::pb::{FeedMessage, feed_message, refusal};

    use super::super::feed::ProxyFeed;
    use super::*;
    use crate::tests::{TestStore, until};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_frontier_for_keys_that_left_the_region() {
        let store = TestStore::open(2);
        let region = store.regions.get(RegionId(1)).expect("just created");
        // It follows all keys, of which the region has the first half.
        let follow = Follow::without_region(&ProxyFeed::new(1, Default::default()), 7);
        let moment = region.data().frontier_snapshot(&follow.range, follow.after).expect("readable");
        assert!(matches!(
            page(&region, &moment, &follow, &mut CatchUpProgress::default(), moment.frontier),
            Ok(CatchUpStep::Over)
        ));
        assert_eq!(follow.handover.queued(), 0);
        drop((moment, region));
        store.close().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_promised_about_data_that_a_raft_snapshot_has_replaced() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        let follow = Follow::without_region(&ProxyFeed::new(1, Default::default()), 7);
        let moment = region.data().frontier_snapshot(&follow.range, follow.after).expect("readable");
        let next = store.regions.open(region.data().database(), region.handle().clone());
        assert!(matches!(
            page(&region, &moment, &follow, &mut CatchUpProgress::default(), moment.frontier),
            Ok(CatchUpStep::Over)
        ));
        assert_eq!((follow.handover.queued(), follow.is_gone()), (0, true));
        drop((moment, region, next));
        store.close().await;
    }

    #[tokio::test]
    async fn a_panic_while_the_past_is_read_ends_the_follow_with_a_refusal() {
        let feed = ProxyFeed::new(1, Default::default());
        let follow = Follow::without_region(&feed, 7);
        page_by_page(&follow, false, (), |()| panic!("a page that cannot be read")).await;
        assert!(follow.is_gone());
        let news = feed.take().await.expect("an open feed");
        let [FeedMessage { news: Some(feed_message::News::Left(left)) }] = &news[..] else { panic!("{news:?}") };
        let reason = left.refusal.as_ref().and_then(|refusal| refusal.reason.as_ref());
        assert!(left.id == 7 && matches!(reason, Some(refusal::Reason::Busy(_))), "{left:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_that_is_up_to_date_or_nearly_waits_for_none_that_is_far_behind() {
        let (store, feed) = (TestStore::open(1), ProxyFeed::new(1, Default::default()));
        let region = store.regions.get(RegionId(1)).expect("just created");
        let after = |revision: i64| {
            let mut follow = Follow::without_region(&feed, revision as u64);
            Arc::get_mut(&mut follow).expect("just created").after = revision;
            region.follows().lock().add(Arc::clone(&follow));
            follow
        };
        let told = async |count| {
            let mut told = Vec::new();
            while told.len() < count {
                feed.flush();
                for news in feed.take().await.expect("an open feed") {
                    if let Some(feed_message::News::Events(events)) = news.news {
                        told.extend(events.ids.iter().map(|id| (*id, events.revision)));
                    }
                }
            }
            told.sort_unstable();
            told
        };
        let catch_up = |follow| run(Arc::clone(store.regions.publisher()), Arc::clone(&region), follow, None);
        let all = async {
            while !region.leads() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            store.put(1, "only on disk", 1).await;
            region.data().trim();
            store.put(1, "in memory", 1).await;
            let (far, near, current) = (after(1), after(2), after(3));
            // Others that are far behind read without end.
            let others = feed.catch_ups.acquire_many(feed.catch_ups.available_permits() as u32).await;
            let mut waiting = Box::pin(catch_up(far));
            assert!(futures::poll!(&mut waiting).is_pending());
            assert!(try_go_live(&region, &current));
            catch_up(near).await;
            store.put(1, "new", 1).await;
            assert_eq!(told(3).await, [(2, 3), (2, 4), (3, 4)]);
            drop(others);
            waiting.await;
            assert_eq!(told(3).await, [(1, 2), (1, 3), (1, 4)]);
        };
        tokio::time::timeout(Duration::from_secs(60), all).await.expect("none has waited for a turn");
        drop(region);
        store.close().await;
    }

    /// Catches up over a small event at revision 2 and one at 3 that exceeds the queue. Returns the revisions sent, and where it ended.
    async fn catch_up_past_large_event(limit: Option<HistoryLimit>) -> (Vec<i64>, Option<i64>) {
        let (store, feed) = (TestStore::open(1), ProxyFeed::new(1, MemoryBudget::new(256 << 10)));
        let region = store.regions.get(RegionId(1)).expect("just created");
        until("it leads", async || region.leads()).await;
        store.put(1, "small", 1).await;
        store.put(1, "large", 100 << 10).await;
        let follow = Follow::without_region(&feed, 7);
        let reading = tokio::spawn(run(Arc::clone(store.regions.publisher()), region, Arc::clone(&follow), limit));
        until("the page is queued", async || follow.is_gone() || follow.handover.queued() >= 3).await;
        let (mut revisions, mut end) = (Vec::new(), None);
        for news in feed.take().await.expect("an open feed") {
            match news.news {
                Some(feed_message::News::Events(events)) => revisions.push(events.revision),
                Some(feed_message::News::Left(left)) => end = Some(left.next_revision),
                other => panic!("{other:?}"),
            }
        }
        reading.await.expect("no panic");
        store.close().await;
        (revisions, end)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn past_event_larger_than_the_queue_is_sent() {
        assert_eq!(catch_up_past_large_event(None).await, (vec![2, 3], None));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn follow_ends_at_limit_unless_revision_is_required() {
        let limit = |required| Some(HistoryLimit { bytes: 1_000, required, heard: 0 });
        assert_eq!(catch_up_past_large_event(limit(1)).await, (vec![2], Some(3)));
        assert_eq!(catch_up_past_large_event(limit(3)).await, (vec![2, 3], None));
    }

    #[tokio::test]
    async fn one_with_a_long_past_lets_others_have_their_turn() {
        let feed = ProxyFeed::new(1, Default::default());
        // More than can read at the same time, and none of them ever finishes.
        let long: Vec<_> = (1..=9).map(|id| Follow::without_region(&feed, id)).collect();
        let read = long.iter().cloned().map(|follow| {
            let reading = async move { page_by_page(&follow, false, (), |()| NextPage::Later).await };
            tokio::spawn(reading)
        });
        let reading: Vec<_> = read.collect();
        let short = Follow::without_region(&feed, 99);
        let read = page_by_page(&short, false, (), |()| NextPage::Never);
        tokio::time::timeout(Duration::from_secs(60), read).await.expect("it has had its turn");
        long.iter().for_each(|follow| follow.end());
        for reading in reading {
            reading.await.expect("it ends when it is not wanted");
        }
    }
}
