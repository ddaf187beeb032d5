//! Runs seeds that no earlier commit has run, and checks that seeds reach a list of situations.

use braid_judges::fresh;
use braid_simulation::seen::Seen;
use braid_simulation::situations::{interrupted, lost_folder, lost_server, slow_snapshots};
use braid_simulation::{Setup, run, run_all};

/// Seeds that a commit adds to those that every run goes through.
const NEW_SEEDS: u64 = 100;

/// Log messages of situations that this many seeds reach many times. If one is missing, the simulation no longer tests that code.
const SITUATIONS: [&str; 13] = [
    "a store has fallen silent: requests go to others",
    "a transaction over regions",
    "change of peers refused",
    "compacted",
    "events below the boundary may go",
    "history below the boundary is dropped",
    "lost a store's connection",
    "peer destroyed",
    "peers changed",
    "region reshaped",
    "region split",
    "regions merged",
    "this peer was removed",
];

/// Turns a seed's setup into one in which a situation is frequent.
type Situation = fn(Setup) -> Setup;

/// Log messages of situations that new seeds may miss, each with a setup that makes it frequent.
const RARE: [(&str, Situation); 8] = [
    ("finished the installation of a raft snapshot", interrupted),
    ("finished the destruction of a peer", interrupted),
    ("entries have waited behind a raft snapshot", slow_snapshots),
    ("placement lists a store as down", lost_server),
    ("a store is removed for good", lost_server),
    ("placement refuses this store", lost_server),
    ("a store with an empty folder replaces a silent one of the same name", lost_folder),
    ("a silent store is replaced at once, because another one has its name", lost_folder),
];
/// The most seeds that are tried for one of these. The search stops at the first that reaches it, usually one of the first three.
const TRIES: u64 = 60;

#[test]
fn new_seeds_find_nothing_and_come_to_all_known_situations() {
    let (seen, first) = (Seen::listen(), fresh::seed());
    println!("seeds {first} to {}", first + NEW_SEEDS - 1);
    let unwell: Vec<String> =
        run_all((first..first + NEW_SEEDS).map(Setup::of)).map(|report| report.to_string()).collect();
    assert!(unwell.is_empty(), "{}", unwell.concat());
    for (text, situation) in RARE {
        for seed in (1..=TRIES).take_while(|_| !seen.has(text)) {
            let report = run(situation(Setup::of(seed)));
            assert!(report.is_well(), "{report}");
        }
    }
    let all = SITUATIONS.into_iter().chain(RARE.map(|(text, _)| text));
    let missing: Vec<&str> = all.filter(|text| !seen.has(text)).collect();
    assert!(missing.is_empty(), "no seed came to: {missing:#?}");
}
