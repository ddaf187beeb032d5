//! The concurrency limit of one lane: how many of its calls may be in progress. Pure: the caller provides the time, and reports saturation.
//!
//! A lane is *open*, and has no limit, until a resource that its calls need is saturated. While the lane is *closed*, it measures its
//! throughput in *periods* of 70 ms or more, and the end of each period sets the next limit:
//!
//! ```text
//!   saturated during the period:  limit = throughput × target latency
//!   otherwise:                    the limit grows by half
//! ```
//!
//! By Little's law, an admitted call then takes about the *target latency*, whatever calls cost and however many proxies there are. If the
//! limit is too low for a slow disk or a distant store, the saturation ends, and the limit grows.
//!
//! That rule fails if other work causes the saturation, such as a neighbour on the machine. Calls then miss the target latency at any limit,
//! and each period would lower the limit further. Two exceptions prevent that:
//!
//! - **The limit has a minimum**, and each client has a few slots beyond the limit. Both hold until the lane is *overloaded*, which means
//!   that it rejects a call, or that admitted calls time out. The minimum is then [`LIMIT_MIN`], as it is if the lane closes with a backlog.
//! - **A reduction that only lowered the throughput is undone.** If calls miss the target latency even at the minimum, the latency measured
//!   there is their *base latency*, and the target becomes 1.5 times that. The limit then grows for as long as the throughput grows with it.
//!
//! Both exceptions do harm if gets or small writes are slow because they wait for each other at the store, in their *own queue*. A higher
//! limit then moves more calls into that queue, which is not fair. So neither exception applies to a lane with an own queue. An own queue is
//! *suspected* if the calls were quick before they began to wait. Each of these signs *confirms* one:
//!
//! - The calls were quick, and now the store serves only calls whose slots have expired.
//! - The store serves the calls in order, and far more calls are in progress than their throughput and latency explain.
//! - The store serves the calls in order, the lane has closed with a backlog, and the latency rises.
//! - The lane is overloaded, and the latency has risen with the limit. What seemed a base latency was the queue of other proxies.
//!
//! If the signs mislead, the lower limit reduces the throughput. So the signs are dismissed once the throughput has halved.
//!
//! A slot *expires* after the period in which its call begins and the next period. Calls with expired slots may be stuck, and must not block
//! other calls, so together they occupy at most half of a closed lane. But if the store serves only such calls, and slowly, they are the own
//! queue, which drains only while few calls begin. They then occupy all but an eighth of the lane.

use std::time::Duration;

use tokio::time::Instant;

use super::{BURST, CallClass, is_recent};

/// The shortest period.
pub const PERIOD: Duration = Duration::from_millis(70);
/// How long a rejected call counts as evidence of overload, and a measured throughput as evidence of capacity.
pub const OVERLOAD_MEMORY: Duration = Duration::from_secs(4);
/// The lowest limit, unless even so few calls miss their deadlines.
pub const LIMIT_MIN: usize = 16;
/// The minimum limit of gets and small writes is [`BURST`] if their timeout is at least this, and proportionally lower for a shorter one.
const FULL_MINIMUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Each client may hold [`LIMIT_MIN`] slots, as long as the calls in progress exceed the limit by fewer than this.
const CLIENT_SLOTS_MAX: usize = 3 * LIMIT_MIN;
/// Timeouts are common above this share of the calls. Fewer may come from one client whose deadline is too short in any case.
const TIMEOUT_SHARE: f64 = 0.1;
/// The weight of a new call in the mean timeout.
const TIMEOUT_WEIGHT: f64 = 1.0 / 16.0;
/// The target latency as a multiple of the base latency. The limit also grows by at most this factor in each period.
const BASE_LATENCY_FACTOR: f64 = 1.5;
/// A latency has risen if it is this multiple of the base latency, or of the previous period's latency.
const RISEN_LATENCY_FACTOR: f64 = 1.4;
const _: () = assert!(RISEN_LATENCY_FACTOR < BASE_LATENCY_FACTOR);
/// A lane stays closed after a saturation for as long as that has lasted, up to this time. Limiting a flood interrupts the saturation, and
/// opening then would start the whole queue at once.
pub const CLOSED_AFTER_MAX: Duration = Duration::from_secs(1);
/// A lane has a backlog if its calls in progress take longer than this at the best recent throughput, and longer than
/// [`BACKLOG_LATENCY_FACTOR`] times their latency.
const BACKLOG_TIME: Duration = Duration::from_secs(1);
/// By Little's law, a load that is served has throughput × latency calls in progress. A load of twice the capacity has twice as many.
const BACKLOG_LATENCY_FACTOR: u32 = 2;
/// A queue would not serve a call after one that began this much later. Responses can swap places by less on their way back.
const OVERTAKING_MIN: Duration = PERIOD.saturating_mul(2);
/// While a backlog drains, the limit divided by this is left for new calls.
const DRAINING_SHARE: usize = 8;
/// The throughput of quick calls counts up to this multiple of the mean, which reaches that share of it in about half a second.
const QUICK_TO_MEAN_MAX: f64 = 4.0;
/// The time constant of the mean throughput. A store serves the calls of several proxies in runs, so one period can show three times a
/// proxy's share, or nothing.
const MEAN_THROUGHPUT_TIME: Duration = Duration::from_secs(2);
/// The target latencies of reads and of writes. Shorter targets make batches smaller, and each call more expensive.
const READ_TARGET: Duration = Duration::from_millis(100);
const WRITE_TARGET: Duration = Duration::from_millis(150);
/// The target latency of up to [`BURST`] gets or small writes. So few calls are hardly the cause of a saturation, and limiting them would not end it.
const LIGHT_TARGET: Duration = Duration::from_millis(400);
/// The longest periods. A period may exceed the target latency, or expiring slots would admit more calls than are served.
const PERIOD_MAX: Duration = Duration::from_millis(500);
const SCAN_PERIOD_MAX: Duration = Duration::from_secs(4);
/// The share of its time that a call may be expected to need. The rest covers variance.
const DEADLINE_SHARE: f64 = 0.75;

