//! `loadtest compare` in bursts, at a tiny size.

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
