//! Simulated stores. They create, lead, split, merge, change and transfer regions in memory, and keep raft's promises: only a quorum of
//! live voters decides, only live voters lead, and a learner gets a vote only when it has caught up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::id::{ClusterId, RegionId, StoreId};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::change_peers_request::Change;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, CreateRegionsRequest, CreateRegionsResponse, EpochMismatch, HashResponse,
    HashedPiece, LeaderCause, MergeRegionRequest, MergeRegionResponse, NotLeader, Peer, Refusal, Region, RegionEpoch,
    RegionReport, RegionRequest, RegionResponse, SplitRegionRequest, SplitRegionResponse, Store, StoreHeartbeatRequest,
    StoreLink, StoreStats, TransferLeaderRequest, TransferLeaderResponse, region_request, region_response,
};
use bytes::Bytes;
use parking_lot::Mutex;

use super::CLUSTER;
use crate::context::store_admin::{OrderError, OrderResult, StoreOrders};

/// The size of each region.
pub const REGION_BYTES: u64 = 8 << 20;
pub const CAPACITY: u64 = 100 << 30;

#[derive(Default)]
pub struct FakeStores(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// The stores with a peer, by region.
    peers: BTreeMap<u64, BTreeSet<u64>>,
    regions: BTreeMap<u64, Led>,
    down: BTreeSet<u64>,
    /// Stores that accept orders and never answer.
    hung: BTreeSet<u64>,
    /// Every order to create regions: the store, and the ids of the regions.
    creations: Vec<(u64, Vec<u64>)>,
    /// Refusals for the next splits.
    refusals: VecDeque<Refusal>,
    /// How many of the next answers to splits are lost.
    lost_answers: usize,
    /// How many orders have changed peers or merged regions.
    changes: usize,
    /// Why every change of peers is rejected.
    change_refused: Option<String>,
    /// Whether orders to change peers are lost.
    changes_lost: bool,
    /// The next answers of each store to requests for hashes. After them, all replicas have the same hash.
    hashes: BTreeMap<u64, VecDeque<region_response::Result>>,
    /// What reads find, by internal key.
    keys: BTreeMap<Bytes, KeyValue>,
    refuses_reads: bool,
    /// The available bytes of the stores whose disks have other files too.
    available: BTreeMap<u64, u64>,
    /// The disks of the stores that report one.
    disks: BTreeMap<u64, u64>,
    /// The kernels of the stores that report one.
    kernels: BTreeMap<u64, u64>,
    /// The stores to which no connection can be made: by the given store, or by placement.
    blocked: BTreeSet<(Option<u64>, u64)>,
}

#[derive(Clone)]
struct Led {
    region: Region,
    leader: u64,
    term: u64,
    /// Learners that have not caught up. That ends when the leader has reported it once.
    catching_up: BTreeSet<u64>,
}

impl FakeStores {
    /// `store` no longer responds.
    pub fn take_down(&self, store: u64) {
        let mut inner = self.0.lock();
        inner.down.insert(store);
        inner.elect();
    }

    /// `store` responds again.
    pub fn bring_back(&self, store: u64) {
        let mut inner = self.0.lock();
        inner.down.remove(&store);
        inner.elect();
    }

    pub fn hang(&self, store: u64) {
        self.0.lock().hung.insert(store);
    }

    pub fn is_down(&self, store: u64) -> bool {
        self.0.lock().down.contains(&store)
    }

    /// The regions that each store was told to create, in order of arrival.
    pub fn creations(&self) -> Vec<(u64, Vec<u64>)> {
        self.0.lock().creations.clone()
    }

    pub fn refuse_next_split(&self, reason: Reason) {
        self.0.lock().refusals.push_back(Refusal { reason: Some(reason) });
    }

    pub fn lose_next_split_answer(&self) {
        self.0.lock().lost_answers += 1;
    }

    pub fn refuse_changes(&self, why: Option<&str>) {
        self.0.lock().change_refused = why.map(str::to_owned);
    }

    pub fn lose_changes(&self) {
        self.0.lock().changes_lost = true;
    }

    pub fn answer_next_hashes(&self, store: u64, answers: Vec<region_response::Result>) {
        self.0.lock().hashes.insert(store, answers.into());
    }

