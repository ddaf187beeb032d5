//! Merges a region into its neighbour: freezes it, and reports the outcome.

use std::sync::Arc;
use std::time::Duration;

use braid_host::ChangeRejected;
use braid_host::liveness::store_liveness::MonotonicTime;
use braid_proto::id::StoreId;
use braid_proto::pb::{Fitness, MergeRegionRequest, MergeRegionResponse, Refusal, Region};
use braid_store_core::pipeline::{BarrierCondition, busy, unknown};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{AdminExecutor, STEP_TIMEOUT};
use crate::merge;
use crate::region::{BarrierError, LOCKS_BLOCKED_MAX, RegionPeer};

/// How long an order to merge waits until the frozen region ends or continues.
const MERGE_TIMEOUT: Duration = Duration::from_secs(20);

impl AdminExecutor {
    /// Merges `region` into its neighbour: freezes it, and waits for the outcome. Once it is frozen, its leader completes the merge by
    /// itself, whichever peer that is.
    pub async fn merge(&self, region: Arc<RegionPeer>, request: MergeRegionRequest) -> MergeRegionResponse {
        let rejected = |refusal| MergeRegionResponse { refusal: Some(refusal), ..Default::default() };
        let failed = |failed| MergeRegionResponse { failed, ..Default::default() };
        let target = request.target.unwrap_or_default();
        let into = target.region_id();
        match region.handle().frozen() {
            Some(frozen) if frozen.target == into => return self.wait_merged(&region, &target).await,
            Some(frozen) => return failed(format!("{} is being merged into {}", region.id(), frozen.target)),
            None => {}
        }
        let current = region.handle().region();
        if region.with_pipeline(|pipeline, _| pipeline.leading()).is_none() {
            return rejected(region.not_leader());
        }
        if request.epoch != current.epoch {
            return rejected(region.epoch_mismatch());
        }
        // From this refusal placement learns the current state of the target, and tries again.
        if let Some(peer) = self.regions.get(into).filter(|peer| *peer.handle().region() != target) {
            return rejected(peer.epoch_mismatch());
        }
        let wrong = match (merge::check(&current, &target), self.regions.get(into)) {
            (Err(wrong), _) => Some(wrong),
            (Ok(()), None) => Some(format!("{into} has no peer on this store")),
            (Ok(()), Some(peer)) if peer.is_frozen() => Some(format!("{into} is being merged itself")),
            _ if merge::is_awaited(&self.regions, region.id()) => {
                Some(format!("another region is being merged into {}", region.id()))
            }
            _ => region
                .handle()
                .report()
                .filter(|report| !report.down_peers.is_empty())
                .map(|report| format!("{} has unresponsive peers: {:?}", region.id(), report.down_peers)),
        };
        if let Some(wrong) = wrong {
            return failed(wrong);
        }
        if let Some(refusal) = self.unavailable_store(&current) {
            return rejected(refusal);
        }
        let undrained = |why| match why {
            BarrierError::Rejected(refusal) => rejected(refusal),
            BarrierError::BlockedByTxn(why) => failed(why),
        };
        if let Err(why) = merge::is_ready(&self.regions, &target).await {
            return undrained(why);
        }
        let (term, barrier) = match region.barrier(request.epoch, BarrierCondition::Empty, LOCKS_BLOCKED_MAX).await {
            Ok(drained) => drained,
            Err(why) => return undrained(why),
        };
        if let Some(refusal) = self.unavailable_store(&current) {
            region.release_barrier(barrier);
            return rejected(refusal);
        }
        let (sender, receiver) = oneshot::channel();
        region.handle().propose_freeze(term, target.clone(), Box::new(move |ended| _ = sender.send(ended)));
        match region.outcome(barrier, receiver, STEP_TIMEOUT).await {
            // Freezing has ended the barrier.
            Some(Ok(())) => self.wait_merged(&region, &target).await,
            Some(Err(ChangeRejected::NotLeader)) => rejected(region.not_leader()),
            Some(Err(ChangeRejected::Epoch)) => rejected(region.epoch_mismatch()),
            Some(Err(ChangeRejected::NotNow(why))) => rejected(busy(&why)),
            Some(Err(ChangeRejected::Invalid(why))) => failed(why),
            Some(Err(ChangeRejected::Unknown)) | None => {
                rejected(unknown("the merge has started, and may still commit"))
            }
        }
    }

    /// The refusal if a store of `region` does not answer just now, or reports that it is unfit. It might not confirm the freeze, and
    /// nobody would serve the keys until the merge is cancelled. Its peer counts as down only after seconds in one term, and never if only
    /// its database is stuck.
    fn unavailable_store(&self, region: &Region) -> Option<Refusal> {
        let stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
        stores.filter(|store| *store != self.store_id).find_map(|store| {
            let why = if !self.host.is_responsive(store.0) {
                "is unresponsive"
            } else if self.host.support().fitness_of(store.0, MonotonicTime::monotonic()) == Some(Fitness::Unfit) {
                "cannot finish requests or is shutting down"
            } else {
                return None;
            };
            Some(busy(&format!("{store} has a peer of {}, and {why}", region.region_id())))
        })
    }

    /// Waits for the outcome for a region that is frozen to be merged into `target`.
    async fn wait_merged(&self, source: &RegionPeer, target: &Region) -> MergeRegionResponse {
        let into = target.region_id();
        if timeout(MERGE_TIMEOUT, source.wait_unfrozen()).await.is_err() {
            let refusal = Some(unknown("the region is frozen until the merge commits or is rolled back"));
            return MergeRegionResponse { refusal, ..Default::default() };
        }
        let region = self.regions.get(into).map(|peer| (*peer.handle().region()).clone());
        match source.is_destroyed() {
            true => MergeRegionResponse { region, ..Default::default() },
            false => {
                let failed = format!("the merge into {into} was rolled back; the region is unchanged");
                MergeRegionResponse { failed, ..Default::default() }
            }
        }
    }
}
