//! Flow control: puts are slowed down gradually, before RocksDB blocks everything that this store applies.
//!
//! When compaction falls behind, RocksDB slows writes down and finally stops them. This blocks the apply thread, which linearizable reads
//! wait for too, so clients would get no answer for seconds. Therefore puts wait here, before they are evaluated, and without holding
//! anything:
//!
//! 1. Once a second, [`CompactionDebt`] says how far spills or compaction are behind: from 0, where puts are not slowed down yet, to 1, where hardly
//!    any are let through.
//! 2. The rest, up to 1, is the share of the usual bytes per second that is let through.
//! 3. A put waits for its turn, for [`THROTTLE_WAIT_MAX`] at most, and not longer than its timeout leaves time for the write. If that is not enough,
//!    the store is busy, and the caller tries again. A later turn would be wasted: its caller could have gone by then, and no other put
//!    would get it.
//!
//! A store slows down only what its own leaders accept. If only a follower is behind, RocksDB slows that one down, and no quorum waits for
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use braid_host::{ByteRateLimiter, Host};
use braid_proto::slow_thresholds::SATURATED_SYNC_MS;
use tokio::time::{Instant, MissedTickBehavior};

use crate::engine::{CompactionDebt, WriteStallMonitor};

/// Time between two checks of how far compaction is behind.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many checks without a limit, the next limit is logged. Under lasting load, limits come and go.
const FREE_CHECKS: u32 = 60;
const THROTTLE_WAIT_MAX: Duration = Duration::from_secs(2);
/// The part of a put's timeout that is reserved for the write itself. If the timeout is short, that is half of it.
const WRITING: Duration = Duration::from_millis(500);
/// Bytes per second that are let through however far compaction is behind.
const LIMIT_MIN: f64 = (1 << 20) as f64;
/// The usual rate at the start, in bytes per second.
const USUAL_AT_START: f64 = (16 << 20) as f64;
/// What remains of the usual rate after each check, unless the current rate is higher.
const USUAL_KEPT: f64 = 0.97;
/// Slow syncs that each write this much are limited by bandwidth. Smaller ones could take more writes in the same time.
const SATURATED_SYNC_BYTES: f64 = (4 << 20) as f64;

/// When a put may continue.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ThrottleDecision {
    Now,
    At(Instant),
    /// Later than a put waits. The caller should try again after this time.
    Later(Duration),
}

/// Slows down the puts of one store.
#[derive(Debug, Default)]
pub struct FlowController {
    pace: ByteRateLimiter,
    /// Bytes of entries that were proposed here since the last check.
    proposed: AtomicU64,
    is_log_saturated: AtomicBool,
}

impl FlowController {
    /// When a put of this many bytes may continue, whose caller waits for `timeout`. The bytes are only computed if something has to wait. 0
    /// is a write without puts, such as a delete: it does not wait.
    pub fn admit(&self, timeout: Duration, bytes: impl FnOnce() -> usize) -> ThrottleDecision {
        if self.pace.is_limited() { self.turn(bytes(), timeout, Instant::now()) } else { ThrottleDecision::Now }
    }

    fn turn(&self, bytes: usize, timeout: Duration, now: Instant) -> ThrottleDecision {
        if bytes == 0 {
            return ThrottleDecision::Now;
        }
        let wait_max = THROTTLE_WAIT_MAX.min(timeout.saturating_sub(WRITING.min(timeout / 2)));
        match self.pace.reserve(bytes, now, wait_max) {
            Ok(None) => ThrottleDecision::Now,
            Ok(Some(at)) => {
                metrics::counter!("braid_store_puts_slowed_down_total").increment(1);
                ThrottleDecision::At(at)
            }
            Err(wait) => {
                metrics::counter!("braid_store_puts_refused_as_busy_total").increment(1);
                ThrottleDecision::Later(wait - wait_max)
            }
        }
    }

    /// Whether the store's write throughput is exhausted.
    pub fn is_saturated(&self) -> bool {
        self.pace.is_limited() || self.is_log_saturated.load(Ordering::Relaxed)
    }

