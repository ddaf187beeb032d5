//! Carries out placement's orders on this store: creating the first peers of regions, splitting a region, merging it into its neighbour,
//! changing its peers, handing over leadership.
//!
//! Splits, merges and planned transfers use a barrier (rules S1, O7): evaluation stops, writes in flight get their numbers and are applied,
//! and then the change is made. So none of them leaves a hole in the order of revisions.

use std::sync::Arc;
use std::time::Duration;

use braid_host::{ChangeRejected, Host, PeerChange};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::change_peers_request::Change;
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, CreateRegionsResponse, LeaderCause, Region, TransferLeaderRequest,
    TransferLeaderResponse,
};
use braid_store_core::pipeline::{BarrierCondition, busy, unknown};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::region::RegionPeer;
use crate::regions::RegionRegistry;
use braid_world::world;

mod drain;
mod merge;
mod split;

/// How long it may take until nothing is in flight, or until a change is applied, before the order is abandoned.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct AdminExecutor {
    store_id: StoreId,
    host: Arc<Host>,
    regions: Arc<RegionRegistry>,
}

impl AdminExecutor {
    pub fn new(store_id: StoreId, host: Arc<Host>, regions: Arc<RegionRegistry>) -> Self {
        Self { store_id, host, regions }
    }

    /// Creates this store's peers of `regions`. In each region, the first peer in the list campaigns at once.
    pub async fn create(&self, regions: Vec<Region>) -> CreateRegionsResponse {
        let host = Arc::clone(&self.host);
        let mine: Vec<Region> = regions.into_iter().filter(|r| r.peer_on(self.store_id).is_some()).collect();
        let first: Vec<RegionId> = mine
            .iter()
            .filter(|region| region.peers.first().is_some_and(|peer| peer.store_id == self.store_id.0))
            .map(Region::region_id)
            .collect();
        let created = world::off_thread(move || host.create_regions(mine)).await;
        let failed = match created {
            Ok(Ok(())) => String::new(),
            Ok(Err(why)) => why,
            Err(error) => format!("creating regions failed: {error}"),
        };
        if failed.is_empty() {
            for region in first.into_iter().filter_map(|id| self.regions.get(id)) {
                if region.handle().leader().is_none() {
                    region.handle().campaign();
                }
            }
        }
        CreateRegionsResponse { failed }
    }

    /// Changes the peers of `region`. Nothing has to be drained, because writes in flight do not depend on who keeps copies of them
    /// ([`braid_store_core::epoch`]). A change of several voters is answered once the joint configuration is in effect; the leader leaves
    /// that by itself.
    pub async fn change_peers(&self, region: Arc<RegionPeer>, request: ChangePeersRequest) -> ChangePeersResponse {
        let rejected = |refusal| ChangePeersResponse { refusal: Some(refusal), ..Default::default() };
        let change = match peer_change(&request) {
            Ok(change) => change,
            Err(failed) => return ChangePeersResponse { failed, ..Default::default() },
        };
        let Some(term) = region.with_pipeline(|pipeline, _| pipeline.leading()) else {
            return rejected(region.not_leader());
        };
        let epoch = region.handle().region().region_epoch();
        if request.epoch != Some(epoch) {
            return rejected(region.epoch_mismatch());
        }
        let (sender, receiver) = oneshot::channel();
        region.handle().propose_change(term, epoch, change, Box::new(move |ended| _ = sender.send(ended)));
        match timeout(STEP_TIMEOUT, receiver).await {
            Ok(Ok(Ok(()))) => {
                let region = Some((*region.handle().region()).clone());
                ChangePeersResponse { region, ..Default::default() }
            }
            Ok(Ok(Err(ChangeRejected::NotLeader))) => rejected(region.not_leader()),
            Ok(Ok(Err(ChangeRejected::Epoch))) => rejected(region.epoch_mismatch()),
            Ok(Ok(Err(ChangeRejected::NotNow(why)))) => rejected(busy(&why)),
            Ok(Ok(Err(ChangeRejected::Invalid(failed)))) => ChangePeersResponse { failed, ..Default::default() },
            Ok(Ok(Err(ChangeRejected::Unknown)) | Err(_)) | Err(_) => {
                rejected(unknown("the change was proposed, and may still commit"))
            }
        }
    }

