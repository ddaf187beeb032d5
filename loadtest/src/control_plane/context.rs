//! What all API servers of a run have in common.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::ledger::ObjectLedger;
use super::locked;
use super::objects::{KubernetesObjects, Resource};
use super::stats::ApiStatsRecorder;
use crate::client::EndpointAddress;

/// Interval between two checks whether calls have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The common state.
pub struct ControlPlaneContext {
    /// The members' addresses.
    pub endpoints: Vec<EndpointAddress>,
    pub objects: KubernetesObjects,
    /// What has been written.
    pub ledger: ObjectLedger,
    /// The results.
    pub records: ApiStatsRecorder,
    /// How long an event is kept at least.
    pub event_ttl: Duration,
    /// Times in values are relative to this.
    pub begin: Instant,
    /// Every call in progress holds a clone of the token that was here when it began.
    token: Mutex<Arc<()>>,
    /// The first wrong answer or event.
    violation: watch::Sender<Option<String>>,
}

impl ControlPlaneContext {
    /// For a run that begins now.
    pub fn new(endpoints: &[EndpointAddress], objects: KubernetesObjects, event_ttl: Duration) -> Self {
        Self {
            endpoints: endpoints.to_vec(),
            objects,
            ledger: ObjectLedger::default(),
            records: ApiStatsRecorder::default(),
            event_ttl,
            begin: Instant::now(),
            token: Mutex::default(),
            violation: watch::Sender::new(None),
        }
    }

    /// Whether objects of a resource may be gone by themselves by now.
    pub fn may_expire(&self, resource: Resource) -> bool {
        resource == Resource::Event && self.begin.elapsed() >= self.event_ttl
    }

    /// Marks a call as in progress until the result is dropped.
    pub fn begin_call(&self) -> Arc<()> {
        Arc::clone(&locked(&self.token))
    }

    /// Waits until the calls that are in progress now have ended, or until the deadline.
    pub async fn await_calls(&self, deadline: Instant) {
        let token = std::mem::take(&mut *locked(&self.token));
        while Arc::strong_count(&token) > 1 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports a wrong answer or event, which ends the run.
    pub fn report_violation(&self, error: &anyhow::Error) {
        self.violation.send_modify(|first| {
            first.get_or_insert_with(|| format!("{error:#}"));
        });
    }

    /// Fails if there has been a wrong answer or event.
    pub fn check(&self) -> anyhow::Result<()> {
        self.violation.borrow().clone().map_or(Ok(()), |first| Err(anyhow::Error::msg(first)))
    }

    /// Waits for the first wrong answer or event.
    pub async fn violation(&self) -> anyhow::Error {
        let mut violation = self.violation.subscribe();
        let first = violation.wait_for(Option::is_some).await.expect("the sender is in `self`");
        anyhow::Error::msg(first.clone().unwrap_or_default())
    }
}
