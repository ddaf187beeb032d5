//! A limit of bytes a second: each caller is told when its bytes may pass. Copies that repair a region get most of it.
//!
//! Callers that know their bytes in advance wait before they send them ([`ByteRateLimiter::take`]). Readers wait afterwards
//! ([`ByteRateLimiter::took`]).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Pieces in which a second's bytes should pass, so that requests never wait long behind one.
const PIECES: u64 = 50;
/// Smaller pieces cost more than they spare.
const PIECE_BYTES_MIN: usize = 16 << 10;
/// For this long after a piece of a repair, other copies give way: after each of their pieces they leave room for this many more.
const REPAIR_LASTS: Duration = Duration::from_secs(1);
const GIVES_WAY: u32 = 7;
/// Readers can catch up on this much unused time. It covers the read itself, which is over when its bytes are counted.
const SLACK: Duration = Duration::from_millis(200);

/// Copies may be this far ahead of their turns, so that late timers do not lower their rate.
const LEAD: Duration = Duration::from_millis(20);

/// Shared by everything under one limit.
#[derive(Debug, Default)]
pub struct ByteRateLimiter {
    /// 0: no limit.
    bytes_per_second: AtomicU64,
    /// When the next bytes may pass, after all that already have a turn.
    free_at: Mutex<Option<Instant>>,
    /// Until when a repair counts as under way.
    repair_until: Mutex<Option<Instant>>,
    reset: Notify,
}

impl ByteRateLimiter {
    /// Creates a limit in bytes per second; 0: none.
    pub fn new(bytes_per_second: u64) -> Self {
        ByteRateLimiter { bytes_per_second: bytes_per_second.into(), ..ByteRateLimiter::default() }
    }

    /// Changes the limit for later requests; 0: none. Turns that were already given stay as they are.
    pub fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    pub fn is_limited(&self) -> bool {
        self.bytes_per_second.load(Ordering::Relaxed) > 0
    }

    /// Like [`Self::set`], but copies that wait under another limit get new turns.
    pub fn reset(&self, bytes_per_second: u64) {
        if self.bytes_per_second.swap(bytes_per_second, Ordering::Relaxed) != bytes_per_second {
            *self.free_at.lock() = None;
            self.reset.notify_waiters();
        }
    }

    /// How long `bytes` take at this limit.
    pub fn time_for(&self, bytes: u64) -> Duration {
        Duration::from_secs(bytes.checked_div(self.bytes_per_second.load(Ordering::Relaxed)).unwrap_or(0))
    }

    /// When the next bytes may pass; `None` if none have passed under a limit.
    pub fn free_at(&self) -> Option<Instant> {
        *self.free_at.lock()
    }

    /// The most bytes that should pass at once.
    pub fn piece(&self) -> usize {
        match self.bytes_per_second.load(Ordering::Relaxed) {
            0 => usize::MAX,
            rate => PIECE_BYTES_MIN.max((rate / PIECES) as usize),
        }
    }

    /// Waits until `bytes` of a copy may pass.
    pub async fn take(&self, bytes: usize, is_repair: bool) {
        loop {
            let (reset, now) = (self.reset.notified(), Instant::now());
            let Some(turn) = self.reserve_for_copy(bytes, is_repair, now).filter(|turn| *turn > now + LEAD) else {
                return;
            };
            if tokio::time::timeout_at(turn - LEAD, reset).await.is_err() {
                return;
            }
        }
    }

    /// Counts `bytes` that were read, and waits until the next read is allowed.
    pub async fn took(&self, bytes: usize) {
        self.charge(bytes, Instant::now() - SLACK);
        if let Some(free_at) = self.free_at() {
            tokio::time::sleep_until(free_at).await;
        }
    }

    /// Counts `bytes` that have passed without a turn. Their time begins at `since`, or after that of earlier bytes.
    pub fn charge(&self, bytes: usize, since: Instant) {
        _ = self.reserve(bytes, since, Duration::MAX);
    }

