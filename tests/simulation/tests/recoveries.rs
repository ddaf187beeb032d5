//! Placement's group is recovered, also wrongly and more than once.

use braid_judges::seeds;
use braid_simulation::{placement_recovery, subprocess};

#[test]
fn placement_recovery_avoids_split_brain_and_data_loss() {
    let seeds: Vec<u64> = (0..seeds::count(2, 24)).collect();
    subprocess::each(&seeds, |seed| {
        let report = placement_recovery::run(seeds::first() + seed, None);
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}
