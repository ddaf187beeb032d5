//! Reads of ranges at a replica that does not lead, with the same guarantees as at its leader (rule Q3).
//!
//! The leader confirms that the replica has everything that was acknowledged before, once for all waiting reads. Reads that arrive while it
//! is being asked wait for the next question (rule Q1). With many readers this costs less than letting the leader read, as long as nobody
//! writes: a replica applies writes later than its leader. So for some time after a write, the leader reads.
//!
//! A confirmation names a revision, and serves later reads for as long as that revision is the newest. Those reads only take a bound, which
//! all regions of the store share. A confirmation that has served a single read has cost more than a read at the leader. That is usual with
//! many regions and constant writes, and the leader is then asked less and less often.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionEpoch, RegionResponse};
use braid_proto::service::BoxFuture;
use braid_store_client::read_revision;
use braid_store_client::trace::{self, RequestPhase};
use braid_world::backoff::Backoff;
use braid_world::world;
use futures::future::Either;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{self, Instant};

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
    let (applied, now) = (region.handle().applied_index(), Instant::now());
    let max_seen_revision = region.context().sequencer.max_seen_revision().1;
    let mut queue = region.follower_reads().0.lock();
    let confirmation = match queue.reuse(max_seen_revision, applied, now) {
        Some(revision) => Either::Left(revision),
        None => {
            let (sender, receiver) = oneshot::channel();
            if queue.join(WaitingRead { confirmed: sender, auth_version }, applied, now)? == FollowerReadAction::Request
            {
                region.context().runtime.spawn(request_confirmations(Arc::clone(region)));
            }
            Either::Right(receiver)
        }
    };
    drop(queue);
    let (region, range) = (Arc::clone(region), range.clone());
    Some(Box::pin(async move {
        let _wait = trace::wait(RequestPhase::Replicas);
        let is_confirmed = match confirmation {
            Either::Left(revision) => is_still_newest(&region, revision, auth_version).await,
            Either::Right(receiver) => receiver.await == Ok(true),
        };
        if !is_confirmed {
            return region.reject_not_leader();
        }
        let span = KeyRange::user(&range.key, &range.range_end);
        serializable(&region, &range, 0, RequestScope { epoch, keys: slice::from_ref(&span) }, timeout).await
    }))
}

/// Whether no revision above `confirmed` was assigned before this call, and `auth_version` is current (rule A1).
async fn is_still_newest(region: &RegionPeer, confirmed: i64, auth_version: Option<u64>) -> bool {
    let sequencer = &region.context().sequencer;
    let Ok(Ok(bound)) = time::timeout(frontier::NEWEST_TIMEOUT, read_revision::request(sequencer)).await else {
        region.follower_reads().0.lock().on_no_bound(Instant::now());
        return false;
    };
    bound.revision <= confirmed && auth_version.is_none_or(|version| version >= sequencer.auth_version())
}

