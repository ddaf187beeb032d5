//! What JuiceFS and API servers rely on, by small runs of the measurements that imitate them.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, ClusterSetup, ProcessCluster, System};
use braid_loadtest::keys::{Distribution, KeySpace};
use braid_loadtest::measure::Benchmark;
use braid_loadtest::watch::ShapeChange;
use braid_loadtest::workload::Workload;
use braid_loadtest::{juicefs, runner};
use indicatif::ProgressBar;

use crate::harness::{WAIT_TIMEOUT, acquire_permit};

fn braid() -> Binary {
    Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap()
}

#[tokio::test]
async fn the_walk_of_juicefs_sees_every_file_that_was_loaded_created_or_renamed() {
    let (_turn, folder) = (acquire_permit(), tempfile::tempdir().unwrap());
    let plan = juicefs::JuicefsPlan {
        files: 500,
        servers: 3,
        regions: 4,
        clients: 2,
        operations: 20,
        cache_bytes: 64 << 20,
        flags: Vec::new(),
    };
    let mut report = juicefs::run(&braid(), &plan, folder.path(), |_| ()).await.unwrap();
    assert_eq!(report.keys, 1 + 2 * 5 + 3 * 500 + 2 * 20);
    let counts: Vec<_> = report.steps.iter().map(|step| (step.name, step.latency.count)).collect();
    assert_eq!(counts, [("load", 256), ("lookup", 20), ("list", 2), ("create", 20), ("rename", 20), ("walk", 3)]);
    plan.check_memory(&report).unwrap();
    report.steps[5].peak_resident_bytes = 2 << 30;
    let error = plan.check_memory(&report).unwrap_err().to_string();
    assert_eq!(error, "walk: a server took 2048 MiB, and must stay below 1088 MiB");
}

#[test]
fn progress_requests_reach_the_revision_of_a_get_while_regions_are_written() {
    let (_turn, folder) = (acquire_permit(), tempfile::tempdir().unwrap());
    let keys = KeySpace { prefix: "bench/".into(), count: 100, value_bytes: 8 };
    let setup = ClusterSetup { flags: keys.split_flags(4), ..ClusterSetup::default() };
    let mut cluster = ProcessCluster::start(&braid(), &setup, folder.path()).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(cluster.ready(WAIT_TIMEOUT)).unwrap();
    let plan = runner::RunPlan {
        workload: Workload::Put,
        endpoints: cluster.endpoints(),
        clients: 3,
        connections: 3,
        threads: 1,
        warmup: Duration::ZERO,
        duration: Duration::from_millis(500),
        rate: Some(50.0),
        keys,
        distribution: Distribution::Uniform,
        seed: 1,
        servers: Vec::new(),
        light: false,
    };
    let report = Benchmark::WatchProgress.run(&plan, ShapeChange::default(), &ProgressBar::hidden()).unwrap();
    assert!(report.latency.count >= 3, "each endpoint answers at least once: {report}");
    assert_eq!(report.latency, report.kinds["progress"]);
}
