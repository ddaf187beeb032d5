//! Ends the steps of a reporter's last hour, and reports them to placement's leader. [`InsightJournal`] decides what is sent.

use std::sync::Arc;
use std::time::Duration;

use braid_insight::STEP_MS;
use braid_insight::journal::InsightJournal;
use braid_insight::view::REPORTED_AFTER_MS;
use braid_proto::id::ClusterId;
use braid_proto::pb::{InsightReportRequest, InsightStep, Reporter};
use braid_world::backoff::Backoff;
use braid_world::clocks::MonotonicTime;
use braid_world::world;
use tokio::time::{Instant, timeout};

use crate::PlacementClient;

/// Time limit of a report, including the search for the leader.
const TIMEOUT_MS: u64 = 4_000;
/// The pause after a failure.
const BACKOFF: Backoff = Backoff::from_millis(500, STEP_MS);

/// Reports what `take` returns at the end of each step. Runs until it is dropped.
pub async fn report_steps(
    placement: Arc<PlacementClient>,
    cluster: ClusterId,
    reporter: Reporter,
    mut take: impl FnMut() -> InsightStep + Send,
) {
    let life = world::random_u64();
    let envelope = InsightReportRequest { cluster_id: cluster.0, reporter: Some(reporter), life, ..Default::default() };
    let mut journal = InsightJournal::new(envelope, now_ms(), world::unix_ms());
    let mut leaders = placement.watch_leader();
    // All steps end at the same time. This spreads the reports.
    let delay_ms = life % (REPORTED_AFTER_MS * 3 / 4);
    let (mut not_before_ms, mut backoff) = (now_ms() + delay_ms, BACKOFF);
    loop {
        let (now, step_due_ms) = (now_ms(), journal.step_due_ms());
        let report_due_ms = journal.report_due_ms().unwrap_or(u64::MAX).max(not_before_ms);
        let until = |due_ms: u64| Duration::from_millis(due_ms - now);
        if now >= step_due_ms {
            journal.push(take(), now);
            not_before_ms = now + delay_ms;
        } else if now < report_due_ms {
            if timeout(until(step_due_ms.min(report_due_ms)), leaders.changed()).await.is_ok() {
                journal.forget_leader();
                not_before_ms = now_ms() + delay_ms;
            }
        } else if timeout(until(step_due_ms), send(&placement, &mut journal)).await.unwrap_or(false) {
            backoff = BACKOFF;
        } else {
            journal.forget_leader();
            not_before_ms = now_ms() + backoff.advance().as_millis() as u64;
        }
    }
}

/// Sends one report, and returns whether the leader has responded in time.
async fn send(placement: &PlacementClient, journal: &mut InsightJournal) -> bool {
    let sent_ms = now_ms();
    match placement.report(journal.report(sent_ms), Instant::now() + Duration::from_millis(TIMEOUT_MS)).await {
        // This process was frozen meanwhile, so the leader's time is out of date.
        Ok(_) if now_ms() > sent_ms + TIMEOUT_MS => false,
        Ok(response) => {
            journal.on_response(response, sent_ms, now_ms());
            true
        }
        Err(why) => {
            tracing::debug!(%why, "failed to send diagnostics report to placement");
            false
        }
    }
}

fn now_ms() -> u64 {
    MonotonicTime::monotonic().0 / 1_000_000
}
