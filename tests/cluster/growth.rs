//! The benchmark of growth at a tiny size: its counters exist, and placement accepts its simulated stores.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, System};
use braid_loadtest::keys::KeySpace;
use braid_loadtest::scale::growth::{Bench, Part, Plan, Row};

use crate::harness::turn;

fn measure(parts: &[Part]) -> Vec<Row> {
    let plan = Plan {
        stores: Some(vec![3]),
        workloads: None,
        limiter: None,
        placements: 1,
        proxies: 1,
        regions: Some(3),
        keys: KeySpace { prefix: "k/".into(), count: 100, value_bytes: 8 },
        clients_per_store: Some(2),
        threads: 1,
        warmup: Duration::ZERO,
        duration: Duration::from_millis(500),
        patience: Duration::from_secs(120),
        settled: Duration::ZERO,
        store_flags: Vec::new(),
        seed: 1,
    };
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let (_turn, folder, mut rows) = (turn(), tempfile::tempdir().unwrap(), Vec::new());
    let bench = Bench { binary: &binary, plan: &plan, folder: folder.path() };
    tokio::runtime::Runtime::new().unwrap().block_on(bench.run(parts, &mut |row| rows.push(row))).unwrap();
    assert_eq!(rows.len(), parts.len());
    rows
}

#[test]
fn puts_show_in_every_count() {
    for row in measure(&[Part::Spreading, Part::Cost, Part::Watch]) {
        let usage = &row.measured[0].usage;
        assert!(usage.counts.values().all(|count| *count > 0) && usage.busiest_threads.len() == 3, "{row:?}");
    }
}

#[test]
fn simulated_stores_report_to_each_new_leader() {
    assert_eq!(measure(&[Part::Placement])[0].measured.len(), 3);
}
