//! Flags of etcd for which braid has no setting. A command line that starts etcd also starts braid:
//!
//! 1. [`add`] gives every role the flags of [`FLAGS`] that it does not have. So they are read from every source of settings, and `--help`
//!    explains what they do.
//! 2. [`remarks`] checks which of them are given. Some are rejected, because ignoring them would be misleading or dangerous. For the others,
//!    the log says what happens.
//!
//! Switching off a feature that braid does not have needs no message.

use std::fmt;

use braid_command::duration::duration;
use braid_proto::user_input::whole_number;
use clap::{Arg, ArgMatches, Command};
use tracing::{info, warn};

use super::layers::{has_flag, names};

mod flags;

use flags::{FLAGS, MEMBERS, SETTINGS, TIMES};

/// All flags of etcd, one per line.
const NAMES: &str = include_str!("etcd/names.txt");

/// Whether etcd has this flag too.
pub fn is_etcd_flag(arg: &Arg) -> bool {
    names(arg).any(|name| NAMES.lines().any(|known| known == name))
}

pub struct EtcdFlag {
    /// Its name in etcd 3.7, and older ones.
    pub names: &'static [&'static str],
    pub kind: FlagValueKind,
    pub handling: FlagHandling,
    /// The reason, as text after the flag and a colon.
    pub why: &'static str,
}

/// Prefix of clap's ids for these flags. No other flag has it.
const ID: &str = "etcd ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagValueKind {
    /// `true`, `false`, or the flag alone.
    Switch,
    /// A whole number.
    Number,
    /// `5s`, `1h30m`.
    Time,
    Text,
}

/// What happens if a flag is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagHandling {
    /// It has no effect: braid does this automatically, or has nothing that the flag applies to.
    Needless,
    /// braid does not have the feature. The process starts and serves clients without it.
    Missing,
    /// The process does not start, unless the value is one of these.
    Refused(&'static [&'static str]),
}

/// A message about a setting, logged at the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRemark {
    /// Whether it is a warning: the user may miss a feature.
    pub warns: bool,
    /// One line.
    pub text: String,
}

impl SettingRemark {
    pub fn note(text: impl Into<String>) -> Self {
        Self { warns: false, text: text.into() }
    }

    pub fn warning(text: impl Into<String>) -> Self {
        Self { warns: true, text: text.into() }
    }

    /// Replaces the `value` of `flag` by the one that is `used`, with a warning if they differ.
    pub fn replacing<T: PartialEq + fmt::Display>(flag: &str, value: &mut T, used: T) -> Option<Self> {
        let given = std::mem::replace(value, used);
        (given != *value).then(|| Self::warning(format!("--{flag} is outside the supported range; using {value}")))
    }

    pub fn log(&self) {
        match self.warns {
            true => warn!("{}", self.text),
            false => info!("{}", self.text),
        }
    }
}

impl fmt::Display for EtcdFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.handling {
            FlagHandling::Needless => write!(f, "ignored: {}", self.why),
            FlagHandling::Missing => write!(f, "not available: {}", self.why),
            FlagHandling::Refused([]) => write!(f, "rejected: {}", self.why),
            FlagHandling::Refused(good) => write!(f, "rejected unless set to {}: {}", good.join(" or "), self.why),
        }
    }
}

impl EtcdFlag {
    /// The flag's id in clap. No setting of braid has such an id.
    fn id(&self) -> String {
        format!("{ID}{}", self.names[0])
    }

    fn arg(&'static self) -> Arg {
        let [name, older @ ..] = self.names else { unreachable!("a flag has a name") };
        let kind = self.kind;
        let arg = Arg::new(self.id())
            .long(*name)
            .aliases(older)
            .help(self.to_string())
            .help_heading("etcd flags without a braid equivalent")
            .hide_short_help(true)
            .allow_hyphen_values(true)
            .value_parser(move |text: &str| kind.read(text));
        match kind {
            FlagValueKind::Switch => {
                arg.value_name("BOOL").num_args(0..=1).require_equals(true).default_missing_value("true")
            }
            FlagValueKind::Number => arg.value_name("NUMBER"),
            FlagValueKind::Time => arg.value_name("DURATION"),
            FlagValueKind::Text => arg.value_name("TEXT"),
        }
    }

