//! The commands, flags and metrics that the last release documented still exist, unless the changelog names them.

use std::collections::BTreeMap;
use std::path::Path;

use super::{ROLES, must_reject, read};
use crate::metrics::descriptions;

const CHANGELOG: &str = include_str!("../../../docs/CHANGELOG.md");
/// Names the metrics of etcd that braid has never had. The list of a release may include them.
const MONITORING: &str = include_str!("../../../docs/operations/metrics.md");

/// The version of the newest release before this program, and its `names.txt`.
fn last_release() -> (String, String) {
    let numbers = |version: &str| version.split('.').map(|number| number.parse().ok()).collect::<Option<Vec<u32>>>();
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released");
    let versions = released.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let earlier = versions.filter(|version| numbers(version) < numbers(env!("CARGO_PKG_VERSION")));
    let version = earlier.max_by_key(|version| numbers(version)).unwrap();
    let names = std::fs::read_to_string(released.join(&version).join("names.txt")).unwrap();
    (version, names)
}

/// Whether `text` has `name`, and not merely a longer name that contains it.
fn mentions(text: &str, name: &str) -> bool {
    let is_in_name = |letter: char| letter.is_alphanumeric() || matches!(letter, '-' | '_');
    let is_whole = |at: usize| !text[..at].ends_with(is_in_name) && !text[at + name.len()..].starts_with(is_in_name);
    text.match_indices(name).any(|(at, _)| is_whole(at))
}

fn has_flag(command: &clap::Command, flag: &str) -> bool {
    command.get_arguments().any(|known| {
        let longs = known.get_long().into_iter().chain(known.get_all_aliases().unwrap_or_default());
        let shorts = known.get_short().into_iter().chain(known.get_all_short_aliases().unwrap_or_default());
        longs.map(|long| format!("--{long}")).chain(shorts.map(|short| format!("-{short}"))).any(|name| name == flag)
    })
}

/// The entries of a `names.txt` that this program lacks, and that `changes` does not name.
fn silently_removed(names: &str, changes: &str) -> Vec<String> {
    let mut program = crate::args::command();
    program.build();
    let (mut removed, mut current) = (Vec::new(), None);
    for line in names.lines().filter(|line| !line.starts_with('#')) {
        if let Some(metric) = line.strip_prefix("metric ") {
            let exists = descriptions::all().iter().any(|known| known.name() == metric);
            if !exists && !mentions(MONITORING, metric) && !mentions(changes, metric) {
                removed.push(line.to_owned());
            }
        } else if let Some(words) = line.strip_prefix("braid") {
            let command = words.split_whitespace().try_fold(&program, |command, word| command.find_subcommand(word));
            if command.is_none() && !mentions(changes, words.trim()) {
                removed.push(line.to_owned());
            }
            current = command.map(|command| (line, command));
        } else if let Some((words, command)) = current {
            let flags = line.split_whitespace().filter(|flag| !has_flag(command, flag) && !mentions(changes, flag));
            removed.extend(flags.map(|flag| format!("{words} {flag}")));
        }
    }
    removed
}

#[test]
fn no_documented_name_of_the_last_release_is_removed_without_a_changelog_entry() {
    let (version, names) = last_release();
    let mut sections = CHANGELOG.split("\n## ").skip(1).map(|section| section.lines().next().unwrap());
    let previous = sections.find(|heading| *heading != env!("CARGO_PKG_VERSION"));
    assert_eq!(previous, Some(version.as_str()), "run `make record-release` with the last release");
    let (changes, _) = CHANGELOG.split_once(&format!("\n## {version}\n")).unwrap();
    assert!(names.contains("\nbraid server\n    --") && names.contains("\nmetric braid_"), "{names}");
    assert_eq!(silently_removed(&names, changes), Vec::<String>::new(), "documented by {version}");
}

#[test]
fn a_removed_name_is_found_unless_the_changelog_has_exactly_that_name() {
    let names = "braid admin store list\n    --all --endpoints --gone -o\nbraid admin gone\n    --yes\n\
                 metric braid_build_info\nmetric braid_build\n";
    let removed = ["braid admin store list --gone", "braid admin gone", "metric braid_build"];
    assert_eq!(silently_removed(names, "`--gone-too`, `admin goner` and `braid_build_info`"), removed);
    assert_eq!(silently_removed(names, "`--gone`, `braid admin gone` and `braid_build`"), Vec::<String>::new());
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
