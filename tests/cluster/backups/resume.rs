//! Interrupted backups and restores continue where they were.

use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};

use braid_control::admin::HELD_HISTORY;
use braid_loadtest::process::ChildProcess;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::backups::closed::wait_until_probed;
use crate::backups::point_in_time::{command, command_outcome, files, noise, says};
use crate::faults::kill::counted;
use crate::harness::{TestCluster, spec, texts, wait_for};

const MB: u64 = 1_000_000;

fn start(cluster: &TestCluster, args: &[&str]) -> ChildProcess {
    ChildProcess::start(spec(Path::new(&cluster.path("")), "command", texts(args))).expect("it starts")
}

fn hash_at(server: &Etcdctl, revision: i64) -> Value {
    let hash = server.json(&["endpoint", "hashkv", "--rev", &revision.to_string()])[0]["HashKV"]["hash"].take();
    assert!(hash.is_number(), "{hash}");
    hash
}

/// Kills a backup once it has written a file with this in its name. Returns that file.
fn interrupt_backup(cluster: &TestCluster, dest: &str, name: &str) -> String {
    let mut slow = start(cluster, &["backup", "create", dest, "--endpoints", &cluster.endpoints[0], "--rate", "300KB"]);
    let file = wait_for(name, || files(dest).into_iter().find(|file| file.contains(name) && !file.contains('#')));
    slow.kill().expect("it can be killed");
    // Otherwise the next run waits for ten seconds whether this one is alive.
    for alive in files(dest).iter().filter(|file| file.contains("alive-")) {
        std::fs::remove_file(alive).expect("it is there");
    }
    file
}

#[test]
fn backup_is_not_resumed_with_parts_of_another_history() {
    let cluster = TestCluster::dev(&["--initial-split-keys", "b"]);
    let (server, dest) = (Etcdctl::of(&cluster), cluster.path("backups"));
    server.put("a", "1");
    (0..9).for_each(|key| _ = server.lines_with(&["put", &format!("b{key}")], &noise(key, 1_000_000)));
    let path = interrupt_backup(&cluster, &dest, ".done");
    let mut record: Value = serde_json::from_slice(&std::fs::read(&path).expect("it is there")).expect("JSON");
    record["crc"] = 1.into();
    std::fs::write(&path, record.to_string()).expect("there is room");
    server.put("a", "2");
    let output = says(&mut command(&["backup", "create", &dest, "--endpoints", &cluster.endpoints[0]]));
    assert!(output.contains("cannot be resumed"), "{output}");
    says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
}

#[test]
fn restored_history_with_gaps_is_not_backed_up_incrementally() {
    let cluster = TestCluster::dev(&[]);
    let (url, dest) = (&cluster.endpoints[0], cluster.path("backups"));
    says(&mut command(&["backup", "create", &dest, "--endpoints", url]));
    says(&mut command(&[
        "restore",
        "src/tools/backup/archive/tests/format-2",
        "--mark-compacted",
        "--bump-revision",
        "10",
        "--endpoints",
        url,
    ]));
    let output = says(&mut command(&["backup", "create", &dest, "--endpoints", url]));
    assert!(output.contains(": everything, up to"), "{output}");
}

