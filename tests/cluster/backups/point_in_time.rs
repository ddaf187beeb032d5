//! braid's own backups: any moment of the past comes back, as clients were told of it.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_control::pb::FollowedRequest;
use braid_control::pb::archival_client::ArchivalClient;
use braid_loadtest::client::EndpointAddress;
use braid_loadtest::process::{ChildProcess, ProcessSpec};
use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use braid_proto::pb::FollowingBackup;
use braid_scripts::rng::TestRng;
use etcd_client::Client;
use parking_lot::Mutex;
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::counted;
use crate::harness::clients;
use crate::harness::mock_s3::{BucketFaults, Encryption, KEY_ID, MockBucket};
use crate::harness::{TestCluster, acquire_permit, braid, cases, free_url, http_get, spec, stop, texts, wait_for};

/// What was acknowledged: revision, and the number of the round that both keys of a pair were put with.
pub type Acked = Arc<Mutex<BTreeMap<i64, (usize, String)>>>;

/// Pairs of keys.
const PAIRS: usize = 7;

/// Variables that would lead commands elsewhere begin so.
pub const HIDDEN: [&str; 7] = ["BRAID_", "ETCD", "AWS_", "http", "HTTP", "all_", "ALL_"];

/// Removes the variables that would lead a command elsewhere.
pub fn clear_env(command: &mut Command) {
    for (name, _) in std::env::vars().filter(|(name, _)| HIDDEN.iter().any(|prefix| name.starts_with(prefix))) {
        command.env_remove(name);
    }
}

/// A command line of braid's whose requests go nowhere but to where it is told.
pub fn command(args: &[&str]) -> Command {
    let mut command = braid();
    clear_env(&mut command);
    command.args(args);
    command
}

/// Whether the command has done it, and what it said.
pub fn command_outcome(command: &mut Command) -> (bool, String) {
    let output = clients::output(command, b"");
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&said).into_owned())
}

/// What the command says; it must succeed.
pub fn says(command: &mut Command) -> String {
    let (done, said) = command_outcome(command);
    assert!(done, "{command:?}: {said}");
    said
}

/// Puts pairs of keys that lie in different regions, for as long as it is there.
pub async fn write(endpoint: EndpointAddress, acked: Acked) {
    for client in 0.. {
        let Ok(mut connected) = endpoint.connect().await else { continue };
        for round in 0.. {
            let (pair, value) = (round % PAIRS, format!("{client}.{round}"));
            let puts = ["a", "z"].map(|prefix| put_op(format!("{prefix}/{pair}"), &value, 0));
            let txn = TxnRequest { success: puts.into(), ..TxnRequest::default() };
            let Ok(answer) = connected.txn(txn).await else { break };
            acked.lock().insert(answer.into_inner().header.expect("a header").revision, (pair, value));
        }
    }
}

