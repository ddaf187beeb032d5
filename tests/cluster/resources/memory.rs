//! The budget for requests on real processes: what would hold more is rejected, and the ways out that the refusal names work.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_common::budget::{is_rejection, is_shortage};
use braid_loadtest::client::range;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request,
};
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::harness::{TestCluster, cases, free_url, http_get, run, texts, wait_for};

/// The smallest budget. Large requests can have 14 MiB of it.
const BUDGET: [&str; 2] = ["--request-memory-bytes", "16MiB"];
/// 20 MiB in all.
const KEYS: usize = 80;
const VALUE_BYTES: usize = 256 << 10;
const HELD: &str = "braid_request_memory_bytes ";
const REJECTED: &str = "braid_clients_turned_away_total{bound=\"memory\"}";

fn key(number: usize) -> String {
    format!("k{number:02}")
}

/// The first `count` keys.
fn first(count: usize) -> RangeRequest {
    range(key(0), key(count))
}

fn put(key: String, bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![7; bytes].into(), ..PutRequest::default() }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest { success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(), ..TxnRequest::default() }
}

/// A connection of its own, on which little is sent that is not read.
async fn channel(url: &str) -> Channel {
    let endpoint = Channel::from_shared(url.to_owned()).expect("a URL").initial_stream_window_size(256 << 10);
    endpoint.connect().await.expect("it listens")
}

async fn client(url: &str) -> KvClient<Channel> {
    KvClient::new(channel(url).await).max_decoding_message_size(usize::MAX)
}

/// Puts all keys, and returns the revision of the first.
async fn fill(kv: &mut KvClient<Channel>) -> i64 {
    let mut revisions = Vec::new();
    for number in 0..KEYS {
        let answer = kv.put(put(key(number), VALUE_BYTES)).await.expect("acknowledged").into_inner();
        revisions.push(answer.header.expect("a header").revision);
    }
    revisions[0]
}

