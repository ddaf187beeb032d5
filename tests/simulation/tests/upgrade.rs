//! The cluster version rises under the faults that each seed draws, and under crashes.

use std::time::Duration;

use braid_judges::seeds;
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::{SimSetup, run, subprocess};

#[test]
fn the_version_rises_under_faults_and_no_state_is_lost() {
    let upgrading = (seeds::first()..).filter(|seed| SimSetup::of(*seed).upgrades());
    let seeds: Vec<(u64, bool)> =
        upgrading.zip([false, true].into_iter().cycle()).take(seeds::count(4, 24) as usize).collect();
    subprocess::each(&seeds, |(seed, crashes)| {
        let (seen, mut setup) = (LogCoverage::listen(), SimSetup::of(seed));
        if crashes {
            setup = SimSetup { faults: Some(Duration::from_millis(1_500)), crashes, file_crashes: true, ..setup };
        }
        let report = run(setup);
        assert!(report.is_ok() && (report.faults > 0 || !crashes), "{report}");
        assert!(seen.has("the simulated administrator has seen the new cluster version"));
    });
}