#[test]
fn backup_resumes_after_a_compaction_unless_that_was_physical() {
    let cluster = TestCluster::dev(&["--initial-split-keys", "b"]);
    let (server, url) = (Etcdctl::of(&cluster), &cluster.endpoints[0]);
    for is_physical in [false, true] {
        server.put("a", "old");
        server.lines_with(&["put", "b"], &noise(1, 1_000_000));
        server.lines_with(&["put", "c"], &noise(2, 1_000_000));
        let (hash, dest) = (hash_at(&server, 0), cluster.path(&format!("backups-{is_physical}")));
        let create = ["backup", "create", &dest, "--endpoints", url];
        interrupt_backup(&cluster, &dest, "begun-");
        server.lines(&["del", "b"]);
        server.put("a", "new");
        let newest = server.revision_of("a").to_string();
        server.lines(&["compaction", &newest, &format!("--physical={is_physical}")]);

        let health = String::from_utf8(cluster.admin_output(&["health", "--output", "json"]).stdout).expect("text");
        let output = says(&mut command(&create));
        assert_eq!(output.contains("cannot be resumed"), is_physical, "{output}");
        assert_eq!(output.matches(": everything, up to").count(), 1, "{output}");
        assert!(output.contains(&format!("up to revision {newest}")), "{output}");
        if !is_physical {
            assert!(health.contains("history_held"), "{health}");
            let manifest = files(&dest).into_iter().find(|file| file.ends_with("-full/manifest")).expect("a manifest");
            assert!(std::fs::read_to_string(manifest).expect("text").contains(&format!("\"hash\": {hash},")));
        }
        assert!(says(&mut command(&["backup", "verify", "--level", "hash", &dest])).contains("the same hash"));
    }
}

#[test]
fn region_that_starts_at_the_first_possible_key_repeats_no_keys() {
    let cluster = TestCluster::dev(&[]);
    let (server, dest) = (Etcdctl::of(&cluster), cluster.path("backups"));
    server.put("a", "1");
    let split = cluster.admin_output(&["region", "split", "\\x00"]);
    assert!(split.status.success(), "{split:?}");
    server.put("b", "2");
    let output = says(&mut command(&["backup", "create", &dest, "--endpoints", &cluster.endpoints[0]]));
    assert!(output.contains(": 2 changes in"), "{output}");
    says(&mut command(&["backup", "verify", "--level", "hash", &dest]));
}

#[test]
fn verify_resumes_at_a_file_and_reports_what_it_skips() {
    const FIXTURE: &str = "src/tools/backup/archive/tests/format-2";
    const FULL: &str = "f73c49d8ae82a701/20270101T194834Z-7-full";
    let dir = tempfile::tempdir().expect("a temporary directory");
    let dest = dir.path().display().to_string();
    for file in files(FIXTURE) {
        let (mut bytes, copy) = (std::fs::read(&file).expect("it is there"), file.replace(FIXTURE, &dest));
        bytes[30] ^= u8::from(file.contains("keys-00"));
        std::fs::create_dir_all(Path::new(&copy).parent().expect("a directory")).expect("there is room");
        std::fs::write(copy, bytes).expect("there is room");
    }
    for (level, position, succeeds, expected) in [
        ("checksums", format!("{FULL}/keys-00-2ffdb54a"), false, "NOT WHOLE"),
        ("checksums", format!("{FULL}/keys-01-2ffdb54a"), true, "-full: 1 file skipped, not verified"),
        ("checksums", format!("{FULL}/unknown"), false, "NOT WHOLE"),
        ("hash", format!("{FULL}/keys-01-2ffdb54a"), false, "NOT WHOLE"),
        ("hash", FULL.replace("34Z-7-full", "35Z-10-after-7"), true, "1 earlier backup skipped, not verified"),
        ("hash", FULL.replace("-7-", "-11-"), false, "there is no backup at or after"),
        ("hash", "keys-01".to_owned(), false, "expected a position"),
    ] {
        let (done, output) =
            command_outcome(&mut command(&["backup", "verify", &dest, "--level", level, "--resume-from", &position]));
        assert!(done == succeeds && output.contains(expected), "{level} from {position}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watching_held_history_needs_root() {
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let server = Etcdctl::of(&cluster);
    server.lines(&["user", "add", "root:secret"]);
    server.lines(&["user", "grant-role", "root", "root"]);
    server.lines(&["auth", "enable"]);
    let mut request = tonic::Request::new(futures::stream::pending());
    request.metadata_mut().insert(HELD_HISTORY, "true".parse().expect("ASCII"));
    let mut client = WatchClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    assert_eq!(
        client.watch(request).await.expect_err("it has no user").message(),
        braid_proto::error::USER_EMPTY.message
    );
}

/// An endpoint that relays one connection to `url`, and fails for good after `bytes_max` from its client. The thread returns how many it got.
fn failing_endpoint(url: &str, bytes_max: u64) -> (String, JoinHandle<u64>) {
    let (port, target) = (TcpListener::bind("127.0.0.1:0").expect("a free port"), url.replace("http://", ""));
    let url = format!("http://{}", port.local_addr().expect("an address"));
    let relay = thread::spawn(move || {
        let (client, server) = (port.accept().expect("a client").0, TcpStream::connect(target).expect("a server"));
        drop(port);
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &server, &mut &client));
            let mut limited = (&client).take(bytes_max);
            _ = io::copy(&mut limited, &mut &server);
            _ = (client.shutdown(Shutdown::Both), server.shutdown(Shutdown::Both));
            bytes_max - limited.limit()
        })
    });
    (url, relay)
}

