//! Counts the work of requests in a whole cluster, so that tests can compare it between sizes of the data.
//!
//! Three regions have the same number of keys, and a queue beside them has had as many. Requests are sent one after the other, and
//! whatever the servers do meanwhile is theirs. Rows in memory leave nothing behind when they are deleted, so the cost of RocksDB's deleted
//! rows is counted elsewhere (`store/src/disk/reclaim/tests.rs`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use braid_host::memory_disk::{rows_read, unmount_all};
use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest,
};
use braid_proto::etcd::mvccpb::Event;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::client::{SimChannel, call, connect_to};
use crate::computers::{self, Computers};
use crate::counters::CounterRecorder;
use crate::programs::{SERVERS, server, world_of};
use crate::server::name;
use crate::{SimSetup, crash, machine, memory, net, panics, seeded_random, yield_budget};

pub mod hot_keys;
mod shapes;

use shapes::{AREAS, QUEUE, RequestSampler, delete, key, puts, range};

/// Requests of each shape; fewer of those that read much.
const DRAWS: usize = 9;
/// Within this time, servers do what they have put off.
const SETTLED: Duration = Duration::from_secs(6);

/// What is counted: rows that are accessed, the most bytes that a server holds in addition, writes to connections and their bytes, and
/// entries that are applied.
pub const UNITS: [&str; 5] = ["rows", "bytes held", "messages", "bytes sent", "entries"];

/// The average work of a request, in [`UNITS`].
pub type AverageWork = [u64; UNITS.len()];

/// The work of each shape of request, with this many `keys` in a region. It is 0 in units that may grow with the keys.
///
/// # Panics
/// A request fails, or does too much on the thread of the connections.
pub fn measure(seed: u64, keys: u64) -> Vec<(String, AverageWork)> {
    run(seed, async move |cluster| {
        for area in AREAS.into_iter().chain([QUEUE]) {
            cluster.fill(area, keys).await;
        }
        cluster.send_request(delete(key(QUEUE, 0), key(QUEUE, keys - 1))).await;
        let past = cluster.send_request(KvOpRequest::Txn(puts(AREAS.map(|area| key(area, 0))))).await;
        let mut draw = RequestSampler { random: Random::new(seed, 1), keys, past };
        for _ in 0..10 {
            cluster.send_request(KvOpRequest::Txn(puts([draw.key()]))).await;
        }
        sleep(SETTLED).await;
        let restart = cluster.work(1, async || {
            cluster.kills.set(true);
            sleep(SETTLED).await;
            cluster.until_ready().await;
            cluster.send_request(KvOpRequest::Range(RangeRequest { limit: 1, ..range("a", "d") })).await;
        });
        let mut found = vec![("a kill of all servers, and the first page".to_owned(), [restart.await[0], 0, 0, 0, 0])];
        let watch = async || {
            let one = WatchCreateRequest { key: draw.key().into(), start_revision: 1, ..Default::default() };
            cluster.watch(one, 1).await;
        };
        found.push(("the past of a key".to_owned(), cluster.work(DRAWS, watch).await));
        for shape in shapes::all() {
            let draws = if shape.may_grow.is_empty() { DRAWS } else { DRAWS / 3 };
            let mut work = cluster.work(draws, async || _ = cluster.send_request((shape.draw)(&mut draw)).await).await;
            work.iter_mut()
                .zip(UNITS)
                .filter(|(_, unit)| shape.may_grow.contains(unit))
                .for_each(|(work, _)| *work = 0);
            found.push((shape.name, work));
        }
        found
    })
}

/// Deletes a prefix with this many `keys` over slow links, and writes under it at once. Returns how long these take: a put, a transaction
/// over regions, a delete of a few keys, and a write that compares the whole prefix.
///
/// # Panics
/// One of them fails, or a watch gets the deletes in another order than that of their keys.
pub fn write_after_a_large_delete(seed: u64, keys: u64) -> [Duration; 4] {
    run(seed, async move |cluster| {
        // Large values make small chunks, however slow the links are.
        let value = Bytes::from(vec![0; 64 << 10]);
        for n in 0..keys {
            cluster
                .send_request(KvOpRequest::Put(PutRequest {
                    key: key('b', n).into(),
                    value: value.clone(),
                    ..Default::default()
                }))
                .await;
        }
        net::arrives_every(150);
        let compare = vec![Compare { key: "b".into(), range_end: "c".into(), ..Compare::default() }];
        let put_anyway = puts([key('a', 1)]).success;
        let start_revision = cluster.send_request(delete("b".to_owned(), "c".to_owned())).await;
        let timed = async |request| {
            let begun = computers::elapsed();
            cluster.send_request(request).await;
            computers::elapsed() - begun
        };
        let all = WatchCreateRequest { key: "b".into(), range_end: "c".into(), start_revision, ..Default::default() };
        let (put, spread, deleted, compared, events) = futures::join!(
            timed(KvOpRequest::Txn(puts([key('b', keys / 2)]))),
            timed(KvOpRequest::Txn(puts([key('a', 0), key('b', 0)]))),
            timed(delete(key('b', keys - 9), key('b', keys))),
            timed(KvOpRequest::Txn(TxnRequest { compare, success: put_anyway.clone(), failure: put_anyway })),
            cluster.watch(all, keys as usize + 2),
        );
        let mut told: Vec<_> = events.into_iter().map(|event| event.kv.expect("an event has a key").key).collect();
        told[keys as usize..].sort();
        assert!(told.into_iter().eq((0..keys).chain([0, keys / 2]).map(|n| key('b', n))));
        [put, spread, deleted, compared]
    })
}

