//! Support between hosts: one pair of messages keeps the leaders of all regions that two hosts share in office, so that idle regions need no
//! heartbeats.
//!
//! ```text
//!   holder                                  granter
//!   tick(now): request seq 7  ───────────►  on_frame: promise to (holder, its incarnation) until now + period
//!   on_frame: held until now + period  ◄──  grant of seq 7
//! ```
//!
//! 1. While [`SupportTable::promised`] is true, a granter does not vote against a leader on the holder. So time decides when a leader is
//!    replaced. The holder uses its own timer only to notice hosts that are unresponsive.
//! 2. A granter numbers its *stretches* of support for each holder. It ends one before any of its peers leaves the term of a leader there
//!    (rule O9, `SupportTable::end_stretch`), and reports the current one in response to every [round](super::rounds). Only these numbers
//!    decide whether a leader may answer.
//! 3. A restart ends all support: frames contain incarnations, and support from one incarnation of a host says nothing about the next. A
//!    new incarnation is accepted as soon as the promise to the previous one has expired. If that promise is still being renewed, both are
//!    running, and the later one uses a copy of the other's directory. It is not accepted (`SupportPairState::admits`), and gets no votes
//!    ([`SupportTable::has_other_incarnation`]).
//!
//! With a longer election timeout, a granter stays with a silent holder for longer than it has promised ([`SupportConfig::grace`]). The
//! longest timeout then decides when leaders are replaced, so a host reports the difference.
//!
//! The responses also show how long other hosts take, which is part of measuring how fast this host is ([`latency`]).
//!
//! Pure: no threads, no sockets; time is passed in as `now`. Memory is bounded by the number of hosts ever heard of, and for each of them by
//! one outstanding request per interval of [`ROUND_TRIP_MAX`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use braid_proto::pb::{Domain, Fitness, Shortage};
use braid_proto::{election_timing, pb};
pub use braid_world::clocks::MonotonicTime;
use parking_lot::{Mutex, RwLock};

use crate::disk_space::DiskSpace;
use crate::liveness::rounds::Round;
use crate::liveness::stall_detector::StallDetector;
use crate::seqlock::SeqLock;
use crate::{config, metrics};

mod disk_full;
pub mod latency;

use latency::HostLatency;

/// A request for support that is unanswered for this long is forgotten. No longer round trip is supported by any election timeout.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);
/// Hosts whose round trips differ by less than this are equally near, so that noise does not spread rounds over all of them.
const DISTANCE_STEP: Duration = Duration::from_millis(4);

/// If an incarnation of a host has been unresponsive for this long, any other one that sends frames replaces it, even an earlier one, or
/// one that seemed to use a copy.
const GONE: Duration = Duration::from_secs(5);

/// How long support lasts and how often it is asked for.
#[derive(Clone, Copy, Debug)]
pub struct SupportConfig {
    /// Length of a promise, from the moment the request was received.
    pub period: Duration,
    /// Time between two requests to one host.
    pub interval: Duration,
    /// How much longer than promised this host elects nobody against the leaders of a silent one.
    pub grace: Duration,
}

impl Default for SupportConfig {
    fn default() -> Self {
        SupportConfig { period: config::SUPPORT, interval: config::SUPPORT_INTERVAL, grace: Duration::ZERO }
    }
}

/// A stretch of one host's support for another. While it lasts, no peer of the granter leaves the term of a leader on the holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stretch {
    /// Incarnation of the granter.
    pub incarnation: u64,
    /// Counts from 1 in each incarnation. 0: the granter has not reported one.
    pub number: u64,
}

impl Stretch {
    /// False until the granter has responded to a round.
    pub fn is_numbered(self) -> bool {
        self.number != 0
    }
}

/// What is known of another host's support for this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldSupport {
    /// The newest stretch that it has reported.
    pub stretch: Stretch,
    /// The newest round that it has responded to, in that stretch or an earlier one.
    pub round: Round,
    /// It counts as responsive until then (exclusive).
    pub until: MonotonicTime,
}

