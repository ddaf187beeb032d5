//! The leader's [`InsightView`] of the last hour, with its clock and its thread.
//!
//! The view has a lock and a thread of its own, so that reports and questions delay neither the sequencer nor heartbeats. Its clock begins
//! at the time of day, and is monotonic. If the time of day is set, the view begins anew, as in a new term, and reporters send their past.

use std::sync::OnceLock;

use braid_insight::STEP_MS;
use braid_insight::view::InsightView;
use braid_proto::id::Term;
use braid_world::clocks::MonotonicTime;
use braid_world::world;
use parking_lot::Mutex;

use crate::context::planning_thread::PlanningThread;

#[derive(Default)]
pub struct LastHour {
    thread: OnceLock<PlanningThread>,
    current: Mutex<Option<TermView>>,
}

struct TermView {
    term: Term,
    begun: MonotonicTime,
    begun_unix_ms: u64,
    view: InsightView,
}

impl LastHour {
    /// The thread on which the view is used.
    pub fn thread(&self) -> &PlanningThread {
        self.thread.get_or_init(PlanningThread::start)
    }

    /// Calls `work` with the view of the leader of `term`, and with the time by its clock.
    pub fn with<T>(&self, term: Term, work: impl FnOnce(&mut InsightView, u64) -> T) -> T {
        self.with_at(term, MonotonicTime::monotonic(), world::unix_ms(), work)
    }

    fn with_at<T>(
        &self,
        term: Term,
        now: MonotonicTime,
        unix_ms: u64,
        work: impl FnOnce(&mut InsightView, u64) -> T,
    ) -> T {
        let mut current = self.current.lock();
        drop(current.take_if(|current| current.term < term || current.time_ms(now).abs_diff(unix_ms) > STEP_MS));
        let current = current.get_or_insert_with(|| TermView {
            term,
            begun: now,
            begun_unix_ms: unix_ms,
            view: InsightView::new(world::random_u64().max(1), unix_ms),
        });
        let now_ms = current.time_ms(now);
        work(&mut current.view, now_ms)
    }
}

impl TermView {
    fn time_ms(&self, now: MonotonicTime) -> u64 {
        self.begun_unix_ms + now.since(self.begun).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::InsightReportRequest;

    use super::*;

    #[test]
    fn the_view_begins_anew_in_a_new_term_and_when_the_clock_is_set() {
        let hour = LastHour::default();
        let report = |term: u64, seconds: u64, unix_ms: u64| {
            let add = |view: &mut InsightView, now_ms: u64| view.add(&InsightReportRequest::default(), now_ms);
            hour.with_at(Term(term), MonotonicTime(seconds * 1_000_000_000), unix_ms, add)
        };
        let (first, adjusted) = (report(1, 1, 900_000), report(1, 2, 899_000));
        assert_eq!((adjusted.view, adjusted.now_ms), (first.view, 901_000));
        let set = report(1, 3, 500_000);
        assert!(set.view != first.view && set.now_ms == 500_000);
        assert_ne!(report(2, 4, 501_000).view, set.view);
    }
}
