//! An administrator that changes the cluster all the time: splits, merges and moves regions, transfers their leadership, and drains stores.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{
    AdminSplitRequest, AdminTransferLeaderRequest, MergeInto, MovePeer, RegionListRequest, RegionPlanRequest,
    ScatterRequest, SchedulerSetRequest, StoreListRequest, StoreSetRequest,
};
use braid_judges::Random;
use braid_proto::key::user_key;
use braid_proto::pb::Region;
use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;

/// How often the administrator looks for servers with faults.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl SimClients {
    /// Gives an order about every `pause`, until the main clients have finished. Regions may be split at `keys`. `hurried`: replicas of
    /// unresponsive stores are to be replaced soon.
    pub async fn order(self, seed: u64, pause: Duration, keys: Vec<String>, hurried: bool) -> ComputerExit {
        let mut random = Random::new(seed, 3_000);
        self.wait_first_response().await;
        if hurried {
            let set = AdminClient::new(self.connect(&mut random)).scheduler_set(fast_repair_settings()).await;
            tracing::debug!(?set, "lost replicas are replaced within seconds");
        }
        while *self.busy.borrow() > 0 {
            let rest = pause.mul_f64(0.5 + random.below(1_000) as f64 / 1_000.0);
            let behind = || {
                self.cluster_state
                    .likely_lagging()
                    .filter(|_| random.below(3) == 0)
                    .and_then(|server| self.cluster_state.store_of(server))
            };
            let troubled = timeout(rest, self.wait_for_faulty_store()).await.ok().or_else(behind);
            let admin = AdminClient::new(self.connect(&mut random));
            let ordered = match troubled {
                Some(store) => timeout(RESPONSE_TIMEOUT, split_or_transfer(admin, store, &mut random, &keys)).await,
                None => timeout(RESPONSE_TIMEOUT, order(admin, &mut random, &keys)).await,
            };
            tracing::debug!(?ordered, ?troubled, "an order");
        }
        Ok(())
    }

    /// Waits until a server has a fault. Returns its store.
    async fn wait_for_faulty_store(&self) -> u64 {
        loop {
            if let Some(store) = self.cluster_state.take_faulty_store() {
                return store;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Splits a region that `store` leads, or transfers its leadership. If the store leads none, it is given one.
async fn split_or_transfer(
    mut admin: AdminClient<SimChannel>,
    store: u64,
    random: &mut Random,
    keys: &[String],
) -> Result<(), Status> {
    let listed = admin.region_list(RegionListRequest::default()).await?.into_inner().regions;
    let (led, others): (Vec<_>, Vec<_>) = listed.into_iter().partition(|state| state.leader_store == store);
    let led: Vec<Region> = led.into_iter().filter_map(|state| state.report?.region).collect();
    if led.is_empty() {
        if let Some(other) = others.get(random.below(others.len().max(1) as u64) as usize) {
            let region_id =
                other.report.as_ref().and_then(|report| report.region.as_ref()).map_or(0, |region| region.id);
            admin.region_transfer_leader(AdminTransferLeaderRequest { region_id, to_store: store }).await?;
        }
        return Ok(());
    }
    let region = &led[random.below(led.len() as u64) as usize];
    let keys = keys.iter().map(|key| user_key(key.as_bytes()));
    let inside: Vec<Bytes> =
        keys.filter(|key| *key > region.start && (region.end.is_empty() || *key < region.end)).collect();
    if random.below(2) == 0 && !inside.is_empty() {
        let key = inside[random.below(inside.len() as u64) as usize].clone();
        admin.region_split(AdminSplitRequest { key, ..AdminSplitRequest::default() }).await?;
        return Ok(());
    }
    let others: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).filter(|other| *other != store).collect();
    if let Some(to_store) = others.get(random.below(others.len().max(1) as u64) as usize).copied() {
        admin.region_transfer_leader(AdminTransferLeaderRequest { region_id: region.id, to_store }).await?;
    }
    Ok(())
}

/// The settings with which replicas are rebuilt soonest.
fn fast_repair_settings() -> SchedulerSetRequest {
    let settings = [("store-down-seconds-max", "5"), ("store-proven-seconds-min", "3")];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    SchedulerSetRequest { settings, ..SchedulerSetRequest::default() }
}

/// Gives one order. Many are rejected, because the cluster is busy or its lists are out of date.
async fn order(mut admin: AdminClient<SimChannel>, random: &mut Random, keys: &[String]) -> Result<(), Status> {
    let listed = admin.region_list(RegionListRequest::default()).await?.into_inner().regions;
    let regions: Vec<Region> = listed.into_iter().filter_map(|state| state.report?.region).collect();
    let listed = admin.store_list(StoreListRequest::default()).await?.into_inner().stores;
    let stores: Vec<u64> = listed.into_iter().filter_map(|state| Some(state.store?.id)).collect();
    if regions.is_empty() || stores.is_empty() {
        return Ok(());
    }
    let region = &regions[random.below(regions.len() as u64) as usize];
    let peer = region.peers[random.below(region.peers.len() as u64) as usize].store_id;
    let store_id = stores[random.below(stores.len() as u64) as usize];
    let plan = match random.below(8) {
        0 | 1 => {
            let key = user_key(keys[random.below(keys.len() as u64) as usize].as_bytes());
            admin.region_split(AdminSplitRequest { key, ..AdminSplitRequest::default() }).await?;
            return Ok(());
        }
        2 | 3 => {
            let transfer = AdminTransferLeaderRequest { region_id: region.id, to_store: peer };
            admin.region_transfer_leader(transfer).await?;
            return Ok(());
        }
        4 => {
            let drain = Some(random.below(2) == 0);
            admin.store_set(StoreSetRequest { store_id, drain, ..StoreSetRequest::default() }).await?;
            return Ok(());
        }
        5 => {
            admin.scatter(ScatterRequest::default()).await?;
            return Ok(());
        }
        6 if region.peers.iter().all(|peer| peer.store_id != store_id) => {
            Plan::MovePeer(MovePeer { region_id: region.id, from_store: peer, to_store: store_id })
        }
        _ => match regions.iter().find(|next| next.start == region.end) {
            Some(next) => Plan::Merge(MergeInto { region_id: region.id, target_id: next.id }),
            None => return Ok(()),
        },
    };
    admin.region_plan(RegionPlanRequest { plan: Some(plan) }).await?;
    Ok(())
}