/// The support between two hosts at one moment. Sleeping peers of a host rely on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SupportStatus {
    /// The other host.
    pub host: u64,
    /// Its current stretch, if its support is held.
    pub held: Option<Stretch>,
    /// The incarnation of it against whose leaders this host elects nobody.
    pub promised: Option<u64>,
}

/// The support held from one host, readable from any thread without a lock.
#[derive(Debug, Default)]
pub struct SupportCell {
    /// A [`HeldSupport`]. Written with the host's [`SupportPairState`] locked.
    words: SeqLock<4>,
    /// Smoothed round trip of requests for support; 0: none was measured.
    round_trip_ns: AtomicU64,
    is_unfit: AtomicBool,
    /// Callers have given up on a round, and the host has not responded to any since.
    is_late: AtomicBool,
}

impl SupportCell {
    /// The support held, as of one moment.
    pub fn held(&self) -> HeldSupport {
        let [incarnation, number, round, until] = self.words.read();
        HeldSupport { stretch: Stretch { incarnation, number }, round: Round(round), until: MonotonicTime(until) }
    }

    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_nanos(self.round_trip_ns.load(Ordering::Relaxed))
    }

    /// Rounds go to the hosts with the lowest ranks: near ones that are neither stalled nor shutting down. `None`: the host is late.
    pub(crate) fn rank(&self) -> Option<(bool, u128)> {
        let distance = self.round_trip().as_nanos() / DISTANCE_STEP.as_nanos();
        (!self.is_late.load(Ordering::Relaxed)).then(|| (self.is_unfit.load(Ordering::Relaxed), distance))
    }

    pub(crate) fn mark_late(&self) {
        self.is_late.store(true, Ordering::Relaxed);
    }

    fn record_round_trip(&self, took: Duration) {
        let before = self.round_trip();
        let smoothed = if before.is_zero() { took } else { (3 * before + took) / 4 };
        self.round_trip_ns.store(smoothed.as_nanos() as u64, Ordering::Relaxed);
    }

    fn publish(&self, held: HeldSupport) {
        self.words.write([held.stretch.incarnation, held.stretch.number, held.round.0, held.until.0]);
    }
}

/// Support of one host, in both directions, with every other host.
#[derive(Debug)]
pub struct SupportTable {
    host_id: u64,
    incarnation: u64,
    config: SupportConfig,
    hosts: RwLock<BTreeMap<u64, Arc<RemoteHostSupport>>>,
    latency: HostLatency,
    stall_detector: StallDetector,
    disk_space: Arc<DiskSpace>,
    /// Until then (exclusive), another host may count as short of space; 0: none ever was.
    others_short_until: AtomicU64,
    /// Kind of these hosts; `None`: their response times are not among the metrics.
    domain: Option<Domain>,
}

impl SupportTable {
    /// The table of host `host_id` in this start of its process.
    ///
    /// # Panics
    /// If the interval is zero.
    pub fn new(host_id: u64, incarnation: u64, config: SupportConfig) -> Self {
        assert!(!config.interval.is_zero(), "support interval is zero");
        let (hosts, latency) = (RwLock::default(), HostLatency::default());
        SupportTable {
            host_id,
            incarnation,
            config,
            hosts,
            latency,
            stall_detector: StallDetector::default(),
            disk_space: Arc::default(),
            others_short_until: AtomicU64::new(0),
            domain: None,
        }
    }

    /// The same for hosts of `domain`, whose round trips are among the process's metrics.
    pub fn of(self, domain: Domain) -> Self {
        SupportTable { domain: Some(domain), ..self }
    }

    /// How fast this host does its own work.
    pub fn latency(&self) -> &HostLatency {
        &self.latency
    }

    /// Whether this host can do the work of a leader.
    pub fn stall_detector(&self) -> &StallDetector {
        &self.stall_detector
    }

    /// Makes this host unfit for good. The requests that announce it are due at once.
    pub(crate) fn begin_drain(&self) {
        self.stall_detector.begin_drain();
        for host in self.hosts.read().values() {
            host.pair.lock().sent_at = None;
        }
    }