#[test]
fn restore_resumes_after_restarts_of_the_command_and_the_server() {
    let old = TestCluster::dev(&[]);
    let (server, dest) = (Etcdctl::of(&old), old.path("backups"));
    let lease = server.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("its id").to_owned();
    let mut hashes = Vec::new();
    // A full backup of 3.6 MB, which is sent compressed, and an incremental one of 20 MB.
    for (keys, leased, bytes) in [(36, "a", 100_000), (20, "z", MB as usize)] {
        (0..keys).for_each(|key| _ = server.lines_with(&["put", &format!("k{:02}", key / 2)], &noise(key, bytes)));
        server.lines(&["del", "k03"]);
        server.lines(&["put", leased, "1", "--lease", &lease]);
        hashes.push((server.revision_of(leased), hash_at(&server, 0)));
        says(&mut command(&["backup", "create", &dest, "--endpoints", &old.endpoints[0]]));
    }

    let mut new = TestCluster::dev(&["--initial-split-keys", "k07,y"]);
    let (server, url) = (Etcdctl::of(&new), new.endpoints[0].clone());
    let restore = ["restore", &dest, "--bump-revision", "0", "--endpoints"];
    // The first run ends in the full backup, and the second one in the increment.
    for bytes_max in [3 * MB, 20 * MB] {
        let (endpoint, relay) = failing_endpoint(&url, bytes_max);
        let mut interrupted = start(&new, &[&restore[..], &[&endpoint]].concat());
        assert_eq!(relay.join().expect("it ends"), bytes_max, "{}", interrupted.log_tail(20));
        interrupted.kill().expect("it can be killed");
    }
    new.process("dev").kill().expect("it can be killed");
    new.process("dev").restart().expect("it starts again");
    wait_until_probed(&server);
    assert!(server.error(&["put", "b", "1"], b"").contains("a restore was not completed"));
    let (done, output) = command_outcome(command(&restore).args([&url, "--revision", "5"]));
    assert!(!done && output.contains(&format!("resume it with \"--revision {}", hashes[1].0)), "{output}");
    let (done, output) = command_outcome(&mut command(&["restore", &dest, "--endpoints", &url]));
    assert!(!done && output.contains("--mark-compacted=false"), "{output}");

    let ((failing, first), (working, second)) = (failing_endpoint(&url, 3 * MB), failing_endpoint(&url, 100 * MB));
    let output = says(command(&restore).arg(format!("{working},{failing}")));
    assert!(output.contains("resuming") && output.contains("restored 60 changes, 1 lease"), "{output}");
    assert_eq!(first.join().expect("it ends"), 3 * MB);
    assert!(second.join().expect("it ends") < 20 * MB, "it has started again");
    for (revision, hash) in hashes {
        assert_eq!(hash_at(&server, revision), hash, "@{revision}");
    }
    server.lines(&["lease", "revoke", &lease]);
    assert!(server.get("a").is_empty() && server.get("z").is_empty(), "the keys end with their lease");
    assert!(says(command(&restore).arg(&url)).contains("was restored already"));
    let (done, output) = command_outcome(command(&restore).args([&url, "--revision", "5"]));
    assert!(!done && output.contains("this cluster is in use"), "{output}");
}

