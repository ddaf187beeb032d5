//! Stores in one process, with real raft, RocksDB and fsync. Region 1 begins on the first three. Requests always have its first epoch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, compare, request_op,
};
use braid_proto::id::StoreId;
use braid_proto::pb::change_peers_request::Change;
use braid_proto::pb::region_store_server::RegionStore;
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, Domain, NotLeader, Peer, ReadRequest, Refusal, Region, RegionEpoch,
    RegionRequest, SplitRegionRequest, TransferLeaderRequest, refusal, region_request, region_response,
};
use braid_store::{RegionStoreService, SpaceLimits, Store};
use braid_store_client::RegionClient;
use bytes::Bytes;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::support::{SharedTestEnv, UNLIMITED, close_all, create_regions, data_dir};

/// Time limit for whatever must happen.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Time between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The first epoch of region 1.
pub const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };
/// The number of peers that region 1 begins with.
pub const REPLICAS: u64 = 3;

pub struct Cluster {
    stores: BTreeMap<u64, Store>,
    /// How each store reaches the regions of the others.
    ways: BTreeMap<u64, Arc<RegionClient>>,
    dirs: Vec<TempDir>,
    pub site: SharedTestEnv,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        close_all(std::mem::take(&mut self.stores).into_values());
    }
}

impl Cluster {
    /// Starts a cluster with one spare store.
    pub async fn start() -> Self {
        Self::start_with(REPLICAS + 1, UNLIMITED).await
    }

    pub async fn start_with(stores: u64, space: SpaceLimits) -> Self {
        let site = SharedTestEnv::new(space);
        let dirs = (0..stores).map(|_| data_dir()).collect();
        let mut cluster = Self { stores: BTreeMap::new(), ways: BTreeMap::new(), dirs, site };
        for id in 1..=stores {
            cluster.open(id).await;
        }
        let peers = (1..=REPLICAS).map(|store| Peer::voter(10 + store, store)).collect();
        let whole = Region { id: 1, epoch: Some(EPOCH), peers, ..Default::default() };
        for id in [2, 3, 1] {
            create_regions(cluster.store(id), vec![whole.clone()]).await;
        }
        cluster
    }

    /// Opens a store, for the first time or after it was closed.
    pub async fn open(&mut self, id: u64) {
        let (store, way) = self.site.open(id, &self.dirs[id as usize - 1]).await;
        self.stores.insert(id, store);
        self.ways.insert(id, way);
    }

    /// Shuts a store down. After [`Self::tell`], the other stores keep its directory locked.
    pub async fn close(&mut self, id: u64) {
        self.site.registry.unregister(Domain::Store, id);
        self.ways.remove(&id);
        self.stores.remove(&id).expect("an open store").shutdown().await;
    }

    /// Tells the stores where regions are, as placement would.
    pub fn tell(&self, regions: &[Region]) {
        for way in self.ways.values() {
            for (&id, store) in &self.stores {
                way.add_local(StoreId(id), store.local());
            }
            way.router.learn(regions.to_vec());
        }
    }

    pub fn store(&self, id: u64) -> &Store {
        &self.stores[&id]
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
        let request = RegionRequest {
            region_id,
            epoch: Some(epoch),
            timeout_ms: 5_000,
            holds_locks: false,
            auth_version: None,
            op: Some(op),
        };
        self.store(store).local().call(request).await.result.expect("a result")
    }

    /// Asks the leader of region 1.
    pub async fn ask(&self, op: region_request::Op) -> region_response::Result {
        self.ask_leader(1, EPOCH, op).await
    }

    /// Asks the leader of a region. Only requests that certainly had no effect are repeated.
    pub async fn ask_leader(&self, region: u64, epoch: RegionEpoch, op: region_request::Op) -> region_response::Result {
        let deadline = Instant::now() + DEADLINE;
        let has_spare = self.dirs.len() > REPLICAS as usize;
        for &store in self.stores.keys().cycle() {
            let answer = self.ask_region(store, region, epoch, op.clone()).await;
            let region_response::Result::Refusal(Refusal { reason: Some(reason) }) = &answer else { return answer };
            match reason {
                refusal::Reason::NotLeader(_) | refusal::Reason::Busy(_) => {}
                refusal::Reason::RegionNotFound(_) if has_spare => {}
                _ => return answer,
            }
            assert!(Instant::now() < deadline, "no leader of r{region}");
            sleep(Duration::from_millis(2)).await;
        }
        panic!("no store is open");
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
            for &store in self.stores.keys() {
                let Some(epoch) = self.region(store).await.and_then(|region| region.epoch) else { continue };
                let op = Some(read("a", ""));
                let request = RegionRequest { region_id: 1, epoch: Some(epoch), op, ..Default::default() };
                let answer = self.store(store).local().call(request).await;
                if matches!(answer.result, Some(region_response::Result::Range(_))) {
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
        let deadline = Instant::now() + DEADLINE;
        loop {
            let answer = self.ask_region(store, 1, elsewhere, read("a", "")).await;
            let region_response::Result::Refusal(Refusal { reason: Some(reason) }) = answer else {
                panic!("{answer:?}")
            };
            match reason {
                refusal::Reason::EpochMismatch(mismatch) => return mismatch.current.first().cloned(),
                refusal::Reason::RegionNotFound(_) => return None,
                // A store whose raft log stalls rejects before it checks the epoch (rule V2).
                refusal::Reason::NotLeader(NotLeader { leader: None }) if Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                other => panic!("{other:?}"),
            }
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

    /// Has `leader` split region 2 off region 1 at an internal key. Returns both halves.
    pub async fn split_at(&self, leader: u64, split_key: Bytes) -> [Region; 2] {
        let request = SplitRegionRequest {
            region_id: 1,
            epoch: Some(EPOCH),
            split_key,
            child_id: 2,
            child_peer_ids: vec![21, 22, 23],
            ..SplitRegionRequest::default()
        };
        let answer = self.service(leader).split_region(tonic::Request::new(request)).await;
        let answer = answer.expect("an answer").into_inner();
        assert_eq!((answer.invalid.as_str(), answer.refusal), ("", None));
        [answer.left.expect("a left half"), answer.right.expect("a right half")]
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
    read_at(key, end, 0)
}

pub fn read_at(key: &str, end: &str, revision: i64) -> region_request::Op {
    let range = RangeRequest { key: text(key), range_end: text(end), revision, ..Default::default() };
    region_request::Op::Read(ReadRequest { range: Some(range), ..Default::default() })
}
