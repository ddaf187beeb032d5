//! The `ETCD_<FLAG>` variables for `braid server`, as in etcd.
//!
//! | Variable | What happens |
//! |---|---|
//! | for one of etcd's flags | it is used, unless the flag or its `BRAID_` variable is given. etcd would then refuse to start |
//! | for no flag | the log names it, as etcd's does. Kubernetes sets some for a service called `etcd` |
//! | any, with a config file in etcd's format | it is ignored, as in etcd |
//! | `BRAID_...`, but not a setting of any command | the log names it |
//!
//! The log contains only the names, because values may be passwords.

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use super::etcd::{SettingRemark, is_etcds};
use super::layers::{Defaults, OWN_PREFIX, counts_as_set, find_flag, has_variable};

/// The role that uses etcd's variables.
pub const ROLE: &str = "server";
const PREFIX: &str = "ETCD_";
const CONFIG_FILE: &str = "config-file";

/// Environment variables that are not empty.
#[derive(Clone, Debug, Default)]
pub struct EnvVariables {
    /// Those with etcd's prefix.
    etcds: Vec<(String, OsString)>,
    /// The names of those with braid's prefix. clap reads their values.
    own: Vec<String>,
}

#[derive(Default)]
struct VariableUsage<'a> {
    taken: Vec<&'a str>,
    /// Overridden by a flag or by one of braid's own variables.
    overridden: Vec<&'a str>,
    unknown: Vec<&'a str>,
}

impl EnvVariables {
    pub fn of(all: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let text = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value));
        let given = all.into_iter().filter_map(text).filter(|(_, value)| counts_as_set(value));
        let (mut etcds, mut others): (Vec<_>, Vec<_>) = given.partition(|(name, _)| name.starts_with(PREFIX));
        // Old names of flags come before current ones, which override them.
        etcds.sort_by_key(|(name, _)| (!name.contains("_EXPERIMENTAL_"), name.clone()));
        others.retain(|(name, _)| name.starts_with(OWN_PREFIX));
        others.sort();
        Self { etcds, own: others.into_iter().map(|(name, _)| name).collect() }
    }

    /// Lists braid's variables that are not settings of any command.
    pub fn unknown_variables(&self, command: &Command) -> Option<SettingRemark> {
        let strays: Vec<&str> =
            self.own.iter().map(String::as_str).filter(|name| !has_variable(command, name)).collect();
        let what = "ignoring unrecognized braid environment variables";
        (!strays.is_empty()).then(|| SettingRemark::note(format!("{what}: {}", strays.join(", "))))
    }

    /// The value of `ETCD_CONFIG_FILE`, which is read before all others.
    pub fn config_file(&self, role: &Command) -> Defaults {
        self.defaults(role, |flag| flag == CONFIG_FILE)
    }

    /// The values of all others.
    pub fn settings(&self, role: &Command) -> Defaults {
        self.defaults(role, |flag| flag != CONFIG_FILE)
    }

    fn defaults(&self, role: &Command, wanted: impl Fn(&str) -> bool) -> Defaults {
        let value = |(name, value): &(String, OsString)| {
            let flag = flag(name).filter(|flag| wanted(flag))?;
            let id = find_flag(role, &flag)?.get_id().to_string();
            Some((id, vec![value.clone()]))
        };
        self.etcds.iter().filter_map(value).collect()
    }

    /// The log messages about them. `file_rules`: only the variable that names the config file counts.
    pub fn remarks(&self, role: &Command, matches: &ArgMatches, file_rules: bool) -> Vec<SettingRemark> {
        let mut fates = VariableUsage::default();
        for (name, _) in &self.etcds {
            let arg = flag(name).and_then(|flag| find_flag(role, &flag));
            let source = arg.map(|arg| matches.value_source(arg.get_id().as_str()));
            match source {
                None => fates.unknown.push(name),
                Some(Some(ValueSource::CommandLine | ValueSource::EnvVariable)) => fates.overridden.push(name),
                Some(_) if file_rules && flag(name).is_some_and(|flag| flag != CONFIG_FILE) => {
                    fates.overridden.push(name)
                }
                Some(_) => fates.taken.push(name),
            }
        }
        let beaten = match file_rules {
            true => "ignoring environment variables because the config file is in etcd's format",
            false => "flags and BRAID_ variables override these variables",
        };
        let lines = [
            (fates.taken, "using environment variables", false),
            (fates.overridden, beaten, true),
            (fates.unknown, "ignoring unrecognized etcd environment variables", false),
        ];
        let line = |(names, what, warns): (Vec<&str>, &str, bool)| {
            (!names.is_empty()).then(|| SettingRemark { warns, text: format!("{what}: {}", names.join(", ")) })
        };
        lines.into_iter().filter_map(line).collect()
    }
}

/// The flag of etcd that a variable belongs to.
fn flag(variable: &str) -> Option<String> {
    let flag = variable.strip_prefix(PREFIX)?.replace('_', "-").to_lowercase();
    is_etcds(&flag).then_some(flag)
}
