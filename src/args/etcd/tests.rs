//! The table compared with `names.txt`: every flag in `server/etcdmain/config.go` of etcd 3.5, 3.6 and 3.7, and one key of a config file
//! that is spelled differently.

use std::collections::BTreeSet;

use super::*;
use crate::args::usage::ParseExit;
use crate::args::{Command as Wanted, parse_with};

/// The messages of a server that is started with `flag`, or why it does not start.
fn start(flag: &str) -> Result<Vec<SettingRemark>, String> {
    let line = ["braid", "server", flag].map(Into::into);
    match parse_with(line, &Default::default()).map(|cli| cli.command) {
        Ok(Wanted::Server(args)) => Ok(args.process.remarks),
        Err(ParseExit::Usage(why)) => Err(why),
        other => panic!("{flag}: {other:?}"),
    }
}

#[test]
fn the_table_has_all_flags_of_etcd_once_and_no_others() {
    let older = |flag: &EtcdFlag| flag.names.to_vec();
    let listed: Vec<&str> = SETTINGS.iter().copied().chain(FLAGS.iter().flat_map(older)).collect();
    let known: BTreeSet<&str> = listed.iter().copied().collect();
    assert_eq!(known.len(), listed.len(), "one of them is listed twice");
    assert_eq!(known, NAMES.lines().collect());
}

#[test]
fn a_server_takes_each_of_them_or_says_why_not() {
    let command = crate::args::command();
    let server = command.find_subcommand("server").unwrap();
    for name in NAMES.lines() {
        assert!(has_flag(server, name), "--{name}");
    }
    for flag in FLAGS {
        let value = match flag.kind {
            FlagValueKind::Switch => "true",
            FlagValueKind::Number => "5",
            FlagValueKind::Time => "5s",
            FlagValueKind::Text => "x",
        };
        for name in flag.names {
            let remarks = start(&format!("-{name}={value}"));
            match flag.handling {
                FlagHandling::Refused(_) => {
                    assert_eq!(remarks, Err(format!("--{}: {}", flag.names[0], flag.why)), "{name}")
                }
                fate => {
                    let remarks = remarks.unwrap_or_else(|why| panic!("--{name}: {why}"));
                    let [SettingRemark { warns, text }] = &remarks[..] else { panic!("--{name}: {remarks:?}") };
                    assert!(text.contains(flag.names[0]) && text.contains(flag.why), "{text}");
                    assert_eq!(*warns, fate == FlagHandling::Missing, "{text}");
                }
            }
        }
    }
}

#[test]
fn flags_with_one_reason_share_a_line() {
    let line = ["braid", "server", "--raft-read-timeout=1s", "--raft-write-timeout=9s", "--max-wals=1"].map(Into::into);
    let cli = parse_with(line, &Default::default()).unwrap();
    let texts: Vec<&str> = cli.command.process().unwrap().remarks.iter().map(|remark| remark.text.as_str()).collect();
    assert_eq!(texts.len(), 2);
    let shared = "ignored: --raft-read-timeout, --raft-write-timeout: ";
    assert!(texts.iter().any(|text| text.starts_with(shared)), "{texts:?}");
}

#[test]
fn what_is_switched_off_is_as_it_is() {
    for flag in
        ["--force-new-cluster=false", "--unsafe-no-fsync=0", "--enable-pprof=false", "--proxy=off", "--discovery="]
    {
        assert_eq!(start(flag), Ok(Vec::new()), "{flag}");
    }
}

#[test]
fn nonsense_is_refused_as_in_etcd() {
    for flag in ["--snapshot-count=many", "--pre-vote=maybe", "--raft-read-timeout=5"] {
        let why = start(flag).expect_err(flag);
        assert!(why.contains("must be "), "{why}");
    }
}
