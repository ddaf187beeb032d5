//! Reads on real processes: answers of any size at every server, serializable ones that miss nothing which the server has
//! acknowledged, terms in headers, and answers without a quorum.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use braid_loadtest::client::{EndpointAddress, KvConnection, header_revision, range};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, watch_request,
};
use bytes::Bytes;
use etcd_client::Client;
use tokio_stream::StreamExt as _;

use crate::faults::kill::wait_fully_replicated;
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, cases};

/// Larger than one message between processes was allowed to be: 80 MiB in few values.
const VALUES: usize = 8;
const VALUE_BYTES: usize = 10 << 20;

async fn connect(cluster: &TestCluster) -> Vec<KvConnection> {
    let mut clients = Vec::new();
    for url in &cluster.endpoints {
        let address: EndpointAddress = url.parse().expect("a URL of ours");
        clients.push(address.connect().await.expect("it listens"));
    }
    clients
}

async fn put(client: &mut KvConnection, key: &str, value: impl Into<Bytes>) -> i64 {
    let request = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
    let response = client.put(request).await.expect("acknowledged").into_inner();
    response.header.expect("a header").revision
}

/// A key as the nearest replica has it: value and the header's revision.
async fn get_serializable(client: &mut KvConnection, key: &str) -> (Option<Bytes>, i64) {
    let request = RangeRequest { serializable: true, ..range(key.to_owned(), "") };
    let response = client.range(request).await.expect("served").into_inner();
    let revision = header_revision(&response);
    (response.kvs.into_iter().next().map(|kv| kv.value), revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_above_64_mib_come_from_every_server_and_hold_up_no_others() {
    let cluster = TestCluster::servers(&["--initial-regions", "1", "--max-request-bytes", "16777216", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 1);
    let mut clients = connect(&cluster).await;
    let values: Vec<Bytes> = (0..VALUES).map(|number| vec![b'0' + number as u8; VALUE_BYTES].into()).collect();
    for (number, value) in values.iter().enumerate() {
        put(&mut clients[0], &format!("large/{number}"), value.clone()).await;
    }
    for (server, client) in clients.iter().enumerate() {
        let beside = AtomicUsize::new(0);
        // Of other clients: over connections of their own, but through the same connection between the servers.
        let (mut puts, mut gets) = (connect(&cluster).await.remove(server), connect(&cluster).await.remove(server));
        let putting = async {
            for number in 0_u64.. {
                put(&mut puts, &format!("small/{server}"), number.to_string()).await;
                beside.fetch_add(1, Ordering::Relaxed);
            }
        };
        let getting = async {
            loop {
                gets.range(range("small/none", "")).await.expect("served");
                beside.fetch_add(1, Ordering::Relaxed);
            }
        };
        let mut client = client.clone();
        let listing = async {
            for _ in 0..2 {
                let response = client.range(range("large/", "large0")).await.expect("served").into_inner();
                assert_eq!((response.kvs.len(), response.count, response.more), (VALUES, VALUES as i64, false));
                // As a whole: byte by byte, a test without optimisation takes the servers' time for itself.
                assert!(response.kvs.iter().zip(&values).all(|(kv, value)| kv.value == value), "another value");
            }
        };
        tokio::select! {
            () = listing => {}
            () = putting => unreachable!("it does not end"),
            () = getting => unreachable!("it does not end"),
        }
        let beside = beside.load(Ordering::Relaxed);
        assert!(beside > 4, "{beside} small requests while server {server} listed the large ones");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_reads_see_own_servers_writes() {
    let cluster = TestCluster::servers(&["--initial-split-keys", "b,c,d,e,f", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 6);
    let mut clients = connect(&cluster).await;
    let quiet = put(&mut clients[0], "a", "quiet").await;
    for number in 0..60 {
        for (server, client) in clients.iter_mut().enumerate() {
            for key in ["b", "c", "d", "e", "f"] {
                let key = format!("{key}{server}");
                let revision = put(client, &key, number.to_string()).await;
                let (value, header) = get_serializable(client, &key).await;
                assert_eq!(value, Some(number.to_string().into()), "{key} at server {server}");
                assert!(header >= revision);
                let (value, header) = get_serializable(client, "a").await;
                assert_eq!(value, Some("quiet".into()));
                assert!(header >= revision, "a quiet region says {header} after {revision}");
            }
        }
    }

    // What service discovery does: read, then watch from the next revision on, also right after a compaction, and at a server
    // that has done nothing for a while.
    let newest = put(&mut clients[0], "b", "newest").await;
    clients[0].compact(CompactionRequest { revision: newest, physical: false }).await.expect("compacted");
    let (_, header) = get_serializable(&mut clients[0], "a").await;
    assert!(header >= newest && quiet < newest);
    let told =
        first_event(&cluster.endpoints[0], "a", header + 1, async { put(&mut clients[1], "a", "changed").await });
    let (revision, put) = tokio::time::timeout(WAIT_TIMEOUT, told).await.expect("in time");
    assert_eq!(revision, put);
    // Everything below is gone for serializable reads as well, whether there are keys or not.
    for (key, end) in [("a", ""), ("none", ""), ("b", "a"), ("a", "z")] {
        let old = RangeRequest { serializable: true, revision: quiet, ..range(key, end) };
        let rejected = clients[0].range(old).await.expect_err("compacted");
        assert_eq!(rejected.message(), "etcdserver: mvcc: required revision has been compacted", "{key}..{end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_see_revisions_and_terms_from_other_servers() {
    let cluster = TestCluster::servers(&["--initial-regions", "1", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 1);
    cases!(
        a_serializable_page_up_to_a_revision_from_another_server_has_that_revision(&cluster).await,
        gets_have_the_new_term_at_every_server_once_the_leader_has_moved(&cluster).await
    );
}

async fn a_serializable_page_up_to_a_revision_from_another_server_has_that_revision(cluster: &TestCluster) {
    let mut clients = connect(cluster).await;
    for reader in (0..60).map(|number| number / 20) {
        let max_mod_revision = put(&mut clients[(reader + 1) % 3], "k", "").await;
        let page = RangeRequest { serializable: true, max_mod_revision, ..range("a", "z") };
        let found = clients[reader].range(page).await.expect("served").into_inner().kvs;
        assert_eq!(found.first().map(|kv| kv.mod_revision), Some(max_mod_revision), "at server {reader}");
    }
}

/// Patroni takes a server with an older term for stale.
async fn gets_have_the_new_term_at_every_server_once_the_leader_has_moved(cluster: &TestCluster) {
    let mut servers = Vec::new();
    for url in &cluster.endpoints {
        let mut client = Client::connect([url], None).await.unwrap();
        servers.push((client.status().await.unwrap().header().unwrap().member_id(), client));
    }
    // On a busy machine an election may get in the way.
    let term = loop {
        let status = servers[0].1.status().await.unwrap();
        let leader = servers.iter().position(|(id, _)| *id == status.leader()).unwrap_or(0);
        let heir = servers[(leader + 1) % 3].0;
        if servers[leader].1.move_leader(heir).await.is_ok() {
            break status.raft_term();
        }
    };
    for (_, client) in &mut servers {
        assert!(client.get("k", None).await.unwrap().header().unwrap().raft_term() > term);
    }
}

/// Watches `key` from `start` on, does `then` once that stands, and returns the revision of the first event beside what came of
/// it.
async fn first_event<T>(url: &str, key: &str, start: i64, then: impl Future<Output = T>) -> (i64, T) {
    let address: EndpointAddress = url.parse().expect("a URL of ours");
    let mut client = WatchClient::new(address.channel().await.expect("it listens"));
    let create = WatchCreateRequest { key: key.to_owned().into(), start_revision: start, ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter([request]).chain(tokio_stream::pending());
    let mut responses = client.watch(requests).await.expect("served").into_inner();
    let created = responses.message().await.expect("it stands").expect("an answer");
    assert!(created.created && !created.canceled, "{created:?}");
    let done = then.await;
    loop {
        let response = responses.message().await.expect("it stands").expect("an answer");
        assert!(!response.canceled, "{response:?}");
        if let Some(event) = response.events.first() {
            return (event.kv.as_ref().expect("a key").mod_revision, done);
        }
    }
}

/// Two of three servers are gone: the third says what it has, and soon without waiting for anybody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_gets_need_no_quorum() {
    let mut cluster = TestCluster::servers(&["--initial-split-keys", "m"]);
    wait_fully_replicated(&cluster, 2);
    let mut clients = connect(&cluster).await;
    for key in ["a", "z"] {
        put(&mut clients[2], key, "here").await;
    }
    // Every replica has applied what is compared.
    assert_eq!(cluster.admin(&["region", "check", "--command-timeout", "60"])["same"], true);
    let both = RangeRequest { serializable: true, ..range("a", "zz") };
    // The last server's own replicas have been told that nothing else comes at or below these revisions.
    let told = async { while clients[2].range(both.clone()).await.expect("served").into_inner().kvs.len() < 2 {} };
    tokio::time::timeout(Duration::from_secs(60), told).await.expect("their leaders say so");
    // So that one region is behind what clients know, and nobody is left to say how far it is.
    let newest = put(&mut clients[2], "zz", "newer").await;
    for victim in ["n1", "n2"] {
        cluster.process(victim).kill().expect("it can be killed");
    }
    let answered = async {
        for _ in 0..100 {
            for key in ["a", "z"] {
                assert_eq!(get_serializable(&mut clients[2], key).await.0, Some("here".into()));
            }
            assert_eq!(clients[2].range(both.clone()).await.expect("served").into_inner().kvs.len(), 2);
        }
    };
    // Three hundred reads that waited for somebody would take minutes.
    tokio::time::timeout(Duration::from_secs(60), answered).await.expect("nobody is waited for");
    // Nobody can say whether the revision of a filter exists. Only the header shows that the page does not reach it.
    let page = RangeRequest { max_mod_revision: newest + 1_000_000, ..both };
    let page = clients[2].range(page).await.expect("served").into_inner();
    assert!(page.kvs.len() == 2 && header_revision(&page) < newest + 1_000_000, "{page:?}");
}
