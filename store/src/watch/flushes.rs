//! Frontiers: up to which revision proxies have been sent everything that they follow (rules F1, F2).
//!
//! A flush sends one number for the whole store, and a lower one for each region that lags. First it samples what this process has heard.
//! Then it looks at the regions: at each one's pipeline, and then at its lease. It queues the frontier after the events that it covers,
//! because those were queued before the pipeline learned of them. There is a flush after events, when a proxy asks, when writes get
//! their numbers while a proxy waits, and at every tick.
//! Events are only sent with the flush that follows them, so that a proxy gets them together with the frontier that releases them.
//!
//! Flushes only look at regions that may hold a frontier back. [`super::promises`] says which these are, and what the others are promised.
//! A region stirs before it requests a number, takes a lock, begins a barrier or gives up its lease ([`RegionPeer::stir`]).
//!
//! [`super::feed_frontier`] computes what a proxy is sent. If a lock holds that back and the proxy has asked for more, or at the next tick,
//! the flush asks the transaction's primary whether the lock can be passed (rule M7).

use std::slice;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_host::SupportHeld;
use braid_proto::id::{RegionId, Term};
use braid_proto::key::KeyRange;
use braid_store_core::frontier::{Frontier, LockedRange};
use braid_store_core::pipeline::not_found;
use braid_world::invariant::{Invariant, broken};
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::Publisher;
use super::feed::{Feed, Followed, Follows};
use super::feed_frontier::{self, FeedFrontier};
use super::promises::Promises;
use crate::earlier_writes::wait_for_earlier_writes;
use crate::region::RegionPeer;

/// Time between two frontiers if nothing else causes one.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// After a flush that is too heavy to be made promptly, pause for this many times as long as it took.
const REST: u32 = 8;
/// The longest pause. If a store owes a proxy an answer and sends nothing for most of a second, the proxy considers it silent.
const REST_MAX: Duration = Duration::from_millis(300);
/// The most time that a flush counts for each region that it looks at. Beyond that, its thread was most likely interrupted.
const REGION_COST_MAX: Duration = Duration::from_micros(10);
/// There is no pause after flushes that are shorter than this.
const SHORT: Duration = Duration::from_micros(50);
/// Flushes over all feeds between two checks that no followed region was forgotten.
const CHECK_TURNS: u64 = 10;
/// Flushes are made on the thread that has applied something, if the last one looked at no more regions, and follows that are reading their
/// past, than this. Otherwise they wait for their turn.
const PROMPT_WEIGHT_MAX: usize = 64;
/// Locks that are checked at the same time. For others, their regions ask, some ticks later.
const LOCK_CHECKS_MAX: usize = 256;

/// What is kept between flushes.
#[derive(Default)]
pub struct Flushes {
    promises: Promises<RegionId, SupportHeld>,
    /// Counts flushes over all feeds.
    turn: u64,
    /// Locks that are being checked.
    locks_in_check: FxHashSet<LockName>,
    /// How many regions, and follows that are reading their past, the last flush looked at.
    weight: usize,
}

/// A lock: its region, and its token's term and number.
type LockName = (RegionId, u64, u64);

/// A lock that holds back a frontier that a proxy wants.
struct HoldingLock {
    name: LockName,
    region: Arc<RegionPeer>,
    term: Term,
    range: KeyRange,
    wanted: i64,
}

/// What a flush has found out about a region.
struct Found {
    frontier: Frontier,
    /// It can be promised everything that is heard until it stirs.
    calm: bool,
    /// The peer leads in this term.
    led: Option<(Arc<RegionPeer>, Term)>,
    /// Its data cannot be read. The peer led in this term.
    damaged: Option<(Arc<RegionPeer>, Term)>,
}

impl Found {
    fn only(frontier: Frontier) -> Self {
        Self { frontier, calm: false, led: None, damaged: None }
    }
}

