//! How many calls of one lane may be in progress. Pure: the caller provides the time.
//!
//! A call's latency is *waiting* (for syncs, replicas, locks, leaders and round trips) plus *load* (everything else). Once per period:
//!
//! ```text
//!   limit = throughput × (TARGET + mean waiting)
//! ```
//!
//! By Little's law, a saturated server then adds [`TARGET`] to each call, whatever calls cost and however many proxies there are. While calls
//! do little but wait, throughput says nothing about capacity, so the limit is also at least twice what was used.
//!
//! A call counts only in the period in which it begins and in the next one, so calls that are stuck do not block the others.

use std::time::Duration;

use tokio::time::Instant;

/// What load may add to a call in progress. Less makes batches smaller, and each call more expensive.
pub const TARGET: Duration = Duration::from_millis(70);
/// For how long a rejected call is evidence of overload, and a throughput of capacity.
pub const OVERLOAD_MEMORY: Duration = Duration::from_secs(4);
/// The lowest limit, unless even so few calls miss their deadlines.
pub const LIMIT_MIN: usize = 16;
/// The share of its time that a call may be expected to need. The rest covers variance.
const DEADLINE_SHARE: f64 = 0.75;
/// No call adds more to the mean load, so that a few outliers do not lower the limit. Also the longest round trip that counts as waiting.
const SAMPLE_MAX: Duration = Duration::from_millis(450);
/// The estimate of the round trip rises by at most one part in this many of the elapsed time, because a queue looks like a longer path.
const ROUND_TRIP_INERTIA: u32 = 32;

/// A call that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    pub is_served: bool,
    /// From its admission to its end.
    pub latency: Duration,
    /// From its admission to its deadline.
    pub allowed: Duration,
    /// Without the network.
    pub waiting: Duration,
    /// Round trips, and queues in front of stores.
    pub network: Duration,
    /// The longest single part of that, and how many requests went to regions.
    pub round_trip: Duration,
    pub requests: u32,
}

#[derive(Debug)]
pub struct Limit {
    pub calls_max: usize,
    /// Calls served per second in the last period.
    throughput: f64,
    /// The highest recent one.
    throughput_max: f64,
    /// Whether the calls of the last period did more than wait, and their mean latency and allowed time.
    is_loaded: bool,
    latency: Duration,
    allowed: Duration,
    /// The limit of an idle lane whose calls do not wait.
    burst: usize,
    /// The shortest recent round trip to the store.
    round_trip: Duration,
    /// The last one with few calls in progress. In a flood, the estimate hardly rises above it, so that it does not absorb the queue.
    round_trip_unloaded: Duration,
    /// Calls in progress that began in this period, and in the previous one.
    running: [usize; 2],
    /// The number and the start of this period.
    period: u64,
    started: Instant,
    sums: Sums,
}

/// The calls that have ended in one period.
#[derive(Debug, Default)]
struct Sums {
    ended: u32,
    served: u32,
    load: Duration,
    allowed: Duration,
    /// Of served calls only.
    waiting: Duration,
    latency: Duration,
    running_max: usize,
    /// Calls that asked to begin beyond the limit.
    extra: usize,
}

impl Limit {
    pub fn new(burst: usize, now: Instant) -> Self {
        Self {
            calls_max: burst,
            throughput: 0.0,
            throughput_max: 0.0,
            is_loaded: false,
            latency: Duration::ZERO,
            allowed: Duration::ZERO,
            burst,
            round_trip: SAMPLE_MAX,
            round_trip_unloaded: SAMPLE_MAX,
            running: [0; 2],
            period: 0,
            started: now,
            sums: Sums::default(),
        }
    }

    pub fn has_room(&self) -> bool {
        self.running() < self.calls_max
    }

    /// Whether a call may begin beyond the limit. Each period allows that for an eighth of it.
    pub fn take_extra(&mut self) -> bool {
        self.sums.extra += 1;
        self.sums.extra <= self.calls_max / 8
    }

    /// Whether a call that has `time` may begin. A limit below [`LIMIT_MIN`] protects short deadlines, so it scales with the time.
    pub fn has_room_within(&self, time: Duration) -> bool {
        self.running() < LIMIT_MIN && self.allowed * (self.running() as u32) < time * self.calls_max as u32
    }

    /// Counts a call, and returns its period.
    pub fn begin(&mut self) -> u64 {
        self.running[0] += 1;
        self.sums.running_max = self.sums.running_max.max(self.running());
        self.period
    }

