//! `loadtest compare` on separate stores, at a tiny size.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, ClusterSetup, System};
use braid_loadtest::compare::{self, CompareOptions, table};
use braid_loadtest::keys::KeySpace;

use crate::harness::acquire_permit;

#[test]
fn bursts_compare_stores_behind_a_proxy_with_servers_and_keep_the_sides_apart() {
    let (_turn, folder) = (acquire_permit(), tempfile::tempdir().unwrap());
    let braid = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let keys = KeySpace { prefix: "bench/".into(), count: 2, value_bytes: 256 };
    let stores = ClusterSetup {
        separate_roles: true,
        role_counts: Some([1, 1, 4]),
        placement_flags: keys.split_flags(2),
        ..ClusterSetup::default()
    };
    // Too few for the three puts of a create, so the results show which side is which.
    let servers = ClusterSetup { flags: vec!["--max-txn-ops=2".into()], ..ClusterSetup::default() };
    let options = CompareOptions {
        names: ["stores", "servers"].map(str::to_owned),
        binaries: [braid.clone(), braid],
        setups: [stores, servers],
        rows: vec!["create:2".parse().unwrap()],
        bursts: true,
        rounds: 2,
        duration: Some(Duration::from_nanos(1)),
        warmup: Duration::ZERO,
        settle: None,
        keys,
        connections: 2,
        threads: None,
        seed: 1,
        shape: Default::default(),
    };
    let report = compare::run(&options, folder.path(), |step| println!("{step}")).unwrap();
    let row = &report.rows[0];
    let outcomes: Vec<_> = row.rounds.iter().map(|round| round.each_ref().map(|side| side.operations)).collect();
    assert_eq!(outcomes, [[2, 0]; 2], "{}", table::markdown(&report));
    assert!(row.server_cpu_interval.is_some());
    for [stores, _] in &row.rounds {
        // Both count all threads.
        assert!(stores.server_cpu_us_per_operation >= stores.busiest_cpu_us_per_operation, "{stores:?}");
    }
}

#[test]
fn separate_stores_settle_under_load_before_the_first_round() {
    let (_turn, folder) = (acquire_permit(), tempfile::tempdir().unwrap());
    let braid = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let stores = ClusterSetup { separate_roles: true, role_counts: Some([1, 1, 3]), ..ClusterSetup::default() };
    let options = CompareOptions {
        names: ["stores", "servers"].map(str::to_owned),
        binaries: [braid.clone(), braid],
        setups: [stores, ClusterSetup::default()],
        rows: vec!["put:3".parse().unwrap()],
        bursts: false,
        rounds: 1,
        duration: Some(Duration::from_millis(100)),
        warmup: Duration::ZERO,
        settle: Some(Duration::from_millis(200)),
        keys: KeySpace { prefix: "bench/".into(), count: 10, value_bytes: 8 },
        connections: 3,
        threads: None,
        seed: 1,
        shape: Default::default(),
    };
    let mut steps = Vec::new();
    compare::run(&options, folder.path(), |step| steps.push(step.to_owned())).unwrap();
    // Both sides start and are loaded first. Only the side with separate stores settles.
    assert!(steps[4].starts_with("stores: after 200ms of load, the stores have"), "{steps:#?}");
    assert!(steps[5].starts_with("put:3 1/1 stores"), "{steps:#?}");
}
