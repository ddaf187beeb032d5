//! Random mixes of loads that want more memory than a server has. The server runs under a control group's limit, which needs root.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use braid_loadtest::client::{prefix_end, range};
use braid_loadtest::cluster::{Binary, ClusterSetup, ProcessCluster, System};
use braid_loadtest::judges::random::Random;
use braid_loadtest::judges::seeds;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{
    PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, request_op, watch_request,
};
use bytes::Bytes;
use futures::future::{join_all, pending};
use futures::stream::{self, Stream, StreamExt as _};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, interval};
use tonic::transport::Channel;

use crate::harness::{NO_FAILOVER, WAIT_TIMEOUT, acquire_permit, http_get, run, texts, wait_for};

/// Long enough for a second generation of connections to be closed.
const LOAD_TIME: Duration = Duration::from_secs(15);
/// The regions under `/wide/`.
const REGIONS: usize = 200;

#[derive(Clone, Copy, Debug)]
enum Load {
    /// Connections that read their responses, and open ever more watches.
    LeakedWatches { connections: u64, resumes: bool },
    /// The same with watches over many regions.
    WideWatches { connections: u64, regions: u64 },
    /// Connections with streams that are never read. `are_distinct`: each stream has a range of its own.
    UnreadWatches { connections: u64, streams: u64, are_distinct: bool },
    /// Connections that request a few megabytes, and read none of them.
    UnreadLists { connections: u64 },
    /// Four transactions at a time write the watched keys.
    Writes { keys: u64, value_bytes: u64 },
    /// Clients that connect, get and watch a key, and disconnect, again and again.
    Reconnects { connections: u64 },
}

fn draw(random: &mut Random) -> Vec<Load> {
    let mut between = |least: u64, most: u64| least + random.below(most - least + 1);
    let mut loads = vec![
        Load::LeakedWatches { connections: between(2, 6), resumes: between(0, 1) == 1 },
        Load::WideWatches { connections: between(1, 8), regions: 3 << between(0, 6) },
        Load::UnreadWatches { connections: between(100, 300), streams: 1, are_distinct: true },
        Load::UnreadWatches { connections: between(1, 3), streams: between(2_000, 5_000), are_distinct: false },
        Load::UnreadLists { connections: between(20, 60) },
        Load::Writes { keys: 1, value_bytes: between(100, 3_000) },
        Load::Reconnects { connections: between(100, 400) },
    ];
    loads.retain(|_| between(0, 3) > 0);
    loads.push(Load::Writes { keys: between(10, 100), value_bytes: 10_000 });
    loads
}

/// A connection from the host number `host`. Its streams take 16 KiB that are not read.
async fn connect(url: &str, host: u64) -> Option<Channel> {
    let from = Ipv4Addr::new(127, 2, (host / 200) as u8, (host % 200 + 1) as u8);
    let endpoint = Channel::from_shared(url.to_owned()).expect("a URL").local_address(Some(from.into()));
    endpoint.initial_stream_window_size(16 << 10).initial_connection_window_size(1 << 30).connect().await.ok()
}

fn watch_of(key: String, range_end: String) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

fn requests(creates: impl Iterator<Item = WatchCreateRequest>) -> impl Stream<Item = WatchRequest> {
    let request = |create| WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    // The stream ends, or the client library would keep its connection open for ever.
    stream::iter(creates.map(request))
}

fn puts(prefix: &str, keys: u64, value: &Bytes) -> TxnRequest {
    let put =
        |number| PutRequest { key: format!("{prefix}{number}").into(), value: value.clone(), ..Default::default() };
    let op = |number| RequestOp { request: Some(request_op::Request::RequestPut(put(number))) };
    TxnRequest { success: (0..keys).map(op).collect(), ..Default::default() }
}

/// Opens `creates` on one stream, and reads all responses.
async fn leak(url: &str, host: u64, creates: impl Iterator<Item = WatchCreateRequest> + Send + 'static) -> Option<()> {
    let responses = WatchClient::new(connect(url, host).await?).watch(requests(creates)).await.ok()?;
    responses.into_inner().count().await;
    None
}

/// Runs `load` until it is dropped. The server may reject or disconnect its clients.
async fn apply(load: Load, url: String) {
    let url = &url;
    match load {
        Load::LeakedWatches { connections, resumes } => {
            let create = move |host, number| WatchCreateRequest {
                start_revision: i64::from(resumes),
                ..watch_of(format!("/leak/{host}/{number}"), String::new())
            };
            join_all((0..connections).map(|host| leak(url, host, (0..40_000).map(move |number| create(host, number)))))
                .await;
        }
        Load::WideWatches { connections, regions } => {
            let create = move |host, number| watch_of(format!("/wide/-{host}/{number}"), format!("/wide/{regions:03}"));
            let creates = |host| (0..300_000 / regions).map(move |number| create(host, number));
            join_all((0..connections).map(|host| leak(url, 10 + host, creates(host)))).await;
        }
        Load::UnreadWatches { connections, streams, are_distinct } => {
            let open = async |host: u64| {
                let create = WatchCreateRequest {
                    prev_kv: host % 2 == 1,
                    start_revision: if are_distinct { host as i64 % 3 } else { 0 },
                    ..watch_of("/watched/".to_owned(), format!("/watched0{}", if are_distinct { host } else { 0 }))
                };
                let client = WatchClient::new(connect(url, 100 + host).await?);
                let open = async |_| client.clone().watch(requests(std::iter::once(create.clone()))).await;
                Some(join_all((0..streams).map(open)).await)
            };
            let _unread = join_all((0..connections).map(open)).await;
            pending().await
        }
        Load::UnreadLists { connections } => {
            let list = async |host: u64| {
                let endpoint = Channel::from_shared(url.clone()).expect("a URL").initial_stream_window_size(0);
                let (mut kv, all) =
                    (KvClient::new(endpoint.connect().await.ok()?), range("/data/", prefix_end(b"/data/")));
                match host % 2 {
                    0 => kv.range(all).await.ok().map(drop),
                    _ => kv.range_stream(all).await.ok()?.into_inner().message().await.ok().map(drop),
                }
            };
            join_all((0..3 * connections).map(list)).await;
        }
        Load::Writes { keys, value_bytes } => {
            let kv = KvClient::new(connect(url, 20).await.expect("it listens"));
            let (mut random, mut pace) = (Random::new(value_bytes, 1), interval(Duration::from_millis(10 * keys)));
            loop {
                pace.tick().await;
                let value = Bytes::from(random.bytes(value_bytes as usize));
                join_all(
                    (0..4).map(async |part| kv.clone().txn(puts(&format!("/watched/{part}/"), keys, &value)).await),
                )
                .await;
            }
        }
        Load::Reconnects { connections } => {
            let visit = async |host: u64| {
                let channel = connect(url, 1_000 + host).await?;
                KvClient::new(channel.clone()).range(range("/data/0/0", "")).await.ok()?;
                let create = watch_of(format!("/visit/{host}"), String::new());
                WatchClient::new(channel).watch(requests(std::iter::once(create))).await.ok()
            };
            let mut pace = interval(Duration::from_secs(2));
            loop {
                let _connected = join_all((0..connections).map(visit)).await;
                pace.tick().await;
            }
        }
    }
}

