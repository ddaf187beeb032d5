//! Plans and writes against a fake cluster.

use std::collections::BTreeMap;

use braid_archive::order::{ChangeOrder, RevisionedChange};
use braid_command::client::CommandClient;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use braid_snapshot::reader::EtcdSnapshot;
use bytes::Bytes;
use clap::{Args as _, FromArgMatches as _};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Status;

use super::*;
use crate::sort::{RUN_BYTES, Sorter};
use crate::tests::{FakeKv, serve_kv};

#[derive(Clone, Default)]
struct Cluster(Arc<Mutex<Contents>>);

#[derive(Default)]
struct Contents {
    kvs: BTreeMap<Bytes, KeyValue>,
    revision: i64,
    ops_max: Option<usize>,
    bytes_max: Option<usize>,
    has_no_room_for_guards: bool,
    /// It is full from this revision on.
    full_at: Option<i64>,
    /// The next transaction is not executed.
    is_busy: bool,
    /// The next response is lost.
    forgets: bool,
    /// Another client puts the same key just before the next plain put.
    races: bool,
    /// The keys before the last plain put.
    before_put: BTreeMap<Bytes, KeyValue>,
}

impl FakeKv for Cluster {
    fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let mut held = self.0.lock();
        if held.ops_max.is_some_and(|max| request.success.len() > max) {
            return Err(error::TOO_MANY_OPS.into());
        }
        if held.has_no_room_for_guards || held.bytes_max.is_some_and(|max| request.encoded_len() > max) {
            return Err(error::REQUEST_TOO_LARGE.into());
        }
        if std::mem::take(&mut held.is_busy) {
            return Err(Status::unavailable("the leader has changed"));
        }
        if held.full_at == Some(held.revision) {
            return Err(error::NO_SPACE.into());
        }
        let succeeded = request.compare.iter().all(|compare| {
            let now = held.kvs.get(&compare.key).map_or(0, |kv| kv.mod_revision);
            compare.target_union == Some(TargetUnion::ModRevision(now))
        });
        held.revision += i64::from(succeeded);
        let (mod_revision, mut responses) = (held.revision, Vec::new());
        let ops = if succeeded { request.success } else { request.failure };
        for op in ops {
            match op.request.expect("a request") {
                Request::RequestPut(PutRequest { key, value, lease, .. }) => {
                    held.kvs.insert(key.clone(), KeyValue { key, value, lease, mod_revision, ..KeyValue::default() });
                }
                Request::RequestDeleteRange(delete) => _ = held.kvs.remove(&delete.key),
                Request::RequestRange(get) => {
                    let kvs = held.kvs.get(&get.key).into_iter().cloned().collect();
                    let range = RangeResponse { kvs, ..RangeResponse::default() };
                    responses.push(ResponseOp { response: Some(Response::ResponseRange(range)) });
                }
                Request::RequestTxn(_) => unreachable!("none is nested"),
            }
        }
        if std::mem::take(&mut held.forgets) {
            return Err(Status::unavailable("the connection is lost"));
        }
        Ok(TxnResponse { succeeded, responses, ..TxnResponse::default() })
    }

    fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let held = self.0.lock();
        if request.range_end.is_empty() {
            let kvs = if request.revision == 0 { &held.kvs } else { &held.before_put };
            let kvs = kvs.get(&request.key).into_iter().cloned().collect();
            return Ok(RangeResponse { kvs, ..RangeResponse::default() });
        }
        let mut rest = held.kvs.values().filter(|kv| kv.key >= request.key).cloned();
        let kvs = rest.by_ref().take(request.limit as usize).collect();
        let more = rest.next().is_some();
        Ok(RangeResponse { kvs, more, ..RangeResponse::default() })
    }

    fn put(&self, PutRequest { key, value, .. }: PutRequest) -> Result<PutResponse, Status> {
        let mut held = self.0.lock();
        let other = std::mem::take(&mut held.races).then(|| Bytes::from("a client's"));
        for value in other.into_iter().chain([value]) {
            held.before_put = held.kvs.clone();
            held.revision += 1;
            let kv = KeyValue { key: key.clone(), value, mod_revision: held.revision, ..KeyValue::default() };
            held.kvs.insert(key.clone(), kv);
        }
        if std::mem::take(&mut held.forgets) {
            return Err(Status::unavailable("the connection is lost"));
        }
        let header = Some(ResponseHeader { revision: held.revision, ..ResponseHeader::default() });
        Ok(PutResponse { header, prev_kv: None })
    }
}

