//! Lets subscriptions that catch up on the same range share a private group, so that their history is read once.
//!
//! After a restart, many clients resume the same watch from about the same revision. A subscription joins a private group that:
//!
//! - has not delivered anything that the subscription needs;
//! - is not waiting for its members to read;
//! - is at most twice as far behind as the subscription, which waits until the group has reached its start.
//!
//! Members that read more slowly than the others are parked, as in a shared group.

use std::collections::{HashMap, VecDeque};

use braid_proto::key::KeyRange;

use super::EventMerger;
use super::watch_group::{GroupMember, WatchGroup};

/// How many of the private groups of one range can be joined. It bounds the search.
const JOINABLE_MAX: usize = 32;

/// The newest private groups, by range and by whether they have previous values.
#[derive(Default)]
pub(super) struct JoinableGroups(HashMap<(KeyRange, bool), VecDeque<u64>>);

impl JoinableGroups {
    fn insert(&mut self, key: (KeyRange, bool), name: u64) {
        let names = self.0.entry(key).or_default();
        if names.len() >= JOINABLE_MAX {
            names.pop_front();
        }
        names.push_back(name);
    }

    /// The group `name` has ended, or is no longer private.
    pub fn remove(&mut self, key: &(KeyRange, bool), name: u64) {
        let Some(names) = self.0.get_mut(key) else { return };
        names.retain(|other| *other != name);
        if names.is_empty() {
            self.0.remove(key);
        }
    }
}

impl EventMerger {
    /// The private group in which `member` catches up to `newest`: the nearest one that it can join, or a new one.
    pub(super) fn find_or_create_private(&mut self, key: (KeyRange, bool), member: &GroupMember, newest: i64) -> u64 {
        let after = member.next - 1;
        let can_join = |group: &WatchGroup| {
            let detour = after - group.frontier;
            // See `EventMerger::shared` for `counted_on`.
            (0..=newest - after).contains(&detour) && member.counted_on <= group.frontier && !group.all_behind()
        };
        let with_frontier =
            |name: &u64| self.groups.get(name).filter(|group| can_join(group)).map(|group| (group.frontier, *name));
        let nearest = self.joinable.0.get(&key).into_iter().flatten().filter_map(with_frontier).max();
        if let Some((_, name)) = nearest {
            return name;
        }
        let name = self.create_group(key.clone(), after, Some(newest));
        self.joinable.insert(key, name);
        name
    }

    #[cfg(test)]
    pub(super) fn has_joinable_groups(&self) -> bool {
        !self.joinable.0.is_empty()
    }
}
