//! Values of flags: URLs, keys, ids, time limits, the output format.

use std::str::FromStr;

use braid_command::duration::duration;
pub use braid_command::key_text::KeyArg;
pub use braid_proto::url::{EndpointArg, Url, host};
use clap::ValueEnum;

/// An id as braid prints it (`r7`, `s3`) or as a bare number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdArg<const PREFIX: char>(pub u64);

#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not an id: specify a number above 0, or {prefix}NUMBER as in the lists")]
pub struct IdError {
    text: String,
    prefix: char,
}

impl<const PREFIX: char> FromStr for IdArg<PREFIX> {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix(PREFIX).unwrap_or(text);
        match digits.parse() {
            Ok(id) if id > 0 => Ok(Self(id)),
            _ => Err(IdError { text: text.to_owned(), prefix: PREFIX }),
        }
    }
}

/// Reads a time limit of up to `MAX` seconds: a number, or a duration as in other flags, which is rounded up.
pub fn seconds<const MAX: u64>(text: &str) -> Result<u64, String> {
    match text.parse::<u64>().ok().or_else(|| Some(duration(text)?.as_secs_f64().ceil() as u64)) {
        None | Some(0) => Err("specify a number of seconds above 0, or a duration such as 90s or 5m".to_owned()),
        Some(seconds) if seconds > MAX => Err(format!("specify at most {MAX} seconds")),
        Some(seconds) => Ok(seconds),
    }
}

/// Output format of admin commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable.
    Table,
    /// Machine-readable.
    Json,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_are_numbers_or_durations() {
        assert_eq!(["10", "10s", "1m", "300ms"].map(|text| seconds::<60>(text).unwrap()), [10, 10, 60, 1]);
        assert!(["0", "0s", "61", "2m", "soon", ""].iter().all(|text| seconds::<60>(text).is_err()));
    }

    #[test]
    fn ids_are_read_as_printed_or_bare() {
        assert_eq!("r7".parse::<IdArg<'r'>>().unwrap(), IdArg(7));
        assert_eq!("7".parse::<IdArg<'r'>>().unwrap(), IdArg(7));
        for bad in ["s7", "0", "", "r", "-1"] {
            assert!(bad.parse::<IdArg<'r'>>().is_err(), "{bad}");
        }
    }
}