fn metric(url: &str, name: &str) -> Option<f64> {
    let (_, page) = http_get(url, "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

fn wait_until_nothing_is_held(url: &str) {
    wait_for("all memory to be given back", || metric(url, HELD).filter(|held| *held == 0.0));
}

#[track_caller]
fn rejected<T>(answer: Result<T, Status>) {
    let Err(status) = answer else { panic!("it was served") };
    assert!(is_rejection(&status) && status.message().contains("RangeStream"), "{status}");
}

/// A request that has waited in vain ends with a shortage instead.
#[track_caller]
fn rejected_as_too_large<T>(answer: Result<T, Status>) {
    assert!(!answer.as_ref().is_err_and(is_shortage), "it has waited for its own memory");
    rejected(answer);
}

/// Posts JSON, and does not read the answer.
fn post(url: &str, path: &str, body: &serde_json::Value) -> TcpStream {
    let (mut socket, body) =
        (TcpStream::connect(url.trim_start_matches("http://")).expect("it listens"), body.to_string());
    write!(socket, "POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).expect("sent");
    socket
}

async fn watch(url: &str, start_revision: i64, prev_kv: bool) -> Streaming<WatchResponse> {
    let create =
        WatchCreateRequest { key: "k".into(), range_end: "l".into(), start_revision, prev_kv, ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(channel(url).await).max_decoding_message_size(usize::MAX);
    let mut responses =
        client.watch(stream::iter([request]).chain(stream::pending())).await.expect("opened").into_inner();
    assert!(responses.message().await.expect("created").is_some_and(|response| response.created));
    responses
}

/// The first case counts all rejections since the start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_revisions_that_exceed_the_budget_fail_alone() {
    let cluster = TestCluster::dev(&[&BUDGET[..], &["--stores", "1"]].concat());
    let url = &cluster.endpoints[0];
    cases!(
        a_request_that_collects_too_much_is_refused_and_changes_nothing(url).await,
        a_revision_that_is_too_large_ends_only_the_watches_that_need_all_of_it(url).await,
    );
}

async fn a_request_that_collects_too_much_is_refused_and_changes_nothing(url: &str) {
    let mut kv = client(url).await;
    fill(&mut kv).await;

    let by_value = |limit| RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        limit,
        ..first(KEYS)
    };
    let gets = || (0..KEYS).map(|number| Op::RequestRange(range(key(number), "")));
    rejected(kv.range(first(KEYS)).await);
    rejected(kv.range(RangeRequest { serializable: true, ..first(KEYS) }).await);
    rejected(kv.range(by_value(70)).await);
    rejected(kv.txn(txn([Op::RequestRange(first(40)), Op::RequestRange(first(40))])).await);
    rejected(kv.txn(txn(gets())).await);
    rejected(kv.txn(txn(gets().chain([Op::RequestPut(put(key(KEYS), 1))]))).await);
    rejected(kv.txn(txn((0..KEYS).map(|number| Op::RequestPut(put(key(number), 1))))).await);
    rejected(kv.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true }).await);
    assert_eq!(metric(url, REJECTED), Some(8.0), "none was repeated");
    let done = kv.txn(txn([Op::RequestPut(put("other".to_owned(), 1)), Op::RequestRange(first(KEYS))])).await;
    let done = done.map(drop).expect_err("its range is too large");
    assert!(done.code() == Code::Unknown && done.message().contains("committed at revision"), "{done}");

    assert_eq!(kv.range(by_value(3)).await.expect("it holds twice its limit").into_inner().kvs.len(), 3);
    assert_eq!(kv.range(first(52)).await.expect("13 MiB fit").into_inner().kvs.len(), 52);
    let (mut chunks, mut sizes) = (kv.range_stream(range("k", "l")).await.expect("begun").into_inner(), Vec::new());
    while let Some(chunk) = chunks.message().await.expect("served") {
        sizes.extend(chunk.range_response.expect("a part").kvs.iter().map(|kv| kv.value.len()));
    }
    assert_eq!(sizes, [VALUE_BYTES; KEYS]);
    kv.put(put(key(0), 1)).await.expect("no lock is left");

    let mut leases = LeaseClient::new(channel(url).await);
    let lease = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.expect("granted").into_inner().id;
    for number in 0..32 {
        kv.put(PutRequest { lease, ..put(format!("l{number}{}", "x".repeat(VALUE_BYTES)), 0) })
            .await
            .expect("attached");
    }
    rejected(leases.lease_time_to_live(LeaseTimeToLiveRequest { id: lease, keys: true }).await);
    wait_until_nothing_is_held(url);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_refuses_parts_of_a_range_that_each_fit_into_their_store() {
    let cuts = ["--initial-split-keys", "k20,k40,k60"];
    let (mut cluster, url) = (TestCluster::empty(), free_url());
    let peer = free_url();
    cluster.server("n1", &peer, &format!("n1={peer}"), &cuts);
    let proxy = ["proxy", "--name", "proxy", "--placement-endpoints", &peer, "--listen-client-urls", &url];
    cluster.spawn("proxy", texts(&[&proxy[..], &BUDGET].concat()));
    cluster.endpoints.push(url.clone());
    cluster.wait_healthy();
    let mut kv = client(&url).await;
    fill(&mut kv).await;
    rejected_as_too_large(kv.range(first(KEYS)).await);
    rejected_as_too_large(kv.txn(txn((0..4).map(|_| Op::RequestRange(first(19))))).await);
    rejected_as_too_large(kv.txn(txn((0..KEYS).map(|number| Op::RequestRange(range(key(number), ""))))).await);
    wait_until_nothing_is_held(&url);
    assert_eq!(kv.range(first(52)).await.expect("13 MiB fit").into_inner().kvs.len(), 52);
    wait_until_nothing_is_held(&url);
}

/// The last case does not give its memory back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_and_unread_responses_count_against_the_budget() {
    let cluster = TestCluster::dev(&[&BUDGET[..], &["--stores", "1"]].concat());
    let url = &cluster.endpoints[0];
    cases!(
        watches_with_long_keys_are_paid_for(url).await,
        a_response_that_is_read_slowly_stays_counted_and_small_requests_go_on(url).await,
        a_client_that_does_not_read_leaves_memory_for_others(url).await,
    );
}

