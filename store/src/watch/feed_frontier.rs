//! Computes the frontier that a flush sends to one feed. Pure.
//!
//! The frontier of a follow is the lowest of these: what this process has heard, how far its region is, how far the region is for keys that
//! a transaction has locked, and how far the follow's past has been read. A region that lags is listed, and delays everyone who follows it.
//! A follow that lags is listed, too, and delays only itself.

use std::collections::BTreeMap;

use braid_proto::id::RegionId;
use braid_proto::pb::{FollowFrontier, RegionFrontier, StoreFrontier};
use braid_store_core::frontier::{Frontier, LockedRange};
use braid_world::sabotage;

use super::interval_tree::IntervalTree;

/// Follows in one region that transactions hold back are listed one by one, up to this number. If there are more, the whole region is
/// reported as lagging, because a frontier is sent after every event.
const HELD_MAX: usize = 1_024;

pub struct FeedFrontier {
    max_seen_revision: i64,
    lower: Vec<RegionFrontier>,
    follows: BTreeMap<u64, i64>,
}

impl FeedFrontier {
    /// Starts with everything that was heard.
    pub fn new(max_seen_revision: i64) -> Self {
        Self { max_seen_revision, lower: Vec::new(), follows: BTreeMap::new() }
    }

    /// Adds a region, which is at `frontier`; `followed` is what the proxy follows there. Returns the locks that hold some of that back.
    /// `after` gives the revision above which a follow wants events.
    pub fn add_region<'f>(
        &mut self,
        id: RegionId,
        frontier: &'f Frontier,
        followed: &IntervalTree<Vec<u64>>,
        after: impl Fn(u64) -> i64,
    ) -> Vec<&'f LockedRange> {
        let mut named: BTreeMap<u64, i64> = BTreeMap::new();
        let mut holds = Vec::new();
        for held in frontier.held.iter().filter(|held| held.revision < self.max_seen_revision) {
            let mut any = false;
            followed.overlapping(&held.range, &mut |ids| {
                for id in ids.iter().copied().filter(|id| held.holds_back(after(*id))) {
                    any = true;
                    if named.len() > HELD_MAX {
                        break;
                    }
                    least(&mut named, id, held.revision);
                }
            });
            if any {
                holds.push(held);
            }
        }
        let mut revision = frontier.revision;
        if named.len() > HELD_MAX {
            revision = frontier.least();
            named.clear();
        }
        let is_lower = revision < self.max_seen_revision;
        sabotage!(F2, let is_lower = false);
        if is_lower {
            self.lower.push(RegionFrontier { region_id: id.0, revision });
        }
        named.into_iter().for_each(|(id, revision)| least(&mut self.follows, id, revision));
        holds
    }

    /// Adds a follow that is reading its past, and has been sent everything up to `revision`.
    pub fn add_catching_up(&mut self, id: u64, revision: i64) {
        if revision < self.max_seen_revision {
            least(&mut self.follows, id, revision);
        }
    }

    /// The frontier to send, and the revision up to which everything is covered.
    pub fn finish(self, heard_epoch: u64, compacted: i64) -> (StoreFrontier, i64) {
        let Self { max_seen_revision, mut lower, follows } = self;
        lower.sort_unstable_by_key(|region| region.region_id);
        let regions = lower.iter().map(|region| region.revision);
        let reached = regions.chain(follows.values().copied()).fold(max_seen_revision, i64::min);
        let catching_up = follows.into_iter().map(|(id, revision)| FollowFrontier { id, revision }).collect();
        (StoreFrontier { revision: max_seen_revision, compacted, lower, catching_up, heard_epoch }, reached)
    }
}

/// The revision that locks must not hold back: the newest that the proxy has asked for, or was sent events of. At a tick it is also
/// everything that was heard, because what the proxy is waiting for may have happened at another store. Then it asks for nothing here.
pub fn wanted(due: i64, max_seen_revision: i64, ticked: bool) -> i64 {
    if ticked { due.max(max_seen_revision) } else { due }
}

