//! Four stores in one process, with real raft, RocksDB and fsync. Region 1 begins on the first three. Requests always have its first epoch.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, compare, request_op,
};
use braid_proto::id::StoreId;
use braid_proto::pb::change_peers_request::Change;
use braid_proto::pb::region_store_server::RegionStore;
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, Peer, ReadRequest, Refusal, Region, RegionEpoch, RegionRequest,
    TransferLeaderRequest, refusal, region_request, region_response,
};
use braid_store::{RegionStoreService, Store};
use braid_store_client::RegionClient;
use bytes::Bytes;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::support::{Site, UNLIMITED, close_all, create_regions, data_dir};

/// Time limit for whatever must happen.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Time between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The first epoch of region 1.
pub const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };
/// Stores of the cluster.
pub const STORES: u64 = 4;

pub struct Cluster {
    stores: Vec<Store>,
    /// How each store reaches the regions of the others.
    ways: Vec<Arc<RegionClient>>,
    _dirs: Vec<TempDir>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        close_all(self.stores.drain(..));
    }
}

impl Cluster {
    pub async fn start() -> Self {
        let site = Site::new(UNLIMITED);
        let mut cluster = Self { stores: Vec::new(), ways: Vec::new(), _dirs: Vec::new() };
        for id in 1..=STORES {
            let dir = data_dir();
            let (store, way) = site.open(id, &dir).await;
            cluster.stores.push(store);
            cluster.ways.push(way);
            cluster._dirs.push(dir);
        }
        let peers = (1..=3).map(|store| Peer::voter(10 + store, store)).collect();
        let whole = Region { id: 1, epoch: Some(EPOCH), peers, ..Default::default() };
        for id in [2, 3, 1] {
            create_regions(cluster.store(id), vec![whole.clone()]).await;
        }
        cluster
    }

    /// Tells the stores where regions are, as placement would.
    pub fn tell(&self, regions: &[Region]) {
        for way in &self.ways {
            for (store, id) in self.stores.iter().zip(1..) {
                way.add_local(StoreId(id), store.local());
            }
            way.router.learn(regions.to_vec());
        }
    }

    pub fn store(&self, id: u64) -> &Store {
        &self.stores[id as usize - 1]
    }

    pub fn service(&self, id: u64) -> RegionStoreService {
        self.store(id).service()
    }

    /// Asks one store about region 1.
    pub async fn ask_store(&self, store: u64, op: region_request::Op) -> region_response::Result {
        self.ask_region(store, 1, EPOCH, op).await
    }

    /// Asks one store about a region.
    pub async fn ask_region(
        &self,
        store: u64,
        region_id: u64,
        epoch: RegionEpoch,
        op: region_request::Op,
    ) -> region_response::Result {
        let request =
            RegionRequest { region_id, epoch: Some(epoch), timeout_ms: 5_000, holds_locks: false, op: Some(op) };
        self.store(store).local().call(request).await.result.expect("a result")
    }

