//! A follow that changes from past events to live ones, while entries are applied and the follow may be ended.

use crate::catch_up_handover::{CatchUpHandover, EventAction};
use crate::sync::atomic::{AtomicI64, Ordering};
use crate::sync::{Arc, Mutex};

/// A region and a proxy that follows it.
struct Region {
    /// What is applied, under the region's lock.
    applied: Mutex<Vec<i64>>,
    follow: CatchUpHandover<i64>,
    /// What the proxy gets; `None`: the follow has ended.
    sent: Mutex<Vec<Option<i64>>>,
}

impl Region {
    fn new() -> Arc<Self> {
        Arc::new(Self { applied: Mutex::new(vec![1]), follow: CatchUpHandover::new(0), sent: Mutex::new(Vec::new()) })
    }

    fn tell(&self, revision: i64) {
        self.sent.lock().push(Some(revision));
    }

    /// As the apply thread does it.
    fn apply(&self, revision: i64) {
        let mut applied = self.applied.lock();
        applied.push(revision);
        if self.follow.on_event(|| (revision, 1)) == EventAction::Now {
            self.tell(revision);
        }
    }

    /// As `catch_up` does it.
    fn catch_up(&self) {
        let page = self.applied.lock().clone();
        for revision in &page {
            if self.follow.send_past(|| self.tell(*revision)).is_none() {
                return;
            }
        }
        let rest = {
            let applied = self.applied.lock();
            if !self.follow.join() {
                return;
            }
            applied[page.len()..].to_vec()
        };
        for revision in rest {
            _ = self.follow.send_past(|| self.tell(revision));
        }
        let _applied = self.applied.lock();
        self.follow.go_live(|revision| self.tell(revision));
    }
}

#[test]
fn everything_is_told_once_and_in_order() {
    loom::model(|| {
        let region = Region::new();
        let reader = Arc::clone(&region);
        let reader = loom::thread::spawn(move || reader.catch_up());
        region.apply(2);
        region.apply(3);
        reader.join().expect("it ends");
        assert_eq!(*region.sent.lock(), [Some(1), Some(2), Some(3)]);
    });
}

#[test]
fn nothing_of_the_past_is_told_after_the_end() {
    loom::model(|| {
        let region = Region::new();
        let reader = Arc::clone(&region);
        let reader = loom::thread::spawn(move || reader.catch_up());
        for _ in 0..2 {
            region.follow.end(|| region.sent.lock().push(None));
        }
        reader.join().expect("it ends");
        region.apply(2);
        let sent = region.sent.lock();
        assert!(region.follow.is_over());
        assert!(*sent == [None] || *sent == [Some(1), None], "{sent:?}");
    });
}

/// A region in which transaction @2 has happened but is not applied yet, although later ones are. Its lock holds back the frontier.
struct Locked {
    /// What is applied, and the frontier: nothing at or below it will be applied later. Under the region's lock.
    applied: Mutex<(Vec<i64>, i64)>,
    /// The same frontier, as the region's leader knows it a moment later.
    frontier: AtomicI64,
    follow: CatchUpHandover<i64>,
    /// Events (true) and frontiers (false), in the order in which the proxy gets them.
    sent: Mutex<Vec<(bool, i64)>>,
}

impl Locked {
    fn tell(&self, revision: i64) {
        self.sent.lock().push((true, revision));
    }

    /// Applies the last part of the transaction, with the unlock.
    fn unlock(&self) {
        {
            let mut applied = self.applied.lock();
            applied.0.push(2);
            applied.1 = 4;
            if self.follow.on_event(|| (2, 1)) == EventAction::Now {
                self.tell(2);
            }
        }
        self.frontier.store(4, Ordering::SeqCst);
    }

    /// As `WatchPublisher::flush` makes it.
    fn flush(&self) {
        let region = self.frontier.load(Ordering::SeqCst);
        self.sent.lock().push((false, region.min(self.follow.queued())));
    }

    /// As `catch_up` reads the latest events, in pages of one revision.
    fn read_the_rest(&self) {
        let (mut past, frontier) = {
            let applied = self.applied.lock();
            assert!(self.follow.join());
            applied.clone()
        };
        past.sort_unstable();
        for revision in past {
            _ = self.follow.send_past(|| self.tell(revision));
            self.follow.read(revision, frontier);
        }
        let _applied = self.applied.lock();
        self.follow.go_live(|revision| self.tell(revision));
    }
}

#[test]
fn catch_up_frontier_stays_below_locked_revision() {
    loom::model(|| {
        let region = Arc::new(Locked {
            applied: Mutex::new((vec![3, 4], 1)),
            frontier: AtomicI64::new(1),
            follow: CatchUpHandover::new(1),
            sent: Mutex::new(Vec::new()),
        });
        let reader = Arc::clone(&region);
        let reader = loom::thread::spawn(move || reader.read_the_rest());
        region.unlock();
        region.flush();
        reader.join().expect("it ends");
        region.flush();
        let sent = region.sent.lock();
        let mut promised = 1;
        for (is_event, revision) in &*sent {
            assert!(!is_event || *revision > promised, "@{revision} comes below a promise: {sent:?}");
            promised = if *is_event { promised } else { promised.max(*revision) };
        }
        assert_eq!(sent.last(), Some(&(false, 4)), "nothing holds it back for good");
    });
}
