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
    Ok(writer.finish())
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
