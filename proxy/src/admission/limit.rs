//! How many calls of one lane may be in progress. Pure: the caller provides the time, and reports saturation.
//!
//! A lane is *open* until a resource that its calls need is saturated. While it is *closed*, each period sets the next limit:
//!
//! ```text
//!   saturated during the period:  limit = throughput × window
//!   otherwise:                    the limit grows by half
//! ```
//!
//! By Little's law, the queue at the resource then holds at most one window of work, whatever calls cost and however many proxies there
//! are. If that is too little for a slow disk or a distant store, the saturation ends, and the limit grows.
//!
//! That fails if other work causes the saturation: calls that take longer than the window would lower the limit in every period. So:
//!
//! - **The limit has a floor**, and each client has a few slots beyond the limit. Both hold until the lane is *overloaded*: it rejects a
//!   call, or admitted calls time out. The floor is then [`LIMIT_MIN`], as it is if the lane closes with a backlog.
//! - **A reduction that only lowered the throughput is undone.** If calls exceed the window even at the floor, the window becomes half as
//!   long again as their *base latency* there. The limit then grows for as long as the throughput grows with it.
//!
//! Neither applies to gets and small writes that were *quick* before their queue formed, and have kept half of that throughput. Their
//! latency is that of their own queue, and a higher limit would only move it to the store, where it is not fair.
//!
//! A slot *expires* after the period in which its call begins and the next one. Such calls may be stuck, and must not block the others. Or
//! they are a backlog, which drains only if fewer calls begin than end. So together they occupy at most half of a closed lane.

use std::time::Duration;

use tokio::time::Instant;

use super::{BURST, CallClass, is_recent};

/// The shortest period.
pub const PERIOD: Duration = Duration::from_millis(70);
/// For how long a rejected call is evidence of overload, and a throughput of capacity.
pub const OVERLOAD_MEMORY: Duration = Duration::from_secs(4);
/// The lowest limit, unless even so few calls miss their deadlines.
pub const LIMIT_MIN: usize = 16;
/// The floor of gets and small writes is [`BURST`] if their timeout is at least this, and proportionally lower for a shorter one.
const FLOOR_TIMEOUT: Duration = Duration::from_secs(5);
/// Each client may hold [`LIMIT_MIN`] slots, as long as that exceeds the limit by fewer than this.
const CLIENT_SLOTS_MAX: usize = 3 * LIMIT_MIN;
/// Timeouts are common above this share of the calls. Fewer may come from one client whose deadline is too short in any case.
const TIMEOUT_SHARE: f64 = 0.1;
/// The weight of a new call in the mean timeout.
const TIMEOUT_WEIGHT: f64 = 1.0 / 16.0;
/// The window as a multiple of the base latency, and the limit's growth per period towards it.
const BASE_LATENCY_FACTOR: f64 = 1.5;
/// A lane stays closed after a saturation for as long as that has lasted, up to this time. Limiting a flood interrupts the saturation, and
/// opening then would start the whole queue at once.
pub const CLOSED_AFTER_MAX: Duration = Duration::from_secs(1);
/// A lane that closes with more calls than it serves in this time has a backlog.
const BACKLOG_TIME: Duration = Duration::from_secs(1);
/// Shorter windows make batches smaller, and each call more expensive.
const READ_WINDOW: Duration = Duration::from_millis(100);
const WRITE_WINDOW: Duration = Duration::from_millis(150);
/// The window of up to [`BURST`] gets or small writes. So few are hardly the cause of a saturation, and limiting them would not end it.
const LIGHT_WINDOW: Duration = Duration::from_millis(400);
/// The longest periods. They exceed the windows, or expiring slots would admit more calls than are served.
const PERIOD_MAX: Duration = Duration::from_millis(500);
const SCAN_PERIOD_MAX: Duration = Duration::from_secs(4);
/// The share of its time that a call may be expected to need. The rest covers variance.
const DEADLINE_SHARE: f64 = 0.75;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// With the time that it took.
    Served(Duration),
    TimedOut,
    /// Any other error, which says nothing about the load.
    Failed,
}

