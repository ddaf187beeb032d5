//! Finds out from its name which part of a braid server a thread belongs to.
//!
//! The proxy, the requests of the store and the services of placement share the threads of one tokio runtime, so they cannot be
//! distinguished from outside. Raft, apply and RocksDB have threads of their own.

use std::collections::BTreeMap;

/// The roles in the order of a table's columns.
pub const ROLES: [&str; 6] = ["proxy and services", "raft", "log", "apply", "RocksDB", "other"];

/// The role of a group of threads (`CpuTimes::groups`).
pub fn role(group: &str) -> &'static str {
    match group {
        "tokio-rt-worker" => "proxy and services",
        "raft" | "raft-helper" | "raft-snapshot" => "raft",
        "log-gc" | "re-metrics" | "re-purge" => "log",
        "apply" => "apply",
        "compaction" | "spill" => "RocksDB",
        _ if group.starts_with("rocksdb") => "RocksDB",
        _ => "other",
    }
}

/// Adds up the values by role.
pub fn by_role(groups: &BTreeMap<String, f64>) -> BTreeMap<&'static str, f64> {
    let mut roles = BTreeMap::new();
    for (group, time) in groups {
        *roles.entry(role(group)).or_default() += time;
    }
    roles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_thread_has_one_of_the_roles() {
        for group in ["tokio-rt-worker", "raft", "raft-helper", "log-gc", "apply", "rocksdb:low", "compaction", "etcd"]
        {
            assert!(ROLES.contains(&role(group)), "{group}");
        }
        let groups =
            BTreeMap::from([("raft".to_owned(), 2.0), ("raft-helper".to_owned(), 3.0), ("etcd".to_owned(), 7.0)]);
        assert_eq!(by_role(&groups), BTreeMap::from([("raft", 5.0), ("other", 7.0)]));
    }
}