/// How an admitted call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call was answered after this time.
    Served(Duration),
    TimedOut,
    /// Any other error, which says nothing about the load.
    Failed,
}

/// The limit of one lane, and the measurements from which it follows.
#[derive(Debug)]
pub struct ConcurrencyLimit {
    class: CallClass,
    /// The current limit.
    pub calls_max: usize,
    /// When the lane closed, and when it opens.
    closed: Option<(Instant, Instant)>,
    /// Calls served per second in the last period, the highest recent value, and the moving mean.
    throughput: f64,
    throughput_max: f64,
    throughput_mean: f64,
    /// The mean time from admission to deadline of the last period's calls.
    allowed: Duration,
    /// The moving mean of the calls' timeouts, as a share of [`FULL_MINIMUM_TIMEOUT`].
    minimum_share: Option<f64>,
    /// The calls that have ended, and those that have timed out. Both fade over [`OVERLOAD_MEMORY`].
    recent_ends: f64,
    recent_timeouts: f64,
    /// When the last sign of overload was seen. `None` once that is older than [`OVERLOAD_MEMORY`].
    overloaded: Option<Instant>,
    /// When the lane closed with a backlog, or last had queued calls after that. `None` once that is older than [`OVERLOAD_MEMORY`].
    backlogged: Option<Instant>,
    /// Set while the latency of the calls is taken to come from their own queue.
    own_queue: Option<OwnQueue>,
    /// Whether the last period that served any calls served only expired ones, from the lane's own queue.
    is_draining: bool,
    /// The mean latency of the previous period, if it served any calls.
    previous_latency: Option<Duration>,
    /// The latest time at which a call that was served had begun.
    latest_served_start: Option<Instant>,
    /// The end of the last period in which timeouts were common.
    timed_out: Option<Instant>,
    /// The mean latency at the minimum limit if that exceeded the target latency, or the lowest mean latency since then.
    base_latency: Option<Duration>,
    /// Calls that began before this period may have waited behind more calls than the minimum limit.
    at_minimum_from: u64,
    /// Calls in progress that began in this period, and in the previous one.
    running: [usize; 2],
    /// Calls in progress that began earlier.
    expired: usize,
    /// The number and the start of this period.
    period: u64,
    started: Instant,
    counts: PeriodCounts,
}

/// The evidence that a lane's calls wait for each other at the store.
#[derive(Clone, Copy, Debug)]
struct OwnQueue {
    /// When the last sign of the own queue was seen, or when calls were last queued at the proxy after that.
    seen: Instant,
    is_confirmed: bool,
    /// The throughput of the last period with quick calls; 0 if the own queue was confirmed without being suspected first.
    quick_throughput: f64,
    /// The highest mean throughput since the own queue was suspected or confirmed.
    mean_throughput_max: f64,
}

