//! Rules of the protocol that the servers break on purpose: the judges notice each.

use std::collections::BTreeSet;
use std::fs;

use braid_simulation::rules::RULES;
use braid_simulation::subprocess;

/// Seeds within which a broken rule is noticed. Most take one. But any change of the servers gives each seed another course, and only
/// about one seed in fifty notices O4 or M8.
const SEEDS: u64 = 300;

#[test]
fn a_broken_rule_is_noticed() {
    subprocess::each(&RULES.each_ref(), |rule| {
        let found = rule.search(SEEDS);
        assert!(found.is_some(), "nothing shows in {SEEDS} seeds that {} is broken", rule.name);
        let fault = found.and_then(|(seed, _)| rule.kept(seed));
        assert_eq!(fault, None, "found even if {} is kept", rule.name);
    });
}

#[test]
fn every_rule_of_the_protocol_can_be_broken() {
    let page = fs::read_to_string("../../docs/protocol.md").expect("the page with the rules");
    let entries = page.lines().filter_map(|line| line.strip_prefix("- **")?.split(' ').next());
    let known: BTreeSet<&str> = RULES.iter().map(|rule| rule.name).collect();
    assert_eq!(entries.collect::<BTreeSet<_>>(), known);
}
