//! The judge of watches with its clients and writers, against a server with one bug: each bug is found, and no others are reported.

use std::time::Duration;

use braid_judges::Violation;
use braid_loadtest::faults::tracker::FaultTracker;
use braid_loadtest::faults::watch_churn::{ChurnPlan, WatchChurn};

use crate::memory_server::{MemoryServer, WatchFault};

/// How long a step may take on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of writes between two checks.
const ROUND: u64 = 200;

async fn start(planted: WatchFault) -> (MemoryServer, WatchChurn) {
    let server = MemoryServer::with_watch_fault(planted).await;
    let plan = ChurnPlan {
        endpoints: vec![server.address.clone()],
        prefixes: ["a/", "b/", "c/"].map(str::to_owned).to_vec(),
        writers: 4,
        visitors: 6,
        seed: 1,
    };
    (server, WatchChurn::start(plan, FaultTracker::new(1)).await.expect("the load starts"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_tells_everything_is_not_blamed() {
    let (_server, mut churn) = start(WatchFault::None).await;
    while churn.counts().watches < 200 || churn.counts().reports < 20 {
        churn.wrote_more(ROUND, WAIT_TIMEOUT).await.expect("the load goes on");
    }
    let judged = tokio::time::timeout(WAIT_TIMEOUT, churn.stop()).await.expect("a verdict in time").expect("a verdict");
    let texts: Vec<String> = judged.violations.iter().take(5).map(ToString::to_string).collect();
    assert!(texts.is_empty(), "{} violations, such as\n{}", judged.counts.violations, texts.join("\n"));
    assert!(judged.counts.events > judged.counts.writes, "{}", judged.counts);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_planted_fault_is_found() {
    for (planted, property) in [
        (WatchFault::TakesAlong, "lost event"),
        (WatchFault::Repeats, "repeated event"),
        (WatchFault::Tears, "torn revision"),
        (WatchFault::RunsAhead, "report ahead"),
        (WatchFault::HeaderAhead, "header ahead"),
        (WatchFault::Forgets, "wrong prev_kv"),
        (WatchFault::Compacts, "wrong end"),
        (WatchFault::Overhears, "strange event"),
    ] {
        let (_server, mut churn) = start(planted).await;
        let begin = std::time::Instant::now();
        let is_found = |violations: &[Violation]| violations.iter().any(|violation| violation.property == property);
        while !is_found(&churn.violations()) {
            assert!(begin.elapsed() < WAIT_TIMEOUT, "{planted:?} is not found: {}", churn.counts());
            churn.wrote_more(ROUND, WAIT_TIMEOUT).await.expect("the load goes on");
        }
    }
}
