//! Limits clients' connections so that the process does not run out of file descriptors.
//!
//! A database that cannot open a file ends the process, and clients tend to overload all servers alike. So there is a limit:
//!
//! 1. At the start, the process raises its limit of open files as far as it may. Services are started with a low one (1,024 in systemd) for
//!    the sake of old programs.
//! 2. The kernel gives each new file the lowest free number. If a connection gets a number in the reserved part, it is closed at once
//!    ([`DescriptorLimit`]). So numbers there are only used by our own files, however many clients connect.
//! 3. Half of the reserved part is for connections of other processes of the cluster.
//! 4. If the limit is high, more is reserved, so that large stores can keep their files open.

use braid_proxy::port::serve::descriptor_limit::{CLIENTS, DescriptorLimit};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

/// Maximum number of files reserved for the process. Databases hold up to 1,024 each, apart from [`for_large_stores`].
const KEPT_MAX: u64 = 4_096;
/// A lower limit leaves too little for clients and for databases.
const FEW: u64 = 4_096;

/// Connections of other processes of the cluster, and of browsers and monitoring.
pub static PEERS: DescriptorLimit = DescriptorLimit::all();

/// Raises the limit as far as the system allows, and divides it.
pub fn raise_and_divide() {
    let limit = raise();
    let DescriptorLimits { clients, peers } = DescriptorLimits::of(limit);
    CLIENTS.end_at(clients);
    PEERS.end_at(peers);
    if let Some(what) = low_limit_warning(limit, clients) {
        warn!(limit, "{what}");
    }
}

/// What suffers from a low limit, and how to raise it.
fn low_limit_warning(limit: u64, clients: u64) -> Option<String> {
    (limit < FEW).then(|| {
        format!(
            "the open file limit is low: clients are rejected above about {clients} connections, and reads slow \
             down beyond a few gigabytes of data because RocksDB cannot keep all files open; raise the limit \
             (LimitNOFILE= for a service, ulimit -n in a shell)"
        )
    })
}

pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// How many files the stores of a process may keep open together, beyond the 1,024 of any database. One store then has an eighth of
/// `limit`, but at most enough for some terabytes.
pub fn for_large_stores(limit: u64) -> u64 {
    (limit / 8).min(65_536).saturating_sub(1_024)
}

fn raise() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        warn!(%error, "cannot raise the open file limit");
    }
    limit()
}

/// The lowest numbers that connections do not get.
#[derive(Debug, PartialEq, Eq)]
struct DescriptorLimits {
    clients: u64,
    peers: u64,
}

impl DescriptorLimits {
    fn of(limit: u64) -> Self {
        let kept = (limit / 2).min(KEPT_MAX);
        let rest = limit - for_large_stores(limit);
        Self { clients: rest - kept, peers: rest - kept / 2 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn something_is_kept_of_every_limit() {
        for (limit, clients, peers) in
            [(256, 128, 192), (1_024, 512, 768), (8_192, 4_096, 6_144), (65_536, 54_272, 56_320)]
        {
            assert_eq!(DescriptorLimits::of(limit), DescriptorLimits { clients, peers }, "{limit}");
        }
        assert!(DescriptorLimits::of(u64::MAX).clients > u64::from(u32::MAX), "no limit at all");
    }

    #[test]
    fn a_low_limit_is_named_with_what_suffers_from_it() {
        let what = low_limit_warning(1_024, 512).expect("it is low");
        assert!(what.contains("512 connections") && what.contains("reads slow down"), "{what}");
        assert_eq!(low_limit_warning(FEW, 2_048), None);
    }

    #[test]
    fn the_limit_is_raised_as_far_as_it_goes() {
        assert_eq!(Some(raise()), getrlimit(Resource::Nofile).maximum.or(Some(u64::MAX)));
    }
}