fn start() -> (Cluster, CommandClient) {
    let cluster = Cluster::default();
    (cluster.clone(), serve_kv(cluster))
}

fn put(revision: i64, key: &str, value: &'static str, lease: i64) -> RevisionedChange {
    let (key, value) = (key.to_owned().into(), value.into());
    let kv = Some(KeyValue { key, value, lease, create_revision: revision, ..KeyValue::default() });
    (revision, RestoredChange { kv, sub: 0, deleted: false })
}

fn numbered(count: usize) -> Vec<RevisionedChange> {
    (0..count).map(|number| put(1, &format!("k{number:04}"), "v", 0)).collect()
}

async fn compare(
    client: &CommandClient,
    options: &PlanOptions,
    saved: &[RevisionedChange],
) -> Result<PrefixRestorePlan> {
    let versions = Sorter::new(ChangeOrder::Key, RUN_BYTES).sort(saved.iter().cloned().map(Ok))?;
    PrefixRestorePlan::compare(client, options, versions, saved.len() as u64).await
}

async fn apply(client: &CommandClient, plan: PrefixRestorePlan) -> Result<(u64, u64)> {
    let writer = KeyWriter::new(client, true, plan.missing + plan.different + plan.extra);
    writer.write(plan.deletes.finish()?).await?;
    writer.write_in_order(plan.puts.finish()?).await?;
    writer.write_in_order(plan.leased_puts.finish()?).await?;
    let (written, conflicts, _) = writer.finish();
    Ok((written, conflicts))
}

