//! Measures leases on a server in memory: a correct server gets results, and each bug makes the run fail.

use std::time::Duration;

use crate::memory_server::{LeaseFault, MemoryServer, PutFault};
use crate::window::{has_not_failed, is_incomplete, long_enough};
use braid_loadtest::keys::{Distribution, KeySpace};
use braid_loadtest::measure::Benchmark;
use braid_loadtest::report::RunReport;
use braid_loadtest::runner::RunPlan;
use braid_loadtest::watch::ShapeChange;
use braid_loadtest::workload::Workload;
use indicatif::ProgressBar;

async fn run(measure: Benchmark, fault: LeaseFault, duration: Duration) -> anyhow::Result<RunReport> {
    let server = MemoryServer::start_with(|_| PutFault::None, fault).await;
    let plan = RunPlan {
        workload: Workload::Put,
        endpoints: vec![server.address.clone()],
        clients: 12,
        connections: 2,
        threads: 2,
        warmup: Duration::from_millis(20),
        duration,
        rate: None,
        keys: KeySpace { prefix: "bench/".into(), count: 320, value_bytes: 64 },
        distribution: Distribution::Uniform,
        seed: 1,
        servers: Vec::new(),
        light: false,
    };
    let report =
        tokio::task::spawn_blocking(move || measure.run(&plan, ShapeChange::default(), &ProgressBar::hidden()));
    let report = report.await?;
    if report.is_ok() {
        let keys = server.state.lock().await.keys();
        assert!(keys.iter().all(|kv| kv.key.len() == b"bench/".len() + 10), "keys of leases are left");
    }
    report
}

const WORKLOADS: [(Workload, &str); 2] =
    [(Workload::LeaseKeepAlive, "keep-alive"), (Workload::LeaseChurn, "lease-cycle")];

#[tokio::test(flavor = "multi_thread")]
async fn workloads_with_leases_run_and_clean_up() {
    for (workload, kind) in WORKLOADS {
        let run = async |duration| run(Benchmark::Operations(workload), LeaseFault::None, duration).await;
        let report = long_enough(300, run, |report| is_incomplete(report, &[])).await.unwrap();
        assert_eq!((report.failed(), report.unfinished), (0, 0), "{workload}: {:?}", report.errors);
        assert!(report.operations > 0 && report.kinds[kind].count == report.operations, "{workload}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_promise_leaves_no_figure() {
    for (workload, fault, want) in [
        (Workload::LeaseKeepAlive, LeaseFault::KeepAliveLost, "LOST LEASE"),
        (Workload::LeaseKeepAlive, LeaseFault::AnsweredTwice, "more answers"),
        (Workload::LeaseKeepAlive, LeaseFault::KeysStay, "OUTLIVED"),
        (Workload::LeaseChurn, LeaseFault::KeysStay, "OUTLIVED"),
        (Workload::LeaseChurn, LeaseFault::Forgotten, "LOST LEASE"),
    ] {
        let run = async |duration| run(Benchmark::Operations(workload), fault, duration).await;
        let error = format!("{:#}", long_enough(300, run, has_not_failed).await.unwrap_err());
        assert!(error.contains(want), "{workload}, {fault:?}: {error}");
    }
}
