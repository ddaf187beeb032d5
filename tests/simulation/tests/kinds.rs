//! Runs many seeds of each kind of scenario that is cheap. Seeds that draw their own kind reach most kinds too rarely to notice a regression.

use braid_judges::seeds;
use braid_simulation::kinds::ScenarioKind;
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::{run, subprocess};

/// A fault that one flood in ten shows escapes so many with a chance of 3 %.
const FLOODS: u64 = 34;
/// The other cheap kinds, and how many seeds of each the short form runs. `make test-all` runs three times as many.
const CHEAP_KINDS: [(&str, u64); 10] = [
    ("mixed", 6),
    ("permissions", 4),
    ("partial-failure", 6),
    ("long-work", 3),
    ("small-disks", 3),
    ("fault-scenario", 8),
    ("reused-ids", 4),
    ("partitioned-follower", 4),
    ("scale-in", 4),
    ("hidden-pause", 6),
];

fn seeds_of(short: u64) -> std::ops::Range<u64> {
    let first = seeds::first();
    first..first + seeds::count(short, 3 * short)
}

#[test]
fn a_flood_leaves_most_of_the_goodput_and_a_light_client_alone() {
    let seeds: Vec<u64> = seeds_of(FLOODS).collect();
    let rejections = subprocess::results(&seeds, |seed| {
        let seen = LogCoverage::listen();
        let report = run(ScenarioKind::named("flood").unwrap().setup(*seed));
        assert!(report.is_ok(), "--kind flood: {report}");
        seen.has("rejecting client requests: a limit was reached").to_string()
    });
    assert_eq!(rejections, vec!["true"; seeds.len()]);
}

#[test]
fn cheap_kinds_of_scenario_find_nothing() {
    let runs: Vec<(&str, u64)> =
        CHEAP_KINDS.into_iter().flat_map(|(kind, count)| seeds_of(count).map(move |seed| (kind, seed))).collect();
    subprocess::each(&runs, |(kind, seed)| {
        let report = run(ScenarioKind::named(kind).unwrap().setup(seed));
        assert!(report.is_ok(), "--kind {kind}: {report}");
    });
}
