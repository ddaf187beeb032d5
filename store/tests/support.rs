//! Opens stores in this process, with real raft, RocksDB and fsync, and without placement.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use braid_host::transport::{AddressBook, GrpcTransport, LocalRegistry};
use braid_placement_client::{PlacementClient, RevisionClient, RevisionClientConfig};
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_store_server::RegionStore;
use braid_proto::pb::{CreateRegionsRequest, Domain, NumberRequest, NumberResponse, Region};
use braid_proto::service::{BoxFuture, InProcessSequencer};
use braid_store::{SpaceLimits, Store, StoreConfig};
use braid_store_client::RegionClient;
use braid_world::world;
use futures::future::join_all;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

/// The id of every cluster. They stay apart because each has its own registry.
pub const CLUSTER: ClusterId = ClusterId(77);
/// No put is rejected for lack of space.
pub const UNLIMITED: SpaceLimits = SpaceLimits { quota_bytes: 0, free_bytes_min: 0 };

/// A sequencer that always leads. It reports its version of users and roles, but rejects no request for it.
struct Counter {
    next_revision: AtomicI64,
    auth_version: AtomicU64,
}

impl InProcessSequencer for Counter {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        Box::pin(std::future::ready(self.respond(request)))
    }
}

impl Counter {
    fn respond(&self, request: &NumberRequest) -> NumberResponse {
        let base = self.next_revision.fetch_add(i64::from(request.count), Ordering::SeqCst);
        let auth_version = self.auth_version.load(Ordering::SeqCst);
        NumberResponse { seq: request.seq, epoch: 1, base, count: request.count, auth_version, ..Default::default() }
    }
}

/// What the stores of a cluster without faults share.
pub struct SharedTestEnv {
    /// Delivers their raft messages.
    pub registry: LocalRegistry,
    sequencer: Arc<Counter>,
    space: SpaceLimits,
}

impl SharedTestEnv {
    /// For stores with these limits.
    pub fn new(space: SpaceLimits) -> Self {
        braid_test_clock::simulate_if_paused();
        let sequencer = Arc::new(Counter { next_revision: AtomicI64::new(1), auth_version: AtomicU64::new(0) });
        Self { registry: LocalRegistry::default(), sequencer, space }
    }

    /// Changes the version of users and roles at the sequencer. A store hears of it only with its next revision.
    pub fn set_auth_version(&self, version: u64) {
        self.sequencer.auth_version.store(version, Ordering::SeqCst);
    }

    /// Opens store `id` in `dir`. Also returns the client through which it reaches the regions of others.
    pub async fn open(&self, id: u64, dir: &TempDir) -> (Store, Arc<RegionClient>) {
        let (transport, addresses) = transport(&self.registry);
        let placement = nobody();
        let sequencer = Some(Arc::clone(&self.sequencer) as Arc<dyn InProcessSequencer>);
        let numbers =
            RevisionClient::start(RevisionClientConfig::new(id, CLUSTER.0), Arc::clone(&placement), sequencer);
        let way = RegionClient::connect(CLUSTER, Arc::clone(&placement));
        let config = config(id, dir, self.space);
        let store = Store::open(config, placement, numbers, Arc::clone(&way), Arc::new(transport), addresses).await;
        let store = store.expect("a store");
        store.assume_open();
        self.registry.register(Domain::Store, id, store.inbound());
        (store, way)
    }
}

/// A small store in `dir`.
pub fn config(id: u64, dir: &TempDir, space: SpaceLimits) -> StoreConfig {
    StoreConfig {
        dir: dir.path().join("store"),
        cluster_id: CLUSTER,
        store_id: StoreId(id),
        workers: 2,
        appliers: 2,
        block_cache_bytes: 8 << 20,
        record_cache_bytes: 1 << 20,
        memtable_bytes: 8 << 20,
        memtable_bytes_max: 8 << 20,
        raft_queues: braid_host::config::RaftQueues::default(),
        lease_bytes_max: 64 << 20,
        more_open_files: 0,
        log_purge_bytes: 64 << 20,
        log_keep_entries: 10_000,
        log_keep_bytes: 64 << 20,
        snapshot_bytes_per_second: Some(0),
        space,
    }
}

/// A transport to the stores in `registry`, and its address book, which is empty.
pub fn transport(registry: &LocalRegistry) -> (GrpcTransport, AddressBook) {
    let addresses = AddressBook::default();
    (GrpcTransport::new(Handle::current(), CLUSTER, addresses.clone(), registry.clone()), addresses)
}

/// A client for placement, which does not exist here: heartbeats fail, and nothing else needs it.
pub fn nobody() -> Arc<PlacementClient> {
    Arc::new(PlacementClient::new(vec!["127.0.0.1:1".into()]))
}

/// Has `store` create its peers of `regions`, as placement would.
pub async fn create_regions(store: &Store, regions: Vec<Region>) {
    let request = CreateRegionsRequest { cluster_id: CLUSTER.0, regions };
    let answer = store.service().create_regions(tonic::Request::new(request)).await;
    assert_eq!(answer.expect("an answer").into_inner().failed, "");
}

/// Closes `stores`. Their directories must outlive that, because a store whose directory disappears ends the whole process. On the
/// simulated clock this returns at once, so use [`data_dir`].
pub fn close_all(stores: impl IntoIterator<Item = Store>) {
    let close = join_all(stores.into_iter().map(Store::close));
    match world::is_simulated() {
        true => drop(tokio::spawn(close)),
        false => drop(block_in_place(|| Handle::current().block_on(close))),
    }
}

/// A directory that is removed when the test's thread ends, which is after its runtime.
pub fn data_dir() -> TempDir {
    thread_local! {
        static ROOT: TempDir = tempfile::tempdir().expect("a temporary directory");
    }
    ROOT.with(|root| tempfile::Builder::new().disable_cleanup(true).tempdir_in(root)).expect("a temporary directory")
}
