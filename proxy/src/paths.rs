//! Every path that a port serves, and who may use it.
//!
//! The guards decide by this table ([`crate::port::request_filter`], [`crate::port::dispatch`]), so nothing is served over HTTP without a
//! row. Services check the rights of users themselves, because most rights depend on the keys in the request; tests compare each service
//! with its row.

use BrowserAccess::{Allowed, Opened, Own, Read, Rejected};
use PortKind::{Clients, Cluster, Metrics};
use RequiredAccess::{Administrator, Keys, Monitor, Nothing, OfCall, Root, User};

/// The ports, by the flags that set them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// `--listen-client-urls`.
    Clients,
    /// `--listen-peer-urls`.
    Cluster,
    /// `--listen-metrics-urls`.
    Metrics,
}

impl PortKind {
    /// The port of `flag`.
    pub fn of(flag: &str) -> Self {
        match flag {
            "--listen-client-urls" => Clients,
            "--listen-metrics-urls" => Metrics,
            _ => Cluster,
        }
    }
}

/// The web pages that may use a path. All other programs may use it as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrowserAccess {
    /// None: it is for gRPC.
    Rejected,
    /// This server's own.
    Own,
    /// This server's own, and those that `--cors` allows.
    Allowed,
    /// All may send requests, which change nothing. Only those that `--cors` allows can read the responses.
    Read,
    /// All may link to it; none can read it.
    Opened,
}

/// What a request needs once authentication is on. Peer ports know no users, and require the cluster's credential instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// No user.
    Nothing,
    /// Any user.
    User,
    /// A role with the keys in the request, or of its lease.
    Keys,
    /// The role `braid-admin` or `root`.
    Administrator,
    /// The role `braid-monitor`, or what the row of its service needs.
    Monitor,
    /// The role `root`.
    Root,
    /// The same as the gRPC call that it stands for.
    OfCall,
}

#[derive(Clone, Copy, Debug)]
pub struct PathRule {
    /// A path. If it ends with a slash, also everything below, except for paths with rows of their own.
    pub path: &'static str,
    /// The ports that serve it.
    pub ports: &'static [PortKind],
    /// The web pages that may use it.
    pub pages: BrowserAccess,
    /// What it needs on a client port.
    pub right: RequiredAccess,
}

const fn row(path: &'static str, ports: &'static [PortKind], pages: BrowserAccess, right: RequiredAccess) -> PathRule {
    PathRule { path, ports, pages, right }
}

const ALL: &[PortKind] = &[Clients, Cluster, Metrics];