/// Asks the leader as long as reads wait for its confirmation.
async fn request_confirmations(region: Arc<RegionPeer>) {
    loop {
        let waiting = region.follower_reads().0.lock().next();
        if waiting.is_empty() {
            return;
        }
        let auth_version = waiting.iter().filter_map(|read| read.auth_version).min();
        let confirmed = frontier::confirm_newest(&region, auth_version).await;
        region.follower_reads().0.lock().on_response(confirmed, waiting.len(), Instant::now());
        for reader in waiting {
            _ = reader.confirmed.send(confirmed.is_some());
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
    /// The revision of the last confirmation, if nothing was applied since.
    confirmed: Option<i64>,
    /// Whether the last confirmation has served only one read.
    is_unshared: bool,
    paused_until: Option<Instant>,
    /// How many questions in a row were in vain.
    failures: u32,
}

impl<W> Default for FollowerReadQueue<W> {
    fn default() -> Self {
        let (waiting, confirmed, paused_until) = (Vec::new(), None, None);
        Self { waiting, is_requesting: false, applied: 0, confirmed, is_unshared: false, paused_until, failures: 0 }
    }
}

impl<W> FollowerReadQueue<W> {
    /// The revision of the last confirmation, unless this process has seen a newer revision. Everything up to `applied` is applied here.
    fn reuse(&mut self, max_seen_revision: i64, applied: u64, now: Instant) -> Option<i64> {
        self.observe_applied(applied, now);
        let confirmed = self.confirmed.filter(|confirmed| *confirmed >= max_seen_revision)?;
        (self.is_unshared, self.failures) = (false, 0);
        Some(confirmed)
    }

    /// Adds a read that waits for the leader's confirmation. `None`: the leader should read.
    fn join(&mut self, who: W, applied: u64, now: Instant) -> Option<FollowerReadAction> {
        self.observe_applied(applied, now);
        if !self.is_requesting && std::mem::take(&mut self.is_unshared) {
            self.back_off(now);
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

    /// The leader has `confirmed` a revision for so many `readers`, or has not done so in time.
    fn on_response(&mut self, confirmed: Option<i64>, readers: usize, now: Instant) {
        (self.confirmed, self.is_unshared) = (confirmed, confirmed.is_some() && readers == 1);
        if confirmed.is_none() {
            self.back_off(now);
        } else if readers > 1 {
            self.failures = 0;
        }
    }

    /// The sequencer has not responded in time. The leader may still reach it.
    fn on_no_bound(&mut self, now: Instant) {
        (self.confirmed, self.paused_until) = (None, Some(now + world::span(PAUSE_MAX)));
    }

    fn back_off(&mut self, now: Instant) {
        self.paused_until = Some(now + world::span(Backoff::new(PAUSE, PAUSE_MAX).after(self.failures)));
        self.failures = self.failures.saturating_add(1);
    }

    /// After a write, there may be another that is not applied here yet. The next question covers the reads that already wait.
    fn observe_applied(&mut self, applied: u64, now: Instant) {
        if self.applied != applied {
            (self.applied, self.confirmed) = (applied, None);
            self.paused_until = self.paused_until.max(Some(now + world::span(PAUSE)));
        }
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
        turns.on_response(None, 1, begun + PAUSE * 2);
        assert_eq!(turns.join('c', 8, begun + PAUSE * 5 / 2), None);
        assert_eq!(turns.join('c', 8, begun + PAUSE * 3), Some(FollowerReadAction::Wait));
    }

    #[test]
    fn a_question_that_does_not_pay_is_asked_less_and_less_often() {
        let (mut turns, mut now) = (FollowerReadQueue::<char>::default(), Instant::now());
        for rest in [PAUSE, PAUSE * 2, PAUSE * 4] {
            turns.on_response(None, 1, now);
            assert_eq!(turns.join('a', 0, now + rest - PAUSE / 2), None);
            now += rest;
            assert!(turns.join('a', 0, now).is_some());
        }
        (0..40).for_each(|_| turns.on_response(None, 1, now));
        assert!(turns.join('a', 0, now + PAUSE_MAX).is_some());
        turns.on_response(Some(5), 2, now);
        turns.on_response(None, 1, now);
        assert!(turns.join('a', 0, now + PAUSE).is_some());
    }

    #[test]
    fn a_confirmation_is_reused_until_a_revision_is_assigned_or_an_entry_is_applied() {
        let (mut turns, now) = (FollowerReadQueue::<char>::default(), Instant::now());
        assert_eq!(turns.reuse(0, 0, now), None);
        turns.on_response(Some(5), 1, now);
        assert_eq!([4, 5, 6].map(|max_seen| turns.reuse(max_seen, 0, now)), [Some(5), Some(5), None]);
        assert_eq!(turns.reuse(5, 1, now), None);
    }

    #[test]
    fn the_leader_reads_while_the_sequencer_does_not_respond() {
        let (mut turns, now) = (FollowerReadQueue::default(), Instant::now());
        turns.on_response(Some(5), 2, now);
        turns.on_no_bound(now);
        assert_eq!(turns.reuse(5, 0, now), None);
        assert_eq!(turns.join('a', 0, now + PAUSE_MAX / 2), None);
        assert!(turns.join('a', 0, now + PAUSE_MAX).is_some());
    }

    #[test]
    fn confirmations_for_single_reads_become_rare_unless_they_are_reused() {
        let questions_in_a_minute = |is_reused: bool| {
            let (mut turns, begun) = (FollowerReadQueue::default(), Instant::now());
            let arrivals = (0..600).map(|read| begun + Duration::from_millis(100) * read);
            let asks = |now: &Instant| {
                if turns.join('a', 0, *now).is_none() {
                    return false;
                }
                let readers = turns.next().len();
                turns.on_response(Some(5), readers, *now);
                assert_eq!(turns.next(), []);
                assert_eq!(turns.reuse(if is_reused { 5 } else { 6 }, 0, *now).is_some(), is_reused);
                true
            };
            arrivals.filter(asks).count()
        };
        assert_eq!(questions_in_a_minute(true), 600);
        assert!((10..25).contains(&questions_in_a_minute(false)));
    }
}
