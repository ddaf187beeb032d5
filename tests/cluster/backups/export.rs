//! One tenant of a shared cluster is exported, inspected and restored.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::backups::etcd_snapshot::etcd_from;
use crate::backups::point_in_time::{branch, command, command_outcome, says};
use crate::harness::{TestCluster, wait_for};

const ROOT: &str = "--user=root:secret";

fn run(server: &Etcdctl, line: &str) -> Vec<String> {
    server.lines(&line.split(' ').collect::<Vec<_>>())
}

fn grant(server: &Etcdctl, ttl: &str) -> String {
    server.lines(&["lease", "grant", ttl])[0].split(' ').nth(1).expect("its id").to_owned()
}

/// Everything about the keys with `prefix` except their names.
fn versions(server: &Etcdctl, prefix: &str) -> Vec<Value> {
    let mut kvs = server.json(&["get", prefix, "--prefix"])["kvs"].as_array().expect("keys").clone();
    kvs.iter_mut().for_each(|kv| kv["key"] = Value::Null);
    kvs
}

#[test]
fn exported_tenant_runs_on_etcd_and_in_a_branch_with_nothing_of_other_tenants() {
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    let (dest, file) = (cluster.path("backup"), cluster.path("shop.db"));
    let (own, other) = (grant(&server, "3600"), grant(&server, "7200"));
    for line in ["put /shop/a 1", "put /shop/gone outdated", "put /shop/beats/1 stranger", "put /shop0 stranger"] {
        run(&server, line);
    }
    says(&mut command(&["backup", "create", &dest, "--endpoints", url]));
    for line in [
        "put /shop/a 2",
        "del /shop/gone",
        &format!("put /shop/lock v --lease {own}"),
        "put /shop/secret k8s:enc:aescbc:v1:key:data",
        &format!("put /mail/secret k8s:enc:aesgcm:v1:stranger --lease {other}"),
        "role add stranger",
        "user add root:secret",
        "user grant-role root root",
    ] {
        run(&server, line);
    }
    let (mut expected, newest) = (versions(&server, "/shop/"), server.revision_of("/mail/secret"));
    expected.remove(1);
    run(&server, "auth enable");
    says(&mut command(&["backup", "create", &dest, "--endpoints", url, ROOT]));

    let restore = |flags: &str, succeeds: bool, expected: &str| {
        let (done, output) = command_outcome(command(&["restore", &dest]).args(flags.split(' ')));
        assert!(done == succeeds && output.contains(expected), "{flags}: {output}");
    };
    for (flags, error) in [
        ("--prefix /mail/ --as /registry/", "/mail/secret is encrypted"),
        ("--prefix /shpo/", "no such keys"),
        ("--prefix=", "needs --yes"),
        (r"--from \x00", "needs --yes"),
        ("--prefix /mail/ --as /registry/ --except /mail/typo", "--except /mail/typo matches no key"),
    ] {
        restore(&format!("{flags} --to-file {file}"), false, error);
        let mut names = fs::read_dir(cluster.path("")).expect("a directory").flatten().map(|entry| entry.file_name());
        assert!(!names.any(|name| name == "shop.db" || name.to_string_lossy().starts_with("braid-export")), "{flags}");
    }
    let tenant = "--prefix /shop/ --as /registry/ --except /shop/beats/";
    restore(&format!("{tenant} --to-file {file}"), true, "wrote 3 keys and 1 lease");
    restore(&format!("--prefix /mail/ --to-file {file}"), false, "exists already");
    assert_eq!(fs::metadata(&file).expect("it is there").permissions().mode() & 0o777, 0o600);
    let content = String::from_utf8_lossy(&fs::read(&file).expect("it is there")).into_owned();
    assert!(["stranger", "outdated", "root"].iter().all(|word| !content.contains(word)));

    let must_have_the_tenant = |copy: &Etcdctl| {
        assert_eq!(versions(copy, ""), expected);
        assert_eq!(copy.get("/registry/a"), ["/registry/a", "2"]);
        assert_eq!(run(copy, "lease list")[1..], [own.as_str()]);
        assert!(run(copy, &format!("lease timetolive {own}"))[0].contains("TTL(3600s)"));
        assert!(run(copy, "user list").is_empty() && run(copy, "role list").is_empty());
        assert!(copy.error(&["get", "/registry/a", "--rev", &(newest - 1).to_string()], b"").contains("compacted"));
        copy.put("next", "v");
        assert!(copy.revision_of("next") > newest);
    };
    must_have_the_tenant(&etcd_from(&cluster, &file).1);
    branch(&[dest.as_str()].into_iter().chain(tenant.split(' ')).collect::<Vec<_>>(), &[], must_have_the_tenant);
    restore(
        &format!("--prefix /shop/ --bump-revision 100 --to-file {file}2"),
        true,
        &format!("at revision {}", newest + 100),
    );
}

