//! The phases of a run, as the command line names them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A part of the run after the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OverwritePhase {
    /// Updates, as fast as the clients can.
    Updates(PhaseLength),
    /// Gets, as fast as the clients can.
    Gets(PhaseLength),
    /// Updates and gets at fixed rates, for this many seconds.
    Steady(u32),
    /// No requests, for this many seconds.
    Idle(u32),
}

/// When a phase ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PhaseLength {
    /// After this many seconds.
    Seconds(u32),
    /// After this many keys have been put or read.
    Keys(u64),
}

impl OverwritePhase {
    /// Its duration, if that is fixed.
    pub(super) fn time(self) -> Option<Duration> {
        match self.parts().1 {
            PhaseLength::Seconds(seconds) => Some(Duration::from_secs(seconds.into())),
            PhaseLength::Keys(_) => None,
        }
    }

    fn parts(self) -> (&'static str, PhaseLength) {
        match self {
            Self::Updates(length) => ("updates", length),
            Self::Gets(length) => ("gets", length),
            Self::Steady(seconds) => ("steady", PhaseLength::Seconds(seconds)),
            Self::Idle(seconds) => ("idle", PhaseLength::Seconds(seconds)),
        }
    }
}

impl FromStr for OverwritePhase {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, length) = text.split_once(':').unwrap_or_default();
        let length = match length.strip_suffix('s') {
            Some(seconds) => seconds.parse().ok().filter(|seconds| *seconds > 0).map(PhaseLength::Seconds),
            None => length.parse().ok().filter(|keys| *keys > 0).map(PhaseLength::Keys),
        };
        match (kind, length) {
            ("updates", Some(length)) => Ok(Self::Updates(length)),
            ("gets", Some(length)) => Ok(Self::Gets(length)),
            ("steady", Some(PhaseLength::Seconds(seconds))) => Ok(Self::Steady(seconds)),
            ("idle", Some(PhaseLength::Seconds(seconds))) => Ok(Self::Idle(seconds)),
            _ => {
                Err("give updates, gets, steady or idle with seconds, as in steady:60s, or one of the first two with \
                      a number of keys, as in updates:1000000"
                    .to_owned())
            }
        }
    }
}

impl fmt::Display for OverwritePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            (kind, PhaseLength::Seconds(seconds)) => write!(f, "{kind}:{seconds}s"),
            (kind, PhaseLength::Keys(keys)) => write!(f, "{kind}:{keys}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_are_read_as_they_are_written() {
        for text in ["updates:5s", "updates:5", "gets:7", "steady:60s", "idle:1s"] {
            assert_eq!(text.parse::<OverwritePhase>().unwrap().to_string(), text);
        }
        for bad in ["updates", "updates:0", "gets:0s", "gets:1m", "steady:60", "load:5s"] {
            assert!(bad.parse::<OverwritePhase>().is_err(), "{bad}");
        }
    }
}
