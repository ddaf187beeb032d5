//! The benchmark of growth at a tiny size: its counters exist, it follows a store that joins, and placement accepts its simulated stores.

use std::path::Path;
use std::time::Duration;

use braid_loadtest::cluster::{Binary, System};
use braid_loadtest::keys::KeySpace;
use braid_loadtest::scale::growth::{Bench, Part, Plan, Row};

use crate::harness::turn;

fn measure(parts: &[Part], stores: usize) -> Vec<Row> {
    measure_in(tempfile::tempdir().unwrap().path(), parts, stores).unwrap()
}

fn measure_in(folder: &Path, parts: &[Part], stores: usize) -> anyhow::Result<Vec<Row>> {
    let plan = Plan {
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
    let (_turn, mut rows) = (turn(), Vec::new());
    let bench = Bench { binary: &binary, plan: &plan, folder };
    tokio::runtime::Runtime::new().unwrap().block_on(bench.run(parts, &mut |row| rows.push(row)))?;
    assert_eq!(rows.len(), parts.len());
    Ok(rows)
}

#[test]
fn scaling_is_not_measured_without_the_log_limit() {
    // The dynamic loader splits LD_PRELOAD at spaces, and skips what it cannot find.
    let directory = tempfile::TempDir::with_prefix("two words").unwrap();
    let error = measure_in(directory.path(), &[Part::Scaling], 3).unwrap_err();
    assert!(format!("{error:#}").contains("did not load slow_log.so"), "{error:#}");
}

#[test]
fn puts_show_in_every_count() {
    for row in measure(&[Part::Scaling, Part::Cost, Part::Watch], 3) {
        let usage = &row.measured[0].usage;
        assert!(usage.counts.values().all(|count| *count > 0) && usage.busiest_threads.len() == 3, "{row:?}");
        assert_eq!(usage.applied_entries.len(), 3, "{row:?}");
    }
}

#[test]
fn puts_are_counted_while_a_store_joins() {
    let row = measure(&[Part::Joining], 4).remove(0);
    let puts = row.figures.iter().find(|figure| figure.name.starts_with("puts since")).unwrap();
    assert!(puts.value > 0.0 && row.rebalanced.replicas.len() == 4, "{row:?}");
}

#[test]
fn simulated_stores_report_to_each_new_leader() {
    assert_eq!(measure(&[Part::Placement], 3)[0].measured.len(), 3);
}
