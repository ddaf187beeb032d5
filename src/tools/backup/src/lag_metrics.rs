//! Shows how far a follower lags behind a cluster, on `/metrics`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use braid_command::stop::StopSignal;
use braid_proto::url::Url;
use parking_lot::Mutex;

use crate::ProgramHooks;
use crate::backup::now;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of the follower. Cheap to clone.
#[derive(Clone)]
pub struct LagMetrics {
    /// Revision, and its time in seconds since 1970.
    at: Arc<Mutex<(i64, i64)>>,
}

impl LagMetrics {
    /// Starts without any progress.
    pub fn begin() -> Self {
        Self { at: Arc::new(Mutex::new((0, now()))) }
    }

    /// Starts serving `braid_WHAT_behind_seconds` and `braid_WHAT_revision` on `pages`.
    pub async fn serve_metrics(
        &self,
        program: &dyn ProgramHooks,
        what: &str,
        pages: &[Url],
        stop: &StopSignal,
    ) -> Result<()> {
        if !pages.is_empty() {
            program.start_metrics(pages, stop).await?;
        }
        let [seconds, revisions] =
            ["behind_seconds", "revision"].map(|name| metrics::gauge!(format!("braid_{what}_{name}")));
        let at = Arc::clone(&self.at);
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(UPDATE_INTERVAL);
            loop {
                ticks.tick().await;
                let (revision, time) = *at.lock();
                let behind = now() - time;
                seconds.set(behind as f64);
                revisions.set(revision as f64);
            }
        });
        Ok(())
    }

    /// The revision up to which the follower has everything.
    #[cfg(test)]
    pub fn revision(&self) -> i64 {
        self.at.lock().0
    }

    /// Records that the follower has everything up to `revision`, which was the newest at `time`.
    pub fn is_at(&self, revision: i64, time: i64) {
        *self.at.lock() = (revision, time);
    }
}
