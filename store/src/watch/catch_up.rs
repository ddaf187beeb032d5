//! Reads the past events of a follow from disk, page by page, until new events can take over.
//!
//! 1. Each page is read from a snapshot of its own, up to the revision that no later change can be at or below. Changes that are applied
//!    late are found by a later page. Nothing waits meanwhile.
//! 2. Once little is left, one more snapshot is taken, under the region's lock. From that moment on, new events are kept in memory. The
//!    rest of the past, now without a limit, is queued, and then the events that were kept.
//!
//! If the proxy's limit is reached in step 1, the follow ends, and the proxy starts another when it has room (rule F5).
//!
//! A page only counts as a promise up to the revision at which its snapshot was final ([`super::handover`]).
//!
//! Pages are read on threads that may block. Between two pages, the follow waits until its proxy has taken what it was sent, and lets
//! others read: only some follows of a proxy can read at the same time, and one with a long past must not keep the others from the few
//! events that they have missed. Pages whose changes were found together are read in one turn, so only some follows keep such changes in
//! memory.

use std::sync::Arc;

use braid_proto::pb::{HistoryLimit, RegionEvent, RegionEvents};
use braid_store_core::pipeline::busy;
use braid_store_core::view::Damaged;

use super::Publisher;
use super::feed::Follow;
use crate::engine::{Ahead, Cursor, Moment, Page, PastEvent, Quota, known};
use crate::region::RegionPeer;
use braid_world::world;

enum Step {
    /// All of it is queued.
    Done,
    More,
    /// The limit is reached.
    Limited {
        next_revision: i64,
    },
    /// The follow has ended.
    Over,
}

/// The part of the past that is still to be read.
struct Past {
    publisher: Arc<Publisher>,
    region: Arc<RegionPeer>,
    follow: Arc<Follow>,
    progress: Progress,
    /// The last snapshot, once new events are being kept.
    last: Option<Moment>,
}

#[derive(Default)]
struct Progress {
    /// Everything up to here is queued.
    cursor: Cursor,
    /// What was found behind it.
    ahead: Ahead,
    quota: Quota,
}

/// Reads the past of `follow` and then lets it go live, or ends it.
pub async fn run(publisher: Arc<Publisher>, region: Arc<RegionPeer>, follow: Arc<Follow>, limit: Option<HistoryLimit>) {
    metrics::counter!("braid_watch_catch_ups_total").increment(1);
    let limit = limit.map(|limit| HistoryLimit { heard: limit.heard.max(publisher.numbers.heard().1), ..limit });
    let ahead = publisher.read_ahead.lock().take(&follow.range, follow.after);
    let progress = Progress { cursor: (follow.after, u32::MAX), ahead, quota: Quota { limit, exceeded_at: None } };
    let is_short = region.data().remembers(follow.after);
    let past = Past { publisher: Arc::clone(&publisher), region, follow: Arc::clone(&follow), progress, last: None };
    page_by_page(&follow, is_short, past, Past::read_on).await;
    publisher.kick();
}

/// When the next page is read.
enum Next {
    /// After others have had their turn.
    Later,
    /// At once, because something is waiting in memory: new events, or the changes of the next page.
    Now,
    /// Never: there is none.
    Never,
}

/// Calls `read_on` until there is no more to read, each time after waiting for the follow's turn and for room in the proxy's queue.
/// The first turn of a past that `is_short` comes from a queue of its own.
async fn page_by_page<P: Send + 'static>(
    follow: &Arc<Follow>,
    mut is_short: bool,
    mut past: P,
    read_on: fn(&mut P) -> Next,
) {
    let mut turn = None;
    loop {
        if turn.is_none() {
            let turns =
                if std::mem::take(&mut is_short) { &follow.feed.short_catch_ups } else { &follow.feed.catch_ups };
            turn = turns.acquire().await.ok();
        }
        // With the turn, so that only a few pages can exceed the room.
        if !follow.feed.wait_for_room(|| !follow.is_gone()).await {
            return;
        }
        let read = world::off_thread(move || {
            let next = read_on(&mut past);
            (past, next)
        });
        match read.await {
            Ok((rest, Next::Now)) => past = rest,
            Ok((rest, Next::Later)) => (past, turn) = (rest, None),
            Ok((_, Next::Never)) => return,
            Err(error) => {
                tracing::error!(%error, "watch catch-up failed");
                return follow.end_with(Some(busy("failed to read the watch history")), 0);
            }
        }
    }
}

