//! Turns the error for an invalid command line into one line that says what to do.

use std::error::Error as _;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use braid_admin::stderr::print_stderr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Exit code for an invalid command line; every other failure exits with 1.
pub const EXIT_USAGE: u8 = 2;

/// Why parsing ended without a command to run.
#[derive(Debug)]
pub enum ParseExit {
    /// Help or version was requested: text for stdout.
    Text(String),
    /// The command line is invalid: one line for stderr.
    Usage(String),
    /// There is no command: help for stderr.
    Help(String),
}

impl ParseExit {
    /// Converts clap's error. `from` names the source of the values, if only that can be wrong.
    pub fn of(error: &clap::Error, from: Option<&str>) -> Self {
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Self::Text(error.render().to_string()),
            ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand => {
                Self::Help(error.render().to_string())
            }
            _ => {
                let line = line(error);
                Self::Usage(match from {
                    Some(from) => format!("{from}: {line}"),
                    None => line,
                })
            }
        }
    }

    pub fn report(self) -> ExitCode {
        match self {
            Self::Text(text) => {
                // The reader (`head`) may have closed the pipe.
                _ = io::stdout().write_all(text.as_bytes());
                ExitCode::SUCCESS
            }
            Self::Usage(line) => {
                print_stderr(format_args!("braid: {line}\n"));
                ExitCode::from(EXIT_USAGE)
            }
            Self::Help(text) => {
                print_stderr(format_args!("{text}"));
                ExitCode::from(EXIT_USAGE)
            }
        }
    }
}

/// The error for a long flag with one dash, which Go programs accept: clap reads it as short flags, one per letter.
pub fn one_dash(error: &clap::Error, argv: &[OsString]) -> Option<String> {
    let argument = text(error, ContextKind::InvalidArg)?;
    let is_meant = |word: &&str| match error.kind() {
        ErrorKind::UnknownArgument => word.len() > 2 && !word.starts_with("--") && word.starts_with(&argument),
        // `-output` is read as `-o` with the value `utput`.
        ErrorKind::InvalidValue => {
            let flag = word.split('=').next().unwrap_or(word);
            argument.split(' ').next().is_some_and(|long| long == format!("-{flag}"))
        }
        _ => false,
    };
    let given = argv.iter().filter_map(|word| word.to_str()).find(is_meant).filter(|word| word.starts_with('-'))?;
    let flag = given.split('=').next().unwrap_or(given);
    Some(format!("unknown flag {flag}; flags have two dashes: -{flag}"))
}

/// Flags that `etcdutl snapshot restore` needs for each member.
const OF_MEMBERS: [&str; 7] = [
    "--data-dir",
    "--name",
    "--initial-cluster",
    "--initial-cluster-token",
    "--initial-advertise-peer-urls",
    "--wal-dir",
    "--initial-memory-map-size",
];

/// The error for a restore with etcdutl's flags, which create directories.
pub fn as_etcdutl(error: &clap::Error, argv: &[OsString]) -> Option<String> {
    let flag = text(error, ContextKind::InvalidArg).filter(|_| error.kind() == ErrorKind::UnknownArgument)?;
    let restores = argv.get(1).is_some_and(|command| command == "restore");
    (restores && OF_MEMBERS.contains(&flag.as_str())).then(|| {
        format!(
            "restore has no {flag}: it runs once against a running cluster; start all servers with empty data \
             directories, then run braid restore FILE --endpoints URL"
        )
    })
}

fn line(error: &clap::Error) -> String {
    let argument = text(error, ContextKind::InvalidArg).unwrap_or_default();
    let flag = argument.split([' ', '=', '[']).next().unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument => unknown(error, flag),
        ErrorKind::ValueValidation => {
            let why = error.source().map(ToString::to_string).unwrap_or_else(|| "not accepted".to_owned());
            // A Windows line ending is only visible in quotes.
            let value = text(error, ContextKind::InvalidValue).filter(|value| !why.contains(value.trim()));
            let why = value.map_or_else(|| why.clone(), |value| format!("{value:?}: {why}"));
            // The placeholder of an argument without a flag adds nothing to `why`.
            if argument.starts_with(['<', '[']) { why } else { format!("{flag}: {why}") }
        }
        ErrorKind::InvalidValue => invalid_value(error, flag),
        ErrorKind::InvalidSubcommand => unknown_command(error),
        ErrorKind::MissingRequiredArgument => missing(error),
        ErrorKind::ArgumentConflict => match error.get(ContextKind::PriorArg) {
            // clap prints several flags on further lines.
            Some(ContextValue::Strings(others)) => format!("{flag} cannot be used with {}", others.join(" or ")),
            _ => first_line(error),
        },
        _ => first_line(error),
    }
}

fn unknown(error: &clap::Error, flag: &str) -> String {
    if flag == "--key" {
        return "--key: the key for --cert goes before the command: braid admin --cert FILE --key FILE COMMAND"
            .to_owned();
    }
    match text(error, ContextKind::SuggestedArg) {
        Some(nearest) => format!("unknown flag {flag}; did you mean {nearest}?"),
        None if flag.starts_with('-') => format!("unknown flag {flag}; --help lists the flags"),
        None => format!("unexpected argument {flag:?}; see --help"),
    }
}

fn unknown_command(error: &clap::Error) -> String {
    let command = text(error, ContextKind::InvalidSubcommand).unwrap_or_default();
    let nearest = match error.get(ContextKind::SuggestedSubcommand) {
        // The best match comes last.
        Some(ContextValue::Strings(similar)) => similar.last(),
        _ => None,
    };
    match nearest {
        Some(nearest) => format!("unknown command {command:?}; did you mean {nearest:?}?"),
        None => format!("unknown command {command:?}; --help lists the commands"),
    }
}

fn missing(error: &clap::Error) -> String {
    match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::Strings(flags)) => format!("missing {}", flags.join(" and ")),
        _ => first_line(error),
    }
}

fn invalid_value(error: &clap::Error, flag: &str) -> String {
    let value = text(error, ContextKind::InvalidValue).unwrap_or_default();
    let allowed = match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => format!("one of {}", values.join(", ")),
        _ => "a value".to_owned(),
    };
    if value.is_empty() {
        format!("{flag} needs {allowed}")
    } else {
        format!("{flag} is {value:?}, but must be {allowed}")
    }
}

fn text(error: &clap::Error, kind: ContextKind) -> Option<String> {
    match error.get(kind)? {
        ContextValue::String(text) => Some(text.clone()),
        ContextValue::Strings(texts) => texts.first().cloned(),
        _ => None,
    }
}

fn first_line(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let first = text.lines().next().unwrap_or_default();
    first.strip_prefix("error: ").unwrap_or(first).to_owned()
}
