//! Reads of ranges at a replica that does not lead, with the same guarantees as at its leader (rule Q3).
//!
//! The leader confirms that the replica has everything that was acknowledged before, once for all waiting reads. Reads that arrive while it
//! is being asked wait for the next question (rule Q1). With many readers this costs less than letting the leader read, as long as nobody
//! writes: a replica applies writes later than its leader. So for some time after a write, the leader reads.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionEpoch, RegionResponse};
use braid_proto::service::BoxFuture;
use braid_store_client::trace::{self, RequestPhase};
use braid_world::backoff::Backoff;
use braid_world::world;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::serializable;
use crate::frontier;
use crate::region::RegionPeer;
use crate::request_scope::RequestScope;

/// How long the leader reads after a write. That is longer than it usually takes until the write is applied here.
const PAUSE: Duration = Duration::from_millis(60);
/// How long the leader reads at most, if its confirmation is late every time, because it is far away or there are always writes.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The reads that wait at one replica for its leader's confirmation.
#[derive(Default)]
pub struct FollowerReads(Mutex<FollowerReadQueue<WaitingRead>>);

struct WaitingRead {
    confirmed: oneshot::Sender<bool>,
    /// The version of users and roles that has authorised it.
    auth_version: Option<u64>,
}

/// Serves `range` at this replica. `None`: the leader should read it.
pub fn range(
    region: &Arc<RegionPeer>,
    range: &RangeRequest,
    epoch: RegionEpoch,
    timeout: Duration,
    auth_version: Option<u64>,
) -> Option<BoxFuture<RegionResponse>> {
    // Counts and reads of the past are left to the leader, which has the region's counts and knows what is compacted.
    let is_plain = range.revision <= 0 && !range.count_only && (range.range_end.is_empty() || range.limit <= 0);
    if !is_plain || region.is_damaged() {
        return None;
    }
    region.context().note_request();
    let (sender, receiver) = oneshot::channel();
    let applied = region.handle().applied_index();
    let turn = region.follower_reads().0.lock().join(
        WaitingRead { confirmed: sender, auth_version },
        applied,
        Instant::now(),
    )?;
    if turn == FollowerReadAction::Request {
        region.context().runtime.spawn(request_confirmations(Arc::clone(region)));
    }
    let (region, range) = (Arc::clone(region), range.clone());
    Some(Box::pin(async move {
        let _wait = trace::wait(RequestPhase::Replicas);
        if receiver.await != Ok(true) {
            return region.reject_not_leader();
        }
        let span = KeyRange::user(&range.key, &range.range_end);
        serializable(&region, &range, 0, RequestScope { epoch, keys: slice::from_ref(&span) }, timeout).await
    }))
}

/// Asks the leader as long as reads wait for its confirmation.
async fn request_confirmations(region: Arc<RegionPeer>) {
    loop {
        let waiting = region.follower_reads().0.lock().next();
        if waiting.is_empty() {
            return;
        }
        let is_here = frontier::has_newest(&region, waiting.iter().filter_map(|read| read.auth_version).min()).await;
        region.follower_reads().0.lock().on_response(is_here, Instant::now());
        for reader in waiting {
            _ = reader.confirmed.send(is_here);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FollowerReadAction {
    /// Wait: the leader is already being asked.
    Wait,
    /// Wait, and start to ask the leader.
    Request,
}

/// Pure: the time is an argument.
struct FollowerReadQueue<W> {
    /// Reads that arrived after the last question was sent.
    waiting: Vec<W>,
    is_requesting: bool,
    /// The index that was applied here when the last read arrived.
    applied: u64,
    paused_until: Option<Instant>,
    /// How many questions in a row were in vain.
    failures: u32,
}

impl<W> Default for FollowerReadQueue<W> {
    fn default() -> Self {
        Self { waiting: Vec::new(), is_requesting: false, applied: 0, paused_until: None, failures: 0 }
    }
}

impl<W> FollowerReadQueue<W> {
    /// Adds a read that waits for the leader's confirmation, when everything up to `applied` is applied here. `None`: the leader should
    /// read.
    fn join(&mut self, who: W, applied: u64, now: Instant) -> Option<FollowerReadAction> {
        if self.applied != applied {
            self.applied = applied;
            self.pause(now);
        }
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        self.paused_until = None;
        self.waiting.push(who);
        Some(if std::mem::replace(&mut self.is_requesting, true) {
            FollowerReadAction::Wait
        } else {
            FollowerReadAction::Request
        })
    }

    /// The reads for which the leader is asked next. If there are none, it is not asked.
    fn next(&mut self) -> Vec<W> {
        self.is_requesting = !self.waiting.is_empty();
        std::mem::take(&mut self.waiting)
    }

    /// The leader has answered whether everything is here, or has not answered in time.
    fn on_response(&mut self, is_here: bool, now: Instant) {
        if is_here {
            self.failures = 0;
            return;
        }
        let rest = Backoff::new(PAUSE, PAUSE_MAX).after(self.failures);
        self.paused_until = Some(now + world::span(rest));
        self.failures += 1;
    }

    /// There was a write, which may not be applied here yet. The next question covers the reads that already wait.
    fn pause(&mut self, now: Instant) {
        self.paused_until = self.paused_until.max(Some(now + world::span(PAUSE)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_question_serves_who_came_before_it_and_the_next_one_the_others() {
        let (mut turns, now) = (FollowerReadQueue::default(), Instant::now());
        turns.applied = 7;
        assert_eq!(turns.join('a', 7, now), Some(FollowerReadAction::Request));
        assert_eq!(turns.join('b', 7, now), Some(FollowerReadAction::Wait));
        assert_eq!(turns.next(), ['a', 'b']);
        assert_eq!(turns.join('c', 7, now), Some(FollowerReadAction::Wait));
        assert_eq!(turns.next(), ['c']);
        assert_eq!(turns.next(), []);
        assert_eq!(turns.join('d', 7, now), Some(FollowerReadAction::Request));
    }

    #[test]
    fn after_a_write_and_where_it_is_not_here_yet_the_leader_reads() {
        let (mut turns, begun) = (FollowerReadQueue::default(), Instant::now());
        assert_eq!(turns.join('a', 7, begun), None, "something may just have been written");
        assert_eq!(turns.join('a', 7, begun + PAUSE / 2), None);
        assert_eq!(turns.join('a', 7, begun + PAUSE), Some(FollowerReadAction::Request));
        assert_eq!(turns.join('b', 8, begun + PAUSE), None);
        assert_eq!(turns.join('b', 8, begun + PAUSE * 2), Some(FollowerReadAction::Wait));
        turns.next();
        turns.on_response(false, begun + PAUSE * 2);
        assert_eq!(turns.join('c', 8, begun + PAUSE * 5 / 2), None);
        assert_eq!(turns.join('c', 8, begun + PAUSE * 3), Some(FollowerReadAction::Wait));
    }

    #[test]
    fn a_question_that_does_not_pay_is_asked_less_and_less_often() {
        let (mut turns, mut now) = (FollowerReadQueue::<char>::default(), Instant::now());
        for rest in [PAUSE, PAUSE * 2, PAUSE * 4] {
            turns.on_response(false, now);
            assert_eq!(turns.join('a', 0, now + rest - PAUSE / 2), None);
            now += rest;
            assert!(turns.join('a', 0, now).is_some());
        }
        (0..40).for_each(|_| turns.on_response(false, now));
        assert!(turns.join('a', 0, now + PAUSE_MAX).is_some());
        turns.on_response(true, now);
        turns.on_response(false, now);
        assert!(turns.join('a', 0, now + PAUSE).is_some());
    }
}