pub const ROWS: &[PathRule] = &[
    row("/etcdserverpb.KV/", &[Clients], Rejected, Keys),
    row("/etcdserverpb.KV/Compact", &[Clients], Rejected, Root),
    row("/etcdserverpb.Watch/", &[Clients], Rejected, Keys),
    row("/etcdserverpb.Lease/", &[Clients], Rejected, Keys),
    row("/etcdserverpb.Lease/LeaseGrant", &[Clients], Rejected, User),
    row("/v3lockpb.Lock/", &[Clients], Rejected, Keys),
    row("/v3electionpb.Election/", &[Clients], Rejected, Keys),
    row("/etcdserverpb.Cluster/", &[Clients], Rejected, Root),
    row("/etcdserverpb.Cluster/MemberList", &[Clients], Rejected, User),
    row("/etcdserverpb.Maintenance/", &[Clients], Rejected, Root),
    row("/etcdserverpb.Maintenance/Status", &[Clients], Rejected, User),
    // Only to list alarms; to raise or disarm one takes root.
    row("/etcdserverpb.Maintenance/Alarm", &[Clients], Rejected, User),
    // Users can also query themselves and their roles.
    row("/etcdserverpb.Auth/", &[Clients], Rejected, Root),
    row("/etcdserverpb.Auth/Authenticate", &[Clients], Rejected, Nothing),
    row("/etcdserverpb.Auth/AuthStatus", &[Clients], Rejected, Nothing),
    row("/grpc.health.v1.Health/", &[Clients], Rejected, Nothing),
    row("/braid.Admin/", &[Clients, Cluster], Rejected, Administrator),
    row("/braid.Admin/Health", &[Clients, Cluster], Rejected, Monitor),
    row("/braid.Admin/Load", &[Clients, Cluster], Rejected, Monitor),
    // Users who neither administer nor monitor see only their own limit, and the quotas of prefixes that they may read.
    row("/braid.Admin/QuotaList", &[Clients, Cluster], Rejected, User),
    row("/braid.Admin/PeerCredential", &[Clients, Cluster], Rejected, Root),
    row("/braid.Inspect/", &[Clients], Rejected, Administrator),
    row("/braid.Bundle/", &[Clients, Cluster], Rejected, Root),
    row("/braid.Archival/", &[Clients], Rejected, Root),
    // Monitors learn the revisions without holding history, and read only sizes.
    row("/braid.Archival/KeepHistory", &[Clients], Rejected, Monitor),
    row("/braid.Archival/ReadVersions", &[Clients], Rejected, Monitor),
    row("/braid.Restoration/", &[Clients], Rejected, Root),
    row("/braid.Restoration/ReportRestore", &[Clients], Rejected, Keys),
    row("/braid.Raft/", &[Cluster], Rejected, Nothing),
    row("/braid.RegionStore/", &[Cluster], Rejected, Nothing),
    row("/braid.RegionWatch/", &[Cluster], Rejected, Nothing),
    row("/braid.Sequencer/", &[Cluster], Rejected, Nothing),
    row("/braid.Placement/", &[Cluster], Rejected, Nothing),
    row("/braid.Insight/", &[Cluster], Rejected, Nothing),
    row("/braid.BackupState/", &[Cluster], Rejected, Nothing),
    row("/braid.Comparison/", &[Cluster], Rejected, Nothing),
    row("/braid.Users/", &[Cluster], Rejected, Nothing),
    row("/braid.Members/", &[Cluster], Rejected, Nothing),
    row("/braid.Meeting/", &[Cluster], Rejected, Nothing),
    row("/braid.Credentials/", &[Cluster], Rejected, Nothing),
    row("/braid.AddressProof/", &[Cluster], Rejected, Nothing),
    row("/braid.Relay/", &[Cluster], Rejected, Nothing),
    row("/v3/", &[Clients], Allowed, OfCall),
    row("/v3beta/", &[Clients], Allowed, OfCall),
    row("/console/api/", &[Clients], Own, OfCall),
    row("/console", &[Clients], Opened, Nothing),
    row("/console/", &[Clients], Opened, Nothing),
    row("/version", &[Clients], Read, Nothing),
    row("/debug/vars", &[Clients], Read, Nothing),
    row("/health", ALL, Read, Nothing),
    row("/health/store", &[Cluster], Read, Nothing),
    row("/ready/store", &[Cluster], Read, Nothing),
    row("/livez", ALL, Read, Nothing),
    row("/livez/", ALL, Read, Nothing),
    row("/readyz", ALL, Read, Nothing),
    row("/readyz/", ALL, Read, Nothing),
    row("/metrics", ALL, Read, Nothing),
];

/// The row for a path on a port: the longest that covers it. `None` if the port does not serve it.
pub fn find(port: PortKind, path: &str) -> Option<&'static PathRule> {
    let covers = |row: &&PathRule| path == row.path || row.path.ends_with('/') && path.starts_with(row.path);
    ROWS.iter().filter(covers).max_by_key(|row| row.path.len()).filter(|row| row.ports.contains(&port))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes each row.
    const MANUAL: &str = include_str!("../../docs/operations/ports.md");

    #[test]
    fn the_longest_row_counts() {
        let right = |path| find(Clients, path).map(|row| row.right);
        assert_eq!(right("/etcdserverpb.KV/Put"), Some(Keys));
        assert_eq!(right("/etcdserverpb.KV/Compact"), Some(Root));
        assert_eq!(right("/console/api/StoreList"), Some(OfCall));
        assert_eq!(right("/console/main.js"), Some(Nothing));
        for path in ["/", "/etcdserverpb.KV", "/healthy", "/versions", "/favicon.ico", "/braid.Raft/Stream"] {
            assert_eq!(right(path), None, "{path}");
        }
        assert!(find(Cluster, "/braid.Raft/Stream").is_some() && find(Cluster, "/version").is_none());
        for path in ["/health/store", "/ready/store"] {
            assert!(find(Cluster, path).is_some() && find(Clients, path).is_none(), "{path}");
        }
    }

    #[test]
    fn the_manual_has_every_row() {
        for PathRule { path, ports, pages, right } in ROWS {
            let port = |port: &PortKind| match port {
                Clients => "client",
                Cluster => "peer",
                Metrics => "metrics",
            };
            let pages = match pages {
                Rejected => "none",
                Own => "own",
                Allowed => "own, `--cors`",
                Read => "all, `--cors` reads",
                Opened => "links",
            };
            let right = match right {
                Nothing => "",
                User => "any user",
                Keys => "the keys",
                Administrator => "`braid-admin`",
                Monitor => "also `braid-monitor`",
                Root => "`root`",
                OfCall => "as over gRPC",
            };
            let ports = ports.iter().map(port).collect::<Vec<_>>().join(", ");
            let line = format!("| `{path}` | {ports} | {pages} | {right} |").replace("|  |", "| |");
            assert!(MANUAL.lines().any(|have| have == line), "docs/operations/ports.md lacks: {line}");
        }
    }
}
