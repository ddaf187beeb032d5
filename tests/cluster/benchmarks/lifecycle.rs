//! `loadtest lifecycle` at a tiny size, and the move of a full-size region.

use std::path::Path;
use std::time::Duration;

use braid_loadtest::cluster::{Binary, System};
use braid_loadtest::lifecycle::{self, DataShape, LifecyclePhase, LifecyclePlan, LifecycleReport, PhaseResult};

use crate::harness::acquire_permit;

const TINY: DataShape = DataShape { keys: 300, value_bytes: 1_000, incompressible: false, regions: 4, replicas: 3 };

fn plan(shape: DataShape, phases: Option<&[LifecyclePhase]>) -> LifecyclePlan {
    LifecyclePlan {
        shape,
        phases: phases.map(<[LifecyclePhase]>::to_vec),
        memory_bytes: None,
        rate: 15,
        steady: Duration::from_secs(1),
        stall_timeout: Duration::from_secs(180),
        compaction_interval: None,
        overwrite_times: 3,
        overwrite_seconds: None,
        interrupt: false,
        control: false,
        settings: Vec::new(),
        store_flags: Vec::new(),
    }
}

fn run(plan: &LifecyclePlan, directory: &Path) -> anyhow::Result<LifecycleReport> {
    let (_turn, braid, mut report) =
        (acquire_permit(), Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid"))?, LifecycleReport::default());
    let on_row = |row: &PhaseResult| println!("{row}");
    tokio::runtime::Runtime::new()?.block_on(lifecycle::run(&braid, plan, directory, &mut report, &on_row))?;
    Ok(report)
}

fn phases(report: &LifecycleReport) -> Vec<&str> {
    report.rows.iter().map(|row| row.phase.as_str()).collect()
}

#[test]
fn a_loaded_directory_is_reused_and_missing_keys_are_detected() {
    let (directory, shape) = (tempfile::tempdir().unwrap(), DataShape { replicas: 1, regions: 1, ..TINY });
    let report = run(&plan(shape, Some(&[LifecyclePhase::Move, LifecyclePhase::Verify])), directory.path()).unwrap();
    assert_eq!(phases(&report), ["load", "move", "verify"]);
    assert!(report.keys_checked == 300 && report.events_checked > 0 && report.rows[1].cost.copies == 1, "{report:?}");

    // The manifest claims keys that were never loaded.
    let manifest = directory.path().join("lifecycle.json");
    let claim = std::fs::read_to_string(&manifest).unwrap().replace(r#""keys":300"#, r#""keys":1000"#);
    std::fs::write(&manifest, claim).unwrap();
    let error =
        run(&LifecyclePlan { rate: 1, ..plan(shape, Some(&[LifecyclePhase::Verify])) }, directory.path()).unwrap_err();
    assert!(error.to_string().contains("the range of keys 0..1000 has"), "{error:#}");
}

#[test]
fn a_backup_under_traffic_is_restored_into_a_new_cluster_and_the_restore_can_be_repeated() {
    let (directory, shape) = (tempfile::tempdir().unwrap(), DataShape { replicas: 1, regions: 1, ..TINY });
    // The writes of the steady phase are not in the backup.
    let report = run(
        &plan(shape, Some(&[LifecyclePhase::Backup, LifecyclePhase::Steady, LifecyclePhase::Restore])),
        directory.path(),
    )
    .unwrap();
    assert_eq!(phases(&report), ["load", "backup", "steady", "restore", "verify"]);
    assert_eq!(report.restored_keys_checked, shape.keys);
    for row in [&report.rows[1], &report.rows[3]] {
        assert!(matches!(row.commands[..], [run] if !run.killed && run.backup_bytes > 0), "{row:?}");
        assert!(row.footprint.as_ref().is_some_and(|it| it.disk_bytes > 0 && it.memory_bytes > 0), "{row:?}");
    }
    let report = run(&plan(shape, Some(&[LifecyclePhase::Restore])), directory.path()).unwrap();
    assert_eq!((phases(&report), report.restored_keys_checked), (vec!["restore", "verify"], shape.keys));
}

#[test]
fn a_standby_follows_overwritten_keys_under_compactions_and_takes_over() {
    let shape = DataShape { keys: 50, replicas: 1, regions: 2, ..TINY };
    let plan = LifecyclePlan {
        compaction_interval: Some(Duration::from_secs(5)),
        ..plan(shape, Some(&[LifecyclePhase::Standby, LifecyclePhase::Verify]))
    };
    let report = run(&plan, tempfile::tempdir().unwrap().path()).unwrap();
    assert_eq!((phases(&report), report.keys_checked), (vec!["load", "standby", "verify"], shape.keys));
    assert!(report.rows[1].footprint.as_ref().is_some_and(|it| it.compacted_revision > 0), "{report:?}");
    let standby = report.standby.expect("a standby");
    println!("{standby}");
    assert!(standby.keys_checked == shape.keys && standby.written_bytes >= 3 * 50 * 1_000, "{standby:?}");
    assert!(standby.standby_peak_disk_bytes > 0 && standby.failover_seconds.is_some(), "{standby:?}");
}

#[test]
fn every_phase_succeeds_and_keeps_all_keys_and_events() {
    let report =
        run(&LifecyclePlan { control: true, ..plan(TINY, None) }, tempfile::tempdir().unwrap().path()).unwrap();
    let all = [
        "load", "steady", "join", "lost", "restart", "backup", "drain", "check", "move", "verify", "restore", "verify",
    ];
    assert_eq!((phases(&report), report.keys_checked), (all.to_vec(), TINY.keys));
    for row in report.rows.iter().filter(|row| ["join", "lost", "drain", "move"].contains(&row.phase.as_str())) {
        assert!(row.cost.copies > 0 && row.cost.bytes_moved > 0, "{row:?}");
    }
    assert!(report.rows.iter().any(|row| row.max_event_ms.is_some() && row.control_p99_ratio.is_some()), "{report:?}");
    assert_eq!(report.svg().matches("<polyline").count(), 1 + 6);
}

#[test]
fn a_region_of_512_mib_moves_under_writes_with_one_copy() {
    let shape = DataShape { keys: 32 << 10, value_bytes: 16 << 10, incompressible: true, regions: 1, replicas: 3 };
    // The region must not be split, by size or by load.
    let settings = ["split-bytes=4GiB", "spread-percent=0"].map(str::to_owned).into();
    let plan =
        LifecyclePlan { rate: 60, settings, ..plan(shape, Some(&[LifecyclePhase::Move, LifecyclePhase::Verify])) };
    let report = run(&plan, tempfile::tempdir().unwrap().path()).unwrap();
    let moved = &report.rows[1];
    assert_eq!((moved.cost.copies, moved.cost.failed_operators, report.keys_checked), (1, 0, shape.keys), "{moved:?}");
    assert!((512 << 20..1 << 30).contains(&moved.cost.bytes_moved), "{moved:?}");
    // A third of the requests are gets.
    assert!(moved.failed_requests < moved.requests / 2, "too few writes succeeded: {moved:?}");
}
