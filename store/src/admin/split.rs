//! Splits a region: at the key that placement names, or at the key that halves its data or load, which the region's leader finds.

use std::sync::Arc;

use braid_host::{ProposalOutcome, SplitSpec};
use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, TAG_USER, lease_of, prefix_end};
use braid_proto::length_limits::SPLIT_KEY_BYTES_MAX;
use braid_proto::pb::split_region_request::By;
use braid_proto::pb::{Region, SplitRegionRequest, SplitRegionResponse};
use braid_store_core::load::LoadSplitError;
use braid_store_core::pipeline::{BarrierCondition, busy, timed_out};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{AdminExecutor, STEP_TIMEOUT};
use crate::engine::SplitKeyError;
use crate::region::{BarrierError, LOCKS_BLOCKED_MAX, RegionPeer};
use braid_world::world;

/// The reason if no key halves the region.
const TOO_SMALL: &str = "the region is too small to split: no user key divides its data; if it is large because one key has many \
     versions, compact the history";

impl AdminExecutor {
    /// Splits `region` at the key in `request`. If there is none, this looks for one.
    pub async fn split(&self, region: Arc<RegionPeer>, mut request: SplitRegionRequest) -> SplitRegionResponse {
        if request.split_key.is_empty() {
            request.split_key = match self.split_key(&region, &request).await {
                Ok(key) => match shortened(key, &region.handle().region().range()) {
                    Ok(key) => key,
                    Err(invalid) => return SplitRegionResponse { invalid, ..Default::default() },
                },
                Err(rejected) => return *rejected,
            };
        }
        let current = region.handle().region();
        if let Err(invalid) = check_split(&current, &request) {
            return SplitRegionResponse { invalid, ..Default::default() };
        }
        let until = BarrierCondition::NoLockAcross(request.split_key.clone());
        let (term, barrier) = match region.barrier(request.epoch, until, LOCKS_BLOCKED_MAX).await {
            Ok(drained) => drained,
            Err(BarrierError::Rejected(refusal)) => {
                return SplitRegionResponse { refusal: Some(refusal), ..Default::default() };
            }
            // Reported like a request that is invalid, because placement then leaves the region alone for a while.
            Err(BarrierError::BlockedByTxn(invalid)) => return SplitRegionResponse { invalid, ..Default::default() },
        };
        let (sender, receiver) = oneshot::channel();
        let child_id = RegionId(request.child_id);
        let spec = SplitSpec { key: request.split_key, child_id, child_peer_ids: request.child_peer_ids };
        region.handle().propose_split(term, spec, Box::new(move |outcome| _ = sender.send(outcome)));
        match region.outcome(barrier, receiver, STEP_TIMEOUT).await {
            Some(ProposalOutcome::Applied) => {
                let left = Some((*region.handle().region()).clone());
                let right = self.regions.get(child_id).map(|child| (*child.handle().region()).clone());
                SplitRegionResponse { left, right, ..Default::default() }
            }
            Some(ProposalOutcome::Dropped) => {
                let refusal = Some(region.not_leader());
                SplitRegionResponse { refusal, ..Default::default() }
            }
            Some(ProposalOutcome::Unknown) | None => {
                let refusal = Some(timed_out("the split was proposed, and may still commit"));
                SplitRegionResponse { refusal, ..Default::default() }
            }
        }
    }

