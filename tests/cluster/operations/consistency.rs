//! Replicas hold the same: one hash from every endpoint, whatever has become of regions, leaders and disks; and one
//! damaged value on one store is found and the store named.

use std::sync::Arc;

use braid_loadtest::client::EndpointAddress;
use braid_loadtest::judges::durability::KeyLayout;
use braid_loadtest::writer::{SteadyWriter, WriterPlan};
use braid_placement_client::PlacementClient;
use braid_proto::key::user_key;
use braid_proto::pb::AwaitDroppedRequest;
use rocksdb::{DB, IteratorMode, Options};
use serde_json::Value;

use crate::api::etcdctl::{Etcdctl, is_late};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::aged_database::{TINY_LEVELS, age, check_replicas, compare_replicas};
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, stop, wait_for};

mod background;

/// One key for each of eight regions.
const KEYS: [&str; 8] = ["!one", "/two", ":three", "Ffour", "Qfive", "^six", "iseven", "~eight"];

/// Each ends in the little-endian CRC-32C of the rest, so no CRC-32C tells them apart.
pub const SAME_CRC: [&str; 2] = ["record 0640 LITW", "record 0768 ArjX"];

/// Puts, overwrites, deletes, and transactions over several regions; always the same.
fn fill(etcdctl: &Etcdctl) {
    for round in 0..3 {
        KEYS.iter().for_each(|key| etcdctl.put(key, &format!("{key} {round}")));
    }
    etcdctl.lines_with(&["txn"], "\nput Qfive both\nput ~eight both\ndel :three\n\n\n");
    etcdctl.lines(&["del", "F", "R"]);
    etcdctl.put("Qfive", "again");
}

/// What one endpoint answers: its hash, its compact revision, the newest revision.
type Hash = (u64, i64, i64);

fn hashes(etcdctl: &Etcdctl, revision: i64) -> Vec<Hash> {
    hashes_with(etcdctl, &[&format!("--rev={revision}")])
}

fn hashes_with(etcdctl: &Etcdctl, flags: &[&str]) -> Vec<Hash> {
    let response = etcdctl.json(&[&["endpoint", "hashkv"], flags].concat());
    let of = |endpoint: &Value| {
        let hash = &endpoint["HashKV"];
        Some((hash["hash"].as_u64()?, hash["compact_revision"].as_i64()?, hash["header"]["revision"].as_i64()?))
    };
    response.as_array().expect("a list").iter().map(|endpoint| of(endpoint).expect("a hash")).collect()
}

/// The one hash that all `endpoints` answer.
fn hash_of_all(etcdctl: &Etcdctl, endpoints: usize, revision: i64) -> Hash {
    let all = hashes(etcdctl, revision);
    assert_eq!(all.len(), endpoints, "{all:?}");
    assert!(all.iter().all(|hash| *hash == all[0]), "@{revision}: {all:?}");
    all[0]
}

#[test]
fn every_endpoint_has_one_hash_through_splits_leader_changes_restarts_and_compaction() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4", TINY_LEVELS]);
    wait_fully_replicated(&cluster, 4);
    age(&cluster);
    let etcdctl = Etcdctl::of(&cluster);
    fill(&etcdctl);
    let then = etcdctl.revision_of("Qfive");
    let (hash, compacted, newest) = hash_of_all(&etcdctl, 3, 0);
    assert_eq!((compacted, newest), (-1, then), "nothing was ever compacted");
    // As operators ask: whoever is in the member list, once all three are.
    let listed = wait_for("all endpoints in the member list", || {
        let listed = hashes_with(&etcdctl, &["--cluster"]);
        (listed.len() == 3).then_some(listed)
    });
    assert_eq!(listed, [(hash, -1, then); 3]);
    let same = |what: &str| assert_eq!(hash_of_all(&etcdctl, 3, then).0, hash, "after {what}");
    same("nothing");

    for key in ["Q", "~eight"] {
        cluster.admin(&["region", "split", "--key", key]);
        same("a split");
    }
    for target in ["n1", "n2", "n3"] {
        for region in regions(&cluster) {
            wait_for("a leader to move", || {
                let order = ["region", "transfer-leader", &region.to_string(), "--to", target];
                cluster.admin_output(&order).status.success().then_some(())
            });
        }
        same("changes of leaders");
    }
    KEYS.iter().for_each(|key| etcdctl.put(key, "later"));
    same("more writes");
    assert_ne!(hash_of_all(&etcdctl, 3, 0).0, hash, "what was written counts");
    cluster.process("n2").kill().expect("it can be killed");
    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
    same("a restart");

    let future = etcdctl.error(&["endpoint", "hashkv", "--rev=1000000"], b"");
    assert!(future.contains("etcdserver: mvcc: required revision is a future revision"), "{future}");

    // The window of what is hashed begins at the boundary, whatever is dropped from the disks when.
    let boundary = then - 4;
    etcdctl.lines(&["compaction", &boundary.to_string()]);
    let (kept, compacted, _) = hash_of_all(&etcdctl, 3, then);
    assert_eq!(compacted, boundary);
    drop_history(&mut cluster, boundary);
    assert_eq!(hash_of_all(&etcdctl, 3, then).0, kept, "after history was dropped");
    let gone = etcdctl.error(&["endpoint", "hashkv", &format!("--rev={}", boundary - 1)], b"");
    assert!(gone.contains("etcdserver: mvcc: required revision has been compacted"), "{gone}");

    assert_eq!(regions(&cluster).len(), 6);
    compare_replicas(&cluster);
}