    /// Asks the leader of region 1. Only requests that certainly had no effect are repeated.
    pub async fn ask(&self, op: region_request::Op) -> region_response::Result {
        let deadline = Instant::now() + DEADLINE;
        let mut store = 1;
        loop {
            match self.ask_store(store, op.clone()).await {
                region_response::Result::Refusal(Refusal {
                    reason:
                        Some(
                            refusal::Reason::NotLeader(_)
                            | refusal::Reason::Busy(_)
                            | refusal::Reason::RegionNotFound(_),
                        ),
                }) => {}
                other => return other,
            }
            assert!(Instant::now() < deadline, "nobody leads");
            store = store % STORES + 1;
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// Puts a key; returns the revision.
    pub async fn put(&self, key: &str, value: &str) -> i64 {
        let put = PutRequest { key: text(key), value: text(value), ..Default::default() };
        match self.ask(region_request::Op::Put(put)).await {
            region_response::Result::Put(put) => put.header.expect("a header").revision,
            other => panic!("{other:?}"),
        }
    }

    /// Reads a key, linearizably.
    pub async fn get(&self, key: &str) -> RangeResponse {
        match self.ask(read(key, "")).await {
            region_response::Result::Range(range) => range,
            other => panic!("{other:?}"),
        }
    }

    /// Raises a counter that was `from` at `revision`; returns the revision, unless another client was first.
    pub async fn raise(&self, key: &str, (from, revision): (i64, i64)) -> Option<i64> {
        let put = PutRequest { key: text(key), value: text(&(from + 1).to_string()), ..Default::default() };
        let txn = TxnRequest {
            compare: vec![Compare {
                target: compare::CompareTarget::Mod.into(),
                key: text(key),
                target_union: Some(compare::TargetUnion::ModRevision(revision)),
                ..Default::default()
            }],
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            failure: Vec::new(),
        };
        match self.ask(region_request::Op::Txn(txn)).await {
            region_response::Result::Txn(txn) => txn.succeeded.then(|| txn.header.expect("a header").revision),
            other => panic!("{other:?}"),
        }
    }

    /// The store that leads region 1, according to itself.
    pub async fn leader(&self) -> u64 {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline {
            for store in 1..=STORES {
                let Some(epoch) = self.region(store).await.and_then(|region| region.epoch) else { continue };
                let answer = self.ask_region(store, 1, epoch, read("a", "")).await;
                if matches!(answer, region_response::Result::Range(_)) {
                    return store;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        panic!("nobody leads");
    }

    /// Region 1 as `store` has applied it.
    pub async fn region(&self, store: u64) -> Option<Region> {
        let elsewhere = RegionEpoch { version: 99, ..EPOCH };
        match self.ask_region(store, 1, elsewhere, read("a", "")).await {
            region_response::Result::Refusal(Refusal { reason: Some(refusal::Reason::EpochMismatch(mismatch)) }) => {
                mismatch.current.first().cloned()
            }
            region_response::Result::Refusal(Refusal { reason: Some(refusal::Reason::RegionNotFound(_)) }) => None,
            other => panic!("{other:?}"),
        }
    }

    /// Lets the leader change the peers, as placement would, and repeats that until it is done. Returns the region once it has left the
    /// joint configuration.
    pub async fn change(&self, change: Change) -> Region {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let leader = self.leader().await;
            let epoch = self.region(leader).await.and_then(|region| region.epoch);
            let request = ChangePeersRequest { region_id: 1, epoch, change: Some(change.clone()) };
            let answer = self.change_once(leader, request).await;
            assert_eq!(answer.failed, "", "{change:?}");
            if answer.refusal.is_none() {
                break assert_ne!(answer.region.expect("the region").epoch, epoch, "a change of peers has a new epoch");
            }
            assert!(Instant::now() < deadline, "{change:?} is not done: {:?}", answer.refusal);
            sleep(POLL_INTERVAL).await;
        }
        loop {
            let region = self.region(self.leader().await).await;
            if let Some(region) = region.as_ref().filter(|region| !region.is_joint()) {
                return region.clone();
            }
            assert!(Instant::now() < deadline, "the joint configuration is not left: {region:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn change_once(&self, store: u64, request: ChangePeersRequest) -> ChangePeersResponse {
        self.service(store).change_peers(tonic::Request::new(request)).await.expect("an answer").into_inner()
    }

    /// Makes `store` the leader of region 1.
    pub async fn lead(&self, store: u64) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let leader = self.leader().await;
            if leader == store {
                return;
            }
            let epoch = self.region(leader).await.and_then(|region| region.epoch);
            let request = TransferLeaderRequest { region_id: 1, epoch, to_store: store };
            let answer = self.service(leader).transfer_leader(tonic::Request::new(request)).await;
            assert!(Instant::now() < deadline, "store {store} does not take over: {answer:?}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

pub fn text(text: &str) -> Bytes {
    text.as_bytes().to_vec().into()
}

pub fn read(key: &str, end: &str) -> region_request::Op {
    let range = RangeRequest { key: text(key), range_end: text(end), ..Default::default() };
    region_request::Op::Read(ReadRequest { range: Some(range), ..Default::default() })
}
