//! `--rate`: limits the total bytes read per second, over all parallel reads.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Unused time can be caught up on, but not more than this.
const SLACK: Duration = Duration::from_millis(200);

/// Readers wait here.
pub struct Pace {
    /// Bytes per second; `None` means no limit.
    rate: Option<u64>,
    /// The time by which the bytes read so far are within the limit.
    paid: Mutex<Instant>,
}

impl Pace {
    /// At most `rate` bytes a second.
    pub fn new(rate: Option<u64>) -> Self {
        Self { rate, paid: Mutex::new(Instant::now()) }
    }

    /// Counts `bytes` that were read, and waits until the next read is allowed.
    pub async fn took(&self, bytes: usize) {
        let Some(rate) = self.rate else { return };
        let mut paid = self.paid.lock().await;
        let since = (*paid).max(Instant::now() - SLACK);
        *paid = since + Duration::from_secs_f64(bytes as f64 / rate as f64);
        let until = *paid;
        drop(paid);
        sleep_until(until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_readers_share_one_rate() {
        let (pace, begun) = (Pace::new(Some(1_000_000)), Instant::now());
        let reader = async || {
            for _ in 0..50 {
                pace.took(100_000).await;
            }
        };
        tokio::join!(reader(), reader());
        let seconds = begun.elapsed().as_secs_f64();
        assert!((9.5..10.1).contains(&seconds), "10 MB took {seconds} s");
    }
}