    /// Hands leadership of `region` to the peer on `request.to_store`. That has to wait for a few seconds if a transaction's coordinator
    /// may be dead: otherwise its keys would stay locked for as long as leadership keeps moving (rule M4).
    pub async fn transfer_leader(
        &self,
        region: Arc<RegionPeer>,
        request: TransferLeaderRequest,
    ) -> TransferLeaderResponse {
        if request.to_store != self.store_id.0 && region.pipeline().awaits_txn_heartbeat() {
            let refusal = Some(busy(&region.awaits_transactions()));
            return TransferLeaderResponse { refusal, ..Default::default() };
        }
        self.transfer(region, request, LeaderCause::Ordered, Some(STEP_TIMEOUT)).await
    }

    /// `successor_wait`: how long the target may take to apply its log; `None` if it need not.
    async fn transfer(
        &self,
        region: Arc<RegionPeer>,
        request: TransferLeaderRequest,
        cause: LeaderCause,
        successor_wait: Option<Duration>,
    ) -> TransferLeaderResponse {
        let target = StoreId(request.to_store);
        let current = region.handle().region();
        let Some(to) = current.peer_on(target).filter(|peer| !peer.learner).map(|peer| PeerId(peer.id)) else {
            let failed = format!("{} has no voting peer on store {target}", current.region_id());
            return TransferLeaderResponse { failed, ..Default::default() };
        };
        let leading = region.with_pipeline(|pipeline, _| pipeline.leading());
        if target == self.store_id && leading.is_some() {
            return TransferLeaderResponse::default();
        }
        // Before the barrier, so that writes go on meanwhile. The barrier rejects an order that is outdated.
        if let Some((term, successor_wait)) = leading.filter(|_| request.epoch == current.epoch).zip(successor_wait) {
            let (sender, receiver) = oneshot::channel();
            region.handle().await_successor(term, to, Box::new(move |ended| _ = sender.send(ended)));
            let late = || Err("the target did not catch up in time; the leader is unchanged".to_owned());
            let ready = timeout(successor_wait, receiver).await.ok().and_then(Result::ok).unwrap_or_else(late);
            if let Some(failed) = ready.err().filter(|_| region.handle().is_leader(term)) {
                return TransferLeaderResponse { failed, ..Default::default() };
            }
        }
        let (term, barrier) = match region.barrier(request.epoch, BarrierCondition::Idle, STEP_TIMEOUT).await {
            Ok(drained) => drained,
            Err(why) => return TransferLeaderResponse { refusal: Some(why.into_refusal()), ..Default::default() },
        };
        let (sender, receiver) = oneshot::channel();
        region.handle().transfer_leader_with_cause(term, to, cause, Box::new(move |ended| _ = sender.send(ended)));
        let failed = match region.outcome(barrier, receiver, STEP_TIMEOUT).await {
            Some(Ok(())) => String::new(),
            Some(Err(why)) => why,
            None => "the leader transfer timed out; the leader is unchanged".to_owned(),
        };
        TransferLeaderResponse { failed, ..Default::default() }
    }
}

fn peer_change(request: &ChangePeersRequest) -> Result<PeerChange, String> {
    let stores = |ids: &[u64]| ids.iter().map(|id| StoreId(*id)).collect();
    match &request.change {
        Some(Change::AddLearner(peer)) => Ok(PeerChange::AddLearner(*peer)),
        Some(Change::Voters(change)) => {
            Ok(PeerChange::Voters { promote: stores(&change.promote), demote: stores(&change.demote) })
        }
        Some(Change::RemoveStore(store)) => Ok(PeerChange::Remove(StoreId(*store))),
        None => Err("this version does not support the requested configuration change".to_owned()),
    }
}