impl Flushes {
    /// Remembers what a flush has found, and ends the follows of damaged regions. No feed may be locked, because ending a follow locks it.
    fn take_in(&mut self, found: FxHashMap<RegionId, Found>, all: bool) {
        let mut damaged = Vec::new();
        for (id, found) in found {
            damaged.extend(found.damaged);
            self.promises.on_checked(id, found.frontier, found.calm);
        }
        if all {
            self.promises.forget_unfollowed();
        }
        for (region, term) in damaged {
            region.live().leave(term, &not_found());
        }
    }
}

pub async fn run(publisher: Arc<Publisher>, mut stop: watch::Receiver<bool>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let ticked = tokio::select! {
            biased;
            _ = stop.changed() => return,
            // Before kicks, because a busy store always has another one.
            _ = ticks.tick() => true,
            () = publisher.kicked.notified() => false,
        };
        if ticked {
            publisher.read_ahead.lock().expire();
        }
        let pause = {
            let mut flushes = publisher.flushes.lock();
            let begun = Instant::now();
            publisher.flush(&mut flushes, ticked);
            rest(flushes.weight, begun.elapsed())
        };
        if !pause.is_zero() {
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = sleep(pause) => {}
            }
        }
    }
}

impl Publisher {
    /// Everything that an entry of a region did is queued, and the pipeline knows of it; or more was heard. Sends the new frontiers, at
    /// once if that costs little, so that the queued events leave together with the frontier that covers them.
    pub fn applied(self: &Arc<Self>) {
        match self.flushes.try_lock() {
            Some(mut flushes) if flushes.weight <= PROMPT_WEIGHT_MAX => self.flush(&mut flushes, false),
            _ => self.kick(),
        }
    }

    /// Writes no longer hold their region's frontier at their floor, because the sequencer has answered. A proxy that waits need not
    /// wait until they are applied. The task makes the flush, once for all regions that share the answer, and after they have proposed.
    pub fn numbered(&self) {
        if self.feeds.lock().values().any(|feed| feed.dues.any()) {
            self.kick();
        }
    }

    /// Sends what is new to every feed that is waiting for it, or, if `all`, to every feed.
    fn flush(self: &Arc<Self>, flushes: &mut Flushes, all: bool) {
        let wants = |feed: &&Arc<Feed>| all || feed.dues.any();
        let feeds: Vec<Arc<Feed>> = self.feeds.lock().values().filter(wants).map(Arc::clone).collect();
        if feeds.is_empty() {
            return;
        }
        let heard = self.begin(flushes, all);
        // Read after the revision, so it is no older than the epoch that assigned it.
        let epoch = self.numbers.heard().0;
        let compacted = self.numbers.compacted();
        let mut found: FxHashMap<RegionId, Found> = FxHashMap::default();
        let mut locks_to_check = Vec::new();
        let (mut newest_due, mut catching) = (0, 0);
        for feed in feeds {
            let due = feed.dues.newest();
            newest_due = due.max(newest_due);
            let mut follows = feed.follows.lock();
            if follows.regions.is_empty() {
                feed.rest();
                continue;
            }
            // With the feed's follows locked, because each follow has stirred its region when it was added.
            self.take_stirred(flushes, &mut found);
            if all && flushes.turn.is_multiple_of(CHECK_TURNS) {
                self.check_known(&follows, &mut flushes.promises);
            }
            let mut next = FeedFrontier::new(heard);
            for (id, followed) in restless(&follows, &flushes.promises) {
                let found = found.entry(id).or_insert_with(|| {
                    check_region(flushes.promises.of_restless(id), flushes.promises.may_rest(), &followed.region, heard)
                });
                let after = |follow: u64| follows.by_id.get(&follow).map_or(0, |follow| follow.after);
                let holds = next.region(id, &found.frontier, &followed.follows, after);
                let Some((region, term)) = &found.led else { continue };
                let wanted = feed_frontier::wanted(due, heard, all);
                for LockedRange { range, token, .. } in
                    holds.into_iter().filter(|held| held.revision < wanted.min(heard))
                {
                    let name = (id, token.term, token.seq);
                    if flushes.locks_in_check.len() < LOCK_CHECKS_MAX && flushes.locks_in_check.insert(name) {
                        let (region, term, range) = (Arc::clone(region), *term, range.clone());
                        locks_to_check.push(HoldingLock { name, region, term, range, wanted });
                    }
                }
            }
            catching += follows.catching_up.len();
            send_frontier(&feed, &mut follows, next, epoch, compacted);
        }
        flushes.weight = found.len() + catching;
        flushes.take_in(found, all);
        locks_to_check.into_iter().for_each(|lock| self.check_lock(lock));
        // The newest event may be part of a transaction over several regions that got its number from another store. Then this process has
        // not heard of that number.
        self.hear_of(newest_due, all);
    }

