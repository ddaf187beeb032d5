//! Frontiers: up to which revision proxies have been sent everything that they follow (rules F1, F2).
//!
//! A flush sends one number for the whole store, and a lower one for each region that lags. First it samples what this process has heard.
//! Then it looks at the regions. Each is promised no more than its pipeline allows, and no more than was heard before its leader was last
//! confirmed ([`super::frontier_rounds`]). What a region has applied needs no confirmation, so a watch of one region waits for no round.
//! The flush queues the frontier after the events that it covers, because those were queued before the pipeline learned of them. There is a
//! flush after events, when a proxy asks, when writes get their numbers while a proxy waits, after a round, and at every tick.
//! Events are only sent with the flush that follows them, so that a proxy gets them together with the frontier that releases them.
//!
//! Flushes only look at regions that may hold a frontier back. [`super::promised_frontiers`] says which these are, and what the others are
//! promised.
//! A region is marked dirty before it requests a number, takes a lock, begins a barrier or loses its supporters ([`RegionPeer::mark_dirty`]).
//!
//! [`super::feed_frontier`] computes what a proxy is sent. If a lock holds that back and the proxy has asked for more, or at the next tick,
//! the flush asks the transaction's primary whether the lock can be passed (rule M7).

use std::slice;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_host::Host;
use braid_host::liveness::rounds::Supporters;
use braid_proto::id::{RegionId, Term};
use braid_proto::key::KeyRange;
use braid_store_core::frontier::{Frontier, LockedRange};
use braid_store_core::pipeline::not_found;
use braid_world::invariant::{Invariant, broken};
use braid_world::sabotage;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::WatchPublisher;
use super::feed::{FeedFollows, FollowedRegion, ProxyFeed};
use super::feed_frontier::{self, FeedFrontier};
use super::frontier_rounds::{FrontierRounds, RevisionRound};
use super::promised_frontiers::PromisedFrontiers;
use crate::frontier;
use crate::read_barrier::wait_for_earlier_writes;
use crate::region::RegionPeer;

/// Time between two frontiers if nothing else causes one.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// After a flush that is too heavy to be made promptly, pause for this many times as long as it took.
const PAUSE: u32 = 8;
/// The longest pause. If a store owes a proxy an answer and sends nothing for most of a second, the proxy considers it unresponsive.
const PAUSE_MAX: Duration = Duration::from_millis(300);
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
/// A proxy that follows no more regions than this is told of each that waits for a round, so that the others need not wait. For more, the
/// number for the whole store waits.
const LISTED_REGIONS_MAX: usize = 16;
/// Flushes over all feeds after which all regions choose their supporters again: a nearer host may be back.
const RENEW_TURNS: u64 = 600;

/// What is kept between flushes.
#[derive(Default)]
pub struct FrontierFlushState {
    promises: PromisedFrontiers<RegionId>,
    rounds: FrontierRounds,
    /// Counts flushes over all feeds.
    turn: u64,
    /// Locks that are being checked.
    locks_in_check: FxHashSet<RegionLockId>,
    /// How many regions, and follows that are reading their past, the last flush looked at.
    weight: usize,
}

/// A lock: its region, and its token's term and number.
type RegionLockId = (RegionId, u64, u64);

/// A lock that holds back a frontier that a proxy wants.
struct HoldingLock {
    name: RegionLockId,
    region: Arc<RegionPeer>,
    term: Term,
    range: KeyRange,
    wanted: i64,
}

/// What a flush has found out about a region.
struct CheckedFrontier {
    frontier: Frontier,
    /// Whether the region can be promised every revision that is heard, until it is marked dirty.
    quiescent: bool,
    /// The hosts that later rounds have to include to confirm the region's leader.
    supporters: Option<Supporters>,
    /// Whether the region's leader is not confirmed for the newest revision that was heard.
    is_unconfirmed: bool,
    /// The peer leads in this term.
    led: Option<(Arc<RegionPeer>, Term)>,
    /// Set if the region's data cannot be read, with the term in which the peer led.
    damaged: Option<(Arc<RegionPeer>, Term)>,
}

impl CheckedFrontier {
    fn only(frontier: Frontier) -> Self {
        Self { frontier, quiescent: false, supporters: None, is_unconfirmed: false, led: None, damaged: None }
    }
}

impl FrontierFlushState {
    /// Remembers what a flush has found, and ends the follows of damaged regions. No feed may be locked, because ending a follow locks it.
    fn record_checked(&mut self, found: FxHashMap<RegionId, CheckedFrontier>, all: bool) {
        let mut damaged = Vec::new();
        for (id, found) in found {
            damaged.extend(found.damaged);
            if let Some(supporters) = &found.supporters {
                self.rounds.rely_on(supporters);
            }
            self.promises.on_checked(id, found.frontier, found.quiescent);
        }
        if all {
            self.promises.forget_unfollowed();
        }
        for (region, term) in damaged {
            region.follows().end_up_to_term(term, &not_found());
        }
    }
}

