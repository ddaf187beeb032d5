//! Three stores in one process with three regions, and with real raft, RocksDB and fsync. They call each other's regions as stores do, but
//! over connections that a test can cut ([`super::faults`]).

use std::sync::Arc;
use std::time::Duration;

use braid_host::transport::LocalRegistry;
use braid_placement_client::{RevisionClient, RevisionClientConfig};
use braid_proto::id::StoreId;
use braid_proto::key::user_key;
use braid_proto::pb::region_store_server::RegionStore;
use braid_proto::pb::{
    Domain, FrontierRequest, MergeRegionRequest, MergeRegionResponse, Peer, Region, RegionEpoch, RegionRequest,
    SplitRegionRequest, SplitRegionResponse, TransferLeaderRequest, refusal, region_request, region_response,
};
use braid_proto::service::{InProcessSequencer, RegionService};
use braid_store::{RegionStoreService, Store};
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::regions::RegionCall;
use braid_store_client::route_table::Route;
use braid_store_core::pipeline::FINISHED_WAIT_MS;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::faults::{CLIENT, Faults, FaultyRaftTransport, Link};
use super::sequencer::Sequencer;
use crate::support::{CLUSTER, UNLIMITED, close_all, config, create_regions, data_dir, nobody, transport};

/// How long the cluster may take to reach the state that a test needs at its start.
const DEADLINE: Duration = Duration::from_secs(20);
/// How long a store asks for a number before it gives up: long enough for every hiccup, short enough for a test.
const NUMBER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// First letter of a key in each region: region 1 has the keys below "m", region 2 those below "t", region 3 the rest. When a scenario
/// begins, each is led by the store with its number.
pub const LETTERS: [char; 3] = ['a', 'n', 'u'];

/// What every part of a test can use at any time.
pub struct ClusterHandle {
    /// How a proxy reaches the regions.
    pub client: Arc<RegionClient>,
    /// The revisions.
    pub sequencer: Arc<Sequencer>,
    /// What goes wrong in the network.
    pub faults: Arc<Faults>,
}

/// The stores.
pub struct Cluster {
    /// What other parts of a test use.
    pub world: Arc<ClusterHandle>,
    dirs: Vec<TempDir>,
    stores: [Option<Open>; 3],
    registry: LocalRegistry,
    opened: u64,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let open: Vec<Open> = self.stores.iter_mut().filter_map(Option::take).collect();
        open.iter().for_each(|open| open.numbers.stop());
        close_all(open.into_iter().map(|open| open.store));
    }
}

struct Open {
    store: Store,
    numbers: Arc<RevisionClient>,
    way: Arc<RegionClient>,
}

impl Cluster {
    /// Three stores, each leading one region.
    pub async fn start() -> Self {
        braid_test_clock::simulate_if_paused();
        let faults = Faults::none();
        let world =
            ClusterHandle { client: way_to_regions(CLIENT, &faults), sequencer: Arc::new(Sequencer::start()), faults };
        let mut cluster = Self {
            world: Arc::new(world),
            dirs: (0..3).map(|_| data_dir()).collect(),
            stores: [None, None, None],
            registry: LocalRegistry::default(),
            opened: 0,
        };
        for id in 1..=3 {
            cluster.open(id).await;
        }
        for open in cluster.stores.iter().flatten() {
            create_regions(&open.store, regions()).await;
        }
        cluster.arrange().await;
        cluster
    }

    /// Opens a store's directory, also after the store was killed.
    pub async fn open(&mut self, id: u64) {
        let deadline = Instant::now() + DEADLINE;
        let open = loop {
            match self.try_open(id).await {
                Ok(open) => break open,
                // Calls from before it was killed may still hold the directory for a moment.
                Err(why) => assert!(Instant::now() < deadline, "store {id} does not open: {why}"),
            }
            sleep(POLL_INTERVAL).await;
        };
        self.registry.register(Domain::Store, id, open.store.inbound());
        self.world.faults.serve(id, open.store.local());
        self.stores[id as usize - 1] = Some(open);
    }

