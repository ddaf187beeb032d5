//! Warnings about flags that a command accepts, but does not use in the chosen mode.
//!
//! They are no errors, because released versions accept these command lines. Variables cause no warning: a shell sets them for many
//! commands. Server processes log theirs as remarks.

use std::collections::{BTreeMap, BTreeSet};

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use Condition::{Always, Plaintext, With, Without};

const TLS: &str = "cacert cert key insecure-skip-tls-verify insecure-transport";
const CONNECTION: &str = "endpoints user password cacert cert key insecure-skip-tls-verify insecure-transport";

/// A command with its subcommands, a condition, and the flags that have no effect then.
const RULES: &[(&str, Condition, &str)] = &[
    ("admin recover", With("--export"), CONNECTION),
    ("admin recover", With("--export"), "command-timeout output timeout"),
    ("admin recover", With("--dry-run"), "timeout"),
    ("admin region split", Without("--region"), "by"),
    ("admin store", With("--stop"), "timeout"),
    ("admin vitals", Without("STORE"), "last until"),
    ("backup list", Always, CONNECTION),
    ("backup prune", Always, CONNECTION),
    ("backup verify", Always, CONNECTION),
    ("migrate cut-over", Always, "no-root-certificate"),
    ("migrate", Without("--from-cert"), "no-root-certificate"),
    ("migrate", With("--old-side-is-gone"), "at-most"),
    ("migrate", With("--new-side-is-gone"), "at-most"),
    ("migrate", With("--lose-writes"), "at-most"),
    ("migrate", Plaintext("--from"), "from-cacert from-cert from-key"),
    ("migrate", Plaintext("--to"), "to-cacert to-cert to-key"),
    ("restore", With("--branch"), "endpoints bump-revision"),
    ("restore", With("--dry-run"), "yes"),
    ("", Without("--user"), "password"),
    ("", Plaintext("--endpoints"), TLS),
];

#[derive(Clone, Copy)]
enum Condition {
    Always,
    With(&'static str),
    Without(&'static str),
    /// All URLs in this flag are without TLS.
    Plaintext(&'static str),
}

/// One warning for each flag on the command line that has no effect. `program` must not be built, so that each flag is on one level.
pub fn warnings(program: &Command, matches: &ArgMatches) -> Vec<String> {
    let (mut line, mut warnings) = (CommandLine::of(program, matches), Vec::new());
    for (command, condition, flags) in RULES {
        let Some(reason) = line.reason(*condition).filter(|_| line.command.starts_with(command)) else { continue };
        for flag in flags.split(' ').map(|flag| format!("--{flag}")) {
            if line.typed.remove(&flag) {
                warnings.push(format!("{flag} has no effect {reason}"));
            }
        }
    }
    warnings
}

/// Arguments are named as in the help: `--flag` or `VALUE`.
#[derive(Default)]
struct CommandLine {
    command: String,
    typed: BTreeSet<String>,
    /// Typed, or set by a variable.
    given: BTreeSet<String>,
    /// Includes defaults.
    values: BTreeMap<String, Vec<String>>,
}

impl CommandLine {
    fn of(mut command: &Command, mut matches: &ArgMatches) -> Self {
        let (mut line, mut words) = (Self::default(), Vec::new());
        while let Some((word, inner)) = matches.subcommand() {
            (command, matches) = (command.find_subcommand(word).expect("it was parsed"), inner);
            words.push(word);
            for arg in command.get_arguments() {
                let id = arg.get_id().as_str();
                let name = arg.get_long().map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
                let Some(source) = matches.value_source(id) else { continue };
                // `region split` has a --key of its own.
                if source == ValueSource::CommandLine && id != "key" {
                    line.typed.insert(name.clone());
                }
                if source != ValueSource::DefaultValue {
                    line.given.insert(name.clone());
                }
                let values = matches.get_raw(id).into_iter().flatten();
                line.values.insert(name, values.map(|value| value.to_string_lossy().into_owned()).collect());
            }
        }
        Self { command: words.join(" "), ..line }
    }

    /// The end of the warning, if `condition` holds.
    fn reason(&self, condition: Condition) -> Option<String> {
        match condition {
            Always => Some(format!("on braid {}", self.command)),
            With(name) => self.given.contains(name).then(|| format!("with {name}")),
            Without(name) => (!self.given.contains(name)).then(|| format!("without {name}")),
            Plaintext(name) => {
                let is_plain = |url: &String| url.starts_with("http://") || url.starts_with("unix:");
                self.values.get(name)?.iter().all(is_plain).then(|| format!("without an https:// URL in {name}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_flags_are_accepted_with_a_warning() {
        let program = crate::args::command();
        for (line, expected) in [
            ("restore b --branch --bump-revision 5", "--bump-revision has no effect with --branch"),
            ("restore b --prefix p --bump-revision 5", ""),
            ("backup list b --user ann", "--user has no effect on braid backup list"),
            ("backup --password p prune b", "--password has no effect on braid backup prune"),
            ("backup create b --user ann --password p", ""),
            ("top --password p", "--password has no effect without --user"),
            ("admin recover --export d -o json", "--output has no effect with --export"),
            ("admin vitals --last 5m", "--last has no effect without STORE"),
            ("admin vitals s1 --last 5m", ""),
            ("admin status --cacert c", "--cacert has no effect without an https:// URL in --endpoints"),
            ("admin status --cacert c --endpoints 127.0.0.1:1", ""),
            ("admin region split --key k", ""),
            ("migrate undo d --lose-writes --at-most 5s", "--at-most has no effect with --lose-writes"),
        ] {
            let words = std::iter::once("braid").chain(line.split(' '));
            let matches = program.clone().try_get_matches_from(words).expect(line);
            assert_eq!(warnings(&program, &matches).join("\n"), expected, "{line}");
        }
    }
}
