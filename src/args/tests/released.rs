//! Command lines that worked with a released program still work.

use std::collections::BTreeMap;

use clap::error::ErrorKind;

use super::{ROLES, line, must_reject, read};

#[test]
fn every_released_command_and_flag_is_still_known() {
    // With `-h` at the end, flags and values are parsed, but required arguments may be missing.
    let mut parser = crate::args::command();
    let mut refusal = |words: &str| match parser.try_get_matches_from_mut(line(&format!("{words} -h"))) {
        Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => None,
        other => Some(format!("{other:?}")),
    };
    for wrong in ["server --no-such-flag", "server --max-txn-ops=many", "admin no-such-command", "top --once=5"] {
        assert!(refusal(wrong).is_some(), "{wrong}");
    }
    for paragraph in include_str!("released.txt").split("\n\n") {
        let flags = paragraph.lines().filter(|line| line.starts_with(' ')).flat_map(str::split_whitespace);
        let flags: Vec<&str> = flags.collect();
        for command in paragraph.lines().filter_map(|line| line.strip_prefix("braid")) {
            // All at once is quicker, but only roles take a flag twice.
            if refusal(&format!("{command} {}", flags.join(" "))).is_some() {
                for flag in [""].iter().chain(&flags) {
                    assert_eq!(refusal(&format!("{command} {flag}")), None, "braid{command} {flag}");
                }
            }
        }
    }
}

#[test]
fn every_role_starts_without_forcing_a_new_cluster_and_only_members_can_force_one() {
    for role in ROLES {
        let placement = if matches!(role, "store" | "proxy") { "--placement-endpoints=http://127.0.0.1:1" } else { "" };
        let line = format!("{role} {placement} --force-new-cluster");
        let command = read(&format!("{line}=false")).expect(role);
        let remarks = &command.process().expect("a role").remarks;
        assert!(remarks.iter().all(|remark| !remark.text.contains("force-new-cluster")), "{remarks:?}");
        if !matches!(role, "server" | "placement") {
            assert!(must_reject(&line).contains("only `braid server` and `braid placement`"), "{role}");
        }
    }
}

/// A shell that is set up for one command must not change what another one does.
#[test]
fn a_variable_means_one_thing_in_all_commands() {
    // Their help texts differ only in defaults and in the role that they name.
    const REWORDED: [&str; 4] = ["BRAID_DATA_DIR", "BRAID_LISTEN_PEER_URLS", "BRAID_NAME", "BRAID_USER"];
    let program = crate::args::layers::with_environment(crate::args::command());
    let mut meanings = BTreeMap::new();
    for command in program.get_subcommands() {
        for flag in command.get_arguments() {
            let Some(variable) = flag.get_env().and_then(|name| name.to_str()) else { continue };
            let help = flag.get_help().filter(|_| !REWORDED.contains(&variable)).map(ToString::to_string);
            let meaning = (flag.get_value_names(), help);
            let (first, expected) = meanings.entry(variable).or_insert((command.get_name(), meaning.clone()));
            assert_eq!(meaning, *expected, "{variable} in {} and in {first}", command.get_name());
        }
    }
    assert_eq!((meanings["BRAID_FROM"].0, meanings["BRAID_TO"].0), ("migrate", "migrate"));
}