fn regions(cluster: &TestCluster) -> Vec<u64> {
    let list = cluster.admin(&["region", "list"]);
    list["regions"].as_array().expect("a list").iter().filter_map(|region| region["id"].as_u64()).collect()
}

/// Waits until every store has dropped what lies below `boundary`.
fn drop_history(cluster: &mut TestCluster, boundary: i64) {
    let members = ["n1", "n2", "n3"].map(|name| cluster.metrics_of(name).replace("http://", ""));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let placement = PlacementClient::new(members.to_vec());
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        let dropped = placement.await_dropped(AwaitDroppedRequest { revision: boundary }, deadline).await;
        dropped.expect("every store drops its history in time");
    });
}

#[test]
fn one_history_has_one_hash_however_it_is_cut_into_regions() {
    let hash = |flags: &[&str]| {
        let cluster = TestCluster::dev(flags);
        let etcdctl = Etcdctl::of(&cluster);
        fill(&etcdctl);
        hash_of_all(&etcdctl, 1, 0)
    };
    let one = hash(&["--stores", "1"]);
    assert_eq!(hash(&["--stores", "3", "--regions", "8"]), one);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_compared_at_one_moment_while_clients_write() {
    let cluster = TestCluster::servers(&["--initial-regions", "8", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 8);
    let endpoints: Vec<EndpointAddress> =
        cluster.endpoints.iter().map(|url| url.parse().expect("a URL of ours")).collect();
    let prefixes = KEYS.iter().map(|key| format!("{key}/")).collect();
    let layout = KeyLayout { prefixes, keys: 160, value_bytes: 100 };
    let mut writer = SteadyWriter::start(WriterPlan { clients: 8, layout, ..WriterPlan::new(endpoints) })
        .await
        .expect("the load starts");
    writer.acked_more(100, WAIT_TIMEOUT).await.expect("the load runs");

    // Also dropped by a failure, which would otherwise wait for the other thread for ever.
    let checking = Arc::new(());
    let checks = Arc::downgrade(&checking);
    std::thread::scope(|scope| {
        let spread = scope.spawn(|| {
            let etcdctl = Etcdctl::of(&cluster);
            // A busy machine may be late with one or the other; nothing else may go wrong.
            let is_done = |args: &[&str], input: &str| {
                let output = etcdctl.output(args, input.as_bytes());
                let error = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success() || is_late(&error), "etcdctl {args:?}: {error}");
                output.status.success()
            };
            let mut txns = 0;
            while checks.strong_count() > 0 {
                txns += u32::from(is_done(&["txn"], &format!("\nput !x {txns}\nput Qx {txns}\nput ~x {txns}\n\n\n")));
                is_done(&["del", "!x", "~y"], "");
            }
            txns
        });
        let mut revisions = Vec::new();
        for _ in 0..5 {
            // On a busy machine a replica may be too late, but it never differs.
            let check = wait_for("every replica to be compared", || {
                let check = cluster.admin_output(&["region", "check", "--output", "json", "--command-timeout", "60"]);
                let check: Value = serde_json::from_slice(&check.stdout).ok()?;
                assert!(check["regions"].as_array()?.iter().all(|region| region["verdict"] != "different"), "{check}");
                (check["same"] == true).then_some(check)
            });
            let regions = check["regions"].as_array().expect("a list").clone();
            assert_eq!(regions.len(), 8);
            revisions.extend(regions.iter().filter_map(|region| region["revision"].as_i64()));
        }
        drop(checking);
        assert!(spread.join().expect("transactions succeed") > 0);
        assert!(revisions.iter().max() > revisions.iter().min(), "there were writes meanwhile");
    });
    writer.stop().await.expect("the cluster can be read");
}

#[test]
fn a_region_of_several_pieces_has_the_hash_of_the_whole() {
    let cluster = TestCluster::servers(&["--initial-regions", "1", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 1);
    let (etcdctl, value) = (Etcdctl::of(&cluster), "v".repeat(1 << 20));
    for key in KEYS {
        etcdctl.lines_with(&["put", key], &value);
    }
    let hash = format!("{:08x}", hash_of_all(&etcdctl, 3, 0).0);
    let check = cluster.admin_output(&["region", "check"]);
    assert!(check.status.success(), "{check:?}");
    assert_eq!(String::from_utf8_lossy(&check.stdout).matches(&hash).count(), 3, "{check:?}");
    assert!(String::from_utf8_lossy(&check.stderr).contains("1 of 1 region compared"), "{check:?}");
}

/// Opens the database of a store that does not run.
fn database_of(store: &str) -> DB {
    let path = format!("{store}/store/kv");
    let mut options = Options::default();
    options.set_disable_auto_compactions(true);
    let families = DB::list_cf(&options, &path).expect("a database");
    DB::open_cf(&options, &path, families).expect("nobody else has it open")
}

/// Changes one byte of the live value of `key` in a store that does not run.
fn damage(store: &str, key: &str) {
    edit_record(store, key, |record| *record.last_mut().expect("a record") ^= 0x20);
}

fn edit_record(store: &str, key: &str, edit: impl FnOnce(&mut Vec<u8>)) {
    let db = database_of(store);
    let latest = db.cf_handle("latest").expect("the family of live records");
    let mut value = db.get_cf(latest, user_key(key.as_bytes())).expect("readable").expect("the key is live here");
    edit(&mut value);
    db.put_cf(latest, user_key(key.as_bytes()), value).expect("written");
    db.flush_wal(true).expect("synced");
}

#[test]
fn one_damaged_value_is_found_and_its_store_named() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    wait_fully_replicated(&cluster, 4);
    let etcdctl = Etcdctl::of(&cluster);
    fill(&etcdctl);
    let sound = hash_of_all(&etcdctl, 3, 0).0;
    assert_eq!(cluster.admin(&["region", "check"])["same"], true);

    let damaged = cluster.store_id("n2");
    stop(cluster.process("n2"));
    damage(&cluster.path("n2"), "Qfive");

    // Without it nothing differs, but neither can it be said that all is well.
    let check = cluster.admin_output(&["region", "check", "--output", "json", "--command-timeout", "60"]);
    assert_eq!(check.status.code(), Some(1));
    let response: Value = serde_json::from_slice(&check.stdout).expect("printed all the same");
    assert!(response["regions"].as_array().expect("a list").iter().all(|region| region["verdict"] == "incomplete"));
    let said = String::from_utf8_lossy(&check.stderr).into_owned();
    assert!(said.starts_with("braid: not every replica could be compared: r"), "{said}");

    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
    wait_fully_replicated(&cluster, 4);
    let hit = region_of(&cluster, "Qfive");
    // The store may still be on its way back to the others for a moment.
    let response = wait_for("every replica to be compared", || {
        let check = cluster.admin_output(&["region", "check", "--output", "json", "--command-timeout", "60"]);
        let response: Value = serde_json::from_slice(&check.stdout).ok()?;
        let regions = response["regions"].as_array()?;
        if regions.iter().any(|region| region["verdict"] == "incomplete") {
            return None;
        }
        assert_eq!(check.status.code(), Some(1), "{response}");
        let said = String::from_utf8_lossy(&check.stderr).into_owned();
        assert_eq!(said.trim_end(), format!("braid: replicas differ: r{hit}, on s{damaged}"));
        Some(response)
    });
    for region in response["regions"].as_array().expect("a list") {
        let expected = if region["id"] == hit { ("different", vec![damaged]) } else { ("same", vec![]) };
        let stores = region["differing_stores"].as_array().expect("a list").iter().filter_map(Value::as_u64);
        assert_eq!(
            (region["verdict"].as_str(), stores.collect::<Vec<_>>()),
            (Some(expected.0), expected.1),
            "{region}"
        );
    }
    let table = cluster.admin_output(&["region", "check", "--region", &hit.to_string()]);
    let table = String::from_utf8_lossy(&table.stdout).into_owned();
    assert!(table.contains(&format!("different: s{damaged} differ")) && table.lines().count() == 2, "{table}");

    // An operator who has only etcd's tools sees it too: each endpoint speaks for the store beside it.
    let all: Vec<u64> = hashes(&etcdctl, 0).into_iter().map(|(hash, ..)| hash).collect();
    assert_eq!(all.iter().filter(|hash| **hash == sound).count(), 2, "{all:?}");
}

#[test]
fn region_check_finds_a_wrong_value_that_ends_in_its_own_crc() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "1"]);
    wait_fully_replicated(&cluster, 1);
    let [right, wrong] = SAME_CRC;
    Etcdctl::of(&cluster).put("record", right);
    compare_replicas(&cluster);
    let damaged = cluster.store_id("n2");
    stop(cluster.process("n2"));
    edit_record(&cluster.path("n2"), "record", |record| {
        record.truncate(record.len() - right.len());
        record.extend(wrong.bytes());
    });
    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
    let region = check_replicas(&cluster).remove(0);
    let replicas = region["replicas"].as_array().expect("a list");
    assert!(replicas.iter().all(|replica| replica["hash"] == replicas[0]["hash"]), "{region}");
    assert_eq!(region["differing_stores"], serde_json::json!([damaged]), "{region}");
}

