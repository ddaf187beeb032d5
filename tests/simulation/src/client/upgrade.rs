//! An administrator that raises the cluster version during the faults, and checks that no state is lost by that.
//!
//! The cluster starts at the previous version, so the gate of this release is closed. The administrator evicts a store's
//! leaders, changes a setting, and adds quotas before, during and after the rise. All servers run this program.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{
    QuotaListRequest, SchedulerListRequest, SchedulerSetRequest, StoreListRequest, StoreRemoveRequest, StoreSetRequest,
    UpgradeFinalizeRequest, UpgradeHoldRequest, UpgradeStatus, UpgradeStatusRequest,
};
use braid_judges::Random;
use braid_member::data_dir::identity::IDENTITY_FILE;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::etcd::etcdserverpb::MemberListRequest;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::quota;
use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::SimSetup;
use crate::computers::ComputerExit;

/// Tests have recorded what happens with the seeds up to this one.
const RECORDED_SEEDS: u64 = 64;
/// A setting that no other client changes, and a value that changes nothing in so small a cluster.
const SETTING: (&str, &str) = ("split-keys", "654321");
/// The first quota. No client writes below the prefixes of quotas.
const QUOTA_BYTES: u64 = 1 << 30;
/// The longest pause between two steps.
const REST_MILLIS_MAX: u64 = 600;

impl SimSetup {
    /// Whether the cluster starts at the previous version, which is raised during the run.
    pub fn upgrades(&self) -> bool {
        let has_only_client = self.rights || self.reuses_ids || !self.disks.is_empty();
        let is_special = has_only_client || self.flood.is_some() || self.scenario.is_some() || self.workday.is_some();
        self.seed > RECORDED_SEEDS && self.seed % 4 == 1 && !is_special && !self.disaster
    }

    pub(crate) fn first_version(&self) -> ClusterVersion {
        if self.upgrades() { ClusterVersion::PREVIOUS } else { ClusterVersion::CURRENT }
    }
}

type Admin = AdminClient<SimChannel>;

struct Upgrader {
    clients: SimClients,
    random: Random,
    /// The quotas that were acknowledged.
    quotas: BTreeMap<Bytes, u64>,
}

impl SimClients {
    /// Counts as a main client until the version has risen, so that the faults last.
    pub fn upgrade(self, setup: SimSetup) -> impl Future<Output = ComputerExit> {
        *self.busy.borrow_mut() += 1;
        *self.beside.borrow_mut() += 1;
        Upgrader { clients: self, random: Random::new(setup.seed, 31_000), quotas: BTreeMap::new() }.run(setup)
    }
}

