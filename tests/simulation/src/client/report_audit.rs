//! A client that keeps asking for the cluster's state, and compares the reports with the real disks and processes.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{BalanceRequest, HealthResponse, StoreListRequest, StoreRemoveRequest, StoreState};
use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::id::{RegionId, StoreId};
use futures::future::join;
use tokio::time::{sleep, timeout};

use super::channel::SimChannel;
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::computers::{self, ComputerExit};
use crate::health::CALLS_FAIL;
use crate::planted_bugs::FalsifiableResponse as _;

/// Its client id in the record.
const CLIENT: u32 = 101;
/// No run reaches this many revisions.
const FAR: i64 = 1 << 40;
/// A key that no other client changes. It sorts after the keys that are put and deleted, and before the accounts.
const OWN: &str = "e/own";
/// How long a region may be without a quorum before `health` must report it. Placement has to miss heartbeats, and may need a new leader
/// first.
const NOTICED: Duration = Duration::from_secs(12);
/// Changes of regions have reached placement by then.
const REPORTED: Duration = Duration::from_secs(3);
/// How long a repaired cluster may take until `health` reports no errors.
const RECOVERED: Duration = Duration::from_secs(90);
/// The same if it [crawls](SimClients::crawls).
const RECOVERED_CRAWLING: Duration = Duration::from_secs(270);

