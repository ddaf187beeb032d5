//! The settings that a process runs with, from all sources, as `braid admin bundle` shows them.

use std::collections::HashMap;

use braid_admin::redact::HIDDEN;
use clap::{Arg, ArgMatches, Command};

/// Flags that take one of these are hidden. `TEXT` is anything, for a flag of etcd that braid does not read.
const HIDDEN_KINDS: [&str; 2] = ["KEYS", "TEXT"];
/// Flags whose names end with one of these are hidden, and their values are removed from log lines. A user may be `NAME:PASSWORD`.
const SECRET_ENDINGS: [&str; 4] = ["-password", "-user", "-token", "-secret"];
/// Despite its name, it has only the kind of tokens and names of files.
const NO_SECRET: &str = "auth-token";

/// The settings of a process.
#[derive(Clone, Debug, Default)]
pub struct Effective {
    /// The command that started it.
    pub role: String,
    /// By flag, without secrets and keys.
    pub shown: HashMap<String, String>,
    /// The values of the secret ones.
    pub secrets: Vec<String>,
}

impl Effective {
    /// Reads the values of all flags of `role`.
    pub fn of(role: &Command, given: &ArgMatches) -> Self {
        let mut all = Self { role: role.get_name().to_owned(), ..Self::default() };
        for arg in role.get_arguments() {
            let (Some(flag), Ok(Some(values))) = (arg.get_long(), given.try_get_raw(arg.get_id().as_str())) else {
                continue;
            };
            let value = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
            let is_secret = flag != NO_SECRET && SECRET_ENDINGS.iter().any(|ending| flag.ends_with(ending));
            if is_secret {
                all.secrets.push(value.clone());
            }
            all.shown.insert(flag.to_owned(), if is_secret || is_hidden_kind(arg) { HIDDEN.to_owned() } else { value });
        }
        all
    }
}

fn is_hidden_kind(arg: &Arg) -> bool {
    arg.get_value_names().unwrap_or_default().iter().any(|kind| HIDDEN_KINDS.contains(&kind.as_str()))
}

#[cfg(test)]
mod tests {
    use crate::args::parse;

    #[test]
    fn secrets_and_keys_are_hidden() {
        let line = "braid server --name n1 --discovery-user ann:zq1 --discovery-password zq2 --discovery-token zq3 \
                    --initial-cluster-token zq4 --initial-split-keys zq5,zq6";
        let cli = parse(line.split_whitespace().map(Into::into)).unwrap();
        let settings = &cli.command.process().unwrap().effective;
        assert!(!format!("{:?}", settings.shown).contains("zq"), "{settings:?}");
        assert_eq!(
            [&settings.role, &settings.shown["name"], &settings.shown["auth-token"]],
            ["server", "n1", "simple"]
        );
        assert_eq!(settings.secrets.len(), 4);
    }
}