    /// What `host` has said last about its fitness. `None`: it has not been heard for a whole period.
    pub fn fitness_of(&self, host: u64, now: MonotonicTime) -> Option<Fitness> {
        let host = self.known(host)?;
        let pair = host.pair.lock();
        (pair.incarnation != 0 && now.since(pair.last_contact) < self.config.period).then_some(pair.fitness)
    }

    /// The support held from `host`; the same cell for the life of the table.
    pub fn cell(&self, host: u64) -> Arc<SupportCell> {
        self.host(host).cell.clone()
    }

    /// The accepted incarnation of `host`; 0: nothing has been heard from it.
    pub fn accepted_incarnation(&self, host: u64) -> u64 {
        self.known(host).map_or(0, |host| host.pair.lock().incarnation)
    }

    /// Whether the accepted incarnation of `host` is another one than `incarnation`. Only one of them can vote and be elected.
    pub fn has_other_incarnation(&self, host: u64, incarnation: u64) -> bool {
        let heard = self.accepted_incarnation(host);
        heard != 0 && heard != incarnation
    }

    /// The support between this host and every host that it has ever heard of or asked, ordered by id.
    pub fn statuses(&self, now: MonotonicTime) -> Vec<SupportStatus> {
        let mut hosts: Vec<(u64, Arc<RemoteHostSupport>)> =
            self.hosts.read().iter().map(|(id, host)| (*id, host.clone())).collect();
        hosts.sort_unstable_by_key(|(id, _)| *id);
        let standing = |(id, host): (u64, Arc<RemoteHostSupport>)| {
            let pair = host.pair.lock();
            let held = host.cell.held();
            SupportStatus {
                host: id,
                held: (now < held.until).then_some(held.stretch),
                promised: pair.is_within_grace(now, self.config.grace).then_some(pair.incarnation),
            }
        };
        hosts.into_iter().map(standing).collect()
    }

    /// Whether support is held from `host` at `now`.
    pub fn holds(&self, host: u64, now: MonotonicTime) -> bool {
        self.known(host).is_some_and(|host| now < host.cell.held().until)
    }

    /// The longest grace period of this host and of those that it has heard.
    pub fn grace_max(&self) -> Duration {
        let heard = self.hosts.read().values().filter_map(|host| host.pair.lock().grace).max();
        heard.unwrap_or_default().max(self.config.grace)
    }

    /// When any other host was last heard; `MonotonicTime(0)`: never. Since then, this host cannot tell a silent network from its own
    /// receiver being stuck.
    pub fn last_contact(&self) -> MonotonicTime {
        self.hosts.read().values().map(|host| host.pair.lock().last_contact).max().unwrap_or_default()
    }

    /// The requests that are due, at most one for each of `peers` (this host itself is skipped). They must be sent right away.
    pub fn tick(&self, peers: impl Iterator<Item = u64>, now: MonotonicTime) -> Vec<(u64, pb::Support)> {
        let others = peers.filter(|&peer| peer != self.host_id);
        let fitness = self.stall_detector.fitness(now).into();
        let shortage = self.disk_space.allowance().shortage.into();
        let request = |peer| self.host(peer).pair.lock().request(&self.config, now);
        others.filter_map(|peer| Some((peer, pb::Support { fitness, shortage, ..request(peer)? }))).collect()
    }

