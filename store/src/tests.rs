//! A store without others, for tests: a real host whose regions have one peer each. Revisions come from a counter.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_host::config::HostConfig;
use braid_host::{Host, Transport};
use braid_placement_client::{PlacementClient, RevisionClient, RevisionClientConfig};
use braid_proto::etcd::etcdserverpb::PutRequest;
use braid_proto::id::ClusterId;
use braid_proto::key::user_key;
use braid_proto::pb::number_response;
use braid_proto::pb::{
    Domain, NumberRequest, NumberResponse, Peer, RaftFrame, Region, RegionEpoch, RegionRequest, RegionResponse,
    region_request,
};
use braid_proto::service::{BoxFuture, InProcessSequencer, RegionService};
use braid_store_client::RegionClient;
use bytes::Bytes;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::disk::space::{SpaceLimits, SpaceMonitor};
use crate::engine::{EngineOptions, buffer};
use crate::region::StoreContext;
use crate::regions::RegionRegistry;
use crate::service::LocalRegions;
use crate::state_machine::KvStateMachine;
use braid_world::world;

pub const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };

/// There is no other store.
struct NoOtherStores;

impl Transport for NoOtherStores {
    fn send(&self, _: RaftFrame) -> bool {
        false
    }

    fn send_snapshot(
        &self,
        _: RaftFrame,
        _: braid_host::SnapshotStream,
        done: Box<dyn FnOnce(Result<(), String>) + Send>,
    ) {
        done(Err("there is no other store".to_owned()));
    }
}

/// The last revision, and the version of users and roles.
struct Counter(Mutex<i64>, Arc<AtomicU64>);

impl InProcessSequencer for Counter {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        Box::pin(std::future::ready(self.respond(request)))
    }
}

impl Counter {
    fn respond(&self, request: &NumberRequest) -> NumberResponse {
        let mut counter = self.0.lock();
        let (base, auth_version) = (*counter, self.1.load(Ordering::SeqCst));
        let response = NumberResponse { seq: request.seq, epoch: 1, auth_version, ..Default::default() };
        if request.auth_version.is_some_and(|version| version < auth_version) {
            return NumberResponse { refusal: Some(number_response::Refusal::OutdatedAuth(auth_version)), ..response };
        }
        *counter += i64::from(request.count);
        NumberResponse { base, count: request.count, ..response }
    }
}

/// Regions 1, 2, .. on one host. Together they cover the key space.
pub struct TestStore {
    pub host: Arc<Host>,
    pub regions: Arc<RegionRegistry>,
    pub context: Arc<StoreContext>,
    /// The version of users and roles at the sequencer.
    pub auth_version: Arc<AtomicU64>,
    _dir: TempDir,
}

fn start(id: u64) -> Bytes {
    if id == 1 { Bytes::new() } else { user_key(format!("r{id:04}").as_bytes()) }
}

impl TestStore {
    /// Creates this many regions. Each elects its only peer after an election timeout.
    pub fn open(regions: u64) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let placement = Arc::new(PlacementClient::new(vec!["127.0.0.1:1".into()]));
        let auth_version = Arc::<AtomicU64>::default();
        let counter = Arc::new(Counter(Mutex::new(1), Arc::clone(&auth_version)));
        let sequencer = RevisionClient::start(RevisionClientConfig::new(1, 80), Arc::clone(&placement), Some(counter));
        let space = SpaceMonitor::new(dir.path().into(), SpaceLimits { quota_bytes: 0, free_bytes_min: 1 << 10 });
        let cluster = RegionClient::connect(ClusterId(80), placement);
        let context = Arc::new(StoreContext {
            lease_clock: crate::region::SharedLeaseClock::always_confirmed(),
            ..crate::store::store_context(space, 2 * braid_store_core::pipeline::LEASE_BYTES, sequencer, &cluster)
        });
        let region = |id| Region {
            id,
            start: start(id),
            end: if id == regions { Bytes::new() } else { start(id + 1) },
            epoch: Some(EPOCH),
            peers: vec![Peer::voter(1_000 + id, 1)],
        };
        let created = (1..=regions).map(region).collect();
        let engine = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 8 << 20 };
        let regions = Arc::new(RegionRegistry::new(Arc::clone(&context)));
        let machine = Arc::new(KvStateMachine::new(Arc::clone(&regions), engine));
        let config = HostConfig::new(dir.path().join("store"), Domain::Store, ClusterId(80), 1);
        let config = HostConfig { workers: 2, appliers: 2, buffer: buffer(engine.memtable_bytes, 1 << 20), ..config };
        let host = Host::open(config, machine, Arc::new(NoOtherStores)).expect("a host");
        context.space.attach(&host);
        host.create_regions(created).expect("created");
        Self { host: Arc::new(host), regions, context, auth_version, _dir: dir }
    }

    /// Puts a value of this many bytes at a key of a region. The put is already in the queue when this returns.
    pub fn put(&self, region_id: u64, key: &str, value_bytes: usize) -> impl Future<Output = RegionResponse> + use<> {
        let key = [start(region_id).get(1..).unwrap_or_default(), key.as_bytes()].concat();
        let put = PutRequest { key: key.into(), value: vec![7; value_bytes].into(), ..PutRequest::default() };
        self.call(region_id, region_request::Op::Put(put))
    }

    /// Sends a request to a region. It is already in the queue when this returns.
    pub fn call(&self, region_id: u64, op: region_request::Op) -> impl Future<Output = RegionResponse> + use<> {
        let request = RegionRequest {
            region_id,
            epoch: Some(EPOCH),
            timeout_ms: 5_000,
            holds_locks: false,
            auth_version: None,
            op: Some(op),
        };
        LocalRegions::new(Arc::clone(&self.regions)).call(request)
    }

    /// Stops the host.
    pub async fn close(self) {
        let host = self.host;
        world::off_thread(move || host.shutdown()).await.expect("stopped");
    }
}

/// Polls until the condition holds. Panics after a minute.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
