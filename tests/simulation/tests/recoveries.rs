//! Placement's group is recovered, also wrongly and more than once.

use braid_judges::seeds;
use braid_simulation::{apart, recoveries};

#[test]
fn recoveries_leave_one_placement_and_repeat_and_lose_nothing() {
    let seeds: Vec<u64> = (0..seeds::count(2, 24)).collect();
    apart::each(&seeds, |seed| {
        let report = recoveries::run(seeds::first() + seed, None);
        assert!(report.faults > 0 && report.is_well(), "{report}");
    });
}