    pub fn put(&self, key: &str, value: &str, lease: i64) {
        let kv = KeyValue { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..KeyValue::default() };
        self.0.lock().keys.insert(user_key(&kv.key), kv);
    }

    pub fn refuse_reads(&self) {
        self.0.lock().refuses_reads = true;
    }

    pub fn set_available(&self, store: u64, bytes: u64) {
        self.0.lock().available.insert(store, bytes);
    }

    pub fn set_disk(&self, store: u64, disk: u64) {
        self.0.lock().disks.insert(store, disk);
    }

    pub fn set_kernel(&self, store: u64, kernel: u64) {
        self.0.lock().kernels.insert(store, kernel);
    }

    /// Connections `from` a store, or else from placement, to `store` fail. A store reports that only while it shares a region with it.
    pub fn block(&self, from: Option<u64>, store: u64) {
        self.0.lock().blocked.insert((from, store));
    }

    pub fn unblock_all(&self) {
        self.0.lock().blocked.clear();
    }

    /// How many orders have changed peers or merged regions.
    pub fn changes(&self) -> usize {
        self.0.lock().changes
    }

    /// The heartbeat of `store` with all the regions it leads.
    pub fn full_beat(&self, store: u64) -> StoreHeartbeatRequest {
        let mut inner = self.0.lock();
        let down = inner.down.clone();
        let led = inner.regions.values_mut().filter(|led| led.leader == store);
        let report = |led: &mut Led| {
            let catching_up = std::mem::take(&mut led.catching_up).into_iter().collect();
            let silent = led.region.peers.iter().filter(|peer| down.contains(&peer.store_id));
            RegionReport {
                leader_peer: led.region.peer_on(StoreId(store)).map_or(0, |peer| peer.id),
                down_peers: silent.map(|peer| peer.id).collect(),
                region: Some(led.region.clone()),
                term: led.term,
                leader_cause: LeaderCause::Ordered.into(),
                approximate_bytes: REGION_BYTES,
                approximate_keys: 1_000,
                catching_up,
                ..Default::default()
            }
        };
        let leaders: Vec<RegionReport> = led.map(report).collect();
        let used_bytes = REGION_BYTES * inner.regions.len() as u64;
        let shares_region = |other: u64| {
            inner.regions.values().any(|led| [store, other].iter().all(|id| led.region.peer_on(StoreId(*id)).is_some()))
        };
        let missed = inner.blocked.iter().filter(|(from, to)| *from == Some(store) && shares_region(*to));
        let links = missed.map(|(_, to)| StoreLink { store_id: *to, not_reached_seconds: 9, not_heard_seconds: 0 });
        StoreHeartbeatRequest {
            links: links.collect(),
            kernel: inner.kernels.get(&store).copied().unwrap_or(0),
            cluster_id: CLUSTER.0,
            store_id: store,
            incarnation: 1,
            life: 1,
            stats: Some(StoreStats {
                capacity_bytes: CAPACITY,
                available_bytes: inner.available.get(&store).copied().unwrap_or(CAPACITY - used_bytes),
                used_bytes,
                disk_id: inner.disks.get(&store).copied().unwrap_or(0),
                ..StoreStats::default()
            }),
            leaders,
            full: true,
            ..Default::default()
        }
    }

    /// Splits a region without telling placement.
    pub fn split_unheard(&self, region: RegionId, key: &'static [u8], child: u64) {
        let mut inner = self.0.lock();
        let led = inner.regions[&region.0].clone();
        let peers = led.region.peers.iter().map(|peer| peer.id + 1_000).collect();
        let order = SplitRegionRequest {
            region_id: region.0,
            epoch: led.region.epoch,
            split_key: key.into(),
            child_id: child,
            child_peer_ids: peers,
            ..SplitRegionRequest::default()
        };
        let answer = inner.split(led.leader, order);
        assert_eq!(answer.refusal, None);
    }

    /// Moves a region's leadership without telling placement.
    pub fn transfer_unheard(&self, region: RegionId, to: u64) -> u64 {
        let mut inner = self.0.lock();
        let led = inner.regions.get_mut(&region.0).expect("created");
        led.leader = to;
        led.term += 1;
        to
    }