    /// Looks for the key at which to split a region that this store leads.
    async fn split_key(
        &self,
        region: &Arc<RegionPeer>,
        request: &SplitRegionRequest,
    ) -> Result<Bytes, Box<SplitRegionResponse>> {
        let invalid =
            |invalid: &str| Box::new(SplitRegionResponse { invalid: invalid.to_owned(), ..Default::default() });
        let rejected = |refusal| Box::new(SplitRegionResponse { refusal: Some(refusal), ..Default::default() });
        // This is checked before the search: only the leader knows the load, and the result is useful for this epoch only.
        if region.with_pipeline(|pipeline, _| pipeline.leading()).is_none() {
            return Err(rejected(region.not_leader()));
        }
        if request.epoch != region.handle().region().epoch {
            return Err(rejected(region.epoch_mismatch()));
        }
        match By::try_from(request.by) {
            Ok(By::Load) => {
                let range = region.handle().region().range();
                let found = region.load().split_key(&range, region.context().now());
                found.map_err(|why| {
                    // A hot key usually stays hot, so asking again soon would only fill the log.
                    let load_is_indivisible = !matches!(why, LoadSplitError::OneKey);
                    let why = match why {
                        LoadSplitError::Idle => "there is too little load to choose a split key",
                        LoadSplitError::OneKey => "all load is on one key: a split would not spread it",
                        LoadSplitError::Polled => "the load polls a range: both halves would have to serve it",
                        LoadSplitError::Moving => {
                            "the access pattern is sequential: a split would leave all load on one side"
                        }
                    };
                    Box::new(SplitRegionResponse { load_is_indivisible, ..*invalid(why) })
                })
            }
            Ok(By::Size) => {
                let searched = Arc::clone(region);
                let found = world::off_thread(move || searched.data().middle_key()).await;
                match found {
                    Ok(Ok(key)) => Ok(key),
                    Ok(Err(SplitKeyError::TooSmall)) => Err(invalid(TOO_SMALL)),
                    Ok(Err(SplitKeyError::Damaged(damage))) => {
                        region.poison(&damage.0);
                        Err(rejected(busy("the region's data cannot be read here")))
                    }
                    Err(error) => Err(rejected(timed_out(&format!("the search for a key failed: {error}")))),
                }
            }
            Err(_) => Err(invalid("this version does not support the requested split type")),
        }
    }
}

/// The internal `key`, or if that is too long for a split key, the start or the end of the keys that begin like it.
fn shortened(key: Bytes, range: &KeyRange) -> Result<Bytes, String> {
    // An internal key begins with its tag.
    let Some(prefix) = key.get(..=SPLIT_KEY_BYTES_MAX).filter(|prefix| prefix.len() < key.len()) else {
        return Ok(key);
    };
    let mut candidates = [Bytes::copy_from_slice(prefix), prefix_end(prefix)].into_iter();
    candidates.find(|key| range.contains(key) && *key != range.start).ok_or_else(|| {
        format!("the region cannot be split, because its keys are equal in their first {SPLIT_KEY_BYTES_MAX} bytes")
    })
}

fn check_split(region: &Region, request: &SplitRegionRequest) -> Result<(), String> {
    let key = &request.split_key;
    // It can also be split between two records of leases. Each record is at one key, and goes to the leader of its half.
    let of_user = key.first() == Some(&TAG_USER) && key.len() >= 2;
    if !of_user && lease_of(key).is_none() {
        return Err("the split key must be a user key or a lease key; specify one with --key".to_owned());
    }
    if !region.range().contains(key) || *key == region.start {
        return Err(format!("the key is not inside {} (or is its first key)", region.region_id()));
    }
    if request.child_peer_ids.len() != region.peers.len() {
        return Err(format!(
            "{} has {} peers but {} ids were specified for the new region",
            region.region_id(),
            region.peers.len(),
            request.child_peer_ids.len()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use braid_proto::key::user_key;

    use super::*;

    #[test]
    fn a_long_split_key_is_replaced_by_a_border_of_its_prefix() {
        let [prefix, long] = [0, 9].map(|more| user_key(&[b'k'].repeat(SPLIT_KEY_BYTES_MAX + more)));
        let within = |start: &Bytes, end: Bytes| shortened(long.clone(), &KeyRange { start: start.clone(), end });
        assert_eq!(within(&Bytes::new(), Bytes::new()), Ok(prefix.clone()));
        assert_eq!(within(&prefix, Bytes::new()), Ok(prefix_end(&prefix)));
        assert!(within(&prefix, prefix_end(&prefix)).is_err());
        assert_eq!(shortened(prefix.clone(), &KeyRange { start: Bytes::new(), end: Bytes::new() }), Ok(prefix));
    }
}
