//! The checkers find broken rules and planted bugs. These tests are slow, so only `make explore` runs a module of this name.

use std::collections::BTreeMap;
use std::fs;

use braid_simulation::faults::FaultScenario;
use braid_simulation::kinds::ScenarioKind;
use braid_simulation::planted_bugs::{PlantedBug, found};
use braid_simulation::rules::{ProtocolRule, RULES};
use braid_simulation::{SimSetup, run, subprocess};

use crate::seeds::is_found_without_its_rule;

/// Seeds within which a broken rule is noticed. Most take one. But any change of the servers gives each seed another course, and only
/// about one seed in fifty notices O4 or M8.
const SEEDS_FOR_A_RULE: u64 = 300;
/// A line for each rule: its name, and the seed that last noticed its breach. The path is relative to the package, where tests run.
const RECORD: &str = "tests/rule_seeds.txt";
/// Seeds within which a planted bug is found. Most take one or two.
const SEEDS_FOR_A_BUG: u64 = 60;

/// Rewrites [`RECORD`] if another seed than the recorded one notices a breach. Each seed has its own process, so that it does the same when
/// it is tried first.
#[test]
fn a_broken_rule_is_noticed() {
    let record = fs::read_to_string(RECORD).expect(RECORD);
    let recorded = parse_record(&record);
    let attempts = |rule: &'static ProtocolRule| -> Vec<(&ProtocolRule, u64)> {
        let first = recorded.get(rule.name).copied();
        let others = (1..=SEEDS_FOR_A_RULE).filter(|seed| Some(*seed) != first);
        first.into_iter().chain(others).map(|seed| (rule, seed)).collect()
    };
    let attempts = RULES.each_ref().map(attempts);
    let matches = subprocess::first_matches(&attempts, |(rule, seed)| {
        let is_noticed = rule.noticed(*seed).is_some();
        if is_noticed {
            assert_eq!(rule.kept(*seed), None, "found even if {} is kept", rule.name);
        }
        is_noticed
    });

    let (mut lines, mut unnoticed) = (Vec::new(), Vec::new());
    for (rule, attempt) in RULES.iter().zip(matches) {
        let (old, new) = (recorded.get(rule.name).copied(), attempt.map(|(_, seed)| *seed));
        match new {
            Some(seed) if new != old => println!("{} is now noticed by seed {seed}", rule.name),
            Some(_) => {}
            None => unnoticed.push(rule.name),
        }
        lines.extend(new.or(old).map(|seed| format!("{} {seed}\n", rule.name)));
    }
    if lines.concat() != record {
        fs::write(RECORD, lines.concat()).expect(RECORD);
        println!("renewed tests/simulation/{RECORD}: commit it to shorten the next search");
    }
    assert!(unnoticed.is_empty(), "none of {SEEDS_FOR_A_RULE} seeds notices a breach of {unnoticed:?}");
}

fn parse_record(record: &str) -> BTreeMap<&str, u64> {
    let entries = record.lines().map(|line| {
        let entry = line.split_once(' ').and_then(|(rule, seed)| Some((rule, seed.parse().ok()?)));
        entry.unwrap_or_else(|| panic!("{RECORD} has {line:?}, which is not a rule and a seed; delete that line"))
    });
    entries.collect()
}

#[test]
fn fault_scenarios_detect_disabled_rules() {
    subprocess::each(&FaultScenario::ALL, is_found_without_its_rule);
}

#[test]
fn disasters_detect_a_lease_that_is_renewed_after_a_loss() {
    let disaster = ScenarioKind::named("disaster").unwrap();
    let seeds: Vec<u64> = (1..=SEEDS_FOR_A_BUG).collect();
    let is_noticed = |seed: &u64| {
        run(SimSetup { broken: Some("L7"), ..disaster.setup(*seed) }).findings().contains("renewed after a loss")
    };
    assert!(subprocess::first_matches(&[seeds], is_noticed)[0].is_some());
}

#[test]
fn planted_bugs_are_found_in_clusters_that_are_well_without_them() {
    subprocess::each(&PlantedBug::ALL, |bug| {
        let is_found = |seed: &u64| found(&run(SimSetup::with(bug, *seed))).contains(bug.symptom());
        let seed = (1..=SEEDS_FOR_A_BUG).find(is_found);
        let seed = seed.unwrap_or_else(|| panic!("{SEEDS_FOR_A_BUG} seeds show no {:?} of {bug:?}", bug.symptom()));
        let report = run(SimSetup { bug: None, ..SimSetup::with(bug, seed) });
        assert!(report.is_ok(), "{report}");
    });
}
