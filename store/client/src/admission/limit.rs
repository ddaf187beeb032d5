//! How many requests may be in progress. Pure: the caller provides the time.
//!
//! The limit is the number of requests that were served within the last *horizon*, plus a few spare ones. While requests take less than
//! the horizon, it stays ahead of any load. At full load it is one horizon's worth of work, so that is how long requests take (Little's
//! law). Nothing has to know what a request costs, or how many proxies there are.
//!
//! Slow requests are not always a sign of load:
//!
//! | They are slow because | How that shows | What follows |
//! |---|---|---|
//! | the disk or the distance takes its time | they are slow also when they are few | the horizon grows beyond that time |
//! | a slow machine has its fixed costs for each batch | requests wait, and few are served | the horizon grows to hold a batch |
//! | some wait for a lock, or read for long | much later ones are served | those that were passed no longer count |
//! | all of them wait for something | none is served | a growing number of others may try |

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The spare slots, and so the burst that begins at once. They are cut while requests take more than two horizons, or fail.
const SPARE_MAX: usize = 256;
const SPARE_MIN: usize = 4;
/// The spare slots as long as no more were used. The next burst may consist of heavy requests, and arrive at every proxy.
const SPARE_IDLE: usize = 32;
/// So few requests are taken not to delay each other. The limit gets below this if they take more than two horizons.
const FEW: usize = 3 * SPARE_MIN;
/// So many periods in a row have to show that few requests are slow. For a moment, the load of other proxies looks the same.
const EVIDENCE_PERIODS: u32 = 5;
/// A request is passed when one is served that began this many horizons later. With fewer, a flood of slow requests would get past the limit
/// whenever quick ones run beside it.
const PASSED_HORIZONS: u32 = 3;
/// What was learned from slow requests is forgotten after this many horizons without any.
const IDLE_HORIZONS: u32 = 8;
/// With fewer requests in progress, batches are so small that less is served, which would lower the limit further.
const BATCH: f64 = 128.0;
/// The longest horizon for the sake of that. Heavy requests gain nothing from it, and light clients wait as long.
const BATCH_TIME_MAX: Duration = Duration::from_millis(300);
/// It is also at most this part of the time of any request that waits.
const BATCH_SHARE: u32 = 8;
/// The part of its time for waiting that a request may be expected to need. Estimates vary, and a refusal at once is better than a late one.
const EXPECTED_SHARE_MAX: f64 = 0.85;
/// A request that has waited keeps at least this part of its time. With less, any hitch would waste the work on it.
const RESERVE_SHARE: u32 = 7;
/// The expected rate rises quickly, but takes about this long to fall: a hitch is usually over before a waiting request is too late.
const RATE_MEMORY: Duration = Duration::from_secs(8);
const RATE_WEIGHT: f64 = 1.0 / 3.0;
/// Requests that begin or end within this time are counted together.
const GRAIN: Duration = Duration::from_millis(4);

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It got its answer.
    Served,
    /// Its time was up, or its caller has left.
    Unanswered,
    /// It was refused or waits elsewhere, which says nothing about the load here.
    Withdrawn,
}

/// A request in progress.
#[derive(Clone, Copy, Debug)]
pub struct Admitted {
    at: Instant,
    deadline: Instant,
    /// Its key in [`Limit::counted`].
    grain: Instant,
}

/// See the module documentation.
#[derive(Debug)]
pub struct Limit {
    target: Duration,
    horizon: Duration,
    /// How long requests take when they are few.
    base: Duration,
    /// For how many periods in a row they have been few, and the shortest time in these.
    evidence: Option<(u32, Duration)>,
    /// How long a batch takes, if requests wait.
    batch: Duration,
    spare: usize,
    /// The requests in progress that were not passed, by their beginning.
    counted: Tally,
    /// The requests that were served within the horizon, by their end.
    served: Tally,
    /// When a request was last served, or began while none was in progress.
    progressed: Instant,
    /// How many probes the last check allowed. `None` if a request has run out of time since one was served: the stores may be busy with
    /// work that nobody waits for, and probes would add to that.
    probes: Option<usize>,
    /// How long requests took in the last period.
    took: Duration,
    /// Requests served each second while others wait. Until they do, it is only known to be no less.
    rate: Option<f64>,
    /// Whether the present queue has lasted for a whole period.
    is_saturated: bool,
    period: Period,
}

/// The requests that have ended since `begun`. A period lasts for the target, or as long as its requests take.
#[derive(Debug)]
struct Period {
    begun: Instant,
    ended: u32,
    served: u32,
    took: Duration,
    /// The sum of the times that they had left when they began.
    allowed: Duration,
    counted_max: usize,
    batch_max: Duration,
    /// Whether requests have waited all the time.
    has_queue: bool,
    /// Whether others were served all the time.
    has_progress: bool,
}