/// What has happened in the current period.
#[derive(Debug, Default)]
struct PeriodCounts {
    /// A closed lane's period lasts until so many more slots are released. Calls end in batches, and a part of one shows no throughput.
    releases_left: usize,
    ended: u32,
    served: u32,
    /// The sum of the served calls' latencies.
    latency: Duration,
    /// The sum of the ended calls' times from admission to deadline.
    allowed: Duration,
    timeouts: u32,
    /// Whether a served call has begun before `at_minimum_from`, or without a slot.
    had_backlog: bool,
    /// Whether a call was served before its slot expired.
    served_unexpired: bool,
    /// Whether a call was served after one that began [`OVERTAKING_MIN`] later.
    had_overtaking: bool,
    was_saturated: bool,
    /// Calls that asked to begin beyond the limit.
    extra: usize,
}

impl ConcurrencyLimit {
    pub fn new(class: CallClass, now: Instant) -> Self {
        let mut limit = Self {
            class,
            calls_max: 0,
            closed: None,
            throughput: 0.0,
            throughput_max: 0.0,
            throughput_mean: 0.0,
            allowed: Duration::ZERO,
            minimum_share: None,
            recent_ends: 0.0,
            recent_timeouts: 0.0,
            overloaded: None,
            backlogged: None,
            own_queue: None,
            is_draining: false,
            previous_latency: None,
            latest_served_start: None,
            timed_out: None,
            base_latency: None,
            at_minimum_from: 0,
            running: [0; 2],
            expired: 0,
            period: 0,
            started: now,
            counts: PeriodCounts::default(),
        };
        limit.calls_max = limit.while_open();
        limit
    }

    pub fn is_closed(&self, now: Instant) -> bool {
        self.closed.is_some_and(|(_, until)| now < until)
    }

    /// Closes the lane, or keeps it closed.
    pub fn on_saturated(&mut self, now: Instant) {
        let since = self.closed.filter(|_| self.is_closed(now)).map(|(since, _)| since);
        if since.is_none() {
            if self.is_backlog(self.running(), Duration::ZERO) {
                self.backlogged = Some(now);
            }
            self.calls_max = self.calls_within_target(self.throughput_max).max(self.running()).max(self.minimum());
        }
        let since = since.unwrap_or(now);
        self.closed = Some((since, now + (now - since).clamp(2 * PERIOD, CLOSED_AFTER_MAX)));
        self.counts.was_saturated = true;
    }

    /// Records the `timeout` of a new call.
    pub fn on_arrival(&mut self, timeout: Duration) {
        let share = timeout.div_duration_f64(FULL_MINIMUM_TIMEOUT).min(1.0);
        let mean = self.minimum_share.get_or_insert(share);
        *mean += (share - *mean) * TIMEOUT_WEIGHT;
    }

    /// Records that a call was rejected, or that calls time out.
    pub fn on_overload(&mut self, now: Instant) {
        if self.overloaded.replace(now).is_none() {
            // It was measured at a higher minimum, where the lane's own calls may have caused it.
            self.base_latency = None;
        }
    }

    /// Records that calls are still queued. An overload does not end before its queue does.
    pub fn on_queued(&mut self, now: Instant) {
        self.overloaded = self.overloaded.and(Some(now));
        self.backlogged = self.backlogged.and(Some(now));
        self.own_queue = self.own_queue.map(|own_queue| OwnQueue { seen: now, ..own_queue });
    }

    /// Whether the limit allows another call.
    pub fn has_room(&self) -> bool {
        self.occupied() < self.calls_max
    }

    /// Whether a queued call may begin, if its client has `held` slots.
    pub fn has_room_for(&self, held: usize) -> bool {
        let holds_few = held < LIMIT_MIN && self.in_progress() < self.calls_max.saturating_add(CLIENT_SLOTS_MAX);
        self.has_room() || (holds_few && self.closed.is_some() && self.overloaded.is_none())
    }

    /// Whether timeouts have recently been common.
    pub fn has_timeouts(&self, now: Instant) -> bool {
        is_recent(self.timed_out, now)
    }

    /// Whether a call may begin beyond the limit. In each period, an eighth of the limit may do so.
    pub fn take_extra(&mut self) -> bool {
        self.counts.extra += 1;
        self.counts.extra <= self.calls_max / 8
    }

    /// Whether a call that has `time` left may begin. A limit below [`LIMIT_MIN`] only protects short deadlines, so a call with more time may exceed it.
    pub fn has_room_within(&self, time: Duration) -> bool {
        self.running() < LIMIT_MIN && self.allowed * (self.running() as u32) < time * self.calls_max as u32
    }