/// Flushes the feeds on request, and at every tick.
pub async fn run(publisher: Arc<WatchPublisher>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let ticked = tokio::select! {
            biased;
            // Before requests, because a busy store always has another one.
            _ = ticks.tick() => true,
            () = publisher.flush_requested.notified() => false,
        };
        if ticked {
            publisher.read_ahead.lock().expire();
        }
        let pause = {
            let mut flushes = publisher.flushes.lock();
            let begun = Instant::now();
            publisher.flush(&mut flushes, ticked);
            pause_after(flushes.weight, begun.elapsed())
        };
        if !pause.is_zero() {
            sleep(pause).await;
        }
        // A busy store always has another request, and the feeds that this flush has woken may wait for this thread.
        tokio::task::consume_budget().await;
    }
}

impl WatchPublisher {
    /// Sends new frontiers after the events of an entry were queued and the pipeline has learned of them, or after a newer revision was
    /// heard. Flushes at once if that costs little, so that the queued events leave together with the frontier that covers them.
    pub fn on_applied(self: &Arc<Self>) {
        match self.flushes.try_lock() {
            Some(mut flushes) if flushes.weight <= PROMPT_WEIGHT_MAX => self.flush(&mut flushes, false),
            _ => self.request_flush(),
        }
    }

    /// Requests a flush after the sequencer has responded, because those writes no longer hold their region's frontier at their floor. So a
    /// waiting proxy need not wait until they are applied. The flush task runs once for all regions that share the response, after they
    /// have proposed.
    pub fn on_revisions(&self) {
        if self.feeds.lock().values().any(|feed| feed.pending_frontiers.any()) {
            self.request_flush();
        }
    }