/// Goes live at once if nothing has happened above `after`. Returns false if the past has to be read.
pub fn at_once(region: &RegionPeer, follow: &Arc<Follow>) -> bool {
    let mut live = region.live().lock();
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

impl Past {
    /// Queues the next part of it.
    fn read_on(&mut self) -> Next {
        match self.next_page() {
            Ok(Step::Limited { next_revision }) => self.end_at_limit(next_revision),
            Ok(Step::More) if self.last.is_some() || !self.progress.ahead.is_empty() => return Next::Now,
            Ok(Step::More) => return Next::Later,
            Ok(Step::Done | Step::Over) => {}
            Err(damage) => {
                self.region.poison(&damage.0);
                let why = self.region.without_data().unwrap_or_else(|| busy("the region's data is damaged"));
                self.follow.end_with(Some(why), 0);
            }
        }
        Next::Never
    }

    fn end_at_limit(&mut self, next_revision: i64) {
        let heard = self.progress.quota.limit.map_or(0, |limit| limit.heard).max(self.publisher.numbers.heard().1);
        // Changes above what was heard may be from a restore, which can still add lower ones.
        if self.region.data().max_applied() <= heard {
            let ahead = std::mem::take(&mut self.progress.ahead);
            self.publisher.read_ahead.lock().insert(&self.follow.range, next_revision - 1, ahead);
        }
        self.follow.end_at_limit(next_revision);
    }

    fn next_page(&mut self) -> Result<Step, Damaged> {
        let (region, follow) = (&self.region, &self.follow);
        if let Some(last) = &self.last {
            let step = page(region, last, follow, &mut self.progress, i64::MAX)?;
            if let Step::Done = step {
                region.live().lock().go_live(follow);
            }
            return Ok(step);
        }
        let moment = region.data().moment(&follow.range, follow.after)?;
        if moment.frontier > self.progress.cursor.0 {
            match page(region, &moment, follow, &mut self.progress, moment.frontier)? {
                Step::Done => {}
                unfinished => return Ok(unfinished),
            }
        }
        // The rest is not final, so another follow could not continue within it.
        self.progress.quota.limit = None;
        self.last = region.live().lock().join(follow, region.data())?;
        Ok(if self.last.is_some() { Step::More } else { Step::Over })
    }
}

/// Queues the next page up to `upto`, and moves `cursor` to its end.
fn page(
    region: &RegionPeer,
    moment: &Moment,
    follow: &Arc<Follow>,
    Progress { cursor, ahead, quota }: &mut Progress,
    upto: i64,
) -> Result<Step, Damaged> {
    if !moment.snapshot.range().contains_range(&follow.range) {
        // The region has just lost some of these keys, and with them their past and their locks. So this would be a promise about keys that
        // were not read. The follow is about to be ended.
        return Ok(Step::Over);
    }
    let read = moment.snapshot.past_within(&follow.range, *cursor, upto, follow.prev_kv, ahead, quota);
    if let Some(why) = region.without_data() {
        // Another peer leads by now, and this data was deleted or replaced while it was read. So events may be missing.
        follow.end_with(Some(why), 0);
        return Ok(Step::Over);
    }
    let (events, next) = match read? {
        Page::Events { events, next } => (events, next),
        Page::Compacted(boundary) => {
            follow.end_with(None, boundary);
            return Ok(Step::Over);
        }
    };
    for events in by_revision(follow.id, events) {
        if !follow.tell_past(events) {
            return Ok(Step::Over);
        }
    }
    *cursor = next.unwrap_or((upto, u32::MAX));
    follow.out.read(known(*cursor), moment.frontier);
    Ok(match quota.exceeded_at {
        Some(next_revision) => Step::Limited { next_revision },
        None if next.is_some() => Step::More,
        None => Step::Done,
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
    use braid_proto::pb::{WatchNews, refusal, watch_news};

    use super::super::feed::Feed;
    use super::*;
    use crate::tests::{TestStore, until};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_promised_about_keys_that_have_left_the_region() {
        let store = TestStore::open(2);
        let region = store.regions.get(RegionId(1)).expect("just created");
        // It follows all keys, of which the region has the first half.
        let follow = Follow::of_nowhere(&Feed::new(1, Default::default()), 7);
        let moment = region.data().moment(&follow.range, follow.after).expect("readable");
        assert!(matches!(page(&region, &moment, &follow, &mut Progress::default(), moment.frontier), Ok(Step::Over)));
        assert_eq!(follow.out.queued(), 0);
        drop((moment, region));
        store.close().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_promised_about_data_that_a_raft_snapshot_has_replaced() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        let follow = Follow::of_nowhere(&Feed::new(1, Default::default()), 7);
        let moment = region.data().moment(&follow.range, follow.after).expect("readable");
        let next = store.regions.open(region.data().database(), region.handle().clone());
        assert!(matches!(page(&region, &moment, &follow, &mut Progress::default(), moment.frontier), Ok(Step::Over)));
        assert_eq!((follow.out.queued(), follow.is_gone()), (0, true));
        drop((moment, region, next));
        store.close().await;
    }

    #[tokio::test]
    async fn a_panic_while_the_past_is_read_ends_the_follow_with_a_refusal() {
        let feed = Feed::new(1, Default::default());
        let follow = Follow::of_nowhere(&feed, 7);
        page_by_page(&follow, false, (), |()| panic!("a page that cannot be read")).await;
        assert!(follow.is_gone());
        let news = feed.take().await.expect("an open feed");
        let [WatchNews { news: Some(watch_news::News::Left(left)) }] = &news[..] else { panic!("{news:?}") };
        let reason = left.refusal.as_ref().and_then(|refusal| refusal.reason.as_ref());
        assert!(left.id == 7 && matches!(reason, Some(refusal::Reason::Busy(_))), "{left:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_that_is_up_to_date_or_nearly_waits_for_none_that_is_far_behind() {
        let (store, feed) = (TestStore::open(1), Feed::new(1, Default::default()));
        let region = store.regions.get(RegionId(1)).expect("just created");
        let after = |revision: i64| {
            let mut follow = Follow::of_nowhere(&feed, revision as u64);
            Arc::get_mut(&mut follow).expect("just created").after = revision;
            region.live().lock().add(Arc::clone(&follow));
            follow
        };
        let told = async |count| {
            let mut told = Vec::new();
            while told.len() < count {
                feed.flush();
                for news in feed.take().await.expect("an open feed") {
                    if let Some(watch_news::News::Events(events)) = news.news {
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
            assert!(at_once(&region, &current));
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
        let (store, feed) = (TestStore::open(1), Feed::new(1, MemoryBudget::new(256 << 10)));
        let region = store.regions.get(RegionId(1)).expect("just created");
        until("it leads", async || region.leads()).await;
        store.put(1, "small", 1).await;
        store.put(1, "large", 100 << 10).await;
        let follow = Follow::of_nowhere(&feed, 7);
        let reading = tokio::spawn(run(Arc::clone(store.regions.publisher()), region, Arc::clone(&follow), limit));
        until("the page is queued", async || follow.is_gone() || follow.out.queued() >= 3).await;
        let (mut revisions, mut end) = (Vec::new(), None);
        for news in feed.take().await.expect("an open feed") {
            match news.news {
                Some(watch_news::News::Events(events)) => revisions.push(events.revision),
                Some(watch_news::News::Left(left)) => end = Some(left.next_revision),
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
    async fn follow_ends_at_its_limit_unless_the_revision_is_required() {
        let limit = |required| Some(HistoryLimit { bytes: 1_000, required, heard: 0 });
        assert_eq!(catch_up_past_large_event(limit(1)).await, (vec![2], Some(3)));
        assert_eq!(catch_up_past_large_event(limit(3)).await, (vec![2, 3], None));
    }

    #[tokio::test]
    async fn one_with_a_long_past_lets_others_have_their_turn() {
        let feed = Feed::new(1, Default::default());
        // More than can read at the same time, and none of them ever finishes.
        let long: Vec<_> = (1..=9).map(|id| Follow::of_nowhere(&feed, id)).collect();
        let read = long.iter().cloned().map(|follow| {
            let reading = async move { page_by_page(&follow, false, (), |()| Next::Later).await };
            tokio::spawn(reading)
        });
        let reading: Vec<_> = read.collect();
        let short = Follow::of_nowhere(&feed, 99);
        let read = page_by_page(&short, false, (), |()| Next::Never);
        tokio::time::timeout(Duration::from_secs(60), read).await.expect("it has had its turn");
        long.iter().for_each(|follow| follow.end());
        for reading in reading {
            reading.await.expect("it ends when it is not wanted");
        }
    }
}
