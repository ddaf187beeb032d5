//! Every path that a port serves, and who may use it.
//!
//! The guards decide by this table ([`crate::port::guard`], [`crate::port::front`]), so nothing is served over HTTP without a row. Services check the
//! rights of users themselves, because most rights depend on the keys in the request; tests compare each service with its row.

use Pages::{Allowed, Opened, Own, Read, Refused};
use Port::{Clients, Cluster, Metrics};
use Right::{Administrator, Keys, Nothing, OfCall, Root, User};

/// The ports, by the flags that set them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// `--listen-client-urls`.
    Clients,
    /// `--listen-peer-urls`.
    Cluster,
    /// `--listen-metrics-urls`.
    Metrics,
}

impl Port {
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
pub enum Pages {
    /// None: it is for gRPC.
    Refused,
    /// This server's own.
    Own,
    /// This server's own, and those that `--cors` allows.
    Allowed,
    /// All may send requests, which change nothing. Only those that `--cors` allows can read the responses.
    Read,
    /// All may link to it; none can read it.
    Opened,
}

/// What a request needs once authentication is on. Between the processes of a cluster there are no users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// No user.
    Nothing,
    /// Any user.
    User,
    /// A role with the keys in the request, or of its lease.
    Keys,
    /// The role `braid-admin` or `root`.
    Administrator,
    /// The role `root`.
    Root,
    /// The same as the gRPC call that it stands for.
    OfCall,
}

#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// A path. If it ends with a slash, also everything below, except for paths with rows of their own.
    pub path: &'static str,
    /// The ports that serve it.
    pub ports: &'static [Port],
    /// The web pages that may use it.
    pub pages: Pages,
    /// What it needs on a client port.
    pub right: Right,
}

const fn row(path: &'static str, ports: &'static [Port], pages: Pages, right: Right) -> Row {
    Row { path, ports, pages, right }
}

const ALL: &[Port] = &[Clients, Cluster, Metrics];

pub const ROWS: &[Row] = &[
    row("/etcdserverpb.KV/", &[Clients], Refused, Keys),
    row("/etcdserverpb.KV/Compact", &[Clients], Refused, Root),
    row("/etcdserverpb.Watch/", &[Clients], Refused, Keys),
    row("/etcdserverpb.Lease/", &[Clients], Refused, Keys),
    row("/etcdserverpb.Lease/LeaseGrant", &[Clients], Refused, User),
    row("/v3lockpb.Lock/", &[Clients], Refused, Keys),
    row("/v3electionpb.Election/", &[Clients], Refused, Keys),
    row("/etcdserverpb.Cluster/", &[Clients], Refused, Root),
    row("/etcdserverpb.Cluster/MemberList", &[Clients], Refused, User),
    row("/etcdserverpb.Maintenance/", &[Clients], Refused, Root),
    row("/etcdserverpb.Maintenance/Status", &[Clients], Refused, User),
    // Only to list alarms; to raise or disarm one takes root.
    row("/etcdserverpb.Maintenance/Alarm", &[Clients], Refused, User),
    // Users can also query themselves and their roles.
    row("/etcdserverpb.Auth/", &[Clients], Refused, Root),
    row("/etcdserverpb.Auth/Authenticate", &[Clients], Refused, Nothing),
    row("/etcdserverpb.Auth/AuthStatus", &[Clients], Refused, Nothing),
    row("/grpc.health.v1.Health/", &[Clients], Refused, Nothing),
    row("/braid.Admin/", &[Clients, Cluster], Refused, Administrator),
    row("/braid.Inspect/", &[Clients], Refused, Administrator),
    row("/braid.Bundle/", &[Clients, Cluster], Refused, Root),
    row("/braid.Archival/", &[Clients], Refused, Root),
    row("/braid.Restoration/", &[Clients], Refused, Root),
    row("/braid.Restoration/ReportRestore", &[Clients], Refused, Keys),
    row("/braid.Raft/", &[Cluster], Refused, Nothing),
    row("/braid.RegionStore/", &[Cluster], Refused, Nothing),
    row("/braid.RegionWatch/", &[Cluster], Refused, Nothing),
    row("/braid.Sequencer/", &[Cluster], Refused, Nothing),
    row("/braid.Placement/", &[Cluster], Refused, Nothing),
    row("/braid.Insight/", &[Cluster], Refused, Nothing),
    row("/braid.BackupState/", &[Cluster], Refused, Nothing),
    row("/braid.Comparison/", &[Cluster], Refused, Nothing),
    row("/braid.Users/", &[Cluster], Refused, Nothing),
    row("/braid.Members/", &[Cluster], Refused, Nothing),
    row("/braid.Meeting/", &[Cluster], Refused, Nothing),
    row("/braid.Relay/", &[Cluster], Refused, Nothing),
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
pub fn find(port: Port, path: &str) -> Option<&'static Row> {
    let covers = |row: &&Row| path == row.path || row.path.ends_with('/') && path.starts_with(row.path);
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
        for Row { path, ports, pages, right } in ROWS {
            let port = |port: &Port| match port {
                Clients => "client",
                Cluster => "peer",
                Metrics => "metrics",
            };
            let pages = match pages {
                Refused => "none",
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
                Root => "`root`",
                OfCall => "as over gRPC",
            };
            let ports = ports.iter().map(port).collect::<Vec<_>>().join(", ");
            let line = format!("| `{path}` | {ports} | {pages} | {right} |").replace("|  |", "| |");
            assert!(MANUAL.lines().any(|have| have == line), "docs/operations/ports.md lacks: {line}");
        }
    }
}