    /// Whether `value` requires a message.
    ///
    /// # Errors
    /// The process must not start with this value.
    fn judge(&self, value: &str) -> Result<bool, String> {
        let is_off = match self.kind {
            FlagValueKind::Switch => value == "false",
            FlagValueKind::Time => value == "0" || duration(value).is_some_and(|time| time.is_zero()),
            FlagValueKind::Number | FlagValueKind::Text => value.is_empty(),
        };
        match self.handling {
            FlagHandling::Needless => Ok(true),
            FlagHandling::Missing => Ok(!is_off),
            FlagHandling::Refused(good) if is_off || good.contains(&value) => Ok(false),
            FlagHandling::Refused(_) => Err(format!("--{}: {}", self.names[0], self.why)),
        }
    }
}

impl FlagValueKind {
    /// Checks a value as etcd does. Switches become `true` or `false`.
    fn read(self, text: &str) -> Result<String, String> {
        let text = text.trim();
        let is_good = match self {
            Self::Text => true,
            Self::Number => whole_number(text).is_some(),
            Self::Time => text == "0" || duration(text.trim_start_matches('-')).is_some(),
            Self::Switch => {
                let word = text.to_ascii_lowercase();
                let is = |words: [&str; 5]| words.contains(&word.as_str());
                if is(["true", "t", "1", "yes", "on"]) {
                    return Ok("true".to_owned());
                }
                if is(["false", "f", "0", "no", "off"]) {
                    return Ok("false".to_owned());
                }
                false
            }
        };
        let wanted = match self {
            Self::Switch => "true or false",
            Self::Number => "an integer",
            Self::Time => "a duration, such as 5s or 1m30s",
            Self::Text => "a text",
        };
        if is_good { Ok(text.to_owned()) } else { Err(format!("{text:?} must be {wanted}")) }
    }
}

/// Whether etcd has, or had, a flag of this name.
pub fn is_etcds(name: &str) -> bool {
    SETTINGS.contains(&name) || FLAGS.iter().any(|flag| flag.names.contains(&name))
}

pub fn is_time(name: &str) -> bool {
    TIMES.contains(&name) || FLAGS.iter().any(|flag| flag.kind == FlagValueKind::Time && flag.names.contains(&name))
}

/// Whether `arg` is one of etcd's flags without a setting. They have no `BRAID_` variables: a variable with such a name was set for another
/// purpose.
pub fn is_without_setting(arg: &Arg) -> bool {
    arg.get_id().as_str().starts_with(ID)
}

/// Adds the flags that `role` does not have.
pub fn add(role: Command) -> Command {
    FLAGS.iter().chain(MEMBERS).fold(role, |role, flag| match flag.names.iter().any(|name| has_flag(&role, name)) {
        true => role,
        false => role.arg(flag.arg()),
    })
}

/// The messages for the flags that are given: one line for all flags with the same reason.
///
/// # Errors
/// A flag is rejected. The text is for people.
pub fn remarks(matches: &ArgMatches) -> Result<Vec<SettingRemark>, String> {
    let mut by_reason: Vec<(&EtcdFlag, Vec<String>)> = Vec::new();
    for flag in FLAGS.iter().chain(MEMBERS) {
        let Some(value) = matches.try_get_one::<String>(&flag.id()).ok().flatten() else { continue };
        if !flag.judge(value)? {
            continue;
        }
        let name = format!("--{}", flag.names[0]);
        match by_reason.iter_mut().find(|(other, _)| (other.why, other.handling) == (flag.why, flag.handling)) {
            Some((_, names)) => names.push(name),
            None => by_reason.push((flag, vec![name])),
        }
    }
    let remark = |(flag, names): (&EtcdFlag, Vec<String>)| match (flag.handling, names.join(", ")) {
        (FlagHandling::Needless, names) => SettingRemark::note(format!("ignored: {names}: {}", flag.why)),
        (_, names) => SettingRemark::warning(format!("{names}: {}", flag.why)),
    };
    Ok(by_reason.into_iter().map(remark).chain(super::replica_check::remark(matches)).collect())
}

#[cfg(test)]
mod tests;
