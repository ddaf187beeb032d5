//! Reads files written by real versions of etcd (`proxy/tests/fixtures/make.sh`).

use std::fs;
use std::path::{Path, PathBuf};

use super::*;

fn fixture(name: &str) -> PathBuf {
    Path::new("../tests/fixtures").join(name)
}

/// The whole content of a file as text.
fn contents(saved: &EtcdSnapshot) -> (EtcdSnapshotSummary, Vec<String>) {
    let mut lines = Vec::new();
    let summary = saved.read(&mut |part| {
        for txn in part.txns {
            for RestoredChange { kv, sub, deleted } in txn.changes {
                let KeyValue { key, value, create_revision, version, lease, .. } = kv.expect("a key");
                let (key, value) = (String::from_utf8_lossy(&key), String::from_utf8_lossy(&value));
                let lease = if lease == 0 { "" } else { " with a lease" };
                lines.push(match deleted {
                    true => format!("@{}.{sub} delete {key}", txn.revision),
                    false => {
                        format!("@{}.{sub} put {key}={value} @{create_revision} v{version}{lease}", txn.revision)
                    }
                });
            }
        }
        lines.extend(part.leases.into_iter().map(|lease| format!("lease of {} s", lease.ttl)));
        lines.extend(part.users.into_iter().map(|change| match change.change {
            Some(Change::AddRole(add)) => format!("role {}", add.name),
            Some(Change::GrantPermission(grant)) => format!("{} may", grant.name),
            Some(Change::AddUser(add)) => {
                let no_password = add.options.is_some_and(|options| options.no_password);
                format!("user {}{}", add.name, if no_password { " without a password" } else { "" })
            }
            Some(Change::GrantRole(grant)) => format!("{} is {}", grant.user, grant.role),
            Some(Change::Enable(_)) => "on".to_owned(),
            other => panic!("{other:?}"),
        }));
        true
    });
    (summary.expect("a whole file"), lines)
}

#[test]
fn what_etcd_has_saved_is_read() {
    let expected = [
        "@5.0 put kept=two @3 v2",
        "@6.0 put gone=again @6 v1",
        "@7.0 put a=1 @7 v1",
        "@7.1 put b=2 @7 v1",
        "@7.2 delete kept",
        "@8.0 delete a",
        "@9.0 put leased=value @9 v1 with a lease",
        "@10.0 put leased=later @9 v2 with a lease",
        "lease of 3600 s",
        "role app",
        "app may",
        "role root",
        "user ann",
        "ann is app",
        "user cert without a password",
        "user root",
        "root is root",
        "on",
    ];
    for name in ["etcd-3.5.1.snapshot", "etcd-3.7.1.snapshot"] {
        let (summary, lines) = contents(&EtcdSnapshot::open(&fixture(name), false).expect(name));
        assert_eq!(lines, expected, "{name}");
        let whole = EtcdSnapshotSummary {
            revision: 10,
            compacted: 5,
            has_delete_at_compacted: false,
            changes: 8,
            leases: 1,
            users: 3,
        };
        assert_eq!(summary, whole, "{name}");
    }
}

#[test]
fn files_that_are_not_whole_are_refused_with_the_reason() {
    let whole = fs::read(fixture("etcd-3.7.1.snapshot")).expect("a fixture");
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("file");
    let refused = |bytes: &[u8], skip_hash: bool| {
        fs::write(&path, bytes).expect("it can be written");
        EtcdSnapshot::open(&path, skip_hash).map(drop).map_err(|why| why.to_string())
    };
    assert_eq!(refused(&whole, false), Ok(()));
    let database = &whole[..whole.len() - 32];
    assert!(refused(database, false).unwrap_err().contains("no hash at its end"));
    assert_eq!(refused(database, true), Ok(()), "as it lies in a data folder");
    assert!(refused(&whole[..whole.len() - 5_000], false).unwrap_err().contains("truncated"));
    assert!(refused(b"no database", false).unwrap_err().contains("not an etcd database"));
    assert!(refused(b"", true).unwrap_err().contains("not an etcd database"));
    assert_eq!(
        refused(&[0x1f, 0x8b, 8, 0], false).unwrap_err(),
        "it is compressed or archived (gzip): unpack it first"
    );
    let tar = [&[b'a'; 257][..], b"ustar\0", &[0; 1_000]].concat();
    assert_eq!(refused(&tar, true).unwrap_err(), "it is compressed or archived (tar): unpack it first");
    let mut damaged = whole.clone();
    let place = damaged.len() - 3_000;
    damaged[place] ^= 1;
    assert!(refused(&damaged, false).unwrap_err().contains("its hash is wrong"));
}
