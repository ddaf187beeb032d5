//! The settings that a process runs with, from all sources, as `braid admin bundle` and `/debug/vars` show them.

use std::collections::HashMap;
use std::ffi::OsString;

use braid_admin::redact::HIDDEN;
use clap::{Arg, ArgMatches, Command};

use super::go_flags::split;
use super::layers::find_flag;

/// Flags that take one of these are hidden. `TEXT` is anything, for a flag of etcd that braid does not read.
const HIDDEN_KINDS: [&str; 2] = ["KEYS", "TEXT"];
/// Flags whose names end with one of these are hidden, and their values are removed from log lines. A user may be `NAME:PASSWORD`.
const SECRET_ENDINGS: [&str; 4] = ["-password", "-user", "-token", "-secret"];
/// Despite its name, it has only the kind of tokens and names of files.
const NO_SECRET: &str = "auth-token";

/// The settings of a process.
#[derive(Clone, Debug, Default)]
pub struct EffectiveSettings {
    /// The command that started it.
    pub role: String,
    /// By flag, without secrets and keys.
    pub shown: HashMap<String, String>,
    /// The values of the secret ones.
    pub secrets: Vec<String>,
    /// The command line, without secrets and keys.
    pub command_line: Vec<String>,
}

impl EffectiveSettings {
    pub fn of(role: &Command, given: &ArgMatches, argv: &[OsString]) -> Self {
        let mut all =
            Self { role: role.get_name().to_owned(), command_line: command_line(role, argv), ..Self::default() };
        for arg in role.get_arguments() {
            let (Some(flag), Ok(Some(values))) = (arg.get_long(), given.try_get_raw(arg.get_id().as_str())) else {
                continue;
            };
            let value = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
            if is_secret(arg) {
                all.secrets.push(value.clone());
            }
            all.shown.insert(flag.to_owned(), if is_hidden(arg) { HIDDEN.to_owned() } else { value });
        }
        all
    }
}

/// `argv` without the values of hidden flags.
fn command_line(role: &Command, argv: &[OsString]) -> Vec<String> {
    let mut is_value = false;
    let show = |word: &OsString| {
        let word = word.to_string_lossy();
        let hidden = split(&word).filter(|(name, _)| find_flag(role, name).is_some_and(is_hidden));
        match (std::mem::replace(&mut is_value, matches!(hidden, Some((_, None)))), hidden) {
            (true, _) => HIDDEN.to_owned(),
            (false, Some((name, Some(_)))) => format!("--{name}={HIDDEN}"),
            _ => word.to_string(),
        }
    };
    argv.iter().map(show).collect()
}

fn is_secret(arg: &Arg) -> bool {
    arg.get_long().is_some_and(|flag| flag != NO_SECRET && SECRET_ENDINGS.iter().any(|ending| flag.ends_with(ending)))
}

pub fn is_hidden(arg: &Arg) -> bool {
    is_secret(arg) || arg.get_value_names().unwrap_or_default().iter().any(|kind| HIDDEN_KINDS.contains(&kind.as_str()))
}

#[cfg(test)]
mod tests {
    use crate::args::parse;

    #[test]
    fn secrets_and_keys_are_hidden() {
        let line = "braid server --name n1 --discovery-user ann:zq1 --discovery-password=zq2 -discovery-token zq3 \
                    --initial-cluster-token zq4 --initial-split-keys zq5,zq6 --data-dir d";
        let cli = parse(line.split_whitespace().map(Into::into)).unwrap();
        let settings = &cli.command.process().unwrap().effective;
        assert!(!format!("{:?}", settings.shown).contains("zq"), "{settings:?}");
        assert_eq!(
            [&settings.role, &settings.shown["name"], &settings.shown["auth-token"]],
            ["server", "n1", "simple"]
        );
        assert_eq!(settings.secrets.len(), 4);
        let line = settings.command_line.join(" ");
        assert!(!line.contains("zq") && line.contains("--name n1") && line.contains("--data-dir d"), "{line}");
        assert!(line.contains("--discovery-user (hidden) --discovery-password=(hidden)"), "{line}");
    }
}