fn heap_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let kib = |line: &str| line.strip_prefix("RssAnon:")?.strip_suffix("kB")?.trim().parse::<u64>().ok();
    status.lines().find_map(kib).expect("it runs") << 10
}

fn charged_bytes(url: &str) -> Option<f64> {
    let (_, page) = http_get(url, "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix("braid_client_memory_bytes ")?.parse().ok())
}

async fn withstands(seed: u64) {
    let mut random = Random::new(seed, 0);
    let (memory, loads) = ((256 << random.below(2)) << 20, draw(&mut random));
    println!("seed {seed}: {} MiB, {loads:?}", memory >> 20);
    let splits: Vec<String> = (0..REGIONS).map(|number| format!("/wide/{number:03}")).collect();
    let flags = texts(&[NO_FAILOVER, "--initial-split-keys", &splits.join(",")]);
    let setup = ClusterSetup { members: 1, memory_bytes: Some(memory), flags, ..ClusterSetup::default() };
    let (braid, dir) = (Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap(), tempfile::tempdir().unwrap());
    let mut cluster = ProcessCluster::start(&braid, &setup, dir.path()).unwrap();
    cluster.ready(WAIT_TIMEOUT).await.unwrap();
    let (url, pid) = (cluster.endpoints()[0].url().to_owned(), cluster.pids()[0]);
    let channel = connect(&url, 30).await.expect("it listens");
    let (mut light, value) = (KvClient::new(channel.clone()), Bytes::from(vec![7; 1_000]));
    for part in 0..30 {
        light.txn(puts(&format!("/data/{part}/"), 100, &value)).await.expect("acknowledged");
    }
    let create = watch_of("/light".to_owned(), String::new());
    let mut events =
        WatchClient::new(channel).watch(requests(std::iter::once(create))).await.expect("opened").into_inner();
    assert!(events.message().await.expect("served").is_some_and(|response| response.created));

    // In a runtime of their own, which closes all their connections when it ends.
    let (stop, stopped) = oneshot::channel::<()>();
    let clients: Vec<_> = loads.into_iter().map(|load| apply(load, url.clone())).collect();
    let clients = std::thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        clients.into_iter().for_each(|client| _ = runtime.spawn(client));
        _ = runtime.block_on(stopped);
    });
    let (end, mut peak) = (Instant::now() + LOAD_TIME, 0);
    let light_client = async {
        let mut pace = interval(Duration::from_millis(200));
        while pace.tick().await < end {
            light.put(PutRequest { key: "/light".into(), ..Default::default() }).await?;
            assert_eq!(light.range(range("/light", "")).await?.into_inner().count, 1);
            assert!(events.message().await?.is_some_and(|response| response.events.len() == 1), "the watch has ended");
            peak = peak.max(heap_bytes(pid));
            pace.reset();
        }
        Ok::<(), tonic::Status>(())
    };
    let administrator = async {
        let mut pace = interval(Duration::from_secs(2));
        while pace.tick().await < end {
            let url = url.clone();
            let output = spawn_blocking(move || run(&["admin", "status", "--endpoints", &url])).await.unwrap();
            if !output.status.success() {
                return Err(String::from_utf8_lossy(&output.stderr).into_owned());
            }
            pace.reset();
        }
        Ok(())
    };
    let (light_client, administrator) = tokio::join!(light_client, administrator);
    cluster.members[0].process.check_running().expect("the server lives");
    light_client.expect("the light client is served");
    administrator.expect("the administrator is served");

    drop(stop);
    clients.join().expect("no panic");
    // The read-ahead for watches stays for two minutes.
    wait_for("the charges to end", || charged_bytes(&url).filter(|bytes| *bytes < memory as f64 / 24.0));
    // Caches and memtables stay.
    let heap = wait_for("the heap to shrink", || Some(heap_bytes(pid)).filter(|heap| *heap < memory / 2));
    println!("seed {seed}: the heap had up to {} MiB, and has {} MiB", peak >> 20, heap >> 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_outlives_random_loads_and_serves_a_light_client() {
    let (_turn, first) = (acquire_permit(), seeds::first());
    for seed in first..first + seeds::count(1, 4) {
        withstands(seed).await;
    }
}
