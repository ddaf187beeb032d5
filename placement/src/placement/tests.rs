//! Whole placement groups in one process: real raft hosts on real directories, with a network and stores that the tests control.
//!
//! Tests with `start_paused` run on a simulated clock. Only tests of threads and sockets use the real one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_planner::SchedulerKind;
use braid_proto::pb::placement_server::Placement as _;
use braid_proto::pb::{
    PlacementHeader, RegisterStoreRequest, RegisterStoreResponse, RouteRequest, RouteResponse, StatusRequest,
    StatusResponse, StoreHeartbeatRequest, StoreHeartbeatResponse,
};
use tempfile::TempDir;
use tonic::Request;

use super::*;
use net::{FakeMemberRpc, Net, Port};
use stores::FakeStores;

mod addresses;
mod compaction;
mod comparison;
mod concurrent_changes;
mod growth;
mod grpc;
mod health_findings;
mod init_cluster;
mod joining;
mod lag;
mod leases;
mod members;
mod net;
mod operators;
mod proxies;
mod quorums;
mod quotas;
mod readiness;
mod recovery;
mod removal;
mod revisions;
mod room;
mod scheduling;
mod stores;
mod unreachable;
mod upgrade;
mod users;

const CLUSTER: ClusterId = ClusterId(77);
/// How long anything may take before a test fails. Elections take about a second.
const LIMIT: Duration = Duration::from_secs(30);

