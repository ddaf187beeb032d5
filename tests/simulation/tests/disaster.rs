//! Backups, restores and standbys under faults.

use braid_judges::seeds;
use braid_simulation::kinds::ScenarioKind;
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::{run, subprocess};

#[test]
fn restored_and_promoted_clusters_equal_their_source() {
    let seeds: Vec<u64> = (0..seeds::count(6, 60)).map(|seed| seeds::first() + seed).collect();
    let compared = subprocess::results(&seeds, |seed| {
        let seen = LogCoverage::listen();
        let report = run(ScenarioKind::named("disaster").unwrap().setup(*seed));
        assert!(report.is_ok(), "--kind disaster: {report}");
        seen.has("the target has the keys of its source").to_string()
    });
    // The faults of some seeds leave nothing to restore.
    assert!(compared.iter().filter(|was| *was == "true").count() >= seeds.len() / 3, "{compared:?}");
}
