//! Runs random programs on whole clusters.

use braid_simulation::programs::{ProgramsSetup, run};
use braid_simulation::subprocess;

/// These are clusters with one, three and sixteen regions, which change in half of them.
const SEEDS: [u64; 6] = [1, 2, 3, 4, 5, 6];
const REQUESTS: u64 = 700;

#[test]
fn whole_clusters_answer_programs_as_etcd_does() {
    subprocess::each(&SEEDS, |seed| {
        let report = run(&ProgramsSetup::of(seed, REQUESTS));
        assert!(report.outcome.is_ok(), "{report}");
    });
}