    /// Counts the bytes of an entry that was proposed.
    pub fn proposed(&self, bytes: usize) {
        self.proposed.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Checks the compaction of `host`'s data once a second, and sets the limit of `flow`.
pub async fn run(host: Arc<Host>, flow: Arc<FlowController>) {
    let mut pressure = WriteStallMonitor::default();
    let mut brake = WriteRateLimit::default();
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = Instant::now();
    let mut free = FREE_CHECKS;
    loop {
        ticks.tick().await;
        let debt = pressure.check(&host.db());
        let seconds = last.elapsed().as_secs_f64().max(f64::MIN_POSITIVE);
        last = Instant::now();
        let rate = flow.proposed.swap(0, Ordering::Relaxed) as f64 / seconds;
        let limit = brake.limit(debt, rate);
        flow.pace.set(limit);
        flow.is_log_saturated.store(is_log_saturated(host.pace().sync_ms, rate), Ordering::Relaxed);
        if limit > 0 && free >= FREE_CHECKS {
            let CompactionDebt { level0_files, pending_bytes, buffer_percent } = debt;
            tracing::warn!(limit, level0_files, pending_bytes, buffer_percent, "compaction is behind: throttling puts");
        }
        free = if limit > 0 { 0 } else { free.saturating_add(1) };
        metrics::gauge!("braid_store_put_limit_bytes_per_second").set(limit as f64);
    }
}

fn is_log_saturated(sync_ms: u32, bytes_per_second: f64) -> bool {
    sync_ms >= SATURATED_SYNC_MS && bytes_per_second * f64::from(sync_ms) / 1_000.0 >= SATURATED_SYNC_BYTES
}

/// Derives the limit from the usual rate and from how far compaction is behind.
#[derive(Debug)]
struct WriteRateLimit {
    /// Highest recent rate while nothing was slowed down, in bytes per second.
    usual: f64,
    is_on: bool,
}

impl Default for WriteRateLimit {
    fn default() -> Self {
        Self { usual: USUAL_AT_START, is_on: false }
    }
}

impl WriteRateLimit {
    /// Bytes per second to let through from now on; 0: no limit. `rate`: bytes per second since the last check.
    fn limit(&mut self, debt: CompactionDebt, rate: f64) -> u64 {
        let behind = debt.share();
        let was_on = std::mem::replace(&mut self.is_on, behind > 0.0);
        if behind <= 0.0 {
            // The rate while puts are slowed down is not the usual one.
            self.usual = if was_on { self.usual } else { rate.max(self.usual * USUAL_KEPT) };
            return 0;
        }
        if !was_on {
            self.usual = self.usual.max(rate);
        }
        (self.usual * (1.0 - behind)).max(LIMIT_MIN) as u64
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
    use braid_proto::pb::refusal::Reason;
    use braid_proto::pb::{Refusal, RegionResponse, region_request, region_response};
    use futures::future::join_all;

    use super::*;
    use crate::engine::{LEVEL0_FULL, LEVEL0_SLOW};
    use crate::tests::{TestStore, until};

    const LIMIT: Duration = Duration::from_secs(60);

    fn files(level0_files: u64) -> CompactionDebt {
        CompactionDebt { level0_files, ..CompactionDebt::default() }
    }

    #[test]
    fn the_further_compaction_is_behind_the_less_is_let_through() {
        let mut brake = WriteRateLimit::default();
        let usual = 40e6;
        assert_eq!(brake.limit(files(LEVEL0_SLOW), usual), 0, "it keeps up");
        let limits: Vec<u64> = (LEVEL0_SLOW + 1..=LEVEL0_FULL).map(|n| brake.limit(files(n), 1e6)).collect();
        assert!(limits.is_sorted_by(|a, b| a > b), "{limits:?}");
        assert!(limits[0] < usual as u64 && limits[0] > usual as u64 / 2);
        assert_eq!(limits.last(), Some(&(LIMIT_MIN as u64)), "a little always goes through");
        assert_eq!(brake.limit(files(LEVEL0_FULL * 2), 0.0), LIMIT_MIN as u64);
        let half = (LEVEL0_SLOW + LEVEL0_FULL) / 2;
        let again = brake.limit(files(half), 1e6);
        assert_eq!(again, usual as u64 / 2, "the limited rate is not taken for the usual one");
        assert_eq!(brake.limit(files(0), 1e6), 0, "it has caught up");
        assert_eq!(brake.limit(files(half), 1e6), again);
    }

    #[test]
    fn log_is_saturated_only_by_syncs_that_are_slow_and_large() {
        let cases = [(300, 1e6), (5, 500e6), (300, 20e6)];
        assert_eq!(cases.map(|(sync_ms, rate)| is_log_saturated(sync_ms, rate)), [false, false, true]);
    }

    #[test]
    fn a_late_spill_slows_down_a_burst_from_its_own_rate() {
        let limit = |buffer_percent| {
            WriteRateLimit::default().limit(CompactionDebt { buffer_percent, ..CompactionDebt::default() }, 40e6)
        };
        assert_eq!([150, 175, 200].map(limit), [0, 20_000_000, LIMIT_MIN as u64]);
    }

    #[test]
    fn what_was_usual_long_ago_is_forgotten() {
        let mut brake = WriteRateLimit::default();
        for _ in 0..600 {
            assert_eq!(brake.limit(files(0), 4e6), 0);
        }
        assert_eq!(brake.limit(files((LEVEL0_SLOW + LEVEL0_FULL) / 2), 4e6), 2_000_000);
    }

    #[test]
    fn puts_wait_for_their_turn_and_not_for_ever() {
        let flow = FlowController::default();
        assert_eq!(flow.admit(LIMIT, || unreachable!("nobody asks")), ThrottleDecision::Now);
        flow.pace.set(1000);
        let start = Instant::now();
        assert_eq!(flow.turn(1500, LIMIT, start), ThrottleDecision::Now);
        assert_eq!(flow.turn(1000, LIMIT, start), ThrottleDecision::At(start + Duration::from_millis(1500)));
        assert_eq!(flow.turn(1, LIMIT, start), ThrottleDecision::Later(Duration::from_millis(500)));
        assert_eq!(flow.turn(0, LIMIT, start), ThrottleDecision::Now, "a write without puts does not wait");
        flow.pace.set(0);
        assert_eq!(flow.admit(LIMIT, || unreachable!("nobody asks")), ThrottleDecision::Now);
    }

    #[test]
    fn a_put_waits_as_long_as_its_timeout_leaves_time_for_the_write() {
        let flow = FlowController::default();
        flow.pace.set(1000);
        let start = Instant::now();
        let turn = |bytes, timeout| flow.turn(bytes, Duration::from_millis(timeout), start);
        assert_eq!(turn(1900, 2_500), ThrottleDecision::Now);
        assert_eq!(turn(50, 2_500), ThrottleDecision::At(start + Duration::from_millis(1900)));
        assert_eq!(turn(1, 2_400), ThrottleDecision::Later(Duration::from_millis(50)));
        assert_eq!(turn(1, 2_500), ThrottleDecision::At(start + Duration::from_millis(1950)));
    }

    #[test]
    fn callers_that_soon_give_up_and_try_again_do_not_use_up_all_turns() {
        let flow = FlowController::default();
        flow.pace.set(1000);
        let (start, timeout) = (Instant::now(), Duration::from_secs(1));
        // Ten times as much as may pass in these three seconds.
        let has_turn_in_time = |n: &u64| {
            let now = start + Duration::from_millis(n * 10);
            match flow.turn(100, timeout, now) {
                ThrottleDecision::Now => true,
                ThrottleDecision::At(turn) => turn < now + timeout,
                ThrottleDecision::Later(_) => false,
            }
        };
        let in_time = (0..300).filter(has_turn_in_time).count();
        assert!(in_time >= 30, "{in_time} puts of 30 that may pass");
    }

    fn is_put(response: &RegionResponse) -> bool {
        matches!(response.result, Some(region_response::Result::Put(_)))
    }

    fn is_busy(response: &RegionResponse) -> bool {
        let Some(region_response::Result::Refusal(Refusal { reason: Some(Reason::Busy(busy)) })) = &response.result
        else {
            return false;
        };
        busy.what.contains("compaction")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_whose_compaction_is_behind_takes_puts_slowly_and_everything_else_at_once() {
        let store = TestStore::open(1);
        until("it leads", async || is_put(&store.put(1, "a", 1).await)).await;
        let db = store.host.db();
        let latest = db.cf_handle("latest").expect("a family");
        db.set_options_cf(latest, &[("disable_auto_compactions", "true")]).expect("set");
        for n in 0..=(LEVEL0_SLOW + LEVEL0_FULL) / 2 {
            assert!(is_put(&store.put(1, &format!("file {n}"), 1).await));
            db.flush_cf(latest).expect("flushed");
        }
        let mut tasks = crate::tasks::StoreTasks::default();
        tasks.spawn("throttle puts", run(Arc::clone(&store.host), Arc::clone(&store.context.flow)));
        until("puts are slowed down", async || store.context.flow.pace.is_limited()).await;

        // More than can get through while a put waits.
        let bytes = 1 << 20;
        let puts = (USUAL_AT_START as usize / bytes) * 2 * THROTTLE_WAIT_MAX.as_secs() as usize;
        let asked: Vec<_> = (0..puts).map(|n| store.put(1, &format!("large {n}"), bytes)).collect();
        let delete = DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() };
        let deleted = store.call(1, region_request::Op::DeleteRange(delete)).await;
        assert!(matches!(deleted.result, Some(region_response::Result::DeleteRange(_))), "{deleted:?}");
        let answers = join_all(asked).await;
        let rejected = answers.iter().filter(|response| is_busy(response)).count();
        assert!(answers.iter().all(|response| is_put(response) || is_busy(response)));
        assert!(rejected > 0 && rejected < puts, "{rejected} of {puts} were refused");

        db.compact_range_cf(latest, None::<&[u8]>, None::<&[u8]>);
        until("it has caught up", async || !store.context.flow.pace.is_limited()).await;
        assert!(is_put(&store.put(1, "at once", 1).await));
        tasks.stop().await;
        store.close().await;
    }
}