    /// Handles what a frame from `from` says about support, and returns the grant to send back, if it asked for one. `now` must be read
    /// after the frame has arrived. If several incarnations of a host send frames, only one is accepted.
    pub fn on_frame(
        &self,
        from: u64,
        from_incarnation: u64,
        support: &pb::Support,
        now: MonotonicTime,
    ) -> Option<pb::Support> {
        let host = self.host(from);
        let mut pair = host.pair.lock();
        if from_incarnation != pair.incarnation {
            if !pair.admits(from, from_incarnation, now, self.config.period) {
                return None;
            }
            pair.incarnation = from_incarnation;
            pair.promised = MonotonicTime(0);
            let stretch = Stretch { incarnation: from_incarnation, number: 0 };
            host.cell.publish(HeldSupport { stretch, ..HeldSupport::default() });
        }
        pair.last_contact = pair.last_contact.max(now);
        if support.request_seq != 0 || support.grant_seq != 0 {
            pair.fitness = support.fitness();
            host.cell.is_unfit.store(pair.fitness == Fitness::Unfit, Ordering::Relaxed);
            pair.shortage = support.shortage();
            if pair.shortage != Shortage::None {
                self.others_short_until.fetch_max(now.plus(disk_full::REMEMBERED).0, Ordering::Relaxed);
            }
        }
        if support.grant_seq != 0
            && support.grant_incarnation == self.incarnation
            && let Some(sent) = pair.on_response(support.grant_seq)
        {
            let took = now.since(sent);
            host.cell.record_round_trip(took);
            // A longer one was an outage, or is distance. Neither shows how fast the host works.
            self.latency.record_round_trip(from, took.min(self.config.period), now);
            if let Some(domain) = self.domain {
                metrics::record_round_trip(domain, from, took);
            }
            let (held, granted) = (host.cell.held(), Duration::from_millis(support.grant_ms).min(self.config.period));
            host.cell.publish(HeldSupport { until: held.until.max(now.plus(granted)), ..held });
        }
        if support.request_seq == 0 {
            return None;
        }
        pair.compare_grace(from, Duration::from_millis(support.patience_ms), self.config.grace);
        // Set before the reply exists, and never shortened: a delayed frame may have an older `now`.
        pair.promised = pair.promised.max(now.plus(self.config.period));
        Some(pb::Support {
            request_seq: 0,
            grant_seq: support.request_seq,
            grant_incarnation: from_incarnation,
            grant_ms: self.config.period.as_millis() as u64,
            // A request that waits for the same frame is sent with these values.
            patience_ms: self.config.grace.as_millis() as u64,
            fitness: self.stall_detector.fitness(now).into(),
            shortage: self.disk_space.allowance().shortage.into(),
        })
    }

    /// This host's current stretch of support for `host`.
    pub(crate) fn stretch_for(&self, host: u64) -> Stretch {
        Stretch { incarnation: self.incarnation, number: self.host(host).ended_stretches.load(Ordering::SeqCst) + 1 }
    }

    /// A peer here is about to leave the term of a leader on `host` (rule O9).
    pub(crate) fn end_stretch(&self, host: u64) {
        self.host(host).ended_stretches.fetch_add(1, Ordering::SeqCst);
    }

    /// The response to a round that has arrived from `from`. It promises nothing, so a host whose workers hang still loses its leaders.
    pub(crate) fn on_round(&self, from: u64, from_incarnation: u64, round: u64) -> pb::RoundResponse {
        pb::RoundResponse { round, incarnation: from_incarnation, stretch: self.stretch_for(from).number }
    }

    /// Records the response to a round, if it is from the accepted incarnation of `from` and for this one.
    pub(crate) fn on_round_response(&self, from: u64, from_incarnation: u64, response: &pb::RoundResponse) {
        let host = self.host(from);
        let pair = host.pair.lock();
        if from_incarnation == pair.incarnation && response.incarnation == self.incarnation {
            let held = host.cell.held();
            let stretch = Stretch { number: held.stretch.number.max(response.stretch), ..held.stretch };
            host.cell.publish(HeldSupport { stretch, round: held.round.max(Round(response.round)), ..held });
            host.cell.is_late.store(false, Ordering::Relaxed);
        }
    }

    /// Whether this host has promised to support `incarnation` of `host`, and the promise still holds or ended so recently that this host
    /// is patient. While it does, no peer here votes against a leader on that host.
    pub fn promised(&self, host: u64, incarnation: u64, now: MonotonicTime) -> bool {
        self.known(host).is_some_and(|host| {
            let pair = host.pair.lock();
            pair.incarnation == incarnation && pair.is_within_grace(now, self.config.grace)
        })
    }

    fn known(&self, host: u64) -> Option<Arc<RemoteHostSupport>> {
        self.hosts.read().get(&host).cloned()
    }

    fn host(&self, host: u64) -> Arc<RemoteHostSupport> {
        if let Some(known) = self.known(host) {
            return known;
        }
        self.hosts.write().entry(host).or_default().clone()
    }
}

