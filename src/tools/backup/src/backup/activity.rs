//! Tells a slow run from one that hangs, as on a hard NFS mount. Background tasks would otherwise keep a hanging run's hold on history and
//! its heartbeat alive: the first fills the stores, and the second makes all later runs wait.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A run that has received nothing from the cluster for this long is stalled. Longer than a bucket's retries of one request.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// When a run last made progress. Clones share it.
#[derive(Clone)]
pub struct RunActivity(watch::Sender<Instant>);

impl RunActivity {
    pub fn begin() -> Self {
        Self(watch::Sender::new(Instant::now()))
    }

    pub fn note_progress(&self) {
        self.0.send_replace(Instant::now());
    }

    fn time_left(&self) -> Duration {
        STALL_TIMEOUT.saturating_sub(self.0.borrow().elapsed())
    }

    pub async fn until_stalled(&self) {
        while !self.time_left().is_zero() {
            sleep(self.time_left()).await;
        }
    }

    /// Returns at once unless the run is stalled.
    pub async fn until_active(&self) {
        _ = self.0.subscribe().wait_for(|last| last.elapsed() < STALL_TIMEOUT).await;
    }
}
