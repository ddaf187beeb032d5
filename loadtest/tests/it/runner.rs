//! Runs of every workload against a server in memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::memory_server::{MemoryServer, MemoryServerState, PutFault, PutFaults};
use crate::window::{is_incomplete, long_enough};
use braid_judges::{KvOpRequest, KvOpResponse};
use braid_loadtest::client::EndpointAddress;
use braid_loadtest::keys::{Distribution, KeyPicker, KeySpace};
use braid_loadtest::loader::Loader;
use braid_loadtest::measure::Benchmark;
use braid_loadtest::report::RunReport;
use braid_loadtest::runner::{self, RunPlan};
use braid_loadtest::session::{SessionPool, SessionRetryPolicy};
use braid_loadtest::workload::kubernetes::KubernetesSettings;
use braid_loadtest::workload::{AnyDriver, WorkerClient, Workload, WorkloadContext, WorkloadDriver, WorkloadError};
use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
use indicatif::ProgressBar;

pub fn plan(workload: Workload, address: &EndpointAddress) -> RunPlan {
    RunPlan {
        workload,
        endpoints: vec![address.clone()],
        clients: 8,
        connections: 3,
        threads: 2,
        warmup: Duration::from_millis(20),
        duration: Duration::from_millis(300),
        rate: None,
        keys: KeySpace { prefix: "bench/".into(), count: 500, value_bytes: 64 },
        distribution: Distribution::Uniform,
        seed: 1,
        servers: vec![std::process::id()],
        light: false,
    }
}

/// Starts a server, fills it if the workload reads, and runs the plan with the changes of `change`.
async fn run_with(
    workload: Workload,
    faults: PutFaults,
    change: impl FnOnce(&mut RunPlan),
) -> anyhow::Result<RunReport> {
    let server = MemoryServer::start(faults).await;
    let mut plan = plan(workload, &server.address);
    change(&mut plan);
    if workload.reads() {
        let loader = Loader {
            endpoints: plan.endpoints.clone(),
            clients: 8,
            connections: 1,
            policy: SessionRetryPolicy::default(),
        };
        plan.keys.fill(&loader, 1, &ProgressBar::hidden()).await?;
        let pool = SessionPool::new(&plan.endpoints, 1, SessionRetryPolicy::default());
        assert_eq!(plan.keys.present(&pool).await?, plan.keys.count);
    }
    run_plan(plan).await
}

async fn run_plan(plan: RunPlan) -> anyhow::Result<RunReport> {
    tokio::task::spawn_blocking(move || runner::run(&plan, &ProgressBar::hidden())).await?
}

/// Like `run_with`, with a window that is long enough.
async fn run_while(
    workload: Workload,
    faults: PutFaults,
    change: impl Fn(&mut RunPlan),
    is_too_short: impl Fn(&RunReport) -> bool,
) -> anyhow::Result<RunReport> {
    let run = async |duration| {
        run_with(workload, faults, |plan| {
            plan.duration = duration;
            change(plan);
        })
        .await
    };
    long_enough(300, run, is_too_short).await
}

/// Runs it on a server that the test has prepared, until an operation has failed.
async fn run_until_failure(plan: RunPlan) -> RunReport {
    let run = async |duration| run_plan(RunPlan { duration, ..plan.clone() }).await;
    long_enough(300, run, |report| report.failed() == 0).await.unwrap()
}

async fn run(workload: Workload) -> RunReport {
    run_well(workload, &[], |_| ()).await
}

/// Runs it until operations of all these kinds have ended.
async fn run_well(workload: Workload, kinds: &[&str], change: impl Fn(&mut RunPlan)) -> RunReport {
    let report = run_while(workload, |_| PutFault::None, change, |report| is_incomplete(report, kinds)).await.unwrap();
    assert_eq!((report.failed(), report.unfinished), (0, 0), "{:?}", report.errors);
    assert!(report.operations > 0);
    assert_eq!(report.latency.count, report.operations);
    assert!(report.latency.p50_us > 0.0 && report.latency.p50_us <= report.latency.max_us);
    report
}

