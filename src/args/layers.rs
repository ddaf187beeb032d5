//! Environment and config file as sources of settings, below the flags.
//!
//! clap merges them: a `BRAID_` variable is the flag's `env`; a value from the config file or an `ETCD_` variable becomes the flag's
//! default. So clap decides the precedence, and every value is parsed and checked by the same code, wherever it comes from.
//!
//! An empty variable, or an empty string in a file, counts as not set: compose files and charts contain such entries for settings that they
//! do not use.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};

use super::etcd::is_without_setting;
use super::lists;

/// Prefix of braid's own variables.
pub const OWN_PREFIX: &str = "BRAID_";

/// Commands without environment and config file: they take arguments, not settings.
const NO_SETTINGS: [&str; 2] = ["certificates", "version"];

/// Flags without a variable, because it means something else in another command.
const NO_VARIABLE: [(&str, &str); 3] = [("restore", "from"), ("restore", "to"), ("restore", "listen-metrics-urls")];

/// Gives every flag the variable `BRAID_<FLAG>`. For `admin`, only the flags before its commands have one.
pub fn with_environment(command: Command) -> Command {
    let roles: Vec<String> = command.get_subcommands().map(|role| role.get_name().to_owned()).collect();
    let with_settings = roles.into_iter().filter(|role| !NO_SETTINGS.contains(&role.as_str()));
    with_settings.fold(command, |command, role| command.mut_subcommand(role, variables))
}

fn variables(role: Command) -> Command {
    let says_nothing = |name: &String| env::var_os(name).is_some_and(|value| value.is_empty());
    let command = role.get_name().to_owned();
    role.mut_args(|arg| match variable_of(&command, &arg).filter(|name| !says_nothing(name)) {
        Some(name) => arg.env(name),
        None => arg,
    })
}

/// The variable that sets `arg` of the top-level `command`, if there is one.
pub fn variable_of(command: &str, arg: &Arg) -> Option<String> {
    let flag = arg.get_long()?;
    let has_none = NO_SETTINGS.contains(&command) || NO_VARIABLE.contains(&(command, flag)) || is_without_setting(arg);
    (!has_none).then(|| variable(flag))
}

fn variable(flag: &str) -> String {
    format!("{OWN_PREFIX}{}", flag.replace('-', "_").to_uppercase())
}

pub fn has_variable(command: &Command, name: &str) -> bool {
    let mut flags = command.get_subcommands().flat_map(Command::get_arguments).filter(|arg| !is_without_setting(arg));
    flags.any(|arg| arg.get_long().is_some_and(|flag| variable(flag) == name))
}

/// The role on the command line and its config file, if it has one.
pub fn config_file(matches: &ArgMatches) -> Option<(String, PathBuf)> {
    let (role, matches) = matches.subcommand()?;
    let path = matches.try_get_one::<PathBuf>("config_file").ok()??;
    Some((role.to_owned(), path.clone()))
}

/// Default values for flags, by clap's ids.
pub type Defaults = Vec<(String, Vec<OsString>)>;

/// Makes `defaults` the defaults of `role`'s flags. Later ones override earlier ones.
pub fn with_defaults(command: Command, role: &str, defaults: Defaults) -> Command {
    command.mut_subcommand(role, |role| {
        defaults.into_iter().fold(role, |role, (id, values)| {
            role.mut_arg(id, |arg| {
                let values = lists::values(&arg, values);
                arg.default_values(values)
            })
        })
    })
}

/// The flag of `role` with this name; aliases count.
pub fn find_flag<'a>(role: &'a Command, name: &str) -> Option<&'a Arg> {
    role.get_arguments().find(|arg| names(arg).any(|known| known == name))
}

pub fn has_flag(role: &Command, name: &str) -> bool {
    find_flag(role, name).is_some()
}

/// All names of a flag, without dashes.
pub fn names(arg: &Arg) -> impl Iterator<Item = &str> {
    arg.get_long().into_iter().chain(arg.get_all_aliases().into_iter().flatten())
}

/// Whether a value counts as set.
pub fn counts_as_set(value: &OsStr) -> bool {
    !value.is_empty()
}