/// Counts events by their time.
#[derive(Debug, Default)]
struct Tally {
    /// In order of time. No count is 0.
    grains: VecDeque<(Instant, usize)>,
    sum: usize,
}

impl Limit {
    /// A limit that keeps requests at about `target`.
    pub fn new(target: Duration, now: Instant) -> Self {
        Self {
            target,
            horizon: target,
            base: Duration::ZERO,
            evidence: None,
            batch: Duration::ZERO,
            spare: SPARE_IDLE,
            counted: Tally::default(),
            served: Tally::default(),
            progressed: now,
            probes: Some(0),
            took: Duration::ZERO,
            rate: None,
            is_saturated: false,
            period: Period::new(now, 0),
        }
    }

    /// Whether another request may begin.
    pub fn has_room(&mut self, now: Instant) -> bool {
        self.served.forget(self.horizon, now);
        self.counted.sum < self.spare + self.served.sum
    }

    /// A request begins.
    pub fn begin(&mut self, now: Instant, deadline: Instant) -> Admitted {
        if self.counted.sum == 0 {
            if now - self.progressed > self.horizon * IDLE_HORIZONS {
                (self.spare, self.took, self.rate) = (SPARE_IDLE, Duration::ZERO, None);
            }
            self.progressed = now;
        }
        let grain = self.counted.add(now);
        self.period.counted_max = self.period.counted_max.max(self.counted.sum);
        Admitted { at: now, deadline, grain }
    }

    /// A request has ended.
    pub fn end(&mut self, request: Admitted, outcome: Outcome, now: Instant) {
        let (took, passed_after) = (now - request.at, self.horizon * PASSED_HORIZONS);
        let was_counted = self.counted.remove(request.grain);
        match outcome {
            Outcome::Served => {
                self.counted.forget(passed_after, request.at);
                // Otherwise a queue that is answered all at once would be filled again, however long it is.
                if took <= self.horizon * 2 {
                    self.served.add(now);
                }
                self.period.served += 1;
                self.period.has_progress &= now - self.progressed <= self.horizon * 2;
                (self.progressed, self.probes) = (now, Some(0));
            }
            Outcome::Unanswered if took > self.horizon => self.probes = None,
            Outcome::Unanswered | Outcome::Withdrawn => return,
        }
        self.period.ended += 1;
        self.period.took += if was_counted { took } else { took.min(passed_after) };
        self.period.allowed += request.deadline - request.at;
        let lasted = now - self.period.begun;
        if lasted >= self.target && lasted >= self.period.took / self.period.ended {
            self.learn(now);
        }
    }

    /// A request with so much time has to wait.
    pub fn note_queued(&mut self, allowed: Duration) {
        self.period.batch_max = self.period.batch_max.min(allowed / BATCH_SHARE);
    }

    /// No request waits, so the rate at which requests are served is not the highest possible one.
    pub fn note_empty_queue(&mut self) {
        (self.is_saturated, self.period.has_queue) = (false, false);
    }

    /// How many requests may begin beyond the limit. Call this at regular intervals while requests wait.
    pub fn probes(&mut self, now: Instant) -> usize {
        if now - self.progressed <= self.horizon.max(self.took) * 2 {
            return 0;
        }
        match &mut self.probes {
            Some(probes) => *probes += 1,
            None => self.progressed = now,
        }
        self.probes.unwrap_or(1)
    }

    /// About how many requests can begin within half a horizon.
    pub fn soon(&self) -> usize {
        let slots = self.spare + self.served.sum;
        slots.saturating_sub(self.counted.sum) + (slots / 2).max(SPARE_IDLE)
    }

    /// Whether requests have been waiting for so long that the rate is known to be the present one.
    pub fn is_saturated(&self) -> bool {
        self.is_saturated
    }

    /// Whether a request would begin too late after so many others, at the rate that was last known.
    pub fn is_too_many(&self, requests: usize, now: Instant, deadline: Instant) -> bool {
        let time = (self.last_start(now, deadline) - now).as_secs_f64();
        self.rate.is_some_and(|rate| requests as f64 > rate * time * EXPECTED_SHARE_MAX)
    }

    /// The latest time at which a request that arrives `now` is worth beginning.
    pub fn last_start(&self, now: Instant, deadline: Instant) -> Instant {
        let left = deadline - now;
        let reserve = (self.took * 2).max(left / 2).min(left - left / 8);
        now + left - reserve.min((self.horizon * PASSED_HORIZONS).max(left / RESERVE_SHARE))
    }

    /// Whether a request has less time left than even few have lately needed. If such requests began, none would be served, and the horizon
    /// would never grow.
    pub fn is_in_vain(&self, now: Instant, deadline: Instant) -> bool {
        self.evidence.is_some_and(|(periods, least)| periods > 1 && deadline - now < least + least / 8)
    }