    /// Sends what is new to every feed that is waiting for it, or, if `all`, to every feed.
    fn flush(self: &Arc<Self>, flushes: &mut FrontierFlushState, all: bool) {
        let wants = |feed: &&Arc<ProxyFeed>| all || feed.pending_frontiers.any();
        let feeds: Vec<Arc<ProxyFeed>> = self.feeds.lock().values().filter(wants).map(Arc::clone).collect();
        if feeds.is_empty() {
            return;
        }
        let host = self.host.get().and_then(Weak::upgrade);
        let max_seen_revision = self.begin(flushes, host.as_deref(), all);
        let (confirmed, promised) = (flushes.rounds.confirmed(), flushes.promises.promised_to_quiescent());
        // Read after the revision, so it is no older than the epoch that assigned it.
        let epoch = self.sequencer.max_seen_revision().0;
        let compacted = self.sequencer.compacted();
        let mut found: FxHashMap<RegionId, CheckedFrontier> = FxHashMap::default();
        let mut locks_to_check = Vec::new();
        let (mut newest_due, mut catching, mut is_awaited) = (0, 0, false);
        for feed in feeds {
            let due = feed.pending_frontiers.newest();
            newest_due = due.max(newest_due);
            let mut follows = feed.follows.lock();
            if follows.regions.is_empty() {
                feed.on_idle();
                continue;
            }
            // With the feed's follows locked, because each follow marked its region dirty when it was added.
            self.take_dirty(flushes, &mut found);
            if all && flushes.turn.is_multiple_of(CHECK_TURNS) {
                self.check_known(&follows, &mut flushes.promises);
            }
            let mut next = begin_feed_frontier(&follows, &flushes.promises, max_seen_revision);
            for (id, followed) in regions_to_check(&follows, &flushes.promises) {
                let found = found.entry(id).or_insert_with(|| {
                    check_region(flushes.promises.promised_to_dirty(id), &followed.region, confirmed, max_seen_revision)
                });
                let after = |follow: u64| follows.by_id.get(&follow).map_or(0, |follow| follow.after);
                let holds = next.add_region(id, &found.frontier, &followed.follows, after);
                let Some((region, term)) = &found.led else { continue };
                let wanted = feed_frontier::wanted(due, max_seen_revision, all);
                for LockedRange { range, token, .. } in
                    holds.into_iter().filter(|held| held.revision < wanted.min(max_seen_revision))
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
            is_awaited |= all || feed.pending_frontiers.any();
        }
        flushes.weight = found.len() + catching;
        let needs_round = is_awaited && (self.confirm_each(&found) || promised < max_seen_revision);
        flushes.record_checked(found, all);
        if let Some(host) = host.filter(|_| needs_round) {
            flushes.rounds.request(host.rounds(), self.flush_callback());
        }
        locks_to_check.into_iter().for_each(|lock| self.check_lock(lock));
        // The newest event may be part of a transaction over several regions that got its number from another store. Then this process has
        // not heard of that number.
        self.poll_revision(newest_due, all);
    }

    /// Samples what was heard, and then takes in what may hold it back. See [`PromisedFrontiers::begin`] for the order.
    fn begin(&self, flushes: &mut FrontierFlushState, host: Option<&Host>, all: bool) -> i64 {
        let max_seen_revision = self.sequencer.max_seen_revision().1;
        flushes.turn += u64::from(all);
        let renew = all && flushes.turn.is_multiple_of(RENEW_TURNS);
        let lost_supporters = host.is_none_or(|host| flushes.rounds.begin(host.rounds(), max_seen_revision, renew));
        flushes.promises.begin(flushes.rounds.confirmed().revision, lost_supporters, &self.dirty_regions.take(), all);
        max_seen_revision
    }

    /// Has each unconfirmed region that no round can confirm ask its voters itself. Returns whether there are others.
    fn confirm_each(self: &Arc<Self>, found: &FxHashMap<RegionId, CheckedFrontier>) -> bool {
        let mut needs_round = false;
        for found in found.values().filter(|found| found.is_unconfirmed) {
            match (&found.supporters, &found.led) {
                (None, Some((region, term))) => region.refresh_confirmed_revision(*term, self.flush_callback()),
                _ => needs_round = true,
            }
        }
        needs_round
    }

    fn flush_callback(self: &Arc<Self>) -> impl FnOnce() + Send + use<> {
        let publisher = Arc::downgrade(self);
        move || _ = publisher.upgrade().inspect(|publisher| publisher.request_flush())
    }

    /// Takes in the regions that were marked dirty since the flush began. Those that it has already looked at stay dirty.
    fn take_dirty(&self, flushes: &mut FrontierFlushState, found: &mut FxHashMap<RegionId, CheckedFrontier>) {
        let ids = self.dirty_regions.take();
        flushes.promises.mark_dirty(&ids);
        for id in ids {
            if let Some(found) = found.get_mut(&id) {
                found.quiescent = false;
            }
        }
    }

    /// Checks that every followed region is dirty or quiescent. Any other is promised nothing.
    fn check_known(&self, follows: &FeedFollows, promises: &mut PromisedFrontiers<RegionId>) {
        let unknown: Vec<RegionId> = follows.regions.keys().copied().filter(|id| promises.is_unknown(*id)).collect();
        if !unknown.is_empty() {
            promises.mark_dirty(&unknown);
            broken(Invariant::FollowedKnown, format_args!("no flush looks at these followed regions: {unknown:?}"));
        }
    }

    /// Asks whether a lock that holds frontiers back can be passed.
    fn check_lock(self: &Arc<Self>, lock: HoldingLock) {
        let publisher = Arc::clone(self);
        let runtime = lock.region.context().runtime.clone();
        runtime.spawn(async move {
            let HoldingLock { name, region, term, range, wanted } = lock;
            // If the peer no longer leads, the region's follows end anyway.
            _ = wait_for_earlier_writes(&region, slice::from_ref(&range), (wanted, term), false).await;
            let reached = region.frontiers(wanted).is_some_and(|(_, frontier)| frontier.of(&range) >= wanted);
            publisher.flushes.lock().locks_in_check.remove(&name);
            // Otherwise an entry that is on its way releases the lock, and causes a flush by itself. Without a quorum that may take long.
            if reached {
                publisher.request_flush();
            }
        });
    }
}

/// Chooses the number for the whole store, and lists the quiescent regions if they are promised less.
fn begin_feed_frontier(
    follows: &FeedFollows,
    promises: &PromisedFrontiers<RegionId>,
    max_seen_revision: i64,
) -> FeedFrontier {
    let promised = Frontier::new(promises.promised_to_quiescent());
    let is_small = follows.regions.len() <= LISTED_REGIONS_MAX;
    let revision = if is_small { max_seen_revision } else { promised.revision.max(follows.sent_revision) };
    let mut next = FeedFrontier::new(revision);
    if promised.revision < revision {
        for (id, followed) in follows.regions.iter().filter(|(id, _)| !promises.is_dirty(**id)) {
            next.add_region(*id, &promised, &followed.follows, |_| 0);
        }
    }
    next
}

/// Completes `next` with the follows that are catching up, queues it if it is new, and sends all that the feed has queued.
fn send_frontier(feed: &Arc<ProxyFeed>, follows: &mut FeedFollows, mut next: FeedFrontier, epoch: u64, compacted: i64) {
    follows.catching_up.retain(|id, follow| {
        let progress = follow.handover.queued();
        next.add_catching_up(*id, progress);
        progress < i64::MAX
    });
    let (frontier, reached) = next.finish(epoch, compacted);
    follows.sent_revision = frontier.revision;
    if follows.last_frontier.as_ref() != Some(&frontier) {
        feed.push_frontier(frontier.clone());
        follows.last_frontier = Some(frontier);
    }
    feed.pending_frontiers.covered(reached);
    feed.flush();
}

/// How long to pause after a flush that `took` this long. If a light one took long, its thread was interrupted, and a pause would only
/// multiply that delay. While another store restarts, every flush looks at all followed regions.
fn pause_after(weight: usize, took: Duration) -> Duration {
    let took = took.min(REGION_COST_MAX * u32::try_from(weight).unwrap_or(u32::MAX));
    if weight <= PROMPT_WEIGHT_MAX || took <= SHORT { Duration::ZERO } else { (took * PAUSE).min(PAUSE_MAX) }
}

/// The followed regions that the flush has to look at.
fn regions_to_check<'a>(
    follows: &'a FeedFollows,
    promises: &PromisedFrontiers<RegionId>,
) -> Vec<(RegionId, &'a FollowedRegion)> {
    match promises.dirty_count() < follows.regions.len() {
        true => promises.dirty().filter_map(|id| Some((id, follows.regions.get(&id)?))).collect(),
        false => {
            let followed = follows.regions.iter().filter(|(id, _)| promises.is_dirty(**id));
            followed.map(|(id, followed)| (*id, followed)).collect()
        }
    }
}