    /// Samples what was heard, and then takes in what may hold it back. See [`Promises::begin`] for the order.
    fn begin(&self, flushes: &mut Flushes, all: bool) -> i64 {
        let heard = self.numbers.heard().1;
        let support = self.host.get().and_then(Weak::upgrade).and_then(|host| host.support_held());
        flushes.turn += u64::from(all);
        flushes.promises.begin(heard, support, &self.unrest.take(), all);
        heard
    }

    /// Takes in the regions that have stirred since the flush began. Those that it has already looked at stay restless.
    fn take_stirred(&self, flushes: &mut Flushes, found: &mut FxHashMap<RegionId, Found>) {
        let ids = self.unrest.take();
        flushes.promises.stirred(&ids);
        for id in ids {
            if let Some(found) = found.get_mut(&id) {
                found.calm = false;
            }
        }
    }

    /// Checks that every followed region is restless or calm. Any other is promised nothing.
    fn check_known(&self, follows: &Follows, promises: &mut Promises<RegionId, SupportHeld>) {
        let unknown: Vec<RegionId> = follows.regions.keys().copied().filter(|id| promises.is_unknown(*id)).collect();
        if !unknown.is_empty() {
            promises.stirred(&unknown);
            broken(Invariant::FollowedKnown, format_args!("no flush looks at these followed regions: {unknown:?}"));
        }
    }

    /// Asks whether a lock that holds frontiers back can be passed.
    fn check_lock(self: &Arc<Self>, lock: HoldingLock) {
        let publisher = Arc::clone(self);
        let runtime = lock.region.shared().runtime.clone();
        runtime.spawn(async move {
            let HoldingLock { name, region, term, range, wanted } = lock;
            // If the peer no longer leads, the region's follows end anyway.
            _ = wait_for_earlier_writes(&region, slice::from_ref(&range), (wanted, term), false).await;
            let reached = region.frontiers(wanted).is_some_and(|(_, frontier)| frontier.of(&range) >= wanted);
            publisher.flushes.lock().locks_in_check.remove(&name);
            // Otherwise an entry that is on its way releases the lock, and causes a flush by itself. Without a quorum that may take long.
            if reached {
                publisher.kick();
            }
        });
    }
}

/// Completes `next` with the follows that are catching up, queues it if it is new, and sends all that the feed has queued.
fn send_frontier(feed: &Arc<Feed>, follows: &mut Follows, mut next: FeedFrontier, epoch: u64, compacted: i64) {
    follows.catching_up.retain(|id, follow| {
        let progress = follow.out.queued();
        next.past(*id, progress);
        progress < i64::MAX
    });
    let (frontier, reached) = next.finish(epoch, compacted);
    if follows.last_frontier.as_ref() != Some(&frontier) {
        feed.push_frontier(frontier.clone());
        follows.last_frontier = Some(frontier);
    }
    feed.dues.covered(reached);
    feed.flush();
}

/// How long to pause after a flush that `took` this long. If a light one took long, its thread was interrupted, and a pause would only
/// multiply that delay. While another store restarts, every flush looks at all followed regions.
fn rest(weight: usize, took: Duration) -> Duration {
    let took = took.min(REGION_COST_MAX * u32::try_from(weight).unwrap_or(u32::MAX));
    if weight <= PROMPT_WEIGHT_MAX || took <= SHORT { Duration::ZERO } else { (took * REST).min(REST_MAX) }
}

