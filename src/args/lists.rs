//! Settings that are lists with commas between their entries.
//!
//! Empty entries do not count, for example after a last comma. A list of nothing else stays as it is, and its flag decides: some flags
//! allow everybody if they have no list.
//!
//! clap splits the lists, and every entry must have a value. So empty ones are removed before clap sees them, wherever the list comes from.

use std::env;
use std::ffi::{OsStr, OsString};

use braid_proto::user_input::without_gaps;
use clap::{Arg, Command};

use super::go_flags::split;
use super::layers::{find_flag, names};

/// The values that a file or variable gives to `arg`, without empty entries if it is a list.
pub fn values(arg: &Arg, values: Vec<OsString>) -> Vec<OsString> {
    let texts: Option<Vec<&str>> = values.iter().map(|value| value.to_str()).collect();
    let list = texts.filter(|_| is_list(arg)).map(|texts| without_gaps(&texts.join(",")));
    list.map_or(values, |list| vec![list.into()])
}

/// Removes the empty entries from all lists of a command line, whose second word is the command.
pub fn on_line(command: &Command, argv: Vec<OsString>) -> Vec<OsString> {
    on_line_with(command, argv, |name| env::var(name).ok())
}

/// The same, with the given variables. clap reads these itself, so a list with empty entries becomes a flag instead.
fn on_line_with(command: &Command, argv: Vec<OsString>, variable: impl Fn(&OsStr) -> Option<String>) -> Vec<OsString> {
    let Some(called) = argv.get(1).and_then(|word| command.find_subcommand(word)) else { return argv };
    let given = |arg: &Arg| {
        let mut flags = argv.iter().filter_map(|word| split(word.to_str()?));
        flags.any(|(flag, _)| names(arg).any(|name| name == flag))
    };
    let from_variable = |arg: &Arg| {
        let list = variable(arg.get_env()?)?;
        let cleaned = without_gaps(&list);
        (cleaned != list).then_some(format!("--{}={cleaned}", arg.get_long()?))
    };
    let lists = called.get_arguments().filter(|arg| is_list(arg) && !given(arg));
    let mut line = argv[..2].to_vec();
    line.extend(lists.filter_map(from_variable).map(OsString::from));
    let mut is_value = false;
    for word in &argv[2..] {
        let Some(text) = word.to_str() else {
            line.push(word.clone());
            is_value = false;
            continue;
        };
        let flag = split(text).filter(|(name, _)| has_list(called, name));
        line.push(match flag {
            Some((_, Some(list))) => format!("{}{}", &text[..text.len() - list.len()], without_gaps(list)).into(),
            None if is_value => without_gaps(text).into(),
            _ => word.clone(),
        });
        is_value = matches!(flag, Some((_, None)));
    }
    line
}

fn is_list(arg: &Arg) -> bool {
    arg.get_value_delimiter().is_some()
}

/// Whether `command` or one of its own commands has a list with this name.
fn has_list(command: &Command, flag: &str) -> bool {
    find_flag(command, flag).is_some_and(is_list) || command.get_subcommands().any(|command| has_list(command, flag))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{command, layers};

    /// The words after the command, with `BRAID_LABELS` set to `labels`.
    fn rewritten(line: &str, labels: &str) -> String {
        let command = layers::with_environment(command());
        let argv = line.split(' ').map(OsString::from).collect();
        let line = on_line_with(&command, argv, |name| (name == "BRAID_LABELS").then(|| labels.to_owned()));
        let words: Vec<&str> = line[2..].iter().map(|word| word.to_str().unwrap()).collect();
        words.join(" ")
    }

    #[test]
    fn empty_entries_are_removed_unless_there_are_no_others() {
        for (list, expected) in [("a,", "a"), (",a, ,b\r,\"", "a,b\r"), ("a", "a"), (",", ","), ("", "")] {
            assert_eq!(without_gaps(list), expected, "{list:?}");
        }
    }

    #[test]
    fn lists_are_found_wherever_they_are() {
        for (line, expect) in [
            ("braid server --cors=a,, -cors b, --name c,", "--cors=a -cors b --name c,"),
            ("braid admin --endpoints a:1, status", "--endpoints a:1 status"),
            ("braid dev --stores 3, --cors=,", "--stores 3, --cors=,"),
        ] {
            assert_eq!(rewritten(line, ""), expect);
        }
    }

    #[test]
    fn a_variable_counts_unless_its_flag_is_given() {
        assert_eq!(rewritten("braid server --name a", "zone=a,"), "--labels=zone=a --name a");
        assert_eq!(rewritten("braid server --labels=zone=b", "zone=a,"), "--labels=zone=b");
        assert_eq!(rewritten("braid server", "zone=a,rack=7"), "", "clap reads it");
    }
}