#[tokio::test(flavor = "multi_thread")]
async fn every_workload_runs() {
    assert_eq!(run(Workload::Put).await.kinds.keys().copied().collect::<Vec<_>>(), ["put"]);
    assert_eq!(run(Workload::Get).await.kinds.keys().copied().collect::<Vec<_>>(), ["get"]);
    assert_eq!(run(Workload::GetSerializable).await.kinds.keys().copied().collect::<Vec<_>>(), ["get"]);
    // Each worker has its own key, so no comparison may fail.
    assert_eq!(run(Workload::Txn).await.kinds.keys().copied().collect::<Vec<_>>(), ["txn"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cheap_client_runs_every_workload_of_single_requests() {
    for (name, kind) in [("put", "put"), ("get", "get"), ("get-serializable", "get"), ("txn", "txn")] {
        let report = run_well(name.parse().unwrap(), &[kind], |plan| plan.light = true).await;
        assert_eq!(report.kinds.keys().copied().collect::<Vec<_>>(), [kind], "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cheap_client_sends_and_receives_values_larger_than_the_windows() {
    for workload in [Workload::Put, Workload::Get] {
        run_well(workload, &[], |plan| {
            plan.light = true;
            plan.clients = 2;
            plan.keys.count = 4;
            plan.keys.value_bytes = 1_500_000;
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cheap_client_counts_what_fails_or_hangs() {
    let faults = |put: u64| match put {
        0..50 if put % 2 == 1 => PutFault::Busy,
        0..100 => PutFault::None,
        _ => PutFault::Hangs,
    };
    let change = |plan: &mut RunPlan| {
        plan.light = true;
        plan.warmup = Duration::ZERO;
        plan.duration *= 5;
    };
    let is_too_short = |report: &RunReport| report.operations + report.failed() + report.unfinished < 108;
    let report = run_while(Workload::Put, faults, change, is_too_short).await.unwrap();
    assert_eq!((report.operations, report.unfinished), (75, 8));
    assert_eq!((report.errors["Unavailable: etcdserver: no leader"], report.failed()), (25, 25));

    let server = MemoryServer::start(|_| PutFault::None).await;
    let plan = RunPlan { light: true, ..plan(Workload::Get, &server.address) };
    let report = run_until_failure(plan).await;
    assert_eq!(report.operations, 0);
    assert!(report.errors["NotFound: a loaded key is missing"] > 0, "{:?}", report.errors);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_range_runs_and_shows_what_it_should() {
    for (name, kind) in [
        ("range-100", "range"),
        ("range-500", "range"),
        ("range-limit-10-of-300", "range"),
        ("keys-only-100", "range"),
        ("count-only", "count"),
        ("count-only-100", "count"),
        ("page-50-count", "page"),
        ("page-50", "page"),
    ] {
        let report = run(name.parse().unwrap()).await;
        assert_eq!(report.kinds.keys().copied().collect::<Vec<_>>(), [kind], "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_that_shows_too_few_keys_is_no_success() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let plan = plan("range-100".parse().unwrap(), &server.address);
    Benchmark::Operations(plan.workload).fill(&plan).await.unwrap();
    let middle = plan.keys.key(250);
    let deleted = server.state.lock().await.answer(KvOpRequest::delete(middle)).unwrap();
    assert!(matches!(deleted, KvOpResponse::DeleteRange(response) if response.deleted == 1));
    let report = run_until_failure(plan).await;
    // Some ranges contain the missing key.
    assert!(report.errors.keys().any(|text| text.contains("should show 100, but it showed 99")), "{:?}", report.errors);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_distribution_runs() {
    for distribution in [Distribution::Sequential, Distribution::Zipf(0.99)] {
        run_well(Workload::Get, &[], |plan| plan.distribution = distribution).await;
    }
}

/// Creates the pods and runs the requests of API servers for a while, including a compaction.
async fn kubernetes(duration: Duration) -> anyhow::Result<(RunReport, MemoryServer)> {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let settings = KubernetesSettings { compaction_seconds: 1, event_ttl_seconds: 600 };
    let mut plan = plan(Workload::Kubernetes(settings), &server.address);
    // The compaction is due after a second, and counts only if it ends within the run.
    plan.duration = duration;
    plan.keys.count = 1_200;
    Benchmark::Operations(plan.workload).fill(&plan).await.unwrap();
    Ok((run_plan(plan).await?, server))
}

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_reports_its_parts() {
    let kinds = ["heartbeat", "update", "event-create", "page", "get", "compaction", "watch-event"];
    let (report, server) = long_enough(2_500, kubernetes, |(report, _)| is_incomplete(report, &kinds)).await.unwrap();
    assert_eq!((report.failed(), report.unfinished), (0, 0), "{:?}", report.errors);
    for kind in kinds {
        assert!(report.kinds.contains_key(kind), "no {kind} in {:?}", report.kinds);
    }
    // Watch events are not operations.
    assert_eq!(report.latency.count, report.operations);
    let mut state = server.state.lock().await;
    assert!(state.model.compacted() > 0);
    let keys = state.keys();
    let events = keys.iter().filter(|kv| kv.key.starts_with(b"/registry/events/"));
    assert_eq!(events.count(), 0, "the events went with their leases");
    let pods = keys.iter().filter(|kv| kv.key.starts_with(b"/registry/pods/"));
    assert_eq!(pods.count(), 1_200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_cannot_keep_up_is_said_to_be_so() {
    // Every put after the first hundred hangs, so eight clients are soon blocked.
    let slow = |put| if put >= 100 { PutFault::Hangs } else { PutFault::None };
    let change = |plan: &mut RunPlan| {
        plan.rate = Some(1_000.0);
        plan.duration *= 5;
    };
    // 20 more were scheduled in the warm-up; 100 were done, and 8 were started. Those that start after the end are backlog too.
    let never_started = |report: &RunReport| Some((report.seconds * 1e3) as u64 + 20 - 108);
    let report = run_while(Workload::Put, slow, change, |report| report.backlog > never_started(report)).await.unwrap();
    assert_eq!((report.unfinished, report.backlog), (8, never_started(&report)));
    assert!(!report.kept_up());
    assert!(report.to_string().contains("CANNOT KEEP UP  1000 operations/s were scheduled"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_of_a_key_that_is_not_there_is_no_success() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let plan = plan(Workload::Get, &server.address);
    let report = run_until_failure(plan).await;
    assert_eq!(report.operations, 0);
    assert!(report.failed() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_are_counted_by_their_text() {
    let faults = |put| if put % 2 == 1 { PutFault::Busy } else { PutFault::None };
    let report = run_while(Workload::Put, faults, |_| (), |report| report.operations.min(report.failed()) == 0).await;
    let report = report.unwrap();
    assert!(report.operations > 0);
    assert!(report.errors["Unavailable: etcdserver: no leader"] > 0, "{:?}", report.errors);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_loop_keeps_its_rate() {
    let report = run_with(Workload::Put, |_| PutFault::None, |plan| plan.rate = Some(500.0)).await.unwrap();
    // 500/s over 0.3 s. The schedule does not depend on the machine's speed; the time at which operations are done does a little.
    assert_eq!(report.latency.count, 150);
    assert!(report.lateness.is_some());
    assert!(report.to_string().contains("500 operations/s scheduled"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_plans_are_refused() {
    let refuse = async |change: fn(&mut RunPlan), want: &str| {
        let error = run_with(Workload::Txn, |_| PutFault::None, change).await.unwrap_err().to_string();
        assert!(error.contains(want), "{error}");
    };
    refuse(|plan| plan.clients = 0, "at least one client").await;
    refuse(|plan| plan.clients = 501, "needs its own key").await;
    refuse(|plan| plan.workload = "range-501".parse().unwrap(), "raise --keys").await;
    refuse(|plan| plan.rate = Some(0.0), "above 0").await;
    refuse(|plan| plan.duration = Duration::ZERO, "longer").await;
    refuse(|plan| plan.endpoints.clear(), "no endpoints").await;
    refuse(|plan| plan.endpoints.push("127.0.0.1:1".parse().unwrap()), "cannot connect to http://127.0.0.1:1").await;
}

/// Runs `hot-directory` with one worker for 400 operations, and calls `disturb` before each of the second half. Returns how many
/// types of outcomes there were.
async fn hot_directory(server: &MemoryServer, disturb: fn(&mut MemoryServerState)) -> Result<usize, WorkloadError> {
    let context = Arc::new(WorkloadContext::new(60));
    let mut client = WorkerClient::connect(&server.address, false, context).await.unwrap();
    let picker = KeyPicker::new(&plan(Workload::HotDirectory, &server.address).keys, Distribution::Uniform, 1, 0, 1);
    let mut driver = AnyDriver::new(Workload::HotDirectory, picker);
    driver.prepare(&mut client).await?;
    let mut kinds = BTreeSet::new();
    for number in 0..400 {
        if number >= 200 {
            disturb(&mut *server.state.lock().await);
        }
        let kind = match driver.operation(&mut client).await {
            Err(WorkloadError::Failed(_)) => "failed",
            outcome => outcome?.name(),
        };
        kinds.insert(kind);
    }
    driver.finish(&mut client).await?;
    Ok(kinds.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hot_directory_mixes_six_operations_and_tolerates_unknown_outcomes() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    assert_eq!(hot_directory(&server, |_| {}).await.unwrap(), 6);
    let lose_responses = |state: &mut MemoryServerState| {
        state.txn_faults = |revision| if revision % 7 == 0 { PutFault::AnswerLost } else { PutFault::None };
    };
    assert_eq!(hot_directory(&server, lose_responses).await.unwrap(), 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hot_directory_notices_lost_chunks() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let lose_chunks = |state: &mut MemoryServerState| {
        for kv in state.keys().into_iter().filter(|kv| kv.key.ends_with(b"/0")) {
            state.answer(DeleteRangeRequest { key: kv.key, ..DeleteRangeRequest::default() }).unwrap();
        }
    };
    let error = hot_directory(&server, lose_chunks).await.unwrap_err();
    assert!(matches!(&error, WorkloadError::Wrong(text) if text.contains("WRONG FILE")), "{error:?}");
}