/// The followed regions that the flush has to look at.
fn restless<'a>(follows: &'a Follows, promises: &Promises<RegionId, SupportHeld>) -> Vec<(RegionId, &'a Followed)> {
    match promises.restless_count() < follows.regions.len() {
        true => promises.restless().filter_map(|id| Some((id, follows.regions.get(&id)?))).collect(),
        false => {
            let followed = follows.regions.iter().filter(|(id, _)| promises.is_restless(**id));
            followed.map(|(id, followed)| (*id, followed)).collect()
        }
    }
}

/// How far a region is. Its lease is checked last. `last` is what it was already promised.
fn check_region(last: Frontier, can_rest: bool, region: &Weak<RegionPeer>, heard: i64) -> Found {
    let Some(region) = region.upgrade() else { return Found::only(last) };
    let Some((term, mut frontier)) = region.frontiers(heard) else { return Found::only(last) };
    let calm = can_rest && region.is_calm();
    if region.is_damaged() {
        return Found { damaged: Some((region, term)), ..Found::only(last) };
    }
    if !region.handle().lease(term) || region.live().is_held_back() {
        return Found::only(last);
    }
    let calm = calm && region.handle().has_stable_lease(term);
    frontier.revision = frontier.revision.max(last.revision);
    Found { calm, led: Some((region, term)), ..Found::only(frontier) }
}

#[cfg(test)]
mod tests {
    use braid_host::RegionMachine;
    use braid_proto::key::user_key;
    use braid_proto::pb::{Region, RegionEpoch};

    use super::super::feed::Follow;
    use super::*;
    use crate::tests::{TestStore, until};

    const LIMIT: Duration = Duration::from_secs(60);

    /// Otherwise a follow would be promised what a transaction is still about to write to keys that the region has just lost.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_region_that_is_split_promises_nothing_before_its_follows_have_ended() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        let frontier = |heard| check_region(Frontier::new(1), false, &region.weak(), heard).frontier.revision;
        let begun = Instant::now();
        until("it leads", async || frontier(5) >= 5).await;
        region.live().lock().add(Follow::of_nowhere(&Feed::new(1, Default::default()), 7));
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
        let left = Region { end: user_key(b"m"), epoch, ..(*region.handle().region()).clone() };
        std::thread::scope(|scope| {
            // The follows cannot end meanwhile.
            let held = region.live().lock();
            scope.spawn(|| region.on_region(&left));
            while region.pipeline().region().end.is_empty() {
                assert!(begun.elapsed() < LIMIT, "it is not split");
                std::thread::yield_now();
            }
            assert_eq!(frontier(9), 1);
            drop(held);
        });
        assert_eq!((frontier(9), region.live().any()), (9, false));
        drop(region);
        store.close().await;
    }

    /// Otherwise their proxies would wait for ever for what this peer says.
    #[tokio::test]
    async fn follows_end_although_their_peer_is_replaced_right_after_its_term() {
        let store = TestStore::open(1);
        let first = store.regions.get(RegionId(1)).expect("just created");
        let open = || store.regions.open(first.data().database(), first.handle().clone());
        let region = open();
        let follow = Follow::of_nowhere(&Feed::new(1, Default::default()), 7);
        region.live().lock().add(Arc::clone(&follow));
        region.on_follower(Term(2), None);
        drop(region);
        // Replaces it in the list of peers, too, before any task has run.
        drop(open());
        let ended = async {
            while !follow.is_gone() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(LIMIT, ended).await.expect("the follow ends");
        drop(first);
        store.close().await;
    }

    #[test]
    fn a_long_flush_leaves_no_proxy_without_an_answer_for_long() {
        assert_eq!(rest(24, Duration::from_millis(2)), Duration::ZERO);
        assert_eq!(rest(1_000, Duration::from_millis(2)), Duration::from_millis(16));
        assert!(rest(1_000, Duration::from_millis(200)) < Duration::from_millis(400));
        assert_eq!(rest(100_000, Duration::from_millis(200)), REST_MAX);
    }

    #[test]
    fn pause_after_a_preempted_flush_is_bounded_by_its_regions() {
        assert!(rest(240, Duration::from_millis(30)) < Duration::from_millis(20));
    }
}