impl SimClients {
    /// Asks from time to time, until the main clients have finished and the faults have ended.
    pub async fn audit(self, seed: u64) -> ComputerExit {
        self.wait_first_response().await;
        join(self.query_anything(seed), self.query_during_outage(seed)).await;
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Asks for the reports that must mention a server which has been down for long, while there is one.
    async fn query_during_outage(&self, seed: u64) {
        let mut random = Random::new(seed, 12_001);
        while !*self.healed.borrow() {
            sleep(PAUSE).await;
            let is_noticed = |since| since + NOTICED < computers::elapsed();
            if (1..=self.servers).filter_map(|server| self.cluster_state.gone_since(server)).any(is_noticed) {
                self.check_health(self.connect(&mut random)).await;
                self.check_balance(self.connect(&mut random)).await;
            }
        }
    }

    async fn query_anything(&self, seed: u64) {
        let mut random = Random::new(seed, 12_000);
        let mut may_remove = self.servers > 3;
        while *self.busy.borrow() > 0 {
            sleep(Duration::from_millis(200 + random.below(1_500))).await;
            let channel = self.connect(&mut random);
            match random.below(7) {
                0 => self.check_health(channel).await,
                1 => self.check_stores(channel).await,
                2 => self.check_balance(channel).await,
                3 if may_remove => may_remove = !self.remove_store(AdminClient::new(channel)).await,
                4 => self.read_future_revision(channel, random.below(2) == 0).await,
                _ => self.read_own_write(channel, &mut random).await,
            }
        }
    }

    /// Checks that an acknowledged write is visible at the same process, even to a serializable read (rule Q4).
    async fn read_own_write(&self, mut channel: SimChannel, random: &mut Random) {
        let (asked, server) = (computers::elapsed(), channel.server);
        let put = KvOpRequest::put(OWN, format!("{CLIENT}.{}.{}", random.below(1_000_000), asked.as_millis()));
        let Some(written) = self.send_and_record(&mut channel, random, CLIENT, put).await.revision() else { return };
        let range = RangeRequest { key: OWN.into(), serializable: true, ..RangeRequest::default() };
        let Ok(Ok(read)) = timeout(RESPONSE_TIMEOUT, KvClient::new(channel).range(range)).await else { return };
        let read = read.into_inner();
        let header = read.header.as_ref().map_or(0, |header| header.revision);
        let found = read.kvs.first().map_or(0, |kv| kv.mod_revision);
        // A replica has everything up to the revision in its header, whatever happens. Only that revision may be old, for a while after a
        // leader did not answer in time, and while any lock in the region waits for a lost one.
        let (lacks, is_old) = (found < written, header < written);
        let has_settled = self.cluster_state.all_responsive(asked) || self.cluster_state.steady(asked).is_some();
        let may_be_old = || self.applies_late || !has_settled || !self.cluster_state.serves_region_of(server, OWN);
        if lacks != is_old || lacks && !may_be_old() {
            let text =
                format!("what was written at @{written} is missing at the same server: @{found}, header @{header}");
            self.violated("stale read", text);
        }
    }

    /// Checks that a read at a revision that was never assigned fails.
    async fn read_future_revision(&self, channel: SimChannel, serializable: bool) {
        let revision = self.record.borrow().newest() + FAR;
        let range = RangeRequest { key: OWN.into(), revision, serializable, ..RangeRequest::default() };
        if let Ok(Ok(read)) = timeout(RESPONSE_TIMEOUT, KvClient::new(channel).range(range)).await {
            let header = read.into_inner().header;
            self.violated("untrue words", format!("a read at @{revision}, which nobody has reached, got {header:?}"));
        }
    }

    /// If `health` reports no errors, no region may have been without a quorum for long.
    pub(super) async fn check_health(&self, channel: SimChannel) {
        let asked = computers::elapsed();
        let Ok(health) = self.request_health(channel).await else { return };
        if risks(&health).next().is_some() {
            return;
        }
        let truth = self.cluster_state.truth();
        for region in truth.without_quorum(|store| self.cluster_state.has_lost(store, asked.saturating_sub(NOTICED))) {
            let region = RegionId(region.id);
            self.violated(
                "untrue words",
                format!("nothing is at risk, says `health`, and {region} has had no quorum for {NOTICED:?}"),
            );
        }
    }

    /// If a store is reported as empty, no region may depend on it.
    async fn check_stores(&self, channel: SimChannel) {
        let before = self.cluster_state.truth();
        let listed = AdminClient::new(channel).store_list(StoreListRequest::default()).await;
        let (Ok(listed), now) = (listed, self.cluster_state.truth()) else { return };
        for state in listed.into_inner().falsified(self.bug).stores {
            if state.state == "down" {
                tracing::debug!(store = state.name, "placement lists a store as down");
            }
            let Some(store) = state.store.filter(|_| state.drain.is_some_and(|drain| drain.replicas_left == 0)) else {
                continue;
            };
            let still = now.regions_on(store.id).filter(|region| before.regions.get(&region.id) == Some(region));
            for region in still {
                let (store, region) = (&state.name, RegionId(region.id));
                self.violated("untrue words", format!("{store} is said to be empty, and {region} counts on it"));
            }
        }
    }

    /// Removes a store that is empty or unavailable, if there is one. If that succeeds, each region must have a quorum without it. Returns
    /// whether it was removed.
    async fn remove_store(&self, mut admin: AdminClient<SimChannel>) -> bool {
        let Ok(listed) = admin.store_list(StoreListRequest::default()).await else { return false };
        let is_over = |state: &StoreState| {
            let is_empty = state.drain.as_ref().is_some_and(|drain| drain.replicas_left == 0);
            state.state != "removed" && (state.state != "up" || is_empty)
        };
        let store = listed.into_inner().stores.into_iter().find(is_over).and_then(|state| state.store);
        let Some(store) = store.map(|store| store.id) else { return false };
        let (before, asked) = (self.cluster_state.truth(), computers::elapsed());
        let removed = admin.store_remove(StoreRemoveRequest { store_id: store, force: false }).await;
        if !removed.is_ok_and(|removed| removed.into_inner().failed.is_empty()) {
            return false;
        }
        let now = self.cluster_state.truth();
        let is_away = |other| other == store || self.cluster_state.has_lost(other, asked.saturating_sub(NOTICED));
        for region in now.without_quorum(is_away).filter(|region| before.regions.get(&region.id) == Some(region)) {
            let (store, region) = (StoreId(store), RegionId(region.id));
            self.violated("untrue words", format!("{store} was removed, and {region} has no quorum without it"));
        }
        true
    }

    /// If a store is told to stop, no region may depend on it.
    pub fn check_rejection(&self, store: StoreId) {
        for region in self.cluster_state.truth().regions_on(store.0) {
            let region = RegionId(region.id);
            self.violated("untrue words", format!("{store} was removed and has to go, and {region} counts on it"));
        }
    }

    /// If the cluster is reported as balanced, each region must have all its replicas, on available stores.
    async fn check_balance(&self, channel: SimChannel) {
        let before = self.cluster_state.truth();
        // What has just changed may be on its way to placement.
        sleep(REPORTED).await;
        let asked = computers::elapsed();
        let balance = timeout(RESPONSE_TIMEOUT, { AdminClient::new(channel) }.balance(BalanceRequest::default())).await;
        let (Ok(Ok(balance)), now) = (balance, self.cluster_state.truth()) else { return };
        if !balance.into_inner().falsified(self.bug).balanced {
            return;
        }
        let is_away = |store| self.cluster_state.has_lost(store, asked.saturating_sub(NOTICED));
        let replicas = self.servers.min(3) as usize;
        for region in now.regions.values().filter(|region| before.regions.get(&region.id) == Some(region)) {
            let voters = region.peers.iter().filter(|peer| !peer.learner).count();
            let away = region.peers.iter().find(|peer| is_away(peer.store_id)).map(|peer| StoreId(peer.store_id));
            if voters != replicas || region.peers.len() != replicas || away.is_some() {
                let region = RegionId(region.id);
                let text = format!("`rebalance` says balanced, and {region} has {voters} voters; away: {away:?}");
                self.violated("untrue words", text);
            }
        }
    }

    /// Waits until `health` reports no errors for a cluster whose faults have ended.
    pub(super) async fn see_health(&self, random: &mut Random) {
        let begun = computers::elapsed();
        let recovered = if self.crawls { RECOVERED_CRAWLING } else { RECOVERED };
        loop {
            let said = match self.request_health(self.connect(random)).await {
                Ok(health) => risks(&health).collect::<Vec<_>>().join("; "),
                Err(error) => error.to_string(),
            };
            if said.is_empty() {
                return;
            }
            if computers::elapsed() > begun + recovered {
                return self.violated("untrue words", format!("everything is there, and `health` still says: {said}"));
            }
            tracing::debug!(said, "`health` still reports errors");
            sleep(PAUSE * 10).await;
        }
    }
}

/// The errors about the cluster's present state. The one about calls looks back by half a minute.
fn risks(health: &HealthResponse) -> impl Iterator<Item = String> {
    let errors = health.findings.iter().filter(|finding| finding.severity == "error" && finding.kind != CALLS_FAIL);
    errors.map(|finding| finding.text.clone())
}
