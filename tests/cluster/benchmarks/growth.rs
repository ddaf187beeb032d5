//! The benchmark of growth at a tiny size: time dilation works, and puts are counted while a store joins.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, System};
use braid_loadtest::keys::KeySpace;
use braid_loadtest::scale::growth::{GrowthBench, GrowthPart, GrowthPlan, GrowthRow, ScalingPlan};

use crate::harness::acquire_permit;

fn plan(stores: usize) -> GrowthPlan {
    GrowthPlan {
        stores: Some(vec![stores]),
        workloads: None,
        shares: Some(vec![70.0]),
        rounds: 1,
        scaling: ScalingPlan {
            dilation_per_store: 1,
            same_dilation: None,
            start_dilation: 1,
            proxies: Some(2),
            keys_per_store: None,
            rate: 200.0,
            idle: Duration::ZERO,
        },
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
    }
}

fn run(parts: &[GrowthPart], plan: &GrowthPlan) -> Vec<GrowthRow> {
    plan.check(parts).unwrap();
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let (_turn, dir, mut rows) = (acquire_permit(), tempfile::tempdir().unwrap(), Vec::new());
    let bench = GrowthBench { binary: &binary, plan, dir: dir.path() };
    tokio::runtime::Runtime::new().unwrap().block_on(bench.run(parts, &mut |row| rows.push(row))).unwrap();
    rows
}

#[test]
fn puts_are_counted_while_a_store_joins() {
    let [row]: [GrowthRow; 1] = run(&[GrowthPart::Joining], &plan(4)).try_into().unwrap();
    let puts = row.figures.iter().find(|figure| figure.name.starts_with("puts since")).unwrap();
    assert!(puts.value > 0.0 && row.rebalanced.replicas.len() == 4, "{row:?}");
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_dilated_cluster_serves_every_load_and_counts_its_costs() {
    use braid_loadtest::scale::growth::ScalingLoad::{Create, Get, Idle, PacedPut, Put, SaturatedWatch, WatchedPut};
    let workloads = Some(vec![Put, Get, Create, PacedPut, WatchedPut, SaturatedWatch, Idle]);
    let rows = run(&[GrowthPart::Scaling], &GrowthPlan { workloads, duration: Duration::from_secs(1), ..plan(3) });
    let dilations: Vec<_> = rows.iter().map(|row| row.model.as_ref().unwrap().dilation).collect();
    assert_eq!(dilations, [1, 3, 3, 3, 3, 3, 3]);
    let sockets = &rows[0].figures[0];
    assert!(sockets.name == "sockets of an idle store" && sockets.value >= 3.0, "{sockets:?}");
    let loads: Vec<_> = rows.iter().flat_map(|row| &row.measured).collect();
    let names: Vec<_> = loads.iter().map(|load| load.report.workload.as_str()).collect();
    assert_eq!(names, ["paced put", "watched put", "get", "put", "create", "saturating watched put"]);
    assert!(loads.iter().flat_map(|load| load.report.kinds.values()).any(|events| events.count > 0), "{loads:?}");
    for (load, name) in loads.into_iter().zip(names) {
        let (report, usage) = (&load.report, &load.usage);
        assert!(report.operations > 0 && report.failed() == 0 && report.unfinished == 0, "{load:?}");
        assert!(usage.cpu_percent.len() == 6 && usage.cores("store") > 0.0 && usage.cores("proxy") > 0.0, "{load:?}");
        assert!(usage.counts["store_socket_writes"] > 0 && usage.counts["proxy_socket_writes"] > 0, "{load:?}");
        assert!(usage.counts["syncs"] > 0 || name == "get", "{load:?}");
        assert_eq!(!report.kinds.is_empty(), name.contains("watched"), "{load:?}");
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_program_that_does_not_load_the_dilation_is_rejected() {
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    // The dynamic loader splits LD_PRELOAD at spaces, and skips what it cannot find.
    let directory = tempfile::TempDir::with_prefix("two words").unwrap();
    let error = braid_loadtest::scale::dilation::Dilation::new(&binary, directory.path()).unwrap_err().to_string();
    assert!(error.contains("did not load dilation.so"), "{error}");
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_computation_without_calls_is_charged_while_it_runs() {
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let dilation = braid_loadtest::scale::dilation::Dilation::new(&binary, directory.path()).unwrap();
    // The limit kills the shell after a second of CPU time.
    let mut shell = std::process::Command::new("sh");
    let mut shell = shell.args(["-c", "ulimit -t 1; while :; do :; done"]).envs(dilation.env()).spawn().unwrap();
    shell.wait().unwrap();
    let charged = dilation.threads().unwrap().into_iter().find(|thread| thread.pid == shell.id()).unwrap().cpu;
    assert!(charged > Duration::from_millis(100), "{charged:?}");
}