/// Deletes the row at one `end` of a column family, in a store that does not run.
fn lose_a_row(store: &str, family: &str, end: IteratorMode<'_>) {
    let db = database_of(store);
    let family = db.cf_handle(family).expect("a family of the engine");
    let (row, _) = db.iterator_cf(family, end).next().expect("there are rows").expect("readable");
    db.delete_cf(family, row).expect("written");
    db.flush_wal(true).expect("synced");
}

/// The steps of "Replicas that lack history" in the changelog.
#[test]
fn two_replicas_that_lack_history_are_rebuilt_from_the_third() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "1"]);
    wait_fully_replicated(&cluster, 1);
    let etcdctl = Etcdctl::of(&cluster);
    fill(&etcdctl);
    let all = compare_replicas(&cluster);
    let [first, second, right] = ["n1", "n2", "n3"].map(|name| cluster.store_id(name));
    for name in ["n1", "n2"] {
        stop(cluster.process(name));
        lose_a_row(&cluster.path(name), "history", IteratorMode::Start);
        cluster.process(name).restart().expect("it starts again");
        cluster.wait_healthy();
    }
    let region = check_replicas(&cluster).remove(0);
    assert_eq!(region["differing_stores"], serde_json::json!([right]), "the majority is wrong");
    let replicas = region["replicas"].as_array().expect("a list");
    let fullest = replicas.iter().max_by_key(|replica| replica["versions"].as_u64()).expect("three replicas");
    assert_eq!((fullest["store"].as_u64(), fullest["versions"].as_u64()), (Some(right), Some(all)));

    cluster.admin(&["scheduler", "pause", "all"]);
    // A replica that has just started or come may not be known to have caught up.
    let order = |words: String| {
        wait_for(&words, || cluster.admin_output(&words.split(' ').collect::<Vec<_>>()).status.success().then_some(()));
    };
    let id = &region["id"];
    for wrong in [first, second] {
        order(format!("region transfer-leader r{id} --to s{right}"));
        order(format!("region remove-peer r{id} --store s{wrong} --wait --yes"));
        order(format!("region add-peer r{id} --store s{wrong} --wait"));
    }
    assert_eq!(compare_replicas(&cluster), all);
    assert_eq!(check_replicas(&cluster)[0]["replicas"].as_array().map(Vec::len), Some(3));
}

fn region_of(cluster: &TestCluster, key: &str) -> u64 {
    let list = cluster.admin(&["region", "list"]);
    let regions = list["regions"].as_array().expect("a list");
    let starts_before = |region: &&Value| region["start"]["key"].as_str().unwrap_or("") <= key;
    regions.iter().rfind(starts_before).and_then(|region| region["id"].as_u64()).expect("a region holds the key")
}
