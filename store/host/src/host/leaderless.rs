//! Information for placement about regions without a leader, and about regions that have ended.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::id::RegionId;
use braid_proto::pb::{AbsorbedRegion, HeldReplica, LeaderlessReplica, Region};

use super::Host;
use crate::admin::merge::merged;
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::each_after;
use crate::meta::AdminEntry;
use crate::peer_handle::PeerHandle;

impl Host {
    /// Replicas on this host that have not known a leader for `leaderless_after`. Returns at most `limit` of them, ordered by region: first
    /// those after `after`, then the others. Their sizes are left at 0, because only the state machine knows them.
    pub fn leaderless_replicas(
        &self,
        leaderless_after: Duration,
        after: RegionId,
        limit: usize,
    ) -> Vec<LeaderlessReplica> {
        let now = MonotonicTime::monotonic();
        let is_unled = |handle: &PeerHandle| {
            let alone = MonotonicTime(handle.0.leaderless_since.load(Ordering::Acquire));
            let leads_or_is_gone = handle.0.view.load().leading || handle.0.gone.load(Ordering::Acquire);
            !leads_or_is_gone && alone != MonotonicTime(0) && now.since(alone) >= leaderless_after
        };
        let mut unled: Vec<PeerHandle> = self.handles().into_iter().filter(is_unled).collect();
        unled.sort_unstable_by_key(|handle| (handle.id() <= after.0, handle.id()));
        unled.iter().take(limit).map(|handle| self.replica(handle)).collect()
    }

    /// Every replica on this host, for a census. It counts as unled after `leaderless_after`. The state machine adds sizes and revisions.
    pub fn all_replicas(&self, leaderless_after: Duration) -> Vec<HeldReplica> {
        let (env, now) = (&self.core.env, MonotonicTime::monotonic());
        let held = |handle: PeerHandle| {
            let LeaderlessReplica { mut region, peer_id, term, last_index, applied_index, .. } = self.replica(&handle);
            let (alone, leads) =
                (MonotonicTime(handle.0.leaderless_since.load(Ordering::Acquire)), handle.0.view.load().leading);
            let (is_unled, is_fenced) =
                (!leads && alone != MonotonicTime(0) && now.since(alone) >= leaderless_after, env.is_fenced(&handle));
            let is_readable =
                region.as_mut().filter(|_| is_unled).is_none_or(|it| self.project_pending_merges(it, applied_index));
            HeldReplica {
                region,
                peer_id,
                term,
                last_index,
                applied_index,
                has_leader: leads || (alone == MonotonicTime(0) && handle.leader().is_some()),
                is_unled,
                is_fenced,
                is_damaged: !is_readable || (is_fenced && env.fences.lacks_rows),
                is_frozen: handle.frozen().is_some(),
                ..HeldReplica::default()
            }
        };
        self.handles().into_iter().map(held).collect()
    }

    /// Gives `region` the keys that it absorbs if it continues with its whole log. Returns whether that log can be read.
    fn project_pending_merges(&self, region: &mut Region, applied: u64) -> bool {
        let read = each_after(&*self.core.log, region.id, applied, |entry| {
            let Ok(Some(AdminEntry::Merge(merge))) = AdminEntry::decode(&entry.context, &entry.data) else { return };
            let is_here = |source: &Region| self.handle(source.region_id()).is_some_and(|it| *it.region() == *source);
            if merge.source.as_ref().is_some_and(is_here)
                && let Ok(whole) = merged(region, None, &merge)
            {
                *region = whole;
            }
        });
        read.is_ok()
    }

    /// Which of `regions` were absorbed by regions that have a peer here.
    pub fn absorbed(&self, regions: &[u64]) -> Vec<AbsorbedRegion> {
        let asked: BTreeSet<u64> = regions.iter().copied().collect();
        if asked.is_empty() {
            return Vec::new();
        }
        let taken_in = |handle: PeerHandle| {
            let ended = handle.0.absorbed().into_iter().filter(|id| asked.contains(id));
            ended.map(|region_id| AbsorbedRegion { region_id, into: handle.id() }).collect::<Vec<_>>()
        };
        self.handles().into_iter().flat_map(taken_in).collect()
    }

    fn replica(&self, handle: &PeerHandle) -> LeaderlessReplica {
        let (id, applied_index) = (handle.id(), handle.applied_index());
        let last = self.core.log.span(id).map(|(_, last)| last).filter(|last| *last > applied_index);
        let entry = last.and_then(|last| self.core.log.entries(id, last, last + 1, 1).ok()?.pop());
        // If nothing follows the applied entries, the log ends with them.
        let applied = (handle.0.applied_term.load(Ordering::Acquire), applied_index);
        let (term, last_index) = entry.map_or(applied, |entry| (entry.term, entry.index));
        let region = Some((*handle.region()).clone());
        LeaderlessReplica { region, peer_id: handle.0.peer.id, term, last_index, applied_index, bytes: 0 }
    }
}