#[derive(Debug, Default)]
struct RemoteHostSupport {
    cell: Arc<SupportCell>,
    pair: Mutex<SupportPairState>,
    /// How many stretches of this host's support for the other one have ended.
    ended_stretches: AtomicU64,
}

/// The state between this host and another one, except the support held, which is in the cell.
#[derive(Debug, Default)]
struct SupportPairState {
    /// The accepted incarnation of the other host.
    incarnation: u64,
    /// End (exclusive) of the promise to that incarnation. Never decreases for the same incarnation.
    promised: MonotonicTime,
    /// How much longer than promised the other host stays with this one; `None`: it has not said so yet.
    grace: Option<Duration>,
    /// What it has said last about itself.
    fitness: Fitness,
    shortage: Shortage,
    /// When it was last heard.
    last_contact: MonotonicTime,
    /// Another incarnation that sends frames, and since when.
    other_incarnation: (u64, MonotonicTime),
    /// An incarnation that has long been sending frames while the accepted one was still active: its directory is a copy.
    copy: u64,
    /// Newest request sent, 0: none.
    seq: u64,
    /// When it was sent.
    sent_at: Option<MonotonicTime>,
    /// Unanswered requests that could still extend the support, oldest first.
    outstanding: VecDeque<(u64, MonotonicTime)>,
}

impl SupportPairState {
    /// Whether the promise holds, or ended less than `grace` ago.
    fn is_within_grace(&self, now: MonotonicTime, grace: Duration) -> bool {
        self.promised != MonotonicTime(0) && now < self.promised.plus(grace)
    }

    /// Reports a different election timeout of the other host, `from`, once for each value.
    fn compare_grace(&mut self, from: u64, theirs: Duration, own: Duration) {
        if self.grace.replace(theirs) == Some(theirs) || theirs == own {
            return;
        }
        let ms = |grace: Duration| (election_timing::TIMEOUT + grace).as_millis() as u64;
        tracing::warn!(
            host = from,
            theirs_ms = ms(theirs),
            own_ms = ms(own),
            "servers have different election timeouts, and the longest one decides how long a failover takes: start all \
             of them with the same --election-timeout"
        );
    }

    /// Whether `incarnation` of the other host, `from`, replaces the accepted one. Never while a promise to the accepted one holds, because
    /// that one may lead.
    fn admits(&mut self, from: u64, incarnation: u64, now: MonotonicTime, period: Duration) -> bool {
        if self.other_incarnation.0 != incarnation {
            self.other_incarnation = (incarnation, now);
        }
        let promised = now < self.promised;
        // The last promise to an incarnation that has ended lasts for one period, and its request may have been in transit for a while.
        if promised
            && incarnation > self.incarnation
            && now.since(self.other_incarnation.1) > 4 * period
            && self.copy != incarnation
        {
            self.copy = incarnation;
            tracing::warn!(
                host = from,
                "two processes run as the same host: the one that was started later is ignored, because its data directory must \
                 be a copy of the other's; stop it"
            );
        }
        let is_next = incarnation > self.incarnation && incarnation != self.copy;
        !promised && (is_next || now.since(self.last_contact) >= GONE)
    }

    fn request(&mut self, config: &SupportConfig, now: MonotonicTime) -> Option<pb::Support> {
        if self.sent_at.is_some_and(|sent_at| now < sent_at.plus(config.interval)) {
            return None;
        }
        while self.outstanding.front().is_some_and(|(_, old)| old.plus(ROUND_TRIP_MAX) <= now) {
            self.outstanding.pop_front();
        }
        self.seq += 1;
        self.sent_at = Some(now);
        self.outstanding.push_back((self.seq, now));
        let grace_ms = config.grace.as_millis() as u64;
        Some(pb::Support { request_seq: self.seq, patience_ms: grace_ms, ..Default::default() })
    }

    /// When request `seq` was sent. Removes it and the older ones, which cannot extend the support any further.
    fn on_response(&mut self, seq: u64) -> Option<MonotonicTime> {
        let at = self.outstanding.iter().position(|&(outstanding, _)| outstanding == seq)?;
        self.outstanding.drain(..=at).next_back().map(|(_, sent)| sent)
    }
}

#[cfg(test)]
mod tests;