/// A put in a transaction. The lease 0 means none.
pub fn put_op(key: String, value: &str, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.into(), value: value.to_owned().into(), lease, ..PutRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// The newest revision of each backup in `dest`, the oldest first.
fn ends(dest: &str) -> Vec<i64> {
    let listed = says(&mut command(&["backup", "list", "--simple", dest]));
    listed.lines().map(|line| line.split('\t').nth(3).expect("its revision").parse().expect("a number")).collect()
}

/// What `braid restore MOMENT` restores, served by a command of its own until it goes.
pub fn branch(moment: &[&str], env: &[(String, String)], check: impl FnOnce(&Etcdctl)) {
    let (folder, url) = (tempfile::tempdir().expect("a temporary folder"), free_url());
    let at = format!("--branch={url}");
    let args = [&["restore", &at][..], moment].concat();
    let spec = ProcessSpec { env: env.to_vec(), ..spec(folder.path(), "branch", texts(&args)) };
    let mut process = ChildProcess::start(spec).expect("it starts");
    wait_for("the branch to be served", || {
        crate::harness::must_run(&mut process);
        process.log_tail(100).contains("until Ctrl-C").then_some(())
    });
    check(&Etcdctl::at(&url));
}

/// Everything that was acknowledged up to `revision` is in `found`, nothing that came later, and no half transaction.
pub fn must_match_acked(found: &Value, acked: &BTreeMap<i64, (usize, String)>, revision: i64) {
    let all = found["kvs"].as_array().expect("keys");
    assert_eq!(all.len(), 2 * PAIRS, "@{revision}");
    for pair in 0..PAIRS {
        let (one, other) = (&all[pair], &all[PAIRS + pair]);
        let parts = |kv: &Value| ["mod_revision", "value", "version"].map(|part| kv[part].clone());
        assert_eq!(parts(one), parts(other), "a transaction puts both keys of pair {pair}");
        let made = one["mod_revision"].as_i64().expect("a revision");
        let told = acked.range(..=revision).rev().find(|(_, (of, _))| *of == pair);
        let (told, (_, value)) = told.expect("every pair was put");
        // A put whose client heard nothing may have been done.
        assert!(
            made == *told || made > *told && made <= revision && !acked.contains_key(&made),
            "@{made}, told @{told}"
        );
        if made == *told {
            assert_eq!(one["value"], STANDARD.encode(value), "pair {pair} @{made}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_moment_of_the_past_comes_back_as_clients_were_told() {
    let dest = tempfile::tempdir().expect("a temporary folder");
    let dest = dest.path().display().to_string();
    let acked = Acked::default();
    {
        let mut cluster = TestCluster::split(1, 3, 1, &["--initial-split-keys", "m"], &[]);
        let endpoints = cluster.endpoints.join(",");
        let writer = tokio::spawn(write(cluster.security.app().address(&endpoints), Arc::clone(&acked)));
        for fault in ["none", "kill", "compaction"] {
            let begun = acked.lock().len();
            wait_for("the load to run", || (acked.lock().len() > begun + 40).then_some(()));
            let before = *acked.lock().keys().last().expect("it has run");
            std::thread::scope(|scope| {
                let args = ["backup", "create", &dest, "--endpoints", &endpoints];
                let create = scope.spawn(move || says(&mut command(&args)));
                match fault {
                    "kill" => cluster.process("store-2").kill().expect("it can be killed"),
                    // Older than the last backup: what it needs stays.
                    "compaction" => _ = Etcdctl::of(&cluster).lines(&["compaction", &(ends(&dest)[0]).to_string()]),
                    _ => {}
                }
                create.join().expect("it is made");
            });
            assert!(*ends(&dest).last().expect("a backup") >= before, "what was acknowledged before is in it");
        }
        writer.abort();
    }
    let verified = says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
    assert_eq!(verified.matches("the keys have the same hash as in the cluster").count(), 1, "{verified}");
    assert_eq!(verified.matches("all checksums match").count(), 2, "{verified}");

    let (acked, ends, _turn) = (acked.lock().clone(), ends(&dest), acquire_permit());
    assert_eq!(ends.len(), 3);
    let between = *acked.range(..ends[2]).next_back().expect("the load ran").0 - 5;
    for revision in [ends[0], ends[1], between, ends[2]] {
        branch(&[&dest, "--revision", &revision.to_string()], &[], |server| {
            let found = server.json(&["get", "", "--from-key"]);
            assert_eq!(found["header"]["revision"].as_i64(), Some(revision));
            must_match_acked(&found, &acked, revision);
        });
    }
}

#[test]
fn settings_come_back_with_the_keys() {
    let dest = tempfile::tempdir().expect("a temporary folder");
    let dest = dest.path().display().to_string();
    {
        let cluster = TestCluster::dev(&[]);
        // The first is valid beside the second only.
        let set = ["scheduler", "set", "merge-keys=500000", "split-keys=4000000"];
        assert!(cluster.admin_output(&set).status.success());
        Etcdctl::of(&cluster).put("a", "1");
        says(&mut command(&["backup", "create", "--no-hash", &dest, "--endpoints", &cluster.endpoints[0]]));
    }
    let cluster = TestCluster::dev(&[]);
    let restored = says(&mut command(&["restore", &dest, "--endpoints", &cluster.endpoints[0]]));
    assert!(!restored.contains("does not accept"), "{restored}");
    let settings = String::from_utf8(cluster.admin_output(&["scheduler", "settings"]).stdout).expect("text");
    for (name, value) in [("merge-keys ", " 500000 "), ("split-keys ", " 4000000 ")] {
        assert!(settings.lines().any(|line| line.starts_with(name) && line.contains(value)), "{settings}");
    }
}

/// What tells the command where the bucket is, and who asks.
pub fn bucket_at(url: String) -> Vec<(String, String)> {
    let settings =
        [("ENDPOINT_URL", &url[..]), ("ACCESS_KEY_ID", KEY_ID), ("SECRET_ACCESS_KEY", "secret"), ("REGION", "here")];
    // A bucket without TLS needs no trusted CA.
    let no_cas = [("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "/dev/null")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    settings.into_iter().map(|(name, value)| (format!("AWS_{name}"), value.to_owned())).chain(no_cas).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_holds_what_a_cluster_was_with_its_users_and_leases() {
    let bucket = MockBucket::default();
    let env = bucket_at(bucket.serve().await);
    let dest = "s3://backups/of/braid";
    // Not every library can read such names.
    ["of/braid/logs//2026", "of/braid//2026"].into_iter().for_each(|name| bucket.add(name));
    let (values, lease) = {
        let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
        let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
        let run = |args: &[&str]| {
            let common = ["backup", "--endpoints", &url, "--user", "root:secret"];
            command_outcome(command(&[&common, args].concat()).envs(env.iter().cloned()))
        };
        // Larger than what is sent at once, and nothing that can be packed.
        let values: Vec<String> = (0..24).map(|key| noise(key, 600_000)).collect();
        for (key, value) in values.iter().enumerate() {
            server.lines_with(&["put", &format!("large/{key:02}")], value);
        }
        let granted = server.lines(&["lease", "grant", "3600"]);
        let lease = granted[0].split(' ').nth(1).expect("its id").to_owned();
        server.lines(&["put", "leased", "value", "--lease", &lease]);
        server.lines(&["user", "add", "root:secret"]);
        server.lines(&["user", "grant-role", "root", "root"]);
        server.lines(&["auth", "enable"]);
        let (done, said) = run(&["create", dest]);
        assert!(done && said.contains("everything, up to revision 26"), "{said}");
        server.lines(&["--user=root:secret", "del", "large/00"]);
        let (done, said) = run(&["create", dest]);
        assert!(done && said.contains("changes since the last backup, up to revision 27: 1 change in "), "{said}");
        let (done, said) = run(&["create", dest]);
        assert!(done && said.contains("nothing has changed"), "{said}");
        let (done, said) = run(&["verify", "--level", "hash", dest]);
        assert!(done && said.matches("the keys have the same hash as in the cluster").count() == 1, "{said}");
        assert!(said.contains("1 change, all checksums match"), "{said}");
        assert!(bucket.names().iter().all(|name| name.starts_with("of/braid/")), "{:?}", bucket.names());
        (values, lease)
    };
    let _turn = acquire_permit();
    branch(&[dest, "--revision", "27"], &env, |server| {
        assert!(server.error(&["get", "leased"], b"").contains("user name is empty"));
        let get = |key: &str| server.lines(&["--user=root:secret", "get", key, "--print-value-only"]);
        assert_eq!(get("large/00"), Vec::<String>::new());
        assert_eq!(get("large/23"), [values[23].clone()]);
        assert!(server.lines(&["--user=root:secret", "lease", "list"]).contains(&lease));
        assert_eq!(
            server.lines(&["--user=root:secret", "get", "large/00", "--rev=26", "--print-value-only"]),
            [values[0].clone()]
        );
    });
    let file = bucket.names().into_iter().find(|name| name.contains("keys-00")).expect("a file with keys");
    bucket.damage(&file);
    let cluster = TestCluster::dev(&[]);
    let restore = ["restore", dest, "--endpoints", &cluster.endpoints[0]];
    let (done, said) = command_outcome(command(&restore).envs(env.iter().cloned()));
    assert!(!done && said.contains("it is damaged"), "{said}");
    Etcdctl::of(&cluster).put("still", "usable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_use_server_side_encryption() {
    const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
    let cluster = TestCluster::dev(&[]);
    // Compressed, that is still more than one part of an upload.
    let value = noise(1, 1_000_000);
    for key in 0..18 {
        Etcdctl::of(&cluster).lines_with(&["put", &key.to_string()], &value);
    }
    for (kind, variable, encryption) in [
        ("aws:kms", "AWS_SSE_KMS_KEY_ID", Encryption::Kms(KEY)),
        ("sse-c", "AWS_SSE_CUSTOMER_KEY_BASE64", Encryption::CustomerKey(KEY)),
    ] {
        let bucket = MockBucket::default();
        bucket.set_faults(BucketFaults { requires: Some(encryption), is_locked: true, ..BucketFaults::default() });
        let mut env = bucket_at(bucket.serve().await);
        let create = ["backup", "create", "s3://backups", "--endpoints", &cluster.endpoints[0]];
        assert!(!command_outcome(command(&create).envs(env.clone())).0, "the bucket accepts unencrypted files");
        env.extend(
            [("AWS_SERVER_SIDE_ENCRYPTION", kind), (variable, KEY)].map(|(name, value)| (name.into(), value.into())),
        );
        says(command(&create).envs(env.clone()));
        branch(&["s3://backups"], &env, |server| assert!(server.get("17")[1] == value));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefixes_are_restored_into_a_cluster_in_use() {
    let cluster = TestCluster::dev(&[]);
    cases!(
        keys_that_somebody_holds_now_stay_when_a_prefix_comes_back(&cluster),
        prefix_restore_tells_values_with_the_same_crc_apart(&cluster).await
    );
}

async fn prefix_restore_tells_values_with_the_same_crc_apart(cluster: &TestCluster) {
    // Each ends with its own CRC-32C.
    let (old, new) = (b"a\x30\x43\xd0\xc1", b"b\xc4\xb0\x80\xd2");
    let (url, dest) = (&cluster.endpoints[0], cluster.path("same-crc"));
    let mut client = Client::connect([url], None).await.expect("a connection");
    client.put("k", old, None).await.expect("a put");
    says(&mut command(&["backup", "create", &dest, "--endpoints", url]));
    client.put("k", new, None).await.expect("a put");
    says(&mut command(&["restore", &dest, "--endpoints", url, "--prefix", "k"]));
    assert_eq!(client.get("k", None).await.expect("a get").kvs()[0].value(), old);
}

/// Released versions have written these, with the same changes.
#[test]
fn backups_of_every_format_verify_and_restore() {
    let _turn = acquire_permit();
    for (format, hashes) in [(1, 2), (2, 1)] {
        let dest = format!("src/tools/backup/archive/tests/format-{format}");
        let verified = says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
        assert_eq!(verified.matches("the same hash as in the cluster").count(), hashes, "{verified}");
        branch(&[&dest], &[], |server| {
            assert_eq!(server.lines(&["get", "", "--from-key"]), ["leased", "value", "z", "3", "zz", "last"]);
            assert_eq!(server.lines(&["get", "", "--from-key", "--rev=4"]), ["gone", "soon", "kept", "two"]);
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_get_into_a_bucket_with_faults_and_leave_nothing_unseen() {
    let bucket = MockBucket::default();
    let env = bucket_at(bucket.serve().await);
    let cluster = TestCluster::dev(&[]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
    // Packed, that is still more than one part of an upload.
    for key in 0..30 {
        server.lines_with(&["put", &format!("large/{key:02}")], &noise(key, 600_000));
    }
    let backup = |args: &[&str]| {
        let all = [&["backup", "--endpoints", &url][..], args].concat();
        command_outcome(command(&all).envs(env.iter().cloned()))
    };

    bucket.set_faults(BucketFaults { refuses_parts: true, ..BucketFaults::default() });
    let (done, why) = backup(&["create", "s3://backups/refused"]);
    assert!(!done && why.contains("cannot write s3://backups/refused"), "{why}");
    assert_eq!(bucket.uploads(), Vec::<String>::new(), "nobody sees them, and they are paid for");

    let busy_for = Some(Duration::from_secs(8));
    bucket.set_faults(BucketFaults { busy_for, is_locked: true, loses_answers: true, ..BucketFaults::default() });
    let (done, said) = backup(&["create", "s3://backups/taken"]);
    assert!(done && said.contains("everything, up to revision 31: 30 changes"), "{said}");
    let (done, said) = backup(&["verify", "--level", "hash", "s3://backups/taken"]);
    assert!(done, "{said}");
}

/// Text without a pattern, always the same of one seed.
pub fn noise(seed: u64, length: usize) -> String {
    TestRng::new(seed).text(length)
}

/// What the leader was taking when its store died has no known end, and is sent once more.
#[test]
fn a_store_that_leads_dies_while_the_cluster_is_filled() {
    const KEYS: u64 = 40_000;
    let entry = |key| (format!("k/{key:06}").into(), noise(key, 1_000).into());
    let dest = tempfile::tempdir().expect("a temporary folder");
    braid_loadtest::backup::write(dest.path(), KEYS, entry).expect("it is written");
    let mut cluster = TestCluster::split(1, 3, 1, &[], &[]);
    let leader = wait_for("the region to have a leader", || {
        cluster.admin(&["region", "list"])["regions"][0]["leader_store"].as_u64()
    });
    let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
    let store = stores.iter().find(|store| store["id"].as_u64() == Some(leader)).expect("it is listed");
    let address = store["peer_addr"].as_str().expect("an address").to_owned();
    let leads = |name: &&str| cluster.metrics_of(name).ends_with(&address);
    let name = ["store-1", "store-2", "store-3"].into_iter().find(leads).expect("a process of the cluster");

    let metrics = cluster.metrics_of(name);
    let taken = || counted(&metrics, "braid_raft_applied_entries_total");
    let before = taken().expect("it serves metrics");
    std::thread::scope(|scope| {
        let (dest, endpoint) = (dest.path().display().to_string(), cluster.endpoints[0].clone());
        let restore = scope.spawn(move || says(&mut command(&["restore", &dest, "--endpoints", &endpoint])));
        wait_for("the store to take some of it", || taken().filter(|taken| *taken >= before + 3.0));
        assert!(!restore.is_finished());
        cluster.process(name).kill().expect("it can be killed");
        let said = restore.join().expect("it ends");
        assert!(said.contains(&format!("restored {KEYS} changes, ")), "{said}");
    });
    let server = Etcdctl::of(&cluster);
    let found = server.json(&["get", "k/", "--prefix", "--limit", "1"]);
    assert_eq!(found["count"].as_u64(), Some(KEYS));
    for key in [0, KEYS / 2, KEYS - 1] {
        assert_eq!(server.lines(&["get", &format!("k/{key:06}"), "--print-value-only"]), [noise(key, 1_000)]);
    }
}

#[test]
fn a_backup_goes_on_where_it_was_broken_off_and_a_prefix_comes_back_into_a_cluster_in_use() {
    let cluster = TestCluster::dev(&["--initial-split-keys", "b,c,d,e,f,g,h"]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
    let dest = cluster.path("backups");
    for (seed, key) in (0..).zip(["app/one", "app/three", "app/two", "b", "c", "d", "e", "f", "g", "h"]) {
        server.lines_with(&["put", key], &noise(seed, 100_000));
    }
    let good = server.get("app/one")[1].clone();

    // Ends between two parts.
    let create = ["backup", "create", &dest, "--endpoints", &url];
    let slowly = spec(Path::new(&cluster.path("")), "create", texts(&[&create[..], &["--rate", "100KB"]].concat()));
    let mut slowly = ChildProcess::start(slowly).expect("it starts");
    wait_for("a part to be written", || files(&dest).iter().any(|file| file.ends_with(".done")).then_some(()));
    slowly.kill().expect("it can be killed");
    assert!(!files(&dest).iter().any(|file| file.ends_with("manifest")), "it has ended before that");
    let (done, refused) = command_outcome(&mut command(&["restore", &dest, "--endpoints", &url]));
    assert!(!done && refused.contains("there is no complete backup here (incomplete: 1)"), "{refused}");
    server.put("app/one", "bad");
    let again = says(&mut command(&create));
    assert!(again.contains("continuing") && again.contains("everything, up to revision 11: 10 changes"), "{again}");
    let verified = says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
    assert!(verified.contains("the keys have the same hash as in the cluster"), "{verified}");
    assert_eq!(
        files(&dest).iter().filter(|file| file.contains("alive-")).count(),
        1,
        "only the killed one's sign is left"
    );

    let is_open = |file: &String| std::fs::metadata(file).expect("it is there").permissions().mode() & 0o077 != 0;
    assert_eq!(files(&dest).into_iter().find(is_open), None, "other users can read it");

    server.lines(&["del", "app/two"]);
    server.put("app/new", "bad");
    says(&mut command(&create));
    let prefix = ["restore", &dest, "--endpoints", &url, "--prefix", "app/", "--revision", "11"];
    let shown = says(&mut command(&[&prefix[..], &["--dry-run"]].concat()));
    assert!(shown.contains("~ app/one\n+ app/two\n- app/new\n"), "{shown}");
    assert_eq!(server.get("app/one"), ["app/one", "bad"], "nothing has changed");
    // Without a terminal, it needs no --yes.
    let restored = says(&mut command(&[&prefix[..], &["--delete"]].concat()));
    assert!(restored.contains("warning: about to put 2 keys and delete 1. This cluster is in use"), "{restored}");
    assert_eq!(server.get("app/one"), ["app/one", &good]);
    assert_eq!(server.lines(&["get", "app/", "--prefix", "--keys-only"]).concat(), "app/oneapp/threeapp/two");

    // Somebody who follows makes one backup longer, and not one each second.
    let pages = free_url();
    let follow = ["backup", "follow", &dest, "--endpoints", &url, "--every", "1s", "--listen-metrics-urls", &pages];
    let mut follow =
        ChildProcess::start(spec(Path::new(&cluster.path("")), "follow", texts(&follow))).expect("it starts");
    let before = ends(&dest).len();
    for round in 0..3 {
        server.put("followed", &round.to_string());
        let revision = server.revision_of("followed");
        wait_for("it to be backed up", || (*ends(&dest).last()? >= revision).then_some(()));
    }
    let newest = format!("braid_backup_revision {}\n", ends(&dest).last().expect("one"));
    wait_for("the metric to say so", || http_get(&pages, "/metrics").ok()?.1.contains(&newest).then_some(()));
    assert!(stop(&mut follow).success() && ends(&dest).len() <= before + 2, "{:?}", ends(&dest));
    says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
    // The cluster misses every backup that stays behind, also one that was stopped, until it is forgotten.
    for place in [&dest[..], "elsewhere"] {
        tell_that_it_is_behind(&url, place);
    }
    let health = || String::from_utf8(cluster.admin_output(&["health"]).stdout).expect("text");
    wait_for("health to miss the other backup", || {
        health().contains("the backup in \"elsewhere\" is 10 min behind").then_some(())
    });
    assert!(health().contains(&format!("the backup in {dest:?} is 10 min behind")), "{}", health());
    says(&mut command(&["backup", "forget", &dest, "--endpoints", &url]));
    assert!(!health().contains(&dest), "{}", health());

    // Nothing comes after the oldest one that is kept but what needs it.
    says(&mut command(&["backup", "create", "--full", &dest, "--endpoints", &url]));
    let pruned = says(&mut command(&["backup", "prune", &dest]));
    let has_deleted = pruned.contains("was deleted, 1 kept") || pruned.contains("were deleted, 1 kept");
    assert!(has_deleted && ends(&dest).len() == 1, "{pruned}");
}

#[test]
fn a_cluster_that_compacts_while_everything_is_backed_up_is_followed() {
    let cluster = TestCluster::dev(&["--initial-split-keys", "b,c,d,e,f,g,h"]);
    let (server, url, dest) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone(), cluster.path("backups"));
    for (seed, key) in (0..).zip(["a", "b", "c", "d", "e", "f", "g", "h"]) {
        server.lines_with(&["put", key], &noise(seed, 100_000));
    }
    let follow = ["backup", "follow", &dest, "--endpoints", &url, "--every", "1s", "--rate", "100KB"];
    let mut follow =
        ChildProcess::start(spec(Path::new(&cluster.path("")), "follow", texts(&follow))).expect("it starts");
    // Everything takes eight seconds.
    wait_for("the full backup to begin", || files(&dest).iter().any(|file| file.contains("begun")).then_some(()));
    // Compacted again and again, also in the moment in which the watch takes over.
    wait_for("a second backup", || {
        server.put("small", "more");
        server.lines(&["compaction", &server.revision_of("small").to_string()]);
        (files(&dest).iter().filter(|file| file.ends_with("manifest")).count() > 1).then_some(())
    });
    let revision = server.revision_of("small");
    wait_for("the last put to be backed up", || (*ends(&dest).last()? >= revision).then_some(()));
    wait_for("a progress line", || follow.log_tail(20).contains(&format!("(saved revision {revision} ")).then_some(()));
    assert!(stop(&mut follow).success());
    let full = says(&mut command(&["backup", "list", &dest])).matches("  full\n").count();
    assert_eq!(full, 1, "one was enough");
    says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
}

#[test]
fn an_empty_cluster_does_not_take_the_place_of_the_lost_one() {
    let dest = tempfile::tempdir().expect("a temporary folder");
    let dest = dest.path().display().to_string();
    {
        let cluster = TestCluster::dev(&[]);
        Etcdctl::of(&cluster).put("a", "1");
        says(&mut command(&["backup", "create", &dest, "--endpoints", &cluster.endpoints[0]]));
    }
    let lost = std::fs::read_dir(&dest).expect("a folder").next().expect("a cluster").expect("readable").file_name();
    let lost = lost.into_string().expect("text");
    let cluster = TestCluster::dev(&[]);
    let url = &cluster.endpoints[0];
    // As cron and a service do it while somebody reads the manual.
    for hourly in [&["backup", "create"][..], &["backup", "follow"]] {
        let (done, refused) = command_outcome(&mut command(&[hourly, &[&dest, "--endpoints", url]].concat()));
        assert!(!done && refused.contains("is empty, and the backups here belong to another cluster"), "{refused}");
    }
    says(&mut command(&["backup", "create", "--full", &dest, "--endpoints", url]));
    let (done, refused) = command_outcome(&mut command(&["restore", &dest, "--endpoints", url]));
    assert!(!done && refused.contains("backups of 2 clusters") && refused.contains(&lost), "{refused}");
    says(&mut command(&["restore", &dest, "--endpoints", url, "--cluster", &lost]));
    assert_eq!(Etcdctl::of(&cluster).get("a"), ["a", "1"]);

    // It is empty again, at a high revision.
    Etcdctl::of(&cluster).lines(&["del", "a"]);
    let elsewhere = tempfile::tempdir().expect("a temporary folder");
    std::fs::rename(Path::new(&dest).join(&lost), elsewhere.path().join(&lost)).expect("it can be moved");
    let elsewhere = elsewhere.path().display().to_string();
    let (done, refused) = command_outcome(&mut command(&["backup", "create", &elsewhere, "--endpoints", url]));
    assert!(!done && refused.contains("is empty, and the backups here belong to another cluster"), "{refused}");
}

fn keys_that_somebody_holds_now_stay_when_a_prefix_comes_back(cluster: &TestCluster) {
    let (server, url, dest) = (Etcdctl::of(cluster), cluster.endpoints[0].clone(), cluster.path("backups"));
    server.put("svc/config", "old");
    server.put("svc/leader", "none");
    says(&mut command(&["backup", "create", &dest, "--endpoints", &url]));
    let granted = server.lines(&["lease", "grant", "3600"]);
    let lease = granted[0].split(' ').nth(1).expect("its id");
    for key in ["svc/leader", "svc/instance-7"] {
        server.lines(&["put", key, "alive", "--lease", lease]);
    }
    server.put("svc/config", "new");
    server.put("svc/more", "new");
    let restored =
        says(&mut command(&["restore", &dest, "--endpoints", &url, "--prefix", "svc/", "--delete", "--yes"]));
    assert!(restored.contains("skipped 2 with a lease") && restored.contains("2 keys restored"), "{restored}");
    assert!(!restored.contains("warning"), "{restored}");
    let found = server.lines(&["get", "svc/", "--prefix"]);
    assert_eq!(found, ["svc/config", "old", "svc/instance-7", "alive", "svc/leader", "alive"]);
    let held = server.lines(&["lease", "timetolive", lease, "--keys"]);
    assert!(held[0].contains("svc/leader") && held[0].contains("svc/instance-7"), "{held:?}");
}

/// Says that a backup has followed the cluster until ten minutes ago.
fn tell_that_it_is_behind(url: &str, place: &str) {
    let backup = Some(FollowingBackup { place: place.to_owned(), behind_ms: 600_000, ..FollowingBackup::default() });
    let told = async {
        let mut client = ArchivalClient::connect(url.to_owned()).await.expect("a connection");
        client.followed(FollowedRequest { backup }).await.expect("an answer")
    };
    tokio::runtime::Runtime::new().expect("a runtime").block_on(told);
}

/// All files under a directory.
pub fn files(dest: &str) -> Vec<String> {
    let entries = std::fs::read_dir(dest).into_iter().flatten().filter_map(Result::ok).map(|entry| entry.path());
    let below = |path: PathBuf| {
        if path.is_dir() { files(&path.display().to_string()) } else { vec![path.display().to_string()] }
    };
    entries.flat_map(below).collect()
}
