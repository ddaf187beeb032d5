//! Where and when an API server tries again: at once at the next endpoint, and after a pause when all of them have failed.

use std::time::Duration;

use braid_world::backoff::Backoff;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Longest time for one attempt.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// At most as long as a kubelet waits before it renews its lease again.
const BACKOFF: Backoff = Backoff::from_millis(10, 200);

/// The attempts of one call.
#[derive(Debug)]
pub struct ApiCallAttempts {
    first: usize,
    endpoints: usize,
    failed: usize,
    backoff: Backoff,
}

impl ApiCallAttempts {
    /// Begins at one of so many endpoints.
    pub fn new(first: usize, endpoints: usize) -> Self {
        Self { first, endpoints, failed: 0, backoff: BACKOFF }
    }

    /// The endpoint to use.
    pub fn endpoint(&self) -> usize {
        (self.first + self.failed) % self.endpoints
    }

    /// Moves on after a failure.
    pub async fn on_failure(&mut self) {
        self.failed += 1;
        if self.failed >= self.endpoints {
            sleep(self.backoff.advance()).await;
        }
    }

    /// Stays at this endpoint, and forgets the failures.
    pub fn on_success(&mut self) {
        *self = Self::new(self.endpoint(), self.endpoints);
    }
}

/// Waits for an attempt, up to `ATTEMPT_TIMEOUT`.
pub async fn within<T>(attempt: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(ATTEMPT_TIMEOUT, attempt).await.unwrap_or_else(|_| Err(unanswered()))
}

/// The error of an attempt that took longer than `ATTEMPT_TIMEOUT`.
pub fn unanswered() -> Status {
    Status::deadline_exceeded(format!("no answer within {ATTEMPT_TIMEOUT:?}"))
}
