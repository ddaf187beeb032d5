//! The long run of `loadtest`, at a tiny size.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, System};
use braid_loadtest::overwrite::{self, OverwritePlan, OverwriteReport, RecordShape, chart, table};

use crate::harness::acquire_permit;

/// The name, the keys put and the gets of each phase.
fn counts(report: &OverwriteReport) -> Vec<(&str, u64, u64)> {
    report.phases.iter().map(|phase| (phase.name.as_str(), phase.whole.keys_put, phase.whole.gets.count)).collect()
}

#[tokio::test]
async fn a_long_run_continues_in_the_folder_of_an_earlier_one_and_notices_missing_keys() {
    let (_turn, folder) = (acquire_permit(), tempfile::tempdir().unwrap());
    let braid = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let run = async |keys, batch, phases: &[&str]| {
        let plan = OverwritePlan {
            servers: 1,
            memory_bytes: None,
            retention: "1s".into(),
            flags: Vec::new(),
            keys,
            records: RecordShape { value_bytes: 72, compressible_percent: 50 },
            load_time: None,
            phases: phases.iter().map(|phase| phase.parse().unwrap()).collect(),
            clients: 16,
            batch,
            rate: 10,
            get_rate: 5,
            window: Duration::from_secs(1),
        };
        overwrite::run(&braid, &plan, folder.path(), |text| println!("{text}")).await
    };
    let first = run(300, 1, &["updates:50", "gets:60", "steady:1s"]).await.unwrap();
    first.check().unwrap();
    assert_eq!(counts(&first)[..3], [("load", 300, 0), ("updates:50", 50, 0), ("gets:60", 0, 60)]);
    let steady = &first.phases[3].whole;
    assert_eq!(steady.keys_put + steady.gets.count + steady.unsent, 10 + 5);
    assert!(steady.heap_bytes > 1 << 20 && steady.disk_bytes > 300 * 96, "{steady:?}");

    let batches = run(300, 16, &["updates:70", "gets:60"]).await.unwrap();
    batches.check().unwrap();
    assert_eq!(counts(&batches), [("updates:70", 70, 0), ("gets:60", 0, 60)]);
    // The last batch of the keys has only 12.
    assert!((5..=6).contains(&batches.phases[0].whole.puts.count));

    let error = run(299, 1, &[]).await.unwrap_err().to_string();
    assert!(error.contains("at least --keys 300"), "{error}");

    // The note claims 100 keys that were never loaded.
    let note = folder.path().join("contents.json");
    std::fs::write(&note, std::fs::read_to_string(&note).unwrap().replace(r#""keys":300"#, r#""keys":400"#)).unwrap();
    let second = run(500, 1, &["gets:200"]).await.unwrap();
    assert_eq!(counts(&second), [("load", 100, 0), ("gets:200", 0, 200)]);
    assert!((1..100).contains(&second.phases[1].whole.wrong), "{:?}", second.phases[1]);
    let error = second.check().unwrap_err().to_string();
    assert!(error.ends_with("500 keys were loaded, but the servers count 400"), "{error}");

    let reports = [batches, second];
    assert!(table::side_by_side(&reports).contains("\nload\n  seconds"));
    assert_eq!(chart::svg(&reports).matches("<polyline").count(), 10);
}