    fn learn(&mut self, now: Instant) {
        let period = std::mem::replace(&mut self.period, Period::new(now, self.counted.sum));
        let took = period.took / period.ended;
        if period.served > 0 {
            self.took = took;
            self.learn_rate(&period, now);
            // In between, the limit is doing its work, and the time is that of the queue.
            let is_unlimited = period.counted_max < self.spare;
            let is_in_vain = self.spare == SPARE_MIN && took > self.horizon * 2 && period.served == period.ended;
            let is_evidence = period.counted_max <= FEW && (is_unlimited || is_in_vain);
            let (count, least) = self.evidence.unwrap_or((0, took));
            self.evidence = is_evidence.then_some((count + 1, least.min(took)));
            let confirmed = self.evidence.take_if(|(count, _)| *count == EVIDENCE_PERIODS);
            self.base = confirmed.map_or(self.base.min(took), |(_, least)| least);
        }
        // Clients with short deadlines need shorter queues. The factor for the base is well below 2: otherwise proxies would take each
        // other's load for the base in turn, and their horizons would grow without end.
        let allowed = period.allowed / period.ended;
        let batch = self.rate.filter(|_| period.has_queue).map_or(0.0, |rate| BATCH / rate);
        // A horizon that requests do not fill holds no queue. It covers the distance, which would otherwise limit them to one batch.
        let kept = if took < self.batch { self.batch.min(took * 5 / 4) } else { Duration::ZERO };
        self.batch =
            Duration::from_secs_f64(batch).min(took * 2).max(kept).max(self.batch * 3 / 4).min(period.batch_max);
        let wanted = self.target.min(allowed / PASSED_HORIZONS).max(2 * GRAIN);
        let usual = wanted.max((self.base * 5 / 4).min(allowed * 3 / 5));
        self.horizon = usual.max(self.batch);
        let served_share = f64::from(period.served) / f64::from(period.ended);
        if took > self.horizon + usual || served_share < 0.5 {
            let used = self.spare.min(period.counted_max) as f64;
            self.spare = ((used * served_share * self.horizon.div_duration_f64(took).min(1.0)) as usize).max(SPARE_MIN);
        } else if took < self.horizon {
            // Near full load, doubling would overshoot. The time that few requests take is no sign of that.
            let is_near_full = took.saturating_sub(self.base) > self.horizon.saturating_sub(self.base) / 4;
            let more = if period.is_saturated() && is_near_full { 1 } else { self.spare };
            self.spare = (self.spare + more).min((2 * period.counted_max).clamp(SPARE_IDLE, SPARE_MAX));
        }
    }

    fn learn_rate(&mut self, period: &Period, now: Instant) {
        let lasted = now - period.begun;
        let rate = f64::from(period.served) / lasted.as_secs_f64();
        let before = self.rate.unwrap_or(rate);
        let weight = match (rate > before, period.is_saturated()) {
            (true, true) if !self.is_saturated => 1.0,
            (true, _) => RATE_WEIGHT,
            (false, true) => lasted.div_duration_f64(RATE_MEMORY).min(RATE_WEIGHT),
            (false, false) => 0.0,
        };
        self.rate = Some(before + (rate - before) * weight);
        self.is_saturated |= period.is_saturated();
    }
}

impl Period {
    fn new(begun: Instant, counted_max: usize) -> Self {
        let (took, allowed) = (Duration::ZERO, Duration::ZERO);
        Self {
            begun,
            ended: 0,
            served: 0,
            took,
            allowed,
            counted_max,
            batch_max: BATCH_TIME_MAX,
            has_queue: true,
            has_progress: true,
        }
    }

    fn is_saturated(&self) -> bool {
        self.has_queue && self.has_progress
    }
}

impl Tally {
    /// Counts an event, and returns its key.
    fn add(&mut self, now: Instant) -> Instant {
        self.sum += 1;
        match self.grains.back_mut() {
            Some((grain, count)) if now < *grain + GRAIN => {
                *count += 1;
                *grain
            }
            _ => {
                self.grains.push_back((now, 1));
                now
            }
        }
    }

    /// Takes an event back. Returns false if it is forgotten.
    fn remove(&mut self, grain: Instant) -> bool {
        let Ok(at) = self.grains.binary_search_by_key(&grain, |(grain, _)| *grain) else { return false };
        self.sum -= 1;
        self.grains[at].1 -= 1;
        if self.grains[at].1 == 0 {
            self.grains.remove(at);
        }
        true
    }

    /// Forgets the events that were older than `age` at `then`.
    fn forget(&mut self, age: Duration, then: Instant) {
        while let Some(&(grain, count)) = self.grains.front()
            && grain + age < then
        {
            self.sum -= count;
            self.grains.pop_front();
        }
    }
}
