//! Values of flags: URLs, sizes, labels, keys, log settings.

use std::convert::Infallible;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

pub use braid_admin::args::size::size;
pub use braid_admin::args::types::{EndpointArg, KeyArg, Url, host};
use braid_command::duration::duration;
use braid_proto::length_limits::{NAME_BYTES_MAX, check_length};
use braid_proto::user_input::{trim_input, whole_number};
use braid_proxy::config::WATCH_PROGRESS_INTERVAL;
use clap::ValueEnum;

/// etcd's shortest interval between two progress notifications.
const NOTICE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Parses a count. It saturates, because people give huge numbers to mean "no limit".
pub fn count(text: &str) -> Result<u32, String> {
    let number = whole_number(text).filter(|number| *number >= 0);
    let number = number.ok_or_else(|| format!("{text:?} must be a non-negative integer"))?;
    Ok(u32::try_from(number).unwrap_or(u32::MAX))
}

/// The value of `--name`.
pub fn process_name(text: &str) -> Result<String, String> {
    check_length("the name", text.len(), NAME_BYTES_MAX).map(|()| text.to_owned())
}

/// `name=value` of `--labels`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// Left of the `=`.
    pub name: String,
    /// Right of it. Empty if the value is unknown when the process starts; the store then does not have this label.
    pub value: String,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} must be NAME=VALUE, for example zone=a; separate several with commas")]
pub struct LabelError(String);

impl FromStr for Label {
    type Err = LabelError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match trim_input(text).split_once('=').map(|(name, value)| (trim_input(name), trim_input(value))) {
            Some((name, value)) if !name.is_empty() => Ok(Self { name: name.to_owned(), value: value.to_owned() }),
            _ => Err(LabelError(text.to_owned())),
        }
    }
}

/// `--watch-progress-notify-interval`: a duration. 0 or less means etcd's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoticeInterval(pub Duration);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a duration such as 5s or 1m30s")]
pub struct NoticeIntervalError(String);

impl FromStr for NoticeInterval {
    type Err = NoticeIntervalError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let time = text.parse::<DurationFlag>().map_err(|_| NoticeIntervalError(text.to_owned()))?;
        Ok(Self(time.unless_zero().map_or(WATCH_PROGRESS_INTERVAL, |time| time.max(NOTICE_INTERVAL_MIN))))
    }
}

/// A duration in Go's syntax. A negative one counts as 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationFlag(pub Duration);

impl DurationFlag {
    /// `None` if it is 0.
    pub fn unless_zero(self) -> Option<Duration> {
        Some(self.0).filter(|time| !time.is_zero())
    }
}

impl FromStr for DurationFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let length = text.trim_start_matches(['-', '+']);
        let time = if length == "0" { Some(Duration::ZERO) } else { duration(length) };
        let time = time.map(|time| if text.starts_with('-') { Duration::ZERO } else { time });
        time.map(Self).ok_or_else(|| format!("{text:?} is not a duration such as 300ms or 1m30s"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error, where systemd and containers expect them.
    Stderr,
    Stdout,
    /// Appended to this file.
    File(PathBuf),
}

impl FromStr for LogOutput {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(match trim_input(text) {
            // systemd writes a service's stderr to the journal.
            "" | "default" | "stderr" | "/dev/stderr" | "systemd/journal" => Self::Stderr,
            "stdout" | "/dev/stdout" => Self::Stdout,
            path => Self::File(path.into()),
        })
    }
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[value(alias = "console")]
    Text,
    /// One JSON object per line.
    Json,
}

/// Values of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ClusterState {
    /// Bootstrap a cluster unless a member of `--initial-cluster` already belongs to one.
    New,
    /// Join an existing cluster.
    Existing,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_need_a_name() {
        for value in ["a", "", "a;rack=7"] {
            let label = Label { name: "zone".into(), value: value.into() };
            assert_eq!(format!("zone={value}").parse::<Label>().unwrap(), label);
        }
        for bad in ["zone", "=a", ""] {
            assert!(bad.parse::<Label>().is_err(), "{bad}");
        }
    }

    #[test]
    fn notices_have_etcds_intervals() {
        let read = |text: &str| text.parse::<NoticeInterval>().map(|interval| interval.0.as_millis());
        for (text, millis) in
            [("100ms", 100), ("1m30s", 90_000), ("0", 600_000), ("0s", 600_000), ("-5s", 600_000), ("99ms", 100)]
        {
            assert_eq!(read(text), Ok(millis), "{text}");
        }
        for text in ["", "5", "often", "-"] {
            assert_eq!(read(text), Err(NoticeIntervalError(text.to_owned())));
        }
    }
}
