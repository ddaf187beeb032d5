//! `--auto-compaction-mode` and `--auto-compaction-retention`, with etcd's meanings.
//!
//! | mode       | retention                       | keeps                             |
//! |------------|---------------------------------|-----------------------------------|
//! | any        | `0`                             | everything                        |
//! | `periodic` | `10m`, `1h30m`; `8` means hours | history for that long             |
//! | `revision` | `1000`                          | that many of the newest revisions |

use std::str::FromStr;
use std::time::Duration;

use braid_command::duration::duration;
use braid_placement::AutoCompaction;
use braid_proto::user_input::whole_number;
use clap::Args;
use thiserror::Error;

use super::etcd::SettingRemark;

/// Automatic compaction.
#[derive(Args, Clone, Debug)]
pub struct CompactionArgs {
    /// Unit of --auto-compaction-retention: "periodic" for time, "revision" for revisions
    #[arg(long, value_name = "MODE", default_value = "periodic")]
    pub auto_compaction_mode: Mode,

    /// History to retain: a duration such as 10m, a number of hours, or a number of revisions; 0 disables automatic compaction
    #[arg(long, value_name = "RETENTION", default_value = "0")]
    pub auto_compaction_retention: Retention,
}

impl CompactionArgs {
    /// The meaning of both flags together.
    pub fn mode(&self) -> AutoCompaction {
        match (self.auto_compaction_mode, self.auto_compaction_retention) {
            (_, Retention::Number(0) | Retention::Time(Duration::ZERO) | Retention::Negative)
            | (Mode::Revision, Retention::Time(_)) => AutoCompaction::Off,
            (Mode::Periodic, Retention::Number(hours)) => {
                AutoCompaction::Periodic(HOUR * u32::try_from(hours).unwrap_or(u32::MAX))
            }
            (Mode::Periodic, Retention::Time(window)) => AutoCompaction::Periodic(window),
            (Mode::Revision, Retention::Number(kept)) => AutoCompaction::Revisions(kept),
        }
    }

    /// Warns of a retention that etcd accepts and that disables compaction here: a negative duration, or a duration in the mode `revision`.
    /// For the latter, etcd keeps a revision for each nanosecond, so in effect it never compacts.
    pub fn remark(&self) -> Option<SettingRemark> {
        if self.auto_compaction_retention == Retention::Negative {
            return Some(SettingRemark::warning(
                "automatic compaction is off: --auto-compaction-retention is negative",
            ));
        }
        let is_time = matches!(self.auto_compaction_retention, Retention::Time(time) if !time.is_zero());
        let text = "automatic compaction is off: --auto-compaction-mode revision needs a number as its retention, not a duration";
        (self.auto_compaction_mode == Mode::Revision && is_time).then(|| SettingRemark::warning(text))
    }
}

const HOUR: Duration = Duration::from_secs(3_600);

/// What the retention counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Periodic,
    Revision,
}

#[derive(Debug, PartialEq, Eq, Error)]
pub enum ModeError {
    /// It is empty.
    #[error("undefined auto-compaction-mode; specify periodic or revision")]
    Undefined,
    /// It is something else.
    #[error("unknown auto-compaction-mode {0:?}; specify periodic or revision")]
    Unknown(String),
}

impl FromStr for Mode {
    type Err = ModeError;

    fn from_str(text: &str) -> Result<Self, ModeError> {
        match text {
            "periodic" => Ok(Self::Periodic),
            "revision" => Ok(Self::Revision),
            "" => Err(ModeError::Undefined),
            other => Err(ModeError::Unknown(other.to_owned())),
        }
    }
}

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Hours or revisions, depending on the mode.
    Number(i64),
    Time(Duration),
    /// A negative duration. etcd accepts it, unlike a negative number.
    Negative,
}

#[derive(Debug, PartialEq, Eq, Error)]
#[error("error parsing CompactionRetention: {0:?} is neither a non-negative integer nor a duration such as 1h30m")]
pub struct RetentionError(String);

impl FromStr for Retention {
    type Err = RetentionError;

    fn from_str(text: &str) -> Result<Self, RetentionError> {
        if let Some(Ok(number @ 0..)) = whole_number(text).map(i64::try_from) {
            return Ok(Self::Number(number));
        }
        let time =
            duration(text.strip_prefix(['-', '+']).unwrap_or(text)).ok_or_else(|| RetentionError(text.to_owned()))?;
        Ok(if text.starts_with('-') { Self::Negative } else { Self::Time(time) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(mode: &str, retention: &str) -> Result<AutoCompaction, String> {
        let auto_compaction_mode = mode.parse().map_err(|error: ModeError| error.to_string())?;
        let auto_compaction_retention = retention.parse().map_err(|error: RetentionError| error.to_string())?;
        let args = CompactionArgs { auto_compaction_mode, auto_compaction_retention };
        Ok(args.mode())
    }

    #[test]
    fn retentions_mean_what_they_mean_in_etcd() {
        let periodic = |seconds| Ok(AutoCompaction::Periodic(Duration::from_secs(seconds)));
        for (retention, expected) in [
            ("1", periodic(3_600)),
            ("72", periodic(72 * 3_600)),
            ("10m", periodic(600)),
            ("1h", periodic(3_600)),
            ("1h30m", periodic(5_400)),
            ("1.5h", periodic(5_400)),
            (".5h", periodic(1_800)),
            ("90s", periodic(90)),
            ("2h45m10s", periodic(9_910)),
            ("300ms", Ok(AutoCompaction::Periodic(Duration::from_millis(300)))),
            ("0", Ok(AutoCompaction::Off)),
            ("-1h", Ok(AutoCompaction::Off)),
            ("0s", Ok(AutoCompaction::Off)),
        ] {
            assert_eq!(mode("periodic", retention), expected, "{retention}");
        }
        assert_eq!(mode("revision", "1000"), Ok(AutoCompaction::Revisions(1_000)));
        assert_eq!(mode("revision", "1h"), Ok(AutoCompaction::Off));
        assert_eq!(mode("revision", "0"), Ok(AutoCompaction::Off));
    }

    #[test]
    fn what_means_nothing_is_refused_in_etcds_words() {
        for retention in ["", "h", "1x", "-1", "1h30", "1.2.3h", ".h", "1 h", "99999999999h", "ten"] {
            let why = mode("periodic", retention).expect_err(retention);
            assert!(why.starts_with("error parsing CompactionRetention: "), "{why}");
        }
        assert!(mode("", "1").expect_err("no mode").starts_with("undefined auto-compaction-mode"));
        assert!(mode("hourly", "1").expect_err("no mode").starts_with("unknown auto-compaction-mode \"hourly\""));
    }
}