    async fn try_open(&mut self, id: u64) -> Result<Open, String> {
        self.opened += 1;
        let faults = Arc::clone(&self.world.faults);
        let (inner, addresses) = transport(&self.registry);
        let transport = Arc::new(FaultyRaftTransport { inner, faults: Arc::clone(&faults) });
        let placement = nobody();
        let numbers = RevisionClient::start(
            RevisionClientConfig {
                request_timeout: NUMBER_TIMEOUT,
                ..RevisionClientConfig::new(self.opened, CLUSTER.0)
            },
            Arc::clone(&placement),
            Some(Arc::clone(&self.world.sequencer) as Arc<dyn InProcessSequencer>),
        );
        let config = config(id, &self.dirs[id as usize - 1], UNLIMITED);
        let way = way_to_regions(id, &faults);
        let opened = Store::open(config, placement, Arc::clone(&numbers), Arc::clone(&way), transport, addresses).await;
        // Its own regions are also called over a connection that can be cut.
        way.add_local(StoreId(id), Arc::new(Link { from: id, to: id, faults }));
        match opened.inspect(Store::assume_open) {
            Ok(store) => Ok(Open { store, numbers, way }),
            Err(why) => {
                numbers.stop();
                Err(why.to_string())
            }
        }
    }

    /// Kills a store: nothing is handed over, and what only its memory had is lost.
    pub async fn kill(&mut self, id: u64) {
        self.world.faults.kill(id);
        self.registry.unregister(Domain::Store, id);
        let open = self.stores[id as usize - 1].take().expect("an open store");
        open.numbers.stop();
        open.store.close().await;
    }

    /// Has a store announce that it is unfit, and transfer its leaders. It keeps running.
    pub async fn drain(&self, id: u64) {
        self.stores[id as usize - 1].as_ref().expect("an open store").store.drain(None).await;
    }

    /// Reconnects all stores, and reopens those that were killed.
    pub async fn heal(&mut self) {
        self.world.faults.reconnect();
        for id in 1..=3 {
            if self.stores[id as usize - 1].is_none() {
                self.open(id).await;
            }
        }
    }

    /// Makes sure that each region is led by the store with its number.
    pub async fn arrange(&self) {
        for (letter, store) in LETTERS.into_iter().zip(1..) {
            self.lead(letter, store).await;
        }
    }