    /// Takes a slot, and returns its period.
    pub fn begin(&mut self) -> u64 {
        self.running[0] += 1;
        self.period
    }

    /// Releases a slot of `period`.
    pub fn release(&mut self, period: u64) {
        match self.running.get_mut((self.period - period) as usize) {
            Some(running) => *running -= 1,
            None => self.expired -= 1,
        }
        self.counts.releases_left = self.counts.releases_left.saturating_sub(1);
    }

    /// Counts a call that has ended `now`. `period` is that of its slot, and `allowed` the time from its admission to its deadline.
    pub fn record(&mut self, period: Option<u64>, outcome: CallOutcome, allowed: Duration, now: Instant) {
        self.counts.ended += 1;
        self.counts.allowed += allowed;
        if let CallOutcome::Served(took) = outcome {
            self.counts.served += 1;
            self.counts.latency += took;
            self.counts.had_backlog |= period.is_none_or(|period| period < self.at_minimum_from);
            self.counts.served_unexpired |= period.is_some_and(|period| period + 1 >= self.period);
            let start = now - took;
            self.counts.had_overtaking |= self.latest_served_start > Some(start + OVERTAKING_MIN);
            self.latest_served_start = self.latest_served_start.max(Some(start));
        }
        self.counts.timeouts += u32::from(outcome == CallOutcome::TimedOut);
    }

    /// Opens the lane, and ends the period, if that is due.
    pub fn advance(&mut self, now: Instant) {
        if self.closed.take_if(|(_, until)| now >= *until).is_some() {
            self.calls_max = self.while_open();
        }
        self.overloaded.take_if(|last| now - *last >= OVERLOAD_MEMORY);
        self.backlogged.take_if(|last| now - *last >= OVERLOAD_MEMORY);
        let length = match self.class {
            _ if self.closed.is_none() || self.counts.releases_left == 0 => PERIOD,
            CallClass::Scan => SCAN_PERIOD_MAX,
            _ => PERIOD_MAX,
        };
        let lasted = now - self.started;
        if lasted < length {
            return;
        }
        let counts = std::mem::take(&mut self.counts);
        let fade = (1.0 - lasted.div_duration_f64(OVERLOAD_MEMORY)).max(0.0);
        self.throughput = f64::from(counts.served) / lasted.as_secs_f64();
        self.throughput_max = self.throughput.max(self.throughput_max * fade);
        self.throughput_mean +=
            (self.throughput - self.throughput_mean) * lasted.div_duration_f64(MEAN_THROUGHPUT_TIME).min(1.0);
        self.allowed = counts.allowed.checked_div(counts.ended).unwrap_or(self.allowed);
        self.update_timeouts(&counts, fade, now);
        self.update_own_queue(&counts, now);
        self.update_base_latency(&counts, now);
        self.calls_max = match self.closed {
            None => self.while_open(),
            Some(_) if counts.was_saturated => self.while_saturated(&counts),
            Some(_) => self.calls_max.max(self.occupied() + self.occupied().div_ceil(2)),
        };
        self.expired += self.running[1];
        (self.period, self.started, self.running) = (self.period + 1, now, [0, self.running[0]]);
        self.counts.releases_left = self.running();
    }

    /// How many calls can safely be served within `time`.
    pub fn served_within(&self, time: Duration) -> usize {
        (self.throughput * time.as_secs_f64() * DEADLINE_SHARE).ceil() as usize
    }

    /// Whether so many `calls` take longer than `time` even at the best recent throughput.
    pub fn exceeds_capacity(&self, calls: usize, time: Duration) -> bool {
        self.throughput_max > 0.0 && calls as f64 > self.throughput_max * time.as_secs_f64()
    }

    /// The last moment at which a call that has `arrived` is worth beginning: that leaves the time to serve a full lane, and one target latency more.
    pub fn last_start(&self, arrived: Instant, deadline: Instant) -> Instant {
        // A call of a flood that begins too late times out, after it has taken the store's time from one that would not have.
        let throughput = if self.is_flooded() { self.throughput_mean } else { self.throughput_max };
        let drain = |calls: usize| {
            let time = Duration::try_from_secs_f64(calls as f64 / throughput);
            PERIOD + time.unwrap_or(LIGHT_TARGET).min(SCAN_PERIOD_MAX)
        };
        let spare = self.calls_max.min(self.calls_within_target(self.throughput_max).max(LIMIT_MIN));
        deadline - (drain(self.calls_max) + drain(spare)).min((deadline - arrived) / 2)
    }