fn least(follows: &mut BTreeMap<u64, i64>, id: u64, revision: i64) {
    follows.entry(id).and_modify(|known| *known = revision.min(*known)).or_insert(revision);
}

#[cfg(test)]
mod tests {
    use braid_proto::key::KeyRange;
    use braid_proto::pb::LockToken;
    use bytes::Bytes;

    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange { start: Bytes::from(start.to_owned()), end: Bytes::from(end.to_owned()) }
    }

    fn held(start: &str, end: &str, revision: i64) -> LockedRange {
        LockedRange { range: range(start, end), revision, token: LockToken::default(), is_decided: false }
    }

    /// Regions and follows that lag, with their frontiers.
    type Lagging = Vec<(u64, i64)>;

    fn finished(next: FeedFrontier) -> (Lagging, Lagging, i64) {
        let (frontier, reached) = next.finish(1, 0);
        let regions = frontier.lower.iter().map(|lower| (lower.region_id, lower.revision));
        let follows = frontier.catching_up.iter().map(|late| (late.id, late.revision));
        (regions.collect(), follows.collect(), reached)
    }

    #[test]
    fn a_lock_holds_back_those_who_follow_its_keys() {
        let mut followed = IntervalTree::default();
        followed.insert(range("a", "c"), vec![1]);
        followed.insert(range("b", "z"), vec![2, 3]);
        followed.insert(range("x", "z"), vec![4]);
        let frontier =
            Frontier { revision: 100, held: vec![held("a", "b", 60), held("b", "c", 50), held("d", "e", 70)] };
        let mut next = FeedFrontier::new(100);
        assert_eq!(next.add_region(RegionId(7), &frontier, &followed, |_| 0).len(), 3);
        next.add_catching_up(3, 40);
        next.add_catching_up(4, i64::MAX);
        assert_eq!(finished(next), (vec![], vec![(1, 50), (2, 50), (3, 40)], 40));
        let mut elsewhere = IntervalTree::default();
        elsewhere.insert(range("x", "z"), vec![4]);
        let mut next = FeedFrontier::new(110);
        assert!(next.add_region(RegionId(7), &frontier, &elsewhere, |_| 0).is_empty());
        assert_eq!(finished(next), (vec![(7, 100)], vec![], 100));
    }

    #[test]
    fn decided_lock_delays_only_follows_needing_its_revision() {
        let mut followed = IntervalTree::default();
        followed.insert(range("a", "z"), vec![50, 51]);
        for (is_decided, lagging) in [(true, vec![(50, 50)]), (false, vec![(50, 50), (51, 50)])] {
            let frontier = Frontier { revision: 100, held: vec![LockedRange { is_decided, ..held("k", "l", 50) }] };
            let mut next = FeedFrontier::new(100);
            next.add_region(RegionId(7), &frontier, &followed, |id| id as i64);
            assert_eq!(finished(next).1, lagging);
        }
    }

    #[test]
    fn locks_are_looked_into_though_nobody_asks() {
        assert_eq!((wanted(0, 9, false), wanted(0, 9, true)), (0, 9));
        assert_eq!((wanted(11, 9, false), wanted(11, 9, true)), (11, 11));
    }

    #[test]
    fn of_very_many_who_are_held_back_the_region_is_named() {
        let mut followed = IntervalTree::default();
        for id in 0..2 * HELD_MAX as u64 {
            followed.insert(range(&format!("k{id:06}"), &format!("k{id:06}0")), vec![id]);
        }
        let mut next = FeedFrontier::new(100);
        let frontier = Frontier { revision: 90, held: vec![held("k", "l", 50)] };
        assert_eq!(next.add_region(RegionId(7), &frontier, &followed, |_| 0).len(), 1);
        assert_eq!(finished(next), (vec![(7, 50)], vec![], 50));
    }
}