impl Upgrader {
    async fn run(mut self, setup: SimSetup) -> ComputerExit {
        self.clients.wait_first_response().await;
        self.add_quota().await;
        self.set(SETTING.0.to_owned(), SETTING.1.to_owned()).await;
        let evicted = self.until_done(evict_a_store).await;
        self.until_done(async |mut admin| done(admin.upgrade_hold(UpgradeHoldRequest {}).await?.into_inner().failed))
            .await;
        let members = self.members().await;
        self.add_quota().await;
        let held = self.status().await;
        self.check(held.is_held && !has_risen(&held), || format!("the hold is lost: {held:?}"));

        self.finalize(setup.processes()).await;
        tracing::info!("the simulated administrator has seen the new cluster version");
        if !setup.lost_folders && setup.away.is_empty() {
            self.check_directories();
        }
        self.add_quota().await;
        self.check_state(evicted, &members).await;
        *self.clients.busy.borrow_mut() -= 1;

        // Servers have restarted at the new version meanwhile.
        while !*self.clients.healed.borrow() {
            sleep(PAUSE).await;
        }
        self.check_state(evicted, &members).await;
        *self.clients.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Adds quotas and finalizes until the version has risen. After the faults, removes the stores that they have destroyed.
    async fn finalize(&mut self, processes: u64) {
        loop {
            let mut admin = self.connect();
            let finalizing = timeout(RESPONSE_TIMEOUT, admin.upgrade_finalize(UpgradeFinalizeRequest {}));
            let (finalized, ()) = tokio::join!(finalizing, self.add_quota());
            let status = self.status().await;
            tracing::debug!(?finalized, ?status, "an attempt to finalize");
            if has_risen(&status) {
                return;
            }
            let is_lost =
                |store| (1..=processes).all(|server| self.clients.cluster_state.store_of(server) != Some(store));
            for store in status.processes.iter().filter(|it| it.role == "store" && !it.is_up && is_lost(it.id)) {
                if *self.clients.healed.borrow() {
                    let request = StoreRemoveRequest { store_id: store.id, force: false };
                    let removed = timeout(RESPONSE_TIMEOUT, admin.store_remove(request)).await;
                    tracing::debug!(?removed, "a lost store is in the way of the version");
                }
            }
        }
    }

    fn check_directories(&self) {
        for server in 1..=self.clients.servers {
            let path = self.clients.cluster_state.machine(server).dir.lock().dir.join(IDENTITY_FILE);
            let identity = fs::read_to_string(path).unwrap_or_default();
            if !identity.contains(&format!("min-release = \"{}\"\n", ClusterVersion::CURRENT)) {
                self.clients
                    .violated("open directory", format!("the version has risen, and n{server} has {identity:?}"));
            }
        }
    }

    async fn check_state(&mut self, evicted: u64, members: &[u64]) {
        let status = self.status().await;
        self.check(has_risen(&status) && !status.is_held, || format!("the version has fallen: {status:?}"));
        let quotas = self.until_done(async |mut admin| admin.quota_list(QuotaListRequest {}).await).await.into_inner();
        let quotas: BTreeMap<Bytes, u64> = quotas.quotas.into_iter().map(|it| (it.prefix, it.limit_bytes)).collect();
        self.check(quotas == self.quotas, || format!("the quotas are {quotas:?}, not {:?}", self.quotas));
        let listed = self.until_done(async |mut admin| admin.scheduler_list(SchedulerListRequest {}).await).await;
        let settings = listed.into_inner().settings;
        let is_set = settings.iter().any(|setting| (&*setting.name, &*setting.value) == SETTING);
        self.check(is_set, || format!("{SETTING:?} is not among {settings:?}"));
        let stores = self.until_done(async |mut admin| admin.store_list(StoreListRequest {}).await).await.into_inner();
        let evicting = stores.stores.into_iter().filter(|state| state.evicts_leaders == Some(true));
        let evicting: Vec<u64> = evicting.filter_map(|state| state.store).map(|store| store.id).collect();
        self.check(evicting == [evicted], || {
            format!("the leaders of {evicting:?} are evicted, not those of {evicted}")
        });
        let listed = self.members().await;
        self.check(members.iter().all(|id| listed.contains(id)), || format!("{listed:?} lacks some of {members:?}"));
    }

    fn check(&self, holds: bool, text: impl FnOnce() -> String) {
        if !holds {
            self.clients.violated("lost state", text());
        }
    }

    async fn add_quota(&mut self) {
        sleep(Duration::from_millis(self.random.below(REST_MILLIS_MAX))).await;
        let number = self.quotas.len() as u64;
        let (prefix, limit) = (Bytes::from(format!("quota/{number}/")), QUOTA_BYTES + number);
        self.set(quota::setting_name(&prefix), limit.to_string()).await;
        self.quotas.insert(prefix, limit);
    }

    async fn set(&mut self, name: String, value: String) {
        let request = SchedulerSetRequest { settings: [(name, value)].into(), ..SchedulerSetRequest::default() };
        self.until_done(async |mut admin| done(admin.scheduler_set(request.clone()).await?.into_inner().failed)).await;
    }

    async fn status(&mut self) -> UpgradeStatus {
        let answer = self.until_done(async |mut admin| admin.upgrade_status(UpgradeStatusRequest {}).await).await;
        answer.into_inner().status.unwrap_or_default()
    }

    /// The servers in the clients' member list. A separate proxy leaves that list when it stops.
    async fn members(&mut self) -> Vec<u64> {
        loop {
            let mut cluster = ClusterClient::new(self.clients.connect(&mut self.random));
            let listed = cluster.member_list(MemberListRequest { linearizable: true });
            if let Ok(Ok(listed)) = timeout(RESPONSE_TIMEOUT, listed).await {
                let ids = listed.into_inner().members.into_iter().map(|member| member.id);
                return ids.filter(|id| Some(*id) != self.clients.separate_proxy).collect();
            }
            sleep(PAUSE).await;
        }
    }

    fn connect(&mut self) -> Admin {
        AdminClient::new(self.clients.connect(&mut self.random))
    }

    /// Repeats a call, at any server, until it succeeds.
    async fn until_done<T>(&mut self, call: impl AsyncFn(Admin) -> Result<T, Status>) -> T {
        loop {
            match timeout(RESPONSE_TIMEOUT, call(self.connect())).await {
                Ok(Ok(answer)) => return answer,
                failed => tracing::debug!(failed = ?failed.map(Result::err), "the upgrade repeats a call"),
            }
            sleep(PAUSE).await;
        }
    }
}

fn has_risen(status: &UpgradeStatus) -> bool {
    status.cluster_version == ClusterVersion::CURRENT.to_string()
}

fn done(failed: String) -> Result<(), Status> {
    if failed.is_empty() { Ok(()) } else { Err(Status::aborted(failed)) }
}

/// Evicts the leaders of the store with the lowest id, and returns that id.
async fn evict_a_store(mut admin: Admin) -> Result<u64, Status> {
    let stores = admin.store_list(StoreListRequest {}).await?.into_inner().stores;
    let stores = stores.into_iter().filter(|state| state.state != "removed").filter_map(|state| state.store);
    let store_id = stores.map(|store| store.id).min().unwrap_or_default();
    let request = StoreSetRequest { store_id, evict_leaders: Some(true), ..StoreSetRequest::default() };
    done(admin.store_set(request).await?.into_inner().failed)?;
    Ok(store_id)
}
