//! Flags in Go's syntax, which etcd accepts: `-name x`, `--name=x`, `-client-cert-auth`.
//!
//! They are rewritten for clap, which accepts `--name=x` for all of them. A flag with an empty value counts as not given, like an empty
//! variable: charts and compose files contain such flags for settings that they do not use.
//!
//! A repeated flag of etcd takes its last value, even if that is a list or empty: charts append the user's flags to their own.

use std::ffi::{OsStr, OsString};

use braid_admin::redact::HIDDEN;
use clap::{Arg, Command};

use super::effective::is_hidden;
use super::etcd::{SettingRemark, is_etcd_flag};
use super::layers::{find_flag, names};

/// Rewrites the words after the name of `role`, with a warning for each overridden value.
pub fn rewrite(role: &Command, words: &[OsString]) -> (Vec<OsString>, Vec<SettingRemark>) {
    let (mut written, mut remarks) = (Vec::with_capacity(words.len()), Vec::new());
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        if word == "--" {
            written.push(word.clone());
            written.extend(words.by_ref().cloned());
            break;
        }
        let Some((name, value)) = word.to_str().and_then(split) else {
            written.push(word.clone());
            continue;
        };
        let takes_next = |arg: &Arg| value.is_none() && !arg.is_require_equals_set();
        let value = match find_flag(role, name) {
            // If the next word is a flag, the value was forgotten.
            Some(arg) if takes_next(arg) => words.next_if(|next| !is_flag(role, next)).cloned(),
            _ => value.map(OsString::from),
        };
        if let Some(arg) = find_flag(role, name).filter(|arg| is_etcd_flag(arg)) {
            remarks.extend(remove_overridden(&mut written, arg, value.as_deref()));
        }
        match value {
            Some(value)
                if value.is_empty() && find_flag(role, name).is_some_and(|arg| !arg.is_require_equals_set()) => {}
            Some(value) => written.push(joined(name, &value)),
            None => written.push(format!("--{name}").into()),
        }
    }
    (written, remarks)
}

/// Removes the earlier occurrence of `arg`. Returns a warning unless it has the `new` value too.
fn remove_overridden(written: &mut Vec<OsString>, arg: &Arg, new: Option<&OsStr>) -> Option<SettingRemark> {
    // A switch alone means "true". Any other flag without a value is left for clap to reject.
    let implied = arg.is_require_equals_set().then_some("true");
    let (at, old) = written.iter().enumerate().find_map(|(at, word)| {
        let (_, value) = split(word.to_str()?).filter(|(name, _)| names(arg).any(|known| known == *name))?;
        Some((at, value.or(implied)?.to_owned()))
    })?;
    written.remove(at);
    let (flag, shown) = (arg.get_long()?, if is_hidden(arg) { HIDDEN } else { &old });
    let text = format!("--{flag} is repeated, and only its last value applies; ignoring {shown}");
    (new.map_or(implied, OsStr::to_str) != Some(&old)).then(|| SettingRemark::warning(text))
}

/// Name and value of a flag with one or two dashes. A dash with a single letter is one of clap's own flags.
pub fn split(word: &str) -> Option<(&str, Option<&str>)> {
    let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-').filter(|flag| flag.len() > 1))?;
    let (name, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
    (!name.is_empty() && !name.starts_with('-')).then_some((name, value))
}

fn is_flag(role: &Command, word: &OsStr) -> bool {
    word.to_str().and_then(split).is_some_and(|(name, _)| find_flag(role, name).is_some())
}

fn joined(name: &str, value: &OsStr) -> OsString {
    let mut word = OsString::from(format!("--{name}="));
    word.push(value);
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(words: &[&str]) -> Vec<String> {
        let command = crate::args::command();
        let server = command.find_subcommand("server").expect("a role");
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        rewrite(server, &words).0.into_iter().map(|word| word.into_string().expect("text")).collect()
    }

    #[test]
    fn one_dash_is_as_good_as_two() {
        assert_eq!(rewritten(&["-name", "x", "--cors", "y"]), ["--name=x", "--cors=y"]);
        assert_eq!(rewritten(&["-name=x", "--cors=a=b"]), ["--name=x", "--cors=a=b"]);
        assert_eq!(rewritten(&["-quota-backend-bytes", "-1"]), ["--quota-backend-bytes=-1"]);
    }

    #[test]
    fn every_repeated_etcd_flag_takes_its_last_value_with_a_warning() {
        let command = crate::args::command();
        for role in crate::args::ROLES.map(|role| command.find_subcommand(role).expect("a role")) {
            for arg in role.get_arguments().filter(|arg| is_etcd_flag(arg)) {
                let (alias, flag) = (names(arg).last().unwrap(), arg.get_long().unwrap());
                let words = [format!("-{alias}=x,y"), format!("--{flag}=z"), format!("--{flag}=z")].map(OsString::from);
                let (written, remarks) = rewrite(role, &words);
                assert_eq!((&written[..], remarks.len()), (&words[2..], 1));
                assert_eq!(remarks[0].text.contains("x,y"), !is_hidden(arg), "{remarks:?}");
            }
        }
        assert!(rewritten(&["--listen-metrics-urls=http://a:1", "--listen-metrics-urls="]).is_empty());
    }

    #[test]
    fn switches_take_no_word_behind_them() {
        assert_eq!(rewritten(&["-client-cert-auth", "x"]), ["--client-cert-auth", "x"]);
        assert_eq!(rewritten(&["-client-cert-auth=false", "-pre-vote"]), ["--client-cert-auth=false", "--pre-vote"]);
    }

    #[test]
    fn what_is_empty_says_nothing_and_what_is_missing_is_not_made_up() {
        assert_eq!(rewritten(&["--wal-dir", "", "--name=", "--data-dir", "d"]), ["--data-dir=d"]);
        assert_eq!(rewritten(&["--data-dir", "--name", "x"]), ["--data-dir", "--name=x"]);
        assert_eq!(rewritten(&["--name"]), ["--name"]);
    }

    #[test]
    fn other_words_stay_as_they_are() {
        assert_eq!(rewritten(&["-h", "word", "-help", "--unknown=1"]), ["-h", "word", "--help", "--unknown=1"]);
        assert_eq!(rewritten(&["--", "-name", "x"]), ["--", "-name", "x"]);
    }
}
