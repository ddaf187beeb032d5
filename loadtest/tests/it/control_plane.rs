//! The life of a small control plane on a server in memory.

use std::time::Duration;

use crate::memory_server::{MemoryServer, PutFault, PutFaults};
use crate::window::{has_not_failed, long_enough};
use braid_judges::KvOpRequest;
use braid_loadtest::control_plane::{self, ControlPlanePlan, ControlPlaneReport, Disturbance};
use braid_loadtest::workload::kubernetes::compactor::ApiServerCompactor;

/// Loads a server and lets a control plane live on it, with these faults in its transactions.
async fn live(
    txn_faults: PutFaults,
    disturbances: &[Disturbance],
    duration: Duration,
) -> anyhow::Result<(MemoryServer, ControlPlaneReport)> {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let plan = ControlPlanePlan {
        nodes: 600,
        pods_per_node: 1,
        api_servers: 2,
        warmup: Duration::from_millis(300),
        duration,
        compaction: Duration::from_millis(700),
        event_ttl: Duration::from_secs(3_600),
        disturbances: disturbances.to_vec(),
        rest: Duration::from_millis(300),
        seed: 1,
    };
    let (endpoints, objects) = ([server.address.clone()], plan.objects());
    control_plane::load(&endpoints, &objects).await.unwrap();
    assert_eq!(server.state.lock().await.keys().len() as u64, objects.total());
    server.state.lock().await.txn_faults = txn_faults;
    let report = control_plane::measure(&endpoints, &[std::process::id()], &plan, objects).await;
    Ok((server, report?))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_lives_and_its_watches_see_everything() {
    let names = [
        "list",
        "list page",
        "lease renewal",
        "node status",
        "pod create",
        "pod get",
        "pod update",
        "pod delete",
        "endpoint slice",
        "event create",
        "compaction",
    ];
    let has = |report: &ControlPlaneReport, name: &str| {
        report.steady.requests.get(name).is_some_and(|it| it.latency.count > 0)
    };
    let is_complete =
        |report: &ControlPlaneReport| report.steady.events.count > 0 && names.iter().all(|name| has(report, name));
    let run = async |duration| live(|_| PutFault::None, &[Disturbance::Relist, Disturbance::Kill], duration).await;
    let (server, report) =
        long_enough(2_000, run, |(_, report)| report.steady.failed() == 0 && !is_complete(report)).await.unwrap();
    assert!(is_complete(&report), "{:?}", report.steady);
    let ControlPlaneReport { steady, disturbances, server_cpus, server_memory_bytes, .. } = report;
    assert!(steady.failed() == 0 && steady.relists.is_empty(), "{steady:?}");
    assert!(server_cpus > Some(0.0) && server_memory_bytes > Some(0));
    assert!(server.state.lock().await.model.compacted() > 0);
    let [relist, kill] = &disturbances[..] else { panic!("{disturbances:?}") };
    assert!(relist.done && relist.seen.requests["list"].latency.count == 8, "{relist:?}");
    assert!(!kill.done && kill.text.contains("members that loadtest has started"), "{kill:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_of_unknown_outcome_is_repeated_and_counts_once() {
    let faults: PutFaults = |revision| if revision % 5 == 0 { PutFault::AnswerLost } else { PutFault::None };
    let run = async |duration| Ok(live(faults, &[], duration).await?.1);
    let is_too_short = |ControlPlaneReport { steady, .. }: &ControlPlaneReport| {
        steady.failed() == 0 || steady.requests.get("lease renewal").is_none_or(|it| it.conflicts == 0)
    };
    let steady = long_enough(2_000, run, is_too_short).await.unwrap().steady;
    assert!(steady.failed() > 0 && steady.requests["lease renewal"].conflicts > 0, "{steady:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_or_repeated_event_fails_the_run() {
    let lost: PutFaults = |revision| if revision % 3 == 0 { PutFault::Untold } else { PutFault::None };
    let repeated: PutFaults = |_| PutFault::ToldTwice;
    for (faults, verdict) in [(lost, "LOST"), (repeated, "REPEATED")] {
        let run = async |duration| live(faults, &[], duration).await.map(drop);
        let error = long_enough(2_000, run, has_not_failed).await.unwrap_err().to_string();
        assert!(error.contains(verdict), "{error}");
    }
}

#[tokio::test]
async fn a_cluster_can_be_compacted_although_its_current_revision_is_compacted_already() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let before = {
        let mut state = server.state.lock().await;
        let revision = state.model.revision();
        state.answer(KvOpRequest::compact(revision)).unwrap();
        revision
    };
    let mut kv = server.address.connect().await.unwrap();
    let mut compactor = ApiServerCompactor::start(&mut kv).await.unwrap();
    assert!(compactor.compact(&mut kv).await.unwrap());
    assert!(server.state.lock().await.model.compacted() > before);
}