    fn reserve_for_copy(&self, bytes: usize, is_repair: bool, now: Instant) -> Option<Instant> {
        let rate = Some(self.bytes_per_second.load(Ordering::Relaxed)).filter(|rate| *rate > 0)?;
        let turn = self.reserve(bytes, now, Duration::MAX).unwrap_or_default();
        let (begins, mut repair_until) = (turn.unwrap_or(now), self.repair_until.lock());
        if is_repair {
            *repair_until = Some(begins + REPAIR_LASTS);
        } else if repair_until.is_some_and(|until| now < until) {
            return Some(begins + REPAIR_LASTS.min(Duration::from_secs_f64(bytes as f64 / rate as f64) * GIVES_WAY));
        }
        turn
    }

    /// When `bytes` may pass; `None`: now.
    ///
    /// # Errors
    /// How long the wait would be, if it is longer than `wait_max`. No turn is taken then.
    pub fn reserve(&self, bytes: usize, now: Instant, wait_max: Duration) -> Result<Option<Instant>, Duration> {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return Ok(None);
        }
        let mut free_at = self.free_at.lock();
        let turn = free_at.map_or(now, |at| at.max(now));
        let wait = turn - now;
        if wait > wait_max {
            return Err(wait);
        }
        *free_at = Some(turn + Duration::from_secs_f64(bytes as f64 / rate as f64));
        Ok((!wait.is_zero()).then_some(turn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_are_spaced_by_what_went_before() {
        let pace = ByteRateLimiter::new(1000);
        let start = Instant::now();
        let after = |ms| Ok(Some(start + Duration::from_millis(ms)));
        let turn = |bytes, at| pace.reserve(bytes, at, Duration::MAX);
        assert_eq!(turn(500, start), Ok(None), "the first one goes at once");
        assert_eq!(turn(250, start), after(500));
        assert_eq!(turn(250, start), after(750));
        let later = start + Duration::from_secs(10);
        assert_eq!(turn(1, later), Ok(None), "time without bytes is not saved up ...");
        assert_eq!(turn(1, later), Ok(Some(later + Duration::from_millis(1))), "... for a burst");
        assert_eq!(ByteRateLimiter::new(0).reserve(usize::MAX, start, Duration::ZERO), Ok(None));
    }

    #[test]
    fn who_would_wait_too_long_takes_no_turn() {
        let pace = ByteRateLimiter::new(1000);
        let start = Instant::now();
        let wait_max = Duration::from_millis(500);
        assert_eq!(pace.reserve(501, start, wait_max), Ok(None));
        assert_eq!(pace.reserve(1, start, wait_max), Err(Duration::from_millis(501)));
        assert_eq!(
            pace.reserve(1, start + Duration::from_millis(1), wait_max),
            Ok(Some(start + Duration::from_millis(501)))
        );
        pace.set(0);
        assert!(!pace.is_limited());
        assert_eq!(pace.reserve(1, start, wait_max), Ok(None), "there is no limit any more");
    }

    #[test]
    fn a_repair_gets_most_of_the_limit_and_another_copy_goes_on() {
        let (pace, start) = (ByteRateLimiter::new(1 << 20), Instant::now());
        let (mut next, mut pieces) = ([start; 2], [0; 2]);
        while pieces[0] + pieces[1] < 10 * PIECES {
            let copy = usize::from(next[1] < next[0]);
            next[copy] = pace.reserve_for_copy(pace.piece(), copy == 0, next[copy]).unwrap_or(next[copy]);
            pieces[copy] += 1;
        }
        assert!((40..=70).contains(&pieces[1]), "{pieces:?}");
        assert_eq!((next[0] - start).as_secs(), 9, "together they use all of it, and no more");
        let later = next[0] + 2 * REPAIR_LASTS;
        assert_eq!(pace.reserve_for_copy(1, false, later), None, "the repair has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn many_readers_share_one_rate() {
        let (pace, begun) = (ByteRateLimiter::new(1_000_000), Instant::now());
        let reader = async || {
            for _ in 0..50 {
                pace.took(100_000).await;
            }
        };
        tokio::join!(reader(), reader());
        let seconds = begun.elapsed().as_secs_f64();
        assert!((9.5..10.1).contains(&seconds), "10 MB took {seconds} s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_raised_limit_takes_effect_at_once() {
        let (pace, begun) = (ByteRateLimiter::new(1), Instant::now());
        pace.charge(1 << 20, begun);
        tokio::join!(pace.take(1, false), async {
            pace.reset(1);
            tokio::time::sleep(Duration::from_secs(5)).await;
            pace.reset(2);
        });
        assert_eq!(begun.elapsed().as_secs(), 5);
    }
}
