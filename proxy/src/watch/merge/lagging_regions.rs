//! Which regions delay subscriptions, and for how long.
//!
//! A region does so if, at a later check, it has still not reached what was the newest known revision at an earlier one. The cost of a
//! check depends on the number of pieces that no store is reporting on and of lagging regions, not of those that exist.
//!
//! A large delete delays only follows that need its revision. So subscriptions that start later leave a group that is delayed.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_proto::id::RegionId;
use rustc_hash::FxHashMap;

use super::EventMerger;
use super::watch_group::GroupMember;
use crate::watch::{WatchDelay, WatchDelayReason};

/// Lagging regions, as of the last check.
#[derive(Default)]
pub struct LaggingRegions {
    regions: FxHashMap<RegionId, Lag>,
    checked_at: Duration,
}

struct Lag {
    /// The time of the first check that found the region lagging.
    since: Duration,
    /// The newest known revision at that time.
    goal: i64,
    why: WatchDelayReason,
}

impl EventMerger {
    /// Checks which regions lag. `heard` is the newest revision that this process has heard of.
    pub(super) fn check_lags(&mut self, heard: i64) {
        let mut behind: FxHashMap<RegionId, (i64, WatchDelayReason)> = FxHashMap::default();
        let mut note = |region, reached: i64, why| {
            let found = behind.entry(region).or_insert((reached, why));
            if reached < found.0 {
                *found = (reached, why);
            }
        };
        for piece in self
            .unresponsive
            .iter()
            .filter_map(|name| self.groups.get(name))
            .flat_map(|group| group.tiling.unresponsive())
        {
            // Each page of history is briefly without a store.
            if !piece.is_resumed || piece.silence.checks > 1 {
                note(piece.silence.region, piece.frontier, piece.silence.why);
            }
        }
        let (mut late_groups, mut late_private) = (Vec::new(), BTreeMap::<u64, i64>::new());
        for feed in self.feeds.values() {
            feed.lower.iter().for_each(|(region, reached)| note(*region, *reached, WatchDelayReason::Unfinished));
            for (follow, reached) in &feed.late {
                let Some((name, index)) = self.find(*follow) else { continue };
                let group = &self.groups[&name];
                // If one watch is catching up in a region, other watches are not affected.
                if group.private {
                    let lowest = late_private.entry(name).or_insert(*reached);
                    *lowest = (*reached).min(*lowest);
                } else if let Some(region) = group.tiling.pieces()[index].location.region() {
                    note(region, *reached, WatchDelayReason::Unfinished);
                    late_groups.push((name, region, *reached));
                }
            }
            if feed.is_frontier_pending() {
                note(RegionId::INVALID, feed.frontier, WatchDelayReason::Unfinished);
            }
        }
        behind.retain(|_, (reached, _)| *reached < heard);
        self.lags.take(behind, heard, self.now);
        for (name, region, reached) in late_groups {
            if self.lags.regions.get(&region).is_some_and(|lag| lag.since < self.now) {
                self.split_off_later_members(name, reached, heard);
            }
        }
        for (name, reached) in late_private {
            let Some(group) = self.groups.get_mut(&name) else { continue };
            // A private group always lags, so it counts as delayed only if it stands still.
            if group.lagged_at.replace(reached) == Some(reached) && group.members.len() > 1 {
                self.split_off_later_members(name, reached, heard);
            }
        }
    }

    /// A piece of a group is stuck at `reached`. Moves the members that do not need the next revision to a private group.
    fn split_off_later_members(&mut self, name: u64, reached: i64, heard: i64) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let starts = reached.max(group.frontier).saturating_add(2)..=heard + 1;
        let is_later = |member: &mut GroupMember| !member.behind && starts.contains(&member.start);
        let later: Vec<GroupMember> = group.members.extract_if(.., is_later).collect();
        let Some(after) = later.iter().map(|member| member.next - 1).min() else { return };
        let key = (group.range.clone(), group.prev_kv);
        // Members that still have history to read must not form the shared group, in which new subscriptions would wait for them.
        let target = if group.private { group.target.max(after) } else { after };
        let private = self.create_group(key, after, Some(target));
        self.catching_up.insert(private);
        for member in later {
            let waits = self.take_waits(name, member.id);
            self.settle_in(private, member, waits);
        }
        self.remove_if_empty(name);
    }

    /// The region that has delayed subscriptions for the longest time, as of the last check.
    pub fn held_back(&self) -> Option<WatchDelay> {
        let oldest = self.lags.regions.iter().min_by_key(|(region, lag)| (lag.since, **region));
        let held = |(region, lag): (&RegionId, &Lag)| WatchDelay {
            region: *region,
            why: lag.why,
            held: self.lags.checked_at.saturating_sub(lag.since),
        };
        // What only the last check has found may already be over.
        oldest.map(held).filter(|found| !found.held.is_zero())
    }
}

impl LaggingRegions {
    fn take(&mut self, behind: FxHashMap<RegionId, (i64, WatchDelayReason)>, heard: i64, now: Duration) {
        let before = std::mem::take(&mut self.regions);
        let lags = behind.into_iter().map(|(region, (reached, why))| {
            let still = before.get(&region).filter(|lag| reached < lag.goal);
            let (since, goal) = still.map_or((now, heard), |lag| (lag.since, lag.goal));
            (region, Lag { since, goal, why })
        });
        self.regions = lags.collect();
        self.checked_at = now;
    }
}
