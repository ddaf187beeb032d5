//! The manual's notes on flags name only flags that exist.

use super::ROLES;
use crate::args::command;
use crate::args::layers::has_flag;

const PAGE: &str = include_str!("../../../docs/operations/settings.md");

#[test]
fn the_notes_of_the_manual_are_about_existing_flags() {
    let command = command();
    let roles = ROLES.map(|role| command.find_subcommand(role).expect("a role is a command"));
    let rows = PAGE.lines().skip_while(|line| *line != "| Flag | Note |").take_while(|line| line.starts_with('|'));
    let flags: Vec<&str> = rows.flat_map(|row| row.split('`')).filter_map(|quoted| quoted.strip_prefix("--")).collect();
    assert!(!flags.is_empty(), "docs/operations/settings.md has no table of notes");
    for flag in flags {
        assert!(roles.iter().any(|role| has_flag(role, flag)), "docs/operations/settings.md names --{flag}");
    }
}
