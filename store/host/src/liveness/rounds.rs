//! Rounds: how a host learns, without a raft worker or a disk, that other hosts still support it (rule O8).
//!
//! ```text
//!   holder                                            granter
//!   next() = 7; wait(supporters, 7)
//!   frame { round: 7 }  ───────────────────────────►  reads its stretch for the holder
//!   callbacks of all who wait for 7 or less  ◄──────  frame { round_response: 7, stretch }
//! ```
//!
//! 1. A host numbers all its rounds in the order in which it sends them. A caller takes the next number, so that only rounds that leave
//!    afterwards count for it (rule Q1).
//! 2. It names the hosts that it needs. One round to a host serves all callers and all regions. While a round is in transit, later callers
//!    share the next one, which leaves with the response, or sooner if the host is far away.
//! 3. Every request for support carries a round too, so an idle host knows the current stretches without further messages.
//!
//! Deliberately absent: retries. If a host is late, its callers are told, and ask their voters through raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::liveness::store_liveness::{MonotonicTime, Stretch, SupportCell, SupportTable};

/// Called once, with whether the leadership or the support in question was confirmed. Must not block.
pub type ConfirmCallback = Box<dyn FnOnce(bool) + Send + 'static>;

/// Sends a round to a host. False: it was dropped.
pub(crate) type SendRound = Box<dyn Fn(u64, Round) -> bool + Send + Sync>;

/// Most waiting callers. More are rejected.
const WAITERS_MAX: usize = 1 << 16;
/// The shortest time between two rounds that are in transit to one host. On a local network the response comes sooner, so there is one.
const SPACING_MIN: Duration = Duration::from_millis(5);
/// Most rounds that are sent to one host within its usual round trip.
const IN_TRANSIT_MAX: u32 = 8;
/// A host is late after three usual round trips and this long.
const LATE_SLACK: Duration = Duration::from_millis(20);

/// The number of a round of this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round(pub(crate) u64);

/// Hosts, each with the stretch of its support that a caller relies on.
#[derive(Clone, Debug, Default)]
pub struct Supporters(Vec<(u64, Stretch)>);

/// What is known about a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundStatus {
    /// All supporters have responded in the stretches that are relied on.
    Confirmed,
    Pending,
    /// One of these stretches has ended.
    Ended,
}

/// The rounds of one host, and the callers that wait for them.
pub struct Rounds {
    support: Arc<SupportTable>,
    send: SendRound,
    /// The newest round. It is raised before that round is sent.
    newest: AtomicU64,
    queue: Mutex<RoundQueue>,
}

#[derive(Default)]
struct RoundQueue {
    links: BTreeMap<u64, RoundLink>,
    waiters: Vec<RoundWaiter>,
    is_closed: bool,
}

/// The rounds to one host that callers have caused.
struct RoundLink {
    cell: Arc<SupportCell>,
    sent: Round,
    sent_at: MonotonicTime,
    /// The newest round that a caller has waited for.
    wanted: Round,
}

struct RoundWaiter {
    supporters: Supporters,
    round: Round,
    since: MonotonicTime,
    done: ConfirmCallback,
}

impl Supporters {
    /// Adds what `other` relies on. If the two have different stretches of one host, both stretches stay. A host has only one at a time,
    /// so no round confirms the result, whichever stretch was added first.
    pub fn extend(&mut self, other: &Supporters) {
        other.0.iter().for_each(|(host, stretch)| self.add(*host, *stretch));
    }

    pub(crate) fn add(&mut self, host: u64, stretch: Stretch) {
        if !self.0.contains(&(host, stretch)) {
            self.0.push((host, stretch));
        }
    }

    pub(crate) fn contains(&self, host: u64) -> bool {
        self.0.iter().any(|(known, _)| *known == host)
    }

    fn hosts(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|(host, _)| *host)
    }

    fn status<C: AsRef<SupportCell>>(&self, round: Round, cell: impl Fn(u64) -> C) -> RoundStatus {
        let mut status = RoundStatus::Confirmed;
        for (host, stretch) in &self.0 {
            let held = cell(*host).as_ref().held();
            if held.stretch != *stretch {
                return RoundStatus::Ended;
            }
            if held.round < round {
                status = RoundStatus::Pending;
            }
        }
        status
    }
}

impl Rounds {
    pub(crate) fn new(support: Arc<SupportTable>, send: SendRound) -> Self {
        Self { support, send, newest: AtomicU64::new(0), queue: Mutex::default() }
    }

    /// The first round that is sent after this call. Taking it sends nothing.
    pub fn next_round(&self) -> Round {
        Round(self.newest.load(Ordering::SeqCst) + 1)
    }

    /// Whether `supporters` have responded to `round`, or to later ones.
    pub fn status(&self, supporters: &Supporters, round: Round) -> RoundStatus {
        supporters.status(round, |host| self.support.cell(host))
    }

