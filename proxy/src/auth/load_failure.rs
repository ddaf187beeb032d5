//! Why a proxy lacks users and roles, for its health checks, its heartbeat and its log. Without them it serves no client.

use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A proxy that lacks users for this long logs a warning. A start or an election takes less.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// The warning is repeated after this time.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// `None` while the proxy has users and roles.
pub(super) struct LoadFailure(Mutex<Option<Lack>>);

struct Lack {
    since: Instant,
    why: String,
    warn_at: Instant,
}

impl Lack {
    fn new() -> Self {
        let since = Instant::now();
        Self { since, why: "waiting for placement".to_owned(), warn_at: since + WARN_AFTER }
    }
}

impl LoadFailure {
    /// The state of a proxy that has just started.
    pub fn new() -> Self {
        Self(Mutex::new(Some(Lack::new())))
    }

    /// Records that the proxy lacks users and roles, and why.
    pub fn record(&self, why: impl Display) {
        let (mut lack, now) = (self.0.lock(), Instant::now());
        let lack = lack.get_or_insert_with(Lack::new);
        lack.why = why.to_string();
        if now >= lack.warn_at {
            lack.warn_at = now + WARN_INTERVAL;
            tracing::warn!(why = lack.why, "cannot load users and roles, so no client is served");
        }
    }

    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    /// For how long the proxy has lacked users and roles, and the last reason.
    pub fn get(&self) -> Option<(Duration, String)> {
        self.0.lock().as_ref().map(|lack| (lack.since.elapsed(), lack.why.clone()))
    }
}