#[derive(Debug)]
pub struct ConcurrencyLimit {
    class: CallClass,
    pub calls_max: usize,
    /// When the lane closed, and when it opens.
    closed: Option<(Instant, Instant)>,
    /// Calls served per second in the last period, and the highest recent value.
    throughput: f64,
    throughput_max: f64,
    /// The mean time from admission to deadline of the last period's calls.
    allowed: Duration,
    /// The moving mean of the calls' timeouts, as a share of [`FLOOR_TIMEOUT`].
    floor_share: Option<f64>,
    /// The calls that have ended, and those that have timed out. Both fade over [`OVERLOAD_MEMORY`].
    recent_ends: f64,
    recent_timeouts: f64,
    /// The last sign of overload, while that lasts.
    overloaded: Option<Instant>,
    /// When the lane closed with a backlog, or calls have been queued since, while that is recent.
    backlogged: Option<Instant>,
    /// When calls were last quick or have been queued since, and their throughput when they were quick.
    quick: Option<(Instant, f64)>,
    /// The end of the last period in which timeouts were common.
    timed_out: Option<Instant>,
    /// The mean latency at the floor if that exceeded the window, or the lowest since.
    base_latency: Option<Duration>,
    /// Calls that began before this period may have waited behind more calls than the floor.
    at_floor_from: u64,
    /// Calls in progress that began in this period, and in the previous one.
    running: [usize; 2],
    /// Calls in progress that began earlier.
    expired: usize,
    /// The number and the start of this period.
    period: u64,
    started: Instant,
    counts: PeriodCounts,
}