/// How far a region is. `last` is what it was already promised, and `confirmed` what quiescent regions are.
fn check_region(
    last: Frontier,
    region: &Weak<RegionPeer>,
    confirmed: RevisionRound,
    max_seen_revision: i64,
) -> CheckedFrontier {
    let Some(region) = region.upgrade() else { return CheckedFrontier::only(last) };
    // Before the pipeline is asked, so that it was applied by this leader, and its events are queued.
    let applied = Some(frontier::local_frontier(&region)).filter(|applied| frontier::covers(&region, *applied));
    let Some((term, mut frontier)) = region.frontiers(max_seen_revision) else { return CheckedFrontier::only(last) };
    let is_quiescent = region.is_quiescent();
    if region.is_damaged() {
        return CheckedFrontier { damaged: Some((region, term)), ..CheckedFrontier::only(last) };
    }
    let handle = region.handle();
    let by_round = handle.is_confirmed(term, confirmed.round).then_some(confirmed.revision);
    let alone = handle.leads_alone(term).then_some(max_seen_revision);
    let known = region.confirmed_revision(term).max(applied.max(by_round).max(alone).unwrap_or(0));
    sabotage!(F1, let known = max_seen_revision);
    if region.follows().is_held_back() {
        return CheckedFrontier::only(last);
    }
    frontier.revision = frontier.revision.min(known).max(last.revision);
    let may_rest = is_quiescent && by_round.is_some() && frontier.revision <= confirmed.revision;
    let supporters = (by_round.is_none() || may_rest || known < max_seen_revision).then(|| handle.supporters(term));
    let supporters = supporters.flatten();
    CheckedFrontier {
        frontier,
        quiescent: may_rest && supporters.is_some(),
        supporters,
        is_unconfirmed: known < max_seen_revision,
        led: Some((region, term)),
        damaged: None,
    }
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
    async fn split_holds_frontier_until_follows_end() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        let frontier = |max_seen_revision| {
            check_region(Frontier::new(1), &region.weak(), RevisionRound::default(), max_seen_revision)
                .frontier
                .revision
        };
        let begun = Instant::now();
        until("it leads", async || frontier(5) >= 5).await;
        region.follows().lock().add(Follow::without_region(&ProxyFeed::new(1, Default::default()), 7));
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
        let left = Region { end: user_key(b"m"), epoch, ..(*region.handle().region()).clone() };
        std::thread::scope(|scope| {
            // The follows cannot end meanwhile.
            let held = region.follows().lock();
            scope.spawn(|| region.on_region(&left));
            while region.pipeline().region().end.is_empty() {
                assert!(begun.elapsed() < LIMIT, "it is not split");
                std::thread::yield_now();
            }
            assert_eq!(frontier(9), 1);
            drop(held);
        });
        assert_eq!((frontier(9), region.follows().any()), (9, false));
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
        let follow = Follow::without_region(&ProxyFeed::new(1, Default::default()), 7);
        region.follows().lock().add(Arc::clone(&follow));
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
        assert_eq!(pause_after(24, Duration::from_millis(2)), Duration::ZERO);
        assert_eq!(pause_after(1_000, Duration::from_millis(2)), Duration::from_millis(16));
        assert!(pause_after(1_000, Duration::from_millis(200)) < Duration::from_millis(400));
        assert_eq!(pause_after(100_000, Duration::from_millis(200)), PAUSE_MAX);
    }

    #[test]
    fn pause_after_a_preempted_flush_is_bounded_by_its_regions() {
        assert!(pause_after(240, Duration::from_millis(30)) < Duration::from_millis(20));
    }
}
