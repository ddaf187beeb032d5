//! The hold on history with which `braid backup follow` catches up, after its full backup or an outage of the destination.

use std::time::Duration;

use tokio::time::Instant;

use super::full::FullBackupContext;
use super::history_hold::HistoryHoldGuard;
use super::incremental::ChangeCollector;
use super::say;

/// Minimum time before the hold moves on. Proxies register no hold for calls that end within seconds.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(30);
/// A hold that has not moved for this long is dropped, so that a broken destination cannot fill the stores' disks.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(90 * 60);

pub struct CatchUpHold {
    history: Option<HistoryHoldGuard>,
    /// The revision of the last hold, and when it was taken.
    revision: i64,
    taken: Instant,
}

impl CatchUpHold {
    pub fn new(history: HistoryHoldGuard) -> Self {
        Self { revision: history.said.revision, taken: Instant::now(), history: Some(history) }
    }

    pub fn is_held(&self) -> bool {
        self.history.is_some()
    }

    pub fn expire_if_stalled(&mut self) {
        if self.taken.elapsed() > STALL_TIMEOUT && self.history.take().is_some() {
            say("the backup makes no progress: releasing its hold on history");
        }
    }

    /// Holds the history after `changes`, unless they have caught up. Call it after [`ChangeCollector::take_until`].
    pub async fn advance(&mut self, work: &FullBackupContext, changes: &ChangeCollector) {
        if !changes.is_at_limit() {
            self.history = None;
        } else if changes.revision() > self.revision && (!self.is_held() || self.taken.elapsed() > ADVANCE_INTERVAL) {
            match HistoryHoldGuard::keep(&work.client, changes.revision()).await {
                Ok(history) => *self = Self::new(history),
                // The changes can be saved without the cluster.
                Err(error) => say(format_args!("cannot hold the history to catch up with: {error:#}")),
            }
        }
    }
}