    /// Leaves behind a learner of an unfinished change.
    pub fn leave_learner(&self, region: RegionId, peer: u64, store: u64) {
        let mut inner = self.0.lock();
        let led = inner.regions.get_mut(&region.0).expect("created");
        led.region.peers.push(Peer::learner(peer, store));
        changed(&mut led.region, 1, 0);
    }

    pub fn leader_of(&self, region: RegionId) -> u64 {
        self.0.lock().regions[&region.0].leader
    }

    /// Every region as its leader knows it, in key order.
    pub fn regions(&self) -> Vec<Region> {
        let mut regions: Vec<Region> = self.0.lock().regions.values().map(|led| led.region.clone()).collect();
        regions.sort_by(|one, other| one.start.cmp(&other.start));
        regions
    }

    /// The number of peers on `store`.
    pub fn held(&self, store: u64) -> usize {
        self.regions().iter().filter(|region| region.peer_on(StoreId(store)).is_some()).count()
    }

    /// Whether every region has this many peers, all of them voters on stores that are up.
    pub fn all_have(&self, replicas: usize) -> bool {
        self.regions().iter().all(|region| {
            region.peers.len() == replicas
                && region.peers.iter().all(|peer| !peer.learner && !self.is_down(peer.store_id))
        })
    }

    fn answer<T: Send + 'static>(&self, store: &Store, answer: impl FnOnce(&mut Inner) -> T) -> OrderResult<T> {
        let mut inner = self.0.lock();
        if inner.hung.contains(&store.id) {
            return Box::pin(std::future::pending());
        }
        let answered = match inner.down.contains(&store.id) {
            true => Err(OrderError::new(StoreId(store.id), "down")),
            false => Ok(answer(&mut inner)),
        };
        Box::pin(std::future::ready(answered))
    }
}

/// Increases the epoch.
fn changed(region: &mut Region, conf_ver: u64, version: u64) {
    let epoch = region.epoch.get_or_insert_default();
    (epoch.conf_ver, epoch.version) = (epoch.conf_ver + conf_ver, epoch.version + version);
}

impl Inner {
    /// A region is led by its first peer. If that store is down, another one leads it as soon as a majority of the peers exist.
    fn create(&mut self, store: u64, request: CreateRegionsRequest) -> CreateRegionsResponse {
        assert_eq!(request.cluster_id, CLUSTER.0);
        self.creations.push((store, request.regions.iter().map(|region| region.id).collect()));
        for region in request.regions {
            assert!(region.peer_on(StoreId(store)).is_some(), "{region:?} has no peer on s{store}");
            let peers = self.peers.entry(region.id).or_default();
            peers.insert(store);
            let first = region.peers[0].store_id;
            let majority = peers.len() > region.peers.len() / 2;
            if majority && (store == first || self.down.contains(&first)) {
                let led = Led { region, leader: store, term: 6, catching_up: BTreeSet::new() };
                self.regions.entry(led.region.id).or_insert(led);
            }
        }
        CreateRegionsResponse::default()
    }

    /// Regions whose leader is down elect another voter, if a quorum is up.
    fn elect(&mut self) {
        for led in self.regions.values_mut().filter(|led| self.down.contains(&led.leader)) {
            let voters: Vec<u64> =
                led.region.peers.iter().filter(|peer| !peer.learner).map(|peer| peer.store_id).collect();
            let live: Vec<u64> = voters.iter().filter(|store| !self.down.contains(store)).copied().collect();
            if live.len() > voters.len() / 2 {
                (led.leader, led.term) = (live[0], led.term + 1);
            }
        }
    }

    fn check(&self, store: u64, region: u64, epoch: Option<RegionEpoch>) -> Result<Led, Refusal> {
        let led = self.regions[&region].clone();
        let leader = led.region.peer_on(StoreId(led.leader)).copied();
        let reason = if led.leader != store {
            Reason::NotLeader(NotLeader { leader })
        } else if led.region.epoch != epoch {
            Reason::EpochMismatch(EpochMismatch { current: vec![led.region] })
        } else {
            return Ok(led);
        };
        Err(Refusal { reason: Some(reason) })
    }

