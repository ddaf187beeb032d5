//! What the search for broken rules in `checkers` relies on.

use std::collections::BTreeSet;
use std::fs;

use braid_simulation::rules::RULES;
use braid_simulation::subprocess;

#[test]
fn a_search_ends_at_the_first_match_of_each_list() {
    let lists = [vec![1, 2, 0], vec![], vec![3, 5], vec![4, 0]];
    let found = subprocess::first_matches(&lists, |number| {
        assert_ne!(*number, 0, "the search went on after a match");
        number % 2 == 0
    });
    assert_eq!(found, [Some(&2), None, None, Some(&4)]);
}

#[test]
fn every_rule_of_the_protocol_can_be_broken() {
    let page = fs::read_to_string("../../docs/protocol.md").expect("the page with the rules");
    let entries = page.lines().filter_map(|line| line.strip_prefix("- **")?.split(' ').next());
    let known: BTreeSet<&str> = RULES.iter().map(|rule| rule.name).collect();
    assert_eq!(entries.collect::<BTreeSet<_>>(), known);
}
