//! Runs random programs on whole clusters.

use std::thread;

use braid_simulation::programs::{Setup, run};

/// These are clusters with one, three and sixteen regions, which change in half of them.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=6;
const REQUESTS: u64 = 700;

#[test]
fn whole_clusters_answer_programs_as_etcd_does() {
    thread::scope(|scope| {
        for seed in SEEDS {
            scope.spawn(move || {
                let report = run(&Setup::of(seed, REQUESTS));
                assert!(report.outcome.is_ok(), "{report}");
            });
        }
    });
}