    /// Makes `store` the leader of the region of `letter`, by a planned transfer if another store leads it.
    pub async fn lead(&self, letter: char, store: u64) {
        let deadline = Instant::now() + DEADLINE;
        let anchor = anchor(letter);
        loop {
            let (route, from) = self.world.leader(&anchor).await;
            if from == store {
                return;
            }
            let request =
                TransferLeaderRequest { region_id: route.region.0, epoch: Some(route.epoch), to_store: store };
            let answer = self.service(from).transfer_leader(tonic::Request::new(request)).await;
            let answer = answer.expect("an answer").into_inner();
            assert!(Instant::now() < deadline, "store {store} does not take over: {answer:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Splits the region that holds the user key `key`, at this key, as if placement had ordered it.
    pub async fn split(&self, key: &str, child_id: u64) -> SplitRegionResponse {
        let answer = self.split_unheard(key, child_id).await;
        // Placement would tell those who ask. Here every store is told.
        for open in self.stores.iter().flatten() {
            open.way.router.learn(halves(&answer));
        }
        answer
    }

    /// The same, but only clients learn of it.
    pub async fn split_unheard(&self, key: &str, child_id: u64) -> SplitRegionResponse {
        let split_key = user_key(key.as_bytes());
        let (route, leader) = self.world.leader(&split_key).await;
        let split = SplitRegionRequest {
            region_id: route.region.0,
            epoch: Some(route.epoch),
            split_key,
            child_id,
            child_peer_ids: (1..=3).map(|peer| child_id * 10 + peer).collect(),
            ..SplitRegionRequest::default()
        };
        let answer = self.service(leader).split_region(tonic::Request::new(split)).await;
        let answer = answer.expect("an answer").into_inner();
        self.world.client.router.learn(halves(&answer));
        answer
    }

    /// Merges the region of `source` into that of `target`, as if placement had ordered it. Nobody is told about the result.
    /// The order is repeated while it is rejected for an unresponsive store, as it is just after the stores have started.
    pub async fn merge(&self, source: char, target: char) -> MergeRegionResponse {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let answer = self.order_merge(source, target).await;
            let reason = answer.refusal.as_ref().and_then(|refusal| refusal.reason.as_ref());
            let is_early = matches!(reason, Some(refusal::Reason::Busy(busy)) if busy.what.contains("has a peer of"));
            if !is_early || Instant::now() > deadline {
                return answer;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Gives that order once.
    pub async fn order_merge(&self, source: char, target: char) -> MergeRegionResponse {
        let (into, _) = self.world.leader(&anchor(target)).await;
        let (route, leader) = self.world.leader(&anchor(source)).await;
        let target = Region {
            id: into.region.0,
            start: into.range.start.clone(),
            end: into.range.end.clone(),
            epoch: Some(into.epoch),
            peers: into.peers.clone(),
        };
        let request = MergeRegionRequest { region_id: route.region.0, epoch: Some(route.epoch), target: Some(target) };
        self.service(leader).merge_region(tonic::Request::new(request)).await.expect("an answer").into_inner()
    }

    /// Waits until all other running stores hear store `id`, or none does.
    pub async fn is_heard(&self, id: u64, heard: bool) {
        let deadline = Instant::now() + DEADLINE;
        let others = self.stores.iter().zip(1..).filter_map(|(open, other)| open.as_ref().filter(|_| other != id));
        while others.clone().any(|open| open.store.is_in_contact_with(StoreId(id)) != heard) {
            assert!(Instant::now() < deadline, "store {id} should be heard: {heard}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until no replica has a lock or a record left.
    pub async fn forgets_all_locks(&self, within: Duration) {
        let deadline = Instant::now() + within + Duration::from_millis(FINISHED_WAIT_MS);
        loop {
            let rows = self.lock_rows();
            if rows == 0 {
                return;
            }
            assert!(Instant::now() < deadline, "{rows} locks are left, counted on every store that runs");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Locks and records that are applied on the running stores.
    pub fn lock_rows(&self) -> usize {
        self.stores.iter().flatten().map(|open| open.store.lock_rows()).sum()
    }

    /// The events and frontiers that a store sends.
    pub fn watch(&self, id: u64) -> braid_store::FeedHandle {
        self.stores[id as usize - 1].as_ref().expect("an open store").store.watch()
    }

    fn service(&self, id: u64) -> RegionStoreService {
        self.stores[id as usize - 1].as_ref().expect("an open store").store.service()
    }
}

impl ClusterHandle {
    /// How another process reaches the regions. This ends when that process dies.
    pub fn way(&self, from: u64) -> Arc<RegionClient> {
        way_to_regions(from, &self.faults)
    }

    /// The region of an internal key, and the store that leads it, according to that store.
    pub async fn leader(&self, anchor: &[u8]) -> (Arc<Route>, u64) {
        loop {
            let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..Default::default() });
            self.ask(anchor, op, DEADLINE).await;
            let route = self.client.find(anchor, RequestContext::internal(DEADLINE)).await.expect("a route");
            // Another caller may have found out meanwhile that it no longer leads.
            if let Some(leader) = route.leader() {
                return (route, leader.0);
            }
        }
    }

    /// Asks the region of an internal key until it answers. The request must be one that can be repeated.
    pub async fn ask(&self, anchor: &[u8], op: region_request::Op, timeout: Duration) -> region_response::Result {
        let region_call = RegionCall { anchor, within: |_: &_| true, op: &op };
        let asked = self.client.call(region_call, RequestContext::internal(timeout)).await;
        asked.unwrap_or_else(|why| panic!("no answer about {anchor:?} in {timeout:?}: {why:?}"))
    }

    /// Sends a request to the store that probably leads the region of an internal key. Refusals are returned.
    pub async fn send(&self, anchor: &[u8], op: region_request::Op, timeout: Duration) -> region_response::Result {
        let route = self.client.find(anchor, RequestContext::internal(timeout)).await.expect("a route");
        self.send_to(route.leader().map_or(1, |store| store.0), anchor, op, timeout).await
    }

    /// Sends a request to one store's replica of the region of an internal key.
    pub async fn send_to(
        &self,
        store: u64,
        anchor: &[u8],
        op: region_request::Op,
        timeout: Duration,
    ) -> region_response::Result {
        let route = self.client.find(anchor, RequestContext::internal(timeout)).await.expect("a route");
        let request = RegionRequest {
            region_id: route.region.0,
            epoch: Some(route.epoch),
            timeout_ms: timeout.as_millis() as u32,
            holds_locks: false,
            auth_version: None,
            op: Some(op),
        };
        let link = Link { from: CLIENT, to: store, faults: Arc::clone(&self.faults) };
        link.call(request).await.result.expect("a result")
    }

    /// Asks the region of an internal key once. This tries again only after refusals that say to ask elsewhere, or later.
    pub async fn ask_once(&self, anchor: &[u8], op: region_request::Op, timeout: Duration) -> region_response::Result {
        let deadline = Instant::now() + timeout;
        loop {
            let result = self.send(anchor, op.clone(), timeout).await;
            let reason = match &result {
                region_response::Result::Refusal(refusal) => refusal.reason.as_ref(),
                _ => return result,
            };
            assert!(Instant::now() < deadline, "refused for {timeout:?}: {result:?}");
            match reason {
                Some(refusal::Reason::Busy(_)) => sleep(POLL_INTERVAL).await,
                Some(
                    refusal::Reason::NotLeader(_)
                    | refusal::Reason::EpochMismatch(_)
                    | refusal::Reason::RegionNotFound(_),
                ) => {
                    let find = region_request::Op::Frontier(FrontierRequest { leader: true, ..Default::default() });
                    self.ask(anchor, find, timeout).await;
                }
                _ => return result,
            }
        }
    }
}

fn halves(answer: &SplitRegionResponse) -> Vec<Region> {
    answer.left.iter().chain(&answer.right).cloned().collect()
}

/// An internal key of the region of `letter`.
pub fn anchor(letter: char) -> bytes::Bytes {
    user_key(letter.to_string().as_bytes())
}

fn way_to_regions(from: u64, faults: &Arc<Faults>) -> Arc<RegionClient> {
    let way = RegionClient::connect(CLUSTER, nobody());
    for to in 1..=3 {
        way.add_local(StoreId(to), Arc::new(Link { from, to, faults: Arc::clone(faults) }));
    }
    way.router.learn(regions());
    way
}

fn regions() -> Vec<Region> {
    let bounds = [b"".as_slice(), b"m", b"t", b""].map(|key| match key {
        b"" => bytes::Bytes::new(),
        key => user_key(key),
    });
    (1..=3_u64)
        .map(|id| {
            // The first peer campaigns at once.
            let stores = (0..3).map(|turn| (id - 1 + turn) % 3 + 1);
            let peers = stores.map(|store| Peer::voter(10 * id + store, store)).collect();
            let (start, end) = (bounds[id as usize - 1].clone(), bounds[id as usize].clone());
            Region { id, start, end, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), peers }
        })
        .collect()
}