async fn a_response_that_is_read_slowly_stays_counted_and_small_requests_go_on(url: &str) {
    let mut kv = client(url).await;
    fill(&mut kv).await;
    let asked = serde_json::json!({ "key": STANDARD.encode(key(0)), "range_end": STANDARD.encode(key(54)) });
    let mut unread = post(url, "/v3/kv/txn", &serde_json::json!({ "success": [{ "request_range": asked }] }));
    // Its beginning, so that the store has read all of it.
    unread.read_exact(&mut [0; 8]).expect("an answer");

    // About 600 KB a second, until `hurry` is dropped.
    let (hurry, pause) = std::sync::mpsc::channel::<()>();
    let reader = std::thread::spawn(move || {
        let mut answer = Vec::new();
        while (&mut unread).take(64 << 10).read_to_end(&mut answer).expect("it stays connected") > 0 {
            _ = pause.recv_timeout(std::time::Duration::from_millis(100));
        }
        String::from_utf8(answer).expect("text")
    });

    let waiting = tokio::spawn({
        let mut kv = kv.clone();
        async move { kv.range(first(8)).await }
    });
    let large = serde_json::json!({ "key": STANDARD.encode("large"), "value": STANDARD.encode(vec![7; 1 << 20]) });
    let (mut posted, mut answer) = (post(url, "/v3/kv/put", &large), String::new());
    rejected(kv.put(put("large".to_owned(), 1 << 20)).await);
    posted.read_to_string(&mut answer).expect("an answer");
    assert!(answer.contains(" 429 ") && answer.contains("not enough memory"), "{answer}");
    kv.put(put("small".to_owned(), 20_000)).await.expect("acknowledged");
    assert_eq!(kv.range(range("large", "z")).await.expect("served").into_inner().count, 1);

    drop(hurry);
    let answer = reader.join().expect("no panic");
    let answer: serde_json::Value =
        serde_json::from_str(answer.split_once("\r\n\r\n").expect("a body").1).expect("JSON");
    assert_eq!(answer["responses"][0]["response_range"]["kvs"].as_array().map(Vec::len), Some(54));
    assert_eq!(waiting.await.expect("no panic").expect("it has waited for memory").into_inner().kvs.len(), 8);
    wait_until_nothing_is_held(url);
    kv.put(put("large".to_owned(), 1 << 20)).await.expect("there is room again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_that_are_not_read_give_their_memory_to_others() {
    let cluster = TestCluster::dev(&[&BUDGET[..], &["--stores", "1"]].concat());
    let url = &cluster.endpoints[0];
    let mut kv = client(url).await;
    let start = fill(&mut kv).await;
    let mut unread = join_all((0..24).map(|later| watch(url, start + later, false))).await;
    // Connections are closed only while over half of the budget is held, and how much these hold depends on timing.
    let has_ended_unless_tight = || match metric(url, REJECTED) {
        Some(_) => Some(true),
        None => (metric(url, HELD)? <= f64::from(8 << 20)).then_some(false),
    };
    while !wait_for("a stream to be ended", has_ended_unless_tight) {
        assert!(unread.len() < 1_000, "they hold next to nothing");
        unread.push(watch(url, start + unread.len() as i64 % 48, false).await);
    }

    let (mut read, mut revisions) = (watch(url, start, false).await, Vec::new());
    while revisions.len() < KEYS {
        let events = read.message().await.expect("served").expect("it goes on").events;
        revisions.extend(events.iter().map(|event| event.kv.as_ref().expect("a key").mod_revision));
    }
    assert!(revisions[0] == start && revisions.is_sorted_by(|a, b| a < b), "{revisions:?}");
    let ends = unread.into_iter().map(|responses| responses.filter_map(async |response| response.err()).boxed());
    let end = stream::select_all(ends).next().await.expect("one has ended");
    assert!(std::error::Error::source(&end).is_some(), "the connection is lost, so etcd's clients watch again: {end}");
}

async fn a_revision_that_is_too_large_ends_only_the_watches_that_need_all_of_it(url: &str) {
    let mut kv = client(url).await;
    fill(&mut kv).await;
    let (live, mut keys) = (watch(url, 0, true).await, watch(url, 0, false).await);
    let deleted = kv.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false }).await;
    let revision = deleted.expect("acknowledged").into_inner().header.expect("a header").revision;
    for mut responses in [live, watch(url, revision, true).await] {
        let end = responses.message().await.expect("served").expect("a response");
        assert!(end.canceled && end.cancel_reason.contains("without prev_kv"), "{:?}", end.cancel_reason);
        assert_eq!(end.compact_revision, revision + 1);
    }
    assert_eq!(keys.message().await.expect("served").expect("a response").events.len(), KEYS);
    let mut resumed = watch(url, revision + 1, true).await;
    kv.put(put(key(0), 1)).await.expect("acknowledged");
    assert_eq!(resumed.message().await.expect("served").expect("a response").events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_that_is_too_large_costs_one_full_backup() {
    let cluster = TestCluster::dev(&[&BUDGET[..], &["--stores", "1"]].concat());
    let (url, dest) = (&cluster.endpoints[0], cluster.path("backups"));
    let falls_back = || {
        let output = run(&["backup", "create", &dest, "--endpoints", url]);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}");
        text.contains("so everything is backed up")
    };
    let mut kv = client(url).await;
    kv.put(put("a".to_owned(), 1)).await.expect("acknowledged");
    assert!(!falls_back());
    for number in 0..KEYS {
        kv.put(put(key(number).repeat(30_000), 1)).await.expect("acknowledged");
    }
    kv.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false })
        .await
        .expect("acknowledged");
    assert!(falls_back());
    assert!(!falls_back(), "nothing has changed");
    kv.put(put("b".to_owned(), 1)).await.expect("acknowledged");
    assert!(!falls_back(), "the changes after it can be watched");
}