#[derive(Debug, Default)]
struct PeriodCounts {
    /// A closed lane's period lasts until so many more slots are released. Calls end in batches, and a part of one shows no throughput.
    releases_left: usize,
    ended: u32,
    served: u32,
    /// The sum over the served calls.
    latency: Duration,
    allowed: Duration,
    timeouts: u32,
    /// Whether a served call has begun before `at_floor_from`, or without a slot.
    had_backlog: bool,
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
            allowed: Duration::ZERO,
            floor_share: None,
            recent_ends: 0.0,
            recent_timeouts: 0.0,
            overloaded: None,
            backlogged: None,
            quick: None,
            timed_out: None,
            base_latency: None,
            at_floor_from: 0,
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
            if self.running() > LIMIT_MIN.max((self.throughput_max * BACKLOG_TIME.as_secs_f64()) as usize) {
                self.backlogged = Some(now);
            }
            self.calls_max = self.window_calls(self.throughput_max).max(self.running()).max(self.floor());
        }
        let since = since.unwrap_or(now);
        self.closed = Some((since, now + (now - since).clamp(2 * PERIOD, CLOSED_AFTER_MAX)));
        self.counts.was_saturated = true;
    }

    /// Records the `timeout` of a new call.
    pub fn on_arrival(&mut self, timeout: Duration) {
        let share = timeout.div_duration_f64(FLOOR_TIMEOUT).min(1.0);
        let mean = self.floor_share.get_or_insert(share);
        *mean += (share - *mean) * TIMEOUT_WEIGHT;
    }

    /// Records that a call was rejected, or that calls time out.
    pub fn on_overload(&mut self, now: Instant) {
        if self.overloaded.replace(now).is_none() {
            // It was measured at a higher floor, where the lane's own calls may have caused it.
            self.base_latency = None;
        }
    }

    /// Records that calls are still queued. An overload does not end before its queue does.
    pub fn on_queued(&mut self, now: Instant) {
        self.overloaded = self.overloaded.and(Some(now));
        self.backlogged = self.backlogged.and(Some(now));
        self.quick = self.quick.map(|(_, throughput)| (now, throughput));
    }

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

    /// Whether a call may begin beyond the limit. Each period allows that for an eighth of it.
    pub fn take_extra(&mut self) -> bool {
        self.counts.extra += 1;
        self.counts.extra <= self.calls_max / 8
    }

    /// Whether a call that has `time` may begin. A limit below [`LIMIT_MIN`] protects short deadlines, so it scales with the time.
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

    /// Counts a call that has ended. `period` is that of its slot, and `allowed` the time from its admission to its deadline.
    pub fn record(&mut self, period: Option<u64>, outcome: CallOutcome, allowed: Duration) {
        self.counts.ended += 1;
        self.counts.allowed += allowed;
        if let CallOutcome::Served(took) = outcome {
            self.counts.served += 1;
            self.counts.latency += took;
            self.counts.had_backlog |= period.is_none_or(|period| period < self.at_floor_from);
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
        self.allowed = counts.allowed.checked_div(counts.ended).unwrap_or(self.allowed);
        self.update_timeouts(&counts, fade, now);
        self.update_quick(&counts, now);
        self.update_base_latency(&counts, now);
        self.calls_max = match self.closed {
            None => self.while_open(),
            Some(_) if counts.was_saturated => self.while_saturated(counts.timeouts > 0),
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

    /// The last moment at which a call that has `arrived` is worth beginning: it leaves the time to serve a full lane, and one window more.
    pub fn last_start(&self, arrived: Instant, deadline: Instant) -> Instant {
        let drain = |calls: usize| {
            let time = Duration::try_from_secs_f64(calls as f64 / self.throughput_max);
            PERIOD + time.unwrap_or(LIGHT_WINDOW).min(SCAN_PERIOD_MAX)
        };
        let spare = self.calls_max.min(self.window_calls(self.throughput_max).max(LIMIT_MIN));
        deadline - (drain(self.calls_max) + drain(spare)).min((deadline - arrived) / 2)
    }

    pub fn running(&self) -> usize {
        self.running[0] + self.running[1]
    }

    fn in_progress(&self) -> usize {
        self.running() + self.expired
    }

    /// The calls that count against the limit.
    pub fn occupied(&self) -> usize {
        self.running() + if self.closed.is_some() { self.expired.min(self.calls_max / 2) } else { 0 }
    }

    /// Only scans have a limit, which grows as they are served. A burst could otherwise start minutes of work before the first measurement.
    fn while_open(&self) -> usize {
        match self.class {
            CallClass::Scan => 2 * LIMIT_MIN + 4 * self.window_calls(self.throughput_max),
            _ => usize::MAX,
        }
    }

    fn while_saturated(&self, had_timeout: bool) -> usize {
        // One period can misstate the throughput. So a stall only halves the limit, and it rises only halfway.
        let throughput = self.throughput.max(self.throughput_max / 2.0);
        let ideal = self.window_calls(throughput);
        let least = match self.overloaded {
            None => self.floor(),
            Some(_) if had_timeout => self.served_within(self.allowed).clamp(2, LIMIT_MIN),
            Some(_) => (self.calls_max + 1).clamp(2, LIMIT_MIN),
        };
        ideal.min(ideal.midpoint(self.calls_max)).max(least).max(self.base_latency_calls(throughput))
    }

    fn floor(&self) -> usize {
        match self.class.is_light() && self.overloaded.or(self.backlogged).is_none() && self.quick.is_none() {
            true => LIMIT_MIN.max((BURST as f64 * self.floor_share.unwrap_or(0.0)).round() as usize),
            false => LIMIT_MIN,
        }
    }

    fn update_quick(&mut self, counts: &PeriodCounts, now: Instant) {
        let still_holds = |(last, throughput): &(Instant, f64)| {
            now - *last < OVERLOAD_MEMORY && 2.0 * self.throughput_max > *throughput
        };
        self.quick = match self.class.is_light() && counts.latency < WRITE_WINDOW * counts.served {
            true => Some((now, self.throughput)),
            false => self.quick.filter(still_holds),
        };
    }

    /// Timeouts are overload if they are common, or if the lane has enough calls to be their cause.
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

    fn update_base_latency(&mut self, counts: &PeriodCounts, now: Instant) {
        let is_at_floor = self.calls_max <= self.floor() && !counts.had_backlog;
        let window = match self.class {
            CallClass::Write | CallClass::Get => LIGHT_WINDOW,
            CallClass::LargeWrite => WRITE_WINDOW,
            CallClass::Scan => READ_WINDOW,
        };
        self.base_latency = match counts.latency.checked_div(counts.served) {
            // After timeouts, the store may still work for callers that have left.
            _ if self.closed.is_none() || self.has_timeouts(now) || self.quick.is_some() => None,
            None => self.base_latency,
            Some(latency) if is_at_floor => (latency > window).then_some(latency),
            Some(latency) => self.base_latency.map(|base| base.min(latency)),
        };
        if self.in_progress() > self.floor() + LIMIT_MIN {
            // The next period still begins with these calls.
            self.at_floor_from = self.period + 2;
        }
    }

    /// The limit that the base latency needs at this `throughput`; 0 if there is none.
    fn base_latency_calls(&self, throughput: f64) -> usize {
        let window = self.base_latency.unwrap_or_default().mul_f64(BASE_LATENCY_FACTOR).min(self.allowed / 2);
        (throughput * window.as_secs_f64()).min(self.calls_max as f64 * BASE_LATENCY_FACTOR) as usize
    }

    /// The calls of one window at this `throughput`.
    fn window_calls(&self, throughput: f64) -> usize {
        let within = |window: Duration| (throughput * window.min(self.allowed / 2).as_secs_f64()) as usize;
        let light = within(LIGHT_WINDOW.min(self.allowed / 3)).min(BURST);
        match self.class {
            CallClass::Write => within(WRITE_WINDOW).max(light),
            CallClass::Get => within(READ_WINDOW).max(light),
            CallClass::LargeWrite => within(WRITE_WINDOW),
            CallClass::Scan => within(READ_WINDOW),
        }
    }
}
