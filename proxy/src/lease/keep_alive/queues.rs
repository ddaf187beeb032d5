//! Tracks the unanswered requests of one keep-alive stream. Pure.
//!
//! Leases wait in queues, one for each region, and each region has at most one query in progress, for all leases in its queue. So a region
//! that does not respond delays only its own leases and costs one query, however many requests there are.
//!
//! ```text
//!   request ──► queue of the region ──query──┬──► answered: once for each request
//!                        ▲                   ├──► left open ──query for it alone──► answered
//!                        │                   └──► given up
//!                        └── requested again in the meantime
//! ```
//!
//! Requests that arrive during a query wait for the next one: the region may already have renewed the lease before, and clients count a
//! lease's TTL from the time of their request.

use std::collections::{HashMap, VecDeque};

use braid_proto::id::RegionId;
use rustc_hash::FxHashMap;

/// The maximum number of waiting leases. Keep-alives of further leases are dropped, because clients repeat unanswered requests.
pub const LEASES_MAX: usize = 1 << 18;
/// Maximum number of leases per query.
pub const TOGETHER_MAX: usize = 1_024;
/// Maximum number of parallel queries for single leases. These leases are about to end, or their store does not support queries for
/// several.
pub const ALONE_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct RenewalQueues {
    /// All leases with unanswered requests.
    leases: HashMap<i64, WaitingRequests>,
    /// Queues by region. A queue is removed when it is empty and has no query in progress.
    queues: FxHashMap<RegionId, RegionRenewalQueue>,
    /// Regions that can be queried: they have waiting leases, and no query in progress.
    free: VecDeque<RegionId>,
    /// Leases that need a separate query.
    open: VecDeque<i64>,
    /// Number of separate queries in progress.
    alone: usize,
}

#[derive(Debug, Default)]
struct WaitingRequests {
    /// The number of requests that the next response answers.
    count: u32,
    /// The number of requests that arrived during the query in progress.
    since: u32,
    /// Whether a query is in progress.
    under_way: bool,
}

#[derive(Debug, Default)]
struct RegionRenewalQueue {
    waiting: VecDeque<i64>,
    asked: bool,
}

/// A query to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RenewalQuery {
    /// A query for these leases, which are in this region. Ends with [`RenewalQueues::on_batch_done`].
    Batch(RegionId, Vec<i64>),
    /// A query for this lease alone, however long it takes. Ends with [`RenewalQueues::on_single_done`].
    Single(i64),
}

impl RenewalQueues {
    /// Whether all requests are answered.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Adds a request for `id`, which is in `region`. Returns false if it is dropped because too many leases are waiting.
    pub fn request(&mut self, id: i64, region: impl FnOnce() -> RegionId) -> bool {
        if let Some(asked) = self.leases.get_mut(&id) {
            let requests = if asked.under_way { &mut asked.since } else { &mut asked.count };
            *requests = requests.saturating_add(1);
            return true;
        }
        if self.leases.len() >= LEASES_MAX {
            return false;
        }
        self.leases.insert(id, WaitingRequests { count: 1, ..WaitingRequests::default() });
        self.wait(id, region());
        true
    }

    /// The next query, if one can be sent.
    pub fn next_query(&mut self) -> Option<RenewalQuery> {
        if self.alone < ALONE_MAX
            && let Some(id) = self.open.pop_front()
        {
            self.alone += 1;
            return Some(RenewalQuery::Single(id));
        }
        let region = self.free.pop_front()?;
        let line = self.queues.get_mut(&region)?;
        line.asked = true;
        let together: Vec<i64> = line.waiting.drain(..line.waiting.len().min(TOGETHER_MAX)).collect();
        for id in &together {
            if let Some(asked) = self.leases.get_mut(id) {
                asked.under_way = true;
            }
        }
        Some(RenewalQuery::Batch(region, together))
    }

    /// Notes that the query for `region` has ended. The caller reports the results for its leases afterwards.
    pub fn on_batch_done(&mut self, region: RegionId) {
        let Some(line) = self.queues.get_mut(&region) else { return };
        line.asked = false;
        match line.waiting.is_empty() {
            true => _ = self.queues.remove(&region),
            false => self.free.push_back(region),
        }
    }

    /// Notes that a query for a single lease has ended. The caller reports its result afterwards.
    pub fn on_single_done(&mut self) {
        self.alone -= 1;
    }

    /// Notes that the query for the lease `id` was answered or abandoned. Returns the number of requests that the query covered. If later
    /// requests have arrived, the lease waits again, for `region`.
    pub fn settle(&mut self, id: i64, region: impl FnOnce() -> RegionId) -> u32 {
        let Some(asked) = self.leases.get_mut(&id) else { return 0 };
        let count = std::mem::replace(&mut asked.count, std::mem::take(&mut asked.since));
        asked.under_way = false;
        match asked.count {
            0 => _ = self.leases.remove(&id),
            _ => self.wait(id, region()),
        }
        count
    }

    /// Queues the lease `id` for `region`, after its query had no result because the regions have changed.
    pub fn requeue(&mut self, id: i64, region: RegionId) {
        let Some(asked) = self.leases.get_mut(&id) else { return };
        asked.count = asked.count.saturating_add(std::mem::take(&mut asked.since));
        asked.under_way = false;
        self.wait(id, region);
    }

