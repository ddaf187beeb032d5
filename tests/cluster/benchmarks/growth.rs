//! The benchmark of growth at a tiny size: its counters exist, it follows a store that joins, and placement accepts its simulated stores.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, System};
use braid_loadtest::keys::KeySpace;
use braid_loadtest::scale::cluster::{ScaleCluster, ScaleSetup};
use braid_loadtest::scale::growth::{GrowthBench, GrowthPart, GrowthPlan, GrowthRow};

use crate::harness::acquire_permit;

fn measure(parts: &[GrowthPart], stores: usize) -> Vec<GrowthRow> {
    let plan = GrowthPlan {
        stores: Some(vec![stores]),
        workloads: None,
        shares: Some(vec![70.0]),
        capped_rate: 100.0,
        bears: Some(50.0),
        placements: 1,
        proxies: 1,
        regions: Some(3),
        keys: KeySpace { prefix: "k/".into(), count: 100, value_bytes: 8 },
        clients_per_store: Some(2),
        threads: 1,
        warmup: Duration::ZERO,
        duration: Duration::from_millis(500),
        balance_timeout: Duration::from_secs(120),
        settled: Duration::ZERO,
        store_flags: Vec::new(),
        seed: 1,
        logs: None,
        traces: false,
    };
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let (_turn, dir, mut rows) = (acquire_permit(), tempfile::tempdir().unwrap(), Vec::new());
    let bench = GrowthBench { binary: &binary, plan: &plan, dir: dir.path() };
    tokio::runtime::Runtime::new().unwrap().block_on(bench.run(parts, &mut |row| rows.push(row))).unwrap();
    assert_eq!(rows.len(), parts.len());
    rows
}

#[test]
fn puts_show_in_every_count() {
    for row in measure(&[GrowthPart::Scaling, GrowthPart::Cost, GrowthPart::Watch], 3) {
        let usage = &row.measured[0].usage;
        assert!(usage.counts.values().all(|count| *count > 0) && usage.busiest_threads.len() == 3, "{row:?}");
        assert_eq!(usage.applied_entries.len(), 3, "{row:?}");
    }
}

#[test]
fn puts_are_counted_while_a_store_joins() {
    let row = measure(&[GrowthPart::Joining], 4).remove(0);
    let puts = row.figures.iter().find(|figure| figure.name.starts_with("puts since")).unwrap();
    assert!(puts.value > 0.0 && row.rebalanced.replicas.len() == 4, "{row:?}");
}

#[test]
fn simulated_stores_report_to_each_new_leader() {
    assert_eq!(measure(&[GrowthPart::Placement], 3)[0].measured.len(), 3);
}

#[test]
fn a_cluster_whose_log_limit_has_no_effect_is_rejected() {
    let setup = ScaleSetup {
        placements: 1,
        proxies: 1,
        stores: 1,
        replicas: 1,
        placement_flags: Vec::new(),
        store_flags: Vec::new(),
        log_bytes_per_second: Some(100_000),
        logs: None,
    };
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    // The dynamic loader splits LD_PRELOAD at spaces, and skips what it cannot find.
    let (_turn, directory) = (acquire_permit(), tempfile::TempDir::with_prefix("two words").unwrap());
    let started =
        tokio::runtime::Runtime::new().unwrap().block_on(ScaleCluster::start(&binary, &setup, directory.path()));
    let error = started.unwrap_err().to_string();
    assert!(error.contains("did not load slow_log.so"), "{error}");
}