#[test]
fn tenant_is_restored_to_a_while_ago_except_for_its_heartbeats() {
    let cluster = TestCluster::dev(&[]);
    let (server, url, dest) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str(), cluster.path("backup"));
    let braid = |args: &[&str]| says(command(args).args(["--endpoints", url]));
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
    for key in ["/shop/a", "/shop/b", "/shop/beats/1", "/shop/nodes/1"] {
        server.put(key, "old");
    }
    braid(&["backup", "create", &dest]);
    let saved = now() + 1;
    // Every time that the duration can mean must lie between the two backups.
    wait_for("the backup to age", || (now() > saved + 8).then_some(()));
    for key in ["/shop/a", "/shop/b", "/shop/c", "/shop/beats/1", "/shop/beats/2", "/shop/nodes/1"] {
        server.put(key, "new");
    }
    braid(&["backup", "create", &dest]);

    let flags = format!("--prefix /shop/ --at {}s --except /shop/beats/ --except /shop/nodes/", now() - saved);
    let restore = ["restore", &dest, "--delete", "--bump-revision=9"].into_iter().chain(flags.split(' '));
    let output = braid(&restore.collect::<Vec<_>>());
    assert!(output.contains("3 keys restored") && output.contains("implies --batch"), "{output}");
    assert_eq!(run(&server, "get /shop/ --prefix --print-value-only"), ["old", "old", "new", "new", "new"]);
    assert!(!output.contains("matches no key"), "{output}");
    assert_eq!(server.revision_of("/shop/a"), server.revision_of("/shop/b"));
}

#[test]
fn restore_of_a_tenant_does_not_read_another_tenants_write_loop() {
    let cluster = TestCluster::dev(&[]);
    let (server, url, dest) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str(), cluster.path("backup"));
    let braid = |args: &[&str]| command_outcome(command(args).args(["--endpoints", url]));
    server.put("/shop/first", "v");
    assert!(braid(&["backup", "create", &dest]).0);
    for number in 0..8 {
        server.put(&format!("/loop/{number}"), &"v".repeat(100_000));
        server.put(&format!("/shop/{number}"), "v");
    }
    assert!(braid(&["backup", "create", &dest]).0 && braid(&["backup", "verify", &dest]).0);
    let all = versions(&server, "");
    branch(&[&dest], &[], |copy| assert!(versions(copy, "") == all));
    run(&server, "del / --prefix");
    assert!(braid(&["restore", &dest, "--prefix", "/loop/"]).1.contains("8 keys restored"));

    // Only a command that reads the loop's file notices that it is damaged.
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files = entries(dest.clone().into()).flat_map(entries).flat_map(entries);
    let file = files.find(|file| file.to_string_lossy().contains("/changes-01-")).expect("the loop has a file");
    fs::write(&file, vec![0; fs::read(&file).expect("it is there").len()]).expect("room");
    assert!(!braid(&["restore", &dest, "--prefix", "/loop/"]).0);
    assert!(braid(&["restore", &dest, "--prefix", "/shop/"]).1.contains("9 keys restored"));
}
