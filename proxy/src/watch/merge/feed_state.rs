//! What one store has sent on its current feed.

use braid_proto::id::RegionId;
use braid_proto::pb::StoreFrontier;
use rustc_hash::{FxHashMap, FxHashSet};

/// The state of one store's feed, as far as frontiers are concerned.
#[derive(Debug, Default)]
pub struct FeedState {
    /// The number of frontiers received since the feed was opened.
    pub count: u64,
    /// The last frontier. It applies to every followed region that is not in `lower`.
    pub frontier: i64,
    /// The frontiers of the lagging regions among those followed at this store.
    pub lower: FxHashMap<RegionId, i64>,
    /// Follows that are still catching up.
    pub late: FxHashMap<u64, i64>,
    /// Groups that need the next frontier. May contain groups that no longer do.
    pub hot: FxHashSet<u64>,
    /// Regions that are followed here, with the number of pieces.
    followed: FxHashMap<RegionId, usize>,
    /// The lowest value in the last frontier.
    least: i64,
    /// The highest revision that is needed.
    wanted: i64,
    /// The highest revision that the store was asked for.
    nudged: i64,
    /// Whether no frontier has arrived since.
    outstanding: bool,
}

impl FeedState {
    /// The last frontier for the follow with the id `follow` in a region.
    pub fn frontier_of(&self, region: RegionId, follow: u64) -> i64 {
        let of_region = self.lower.get(&region).copied().unwrap_or(self.frontier);
        self.late.get(&follow).map_or(of_region, |late| of_region.min(*late))
    }

    /// Processes a frontier. Returns the revision to ask for next. There is only one request at a time, which all share.
    pub fn on_frontier(&mut self, frontier: &StoreFrontier) -> Option<i64> {
        self.count += 1;
        self.frontier = frontier.revision;
        self.lower.clear();
        let lower = frontier.lower.iter().map(|lower| (RegionId(lower.region_id), lower.revision));
        self.lower.extend(lower.filter(|(region, _)| self.followed.contains_key(region)));
        self.late.clear();
        self.late.extend(frontier.catching_up.iter().map(|late| (late.id, late.revision)));
        self.least = self.lower.values().chain(self.late.values()).copied().fold(self.frontier, i64::min);
        self.outstanding = false;
        self.next_nudge()
    }

    /// `revision` is needed. Returns the revision to ask for now.
    pub fn want(&mut self, revision: i64) -> Option<i64> {
        self.wanted = self.wanted.max(revision);
        self.next_nudge()
    }

    /// Like [`Self::want`], for a client that waits for a progress report: the store is asked even if an earlier request is outstanding.
    pub fn want_now(&mut self, revision: i64) -> Option<i64> {
        self.wanted = self.wanted.max(revision);
        self.lacks(revision).then(|| self.want_anew(revision))
    }

    /// Whether the store owes a frontier.
    pub fn is_frontier_pending(&self) -> bool {
        self.outstanding && !self.followed.is_empty()
    }

    pub fn is_followed(&self) -> bool {
        !self.followed.is_empty()
    }

    /// Adds a followed piece in `region`.
    pub fn join(&mut self, region: RegionId) {
        if self.followed.is_empty() {
            // While a proxy follows nothing, its store forgets earlier requests.
            (self.nudged, self.outstanding) = (0, false);
        }
        *self.followed.entry(region).or_default() += 1;
    }

    /// Removes a followed piece. If it was the last in its region, the region's frontier is no longer valid.
    pub fn leave(&mut self, region: RegionId) {
        let Some(count) = self.followed.get_mut(&region) else { return };
        *count -= 1;
        if *count == 0 {
            self.followed.remove(&region);
            self.lower.remove(&region);
        }
    }

    /// Notes that this process has heard of `revision`. Returns the revision to ask for, if the store has not reached it and owes no
    /// response. The response shows that the store is still there.
    pub fn probe(&mut self, revision: i64) -> Option<i64> {
        let is_idle = self.followed.is_empty() || self.outstanding || revision <= self.frontier;
        (!is_idle).then(|| self.want_anew(revision))
    }

    /// Like [`FeedState::want`], for a follow that earlier requests did not cover.
    pub fn want_anew(&mut self, revision: i64) -> i64 {
        self.wanted = self.wanted.max(revision);
        (self.nudged, self.outstanding) = (self.wanted, true);
        self.wanted
    }

    /// The feed has ended, and another one begins. Groups still need its frontiers.
    pub fn reset(&mut self) {
        let hot = std::mem::take(&mut self.hot);
        *self = Self { hot, ..Self::default() };
    }

    /// Whether the store has to be asked for `revision`. Unless it is asked, it may report only at its next tick that a lagging region has
    /// got there.
    pub fn lacks(&self, revision: i64) -> bool {
        revision > self.nudged && revision > self.least
    }

    fn next_nudge(&mut self) -> Option<i64> {
        if self.outstanding || !self.lacks(self.wanted) {
            return None;
        }
        (self.nudged, self.outstanding) = (self.wanted, true);
        Some(self.wanted)
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::RegionFrontier;

    use super::*;

    #[test]
    fn a_store_is_asked_for_what_only_a_region_lacks() {
        let mut feed = FeedState::default();
        feed.join(RegionId(7));
        let lower = vec![RegionFrontier { region_id: 7, revision: 10 }];
        let frontier = StoreFrontier { revision: 20, lower, ..StoreFrontier::default() };
        assert_eq!(feed.on_frontier(&frontier), None);
        assert_eq!((feed.want(10), feed.want(15)), (None, Some(15)));
        assert_eq!(feed.on_frontier(&frontier), None, "the store remembers it");
    }

    #[test]
    fn a_report_waits_for_no_earlier_nudge() {
        let mut feed = FeedState::default();
        assert_eq!((feed.want(10), feed.want(11)), (Some(10), None));
        assert_eq!((feed.want_now(12), feed.want_now(12)), (Some(12), None));
    }
}
