//! No answer depends on a clock: servers are paused unknown to their clocks, cut off from placement, or far apart.

use braid_judges::seeds;
use braid_simulation::faults::FaultScenario;
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::presets::{hidden_pauses, with_clockless_scenario};
use braid_simulation::rules::RULES;
use braid_simulation::{SimSetup, run, subprocess};

/// Runs `count` seeds of `scenario`, of which at least one must log `situation`.
fn finds_nothing(scenario: FaultScenario, count: u64, situation: &str) {
    let seeds: Vec<u64> = (1..=seeds::count(count, 4 * count)).collect();
    let reached = subprocess::results(&seeds, |seed| {
        let seen = LogCoverage::listen();
        let report = run(with_clockless_scenario(scenario, SimSetup::mixed(*seed)));
        assert!(report.is_ok(), "{report}");
        seen.has(situation).to_string()
    });
    assert!(reached.iter().any(|reached| reached == "true"), "{scenario:?} never came to: {situation}");
}

#[test]
fn resumed_region_leader_serves_no_stale_read_keep_alive_or_frontier() {
    finds_nothing(FaultScenario::PausedRegionLeader, 6, "a watch has got the write that its server was paused for");
}

#[test]
fn resumed_sequencer_assigns_no_revision_below_its_successor() {
    finds_nothing(FaultScenario::PausedSequencer, 4, "a server resumes, and its clocks have not noticed the pause");
}

#[test]
fn resumed_proxy_serves_no_deleted_user() {
    finds_nothing(FaultScenario::PausedProxy, 3, "a server resumes, and its clocks have not noticed the pause");
}

#[test]
fn proxy_cut_off_from_placement_serves_nobody_after_auth_enable() {
    finds_nothing(FaultScenario::CutOffProxy, 2, "a client has called for a fault");
}

/// The scenarios reach the moments at which these rules matter.
#[test]
fn scenarios_detect_answers_without_confirmation() {
    let attempts = [("N3", 6), ("O8", 6), ("F1", 12), ("A1", 12), ("A2", 2)].map(|(name, seeds)| {
        let rule = RULES.iter().find(|rule| rule.name == name).expect("a rule");
        (1..=seeds).map(|seed| (*rule, seed)).collect::<Vec<_>>()
    });
    let noticed = subprocess::first_matches(&attempts, |(rule, seed)| rule.noticed(*seed).is_some());
    for (attempts, noticed) in attempts.iter().zip(noticed) {
        assert!(noticed.is_some(), "no seed notices a breach of {}", attempts[0].0.name);
    }
}

#[test]
fn cluster_serves_at_a_round_trip_of_one_second() {
    finds_nothing(FaultScenario::LongDistance, 1, "a request has crossed a long distance");
}

#[test]
fn pauses_at_random_points_under_load_find_nothing() {
    let seeds: Vec<u64> = (1..=seeds::count(4, 20)).collect();
    subprocess::each(&seeds, |seed| {
        let report = run(hidden_pauses(SimSetup::mixed(seed)));
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}