    /// Queues the lease `id` for a separate query, because its region has not decided about it.
    pub fn leave_open(&mut self, id: i64) {
        self.open.push_back(id);
    }

    fn wait(&mut self, id: i64, region: RegionId) {
        let line = self.queues.entry(region).or_default();
        if line.waiting.is_empty() && !line.asked {
            self.free.push_back(region);
        }
        line.waiting.push_back(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each hundred of leases is in a region of its own.
    fn region(id: i64) -> RegionId {
        RegionId(id as u64 / 100)
    }

    fn request(lines: &mut RenewalQueues, ids: impl IntoIterator<Item = i64>) {
        for id in ids {
            assert!(lines.request(id, || region(id)));
        }
    }

    fn together(id: u64, leases: &[i64]) -> Option<RenewalQuery> {
        Some(RenewalQuery::Batch(RegionId(id), leases.to_vec()))
    }

    #[test]
    fn each_region_has_one_question_under_way_about_all_that_wait() {
        let mut lines = RenewalQueues::default();
        request(&mut lines, [101, 201, 102, 301, 103]);
        assert_eq!(lines.next_query(), together(1, &[101, 102, 103]));
        assert_eq!(lines.next_query(), together(2, &[201]));
        assert_eq!(lines.next_query(), together(3, &[301]));
        request(&mut lines, [104, 105, 302]);
        assert_eq!(lines.next_query(), None, "no region has answered");
        lines.on_batch_done(RegionId(3));
        assert_eq!(lines.settle(301, || region(301)), 1);
        assert_eq!(lines.next_query(), together(3, &[302]));
        lines.on_batch_done(RegionId(2));
        assert_eq!(lines.settle(201, || region(201)), 1);
        assert_eq!(lines.next_query(), None);
        request(&mut lines, [202]);
        assert_eq!(lines.next_query(), together(2, &[202]));
    }

    #[test]
    fn repeated_requests_build_no_queue_and_are_all_answered() {
        let mut lines = RenewalQueues::default();
        request(&mut lines, [101, 101, 101]);
        assert_eq!(lines.next_query(), together(1, &[101]));
        request(&mut lines, std::iter::repeat_n(101, 1_000));
        assert_eq!(lines.next_query(), None);
        lines.on_batch_done(RegionId(1));
        assert_eq!(lines.settle(101, || region(101)), 3, "the others came after the question");
        assert_eq!(lines.next_query(), together(1, &[101]));
        lines.on_batch_done(RegionId(1));
        assert_eq!(lines.settle(101, || region(101)), 1_000);
        assert!(lines.is_empty() && lines.next_query().is_none());
        assert_eq!((lines.queues.len(), lines.free.len()), (0, 0));
    }

    #[test]
    fn what_is_left_open_is_asked_for_alone_and_holds_nobody_up() {
        let mut lines = RenewalQueues::default();
        let all: Vec<i64> = (100..100 + ALONE_MAX as i64 + 2).collect();
        request(&mut lines, all.iter().copied());
        assert_eq!(lines.next_query(), together(1, &all));
        lines.on_batch_done(RegionId(1));
        all.iter().for_each(|id| lines.leave_open(*id));
        request(&mut lines, [199, 100]);
        for id in &all[..ALONE_MAX] {
            assert_eq!(lines.next_query(), Some(RenewalQuery::Single(*id)));
        }
        assert_eq!(lines.next_query(), together(1, &[199]), "only so many at once");
        lines.on_single_done();
        assert_eq!(lines.settle(100, || region(100)), 1);
        assert_eq!(lines.next_query(), Some(RenewalQuery::Single(all[ALONE_MAX])));
        lines.on_batch_done(RegionId(1));
        assert_eq!(lines.settle(199, || region(199)), 1);
        assert_eq!(lines.next_query(), together(1, &[100]), "it was asked for again");
    }

    #[test]
    fn leases_follow_their_region() {
        let mut lines = RenewalQueues::default();
        request(&mut lines, [101, 150]);
        assert_eq!(lines.next_query(), together(1, &[101, 150]));
        request(&mut lines, [150]);
        lines.on_batch_done(RegionId(1));
        lines.requeue(101, RegionId(1));
        lines.requeue(150, RegionId(7));
        assert_eq!(lines.next_query(), together(1, &[101]));
        assert_eq!(lines.next_query(), together(7, &[150]));
        lines.on_batch_done(RegionId(7));
        assert_eq!(lines.settle(150, || RegionId(7)), 2);
    }

    #[test]
    fn questions_and_what_waits_are_bounded() {
        let mut lines = RenewalQueues::default();
        let most = LEASES_MAX as i64;
        for id in 0..most {
            assert!(lines.request(id, || RegionId(1)));
        }
        assert!(!lines.request(most, || RegionId(1)), "one too many");
        assert!(lines.request(0, || RegionId(1)), "it waits already");
        let Some(RenewalQuery::Batch(_, first)) = lines.next_query() else { panic!("all wait") };
        assert_eq!(first, (0..TOGETHER_MAX as i64).collect::<Vec<_>>());
        lines.on_batch_done(RegionId(1));
        assert_eq!(lines.settle(0, || RegionId(1)), 2);
        assert!(lines.request(most, || RegionId(1)));
    }
}