    /// The calls in progress whose slots have not expired.
    pub fn running(&self) -> usize {
        self.running[0] + self.running[1]
    }

    fn in_progress(&self) -> usize {
        self.running() + self.expired
    }

    /// The calls that count against the limit.
    pub fn occupied(&self) -> usize {
        let expired_max = match self.closed {
            None => 0,
            Some(_) if self.is_draining => self.calls_max - (self.calls_max / DRAINING_SHARE).max(1),
            Some(_) => self.calls_max / 2,
        };
        self.running() + self.expired.min(expired_max)
    }

    /// The limit of an open lane. Only scans have one, which grows as they are served. A burst of scans could otherwise start minutes of work before the first measurement.
    fn while_open(&self) -> usize {
        match self.class {
            CallClass::Scan => 2 * LIMIT_MIN + 4 * self.calls_within_target(self.throughput_max),
            _ => usize::MAX,
        }
    }

    /// The next limit after a period with saturation, in which these `counts` were measured.
    fn while_saturated(&self, counts: &PeriodCounts) -> usize {
        // One period can misstate the throughput. So a stall only halves the limit, and it rises only halfway.
        let throughput = self.throughput.max(self.throughput_max / 2.0);
        let ideal = self.calls_within_target(throughput);
        let least = match self.overloaded {
            None => self.minimum(),
            Some(_) if counts.timeouts > 0 => self.served_within(self.allowed).clamp(2, LIMIT_MIN),
            Some(_) => (self.calls_max + 1).clamp(2, LIMIT_MIN),
        };
        // If a flood's calls miss the target latency, a high throughput was only a run of this proxy's calls at the store.
        let most = match self.is_flooded() && counts.latency > LIGHT_TARGET * counts.served {
            true => self.calls_max.max(LIMIT_MIN),
            false => usize::MAX,
        };
        ideal.min(ideal.midpoint(self.calls_max)).min(most).max(least).max(self.base_latency_calls(throughput))
    }

    /// Whether the lane is overloaded by its own calls.
    fn is_flooded(&self) -> bool {
        self.overloaded.is_some() && self.own_queue.is_some()
    }

    /// The minimum limit.
    fn minimum(&self) -> usize {
        match self.class.is_light() && self.overloaded.or(self.backlogged).is_none() && self.own_queue.is_none() {
            true => LIMIT_MIN.max((BURST as f64 * self.minimum_share.unwrap_or(0.0)).round() as usize),
            false => LIMIT_MIN,
        }
    }

    /// Whether so many `calls` in progress are a backlog, if served calls have this `latency`.
    fn is_backlog(&self, calls: usize, latency: Duration) -> bool {
        let time = BACKLOG_TIME.max(latency * BACKLOG_LATENCY_FACTOR);
        calls > LIMIT_MIN.max((self.throughput_max * time.as_secs_f64()) as usize)
    }

    /// Updates the evidence of an own queue. Only gets and small writes have a minimum limit that is high enough for one to matter.
    fn update_own_queue(&mut self, counts: &PeriodCounts, now: Instant) {
        if !self.class.is_light() {
            return;
        }
        let (latency, mean) = (counts.latency.checked_div(counts.served), self.throughput_mean);
        if self.own_queue.is_some_and(|own_queue| self.refutes(&own_queue, now))
            && latency.is_none_or(|it| it >= WRITE_TARGET)
        {
            // The higher minimum returns. The calls that it admits at once are no backlog, and the next period's throughput does not show them yet.
            (self.own_queue, self.is_draining, self.previous_latency) = (None, false, None);
            return;
        }
        self.own_queue =
            self.own_queue.map(|it| OwnQueue { mean_throughput_max: it.mean_throughput_max.max(mean), ..it });
        if let Some(latency) = latency {
            let new = OwnQueue { seen: now, is_confirmed: false, quick_throughput: 0.0, mean_throughput_max: mean };
            if latency < WRITE_TARGET {
                // The first proxy of a flood has the store to itself for a moment. The mean tells that from a lasting throughput.
                let quick_throughput = self.throughput.min(QUICK_TO_MEAN_MAX * mean);
                self.own_queue = Some(OwnQueue { quick_throughput, ..new });
            } else if self.closed.is_some() && self.confirms_own_queue(counts, latency) {
                self.own_queue = Some(OwnQueue { is_confirmed: true, ..self.own_queue.unwrap_or(new) });
            }
            // On a fast store, periods are short, and slots also expire without a backlog. Fewer calls would only make its batches smaller.
            let serves_backlog = !counts.served_unexpired && latency > LIGHT_TARGET;
            self.is_draining = serves_backlog && (self.own_queue.is_some() || self.backlogged.is_some());
        }
        self.previous_latency = latency;
    }

