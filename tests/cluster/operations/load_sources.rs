//! Slow requests and the sources of load, as a server records them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use serde_json::Value;
use tonic::transport::Channel;

use crate::api::etcdctl::Etcdctl;
use crate::api::gateway::GatewayClient;
use crate::harness::clients::RunningProgram;
use crate::harness::{TestCluster, http_get, wait_for};
use crate::operations::last_hour::ask;

/// A field of 64 bits, which is text in JSON, and absent if it is 0.
fn number(field: &Value) -> u64 {
    field.as_str().map_or(0, |digits| digits.parse().expect("a number"))
}

fn find<'a>(list: &'a Value, field: &str, bytes: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|item| item[field] == STANDARD.encode(bytes))
}

#[test]
fn lists_failed_comparisons_and_watches_are_traced_to_their_sources() {
    let cluster = TestCluster::dev(&["--slow-request-threshold", "0"]);
    let (etcdctl, client) = (Etcdctl::of(&cluster), GatewayClient::new(&cluster.endpoints[0]));
    etcdctl.put("/app/pods/a", "1");
    etcdctl.put("/app/pods/b", "2");
    etcdctl.lines(&["get", "/app/", "--prefix"]);
    etcdctl.lines_with(&["txn"], "version(\"/guard\") = \"7\"\n\nput /leader me\n\n\n");
    let watch = RunningProgram::start(etcdctl.command().args(["watch", "/app/pods/", "--prefix", "--rev", "1"]));
    watch.says("PUT");

    let load = wait_for("the watch's events", || {
        let load = ask(&client, "Load", "").ok()?["sources"].clone();
        (number(&find(&load["watches"], "name", "/app/pods/")?["keys"]) == 2).then_some(load)
    });
    for (list, name, figure, least) in [("prefixes", "/app/", "keys", 2), ("keys", "/guard", "conflicts", 1)] {
        assert!(find(&load[list], "name", name).is_some_and(|source| number(&source[figure]) >= least), "{load}");
    }
    // Each command has its own connection, but they count together.
    let watcher = load["watches"][0]["client"].as_str().expect("a client");
    assert!(watcher.parse::<std::net::IpAddr>().is_ok() && load["clients"][0]["client"] == watcher, "{load}");
    assert!(number(&load["clients"][0]["requests"]) >= 4, "{load}");

    let slow = wait_for("the slow requests", || ask(&client, "SlowRequests", "").ok());
    let list = find(&slow["requests"], "key", "/app/").unwrap_or_else(|| panic!("no list in {slow}"));
    assert!(list["method"] == "Range" && number(&list["region_id"]) > 0 && number(&list["store_id"]) > 0, "{list}");
    let phases = list["phases"].as_object().expect("phases");
    assert_eq!(phases.values().map(number).sum::<u64>(), number(&list["took_us"]));

    let (_, page) = http_get(&cluster.endpoints[0], "/metrics").expect("metrics");
    for line in [
        r#"etcd_server_request_duration_seconds_count{success="true",type="Txn"} 1"#,
        "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds_count 1",
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds_count 1",
    ] {
        assert!(page.contains(line), "{line} is missing");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_does_not_read_its_watches_is_named() {
    let cluster = TestCluster::dev(&["--stores", "1"]);
    let url = &cluster.endpoints[0];
    let endpoint = Channel::from_shared(url.clone()).expect("a URL").initial_stream_window_size(64 << 10);
    let mut watcher = WatchClient::new(endpoint.connect().await.expect("it listens"));
    let create = WatchCreateRequest { key: "k".into(), start_revision: 1, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(watcher.watch(futures::stream::iter([request.clone()])).await.expect("a stream"));
    }
    let mut kv = crate::api::leases::client::LeaseTestClient::at(url).kv;
    for _ in 0..3 {
        let put = PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..PutRequest::default() };
        kv.put(put).await.expect("acknowledged");
    }
    let suspect = wait_for("the suspect", || {
        let calls = cluster.admin(&["calls"]);
        calls["suspects"].as_array()?.iter().find(|suspect| suspect["kind"] == "unread_watches").cloned()
    });
    assert!(suspect["client"].as_str().is_some_and(|client| client.starts_with("127.")), "{suspect}");
    drop(unread);
}