#[test]
fn restore_sends_a_full_backup_without_decompressing_it() {
    let old = TestCluster::dev(&[]);
    let (server, dest, value) = (Etcdctl::of(&old), old.path("backups"), "v".repeat(MB as usize));
    (0..12).for_each(|key| _ = server.lines_with(&["put", &format!("k{key:02}")], &value));
    says(&mut command(&["backup", "create", &dest, "--endpoints", &old.endpoints[0]]));

    let new = TestCluster::dev(&["--initial-split-keys", "k03,k03x,k08"]);
    let (endpoint, relay) = failing_endpoint(&new.endpoints[0], 100 * MB);
    says(&mut command(&["restore", &dest, "--endpoints", &endpoint]));
    let sent = relay.join().expect("it ends");
    assert!(sent < MB, "{sent} bytes");
    assert_eq!(hash_at(&Etcdctl::of(&new), 0), hash_at(&server, 0));
}

#[test]
fn restore_writes_large_files_and_a_history_that_exceeds_a_request() {
    let old = TestCluster::dev(&[]);
    let (server, dest) = (Etcdctl::of(&old), old.path("backups"));
    let (mut keys, mut hashes) = ((0..24).map(|key| format!("a{key:02}")).collect::<Vec<_>>(), Vec::new());
    keys.extend(["long"; 30].into_iter().chain(["z"]).map(str::to_owned));
    for (number, key) in (0..).zip(&keys) {
        server.lines_with(&["put", key], &noise(number, MB as usize));
        if number % 9 == 0 {
            hashes.push((server.revision_of(key), hash_at(&server, 0)));
        }
    }
    says(&mut command(&["backup", "create", &dest, "--endpoints", &old.endpoints[0]]));

    for keeps_history in [true, false] {
        let new = TestCluster::dev(&["--request-memory-bytes", "1GiB"]);
        let bump = if keeps_history { "0" } else { "10" };
        says(&mut command(&["restore", &dest, "--bump-revision", bump, "--endpoints", &new.endpoints[0]]));
        let restored = Etcdctl::of(&new);
        assert_eq!(hash_at(&restored, 0), hash_at(&server, 0));
        for (revision, hash) in hashes.iter().filter(|_| keeps_history) {
            assert_eq!(hash_at(&restored, *revision), *hash, "@{revision}");
        }
        let tables =
            files(&new.path("")).into_iter().filter(|file| Path::new(file).extension() == Some("sst".as_ref()));
        let sizes: Vec<u64> = tables.filter_map(|file| Some(std::fs::metadata(file).ok()?.len())).collect();
        assert!(sizes.iter().any(|bytes| *bytes >= 16 << 20), "{sizes:?}");
    }
}

#[test]
fn restore_compacts_on_the_way() {
    let old = TestCluster::dev(&[]);
    let (server, dest, value) = (Etcdctl::of(&old), old.path("backups"), "v".repeat(MB as usize));
    let create = ["backup", "create", &dest, "--endpoints", &old.endpoints[0]];
    server.put("k00", "old");
    server.put("deleted", "old");
    says(&mut command(&create));
    // More than one window.
    (0..36).for_each(|key| _ = server.lines_with(&["put", &format!("k{key:02}")], &value));
    server.put("k01", "new");
    server.lines(&["del", "deleted"]);
    says(&mut command(&create));

    let new = TestCluster::dev(&[]);
    says(&mut command(&["restore", &dest, "--endpoints", &new.endpoints[0]]));
    assert_eq!(hash_at(&Etcdctl::of(&new), 0), hash_at(&server, 0));
    assert_eq!(counted(&new.endpoints[0], "braid_compactions_total"), Some(2.0));
}