    fn split(&mut self, store: u64, order: SplitRegionRequest) -> SplitRegionResponse {
        let mut led = match self.check(store, order.region_id, order.epoch) {
            Ok(led) => led,
            Err(refusal) => return SplitRegionResponse { refusal: Some(refusal), ..Default::default() },
        };
        assert_eq!(order.child_peer_ids.len(), led.region.peers.len());
        let key = match order.split_key.is_empty() {
            true => Bytes::from([&led.region.start[..], b"\x20m"].concat()),
            false => order.split_key,
        };
        let mut right = Region { id: order.child_id, start: key.clone(), ..led.region.clone() };
        led.region.end = key;
        for (peer, id) in right.peers.iter_mut().zip(&order.child_peer_ids) {
            peer.id = *id;
        }
        for region in [&mut led.region, &mut right] {
            changed(region, 0, 1);
        }
        let answer =
            SplitRegionResponse { left: Some(led.region.clone()), right: Some(right.clone()), ..Default::default() };
        self.regions.insert(right.id, Led { region: right, ..led.clone() });
        self.regions.insert(led.region.id, led);
        answer
    }

    fn change(&mut self, store: u64, order: ChangePeersRequest) -> ChangePeersResponse {
        if let Some(failed) = self.change_refused.clone() {
            return ChangePeersResponse { failed, ..Default::default() };
        }
        let mut led = match self.check(store, order.region_id, order.epoch) {
            Ok(led) => led,
            Err(refusal) => return ChangePeersResponse { refusal: Some(refusal), ..Default::default() },
        };
        self.changes += 1;
        let region = &mut led.region;
        match order.change.expect("an order says what changes") {
            Change::AddLearner(peer) => {
                assert!(peer.learner && region.peer_on(StoreId(peer.store_id)).is_none(), "{peer:?} in {region:?}");
                region.peers.push(peer);
                led.catching_up.insert(peer.id);
                changed(region, 1, 0);
            }
            Change::Voters(voters) => {
                assert!(!voters.demote.contains(&led.leader), "the leader keeps its vote");
                for peer in &mut region.peers {
                    let promoted = voters.promote.contains(&peer.store_id);
                    assert!(!promoted || !led.catching_up.contains(&peer.id), "it has not caught up: {peer:?}");
                    peer.learner = (peer.learner && !promoted) || voters.demote.contains(&peer.store_id);
                }
                let voters: Vec<&Peer> = region.peers.iter().filter(|peer| !peer.learner).collect();
                let live = voters.iter().filter(|peer| !self.down.contains(&peer.store_id)).count();
                assert!(live > voters.len() / 2, "the quorum is given away: {region:?}");
                changed(region, 2, 0);
            }
            Change::RemoveStore(store) => {
                let at = region.peers.iter().position(|peer| peer.store_id == store).expect("the epoch has it");
                let peer = region.peers.remove(at);
                assert!(peer.learner, "a voter was to be removed");
                changed(region, 1, 0);
            }
        }
        let region = Some(led.region.clone());
        self.regions.insert(led.region.id, led);
        ChangePeersResponse { region, ..Default::default() }
    }

    fn merge(&mut self, store: u64, order: MergeRegionRequest) -> MergeRegionResponse {
        let source = match self.check(store, order.region_id, order.epoch) {
            Ok(led) => led,
            Err(refusal) => return MergeRegionResponse { refusal: Some(refusal), ..Default::default() },
        };
        let target = order.target.expect("an order names the target");
        let mut led = self.regions[&target.id].clone();
        assert_eq!(led.region, target);
        let stores =
            |region: &Region| region.peers.iter().map(|peer| (peer.store_id, peer.learner)).collect::<BTreeSet<_>>();
        assert_eq!(stores(&source.region), stores(&target), "a merge of regions on different stores");
        if led.region.end == source.region.start {
            led.region.end = source.region.end.clone();
        } else {
            assert_eq!(led.region.start, source.region.end, "a merge of regions that are no neighbours");
            led.region.start = source.region.start.clone();
        }
        self.changes += 1;
        let above = source.region.region_epoch().version.saturating_sub(led.region.region_epoch().version);
        changed(&mut led.region, 0, above + 1);
        self.regions.remove(&source.region.id);
        let region = Some(led.region.clone());
        self.regions.insert(led.region.id, led);
        MergeRegionResponse { region, ..Default::default() }
    }

