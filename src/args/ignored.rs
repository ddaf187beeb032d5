//! Warnings about flags that a command accepts, but does not use in the chosen mode.
//!
//! They are no errors, because the manual promises only a warning. Variables cause no warning: a shell sets them for many
//! commands. For a server process, every setting that differs from its default counts, whatever its source.

use std::collections::{BTreeMap, BTreeSet};

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use IgnoreCondition::{Always, Equals, Plaintext, With, Without};

const TLS: &str = "cacert cert key insecure-skip-tls-verify insecure-transport";
const CONNECTION: &str = "endpoints user password cacert cert key insecure-skip-tls-verify insecure-transport";
const DISCOVERY: &str = "discovery-dial-timeout discovery-request-timeout discovery-keepalive-time \
                         discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify \
                         discovery-cert discovery-key discovery-cacert discovery-user discovery-password";
const ALL_URLS: &str = "--listen-client-urls --listen-client-http-urls --listen-peer-urls --placement-endpoints";

/// A command with its subcommands, a condition, and the flags that have no effect then.
const RULES: &[(&str, IgnoreCondition, &str)] = &[
    ("admin recover", With("--export"), CONNECTION),
    ("admin recover", With("--export"), "command-timeout output timeout"),
    ("admin recover", With("--dry-run"), "timeout"),
    ("admin region split", Without("--region"), "by"),
    ("admin store", With("--stop"), "timeout"),
    ("admin vitals", Without("STORE"), "last until"),
    ("backup list", Always, CONNECTION),
    ("backup prune", Always, CONNECTION),
    ("backup verify", Always, CONNECTION),
    ("migrate", Without("--from-cert"), "no-root-certificate"),
    ("migrate", With("--old-side-is-gone"), "at-most"),
    ("migrate", With("--new-side-is-gone"), "at-most"),
    ("migrate", With("--lose-writes"), "at-most"),
    ("migrate", Plaintext("--from"), "from-cacert from-cert from-key"),
    ("migrate", Plaintext("--to"), "to-cacert to-cert to-key"),
    ("restore", With("--branch"), "endpoints bump-revision keep-leases"),
    ("restore", With("--to-file"), CONNECTION),
    ("restore", With("--dry-run"), "yes"),
    ("restore", Without("--follow"), "listen-metrics-urls"),
    ("", Without("--user"), "password"),
    ("", Plaintext("--endpoints"), TLS),
    ("placement", Always, "audit-writes request-memory-bytes store-streams"),
    ("store", Always, "audit-log audit-writes store-streams"),
    ("", Plaintext("--listen-peer-urls --placement-endpoints"), "peer-tls-optional"),
    ("", Plaintext(ALL_URLS), "tls-min-version tls-max-version cipher-suites"),
    ("", With("--cert-file"), "auto-tls"),
    ("", With("--peer-cert-file"), "peer-auto-tls"),
    ("", Without("--auto-tls --peer-auto-tls"), "self-signed-cert-validity"),
    ("", Without("--auto-compaction-retention"), "auto-compaction-mode"),
    ("", Without("--feature-gates --experimental-compact-hash-check-enabled"), "compact-hash-check-time"),
    ("", Without("--discovery-endpoints"), DISCOVERY),
    ("", Without("--discovery-user"), "discovery-password"),
    ("", Equals("--record-requests", "false"), "slow-request-threshold"),
    ("", Equals("--grpc-keepalive-interval", "0"), "grpc-keepalive-timeout"),
];

#[derive(Clone, Copy)]
enum IgnoreCondition {
    Always,
    With(&'static str),
    /// None of these flags is given.
    Without(&'static str),
    Equals(&'static str, &'static str),
    /// All URLs in these flags are without TLS.
    Plaintext(&'static str),
}

/// One warning for each flag on the command line that has no effect. `program` must not be built, so that each flag is on one level.
pub fn warnings(program: &Command, matches: &ArgMatches, is_server: bool) -> Vec<String> {
    let (mut line, mut warnings) = (GivenArgs::of(program, matches, is_server), Vec::new());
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
struct GivenArgs {
    command: String,
    typed: BTreeSet<String>,
    /// Typed, or set by a variable.
    given: BTreeSet<String>,
    /// Includes defaults.
    values: BTreeMap<String, Vec<String>>,
}

impl GivenArgs {
    fn of(mut command: &Command, mut matches: &ArgMatches, is_server: bool) -> Self {
        let (mut line, mut words) = (Self::default(), Vec::new());
        while let Some((word, inner)) = matches.subcommand() {
            (command, matches) = (command.find_subcommand(word).expect("it was parsed"), inner);
            words.push(word);
            for arg in command.get_arguments() {
                let id = arg.get_id().as_str();
                let name = arg.get_long().map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
                let Some(source) = matches.value_source(id) else { continue };
                let values = matches.get_raw(id).into_iter().flatten();
                let values: Vec<String> = values.map(|value| value.to_string_lossy().into_owned()).collect();
                let defaults = arg.get_default_values().iter().map(|value| value.to_string_lossy().into_owned());
                let (is_typed, is_given) = match is_server {
                    // To clap, the values of config files are defaults.
                    true => {
                        let is_changed = values != Vec::from_iter(defaults);
                        (is_changed, is_changed)
                    }
                    // `region split` has a --key of its own.
                    false => (source == ValueSource::CommandLine && id != "key", source != ValueSource::DefaultValue),
                };
                if is_typed {
                    line.typed.insert(name.clone());
                }
                if is_given {
                    line.given.insert(name.clone());
                }
                line.values.insert(name, values);
            }
        }
        Self { command: words.join(" "), ..line }
    }

    /// The end of the warning, if `condition` holds.
    fn reason(&self, condition: IgnoreCondition) -> Option<String> {
        match condition {
            Always => Some(format!("on braid {}", self.command)),
            With(name) => self.given.contains(name).then(|| format!("with {name}")),
            Without(names) => {
                let are_absent = names.split(' ').all(|name| !self.given.contains(name));
                are_absent.then(|| format!("without {}", names.replace(' ', " or ")))
            }
            Equals(name, value) => (*self.values.get(name)? == [value]).then(|| format!("with {name}={value}")),
            Plaintext(names) => {
                let is_plain = |url: &String| url.starts_with("http://") || url.starts_with("unix:");
                let names: Vec<&str> = names.split(' ').filter(|name| self.values.contains_key(*name)).collect();
                let are_plain = !names.is_empty() && names.iter().flat_map(|name| &self.values[*name]).all(is_plain);
                are_plain.then(|| format!("without an https:// URL in {}", names.join(" or ")))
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
            ("restore b --prefix p --to-file f --user ann", "--user has no effect with --to-file"),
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
            assert_eq!(warnings(&program, &matches, false).join("\n"), expected, "{line}");
        }
    }
}