    /// Whether `own_queue` is outdated, or the lower limit has only reduced the throughput.
    fn refutes(&self, own_queue: &OwnQueue, now: Instant) -> bool {
        now - own_queue.seen >= OVERLOAD_MEMORY
            || 2.0 * self.throughput_mean < own_queue.mean_throughput_max
            || (!own_queue.is_confirmed && 2.0 * self.throughput_max <= own_queue.quick_throughput)
    }

    /// Whether a period with these `counts` and this mean `latency` shows one of the signs in the module's documentation.
    fn confirms_own_queue(&self, counts: &PeriodCounts, latency: Duration) -> bool {
        let has_risen_from = |earlier: Option<Duration>| {
            latency > LIGHT_TARGET && earlier.is_some_and(|earlier| latency > earlier.mul_f64(RISEN_LATENCY_FACTOR))
        };
        let has_closed_with_backlog = self.backlogged.is_some();
        // The first period that serves calls may have served them for only a part of its time.
        let knows_throughput = self.previous_latency.is_some() || has_closed_with_backlog;
        let grows = (knows_throughput && self.is_backlog(self.in_progress(), latency))
            || (has_closed_with_backlog && has_risen_from(self.previous_latency));
        (self.own_queue.is_some() && !counts.served_unexpired)
            || (grows && !counts.had_overtaking)
            || (self.overloaded.is_some() && self.calls_max > LIMIT_MIN && has_risen_from(self.base_latency))
    }

    /// Counts the timeouts of a period. Timeouts show overload if they are common, or if the lane has enough calls to be their cause.
    fn update_timeouts(&mut self, counts: &PeriodCounts, fade: f64, now: Instant) {
        self.recent_ends = self.recent_ends * fade + f64::from(counts.ended);
        self.recent_timeouts = self.recent_timeouts * fade + f64::from(counts.timeouts);
        if counts.timeouts == 0 || self.closed.is_none() {
            return;
        }
        let are_common = self.recent_timeouts > TIMEOUT_SHARE * (self.recent_ends + self.running() as f64);
        if are_common {
            self.timed_out = Some(now);
        }
        if are_common || self.occupied() >= self.calls_max / 2 {
            self.on_overload(now);
        }
    }

    /// Sets the base latency if calls miss the target latency at the minimum limit, and lowers it if they become faster.
    fn update_base_latency(&mut self, counts: &PeriodCounts, now: Instant) {
        let is_at_minimum = self.calls_max <= self.minimum() && !counts.had_backlog;
        let target = match self.class {
            CallClass::Write | CallClass::Get => LIGHT_TARGET,
            CallClass::LargeWrite => WRITE_TARGET,
            CallClass::Scan => READ_TARGET,
        };
        self.base_latency = match counts.latency.checked_div(counts.served) {
            // After timeouts, the store may still work for callers that have left.
            _ if self.closed.is_none() || self.has_timeouts(now) || self.own_queue.is_some() => None,
            None => self.base_latency,
            Some(latency) if is_at_minimum => (latency > target).then_some(latency),
            Some(latency) => self.base_latency.map(|base| base.min(latency)),
        };
        if self.in_progress() > self.minimum() + LIMIT_MIN {
            // The next period still begins with these calls.
            self.at_minimum_from = self.period + 2;
        }
    }

    /// The limit that the base latency needs at this `throughput`; 0 if there is none.
    fn base_latency_calls(&self, throughput: f64) -> usize {
        let target = self.base_latency.unwrap_or_default().mul_f64(BASE_LATENCY_FACTOR).min(self.allowed / 2);
        (throughput * target.as_secs_f64()).min(self.calls_max as f64 * BASE_LATENCY_FACTOR) as usize
    }

    /// The number of calls that are served within the target latency at this `throughput`.
    fn calls_within_target(&self, throughput: f64) -> usize {
        let within = |target: Duration| (throughput * target.min(self.allowed / 2).as_secs_f64()) as usize;
        let light = within(LIGHT_TARGET.min(self.allowed / 3)).min(BURST);
        match self.class {
            CallClass::Write => within(WRITE_TARGET).max(light),
            CallClass::Get => within(READ_TARGET).max(light),
            CallClass::LargeWrite => within(WRITE_TARGET),
            CallClass::Scan => within(READ_TARGET),
        }
    }
}
