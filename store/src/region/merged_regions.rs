//! Where the keys of regions that have ended are now. Late requests for such a region are redirected there.

use std::collections::VecDeque;

use braid_proto::id::RegionId;
use braid_proto::pb::{EpochMismatch, Refusal, Region, refusal as refused};
use braid_store_core::pipeline::not_found;
use parking_lot::Mutex;

use super::RegionPeerMap;

/// Ended regions that a store remembers. Callers that use an older one have to ask placement.
const MERGED_MAX: usize = 1_024;
/// Merges in a row through which a remembered region is followed.
const CHAIN_MAX: usize = 16;

#[derive(Default)]
pub struct MergeRedirects(Mutex<VecDeque<(RegionId, Region)>>);

impl MergeRedirects {
    /// Notes that `source` was merged into another region, which then was `merged`.
    pub fn insert(&self, source: RegionId, merged: Region) {
        let mut ended = self.0.lock();
        ended.retain(|(id, _)| *id != source);
        if ended.len() >= MERGED_MAX {
            ended.pop_front();
        }
        ended.push_back((source, merged));
    }

    /// The refusal of requests for `region`, which has no peer here.
    pub fn refusal(&self, peers: &RegionPeerMap, region: RegionId) -> Refusal {
        let mut found = None;
        let mut id = region;
        for _ in 0..CHAIN_MAX {
            let Some(merged) = self.find(id) else { break };
            id = merged.region_id();
            found = Some(merged);
            if let Some(peer) = peers.get(&id) {
                found = Some((*peer.handle().region()).clone());
                break;
            }
        }
        match found {
            Some(region) => {
                Refusal { reason: Some(refused::Reason::EpochMismatch(EpochMismatch { current: vec![region] })) }
            }
            None => not_found(),
        }
    }

    fn find(&self, region: RegionId) -> Option<Region> {
        self.0.lock().iter().rev().find(|(id, _)| *id == region).map(|(_, merged)| merged.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_regions_are_found_through_several_merges_and_forgotten_in_order() {
        let (peers, ended) = (RegionPeerMap::default(), MergeRedirects::default());
        let region = |id| Region { id, ..Region::default() };
        let current = |id| match ended.refusal(&peers, RegionId(id)).reason {
            Some(refused::Reason::EpochMismatch(mismatch)) => Some(mismatch.current[0].id),
            Some(refused::Reason::RegionNotFound(_)) => None,
            other => panic!("{other:?}"),
        };
        ended.insert(RegionId(3), region(2));
        ended.insert(RegionId(2), region(1));
        assert_eq!((current(3), current(2), current(1)), (Some(1), Some(1), None));
        for id in 100..100 + MERGED_MAX as u64 - 1 {
            ended.insert(RegionId(id), region(1));
        }
        assert_eq!((current(3), current(2), current(100)), (None, Some(1), Some(1)));
    }
}