    fn read(&self, store: u64, request: &RegionRequest, range: &RangeRequest) -> region_response::Result {
        let keys = KeyRange::user(&range.key, &range.range_end);
        let is_served = |led: &Led| {
            led.leader == store && led.region.epoch == request.epoch && led.region.range().contains_range(&keys)
        };
        if self.refuses_reads || !self.regions.get(&request.region_id).is_some_and(is_served) {
            return region_response::Result::Refusal(Refusal::default());
        }
        let kvs: Vec<KeyValue> = self.keys.range(keys.start..keys.end).map(|(_, kv)| kv.clone()).collect();
        let count = kvs.len() as i64;
        region_response::Result::Range(braid_proto::range::finish(range, kvs, count))
    }
}

impl StoreOrders for FakeStores {
    fn check_connection(&self, store: &Store, onward: Option<StoreId>, _: Duration) -> OrderResult<()> {
        let (inner, target) = (self.0.lock(), onward.map_or(store.id, |onward| onward.0));
        let fails = inner.down.contains(&target) || inner.blocked.contains(&(onward.map(|_| store.id), target));
        Box::pin(std::future::ready(if fails { Err(OrderError::new(StoreId(store.id), "refused")) } else { Ok(()) }))
    }

    fn query_replica(&self, store: &Store, _: ClusterId, request: RegionRequest) -> OrderResult<RegionResponse> {
        self.answer(store, |inner| {
            if let Some(region_request::Op::Read(read)) = &request.op {
                let result = read.range.as_ref().map(|range| inner.read(store.id, &request, range));
                return RegionResponse { result, ..RegionResponse::default() };
            }
            let Some(led) = inner.regions.get(&request.region_id) else { return RegionResponse::default() };
            let usual = match led.region.epoch == request.epoch {
                true => region_response::Result::HashedPiece(HashedPiece {
                    hash: Some(HashResponse::default()),
                    ..HashedPiece::default()
                }),
                false => region_response::Result::Refusal(Refusal::default()),
            };
            let next = inner.hashes.get_mut(&store.id).and_then(VecDeque::pop_front);
            RegionResponse { result: next.or(Some(usual)), ..RegionResponse::default() }
        })
    }

    fn create_regions(
        &self,
        store: &Store,
        request: CreateRegionsRequest,
        _: Duration,
    ) -> OrderResult<CreateRegionsResponse> {
        self.answer(store, |inner| inner.create(store.id, request))
    }

    fn split_region(
        &self,
        store: &Store,
        request: SplitRegionRequest,
        _: Duration,
    ) -> OrderResult<SplitRegionResponse> {
        let (id, mut lost) = (store.id, false);
        let answer = self.answer(store, |inner| match inner.refusals.pop_front() {
            Some(refusal) => SplitRegionResponse { refusal: Some(refusal), ..Default::default() },
            None => {
                lost = inner.lost_answers > 0;
                inner.lost_answers -= usize::from(lost);
                inner.split(id, request)
            }
        });
        match lost {
            true => Box::pin(std::future::ready(Err(OrderError::new(StoreId(id), "lost")))),
            false => answer,
        }
    }

    fn transfer_leader(
        &self,
        store: &Store,
        request: TransferLeaderRequest,
        _: Duration,
    ) -> OrderResult<TransferLeaderResponse> {
        self.answer(store, |inner| match inner.check(store.id, request.region_id, request.epoch) {
            Ok(_) if inner.down.contains(&request.to_store) => {
                TransferLeaderResponse { refusal: None, failed: "the target does not answer".into() }
            }
            Ok(led) => {
                let moved = Led { leader: request.to_store, term: led.term + 1, ..led };
                inner.regions.insert(request.region_id, moved);
                TransferLeaderResponse::default()
            }
            Err(refusal) => TransferLeaderResponse { refusal: Some(refusal), ..Default::default() },
        })
    }

    fn change_peers(
        &self,
        store: &Store,
        request: ChangePeersRequest,
        _: Duration,
    ) -> OrderResult<ChangePeersResponse> {
        if self.0.lock().changes_lost {
            return Box::pin(std::future::ready(Err(OrderError::new(StoreId(store.id), "lost"))));
        }
        self.answer(store, |inner| inner.change(store.id, request))
    }

    fn merge_region(
        &self,
        store: &Store,
        request: MergeRegionRequest,
        _: Duration,
    ) -> OrderResult<MergeRegionResponse> {
        self.answer(store, |inner| inner.merge(store.id, request))
    }
}