async fn import(client: &CommandClient, options: &PlanOptions, saved: &[RevisionedChange]) -> Result<(u64, u64)> {
    apply(client, compare(client, options, saved).await?).await
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_answer_is_lost_does_not_count_as_somebody_elses() {
    let ((cluster, client), options) = (start(), PlanOptions { delete: true, ..PlanOptions::default() });
    // A put, a delete, and a batch of each.
    for (keys, written) in [(1, 1), (0, 1), (3, 3), (0, 3)] {
        cluster.0.lock().forgets = true;
        assert_eq!(import(&client, &options, &numbered(keys)).await.unwrap(), (written, 0));
    }
    let plan = compare(&client, &options, &numbered(3)).await.unwrap();
    import(&client, &options, &[put(1, "k0001", "a client's", 0)]).await.unwrap();
    assert_eq!(apply(&client, plan).await.unwrap(), (2, 1));
    assert_eq!(cluster.0.lock().kvs[&b"k0001"[..]].value, "a client's");
}

#[tokio::test(start_paused = true)]
async fn a_change_without_room_for_its_guard_is_written_once_and_notices_other_clients() {
    let ((cluster, client), options) = (start(), PlanOptions::default());
    let (old, new) = ([put(1, "k", "old", 0)], [put(1, "k", "new", 0)]);
    *cluster.0.lock() = Contents { has_no_room_for_guards: true, forgets: true, ..Contents::default() };
    let overtaken = compare(&client, &options, &old).await.unwrap();
    assert_eq!(import(&client, &options, &new).await.unwrap(), (1, 0));
    assert_eq!(apply(&client, overtaken).await.unwrap(), (0, 1));
    assert_eq!(cluster.0.lock().revision, 1);

    cluster.0.lock().races = true;
    let error = import(&client, &options, &old).await.unwrap_err();
    assert!(format!("{error:#}").contains("--rev 2 shows"), "{error:#}");
}

#[tokio::test(start_paused = true)]
async fn interrupted_import_writes_only_the_rest_in_batches() {
    let ((cluster, client), options, saved) = (start(), PlanOptions::default(), numbered(4 * 128));
    cluster.0.lock().full_at = Some(3);
    import(&client, &options, &saved).await.unwrap_err();
    cluster.0.lock().full_at = None;
    assert_eq!(import(&client, &options, &saved).await.unwrap(), (128, 0));
    assert_eq!(cluster.0.lock().revision, 4);
}

#[tokio::test(start_paused = true)]
async fn import_respects_a_lower_max_txn_ops() {
    let (cluster, client) = start();
    cluster.0.lock().ops_max = Some(4);
    assert_eq!(import(&client, &PlanOptions::default(), &numbered(9)).await.unwrap(), (9, 0));
    assert_eq!(cluster.0.lock().kvs.len(), 9);
}

#[tokio::test(start_paused = true)]
async fn batches_shrink_to_the_limits_on_operations_and_bytes() {
    for (ops_max, bytes_max) in [(Some(20), None), (None, Some(600))] {
        let (cluster, client) = start();
        *cluster.0.lock() = Contents { ops_max, bytes_max, ..Contents::default() };
        assert_eq!(import(&client, &PlanOptions::default(), &numbered(5_000)).await.unwrap(), (5_000, 0));
        let held = cluster.0.lock();
        assert_eq!(held.kvs.len(), 5_000);
        assert!(held.revision < 1_000, "{} transactions", held.revision);
    }
}

#[test]
fn only_a_large_plan_without_batches_suggests_them() {
    assert!(batch_advice(false, 10_001).is_some_and(|advice| advice.contains("--batch")));
    assert_eq!([batch_advice(false, 10_000), batch_advice(true, 10_001)], [None, None]);
}

#[tokio::test(start_paused = true)]
async fn keys_return_in_the_order_of_their_creation_also_if_a_request_is_repeated() {
    let saved: Vec<_> = (0..300).map(|number| put(1_000 - number, &format!("k{number:04}"), "v", 0)).collect();
    for (is_batched, transactions) in [(false, 300), (true, 3)] {
        let (cluster, client) = start();
        let plan = compare(&client, &PlanOptions::default(), &saved).await.unwrap();
        let leases = ImportedLeases::new(&client, &plan.leases, &BTreeMap::new());
        cluster.0.lock().is_busy = true;
        super::apply(plan, &leases, KeyWriter::new(&client, is_batched, 300)).await.unwrap();
        let revisions: Vec<i64> = cluster.0.lock().kvs.values().rev().map(|kv| kv.mod_revision).collect();
        assert!(revisions.is_sorted() && revisions.last() == Some(&transactions), "{revisions:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn import_keeps_the_order_of_lock_queues_and_batches_kubernetes_events() {
    let ((cluster, client), options) = (start(), PlanOptions { with_leases: true, ..PlanOptions::default() });
    let saved = [
        put(2, "e1", "k8s\0", 9),
        put(3, "e2", "k8s\0", 9),
        put(5, "l1", "", 1),
        put(4, "l2", "", 2),
        put(6, "z", "", 0),
    ];
    import(&client, &options, &saved).await.unwrap();
    let revisions: Vec<i64> = cluster.0.lock().kvs.values().map(|kv| kv.mod_revision).collect();
    assert_eq!(revisions, [2, 2, 4, 3, 1]);
    assert!(!compare(&client, &options, &saved).await.unwrap().reorders_leased_keys());
    cluster.0.lock().kvs.remove(&b"l2"[..]);
    assert!(compare(&client, &options, &saved).await.unwrap().reorders_leased_keys());
}

#[tokio::test(start_paused = true)]
async fn import_refuses_to_rename_values_that_kubernetes_has_encrypted() {
    let (_, client) = start();
    let renamed = PlanOptions { start: "/b/".into(), replaced: Some("/a/".into()), ..PlanOptions::default() };
    let saved = [put(2, "/a/secret", "k8s:enc:aesgcm:v1:", 0), put(3, "/a/secret", "decrypted", 0)];
    let error = import(&client, &renamed, &saved[..1]).await.unwrap_err();
    assert!(error.to_string().contains("/a/secret is encrypted"), "{error}");
    assert_eq!(import(&client, &renamed, &saved).await.unwrap(), (1, 0));
    assert_eq!(import(&client, &PlanOptions::default(), &saved[..1]).await.unwrap(), (1, 0));
}

fn parse(flags: &str) -> RestoreArgs {
    let words = ["restore", "backup"].into_iter().chain(flags.split(' '));
    RestoreArgs::from_arg_matches(&RestoreArgs::augment_args(clap::Command::new("restore")).get_matches_from(words))
        .unwrap()
}

#[test]
fn only_providers_that_ignore_the_key_allow_a_new_prefix() {
    let options = PlanOptions::new(&parse("--prefix /a/ --as /b/"));
    let is_renamed = |provider: &str| {
        let value = format!("k8s:enc:{provider}:name:data").into();
        options.rename(KeyValue { key: "/a/secret".into(), value, ..KeyValue::default() }).is_ok()
    };
    assert_eq!(["aescbc:v1", "secretbox:v1"].map(is_renamed), [true; 2]);
    assert_eq!(
        ["aesgcm:v1", "kms:v1", "kms:v2", "aescbc:v2", "kms:v2:aescbc:v1", "new:v1"].map(is_renamed),
        [false; 6]
    );
}

#[test]
fn exception_must_be_within_the_selected_keys() {
    let is_valid = |flags| check_selection(&parse(flags)).is_ok();
    let valid = ["--prefix /a/ --except /a/x --except /a/", "--prefix= --except x", "--from b --to d --except c"];
    assert_eq!(valid.map(is_valid), [true; 3]);
    let wrong = [
        "--prefix /a/ --except x/",
        "--prefix /a/ --except /a",
        "--prefix /a/ --as /b/ --except /b/x",
        "--prefix= --except=",
    ];
    assert_eq!(wrong.map(is_valid), [false; 4]);
}

#[tokio::test(start_paused = true)]
async fn excepted_keys_are_not_deleted_under_their_new_prefix() {
    let (cluster, client) = start();
    import(&client, &PlanOptions::default(), &[put(1, "/new/beats/1", "", 0), put(1, "/new/k", "", 0)]).await.unwrap();
    let options = PlanOptions::new(&parse("--prefix /a/ --as /new/ --except /a/beats/ --delete"));
    assert_eq!(import(&client, &options, &[]).await.unwrap(), (1, 0));
    assert_eq!(cluster.0.lock().kvs.keys().collect::<Vec<_>>(), ["/new/beats/1"]);
}

#[tokio::test(start_paused = true)]
async fn the_first_skipped_keys_are_named_escaped_and_shortened() {
    let ((_, client), options) = (start(), PlanOptions::default());
    let keys =
        || ["a\n\x1b".to_owned(), "b".repeat(9_000)].into_iter().chain((10..40).map(|number| format!("k{number}")));
    let with = |value| keys().map(|key| put(1, &key, value, 0)).collect::<Vec<_>>();
    let plan = compare(&client, &options, &with("saved")).await.unwrap();
    import(&client, &options, &with("a client's")).await.unwrap();
    let leases = ImportedLeases::new(&client, &plan.leases, &BTreeMap::new());
    let error = super::apply(plan, &leases, KeyWriter::new(&client, false, 32)).await.unwrap_err().to_string();
    let lines: Vec<&str> = error.lines().map(str::trim).collect();
    assert!(lines[0].starts_with("skipped 32 keys"), "{error}");
    assert_eq!(lines[1..4], [r"a\x0a\x1b", &format!("{}...", "b".repeat(512)), "k10"]);
    assert_eq!(lines[20..], ["k27", "..."]);
}

#[test]
fn export_has_the_newest_versions_their_leases_and_the_deletes_of_its_revision() {
    let version = |revision, key, lease, deleted| {
        let kv = put(2, key, "", lease).1.kv.map(|kv| KeyValue { version: 3, ..kv });
        Ok((revision, RestoredChange { kv, sub: 0, deleted }))
    };
    let saved = [
        version(2, "/a/kept", 7, false),
        version(3, "/a/gone", 8, false),
        version(4, "/a/gone", 0, true),
        version(5, "/a/kept", -9, false),
        version(6, "/a/last", 0, true),
    ];
    let versions = Sorter::new(ChangeOrder::Key, RUN_BYTES).sort(saved).unwrap();
    let sorted = SortedRange { versions, count: 5, revision: 6, ttls: [(7, 10), (8, 20), (-9, -30), (10, 40)].into() };
    let (options, file) = (PlanOptions::new(&parse("--prefix /a/ --as /b/")), tempfile::NamedTempFile::new().unwrap());
    assert_eq!(export::write(&options, sorted, 6, file.as_file()).unwrap(), (1, 1));

    let (mut rows, mut leases) = (Vec::new(), Vec::new());
    let summary = EtcdSnapshot::open(file.path(), false).unwrap().read(&mut |part| {
        rows.extend(part.txns.into_iter().flat_map(|txn| txn.changes).flat_map(|change| change.kv));
        leases.extend(part.leases.iter().map(|lease| (lease.id, lease.ttl)));
        true
    });
    let kept = KeyValue {
        key: "/b/kept".into(),
        create_revision: 2,
        mod_revision: 5,
        version: 3,
        lease: -9,
        ..KeyValue::default()
    };
    assert_eq!(rows, [kept, KeyValue { key: "/b/last".into(), ..KeyValue::default() }]);
    assert_eq!(leases, [(-9, 30)]);
    let summary = summary.unwrap();
    assert_eq!((summary.revision, summary.compacted, summary.has_delete_at_compacted), (6, 6, true));
}