async fn watches_with_long_keys_are_paid_for(url: &str) {
    let (creates, sent) = futures::channel::mpsc::unbounded();
    let mut responses = WatchClient::new(channel(url).await).watch(sent).await.expect("opened").into_inner();
    let mut created = 0;
    for number in 0..KEYS {
        let create = WatchCreateRequest { key: vec![number as u8 + 1; VALUE_BYTES].into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        creates.unbounded_send(request).expect("the stream is open");
        // Either the watch finds no room, or already its request.
        match responses.message().await {
            Ok(Some(WatchResponse { canceled: false, .. })) => created += 1,
            Ok(Some(_)) => break,
            Err(status) if status.code() == Code::Unavailable && status.message().contains("not enough memory") => {
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    assert!((1..KEYS / 2).contains(&created), "{created} were created");
    drop((creates, responses));
    wait_until_nothing_is_held(url);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_that_fit_one_after_the_other_are_all_served() {
    let (mut cluster, url, peer) = (TestCluster::empty(), free_url(), free_url());
    cluster.server("n1", &peer, &format!("n1={peer}"), &BUDGET);
    let proxy = ["proxy", "--name", "proxy", "--placement-endpoints", &peer, "--listen-client-urls", &url];
    cluster.spawn("proxy", texts(&[&proxy[..], &BUDGET].concat()));
    cluster.endpoints.push(url.clone());
    cluster.wait_healthy();
    let kv = client(&url).await;
    // The second round also needs memory for the old values.
    for _ in 0..2 {
        join_all((0..8).map(async |number| kv.clone().put(put(key(number), 1 << 20)).await.expect("acknowledged")))
            .await;
    }
    let lists = (0..12).map(async |_| client(&url).await.range(first(4)).await.expect("served").into_inner().kvs.len());
    assert_eq!(join_all(lists).await, [4; 12]);
    assert_eq!(metric(&url, REJECTED), None);
}

async fn a_client_that_does_not_read_leaves_memory_for_others(url: &str) {
    let mut kv = client(url).await;
    fill(&mut kv).await;
    let endpoint = Channel::from_shared(url.to_owned()).expect("a URL").initial_stream_window_size(0);
    let stopped = KvClient::new(endpoint.connect().await.expect("it listens"));
    for _ in 0..KEYS {
        let mut stopped = stopped.clone();
        let mut streaming = stopped.clone();
        tokio::spawn(async move { streaming.range_stream(first(1)).await?.into_inner().message().await });
        tokio::spawn(async move { stopped.range(first(1)).await });
    }
    wait_for("unread responses", || metric(url, HELD).filter(|held| *held > f64::from(2 << 20)));
    for _ in 0..8 {
        kv.put(put("large".to_owned(), 1 << 20)).await.expect("acknowledged");
        assert_eq!(kv.range(first(16)).await.expect("served").into_inner().kvs.len(), 16);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_value_can_be_updated_and_deleted() {
    let cluster = TestCluster::dev(&[&BUDGET[..], &["--stores", "1", "--max-request-bytes", "4194304"]].concat());
    let mut kv = client(&cluster.endpoints[0]).await;
    let large = PutRequest { prev_kv: true, ..put(key(0), 3 << 20) };
    kv.put(large.clone()).await.expect("created");
    kv.put(large.clone()).await.expect("updated");
    kv.txn(txn([Op::RequestPut(large)])).await.expect("updated by a transaction");
    let delete = DeleteRangeRequest { key: key(0).into(), prev_kv: true, ..DeleteRangeRequest::default() };
    assert_eq!(kv.delete_range(delete).await.expect("deleted").into_inner().prev_kvs[0].version, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_over_several_regions_wait_for_memory_and_take_effect_once() {
    let (mut cluster, peer) = (TestCluster::empty(), free_url());
    let flags = [&BUDGET[..], &["--initial-split-keys", "k10,k20,k30,k40"]].concat();
    cluster.server("n1", &peer, &format!("n1={peer}"), &flags);
    cluster.wait_healthy();
    let url = &cluster.endpoints[0];
    let mut kv = client(url).await;
    fill(&mut kv).await;

    let lists = (0..8).map(async |_| client(url).await.range(first(32)).await.expect("served").into_inner().kvs.len());
    assert_eq!(join_all(lists).await, [32; 8]);

    // Small requests that replace and return large values. The first ones also list, after their commit.
    let touch = |number| Op::RequestPut(PutRequest { ignore_value: true, prev_kv: true, ..put(key(number), 0) });
    let updates = (0..KEYS / 2).map(async |number| {
        let list = (number < 3).then(|| Op::RequestRange(first(24)));
        let ops = [touch(number), touch(number + KEYS / 2)].into_iter().chain(list);
        client(url).await.txn(txn(ops)).await.expect("committed");
    });
    join_all(updates).await;

    let deletes = (0..KEYS).map(async |number| {
        let delete = DeleteRangeRequest { key: key(number).into(), prev_kv: true, ..DeleteRangeRequest::default() };
        client(url).await.delete_range(delete).await.expect("deleted").into_inner().prev_kvs[0].version
    });
    assert_eq!(join_all(deletes).await, [2; KEYS]);
    assert_eq!(metric(url, REJECTED), None);
    wait_until_nothing_is_held(url);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_over_several_regions_does_not_wait_for_its_own_memory() {
    let (mut cluster, peer) = (TestCluster::empty(), free_url());
    let flags = [&BUDGET[..], &["--initial-split-keys", "k20,k40,k60", "--max-request-bytes", "4194304"]].concat();
    cluster.server("n1", &peer, &format!("n1={peer}"), &flags);
    cluster.wait_healthy();
    let mut kv = client(&cluster.endpoints[0]).await;
    fill(&mut kv).await;
    rejected_as_too_large(kv.range(first(KEYS)).await);
    rejected_as_too_large(kv.range(RangeRequest { limit: 70, ..first(KEYS) }).await);
    rejected_as_too_large(kv.txn(txn([Op::RequestRange(first(40)), Op::RequestRange(first(40))])).await);
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    rejected_as_too_large(kv.delete_range(delete).await);
    let replace = |number, bytes| Op::RequestPut(PutRequest { prev_kv: true, ..put(key(number), bytes) });
    rejected_as_too_large(kv.txn(txn((0..30).map(|number| replace(number, 1)))).await);

    for step in ["created", "updated"] {
        kv.txn(txn([replace(KEYS, 3 << 20), replace(0, 1)])).await.expect(step);
    }
}
