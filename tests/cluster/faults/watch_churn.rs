//! Watches of all kinds begin and end all the time, while a server is killed and leaders move: every one of them is told exactly
//! what it asked for. `loadtest faults --checks watches` does the same for as long as one likes.

use braid_loadtest::faults::tracker::FaultTracker;
use braid_loadtest::faults::watch_churn::{ChurnPlan, WatchChurn};

use crate::faults::kill::{prefixes, wait_fully_replicated};
use crate::harness::{TestCluster, WAIT_TIMEOUT};

/// Writes between two blows.
const ROUND: u64 = 300;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_watch_is_told_what_it_asked_for_while_others_come_and_go() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "8", "--watch-progress-notify-interval", "1s"]);
    wait_fully_replicated(&cluster, 8);
    let endpoints = cluster.endpoints.iter().map(|url| url.parse().expect("a URL of ours")).collect();
    let plan = ChurnPlan { endpoints, prefixes: prefixes(), writers: 6, visitors: 8, seed: 1 };
    let weather = FaultTracker::new(3);
    let mut churn = WatchChurn::start(plan, weather.clone()).await.expect("the load starts");
    churn.wrote_more(3 * ROUND, WAIT_TIMEOUT).await.expect("the load runs");

    weather.on_member_fault(1);
    cluster.process("n2").kill().expect("it can be killed");
    churn.wrote_more(ROUND, WAIT_TIMEOUT).await.expect("two of three servers go on");
    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
    wait_fully_replicated(&cluster, 8);
    weather.on_member_recovered(1);
    churn.wrote_more(ROUND, WAIT_TIMEOUT).await.expect("three servers go on");

    let judged = tokio::time::timeout(3 * WAIT_TIMEOUT, churn.stop()).await.expect("a verdict in time");
    let judged = judged.expect("everything that was written is known");
    let texts: Vec<String> = judged.violations.iter().take(5).map(ToString::to_string).collect();
    assert!(texts.is_empty(), "{} violations, such as\n{}", judged.counts.violations, texts.join("\n"));
    assert!(judged.counts.watches > 100 && judged.counts.events > 3 * ROUND, "{}", judged.counts);
    assert!(judged.counts.reports > 0, "{}", judged.counts);
}