    /// A call that began in `period` has ended.
    pub fn end(&mut self, period: u64, call: Sample) {
        if let Some(running) = self.running.get_mut((self.period - period) as usize) {
            *running -= 1;
        }
        if call.is_served && !call.round_trip.is_zero() {
            self.round_trip = self.round_trip.min(call.round_trip);
            if self.running() < LIMIT_MIN {
                self.round_trip_unloaded = call.round_trip;
            }
        }
        let mut waiting = call.waiting + call.network.min(self.round_trip * call.requests);
        if call.is_served {
            // Disks and locks saturate too. That shows as waits that approach the deadline.
            waiting = waiting.min(call.latency).min(call.allowed.mul_f64(DEADLINE_SHARE));
            self.sums.served += 1;
            self.sums.waiting += waiting;
            self.sums.latency += waiting;
        }
        let load = call.latency.saturating_sub(waiting);
        // A quick failure says nothing about the load.
        if call.is_served || load > TARGET {
            self.sums.ended += 1;
            self.sums.allowed += call.allowed;
            self.sums.load += load.min(SAMPLE_MAX);
            self.sums.latency += load;
        }
    }

    /// Sets the next limit, if the period has lasted as long as the target and as its calls.
    pub fn advance(&mut self, now: Instant, is_rejecting: bool) {
        let lasted = now - self.started;
        let latency = self.sums.latency.checked_div(self.sums.ended).unwrap_or(self.latency);
        if lasted < TARGET.max(latency) {
            // A growing queue prolongs the period, so unused slots are withdrawn before it ends.
            if self.sums.load > TARGET * self.sums.ended + self.sums.waiting {
                self.calls_max = self.calls_max.min(self.sums.running_max.max(LIMIT_MIN));
            }
            return;
        }
        let sums = std::mem::take(&mut self.sums);
        if sums.ended > 0 {
            let window = TARGET + sums.waiting / sums.served.max(1);
            (self.throughput, self.latency) = (f64::from(sums.served) / lasted.as_secs_f64(), latency);
            self.allowed = sums.allowed / sums.ended;
            let load = sums.load / sums.ended;
            let is_waiting = load < TARGET / 2 && load <= latency / 8;
            // In a flood, every proxy fills new slots at once.
            let step = if is_rejecting { self.served_within(TARGET).min(LIMIT_MIN) } else { LIMIT_MIN };
            let least = match load < TARGET / 2 {
                false => self.served_within(self.allowed).clamp(2, LIMIT_MIN),
                true if sums.running_max >= self.calls_max => (self.calls_max + step).max(LIMIT_MIN),
                true => (self.burst as f64 * window.div_duration_f64(TARGET)) as usize,
            };
            // Calls end in batches, so one period can overstate the throughput: the limit rises only halfway.
            let ideal = (self.throughput * window.as_secs_f64()) as usize;
            self.calls_max = least.max(if is_waiting {
                ideal.max(2 * sums.running_max)
            } else {
                ideal.min(ideal.midpoint(self.calls_max))
            });
            let remembered = self.throughput_max * (1.0 - lasted.div_duration_f64(OVERLOAD_MEMORY));
            (self.throughput_max, self.is_loaded) = (self.throughput.max(remembered), !is_waiting);
        }
        let is_queue = is_rejecting && self.round_trip >= self.round_trip_unloaded;
        let inertia = if is_queue { ROUND_TRIP_INERTIA.pow(2) } else { ROUND_TRIP_INERTIA };
        self.round_trip = SAMPLE_MAX.min(self.round_trip + lasted / inertia);
        self.sums.running_max = self.running();
        (self.period, self.started, self.running) = (self.period + 1, now, [0, self.running[0]]);
    }

    /// How many calls can safely be served within `time`.
    pub fn served_within(&self, time: Duration) -> usize {
        (self.throughput * time.as_secs_f64() * DEADLINE_SHARE).ceil() as usize
    }

    /// Whether so many `calls` take longer than `time` even at the best recent throughput.
    pub fn exceeds_capacity(&self, calls: usize, time: Duration) -> bool {
        self.is_loaded && calls as f64 > self.throughput_max * time.as_secs_f64()
    }

    /// The last moment at which a call that arrives `now` is worth beginning.
    pub fn last_start(&self, now: Instant, deadline: Instant) -> Instant {
        deadline - (2 * (TARGET + self.latency)).min((deadline - now) / 2)
    }

    pub fn running(&self) -> usize {
        self.running[0] + self.running[1]
    }
}
