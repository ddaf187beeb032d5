//! Sorts the flags of a role under headings for `--help`. The structs of flags follow the code that reads them, which is no order for people.

use clap::{Arg, Command};

/// These come first, in this order.
const FIRST: [&str; 6] = ["name", "data-dir", "config-file", "stores", "regions", "split-keys"];

/// The headings in their order. A flag belongs to the one with the longest word that is part of its name.
const HEADINGS: [(&str, &[&str]); 10] = [
    ("Addresses", &["listen-", "advertise-", "placement-endpoints", "socket-"]),
    ("Cluster", &["initial-", "new-cluster", "replicas", "labels", "heartbeat", "election", "reconfig", "learners"]),
    ("Data", &["quota", "compact", "corrupt-check", "feature-gates"]),
    ("Clients", &["max-", "grpc", "progress", "cors", "whitelist", "admission"]),
    ("Users", &["auth-token", "bcrypt", "peer-credential"]),
    ("TLS", &["tls", "tls-m", "cert", "key-", "ca-", "crl", "cipher"]),
    ("Peer TLS", &["peer-"]),
    ("Logging and diagnostics", &["log-", "audit-", "warning", "slow-", "record-requests"]),
    ("Discovery", &["discovery-"]),
    ("Tuning", &["raft-log"]),
];

/// Orders the flags of `role`. clap shows headings in the order of their first flags, and a flag that is changed moves to the end.
pub fn sort(role: Command) -> Command {
    let mut flags: Vec<_> = role.get_arguments().map(|arg| (place(arg), arg.get_id().clone())).collect();
    flags.sort_by_key(|(place, _)| *place);
    flags.into_iter().enumerate().fold(role, |role, (order, (place, id))| {
        role.mut_arg(id, |arg| match place.checked_sub(FIRST.len()) {
            Some(heading) => arg.display_order(order).help_heading(HEADINGS[heading].0),
            None => arg.display_order(order),
        })
    })
}

/// The position of a flag in [`FIRST`], or behind those that of its heading. The last heading takes all other flags.
fn place(arg: &Arg) -> usize {
    let flag = arg.get_long().unwrap_or_default();
    let longest = |at: &usize| HEADINGS[*at].1.iter().filter(|word| flag.contains(**word)).map(|word| word.len()).max();
    let heading = (0..HEADINGS.len()).max_by_key(longest).expect("there are headings");
    FIRST.iter().position(|first| *first == flag).unwrap_or(FIRST.len() + heading)
}

#[cfg(test)]
mod tests {
    use crate::args::{ParseExit, parse};

    #[test]
    fn the_name_comes_first_and_the_rest_under_headings() {
        let Err(ParseExit::Text(help)) = parse(["braid", "server", "-h"].map(Into::into)) else { panic!("no help") };
        assert!(help.contains("Options:\n      --name "), "{help}");
        for (flag, heading) in [
            ("initial-advertise-peer-urls", "Addresses:"),
            ("max-learners", "Cluster:"),
            ("tls-max-version", "TLS:"),
            ("peer-cert-file", "Peer TLS:"),
            ("discovery-cert", "Discovery:"),
            ("raft-log-keep-bytes", "Tuning:"),
            ("worker-threads", "Tuning:"),
        ] {
            let (before, _) = help.split_once(&format!("\n      --{flag} <")).expect("it is listed");
            assert_eq!(before.lines().rfind(|line| line.starts_with(char::is_uppercase)), Some(heading), "{flag}");
        }
    }
}