/// The cluster as its client sees it.
struct CostClient {
    servers: Vec<SimChannel>,
    turn: Cell<usize>,
    counters: Rc<CounterRecorder>,
    /// If this is set, all servers are killed and started again.
    kills: Rc<Cell<bool>>,
}

impl CostClient {
    fn next_server(&self) -> SimChannel {
        self.servers[self.turn.replace(self.turn.get() + 1) % self.servers.len()].clone()
    }

    async fn until_ready(&self) {
        for server in &self.servers {
            while call(server.clone(), KvOpRequest::get("is anybody there")).await.revision().is_none() {
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Returns the revision of the response.
    async fn send_request(&self, request: KvOpRequest) -> i64 {
        let response = call(self.next_server(), request.clone()).await;
        response.revision().unwrap_or_else(|| panic!("{request:?}: {response:?}"))
    }

    async fn fill(&self, area: char, keys: u64) {
        for first in (0..keys).step_by(125) {
            self.send_request(KvOpRequest::Txn(puts((first..keys.min(first + 125)).map(|n| key(area, n))))).await;
        }
    }

    /// Watches until there are this many events.
    async fn watch(&self, create: WatchCreateRequest, count: usize) -> Vec<Event> {
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([request]).chain(stream::pending());
        let mut told = WatchClient::new(self.next_server()).watch(requests).await.expect("a watch").into_inner();
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(told.message().await.expect("a response").expect("the watch goes on").events);
        }
        events
    }

    async fn work(&self, times: usize, mut request: impl AsyncFnMut()) -> AverageWork {
        let totals = |held| [rows_read(), held, net::sent().0, net::sent().1, self.counters.entries()];
        let (before, mut held) = (totals(0), 0);
        for _ in 0..times {
            let growth = memory::growth(SERVERS);
            request().await;
            held += growth();
        }
        // Followers apply late.
        sleep(Duration::from_millis(100)).await;
        let after = totals(held);
        std::array::from_fn(|unit| (after[unit] - before[unit]) / times as u64)
    }
}

/// Runs `client` beside three servers with four regions.
fn run<T: 'static>(seed: u64, client: impl AsyncFnOnce(CostClient) -> T + 'static) -> T {
    run_with_cuts(seed, &[b"b", b"c", b"d"], client)
}

/// Runs `client` beside three servers, whose regions are split at `cuts`.
fn run_with_cuts<T: 'static>(seed: u64, cuts: &[&[u8]], client: impl AsyncFnOnce(CostClient) -> T + 'static) -> T {
    // Before the seed applies: finding a free name may take random numbers.
    let dir = tempfile::tempdir().expect("a temporary folder");
    seeded_random::set_seed(seed);
    let simulated = machine::enter(&SimSetup { small: false, ..world_of(seed) });
    let (counters, kills, found) =
        (Rc::new(CounterRecorder::default()), Rc::new(Cell::new(false)), Rc::new(RefCell::new(None)));
    let _counted = metrics::set_default_local_recorder(&*counters);
    panics::listen();
    net::begin(seed, 1, 1);
    let mut computers = Computers::new(seed);
    let shared = (Rc::clone(&counters), Rc::clone(&kills), Rc::clone(&found));
    let client = Cell::new(Some(async move {
        let (counters, kills, found) = shared;
        let servers = (1..=SERVERS).map(|number| connect_to(&name(number))).collect();
        let cluster = CostClient { servers, turn: Cell::new(0), counters, kills };
        cluster.until_ready().await;
        found.replace(Some(client(cluster).await));
        Ok(())
    }));
    computers.add(move || client.take().expect("clients are started once"));
    let machines: Vec<_> = (1..=SERVERS).map(|number| server(number, cuts, dir.path())).collect();
    for machine in &machines {
        let machine = Arc::clone(machine);
        computers.add(move || Arc::clone(&machine).run());
    }
    let mut has_ended = Ok(false);
    while has_ended == Ok(false) && !panics::any() && computers.elapsed() < Duration::from_secs(300) {
        has_ended = computers.step();
        if kills.take() {
            for machine in &machines {
                crash::end(machine.number, &machine.dir.lock(), None);
                computers.kill(machine.number);
                computers.start(machine.number);
            }
        }
    }
    drop(computers);
    unmount_all();
    drop(simulated);
    assert_eq!([panics::messages(), yield_budget::found()].concat(), Vec::<String>::new());
    assert_eq!(has_ended, Ok(true));
    found.take().expect("the client has finished")
}
