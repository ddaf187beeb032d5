//! The manual's table of settings has the flags of each role.

use std::collections::BTreeSet;

use super::ROLES;
use crate::args::command;
use crate::args::etcd::is_without_setting;

const PAGE: &str = include_str!("../../../docs/operations/settings.md");

/// The flags that the table lists for `role`, without their dashes.
fn listed(role: &str) -> BTreeSet<&'static str> {
    let rows = PAGE.lines().skip_while(|line| !line.starts_with("| Flag | Roles |")).skip(2);
    let mut listed = BTreeSet::new();
    for row in rows.take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let applies = match cells[2] {
            "all" => true,
            "all but proxy" => role != "proxy",
            roles => roles.split(", ").any(|named| named == role),
        };
        if applies {
            listed.extend(cells[1].split('`').filter_map(|quoted| quoted.strip_prefix("--")));
        }
    }
    listed
}

#[test]
fn the_manual_lists_the_flags_of_each_role_and_no_others() {
    let command = command();
    for role in ROLES {
        let flags = command.find_subcommand(role).expect("a role is a command").get_arguments();
        let settings = flags.filter(|flag| !flag.is_hide_set() && !is_without_setting(flag));
        let (known, listed): (BTreeSet<&str>, _) = (settings.filter_map(clap::Arg::get_long).collect(), listed(role));
        let differing: Vec<_> = known.symmetric_difference(&listed).collect();
        assert!(differing.is_empty(), "only one of `braid {role}` and docs/operations/settings.md has {differing:?}");
    }
}