    /// Sends `round` to those of `supporters` that need it, and calls `done`, possibly before this returns. It gets false if one of their
    /// stretches has ended, or a host is late.
    pub fn wait(&self, supporters: Supporters, round: Round, now: MonotonicTime, done: ConfirmCallback) {
        let mut queue = self.queue.lock();
        // Under the lock, which `on_response` takes after the response is recorded.
        let status = self.status(&supporters, round);
        if status != RoundStatus::Pending || queue.is_closed || queue.waiters.len() >= WAITERS_MAX {
            drop(queue);
            return done(status == RoundStatus::Confirmed);
        }
        let mut due = Vec::new();
        for host in supporters.hosts() {
            let link = queue.links.entry(host).or_insert_with(|| RoundLink::new(self.support.cell(host)));
            link.wanted = link.wanted.max(round);
            due.extend(self.begin_if_due(link, now).map(|round| (host, round)));
        }
        queue.waiters.push(RoundWaiter { supporters, round, since: now, done });
        drop(queue);
        due.into_iter().for_each(|(host, round)| self.send_to(host, round));
    }

    pub(crate) fn support(&self) -> &SupportTable {
        &self.support
    }

    /// Numbers a round that is about to be sent.
    pub(crate) fn begin(&self) -> Round {
        Round(self.newest.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// A response of `host` was recorded in its cell.
    pub(crate) fn on_response(&self, host: u64, now: MonotonicTime) {
        let mut queue = self.queue.lock();
        let RoundQueue { links, waiters, .. } = &mut *queue;
        let due = links.get_mut(&host).and_then(|link| self.begin_if_due(link, now));
        let status = |waiter: &RoundWaiter| waiter.supporters.status(waiter.round, |host| &links[&host].cell);
        let ended = waiters.extract_if(.., |waiter| status(waiter) != RoundStatus::Pending);
        let ended: Vec<_> = ended.map(|waiter| (status(&waiter) == RoundStatus::Confirmed, waiter.done)).collect();
        drop(queue);
        if let Some(round) = due {
            self.send_to(host, round);
        }
        ended.into_iter().for_each(|(is_confirmed, done)| done(is_confirmed));
    }

    /// Gives up on hosts that are late, and sends rounds that are due. Called at every tick.
    pub(crate) fn tick(&self, now: MonotonicTime) {
        let mut queue = self.queue.lock();
        let RoundQueue { links, waiters, .. } = &mut *queue;
        let (mut late, mut due) = (Vec::new(), Vec::new());
        for (host, link) in links {
            let held = link.cell.held();
            // The first one has waited longest.
            let waits = |waiter: &&RoundWaiter| waiter.round > held.round && waiter.supporters.contains(*host);
            let Some(waiter) = waiters.iter().find(waits) else { continue };
            if now >= held.until || now.since(waiter.since) > 3 * link.cell.round_trip() + LATE_SLACK {
                late.push(*host);
            } else {
                due.extend(self.begin_if_due(link, now).map(|round| (*host, round)));
            }
        }
        drop(queue);
        late.into_iter().for_each(|host| self.give_up_on(host));
        due.into_iter().for_each(|(host, round)| self.send_to(host, round));
    }

    /// The host stops: all callers get false, from now on too.
    pub(crate) fn close(&self) {
        let queue = std::mem::replace(&mut *self.queue.lock(), RoundQueue { is_closed: true, ..RoundQueue::default() });
        queue.waiters.into_iter().for_each(|waiter| (waiter.done)(false));
    }

    fn begin_if_due(&self, link: &mut RoundLink, now: MonotonicTime) -> Option<Round> {
        let responded = link.cell.held().round;
        let spacing = SPACING_MIN.max(link.cell.round_trip() / IN_TRANSIT_MAX);
        if link.wanted <= link.sent.max(responded) || (responded < link.sent && now.since(link.sent_at) < spacing) {
            return None;
        }
        (link.sent, link.sent_at) = (self.begin(), now);
        Some(link.sent)
    }

    /// Called without the lock: a host in the same process responds before this returns.
    fn send_to(&self, host: u64, round: Round) {
        metrics::counter!("braid_raft_rounds_total").increment(1);
        if !(self.send)(host, round) {
            self.give_up_on(host);
        }
    }

    fn give_up_on(&self, host: u64) {
        self.support.cell(host).mark_late();
        let ended: Vec<_> = self.queue.lock().waiters.extract_if(.., |it| it.supporters.contains(host)).collect();
        ended.into_iter().for_each(|waiter| (waiter.done)(false));
    }
}

impl RoundLink {
    fn new(cell: Arc<SupportCell>) -> Self {
        Self { cell, sent: Round(0), sent_at: MonotonicTime(0), wanted: Round(0) }
    }
}

#[cfg(test)]
mod tests;