/// Waits until `poll` returns something.
async fn eventually<T>(what: &str, poll: impl AsyncFn() -> Option<T>) -> T {
    let seen = tokio::time::timeout(LIMIT, async {
        loop {
            if let Some(seen) = poll().await {
                return seen;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    seen.await.unwrap_or_else(|_| panic!("not seen in {LIMIT:?}: {what}"))
}

/// Members 1 to n. Their directories survive restarts.
struct Group {
    net: Arc<Net>,
    stores: Arc<FakeStores>,
    dirs: BTreeMap<u64, TempDir>,
    members: BTreeMap<u64, PlacementDriver>,
    config: PlacementConfig,
    tuning: PlacementTuning,
}

impl Group {
    /// A running group.
    async fn start(members: u64) -> Self {
        Self::start_with(members, |_, _| {}).await
    }

    async fn start_with(members: u64, change: impl FnOnce(&mut PlacementConfig, &mut PlacementTuning)) -> Self {
        braid_test_clock::simulate_if_paused();
        let member = |id| MemberConfig { id, name: format!("n{id}"), peer_addr: format!("n{id}:1") };
        let mut config = PlacementConfig {
            dir: PathBuf::new(),
            cluster_id: CLUSTER,
            member_id: 0,
            members: (1..=members).map(member).collect(),
            new: true,
            added: false,
            replicas: 3,
            replicas_max: 3,
            has_replicas_flag: false,
            has_peer_tls: false,
            split_keys: vec![Bytes::from_static(b"\x20g"), Bytes::from_static(b"\x20p")],
            first_version: ClusterVersion::CURRENT,
            versions: VersionTracker::default(),
            auto_compaction: AutoCompaction::Off,
            replica_check: Default::default(),
        };
        let mut tuning = PlacementTuning::default();
        tuning.timing.tick = Duration::from_millis(20);
        // Regions move by themselves only in tests of the schedulers.
        tuning.setup = |setup| setup.paused = SchedulerKind::ALL.map(|kind| kind.name().to_owned()).to_vec();
        change(&mut config, &mut tuning);
        let dirs = (1..=members).map(|id| (id, TempDir::new().expect("a folder")));
        let mut group = Self {
            net: Arc::default(),
            stores: Arc::default(),
            dirs: dirs.collect(),
            members: BTreeMap::new(),
            config,
            tuning,
        };
        for id in 1..=members {
            group.open(id).await;
        }
        group.all_begin().await;
        group
    }

    /// Waits until every running member has the group.
    async fn all_begin(&self) {
        let begun = |member: &PlacementDriver| member.host.handle(REGION).is_some();
        eventually("the group", async || self.members.values().all(begun).then_some(())).await;
    }

    async fn open(&mut self, id: u64) {
        let member = self.try_open(id).await.expect("the member opens");
        self.net.attach(&member);
        self.members.insert(id, member);
    }

    async fn try_open(&self, id: u64) -> Result<PlacementDriver, PlacementError> {
        let dir = self.dirs[&id].path().to_owned();
        let config = PlacementConfig { dir, member_id: id, versions: VersionTracker::default(), ..self.config.clone() };
        let (port, stores) = (Arc::new(Port(Arc::clone(&self.net))), Arc::clone(&self.stores));
        PlacementDriver::open_with(
            config,
            port,
            |_| stores,
            self.company(id),
            GenerationTracker::default(),
            self.tuning,
        )
        .await
    }

    fn company(&self, from: u64) -> Arc<FakeMemberRpc> {
        Arc::new(FakeMemberRpc { net: Arc::clone(&self.net), from })
    }

    /// The member that leads, has a quorum, and has a serving sequencer.
    async fn leader(&self) -> &PlacementDriver {
        let serves = |member: &&PlacementDriver| member.leads() && member.context.sequencer.status().serving;
        eventually("a leader", async || self.members.values().find(serves)).await
    }

    /// The leader's response. A member that has just lost its quorum rejects; then the request is repeated.
    async fn ask<T>(&self, call: impl AsyncFn(&PlacementDriver) -> (Option<PlacementHeader>, T)) -> T {
        let answered = async || {
            let (header, answer) = call(self.leader().await).await;
            header.is_some_and(|header| !header.refused).then_some(answer)
        };
        eventually("an answer of the leader", answered).await
    }

    async fn register(&self, request: RegisterStoreRequest) -> RegisterStoreResponse {
        self.ask(async |leader| {
            let answer = leader.service().register_store(Request::new(request.clone())).await;
            // An error tells a store to try again, for example because the leader has changed meanwhile.
            let answer = answer.map(tonic::Response::into_inner).unwrap_or_default();
            (answer.header.clone(), answer)
        })
        .await
    }

    async fn beat(&self, request: StoreHeartbeatRequest) -> StoreHeartbeatResponse {
        self.ask(async |leader| {
            let answer = leader.beat(request.clone()).await;
            (answer.header.clone(), answer)
        })
        .await
    }

    async fn routes(&self) -> RouteResponse {
        self.ask(async |leader| {
            let answer = leader.routes(b"").await;
            (answer.header.clone(), answer)
        })
        .await
    }

    async fn status(&self) -> StatusResponse {
        self.ask(async |leader| {
            let answer = leader.status().await;
            (answer.header.clone(), answer)
        })
        .await
    }

    /// Stops a member like a crash: nothing is handed over.
    async fn kill(&mut self, id: u64) {
        self.net.detach(id);
        let mut member = self.members.remove(&id).expect("it runs");
        member.end_tasks().await;
        let host = Arc::clone(&member.host);
        world::off_thread(move || host.shutdown()).await.expect("it stops");
    }

    /// Stops a member as its administrator would.
    async fn stop(&mut self, id: u64) {
        let member = self.members.remove(&id).expect("it runs");
        member.shutdown().await;
        self.net.detach(id);
    }

    async fn stop_all(&mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }
}

impl PlacementDriver {
    fn id(&self) -> u64 {
        self.context.member
    }

    fn service(&self) -> PlacementService {
        PlacementService::new(Arc::clone(&self.context))
    }

    async fn register(&self, request: RegisterStoreRequest) -> RegisterStoreResponse {
        self.service().register_store(Request::new(request)).await.expect("answered").into_inner()
    }

    async fn beat(&self, request: StoreHeartbeatRequest) -> StoreHeartbeatResponse {
        self.service().store_heartbeat(Request::new(request)).await.expect("answered").into_inner()
    }

    async fn routes(&self, key: &[u8]) -> RouteResponse {
        let request = RouteRequest { key: Bytes::copy_from_slice(key), limit: 100, ..Default::default() };
        self.service().get_routes(Request::new(request)).await.expect("answered").into_inner()
    }

    async fn status(&self) -> StatusResponse {
        self.service().get_status(Request::new(StatusRequest {})).await.expect("answered").into_inner()
    }
}

/// The registration of store `name`, which has no directory yet.
fn newcomer(name: &str) -> RegisterStoreRequest {
    RegisterStoreRequest { name: name.into(), peer_addr: format!("{name}:1"), ..Default::default() }
}
