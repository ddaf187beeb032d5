//! Runs seeds that draw every kind of setup, and checks that they reach a list of situations.

use braid_judges::seeds;
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::presets::RARE;
use braid_simulation::{SimSetup, run, subprocess};

/// How many seeds are run.
const SEEDS: u64 = 100;

/// Log messages of situations that this many seeds reach many times. If one is missing, the simulation no longer tests that code.
const SITUATIONS: [&str; 13] = [
    "store is unresponsive; routing requests to other stores",
    "cross-region transaction",
    "rejected a configuration change",
    "compacted",
    "events below the compaction boundary can now be dropped",
    "dropped history below the compaction boundary",
    "lost the connection to a store",
    "peer destroyed",
    "applied a configuration change",
    "applied a merge step",
    "region split",
    "regions merged",
    "replica removed from its region",
];

/// The most seeds that are tried for a rare situation. The search stops at the first that reaches it, usually one of the first five.
const TRIES: u64 = 100;

#[test]
fn a_hundred_seeds_find_nothing_and_come_to_all_known_situations() {
    let (seen, first) = (LogCoverage::listen(), seeds::first());
    println!("seeds {first} to {}", first + SEEDS - 1);
    let seeds: Vec<u64> = (first..first + SEEDS).collect();
    let logged = subprocess::results(&seeds, |seed| {
        let report = run(SimSetup::of(*seed));
        assert!(report.is_ok(), "{report}");
        seen.texts().into_keys().collect::<Vec<_>>().join("\n")
    });
    let is_seen = |text: &str| seen.has(text) || logged.iter().any(|texts| texts.lines().any(|line| line == text));
    for (situation, texts) in RARE {
        for seed in (1..=TRIES).take_while(|_| !texts.iter().all(|text| is_seen(text))) {
            let report = run(situation(SimSetup::of(seed)));
            assert!(report.is_ok(), "{report}");
        }
    }
    let all = SITUATIONS.into_iter().chain(RARE.into_iter().flat_map(|(_, texts)| texts.iter().copied()));
    let missing: Vec<&str> = all.filter(|text| !is_seen(text)).collect();
    assert!(missing.is_empty(), "no seed came to: {missing:#?}");
}
